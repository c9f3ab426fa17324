//! The record that a router publishes about itself. `directory.rs` signs, verifies and stores
//! records.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::addresses::MeshAddresses;
use crate::identity::{Identity, SIGNATURE, Scheme};
use crate::peer::{BootId, Incarnation, PeerName};
use crate::record_entries::{RecordEntries, RecordEntry};
use crate::schema::{Schema, Unreadable};
use crate::target::Target;

/// Maximum length of a nickname or site name, in bytes.
pub(crate) const NAME_LIMIT: usize = 256;

/// The state that a router publishes about itself. It is signed, so only its owner can change it.
/// Its fields are frozen, because every router re-encodes it to verify and forward it, and an older
/// one could not reproduce a new field. New state goes into entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The peer name, derived from the signing key.
    pub name: PeerName,
    /// The public key that verifies this record.
    pub signing_key: [u8; 32],
    /// The public key for Noise handshakes.
    pub noise_key: [u8; 32],
    /// Counts the starts of the router: a higher incarnation replaces a lower one.
    pub incarnation: Incarnation,
    /// Counts the changes within an incarnation.
    pub version: u64,
    /// The boot ID, chosen at random for each start. It is used to distinguish a restarted router
    /// from a clone.
    pub boot: BootId,
    /// The human-readable name.
    pub nickname: String,
    /// The site the router is in.
    pub site: String,
    /// The UDP port for QUIC connections from other sites; `None` if the router is not a gateway.
    pub gateway: Option<u16>,
    /// The record entries: all state that may change while the router runs.
    pub entries: RecordEntries,
}

/// A record entry that reports a missing session. Its ID is the peer that the record's owner is not
/// connected to.
pub(crate) struct NoSession;

impl RecordEntry for NoSession {
    const KIND: u16 = 0xff01;
    type Id = PeerName;
}

crate::empty_schema!(NoSession);

/// A router's place in the topology.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Location<'a> {
    pub(crate) site: &'a str,
    /// The QUIC port; `None` if the router is not a gateway.
    pub(crate) gateway: Option<u16>,
}

/// Whether two routers are expected to have a session: they are in the same site, or both are
/// gateways.
pub(crate) fn expect_session(one: Location<'_>, two: Location<'_>) -> bool {
    one.site == two.site || (one.gateway.is_some() && two.gateway.is_some())
}

impl Record {
    /// The local addresses at which the router has had sessions, or the configured one: at most 16.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.mesh_addresses().local
    }

    /// Every address that is worth a dial, those on tunnels last. That includes the NAT addresses
    /// that its peers have reported, which are unverified.
    pub fn contacts(&self) -> Vec<SocketAddr> {
        self.mesh_addresses().all()
    }

    pub(crate) fn mesh_addresses(&self) -> MeshAddresses {
        self.entries.get(&()).readable().unwrap_or_default()
    }

    /// The targets at which a router in `from_site` can dial the router that owns this record.
    pub(crate) fn dial_targets(&self, from_site: &str) -> Vec<Target> {
        self.contacts()
            .into_iter()
            .map(|address| Target::of_router(address, self.location(), from_site))
            .collect()
    }

    /// The peers with which the owner should have a session, but reports none.
    pub fn missing_sessions(&self) -> impl Iterator<Item = PeerName> {
        self.entries.readable().map(|(peer, NoSession)| peer)
    }

    /// Whether the record lists this peer as having no session with the owner.
    pub(crate) fn lacks_session(&self, peer: PeerName) -> bool {
        self.entries.contains::<NoSession>(&peer)
    }

    pub(crate) fn location(&self) -> Location<'_> {
        Location {
            site: &self.site,
            gateway: self.gateway,
        }
    }
}

/// An Ed25519 signature. It has two halves because serde supports arrays only up to 32 elements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Signature([[u8; 32]; SIGNATURE / 32]);

impl Schema for Signature {
    type Wire = Vec<u8>;

    fn to_wire(&self) -> Vec<u8> {
        self.0.as_flattened().to_vec()
    }

    fn from_wire(wire: Vec<u8>) -> Result<Self, Unreadable> {
        Ok(Self::from_bytes(&<[u8; SIGNATURE]>::from_wire(wire)?))
    }
}

impl Signature {
    pub(crate) fn new(identity: &Identity, bytes: &[u8]) -> Self {
        Self::from_bytes(&identity.sign(bytes))
    }

    fn from_bytes(signature: &[u8]) -> Self {
        let mut halves = [[0; 32]; SIGNATURE / 32];
        halves.as_flattened_mut().copy_from_slice(signature);
        Self(halves)
    }

    pub(crate) fn verifies(&self, scheme: Scheme, key: &[u8; 32], bytes: &[u8]) -> bool {
        scheme.verify(key, bytes, self.0.as_flattened())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    pub(crate) fn record(identity: &Identity) -> Record {
        let mut record = crate::script::record(identity);
        record.entries.set(
            &(),
            Some(&MeshAddresses::of(vec!["10.0.0.1:6783".parse().unwrap()])),
        );
        record
    }

    fn entries() -> impl Strategy<Value = RecordEntries> {
        proptest::collection::vec((0u64..20, 0u64..3), 0..12).prop_map(|samples| {
            let mut entries = RecordEntries::default();
            entries.set_all(
                samples
                    .into_iter()
                    .map(|(id, value)| (id, crate::SampleEntry(value))),
            );
            entries
        })
    }

    proptest! {
        #[test]
        fn the_changes_turn_the_old_entries_into_the_new_ones(
            (old, new) in (entries(), entries()),
        ) {
            let changes = new.changes_since(&old);
            prop_assert_eq!(changes.is_empty(), old == new);
            let mut changed = old;
            changed.apply(&changes);
            prop_assert_eq!(changed, new);
        }
    }
}
