//! Resolves and evaluates network policies.
//!
//! ```text
//!  NetworkPolicy, ClusterNetworkPolicy ─┐
//!                                       ├─ resolve ──► Policies ──► the verdict for a connection
//!  pods or containers with their labels ┘                     └──► nftables (in `weft-fastpath`)
//! ```
//!
//! [`Objects`] holds the input: policy objects, pods and namespaces. [`Objects::resolve`] evaluates
//! each distinct label selector once. The resulting [`Policies`] contain no labels, only named
//! groups of endpoints, IP blocks, and rules that refer to them.
//!
//! ```
//! use serde_json::json;
//! use weft_policy::{Connection, Kind, Object, Objects, Pod, Protocol, labels};
//!
//! let client = [10, 32, 0, 1].into();
//! let server = [10, 32, 0, 2].into();
//! let pod = |name: &str, address| Pod {
//!     namespace: "shop".into(),
//!     name: name.into(),
//!     labels: labels([("app", name)]),
//!     addresses: [address].into(),
//!     ports: Vec::new(),
//! };
//! let policy = Object {
//!     kind: Kind::NetworkPolicy,
//!     namespace: "shop".into(),
//!     name: "db".into(),
//!     spec: json!({
//!         "podSelector": {"matchLabels": {"app": "db"}},
//!         "ingress": [{"ports": [{"port": 5432}]}],
//!     }),
//! };
//! let objects = Objects {
//!     pods: vec![pod("web", client), pod("db", server)],
//!     node_networks: [].into(),
//!     namespaces: [("shop".into(), labels([("team", "shop")]))].into(),
//!     policies: vec![policy],
//!     nodes: Vec::new(),
//! };
//!
//! let policies = objects.resolve();
//! let to_port = |port| Connection { client, server, port: Some((Protocol::Tcp, port)) };
//! assert!(to_port(5432).evaluate(&policies).is_ok());
//! assert_eq!(to_port(22).evaluate(&policies).unwrap_err().policies, ["shop/db"]);
//! ```
//!
//! ```text
//! model      endpoints, groups, policies and their rules
//! evaluate   the verdict for one connection, and the policies that deny it
//! blocks     converts CIDR blocks with exceptions to address ranges
//! label      the syntax of labels
//! selector   label selectors, and the groups that they select
//! object     Kubernetes policy objects and pods
//! container  containers outside Kubernetes, as pods in namespaces
//! manifest   policy files → objects, validated as by the Kubernetes API
//! unmatched  selectors that have no effect
//! resolve    objects → model
//! identity   the classes of pods that no policy can tell apart
//! addresses  the addresses of the endpoints, and their changes
//! aliases    a container's addresses on other bridges, and that of docker-proxy
//! networks   Docker's private networks
//! leases     which pod has an address, by the API server and by gossip
//! budget     limits on the CPU time and memory spent on resolving
//! cost       limits on the size of the nftables ruleset
//! describe   human-readable rules
//! ```
//!
//! This crate does no I/O. It fails closed: an unknown or invalid field never allows traffic.

#![forbid(unsafe_code)]

mod addresses;
mod aliases;
mod blocks;
mod budget;
mod container;
mod cost;
mod describe;
mod evaluate;
mod identity;
mod label;
mod leases;
mod manifest;
mod model;
mod networks;
mod object;
mod resolve;
mod selector;
mod unmatched;

pub use addresses::{AddressMap, Owner};
pub use blocks::{Block, LINK_LOCAL, ranges};
pub use container::{is_namespace, namespace_name, namespace_of};
pub use cost::fit_into_kernel;
pub use describe::describe;
pub use evaluate::{Connection, DNS_ADDRESS, Denial};
pub use identity::{Attributes, Identities, Identity};
pub use label::{
    ContainerLabels, LabelError, PackedLabels, check_label, mark_image_labels, selectable_labels,
};
pub use leases::{Leases, Lessee, Node, PodChanges, PodIndex, RemotePod};
pub use manifest::{Manifest, ManifestError};
pub use model::{
    Action, Direction, Endpoint, Group, Peers, Policies, Policy, PortSet, Ports, Protocol, Rule,
    Tier,
};
pub use networks::{Membership, Networks};
pub use object::{Kind, Labels, NamedPort, Object, Objects, Pod, labels};

#[cfg(test)]
mod tests;
