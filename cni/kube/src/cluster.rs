//! Decides which Weft cluster the router belongs to. The API server answers that, so routers hold
//! no election.
//!
//! ```text
//!  ConfigMap weft-cluster    the cluster ID (written once), and the peer that may found the ring
//!  Node objects              the members: nodes whose router has joined
//! ```
//!
//! Every router starts with the recorded ID, and only joins. If no node is a member, the cluster is
//! new or was scaled to zero. One router then names itself in the ConfigMap, by compare-and-swap,
//! and founds the ring. The ring is IPAM's division of the pod range among the routers; two rings
//! would hand out the same addresses. Another router can become the founder once no Node object has
//! the first one's peer name.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use weft_api::{Code, IpamState, Problem, Status};

use crate::node::{Node, Nodes};

/// The name of the ConfigMap that records the cluster, in the namespace where `weft-kube` runs.
pub const CONFIG_MAP: &str = "weft-cluster";

/// The contents of the ConfigMap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The cluster ID, as 32 hex digits.
    pub id: String,
    /// The name of the peer that may found the ring.
    pub founder: Option<String>,
}

/// How the router relates to the cluster of the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Affiliation {
    /// It belongs to that cluster, though it may lack the ring. Only then may pods start.
    Ours,
    /// The cluster ID is not known yet.
    Unknown,
    /// It has the state of another cluster.
    Other,
}

/// The ID to record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NewId {
    /// The cluster is new.
    Random,
    /// The cluster exists, or `WEFT_CLUSTER_ID` names it.
    Given(String),
}

/// A side effect for the caller to apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Create the ConfigMap.
    Record(NewId),
    /// Restart the router, which has started before the ID was known.
    Restart,
    /// Reset the router, which has the state of another cluster and no pods.
    Reset,
    /// Name the router as the founder, unless the ConfigMap has changed since it was read.
    Claim,
    /// Make the router found the ring.
    Found,
}

/// The rules for one node.
#[derive(Clone, Debug)]
pub struct Rules {
    /// The name of our Node object.
    pub node: String,
    /// The value of `WEFT_CLUSTER_ID`.
    pub configured: Option<String>,
    /// The value of `WEFT_PEERS`.
    pub peers: Vec<String>,
}

impl Rules {
    /// Compares the router with the record, which is `None` if it is missing or cannot be read.
    pub fn affiliation(
        &self,
        record: Option<&Record>,
        nodes: &Nodes,
        status: &Status,
    ) -> Affiliation {
        let has_joined =
            nodes.get(&self.node).and_then(Node::member) == Some(status.peer.name.as_str());
        // The first node that joins routers outside Kubernetes learns the ID from them, so it must
        // join before there can be a record.
        let joins_external_cluster = !has_members(nodes) && self.has_outside_peers(nodes);
        match (record, &status.cluster_id) {
            // Without IPAM there is no address that two clusters could both allocate.
            _ if status.ipam.state == IpamState::Off => Affiliation::Ours,
            (Some(record), Some(id)) if record.id == *id => Affiliation::Ours,
            (Some(_), Some(_)) => Affiliation::Other,
            (None, _) if has_joined || joins_external_cluster => Affiliation::Ours,
            (_, _) => Affiliation::Unknown,
        }
    }

    /// Returns the next step, if there is one. `nodes` must have been read after `record`, or a
    /// founder could be missing from them and be taken for gone.
    pub fn next_step(
        &self,
        record: Option<&Record>,
        nodes: &Nodes,
        status: &Status,
    ) -> Option<Step> {
        if status.ipam.state == IpamState::Off {
            return None;
        }
        let here = nodes.get(&self.node)?;
        let Some(record) = record else {
            return self.new_id(nodes, Some(status)).map(Step::Record);
        };
        let Some(id) = &status.cluster_id else {
            return Some(Step::Restart);
        };
        if *id != record.id {
            return status.attachments.is_empty().then_some(Step::Reset);
        }

        let may_have_ring =
            !status.ipam.owners.is_empty() || has_members(nodes) || self.has_outside_peers(nodes);
        // The others must see our name on a Node object before they see it in the record, or they
        // would take the founder for gone and replace it.
        if may_have_ring || here.peer.as_ref() != Some(&status.peer.name) {
            return None;
        }
        if record.founder == here.peer {
            return Some(Step::Found);
        }
        let has_founder =
            record.founder.is_some() && nodes.values().any(|node| node.peer == record.founder);
        (!has_founder).then_some(Step::Claim)
    }

    /// Returns the ID for a missing record; `None` if this node cannot know it. `status` is `None`
    /// before the router's first start.
    ///
    /// A running cluster keeps its ID. A router proves that it has this ID by knowing most of the
    /// members.
    pub fn new_id(&self, nodes: &Nodes, status: Option<&Status>) -> Option<NewId> {
        if let Some(id) = &self.configured {
            return Some(NewId::Given(id.clone()));
        }
        if has_members(nodes) {
            return id_shared_with(&members(nodes).collect(), status?);
        }
        (!self.has_outside_peers(nodes)).then_some(NewId::Random)
    }

    /// Whether `WEFT_PEERS` names a host that is not a node. That host may have the ring, so no
    /// node founds one.
    fn has_outside_peers(&self, nodes: &Nodes) -> bool {
        self.peers.iter().any(|target| !is_node(target, nodes))
    }

    /// Explains why a router of another cluster takes no pods.
    pub fn problem(&self, record: &Record, status: &Status) -> Problem {
        let node = &self.node;
        let text = format!(
            "{node} takes no new pods: its router belongs to the cluster {}, but the ConfigMap \
             {CONFIG_MAP} names {}",
            status.cluster_id.as_deref().unwrap_or_default(),
            record.id
        );
        let remedy = format!(
            "delete the pods that `weft status attachments` lists on {node}; its router then joins \
             by itself"
        );
        Problem::error(Code::OtherCluster, CONFIG_MAP, text, remedy)
    }
}

fn members(nodes: &Nodes) -> impl Iterator<Item = &str> {
    nodes.values().filter_map(Node::member)
}

fn has_members(nodes: &Nodes) -> bool {
    members(nodes).next().is_some()
}

/// Whether a target of the form `[SCHEME://]HOST[:PORT]` has the address or the name of a node.
fn is_node(target: &str, nodes: &Nodes) -> bool {
    let target = target.split_once("://").map_or(target, |(_, rest)| rest);
    let address = match target.parse::<SocketAddr>() {
        Ok(with_port) => Some(with_port.ip()),
        Err(_) => target.parse::<IpAddr>().ok(),
    };
    if address.is_none() {
        let host = target.split_once(':').map_or(target, |(host, _)| host);
        return nodes.contains_key(host);
    }
    nodes
        .values()
        .any(|node| node.internal == address || node.external == address)
}

/// Returns the router's cluster ID, if it knows most of these peers.
fn id_shared_with(peers: &BTreeSet<&str>, status: &Status) -> Option<NewId> {
    let mut known: BTreeSet<&str> = status.peers.iter().map(|peer| peer.name.as_str()).collect();
    known.insert(&status.peer.name);
    let knows_most = 2 * known.intersection(peers).count() > peers.len();
    if !knows_most {
        return None;
    }
    status.cluster_id.clone().map(NewId::Given)
}

#[cfg(test)]
mod tests;
