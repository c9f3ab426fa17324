//! Inter-site links: measures their quality, and finds the paths to other sites by it.
//!
//! ```text
//!  on a gateway:   heartbeats ──► SmoothedQuality ──► its record
//!  on every host:  the gateways' records ──► Topology ──► shortest paths
//! ```
//!
//! Only gateways measure, because two sites have far fewer gateway links than host pairs. A
//! degradation is published at once and an improvement only after a delay. This hysteresis keeps
//! paths from flapping. What the link's own load has caused is no degradation (`load.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weft_gossip::{Mesh, PeerName};
use weft_sleeve::path::{LinkSample, Path};
use weft_sleeve::rate::Rate;

use super::costs::{Graph, Hop, Hops, Relayed, UNLIMITED, cost};
use super::load::{Explained, LinkLoad};
use super::paths::RELAY_PATHS;
use crate::peers::entries::{LinkQuality, LinkRates, RelayedPeer};

/// Round-trip loss below this percentage is not published, because such low values are mostly
/// sampling noise.
const LOSSY: u16 = 10;
/// The smallest change in link quality that is published, in percentage points of loss or
/// milliseconds of RTT. A change must also reach a quarter of the lower value.
const STEP: u16 = 5;
/// How long an improvement in link quality must last before it is published.
const IMPROVEMENT_DELAY: Duration = Duration::from_secs(30);
/// For this long after a link's first measurement, a lower RTT is published without
/// `IMPROVEMENT_DELAY`.
const NEW_FOR: Duration = Duration::from_secs(20);
/// The cost of a link that has a session but no measurement yet, in milliseconds. It is high, so
/// that healthy measured links are preferred.
const UNMEASURED: u32 = 1000;
/// A link is reported as slow if it costs more than 1.5 times the best between the same sites, plus
/// this many milliseconds.
const MARGIN: u32 = 40;
/// A hop between two routers of one site.
const WITHIN_SITE: Hop = Hop {
    cost: 0,
    rate: UNLIMITED,
};

/// This router's view of the inter-site links.
#[derive(Debug)]
pub(crate) struct SiteLinks {
    own_site: String,
    /// The links of this gateway to other sites.
    own: BTreeMap<PeerName, SmoothedQuality>,
    topology: Topology,
}

impl SiteLinks {
    pub(crate) fn new(own_site: String) -> Self {
        Self {
            own_site,
            own: BTreeMap::new(),
            topology: Topology::default(),
        }
    }

    /// Publishes the quality of our link to a gateway. Returns whether the record changed.
    pub(crate) fn publish(
        &mut self,
        to: PeerName,
        sample: LinkSample,
        mesh: &mut Mesh,
        now: Instant,
    ) -> bool {
        let quality = self.own.entry(to).or_default().follow(sample, now);
        let is_change = mesh.own_record().entries.get(&to).readable() != Some(quality);
        if is_change {
            mesh.set(&to, Some(&quality), now);
        }
        is_change
    }

    /// Forgets our link to a peer that was removed.
    pub(crate) fn forget(&mut self, peer: PeerName, mesh: &mut Mesh, now: Instant) {
        if self.own.remove(&peer).is_some() {
            mesh.set::<LinkQuality>(&peer, None, now);
        }
    }

    /// Reads the links from the gateways' records again, and returns whether they changed.
    pub(crate) fn refresh(&mut self, mesh: &Mesh) -> bool {
        let before = std::mem::replace(&mut self.topology, Topology::of(mesh, &self.own_site));
        before != self.topology
    }

    /// Returns the reachable sites by the cost of the cheapest path (Dijkstra), starting with this
    /// router's own.
    pub(crate) fn sites_by_distance(&self, me: PeerName) -> Vec<&str> {
        let mut sites = Vec::new();
        let mut visited = BTreeSet::new();
        let mut frontier = BTreeSet::from([(0_u32, me)]);
        while let Some((distance, router)) = frontier.pop_first() {
            if !visited.insert(router) {
                continue;
            }
            if let Some(site) = self.topology.sites.get(&router)
                && !sites.contains(&site.as_str())
            {
                sites.push(site.as_str());
            }
            let hops = self.topology.between.get(&router).into_iter().flatten();
            frontier.extend(hops.map(|(next, hop)| (distance.saturating_add(hop.cost), *next)));
        }
        sites
    }

