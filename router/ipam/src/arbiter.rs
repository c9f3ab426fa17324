//! The arbiter: decides which router keeps an address that several records list.
//!
//! Every router lists each address in use on its host as a [`Lease`]. Of the leases of one address:
//!
//! 1. The lease of a reachable router beats that of a silent one, which may belong to a host that
//!    no longer exists.
//! 2. The older lease wins.
//! 3. The lower peer name wins.
//!
//! The first rule has one exception. A router that finds its lease beaten marks it as *yielded*.
//! That lease stays beaten even if the router of the older one falls silent, because containers
//! keep running when their router stops.
//!
//! A *cached* record, which the previous run has saved to disk, may be older than this router's own
//! state, and may list leases that have ended. It counts as silent until its router is heard, and
//! reserves no address.
//!
//! The verdict compares only what the records say, never the local clock. Routers that have the
//! same records and reach the same peers therefore agree, and a wrong clock can only change which
//! lease loses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use weft_gossip::PeerName;

/// A time in milliseconds since the Unix epoch, by the clock of one host.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Timestamp(pub u64);

/// What uses an address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Lessee {
    /// A container that is attached to the bridge.
    Container,
    /// The host itself, on the bridge.
    Bridge,
    /// Something that the router has not connected, such as a container of another CNI plugin. The
    /// kernel has no trace of it, so the record holds its ID for a router that loses its state,
    /// unless the record has no room for it.
    External(Option<String>),
}

/// An address in use, as a router's record lists it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Lease {
    /// When the address was leased.
    pub since: Timestamp,
    /// What uses the address.
    pub lessee: Lessee,
    /// Whether the router knows that this lease has lost against another.
    pub has_yielded: bool,
}

/// The leases of one router, by address.
pub type LeaseList = BTreeMap<Ipv4Addr, Lease>;

/// What this router hears of the router that a record belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Presence {
    /// The router is reachable.
    Reachable,
    /// The router is unreachable.
    #[default]
    Silent,
    /// The record is from the previous run, and the router has not been heard in this one.
    Cached,
}

impl Presence {
    /// The presence of a router whose record is not cached.
    pub fn of(is_reachable: bool) -> Self {
        if is_reachable {
            Self::Reachable
        } else {
            Self::Silent
        }
    }
}

/// One router's lease of an address.
#[derive(Clone, Copy, Debug)]
pub struct Claim<'a> {
    /// The router whose record lists the lease.
    pub peer: PeerName,
    /// What is heard of that router.
    pub presence: Presence,
    /// The lease.
    pub lease: &'a Lease,
}

impl Claim<'_> {
    /// Whether the router is reachable.
    pub fn is_reachable(&self) -> bool {
        self.presence == Presence::Reachable
    }

    /// Orders claims by age and then by name. The lowest comes first.
    fn seniority(&self) -> (Timestamp, PeerName) {
        (self.lease.since, self.peer)
    }
}

/// The leases in one router's record.
#[derive(Debug, Default)]
struct Listing {
    presence: Presence,
    leases: LeaseList,
}

/// The leases in all known records, including this router's own.
#[derive(Debug, Default)]
pub struct Arbiter {
    listings: BTreeMap<PeerName, Listing>,
    /// An index of `listings`: the routers that list each address.
    by_address: BTreeSet<(Ipv4Addr, PeerName)>,
    /// The external leases among them.
    external: BTreeSet<(Ipv4Addr, PeerName)>,
    /// The addresses that have several leases, or one that has yielded.
    contested: BTreeSet<Ipv4Addr>,
    changed: BTreeSet<Ipv4Addr>,
}

