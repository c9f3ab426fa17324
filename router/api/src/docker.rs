//! What `weft-docker` asks of the router, and what it reports for `weft status` and `weft doctor`.
//!
//! An *attachment* is the router's record of one container interface on the overlay.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

/// The prefix of [`Attachment::netns`](crate::Attachment::netns) for Docker containers. The ID of
/// Docker's endpoint follows it.
pub const DOCKER_NETNS: &str = "docker/";
/// The prefix of the id of such an attachment. The MAC address that Docker has for the endpoint
/// follows it.
pub const DOCKER_ID: &str = "docker-";

/// The parameters for attaching an endpoint of Docker: one container's connection to one network.
/// The container's names follow after it has started, because Docker does not reveal them before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DockerAttach {
    /// The id of the attachment, and of its address lease.
    pub id: String,
    /// Docker's ID of the endpoint, in its short form.
    pub endpoint: String,
    /// The MAC address; by default it is derived from the IP address.
    pub mac: Option<String>,
    /// The IPv4 address with its prefix length; by default the router allocates one.
    pub address: Option<String>,
    /// How long to wait for the address, in milliseconds.
    pub timeout_ms: u64,
}

impl DockerAttach {
    /// The name of the new interface in the namespace that the request comes with.
    pub const INTERFACE: &str = "eth0";

    /// Returns a request that leaves the addresses to the router.
    pub fn new(id: &str, endpoint: &str) -> Self {
        Self {
            id: id.to_owned(),
            endpoint: endpoint.to_owned(),
            mac: None,
            address: None,
            timeout_ms: 10_000,
        }
    }

    /// Returns what the attachment shows in place of a namespace's path.
    pub fn netns(&self) -> String {
        format!("{DOCKER_NETNS}{}", self.endpoint)
    }
}

/// What the plugin needs to know of the router, and what the router has saved for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DockerHost {
    /// The address range; `None` if IPAM is disabled.
    pub range: Option<Ipv4Net>,
    /// Whether the router's DNS server is enabled and has not failed.
    pub has_dns: bool,
    /// The last [`DockerHeartbeat::saved_networks`].
    pub networks: BTreeMap<String, DockerNetwork>,
    /// The containers that have stopped most recently.
    pub stopped: Vec<StoppedContainer>,
}

/// A Weft network of Docker. The router saves it, because Docker's API does not answer while Docker
/// starts its containers after a reboot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerNetwork {
    /// Its name, as in [`Registration::network`](crate::Registration::network).
    pub name: String,
    /// Whether it takes connections only from its own containers.
    pub is_private: bool,
    /// Whether it has no external access.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_internal: bool,
    /// The ID of its address pool, once a container has had an address from it.
    pub pool: Option<String>,
}

/// Who is on the networks of those local containers that have several.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DockerMembers {
    /// A number that changes when the router restarts.
    pub run: u64,
    /// A number that changes with any of the other fields.
    pub version: u64,
    /// Whether the router has heard of the other hosts' containers since it started.
    pub is_complete: bool,
    /// The networks by name. If one is shared, so are all shared ones listed, and the containers
    /// without a network have the empty name.
    pub networks: BTreeMap<String, NetworkMembers>,
    /// The local addresses to which `weft publish` forwards.
    pub published: BTreeMap<IpAddr, ReplyRoute>,
}

/// The route by which a backend answers the clients that it has no other route to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplyRoute {
    /// The host's address on the bridge.
    pub gateway: IpAddr,
    /// The backend's published ports: the IP protocol number, and the first and the last port.
    pub ports: BTreeSet<(u8, u16, u16)>,
}

/// The members of one network, on all hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkMembers {
    /// Whether it takes connections only from its own containers.
    pub is_private: bool,
    /// Their addresses on this network.
    pub addresses: BTreeSet<IpAddr>,
}

/// The message by which the router knows that the Docker plugin is running.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerHeartbeat {
    /// Whether Docker has a network that needs the plugin; `None` until the plugin has found out.
    pub has_networks: Option<bool>,
    /// Why the plugin cannot use Docker's API.
    pub error: Option<String>,
    /// The Weft networks of this host, by their short IDs; `None` until Docker has listed them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saved_networks: Option<BTreeMap<String, DockerNetwork>>,
    /// The ids of the attachments whose containers the plugin could not give a stub resolver.
    pub without_dns: BTreeSet<String>,
    /// Why the plugin cannot set up the interfaces, the routes or the NAT in a container, by the id
    /// of the attachment.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sandbox_failures: BTreeMap<String, String>,
    /// The names that Docker has accepted and DNS cannot serve, by the id of the attachment.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unusable_names: BTreeMap<String, BTreeSet<String>>,
    /// The options that Docker has accepted and that do not work, by the id of the attachment. A
    /// container without an attachment is listed by Docker's name for it, which starts with a
    /// slash.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ignored_options: BTreeMap<String, Vec<IgnoredOption>>,
    /// The ids of the attachments whose containers have a static address.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub with_static_address: BTreeSet<String>,
    /// The ports that Docker publishes, as `ADDRESS:HOST_PORT:CONTAINER_PORT/PROTOCOL`, by the id
    /// of the attachment.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ports: BTreeMap<String, Vec<String>>,
    /// The paths at which a container's network namespace may be found, by the id of the
    /// attachment.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub namespaces: BTreeMap<String, Vec<PathBuf>>,
    /// The subnets from which the Weft networks of this host allocate addresses, such as
    /// `10.32.0.0/12`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub pools: BTreeSet<String>,
    /// The names of the Weft networks of this host.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub networks: BTreeSet<String>,
    /// The subnet of each Weft network, by its name. For a network without `--subnet`, Docker shows
    /// no real subnet, so this is its gateway address.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub subnets: BTreeMap<String, Ipv4Net>,
    /// The containers as Docker sees them. The router compares them with its attachments, to report
    /// those that have lost their Weft network.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub containers: Vec<DockerContainer>,
}

/// A container that belongs on a Weft network, or on a network that no longer exists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerContainer {
    /// Docker's ID.
    pub id: String,
    /// Docker's name for it, without the slash.
    pub name: String,
    /// The name of that network.
    pub network: String,
    /// Whether it runs. A stopped container is listed only if its network is gone.
    pub is_running: bool,
    /// The `netns` of the attachment for its endpoint; `None` if Docker has no endpoint for it.
    pub netns: Option<String>,
}

/// An option of a Docker container that does not work on a Weft network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IgnoredOption {
    /// The option as `docker run` spells it, such as `--link db:sql`.
    pub option: String,
    /// Why it does not work.
    pub reason: String,
    /// What to change.
    pub remedy: String,
}

impl DockerHeartbeat {
    /// How often the plugin sends it.
    pub const INTERVAL: Duration = Duration::from_secs(1);
}

/// A container that has stopped, and gets its address again at its next start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoppedContainer {
    /// The runtime's ID of the container, in the short form of 12 digits.
    pub id: String,
    /// The address that it had.
    pub address: Ipv4Addr,
    /// The scope of its DNS names, such as a Compose project; not a network namespace.
    pub namespace: Option<String>,
    /// The name of its network.
    pub network: Option<String>,
}
