//! Datapath selection: for each peer, which datapaths are allowed, which work, which one is used, and why.
//!
//! The sender decides alone. A peer accepts frames on every datapath that its record offers, so a switch needs no
//! coordination and loses no frames.
//!
//! ```text
//!  record, session ───► profile.rs: what is allowed ──┐
//!  probe replies ─────► probe.rs: does VXLAN work? ───┼──► Peer::choose ──► Changed: the node updates the
//!  data plane events ─► paths.rs: does sleeve work? ──┘                     data plane and the kernel
//! ```
//!
//! Fastpath is preferred. It is used if both records allow plaintext between the two addresses and the peer's kernel
//! answers full-size probes. Otherwise frames take sleeve: directly, or through relays while the direct path is down.
//!
//! With `--native-routing`, fastpath peers in the same subnet are also probed without encapsulation. While those probes
//! succeed, IPv4 packets are routed natively (`weft_fastpath::native`), and VXLAN carries everything else.

mod links;
mod offer;
mod paths;
mod probe;
mod profile;
mod reason;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use weft_fastpath::{Hop, MacAddr, Nic, ProbeDatapath, ProbeEvent, Remote, Underlay, Uplink};
use weft_gossip::{PeerName, Timers};
use weft_sleeve::dataplane::Command;
use weft_sleeve::path::{Path, PathState};
use weft_sleeve::suite::Suite;

pub(crate) use links::SiteLinks;
pub use offer::{Fastpath, Offer, Plaintext};
use paths::{Paths, Quality};
pub use probe::Size;
use probe::{Probe, State};
pub(crate) use profile::Profiles;
use profile::{Allowed, LocalHost};
pub use profile::{DatapathConfig, Profile};
pub use reason::{Choice, Datapath, Reason};

/// How long a probe received from a peer counts as evidence that inbound VXLAN from that peer works.
const RECENT_PROBE: Duration = Duration::from_secs(3);
/// How long to wait for a first sleeve heartbeat reply before a peer without a datapath counts as cut off.
const SEARCH_TIME: Duration = Duration::from_secs(1);
/// How long a sleeve session is kept on standby after fastpath recovers.
const KEEP_SLEEVE: Duration = Duration::from_secs(30);

/// An effect that the state machine requests.
#[derive(Debug)]
pub enum DatapathOutput {
    /// Send a probe to the kernel of a peer.
    Probe {
        /// The MAC address of the peer's VXLAN device.
        mac: MacAddr,
        /// The size of the probe.
        size: Size,
        /// The datapath to probe.
        datapath: ProbeDatapath,
    },
    /// Send a command to the data plane.
    Data(Command),
    /// Sleeve is no longer needed for this peer: end its session and any handshake.
    SleeveEnded {
        /// The peer.
        peer: PeerName,
    },
    /// Search for relayed paths to this peer with [`Datapaths::find_relays`].
    FindRelays {
        /// The peer.
        peer: PeerName,
    },
    /// Look up the route to this peer again. A changed source address would explain why its probes are lost.
    FindRoute {
        /// The peer.
        peer: PeerName,
    },
    /// The peer's datapath, its path, or the reason for the choice has changed.
    Changed {
        /// The peer.
        peer: PeerName,
    },
    /// The datapaths that this router offers have changed: publish the new offer in its record.
    OfferChanged,
}

/// The state machine that selects the datapath to each peer.
#[derive(Debug)]
pub struct Datapaths {
    local: LocalHost,
    peers: BTreeMap<PeerName, Peer>,
    /// The peers by the MAC address of their VXLAN device.
    devices: BTreeMap<MacAddr, PeerName>,
    /// The next deadline of each peer.
    timers: Timers<PeerName>,
    outputs: VecDeque<DatapathOutput>,
}

impl Datapaths {
    /// Creates a selector without peers. The initial offer includes VXLAN, because the previous run's kernel state
    /// stays in use. If VXLAN is unavailable, the offer is corrected before any peer sees this router's record.
    #[must_use]
    pub fn new(config: DatapathConfig) -> Self {
        Self {
            local: LocalHost { config, kernel: Ok(()), native: None },
            peers: BTreeMap::new(),
            devices: BTreeMap::new(),
            timers: Timers::default(),
            outputs: VecDeque::from([DatapathOutput::OfferChanged]),
        }
    }

