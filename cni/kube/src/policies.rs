//! Turns changes of policies and pods into updates for the router.
//!
//! | What has changed | What the router gets |
//! |---|---|
//! | a pod on another node | that pod, with its [`Identity`]; nothing while there is no policy |
//! | the same, if no pod had that identity | also the resolved policies |
//! | a policy, a namespace, a node or a local pod | the resolved policies, and the pods whose identity or router differs |
//!
//! The router gets every pod once, and not only those that its own rules name. A local pod then
//! starts without a transfer of its peers, and `weft policy test` can answer for any two pods.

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
    /// The policies of both kinds.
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
    /// Whether a policy, a namespace, a node or a local pod has.
    must_resolve: bool,
    /// The revision of the last update.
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
        self.must_resolve |= self.local.remove(&name);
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
    /// pods that may start.
    pub fn poll(&mut self, cluster: &Cluster<'_>, confirmed: BTreeSet<String>) -> PolicyUpdate {
        let has_policies = !cluster.policies.is_empty();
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

        let must_resolve = std::mem::take(&mut self.must_resolve) || since.is_none();
        let changed = std::mem::take(&mut self.changed);
        if has_policies {
            update.pods = sent.update_pods(cluster, changed, must_resolve);
        }
        if must_resolve || sent.identities.is_changed() {
            let resolved = self.resolve(cluster, &mut sent.identities);
            if sent.resolved.as_ref() != Some(&resolved) {
                let (policies, nodes) = sent.resolved.insert(resolved).clone();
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
            namespaces: namespaces
                .map(|(name, namespace)| (name.clone(), namespace.labels.clone()))
                .collect(),
            policies: cluster.policies.iter().copied().cloned().collect(),
        };
        let here = self.local_pods(cluster).next().map(|(_, pod)| &*pod.node);
        let node = |(name, node): (&String, &CachedNode)| {
            let pods = if here == Some(name) {
                self.local.clone()
            } else {
                BTreeSet::new()
            };
            Some(Node {
                name: node.endpoint.full_name(),
                peer: node.peer.clone()?,
                pods,
            })
        };
        (
            objects.resolve(),
            cluster.nodes.iter().filter_map(node).collect(),
        )
    }
}

impl Sent {
    /// Returns the changes for the `changed` pods, and for those that `other_objects` may have
    /// affected.
    fn update_pods(
        &mut self,
        cluster: &Cluster<'_>,
        mut changed: BTreeSet<String>,
        other_objects: bool,
    ) -> PodChanges {
        let is_first = self.resolved.is_none();
        let mut has_new_identities = is_first;
        if other_objects {
            has_new_identities |= self
                .identities
                .set_policies(cluster.policies.iter().copied());
            let nodes = self.update_peers(cluster);
            if !is_first && !nodes.is_empty() {
                let is_affected = |pod: &Option<Box<CachedPod>>| {
                    pod.as_ref().is_some_and(|pod| nodes.contains(&*pod.node))
                };
                changed.extend(
                    cluster
                        .pods
                        .iter()
                        .filter(|(_, pod)| is_affected(pod))
                        .map(|(name, _)| name.clone()),
                );
            }
        }
        let unchanged = cluster
            .pods
            .keys()
            .take_while(|_| has_new_identities)
            .filter(|name| !changed.contains(*name));
        let mut changes = PodChanges::default();
        for name in changed.iter().chain(unchanged) {
            let before = self.pods.remove(name.as_str());
            match self.add(name, cluster) {
                Some(pod) if before == Some(pod.identity) && !changed.contains(name) => {}
                Some(pod) => changes.updated.push(pod),
                None => changes.deleted.extend(before.map(|_| name.as_str().into())),
            }
            if let Some(identity) = before.filter(|_| !has_new_identities) {
                self.identities.remove(identity);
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
