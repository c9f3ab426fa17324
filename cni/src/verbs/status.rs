//! STATUS: says whether a pod can be connected now.

use weft_api::{ErrorCode, Request};

use super::run_delegate;
use crate::{call::Verb, error::Error, system::System};

/// Asks the router, and the plugin that allocates addresses instead of it, if there is one.
pub(crate) fn status(system: &mut impl System, delegate: Option<&str>) -> Result<(), Error> {
    let request = Request::CniStatus { addresses: delegate.is_none() };
    loop {
        match system.ask(&request) {
            Ok(_) => break,
            // A router that restarts is back soon. Until then, the runtime must not take the node out of service.
            Err(error) if error.code == ErrorCode::NoRouter && system.wait_for_router() => {}
            Err(error) if error.code == ErrorCode::Usage => return Err(error.into()),
            Err(error) => return Err(Error::unavailable(error.message)),
        }
    }
    run_delegate(system, delegate, Verb::Status)
}
