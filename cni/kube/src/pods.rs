//! The fields of Pod objects that network policies and fixed addresses need.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::Deserialize;
use weft_api::FixedAddress;
use weft_policy::{NamedPort, PackedLabels, Pod, Protocol, labels};
use weft_program::value::switch;

/// The annotation with which a pod requests a fixed address.
pub const FIXED_ANNOTATION: &str = "weft.dev/fixed-address";

/// The relevant fields of a Pod's `spec`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodSpec {
    /// The node that the pod runs on; empty until the pod is scheduled.
    node_name: String,
    host_network: bool,
    containers: Vec<Container>,
    init_containers: Vec<Container>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Container {
    ports: Vec<ContainerPort>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ContainerPort {
    #[serde(default)]
    name: String,
    container_port: u16,
    protocol: Option<String>,
}

impl ContainerPort {
    /// The port as a policy can name it; `None` without a name or a known protocol.
    fn named(&self) -> Option<NamedPort> {
        if self.name.is_empty() {
            return None;
        }
        let protocol = self.protocol.as_deref().unwrap_or("TCP");
        let protocol = Protocol::ALL
            .into_iter()
            .find(|known| known.as_str() == protocol)?;
        Some(NamedPort {
            name: self.name.clone(),
            protocol,
            port: self.container_port,
        })
    }
}

/// The relevant fields of a Pod's `status`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodStatus {
    phase: String,
    #[serde(rename = "podIP")]
    pod_ip: Option<String>,
    #[serde(rename = "podIPs")]
    pod_ips: Vec<PodIp>,
}

#[derive(Clone, Debug, Deserialize)]
struct PodIp {
    ip: String,
}

/// What `weft-kube` keeps of a pod, besides its name. Every node may have one for each pod of the
/// cluster, so it is small.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CachedPod {
    /// The pod's labels.
    pub labels: PackedLabels,
    /// The addresses in its status.
    pub addresses: Box<[IpAddr]>,
    /// Its named container ports.
    pub ports: Box<[NamedPort]>,
    /// The node that it is scheduled on; empty if there is none yet.
    pub node: Box<str>,
    /// Its UID; `None` unless it is scheduled on this node.
    pub local_uid: Option<String>,
    /// Its reservation, if it wants a static IP.
    pub fixed: Option<FixedAddress>,
    /// Whether it asks for a bandwidth limit.
    pub is_shaped: bool,
}

impl CachedPod {
    /// Returns a pod without UID and reservation. `None` for a host-network pod, and for a
    /// terminated pod, whose address may have been reused.
    pub fn new(
        labels: &BTreeMap<String, String>,
        spec: &PodSpec,
        status: &PodStatus,
    ) -> Option<Self> {
        if spec.host_network || ["Succeeded", "Failed"].contains(&status.phase.as_str()) {
            return None;
        }
        let ports = spec
            .containers
            .iter()
            .chain(&spec.init_containers)
            .flat_map(|container| &container.ports);
        // Addresses are parsed leniently, so that one malformed pod does not fail the whole list.
        let addresses: BTreeSet<IpAddr> = status
            .pod_ips
            .iter()
            .map(|one| &one.ip)
            .chain(&status.pod_ip)
            .filter_map(|address| address.parse().ok())
            .collect();
        Some(Self {
            labels: PackedLabels::new(labels),
            addresses: addresses.into_iter().collect(),
            ports: ports.filter_map(ContainerPort::named).collect(),
            node: spec.node_name.as_str().into(),
            ..Self::default()
        })
    }

    /// Returns the pod as selectors see it, given its `NAMESPACE/NAME`.
    pub fn expand(&self, full_name: &str) -> Pod {
        let (namespace, name) = full_name.split_once('/').unwrap_or(("", full_name));
        Pod {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            labels: labels(self.labels.iter()),
            addresses: self.addresses.iter().copied().collect(),
            ports: self.ports.to_vec(),
        }
    }
}

/// Returns the fixed address reservation of a pod, if it has one. `annotation` is `true`, `false`,
/// or a name that the pod shares with its replacements. Without the annotation, only `StatefulSet`
/// pods keep their address, and not strictly: if it stays in use, they get another after a timeout.
pub fn fixed_address(
    namespace: &str,
    pod: &str,
    annotation: Option<&str>,
    is_of_stateful_set: bool,
) -> Option<FixedAddress> {
    let name = match annotation.map(|text| (text.trim(), switch(text))) {
        Some((_, Ok(false))) => return None,
        None if !is_of_stateful_set => return None,
        None | Some(("", _) | (_, Ok(true))) => pod,
        Some((name, Err(_))) => name,
    };
    Some(FixedAddress {
        // An annotation may be much longer than the 253 characters of a Kubernetes name.
        name: format!("{namespace}/{name:.253}"),
        strict: annotation.is_some(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(spec: Value, status: Value) -> Option<Pod> {
        let (spec, status) = (
            serde_json::from_value(spec).unwrap(),
            serde_json::from_value(status).unwrap(),
        );
        Some(CachedPod::new(&BTreeMap::new(), &spec, &status)?.expand("default/web"))
    }

    #[test]
    fn a_pod_has_its_addresses_and_named_ports() {
        let ports =
            json!([{"containerPort": 80, "name": "http", "protocol": "TCP"}, {"containerPort": 9}]);
        let spec = json!({
            "containers": [{"name": "a", "ports": ports}, {"name": "b"}],
            "nodeName": "node1",
        });
        let status = json!({
            "phase": "Running",
            "podIP": "10.32.0.1",
            "podIPs": [{"ip": "10.32.0.1"}, {"ip": "fd00::1"}],
        });
        let found = read(spec.clone(), status).unwrap();
        assert_eq!(found.full_name(), "default/web");
        assert_eq!(found.addresses.len(), 2);
        assert_eq!(
            found.ports,
            [NamedPort {
                name: "http".into(),
                protocol: Protocol::Tcp,
                port: 80
            }]
        );
        assert!(
            read(spec, json!({"phase": "Pending"}))
                .unwrap()
                .addresses
                .is_empty()
        );
    }

    #[test]
    fn a_pod_keeps_its_address_if_it_says_so_or_belongs_to_a_stateful_set() {
        let fixed = |annotation, stateful| {
            fixed_address("default", "web", annotation, stateful).map(|it| (it.name, it.strict))
        };
        assert_eq!(
            (fixed(None, false), fixed(Some("false"), true)),
            (None, None)
        );
        assert_eq!(fixed(None, true), Some(("default/web".into(), false)));
        assert_eq!(
            fixed(Some("true"), false),
            Some(("default/web".into(), true))
        );
        assert_eq!(
            fixed(Some("cache"), false),
            Some(("default/cache".into(), true))
        );
        for (typed, clean) in [("False", "false"), ("True", "true"), ("cache\n", "cache")] {
            assert_eq!(fixed(Some(typed), true), fixed(Some(clean), true));
        }
    }

    #[test]
    fn host_network_and_terminated_pods_are_skipped() {
        assert!(read(json!({"hostNetwork": true}), json!({"phase": "Running"})).is_none());
        assert!(
            read(
                json!({}),
                json!({"phase": "Succeeded", "podIP": "10.32.0.1"})
            )
            .is_none()
        );
    }
}
