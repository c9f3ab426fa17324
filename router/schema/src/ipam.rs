//! The record entries of IPAM. The state file holds segments and votes too.
//!
//! The types of the same names in `weft_ipam` document the fields, and `router/ipam/src/schema.rs`
//! converts them. A `fixed64` is a peer name, and a `fixed32` an IPv4 address.

use prost::{Message, Oneof};

#[derive(Clone, PartialEq, Eq, Message)]
pub struct AllocatorSummary {
    #[prost(bytes, tag = "1")]
    pub range: Vec<u8>,
    #[prost(bytes, optional, tag = "2")]
    pub cluster: Option<Vec<u8>>,
    #[prost(uint64, tag = "3")]
    pub free: u64,
    #[prost(message, optional, tag = "4")]
    pub vote: Option<Vote>,
    #[prost(string, repeated, tag = "5")]
    pub awaited: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Vote {
    #[prost(message, optional, tag = "1")]
    pub promised: Option<Ballot>,
    #[prost(message, optional, tag = "2")]
    pub accepted: Option<Proposal>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Ballot {
    #[prost(uint64, tag = "1")]
    pub round: u64,
    #[prost(fixed64, tag = "2")]
    pub proposer: u64,
}

/// A Paxos proposal in the election that founds a cluster: its ID, and its first members.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Proposal {
    #[prost(message, optional, tag = "1")]
    pub ballot: Option<Ballot>,
    #[prost(bytes, tag = "2")]
    pub cluster: Vec<u8>,
    #[prost(fixed64, repeated, tag = "3")]
    pub members: Vec<u64>,
}

/// A span of addresses and its owner. `fence`, `grant` and `bid` form its epoch, which orders
/// competing claims.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Segment {
    #[prost(fixed32, tag = "1")]
    pub first: u32,
    #[prost(fixed32, tag = "2")]
    pub last: u32,
    #[prost(fixed64, tag = "3")]
    pub owner: u64,
    #[prost(uint32, tag = "4")]
    pub fence: u32,
    #[prost(uint32, tag = "5")]
    pub grant: u32,
    #[prost(uint32, tag = "6")]
    pub bid: u32,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Query {
    #[prost(oneof = "Goal", tags = "1, 2")]
    pub goal: Option<Goal>,
    #[prost(fixed64, repeated, tag = "3")]
    pub asked: Vec<u64>,
}

#[derive(Clone, PartialEq, Eq, Oneof)]
pub enum Goal {
    #[prost(bytes, tag = "1")]
    Within(Vec<u8>),
    #[prost(fixed32, tag = "2")]
    Exactly(u32),
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Lease {
    /// In milliseconds since the Unix epoch.
    #[prost(uint64, tag = "1")]
    pub since: u64,
    #[prost(oneof = "Lessee", tags = "2, 3, 4")]
    pub lessee: Option<Lessee>,
    /// Whether the router knows that another lease of this address has won.
    #[prost(bool, tag = "5")]
    pub has_yielded: bool,
}

#[derive(Clone, PartialEq, Eq, Oneof)]
pub enum Lessee {
    #[prost(message, tag = "2")]
    Container(()),
    #[prost(message, tag = "3")]
    Bridge(()),
    #[prost(message, tag = "4")]
    External(External),
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct External {
    #[prost(string, optional, tag = "1")]
    pub id: Option<String>,
}
