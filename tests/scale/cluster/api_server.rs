//! A scripted Kubernetes API server: single objects, paged lists and watches. A write returns the object unchanged.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use axum::body::Body;
use axum::extract::{Query, State};
use axum::http::{StatusCode, Uri};
use axum::serve::ListenerExt as _;
use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::workload::{PORT, Replica, group};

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
pub(crate) struct ApiServer(watch::Sender<Store>);

impl ApiServer {
    pub(crate) async fn serve(self, address: SocketAddr) -> Result<()> {
        let listener = TcpListener::bind(address).await?.tap_io(|stream| drop(stream.set_nodelay(true)));
        Ok(axum::serve(listener, axum::Router::new().fallback(answer).with_state(self)).await?)
    }

    pub(crate) fn put(&self, resource: &str, object: Value) {
        self.write(resource, object, false);
    }

    pub(crate) fn put_node(&self, name: &str, address: Ipv4Addr, peer: &str) {
        let status = json!({
            "addresses": [{"type": "InternalIP", "address": address}],
            "conditions": [{"type": "NetworkUnavailable", "status": "False", "reason": "WeftIsReady"}],
        });
        let metadata = json!({"name": name, "uid": peer, "annotations": {"weft.dev/peer": peer}});
        self.put("nodes", json!({"metadata": metadata, "spec": {}, "status": status}));
    }

    /// Creates or updates a pod, which is pending until it has an address.
    pub(crate) fn put_pod(&self, pod: &Replica, node: &str, address: Option<Ipv4Addr>) {
        let status = match address {
            Some(address) => json!({"phase": "Running", "podIP": address, "podIPs": [{"ip": address}]}),
            None => json!({"phase": "Pending"}),
        };
        let object = json!({
            "metadata": {"namespace": group(pod.app), "name": pod.name, "uid": pod.id, "labels": pod.labels()},
            "spec": {"nodeName": node, "containers": [{"ports": [{"name": "main", "containerPort": PORT}]}]},
            "status": status,
        });
        self.put("pods", object);
    }

    pub(crate) fn delete_pod(&self, pod: &Replica) {
        let last = self.0.borrow().objects[&format!("pods/{}/{}", group(pod.app), pod.name)].json.parse();
        self.write("pods", last.expect("the store holds JSON"), true);
    }

    fn write(&self, resource: &str, mut object: Value, deletes: bool) {
        let field = |name| object["metadata"][name].as_str().unwrap_or_default();
        let key = format!("{resource}/{}/{}", field("namespace"), field("name"));
        let node = object["spec"]["nodeName"].as_str().map(str::to_owned);
        self.0.send_modify(|store| {
            object["metadata"]["resourceVersion"] = (store.events.len() + 1).to_string().into();
            let object = Arc::new(Object { key: key.clone(), node, json: object.to_string() });
            let event = if deletes {
                store.objects.remove(&key);
                "DELETED"
            } else {
                store.objects.insert(key, Arc::clone(&object)).map_or("ADDED", |_| "MODIFIED")
            };
            store.events.push((event, object));
        });
    }

    fn list(&self, filter: &Filter, from: Option<&String>, limit: usize) -> Body {
        let store = self.0.borrow();
        // A continue token holds the version of the first page, from which the watch must start, and the next key.
        let current = store.events.len().to_string();
        let (version, from) =
            from.and_then(|from| from.split_once(':')).unwrap_or((&current, &filter.prefix));
        let within =
            store.objects.range(from.to_owned()..).take_while(|(key, _)| key.starts_with(&filter.prefix));
        let mut matching = within.map(|(_, object)| object).filter(|object| filter.matches(object));
        let items: Vec<&str> = matching.by_ref().take(limit).map(|object| &*object.json).collect();
        let next = matching.next().map(|object| format!("{version}:{}", object.key));
        let metadata = json!({"resourceVersion": version, "continue": next});
        format!(r#"{{"metadata":{metadata},"items":[{}]}}"#, items.join(",")).into()
    }

    fn watch(&self, filter: Filter, version: usize, timeout: Duration) -> Body {
        let events = stream::unfold((self.0.subscribe(), version), |(mut store, version)| async move {
            let event =
                store.wait_for(|store| store.events.len() > version).await.ok()?.events[version].clone();
            Some((event, (store, version + 1)))
        });
        let lines = events.filter(move |(_, object)| std::future::ready(filter.matches(object))).map(
            |(event, object)| {
                Ok::<_, Infallible>(format!("{{\"type\":\"{event}\",\"object\":{}}}\n", object.json))
            },
        );
        Body::from_stream(lines.take_until(tokio::time::sleep(timeout)))
    }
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
        let mut filter = Self { prefix, name: None, node: None };
        for term in query.get("fieldSelector").into_iter().flat_map(|terms| terms.split(',')) {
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
) -> Result<Body, (StatusCode, String)> {
    let failure = |code: StatusCode, reason: &str| {
        (
            code,
            json!({"kind": "Status", "status": "Failure", "code": code.as_u16(), "reason": reason})
                .to_string(),
        )
    };
    let get = |key: String| match server.0.borrow().objects.get(&key) {
        Some(object) => Ok(object.json.clone().into()),
        None => Err(failure(StatusCode::NOT_FOUND, "NotFound")),
    };
    let path: Vec<&str> = uri.path().split('/').skip_while(|part| !part.starts_with("v1")).skip(1).collect();
    let prefix = match path[..] {
        [resource] => format!("{resource}/"),
        ["namespaces", namespace, resource] => format!("{resource}/{namespace}/"),
        ["namespaces", namespace, resource, name, ..] => {
            return get(format!("{resource}/{namespace}/{name}"));
        }
        [resource, name, ..] => return get(format!("{resource}//{name}")),
        [] => return Err(failure(StatusCode::NOT_FOUND, "NotFound")),
    };
    let filter =
        Filter::new(prefix, &query).ok_or_else(|| failure(StatusCode::BAD_REQUEST, "UnsupportedSelector"))?;
    let number = |name: &str| query.get(name).and_then(|text| text.parse::<usize>().ok());
    if query.contains_key("watch") {
        let timeout = Duration::from_secs(number("timeoutSeconds").unwrap_or(300) as u64);
        return Ok(server.watch(filter, number("resourceVersion").unwrap_or(0), timeout));
    }
    Ok(server.list(&filter, query.get("continue"), number("limit").unwrap_or(usize::MAX)))
}
