//! The Kubernetes client: watches, lists and patches Node objects, and finds the API servers.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::{self, ConfigMap};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, ListParams, Object, Patch, PatchParams};
use kube::{Api, Client, Config, ResourceExt as _};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use weft_kube::node::{Network, Node, Nodes, PEER_ANNOTATION};
use weft_kube::resources::Resources;

use super::list_watch::Watches;
use super::watch_cache::WatchCache;

/// The node condition that network plugins clear. Some clouds set it on new nodes, which blocks
/// scheduling there.
const CONDITION: &str = "NetworkUnavailable";
/// The states of that condition.
const STATES: [State; 4] = [
    State {
        network: Network::Available,
        status: "False",
        reason: "WeftIsReady",
        message: "the router of this node is ready",
    },
    State {
        network: Network::Down,
        status: "True",
        reason: "WeftIsDown",
        message: "the router of this node does not run: see the log of its pod",
    },
    State {
        network: Network::Joining,
        status: "True",
        reason: "WeftIsJoining",
        message: "the router of this node has not joined the cluster: see `weft status`",
    },
    State {
        network: Network::OtherCluster,
        status: "True",
        reason: "WeftIsInAnotherCluster",
        message: "the router of this node belongs to another Weft cluster, and joins once the node \
                  has no pods",
    },
];
/// Timeout for a list or patch request.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// How [`CONDITION`] spells one value of [`Network`].
struct State {
    network: Network,
    status: &'static str,
    reason: &'static str,
    message: &'static str,
}

/// The fields of a Node object that are deserialized. The rest, such as the image list, is skipped.
pub(crate) type NodeObject = Object<IgnoredAny, NodeStatus>;
/// The nodes, as the node controller sees them.
pub(crate) type NodeCache = WatchCache<NodeObject, Node>;

#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct NodeStatus {
    #[serde(default)]
    addresses: Vec<Address>,
    #[serde(default)]
    conditions: Vec<Condition>,
    #[serde(default)]
    allocatable: Resources,
}

#[derive(Clone, Debug, Deserialize)]
struct Address {
    #[serde(rename = "type")]
    kind: String,
    address: String,
}

#[derive(Clone, Debug, Deserialize)]
struct Condition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
    reason: Option<String>,
}

impl Condition {
    /// The state that Weft has written; `None` for another condition, or one that another network
    /// plugin has set.
    fn network(&self) -> Option<Network> {
        if self.kind != CONDITION {
            return None;
        }
        let reason = self.reason.as_deref()?;
        STATES
            .iter()
            .find(|state| state.status == self.status && state.reason == reason)
            .map(|state| state.network)
    }
}

/// Extracts the fields that the controller uses.
fn node(object: &NodeObject) -> Node {
    let mut status = object.status.clone().unwrap_or_default();
    let os = object.labels().get("kubernetes.io/os");
    if os.is_some_and(|os| os != "linux") {
        // No router runs there, and a node without addresses is not dialled.
        status.addresses.clear();
    }
    let address = |kind: &str| {
        status
            .addresses
            .iter()
            .filter(|known| known.kind == kind)
            .find_map(|known| known.address.parse().ok())
    };
    Node {
        internal: address("InternalIP"),
        external: address("ExternalIP"),
        peer: object.annotations().get(PEER_ANNOTATION).cloned(),
        network: status
            .conditions
            .iter()
            .find_map(Condition::network)
            .unwrap_or_default(),
        created: object
            .creation_timestamp()
            .map(|time| time.0.as_second())
            .unwrap_or_default(),
        is_down: status
            .conditions
            .iter()
            .any(|one| one.kind == "Ready" && one.status == "Unknown"),
        allocatable: status.allocatable.clone(),
        ..Node::labelled(|name| object.labels().get(name).map(String::as_str))
    }
}

/// Watches all nodes, and caches them both as the node controller and as `read` sees them.
pub(super) fn watch_nodes<T: PartialEq + 'static>(
    watches: &Watches,
    read: fn(&NodeObject) -> T,
) -> (NodeCache, WatchCache<NodeObject, T>) {
    WatchCache::pair(watches, &ApiResource::erase::<v1::Node>(&()), node, read)
}

/// Converts a node to a policy endpoint: its name, labels and addresses.
pub(crate) fn endpoint(object: &NodeObject) -> weft_policy::Pod {
    let addresses = object.status.iter().flat_map(|status| &status.addresses);
    weft_policy::Pod {
        // The space keeps this apart from the name of any pod.
        name: format!("node {}", object.name_any()),
        labels: weft_policy::labels(object.labels().clone()),
        // A node's address list also contains host names, which fail to parse and are skipped.
        addresses: addresses
            .filter_map(|one| one.address.parse().ok())
            .collect(),
        ..weft_policy::Pod::default()
    }
}

/// Returns the endpoints of the service `kubernetes`, at which the API servers listen.
pub(crate) async fn addresses(client: &Client) -> Result<Vec<SocketAddr>> {
    let slices = Api::<EndpointSlice>::namespaced(client.clone(), "default");
    let selector = ListParams::default()
        .labels("kubernetes.io/service-name=kubernetes")
        .match_any();
    let slices = with_timeout(slices.list(&selector))
        .await
        .context("cannot list the API server's endpoints")?;

    let mut addresses = Vec::new();
    for slice in slices {
        let ports = slice
            .ports
            .iter()
            .flatten()
            .filter_map(|port| u16::try_from(port.port?).ok());
        for port in ports {
            let ips = slice
                .endpoints
                .iter()
                .flat_map(|endpoint| &endpoint.addresses)
                .filter_map(|address| address.parse().ok());
            addresses.extend(ips.map(|ip| SocketAddr::new(ip, port)));
        }
    }
    Ok(addresses)
}

