//! Datapath selection: for each peer, which datapaths are allowed, which work, which one is used,
//! and why.
//!
//! The sender decides alone. A peer accepts frames on every datapath that its record offers, so a
//! switch needs no coordination and loses no frames.
//!
//! ```text
//!  record, session ───► profile.rs: what is allowed ──┐
//!  probe replies ─────► probe.rs: does VXLAN work? ───┼──► Peer::choose ──► Changed
//!  data plane events ─► paths.rs: does sleeve work? ──┘
//! ```
//!
//! Fastpath is preferred. It is used if both records allow plaintext between the two addresses and
//! the peer's kernel answers full-size probes. Otherwise frames take sleeve: directly, or through
//! relays while the direct path is down.
//!
//! With `--native-routing`, fastpath peers in the same subnet are also probed without
//! encapsulation. While those probes succeed, IPv4 packets are routed natively
//! (`weft_fastpath::native`), and VXLAN carries everything else.
//!
//! Three crates share the choice of a path. Gossip ranks the peer's addresses, and keeps a session
//! on the best that answers. Sleeve measures that one address, and the relayed paths that this
//! module gives it. The other addresses are not measured, so two lines between the same hosts are
//! never compared by their quality.
//!
//! ```text
//!  gossip ──one address──► sleeve ──up or down, RTT, loss──► this module
//!     ▲                      ▲                                  │  │
//!     │                      └── paths to measure, path to use ─┘  │
//!     └─────── no direct frames: check the session, or move it ────┘
//! ```
//!
//! By the timers, this follows when a private line between two gateways is cut, while a third site
//! can relay and the public addresses work:
//!
//! | after about | what happens |
//! |---|---|
//! | 0.25 s | A heartbeat is overdue. Gossip pings the session, and sleeve measures the relay. |
//! | 0.6 s | Three retries have failed. Frames take the relay. |
//! | 2.5 s | The ping has timed out. A session opens at the public address, and sleeve follows. |
//! | 6 s | The direct path has been up for 3 s, so frames leave the relay. |
//! | the repair | A session on the private line answers pings for 15 s, and then takes over. |

mod costs;
mod links;
mod load;
mod offer;
mod paths;
mod peer;
mod probe;
mod profile;
mod reason;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use weft_fastpath::{MacAddr, Nic, ProbeDatapath, ProbeEvent};
use weft_gossip::{PeerName, Timers};
use weft_sleeve::dataplane::Command;
use weft_sleeve::path::{Path, PathState};

pub(crate) use links::SiteLinks;
pub use offer::{Fastpath, Offer, Plaintext};
use paths::Paths;
pub use peer::Peer;
pub use probe::Size;
use profile::LocalHost;
pub(crate) use profile::Profiles;
pub use profile::{DatapathConfig, Profile};
pub use reason::{Choice, Datapath, Reason};

/// How long a probe received from a peer counts as evidence that inbound VXLAN from that peer
/// works.
const RECENT_PROBE: Duration = Duration::from_secs(3);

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
    /// Look up the route to this peer again. A changed source address would explain why its probes
    /// are lost.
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
    /// The end of the pause after a burst of probes.
    paused_until: Option<Instant>,
    /// The peers whose first probes wait for a generation of the desired kernel state.
    awaiting_kernel: BTreeMap<PeerName, u64>,
    outputs: VecDeque<DatapathOutput>,
}

impl Datapaths {
    /// Creates a selector without peers. The initial offer includes VXLAN, because the previous
    /// run's kernel state stays in use. If VXLAN is unavailable, the offer is corrected before any
    /// peer sees this router's record.
    #[must_use]
    pub fn new(config: DatapathConfig) -> Self {
        Self {
            local: LocalHost {
                config,
                kernel: Ok(()),
                native: None,
            },
            peers: BTreeMap::new(),
            devices: BTreeMap::new(),
            timers: Timers::default(),
            paused_until: None,
            awaiting_kernel: BTreeMap::new(),
            outputs: VecDeque::from([DatapathOutput::OfferChanged]),
        }
    }

    /// Adds a peer or updates its profile.
    pub fn set_peer(&mut self, name: PeerName, profile: Profile, now: Instant) {
        self.devices.insert(MacAddr::vxlan_of(name.as_u64()), name);
        let peer = self
            .peers
            .entry(name)
            .or_insert_with(|| Peer::new(name, &self.local));
        let before = std::mem::replace(&mut peer.profile, profile);
        // The first record of a restarted peer lacks its VXLAN source address, but its kernel still
        // sends from there. Keep the address, or our source filter would drop those packets.
        if peer.is_probed() && before.address == peer.profile.address {
            peer.profile.source = peer.profile.source.or(before.source);
        }
        self.outputs
            .extend(profile_commands(name, &before, &peer.profile));
        // The data plane learns this flag from `Command::Measure`.
        if before.other_site != peer.profile.other_site {
            self.outputs.extend(peer.measure());
        }
        peer.start_allowed_probes(&self.local, now);
        self.update(name, now);
    }

