//! The values of the router's record entries and cluster entries. A kind that is not here has no
//! fields yet.
//!
//! The router's types of the same names document the fields: search `router/src` for `impl Schema
//! for`. What an entry is about, such as a MAC address or a peer, is in its ID ("Kinds of entry" in
//! `docs/protocol.md`). Durations are in milliseconds.

use std::collections::BTreeMap;

use prost::{Message, Oneof};

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Software {
    #[prost(string, tag = "1")]
    pub version: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct HostProblems {
    #[prost(string, repeated, tag = "1")]
    pub errors: Vec<String>,
    #[prost(string, repeated, tag = "2")]
    pub warnings: Vec<String>,
}

/// The datapaths on which a router accepts frames.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Offer {
    #[prost(uint32, optional, tag = "1")]
    pub sleeve: Option<u32>,
    #[prost(oneof = "Fastpath", tags = "2, 3, 4")]
    pub fastpath: Option<Fastpath>,
    #[prost(uint32, tag = "5")]
    pub vni: u32,
    #[prost(oneof = "Plaintext", tags = "6, 7")]
    pub plaintext: Option<Plaintext>,
    #[prost(bytes, optional, tag = "8")]
    pub native: Option<Vec<u8>>,
    #[prost(uint32, tag = "9")]
    pub suites: u32,
    #[prost(uint32, tag = "10")]
    pub lowest_sleeve_version: u32,
    #[prost(uint32, tag = "11")]
    pub highest_sleeve_version: u32,
}

#[derive(Clone, PartialEq, Eq, Oneof)]
pub enum Fastpath {
    #[prost(uint32, tag = "2")]
    Port(u32),
    #[prost(message, tag = "3")]
    SwitchedOff(()),
    #[prost(string, tag = "4")]
    Impossible(String),
}

