//! GC: removes all interfaces and addresses of a network that are no longer in use.

use weft_api::Request;

use super::run_delegate;
use crate::{
    call::{NetConf, Verb},
    error::Error,
    system::System,
};

pub(crate) fn gc(conf: &NetConf, system: &mut impl System) -> Result<(), Error> {
    collect(conf, system)?;
    run_delegate(system, conf.delegate(), Verb::Gc)
}

/// Asks the router to remove this network's stale attachments and leases.
pub(crate) fn collect(conf: &NetConf, system: &mut impl System) -> Result<(), Error> {
    let request = Request::CniGc {
        network: conf.name.clone(),
        valid: conf.valid()?,
    };
    system.send(&request)?;
    Ok(())
}
