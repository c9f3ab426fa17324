//! The output of `weft status -o json`. Scripts depend on the names, types and nullability of its
//! fields.

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, Ipv4Addr},
};

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};
use weft_policy::ContainerLabels;

use crate::{DropReason, Egress, PodName, PolicyStatus, Problem, Published, Route};

/// The status of a router and what it knows about the cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// The router's version.
    pub version: String,
    /// Whether the router can attach containers, as `/readyz` reports it.
    pub ready: bool,
    /// This router.
    pub peer: ThisPeer,
    /// Whether a cluster secret is set.
    pub encryption: bool,
    /// Whether the router still accepts the secret that a rotation replaces.
    #[serde(default)]
    pub rotating: bool,
    /// The addresses that the router is configured to dial, as `HOST:PORT`.
    pub targets: Vec<String>,
    /// One entry for each session and for each address that is being dialled.
    pub connections: Vec<Connection>,
    /// Every other known peer.
    pub peers: Vec<Peer>,
    /// The IPAM state.
    pub ipam: Ipam,
    /// The network namespaces that are attached on this host.
    pub attachments: Vec<Attachment>,
    /// The addresses on the bridge at which the host accepts connections.
    #[serde(default)]
    pub exposed: Vec<IpNet>,
    /// The number of frames dropped since the start, by reason.
    #[serde(default)]
    pub drops: BTreeMap<DropReason, u64>,
    /// The name of the bridge that connects the containers of this host.
    #[serde(default)]
    pub bridge: String,
    /// The MTU of the containers, in bytes; `None` from a version of Weft that does not report it.
    #[serde(default)]
    pub mtu: Option<u32>,
    /// What is wrong, causes first. `weft doctor` adds the results of its active checks.
    #[serde(default)]
    pub problems: Vec<Problem>,
    /// The nicknames of the hosts, this one included, whose routers are starting and do not know
    /// their problems yet.
    #[serde(default)]
    pub starting: Vec<String>,
    /// The address of the DNS server for local containers; `None` if the router does not serve DNS.
    #[serde(default)]
    pub dns: Option<Ipv4Addr>,
    /// The degraded links from this site to other sites. Routing avoids them where possible.
    #[serde(default)]
    pub bad_links: Vec<BadLink>,
    /// The services published on VIPs.
    #[serde(default)]
    pub published: Vec<Published>,
    /// The egress VIPs.
    #[serde(default)]
    pub egress: Vec<Egress>,
    /// The routed subnets that this host has a route to.
    #[serde(default)]
    pub routes: Vec<Route>,
    /// Whether containers have no external access through this host, even if it has an address on
    /// the bridge.
    #[serde(default)]
    pub confined: bool,
    /// How far the network policies are in force.
    #[serde(default)]
    pub policies: PolicyStatus,
    /// The ID of the cluster, as 32 hex digits; `None` until this router has founded or joined one.
    #[serde(default)]
    pub cluster_id: Option<String>,
    /// The part of `drops` that concerns the containers now attached to this host.
    #[serde(default)]
    pub container_drops: Vec<ContainerDrops>,
    /// The flow cache; absent from a version of Weft that has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flow_cache: Option<FlowCache>,
}

/// The state of the flow cache, and what it has counted since the router started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowCache {
    /// Whether it is on.
    pub enabled: bool,
    /// Why it is off; `None` if it is on.
    pub reason: Option<String>,
    /// The flows that it holds. Each is one direction of a connection.
    pub entries: u64,
    /// The packets that it has forwarded.
    pub hits: u64,
    /// The TCP and UDP packets of busy containers that it has left to the bridge.
    pub misses: u64,
    /// The frames that it has sent by fastpath, which the VXLAN device has not counted.
    pub sent_frames: u64,
    /// The bytes of those frames.
    pub sent_bytes: u64,
    /// The frames that it has received in that way.
    pub received_frames: u64,
    /// The bytes of those frames.
    pub received_bytes: u64,
}

