//! Reconciles `LoadBalancer` services: writes their VIPs to their status, and sends the recorded
//! VIPs to the router.

use std::collections::BTreeSet;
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
use weft_api::{Request, ServiceAddress};
use weft_kube::services::{ANNOTATION, Assigner, Assignment, Service};

use super::api_server::with_timeout;
use super::error_log::ErrorLog;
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
    ports: Vec<(u16, String)>,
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
    client: Client,
    node: String,
    assigner: Assigner,
    router: Router,
) -> Infallible {
    let mut objects = Caches {
        services: WatchCache::new(&client, &kind(), read_service),
        slices: WatchCache::new(&client, &(), move |slice| served_here(slice, &node)),
    };
    let is_off = assigner.pool.is_empty();
    if is_off {
        (objects.services.all, objects.slices.all) = (Some([].into()), Some([].into()));
    }
    let (mut push_at, mut write_at, mut error_log) =
        (Instant::now(), Instant::now(), ErrorLog::default());
    let mut report_at = Instant::now();
    loop {
        let changed = tokio::select! {
            changed = objects.services.changed(), if !is_off => changed,
            changed = objects.slices.changed(), if !is_off => changed,
            () = sleep_until(push_at) => {
                let pushed = match objects.held(&assigner) {
                    Some(services) => router.call(Request::SetServices { services }).await.map(drop),
                    None => Ok(()),
                };
                push_at = next_time(pushed.map_err(Into::into), &mut error_log);
                continue;
            }
            () = sleep_until(write_at) => {
                // A pod that has not taken over may have another pool.
                write_at = if router.exists() {
                    next_time(objects.write(&assigner, &client).await, &mut error_log)
                } else {
                    Instant::now() + RETRY
                };
                continue;
            }
            () = sleep_until(report_at), if !is_off => {
                let effect = "this node keeps its last known VIPs";
                router.report(Source::Services, objects.services.problem(effect).or(objects.slices.problem(effect))).await;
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

impl Caches {
    /// Weft's services, each with its desired assignment.
    fn assigned(&self, assigner: &Assigner) -> Vec<(&str, &CachedService, Assignment)> {
        let all = || {
            self.services
                .all
                .iter()
                .flatten()
                .filter_map(|(name, known)| Some((name.as_str(), known.as_ref()?)))
        };
        let mut assigned = assigner.assign(all().map(|(name, known)| (name, &known.service)));
        all()
            .filter_map(|(name, known)| Some((name, known, assigned.remove(name)?)))
            .collect()
    }

    /// Returns the VIPs that are both in a service's status and still assigned to that service;
    /// `None` until the initial lists of services and endpoint slices are complete.
    fn held(&self, assigner: &Assigner) -> Option<Vec<ServiceAddress>> {
        self.services.all.as_ref()?;
        let served: BTreeSet<&str> = self
            .slices
            .all
            .as_ref()?
            .values()
            .flatten()
            .map(String::as_str)
            .collect();
        let mut held = Vec::new();
        for (name, known, assignment) in self.assigned(assigner) {
            let kept = assignment
                .addresses
                .into_iter()
                .filter(|address| known.service.has.addresses.contains(address));
            held.extend(kept.map(|address| ServiceAddress {
                address,
                name: name.to_owned(),
                ports: known.ports.clone(),
                is_local: known.is_local,
                has_pods: known.is_local && served.contains(name),
            }));
        }
        Some(held)
    }

    /// Patches every service whose status differs from its assignment. A rejected patch does not
    /// block the others.
    async fn write(&self, assigner: &Assigner, client: &Client) -> Result<()> {
        let mut result = Ok(());
        for (name, known, assignment) in self.assigned(assigner) {
            if assignment == known.service.has {
                continue;
            }
            match with_timeout(write_status(client, name, known, assignment)).await {
                Ok(true) => {}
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
    known: &CachedService,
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
        "metadata": {"resourceVersion": known.version},
        "status": {"loadBalancer": {"ingress": ingress}, "conditions": [condition]},
    });
    let api = Api::<ServiceObject>::namespaced_with(client.clone(), namespace, &kind());
    match api
        .patch_status(name, &PatchParams::default(), &Patch::Strategic(patch))
        .await
    {
        Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => Ok(false),
        written => written.map(|_| true),
    }
}

fn read_service(object: &ServiceObject) -> Option<CachedService> {
    let spec = Some(&object.spec).filter(|spec| spec.type_.as_deref() == Some("LoadBalancer"))?;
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
    let port = |port: &v1::ServicePort| {
        Some((
            u16::try_from(port.port).ok()?,
            port.protocol.as_deref().unwrap_or("TCP").to_lowercase(),
        ))
    };
    let service = Service {
        created: object
            .creation_timestamp()
            .map_or(0, |time| time.0.as_second()),
        class: spec.load_balancer_class.clone(),
        families: spec
            .ip_families
            .iter()
            .flatten()
            .map(|family| family == "IPv6")
            .collect(),
        requested: object
            .annotations()
            .get(ANNOTATION)
            .or(spec.load_balancer_ip.as_ref())
            .cloned()
            .unwrap_or_default(),
        has: Assignment {
            addresses: ingress
                .into_iter()
                .filter_map(|one| one.ip?.parse().ok())
                .collect(),
            problem: condition.map(|condition| condition.message),
        },
    };
    Some(CachedService {
        service,
        version: object.resource_version(),
        ports: spec.ports.iter().flatten().filter_map(port).collect(),
        is_local: spec.external_traffic_policy.as_deref() == Some("Local"),
    })
}

/// Returns the service that an `EndpointSlice` belongs to, if the slice has a ready pod on this
/// node.
fn served_here(slice: &EndpointSlice, node: &str) -> Option<String> {
    let mut here = slice
        .endpoints
        .iter()
        .filter(|endpoint| endpoint.node_name.as_deref() == Some(node));
    here.find(|endpoint| {
        endpoint
            .conditions
            .as_ref()
            .is_none_or(|conditions| conditions.ready != Some(false))
    })?;
    Some(format!(
        "{}/{}",
        slice.namespace()?,
        slice.labels().get("kubernetes.io/service-name")?
    ))
}
