//! A scripted Kubernetes API server: single objects, paged lists and watches. A write returns the
//! object unchanged.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use axum::body::Body;
use axum::extract::{Query, State};
use axum::http::header::{ACCEPT_ENCODING, CONTENT_ENCODING};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::middleware::map_response_with_state;
use axum::response::{IntoResponse as _, Response};
use axum::serve::ListenerExt as _;
use flate2::{Compression, write::GzEncoder};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::workload::{PORT, Replica, group};

/// The size in bytes above which kube-apiserver compresses a list.
const GZIP_THRESHOLD: usize = 128 * 1024;
const TIME: &str = "2026-01-01T12:00:00Z";

struct Object {
    /// `RESOURCE/NAMESPACE/NAME`; the namespace may be empty.
    key: String,
    node: Option<String>,
    json: String,
}

#[derive(Default)]
struct Store {
    objects: BTreeMap<String, Arc<Object>>,
    /// All watch events with their types. A resource version is a length of this list.
    events: Vec<(&'static str, Arc<Object>)>,
}

#[derive(Clone, Default)]
pub(crate) struct ApiServer {
    store: watch::Sender<Store>,
    sent_bytes: Arc<AtomicU64>,
}

impl ApiServer {
    pub(crate) async fn serve(self, address: SocketAddr) -> Result<()> {
        let listener = TcpListener::bind(address)
            .await?
            .tap_io(|stream| drop(stream.set_nodelay(true)));
        let counter = map_response_with_state(self.clone(), count);
        let router = axum::Router::new()
            .fallback(answer)
            .layer(counter)
            .with_state(self);
        Ok(axum::serve(listener, router).await?)
    }

    /// The size of all response bodies so far, after compression.
    pub(crate) fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn put(&self, resource: &str, object: Value) {
        self.write(resource, object, false);
    }

    pub(crate) fn put_node(&self, name: &str, address: Ipv4Addr, peer: &str) {
        let status = json!({
            "addresses": [{"type": "InternalIP", "address": address}],
            "conditions": [
                {"type": "NetworkUnavailable", "status": "False", "reason": "WeftIsReady"},
            ],
        });
        let metadata = json!({"name": name, "uid": peer, "annotations": {"weft.dev/peer": peer}});
        self.put(
            "nodes",
            json!({"metadata": metadata, "spec": {}, "status": status}),
        );
    }

    /// Creates or updates a pod, which is pending until it has an address. It then has about 5 kB.
    pub(crate) fn put_pod(&self, pod: &Replica, node: &str, address: Option<Ipv4Addr>) {
        let mut object = pending_pod(pod, node);
        if let Some(address) = address {
            object["status"] = running_status(pod, address);
        }
        let managers = [("kube-controller-manager", "spec"), ("kubelet", "status")];
        object["metadata"]["managedFields"] = json!(managers.map(|(manager, part)| json!({
            "manager": manager, "operation": "Update", "apiVersion": "v1", "time": TIME,
            "fieldsType": "FieldsV1", "fieldsV1": {format!("f:{part}"): field_set(&object[part])},
        })));
        self.put("pods", object);
    }

    pub(crate) fn delete_pod(&self, pod: &Replica) {
        let last = self.store.borrow().objects[&format!("pods/{}/{}", group(pod.app), pod.name)]
            .json
            .parse();
        self.write("pods", last.expect("the store holds JSON"), true);
    }

    fn write(&self, resource: &str, mut object: Value, deletes: bool) {
        let field = |name| object["metadata"][name].as_str().unwrap_or_default();
        let key = format!("{resource}/{}/{}", field("namespace"), field("name"));
        let node = object["spec"]["nodeName"].as_str().map(str::to_owned);
        self.store.send_modify(|store| {
            object["metadata"]["resourceVersion"] = (store.events.len() + 1).to_string().into();
            let object = Arc::new(Object {
                key: key.clone(),
                node,
                json: object.to_string(),
            });
            let event = if deletes {
                store.objects.remove(&key);
                "DELETED"
            } else {
                store
                    .objects
                    .insert(key, Arc::clone(&object))
                    .map_or("ADDED", |_| "MODIFIED")
            };
            store.events.push((event, object));
        });
    }