impl Arbiter {
    /// Replaces the leases of a router. Returns the other routers that have won or lost an address
    /// as a result.
    pub fn set(
        &mut self,
        peer: PeerName,
        presence: Presence,
        leases: LeaseList,
    ) -> BTreeSet<PeerName> {
        let none = Listing::default();
        let before = self.listings.get(&peer).unwrap_or(&none);
        if before.presence == presence && before.leases == leases {
            return BTreeSet::new();
        }

        let differs = |address: &&Ipv4Addr| {
            before.presence != presence || before.leases.get(address) != leases.get(address)
        };
        let changed = before.leases.keys().chain(leases.keys()).filter(differs);
        let former_winners: BTreeMap<_, _> = changed
            .map(|address| (*address, self.winner(*address)))
            .collect();

        for address in former_winners.keys().copied() {
            if leases.contains_key(&address) {
                self.by_address.insert((address, peer));
            } else {
                self.by_address.remove(&(address, peer));
            }
            if let Some(Lessee::External(_)) = leases.get(&address).map(|lease| &lease.lessee) {
                self.external.insert((address, peer));
            } else {
                self.external.remove(&(address, peer));
            }
        }
        if leases.is_empty() {
            self.listings.remove(&peer);
        } else {
            self.listings.insert(peer, Listing { presence, leases });
        }

        let mut affected = BTreeSet::new();
        for (address, former) in former_winners {
            self.changed.insert(address);
            let winner = self.arbitrate(address, former);
            if winner != former {
                let both = [former, winner].into_iter().flatten();
                affected.extend(both.filter(|other| *other != peer));
            }
        }
        affected
    }

    /// Notes whether an address is contested after a change of its leases, and returns its winner.
    /// `former` is the winner before the change, and only decides whether to log.
    fn arbitrate(&mut self, address: Ipv4Addr, former: Option<PeerName>) -> Option<PeerName> {
        let was_contested = self.contested.contains(&address);
        let claims = self.claims(address).count();
        let is_contested = claims > 1 || self.claims(address).any(|claim| claim.lease.has_yielded);
        if is_contested {
            self.contested.insert(address);
        } else {
            self.contested.remove(&address);
        }

        let winner = self.winner(address);
        // Log only conflicts: a cluster has tens of thousands of uncontested leases.
        if is_contested != was_contested || (is_contested && winner != former) {
            let winner = winner.map(tracing::field::display);
            tracing::debug!(%address, winner, claims, "lease verdict");
        }
        winner
    }

