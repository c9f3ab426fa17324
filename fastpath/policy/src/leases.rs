//! Adds the addresses that routers gossip to policies that were resolved from the Kubernetes API.
//!
//! The API server says which labels a pod has and where it is scheduled. It learns the pod's address only after the pod
//! has started, and never learns a node's bridge address. The routers know both, from their leases.
//!
//! | The leased address is that of | It belongs to |
//! |---|---|
//! | a pod that is scheduled on the router's node | that pod |
//! | any other pod, such as one of another cluster | the group [`UNKNOWN_PODS`], which only `Deny` rules use |
//! | the bridge of a node | that node, and the IP blocks that match the node |
//!
//! An address in a pod's status counts until a reachable router contradicts it. That covers the pods that have no lease
//! because another network plugin has connected them, as during a migration.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::blocks::Block;
use crate::model::{Endpoint, Group, Peers, Policies};

/// The name of the group of the pods that the API server does not list. [`Policies::add_leases`] fills it.
pub(crate) const UNKNOWN_PODS: &str = "unknown pods";

/// A Kubernetes node that runs a router.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    /// The name of the node's [`Endpoint`].
    pub name: String,
    /// The peer name of its router.
    pub peer: String,
    /// The pods that are scheduled on it, as `NAMESPACE/NAME`.
    pub pods: BTreeSet<String>,
}

/// The addresses in use behind one router, according to its record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leases {
    /// Whether the router is reachable. If it is not, the API server may know better.
    pub is_current: bool,
    /// The user of each address.
    pub addresses: BTreeMap<IpAddr, Lessee>,
}

/// What uses an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lessee {
    /// The pod with this `NAMESPACE/NAME`.
    Pod(String),
    /// The host itself.
    Bridge,
    /// Anything else, which may be a pod whose name the router does not know.
    Unnamed,
}

/// The addresses of a node.
struct NodeAddresses {
    /// Those in its Node object.
    own: BTreeSet<IpAddr>,
    /// Its bridge addresses, each with the index of an endpoint that has no other address.
    bridge: Vec<(IpAddr, u32)>,
}

impl Policies {
    /// Gives pods and nodes the addresses in `leases`, which is keyed by peer name. Endpoints and groups keep their
    /// indices.
    pub fn add_leases(&mut self, nodes: &[Node], leases: &BTreeMap<String, Leases>) {
        let of_nodes = nodes.iter().flat_map(|node| node.pods.iter().map(move |pod| (pod, node)));
        let peers: BTreeMap<&str, &str> =
            of_nodes.map(|(pod, node)| (pod.as_str(), node.peer.as_str())).collect();
        let nodes: BTreeMap<&str, &Node> = nodes.iter().map(|node| (node.name.as_str(), node)).collect();
        let unknown = self.add_pod_addresses(&peers, &nodes, leases);
        let addresses = self.add_bridge_addresses(&nodes, leases);
        self.extend_blocks(&addresses);
        if let Some(at) = self.groups.iter().position(|group| group.name == UNKNOWN_PODS) {
            for address in unknown {
                let member = self.add_endpoint(address.to_string(), [address].into());
                self.groups[at].members.insert(member);
            }
        }
    }

    /// Corrects the addresses of the pods, whose routers `peers` names. Returns the addresses of unknown pods.
    fn add_pod_addresses(
        &mut self,
        peers: &BTreeMap<&str, &str>,
        nodes: &BTreeMap<&str, &Node>,
        leases: &BTreeMap<String, Leases>,
    ) -> BTreeSet<IpAddr> {
        let all = leases.iter().flat_map(|(peer, of_peer)| {
            let addresses = of_peer.addresses.iter();
            addresses.map(move |(address, lessee)| (*address, peer.as_str(), lessee, of_peer.is_current))
        });
        let current = all.clone().filter(|(.., is_current)| *is_current);
        let current: BTreeMap<_, _> = current.map(|(at, peer, lessee, _)| (at, (peer, lessee))).collect();
        let mut pods = BTreeMap::new();
        let mut reported = BTreeSet::new();
        for Endpoint { name, addresses } in &mut self.endpoints {
            if nodes.contains_key(name.as_str()) {
                continue;
            }
            let own_peer = peers.get(name.as_str());
            let agrees = |(peer, lessee): &(&str, &Lessee)| {
                own_peer.is_none_or(|own| own == peer) && lessee.may_be_pod(name)
            };
            addresses.retain(|address| current.get(address).is_none_or(agrees));
            reported.extend(addresses.iter().copied());
            pods.insert(name.as_str(), addresses);
        }
        let mut unknown = BTreeSet::new();
        for (address, peer, lessee, _) in all.filter(|(address, ..)| !reported.contains(address)) {
            let Lessee::Pod(name) = lessee else { continue };
            let is_scheduled_there = peers.get(name.as_str()) == Some(&peer);
            match pods.get_mut(name.as_str()).filter(|_| is_scheduled_there) {
                Some(addresses) => addresses.insert(address),
                None => unknown.insert(address),
            };
        }
        unknown
    }

