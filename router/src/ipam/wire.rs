//! The messages between allocators: a byte for the kind, then header and body in the shared codec.
//!
//! | message | sent to | content |
//! |---|---|---|
//! | `Hello` | one peer | only the header; `reply` requests one in return |
//! | `State` | all, one peer | the whole ring |
//! | `Delta` | all, one peer | changed segments and removed peers |
//! | `Query` | one peer | a request for addresses |
//! | `Grant`, `Deny` | one peer | the answer to a query |
//! | `Vote`, `RequestDivision` | all, one peer | the first division of the range |
//! | `Handover`, `HandoverConfirmed` | one peer | the addresses of a peer that leaves |
//!
//! Unknown kinds are ignored, so that later versions can add some.

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use weft_gossip::{PeerName, codec};

use super::{
    address::Span,
    cluster::{Charter, Summary},
    consensus::Vote,
    ring::{Epoch, Holding, Segment},
};

/// Most memory in bytes that decoding a message may take.
const DECODING_LIMIT: usize = 16 << 20;

/// The first part of every message.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Header {
    /// The peer that wrote the message. The mesh makes sure that it is the one that sent it.
    pub author: PeerName,
    /// The incarnation of the author and the number of the message, which order its headers.
    pub stamp: (u64, u64),
    /// The range of the author. Peers with different ranges ignore each other.
    pub range: Ipv4Net,
    /// Whether the author never votes.
    pub observer: bool,
    /// The ring of the author, if it has one.
    pub ring: Option<Summary>,
    /// The number of free addresses that the author has, so that others know whom to ask.
    pub free: u64,
}

/// The addresses that a query requests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Goal {
    /// Some addresses of a subnet.
    Within(Span),
    /// One particular address.
    Exactly(u32),
}

impl Goal {
    /// The addresses that would do.
    pub fn span(self) -> Span {
        match self {
            Self::Within(span) => span,
            Self::Exactly(address) => Span::single(address),
        }
    }
}

/// Why a query was denied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Denial {
    /// The peer has no free address there.
    Empty,
    /// A container of the peer uses the address.
    InUse,
    /// The peer cannot decide yet; ask again soon.
    Later,
    /// The peer no longer owns the address.
    NotMine,
}

/// The second part of a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// Only the header matters.
    Hello {
        /// Whether the receiver should answer with a `Hello`.
        reply: bool,
    },
    /// The whole ring; empty if there is none.
    State(Vec<Segment>),
    /// Changes of the ring.
    Delta {
        /// The changed segments.
        segments: Vec<Segment>,
        /// Peers that an operator removed.
        removed: Vec<PeerName>,
    },
    /// A request for addresses that the receiver owns.
    Query {
        /// Identifies the query. A repeated query is granted only once.
        id: u64,
        /// The requested addresses.
        goal: Goal,
    },
    /// A query was granted.
    Grant {
        /// The query.
        id: u64,
        /// The segments that now belong to the receiver.
        segments: Vec<Segment>,
    },
    /// A query was denied.
    Deny {
        /// The query.
        id: u64,
        /// The reason.
        denial: Denial,
        /// The ring of the author in that place, if it differs from that of the receiver.
        segments: Vec<Segment>,
    },
    /// The vote of the author.
    Vote(Vote),
    /// The author needs addresses but cannot vote, so others should divide the range.
    RequestDivision,
    /// The author leaves the cluster.
    Handover {
        /// Identifies the handover.
        id: u64,
        /// The segments that now belong to the receiver.
        segments: Vec<Segment>,
    },
    /// The author has saved a handover.
    HandoverConfirmed {
        /// The handover.
        id: u64,
    },
}

/// Why a message could not be decoded.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// It has no bytes.
    #[error("empty message")]
    Empty,
    /// It is from a later version.
    #[error("unknown kind {0}")]
    UnknownKind(u8),
    /// The bytes do not decode.
    #[error("malformed: {0}")]
    Malformed(#[from] codec::DecodeError),
    /// The segments do not unpack.
    #[error("malformed segments")]
    Segments,
}

/// Segments in a compact form of about six bytes each.
#[derive(Serialize, Deserialize)]
struct Packed {
    owners: Vec<PeerName>,
    /// Gap to the previous segment, length minus one, index of the owner, fence, grant.
    segments: Vec<(u32, u32, u32, u32, u32)>,
}

fn pack(segments: &[Segment]) -> Packed {
    let mut owners: Vec<PeerName> = segments.iter().map(|segment| segment.holding.owner).collect();
    owners.sort_unstable();
    owners.dedup();
    let mut next = 0_u32;
    let mut packed = Vec::with_capacity(segments.len());
    for Segment { span, holding } in segments {
        let owner = owners.partition_point(|owner| *owner < holding.owner);
        let gap = span.first().wrapping_sub(next);
        let owner = u32::try_from(owner).unwrap_or(u32::MAX);
        packed.push((gap, span.last() - span.first(), owner, holding.epoch.fence, holding.epoch.grant));
        next = span.last().wrapping_add(1);
    }
    Packed { owners, segments: packed }
}

