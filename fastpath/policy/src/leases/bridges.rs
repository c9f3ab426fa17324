//! Makes the rules that match a node match its bridge addresses too. A node reaches pods from its
//! address on the Weft bridge, which its Node object does not list.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::Node;
use crate::blocks::Block;
use crate::model::{Group, Peers, Policies, Policy};

/// The addresses of a node.
struct NodeAddresses {
    /// Those in its Node object.
    own: BTreeSet<IpAddr>,
    /// Its bridge addresses, each with the index of an endpoint that has no other address. Groups
    /// hold only endpoints, so this lets a group contain one address of the node.
    bridge: Vec<(IpAddr, u32)>,
}

/// Adds the bridge addresses of each peer to the endpoint of its node, and to the IP blocks that
/// match that node.
pub(super) fn add(
    policies: &mut Policies,
    nodes: &[Node],
    bridges: &BTreeMap<String, Vec<IpAddr>>,
) {
    let nodes: BTreeMap<&str, &Node> = nodes
        .iter()
        .map(|node| (node.name.as_str(), node))
        .collect();
    let mut all = Vec::new();
    // The loop appends endpoints, which it must not visit.
    for at in 0..policies.endpoints.len() {
        let Some(node) = nodes.get(policies.endpoints[at].name.as_str()) else {
            continue;
        };
        let mut found = NodeAddresses {
            own: policies.endpoints[at].addresses.clone(),
            bridge: Vec::new(),
        };
        for address in bridges.get(&node.peer).into_iter().flatten() {
            policies.endpoints[at].addresses.insert(*address);
            let endpoint = policies.add_endpoint(node.name.clone(), [*address].into());
            found.bridge.push((*address, endpoint));
        }
        all.push(found);
    }
    extend_blocks(policies, &all);
}

/// Makes every IP block treat the bridge addresses of a node as it treats the node. The addresses
/// that a block gains form a group, so that the kernel has them once, however many rules name that
/// block.
fn extend_blocks(policies: &mut Policies, nodes: &[NodeAddresses]) {
    let mut extended = BTreeMap::new();
    let groups = &mut policies.groups;
    let rules = policies.policies.iter_mut().flat_map(Policy::all_rules_mut);
    for peers in rules.filter_map(|rule| rule.peers.as_mut()) {
        let blocks = std::mem::take(&mut peers.blocks);
        let replacement = extended
            .entry(blocks)
            .or_insert_with_key(|blocks| with_bridges(blocks, nodes, groups));
        peers.blocks.clone_from(&replacement.blocks);
        peers.groups.extend(&replacement.groups);
    }
}

/// Returns the peers that replace these blocks, and appends the group that they need to `groups`.
///
/// An exception for one address of a node outweighs a match of another. Otherwise `0.0.0.0/0`
/// except the private ranges would open the bridge address of every node that has a public address.
fn with_bridges(
    blocks: &BTreeSet<Block>,
    nodes: &[NodeAddresses],
    groups: &mut Vec<Group>,
) -> Peers {
    let mut peers = Peers::default();
    let mut members = BTreeSet::new();
    for block in blocks {
        let mut narrowed = block.clone();
        for node in nodes {
            let mut inside = node
                .own
                .iter()
                .filter(|own| block.net.contains(*own))
                .peekable();
            if inside.peek().is_none() {
                continue;
            }
            let matches_node = inside.all(|own| block.contains(*own));
            let same_version =
                |(address, _): &&(IpAddr, u32)| address.is_ipv4() == block.net.addr().is_ipv4();
            for (address, endpoint) in node.bridge.iter().filter(same_version) {
                let matches_bridge = block.contains(*address);
                if matches_node && !matches_bridge {
                    members.insert(*endpoint);
                } else if matches_bridge && !matches_node {
                    narrowed.except.push((*address).into());
                }
            }
        }
        peers.blocks.insert(narrowed);
    }
    if !members.is_empty() {
        let blocks: Vec<String> = blocks.iter().map(ToString::to_string).collect();
        peers.groups.insert(groups.len());
        groups.push(Group {
            name: format!("bridges of the nodes in {}", blocks.join(" or ")),
            members,
        });
    }
    peers
}
