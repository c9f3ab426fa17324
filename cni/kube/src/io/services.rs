//! Reconciles `LoadBalancer` services: writes their VIPs to their status, and sends the recorded
//! VIPs to the router.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use anyhow::Result;
use k8s_openapi::api::core::v1::{self, ServiceSpec, ServiceStatus};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, Object, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use tokio::time::{Instant, sleep_until};
use weft_api::{Code, Problem, Request, ServiceAddress};
use weft_kube::services::{ANNOTATION, Assigner, Assignment, Family, Service};

use super::api_server::with_timeout;
use super::error_log::ErrorLog;
use super::list_watch::Watches;
use super::router::{Router, Source};
use super::watch_cache::{REPORT_INTERVAL, WatchCache};

/// The status condition that marks a service as Weft's and explains a missing address.
const CONDITION: &str = "weft.dev/Address";
/// The maximum random delay before a node writes a service's status. The jitter lets most nodes see
/// another node's write and skip their own.
const WRITE_SPREAD: Duration = Duration::from_secs(1);
/// Retry interval after a failed request.
const RETRY: Duration = Duration::from_secs(2);
/// Interval for sending unchanged state again, in case the router has lost it.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

type ServiceObject = Object<ServiceSpec, ServiceStatus>;

/// A `LoadBalancer` service in the watch cache.
#[derive(Debug, PartialEq)]
struct CachedService {
    service: Service,
    /// The service's `resourceVersion`, which makes a status write fail if the object has changed
    /// in the meantime.
    version: Option<String>,
    /// The number and the lower-case protocol of each port.
    ports: Vec<(u16, String)>,
    /// Whether the `externalTrafficPolicy` is `Local`.
    is_local: bool,
}

/// The watch caches of services and their endpoints.
struct Caches {
    services: WatchCache<ServiceObject, Option<CachedService>>,
    /// For each `EndpointSlice`, the `NAMESPACE/NAME` of its service; `None` if it has no ready pod
    /// on this node.
    slices: WatchCache<EndpointSlice, Option<String>>,
}

/// Reconciles services and never returns. With an empty pool it only sends the router an empty
/// list.
pub(crate) async fn serve(
    watches: Watches,
    node: String,
    assigner: Assigner,
    router: Router,
) -> Infallible {
    let mut caches = Caches {
        services: WatchCache::new(&watches, &kind(), read_service),
        slices: WatchCache::new(&watches, &(), move |slice| served_here(slice, &node)),
    };
    let is_off = assigner.pool.is_empty();
    if is_off {
        // The watches are never polled, so their lists are declared complete and empty.
        caches.services.all = Some(BTreeMap::new());
        caches.slices.all = Some(BTreeMap::new());
    }

    let mut error_log = ErrorLog::default();
    let mut push_at = Instant::now();
    let mut write_at = Instant::now();
    let mut report_at = Instant::now();
    let mut rejected = None;
    loop {
        let changed = tokio::select! {
            changed = caches.services.changed(), if !is_off => changed,
            changed = caches.slices.changed(), if !is_off => changed,
            () = sleep_until(push_at) => {
                push_at = next_time(caches.push(&assigner, &router).await, &mut error_log);
                continue;
            }
            () = sleep_until(write_at) => {
                // During a rollout, the node's two Weft pods may have different pools. Only the one
                // that runs the router writes.
                write_at = if router.exists() {
                    let written = caches.write(&assigner, &watches.client).await;
                    rejected = written.as_ref().err().and_then(rejection);
                    next_time(written, &mut error_log)
                } else {
                    Instant::now() + RETRY
                };
                continue;
            }
            () = sleep_until(report_at), if !is_off => {
                let effect = "this node keeps its last known VIPs";
                let stale = caches.services.problem(effect).or(caches.slices.problem(effect));
                router.report(Source::Services, stale.into_iter().chain(rejected.clone())).await;
                report_at = Instant::now() + REPORT_INTERVAL;
                continue;
            }
        };
        match changed {
            Ok(_) => {
                push_at = Instant::now();
                write_at = write_at.min(Instant::now() + WRITE_SPREAD.mul_f64(rand::random()));
            }
            Err(error) => error_log.log(format!("services: watch failed: {error}")),
        }
    }
}

fn kind() -> ApiResource {
    ApiResource::erase::<v1::Service>(&())
}

