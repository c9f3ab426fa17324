//! Virtual IPs (VIPs) for published services and egress, subnet routes, and static pod IPs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

/// A port of a VIP or of a host that is forwarded to containers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Published {
    /// The VIP; 0.0.0.0 with `fixed_host`.
    pub address: IpAddr,
    /// The nickname of the host whose own addresses have the port. JSON omits it for a VIP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fixed_host: Option<String>,
    /// The port, or the first of a range.
    pub port: u16,
    /// The last port of a range. JSON omits it for a single port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_port: Option<u16>,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// The backend: `NAME:PORT` of the containers, or `NAMESPACE/NAME` of a Kubernetes service.
    pub to: String,
    /// Whether the port was published with `--local`, which uses only the backends on the VIP's
    /// owner. JSON omits `false`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_local: bool,
    /// The nickname of the host that currently owns the VIP.
    pub host: Option<String>,
    /// The peer name of that host. Nicknames need not be unique.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    /// The number of containers that can serve; `None` for a Kubernetes service, whose pods
    /// kube-proxy chooses.
    #[serde(default)]
    pub serving: Option<usize>,
    /// The containers that have the backend's name, but get no new clients.
    #[serde(default)]
    pub out_of_rotation: Vec<IdleBackend>,
}

impl Published {
    /// Formats the ports as `weft publish` takes them, such as `vps:27015-27020/udp`.
    pub fn ports(&self) -> String {
        let mut text = match &self.fixed_host {
            Some(host) => format!("{host}:{}", self.port),
            None => SocketAddr::new(self.address, self.port).to_string(),
        };
        text.extend(self.last_port.map(|last| format!("-{last}")));
        text.extend((self.protocol != "tcp").then(|| format!("/{}", self.protocol)));
        text
    }
}

/// A backend of a VIP that is out of rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdleBackend {
    /// The address of the container.
    pub address: IpAddr,
    /// The nickname of its host.
    pub host: String,
    /// The peer name of that host.
    #[serde(default)]
    pub peer: String,
    /// Why it gets no new clients.
    pub reason: crate::OutOfRotation,
}

/// An egress VIP: the source address (SNAT) for containers' traffic to external networks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Egress {
    /// The name of the containers that use the VIP, or of the Kubernetes object that requested it.
    pub name: String,
    /// The VIP; 0.0.0.0 with `fixed_host`.
    pub address: IpAddr,
    /// The nickname of the host whose own address is the source. JSON omits it for a VIP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fixed_host: Option<String>,
    /// The nickname of the host that currently owns the VIP.
    pub host: Option<String>,
    /// The peer name of that host. Nicknames need not be unique.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
}

impl Egress {
    /// Returns the VIP or the host, as `weft egress` takes it.
    pub fn source(&self) -> String {
        let host = self.fixed_host.clone();
        host.unwrap_or_else(|| self.address.to_string())
    }
}

/// A route to a subnet of machines without a router.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// The subnet, as `ADDRESS/LENGTH`.
    pub subnet: ipnet::IpNet,
    /// The nickname of the nearest host that announces it.
    pub host: String,
    /// The peer name of that host.
    #[serde(default)]
    pub peer: String,
}

/// The VIPs requested through Kubernetes objects, as seen by one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Vips {
    /// Service VIPs. The router only claims these addresses; kube-proxy forwards their connections
    /// to pods.
    pub services: Vec<ServiceAddress>,
    /// Egress VIPs.
    pub egress: Vec<PodEgress>,
}

/// The VIP of a `LoadBalancer` service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceAddress {
    /// The address.
    pub address: IpAddr,
    /// `NAMESPACE/NAME` of the service.
    pub name: String,
    /// The service's ports, each with its protocol: `tcp`, `udp` or `sctp`.
    pub ports: Vec<(u16, String)>,
    /// Whether a node forwards connections only to its own pods (`externalTrafficPolicy: Local`).
    pub is_local: bool,
    /// Whether this node has a serving pod of the service. Relevant only with `is_local`.
    pub has_pods: bool,
}

/// The static IPs and egress VIPs that Kubernetes requests for pods, as seen by one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PodAddresses {
    /// The id of the Kubernetes cluster. Other Kubernetes clusters on the same overlay may use the
    /// same pod names.
    pub cluster: String,
    /// The pods that have a static IP, keyed by `NAMESPACE/NAME`.
    pub fixed: BTreeMap<String, FixedAddress>,
    /// Whether `fixed` has only the pods of this node. The router then cannot conclude that a
    /// reserved static IP is unused from its absence there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_local: bool,
    /// The egress VIPs.
    pub egress: Vec<PodEgress>,
    /// The invalid annotations.
    pub problems: Vec<crate::Problem>,
}

/// A static IP request: a recreated pod gets the address of its predecessor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FixedAddress {
    /// The `NAMESPACE/NAME` key under which the address is reserved.
    pub name: String,
    /// Whether the pod waits indefinitely for its static IP to become free. If false, the pod gets
    /// a different address after a timeout.
    pub strict: bool,
}

/// An egress VIP and the local pods that use it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PodEgress {
    /// The address.
    pub address: IpAddr,
    /// The Kubernetes object that requested the VIP, for display.
    pub name: String,
    /// `NAMESPACE/NAME` of each pod on this node that uses the VIP, including pods that have not
    /// started yet.
    pub pods: BTreeSet<String>,
}
