//! STATUS: reports whether the plugin is ready to serve ADD.

use weft_api::{ErrorCode, Request};

use super::run_delegate;
use crate::{call::Verb, error::Error, system::System};

/// Queries the router, and then the delegated IPAM plugin if one is configured.
pub(crate) fn status(system: &mut impl System, delegate: Option<&str>) -> Result<(), Error> {
    let request = Request::CniStatus {
        // The router's IPAM must be ready only if no other plugin allocates the addresses.
        addresses: delegate.is_none(),
    };
    while let Err(error) = system.send(&request) {
        let may_retry = match error.code {
            ErrorCode::Usage => return Err(error.into()),
            // Wait out a router restart, so that the runtime does not take the node out of service.
            ErrorCode::NoRouter => system.wait_for_router(),
            ErrorCode::Failed | ErrorCode::NotNow => false,
        };
        if !may_retry {
            return Err(Error::unavailable(error.message));
        }
    }
    run_delegate(system, delegate, Verb::Status)
}
