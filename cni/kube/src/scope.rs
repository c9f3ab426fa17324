//! Decides whether this node watches the pods of other nodes.
//!
//! A list of all pods for every node is most of what Weft costs the API server. Two features need
//! it: network policies on every node, and the expiry of static IPs on one.

use std::time::{Duration, Instant};

use crate::node::{Node, Nodes};

/// How long the watch of all pods outlasts its need, so that a replaced policy causes no new list.
const LINGER: Duration = Duration::from_secs(300);

/// The pods that a node watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The pods that are scheduled on it.
    Node,
    /// The pods of all nodes.
    Cluster,
}

/// Remembers when a feature last needed all pods.
#[derive(Debug, Default)]
pub struct Demand {
    last: Option<Instant>,
}

impl Demand {
    /// Returns the scope to watch now.
    pub fn update(&mut self, needs_all: bool, now: Instant) -> Scope {
        if needs_all {
            self.last = Some(now);
        }
        if self.last.is_some_and(|last| now < last + LINGER) {
            Scope::Cluster
        } else {
            Scope::Node
        }
    }
}

/// Returns the node that expires unused static IPs, of those whose peer `is_running`. One node must
/// see an IP unused for a day, so the choice must be stable: it is the oldest node, which new nodes
/// do not displace.
pub fn reservation_keeper(nodes: &Nodes, is_running: impl Fn(&str) -> bool) -> Option<&str> {
    let has_router = |node: &Node| node.member().is_some_and(&is_running);
    let candidates = nodes.iter().filter(|(_, node)| has_router(node));
    candidates
        .min_by_key(|(_, node)| node.created)
        .map(|(name, _)| name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::Network;

    #[test]
    fn the_scope_widens_at_once_and_narrows_later() {
        #[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
        let start = Instant::now();
        let mut demand = Demand::default();
        assert_eq!(demand.update(false, start), Scope::Node);
        assert_eq!(demand.update(true, start), Scope::Cluster);
        assert_eq!(demand.update(false, start + LINGER / 2), Scope::Cluster);
        assert_eq!(demand.update(false, start + LINGER), Scope::Node);
    }

    #[test]
    fn the_oldest_node_with_a_running_router_keeps_the_reservations() {
        let nodes = Nodes::from([("a", 3), ("b", 1), ("c", 2)].map(|(name, created)| {
            let peer = Some(format!("p{name}"));
            (
                name.to_owned(),
                Node {
                    peer,
                    created,
                    network: Network::Available,
                    ..Node::default()
                },
            )
        }));
        assert_eq!(reservation_keeper(&nodes, |_| true), Some("b"));
        assert_eq!(reservation_keeper(&nodes, |peer| peer != "pb"), Some("c"));
    }
}
