//! Watches network policies and the pods, namespaces and nodes that they select, and pushes them to
//! the router.
//!
//! A push is up to two requests: the fixed and egress addresses of pods, then an update of the
//! policies ([`weft_kube::policies`]) with the pods that may start ([`weft_kube::confirmation`]).
//!
//! Without policies, a node normally watches only its own pods. The first policy makes it list
//! those of all nodes ([`weft_kube::scope`]). Nothing is pushed until that is complete: new pods
//! wait, and no policy is enforced without the peers that it admits.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::try_join3;
use k8s_openapi::api::core::v1;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{ApiResource, ListParams, Object as ApiObject};
use kube::{Api, Client, ResourceExt as _};
use serde::de::IgnoredAny;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use weft_api::{ApiError, ErrorCode, PodAddresses, Problem, Request};
use weft_kube::confirmation::{Confirmations, Disagreements, LocalPod, Namespace, Snapshot};
use weft_kube::egress;
use weft_kube::node::PEER_ANNOTATION;
use weft_kube::other_network::LocalPods;
use weft_kube::pods::CachedPod;
use weft_kube::policies::{CachedNode, Cluster, Updates};
use weft_kube::scope::{Demand, Scope};
use weft_policy::{Kind, Object, labels};

use super::api_server::{self, NodeCache, NodeObject, with_timeout};
use super::cluster_policies::{self, PolicyObject};
use super::error_log::ErrorLog;
use super::list_watch::{Failure, Selection, Watches};
use super::other_network::PodsHere;
use super::pod_directory::PodDirectory;
use super::pod_object::PodObject;
use super::router::{Router, Source};
use super::watch_cache::{REPORT_INTERVAL, WatchCache};

/// Changes within this time are coalesced into one push.
const DEBOUNCE: Duration = Duration::from_millis(20);
/// Retry interval after a failed request.
const RETRY: Duration = Duration::from_secs(2);
/// How often to check whether this Weft pod has a router yet. During a rollout, the node's other
/// pod may still run it.
const ROUTER_INTERVAL: Duration = Duration::from_millis(250);
/// The interval of empty updates. A router that has restarted refuses one, and then gets
/// everything.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// How often the router gets the fixed addresses of the pods on other nodes, which keep
/// reservations from expiring.
const RESERVATION_INTERVAL: Duration = Duration::from_secs(50);

type NamespaceObject = ApiObject<IgnoredAny, IgnoredAny>;
type PodCache = WatchCache<PodObject, Option<Box<CachedPod>>>;

/// The watch caches of all resource kinds that policies depend on.
pub(crate) struct Caches {
    watches: Watches,
    /// The name of our node.
    node: String,
    demand: Demand,
    /// The scope of `pods`.
    scope: Scope,
    pods: PodCache,
    namespaces: WatchCache<NamespaceObject, Namespace>,
    nodes: WatchCache<NodeObject, CachedNode>,
    policies: WatchCache<PolicyObject, Object>,
    cluster_policies: WatchCache<PolicyObject, Object>,
}

