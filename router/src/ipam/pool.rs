//! The addresses on this host: which are in use, and which of those that this router owns are free.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use super::{address::Span, leases::Leases, released::Released, space::Space};

/// How long the addresses of a removed peer stay unused. Meanwhile somebody else may remove the same peer, and
/// if the peer still runs, its containers can claim their addresses back.
const QUARANTINE: Duration = Duration::from_secs(1);

/// The leases on this host, and what follows from them and from what this router owns.
#[derive(Debug)]
pub(super) struct Pool {
    range: Span,
    owned: Space,
    /// The addresses in use on this host.
    pub(super) leases: Leases,
    /// Owned, not in use, and not in quarantine.
    pub(super) free: Space,
    released: Released,
    quarantine: Vec<(Span, Instant)>,
}

impl Pool {
    pub(super) fn new(range: Span) -> Self {
        let (owned, free, quarantine) = (Space::default(), Space::default(), Vec::new());
        Self { range, owned, leases: Leases::default(), free, released: Released::default(), quarantine }
    }

    /// Takes what this router owns now, and ends the quarantines that are over. Returns whether other addresses are free than before.
    pub(super) fn refresh(&mut self, owned: &[Span], now: Instant) -> bool {
        self.owned = Space::new(owned, [].into_iter());
        self.quarantine.retain(|(_, end)| *end > now);
        let leased = self.leases.addresses_in(self.range).map(Span::single);
        let free = Space::new(owned, self.quarantine.iter().map(|(span, _)| *span).chain(leased));
        std::mem::replace(&mut self.free, free) != self.free
    }

    /// The number of free addresses that a container can use.
    pub(super) fn free_count(&self) -> u64 {
        self.range.interior().map_or(0, |usable| self.free.count_in(usable))
    }

    /// The addresses in use here although this router does not own them. They have to be claimed from their owners.
    pub(super) fn disputed(&self) -> BTreeSet<u32> {
        self.leases.addresses_in(self.range).filter(|address| !self.owns(*address)).collect()
    }

    pub(super) fn owns(&self, address: u32) -> bool {
        self.owned.contains(address)
    }

    /// Whether any address of the range is in use here.
    pub(super) fn is_used(&self) -> bool {
        self.leases.addresses_in(self.range).next().is_some()
    }

    /// Keeps addresses that were just taken over unused for a moment.
    pub(super) fn quarantine(&mut self, span: Span, now: Instant) {
        self.quarantine.push((span, now + QUARANTINE));
    }

    /// Whether any address of a span is in quarantine.
    pub(super) fn is_quarantined(&self, span: Span) -> bool {
        self.quarantine.iter().any(|(quarantined, _)| quarantined.intersection(span).is_some())
    }

    /// When the next quarantine ends.
    pub(super) fn quarantine_end(&self) -> Option<Instant> {
        self.quarantine.iter().map(|(_, end)| *end).min()
    }

    /// The free address of a subnet that is given out next.
    pub(super) fn next_free(&self, subnet: Span) -> Option<u32> {
        self.released.choose(&self.free, subnet)
    }

    /// Notes that an id uses an address.
    pub(super) fn lease(&mut self, id: &str, address: Ipv4Addr) {
        self.leases.insert(id, address);
        self.free.remove(Span::single(address.into()));
    }

    /// Notes that an address is not in use any more. It is free again with the next [`Self::refresh`].
    pub(super) fn release(&mut self, address: Ipv4Addr) {
        self.leases.remove(address);
        self.released.push(address.into());
    }
}