/// Logs an error, if any, and returns when to run the operation again.
fn next_time(result: Result<()>, error_log: &mut ErrorLog) -> Instant {
    let Err(error) = result else {
        return Instant::now() + RESYNC_INTERVAL;
    };
    error_log.log(format!("services: {error:#}"));
    Instant::now() + RETRY
}

/// Reports a write that RBAC or an admission policy has denied. Other errors pass by themselves.
fn rejection(error: &anyhow::Error) -> Option<Problem> {
    let Some(kube::Error::Api(status)) = error.downcast_ref() else {
        return None;
    };
    [403, 422].contains(&status.code).then(|| {
        Problem::error(
            Code::ServiceAddressRejected,
            "services",
            format!("a service gets no address: {}", status.message),
            "set WEFT_SERVICE_POOL in the ConfigMap `weft`, not only in the DaemonSet; if it is \
             there, apply Weft's manifest again",
        )
    })
}

impl Caches {
    /// Weft's services, each with its desired assignment.
    fn assigned(&self, assigner: &Assigner) -> Vec<(&str, &CachedService, Assignment)> {
        let all = || {
            self.services
                .all
                .iter()
                .flatten()
                .filter_map(|(name, cached)| Some((name.as_str(), cached.as_ref()?)))
        };
        let mut assigned = assigner.assign(all().map(|(name, cached)| (name, &cached.service)));
        let mut ours = Vec::new();
        for (name, cached) in all() {
            if let Some(assignment) = assigned.remove(name) {
                ours.push((name, cached, assignment));
            }
        }
        ours
    }

    /// Sends the router the VIPs in the services' status, once both caches are complete.
    async fn push(&self, assigner: &Assigner, router: &Router) -> Result<()> {
        if let Some(services) = self.vips(assigner) {
            router.call(Request::SetServices { services }).await?;
        }
        Ok(())
    }

    /// Returns the VIPs that are both in a service's status and still assigned to that service;
    /// `None` until the initial lists of services and endpoint slices are complete.
    fn vips(&self, assigner: &Assigner) -> Option<Vec<ServiceAddress>> {
        if self.services.all.is_none() || self.slices.all.is_none() {
            return None;
        }
        let served: BTreeSet<&str> = self.slices.values().flatten().map(String::as_str).collect();

        let mut vips = Vec::new();
        for (name, cached, assignment) in self.assigned(assigner) {
            let kept = assignment
                .addresses
                .into_iter()
                .filter(|address| cached.service.recorded.addresses.contains(address));
            vips.extend(kept.map(|address| ServiceAddress {
                address,
                name: name.to_owned(),
                ports: cached.ports.clone(),
                is_local: cached.is_local,
                has_pods: cached.is_local && served.contains(name),
            }));
        }
        Some(vips)
    }

    /// Patches every service whose status differs from its assignment. A rejected patch does not
    /// block the others.
    async fn write(&self, assigner: &Assigner, client: &Client) -> Result<()> {
        let mut result = Ok(());
        for (name, cached, assignment) in self.assigned(assigner) {
            if assignment == cached.service.recorded {
                continue;
            }
            match with_timeout(write_status(client, name, cached, assignment)).await {
                Ok(true) => {}
                // The cache is behind, so the remaining assignments may be wrong too.
                Ok(false) => break,
                Err(error) => result = Err(error.context(name.to_owned())),
            }
        }
        result
    }
}

/// Writes an assignment to a service's status. Returns `false` if the service was changed or
/// deleted concurrently, in which case the watch delivers the change.
async fn write_status(
    client: &Client,
    name: &str,
    cached: &CachedService,
    assignment: Assignment,
) -> kube::Result<bool> {
    let (namespace, name) = name.split_once('/').unwrap_or_default();
    let problem = assignment.problem.unwrap_or_default();
    let (status, reason) = if problem.is_empty() {
        ("True", "Assigned")
    } else {
        ("False", "NoAddress")
    };
    let condition = json!({
        "type": CONDITION, "status": status, "reason": reason, "message": problem,
        "lastTransitionTime": Timestamp::now().to_string(),
    });
    let ingress: Vec<_> = assignment
        .addresses
        .iter()
        .map(|address| json!({"ip": address}))
        .collect();
    let patch = json!({
        "metadata": {"resourceVersion": cached.version},
        "status": {"loadBalancer": {"ingress": ingress}, "conditions": [condition]},
    });
    let api = Api::<ServiceObject>::namespaced_with(client.clone(), namespace, &kind());
    let params = PatchParams::default();
    let patch = Patch::Strategic(patch);
    match api.patch_status(name, &params, &patch).await {
        Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => Ok(false),
        written => written.map(|_| true),
    }
}

