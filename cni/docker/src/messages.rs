//! Docker's plugin requests, reduced to the fields that the driver uses. Go encodes empty maps and
//! slices as `null`.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::routing::Port;

/// `IpamDriver.RequestPool`: a network is being created.
#[derive(Debug, Deserialize)]
pub(crate) struct RequestPool {
    /// The value of `docker network create --subnet`, or empty.
    #[serde(rename = "Pool", default)]
    pub(crate) subnet: String,
    /// The value of `docker network create --ip-range`, or empty.
    #[serde(rename = "SubPool", default)]
    pub(crate) ip_range: String,
    /// Whether an IPv6 pool is requested.
    #[serde(rename = "V6", default)]
    pub(crate) v6: bool,
    /// The values of `docker network create --ipam-opt`.
    #[serde(rename = "Options")]
    pub(crate) options: Option<BTreeMap<String, String>>,
}

/// `IpamDriver.ReleasePool`.
#[derive(Debug, Deserialize)]
pub(crate) struct ReleasePool {
    #[serde(rename = "PoolID", default)]
    pub(crate) pool: String,
}

/// `IpamDriver.RequestAddress`: an address for a starting container, or for the network itself.
#[derive(Debug, Deserialize)]
pub(crate) struct RequestAddress {
    /// The pool ID that `RequestPool` returned.
    #[serde(rename = "PoolID")]
    pub(crate) pool: String,
    /// The address requested with `docker run --ip`, or empty.
    #[serde(rename = "Address", default)]
    pub(crate) address: String,
    #[serde(rename = "Options")]
    options: Option<BTreeMap<String, String>>,
}

impl RequestAddress {
    /// The MAC address of the endpoint; `None` if the address is not for a container.
    pub(crate) fn mac(&self) -> Option<&str> {
        self.option("com.docker.network.endpoint.macaddress")
    }

    /// Whether the address is for the gateway of a network.
    pub(crate) fn is_for_gateway(&self) -> bool {
        self.option("RequestAddressType") == Some("com.docker.network.gateway")
    }

    fn option(&self, name: &str) -> Option<&str> {
        self.options.as_ref()?.get(name).map(String::as_str)
    }
}

/// `IpamDriver.ReleaseAddress`.
#[derive(Debug, Deserialize)]
pub(crate) struct ReleaseAddress {
    #[serde(rename = "Address")]
    pub(crate) address: String,
}

/// `NetworkDriver.CreateNetwork`.
#[derive(Debug, Deserialize)]
pub(crate) struct CreateNetwork {
    #[serde(rename = "NetworkID", default)]
    pub(crate) network: String,
    #[serde(rename = "IPv4Data")]
    pub(crate) pools: Option<Vec<NetworkPool>>,
    #[serde(rename = "Options")]
    options: Option<NetworkOptions>,
}

impl CreateNetwork {
    /// The key of the first `--opt`, if there is one.
    pub(crate) fn first_option(&self) -> Option<&String> {
        self.options.as_ref()?.generic.as_ref()?.keys().next()
    }
}

/// The options of a network.
#[derive(Debug, Deserialize)]
struct NetworkOptions {
    /// The values of `docker network create --opt`.
    #[serde(rename = "com.docker.network.generic")]
    generic: Option<BTreeMap<String, serde_json::Value>>,
}

/// `NetworkDriver.DeleteNetwork`.
#[derive(Debug, Deserialize)]
pub(crate) struct DeleteNetwork {
    #[serde(rename = "NetworkID")]
    pub(crate) network: String,
}

/// An address pool of a network.
#[derive(Debug, Deserialize)]
pub(crate) struct NetworkPool {
    /// The address space of the IPAM driver that provided the pool.
    #[serde(rename = "AddressSpace", default)]
    pub(crate) space: String,
    /// The values of `docker network create --aux-address`.
    #[serde(rename = "AuxAddresses")]
    auxiliary: Option<BTreeMap<String, String>>,
}

impl NetworkPool {
    pub(crate) fn has_auxiliary_addresses(&self) -> bool {
        self.auxiliary.as_ref().is_some_and(|all| !all.is_empty())
    }
}

/// `NetworkDriver.CreateEndpoint`: a container is being connected.
#[derive(Debug, Deserialize)]
pub(crate) struct CreateEndpoint {
    #[serde(rename = "NetworkID", default)]
    pub(crate) network: String,
    #[serde(rename = "EndpointID")]
    pub(crate) endpoint: String,
    #[serde(rename = "Interface")]
    pub(crate) interface: Interface,
    #[serde(rename = "Options")]
    options: Option<BTreeMap<String, IgnoredAny>>,
}

impl CreateEndpoint {
    /// Whether the MAC address is that of `--mac-address`, and not one that Docker has drawn.
    pub(crate) fn has_chosen_mac(&self) -> bool {
        let options = self.options.as_ref();
        options.is_some_and(|all| all.contains_key("com.docker.network.endpoint.macaddress"))
    }

    /// Whether the container has DNS servers, from `--dns` or from Docker's configuration.
    pub(crate) fn has_dns_servers(&self) -> bool {
        let options = self.options.as_ref();
        options.is_some_and(|all| all.contains_key("com.docker.network.endpoint.dnsservers"))
    }
}

/// The interface that a container will have.
#[derive(Debug, Deserialize)]
pub(crate) struct Interface {
    /// The IPv4 address in CIDR notation.
    #[serde(rename = "Address")]
    pub(crate) address: String,
    #[serde(rename = "MacAddress")]
    pub(crate) mac: String,
}

/// `NetworkDriver.Join`, `NetworkDriver.Leave` and `NetworkDriver.DeleteEndpoint`.
#[derive(Debug, Deserialize)]
pub(crate) struct Endpoint {
    #[serde(rename = "NetworkID", default)]
    pub(crate) network: String,
    #[serde(rename = "EndpointID")]
    pub(crate) endpoint: String,
    /// The path of the container's network namespace. Only `Join` has it.
    #[serde(rename = "SandboxKey", default)]
    pub(crate) sandbox: String,
    /// The container's options. Only `Join` has them.
    #[serde(rename = "Options")]
    options: Option<SandboxOptions>,
}

impl Endpoint {
    /// Returns the container's side of its published ports.
    pub(crate) fn container_ports(&self) -> BTreeSet<Port> {
        let all = self.options.iter().flat_map(|options| &options.ports);
        all.flatten().map(|one| (one.port, one.protocol)).collect()
    }

    /// Whether the container publishes exactly this host port on all of the host's IPv4 addresses.
    pub(crate) fn publishes_everywhere(&self, port: u16) -> bool {
        let mut ports = self
            .options
            .iter()
            .flat_map(|options| &options.ports)
            .flatten();
        ports.any(|range| {
            // `last` is 0 if Docker omits it.
            let is_only_port = range.first == port && range.last <= port;
            is_only_port && matches!(range.address.as_str(), "" | "0.0.0.0")
        })
    }
}

#[derive(Debug, Deserialize)]
struct SandboxOptions {
    #[serde(rename = "com.docker.network.portmap")]
    ports: Option<Vec<HostPorts>>,
}

/// A `--publish`. The host's side is a range of ports, of which Docker takes a free one.
#[derive(Debug, Deserialize)]
struct HostPorts {
    /// The IP protocol number.
    #[serde(rename = "Proto", default)]
    protocol: u8,
    /// The container's port.
    #[serde(rename = "Port", default)]
    port: u16,
    #[serde(rename = "HostIP", default)]
    address: String,
    #[serde(rename = "HostPort", default)]
    first: u16,
    #[serde(rename = "HostPortEnd", default)]
    last: u16,
}
