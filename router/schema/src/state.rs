//! The messages of the state file, which a router keeps across restarts, upgrades and rollbacks.
//!
//! An older router skips a field that it does not know, and drops it at its next write. If that
//! would do harm, the format version in the file's header must be raised, so that the older router
//! refuses to start.
//!
//! `router/src/store/schema.rs` converts the messages, and leads to the types that document their
//! fields.

use std::collections::BTreeMap;

use prost::Message;

use crate::ipam::{Lease, Segment, Vote};
use crate::record::{AppliedPolicy, Pod};

#[derive(Clone, PartialEq, Eq, Message)]
pub struct State {
    #[prost(message, optional, tag = "1")]
    pub launch: Option<Launch>,
    #[prost(message, optional, tag = "2")]
    pub ipam: Option<Snapshot>,
    #[prost(message, repeated, tag = "3")]
    pub attachments: Vec<Attachment>,
    #[prost(message, optional, tag = "4")]
    pub host: Option<HostState>,
    /// A batch of signed entries, in the frozen encoding of gossip.
    #[prost(bytes, tag = "5")]
    pub cluster_entries: Vec<u8>,
    #[prost(message, optional, tag = "6")]
    pub policies: Option<SavedPolicies>,
    #[prost(message, optional, tag = "7")]
    pub vips: Option<Vips>,
    /// A `SavedMembership` message of `weft_gossip`.
    #[prost(bytes, tag = "8")]
    pub membership: Vec<u8>,
    #[prost(message, repeated, tag = "44")]
    pub known_subnets: Vec<KnownSubnet>,
    /// The subnets of this host for which it has had a route.
    #[prost(bytes, repeated, tag = "45")]
    pub linked_subnets: Vec<Vec<u8>>,
    /// The known subnets that the network of this site serves by itself.
    #[prost(bytes, repeated, tag = "46")]
    pub served_subnets: Vec<Vec<u8>>,
    /// The addresses and ports of the Kubernetes API server.
    #[prost(bytes, repeated, tag = "47")]
    pub api_servers: Vec<Vec<u8>>,
    /// The known subnets that lie within a network of this host.
    #[prost(bytes, repeated, tag = "48")]
    pub on_link_subnets: Vec<Vec<u8>>,
    /// The used parts of the range.
    #[prost(bytes, repeated, tag = "59")]
    pub used_prefixes: Vec<Vec<u8>>,
}

/// A routed subnet, and its last announcer.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KnownSubnet {
    #[prost(bytes, tag = "1")]
    pub subnet: Vec<u8>,
    #[prost(fixed64, tag = "2")]
    pub peer: u64,
    #[prost(uint64, tag = "3")]
    pub incarnation: u64,
    #[prost(string, tag = "4")]
    pub nickname: String,
    #[prost(string, tag = "5")]
    pub site: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Launch {
    #[prost(bytes, optional, tag = "1")]
    pub cluster_id: Option<Vec<u8>>,
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    #[prost(string, repeated, tag = "4")]
    pub targets: Vec<String>,
    #[prost(string, repeated, tag = "5")]
    pub vacant_targets: Vec<String>,
    // 30 is reserved.
    #[prost(string, repeated, tag = "31")]
    pub hints: Vec<String>,
    /// The addresses at which peers have answered.
    #[prost(message, repeated, tag = "32")]
    pub known_addresses: Vec<KnownAddress>,
}

/// A target at which a peer has answered.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KnownAddress {
    #[prost(fixed64, tag = "1")]
    pub peer: u64,
    #[prost(string, tag = "2")]
    pub target: String,
}

/// The state of the IPAM allocator, converted in `router/ipam/src/schema.rs`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Snapshot {
    #[prost(fixed64, tag = "1")]
    pub me: u64,
    #[prost(bytes, tag = "2")]
    pub range: Vec<u8>,
    #[prost(bytes, optional, tag = "3")]
    pub cluster: Option<Vec<u8>>,
    #[prost(bool, tag = "4")]
    pub range_changed: bool,
    #[prost(message, repeated, tag = "5")]
    pub ring: Vec<Segment>,
    #[prost(message, repeated, tag = "6")]
    pub declaration: Vec<Segment>,
    #[prost(message, repeated, tag = "7")]
    pub leases: Vec<Allocation>,
    #[prost(bytes, repeated, tag = "8")]
    pub abandoned: Vec<Vec<u8>>,
    #[prost(message, optional, tag = "9")]
    pub vote: Option<Vote>,
    #[prost(fixed64, repeated, tag = "10")]
    pub voters: Vec<u64>,
}