#[derive(Clone, PartialEq, Eq, Oneof)]
pub enum Plaintext {
    #[prost(message, tag = "6")]
    Everywhere(()),
    #[prost(message, tag = "7")]
    Within(Subnets),
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Subnets {
    #[prost(bytes, repeated, tag = "1")]
    pub subnets: Vec<Vec<u8>>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct MulticastGroups {
    #[prost(bytes, repeated, tag = "1")]
    pub groups: Vec<Vec<u8>>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Endpoint {
    #[prost(bytes, repeated, tag = "1")]
    pub addresses: Vec<Vec<u8>>,
    #[prost(uint32, tag = "2")]
    pub moves: u32,
    #[prost(bool, tag = "3")]
    pub attached: bool,
    #[prost(bool, tag = "4")]
    pub is_pinned: bool,
    #[prost(bool, tag = "5")]
    pub is_exposed: bool,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct LinkQuality {
    /// In milliseconds.
    #[prost(uint32, tag = "1")]
    pub round_trip: u32,
    /// In percent.
    #[prost(uint32, tag = "2")]
    pub loss: u32,
    /// Whether Weft's own traffic saturates the link. The other values then date from before that.
    #[prost(bool, tag = "3")]
    pub is_full: bool,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct LinkRates {
    /// In bit/s.
    #[prost(uint64, optional, tag = "1")]
    pub uplink: Option<u64>,
    /// In bit/s.
    #[prost(uint64, optional, tag = "2")]
    pub downlink: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct VxlanSource {
    #[prost(bytes, tag = "1")]
    pub address: Vec<u8>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct RemoveAfter {
    #[prost(uint64, tag = "1")]
    pub duration: u64,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct RemovalVote {
    #[prost(bool, tag = "1")]
    pub is_proposal: bool,
    #[prost(uint64, optional, tag = "2")]
    pub incarnation: Option<u64>,
    #[prost(uint64, tag = "3")]
    pub silence: u64,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Container {
    #[prost(string, repeated, tag = "1")]
    pub names: Vec<String>,
    #[prost(string, optional, tag = "2")]
    pub id: Option<String>,
    #[prost(btree_map = "string, string", tag = "3")]
    pub labels: BTreeMap<String, String>,
    #[prost(message, optional, tag = "4")]
    pub naming: Option<Naming>,
    /// The positions of the image's labels among the sorted `labels`.
    #[prost(uint32, repeated, tag = "5")]
    pub image_labels: Vec<u32>,
}

/// Its working type is `Registered`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Registration {
    #[prost(string, repeated, tag = "1")]
    pub aliases: Vec<String>,
    #[prost(string, optional, tag = "2")]
    pub network: Option<String>,
    /// 0 is ready, 1 starting, 2 unhealthy, 3 paused and 4 stopping. No other value is ready.
    #[prost(uint32, tag = "3")]
    pub health: u32,
    #[prost(bool, tag = "4")]
    pub cannot_serve: bool,
    #[prost(bool, tag = "5")]
    pub is_private: bool,
    #[prost(string, repeated, tag = "6")]
    pub networks: Vec<String>,
    #[prost(bool, tag = "7")]
    pub also_shared: bool,
    #[prost(string, optional, tag = "8")]
    pub container: Option<String>,
    #[prost(bool, tag = "20")]
    pub is_internal: bool,
    #[prost(string, repeated, tag = "52")]
    pub network_only: Vec<String>,
}

/// What a router that has lost its state needs to recognize a container again.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Naming {
    #[prost(uint64, tag = "1")]
    pub at: u64,
    #[prost(bytes, repeated, tag = "2")]
    pub addresses: Vec<Vec<u8>>,
    #[prost(bool, tag = "3")]
    pub spoof_check: bool,
    #[prost(message, optional, tag = "4")]
    pub pod: Option<Pod>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Pod {
    #[prost(string, tag = "1")]
    pub network: String,
    #[prost(message, optional, tag = "2")]
    pub name: Option<PodName>,
    #[prost(uint32, optional, tag = "3")]
    pub mtu: Option<u32>,
    #[prost(bool, tag = "4")]
    pub hairpin: bool,
    #[prost(message, repeated, tag = "5")]
    pub ports: Vec<PublishedPort>,
    /// 0 is CNI, 1 Docker and 2 Podman. Without it, the name of the network says which.
    #[prost(uint32, optional, tag = "6")]
    pub runtime: Option<u32>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct PodName {
    #[prost(string, tag = "1")]
    pub namespace: String,
    #[prost(string, tag = "2")]
    pub name: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct PublishedPort {
    /// The protocol number of the IP header.
    #[prost(uint32, tag = "1")]
    pub protocol: u32,
    #[prost(bytes, optional, tag = "2")]
    pub host_address: Option<Vec<u8>>,
    #[prost(uint32, tag = "3")]
    pub host_port: u32,
    #[prost(uint32, tag = "4")]
    pub container_port: u32,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Reservation {
    #[prost(string, tag = "1")]
    pub cluster: String,
    #[prost(string, tag = "2")]
    pub name: String,
}

/// Whatever makes a policy stricter goes into `json`, which is parsed strictly. An older router
/// would skip a new field of this message, and enforce too little.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AppliedPolicy {
    #[prost(string, tag = "1")]
    pub json: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct PolicyState {
    #[prost(fixed64, optional, tag = "1")]
    pub known: Option<u64>,
    #[prost(fixed64, optional, tag = "2")]
    pub enforced: Option<u64>,
    #[prost(bool, tag = "3")]
    pub has_unreadable: bool,
    // Tag 4 is reserved: routers before 0.4 set it, and only 0.2 reads it.
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct HostPorts {
    #[prost(bytes, repeated, tag = "1")]
    pub addresses: Vec<Vec<u8>>,
    #[prost(message, repeated, tag = "2")]
    pub publishers: Vec<Publisher>,
    #[prost(bool, tag = "3")]
    pub is_truncated: bool,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Publisher {
    #[prost(bytes, repeated, tag = "1")]
    pub addresses: Vec<Vec<u8>>,
    #[prost(message, repeated, tag = "2")]
    pub ports: Vec<PublishedPort>,
    #[prost(bytes, optional, tag = "3")]
    pub proxy: Option<Vec<u8>>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Denied {
    #[prost(string, tag = "1")]
    pub time: String,
    #[prost(string, tag = "2")]
    pub from: String,
    #[prost(string, tag = "3")]
    pub to: String,
    #[prost(string, tag = "4")]
    pub port: String,
    #[prost(uint32, tag = "5")]
    pub from_port: u32,
    #[prost(string, tag = "6")]
    pub policy: String,
    #[prost(string, tag = "7")]
    pub direction: String,
    #[prost(string, tag = "8")]
    pub host: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Published {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(uint32, tag = "2")]
    pub port: u32,
    /// Whether the VIP's owner forwards only to its own backends.
    #[prost(bool, tag = "24")]
    pub is_local: bool,
    /// For the ports of a host, the peer to which the entry is bound.
    #[prost(fixed64, optional, tag = "25")]
    pub peer: Option<u64>,
}

/// A host that uses its own addresses in place of a VIP.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Forwarder {
    /// Why it forwards no published port.
    #[prost(string, optional, tag = "1")]
    pub obstacle: Option<String>,
    #[prost(bytes, repeated, tag = "2")]
    pub snat_addresses: Vec<Vec<u8>>,
    /// The answer to each `PortInquiry`, by its number: why the ports are not free, or nothing.
    #[prost(btree_map = "uint64, string", tag = "3")]
    pub answers: BTreeMap<u64, String>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Egress {
    #[prost(bytes, tag = "1")]
    pub address: Vec<u8>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct EgressUsers {
    #[prost(bytes, repeated, tag = "1")]
    pub addresses: Vec<Vec<u8>>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct HostEgress {
    #[prost(string, tag = "1")]
    pub nickname: String,
    /// The peer to which the entry is bound.
    #[prost(fixed64, optional, tag = "2")]
    pub peer: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct HostEgressUsers {
    #[prost(bytes, repeated, tag = "1")]
    pub addresses: Vec<Vec<u8>>,
    /// Those of them whose replies to any client return through the egress host.
    #[prost(bytes, repeated, tag = "2")]
    pub returning: Vec<Vec<u8>>,
    /// The networks of the clients for which that does not hold.
    #[prost(bytes, repeated, tag = "3")]
    pub networks: Vec<Vec<u8>>,
}

/// A host's networks, as far as other hosts need them.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct HostNetworks {
    /// The clients of its backends whose replies would end on it.
    #[prost(bytes, repeated, tag = "1")]
    pub local: Vec<Vec<u8>>,
    /// The networks on its links, if it stands in for a VIP.
    #[prost(bytes, repeated, tag = "2")]
    pub links: Vec<Vec<u8>>,
}

/// A host's part in the election of a VIP's owner.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Candidate {
    #[prost(bytes, tag = "1")]
    pub mac: Vec<u8>,
    #[prost(oneof = "CandidateState", tags = "2, 3, 4, 5, 6")]
    pub state: Option<CandidateState>,
    #[prost(bool, tag = "7")]
    pub has_container: bool,
    #[prost(bool, tag = "8")]
    pub lacks_rules: bool,
    #[prost(bytes, optional, tag = "9")]
    pub snat_address: Option<Vec<u8>>,
}

#[derive(Clone, PartialEq, Eq, Oneof)]
pub enum CandidateState {
    #[prost(string, tag = "2")]
    Ineligible(String),
    #[prost(message, tag = "3")]
    Probing(()),
    #[prost(message, tag = "4")]
    Silent(()),
    #[prost(bytes, tag = "5")]
    InUse(Vec<u8>),
    #[prost(uint32, tag = "6")]
    Owner(u32),
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct ContainerMtu {
    #[prost(uint32, tag = "1")]
    pub bytes: u32,
    #[prost(bool, tag = "2")]
    pub is_agreed: bool,
    #[prost(bool, tag = "3")]
    pub is_pinned: bool,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct RoutedSubnet {
    #[prost(bool, tag = "1")]
    pub is_cut_off: bool,
    #[prost(bool, tag = "2")]
    pub uses_default_route: bool,
}

/// The addresses of a machine, by which DNS answers the name in the entry's ID.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct MachineName {
    #[prost(bytes, repeated, tag = "1")]
    pub addresses: Vec<Vec<u8>>,
}
