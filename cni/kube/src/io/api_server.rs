//! The Node objects of the API server: watched, listed and described.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, ListParams, Object, Patch, PatchParams};
use kube::{Api, Client, Config, ResourceExt as _};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use weft_kube::node::{Node, Nodes, PEER_ANNOTATION};

use super::watched::Watched;

/// The condition that network plugins clear. Some clouds set it on new nodes, and nothing is scheduled there meanwhile.
const CONDITION: &str = "NetworkUnavailable";
/// How long a list or a patch may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// What is read of a Node object. The rest, such as its list of images, is skipped.
pub(crate) type NodeObject = Object<IgnoredAny, NodeStatus>;

#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct NodeStatus {
    #[serde(default)]
    addresses: Vec<Address>,
    #[serde(default)]
    conditions: Vec<Condition>,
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
}

/// Takes from a Node object what matters here.
fn node(object: &NodeObject) -> Node {
    let mut status = object.status.clone().unwrap_or_default();
    if object.labels().get("kubernetes.io/os").is_some_and(|system| system != "linux") {
        status.addresses.clear(); // no router runs there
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
        available: status.conditions.iter().any(|known| known.kind == CONDITION && known.status == "False"),
        ..Node::labelled(|name| object.labels().get(name).map(String::as_str))
    }
}

/// Returns what policies must know of a node.
pub(crate) fn endpoint(object: &NodeObject) -> weft_policy::Pod {
    let addresses = object.status.iter().flat_map(|status| &status.addresses);
    weft_policy::Pod {
        name: format!("node {}", object.name_any()),
        labels: weft_policy::labels(object.labels().clone()),
        // The list also has host names, which are skipped.
        addresses: addresses.filter_map(|one| one.address.parse().ok()).collect(),
        ..weft_policy::Pod::default()
    }
}

/// The Node objects of the cluster in which this runs, or of the one that `KUBECONFIG` names.
#[derive(Clone)]
pub(crate) struct ApiServer(Api<NodeObject>);

impl ApiServer {
    /// Connects with the first call. A connection may take this long, with its handshake.
    pub(crate) async fn new(connect_timeout: Duration) -> Result<Self> {
        let mut config = Config::infer().await.context("this is no pod with a service account")?;
        config.connect_timeout = Some(connect_timeout);
        // Every call is repeated by its caller. The client's own pauses would grow to minutes.
        config.default_retry = false;
        let client = Client::try_from(config).context("the way to the API server")?;
        let resource = ApiResource::erase::<k8s_openapi::api::core::v1::Node>(&());
        Ok(Self(Api::all_with(client, &resource)))
    }

    /// Returns a copy of the nodes that follows every change.
    pub(crate) fn watch(&self) -> Watched<NodeObject, Node> {
        Watched::new(self.0.clone(), node)
    }

    /// The connection, for other kinds of objects.
    pub(crate) fn client(&self) -> Client {
        self.0.clone().into_client()
    }

    /// All nodes as they are now.
    pub(crate) async fn list(&self) -> Result<Nodes> {
        let list = within(self.0.list(&ListParams::default())).await?;
        Ok(list.items.iter().map(|object| (object.name_any(), node(object))).collect())
    }

    /// Writes into a node which peer runs there, and that its network is available.
    pub(crate) async fn describe(&self, name: &str, peer: &str, available: bool) -> Result<()> {
        let now = Timestamp::now().to_string();
        let condition = json!({
            "type": CONDITION, "status": "False", "reason": "WeftIsReady", "message": "the router of this node is ready",
            "lastHeartbeatTime": now, "lastTransitionTime": now,
        });
        let conditions: Vec<_> = available.then_some(condition).into_iter().collect();
        let annotations = BTreeMap::from([(PEER_ANNOTATION, peer)]);
        self.patch(
            name,
            json!({"metadata": {"annotations": annotations}, "status": {"conditions": conditions}}),
        )
        .await
    }

    /// Takes back what `describe` wrote.
    pub(crate) async fn forget(&self, name: &str) -> Result<()> {
        let annotations = BTreeMap::from([(PEER_ANNOTATION, None::<&str>)]);
        let conditions = json!([{"type": CONDITION, "$patch": "delete"}]);
        self.patch(
            name,
            json!({"metadata": {"annotations": annotations}, "status": {"conditions": conditions}}),
        )
        .await
    }

    /// The right to change the status of nodes covers their annotations, but not their taints.
    async fn patch(&self, name: &str, patch: serde_json::Value) -> Result<()> {
        let patch = Patch::Strategic(patch);
        within(self.0.patch_status(name, &PatchParams::default(), &patch)).await?;
        Ok(())
    }
}

/// Gives a call to the API server a deadline.
pub(crate) async fn within<T>(call: impl Future<Output = kube::Result<T>>) -> Result<T> {
    let answer = tokio::time::timeout(CALL_TIMEOUT, call).await;
    answer.context("the API server does not answer")?.context("the API server")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_the_addresses_that_are_no_names() {
        let list =
            json!([{"type": "InternalIP", "address": "192.0.2.1"}, {"type": "Hostname", "address": "a"}]);
        let object =
            json!({"metadata": {"name": "a"}, "spec": {}, "status": {"addresses": list, "phase": "?"}});
        let found = endpoint(&serde_json::from_value(object).unwrap());
        assert_eq!(
            (found.full_name(), found.addresses),
            ("node a".to_owned(), [[192, 0, 2, 1].into()].into())
        );
    }
}