    /// Adds a peer or updates its profile.
    pub fn set_peer(&mut self, name: PeerName, profile: Profile, now: Instant) {
        self.devices.insert(MacAddr::vxlan_of(name.as_u64()), name);
        let peer = self.peers.entry(name).or_insert_with(|| Peer::new(name, &self.local));
        let before = std::mem::replace(&mut peer.profile, profile);
        // The first record of a restarted router lacks the source address, from which its kernel keeps sending.
        if peer.is_probed() && before.address == peer.profile.address {
            peer.profile.source = peer.profile.source.or(before.source);
        }
        if before.sleeve != peer.profile.sleeve {
            self.outputs.push_back(DatapathOutput::Data(Command::Address {
                peer: name,
                address: peer.profile.sleeve,
            }));
        }
        if before.other_site != peer.profile.other_site {
            self.outputs.extend(peer.measure());
        }
        peer.start_allowed_probes(&self.local, now);
        self.update(name, now);
    }

    /// Forgets a peer that was removed from the cluster.
    pub fn remove_peer(&mut self, name: PeerName) {
        if let Some(peer) = self.peers.remove(&name) {
            self.timers.set(name, None);
            self.devices.remove(&MacAddr::vxlan_of(name.as_u64()));
            if peer.paths.is_some() {
                self.outputs.push_back(DatapathOutput::SleeveEnded { peer: name });
            }
            if peer.profile.sleeve.is_some() {
                self.outputs.push_back(DatapathOutput::Data(Command::Address { peer: name, address: None }));
            }
            self.outputs.push_back(DatapathOutput::Changed { peer: name });
        }
    }

    /// Handles VXLAN becoming available or unavailable in the local kernel.
    pub fn handle_kernel(&mut self, ready: Result<(), String>, now: Instant) {
        if self.local.kernel != ready {
            self.local.kernel = ready;
            self.offer_changed(now);
        }
    }

    /// Handles a change of the NIC for native routing. An error gives the reason why native routing is unavailable.
    pub fn handle_native(&mut self, nic: Result<Nic, String>, now: Instant) {
        if self.local.native.as_ref() != Some(&nic) {
            self.local.native = Some(nic);
            self.offer_changed(now);
            // Even if a peer's datapath is unchanged, the kernel needs rules that accept its natively routed packets.
            self.outputs.extend(self.peers.keys().map(|peer| DatapathOutput::Changed { peer: *peer }));
        }
    }

    fn offer_changed(&mut self, now: Instant) {
        self.outputs.push_back(DatapathOutput::OfferChanged);
        self.peers.values_mut().for_each(|peer| peer.start_allowed_probes(&self.local, now));
        for name in self.peers.keys().copied().collect::<Vec<_>>() {
            self.update(name, now);
        }
    }

