//! Turns changes of policies and pods into updates for the router.
//!
//! Pods that no policy can tell apart share an identity. To resolve the policies is to evaluate
//! their selectors against the local pods, the nodes and these identities. What the router gets
//! depends on what has changed:
//!
//! - A pod on another node: that pod with its [`Identity`], and also the resolved policies if no
//!   pod had that identity. Nothing is sent while there is no policy.
//! - A policy, a namespace, a node or a local pod: the resolved policies, and the pods whose
//!   identity or router differs.
//!
//! The router gets every pod once, and not only those that its own rules name. A local pod then
//! starts without waiting for the remote pods that its policies select, and `weft policy test` can
//! answer for any two pods.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weft_api::PolicyUpdate;
use weft_policy::{
    Identities, Identity, Node, Object, Objects, Pod, PodChanges, Policies, RemotePod,
};

use crate::confirmation::Namespace;
use crate::pods::CachedPod;

/// A node, and the name of the peer that runs on it.
#[derive(Clone, Debug, PartialEq)]
pub struct CachedNode {
    /// The node as policies see it.
    pub endpoint: Pod,
    /// The peer name of its router.
    pub peer: Option<String>,
}

/// The objects that policies depend on.
#[derive(Debug)]
pub struct Cluster<'a> {
    /// The pods by `NAMESPACE/NAME`; `None` for one that needs no address.
    pub pods: &'a BTreeMap<String, Option<Box<CachedPod>>>,
    /// The namespaces by name.
    pub namespaces: &'a BTreeMap<String, Namespace>,
    /// The nodes by name.
    pub nodes: &'a BTreeMap<String, CachedNode>,
    /// The `NetworkPolicy` and `ClusterNetworkPolicy` objects.
    pub policies: Vec<&'a Object>,
}

impl<'a> Cluster<'a> {
    fn pod(&self, name: &str) -> Option<&'a CachedPod> {
        self.pods.get(name)?.as_deref()
    }
}

/// Tracks what the router has, and what has changed since.
#[derive(Debug, Default)]
pub struct Updates {
    /// The names of the pods on this node.
    local: BTreeSet<String>,
    /// The pods that have changed since the last update.
    changed: BTreeSet<String>,
    /// Whether a policy, a namespace, a node or a local pod has changed since the last update.
    must_resolve: bool,
    /// The revision of the last update. The next delta names it as its base, and a router that has
    /// another revision refuses the delta.
    revision: u64,
    /// What the router has; `None` if that is not known.
    sent: Option<Sent>,
}

/// The result of the updates so far.
#[derive(Debug, Default)]
struct Sent {
    has_policies: bool,
    identities: Identities,
    /// The identity of each pod on another node.
    pods: BTreeMap<Arc<str>, Identity>,
    /// The peer name of each node.
    peers: BTreeMap<String, String>,
    /// The policies and nodes that the router has; `None` before the first update.
    resolved: Option<(Policies, Vec<Node>)>,
}

impl Updates {
    /// `revision` must be random, so that a router can tell the updates of two processes apart.
    pub fn new(revision: u64) -> Self {
        Self {
            revision,
            ..Self::default()
        }
    }

    /// Notes that a pod has changed, or is gone. Returns whether the router needs an update.
    pub fn pod_changed(&mut self, name: String, pod: Option<&CachedPod>) -> bool {
        if self.local.remove(&name) {
            self.must_resolve = true;
        }
        if pod.is_some_and(|pod| pod.local_uid.is_some()) {
            self.local.insert(name.clone());
            self.must_resolve = true;
        }
        if self.sent.as_ref().is_some_and(|sent| sent.has_policies) {
            self.changed.insert(name);
        }
        self.must_resolve || !self.changed.is_empty()
    }

    /// Notes that a policy, a namespace or a node has changed.
    pub fn objects_changed(&mut self) {
        self.must_resolve = true;
    }

    /// Whether nothing but pods on other nodes has changed since the last update.
    pub fn are_only_remote(&self) -> bool {
        self.sent.is_some() && !self.must_resolve
    }

    /// Makes the next update a complete one, because the router may lack the last.
    pub fn start_over(&mut self) {
        self.sent = None;
        self.changed.clear();
        self.must_resolve = false;
    }