/// Converts a service for the cache; `None` unless it is a `LoadBalancer`.
fn read_service(object: &ServiceObject) -> Option<CachedService> {
    let spec = &object.spec;
    if spec.type_.as_deref() != Some("LoadBalancer") {
        return None;
    }

    let status = object.status.clone().unwrap_or_default();
    let ingress = status
        .load_balancer
        .and_then(|balancer| balancer.ingress)
        .unwrap_or_default();
    let condition = status
        .conditions
        .into_iter()
        .flatten()
        .find(|condition| condition.type_ == CONDITION);
    let recorded = Assignment {
        addresses: ingress
            .into_iter()
            .filter_map(|one| one.ip?.parse().ok())
            .collect(),
        problem: condition.map(|condition| condition.message),
    };

    let families = spec
        .ip_families
        .iter()
        .flatten()
        .map(|family| match family.as_str() {
            "IPv6" => Family::Ipv6,
            _ => Family::Ipv4,
        });
    let annotation = object.annotations().get(ANNOTATION);
    let requested = annotation.or(spec.load_balancer_ip.as_ref());
    let service = Service {
        created: object
            .creation_timestamp()
            .map_or(0, |time| time.0.as_second()),
        class: spec.load_balancer_class.clone(),
        families: families.collect(),
        requested: requested.cloned().unwrap_or_default(),
        recorded,
    };
    Some(CachedService {
        service,
        version: object.resource_version(),
        ports: spec.ports.iter().flatten().filter_map(read_port).collect(),
        is_local: spec.external_traffic_policy.as_deref() == Some("Local"),
    })
}

fn read_port(port: &v1::ServicePort) -> Option<(u16, String)> {
    let number = u16::try_from(port.port).ok()?;
    let protocol = port.protocol.as_deref().unwrap_or("TCP");
    Some((number, protocol.to_lowercase()))
}

/// Returns the service that an `EndpointSlice` belongs to, if the slice has a pod on this node
/// that serves. Like kube-proxy, it counts a terminating one, which finishes its requests.
fn served_here(slice: &EndpointSlice, node: &str) -> Option<String> {
    let has_serving_pod = slice.endpoints.iter().any(|endpoint| {
        // The API defines a missing `ready` as true.
        let mut conditions = endpoint.conditions.iter();
        let serves = conditions.all(|all| all.ready != Some(false) || all.serving == Some(true));
        endpoint.node_name.as_deref() == Some(node) && serves
    });
    if !has_serving_pod {
        return None;
    }
    let namespace = slice.namespace()?;
    let service = slice.labels().get("kubernetes.io/service-name")?;
    Some(format!("{namespace}/{service}"))
}

#[cfg(test)]
mod tests {
    use weft_testbed::assert_problem;

    use super::*;

    #[test]
    fn a_terminating_pod_counts_while_it_serves() {
        let service = |node: &str, conditions| {
            let slice = json!({
                "metadata": {"namespace": "shop", "labels": {"kubernetes.io/service-name": "web"}},
                "addressType": "IPv4",
                "endpoints": [{"addresses": [], "nodeName": node, "conditions": conditions}],
            });
            served_here(&serde_json::from_value(slice).unwrap(), "here")
        };
        let draining = json!({"ready": false, "serving": true, "terminating": true});
        assert_eq!(
            service("here", draining.clone()).as_deref(),
            Some("shop/web")
        );
        assert_eq!(service("here", json!({})).as_deref(), Some("shop/web"));
        assert_eq!(service("there", draining), None);
        assert_eq!(
            service("here", json!({"ready": false, "serving": false})),
            None
        );
    }

    #[test]
    fn a_denied_write_is_a_problem_and_a_throttled_one_is_not() {
        let error = |code: u16| {
            let status = serde_json::from_value(json!({"code": code})).unwrap();
            anyhow::Error::from(kube::Error::Api(status)).context("default/web")
        };
        assert_problem(rejection(&error(422)), Code::ServiceAddressRejected);
        assert_eq!(rejection(&error(429)), None);
    }
}
