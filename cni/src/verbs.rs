//! The verbs of `weft-net`. Each has its own file.

mod add;
mod check;
mod del;
mod gc;
mod status;

pub(crate) use add::{add, attach};
pub(crate) use check::check;
pub(crate) use del::{del, remove};
pub(crate) use gc::{collect, gc};
pub(crate) use status::status;

use crate::{call::Verb, error::Error, system::System};

/// How long the router may wait for IPAM to allocate an address, in milliseconds. This timeout plus
/// three seconds for the rest of the request must fit within [`crate::io::host::ROUTER_TIMEOUT`].
pub(crate) const ADDRESS_TIMEOUT_MS: u64 = 5_000;

/// Runs a verb of the delegated IPAM plugin, if one is configured.
fn run_delegate(system: &mut impl System, delegate: Option<&str>, verb: Verb) -> Result<(), Error> {
    if let Some(plugin) = delegate {
        system.delegate(plugin, verb)?;
    }
    Ok(())
}

/// The error for a response of the wrong type.
pub(crate) fn unexpected_response() -> Error {
    Error::rejected(
        "unexpected response from the router; check that plugin and router have the same version",
    )
}

#[cfg(test)]
mod tests;