/// The frames from or to one container that were dropped for one reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerDrops {
    /// The container's [name](Attachment::display_name), or the MAC address of a machine behind a
    /// container.
    pub container: String,
    /// The reason, which is also a key of [`Status::drops`].
    pub reason: DropReason,
    /// The number of frames.
    pub frames: u64,
}

/// An inter-site link that loses packets, or is much slower than another link between the same two
/// sites.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BadLink {
    /// The nickname of the gateway in this site.
    pub from: String,
    /// Its peer name.
    #[serde(default)]
    pub from_peer: String,
    /// The nickname of the gateway in the other site.
    pub to: String,
    /// Its peer name.
    #[serde(default)]
    pub to_peer: String,
    /// The other site.
    pub site: String,
    /// The RTT in microseconds.
    pub rtt_us: u64,
    /// The round-trip loss rate, from 0 to 1. Rates below 0.1 are reported as 0.
    pub loss: f64,
}

/// The router that sent this document.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThisPeer {
    /// The router's peer name: 16 hex digits.
    pub name: String,
    /// The router's human-readable name.
    pub nickname: String,
    /// Admin if the router has the cluster secret, otherwise member.
    pub role: crate::Role,
    /// The number of times the router has been started.
    pub incarnation: u64,
    /// The name of the router's site (data centre).
    pub site: String,
    /// Whether the router is a gateway, which maintains links to other sites.
    #[serde(default)]
    pub gateway: bool,
    /// The host's addresses on its bridge.
    #[serde(default)]
    pub bridge_addresses: Vec<IpAddr>,
    /// The addresses from which this host forwards the clients of a VIP to backends on other hosts.
    /// It has them only while it may own a VIP. JSON omits `[]`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snat_addresses: Vec<IpAddr>,
    /// The addresses at which other hosts may reach the host, also beyond a NAT. JSON omits `[]`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub underlay_addresses: Vec<IpAddr>,
}

/// A session with a peer, or the attempt to establish one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    /// The address of the peer, `HOST:PORT`.
    pub address: String,
    /// The `IP:PORT` that the session uses now, also if `address` has a host name; `None` without a
    /// session.
    pub remote: Option<String>,
    /// The protocol of the session.
    pub transport: Transport,
    /// Which side dialled.
    pub direction: Direction,
    /// The state of the session.
    pub state: ConnectionState,
    /// The name of the peer, once known.
    pub peer: Option<String>,
    /// The nickname of the peer, once known.
    pub nickname: Option<String>,
    /// The datapath to the peer; `None` while none works.
    pub datapath: Option<Datapath>,
    /// Why this datapath was chosen over a faster one.
    pub reason: Option<String>,
    /// Whether frames travel encrypted.
    pub encrypted: bool,
    /// The largest frame that the datapath can send without fragmentation, in bytes, once known.
    pub mtu: Option<u32>,
    /// The RTT over the datapath in microseconds, once known.
    pub rtt_us: Option<u64>,
    /// Why the last connection attempt or datapath failed.
    pub error: Option<String>,
    /// The kind of `error`.
    #[serde(default)]
    pub error_code: Option<DialError>,
    /// The time until the next attempt, in milliseconds.
    pub retry_in_ms: Option<u64>,
}

/// Why a connection attempt has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DialError {
    /// The host name has no address.
    Unresolved,
    /// No router answers at the address.
    NoAnswer,
    /// The path MTU is too small for QUIC.
    PathTooSmall,
    /// The address leads to this router.
    Ourselves,
    /// The routers have no protocol version in common.
    OtherVersion,
    /// The routers have no cluster secret in common.
    OtherSecret,
    /// The routers belong to different clusters.
    OtherCluster,
    /// The routers are in different sites, and one of them is not a gateway.
    NoGateway,
    /// Two machines have the same identity.
    Cloned,
    /// One of the routers is no member.
    NotAuthorized,
    /// One of the routers is locked out.
    Revoked,
    /// The token of one of the routers is expired, used or revoked, or a clock is wrong.
    InvalidToken,
    /// A code of a later version.
    #[serde(other)]
    Unknown,
}

