//! Read-only accessors of the allocator, for status reports and for the rest of the router.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use weft_gossip::{ClusterId, PeerName, Startup};

use super::Allocator;
use crate::address::Span;
use crate::{IpamState, IpamStatus};

impl Allocator {
    /// The cluster whose ring this router has; `None` while it has no ring.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.ownership.as_ref().map(|ownership| ownership.cluster)
    }

    /// The state that [`Self::set_startup`] has set.
    pub fn startup(&self) -> Startup {
        self.startup
    }

    /// The number of addresses that each router owns.
    pub fn owners(&self) -> BTreeMap<PeerName, u64> {
        self.ownership
            .as_ref()
            .map(|ownership| ownership.ring().owners_in(self.range()))
            .unwrap_or_default()
    }

    /// Whether the record of `peer` still says that it owns an address that has since passed to
    /// another router. Such a record is stale, or its router has yet to learn of the change.
    pub fn has_outdated_claim(&self, peer: PeerName, address: Ipv4Addr) -> bool {
        let Some((ownership, member)) = self.ownership.as_ref().zip(self.members.get(peer)) else {
            return false;
        };
        let span = Span::single(address.into());
        let mut claims = member
            .segments()
            .filter(|segment| segment.assignment.owner == peer);
        let has_other_owner = ownership
            .ring()
            .segments_in(span)
            .iter()
            .any(|ours| ours.assignment.owner != peer);
        member.is_of(ownership.cluster)
            && has_other_owner
            && claims.any(|claim| claim.span.covers(span))
    }

    /// The addresses leased to an ID, lowest first.
    pub fn lookup(&self, id: &str) -> impl Iterator<Item = Ipv4Addr> + '_ {
        self.pool.leases.of(id)
    }

    /// Returns a test for the addresses that [`Self::allocate`] could choose in `within` without
    /// asking a peer.
    pub fn allocatable(&self, within: Option<Ipv4Net>) -> impl Fn(Ipv4Addr) -> bool {
        let subnet = Span::from(within.unwrap_or(self.config.range));
        let free = self.pool.dynamic(&self.pool.preferred, subnet);
        move |address| {
            free.contains(address.into())
                && subnet
                    .interior()
                    .is_some_and(|usable| usable.contains(address.into()))
        }
    }

    /// All leases on this host, with their IDs.
    pub fn leases(&self) -> impl Iterator<Item = (&str, Ipv4Addr)> {
        self.pool.leases.iter()
    }

    /// The routers that are configured with a different address range than this router, each with
    /// its range.
    pub fn other_ranges(&self) -> impl Iterator<Item = (PeerName, Ipv4Net)> {
        self.members
            .with_other_range()
            .map(|(name, member)| (name, member.entries.summary.range))
    }

    /// Whether addresses can be allocated. `Ready` does not imply that there is a ring: the first
    /// request for an address bootstraps it.
    pub fn state(&self) -> IpamState {
        if self.ownership.is_none() {
            self.bootstrap_state()
        } else {
            IpamState::Ready
        }
    }

    /// The current address counts. Without a ring, the whole range counts as free.
    pub fn status(&self) -> IpamStatus {
        let owners = self.owners();
        let owned = owners.get(&self.me).copied().unwrap_or(0);
        let used = self.pool.leases.addresses_in(self.range()).count() as u64;
        let Some(cluster) = self.cluster() else {
            return IpamStatus {
                owned,
                used,
                free: self.range().size(),
                unowned: 0,
                owners,
            };
        };

        // A peer can publish any number, so the sum saturates.
        let free = self
            .members
            .reachable_in(cluster)
            .map(|(_, member)| member.entries.summary.free)
            .fold(self.pool.free_count(), u64::saturating_add);
        let is_known = |owner: PeerName| owner == self.me || self.members.nickname(owner).is_some();
        let with_owner: u64 = owners
            .iter()
            .filter(|(owner, _)| is_known(**owner))
            .map(|(_, count)| count)
            .sum();
        IpamStatus {
            owned,
            used,
            free,
            unowned: self.range().size() - with_owner,
            owners,
        }
    }
}