/// Keeps the local router's policies up to date. No pod may start unless the router `is_ours`, that
/// is, in the same Weft cluster as the other nodes. `keeps_reservations` is true on the one node
/// that expires unused static IPs. Describes this node's pods in `pods_here`. Never returns.
pub(crate) async fn serve(
    mut caches: Caches,
    router: Router,
    pod: Option<PodDirectory>,
    mut is_ours: watch::Receiver<bool>,
    keeps_reservations: watch::Receiver<bool>,
    pods_here: PodsHere,
) -> Infallible {
    let mut disagreements = Disagreements::default();
    let mut confirmations = Confirmations::default();
    let mut reads = JoinSet::<(String, Result<Snapshot>)>::new();
    let mut pusher = Pusher::new(router);
    let mut report_at = Instant::now();
    loop {
        caches.update_scope(*keeps_reservations.borrow(), &mut pusher.updates);
        tokio::select! {
            changed = caches.changed(&mut pusher.updates) => match changed {
                Ok(true) => pusher.push_within(DEBOUNCE),
                Ok(false) => {}
                Err(error) => {
                    pusher.error_log.log(format!("network policies: watch failed: {error:#}"));
                }
            },
            Ok(()) = is_ours.changed() => pusher.push_within(Duration::ZERO),
            Some(Ok((namespace, read))) = reads.join_next() => {
                if let Err(error) = &read {
                    pusher.error_log.log(format!(
                        "cannot read network policies, so new pods cannot start yet: {error:#}"
                    ));
                }
                let watched = caches.snapshot(&namespace);
                let confirmed = confirmations.handle_read(&namespace, read.as_ref().ok(), &watched);
                let now = Instant::now().into_std();
                if let Ok(read) = read
                    && disagreements.handle_read(&namespace, read, watched, now)
                {
                    tracing::warn!(namespace, "the watches have missed a change: listing again");
                    caches.watches.relist_all();
                }
                // A push also starts the next read for pods that are still unconfirmed.
                pusher.push_within(if confirmed { Duration::ZERO } else { RETRY });
            }
            () = sleep_until(report_at) => {
                pusher.router.report(Source::Policies, caches.problem()).await;
                report_at = Instant::now() + REPORT_INTERVAL;
            }
            () = sleep_until(pusher.next) => {
                pusher.next = Instant::now() + HEARTBEAT_INTERVAL;
                let Some(cluster) = caches.cluster() else { continue };
                if let Some(pod) = &pod
                    && let Err(error) = pod.mark_synced()
                {
                    pusher.error_log.log(format!("{error:#}"));
                }
                if !pusher.updates.are_only_remote() {
                    pods_here.addresses.send_replace(status_addresses(&pusher.updates, &cluster));
                    pods_here.shaped.send_replace(shaped_pods(&pusher.updates, &cluster));
                }

                let pods = if *is_ours.borrow() {
                    local_pods(&pusher.updates, &cluster)
                } else {
                    Vec::new()
                };
                for namespace in confirmations.handle_pods(&pods) {
                    let client = caches.watches.client.clone();
                    reads.spawn(async move {
                        let read = read_snapshot(client, &namespace).await;
                        (namespace, read)
                    });
                }
                pusher.push(&cluster, caches.scope, confirmations.confirmed()).await;
            }
        }
    }
}

/// Schedules and sends pushes to the router.
struct Pusher {
    router: Router,
    error_log: ErrorLog,
    updates: Updates,
    /// When the router last got addresses, and those of the local pods among them. `None` at first
    /// and after a failed push.
    addresses: Option<(Instant, PodAddresses)>,
    /// When the next push is due.
    next: Instant,
}

impl Pusher {
    fn new(router: Router) -> Self {
        let updates = Updates::new(rand::random());
        Self {
            router,
            error_log: ErrorLog::default(),
            updates,
            addresses: None,
            next: Instant::now(),
        }
    }

    fn push_within(&mut self, time: Duration) {
        self.next = self.next.min(Instant::now() + time);
    }

    /// Sends what has changed. After a failure, the next push sends everything.
    async fn push(&mut self, cluster: &Cluster<'_>, scope: Scope, confirmed: &BTreeSet<String>) {
        if !self.router.exists() {
            self.start_over();
            self.push_within(ROUTER_INTERVAL);
            return;
        }

        let has_failed_before = self.addresses.is_none();
        let Err(error) = self.send(cluster, scope, confirmed).await else {
            self.error_log.clear();
            return;
        };
        self.start_over();
        if error.code == ErrorCode::NotNow && !has_failed_before {
            // The router has restarted, and a new pod may be waiting.
            self.push_within(Duration::ZERO);
        } else {
            self.push_within(RETRY);
            self.error_log.log(format!("network policies: {error}"));
        }
    }

    fn start_over(&mut self) {
        self.updates.start_over();
        self.addresses = None;
    }

    async fn send(
        &mut self,
        cluster: &Cluster<'_>,
        scope: Scope,
        confirmed: &BTreeSet<String>,
    ) -> Result<(), ApiError> {
        self.send_addresses(cluster, scope).await?;
        let update = self.updates.poll(cluster, confirmed.clone());
        let request = Request::UpdatePolicies(Box::new(update));
        self.router.call(request).await?;
        Ok(())
    }