    /// Forgets a peer that was removed from the cluster.
    pub fn remove_peer(&mut self, name: PeerName) {
        let Some(peer) = self.peers.remove(&name) else {
            return;
        };
        self.timers.set(name, None);
        self.devices.remove(&MacAddr::vxlan_of(name.as_u64()));

        if peer.paths.is_some() {
            self.outputs
                .push_back(DatapathOutput::SleeveEnded { peer: name });
        }
        // Undo what `set_peer` has configured in the data plane.
        let commands = profile_commands(name, &peer.profile, &Profile::default());
        self.outputs.extend(commands.into_iter().rev());
        self.outputs
            .push_back(DatapathOutput::Changed { peer: name });
    }

    /// Sets the container MTU in bytes, which is the size of the next full-size probes.
    pub(crate) fn set_mtu(&mut self, mtu: u16) {
        self.local.config.mtu = mtu;
    }

    /// Handles VXLAN becoming available or unavailable in the local kernel.
    pub(crate) fn handle_kernel(&mut self, ready: Result<(), String>, now: Instant) {
        if self.local.kernel != ready {
            self.local.kernel = ready;
            self.offer_changed(now);
        }
    }

    /// Handles a change of the NIC for native routing. An error gives the reason why native routing
    /// is unavailable.
    pub(crate) fn handle_native(&mut self, nic: Result<Nic, String>, now: Instant) {
        if self.local.native.as_ref() != Some(&nic) {
            self.local.native = Some(nic);
            self.offer_changed(now);
            // Even if a peer's datapath is unchanged, the kernel needs rules that accept its
            // natively routed packets.
            self.outputs.extend(
                self.peers
                    .keys()
                    .map(|peer| DatapathOutput::Changed { peer: *peer }),
            );
        }
    }

    fn offer_changed(&mut self, now: Instant) {
        self.outputs.push_back(DatapathOutput::OfferChanged);
        for peer in self.peers.values_mut() {
            peer.start_allowed_probes(&self.local, now);
        }
        for name in self.peers.keys().copied().collect::<Vec<_>>() {
            self.update(name, now);
        }
    }

    /// Holds back the first probes to a peer until the reconciler has applied the update with this
    /// `generation` number (`reconcile/updates.rs`). Without the peer's FDB entry, they would be
    /// flooded to all other peers.
    pub(crate) fn wait_for_kernel(&mut self, name: PeerName, generation: u64) {
        if self.schedule_first_probes(name, None) {
            self.awaiting_kernel.insert(name, generation);
        }
    }

    /// Releases the probes that have waited for this generation of the desired state, or for an
    /// earlier one.
    pub(crate) fn handle_applied(&mut self, generation: u64, now: Instant) {
        let ready = Vec::from_iter(
            self.awaiting_kernel
                .extract_if(.., |_, awaited| *awaited <= generation),
        );
        for (name, _) in ready {
            self.schedule_first_probes(name, Some(now));
        }
    }

    /// Schedules the probes that have never been sent: at `now`, or with `None` at the time when
    /// the wait for the peer's FDB entry times out. Returns whether there are any.
    fn schedule_first_probes(&mut self, name: PeerName, now: Option<Instant>) -> bool {
        let Some(peer) = self.peers.get_mut(&name) else {
            return false;
        };
        let mut has_any = false;
        for probe in peer.probe.iter_mut().chain(&mut peer.native_probe) {
            if probe.is_new() {
                probe.schedule_first(now);
                has_any = true;
            }
        }
        self.timers.set(name, peer.deadline());
        has_any
    }

