//! The local address pool: the leases on this host, and the owned addresses that are free.
//!
//! A router *owns* what the ring assigns to it, and *lists* the addresses in use on its host in its
//! record. The *keeper* of a listed address is the router whose lease wins (`arbiter.rs`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use weft_gossip::PeerName;

use super::{address::Span, leases::Leases, released::Released, space::Space};

/// How many addresses of removed hosts are remembered, in order to reuse them last.
const ABANDONED_LIMIT: usize = 4096;

/// The prefix length of the static block, and that of the smallest range that can spare it.
const STATIC_LENGTH: u8 = 24;
const SMALLEST_WITH_STATIC: u8 = 20;

/// Returns the part of a range that is left for static addresses: its first /24, or `None` for a
/// range smaller than a /20. Its addresses can be claimed, but are allocated only from a subnet
/// that lies wholly inside it.
#[must_use]
pub fn static_block(range: Ipv4Net) -> Option<Ipv4Net> {
    if range.prefix_len() > SMALLEST_WITH_STATIC {
        return None;
    }
    Ipv4Net::new(range.network(), STATIC_LENGTH).ok()
}

/// The addresses that this router owns, the leases on this host, and the free addresses derived
/// from both.
#[derive(Clone, Debug)]
pub(super) struct Pool {
    range: Span,
    /// The [`static_block`] and the address after it, which ends in `.0` and would be the first one
    /// allocated.
    static_span: Option<Span>,
    owned: Space,
    /// The addresses in use on this host.
    pub(super) leases: Leases,
    /// The addresses that this router owns and that are not leased, listed or reserved.
    pub(super) free: Space,
    /// The free addresses, without the abandoned and the doubtful ones.
    pub(super) preferred: Space,
    /// The addresses that the records of other routers list, each with the router that keeps it,
    /// which may be this one.
    listed: BTreeMap<u32, PeerName>,
    /// The addresses that were in use on hosts when those were removed, oldest first. Such a host
    /// may still be running.
    pub(super) abandoned: VecDeque<u32>,
    /// The addresses that only cached records list: those from disk, whose routers have not been
    /// heard since. Those leases may have ended.
    doubtful: BTreeSet<u32>,
    /// Addresses that can be claimed explicitly but are never allocated automatically.
    pub(super) reserved: BTreeSet<u32>,
    pub(super) released: Released,
}

impl Pool {
    pub(super) fn new(range: Ipv4Net) -> Self {
        let block = static_block(range).map(Span::from);
        Self {
            range: range.into(),
            static_span: block.and_then(|block| Span::new(block.first(), block.last() + 1)),
            owned: Space::default(),
            leases: Leases::default(),
            free: Space::default(),
            preferred: Space::default(),
            listed: BTreeMap::new(),
            abandoned: VecDeque::new(),
            doubtful: BTreeSet::new(),
            reserved: BTreeSet::new(),
            released: Released::default(),
        }
    }

    /// Sets the addresses that this router owns. Returns whether they have changed.
    pub(super) fn set_owned(&mut self, owned: &[Span]) -> bool {
        let has_changed = self.owned != Space::new(owned, [].into_iter());
        if has_changed {
            self.refresh(owned);
        }
        has_changed
    }

    /// Recomputes the free addresses from `owned`, in time linear in the number of leases.
    pub(super) fn refresh(&mut self, owned: &[Span]) {
        self.owned = Space::new(owned, [].into_iter());

        let listed = owned
            .iter()
            .flat_map(|span| self.listed.range(span.first()..=span.last()));
        let listed = listed.map(|(address, _)| *address);
        let taken = self
            .leases
            .addresses_in(self.range)
            .chain(listed)
            .chain(self.reserved.iter().copied());
        self.free = Space::new(owned, taken.map(Span::single));

        self.preferred.clone_from(&self.free);
        let doubtful = owned
            .iter()
            .flat_map(|span| self.doubtful.range(span.first()..=span.last()));
        for address in doubtful.chain(&self.abandoned) {
            self.preferred.remove(Span::single(*address));
        }
    }

    /// Returns the addresses of `space` that an allocation from `subnet` may take: all but the
    /// static block, unless the subnet lies inside it.
    pub(super) fn dynamic(&self, space: &Space, subnet: Span) -> Space {
        let mut dynamic = space.clone();
        // The static block starts the range, so a subnet that ends in it lies wholly inside it.
        if let Some(span) = self.static_span
            && !span.contains(subnet.last())
        {
            dynamic.remove(span);
        }
        dynamic
    }

    /// The number of free addresses that a container can be allocated.
    pub(super) fn free_count(&self) -> u64 {
        self.range.interior().map_or(0, |usable| {
            self.dynamic(&self.free, self.range).count_in(usable)
        })
    }

    /// The addresses that this router, `me`, keeps but does not own. They must be claimed from
    /// their owners.
    pub(super) fn unowned(&self, me: PeerName) -> impl Iterator<Item = u32> {
        let leased = self
            .owned
            .gaps_in(self.range)
            .into_iter()
            .flat_map(|gap| self.leases.addresses_in(gap));
        leased.filter(move |address| self.keeper(*address).is_none_or(|keeper| keeper == me))
    }