    /// Sends the fixed and egress addresses, if they are due or those of the local pods have
    /// changed.
    async fn send_addresses(
        &mut self,
        cluster: &Cluster<'_>,
        scope: Scope,
    ) -> Result<(), ApiError> {
        let recent = self
            .addresses
            .as_ref()
            .filter(|(at, _)| at.elapsed() < RESERVATION_INTERVAL);
        if recent.is_some() && self.updates.are_only_remote() {
            return Ok(());
        }
        let only_local = scope == Scope::Node;
        let local = PodAddresses {
            only_local,
            ..local_addresses(&self.updates, cluster)
        };
        if recent.is_some_and(|(_, sent)| *sent == local) {
            return Ok(());
        }

        // The request also has the fixed addresses of the pods on other nodes.
        let mut all = local.clone();
        all.fixed = cluster
            .pods
            .iter()
            .filter_map(|(name, pod)| {
                let fixed = pod.as_ref()?.fixed.clone()?;
                Some((name.clone(), fixed))
            })
            .collect();
        self.router.call(Request::SetPodAddresses(all)).await?;
        self.addresses = Some((Instant::now(), local));
        Ok(())
    }
}

/// Returns the fixed and egress addresses of the pods on our node.
fn local_addresses(updates: &Updates, cluster: &Cluster<'_>) -> PodAddresses {
    let fixed = updates
        .local_pods(cluster)
        .filter_map(|(name, pod)| Some((name.to_owned(), pod.fixed.clone()?)));
    let mut addresses = PodAddresses {
        fixed: fixed.collect(),
        ..PodAddresses::default()
    };
    let pods: Vec<_> = updates
        .local_pods(cluster)
        .map(|(name, pod)| pod.expand(name))
        .collect();
    let pods: Vec<_> = pods.iter().collect();
    for (name, namespace) in cluster.namespaces {
        // The UID of `kube-system` serves as the cluster id: it is created with the cluster and
        // cannot be deleted.
        if name == "kube-system" {
            addresses.cluster.clone_from(&namespace.uid);
        }
        let annotation = namespace.egress.as_deref().unwrap_or_default();
        match egress::of_namespace(name, annotation, &pods) {
            Ok(egress) => addresses.egress.extend(egress),
            Err(problem) => addresses.problems.push(*problem),
        }
    }
    addresses
}

/// Returns the addresses that the kubelet has reported for the pods on our node.
fn status_addresses(updates: &Updates, cluster: &Cluster<'_>) -> LocalPods {
    updates
        .local_pods(cluster)
        .map(|(name, pod)| (name.to_owned(), pod.addresses.clone()))
        .collect()
}

/// Returns the names of the pods on our node that ask for a bandwidth limit.
fn shaped_pods(updates: &Updates, cluster: &Cluster<'_>) -> Vec<String> {
    let shaped = updates.local_pods(cluster).filter(|(_, pod)| pod.is_shaped);
    shaped.map(|(name, _)| name.to_owned()).collect()
}

fn local_pods(updates: &Updates, cluster: &Cluster<'_>) -> Vec<LocalPod> {
    let local = |(name, pod): (&str, &CachedPod)| {
        let (namespace, _) = name.split_once('/')?;
        Some(LocalPod {
            uid: pod.local_uid.clone()?,
            namespace: namespace.to_owned(),
            started: !pod.addresses.is_empty(),
        })
    };
    updates.local_pods(cluster).filter_map(local).collect()
}

impl Caches {
    /// Starts the five watches. `node` is the name of our node. The node controller's cache shares
    /// one of them.
    pub(crate) fn watch(watches: &Watches, node: String) -> (Self, NodeCache) {
        let (of_controller, nodes) = api_server::watch_nodes(watches, read_node);
        let caches = Self {
            watches: watches.clone(),
            node: node.clone(),
            demand: Demand::default(),
            scope: Scope::Node,
            pods: watch_pods(watches, node, Scope::Node),
            namespaces: WatchCache::new(
                watches,
                &ApiResource::erase::<v1::Namespace>(&()),
                read_namespace,
            ),
            nodes,
            policies: WatchCache::new(
                watches,
                &ApiResource::erase::<NetworkPolicy>(&()),
                |object| policy(Kind::NetworkPolicy, object),
            ),
            cluster_policies: WatchCache::with_events(
                "clusternetworkpolicies",
                |renewed| cluster_policies::events(watches.clone(), renewed),
                |object| policy(Kind::ClusterNetworkPolicy, object),
            ),
        };
        (caches, of_controller)
    }

    /// Lists the pods again if the features in use need another scope.
    fn update_scope(&mut self, keeps_reservations: bool, updates: &mut Updates) {
        let has_policies = self.policies.values().next().is_some()
            || self.cluster_policies.values().next().is_some();
        let needs_all = has_policies || keeps_reservations;
        let scope = self.demand.update(needs_all, Instant::now().into_std());
        if scope == self.scope {
            return;
        }
        match scope {
            Scope::Node => tracing::info!("watching only the pods of this node"),
            Scope::Cluster => tracing::info!(has_policies, "watching the pods of all nodes"),
        }
        self.scope = scope;
        self.pods = watch_pods(&self.watches, self.node.clone(), scope);
        // Start from scratch: the new cache reports no deletion for a pod that only the old one
        // had.
        *updates = Updates::new(rand::random());
    }

