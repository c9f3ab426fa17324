//! The cluster entry that holds a set of policies, and the record entries about their enforcement.

use weft_api::{DEFAULT_POLICY_SET, DeniedConnection};
use weft_gossip::schema::{Schema, Unreadable};
use weft_gossip::{Record, RecordEntry};
use weft_policy::namespace_of;
use weft_schema::{Kind, record as wire};

/// Network policies that are replaced together: a list of [`weft_policy::Object`] as JSON.
///
/// A named set is one entry, because each `weft policy apply --name` defines all of it. The files of the default set add
/// up, so each of its policies is an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicySet(pub String);

impl PolicySet {
    /// Returns the ID of the entry for one policy of the default set. An empty namespace is `default`.
    #[must_use]
    pub fn id_of(namespace: &str, name: &str) -> String {
        match namespace_of(Some(namespace)) {
            "" => format!("{DEFAULT_POLICY_SET}/{name}"),
            namespace => format!("{DEFAULT_POLICY_SET}/{namespace}/{name}"),
        }
    }
}

impl RecordEntry for PolicySet {
    const KIND: u16 = Kind::PolicySet as u16;
    const LARGE: bool = true;
    /// The name of a set, or the result of [`PolicySet::id_of`].
    type Id = String;
}

/// The hash of the IDs and values of all policy entries, readable or not.
pub type PolicyHash = u64;

/// The policy sets that a router has, and those that its kernel enforces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PolicyState {
    /// The router's sets; `None` while it does not know those of the cluster.
    pub known: Option<PolicyHash>,
    /// The sets that are both in the kernel and on disk; `None` if the kernel rejected the rules or has none yet, or
    /// if the router cannot read a policy.
    pub enforced: Option<PolicyHash>,
    /// Whether the router cannot read one of its policies.
    pub has_unreadable: bool,
}

impl PolicyState {
    pub(super) fn of(record: &Record) -> Self {
        record.entries.get(&()).readable().unwrap_or_default()
    }
}

impl RecordEntry for PolicyState {
    const KIND: u16 = Kind::PolicyState as u16;
    type Id = ();
}

/// A connection that policies have recently denied on a host.
#[derive(Debug)]
pub struct Denied(pub DeniedConnection);

impl RecordEntry for Denied {
    const KIND: u16 = Kind::Denied as u16;
    /// A sequence number.
    type Id = u64;
}

impl Schema for PolicySet {
    type Wire = wire::PolicySet;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire { json: self.0.clone() }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self(wire.json))
    }
}

impl Schema for PolicyState {
    type Wire = wire::PolicyState;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire { known: self.known, enforced: self.enforced, has_unreadable: self.has_unreadable }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self { known: wire.known, enforced: wire.enforced, has_unreadable: wire.has_unreadable })
    }
}

impl Schema for Denied {
    type Wire = wire::Denied;

    fn to_wire(&self) -> Self::Wire {
        let DeniedConnection { time, from, to, port, from_port, policy, direction, host } = self.0.clone();
        Self::Wire { time, from, to, port, from_port: from_port.to_wire(), policy, direction, host }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let wire::Denied { time, from, to, port, from_port, policy, direction, host, .. } = wire;
        let from_port = Schema::from_wire(from_port)?;
        Ok(Self(DeniedConnection { time, from, to, port, from_port, policy, direction, host }))
    }
}
