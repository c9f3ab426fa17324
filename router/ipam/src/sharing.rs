//! Moves addresses before they are needed, so that a partition or a failed router does not leave
//! others without any.
//!
//! A router without free addresses requests a block at once, so both sides of a partition can
//! allocate. The addresses of a failed router are stranded until it is removed. Most routers
//! therefore own few addresses, and a router with many grants a *reserve* to one long-lived peer,
//! so that the cluster can still allocate if the grantor fails.

use std::time::{Duration, Instant};

use weft_gossip::PeerName;

use super::{address::Span, members::Members, ownership::Ownership, pool::Pool};

/// How long a peer must have been reachable before this router first grants it a reserve (a block
/// of spare addresses). The delay quadruples after each reserve granted, so that short-lived hosts
/// do not drain the range.
const FIRST_RESERVE_DELAY: Duration = Duration::from_secs(60);
/// Limits a reserve block granted to a peer to this fraction (1/N) of the grantor's free addresses.
/// A larger reserve lasts longer if the grantor fails, but strands more if the peer does.
const RESERVE_DIVISOR: u64 = 8;
/// The minimum reserve worth granting to a peer, in addresses. A router with fewer than 2,048 free
/// addresses thus grants none. A lower value would cover smaller ranges too, but split the ring
/// for reserves that are soon used up.
const SMALLEST_RESERVE: u64 = 256;
/// A router requests a block in advance only if a peer reports this many free addresses. A report
/// is approximate and can be twice the true number, and the peer must keep one address, or the two
/// would take the last ones from each other for ever.
const SPARE: u64 = 4;

/// Whether this router should request a block although no call is waiting for an address.
pub(super) fn needs_block(ownership: &Ownership, members: &Members, pool: &Pool) -> bool {
    let mut peers = members.reachable_in(ownership.cluster);
    pool.free_count() == 0 && peers.any(|(_, member)| member.entries.summary.free >= SPARE)
}

/// Decides when to grant addresses to a peer that has not requested them.
#[derive(Clone, Debug)]
pub(super) struct Sharing {
    range: Span,
    reserve_delay: Duration,
}

impl Sharing {
    pub(super) fn new(range: Span) -> Self {
        Self {
            range,
            reserve_delay: FIRST_RESERVE_DELAY,
        }
    }

    /// Chooses a reserve (a block of spare addresses) for the peer that has been reachable longest.
    /// Returns `None` if some reachable peer already owns a quarter of the reserve's size or more.
    pub(super) fn reserve(
        &mut self,
        ownership: &Ownership,
        members: &Members,
        pool: &Pool,
        now: Instant,
    ) -> Option<(Span, PeerName)> {
        let owners = ownership.ring().owners_in(self.range);
        let size = pool.free_count() / RESERVE_DIVISOR;
        // Skip routers that own no addresses: they have no containers, or are about to leave.
        let others = members
            .reachable_in(ownership.cluster)
            .filter(|(name, _)| owners.contains_key(name));
        // One peer with a sizeable share is enough for the cluster to survive this router.
        // The threshold is below `size` so that an earlier reserve still counts: rounding down to a
        // CIDR block can nearly halve it, and a quarter leaves room for the peer to pass half on.
        if size < SMALLEST_RESERVE || others.clone().any(|(name, _)| owners[&name] >= size / 4) {
            return None;
        }

        let (since, oldest) = others
            .filter_map(|(name, member)| Some((member.reachable_since?, name)))
            .min()?;
        if now < since + self.reserve_delay {
            return None;
        }

        let free = pool.dynamic(&pool.free, self.range);
        let span = free.donation(self.range, size)?;
        self.reserve_delay = self.reserve_delay.saturating_mul(4);
        Some((span, oldest))
    }
}