    /// The leases of an address.
    pub fn claims(&self, address: Ipv4Addr) -> impl Iterator<Item = Claim<'_>> + Clone {
        let listed = self.by_address.range((address, PeerName::from_u64(0))..);
        listed
            .take_while(move |(other, _)| *other == address)
            .filter_map(move |(_, peer)| {
                let Listing { presence, leases } = self.listings.get(peer)?;
                Some(Claim {
                    peer: *peer,
                    presence: *presence,
                    lease: leases.get(&address)?,
                })
            })
    }

    /// The router that keeps an address; `None` if no record lists it.
    pub fn winner(&self, address: Ipv4Addr) -> Option<PeerName> {
        let claims = self.claims(address);
        let first = claims
            .clone()
            .min_by_key(|claim| (!claim.is_reachable(), claim.seniority()))?;

        // The exception to the first rule. A yielded lease does not say which lease beat it, so
        // take the oldest of the older ones that have not yielded, even if its router is silent.
        let has_won_before = |claim: &Claim<'_>| {
            first.lease.has_yielded
                && !claim.lease.has_yielded
                && claim.lease.since < first.lease.since
        };
        let earlier_winner = claims.filter(has_won_before).min_by_key(Claim::seniority);
        Some(earlier_winner.unwrap_or(first).peer)
    }

    /// Whether a router other than `peer` keeps an address.
    pub fn is_won_by_another(&self, address: Ipv4Addr, peer: PeerName) -> bool {
        // The usual case needs no search among the leases of the whole cluster.
        let is_listed = self
            .listings
            .get(&peer)
            .is_some_and(|listing| listing.leases.contains_key(&address));
        if is_listed && !self.contested.contains(&address) {
            return false;
        }
        self.winner(address).is_some_and(|winner| winner != peer)
    }

    /// The addresses that have several leases, or a lease that has yielded to one that has since
    /// ended.
    pub fn contested(&self) -> impl Iterator<Item = Ipv4Addr> + '_ {
        self.contested.iter().copied()
    }

    /// The addresses that a router's record lists.
    pub fn listed_by(&self, peer: PeerName) -> impl Iterator<Item = Ipv4Addr> + '_ {
        self.listings
            .get(&peer)
            .into_iter()
            .flat_map(|listing| listing.leases.keys().copied())
    }

    /// Covers the addresses of containers and bridges in `block`: with the block itself, or one by
    /// one if it has an external lease.
    pub fn attached_in(&self, block: Ipv4Net) -> BTreeSet<Ipv4Net> {
        let first = (block.network(), PeerName::from_u64(0));
        let last = (block.broadcast(), PeerName::from_u64(u64::MAX));
        let leases = self.by_address.range(first..=last);
        if self.external.range(first..=last).next().is_none() {
            return leases.take(1).map(|_| block).collect();
        }
        let attached = leases.filter(|lease| !self.external.contains(lease));
        attached.map(|(address, _)| (*address).into()).collect()
    }

    /// Returns the addresses whose leases have changed since the last call.
    pub fn take_changed(&mut self) -> BTreeSet<Ipv4Addr> {
        std::mem::take(&mut self.changed)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 32, 0, 1);

    fn peer(number: u64) -> PeerName {
        PeerName::from_u64(number)
    }

    fn lease(since: u64, has_yielded: bool) -> LeaseList {
        [(
            ADDRESS,
            Lease {
                since: Timestamp(since),
                lessee: Lessee::Container,
                has_yielded,
            },
        )]
        .into()
    }

    #[test]
    fn the_older_lease_wins_and_then_the_lower_name() {
        let mut arbiter = Arbiter::default();
        arbiter.set(peer(1), Presence::Reachable, lease(20, false));
        assert_eq!(
            arbiter.set(peer(3), Presence::Reachable, lease(10, false)),
            [peer(1)].into()
        );
        assert_eq!(arbiter.winner(ADDRESS), Some(peer(3)));
        assert_eq!(
            arbiter.set(peer(2), Presence::Reachable, lease(10, false)),
            [peer(3)].into()
        );
        assert_eq!(arbiter.winner(ADDRESS), Some(peer(2)));
    }

    #[test]
    fn a_reachable_record_beats_a_silent_one_until_that_answers() {
        let mut arbiter = Arbiter::default();
        arbiter.set(peer(1), Presence::Silent, lease(10, false));
        arbiter.set(peer(2), Presence::Reachable, lease(20, false));
        assert_eq!(arbiter.winner(ADDRESS), Some(peer(2)));
        assert_eq!(
            arbiter.set(peer(1), Presence::Reachable, lease(10, false)),
            [peer(2)].into()
        );
        assert_eq!(arbiter.winner(ADDRESS), Some(peer(1)));
    }

    #[test]
    fn a_lease_that_has_yielded_stays_beaten_until_the_winner_has_ended() {
        let mut arbiter = Arbiter::default();
        arbiter.set(peer(1), Presence::Silent, lease(10, false));
        arbiter.set(peer(2), Presence::Reachable, lease(20, true));
        assert_eq!(arbiter.winner(ADDRESS), Some(peer(1)));
        assert_eq!(
            arbiter.set(peer(1), Presence::Silent, LeaseList::new()),
            [peer(2)].into()
        );
        assert_eq!(
            (arbiter.winner(ADDRESS), arbiter.contested().count()),
            (Some(peer(2)), 1)
        );
        arbiter.set(peer(2), Presence::Reachable, lease(20, false));
        assert_eq!(arbiter.contested().count(), 0);
    }

    #[test]
    fn a_winner_that_returns_under_a_new_name_beats_its_former_record() {
        let mut arbiter = Arbiter::default();
        arbiter.set(peer(1), Presence::Silent, lease(10, false));
        arbiter.set(peer(2), Presence::Reachable, lease(20, true));
        arbiter.set(peer(3), Presence::Reachable, lease(10, false));
        assert_eq!(arbiter.winner(ADDRESS), Some(peer(3)));
    }

    proptest! {
        #[test]
        fn the_verdict_depends_only_on_the_latest_records(
            updates in prop::collection::vec(
                (0_u64..4, any::<bool>(), prop::option::of((0_u64..3, any::<bool>()))),
                0..20,
            ),
        ) {
            let mut gradual = Arbiter::default();
            let mut at_once = Arbiter::default();
            let mut latest = BTreeMap::new();
            for (number, is_reachable, listed) in updates {
                let leases = listed
                    .map(|(since, has_yielded)| lease(since, has_yielded))
                    .unwrap_or_default();
                gradual.set(peer(number), Presence::of(is_reachable), leases.clone());
                latest.insert(number, (is_reachable, leases));
            }
            for (number, (is_reachable, leases)) in latest.into_iter().rev() {
                at_once.set(peer(number), Presence::of(is_reachable), leases);
            }
            prop_assert_eq!(gradual.winner(ADDRESS), at_once.winner(ADDRESS));
            prop_assert!(gradual.contested().eq(at_once.contested()));
        }
    }
}