/// Creates an immutable ConfigMap in the namespace of this pod. Fails if it exists with other
/// `data`, so the first writer wins.
pub(crate) async fn record_once(client: Client, name: &str, data: Value) -> Result<()> {
    // RBAC can restrict `apply` to one resource name, which is not possible for `create`.
    let record = Patch::Apply(json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": name},
        "immutable": true,
        "data": data,
    }));
    let config_maps = Api::<ConfigMap>::default_namespaced(client);
    with_timeout(config_maps.patch(name, &PatchParams::apply("weft-kube"), &record)).await?;
    Ok(())
}

/// The Node API of the cluster that this pod runs in, or of the one in `KUBECONFIG`.
#[derive(Clone)]
pub(crate) struct ApiServer(Api<NodeObject>);

impl ApiServer {
    /// Creates a client, which connects on first use. `connect_timeout` includes the TLS handshake.
    pub(crate) async fn new(connect_timeout: Duration) -> Result<Self> {
        let mut config = Config::infer().await.context(
            "cannot configure the Kubernetes client: no in-cluster service account and no \
             kubeconfig",
        )?;
        config.connect_timeout = Some(connect_timeout);
        // Callers retry on their own, because the kube client's built-in backoff would grow to
        // minutes.
        config.default_retry = false;
        let client = Client::try_from(config).context("cannot create the Kubernetes client")?;
        let resource = ApiResource::erase::<v1::Node>(&());
        Ok(Self(Api::all_with(client, &resource)))
    }

    /// The underlying client, for other resource kinds.
    pub(crate) fn client(&self) -> Client {
        self.0.clone().into_client()
    }

    /// Lists all nodes directly from the API server.
    pub(crate) async fn list(&self) -> Result<Nodes> {
        let list = with_timeout(self.0.list(&ListParams::default())).await?;
        Ok(list
            .items
            .iter()
            .map(|object| (object.name_any(), node(object)))
            .collect())
    }

    /// Annotates a node with its peer name and, unless `network` is unknown, sets its condition.
    pub(crate) async fn mark_node(&self, name: &str, peer: &str, network: Network) -> Result<()> {
        let now = Timestamp::now().to_string();
        let mut conditions = Vec::new();
        if let Some(state) = STATES.iter().find(|state| state.network == network) {
            conditions.push(json!({
                "type": CONDITION,
                "status": state.status,
                "reason": state.reason,
                "message": state.message,
                "lastHeartbeatTime": now,
                "lastTransitionTime": now,
            }));
        }
        self.patch(name, Some(peer), &conditions).await
    }

    /// Removes the annotation and the condition that `mark_node` wrote.
    pub(crate) async fn unmark_node(&self, name: &str) -> Result<()> {
        let deletion = json!({"type": CONDITION, "$patch": "delete"});
        self.patch(name, None, &[deletion]).await
    }

    /// Patches a node through its status subresource. RBAC access to `nodes/status` is enough to
    /// change annotations, but does not allow changing taints. A `peer` of `None` deletes the
    /// annotation.
    async fn patch(&self, name: &str, peer: Option<&str>, conditions: &[Value]) -> Result<()> {
        let patch = Patch::Strategic(json!({
            "metadata": {"annotations": {PEER_ANNOTATION: peer}},
            "status": {"conditions": conditions},
        }));
        with_timeout(self.0.patch_status(name, &PatchParams::default(), &patch)).await?;
        Ok(())
    }
}

/// Applies [`CALL_TIMEOUT`] to an API server request.
pub(crate) async fn with_timeout<T>(call: impl Future<Output = kube::Result<T>>) -> Result<T> {
    let answer = tokio::time::timeout(CALL_TIMEOUT, call).await;
    answer
        .context("API server request timed out")?
        .context("API server request failed")
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    /// Only a Cargo feature of `kube` provides this.
    #[tokio::test]
    async fn a_list_asks_for_compression() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let client = Client::try_from(Config::new(url.parse().unwrap())).unwrap();
        tokio::spawn(async move { addresses(&client).await });
        let (stream, _) = listener.accept().await.unwrap();
        let mut lines = BufReader::new(stream).lines();
        let mut headers = Vec::new();
        while let Some(line) = lines
            .next_line()
            .await
            .unwrap()
            .filter(|line| !line.is_empty())
        {
            headers.push(line);
        }
        assert!(
            headers.iter().any(|line| line == "accept-encoding: gzip"),
            "{headers:?}"
        );
    }

    #[test]
    fn host_names_are_skipped_in_node_addresses() {
        let list = json!([
            {"type": "InternalIP", "address": "192.0.2.1"},
            {"type": "Hostname", "address": "a"},
        ]);
        let object = json!({
            "metadata": {"name": "a"},
            "spec": {},
            "status": {"addresses": list, "phase": "?"},
        });
        let found = endpoint(&serde_json::from_value(object).unwrap());
        assert_eq!(
            (found.full_name(), found.addresses),
            ("node a".to_owned(), [[192, 0, 2, 1].into()].into())
        );
    }
}
