//! The journal of attachments, which is a part of the state on disk.
//!
//! ```text
//!  attach ──► Begun ──(kernel: done)──► Wired ──(detached, or namespace gone)──► removed, addresses released
//!               └────(kernel: failed, or found half made at start)──► removed, addresses released
//! ```
//! An entry is on disk before the kernel is changed. So after a crash, the next start can complete or undo every
//! link.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use weft_api::CniName;
use weft_fastpath::{MacAddr, PortId};

/// Identifies a container link.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LinkKey {
    /// The id given by the client; by default it is derived from the namespace.
    pub id: String,
    /// The name of the interface inside the container.
    pub ifname: String,
}

impl LinkKey {
    /// Returns the id under which the addresses are allocated. For `eth0` it is the plain id, so that
    /// `ipam allocate --id X` and `attach --id X` mean the same address.
    #[must_use]
    pub fn allocation_id(&self) -> String {
        if self.ifname == "eth0" { self.id.clone() } else { format!("{}/{}", self.id, self.ifname) }
    }

    /// Returns the kernel's name for the link; `None` if the key is invalid, so that no such link can exist.
    #[must_use]
    pub fn port(&self) -> Option<PortId> {
        PortId::new(&self.id, &self.ifname).ok()
    }
}

impl From<&PortId> for LinkKey {
    fn from(port: &PortId) -> Self {
        Self { id: port.id.clone(), ifname: port.ifname.clone() }
    }
}

impl From<CniName> for LinkKey {
    fn from(name: CniName) -> Self {
        Self { id: name.container, ifname: name.ifname }
    }
}

/// The progress of an attachment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The addresses are ours, but the link may be incomplete.
    Begun,
    /// The container is connected.
    Wired,
}

/// How a container is connected. On disk this is one byte, a bit for each; earlier versions knew only the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u8", into = "u8")]
pub struct Wiring {
    /// Whether it gets a default route.
    pub default_route: bool,
    /// Whether it may send from its own addresses only.
    pub locked: bool,
}

impl From<u8> for Wiring {
    fn from(bits: u8) -> Self {
        Self { default_route: bits & 1 != 0, locked: bits & 2 != 0 }
    }
}

impl From<Wiring> for u8 {
    fn from(wiring: Wiring) -> Self {
        Self::from(wiring.default_route) | Self::from(wiring.locked) << 1
    }
}

/// One interface of a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// Its id and interface name.
    pub key: LinkKey,
    /// The namespace as the client named it.
    pub netns: String,
    /// The MAC address of the interface.
    pub mac: MacAddr,
    /// The addresses with their prefix lengths, in the order given.
    pub addresses: Vec<Ipv4Net>,
    /// How it is connected.
    pub wiring: Wiring,
    /// The progress of the attachment.
    pub stage: Stage,
    /// The addresses that belong to another peer now. If there are any, the port is down.
    pub conflicts: Vec<Ipv4Addr>,
}

impl Attachment {
    /// Whether it is locked to one IPv4 address and to the MAC address that follows from it.
    pub(super) fn has_plain_lock(&self) -> bool {
        self.wiring.locked
            && matches!(self.addresses[..], [only] if self.mac == MacAddr::from_ip(only.addr()))
    }
}

/// The addresses of the host itself on the bridge (`weft expose`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exposure {
    /// The addresses with their prefix lengths.
    pub addresses: Vec<Ipv4Net>,
}

/// All attachments of this router.
#[derive(Clone, Debug, Default)]
pub struct Attachments(BTreeMap<LinkKey, Attachment>);

impl Attachments {
    /// Takes the journal from the state on disk.
    #[must_use]
    pub fn new(journal: Vec<Attachment>) -> Self {
        Self(journal.into_iter().map(|attachment| (attachment.key.clone(), attachment)).collect())
    }

    /// Returns all attachments, sorted by id and interface.
    pub fn iter(&self) -> impl Iterator<Item = &Attachment> {
        self.0.values()
    }

    /// Returns one attachment.
    #[must_use]
    pub fn get(&self, key: &LinkKey) -> Option<&Attachment> {
        self.0.get(key)
    }

    /// Returns one attachment, to be changed.
    pub fn get_mut(&mut self, key: &LinkKey) -> Option<&mut Attachment> {
        self.0.get_mut(key)
    }

    /// Adds or replaces an attachment.
    pub fn insert(&mut self, attachment: Attachment) {
        self.0.insert(attachment.key.clone(), attachment);
    }

    /// Removes an attachment and returns it.
    pub fn remove(&mut self, key: &LinkKey) -> Option<Attachment> {
        self.0.remove(key)
    }

    /// Returns all interfaces of an id; without an id, those of the namespace with this name.
    #[must_use]
    pub fn of(&self, id: Option<&str>, netns: &str) -> Vec<LinkKey> {
        let matches = |a: &&Attachment| id.map_or(a.netns == netns, |id| a.key.id == id);
        self.0.values().filter(matches).map(|a| a.key.clone()).collect()
    }

    /// Returns the attachments that use this address.
    #[must_use]
    pub fn using(&self, address: Ipv4Addr) -> Vec<LinkKey> {
        let uses = |a: &&Attachment| a.addresses.iter().any(|net| net.addr() == address);
        self.0.values().filter(uses).map(|a| a.key.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use weft_gossip::codec;

    use super::*;

    #[test]
    fn the_state_of_earlier_versions_is_read_and_what_they_attached_stays_unlocked() {
        for default_route in [false, true] {
            let read = codec::decode::<Wiring, 16>(&codec::encode(&default_route)).unwrap();
            assert_eq!(read, Wiring { default_route, locked: false });
            let wiring = Wiring { default_route, locked: true };
            assert_eq!(codec::decode::<Wiring, 16>(&codec::encode(&wiring)).unwrap(), wiring);
        }
    }
}
