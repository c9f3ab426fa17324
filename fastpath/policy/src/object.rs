//! The input to policy resolution: policy objects, pods and namespaces.
//!
//! A container outside Kubernetes is modelled as a pod; see `container.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::model::Protocol;

/// A map from label keys to values. A key normally has one value; a container outside Kubernetes
/// can have several names, which are stored under one key.
pub type Labels = BTreeMap<String, BTreeSet<String>>;

/// The input of [`Objects::resolve`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Objects {
    /// All pods that have an address of their own.
    pub pods: Vec<Pod>,
    /// The nodes of the cluster, modelled as pods. Only their names, labels and addresses are used.
    pub nodes: Vec<Pod>,
    /// The networks behind the published ports of a node, by its name. Policies see those ports
    /// after DNAT, so a rule for the node also matches these networks.
    pub node_networks: BTreeMap<String, BTreeSet<IpNet>>,
    /// The labels of each namespace.
    pub namespaces: BTreeMap<String, Labels>,
    /// The policy objects.
    pub policies: Vec<Object>,
}

/// A pod, or a container outside of Kubernetes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pod {
    /// The pod's namespace; empty for a container without a namespace.
    pub namespace: String,
    /// The pod's name, or the container's id.
    pub name: String,
    /// The pod's labels.
    pub labels: Labels,
    /// The pod's known IP addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// The pod's named container ports.
    pub ports: Vec<NamedPort>,
}

/// A port with a name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamedPort {
    /// The name.
    pub name: String,
    /// The protocol.
    pub protocol: Protocol,
    /// The port number.
    pub port: u16,
}

/// A `NetworkPolicy` or `ClusterNetworkPolicy` object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Object {
    /// The resource kind.
    pub kind: Kind,
    /// The object's namespace; empty if it has none.
    pub namespace: String,
    /// The object's name.
    pub name: String,
    /// The unparsed `spec` field.
    pub spec: Value,
}

/// The kinds of policy objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kind {
    /// `networking.k8s.io/v1`.
    NetworkPolicy,
    /// `policy.networking.k8s.io/v1beta1` or `v1alpha2`.
    ClusterNetworkPolicy,
}

impl Pod {
    /// Returns `NAMESPACE/NAME`, or the bare name without a namespace.
    pub fn full_name(&self) -> String {
        full_name(&self.namespace, &self.name)
    }
}

impl Object {
    /// Returns `NAMESPACE/NAME`, or the bare name without a namespace.
    pub fn full_name(&self) -> String {
        full_name(&self.namespace, &self.name)
    }
}

fn full_name(namespace: &str, name: &str) -> String {
    if namespace.is_empty() {
        name.to_owned()
    } else {
        format!("{namespace}/{name}")
    }
}

/// Builds labels from key-value pairs.
pub fn labels<K: Into<String>, V: Into<String>>(pairs: impl IntoIterator<Item = (K, V)>) -> Labels {
    let mut labels = Labels::new();
    for (key, value) in pairs {
        labels.entry(key.into()).or_default().insert(value.into());
    }
    labels
}