    fn list(&self, filter: &Filter, from: Option<&String>, limit: usize) -> String {
        let store = self.store.borrow();
        // A continue token holds the version of the first page, from which the watch must start,
        // and the next key.
        let current = store.events.len().to_string();
        let (version, from) = from
            .and_then(|from| from.split_once(':'))
            .unwrap_or((&current, &filter.prefix));
        let within = store
            .objects
            .range(from.to_owned()..)
            .take_while(|(key, _)| key.starts_with(&filter.prefix));
        let mut matching = within
            .map(|(_, object)| object)
            .filter(|object| filter.matches(object));
        let items: Vec<&str> = matching
            .by_ref()
            .take(limit)
            .map(|object| &*object.json)
            .collect();
        let next = matching
            .next()
            .map(|object| format!("{version}:{}", object.key));
        let metadata = json!({"resourceVersion": version, "continue": next});
        format!(r#"{{"metadata":{metadata},"items":[{}]}}"#, items.join(","))
    }

    fn watch(&self, filter: Filter, version: usize, timeout: Duration) -> Body {
        let events = stream::unfold(
            (self.store.subscribe(), version),
            |(mut store, version)| async move {
                let event = store
                    .wait_for(|store| store.events.len() > version)
                    .await
                    .ok()?
                    .events[version]
                    .clone();
                Some((event, (store, version + 1)))
            },
        );
        let lines = events
            .filter(move |(_, object)| std::future::ready(filter.matches(object)))
            .map(|(event, object)| {
                Ok::<_, Infallible>(format!(
                    "{{\"type\":\"{event}\",\"object\":{}}}\n",
                    object.json
                ))
            });
        Body::from_stream(lines.take_until(tokio::time::sleep(timeout)))
    }
}

/// Returns a pod of a Deployment, with the defaults that Kubernetes fills in.
fn pending_pod(pod: &Replica, node: &str) -> Value {
    let app = format!("app{}", pod.app);
    let owner = json!({
        "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": app, "uid": digest(&app)[..36],
        "controller": true, "blockOwnerDeletion": true,
    });
    let probe = json!({
        "httpGet": {"path": "/healthz", "port": PORT, "scheme": "HTTP"},
        "timeoutSeconds": 1, "periodSeconds": 10, "successThreshold": 1, "failureThreshold": 3,
    });
    let container = json!({
        "name": app, "image": format!("example/{app}:1.0"), "imagePullPolicy": "IfNotPresent",
        "ports": [{"name": "main", "containerPort": PORT}],
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}},
        "livenessProbe": probe, "readinessProbe": probe,
        "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File",
    });
    let tolerations = ["not-ready", "unreachable"].map(|taint| {
        json!({
            "key": format!("node.kubernetes.io/{taint}"), "operator": "Exists",
            "effect": "NoExecute", "tolerationSeconds": 300,
        })
    });
    json!({
        "metadata": {
            "namespace": group(pod.app), "name": pod.name, "uid": pod.id, "labels": pod.labels(),
            "creationTimestamp": TIME, "ownerReferences": [owner],
        },
        "spec": {
            "nodeName": node, "containers": [container], "tolerations": tolerations,
            "restartPolicy": "Always", "terminationGracePeriodSeconds": 30,
            "dnsPolicy": "ClusterFirst", "serviceAccountName": "default",
            "schedulerName": "default-scheduler", "preemptionPolicy": "PreemptLowerPriority",
        },
        "status": {"phase": "Pending"},
    })
}

fn running_status(pod: &Replica, address: Ipv4Addr) -> Value {
    let app = format!("app{}", pod.app);
    let kinds = [
        "PodReadyToStartContainers",
        "Initialized",
        "Ready",
        "ContainersReady",
        "PodScheduled",
    ];
    let conditions = kinds.map(|kind| {
        json!({
            "type": kind,
            "status": "True",
            "lastProbeTime": null,
            "lastTransitionTime": TIME,
        })
    });
    let container = json!({
        "name": app, "ready": true, "started": true, "restartCount": 0,
        "state": {"running": {"startedAt": TIME}}, "image": format!("example/{app}:1.0"),
        "imageID": format!("example/{app}@sha256:{}", digest(&app)),
        "containerID": format!("containerd://{}", digest(&pod.name)),
    });
    json!({
        "phase": "Running", "podIP": address, "podIPs": [{"ip": address}], "startTime": TIME,
        "qosClass": "Burstable", "conditions": conditions, "containerStatuses": [container],
    })
}

