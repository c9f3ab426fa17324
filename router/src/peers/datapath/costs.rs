//! Shortest paths between sites, by the link costs that the gateways publish.
//!
//! A link costs its RTT plus a penalty for loss, and a hop within a site is free. Paths that cost
//! nearly the same as the cheapest are ties. Among those, the one with the fewest relays wins, and
//! then a hash of the pair, which spreads the load over equal gateways. The choice has no memory:
//! its hysteresis is that of the published costs (`links.rs`).
//!
//! Capacity comes before cost: the search leaves out the hops that are much slower than the widest
//! path, which is the one with the highest bottleneck rate. Rates are configured (`uplink-rate`,
//! `downlink-rate`), not measured.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use weft_gossip::PeerName;
use weft_sleeve::path::MAX_RELAYS;

use crate::peers::entries::LinkQuality;

/// One per cent of loss costs as much as this many milliseconds of RTT. A higher value accepts
/// longer detours around a lossy link.
const COST_OF_LOSS: u32 = 40;
/// A path ties with the cheapest if it costs at most a quarter more, plus this many milliseconds.
const TIE_MARGIN: u32 = 20;

/// A path is the last resort if another has more than this many times its rate.
const MUCH_FASTER: u64 = 4;
/// The rate of a hop that no configured rate limits.
pub(super) const UNLIMITED: u64 = u64::MAX;
/// The rate, in bit/s, that an `UNLIMITED` path is assumed to have when other paths are compared
/// with it. The unlimited path itself is never left out as too slow.
const ASSUMED_RATE: u64 = 100_000_000;

/// One direction between two routers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Hop {
    /// In milliseconds.
    pub(super) cost: u32,
    /// In bit/s.
    pub(super) rate: u64,
}

/// The hop to or from each of some gateways.
pub(super) type Hops = BTreeMap<PeerName, Hop>;
/// The cost from each of some gateways to the receiver, in milliseconds.
type Costs = BTreeMap<PeerName, u32>;

/// Returns the cost of a link, in milliseconds.
pub(super) fn cost(quality: LinkQuality) -> u32 {
    u32::from(quality.round_trip) + COST_OF_LOSS * u32::from(quality.loss)
}

/// The gateways through which one router can reach another.
pub(super) struct Graph<'a> {
    /// The two routers, in ascending order, so that both directions break ties alike.
    pub(super) pair: [PeerName; 2],
    /// The link between the two, if they are gateways that have measured it.
    pub(super) direct: Option<Hop>,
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
    /// Whether the path is clearly better than the direct link.
    pub(super) is_shortcut: bool,
}

