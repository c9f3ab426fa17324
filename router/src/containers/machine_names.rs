//! The DNS names of machines, which `weft name` sets.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_api::{ApiError, machine_name};
use weft_dns::{Directory as _, Machines};
use weft_gossip::schema::{Schema, Unreadable};
use weft_gossip::{ClusterEntries, RecordEntry};
use weft_schema::{Kind, record as wire};

use super::index::NameIndex;

/// A cluster entry: the addresses of the name or wildcard that is its ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MachineName(pub BTreeSet<IpAddr>);

impl RecordEntry for MachineName {
    const KIND: u16 = Kind::MachineName as u16;
    type Id = String;
}

impl Schema for MachineName {
    type Wire = wire::MachineName;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            addresses: self.0.to_wire(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Schema::from_wire(wire.addresses).map(Self)
    }
}

impl MachineName {
    /// The most addresses of a name. They fit a response of 512 bytes.
    const LIMIT: usize = 8;

    /// Validates a new entry by itself.
    ///
    /// # Errors
    /// The name or an address is invalid, or there are too many addresses.
    pub fn validate(&self, name: &str) -> Result<(), ApiError> {
        if machine_name(name).as_deref() != Ok(name) {
            let shown = name.escape_debug().to_string();
            return Err(ApiError::usage(format!(
                "'{shown:.80}' is not a valid name"
            )));
        }
        if !(1..=Self::LIMIT).contains(&self.0.len()) {
            let text = format!(
                "{name} needs 1 to {} addresses, not {}",
                Self::LIMIT,
                self.0.len()
            );
            return Err(ApiError::usage(text));
        }
        let mut addresses = self.0.iter();
        if let Some(address) = addresses.find(|one| one.is_unspecified() || one.is_multicast()) {
            let text = format!("{address} is no machine's address: give {name} a unicast one");
            return Err(ApiError::usage(text));
        }
        Ok(())
    }

    /// Fails if a container has this name.
    pub(crate) fn check_is_free(name: &str, containers: &NameIndex) -> Result<(), ApiError> {
        if containers.has(name) || containers.holders(name).next().is_some() {
            return Err(ApiError::failed(format!(
                "a container is called {name}, and would hide the machine: choose another name, or \
                 stop the container, which `weft status names` lists"
            )));
        }
        Ok(())
    }
}

/// Returns the names that are in force.
pub(crate) fn read(entries: &ClusterEntries) -> Machines {
    let all = entries.readable::<MachineName>();
    all.map(|(name, entry)| (name, entry.0)).collect()
}