/// An address in use, and the ID that it was allocated for.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Allocation {
    #[prost(bytes, tag = "1")]
    pub address: Vec<u8>,
    #[prost(string, tag = "2")]
    pub id: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Attachment {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(string, tag = "2")]
    pub ifname: String,
    #[prost(string, tag = "3")]
    pub netns: String,
    #[prost(bytes, tag = "4")]
    pub mac: Vec<u8>,
    #[prost(bytes, repeated, tag = "5")]
    pub addresses: Vec<Vec<u8>>,
    #[prost(uint64, tag = "6")]
    pub since: u64,
    #[prost(string, repeated, tag = "7")]
    pub names: Vec<String>,
    #[prost(btree_map = "string, string", tag = "8")]
    pub labels: BTreeMap<String, String>,
    #[prost(uint64, optional, tag = "9")]
    pub named_at: Option<u64>,
    #[prost(bool, tag = "10")]
    pub default_route: bool,
    #[prost(bool, tag = "11")]
    pub has_gateway: bool,
    #[prost(bool, tag = "12")]
    pub has_lost_gateway: bool,
    #[prost(bool, tag = "13")]
    pub spoof_check: bool,
    #[prost(bool, tag = "14")]
    pub is_connected: bool,
    #[prost(bytes, repeated, tag = "15")]
    pub conflicts: Vec<Vec<u8>>,
    #[prost(message, optional, tag = "16")]
    pub pod: Option<Pod>,
    #[prost(message, optional, tag = "24")]
    pub registration: Option<crate::record::Registration>,
    #[prost(string, repeated, tag = "25")]
    pub image_labels: Vec<String>,
    #[prost(message, optional, tag = "30")]
    pub listing: Option<crate::discovery::Listing>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct HostState {
    #[prost(bytes, repeated, tag = "1")]
    pub exposed: Vec<Vec<u8>>,
    /// Whether containers may reach external networks.
    #[prost(bool, tag = "2")]
    pub outward: bool,
    #[prost(btree_map = "string, string", tag = "3")]
    pub leases: BTreeMap<String, String>,
    #[prost(message, repeated, tag = "4")]
    pub listed: Vec<ListedLease>,
    #[prost(bytes, repeated, tag = "5")]
    pub to_replace: Vec<Vec<u8>>,
    #[prost(bool, tag = "6")]
    pub has_docker_networks: bool,
    #[prost(string, optional, tag = "7")]
    pub boot: Option<String>,
    #[prost(bytes, optional, tag = "8")]
    pub former_bridge_mac: Option<Vec<u8>>,
    #[prost(uint32, optional, tag = "30")]
    pub mtu: Option<u32>,
    #[prost(message, repeated, tag = "52")]
    pub stopped: Vec<StoppedContainer>,
    // 53 is reserved.
    #[prost(bool, tag = "54")]
    pub is_hidden: bool,
    #[prost(bytes, repeated, tag = "55")]
    pub outdated: Vec<Vec<u8>>,
    #[prost(btree_map = "string, message", tag = "60")]
    pub docker_networks: BTreeMap<String, DockerNetwork>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct DockerNetwork {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(bool, tag = "2")]
    pub is_private: bool,
    #[prost(string, optional, tag = "3")]
    pub pool: Option<String>,
    #[prost(bool, tag = "4")]
    pub is_internal: bool,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct StoppedContainer {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(fixed32, tag = "2")]
    pub address: u32,
    #[prost(string, optional, tag = "3")]
    pub namespace: Option<String>,
    #[prost(string, optional, tag = "4")]
    pub network: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct ListedLease {
    #[prost(bytes, tag = "1")]
    pub address: Vec<u8>,
    #[prost(message, optional, tag = "2")]
    pub lease: Option<Lease>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct SavedPolicies {
    /// The JSON that `weft-kube` sends. A router that cannot read it starts, and waits for
    /// `weft-kube`.
    #[prost(bytes, optional, tag = "1")]
    pub kubernetes: Option<Vec<u8>>,
    #[prost(btree_map = "string, message", tag = "2")]
    pub fallbacks: BTreeMap<String, AppliedPolicy>,
    #[prost(bool, tag = "3")]
    pub had_policy: bool,
    #[prost(string, optional, tag = "4")]
    pub isolation: Option<String>,
    /// Not part of `kubernetes`, so that a router that does not know the field can still read the
    /// policies.
    #[prost(message, repeated, tag = "40")]
    pub nodes: Vec<KubernetesNode>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct KubernetesNode {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub peer: String,
    #[prost(string, repeated, tag = "3")]
    pub pods: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Vips {
    #[prost(message, repeated, tag = "1")]
    pub services: Vec<ServiceAddress>,
    #[prost(message, repeated, tag = "2")]
    pub egress: Vec<PodEgress>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct ServiceAddress {
    #[prost(bytes, tag = "1")]
    pub address: Vec<u8>,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(message, repeated, tag = "3")]
    pub ports: Vec<ServicePort>,
    #[prost(bool, tag = "4")]
    pub is_local: bool,
    #[prost(bool, tag = "5")]
    pub has_pods: bool,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct ServicePort {
    #[prost(uint32, tag = "1")]
    pub port: u32,
    /// A name, so that an unknown protocol invalidates only this port, and not the whole state.
    #[prost(string, tag = "2")]
    pub protocol: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct PodEgress {
    #[prost(bytes, tag = "1")]
    pub address: Vec<u8>,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(string, repeated, tag = "3")]
    pub pods: Vec<String>,
}

/// The file `names`: the DNS names of the containers that are gone.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FormerNames {
    #[prost(message, repeated, tag = "1")]
    pub names: Vec<FormerName>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct FormerName {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, optional, tag = "2")]
    pub namespace: Option<String>,
    #[prost(string, optional, tag = "3")]
    pub network: Option<String>,
    #[prost(bool, tag = "4")]
    pub is_private: bool,
    #[prost(bool, tag = "5")]
    pub is_alias: bool,
    #[prost(uint32, tag = "6")]
    pub hours: u32,
}
