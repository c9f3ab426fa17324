//! The addresses of this peer: which it owns, which are in use on this host, and which are free.
//!
//! The pool sends no messages. Its methods return what changed, so that the allocator can save and announce it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    time::{Duration, Instant},
};

use weft_gossip::PeerName;

use crate::ipam::{
    address::Span,
    cluster::{Cluster, Summary},
    leases::Leases,
    released::Released,
    ring::{BadRing, Ring, Segment},
    space::Space,
};

/// How long the addresses of a removed peer stay unused. Meanwhile another operator may remove the same peer, and
/// if the peer still runs, its containers can claim their addresses back.
const QUARANTINE: Duration = Duration::from_secs(1);

/// Most segments that this peer owns before it joins neighbouring ones.
const SEGMENT_LIMIT: usize = 64;

/// The ring, the leases on this host, and what follows from both.
#[derive(Debug)]
pub(in crate::ipam) struct Pool {
    me: PeerName,
    range: Span,
    /// The cluster of this peer with its ring; `None` before the range was divided.
    pub(in crate::ipam) cluster: Option<Cluster>,
    /// The addresses in use on this host.
    pub(super) leases: Leases,
    /// Addresses that a container here used until another peer turned out to own them: the id and that peer.
    pub(super) conflicts: BTreeMap<Ipv4Addr, (String, PeerName)>,
    /// Addresses in use here although another peer owns them. They have to be claimed from it.
    pub(super) disputed: BTreeSet<u32>,
    /// Owned, not in use, and not in quarantine.
    pub(super) free: Space,
    released: Released,
    quarantine: Vec<(Span, Instant)>,
}

/// The result of a merge.
#[derive(Default, Debug)]
pub(super) struct Merged {
    /// The segments that replaced older ones.
    pub(super) newer: Vec<Segment>,
    /// Whether this peer owns other addresses than before.
    pub(super) own_changed: bool,
    /// Segments of this peer that were joined, which the other peers must hear of.
    pub(super) joined: Vec<Segment>,
    /// The owners of addresses that somebody else has given away, as it says. Nothing of that was taken over.
    pub(super) doubted: BTreeSet<PeerName>,
}

impl Pool {
    pub(super) fn new(me: PeerName, range: Span) -> Self {
        Self {
            me,
            range,
            cluster: None,
            leases: Leases::default(),
            conflicts: BTreeMap::new(),
            disputed: BTreeSet::new(),
            free: Space::default(),
            released: Released::default(),
            quarantine: Vec::new(),
        }
    }

    /// Derives the free and the disputed addresses from ring, leases and quarantine.
    pub(super) fn refresh(&mut self) {
        let leased: Vec<u32> = self.leases.addresses_in(self.range).collect();
        let quarantined = self.quarantine.iter().map(|(span, _)| *span);
        let taken = quarantined.chain(leased.iter().copied().map(Span::single));
        self.free = Space::new(&self.owned(), taken);
        let disputed = leased.into_iter().filter(|address| self.cluster.is_some() && !self.owns(*address));
        self.disputed = disputed.collect();
    }

    /// The ring, once there is one.
    pub(super) fn ring(&self) -> Option<&Ring> {
        self.cluster.as_ref().map(Cluster::ring)
    }

    /// The summary of the cluster for messages.
    pub(super) fn summary(&self) -> Option<Summary> {
        self.cluster.as_ref().map(Cluster::summary)
    }

    /// The number of addresses that each peer owns in a span.
    pub(super) fn owners_in(&self, span: Span) -> BTreeMap<PeerName, u64> {
        self.ring().map(|ring| ring.owners_in(span)).unwrap_or_default()
    }

    /// The spans that this peer owns.
    pub(super) fn owned(&self) -> Vec<Span> {
        self.ring().map(|ring| ring.owned_in(self.me, self.range)).unwrap_or_default()
    }

    /// Whether this peer owns an address.
    pub(super) fn owns(&self, address: u32) -> bool {
        self.ring().is_some_and(|ring| ring.owner_of(address) == Some(self.me))
    }

    /// Whether this peer neither owns nor uses an address of the range.
    pub(super) fn is_bare(&self) -> bool {
        self.leases.addresses_in(self.range).next().is_none() && self.owned().is_empty()
    }

    /// Whether any address of a span is in quarantine.
    pub(super) fn is_quarantined(&self, span: Span) -> bool {
        self.quarantine.iter().any(|(quarantined, _)| quarantined.intersection(span).is_some())
    }