    /// Reports the first cache that is stale.
    fn problem(&self) -> Option<Problem> {
        let effect =
            "this node enforces its last known network policies, and new pods may have to wait";
        let problems = [
            self.policies.problem(effect),
            self.cluster_policies.problem(effect),
            self.pods.problem(effect),
            self.namespaces.problem(effect),
            self.nodes.problem(effect),
        ];
        problems.into_iter().flatten().next()
    }

    /// Waits until any of the caches changes, and notes that in `updates`. Returns whether the
    /// router needs a push.
    async fn changed(&mut self, updates: &mut Updates) -> Result<bool, Failure> {
        let had_pods = self.pods.all.is_some();
        tokio::select! {
            changed = self.pods.changed() => {
                // The end of the initial list counts, even if the list is empty.
                let mut needs_push = !had_pods;
                for name in changed? {
                    let pod = self.pods.get(&name).and_then(Option::as_deref);
                    needs_push |= updates.pod_changed(name, pod);
                }
                return Ok(needs_push);
            }
            changed = self.namespaces.changed() => changed?,
            changed = self.nodes.changed() => changed?,
            changed = self.policies.changed() => changed?,
            changed = self.cluster_policies.changed() => changed?,
        };
        updates.objects_changed();
        Ok(true)
    }

    /// Returns all objects; `None` until every initial list is complete.
    fn cluster(&self) -> Option<Cluster<'_>> {
        let namespaced = self.policies.all.as_ref()?.values();
        let cluster_wide = self.cluster_policies.all.as_ref()?.values();
        Some(Cluster {
            pods: self.pods.all.as_ref()?,
            namespaces: self.namespaces.all.as_ref()?,
            nodes: self.nodes.all.as_ref()?,
            policies: namespaced.chain(cluster_wide).collect(),
        })
    }

    /// The snapshot of a namespace according to the watch caches.
    fn snapshot(&self, namespace: &str) -> Snapshot {
        let own = self
            .policies
            .values()
            .filter(|policy| policy.namespace == namespace);
        Snapshot::new(
            self.namespaces.get(namespace).cloned(),
            own.chain(self.cluster_policies.values()).cloned(),
        )
    }
}

fn watch_pods(watches: &Watches, node: String, scope: Scope) -> PodCache {
    let selection = Selection {
        fields: (scope == Scope::Node).then(|| format!("spec.nodeName={node}")),
        ..Selection::all::<PodObject>(&())
    };
    WatchCache::selecting(watches, selection, move |pod: &PodObject| pod.read(&node))
}

/// Reads a namespace's snapshot from the API server. A list without a `resourceVersion` is a
/// consistent read.
async fn read_snapshot(client: Client, namespace: &str) -> Result<Snapshot> {
    let namespaces =
        Api::<NamespaceObject>::all_with(client.clone(), &ApiResource::erase::<v1::Namespace>(&()));
    let policies = Api::<PolicyObject>::namespaced_with(
        client.clone(),
        namespace,
        &ApiResource::erase::<NetworkPolicy>(&()),
    );

    let all = ListParams::default();
    let by_name = ListParams::default().fields(&format!("metadata.name={namespace}"));
    let lists = try_join3(
        namespaces.list(&by_name),
        policies.list(&all),
        cluster_policies::list(client),
    );
    let (namespaces, own, cluster) = with_timeout(lists).await?;

    let own = own.iter().map(|object| policy(Kind::NetworkPolicy, object));
    let cluster = cluster
        .iter()
        .map(|object| policy(Kind::ClusterNetworkPolicy, object));
    Ok(Snapshot::new(
        namespaces.items.first().map(read_namespace),
        own.chain(cluster),
    ))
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
    Namespace {
        uid: object.uid().unwrap_or_default(),
        labels: labels(all),
        egress,
    }
}

fn policy(kind: Kind, object: &PolicyObject) -> Object {
    Object {
        kind,
        namespace: object.namespace().unwrap_or_default(),
        name: object.name_any(),
        spec: object.spec.clone(),
    }
}

#[cfg(test)]
mod tests;