fn unpack(packed: &Packed) -> Result<Vec<Segment>, WireError> {
    let mut next = 0_u32;
    let mut segments = Vec::with_capacity(packed.segments.len());
    for (gap, more, owner, fence, grant) in &packed.segments {
        let first = next.wrapping_add(*gap);
        let span = first.checked_add(*more).and_then(|last| Span::new(first, last));
        let owner = usize::try_from(*owner).ok().and_then(|index| packed.owners.get(index));
        let (Some(span), Some(owner)) = (span, owner) else { return Err(WireError::Segments) };
        let epoch = Epoch { fence: *fence, grant: *grant };
        segments.push(Segment { span, holding: Holding { owner: *owner, epoch } });
        next = span.last().wrapping_add(1);
    }
    Ok(segments)
}

fn framed<T: Serialize>(kind: u8, header: &Header, body: &T) -> Vec<u8> {
    let mut bytes = vec![kind];
    bytes.extend(codec::encode(&(header, body)));
    bytes
}

/// Encodes a message.
pub fn encode(header: &Header, body: &Body) -> Vec<u8> {
    match body {
        Body::Hello { reply } => framed(1, header, reply),
        Body::State(segments) => framed(2, header, &pack(segments)),
        Body::Delta { segments, removed } => framed(3, header, &(pack(segments), removed)),
        Body::Query { id, goal } => framed(4, header, &(id, goal)),
        Body::Grant { id, segments } => framed(5, header, &(id, pack(segments))),
        Body::Deny { id, denial, segments } => framed(6, header, &(id, denial, pack(segments))),
        Body::Vote(vote) => framed(7, header, vote),
        Body::RequestDivision => framed(8, header, &()),
        Body::Handover { id, segments } => framed(9, header, &(id, pack(segments))),
        Body::HandoverConfirmed { id } => framed(10, header, id),
    }
}

fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<(Header, T), WireError> {
    Ok(codec::decode::<(Header, T), DECODING_LIMIT>(bytes)?)
}

/// Decodes a message.
///
/// # Errors
/// The message is malformed or of an unknown kind.
pub fn decode(bytes: &[u8]) -> Result<(Header, Body), WireError> {
    let (kind, rest) = bytes.split_first().ok_or(WireError::Empty)?;
    Ok(match kind {
        1 => parse(rest).map(|(header, reply)| (header, Body::Hello { reply }))?,
        2 => {
            let (header, packed) = parse(rest)?;
            (header, Body::State(unpack(&packed)?))
        }
        3 => {
            let (header, (packed, removed)) = parse(rest)?;
            (header, Body::Delta { segments: unpack(&packed)?, removed })
        }
        4 => parse(rest).map(|(header, (id, goal))| (header, Body::Query { id, goal }))?,
        5 => {
            let (header, (id, packed)) = parse(rest)?;
            (header, Body::Grant { id, segments: unpack(&packed)? })
        }
        6 => {
            let (header, (id, denial, packed)) = parse(rest)?;
            (header, Body::Deny { id, denial, segments: unpack(&packed)? })
        }
        7 => parse(rest).map(|(header, vote)| (header, Body::Vote(vote)))?,
        8 => parse(rest).map(|(header, ())| (header, Body::RequestDivision))?,
        9 => {
            let (header, (id, packed)) = parse(rest)?;
            (header, Body::Handover { id, segments: unpack(&packed)? })
        }
        10 => parse(rest).map(|(header, id)| (header, Body::HandoverConfirmed { id }))?,
        unknown => return Err(WireError::UnknownKind(*unknown)),
    })
}

/// The state that must survive a crash. It is written to disk for [`super::Output::Persist`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Snapshot {
    pub(super) me: PeerName,
    pub(super) range: Ipv4Net,
    pub(super) ring: Option<SavedRing>,
    pub(super) leases: Vec<(std::net::Ipv4Addr, String)>,
    pub(super) conflicts: Vec<(std::net::Ipv4Addr, String, PeerName)>,
    pub(super) vote: Option<Vote>,
    pub(super) voters: Vec<PeerName>,
    pub(super) removed: Vec<(PeerName, u64)>,
}

impl Snapshot {
    /// The range that it belongs to.
    pub fn range(&self) -> Ipv4Net {
        self.range
    }

    /// The ring with its charter; `None` before the first division.
    pub fn ring(&self) -> Option<(Charter, &[Segment])> {
        self.ring.as_ref().map(|ring| (ring.charter, ring.segments.as_slice()))
    }

    /// The addresses in use on this host with their ids.
    pub fn leases(&self) -> &[(std::net::Ipv4Addr, String)] {
        &self.leases
    }
}

/// The saved form of a cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SavedRing {
    pub(super) charter: Charter,
    pub(super) used: bool,
    pub(super) segments: Vec<Segment>,
}
