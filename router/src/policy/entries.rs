//! The cluster entry that holds a set of policies, and the record entries about their enforcement.

use serde::{Deserialize, Serialize};
use weft_api::DeniedConnection;
use weft_gossip::{Record, RecordEntry};

use crate::kind::Kind;

/// The network policies of one `weft policy apply`: a list of [`weft_policy::Object`] as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicySet(pub String);

impl RecordEntry for PolicySet {
    const KIND: u16 = Kind::PolicySet as u16;
    const LARGE: bool = true;
    /// The name of the set.
    type Id = String;
}

/// The hash of all policy sets, with their names.
pub type PolicyHash = u64;

/// The policy sets that a router has, and those that its kernel enforces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyState {
    /// The router's sets; `None` while it does not know those of the cluster.
    pub known: Option<PolicyHash>,
    /// The sets that are both in the kernel and on disk; `None` if the kernel rejected the rules, or has none yet.
    pub enforced: Option<PolicyHash>,
}

impl PolicyState {
    pub(super) fn of(record: &Record) -> Self {
        record.entries.get(&()).unwrap_or_default()
    }
}

impl RecordEntry for PolicyState {
    const KIND: u16 = Kind::PolicyState as u16;
    type Id = ();
}

/// A connection that policies have recently denied on a host.
#[derive(Debug, Serialize, Deserialize)]
pub struct Denied(pub DeniedConnection);

impl RecordEntry for Denied {
    const KIND: u16 = Kind::Refused as u16;
    /// A sequence number.
    type Id = u64;
}