impl Graph<'_> {
    /// Returns the best path without a relay from `avoid` (Bellman-Ford, limited to
    /// [`MAX_RELAYS`]).
    pub(super) fn shortest(&self, avoid: &BTreeSet<PeerName>) -> Option<Relayed> {
        let may_relay = |relay: &PeerName| !avoid.contains(relay) && !self.pair.contains(relay);
        let widest = self.widest(may_relay)?;
        // Hops that are much slower than the widest path or the direct link are left out. If all
        // paths are much slower than the direct link, the best of them is still a fallback.
        let beside_direct = self.direct.map_or(0, |direct| slowest_beside(direct.rate));
        let is_last_resort = widest < beside_direct;
        let slowest = slowest_beside(widest).max(if is_last_resort { 0 } else { beside_direct });
        let lowest = |hops: &Hops, rest: &Costs| lowest_cost(slowest, hops, rest);

        let rest = self.remaining_costs(slowest, may_relay);
        let cheapest = rest
            .iter()
            .filter_map(|known| lowest(&self.first, known))
            .min()?;
        let tie = cheapest + cheapest / 4 + TIE_MARGIN;

        // Take the fewest relays with which a path ties. That also rules out loops, because the
        // same path without the loop would tie with fewer.
        let fewest = rest
            .iter()
            .position(|known| lowest(&self.first, known).is_some_and(|cost| cost <= tie))?;
        // Walk from the sender, through relays from which the receiver is still within budget.
        let mut relays = Vec::new();
        let mut hops = &self.first;
        let mut budget = tie;
        for known in rest[..=fewest].iter().rev() {
            let ties = at_least(slowest, hops)
                .filter(|(to, cost)| known.get(to).is_some_and(|rest| *cost + rest <= budget));
            let (relay, cost) = ties.min_by_key(|(relay, _)| self.rank(*relay))?;
            relays.push(relay);
            budget -= cost;
            hops = self.between.get(&relay)?;
        }

        let is_better = self
            .direct
            .is_some_and(|direct| direct.rate < slowest || tie < direct.cost);
        Some(Relayed {
            relays,
            is_shortcut: is_better && !is_last_resort,
        })
    }

    /// Returns, at index `n`, the lowest cost from each gateway to the receiver through exactly `n`
    /// more relays. Hops below the rate `slowest` are left out.
    fn remaining_costs(&self, slowest: u64, may_relay: impl Fn(&PeerName) -> bool) -> Vec<Costs> {
        let mut rest: Vec<Costs> = Vec::new();
        for _ in 0..MAX_RELAYS {
            let mut costs: Costs = match rest.last() {
                None => at_least(slowest, &self.last).collect(),
                Some(known) => self
                    .between
                    .iter()
                    .filter_map(|(at, hops)| Some((*at, lowest_cost(slowest, hops, known)?)))
                    .collect(),
            };
            costs.retain(|relay, _| may_relay(relay));
            rest.push(costs);
        }
        rest
    }

    /// Returns the highest rate of any path through relays, in bit/s. A path has the rate of its
    /// slowest hop.
    fn widest(&self, may_relay: impl Fn(&PeerName) -> bool) -> Option<u64> {
        let through = |hops: &Hops, rest: &BTreeMap<PeerName, u64>| {
            let usable = hops.iter().filter(|(to, _)| may_relay(to));
            usable
                .filter_map(|(to, hop)| Some(hop.rate.min(*rest.get(to)?)))
                .max()
        };
        let mut rest = self
            .last
            .iter()
            .map(|(from, hop)| (*from, hop.rate))
            .collect();
        let mut widest = through(&self.first, &rest);
        for _ in 1..MAX_RELAYS {
            if widest == Some(UNLIMITED) {
                break;
            }
            rest = self
                .between
                .iter()
                .filter_map(|(at, hops)| Some((*at, through(hops, &rest)?)))
                .collect();
            widest = widest.max(through(&self.first, &rest));
        }
        widest
    }

    /// Ranks a relay for this pair (rendezvous hashing).
    fn rank(&self, relay: PeerName) -> u64 {
        BuildHasherDefault::<DefaultHasher>::default()
            .hash_one((self.pair.map(PeerName::as_u64), relay.as_u64()))
    }
}

/// Returns the lowest rate of a path that still competes with one of this rate.
fn slowest_beside(rate: u64) -> u64 {
    match rate {
        UNLIMITED => ASSUMED_RATE / MUCH_FASTER,
        _ => rate / MUCH_FASTER,
    }
}

/// Returns the lowest cost to the receiver over one of the `hops` that have at least this rate.
fn lowest_cost(rate: u64, hops: &Hops, rest: &Costs) -> Option<u32> {
    at_least(rate, hops)
        .filter_map(|(to, cost)| Some(cost + rest.get(&to)?))
        .min()
}

