//! The links between sites, and their faults. These come in addition to the faults of `faults.rs`.

use std::time::Duration;

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use super::World;
use super::events::HostId;
use super::faults::Fault;
use super::paths::{INTERFACE_MTU, Quality, Traffic, pairs};

/// The one-way latency between two sites, in milliseconds.
const LATENCY: std::ops::Range<u64> = 2..120;
/// The smallest path MTU between sites, in bytes.
const SMALLEST_MTU: usize = 1280;
/// The time between two faults, and the duration of one, in milliseconds. Some outlast a NAT
/// mapping.
const PAUSE: std::ops::Range<u64> = 500..12_000;
const LASTS: std::ops::Range<u64> = 200..35_000;

impl World {
    /// Gives the links between each two sites a latency and an MTU, and schedules their faults. One
    /// link in three has a latency of its own, as if through another provider.
    pub(super) fn connect_sites(&mut self) {
        for (one, two) in pairs(self.sites.all.len()).filter(|(one, two)| one < two) {
            let latency = Duration::from_millis(self.rng.random_range(LATENCY));
            let mtu = self
                .rng
                .random_range(SMALLEST_MTU..2 * INTERFACE_MTU - SMALLEST_MTU)
                .min(INTERFACE_MTU);
            // A little loss is normal. It ends with the faults, so that every later loss is a
            // router's.
            let lost = self.rng.random_range(0..30);
            for (here, there) in self.links(|from, to| (from, to) == (one, two)) {
                let own = Duration::from_millis(self.rng.random_range(LATENCY));
                let latency = if self.rng.random_ratio(1, 3) {
                    own
                } else {
                    latency
                };
                let usual = Quality {
                    jitter: latency / 20,
                    mtu,
                    ..Quality::GOOD
                };
                for path in [(here, there), (there, here)] {
                    self.network.paths.lay(path, latency, usual);
                    self.begin_fault(
                        Fault::Bad(path, Quality { lost, ..usual }),
                        self.faults.until,
                    );
                }
            }
        }
        if self.sites.all.len() > 1 {
            self.plan_wan_fault();
        }
    }

    /// In some worlds, makes a link of the second gateway of site 0 lossy for good. Routers must
    /// then use the first.
    pub(super) fn draw_lossy_link(&mut self) -> Option<(HostId, HostId)> {
        let mut links = self.links(|from, _| from == 0);
        links.retain(|(from, _)| !self.sites.is_first(*from));
        let (one, two) = *links.choose(&mut self.rng).filter(|_| self.rng.random())?;
        let lost = self.rng.random_range(150..350);
        for path in [(one, two), (two, one)] {
            self.network.paths.set_loss(path, lost);
        }
        // Without the first gateway, there would be no good link.
        self.faults.peers_go = false;
        self.faults.has_lossy_link = true;
        Some((one, two))
    }

    /// The paths from gateway to gateway for which `chosen` accepts the numbers of the two sites.
    fn links(&self, chosen: impl Fn(usize, usize) -> bool) -> Vec<(HostId, HostId)> {
        let sites = &self.sites;
        let is_link =
            |from, to| sites.is_gateway(from) && sites.is_gateway(to) && sites.are_apart(from, to);
        let links = pairs(self.hosts.len()).filter(|(from, to)| is_link(*from, *to));
        links
            .filter(|(from, to)| chosen(sites.number(*from), sites.number(*to)))
            .collect()
    }

    fn plan_wan_fault(&mut self) {
        let pause = Duration::from_millis(self.rng.random_range(PAUSE));
        if self.now() + pause < self.faults.until {
            self.network.after(pause, |world| {
                world.draw_wan_fault();
                world.plan_wan_fault();
            });
        }
    }

    fn draw_wan_fault(&mut self) {
        let site = self.rng.random_range(0..self.sites.all.len());
        let lasts = Duration::from_millis(self.rng.random_range(LASTS));
        let links = self.links(|from, to| from == site || to == site);
        let Some(&(one, two)) = links.choose(&mut self.rng) else {
            return;
        };
        let is_shared = !self.sites.all[site].edge.accepts_dials();
        let lossy = Quality {
            lost: self.rng.random_range(50..400),
            ..self.network.paths.usual((one, two))
        };
        let (what, faults) = match self.rng.random_range(0..if is_shared { 8 } else { 5 }) {
            0 => (
                "is cut off".to_owned(),
                vec![Fault::Blocked(links, Traffic::ALL)],
            ),
            1 => {
                let inbound = self.links(|_, to| to == site);
                (
                    "receives nothing".to_owned(),
                    vec![Fault::Blocked(inbound, Traffic::ALL)],
                )
            }
            2 => {
                let link = Fault::Blocked(vec![(one, two), (two, one)], Traffic::ALL);
                (
                    format!("loses the link between host{one} and host{two}"),
                    vec![link],
                )
            }
            3 | 4 => {
                let link = [(one, two), (two, one)].map(|path| Fault::Bad(path, lossy));
                (
                    format!("has {lossy:?} between host{one} and host{two}"),
                    link.into(),
                )
            }
            5 => {
                self.nat.forget(site);
                ("loses its NAT mappings".to_owned(), Vec::new())
            }
            6 => {
                self.nat.renumber(site);
                self.nat.forget(site);
                ("gets another public address".to_owned(), Vec::new())
            }
            _ => {
                self.nat.renumber(site);
                links.iter().for_each(|link| self.network.sever(*link));
                (
                    "gets another public address, and its NAT keeps the old mappings".to_owned(),
                    Vec::new(),
                )
            }
        };
        self.note(format!("site {site} {what}, {lasts:?}"));
        faults
            .into_iter()
            .for_each(|fault| self.begin_fault(fault, lasts));
    }
}
