//! Watches network policies and the pods, namespaces and nodes that they select, and pushes them to the router.
//!
//! Every change pushes the full state, so no update can be missed and the last push wins. A push is two requests: the
//! fixed and egress addresses of pods, then the policies with the pods that may start ([`weft_kube::confirmation`]).

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::{TryFutureExt as _, try_join3};
use k8s_openapi::api::core::v1::{self, Node, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{ApiResource, GroupVersionKind, ListParams, Object as ApiObject};
use kube::runtime::watcher;
use kube::{Api, Client, Resource, ResourceExt as _};
use serde::de::IgnoredAny;
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use weft_api::{FixedAddress, PodAddresses, Request};
use weft_kube::confirmation::{Confirmations, LocalPod, Namespace, Snapshot};
use weft_kube::egress;
use weft_kube::node::PEER_ANNOTATION;
use weft_kube::pods::{self, PodSpec, PodStatus};
use weft_policy::{Kind, Object, Objects, Policies, labels};

use super::api_server::{self, NodeObject, with_timeout};
use super::error_log::ErrorLog;
use super::router::Router;
use super::watch_cache::{WatchCache, is_missing};

/// Changes within this time are coalesced into one push.
const DEBOUNCE: Duration = Duration::from_millis(30);
/// After a push, the next one waits this many times as long as the push took, up to [`MAX_COOLDOWN`]. This keeps a
/// large, busy cluster from saturating a CPU on every node.
const COOLDOWN_FACTOR: u32 = 10;
const MAX_COOLDOWN: Duration = Duration::from_secs(1);
/// Retry interval after a failed request.
const RETRY: Duration = Duration::from_secs(2);
/// Interval for pushing unchanged state again, in case the router has lost it.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

type PodObject = ApiObject<PodSpec, PodStatus>;
type NamespaceObject = ApiObject<IgnoredAny, IgnoredAny>;
type PolicyObject = ApiObject<Value, IgnoredAny>;

/// A pod that is not on the host network.
#[derive(Debug, PartialEq)]
struct CachedPod {
    pod: weft_policy::Pod,
    /// The node that the pod is scheduled on; empty if there is none yet.
    node: String,
    /// The pod's UID; `None` unless the pod is scheduled on this node.
    local_uid: Option<String>,
    fixed: Option<FixedAddress>,
}

/// A node, and the name of the peer that runs on it.
#[derive(Debug, PartialEq)]
struct CachedNode {
    endpoint: weft_policy::Pod,
    peer: Option<String>,
}

/// The watch caches of all resource kinds that policies depend on.
struct Caches {
    pods: WatchCache<PodObject, Option<CachedPod>>,
    namespaces: WatchCache<NamespaceObject, Namespace>,
    nodes: WatchCache<NodeObject, CachedNode>,
    policies: WatchCache<PolicyObject, Object>,
    cluster_policies: WatchCache<PolicyObject, Object>,
}

/// Keeps the local router's policies up to date. No pod may start unless the router `is_ours`. Never returns.
pub(crate) async fn serve(
    client: Client,
    node: String,
    router: Router,
    mut is_ours: watch::Receiver<bool>,
) -> Infallible {
    let mut known = Caches::watch(&client, node);
    let mut confirmations = Confirmations::default();
    let mut reads = JoinSet::<(String, Result<Snapshot>)>::new();
    let mut pusher = Pusher::new(router);
    loop {
        tokio::select! {
            changed = known.changed() => match changed {
                Ok(()) => pusher.push_within(DEBOUNCE),
                Err(error) => pusher.error_log.log(format!("network policies: watch failed: {error:#}")),
            },
            Ok(()) = is_ours.changed() => {
                pusher.last_push = None; // the router may have been reset
                pusher.push_within(DEBOUNCE);
            }
            Some(Ok((namespace, read))) = reads.join_next() => {
                let read = read.map_err(|error| pusher.error_log.log(format!("cannot read network policies, so new pods cannot start yet: {error:#}")));
                let confirmed = confirmations.handle_read(&namespace, read.ok().as_ref(), &known.snapshot(&namespace));
                pusher.push_within(if confirmed { DEBOUNCE } else { RETRY });
            }
            begin = pusher.wait() => {
                let Some(policies) = known.policies() else { continue };
                let pods = if *is_ours.borrow() { known.local_pods() } else { Vec::new() };
                for namespace in confirmations.handle_pods(&pods) {
                    let client = client.clone();
                    reads.spawn(async move { (namespace.clone(), read_snapshot(client, &namespace).await) });
                }
                let nodes = if policies.policies.is_empty() { Vec::new() } else { known.nodes() };
                let policies = Request::SetPolicies { policies: policies.into(), confirmed: confirmations.confirmed().clone(), nodes };
                pusher.push([Request::SetPodAddresses(known.addresses()), policies], begin).await;
            }
        }
    }
}

/// Schedules, rate-limits and sends pushes to the router.
struct Pusher {
    router: Router,
    error_log: ErrorLog,
    /// The time and contents of the last successful push.
    last_push: Option<(Instant, [Request; 2])>,
    next: Instant,
    /// The earliest time for the next push.
    cooldown_end: Instant,
}

impl Pusher {
    fn new(router: Router) -> Self {
        let now = Instant::now();
        Self {
            router,
            error_log: ErrorLog::default(),
            last_push: None,
            next: now + RESYNC_INTERVAL,
            cooldown_end: now,
        }
    }

    /// Schedules a push within `time`, but not before the cooldown of the previous push has ended.
    fn push_within(&mut self, time: Duration) {
        self.next = self.next.min(self.cooldown_end.max(Instant::now() + time));
    }

    /// Waits until a push is due, and returns the current time.
    async fn wait(&mut self) -> Instant {
        sleep_until(self.next).await;
        let now = Instant::now();
        self.next = now + RESYNC_INTERVAL;
        now
    }

    /// Sends two requests to the router in order, unless identical ones were sent within [`RESYNC_INTERVAL`]. `begin`
    /// is the start time of this push.
    async fn push(&mut self, calls: [Request; 2], begin: Instant) {
        if self
            .last_push
            .as_ref()
            .is_some_and(|(at, before)| *before == calls && begin < *at + RESYNC_INTERVAL)
        {
            return;
        }
        let [first, second] = calls.clone();
        match self.router.call(first).and_then(|_| self.router.call(second)).await {
            Ok(_) => {
                self.last_push = Some((begin, calls));
                self.error_log.clear();
            }
            Err(error) => {
                self.next = begin + RETRY;
                self.error_log.log(format!("network policies: {error}"));
            }
        }
        self.cooldown_end = Instant::now() + (begin.elapsed() * COOLDOWN_FACTOR).min(MAX_COOLDOWN);
    }
}

/// The API for one resource kind across all namespaces.
fn all<K: Resource<DynamicType = ApiResource>>(client: &Client, kind: &ApiResource) -> Api<K> {
    Api::all_with(client.clone(), kind)
}

/// The `ClusterNetworkPolicy` resource, which exists only if its CRD is installed.
fn cluster_network_policy() -> ApiResource {
    let kind = GroupVersionKind::gvk("policy.networking.k8s.io", "v1alpha2", "ClusterNetworkPolicy");
    ApiResource::from_gvk_with_plural(&kind, "clusternetworkpolicies")
}

impl Caches {
    /// Starts the five watches. `node` is the name of our node.
    fn watch(client: &Client, node: String) -> Self {
        let pods = all(client, &ApiResource::erase::<Pod>(&()));
        let policies = all(client, &ApiResource::erase::<NetworkPolicy>(&()));
        let cluster = all(client, &cluster_network_policy());
        Self {
            pods: WatchCache::new(pods, move |pod| read_pod(pod, &node)),
            namespaces: WatchCache::new(
                all(client, &ApiResource::erase::<v1::Namespace>(&())),
                read_namespace,
            ),
            nodes: WatchCache::new(all(client, &ApiResource::erase::<Node>(&())), read_node),
            policies: WatchCache::new(policies, |one| policy(Kind::NetworkPolicy, one)),
            cluster_policies: WatchCache::new(cluster, |one| policy(Kind::ClusterNetworkPolicy, one))
                .optional(),
        }
    }

    /// Waits until any of the caches changes.
    async fn changed(&mut self) -> Result<(), watcher::Error> {
        tokio::select! {
            changed = self.pods.changed() => changed,
            changed = self.namespaces.changed() => changed,
            changed = self.nodes.changed() => changed,
            changed = self.policies.changed() => changed,
            changed = self.cluster_policies.changed() => changed,
        }
    }

    /// Resolves the policies for the router; `None` until every initial list is complete.
    fn policies(&self) -> Option<Policies> {
        let (policies, cluster) = (self.policies.all.as_ref()?, self.cluster_policies.all.as_ref()?);
        let namespaces = self.namespaces.all.as_ref()?;
        let objects = Objects {
            pods: self.pods.all.as_ref()?.values().flatten().map(|known| known.pod.clone()).collect(),
            nodes: self.nodes.all.as_ref()?.values().map(|known| known.endpoint.clone()).collect(),
            namespaces: namespaces.iter().map(|(name, one)| (name.clone(), one.labels.clone())).collect(),
            policies: policies.values().chain(cluster.values()).cloned().collect(),
        };
        // If there are no policies, the router does not need the list of pods.
        Some(if objects.policies.is_empty() { Policies::default() } else { objects.resolve() })
    }

    /// The nodes that name their router, each with the pods that are scheduled on it.
    fn nodes(&self) -> Vec<weft_policy::Node> {
        let mut pods = BTreeMap::<&str, BTreeSet<String>>::new();
        for known in self.pods.values().flatten() {
            pods.entry(&known.node).or_default().insert(known.pod.full_name());
        }
        let node = |(name, known): (&String, &CachedNode)| {
            Some(weft_policy::Node {
                name: known.endpoint.full_name(),
                peer: known.peer.clone()?,
                pods: pods.remove(name.as_str()).unwrap_or_default(),
            })
        };
        self.nodes.all.iter().flatten().filter_map(node).collect()
    }

    /// The fixed addresses of all pods, and the egress addresses of the pods on our node.
    fn addresses(&self) -> PodAddresses {
        let pods = || self.pods.values().flatten();
        let fixed = pods().filter_map(|known| Some((known.pod.full_name(), known.fixed.clone()?))).collect();
        let local: Vec<_> =
            pods().filter(|known| known.local_uid.is_some()).map(|known| &known.pod).collect();
        let mut addresses = PodAddresses { fixed, ..PodAddresses::default() };
        for (name, namespace) in self.namespaces.all.iter().flatten() {
            // The UID of `kube-system` serves as the cluster id: it is created with the cluster and cannot be deleted.
            if name == "kube-system" {
                addresses.cluster.clone_from(&namespace.uid);
            }
            match egress::of_namespace(name, namespace.egress.as_deref().unwrap_or_default(), &local) {
                Ok(egress) => addresses.egress.extend(egress),
                Err(problem) => addresses.problems.push(*problem),
            }
        }
        addresses
    }

    /// The pods on our node.
    fn local_pods(&self) -> Vec<LocalPod> {
        let local = |CachedPod { pod, local_uid, .. }: &CachedPod| {
            Some(LocalPod {
                uid: local_uid.clone()?,
                namespace: pod.namespace.clone(),
                started: !pod.addresses.is_empty(),
            })
        };
        self.pods.values().flatten().filter_map(local).collect()
    }

    /// The snapshot of a namespace according to the watch caches.
    fn snapshot(&self, namespace: &str) -> Snapshot {
        let own = self.policies.values().filter(|policy| policy.namespace == namespace);
        let object = self.namespaces.all.as_ref().and_then(|all| all.get(namespace));
        Snapshot::new(object.cloned(), own.chain(self.cluster_policies.values()).cloned())
    }
}

/// Reads a namespace's snapshot from the API server. A list without a `resourceVersion` is a consistent read.
async fn read_snapshot(client: Client, namespace: &str) -> Result<Snapshot> {
    let namespaces = all::<NamespaceObject>(&client, &ApiResource::erase::<v1::Namespace>(&()));
    let policies = Api::<PolicyObject>::namespaced_with(
        client.clone(),
        namespace,
        &ApiResource::erase::<NetworkPolicy>(&()),
    );
    let (every, named) =
        (ListParams::default(), ListParams::default().fields(&format!("metadata.name={namespace}")));
    let cluster_policies = async {
        match all::<PolicyObject>(&client, &cluster_network_policy()).list(&every).await {
            Err(error) if is_missing(&error) => Ok(Vec::new()),
            list => Ok(list?.items),
        }
    };
    let (namespaces, own, cluster) =
        with_timeout(try_join3(namespaces.list(&named), policies.list(&every), cluster_policies)).await?;
    let own = own.iter().map(|object| policy(Kind::NetworkPolicy, object));
    let cluster = cluster.iter().map(|object| policy(Kind::ClusterNetworkPolicy, object));
    Ok(Snapshot::new(namespaces.items.first().map(read_namespace), own.chain(cluster)))
}

/// Converts a Pod object for the cache; `None` for a host-network or terminated pod. `node` is the name of this node.
fn read_pod(object: &PodObject, node: &str) -> Option<CachedPod> {
    let namespace = object.namespace().unwrap_or_default();
    let status = object.status.clone().unwrap_or_default();
    let pod = pods::pod(&namespace, &object.name_any(), object.labels(), &object.spec, &status)?;
    let annotation = object.annotations().get(pods::FIXED_ANNOTATION).map(String::as_str);
    let is_stateful = object.owner_references().iter().any(|owner| owner.kind == "StatefulSet");
    let fixed = pods::fixed_address(&pod, annotation, is_stateful);
    let local_uid = object.uid().filter(|_| object.spec.node_name == node);
    Some(CachedPod { pod, node: object.spec.node_name.clone(), local_uid, fixed })
}

fn read_node(object: &NodeObject) -> CachedNode {
    CachedNode {
        endpoint: api_server::endpoint(object),
        peer: object.annotations().get(PEER_ANNOTATION).cloned(),
    }
}

fn read_namespace(object: &NamespaceObject) -> Namespace {
    let mut all = object.labels().clone();
    // Kubernetes sets the namespace name label only since 1.21, so add it for older clusters.
    all.insert("kubernetes.io/metadata.name".to_owned(), object.name_any());
    let egress = object.annotations().get(egress::ANNOTATION).cloned();
    Namespace { uid: object.uid().unwrap_or_default(), labels: labels(all), egress }
}

fn policy(kind: Kind, object: &PolicyObject) -> Object {
    Object {
        kind,
        namespace: object.namespace().unwrap_or_default(),
        name: object.name_any(),
        spec: object.spec.clone(),
    }
}
