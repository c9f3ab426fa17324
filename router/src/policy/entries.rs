//! The cluster entry that holds a policy, and the record entries about their enforcement.

use weft_api::DeniedConnection;
use weft_gossip::schema::{Schema, Unreadable};
use weft_gossip::{Record, RecordEntry};
use weft_policy::{Object, namespace_name};
use weft_schema::{Kind, record as wire};

/// One policy from `weft policy apply`: an [`Object`] as JSON.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedPolicy(pub String);

impl AppliedPolicy {
    /// A reserved ID, which no policy can have because it lacks a slash. Its tombstone tells the
    /// routers that have lost their policies that there are none.
    pub const NONE: &str = "none";

    /// The prefix of the ID and the display name of a `ClusterNetworkPolicy`.
    pub const CLUSTER_PREFIX: &str = "cluster:";

    /// Returns the ID of the entry for a policy of either kind.
    #[must_use]
    pub fn id(policy: &Object) -> String {
        match policy.kind {
            weft_policy::Kind::NetworkPolicy => Self::id_of(&policy.namespace, &policy.name),
            weft_policy::Kind::ClusterNetworkPolicy => {
                format!("{}{}", Self::CLUSTER_PREFIX, policy.name)
            }
        }
    }

    /// Returns the ID of a `NetworkPolicy`, `NAMESPACE/NAME`. An empty namespace is `default`.
    #[must_use]
    pub fn id_of(namespace: &str, name: &str) -> String {
        format!("{}/{name}", namespace_name(namespace))
    }
}

impl From<&Object> for AppliedPolicy {
    fn from(policy: &Object) -> Self {
        Self(serde_json::to_string(policy).expect("all maps have string keys"))
    }
}

impl RecordEntry for AppliedPolicy {
    const KIND: u16 = Kind::AppliedPolicy as u16;
    const LARGE: bool = true;
    /// The result of [`AppliedPolicy::id`].
    type Id = String;
}

/// The hash of the IDs and values of all policy entries, readable or not.
pub type PolicyHash = u64;

/// The applied policies that a router has, and those that its kernel enforces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PolicyState {
    /// The router's policies; `None` while it does not know those of the cluster.
    pub known: Option<PolicyHash>,
    /// The policies that are both in the kernel and on disk; `None` if the kernel rejected the
    /// rules or has none yet, or if the router cannot read a policy.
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

impl Schema for AppliedPolicy {
    type Wire = wire::AppliedPolicy;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            json: self.0.clone(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self(wire.json))
    }
}

impl Schema for PolicyState {
    type Wire = wire::PolicyState;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            known: self.known,
            enforced: self.enforced,
            has_unreadable: self.has_unreadable,
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self {
            known: wire.known,
            enforced: wire.enforced,
            has_unreadable: wire.has_unreadable,
        })
    }
}

impl Schema for Denied {
    type Wire = wire::Denied;

    fn to_wire(&self) -> Self::Wire {
        let DeniedConnection {
            time,
            from,
            to,
            port,
            from_port,
            policy,
            direction,
            host,
        } = self.0.clone();
        Self::Wire {
            time,
            from,
            to,
            port,
            from_port: from_port.to_wire(),
            policy,
            direction,
            host,
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let wire::Denied {
            time,
            from,
            to,
            port,
            from_port,
            policy,
            direction,
            host,
            ..
        } = wire;
        let from_port = Schema::from_wire(from_port)?;
        Ok(Self(DeniedConnection {
            time,
            from,
            to,
            port,
            from_port,
            policy,
            direction,
            host,
        }))
    }
}
