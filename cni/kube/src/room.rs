//! Keeps a rollout from removing the pods of a full node.
//!
//! A rollout starts a second Weft pod beside the first. That pod is node-critical, so where it does
//! not fit, the scheduler would preempt other pods for it, even against their disruption budgets.
//!
//! ```text
//!  room ── no second pod would fit ──► full ── a successor waits ──► giving way
//!                                      has FULL_LABEL                reports unready
//! ```
//!
//! The manifest's anti-affinity keeps a Weft pod away from one with [`FULL_LABEL`]. No preemption
//! can change that, so the scheduler tries none. The DaemonSet controller deletes an old pod that
//! is unready, and the successor gets its room. The old pod labels its successor first: one with a
//! bad image could not label itself, and the pod of the rollback would preempt.
//!
//! A priority class that never preempts would be simpler. But the kubelet protects only critical
//! pods from the OOM killer and from eviction, and admits only those under disk pressure.

use std::time::{Duration, Instant};

use serde::Deserialize;

use crate::node::Nodes;
use crate::resources::{Demands, Resources};

/// The label of a Weft pod whose node has no room for another.
pub const FULL_LABEL: &str = "weft.dev/node-full";
/// How long the label outlasts its cause. On a packed node, a pod that ends is soon replaced.
const HOLD: Duration = Duration::from_secs(30);

/// A pod that has a node or waits for one, and has not ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pod {
    /// Its name, without its namespace.
    pub name: String,
    /// Its node, or the node for which a DaemonSet has created it.
    pub node: String,
    /// What it takes of that node.
    pub requests: Resources,
    /// Whether it is a pod of Weft's DaemonSet.
    pub is_weft: bool,
    /// Whether it has [`FULL_LABEL`].
    pub is_labelled: bool,
    /// The hash of its DaemonSet's template.
    pub revision: String,
    /// When it was created, as Unix time in seconds.
    pub created: i64,
    /// Whether the scheduler has bound it to its node.
    pub is_scheduled: bool,
    /// Whether it is ready.
    pub is_ready: bool,
}

/// The relevant fields of a Pod's `spec`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodSpec {
    /// Its node; `None` until it is scheduled.
    pub node_name: Option<String>,
    affinity: serde_json::Value,
    /// What it requests.
    #[serde(flatten)]
    pub demands: Demands,
}

impl PodSpec {
    /// The pod's node. A DaemonSet names that in the affinity of a pod that it creates.
    pub fn node(&self) -> Option<&str> {
        let required = "/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution";
        let path = format!("{required}/nodeSelectorTerms/0/matchFields/0/values/0");
        let named = self.affinity.pointer(&path).and_then(|name| name.as_str());
        self.node_name.as_deref().or(named)
    }
}

/// One node, as a Weft pod on it sees it.
#[derive(Clone, Debug)]
pub struct Occupancy<'a> {
    /// What the node offers.
    pub allocatable: &'a Resources,
    /// This pod.
    pub own: &'a Pod,
    /// The other pods on the node.
    pub others: Vec<&'a Pod>,
}

impl Occupancy<'_> {
    fn fits_beside(&self, pod: &Pod) -> bool {
        let all = self.others.iter().chain([&self.own]);
        self.allocatable
            .fits(&pod.requests, all.map(|pod| &pod.requests))
    }

    fn is_alone(&self) -> bool {
        !self.others.iter().any(|pod| pod.is_weft)
    }

    /// Whether `successor` can start if this pod ends, and only then. One that needs more would
    /// preempt a pod after all.
    pub fn makes_room_for(&self, successor: &Pod) -> bool {
        let others = self.others.iter().map(|pod| &pod.requests);
        self.is_alone()
            && self.allocatable.fits(&successor.requests, others)
            && !self.fits_beside(self.own)
    }
}

/// Decides whether this pod has [`FULL_LABEL`].
#[derive(Debug, Default)]
pub struct Label {
    held_until: Option<Instant>,
}

impl Label {
    /// Returns whether the pod should have the label now.
    pub fn update(&mut self, node: &Occupancy<'_>, now: Instant) -> bool {
        let is_full = !node.fits_beside(node.own);
        // The room of a rollout's other pod is free for good once that has ended.
        if is_full && node.is_alone() {
            self.held_until = Some(now + HOLD);
        }
        is_full || self.held_until.is_some_and(|until| now < until)
    }
}

/// Whether a working router may end for `successor`, which cannot be tried beside it.
///
/// Kubernetes does not stop a rollout for a pod that fails after the old one has gone. So the
/// revision must work on another node. If it has started on none, one node tries it for all.
pub fn is_worth_trying(successor: &Pod, weft_pods: &[Pod], nodes: &Nodes) -> bool {
    let is_up = |pod: &Pod| nodes.get(&pod.node).is_some_and(|node| !node.is_down);
    let siblings = || {
        weft_pods
            .iter()
            .filter(|pod| pod.revision == successor.revision && is_up(pod))
    };
    let first = siblings().min_by_key(|pod| (pod.created, &pod.node));
    let is_first = first.is_some_and(|first| first.node == successor.node);
    siblings().any(|pod| pod.is_ready) || (is_first && !siblings().any(|pod| pod.is_scheduled))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::node::Node;

    fn cpu(amount: &str) -> Resources {
        serde_json::from_value(json!({"cpu": amount})).unwrap()
    }

    fn pod(amount: &str, is_weft: bool) -> Pod {
        Pod {
            requests: cpu(amount),
            is_weft,
            ..Pod::default()
        }
    }

    #[test]
    fn a_pod_gives_way_only_to_a_successor_that_fits_in_its_place_and_not_beside_it() {
        #[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
        let start = Instant::now();
        let allocatable = cpu("10");
        let own = pod("2", true);
        let [small, large] = ["6", "7"].map(|amount| pod(amount, false));
        let node = |others| Occupancy {
            allocatable: &allocatable,
            own: &own,
            others,
        };
        assert!(!node(vec![&small]).makes_room_for(&own));
        assert!(node(vec![&large]).makes_room_for(&pod("3", true)));
        assert!(!node(vec![&large]).makes_room_for(&pod("4", true)));
        assert!(!node(vec![&small, &own]).makes_room_for(&own));

        let mut label = Label::default();
        assert!(label.update(&node(vec![&small, &own]), start));
        assert!(!label.update(&node(vec![&small]), start));
        assert!(label.update(&node(vec![&large]), start));
        assert!(label.update(&node(vec![&small]), start + HOLD / 2));
        assert!(!label.update(&node(vec![&small]), start + HOLD));
    }

    #[test]
    fn a_revision_that_works_nowhere_replaces_at_most_one_router() {
        let mut nodes = Nodes::from(["a", "b", "c"].map(|name| (name.into(), Node::default())));
        let mut pods = [("c", 1), ("b", 2), ("a", 2)].map(|(node, created)| Pod {
            node: node.to_owned(),
            created,
            ..Pod::default()
        });
        let trying = |pods: &[Pod], nodes: &Nodes| -> String {
            let waiting = pods.iter().filter(|pod| !pod.is_scheduled);
            let trying = waiting.filter(|pod| is_worth_trying(pod, pods, nodes));
            trying.map(|pod| pod.node.as_str()).collect()
        };
        assert_eq!(trying(&pods, &nodes), "c");
        pods[0].is_scheduled = true;
        assert_eq!(trying(&pods, &nodes), "");
        pods[0].is_ready = true;
        assert_eq!(trying(&pods, &nodes), "ba");
        nodes.get_mut("c").unwrap().is_down = true;
        assert_eq!(trying(&pods, &nodes), "a");
    }
}
