//! For each peer: what works from here to there, what may be used, what is used, and why.
//!
//! The sender decides alone. A peer accepts frames from every carrier that its record offers, so a change concerns
//! nobody else and loses nothing.
//!
//! ```text
//!  record, session ──► Profile ────┐
//!  kernel's answers ─► probe.rs ───┼──► Peer::choose ──► Changed: the node updates the kernel and the data half
//!  data half's events ► paths.rs ──┘       (carrier and reason)
//! ```
//!
//! Fastpath is preferred. It is used where both records permit clear text between the two addresses and the peer's
//! kernel answers full-size probes. Otherwise the router encrypts: straight to the peer, or through relays while the
//! straight path is silent.
//!
//! With `--direct`, neighbours in one subnet that use fastpath are probed in a second way: without a tunnel. While the
//! network lets that through, it carries their IPv4 packets (`weft_fastpath::direct`), and VXLAN everything else.

mod links;
mod offer;
mod paths;
mod peer;
mod probe;
mod reason;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use weft_fastpath::{Card, MacAddr, Remote};
use weft_gossip::{Alarms, PeerName};

pub use links::{BadLinks, SteadyQuality};
pub use offer::{ClearText, Fastpath, Offer};
pub use peer::{Carrier, Choice, Peer, Profile};
pub use probe::Size;
pub use reason::Reason;

use crate::dataplane::{Command, Event};
use crate::sleeve::path::Path;
use paths::Paths;
use peer::SleeveChange;

/// How often a working VXLAN path is probed in a small mesh…
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// …and how much longer the pause gets with each peer, so that a large mesh sends a hundred probes a second.
const INTERVAL_PER_PEER: Duration = Duration::from_millis(10);
/// A peer whose own probes arrived within this time can reach us by VXLAN.
const HEARD_LATELY: Duration = Duration::from_secs(3);

/// What this router can carry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The UDP port of our sleeve; `None` with `--no-sleeve`.
    pub sleeve: Option<u16>,
    /// The UDP port of our VXLAN device; `None` with `--no-fastpath`.
    pub fastpath: Option<u16>,
    /// The containers' MTU, bytes.
    pub mtu: u16,
    /// Where frames may travel unencrypted.
    pub clear_text: ClearText,
}

/// What is true of this router for all peers.
#[derive(Debug)]
struct Here {
    config: Config,
    /// Whether the kernel can carry VXLAN, or why not; `None` before it was tried.
    kernel: Option<Result<(), String>>,
    /// The network card for packets without a tunnel, or why there is none; `None` without `--direct`.
    direct: Option<Result<Card, String>>,
}

/// What carries a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeCarrier {
    /// VXLAN.
    Vxlan,
    /// The network itself.
    Direct,
}

/// What the machine wants done.
#[derive(Debug)]
pub enum Output {
    /// Send a probe to the kernel of this peer.
    Probe {
        /// The peer.
        peer: PeerName,
        /// How large it has to be.
        size: Size,
        /// Which way it has to take.
        way: ProbeCarrier,
    },
    /// Tell the data half.
    Data(Command),
    /// Look for paths through relays to this peer, with [`Carriers::find_relays`].
    FindRelays {
        /// The peer.
        peer: PeerName,
    },
    /// The carrier of this peer, or its path, or only the reason has changed.
    Changed {
        /// The peer.
        peer: PeerName,
    },
    /// What this router offers has changed: its record has to say so.
    OfferChanged,
}

/// The carriers to all peers.
#[derive(Debug)]
pub struct Carriers {
    here: Here,
    peers: BTreeMap<PeerName, Peer>,
    /// Whose VXLAN device has which address.
    devices: BTreeMap<MacAddr, PeerName>,
    /// When each peer has something due.
    alarms: Alarms<PeerName>,
    outputs: VecDeque<Output>,
}

impl Carriers {
    /// Knows no peers yet.
    #[must_use]
    pub fn new(config: Config) -> Self {
        Self {
            here: Here { config, kernel: None, direct: None },
            peers: BTreeMap::new(),
            devices: BTreeMap::new(),
            alarms: Alarms::default(),
            outputs: VecDeque::new(),
        }
    }