    /// Sends the probes that are due, and counts those that have timed out.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.timers.next().is_none_or(|due| now < due) {
            return;
        }
        let interval = probe::interval(self.peers.len());
        for name in self.timers.due(now + probe::EARLY) {
            let Some(peer) = self.peers.get_mut(&name) else { continue };
            peer.hears_probes = peer.heard_at.is_some_and(|at| now < at + RECENT_PROBE);
            let mac = MacAddr::vxlan_of(name.as_u64());
            for probe in peer.probe.iter_mut().chain(&mut peer.native_probe) {
                let due = probe.handle_timeout(interval, now);
                if due.is_some() && probe.is_failing() {
                    self.outputs.push_back(DatapathOutput::FindRoute { peer: name });
                }
                self.outputs.extend(due.map(|size| DatapathOutput::Probe {
                    mac,
                    size,
                    datapath: probe.datapath,
                }));
            }
            if peer.paths.as_mut().is_some_and(|paths| paths.handle_timeout(now)) {
                self.outputs.push_back(DatapathOutput::FindRelays { peer: name });
            }
            self.update(name, now);
        }
    }

    /// Handles a probe reply from a peer's kernel, or a probe that the peer sent.
    pub fn handle_probe(&mut self, event: ProbeEvent, now: Instant) {
        let (ProbeEvent::Reply(device) | ProbeEvent::Reflected(device) | ProbeEvent::Request(device)) = event;
        let Some(name) = self.devices.get(&device).copied() else { return };
        let Some(peer) = self.peers.get_mut(&name) else { return };
        let probe = match event {
            ProbeEvent::Reply(_) => &mut peer.probe,
            ProbeEvent::Reflected(_) => &mut peer.native_probe,
            ProbeEvent::Request(_) => {
                peer.heard_at = Some(now);
                return;
            }
        };
        if let Some(probe) = probe {
            probe.handle_answer(now);
            self.update(name, now);
        }
    }

    /// Handles a path measurement from the data plane.
    pub fn handle_path(&mut self, name: PeerName, path: Path, state: PathState, now: Instant) {
        if let Some(paths) = self.peers.get_mut(&name).and_then(|peer| peer.paths.as_mut()) {
            paths.handle_path(path, state, now);
            self.update(name, now);
        }
    }

    /// Re-evaluates a peer: starts or stops sleeve, and selects the datapath.
    fn update(&mut self, name: PeerName, now: Instant) {
        let Some(peer) = self.peers.get_mut(&name) else { return };
        peer.start_or_end_sleeve(&mut self.outputs, now);
        // The data plane needs a path even while fastpath is in use, for frames captured just before the switch.
        let path = peer.paths.as_ref().and_then(Paths::used);
        if path != peer.path_in_use {
            peer.path_in_use = path;
            self.outputs.push_back(DatapathOutput::Data(Command::Use { peer: name, path }));
        }
        let choice = peer.choose(&self.local);
        if choice != peer.choice {
            peer.choice = choice;
            self.outputs.push_back(DatapathOutput::Changed { peer: name });
        }
        self.timers.set(name, peer.deadline());
    }

    /// Handles [`DatapathOutput::FindRelays`]. `find` takes the relays to avoid and returns relayed paths, best first.
    pub fn find_relays(
        &mut self,
        name: PeerName,
        find: impl Fn(&BTreeSet<PeerName>) -> Vec<Path>,
        now: Instant,
    ) {
        let unreached = self.peers.iter().filter(|(_, peer)| peer.is_unreached());
        let unreached = unreached.map(|(name, _)| *name).collect();
        let Some(peer) = self.peers.get_mut(&name) else { return };
        let Some(paths) = &mut peer.paths else { return };
        let before = paths.all();
        paths.find_relays(&unreached, find);
        if paths.all() != before {
            self.outputs.extend(peer.measure());
            self.update(name, now);
        }
    }

    /// Restarts the path search, with its backoff reset, for a peer that has become reachable again.
    pub fn handle_return(&mut self, name: PeerName, now: Instant) {
        if let Some(paths) = self.peers.get_mut(&name).and_then(|peer| peer.paths.as_mut()) {
            paths.restart_search(now);
            self.update(name, now);
        }
    }

    /// Returns when [`Datapaths::handle_timeout`] is next due.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.timers.next()
    }

    /// Returns the next effect to execute.
    pub fn poll_output(&mut self) -> Option<DatapathOutput> {
        self.outputs.pop_front()
    }

    /// Returns the datapath state of a peer.
    #[must_use]
    pub fn peer(&self, name: PeerName) -> Option<&Peer> {
        self.peers.get(&name)
    }

    /// Returns the local datapath configuration.
    #[must_use]
    pub fn config(&self) -> &DatapathConfig {
        &self.local.config
    }

    /// Returns the offer to publish in this router's record.
    #[must_use]
    pub fn offer(&self) -> Offer {
        self.local.offer()
    }

    /// Returns the peers that are relayed because their preferred direct path is down.
    #[must_use]
    pub fn relayed(&self) -> BTreeSet<PeerName> {
        let relayed = |peer: &Peer| {
            matches!(peer.choice.datapath, Some(Datapath::Sleeve(_)))
                && peer.paths.as_ref().is_some_and(Paths::is_relayed)
        };
        self.peers.iter().filter(|(_, peer)| relayed(peer)).map(|(name, _)| *name).collect()
    }

    /// Returns the candidate sleeve paths to a peer, best first. The list is empty while sleeve is not needed.
    #[must_use]
    pub fn paths(&self, name: PeerName) -> Vec<Path> {
        self.peers.get(&name).and_then(|peer| peer.paths.as_ref()).map(Paths::all).unwrap_or_default()
    }
}