    /// Returns the pods on this node, each with its `NAMESPACE/NAME`.
    pub fn local_pods<'a>(
        &'a self,
        cluster: &Cluster<'a>,
    ) -> impl Iterator<Item = (&'a str, &'a CachedPod)> {
        self.local
            .iter()
            .filter_map(|name| Some((name.as_str(), cluster.pod(name)?)))
    }

    /// Returns the next update, which may change nothing. `confirmed` has the UIDs of the local
    /// pods that may start, because all their policies are known (`confirmation.rs`).
    pub fn poll(&mut self, cluster: &Cluster<'_>, confirmed: BTreeSet<String>) -> PolicyUpdate {
        let has_policies = !cluster.policies.is_empty();
        // The first policy, and the removal of the last, make the update a complete one, because
        // remote pods are tracked only while there is a policy.
        let sent = self
            .sent
            .take()
            .filter(|sent| sent.has_policies == has_policies);
        let since = sent.is_some().then_some(self.revision);
        let mut sent = sent.unwrap_or_else(|| Sent {
            has_policies,
            ..Sent::default()
        });
        self.revision = self.revision.wrapping_add(1);
        let mut update = PolicyUpdate {
            since,
            revision: self.revision,
            confirmed,
            ..PolicyUpdate::default()
        };

        let must_resolve = self.must_resolve || since.is_none();
        self.must_resolve = false;
        let changed = std::mem::take(&mut self.changed);
        if has_policies {
            update.pods = sent.update_pods(cluster, changed, must_resolve);
        }
        if must_resolve || sent.identities.is_changed() {
            let resolved = self.resolve(cluster, &mut sent.identities);
            if sent.resolved.as_ref() != Some(&resolved) {
                let (policies, nodes) = resolved.clone();
                sent.resolved = Some(resolved);
                update.policies = Some(policies.into());
                update.nodes = nodes;
            }
        }
        self.sent = Some(sent);
        update
    }

    /// Resolves the policies for the local pods, the nodes and these identities.
    fn resolve(&self, cluster: &Cluster<'_>, identities: &mut Identities) -> (Policies, Vec<Node>) {
        if cluster.policies.is_empty() {
            return Default::default();
        }
        let local = self.local_pods(cluster).map(|(name, pod)| pod.expand(name));
        let namespaces = cluster.namespaces.iter();
        let objects = Objects {
            pods: local.chain(identities.take_pods()).collect(),
            nodes: cluster
                .nodes
                .values()
                .map(|node| node.endpoint.clone())
                .collect(),
            node_networks: [].into(),
            namespaces: namespaces
                .map(|(name, namespace)| (name.clone(), namespace.labels.clone()))
                .collect(),
            policies: cluster.policies.iter().copied().cloned().collect(),
        };

        // Only this node lists its pods. For the others, `RemotePod::peer` says where they run.
        let here = self.local_pods(cluster).next().map(|(_, pod)| &*pod.node);
        let mut nodes = Vec::new();
        for (name, node) in cluster.nodes {
            let Some(peer) = node.peer.clone() else {
                continue;
            };
            let pods = if here == Some(name) {
                self.local.clone()
            } else {
                BTreeSet::new()
            };
            nodes.push(Node {
                name: node.endpoint.full_name(),
                peer,
                pods,
            });
        }
        (objects.resolve(), nodes)
    }
}

impl Sent {
    /// Returns the changes for the `changed` pods. If `objects_changed`, also for the pods that a
    /// policy or a node may have affected.
    fn update_pods(
        &mut self,
        cluster: &Cluster<'_>,
        mut changed: BTreeSet<String>,
        objects_changed: bool,
    ) -> PodChanges {
        let is_first = self.resolved.is_none();
        let mut identities_are_reset = is_first;
        if objects_changed {
            let policies = cluster.policies.iter().copied();
            if self.identities.set_policies(policies) {
                identities_are_reset = true;
            }
            let nodes = self.update_peers(cluster);
            if !is_first && !nodes.is_empty() {
                for (name, pod) in cluster.pods {
                    if pod.as_ref().is_some_and(|pod| nodes.contains(&*pod.node)) {
                        changed.insert(name.clone());
                    }
                }
            }
        }

        let mut changes = PodChanges::default();
        for name in &changed {
            let before = self.pods.remove(name.as_str());
            match self.add(name, cluster) {
                Some(pod) => changes.updated.push(pod),
                None if before.is_some() => changes.deleted.push(name.as_str().into()),
                None => {}
            }
            // Identities count their pods. After a reset, the old one no longer counts this pod.
            if !identities_are_reset && let Some(identity) = before {
                self.identities.remove(identity);
            }
        }

        // An identity has only the labels and ports that policies name, so `set_policies` discards
        // all identities when the strings in the policies change. Every unchanged pod then is added
        // again too, but sent only if its identity differs.
        if identities_are_reset {
            for name in cluster.pods.keys().filter(|name| !changed.contains(*name)) {
                let before = self.pods.remove(name.as_str());
                match self.add(name, cluster) {
                    Some(pod) if before != Some(pod.identity) => changes.updated.push(pod),
                    None if before.is_some() => changes.deleted.push(name.as_str().into()),
                    Some(_) | None => {}
                }
            }
        }
        changes
    }

    /// Returns the nodes whose router has changed.
    fn update_peers(&mut self, cluster: &Cluster<'_>) -> BTreeSet<String> {
        let peers = cluster
            .nodes
            .iter()
            .filter_map(|(name, node)| Some((name.clone(), node.peer.clone()?)));
        let before = std::mem::replace(&mut self.peers, peers.collect());
        let nodes = before.keys().chain(self.peers.keys());
        nodes
            .filter(|node| before.get(*node) != self.peers.get(*node))
            .cloned()
            .collect()
    }

    /// Gives a pod its identity; `None` unless it is on another node.
    fn add(&mut self, name: &str, cluster: &Cluster<'_>) -> Option<RemotePod> {
        let pod = cluster.pod(name).filter(|pod| pod.local_uid.is_none())?;
        let (namespace, _) = name.split_once('/')?;
        let attributes =
            self.identities
                .attributes(namespace, pod.labels.iter(), pod.ports.iter().cloned());
        let identity = self.identities.add(attributes);
        let name = Arc::from(name);
        self.pods.insert(Arc::clone(&name), identity);
        let peer = self.peers.get(&*pod.node).map(|peer| peer.as_str().into());
        Some(RemotePod {
            name,
            identity,
            peer,
            addresses: pod.addresses.clone(),
        })
    }
}