    /// Adds each node's bridge addresses to its endpoint, so that `nodes` peers match them.
    fn add_bridge_addresses(
        &mut self,
        nodes: &BTreeMap<&str, &Node>,
        leases: &BTreeMap<String, Leases>,
    ) -> Vec<NodeAddresses> {
        let mut all = Vec::new();
        for at in 0..self.endpoints.len() {
            let Some(node) = nodes.get(self.endpoints[at].name.as_str()) else { continue };
            let leased = leases.get(&node.peer).into_iter().flat_map(|leases| &leases.addresses);
            let mut found = NodeAddresses { own: self.endpoints[at].addresses.clone(), bridge: Vec::new() };
            for (address, _) in leased.filter(|(_, lessee)| **lessee == Lessee::Bridge) {
                self.endpoints[at].addresses.insert(*address);
                found.bridge.push((*address, self.add_endpoint(node.name.clone(), [*address].into())));
            }
            all.push(found);
        }
        all
    }

    /// Makes every IP block treat the bridge addresses of a node as it treats the node. Those that it gains form a
    /// group, so that the kernel has them once, however many rules name that block.
    fn extend_blocks(&mut self, nodes: &[NodeAddresses]) {
        let mut extended = BTreeMap::new();
        let policies = self.policies.iter_mut();
        let rules = policies.flat_map(|policy| policy.ingress.iter_mut().chain(&mut policy.egress).flatten());
        for peers in rules.filter_map(|rule| rule.peers.as_mut()) {
            let blocks = std::mem::take(&mut peers.blocks);
            let more = extended.entry(blocks);
            let more = more.or_insert_with_key(|blocks| with_bridges(blocks, nodes, &mut self.groups));
            peers.blocks.clone_from(&more.blocks);
            peers.groups.extend(&more.groups);
        }
    }

    fn add_endpoint(&mut self, name: String, addresses: BTreeSet<IpAddr>) -> u32 {
        let at = u32::try_from(self.endpoints.len()).unwrap_or(u32::MAX);
        self.endpoints.push(Endpoint { name, addresses });
        at
    }
}

impl Lessee {
    fn may_be_pod(&self, name: &str) -> bool {
        match self {
            Self::Pod(own) => own == name,
            Self::Bridge => false,
            Self::Unnamed => true,
        }
    }
}

/// Returns the peers that replace these blocks, and appends the group that they need to `groups`.
///
/// An exception for one address of a node outweighs a match of another. Otherwise `0.0.0.0/0` except the private ranges
/// would open the bridge address of every node that has a public address.
fn with_bridges(blocks: &BTreeSet<Block>, nodes: &[NodeAddresses], groups: &mut Vec<Group>) -> Peers {
    let mut peers = Peers::default();
    let mut members = BTreeSet::new();
    for block in blocks {
        let mut narrowed = block.clone();
        for node in nodes {
            let mut inside = node.own.iter().filter(|own| block.net.contains(*own)).peekable();
            if inside.peek().is_none() {
                continue;
            }
            let is_match = inside.all(|own| block.contains(*own));
            let same_version =
                |(address, _): &&(IpAddr, u32)| address.is_ipv4() == block.net.addr().is_ipv4();
            for (address, endpoint) in node.bridge.iter().filter(same_version) {
                match (is_match, block.contains(*address)) {
                    (true, false) => _ = members.insert(*endpoint),
                    (false, true) => narrowed.except.push((*address).into()),
                    (true, true) | (false, false) => {}
                }
            }
        }
        peers.blocks.insert(narrowed);
    }
    if !members.is_empty() {
        let blocks: Vec<String> = blocks.iter().map(ToString::to_string).collect();
        peers.groups.insert(groups.len());
        groups.push(Group { name: format!("bridges of the nodes in {}", blocks.join(" or ")), members });
    }
    peers
}

#[cfg(test)]
mod tests;