/// The datapath state of one peer.
#[derive(Clone, Debug)]
pub struct Peer {
    name: PeerName,
    profile: Profile,
    allowed: Allowed,
    /// Probes of the VXLAN path, while fastpath is allowed.
    probe: Option<Probe>,
    /// Probes of native routing, while it is allowed.
    native_probe: Option<Probe>,
    /// When a probe sent by the peer last arrived. `hears_probes` is true if that was within `RECENT_PROBE`.
    heard_at: Option<Instant>,
    hears_probes: bool,
    /// The sleeve paths to the peer; `None` while sleeve is not needed.
    paths: Option<Paths>,
    /// The path in the last `Command::Use` sent to the data plane.
    path_in_use: Option<Path>,
    /// When to end the sleeve session, which is kept for `KEEP_SLEEVE` after fastpath recovers.
    keep_until: Option<Instant>,
    choice: Choice,
}

impl Peer {
    fn new(name: PeerName, local: &LocalHost) -> Self {
        Self {
            name,
            profile: Profile::default(),
            allowed: local.allows(&Profile::default()),
            probe: None,
            native_probe: None,
            heard_at: None,
            hears_probes: false,
            paths: None,
            path_in_use: None,
            keep_until: None,
            choice: Choice { datapath: None, reason: Reason::NoOffer },
        }
    }

    /// Recomputes the allowed datapaths. Fastpath and native routing are probed only while they are allowed.
    fn start_allowed_probes(&mut self, local: &LocalHost, now: Instant) {
        self.allowed = local.allows(&self.profile);
        let vxlan = self.probe.take().unwrap_or_else(|| Probe::new(ProbeDatapath::Vxlan, now));
        let native = self.native_probe.take().unwrap_or_else(|| Probe::new(ProbeDatapath::Native, now));
        self.probe = self.allowed.fastpath.is_ok().then_some(vxlan);
        self.native_probe = self.allowed.native.is_ok().then_some(native);
    }

    /// Starts sleeve if VXLAN is not allowed or is failing. Ends sleeve once it has been unneeded for `KEEP_SLEEVE`.
    fn start_or_end_sleeve(&mut self, outputs: &mut VecDeque<DatapathOutput>, now: Instant) {
        if self.probe.as_ref().is_none_or(Probe::is_failing) && self.allowed.sleeve.is_ok() {
            self.keep_until = None;
            let direct = self.profile.address.is_some();
            if self.paths.as_ref().is_none_or(|paths| paths.has_direct() != direct) {
                self.paths = Some(Paths::new(direct, now));
                outputs.extend(self.measure());
            }
        } else if self.paths.is_some() && self.keep_until.is_none() {
            self.keep_until = Some(now + KEEP_SLEEVE);
        } else if self.keep_until.is_some_and(|until| now >= until) {
            (self.paths, self.keep_until) = (None, None);
            outputs.extend([
                DatapathOutput::SleeveEnded { peer: self.name },
                DatapathOutput::Changed { peer: self.name },
            ]);
        }
    }

    /// Returns the command that starts heartbeats on every sleeve path to this peer; `None` while sleeve is not needed.
    fn measure(&self) -> Option<DatapathOutput> {
        let paths = self.paths.as_ref()?.all();
        Some(DatapathOutput::Data(Command::Measure {
            peer: self.name,
            paths,
            other_site: self.profile.other_site,
        }))
    }

    /// Selects the datapath for frames to this peer. The peer takes no part in the choice: it accepts frames on every
    /// datapath that its record offers.
    fn choose(&self, local: &LocalHost) -> Choice {
        let (datapath, reason) = match (self.fastpath(local), self.sleeve()) {
            (Ok(reason), _) if local.native.is_none() => (Some(Datapath::Fastpath), reason),
            (Ok(reason), _) => match self.native() {
                Ok(()) => (Some(Datapath::Native), reason),
                Err(reason) => (Some(Datapath::Fastpath), reason),
            },
            (Err(reason), Ok(path)) => (Some(Datapath::Sleeve(path)), reason),
            // Sleeve is unusable, so use VXLAN even though it carries only small packets.
            (Err(reason @ Reason::PathTooSmall { .. }), Err(_)) => (Some(Datapath::Fastpath), reason),
            (Err(reason @ (Reason::NoOffer | Reason::OtherCluster | Reason::OtherSecret)), Err(_)) => {
                (None, reason)
            }
            (Err(fastpath), Err(sleeve)) => (None, Reason::Neither(Box::new(sleeve), Box::new(fastpath))),
        };
        Choice { datapath, reason }
    }