    /// When the next quarantine ends.
    pub(super) fn quarantine_end(&self) -> Option<Instant> {
        self.quarantine.iter().map(|(_, end)| *end).min()
    }

    /// Frees the addresses whose quarantine is over.
    pub(super) fn end_quarantine(&mut self, now: Instant) {
        if self.quarantine_end().is_some_and(|end| end <= now) {
            self.quarantine.retain(|(_, end)| *end > now);
            self.refresh();
        }
    }

    /// The free address of a subnet that is given out next.
    pub(super) fn next_free(&self, subnet: Span) -> Option<u32> {
        self.released.choose(&self.free, subnet)
    }

    /// Notes that an id uses an address. Returns true if this is the first use of the ring that this peer knows of.
    pub(super) fn lease(&mut self, id: &str, address: Ipv4Addr) -> bool {
        self.leases.insert(id, address);
        if self.conflicts.get(&address).is_some_and(|(holder, _)| holder == id) {
            self.conflicts.remove(&address);
        }
        self.free.remove(Span::single(address.into()));
        let cluster = self.cluster.as_mut().filter(|_| self.range.contains(address.into()));
        cluster.is_some_and(|cluster| !std::mem::replace(&mut cluster.used, true))
    }

    /// Releases one or all addresses of an id. Returns them, and whether anything has changed.
    pub(super) fn release(&mut self, id: &str, address: Option<Ipv4Addr>) -> (Vec<Ipv4Addr>, bool) {
        let wanted = |held: &Ipv4Addr| address.is_none_or(|address| address == *held);
        let released: Vec<Ipv4Addr> = self.leases.of(id).filter(wanted).collect();
        for address in &released {
            self.leases.remove(*address);
            let number = u32::from(*address);
            self.disputed.remove(&number);
            self.released.push(number);
            if self.owns(number) && !self.is_quarantined(Span::single(number)) {
                self.free.insert(Span::single(number));
            }
        }
        let before = self.conflicts.len();
        self.conflicts.retain(|held, (holder, _)| holder != id || !wanted(held));
        let changed = !released.is_empty() || self.conflicts.len() != before;
        (released, changed)
    }

    /// Leaves a disputed address to its owner. Returns the id that used it here.
    pub(super) fn concede(&mut self, address: u32, owner: PeerName) -> Option<String> {
        self.disputed.remove(&address);
        let id = self.leases.remove(address.into())?;
        self.conflicts.insert(address.into(), (id.clone(), owner));
        Some(id)
    }

    /// Merges segments that a peer of the same cluster sent. `believes` says whether a segment with addresses of this owner is
    /// to be believed.
    ///
    /// # Errors
    /// The segments are malformed; the pool is unchanged.
    pub(super) fn merge(
        &mut self,
        segments: &[Segment],
        mut believes: impl FnMut(PeerName, &Segment) -> bool,
    ) -> Result<Merged, BadRing> {
        let before = self.owned();
        let (me, Some(cluster)) = (self.me, &mut self.cluster) else { return Ok(Merged::default()) };
        let mut newer = cluster.ring().newer_in(segments)?;
        let mut doubted = BTreeSet::new();
        newer.retain(|segment| {
            // Each of them had one owner so far.
            let owner =
                cluster.ring().owner_of(segment.span.first()).filter(|owner| !believes(*owner, segment));
            doubted.extend(owner);
            owner.is_none()
        });
        if newer.is_empty() {
            return Ok(Merged { doubted, ..Merged::default() });
        }
        cluster.change(|ring| ring.apply(&newer));
        let owned = cluster.ring().owned_in(me, self.range);
        if owned == before {
            return Ok(Merged { newer, doubted, ..Merged::default() });
        }
        let joins = owned.len() > SEGMENT_LIMIT;
        let joined = if joins { cluster.change(|ring| ring.compact(me)) } else { Vec::new() };
        self.refresh();
        Ok(Merged { newer, own_changed: true, joined, doubted })
    }

    /// Gives a span that is free here to another peer. Returns the changed segments.
    pub(super) fn grant(&mut self, span: Span, to: PeerName) -> Vec<Segment> {
        let (me, Some(cluster)) = (self.me, &mut self.cluster) else { return Vec::new() };
        let Ok(changed) = cluster.change(|ring| ring.grant(span, me, to)) else { return Vec::new() };
        cluster.used = true;
        self.free.remove(span);
        changed
    }

