//! DEL: removes the interface of a pod and releases its addresses.
//!
//! DEL succeeds even if the router is not running: it stores a pending deletion, which the router
//! replays on startup.

use weft_api::{ErrorCode, PendingOperation};

use super::run_delegate;
use crate::{
    call::{CniCall, NetConf, Verb},
    error::Error,
    io::fault,
    system::System,
};

pub(crate) fn del(call: &CniCall, conf: &NetConf, system: &mut impl System) -> Result<(), Error> {
    remove(system, &PendingOperation::Del(call.name.clone()))?;
    // Run the IPAM plugin's DEL last, because the addresses are in use until the interface is
    // removed.
    run_delegate(system, conf.delegate(), Verb::Del)
}

/// Sends a deletion to the router. On failure, stores it as a pending deletion for later replay,
/// unless the router rejected the request as invalid.
pub(crate) fn remove(system: &mut impl System, operation: &PendingOperation) -> Result<(), Error> {
    fault::reached("asking");
    let response = system.send(&operation.request());
    fault::reached("asked");
    match response {
        Ok(_) => Ok(()),
        Err(error) if error.code == ErrorCode::Usage => Err(error.into()),
        Err(error) => system.store_pending(operation).map_err(|store_error| {
            // The deletion was neither performed nor stored, so the runtime must retry it.
            Error::try_again(error.message).with_details(store_error.msg)
        }),
    }
}
