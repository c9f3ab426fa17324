//! The inputs of the checks: nodes, test pods and service addresses.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use crate::manifest::{PORT, SERVICE_PORT};
use crate::objects::{ContainerPort, Node, Pod, Service};

/// How many host ports of one pod are tried. A media server may have thousands.
const PORTS_PER_POD: usize = 10;

/// The test pods, services and cluster properties from which the checks are built.
#[derive(Clone, Debug)]
pub(crate) struct Cluster {
    /// The test pods on the pod network, sorted by node.
    pub(crate) pods: Vec<TestPod>,
    /// The test pods on the host network, sorted by node.
    pub(crate) hosts: Vec<TestPod>,
    /// An extra test pod, which is the only backend of the services `single` and `local`.
    pub(crate) single: Option<TestPod>,
    pub(crate) services: BTreeMap<String, Service>,
    /// The port of the test servers on the host network.
    pub(crate) host_port: u16,
    /// The host ports of all pods in the cluster.
    pub(crate) mappings: Vec<PortMapping>,
    /// The namespace of the test pods.
    pub(crate) namespace: String,
    /// Whether the cluster has a `kube-dns` service.
    pub(crate) has_dns: bool,
    /// The address of the API server as pods see it.
    pub(crate) api_server: Option<SocketAddr>,
    /// The target of the external connectivity checks.
    pub(crate) outside: Option<SocketAddr>,
    /// `Ok` if pod traffic should be encrypted on the underlay, or else the reason why not.
    pub(crate) encryption: Result<(), &'static str>,
}

/// A TCP host port of a pod.
#[derive(Clone, Debug)]
pub(crate) struct PortMapping {
    /// The pod's `NAMESPACE/NAME`.
    pub(crate) pod: String,
    pub(crate) node: String,
    pub(crate) on_node: SocketAddr,
    pub(crate) in_pod: SocketAddr,
}

impl PortMapping {
    /// Returns the mappings of a pod that runs on `node`.
    pub(crate) fn of(pod: &Pod, node: &Node) -> Vec<Self> {
        if pod.spec.host_network || !pod.is_ready() {
            return Vec::new();
        }
        let addresses = pod.addresses();
        let mapping = |port: &ContainerPort| {
            let host = match port.host_ip.parse::<IpAddr>() {
                Ok(host) if !host.is_unspecified() => host,
                Ok(any) => node
                    .address()
                    .filter(|host| host.is_ipv4() == any.is_ipv4())?,
                Err(_) => node.address()?,
            };
            let own = addresses.iter().find(|own| own.is_ipv4() == host.is_ipv4());
            Some(Self {
                pod: format!("{}/{}", pod.metadata.namespace, pod.metadata.name),
                node: node.metadata.name.clone(),
                on_node: SocketAddr::new(host, port.host_port?),
                in_pod: SocketAddr::new(*own?, port.container_port),
            })
        };
        let ports = pod.spec.containers.iter().flat_map(|one| &one.ports);
        let tcp = ports.filter(|port| port.protocol == "TCP");
        tcp.filter_map(mapping).take(PORTS_PER_POD).collect()
    }
}

/// A running test pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TestPod {
    pub(crate) name: String,
    pub(crate) node: String,
    /// The underlay address of the pod's node.
    pub(crate) node_address: Option<IpAddr>,
    /// The pod's addresses, the primary one first. Never empty.
    pub(crate) addresses: Vec<IpAddr>,
}

impl TestPod {
    /// Returns `None` if the pod has no address.
    pub(crate) fn new(pod: &Pod, nodes: &[Node]) -> Option<Self> {
        let node = nodes
            .iter()
            .find(|node| node.metadata.name == pod.spec.node_name);
        let addresses = pod.addresses();
        if addresses.is_empty() {
            return None;
        }
        Some(Self {
            name: pod.metadata.name.clone(),
            node: pod.spec.node_name.clone(),
            node_address: node.and_then(Node::address),
            addresses,
        })
    }

    /// Returns the pod's primary address.
    pub(crate) fn address(&self) -> IpAddr {
        self.addresses[0]
    }

    /// Returns the pod's IPv6 address, if it has one.
    pub(crate) fn v6(&self) -> Option<IpAddr> {
        self.addresses.iter().copied().find(IpAddr::is_ipv6)
    }

    /// Returns the address of the pod's test server. Only valid for pods on the pod network.
    pub(crate) fn server(&self) -> SocketAddr {
        SocketAddr::new(self.address(), PORT)
    }
}

impl Cluster {
    /// Returns the cluster IP and port of a service. `None` if it does not exist or is headless.
    pub(crate) fn service(&self, name: &str) -> Option<SocketAddr> {
        let address = self.services.get(name)?.spec.cluster_ip.parse().ok()?;
        Some(SocketAddr::new(address, SERVICE_PORT))
    }

    /// Returns the node port of a service.
    pub(crate) fn node_port(&self, name: &str, protocol: &str) -> Option<u16> {
        let ports = &self.services.get(name)?.spec.ports;
        let port = ports
            .iter()
            .find(|port| port.protocol == protocol && port.port == SERVICE_PORT)?;
        Some(port.node_port).filter(|port| *port != 0)
    }

    /// Returns the address of the test server in a host-network pod.
    pub(crate) fn host_server(&self, host: &TestPod) -> SocketAddr {
        SocketAddr::new(host.address(), self.host_port)
    }
}