    /// Checks whether fastpath works. `Ok` says why plaintext is allowed; `Err` says why fastpath is unusable.
    fn fastpath(&self, local: &LocalHost) -> Result<Reason, Reason> {
        let their_port = self.allowed.fastpath.clone()?;
        let port = local.config.fastpath.unwrap_or(their_port);
        match self.probe.as_ref().map_or(State::Untried, Probe::state) {
            State::Works if local.config.plaintext == Plaintext::Everywhere => Ok(Reason::Plaintext),
            State::Works => Ok(Reason::Trusted),
            State::Untried => Err(Reason::FastpathUntried),
            State::Recovering => Err(Reason::FastpathRecovering),
            State::TooSmall => Err(Reason::PathTooSmall { needs: self.largest_packet(&local.config) }),
            State::Silent if self.hears_probes => Err(Reason::FastpathBlockedThere { port: their_port }),
            State::Silent => Err(Reason::FastpathBlocked { port }),
        }
    }

    /// Returns the sleeve path in use, or the reason why sleeve is unusable.
    fn sleeve(&self) -> Result<Path, Reason> {
        self.allowed.sleeve.clone()?;
        let paths = self.paths.as_ref().ok_or(Reason::SleeveUntried)?;
        paths.used().ok_or_else(|| paths.failure_reason())
    }

    /// Returns `Ok` if native routing works, or the reason why it is unusable.
    fn native(&self) -> Result<(), Reason> {
        self.allowed.native.clone()?;
        match self.native_probe.as_ref().map_or(State::Untried, Probe::state) {
            State::Works => Ok(()),
            State::Untried => Err(Reason::NativeUntried),
            State::Recovering => Err(Reason::NativeRecovering),
            State::Silent | State::TooSmall => Err(Reason::NativeBlocked),
        }
    }

    /// Returns the earliest deadline of the probes and paths.
    fn deadline(&self) -> Option<Instant> {
        let probes = self.probe.iter().chain(&self.native_probe).map(Probe::deadline);
        probes.chain(self.paths.as_ref().and_then(Paths::deadline)).chain(self.keep_until).min()
    }

    /// Returns the desired kernel state for this peer and its endpoints; `None` if it belongs to another cluster.
    #[must_use]
    pub fn remote(&self, endpoints: BTreeMap<MacAddr, BTreeSet<IpAddr>>) -> Option<Remote> {
        let used = self.choice.datapath == Some(Datapath::Native);
        (!self.profile.other_cluster).then(|| Remote {
            address: self.profile.address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
            source: self.profile.source,
            port: self.allowed.fastpath.clone().unwrap_or_default(),
            allows_fastpath: self.is_probed(),
            uplink: self.uplink(),
            native: self.allowed.native.clone().ok().map(|mac| Hop { mac, used }),
            endpoints,
        })
    }

    /// Returns the bridge port for frames to this peer. While no datapath is known to work, VXLAN is used in two cases:
    /// before the first probe result, because it nearly always works, and when sleeve is not allowed.
    fn uplink(&self) -> Option<Uplink> {
        match self.choice.datapath {
            Some(Datapath::Native | Datapath::Fastpath) => Some(Uplink::Fastpath),
            Some(Datapath::Sleeve(_)) => Some(Uplink::Sleeve),
            None if self.is_untried() => Some(Uplink::Fastpath),
            None => (self.is_probed() && self.allowed.sleeve.is_err()).then_some(Uplink::Fastpath),
        }
    }

    /// Whether this peer is being probed over VXLAN, which is the case whenever fastpath is allowed.
    #[must_use]
    pub fn is_probed(&self) -> bool {
        self.probe.is_some()
    }

    /// Whether the first VXLAN probes are still outstanding.
    fn is_untried(&self) -> bool {
        self.probe.as_ref().is_some_and(|probe| probe.state() == State::Untried)
    }

    /// Whether all datapaths have been tried and none works.
    fn is_unreached(&self) -> bool {
        let untried = self.is_untried() || self.paths.as_ref().is_some_and(Paths::is_untried);
        self.choice.datapath.is_none() && !untried
    }