    /// Returns the two gateways and the quality of each link that loses packets, or is much slower
    /// than another between the same two sites.
    pub(crate) fn degraded(&self) -> impl Iterator<Item = ([PeerName; 2], LinkQuality)> {
        let Topology { sites, links, .. } = &self.topology;
        let sites_of = move |[one, two]: &[PeerName; 2]| ends(sites.get(one), sites.get(two));
        let mut best = BTreeMap::new();
        // A link that Weft's own traffic has filled still publishes its idle RTT. Other links
        // between the same sites may share its queue and would look slow beside it, so they are
        // reported only for loss.
        let full = links.iter().filter(|(_, quality)| quality.is_full);
        let loaded: BTreeSet<_> = full.map(|(gateways, _)| sites_of(gateways)).collect();
        for (gateways, quality) in links {
            let lowest = best.entry(sites_of(gateways)).or_insert(u32::MAX);
            *lowest = cost(*quality).min(*lowest);
        }

        links
            .iter()
            .map(|(gateways, quality)| (*gateways, *quality))
            .filter(move |(gateways, quality)| {
                let best = best[&sites_of(gateways)];
                let is_slow = cost(*quality) > best + best / 2 + MARGIN;
                // Any published loss is at least `LOSSY`.
                quality.loss > 0 || (is_slow && !loaded.contains(&sites_of(gateways)))
            })
    }

    /// Whether a path through relays is clearly better than this gateway's own link to a peer.
    pub(crate) fn has_shortcut(&self, mesh: &Mesh, to: PeerName) -> bool {
        self.direct(mesh, to).is_some()
            && self
                .graph(mesh, to)
                .shortest(&BTreeSet::new())
                .is_some_and(|path| path.is_shortcut)
    }

    /// Returns the paths to a peer that use no relay in `avoid`, best first. The direct path is
    /// always included, to mark its rank. `Paths::find_relays` omits it for a peer that has none.
    pub(crate) fn paths(&self, mesh: &Mesh, to: PeerName, avoid: &BTreeSet<PeerName>) -> Vec<Path> {
        let found = if self.site(mesh, to) == Some(self.own_site.as_str()) {
            alternatives(avoid, |avoid| {
                let relays = mesh
                    .relay_paths(to, avoid.clone(), |one, two| are_direct(mesh, one, two))
                    .next()?;
                Some(Relayed {
                    relays,
                    is_shortcut: false,
                })
            })
        } else {
            let graph = self.graph(mesh, to);
            alternatives(avoid, |avoid| graph.shortest(avoid))
        };
        let (better, others): (Vec<_>, Vec<_>) = found.iter().partition(|path| path.is_shortcut);
        let through = |path: &Relayed| Path::through(&path.relays).ok();
        let others = others.into_iter().filter_map(through);
        better
            .into_iter()
            .filter_map(through)
            .chain([Path::DIRECT])
            .chain(others)
            .collect()
    }

    /// Returns this router's own inter-site link to a peer; `None` until one end has measured it.
    fn direct(&self, mesh: &Mesh, to: PeerName) -> Option<Hop> {
        let is_measured = self.topology.links.contains_key(&ends(mesh.name(), to));
        is_measured.then(|| self.topology.link(mesh.name(), to))
    }

    fn site<'a>(&'a self, mesh: &'a Mesh, peer: PeerName) -> Option<&'a str> {
        if peer == mesh.name() {
            Some(&self.own_site)
        } else {
            Some(&mesh.record(peer)?.site)
        }
    }

