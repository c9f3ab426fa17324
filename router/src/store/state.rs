//! The state that a router keeps across restarts: one document that is rewritten whole.
//!
//! It is small (about 100 kB for a thousand attachments) and read only at startup. `schema.rs`
//! converts it to a message, and `io.rs` writes the bytes.

use std::collections::BTreeSet;
use std::sync::Arc;

use ipnet::Ipv4Net;
use weft_api::Vips;
use weft_gossip::schema::{self, Unreadable};
use weft_gossip::{EntryBatch, SavedMembership};

use crate::containers::HostState;
use crate::containers::attachments::Attachment;
use crate::peers::Launch;
use crate::policy::SavedPolicies;
use crate::routes::SavedRoutes;

/// The maximum size of the encoded state, in bytes.
pub(super) const LIMIT: usize = 256 << 20;

/// The state of one router on disk.
#[derive(Clone, Debug, Default)]
pub struct State {
    /// The incarnation and the dial targets.
    pub launch: Launch,
    /// The IPAM ring and the local allocations.
    pub ipam: Option<weft_ipam::Snapshot>,
    /// The interfaces of the local containers.
    pub attachments: Vec<Arc<Attachment>>,
    /// The addresses and leases of the host itself.
    pub host: HostState,
    /// The cluster entries.
    pub cluster_entries: EntryBatch,
    /// Who belongs to the cluster, and the ticket with which this router proves that it was
    /// admitted.
    pub membership: SavedMembership,
    /// The network policies of Kubernetes, and what the router knows about the applied policies.
    pub policies: Option<SavedPolicies>,
    /// The VIPs that Kubernetes has requested.
    pub vips: Vips,
    /// The routed subnets that the router knows.
    pub routes: SavedRoutes,
    /// The used parts of the range, for the leak filter at boot; empty without a secret.
    pub used_prefixes: BTreeSet<Ipv4Net>,
}

impl State {
    /// Encodes the state.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        schema::encode(self)
    }

    /// Decodes the result of [`State::encode`]. Fields that a later version of Weft has added are
    /// skipped.
    ///
    /// # Errors
    /// Fails if any part is unreadable, because skipping it could lose track of allocated
    /// addresses.
    pub fn decode(bytes: &[u8]) -> Result<Self, Unreadable> {
        schema::decode(bytes, LIMIT)
    }
}
