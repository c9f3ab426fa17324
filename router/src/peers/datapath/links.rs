//! Inter-site links: measures their quality, and orders paths so that bad links are avoided.
//!
//! ```text
//!  gateway heartbeats ──► SmoothedQuality ──► gateway's record ──► BadLinks, on every host ──► paths, best first
//! ```
//!
//! Only gateways measure, because two sites have far fewer gateway links than host pairs. A degradation is published at
//! once and an improvement only after a delay. This hysteresis keeps paths from flapping.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weft_gossip::{Mesh, PeerName};
use weft_sleeve::path::Path;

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
/// In a link's cost, one per cent of loss counts as this many milliseconds of RTT.
const COST_OF_LOSS: u32 = 20;
/// A link is inferior if its cost exceeds 1.5 times that of the best link plus this many milliseconds.
const MARGIN: u32 = 40;

/// This router's view of the inter-site links.
#[derive(Debug)]
pub(crate) struct SiteLinks {
    own_site: String,
    /// The links of this gateway to other sites.
    own: BTreeMap<PeerName, SmoothedQuality>,
    pub(crate) bad: BadLinks,
}

impl SiteLinks {
    pub(crate) fn new(own_site: String) -> Self {
        Self { own_site, own: BTreeMap::new(), bad: BadLinks::default() }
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

    /// Recomputes the bad links, and returns whether they changed.
    pub(crate) fn regrade(&mut self, mesh: &Mesh) -> bool {
        let before = std::mem::replace(&mut self.bad, BadLinks::of(mesh, &self.own_site));
        before != self.bad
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

fn cost(quality: LinkQuality) -> u32 {
    u32::from(quality.round_trip) + COST_OF_LOSS * u32::from(quality.loss)
}

/// The grade of an inter-site link. Variants are ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Grade {
    Good,
    /// The link loses packets, but no other link between the same two sites is much better. A detour through a third
    /// site may be better.
    Lossy,
    /// Another link between the same two sites has a much lower cost (RTT and loss).
    Inferior,
}

/// Sorts the two ends of a link, so that both directions have the same key.
fn ends<T: Ord>(one: T, two: T) -> [T; 2] {
    if one <= two { [one, two] } else { [two, one] }
}

/// The links to avoid where possible, keyed by their two gateways.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct BadLinks(BTreeMap<[PeerName; 2], (Grade, LinkQuality)>);

impl BadLinks {
    /// Grades the inter-site links from the gateways' records, using the worse of the two ends' measurements.
    fn of(mesh: &Mesh, own_site: &str) -> Self {
        let gateways = mesh.records().filter(|record| record.gateway.is_some() && mesh.reaches(record.name));
        let mut sites: BTreeMap<PeerName, &str> =
            gateways.map(|record| (record.name, record.site.as_str())).collect();
        sites.insert(mesh.name(), own_site);
        let mut between_sites: BTreeMap<[&str; 2], BTreeMap<[PeerName; 2], LinkQuality>> = BTreeMap::new();
        for (one, here) in &sites {
            for (two, reported) in
                mesh.record_entries(*one).into_iter().flat_map(|entries| entries.readable::<LinkQuality>())
            {
                let Some(there) = sites.get(&two).filter(|_| mesh.connected(*one, two)) else { continue };
                let quality =
                    between_sites.entry(ends(*here, *there)).or_default().entry(ends(*one, two)).or_default();
                quality.round_trip = quality.round_trip.max(reported.round_trip);
                quality.loss = quality.loss.max(reported.loss);
            }
        }
        let mut bad = Self::default();
        between_sites.into_values().for_each(|links| bad.compare(links));
        bad
    }

    /// Compares all links between two sites, and adds the bad ones.
    fn compare(&mut self, links: BTreeMap<[PeerName; 2], LinkQuality>) {
        let best = links.values().copied().map(cost).min().unwrap_or_default();
        for (gateways, quality) in links {
            if cost(quality) > best + best / 2 + MARGIN {
                self.0.insert(gateways, (Grade::Inferior, quality));
            } else if quality.loss > 0 {
                self.0.insert(gateways, (Grade::Lossy, quality));
            }
        }
    }

    /// Returns the two gateways and the quality of each bad link.
    pub(crate) fn iter(&self) -> impl Iterator<Item = ([PeerName; 2], LinkQuality)> {
        self.0.iter().map(|(gateways, (_, quality))| (*gateways, *quality))
    }

    /// Whether the link between two gateways is bad.
    pub(crate) fn contains(&self, one: PeerName, two: PeerName) -> bool {
        self.grade(one, two) != Grade::Good
    }

    fn grade(&self, one: PeerName, two: PeerName) -> Grade {
        self.0.get(&ends(one, two)).map_or(Grade::Good, |(grade, _)| *grade)
    }

    /// Returns the paths to a peer that use no relay in `avoid`, best first. The result always includes the direct
    /// path, ranked by the grade of its link, even if the peer cannot be reached directly.
    pub(crate) fn paths(&self, mesh: &Mesh, to: PeerName, avoid: &BTreeSet<PeerName>) -> Vec<Path> {
        let mut paths = Vec::new();
        let grades: BTreeSet<Grade> = self.0.values().map(|(grade, _)| *grade).chain([Grade::Good]).collect();
        for worst in grades {
            if self.grade(mesh.name(), to) == worst {
                paths.push(Path::DIRECT);
            }
            for path in through_relays(mesh, to, avoid, |one, two| self.grade(one, two) <= worst) {
                if !paths.contains(&path) {
                    paths.push(path);
                }
            }
        }
        paths
    }
}

/// Finds relay-disjoint paths to a peer. If there is only one (for example, because a site has a single gateway), also
/// returns, for each of its relays, a path that avoids that relay.
fn through_relays(
    mesh: &Mesh,
    to: PeerName,
    avoid: &BTreeSet<PeerName>,
    usable: impl Fn(PeerName, PeerName) -> bool,
) -> Vec<Path> {
    let sends =
        |from, to| mesh.record_entries(from).is_some_and(|entries| !entries.contains::<RelayedPeer>(&to));
    let usable = |one, two| sends(one, two) && sends(two, one) && usable(one, two);
    let mut found: Vec<_> = mesh.relay_paths(to, avoid.clone(), usable).take(RELAY_PATHS).collect();
    if let [only] = found.as_slice() {
        for relay in only.clone() {
            found.extend(mesh.relay_paths(to, avoid | &BTreeSet::from([relay]), usable).next());
        }
    }
    found.iter().filter_map(|relays| Path::through(relays).ok()).collect()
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
    fn links_are_graded_against_the_best_between_their_sites() {
        let grades = |links: [(u16, u16); 2]| {
            let gateways = [[1, 2], [1, 3]].map(|names| names.map(PeerName::from_u64));
            let qualities = links.map(|(round_trip, loss)| LinkQuality { round_trip, loss });
            let mut bad = BadLinks::default();
            bad.compare(gateways.into_iter().zip(qualities).collect());
            gateways.map(|[one, two]| bad.grade(two, one))
        };
        assert_eq!(grades([(250, 0), (300, 0)]), [Grade::Good, Grade::Good]);
        assert_eq!(grades([(20, 0), (200, 0)]), [Grade::Good, Grade::Inferior]);
        assert_eq!(grades([(20, 28), (200, 0)]), [Grade::Inferior, Grade::Good]);
        assert_eq!(grades([(20, 12), (20, 15)]), [Grade::Lossy, Grade::Lossy]);
        assert_eq!(grades([(20, 12), (20, 40)]), [Grade::Lossy, Grade::Inferior]);
    }
}