    /// Sends the probes that are due, and counts those that have timed out.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.poll_timeout().is_none_or(|due| now < due) {
            return;
        }
        let interval = probe::interval(self.peers.len());
        let mut sent = 0;
        for name in self.timers.due(now + probe::EARLY) {
            if sent >= probe::BURST {
                self.paused_until = Some(now + probe::BURST_PAUSE);
                break;
            }
            let Some(peer) = self.peers.get_mut(&name) else {
                continue;
            };
            peer.hears_probes = peer.heard_at.is_some_and(|at| now < at + RECENT_PROBE);
            let mac = MacAddr::vxlan_of(name.as_u64());
            for probe in peer.probe.iter_mut().chain(&mut peer.native_probe) {
                let Some(size) = probe.handle_timeout(interval, now) else {
                    continue;
                };
                sent += 1;
                if probe.is_failing() {
                    self.outputs
                        .push_back(DatapathOutput::FindRoute { peer: name });
                }
                self.outputs.push_back(DatapathOutput::Probe {
                    mac,
                    size,
                    datapath: probe.datapath,
                });
            }

            let needs_relays = match &mut peer.paths {
                Some(paths) => paths.handle_timeout(now),
                None => false,
            };
            if needs_relays {
                self.outputs
                    .push_back(DatapathOutput::FindRelays { peer: name });
            }
            self.update(name, now);
        }
    }

    /// Handles a probe reply from a peer's kernel, or a probe that the peer sent.
    pub fn handle_probe(&mut self, event: ProbeEvent, now: Instant) {
        let (ProbeEvent::Reply(device)
        | ProbeEvent::Reflected(device)
        | ProbeEvent::Request(device)) = event;
        let Some(name) = self.devices.get(&device).copied() else {
            return;
        };

        let Some(peer) = self.peers.get_mut(&name) else {
            return;
        };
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
        if let Some(paths) = self
            .peers
            .get_mut(&name)
            .and_then(|peer| peer.paths.as_mut())
        {
            paths.handle_path(path, state, now);
            self.update(name, now);
        }
    }

    /// Re-evaluates a peer: starts or stops sleeve, and selects the datapath.
    fn update(&mut self, name: PeerName, now: Instant) {
        let Some(peer) = self.peers.get_mut(&name) else {
            return;
        };
        peer.start_or_end_sleeve(&mut self.outputs, now);
        // The data plane needs a path even while fastpath is in use, for frames captured just
        // before the switch.
        let path = peer.paths.as_ref().and_then(Paths::used);
        if path != peer.path_in_use {
            peer.path_in_use = path;
            self.outputs
                .push_back(DatapathOutput::Data(Command::Use { peer: name, path }));
        }

        let choice = peer.choose(&self.local);
        if choice != peer.choice {
            tracing::debug!(
                peer = %name,
                datapath = ?choice.datapath,
                reason = choice.reason.to_string(),
                "datapath chosen"
            );
            peer.choice = choice;
            self.outputs
                .push_back(DatapathOutput::Changed { peer: name });
        }
        self.timers.set(name, peer.deadline());
    }

    /// Handles [`DatapathOutput::FindRelays`]. `find` takes the relays to avoid and returns relayed
    /// paths, best first.
    pub fn find_relays(
        &mut self,
        name: PeerName,
        find: impl Fn(&BTreeSet<PeerName>) -> Vec<Path>,
        now: Instant,
    ) {
        let unreached = self.peers.iter().filter(|(_, peer)| peer.is_unreached());
        let unreached = unreached.map(|(name, _)| *name).collect();
        let all_paths = self.peers.values().filter_map(|peer| peer.paths.as_ref());
        let silent_peers = all_paths
            .filter(|paths| !paths.answers() && paths.has_direct())
            .count();
        let Some(peer) = self.peers.get_mut(&name) else {
            return;
        };
        let Some(paths) = &mut peer.paths else { return };
        paths.silent_peers = u32::try_from(silent_peers).unwrap_or(u32::MAX);
        let before = paths.all();
        paths.find_relays(&unreached, find);
        if paths.all() != before {
            self.outputs.extend(peer.measure());
            self.update(name, now);
        }
    }

    /// Restarts the path search, with its backoff reset, for a peer that has become reachable
    /// again.
    pub fn handle_return(&mut self, name: PeerName, now: Instant) {
        if let Some(paths) = self
            .peers
            .get_mut(&name)
            .and_then(|peer| peer.paths.as_mut())
        {
            paths.restart_search(now);
            self.update(name, now);
        }
    }

    /// Returns when [`Datapaths::handle_timeout`] is next due.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.timers
            .next()
            .map(|due| self.paused_until.map_or(due, |until| until.max(due)))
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

    /// Returns the peers with a direct sleeve path, if none of their paths has a result yet.
    pub(crate) fn untried(&self) -> impl DoubleEndedIterator<Item = &PeerName> {
        self.peers.iter().filter_map(|(name, peer)| {
            let paths = peer.paths.as_ref()?;
            (paths.has_direct() && paths.is_untried()).then_some(name)
        })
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
        self.peers
            .iter()
            .filter(|(_, peer)| peer.is_relayed())
            .map(|(name, _)| *name)
            .collect()
    }

    /// Returns the candidate sleeve paths to a peer, best first. The list is empty while sleeve is
    /// not needed.
    #[must_use]
    pub fn paths(&self, name: PeerName) -> Vec<Path> {
        self.peers
            .get(&name)
            .and_then(|peer| peer.paths.as_ref())
            .map(Paths::all)
            .unwrap_or_default()
    }
}

/// Returns the commands that take the data plane from one profile of a peer to another.
fn profile_commands(peer: PeerName, old: &Profile, new: &Profile) -> Vec<DatapathOutput> {
    let mut commands = Vec::new();
    if old.sleeve != new.sleeve {
        let address = new.sleeve;
        commands.push(Command::Address { peer, address });
    }
    if old.unused != new.unused {
        let addresses = new.unused.clone();
        commands.push(Command::UnusedAddresses { peer, addresses });
    }
    if old.downlink != new.downlink {
        let rate = new.downlink;
        commands.push(Command::DownlinkRate { peer, rate });
    }
    commands.into_iter().map(DatapathOutput::Data).collect()
}
