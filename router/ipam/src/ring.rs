//! The ring: a CRDT that maps each address to its [`Assignment`]. It has gaps until all records
//! have arrived. The name comes from Weave: nothing wraps around. The diagram writes an epoch as
//! `fence.grant`.
//!
//! ```text
//! 10.32.0.0 ......... 10.32.0.63  10.32.0.64 ........ 10.32.0.95  10.32.0.96 ...
//! [ host1, epoch 0.1            ] [ host2, epoch 0.2            ] [ host1, epoch 0.1
//! ```
//!
//! An assignment is replaced only by a later one: the higher epoch wins, and the lower peer name
//! breaks a tie. Merging two rings takes the later assignment of each address, so merges are
//! commutative and idempotent.
//!
//! Only the owner increments the grant counter of its addresses. The addresses of a departed peer
//! change owner in two steps. The peer that takes them over, its *heir* (`heirs.rs`), first
//! increments the bid counter, which makes the assignment *pending*: it cannot be used, and any
//! grant that the departed peer has made supersedes it. Once all peers have acknowledged the
//! pending assignment, the heir increments the fence counter, which overrides every grant that the
//! departed peer may still make.

use std::{collections::BTreeMap, ops::RangeInclusive};

use rangemap::RangeInclusiveMap;
use serde::Serialize;
use weft_gossip::PeerName;

use super::address::Span;

/// Epoch counters at or above this limit are rejected as invalid, because no address changes owner
/// that often.
const EPOCH_LIMIT: u32 = 1 << 30;

/// The version of an assignment. Epochs are ordered by fence, then by grant, then by bid.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
pub struct Epoch {
    /// How many times the address was inherited from a departed peer.
    pub fence: u32,
    /// How many times the address was granted since it was last inherited.
    pub grant: u32,
    /// How many heirs in a row have claimed the address since the last grant. Zero unless the
    /// assignment is pending.
    pub bid: u32,
}

impl Epoch {
    /// The epoch of the initial ring.
    pub const FIRST: Self = Self {
        fence: 0,
        grant: 1,
        bid: 0,
    };

    fn granted(self) -> Self {
        Self {
            grant: self.grant.saturating_add(1),
            ..self
        }
    }

    fn claimed(self) -> Self {
        Self {
            bid: self.bid.saturating_add(1),
            ..self
        }
    }

    fn fenced(self) -> Self {
        Self {
            fence: self.fence.saturating_add(1),
            ..Self::FIRST
        }
    }
}

/// The owner of an address, and the epoch in which it became the owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Assignment {
    /// The only peer that may lease the address to a container or grant it to another peer.
    pub owner: PeerName,
    /// The version of this assignment. Of two assignments for one address, the one with the higher
    /// epoch wins.
    pub epoch: Epoch,
}

impl Assignment {
    /// Whether this assignment supersedes another one.
    pub fn beats(&self, other: &Self) -> bool {
        // The owners are swapped, because the lower name wins a tie.
        (self.epoch, other.owner) > (other.epoch, self.owner)
    }
}

/// A span of addresses with the same assignment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Segment {
    /// The addresses that the segment covers.
    pub span: Span,
    /// The owner and epoch of all these addresses.
    pub assignment: Assignment,
}

impl Segment {
    /// Whether the segment lies inside `range` and has a valid epoch.
    pub fn is_valid(&self, range: Span) -> bool {
        let Epoch { fence, grant, bid } = self.assignment.epoch;
        range.covers(self.span) && fence.max(grant).max(bid) < EPOCH_LIMIT
    }

    /// Whether the owner has inherited these addresses and may not use them yet.
    pub fn is_pending(&self) -> bool {
        self.assignment.epoch.bid > 0
    }
}

/// A map from each address of the IPAM range to the router that owns it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Ring {
    /// Adjacent addresses with equal assignments form one entry.
    assignments: RangeInclusiveMap<u32, Assignment>,
}

impl From<&[Segment]> for Ring {
    fn from(segments: &[Segment]) -> Self {
        let mut ring = Self::default();
        ring.merge(segments);
        ring
    }
}

impl Ring {
    /// Divides the range into equal shares, aligned to CIDR blocks where possible; `None` without
    /// peers.
    ///
    /// Shares are multiples of a unit, the largest power of two that leaves at least eight units
    /// per share. They differ by at most one unit, and if the number of peers is a power of two,
    /// each peer gets one CIDR block.
    pub fn divided(range: Span, peers: &[PeerName]) -> Option<Self> {
        let count = u64::try_from(peers.len()).ok().filter(|count| *count > 0)?;
        let unit = 1_u64 << (range.size() / (count * 8)).max(1).ilog2();
        let units = range.size() / unit;
        let mut ring = Self::default();
        for (index, owner) in (0_u64..).zip(peers) {
            // Each share first extends to the end of the range; the next share then overwrites its
            // tail.
            let first =
                u32::try_from(u64::from(range.first()) + units * index / count * unit).ok()?;
            let assignment = Assignment {
                owner: *owner,
                epoch: Epoch::FIRST,
            };
            ring.assign(Segment {
                span: Span::new(first, range.last())?,
                assignment,
            });
        }
        Some(ring)
    }

    /// The parts of a span that have no owner.
    pub(crate) fn gaps_in(&self, span: Span) -> Vec<Span> {
        let span = RangeInclusive::from(span);
        self.assignments
            .gaps(&span)
            .filter_map(|gap| Span::new(*gap.start(), *gap.end()))
            .collect()
    }

