//! The entries that an allocator publishes in its router's gossip record. They are the whole IPAM
//! protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Instant;

use ipnet::Ipv4Net;
use weft_gossip::{ClusterId, Mesh, PeerName, RecordEntries, RecordEntry};
use weft_schema::Kind;

pub use super::consensus::{Ballot, Decree, Vote};
use super::{address::Span, arbiter::Lease, ring::Segment};

/// A summary of an allocator's state.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AllocatorSummary {
    /// The configured range. Routers with different ranges ignore each other.
    pub range: Ipv4Net,
    /// The cluster whose ring the allocator has; `None` while it has no ring.
    pub cluster: Option<ClusterId>,
    /// The number of free addresses, which peers use to choose an owner to query. It is approximate
    /// unless it is zero.
    pub free: u64,
    /// The allocator's vote in the ring bootstrap; `None` if it has a ring, or only joins one.
    pub vote: Option<Vote>,
    /// The configured targets that the router has not reached yet. They block a ring bootstrap by
    /// consensus.
    pub awaited: Vec<String>,
}

/// The addresses that a query asks for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Goal {
    /// Any addresses in a subnet.
    Within(Ipv4Net),
    /// One specific address.
    Exactly(u32),
}

impl Goal {
    /// The addresses that can satisfy the goal.
    pub fn span(self) -> Span {
        match self {
            Self::Within(subnet) => subnet.into(),
            Self::Exactly(address) => Span::single(address),
        }
    }
}

/// A request for addresses from other owners. An owner grants it by publishing a segment owned by
/// the requester.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Query {
    /// The requested addresses.
    pub goal: Goal,
    /// The routers that are asked to answer this query.
    pub asked: BTreeSet<PeerName>,
}

/// Identifies a query by its requester and a random number.
pub type QueryId = (PeerName, u64);

/// An owner's answer that it has no more addresses to grant for a query. It also follows the grant
/// of a block.
pub struct Denial;

impl RecordEntry for AllocatorSummary {
    const KIND: u16 = Kind::AllocatorSummary as u16;
    type Id = ();
}

impl RecordEntry for Segment {
    const KIND: u16 = Kind::Segment as u16;
    /// The first address of the segment.
    type Id = u32;
}

impl RecordEntry for Query {
    const KIND: u16 = Kind::Query as u16;
    type Id = u64;
}

impl RecordEntry for Denial {
    const KIND: u16 = Kind::Denial as u16;
    type Id = QueryId;
}

// Leases are not among the `AllocatorEntries`: a router lists them without an allocator too, and
// before they are saved.
impl RecordEntry for Lease {
    const KIND: u16 = Kind::Lease as u16;
    type Id = Ipv4Addr;
}

/// All record entries of one allocator.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AllocatorEntries {
    /// The summary of the allocator's state.
    pub summary: AllocatorSummary,
    /// The ring segments that the allocator publishes, in address order.
    pub segments: Vec<Segment>,
    /// The allocator's open queries for addresses, by query number.
    pub queries: BTreeMap<u64, Query>,
    /// The queries of other routers that the allocator has denied.
    pub denials: BTreeSet<QueryId>,
}

impl AllocatorEntries {
    /// Reads the entries from a router's record; `None` if the router has no allocator, or one
    /// whose summary is unreadable, which is ignored like one with another range. Skips invalid
    /// segments.
    pub fn read(entries: &RecordEntries) -> Option<Self> {
        let summary: AllocatorSummary = entries.get(&()).readable()?;
        let segments = entries.readable::<Segment>().map(|(_, segment)| segment);
        let mut segments: Vec<_> = segments
            .filter(|segment| segment.is_valid(summary.range.into()))
            .collect();
        segments.sort_by_key(|segment| segment.span);
        let denials = entries
            .readable::<Denial>()
            .map(|(query, _)| query)
            .collect();
        Some(Self {
            summary,
            segments,
            queries: entries.readable().collect(),
            denials,
        })
    }

    /// Whether the difference from `other` is too small to gossip: only the number of free
    /// addresses differs, by at most a factor of two. A change to or from zero is therefore always
    /// gossiped.
    pub fn is_similar_to(&self, other: &Self) -> bool {
        let one = self.summary.free;
        let two = other.summary.free;
        let mut same_free = self.clone();
        same_free.summary.free = two;
        one.max(two) <= one.min(two).saturating_mul(2) && same_free == *other
    }

    /// Publishes these entries in this router's record, replacing the previous ones.
    pub fn write(self, mesh: &mut Mesh, now: Instant) {
        mesh.set(&(), Some(&self.summary), now);
        let segments = self.segments.into_iter();
        mesh.set_all(segments.map(|segment| (segment.span.first(), segment)), now);
        mesh.set_all(self.queries, now);
        mesh.set_all(self.denials.into_iter().map(|query| (query, Denial)), now);
    }
}
