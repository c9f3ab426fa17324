//! Containers outside Kubernetes, as pods in namespaces.
//!
//! Containers that were given no namespace are in the namespace `default`, which is stored as
//! the empty string, so that its policies are shown by their bare names.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::label::{ContainerLabels, named_port};
use crate::object::{Object, Objects, Pod, labels};

/// The namespace of the containers and the policies that name none.
pub(crate) const DEFAULT_NAMESPACE: &str = "default";

/// The label that holds the name of a namespace. Outside Kubernetes, namespaces have no other
/// labels.
pub(crate) const NAMESPACE_LABEL: &str = "kubernetes.io/metadata.name";

/// The label that holds the nickname of a host, which has no other labels.
pub(crate) const HOST_LABEL: &str = "kubernetes.io/hostname";

/// The longest name of a namespace, in bytes.
const NAMESPACE_LIMIT: usize = 63;

/// Returns the value of [`Pod::namespace`] or [`Object::namespace`] for a namespace.
pub fn namespace_of(namespace: Option<&str>) -> &str {
    namespace
        .filter(|namespace| *namespace != DEFAULT_NAMESPACE)
        .unwrap_or_default()
}

/// The inverse of [`namespace_of`]: the name by which users know a namespace.
pub fn namespace_name(namespace: &str) -> &str {
    if namespace.is_empty() {
        DEFAULT_NAMESPACE
    } else {
        namespace
    }
}

/// Whether a namespace can have this name. Unlike Kubernetes, this allows underscores, because
/// Compose projects have them.
pub fn is_namespace(name: &str) -> bool {
    let is_allowed =
        |one: char| one.is_ascii_lowercase() || one.is_ascii_digit() || "-_".contains(one);
    let fits = (1..=NAMESPACE_LIMIT).contains(&name.len()) && name.chars().all(is_allowed);
    fits && !name.starts_with('-') && !name.ends_with('-')
}

impl Pod {
    /// Describes a container. `built_in` are the labels that Weft derives, such as `name`. `own`
    /// are those from the user or the runtime, which may also define named ports.
    pub fn container<'a>(
        name: String,
        namespace: Option<&str>,
        built_in: impl IntoIterator<Item = (&'a str, &'a str)>,
        own: &'a ContainerLabels,
        addresses: BTreeSet<IpAddr>,
    ) -> Self {
        let ports = own
            .iter()
            .filter_map(|(key, value)| named_port(key, value))
            .collect();
        // An own label adds a value and never replaces one. Many images have a label `name`, which
        // must not hide a container from the policies that select its real name.
        let own = own
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()));
        let labels = labels(own.chain(built_in));
        Self {
            namespace: namespace_of(namespace).to_owned(),
            name,
            labels,
            addresses,
            ports,
        }
    }

    /// Describes a host, for [`Objects::nodes`]. No container has a space in its name.
    pub fn host(nickname: &str, addresses: BTreeSet<IpAddr>) -> Self {
        Self {
            name: format!("host {nickname}"),
            labels: labels([(HOST_LABEL, nickname)]),
            addresses,
            ..Self::default()
        }
    }
}

impl Objects {
    /// Combines containers and their policies.
    pub fn of_containers(pods: Vec<Pod>, policies: Vec<Object>) -> Self {
        let names = pods
            .iter()
            .map(|pod| pod.namespace.as_str())
            .filter(|name| is_namespace(name));
        // The default namespace always exists.
        let names: BTreeSet<&str> = names.chain([""]).collect();
        let namespace = |name: &str| {
            let labels = labels([(NAMESPACE_LABEL, namespace_name(name))]);
            (name.to_owned(), labels)
        };
        let namespaces = names.into_iter().map(namespace).collect();
        Self {
            pods,
            nodes: Vec::new(),
            node_networks: [].into(),
            namespaces,
            policies,
        }
    }
}

#[cfg(test)]
mod tests;