/// Returns the keys of a value without its data, as `managedFields` has them.
fn field_set(value: &Value) -> Value {
    let fields = value
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, field)| (format!("f:{key}"), field));
    let items = value
        .as_array()
        .into_iter()
        .flatten()
        .zip(0..)
        .map(|(item, at)| (format!("i:{at}"), item));
    fields
        .chain(items)
        .map(|(key, part)| (key, field_set(part)))
        .collect()
}

/// Returns 64 hex digits that compress as badly as a real ID.
fn digest(text: &str) -> String {
    let words = [0, 1, 2, 3].map(|word| {
        let mut hasher = DefaultHasher::new();
        (word, text).hash(&mut hasher);
        format!("{:016x}", hasher.finish())
    });
    words.concat()
}

/// The objects that a list or a watch asks for.
struct Filter {
    prefix: String,
    name: Option<String>,
    node: Option<String>,
}

impl Filter {
    /// Returns `None` for a selector that is not supported.
    fn new(prefix: String, query: &BTreeMap<String, String>) -> Option<Self> {
        let mut filter = Self {
            prefix,
            name: None,
            node: None,
        };
        for term in query
            .get("fieldSelector")
            .into_iter()
            .flat_map(|terms| terms.split(','))
        {
            match term.split_once('=')? {
                ("metadata.name", name) => filter.name = Some(name.to_owned()),
                ("spec.nodeName", node) => filter.node = Some(node.to_owned()),
                _ => return None,
            }
        }
        (!query.contains_key("labelSelector")).then_some(filter)
    }

    fn matches(&self, object: &Object) -> bool {
        object.key.starts_with(&self.prefix)
            && (self.name.is_none() || self.name.as_deref() == object.key.rsplit('/').next())
            && (self.node.is_none() || self.node == object.node)
    }
}

async fn answer(
    State(server): State<ApiServer>,
    Query(query): Query<BTreeMap<String, String>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, (StatusCode, String)> {
    let failure = |code: StatusCode, reason: &str| {
        (
            code,
            json!({"kind": "Status", "status": "Failure", "code": code.as_u16(), "reason": reason})
                .to_string(),
        )
    };
    let get = |key: String| match server.store.borrow().objects.get(&key) {
        Some(object) => Ok(object.json.clone().into_response()),
        None => Err(failure(StatusCode::NOT_FOUND, "NotFound")),
    };
    let path: Vec<&str> = uri
        .path()
        .split('/')
        .skip_while(|part| !part.starts_with("v1"))
        .skip(1)
        .collect();
    let prefix = match path[..] {
        [resource] => format!("{resource}/"),
        ["namespaces", namespace, resource] => format!("{resource}/{namespace}/"),
        ["namespaces", namespace, resource, name, ..] => {
            return get(format!("{resource}/{namespace}/{name}"));
        }
        [resource, name, ..] => return get(format!("{resource}//{name}")),
        [] => return Err(failure(StatusCode::NOT_FOUND, "NotFound")),
    };
    let filter = Filter::new(prefix, &query)
        .ok_or_else(|| failure(StatusCode::BAD_REQUEST, "UnsupportedSelector"))?;
    let number = |name: &str| query.get(name).and_then(|text| text.parse::<usize>().ok());
    if query.contains_key("watch") {
        let timeout = Duration::from_secs(number("timeoutSeconds").unwrap_or(300) as u64);
        return Ok(server
            .watch(filter, number("resourceVersion").unwrap_or(0), timeout)
            .into_response());
    }
    let list = server.list(
        &filter,
        query.get("continue"),
        number("limit").unwrap_or(usize::MAX),
    );
    Ok(encode(list, &headers))
}

/// Compresses a list when kube-apiserver would, and at its level.
fn encode(list: String, request: &HeaderMap) -> Response {
    let accepted = request
        .get(ACCEPT_ENCODING)
        .and_then(|value| value.to_str().ok());
    if list.len() <= GZIP_THRESHOLD || !accepted.unwrap_or_default().contains("gzip") {
        return list.into_response();
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder
        .write_all(list.as_bytes())
        .expect("a Vec takes every write");
    let body = encoder.finish().expect("a Vec takes every write");
    ([(CONTENT_ENCODING, "gzip")], body).into_response()
}

/// Counts a body while it is sent, because that of a watch has no length.
async fn count(State(server): State<ApiServer>, response: Response) -> Response {
    response.map(|body| {
        Body::from_stream(body.into_data_stream().inspect_ok(move |chunk| {
            server
                .sent_bytes
                .fetch_add(chunk.len() as u64, Ordering::Relaxed);
        }))
    })
}