    /// What this router's record says about its carriers.
    #[must_use]
    pub fn offer(&self) -> Offer {
        let fastpath = match (self.here.config.fastpath, &self.here.kernel) {
            (None, _) => Fastpath::SwitchedOff,
            (Some(_), None) => Fastpath::Impossible("the kernel is being prepared".to_owned()),
            (Some(_), Some(Err(why))) => Fastpath::Impossible(why.clone()),
            (Some(port), Some(Ok(()))) => Fastpath::Port(port),
        };
        let clear_text = self.here.config.clear_text.clone();
        let direct = self.here.direct.as_ref().and_then(|card| Some(card.as_ref().ok()?.mac));
        Offer { sleeve: self.here.config.sleeve, fastpath, clear_text, direct }
    }

    /// A peer became known, or something about it changed.
    pub fn set_peer(&mut self, name: PeerName, profile: Profile, now: Instant) {
        self.devices.insert(MacAddr::vxlan_of(name.as_u64()), name);
        let peer = self.peers.entry(name).or_insert_with(|| Peer::new(profile.clone()));
        let has_moved = peer.profile.other_site != profile.other_site;
        peer.profile = profile;
        if has_moved && peer.paths.is_some() {
            self.measure(name);
        }
        self.update(name, now);
    }

    /// A peer is gone for good.
    pub fn remove_peer(&mut self, name: PeerName) {
        if let Some(peer) = self.peers.remove(&name) {
            self.alarms.set(name, None);
            self.devices.remove(&MacAddr::vxlan_of(name.as_u64()));
            if peer.paths.is_some() {
                self.outputs.push_back(Output::Data(Command::EndSession { peer: name }));
            }
            self.outputs.push_back(Output::Changed { peer: name });
        }
    }

    /// The kernel can carry VXLAN now, or cannot any more.
    pub fn handle_kernel(&mut self, ready: Result<(), String>, now: Instant) {
        if self.here.kernel.as_ref() != Some(&ready) {
            self.here.kernel = Some(ready);
            self.offer_changed(now);
        }
    }

    /// The kernel can send and receive packets without a tunnel now, by this network card, or cannot any more.
    pub fn handle_direct(&mut self, card: Result<Card, String>, now: Instant) {
        if self.here.direct.as_ref() != Some(&card) {
            self.here.direct = Some(card);
            self.offer_changed(now);
            // Also where the carrier stays: packets are to be accepted.
            self.outputs.extend(self.peers.keys().map(|peer| Output::Changed { peer: *peer }));
        }
    }

    fn offer_changed(&mut self, now: Instant) {
        self.outputs.push_back(Output::OfferChanged);
        for name in self.peers.keys().copied().collect::<Vec<_>>() {
            self.update(name, now);
        }
    }

    /// The kernel of the peer with this VXLAN device has answered a probe that took this way.
    pub fn handle_answer(&mut self, device: MacAddr, way: ProbeCarrier, now: Instant) {
        let Some(name) = self.devices.get(&device).copied() else { return };
        let Some(peer) = self.peers.get_mut(&name) else { return };
        let probe = match way {
            ProbeCarrier::Vxlan => &mut peer.probe,
            ProbeCarrier::Direct => &mut peer.direct_probe,
        };
        if let Some(probe) = probe {
            probe.handle_answer(now);
            self.update(name, now);
        }
    }

    /// A probe that the peer with this VXLAN device sent to our kernel has arrived.
    pub fn handle_heard(&mut self, device: MacAddr, now: Instant) {
        let name = self.devices.get(&device);
        if let Some(peer) = name.and_then(|name| self.peers.get_mut(name)) {
            peer.heard_at = Some(now);
        }
    }

    /// The data half has measured a path.
    pub fn handle_data(&mut self, event: &Event, now: Instant) {
        let Event::Path { peer: name, path, state } = event else { return };
        if let Some(paths) = self.peers.get_mut(name).and_then(|peer| peer.paths.as_mut()) {
            paths.handle_path(*path, *state, now);
            self.update(*name, now);
        }
    }

    /// The answer to [`Output::FindRelays`]. `find` returns paths through relays, the best first, and is told which relays to
    /// avoid.
    pub fn find_relays(
        &mut self,
        name: PeerName,
        find: impl Fn(&BTreeSet<PeerName>) -> Vec<Path>,
        now: Instant,
    ) {
        let unreached = self.peers.iter().filter(|(_, peer)| peer.is_unreached());
        let unreached = unreached.map(|(name, _)| *name).collect();
        let Some(paths) = self.peers.get_mut(&name).and_then(|peer| peer.paths.as_mut()) else { return };
        let before = paths.all();
        paths.find_relays(&unreached, find);
        if paths.all() != before {
            self.measure(name);
            self.update(name, now);
        }
    }