    /// Takes the share that was reserved for this peer under a placeholder name. Returns the changed segments.
    pub(super) fn take_placeholder(&mut self, placeholder: PeerName) -> Vec<Segment> {
        self.move_all(placeholder, self.me)
    }

    /// Gives everything that this peer owns to another one and forgets all leases. Returns the changed segments.
    pub(super) fn grant_all(&mut self, to: PeerName) -> Vec<Segment> {
        self.leases = Leases::default();
        self.conflicts.clear();
        self.move_all(self.me, to)
    }

    fn move_all(&mut self, from: PeerName, to: PeerName) -> Vec<Segment> {
        let (range, Some(cluster)) = (self.range, &mut self.cluster) else { return Vec::new() };
        let spans = cluster.ring().owned_in(from, range);
        if spans.is_empty() {
            return Vec::new();
        }
        let grant = |ring: &mut Ring| -> Vec<Segment> {
            spans.into_iter().flat_map(|span| ring.grant(span, from, to).unwrap_or_default()).collect()
        };
        let changed = cluster.change(grant);
        self.refresh();
        changed
    }

    /// Takes the addresses of a removed peer, which start in quarantine. Returns the changed segments.
    pub(super) fn take_over(&mut self, peer: PeerName, now: Instant) -> Vec<Segment> {
        let (me, Some(cluster)) = (self.me, &mut self.cluster) else { return Vec::new() };
        let taken = cluster.change(|ring| ring.take_over(peer, me));
        self.quarantine.extend(taken.iter().map(|segment| (segment.span, now + QUARANTINE)));
        self.refresh();
        taken
    }

    /// Joins a cluster, or leaves the current one with `None`.
    pub(super) fn set_cluster(&mut self, cluster: Option<Cluster>) {
        self.cluster = cluster;
        self.quarantine.clear();
        self.refresh();
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
mod tests {
    use super::*;
    use crate::ipam::cluster::Charter;

    const RANGE: &str = "10.32.0.0/28";

    fn name(number: u64) -> PeerName {
        PeerName::from_u64(number)
    }

    /// The pool of peer 1, which owns the lower half of the range; peer 2 owns the upper half.
    fn pool() -> Pool {
        let range = Span::from(RANGE.parse::<ipnet::Ipv4Net>().unwrap());
        let ring = Ring::divided(range, &[name(1), name(2)]).unwrap();
        let mut pool = Pool::new(name(1), range);
        pool.set_cluster(Some(Cluster::new(Charter::new(2, name(1), 7), false, ring)));
        pool
    }

    fn address(last: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 32, 0, last)
    }

    #[test]
    fn a_leased_address_is_free_again_after_its_release() {
        let mut pool = pool();
        assert!(pool.lease("a", address(1)), "the first use of the ring");
        assert!(!pool.lease("b", address(2)));
        assert!(!pool.free.contains(address(1).into()));
        assert_eq!(pool.release("a", None), (vec![address(1)], true));
        assert_eq!(pool.release("a", None), (vec![], false));
        assert!(pool.free.contains(address(1).into()));
    }

    #[test]
    fn an_address_of_another_owner_is_disputed_until_it_is_conceded() {
        let mut pool = pool();
        pool.lease("a", address(9));
        pool.refresh();
        assert_eq!(pool.disputed, BTreeSet::from([address(9).into()]));
        assert_eq!(pool.concede(address(9).into(), name(2)).as_deref(), Some("a"));
        assert_eq!(pool.conflicts, BTreeMap::from([(address(9), ("a".to_owned(), name(2)))]));
        assert!(pool.disputed.is_empty() && pool.leases.of("a").next().is_none());
    }

    #[test]
    fn the_addresses_of_a_removed_peer_stay_in_quarantine_for_a_while() {
        let (mut pool, now) = (pool(), Instant::now());
        assert_eq!(pool.take_over(name(2), now).len(), 1);
        assert!(pool.owns(address(9).into()) && !pool.free.contains(address(9).into()));
        pool.end_quarantine(now + QUARANTINE);
        assert!(pool.free.contains(address(9).into()));
    }

    #[test]
    fn a_peer_that_has_given_everything_away_is_bare() {
        let mut pool = pool();
        pool.lease("a", address(1));
        assert!(!pool.is_bare());
        assert_eq!(pool.grant_all(name(2)).len(), 1);
        assert!(pool.is_bare());
    }
}