impl DialError {
    /// Whether the attempt was rejected, so that waiting does not help.
    pub fn is_refusal(self) -> bool {
        !matches!(
            self,
            Self::Unresolved | Self::NoAnswer | Self::PathTooSmall | Self::Unknown
        )
    }
}

/// Another peer of the cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Peer {
    /// The peer's name.
    pub name: String,
    /// The peer's human-readable name.
    pub nickname: String,
    /// The name of the peer's site (data centre).
    pub site: String,
    /// Admin if the peer has the cluster secret, otherwise member.
    pub role: crate::Role,
    /// The version of Weft that the peer runs.
    pub version: Option<String>,
    /// The problems that the peer reports about its own host, errors first; empty while it is
    /// unreachable.
    #[serde(default)]
    pub problems: Vec<PeerProblem>,
    /// Whether this router currently has a path to the peer.
    pub reachable: bool,
    /// The number of hops on the path to the peer; 1 for a direct path.
    pub hops: Option<u32>,
    /// The name of the first relay on the path, if there is one.
    pub via: Option<String>,
    /// The names of the peers with which this peer has sessions. If more than 64 peers are
    /// reachable, it names at most this router, and `missing_links` describes the rest. Full lists
    /// would grow with the square of the cluster's size.
    pub links: Vec<String>,
    /// The names of the peers with which this peer should have a session, but reports none. JSON
    /// omits an empty list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_links: Vec<String>,
    /// The names of the peers that this peer can reach only through a relay.
    #[serde(default)]
    pub relayed: Vec<String>,
    /// Whether the peer is a gateway, which maintains links to other sites.
    #[serde(default)]
    pub gateway: bool,
    /// The names of the relays on the path to the peer, in order; empty if the path is direct.
    #[serde(default)]
    pub path: Vec<String>,
    /// The datapath to the peer; `None` while none works.
    #[serde(default)]
    pub datapath: Option<Datapath>,
    /// Why this datapath was chosen over a faster one.
    #[serde(default)]
    pub reason: Option<String>,
    /// The path MTU: the largest IP packet known to get through, in bytes.
    #[serde(default)]
    pub mtu: Option<u32>,
    /// The RTT over the datapath in microseconds, once known.
    #[serde(default)]
    pub rtt_us: Option<u64>,
    /// The recent heartbeat loss rate, from 0 to 1; `None` on kernel datapaths.
    #[serde(default)]
    pub loss: Option<f64>,
    /// The cipher for frames to the peer, `aes-256-gcm` or `chacha20-poly1305`; `None` unless the
    /// datapath is sleeve.
    #[serde(default)]
    pub cipher: Option<String>,
    /// The number of bytes that sleeve has sent to the peer; `None` without a session.
    #[serde(default)]
    pub sent_bytes: Option<u64>,
    /// The number of bytes that sleeve has received from the peer; `None` without a session.
    #[serde(default)]
    pub received_bytes: Option<u64>,
    /// Milliseconds since the last contact; `None` if there has been none since this router
    /// started.
    #[serde(default)]
    pub last_contact_ms: Option<u64>,
    /// The underlay address that frames are sent to; `None` unless the path is direct.
    #[serde(default)]
    pub address: Option<IpAddr>,
    /// Why frames are relayed, if the two routers should have a direct path.
    #[serde(default)]
    pub relay_reason: Option<String>,
    /// The host's addresses on its bridge.
    #[serde(default)]
    pub bridge_addresses: Vec<IpAddr>,
    /// Whether the host accepts new connections at these addresses.
    #[serde(default)]
    pub exposed: bool,
    /// The addresses at which other hosts may reach the host, also beyond a NAT. JSON omits `[]`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub underlay_addresses: Vec<IpAddr>,
}