    /// The router that keeps an address, if the record of another router lists it.
    pub(super) fn keeper(&self, address: u32) -> Option<PeerName> {
        self.listed.get(&address).copied()
    }

    /// Sets the result of [`Self::keeper`]. Returns whether it has changed for an address owned or
    /// leased here.
    pub(super) fn set_keeper(&mut self, address: u32, keeper: Option<PeerName>) -> bool {
        let before = match keeper {
            Some(keeper) => self.listed.insert(address, keeper),
            None => self.listed.remove(&address),
        };
        // A record lists the address again, so `listed` protects it for as long as it is in use.
        if before.is_none() && keeper.is_some() {
            self.abandoned.retain(|abandoned| *abandoned != address);
        }
        before != keeper && (self.owns(address) || self.leases.lessee(address.into()).is_some())
    }

    /// Sets whether only cached records list an address. Returns whether that has changed for an
    /// address owned here.
    pub(super) fn set_doubtful(&mut self, address: u32, is_doubtful: bool) -> bool {
        let has_changed = if is_doubtful {
            self.doubtful.insert(address)
        } else {
            self.doubtful.remove(&address)
        };
        has_changed && self.owns(address)
    }

    /// Notes that a removed host used an address.
    pub(super) fn abandon(&mut self, address: u32) {
        if self.range.contains(address) && !self.abandoned.contains(&address) {
            self.abandoned.push_back(address);
            if self.abandoned.len() > ABANDONED_LIMIT {
                self.abandoned.pop_front();
            }
        }
    }

    pub(super) fn owns(&self, address: u32) -> bool {
        self.owned.contains(address)
    }

    /// Whether a router may have this specific address: it is unused, or that router keeps it.
    pub(super) fn can_give(&self, address: u32, to: PeerName) -> bool {
        let is_available = match self.keeper(address) {
            Some(keeper) => keeper == to,
            None => self.leases.lessee(address.into()).is_none(),
        };
        self.owns(address) && is_available
    }

    /// Removes addresses that were granted to another router.
    pub(super) fn give_away(&mut self, span: Span) {
        self.owned.remove(span);
        self.free.remove(span);
        self.preferred.remove(span);
    }

    /// Whether any address of the IPAM range is leased on this host.
    pub(super) fn is_used(&self) -> bool {
        self.leases.addresses_in(self.range).next().is_some()
    }

    /// The free address of a subnet to allocate next, unless only those of [`Self::last_resort`]
    /// are left.
    pub(super) fn next_free(&self, subnet: Span) -> Option<u32> {
        self.released
            .choose(&self.dynamic(&self.preferred, subnet), subnet)
    }

    /// A free address of a subnet that is doubtful, or else the one that was abandoned first.
    pub(super) fn last_resort(&self, subnet: Span) -> Option<u32> {
        let usable = subnet.interior()?;
        let free = self.dynamic(&self.free, subnet);
        self.doubtful
            .iter()
            .chain(&self.abandoned)
            .copied()
            .find(|address| usable.contains(*address) && free.contains(*address))
    }

    /// Leases an address to an ID.
    pub(super) fn lease(&mut self, id: &str, address: Ipv4Addr) {
        self.leases.insert(id, address);
        self.free.remove(Span::single(address.into()));
        self.preferred.remove(Span::single(address.into()));
        self.abandoned
            .retain(|abandoned| *abandoned != u32::from(address));
    }

    /// Ends the lease of an address. The address becomes free at the next [`Self::refresh`].
    pub(super) fn release(&mut self, address: Ipv4Addr) {
        self.leases.remove(address);
        self.released.push(address.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn net(text: &str) -> Ipv4Net {
        text.parse().unwrap()
    }

    #[test]
    fn the_static_block_is_allocated_only_to_a_subnet_inside_it() {
        for (range, subnet, first) in [
            ("10.32.0.0/12", "10.32.0.0/12", [10, 32, 1, 1]),
            ("10.32.0.0/20", "10.32.0.0/23", [10, 32, 1, 1]),
            ("10.32.0.0/12", "10.32.0.0/24", [10, 32, 0, 1]),
            ("10.32.0.0/21", "10.32.0.0/21", [10, 32, 0, 1]),
        ] {
            let mut pool = Pool::new(net(range));
            pool.refresh(&[net(range).into()]);
            assert_eq!(
                pool.next_free(net(subnet).into()),
                Some(u32::from_be_bytes(first)),
                "{subnet} of {range}"
            );
        }
    }

    #[test]
    fn a_router_that_owns_only_static_addresses_has_none_to_allocate_but_grants_claims() {
        let range = net("10.32.0.0/12");
        let address = u32::from_be_bytes([10, 32, 0, 2]);
        let mut pool = Pool::new(range);
        pool.abandon(address);
        pool.refresh(&[net("10.32.0.0/24").into()]);
        assert_eq!(
            (
                pool.free_count(),
                pool.next_free(range.into()),
                pool.last_resort(range.into())
            ),
            (0, None, None)
        );
        assert!(pool.can_give(address, PeerName::from_u64(1)));
    }
}
