//! STATUS: reports whether the plugin is ready to serve ADD.

use weft_api::{ErrorCode, Request};

use super::run_delegate;
use crate::{call::Verb, error::Error, system::System};

/// Queries the router, and then the delegated IPAM plugin if one is configured.
pub(crate) fn status(system: &mut impl System, delegate: Option<&str>) -> Result<(), Error> {
    let request = Request::CniStatus {
        addresses: delegate.is_none(),
    };
    loop {
        match system.send(&request) {
            Ok(_) => break,
            // Wait out a router restart, so that the runtime does not take the node out of service.
            Err(error) if error.code == ErrorCode::NoRouter && system.wait_for_router() => {}
            Err(error) if error.code == ErrorCode::Usage => return Err(error.into()),
            Err(error) => return Err(Error::unavailable(error.message)),
        }
    }
    run_delegate(system, delegate, Verb::Status)
}