/// A problem of another host. The status of that host has the message and the remedy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerProblem {
    /// The name of a [`Code`](crate::Code), which may be one of a later version.
    pub code: String,
    /// How serious it is.
    pub severity: crate::Severity,
}

/// The state of IP address management (IPAM).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ipam {
    /// Whether addresses can be allocated.
    pub state: IpamState,
    /// What IPAM is waiting for. In the `Split` state, instructions for resolving the split.
    pub reason: Option<String>,
    /// The range of all container addresses; `None` if IPAM is off.
    pub range: Option<Ipv4Net>,
    /// The number of addresses that this peer owns.
    pub owned: u64,
    /// The number of owned addresses that are allocated.
    pub used: u64,
    /// All peers known to own part of the address range.
    pub owners: Vec<Owner>,
    /// The number of free addresses in the whole range, as reported by the reachable peers.
    #[serde(default)]
    pub free: u64,
    /// The number of addresses that no known peer owns, so that they cannot be allocated.
    #[serde(default)]
    pub unowned: u64,
    /// The number of addresses in the whole range that are reserved as static IPs of pods.
    #[serde(default)]
    pub reserved: usize,
    /// The duplicate addresses that this host has won or lost: the current ones, then the latest
    /// that have ended.
    #[serde(default)]
    pub duplicates: Vec<Duplicate>,
}

/// An address that two hosts have put to use. Each use is a *lease*, and the older one wins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Duplicate {
    /// The address.
    pub address: Ipv4Addr,
    /// The nickname of the peer that keeps the address.
    pub winner: String,
    /// Its peer name.
    #[serde(default)]
    pub winner_peer: String,
    /// The nickname of the peer that has lost it.
    pub loser: String,
    /// Its peer name.
    #[serde(default)]
    pub loser_peer: String,
    /// What has become of the losing lease.
    pub settlement: Settlement,
    /// Whether the duplicate is over.
    pub ended: bool,
}

/// A peer that owns addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The owner's peer name.
    pub peer: String,
    /// The owner's nickname; empty if unknown.
    pub nickname: String,
    /// The number of addresses that the peer owns.
    pub addresses: u64,
    /// Whether this router currently has a path to the owner.
    pub reachable: bool,
}

/// A network namespace that is attached on this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// The id of the attachment.
    pub id: String,
    /// The path of the namespace.
    pub netns: String,
    /// The name of the interface inside the namespace.
    pub interface: String,
    /// The MAC address of the interface inside the namespace.
    pub mac: String,
    /// The attachment's IP addresses with their prefix lengths.
    pub addresses: Vec<IpNet>,
    /// Whether the attachment may use its addresses, or has an address conflict.
    pub state: AttachmentState,
    /// The pod's Kubernetes name, if the attachment belongs to a pod.
    #[serde(default)]
    pub pod: Option<PodName>,
    /// Whether anti-spoofing restricts the container to its own source addresses.
    #[serde(default)]
    pub spoof_check: bool,
    /// Whether the namespace gets a default route once the host has an address on the bridge. False
    /// for pods, whose routes come from the CNI config.
    #[serde(default)]
    pub default_route: bool,
    /// The container's DNS names, [the best first](crate::best_name_first).
    #[serde(default)]
    pub names: Vec<String>,
    /// The labels that policies select on.
    #[serde(default)]
    pub labels: ContainerLabels,
    /// Whether the container gets new clients. JSON omits `ready`.
    #[serde(default, skip_serializing_if = "Health::is_ready")]
    pub health: Health,
    /// The Docker network of the container, once it is [registered](crate::Registration).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Whether `network` is private.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_private: bool,
    /// All Docker networks of the container, if it has several.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<String>,
}

