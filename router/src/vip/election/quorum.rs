//! Summarises the other candidates for a VIP: the current owner, the majority, and this candidate's
//! rank.

use std::net::IpAddr;
use std::time::Duration;

use blake2::{Blake2s256, Digest as _};
use weft_fastpath::MacAddr;
use weft_gossip::{PeerName, is_majority};

use super::{Candidate, CandidateState};

/// The takeover delay per higher-ranked candidate. A longer one makes simultaneous takeovers rarer,
/// but slows a failover if the first in line does not act. The total delay is capped at `MAX_RANK`
/// times `RANK_DELAY`.
const RANK_DELAY: Duration = Duration::from_millis(100);
const MAX_RANK: usize = 10;
/// The number of top-ranked candidates that probe the owner at the fast rate. The other candidates
/// switch to the fast rate once a candidate reports that it gets no reply.
const SUCCESSORS: usize = 2;

/// A summary of the other reachable, eligible candidates in this site.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Quorum {
    /// The owner with the highest term.
    pub(super) owner: Option<Owner>,
    /// The number of other candidates, and how many of them get no reply to their probes.
    pub(super) size: usize,
    pub(super) silent: usize,
    /// Whether another candidate reports that this host answers its probes for the VIP.
    pub(super) has_witness: bool,
    /// Whether this candidate is among the first in line to take over, and how long it delays a
    /// takeover in favour of higher-ranked candidates.
    pub(super) is_successor: bool,
    pub(super) delay: Duration,
    /// Whether this candidate ranks first and has a local backend, while the owner has none.
    pub(super) is_preferred: bool,
}

/// Another candidate that advertises itself as the owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Owner {
    pub(super) term: u32,
    pub(super) mac: MacAddr,
    pub(super) peer: PeerName,
    has_container: bool,
}

/// A candidate's place in line for one VIP; the highest comes first. A local backend counts most. A
/// hash breaks ties, which spreads the VIPs over the hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    has_container: bool,
    hash: u64,
}

impl Rank {
    /// Ranks a candidate. The result does not depend on its election state.
    #[must_use]
    pub fn of(address: IpAddr, candidate: &Candidate) -> Self {
        let digest = Blake2s256::digest(format!("{address} {}", candidate.mac));
        Self {
            has_container: candidate.has_container,
            hash: u64::from_be_bytes(*digest.first_chunk().expect("a digest has 32 bytes")),
        }
    }
}

impl Quorum {
    /// Summarises the other candidates.
    #[must_use]
    pub fn of<'a>(
        address: IpAddr,
        own: &Candidate,
        others: impl IntoIterator<Item = (PeerName, &'a Candidate, Rank)>,
    ) -> Self {
        let own_rank = Rank::of(address, own);
        let mut quorum = Self::default();
        // The number of standby candidates that are in line before this one.
        let mut before = 0;
        for (peer, other, rank) in others {
            if !other.is_eligible() {
                continue;
            }
            quorum.size += 1;
            quorum.silent += usize::from(other.state == CandidateState::Silent);
            quorum.has_witness |= other.heard() == Some(own.mac);
            if let Some(term) = other.term() {
                let owner = Owner {
                    term,
                    mac: other.mac,
                    peer,
                    has_container: other.has_container,
                };
                quorum.owner = quorum.owner.max(Some(owner));
            } else if rank > own_rank {
                before += 1;
            }
        }

        Self {
            is_successor: before < SUCCESSORS,
            delay: (0..before.min(MAX_RANK)).map(|_| RANK_DELAY).sum(),
            is_preferred: before == 0
                && own.has_container
                && quorum.owner.is_some_and(|owner| !owner.has_container),
            ..quorum
        }
    }

    /// Whether a majority of all candidates get no reply to their probes. This candidate counts as
    /// silent, and a reachable owner counts as not silent.
    pub(super) fn is_mostly_silent(&self) -> bool {
        is_majority(1 + self.silent, 1 + self.size)
    }
}