    fn graph(&self, mesh: &Mesh, to: PeerName) -> Graph<'_> {
        let Self {
            topology, own_site, ..
        } = self;
        let me = mesh.name();
        let their_site = self.site(mesh, to).unwrap_or_default();
        Graph {
            pair: ends(me, to),
            direct: self.direct(mesh, to),
            first: topology.hops(mesh, me, own_site, |gateway| topology.link(me, gateway)),
            between: &topology.between,
            last: topology.hops(mesh, to, their_site, |gateway| topology.link(gateway, to)),
        }
    }
}

/// A measurement with hysteresis: follows a large increase at once, and a large decrease after a
/// delay.
#[derive(Debug, Default)]
struct Hysteresis {
    value: u16,
    lower_since: Option<Instant>,
}

impl Hysteresis {
    fn follow(&mut self, measured: u16, delay: Duration, now: Instant) {
        let is_far_above = |high: u16, low: u16| high.saturating_sub(low) >= STEP.max(low / 4);
        let lower_since = self.lower_since.take().unwrap_or(now);
        if is_far_above(measured, self.value) {
            self.value = measured;
        } else if is_far_above(self.value, measured) {
            if now >= lower_since + delay {
                self.value = measured;
            } else {
                self.lower_since = Some(lower_since);
            }
        }
    }
}

/// Smooths the measurements of one inter-site link into the quality that the gateway publishes.
#[derive(Debug, Default)]
struct SmoothedQuality {
    first_measured: Option<Instant>,
    round_trip: Hysteresis,
    loss: Hysteresis,
    load: LinkLoad,
}

impl SmoothedQuality {
    /// Takes a measurement, and returns the quality to publish.
    fn follow(&mut self, sample: LinkSample, now: Instant) -> LinkQuality {
        // Routers answer the first heartbeats late during startup, so a lower RTT on a new link is
        // accepted at once.
        let is_new = now < *self.first_measured.get_or_insert(now) + NEW_FOR;
        let usual = Duration::from_millis(self.round_trip.value.into());
        let loss = u16::from(sample.loss);
        // A figure that our own traffic explains may fall, but not rise.
        let (round_trip, loss) = match self.load.explain(sample, usual, now) {
            Explained::Nothing => (sample.rtt, loss),
            Explained::Delay => (sample.rtt.min(usual), loss),
            Explained::DelayAndLoss => (sample.rtt.min(usual), loss.min(self.loss.value)),
        };
        let milliseconds = u16::try_from(round_trip.as_millis()).unwrap_or(u16::MAX);
        let delay = if is_new {
            Duration::ZERO
        } else {
            IMPROVEMENT_DELAY
        };
        self.round_trip.follow(milliseconds, delay, now);
        self.loss.follow(loss, IMPROVEMENT_DELAY, now);
        if self.loss.value < LOSSY {
            self.loss = Hysteresis::default();
        }

        LinkQuality {
            round_trip: self.round_trip.value,
            loss: self.loss.value,
            is_full: self.load.is_full(),
        }
    }
}

/// Sorts the two ends of a link, so that both directions have the same key.
fn ends<T: Ord>(one: T, two: T) -> [T; 2] {
    if one <= two { [one, two] } else { [two, one] }
}

/// The reachable gateways, and the hops between them.
#[derive(Debug, Default, PartialEq, Eq)]
struct Topology {
    /// The site of each gateway, and of this router.
    sites: BTreeMap<PeerName, String>,
    /// The measured inter-site links, by their two gateways, with the worse of the two ends'
    /// measurements.
    links: BTreeMap<[PeerName; 2], LinkQuality>,
    /// The gateways that have a configured rate.
    rates: BTreeMap<PeerName, LinkRates>,
    /// The outgoing hops of each router in `sites`.
    between: BTreeMap<PeerName, Hops>,
}