/// Returns the costs of the hops that have at least this rate.
fn at_least(rate: u64, hops: &Hops) -> impl Iterator<Item = (PeerName, u32)> {
    hops.iter()
        .filter(move |(_, hop)| hop.rate >= rate)
        .map(|(to, hop)| (*to, hop.cost))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the relays from router 0 to router `to`, given the links as (one, two, cost).
    fn relays(to: u64, links: &[(u64, u64, u32)]) -> Option<Vec<u64>> {
        let links = Vec::from_iter(
            links
                .iter()
                .map(|&(one, two, cost)| (one, two, cost, UNLIMITED)),
        );
        relays_by_rate(to, &links)
    }

    /// The same for links with a rate in Mbit/s. No relays means the direct link.
    fn relays_by_rate(to: u64, links: &[(u64, u64, u32, u64)]) -> Option<Vec<u64>> {
        let mut between: BTreeMap<PeerName, Hops> = BTreeMap::new();
        for &(one, two, cost, megabits) in links {
            let [one, two] = [one, two].map(PeerName::from_u64);
            let hop = Hop {
                cost,
                rate: megabits.saturating_mul(1_000_000),
            };
            between.entry(one).or_default().insert(two, hop);
            between.entry(two).or_default().insert(one, hop);
        }
        let pair = [0, to].map(PeerName::from_u64);
        let [first, last] = pair.map(|end| between[&end].clone());
        let direct = first.get(&pair[1]).copied();
        let found = Graph {
            pair,
            direct,
            first,
            between: &between,
            last,
        }
        .shortest(&BTreeSet::new())?;
        let is_taken = direct.is_none() || found.is_shortcut;
        Some(
            found
                .relays
                .into_iter()
                .filter(|_| is_taken)
                .map(PeerName::as_u64)
                .collect(),
        )
    }

    #[test]
    fn a_much_slower_relay_is_the_last_resort() {
        let near = [(0, 1, 5, 10), (1, 9, 5, 1000)];
        let beside = |more: &[_]| relays_by_rate(9, &[&near[..], more].concat()).unwrap();
        assert_eq!(beside(&[]), [1]);
        assert_eq!(beside(&[(0, 2, 300, 40), (2, 9, 300, 1000)]), [1]);
        assert_eq!(
            beside(&[(0, 2, 300, 41), (2, 3, 0, UNLIMITED), (3, 9, 300, 1000)]),
            [2, 3]
        );
        assert_eq!(beside(&[(0, 9, 900, 40)]), [1]);
        assert!(beside(&[(0, 9, 900, UNLIMITED)]).is_empty());
        assert_eq!(
            beside(&[(0, 9, 1, 2)]),
            [1],
            "the direct link is the slow one"
        );
    }

    #[test]
    fn a_fast_gateway_loses_nothing_by_stating_its_rate() {
        let links = [
            (0, 1, 5, 100),
            (1, 9, 5, 100),
            (0, 2, 90, UNLIMITED),
            (2, 9, 90, UNLIMITED),
        ];
        assert_eq!(relays_by_rate(9, &links).unwrap(), [1]);
    }

    #[test]
    fn the_hash_chooses_only_among_near_ties() {
        let chosen = |to| {
            let hubs = [
                (0, 1, 50),
                (1, to, 50),
                (0, 2, 60),
                (2, to, 60),
                (0, 3, 100),
                (3, to, 100),
            ];
            relays(to, &hubs).unwrap()
        };
        assert_eq!(
            (100..200).flat_map(chosen).collect::<BTreeSet<_>>(),
            [1, 2].into()
        );
    }

    #[test]
    fn more_relays_are_taken_only_if_they_are_clearly_cheaper() {
        let with = |cost| {
            relays(
                9,
                &[(0, 1, 0), (1, 9, cost), (1, 2, 40), (2, 3, 0), (3, 9, 40)],
            )
            .unwrap()
        };
        assert_eq!(with(120), [1]);
        assert_eq!(with(121), [1, 2, 3]);
    }

    #[test]
    fn a_path_has_at_most_four_relays() {
        let chain = |to| {
            relays(
                to,
                &(0..to).map(|one| (one, one + 1, 0)).collect::<Vec<_>>(),
            )
        };
        assert_eq!(chain(5), Some(vec![1, 2, 3, 4]));
        assert_eq!(chain(6), None);
    }
}
