//! Shortest paths between sites, by the link costs that the gateways publish.
//!
//! A link costs its RTT plus a penalty for loss, and a hop within a site is free. Paths that cost nearly the same as the
//! cheapest are ties. Among those, the one with the fewest relays wins, and then a hash of the pair, which spreads the
//! load over equal gateways. The choice has no memory: its hysteresis is that of the published costs (`links.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use weft_gossip::PeerName;
use weft_sleeve::path::MAX_RELAYS;

use crate::peers::entries::LinkQuality;

/// One per cent of loss costs as much as this many milliseconds of RTT.
const COST_OF_LOSS: u32 = 40;
/// A path ties with the cheapest if it costs at most a quarter more, plus this many milliseconds.
const TIE_MARGIN: u32 = 20;

/// The cost of the hop to or from each of some gateways, in milliseconds.
pub(super) type Hops = BTreeMap<PeerName, u32>;

/// Returns the cost of a link, in milliseconds.
pub(super) fn cost(quality: LinkQuality) -> u32 {
    u32::from(quality.round_trip) + COST_OF_LOSS * u32::from(quality.loss)
}

/// The gateways through which one router can reach another.
pub(super) struct Graph<'a> {
    /// The two routers, in ascending order, so that both directions break ties alike.
    pub(super) pair: [PeerName; 2],
    /// The hops from the sender.
    pub(super) first: Hops,
    /// The hops between gateways.
    pub(super) between: &'a BTreeMap<PeerName, Hops>,
    /// The hops to the receiver.
    pub(super) last: Hops,
}

/// A path through at least one relay.
#[derive(Debug, Clone)]
pub(super) struct Relayed {
    pub(super) relays: Vec<PeerName>,
    /// The highest cost that ties with the cheapest path of the search.
    pub(super) tie: u32,
}

impl Graph<'_> {
    /// Returns the best path without a relay from `avoid` (Bellman-Ford, limited to [`MAX_RELAYS`]).
    pub(super) fn shortest(&self, avoid: &BTreeSet<PeerName>) -> Option<Relayed> {
        let may_relay = |(relay, _): &(PeerName, u32)| !avoid.contains(relay) && !self.pair.contains(relay);
        // `rest[n]` is the lowest cost from each gateway to the receiver through exactly `n` more relays.
        let mut rest: Vec<Hops> = Vec::new();
        for _ in 0..MAX_RELAYS {
            let costs: Hops = match rest.last() {
                None => self.last.clone(),
                Some(known) => {
                    self.between.iter().filter_map(|(at, hops)| Some((*at, lowest(hops, known)?))).collect()
                }
            };
            rest.push(costs.into_iter().filter(may_relay).collect());
        }
        let cheapest = rest.iter().filter_map(|known| lowest(&self.first, known)).min()?;
        let tie = cheapest + cheapest / 4 + TIE_MARGIN;
        // A path with the fewest relays visits none twice.
        let fewest =
            rest.iter().position(|known| lowest(&self.first, known).is_some_and(|cost| cost <= tie))?;
        let mut relays = Vec::new();
        let mut hops = &self.first;
        let mut budget = tie;
        for known in rest[..=fewest].iter().rev() {
            let ties =
                hops.iter().filter(|(to, cost)| known.get(to).is_some_and(|rest| *cost + rest <= budget));
            let (relay, cost) = ties.min_by_key(|(relay, _)| self.rank(**relay))?;
            relays.push(*relay);
            budget -= cost;
            hops = self.between.get(relay)?;
        }
        Some(Relayed { relays, tie })
    }

    /// Ranks a relay for this pair (rendezvous hashing).
    fn rank(&self, relay: PeerName) -> u64 {
        BuildHasherDefault::<DefaultHasher>::default()
            .hash_one((self.pair.map(PeerName::as_u64), relay.as_u64()))
    }
}

/// Returns the lowest sum of a hop and the `rest` of the path from there.
fn lowest(hops: &Hops, rest: &Hops) -> Option<u32> {
    hops.iter().filter_map(|(to, cost)| Some(cost + rest.get(to)?)).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the relays from router 0 to router `to`, given the links as (one, two, cost).
    fn relays(to: u64, links: &[(u64, u64, u32)]) -> Option<Vec<u64>> {
        let mut between: BTreeMap<PeerName, Hops> = BTreeMap::new();
        for (one, two, cost) in
            links.iter().flat_map(|&(one, two, cost)| [(one, two, cost), (two, one, cost)])
        {
            between.entry(PeerName::from_u64(one)).or_default().insert(PeerName::from_u64(two), cost);
        }
        let pair = [0, to].map(PeerName::from_u64);
        let [first, last] = pair.map(|end| between[&end].clone());
        let found = Graph { pair, first, between: &between, last }.shortest(&BTreeSet::new())?;
        Some(found.relays.into_iter().map(PeerName::as_u64).collect())
    }

    #[test]
    fn the_hash_chooses_only_among_near_ties() {
        let chosen = |to| {
            let hubs = [(0, 1, 50), (1, to, 50), (0, 2, 60), (2, to, 60), (0, 3, 100), (3, to, 100)];
            relays(to, &hubs).unwrap()
        };
        assert_eq!((100..200).flat_map(chosen).collect::<BTreeSet<_>>(), [1, 2].into());
    }

    #[test]
    fn more_relays_are_taken_only_if_they_are_clearly_cheaper() {
        let with = |cost| relays(9, &[(0, 1, 0), (1, 9, cost), (1, 2, 40), (2, 3, 0), (3, 9, 40)]).unwrap();
        assert_eq!(with(120), [1]);
        assert_eq!(with(121), [1, 2, 3]);
    }

    #[test]
    fn a_path_has_at_most_four_relays() {
        let chain = |to| relays(to, &(0..to).map(|one| (one, one + 1, 0)).collect::<Vec<_>>());
        assert_eq!(chain(5), Some(vec![1, 2, 3, 4]));
        assert_eq!(chain(6), None);
    }
}