    /// A peer answers again, so a path to it is looked for at once, and as eagerly as at first.
    pub fn handle_return(&mut self, name: PeerName, now: Instant) {
        if let Some(paths) = self.peers.get_mut(&name).and_then(|peer| peer.paths.as_mut()) {
            paths.search_anew(now);
            self.update(name, now);
        }
    }

    /// When [`Carriers::handle_timeout`] wants to be called.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.alarms.next()
    }

    /// Time has passed.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.alarms.next().is_none_or(|due| now < due) {
            return;
        }
        let interval = self.probe_interval();
        for name in self.alarms.due(now + probe::EARLY) {
            let Some(peer) = self.peers.get_mut(&name) else { continue };
            peer.hears_probes = peer.heard_at.is_some_and(|at| now < at + HEARD_LATELY);
            for (way, probe) in
                [(ProbeCarrier::Vxlan, &mut peer.probe), (ProbeCarrier::Direct, &mut peer.direct_probe)]
            {
                let Some(probe) = probe else { continue };
                probe.advance(now);
                if let Some(size) = probe.handle_timeout(interval, now) {
                    self.outputs.push_back(Output::Probe { peer: name, size, way });
                }
            }
            if peer.paths.as_mut().is_some_and(|paths| paths.handle_timeout(now)) {
                self.outputs.push_back(Output::FindRelays { peer: name });
            }
            self.update(name, now);
        }
    }

    /// The next thing the machine wants done.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// What is known of a peer.
    #[must_use]
    pub fn peer(&self, name: PeerName) -> Option<&Peer> {
        self.peers.get(&name)
    }

    /// What this router can carry.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.here.config
    }

    /// The peers that should be reached straight and are reached only through relays.
    #[must_use]
    pub fn relayed(&self) -> BTreeSet<PeerName> {
        let relayed = |peer: &Peer| {
            matches!(peer.choice.carrier, Some(Carrier::Sleeve(_)))
                && peer.paths.as_ref().is_some_and(Paths::is_relayed)
        };
        self.peers.iter().filter(|(_, peer)| relayed(peer)).map(|(name, _)| *name).collect()
    }

    /// What the kernel must know of a peer, without the addresses behind it; `None` if no frames are exchanged with it.
    #[must_use]
    pub fn remote(&self, name: PeerName) -> Option<Remote> {
        self.peers.get(&name).filter(|peer| !peer.profile.other_cluster).map(|peer| peer.remote(&self.here))
    }

    fn probe_interval(&self) -> Duration {
        let peers = u32::try_from(self.peers.len()).unwrap_or(u32::MAX);
        PROBE_INTERVAL.max(INTERVAL_PER_PEER.saturating_mul(peers))
    }

    /// Something about a peer has changed: starts and ends what measures its carriers, and chooses again.
    fn update(&mut self, name: PeerName, now: Instant) {
        let Some(peer) = self.peers.get_mut(&name) else { return };
        peer.update_probes(&self.here, now);
        let sleeve = peer.update_sleeve(&self.here, now);
        if sleeve == SleeveChange::Ended {
            self.outputs.push_back(Output::Data(Command::EndSession { peer: name }));
        }
        // The data half needs a path even while fastpath is in use: for the frames that were captured just before the change.
        let path = peer.paths.as_ref().and_then(Paths::used);
        if std::mem::replace(&mut peer.path_in_use, path) != path {
            self.outputs.push_back(Output::Data(Command::Use { peer: name, path }));
        }
        let choice = peer.choose(&self.here);
        if choice != peer.choice || sleeve == SleeveChange::Ended {
            peer.choice = choice;
            self.outputs.push_back(Output::Changed { peer: name });
        }
        self.alarms.set(name, peer.deadline());
        if sleeve == SleeveChange::Started {
            self.measure(name);
        }
    }

    /// Has heartbeats sent on all paths to a peer.
    fn measure(&mut self, name: PeerName) {
        let paths = self.paths(name);
        let other_site = self.peer(name).is_some_and(|peer| peer.profile.other_site);
        self.outputs.push_back(Output::Data(Command::Measure { peer: name, paths, other_site }));
    }

    /// The paths by which sleeve tries to reach a peer, the best first; none while it is not needed.
    #[must_use]
    pub fn paths(&self, name: PeerName) -> Vec<Path> {
        self.peers.get(&name).and_then(|peer| peer.paths.as_ref()).map(Paths::all).unwrap_or_default()
    }
}