    /// Whether the peer may be down: no datapath works, or VXLAN probes are lost in both directions.
    #[must_use]
    pub fn may_be_gone(&self) -> bool {
        self.choice.datapath.is_none() || matches!(self.choice.reason, Reason::FastpathBlocked { .. })
    }

    /// Whether the peer has been without a datapath for longer than a path search takes.
    #[must_use]
    pub fn is_cut_off(&self, now: Instant) -> bool {
        // Limit the wait to `SEARCH_TIME`: if the sleeve handshake never completes, the paths stay untried forever.
        let tried = |paths: &Paths| !paths.is_untried() || now >= paths.silent_since() + SEARCH_TIME;
        self.choice.datapath.is_none() && !self.is_untried() && self.paths.as_ref().is_none_or(tried)
    }

    /// Whether the direct path may just be slow under load, in which case relaying would only add load. Allows
    /// `extra_timeout` twice: once for the handshake reply and once for the first heartbeat reply.
    #[must_use]
    pub fn may_be_late(&self, extra_timeout: Duration, now: Instant) -> bool {
        self.paths
            .as_ref()
            .is_some_and(|paths| paths.has_direct() && now < paths.silent_since() + 2 * extra_timeout)
    }

    /// Returns the inputs of the datapath selection as JSON, for `weft report`.
    #[must_use]
    pub fn report(&self) -> serde_json::Value {
        serde_json::json!({
            "address": self.profile.address,
            "address_is_confirmed": self.profile.confirmed,
            "our_address": self.profile.our_address,
            "source": self.profile.source,
            "our_source": self.profile.our_source,
            "offer": self.profile.offer,
            "fastpath_probes": self.probe.as_ref().map(Probe::state),
            "native_probes": self.native_probe.as_ref().map(Probe::state),
            "its_probes_arrive": self.hears_probes,
            "reason": self.choice().reason.to_string(),
        })
    }

    /// Returns the size in bytes of a full-size container packet after VXLAN encapsulation.
    fn largest_packet(&self, local: &DatapathConfig) -> u16 {
        local.mtu.saturating_add(self.profile.address.map_or(Underlay::V4, Underlay::of).overhead())
    }

    /// Returns the peer's address and offer.
    #[must_use]
    pub fn profile(&self) -> &Profile {
        &self.profile
    }

    /// Whether sleeve is active for this peer, either in use or on standby while frames take fastpath.
    #[must_use]
    pub fn has_sleeve(&self) -> bool {
        self.paths.is_some()
    }

    /// Returns the selected datapath and the reason for it.
    #[must_use]
    pub fn choice(&self) -> &Choice {
        &self.choice
    }

    /// Returns the RTT of the datapath in use, once measured.
    #[must_use]
    pub fn round_trip(&self) -> Option<Duration> {
        match &self.choice.datapath {
            Some(Datapath::Native) => self.native_probe.as_ref().and_then(Probe::round_trip),
            Some(Datapath::Fastpath) => self.probe.as_ref().and_then(Probe::round_trip),
            Some(Datapath::Sleeve(_)) => self.quality().map(|quality| quality.round_trip),
            None => None,
        }
    }

    /// Returns the path MTU of the datapath in use, in bytes.
    #[must_use]
    pub fn mtu(&self, local: &DatapathConfig) -> Option<u16> {
        match &self.choice.datapath {
            Some(Datapath::Native) => Some(local.mtu),
            Some(Datapath::Fastpath) => Some(self.largest_packet(local)),
            Some(Datapath::Sleeve(_)) => self.quality().map(|quality| quality.mtu),
            None => None,
        }
    }

    /// Returns the recent heartbeat loss in per cent; `None` unless sleeve is in use, as only sleeve has heartbeats.
    #[must_use]
    pub fn loss(&self) -> Option<u8> {
        let Some(Datapath::Sleeve(_)) = self.choice.datapath else { return None };
        self.quality().map(|quality| quality.loss)
    }

    /// Returns the cipher suite that encrypts frames to this peer; `None` unless they use sleeve.
    #[must_use]
    pub fn suite(&self) -> Option<Suite> {
        let Some(Datapath::Sleeve(_)) = self.choice.datapath else { return None };
        self.allowed.sleeve.as_ref().ok().copied()
    }

    fn quality(&self) -> Option<Quality> {
        self.paths.as_ref().and_then(Paths::quality)
    }
}
