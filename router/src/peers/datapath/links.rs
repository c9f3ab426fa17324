//! Inter-site links: measures their quality, and finds the paths to other sites by it.
//!
//! ```text
//!  gateway heartbeats ──► SmoothedQuality ──► gateway's record ──► Topology, on every host ──► shortest paths
//! ```
//!
//! Only gateways measure, because two sites have far fewer gateway links than host pairs. A degradation is published at
//! once and an improvement only after a delay. This hysteresis keeps paths from flapping.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weft_gossip::{Mesh, PeerName};
use weft_sleeve::path::Path;

use super::costs::{Graph, Hops, Relayed, cost};
use super::paths::RELAY_PATHS;
use crate::peers::entries::{LinkQuality, RelayedPeer};

/// Round-trip loss below this percentage is not published, because such low values are mostly sampling noise.
const LOSSY: u16 = 10;
/// The smallest change in link quality that is published, in percentage points of loss or milliseconds of RTT.
const STEP: u16 = 5;
/// How long an improvement in link quality must last before it is published.
const IMPROVEMENT_DELAY: Duration = Duration::from_secs(30);
/// For this long after a link's first measurement, a lower RTT is published without `IMPROVEMENT_DELAY`.
const NEW_FOR: Duration = Duration::from_secs(20);
/// The cost of a link that has a session but no measurement yet, in milliseconds.
const UNMEASURED: u32 = 1000;
/// A link is reported as slow if it costs more than 1.5 times the best between the same sites, plus this many milliseconds.
const MARGIN: u32 = 40;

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
        Self { own_site, own: BTreeMap::new(), topology: Topology::default() }
    }

    /// Publishes the quality of our link to a gateway; `loss` is in per cent. Returns whether the record changed.
    pub(crate) fn publish(
        &mut self,
        to: PeerName,
        round_trip: Duration,
        loss: u8,
        mesh: &mut Mesh,
        now: Instant,
    ) -> bool {
        let quality = self.own.entry(to).or_default().follow(round_trip, loss, now);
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

    /// Returns the two gateways and the quality of each link that loses packets, or is much slower than another between
    /// the same two sites.
    pub(crate) fn degraded(&self) -> impl Iterator<Item = ([PeerName; 2], LinkQuality)> {
        let Topology { sites, links, .. } = &self.topology;
        let sites_of = move |[one, two]: &[PeerName; 2]| ends(sites.get(one), sites.get(two));
        let mut best = BTreeMap::new();
        for (gateways, quality) in links {
            let lowest = best.entry(sites_of(gateways)).or_insert(u32::MAX);
            *lowest = cost(*quality).min(*lowest);
        }
        links.iter().map(|(gateways, quality)| (*gateways, *quality)).filter(move |(gateways, quality)| {
            let best = best[&sites_of(gateways)];
            quality.loss > 0 || cost(*quality) > best + best / 2 + MARGIN
        })
    }

    /// Whether a path through relays is clearly cheaper than this gateway's own link to a peer.
    pub(crate) fn has_shortcut(&self, mesh: &Mesh, to: PeerName) -> bool {
        let Some(direct) = self.direct_cost(mesh, to) else { return false };
        self.graph(mesh, to).shortest(&BTreeSet::new()).is_some_and(|path| path.tie < direct)
    }

    /// Returns the paths to a peer that use no relay in `avoid`, best first. The result always includes the direct
    /// path, even if the peer cannot be reached directly.
    pub(crate) fn paths(&self, mesh: &Mesh, to: PeerName, avoid: &BTreeSet<PeerName>) -> Vec<Path> {
        let found = if self.site(mesh, to) == Some(self.own_site.as_str()) {
            alternatives(avoid, |avoid| {
                let relays =
                    mesh.relay_paths(to, avoid.clone(), |one, two| are_direct(mesh, one, two)).next()?;
                Some(Relayed { relays, tie: 0 })
            })
        } else {
            let graph = self.graph(mesh, to);
            alternatives(avoid, |avoid| graph.shortest(avoid))
        };
        let direct = self.direct_cost(mesh, to).unwrap_or(0);
        let (cheaper, others): (Vec<_>, Vec<_>) = found.iter().partition(|path| path.tie < direct);
        let through = |path: &Relayed| Path::through(&path.relays).ok();
        let others = others.into_iter().filter_map(through);
        cheaper.into_iter().filter_map(through).chain([Path::DIRECT]).chain(others).collect()
    }

    fn direct_cost(&self, mesh: &Mesh, to: PeerName) -> Option<u32> {
        self.topology.links.get(&ends(mesh.name(), to)).copied().map(cost)
    }

    fn site<'a>(&'a self, mesh: &'a Mesh, peer: PeerName) -> Option<&'a str> {
        if peer == mesh.name() { Some(&self.own_site) } else { Some(&mesh.record(peer)?.site) }
    }

    fn graph(&self, mesh: &Mesh, to: PeerName) -> Graph<'_> {
        let hops = |end| self.topology.hops(mesh, end, self.site(mesh, end).unwrap_or_default());
        let between = &self.topology.between;
        Graph { pair: ends(mesh.name(), to), first: hops(mesh.name()), between, last: hops(to) }
    }
}