impl Topology {
    fn of(mesh: &Mesh, own_site: &str) -> Self {
        let gateways = mesh
            .records()
            .filter(|record| record.gateway.is_some() && mesh.reaches(record.name));
        let sites = gateways
            .map(|record| (record.name, record.site.clone()))
            .collect();
        let mut topology = Self {
            sites,
            ..Self::default()
        };
        topology.sites.insert(mesh.name(), own_site.to_owned());
        for one in topology.sites.keys() {
            let Some(entries) = mesh.record_entries(*one) else {
                continue;
            };
            if let Some(rates) = entries.get::<LinkRates>(&()).readable() {
                topology.rates.insert(*one, rates);
            }
            for (two, reported) in entries.readable::<LinkQuality>() {
                if topology.sites.contains_key(&two) && mesh.connected(*one, two) {
                    let quality = topology.links.entry(ends(*one, two)).or_default();
                    quality.round_trip = quality.round_trip.max(reported.round_trip);
                    quality.loss = quality.loss.max(reported.loss);
                    quality.is_full |= reported.is_full;
                }
            }
        }

        for (one, site) in &topology.sites {
            let hops = topology.hops(mesh, *one, site, |two| topology.link(*one, two));
            topology.between.insert(*one, hops);
        }
        topology
    }

    /// Returns one direction of a link between sites. A gateway with only one rate is taken to be
    /// symmetric.
    fn link(&self, from: PeerName, to: PeerName) -> Hop {
        let sent = self
            .rates
            .get(&from)
            .and_then(|rates| rates.uplink.or(rates.downlink));
        let received = self
            .rates
            .get(&to)
            .and_then(|rates| rates.downlink.or(rates.uplink));
        let slower = [sent, received].into_iter().flatten().min();
        let quality = self.links.get(&ends(from, to)).copied();
        Hop {
            cost: quality.map_or(UNMEASURED, cost),
            rate: slower.map_or(UNLIMITED, Rate::bits_per_second),
        }
    }

    /// Returns the hops between a router of `site` and the gateways. Only a hop between sites needs
    /// a session, and `link` describes it.
    fn hops(&self, mesh: &Mesh, one: PeerName, site: &str, link: impl Fn(PeerName) -> Hop) -> Hops {
        let mut hops = Hops::new();
        for (two, there) in self.sites.iter().filter(|(two, _)| **two != one) {
            let is_near = there == site;
            if (is_near || mesh.connected(one, *two)) && are_direct(mesh, one, *two) {
                hops.insert(*two, if is_near { WITHIN_SITE } else { link(*two) });
            }
        }
        hops
    }
}

/// Whether neither of two routers says that it needs a relay to reach the other.
fn are_direct(mesh: &Mesh, one: PeerName, two: PeerName) -> bool {
    let sends = |from, to| {
        mesh.record_entries(from)
            .is_some_and(|entries| !entries.contains::<RelayedPeer>(&to))
    };
    sends(one, two) && sends(two, one)
}