    /// All segments in order.
    pub fn segments(&self) -> Vec<Segment> {
        self.segments_in(Span::ALL)
    }

    /// The segments that overlap a span, clipped to it.
    pub(crate) fn segments_in(&self, span: Span) -> Vec<Segment> {
        let overlapping = self.assignments.overlapping(RangeInclusive::from(span));
        let clip = |(range, assignment): (&RangeInclusive<u32>, &Assignment)| {
            let span = Span::new(*range.start(), *range.end())?.intersection(span)?;
            Some(Segment {
                span,
                assignment: *assignment,
            })
        };
        overlapping.filter_map(clip).collect()
    }

    /// The owner of an address; `None` if it is not known.
    pub fn owner_of(&self, address: u32) -> Option<PeerName> {
        self.assignments
            .get(&address)
            .map(|assignment| assignment.owner)
    }

    /// The addresses that a peer owns and may use.
    pub fn owned(&self, owner: PeerName) -> Vec<Span> {
        let usable = self
            .segments_of(owner)
            .into_iter()
            .filter(|segment| !segment.is_pending());
        usable.map(|segment| segment.span).collect()
    }

    /// The pending segments that overlap a span, clipped to it.
    pub(crate) fn pending_in(&self, span: Span) -> Vec<Segment> {
        self.segments_in(span)
            .into_iter()
            .filter(Segment::is_pending)
            .collect()
    }

    /// The segments that a peer owns, including pending ones.
    pub(crate) fn segments_of(&self, owner: PeerName) -> Vec<Segment> {
        self.segments()
            .into_iter()
            .filter(|segment| segment.assignment.owner == owner)
            .collect()
    }

    /// The number of addresses that each owner has inside a span, including pending ones.
    pub(crate) fn owners_in(&self, span: Span) -> BTreeMap<PeerName, u64> {
        let mut owners = BTreeMap::new();
        for segment in self.segments_in(span) {
            *owners.entry(segment.assignment.owner).or_insert(0) += segment.span.size();
        }
        owners
    }

    /// Merges the parts of `segments` that are newer than this ring.
    pub fn merge(&mut self, segments: &[Segment]) {
        for segment in segments {
            for newer in self.newer_in(segment) {
                self.assign(newer);
            }
        }
    }

    /// The parts of the segment `theirs` that are new to this ring or supersede its assignments.
    /// The result is split so that no part spans two current owners.
    pub(crate) fn newer_in(&self, theirs: &Segment) -> Vec<Segment> {
        let unknown = self.gaps_in(theirs.span).into_iter();
        let older = self
            .segments_in(theirs.span)
            .into_iter()
            .filter(|ours| theirs.assignment.beats(&ours.assignment));
        unknown
            .chain(older.map(|ours| ours.span))
            .map(|span| Segment {
                span,
                assignment: theirs.assignment,
            })
            .collect()
    }

    /// Grants the part of `span` that `from` owns to `to`. Returns the changed segments.
    pub fn grant(&mut self, span: Span, from: PeerName, to: PeerName) -> Vec<Segment> {
        let mut usable = self.segments_in(span);
        usable.retain(|segment| segment.assignment.owner == from && !segment.is_pending());
        self.reassign(usable, to, Epoch::granted)
    }

    /// Assigns segments of this ring to an heir, pending acknowledgement. Returns the changed
    /// segments.
    pub fn inherit(&mut self, segments: Vec<Segment>, heir: PeerName) -> Vec<Segment> {
        self.reassign(segments, heir, Epoch::claimed)
    }

    /// Makes pending segments of this ring usable by their owner, with a higher fence. Returns the
    /// changed segments.
    pub fn confirm(&mut self, segments: Vec<Segment>, owner: PeerName) -> Vec<Segment> {
        self.reassign(segments, owner, Epoch::fenced)
    }

    /// Merges adjacent segments of an owner by raising them to the highest of their epochs.
    ///
    /// Only the owner may do this. Pending segments and segments with different fences are not
    /// merged, because raising a fence could undo a removal.
    pub fn compact(&mut self, owner: PeerName) {
        let are_joined = |one: &Segment, next: &Segment| {
            one.span.last() + 1 == next.span.first()
                && one.assignment.epoch.fence == next.assignment.epoch.fence
                && !one.is_pending()
                && !next.is_pending()
        };
        for run in self.segments_of(owner).chunk_by(are_joined) {
            let epoch = run
                .iter()
                .map(|segment| segment.assignment.epoch)
                .max()
                .unwrap_or(Epoch::FIRST);
            for segment in run {
                self.assign(Segment {
                    span: segment.span,
                    assignment: Assignment { owner, epoch },
                });
            }
        }
    }

    fn reassign(
        &mut self,
        segments: Vec<Segment>,
        to: PeerName,
        raise: fn(Epoch) -> Epoch,
    ) -> Vec<Segment> {
        let mut changed = segments;
        for segment in &mut changed {
            segment.assignment = Assignment {
                owner: to,
                epoch: raise(segment.assignment.epoch),
            };
            self.assign(*segment);
        }
        changed
    }

    fn assign(&mut self, Segment { span, assignment }: Segment) {
        self.assignments.insert(span.into(), assignment);
    }
}