/// A measurement with hysteresis: follows a large increase at once, and a large decrease after a delay.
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
}

impl SmoothedQuality {
    /// Takes a measurement, with `loss` in per cent, and returns the quality to publish.
    fn follow(&mut self, round_trip: Duration, loss: u8, now: Instant) -> LinkQuality {
        // Routers answer the first heartbeats late during startup, so a lower RTT on a new link is accepted at once.
        let is_new = now < *self.first_measured.get_or_insert(now) + NEW_FOR;
        let milliseconds = u16::try_from(round_trip.as_millis()).unwrap_or(u16::MAX);
        self.round_trip.follow(milliseconds, if is_new { Duration::ZERO } else { IMPROVEMENT_DELAY }, now);
        self.loss.follow(loss.into(), IMPROVEMENT_DELAY, now);
        if self.loss.value < LOSSY {
            self.loss = Hysteresis::default();
        }
        LinkQuality { round_trip: self.round_trip.value, loss: self.loss.value }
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
    /// The measured inter-site links, by their two gateways, with the worse of the two ends' measurements.
    links: BTreeMap<[PeerName; 2], LinkQuality>,
    between: BTreeMap<PeerName, Hops>,
}

impl Topology {
    fn of(mesh: &Mesh, own_site: &str) -> Self {
        let gateways = mesh.records().filter(|record| record.gateway.is_some() && mesh.reaches(record.name));
        let sites = gateways.map(|record| (record.name, record.site.clone())).collect();
        let mut topology = Self { sites, ..Self::default() };
        topology.sites.insert(mesh.name(), own_site.to_owned());
        for one in topology.sites.keys() {
            let entries = mesh.record_entries(*one).into_iter();
            for (two, reported) in entries.flat_map(|entries| entries.readable::<LinkQuality>()) {
                if topology.sites.contains_key(&two) && mesh.connected(*one, two) {
                    let quality = topology.links.entry(ends(*one, two)).or_default();
                    quality.round_trip = quality.round_trip.max(reported.round_trip);
                    quality.loss = quality.loss.max(reported.loss);
                }
            }
        }
        let between = topology.sites.iter().map(|(one, site)| (*one, topology.hops(mesh, *one, site)));
        topology.between = between.collect();
        topology
    }

    /// Returns the hops between a router of `site` and the gateways. Only a hop between sites needs a session.
    fn hops(&self, mesh: &Mesh, one: PeerName, site: &str) -> Hops {
        let mut hops = Hops::new();
        for (two, there) in self.sites.iter().filter(|(two, _)| **two != one) {
            let is_near = there == site;
            if (is_near || mesh.connected(one, *two)) && are_direct(mesh, one, *two) {
                let link = self.links.get(&ends(one, *two)).copied().map_or(UNMEASURED, cost);
                hops.insert(*two, if is_near { 0 } else { link });
            }
        }
        hops
    }
}

/// Whether neither of two routers says that it needs a relay to reach the other.
fn are_direct(mesh: &Mesh, one: PeerName, two: PeerName) -> bool {
    let sends =
        |from, to| mesh.record_entries(from).is_some_and(|entries| !entries.contains::<RelayedPeer>(&to));
    sends(one, two) && sends(two, one)
}

/// Finds relay-disjoint paths with `best`, which takes the relays to avoid. If there is only one (for example, because
/// a site has a single gateway), also returns, for each of its relays, a path that avoids that relay.
fn alternatives(
    avoid: &BTreeSet<PeerName>,
    best: impl Fn(&BTreeSet<PeerName>) -> Option<Relayed>,
) -> Vec<Relayed> {
    let mut taken = avoid.clone();
    let disjoint = std::iter::from_fn(|| best(&taken).inspect(|path| taken.extend(&path.relays)));
    let mut found: Vec<Relayed> = disjoint.take(RELAY_PATHS).collect();
    if let [only] = found.as_slice() {
        for relay in only.relays.clone() {
            let other = best(&(avoid | &BTreeSet::from([relay])));
            found.extend(other.filter(|other| found.iter().all(|known| known.relays != other.relays)));
        }
    }
    found
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
mod tests {
    use super::*;

    #[test]
    fn link_quality_degrades_at_once_and_improves_after_a_delay() {
        let (mut steady, start) = (SmoothedQuality::default(), Instant::now());
        let mut at = |second, round_trip, loss| {
            let quality =
                steady.follow(Duration::from_millis(round_trip), loss, start + Duration::from_secs(second));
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
            let round_trip = if second > 30 && second % 20 < 10 { 200 } else { 20 };
            let published =
                steady.follow(Duration::from_millis(round_trip), 0, start + Duration::from_secs(second));
            assert_eq!(published.round_trip, if second < 40 { 20 } else { 200 }, "after {second} s");
        }
    }
}