/// Defines an enum whose variants have the same name in JSON and in text output, and which reads
/// any other name as `Unknown`.
macro_rules! string_enum {
    (
        $(#[$doc:meta])*
        $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $word:literal),+ $(,)? }
    ) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum $name {
            $($(#[$variant_doc])* #[serde(rename = $word)] $variant,)+
            /// A value of a later version.
            #[serde(rename = "unknown", other)]
            Unknown,
        }

        impl $name {
            /// The name of the variant in JSON.
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $word,)+ Self::Unknown => "unknown" }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }
    };
}

string_enum! {
    /// What a container's runtime says about it. Only a ready container is a backend of VIPs, and
    /// answers for a name that it shares.
    #[derive(Default)]
    Health {
        /// It is healthy, or has no health check.
        #[default]
        Ready = "ready",
        /// Its health check has not passed yet.
        Starting = "starting",
        /// Its health check fails.
        Unhealthy = "unhealthy",
        /// Its processes are frozen.
        Paused = "paused",
        /// It has been sent its stop signal.
        Stopping = "stopping",
    }
}

impl Health {
    /// Whether the container should get new clients.
    pub fn is_ready(&self) -> bool {
        *self == Self::Ready
    }
}

string_enum! {
    /// The protocol of a session.
    Transport {
        /// TCP, inside a site.
        Tcp = "tcp",
        /// QUIC, between sites.
        Quic = "quic",
    }
}

string_enum! {
    /// Which side dialled.
    Direction {
        /// The peer dialled this router.
        Inbound = "inbound",
        /// This router dialled the peer.
        Outbound = "outbound",
    }
}

string_enum! {
    /// The state of a connection.
    ConnectionState {
        /// The connection is being dialled, or its handshake has not finished.
        Connecting = "connecting",
        /// The session is established.
        Established = "established",
        /// The connection failed, and the router will dial again.
        Retrying = "retrying",
        /// The address leads to this router itself.
        Failed = "failed",
    }
}

string_enum! {
    /// The datapath that carries frames to a peer.
    Datapath {
        /// Native routing over the underlay for IPv4 packets; VXLAN for everything else.
        Native = "native",
        /// VXLAN in the kernel.
        Fastpath = "fastpath",
        /// Datagrams that the router encrypts. Between sites they may travel inside a QUIC
        /// connection.
        Sleeve = "sleeve",
    }
}

impl Datapath {
    /// Whether the kernel forwards the frames. They are then unencrypted, and keep flowing while
    /// the router is down.
    #[must_use]
    pub fn is_kernel(self) -> bool {
        matches!(self, Self::Native | Self::Fastpath)
    }
}

string_enum! {
    /// Whether addresses can be allocated.
    IpamState {
        /// IPAM is off.
        Off = "off",
        /// Addresses cannot be allocated yet.
        Waiting = "waiting",
        /// Addresses can be allocated.
        Ready = "ready",
        /// This peer is connected to a peer of a different cluster.
        Split = "split",
    }
}

string_enum! {
    /// Whether an attachment may use its addresses.
    AttachmentState {
        /// The attachment may use its addresses.
        Ok = "ok",
        /// A container on another peer uses one of the attachment's addresses, so the attachment's
        /// bridge port is down.
        Conflict = "conflict",
    }
}

string_enum! {
    /// What has become of the lease that lost a duplicate address.
    Settlement {
        /// Its container is disconnected.
        Disconnected = "disconnected",
        /// It was a bridge address, which the host has given up for a new one.
        Replaced = "replaced",
        /// Weft has only allocated the address, and has no interface for it that it could
        /// disconnect.
        Unmanaged = "unmanaged",
        /// Its router is unreachable. The duplicate is decided again when that router answers.
        Unreachable = "unreachable",
    }
}

impl Settlement {
    /// All values that a router reports.
    pub const ALL: [Self; 4] = [
        Self::Disconnected,
        Self::Replaced,
        Self::Unmanaged,
        Self::Unreachable,
    ];
}