/// Finds relay-disjoint paths with `best`, which takes the relays to avoid. If there is only one
/// (for example, because a site has a single gateway), also returns, for each of its relays, a path
/// that avoids that relay.
fn alternatives(
    avoid: &BTreeSet<PeerName>,
    best: impl Fn(&BTreeSet<PeerName>) -> Option<Relayed>,
) -> Vec<Relayed> {
    let mut taken = avoid.clone();
    let mut found: Vec<Relayed> = Vec::new();
    while found.len() < RELAY_PATHS
        && let Some(path) = best(&taken)
    {
        taken.extend(&path.relays);
        found.push(path);
    }
    if let [only] = found.as_slice() {
        for relay in only.relays.clone() {
            if let Some(other) = best(&(avoid | &BTreeSet::from([relay])))
                && found.iter().all(|known| known.relays != other.relays)
            {
                found.push(other);
            }
        }
    }
    found
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
mod tests {
    use weft_sleeve::path::Traffic;

    use super::*;

    fn idle(round_trip: u64, loss: u8) -> LinkSample {
        LinkSample {
            rtt: Duration::from_millis(round_trip),
            loss,
            traffic: Traffic::default(),
        }
    }

    #[test]
    fn link_quality_degrades_at_once_and_improves_after_a_delay() {
        let (mut steady, start) = (SmoothedQuality::default(), Instant::now());
        let mut at = |second, round_trip, loss| {
            let quality =
                steady.follow(idle(round_trip, loss), start + Duration::from_secs(second));
            (quality.round_trip, quality.loss)
        };
        assert_eq!(at(0, 700, 0), (700, 0));
        assert_eq!(at(1, 100, 9), (100, 0));
        assert_eq!(at(31, 120, 10), (100, 10));
        assert_eq!(at(32, 300, 28), (300, 28));
        assert_eq!(at(33, 100, 0), (300, 28));
        assert_eq!(at(50, 100, 27), (300, 28));
        assert_eq!(at(63, 100, 0), (100, 28));
        assert_eq!(at(93, 100, 2), (100, 0));
    }

    #[test]
    fn a_link_that_flaps_stays_expensive() {
        let mut steady = SmoothedQuality::default();
        let start = Instant::now();
        for second in 0..300 {
            let round_trip = if second > 30 && second % 20 < 10 {
                200
            } else {
                20
            };
            let published = steady.follow(idle(round_trip, 0), start + Duration::from_secs(second));
            assert_eq!(
                published.round_trip,
                if second < 40 { 20 } else { 200 },
                "after {second} s"
            );
        }
    }

    /// Runs phases of (seconds, Mbit/s, RTT, loss) on a link of 20 ms. Returns its highest cost, on
    /// which both ends agree.
    fn highest_cost(phases: &[(u32, u64, u64, u8)]) -> u32 {
        let [mut sender, mut receiver] = [(); 2].map(|()| SmoothedQuality::default());
        let mut now = Instant::now();
        let mut bytes = 0;
        let mut highest = 0;
        for &(seconds, megabits, round_trip, loss) in [(30, 0, 20, 0)].iter().chain(phases) {
            for _ in 0..2 * seconds {
                now += Duration::from_millis(500);
                bytes += megabits * 62_500;
                let sample = |sent, received| LinkSample {
                    traffic: Traffic { sent, received },
                    ..idle(round_trip, loss)
                };
                let quality = sender.follow(sample(bytes, 0), now);
                assert_eq!(receiver.follow(sample(0, bytes), now), quality);
                highest = cost(quality).max(highest);
            }
        }
        highest
    }

    #[test]
    fn a_link_that_is_full_of_its_own_load_keeps_its_cost() {
        let backup = [(3, 20, 20, 0), (600, 20, 270, 0)];
        assert_eq!(highest_cost(&backup), 20);
        for pause in 0..30 {
            assert_eq!(
                highest_cost(&[&backup[..], &[(pause, 0, 20, 0)], &backup].concat()),
                20,
                "{pause} s"
            );
        }
        assert_eq!(
            highest_cost(&[(60, 5, 20, 0), backup[0], backup[1]]),
            20,
            "on top of other load"
        );
        assert_eq!(
            highest_cost(&[
                (60, 20, 20, 0),
                (5, 20, 40, 0),
                (5, 20, 60, 0),
                (5, 20, 99, 0)
            ]),
            20,
            "slowly"
        );
        assert_eq!(
            highest_cost(&[(3, 40, 20, 30), (60, 40, 270, 50), (3, 0, 20, 20)]),
            20,
            "a flood"
        );
    }

    #[test]
    fn load_does_not_hide_a_link_that_has_become_worse() {
        assert_eq!(
            highest_cost(&[(30, 20, 20, 0), (1, 20, 120, 0)]),
            120,
            "a new route"
        );
        assert_eq!(
            highest_cost(&[(30, 20, 20, 0), (1, 20, 25, 10)]),
            420,
            "loss without a queue"
        );
        assert_eq!(
            highest_cost(&[(30, 20, 270, 0), (5, 2, 270, 0)]),
            270,
            "another sender's queue"
        );
    }
}
