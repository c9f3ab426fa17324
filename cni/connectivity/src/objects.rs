//! The fields of Kubernetes objects that the test needs, as `kubectl -o json` prints them.

use std::net::IpAddr;

use serde::Deserialize;

/// The output of `kubectl get` for a collection.
#[derive(Debug, Deserialize)]
pub(crate) struct List<T> {
    pub(crate) items: Vec<T>,
}

#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct Metadata {
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) namespace: String,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Node {
    pub(crate) metadata: Metadata,
    pub(crate) status: NodeStatus,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct NodeStatus {
    #[serde(default)]
    pub(crate) addresses: Vec<NodeAddress>,
    #[serde(default)]
    pub(crate) conditions: Vec<Condition>,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct NodeAddress {
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) address: String,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Condition {
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) status: String,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Pod {
    pub(crate) metadata: Metadata,
    pub(crate) spec: PodSpec,
    #[serde(default)]
    pub(crate) status: PodStatus,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PodSpec {
    #[serde(default)]
    pub(crate) node_name: String,
    #[serde(default)]
    pub(crate) host_network: bool,
    pub(crate) containers: Vec<Container>,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Container {
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) image: String,
    #[serde(default)]
    pub(crate) ports: Vec<ContainerPort>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ContainerPort {
    pub(crate) protocol: String,
    pub(crate) container_port: u16,
    pub(crate) host_port: Option<u16>,
    #[serde(rename = "hostIP")]
    pub(crate) host_ip: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct PodStatus {
    pub(crate) conditions: Vec<Condition>,
    #[serde(rename = "podIP")]
    pub(crate) pod_ip: Option<IpAddr>,
    #[serde(rename = "podIPs")]
    pub(crate) pod_ips: Vec<PodIp>,
    pub(crate) container_statuses: Vec<ContainerStatus>,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct PodIp {
    pub(crate) ip: IpAddr,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct ContainerStatus {
    #[serde(default)]
    pub(crate) state: ContainerState,
}

#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct ContainerState {
    pub(crate) waiting: Option<Waiting>,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Waiting {
    #[serde(default)]
    pub(crate) reason: String,
    #[serde(default)]
    pub(crate) message: String,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Service {
    pub(crate) metadata: Metadata,
    pub(crate) spec: ServiceSpec,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ServiceSpec {
    /// The cluster IP, or the literal string `None` for a headless service.
    #[serde(rename = "clusterIP", default)]
    pub(crate) cluster_ip: String,
    #[serde(default)]
    pub(crate) ports: Vec<ServicePort>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ServicePort {
    #[serde(default)]
    pub(crate) protocol: String,
    pub(crate) port: u16,
    #[serde(default)]
    pub(crate) node_port: u16,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Event {
    #[serde(default)]
    pub(crate) message: String,
    pub(crate) involved_object: Involved,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Involved {
    #[serde(default)]
    pub(crate) name: String,
}

impl Node {
    /// Returns the node's `InternalIP`.
    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.status
            .addresses
            .iter()
            .filter(|address| address.kind == "InternalIP")
            .find_map(|address| address.address.parse().ok())
    }

    pub(crate) fn is_ready(&self) -> bool {
        is_ready(&self.status.conditions)
    }

    /// Whether the node has one of these routers, and either of the two is not ready yet. A dead
    /// node, whose readiness is `Unknown`, is not starting.
    pub(crate) fn is_starting(&self, routers: &[Pod]) -> bool {
        let is_dead = |one: &Condition| one.kind == "Ready" && one.status == "Unknown";
        let mut own = routers
            .iter()
            .filter(|pod| pod.spec.node_name == self.metadata.name);
        !self.status.conditions.iter().any(is_dead)
            && own.any(|router| !router.is_ready() || !self.is_ready())
    }
}

impl Pod {
    pub(crate) fn is_ready(&self) -> bool {
        is_ready(&self.status.conditions)
    }

    /// Returns all addresses of the pod, the primary one first.
    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        let primary = self.status.pod_ip;
        let listed = self.status.pod_ips.iter().map(|entry| entry.ip);
        let mut all = Vec::from_iter(primary);
        all.extend(listed.filter(|ip| Some(*ip) != primary));
        all
    }

    /// Returns the reason why one of the pod's containers is waiting, or `None` if the pod is
    /// starting normally.
    pub(crate) fn waiting_reason(&self) -> Option<String> {
        let waiting = self
            .status
            .container_statuses
            .iter()
            .find_map(|status| status.state.waiting.as_ref())?;
        match waiting.reason.as_str() {
            "ContainerCreating" | "PodInitializing" | "" => None,
            reason => Some(format!("{reason}: {}", waiting.message)),
        }
    }
}

fn is_ready(conditions: &[Condition]) -> bool {
    conditions
        .iter()
        .any(|condition| condition.kind == "Ready" && condition.status == "True")
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_node_is_starting_while_it_lives_and_it_or_its_router_is_not_ready() {
        let status = |ready| json!({"conditions": [{"type": "Ready", "status": ready}]});
        for (node, router, routers_node, is_starting) in [
            ("False", "True", "one", true),
            ("True", "False", "one", true),
            ("True", "True", "one", false),
            ("Unknown", "False", "one", false),
            ("False", "False", "another", false),
        ] {
            let metadata = json!({"name": "one"});
            let spec = json!({"nodeName": routers_node, "containers": []});
            let pod = json!({"metadata": metadata, "spec": spec, "status": status(router)});
            let found = json!({"metadata": metadata, "status": status(node)});
            let found: Node = from_value(found).unwrap();
            let routers = [from_value(pod).unwrap()];
            assert_eq!(found.is_starting(&routers), is_starting, "{node}, {router}");
        }
    }
}
