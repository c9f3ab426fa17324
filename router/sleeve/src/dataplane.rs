//! The data plane: forwards frames from this host's bridge to the bridges of its peers.
//!
//! ```text
//!  sending host                                              receiving host
//!  ────────────                                              ──────────────
//!  1 handle_captured    frame from the bridge                5 Opener::open       decrypt
//!  2 forward            look up the peer                     6 Session::receive   replay check
//!  3 Session::send      fragment and pack                    7 Reassembler::add   reassemble
//!  4 Transmit::seal     encrypt                              8 deliver            to the bridge
//!        │                                                         │
//!        ╰─▶ Outputs::transmits ─▶ network, optional relays ─▶     ╰─▶ Outputs::frames ─▶ bridge
//! ```
//!
//! Broadcast, multicast and unknown unicast frames are flooded: each peer in the flood set gets a
//! copy. In front of a slow link, frames and relayed datagrams wait between steps 2 and 3
//! (`egress.rs`).
//!
//! A peer that has announced its multicast groups gets only these and the link-local ones
//! (`groups.rs`).
//!
//! Each router has one [`Dataplane`]. It knows nothing about the mesh: the control plane sends it
//! [`Command`]s and receives [`Event`]s.
//!
//! Several threads drive it under one lock (`io/dataplane.rs`). A thread submits everything it has
//! read as one *batch*, between [`Dataplane::begin_batch`] and [`Dataplane::end_batch`]. Datagrams
//! are finished at the end of the batch, so small frames can share one. The expensive work happens
//! outside the lock: reading, steps 4 and 5, and writing.

mod command;
mod counters;
mod downlink;
mod egress;
mod event;
mod groups;
#[cfg(test)]
mod tests;

pub use command::Command;
pub use counters::{Counters, FrameCount, IoCounters};
pub use event::Event;
pub use groups::is_always_flooded;

use crate::{
    RejectReason,
    batch::Batch,
    chunk::{Chunk, Chunks, MAX_FRAME, VnetHeader},
    drop_reason::DropReason,
    flow::FlowHasher,
    frame::{Frame, OwnedFrame},
    handshake::Mac1Check,
    keys::{Cipher, KeyLimits, SessionKeys},
    offload::Offload,
    packet::{Data, Destination, Egress, Opened, Opener, Transmit},
    paths::{HIGH_LATENCY, MeasuredPaths},
    queue::{Origin, Packet},
    relay::{CONTROL_FLOW, RelayHeader},
    route::{PeerAddresses, Route, udp_overhead},
    session::{Session, SessionConfig},
};
use egress::Links;
use groups::Groups;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};
use weft_gossip::{PeerName, Psk, Timers};
use weft_mac::MacAddr;

/// The size of an Ethernet header (destination, source and EtherType), in bytes.
const ETHERNET_HEADER: usize = 14;
/// The number of idle peers whose MTU and lanes a starting router probes each second. The probes
/// take ten times the packets of a handshake, and would delay the handshakes with the other peers.
const PROBED_PER_SECOND: usize = 64;

/// The initial configuration of the data plane.
#[derive(Debug, Clone)]
pub struct Setup {
    /// This router's name.
    pub me: PeerName,
    /// This router's public Noise key, for verifying `mac1` of handshake messages.
    pub noise_key: [u8; 32],
    /// The cluster's pre-shared key, for the same purpose.
    pub psk: Psk,
    /// The thresholds for rekeying.
    pub limits: KeyLimits,
}

/// The I/O that the driver must perform after a batch.
#[derive(Default)]
pub struct Outputs {
    /// Frames to inject into the bridge, with their offload metadata.
    pub frames: Vec<OwnedFrame>,
    /// Datagrams to encrypt and send.
    pub transmits: Vec<Transmit>,
}

/// The data plane of one router.
pub struct Dataplane {
    config: SessionConfig,
    switch: Switch,
    groups: Groups,
    /// The peers whose frames are dropped.
    held: BTreeSet<PeerName>,
    sessions: BTreeMap<PeerName, Session>,
    /// The receive keys. Copy-on-write, because threads hold a reference while they decrypt outside
    /// the lock.
    opener: Arc<Opener>,
    mac1_check: Mac1Check,
    /// The underlay address of each peer.
    addresses: PeerAddresses,
    timers: Timers<PeerName>,
    links: Links,
    batch: Batch,
    counters: Counters,
}

impl Dataplane {
    /// Creates a data plane without peers.
    pub fn new(setup: &Setup, now: Instant) -> Self {
        Self {
            config: SessionConfig {
                me: setup.me,
                limits: setup.limits,
                lanes: 1,
                epoch: now,
                sessions: 0,
            },
            switch: Switch::default(),
            groups: Groups::default(),
            held: BTreeSet::new(),
            sessions: BTreeMap::new(),
            opener: Arc::new(Opener::new(setup.me)),
            mac1_check: Mac1Check::new(&setup.noise_key, &setup.psk),
            addresses: PeerAddresses::new(setup.me),
            timers: Timers::default(),
            links: Links::new(now),
            batch: Batch::new(now),
            counters: Counters::default(),
        }
    }

    /// Sets the number of lanes per session. The default is one, and the maximum is
    /// [`crate::packet::LANES`].
    #[must_use]
    pub fn with_lanes(mut self, lanes: u8) -> Self {
        self.config.lanes = lanes;
        self
    }

    /// Perturbs the flow labels of relayed frames, so that an observer cannot compute the label of
    /// a given flow.
    #[must_use]
    pub fn with_flow_seed(mut self, seed: u64) -> Self {
        self.batch.flows = FlowHasher::new(seed);
        for shaper in &mut self.links.shapers {
            shaper.set_seed(seed);
        }
        self.links.downlinks.seed = seed;
        self
    }

    /// Starts a batch of the worker with the index `thread`, which is also its lane (its UDP source
    /// port, see `paths/lanes.rs`). `done` holds the outputs of earlier batches; their buffers are
    /// recycled, leaving it empty.
    pub fn begin_batch(&mut self, thread: u8, done: &mut Outputs) {
        self.batch.thread = thread;
        for (frame, _) in done.frames.drain(..) {
            self.batch.frame_pool.recycle(frame);
        }
        for transmit in done.transmits.drain(..) {
            self.batch.transmit_pool.recycle(transmit.into_buffer());
        }
    }

    /// Frees the buffers that are kept for reuse.
    pub(crate) fn free_spares(&mut self) {
        self.batch.frame_pool.clear();
        self.batch.transmit_pool.clear();
    }

    /// Handles a frame captured from the bridge's sleeve port.
    pub fn handle_captured(&mut self, frame: &[u8], vnet: Option<VnetHeader>, now: Instant) {
        self.batch.now = now;
        self.counters.captured.add(frame.len());
        let frame = Frame {
            bytes: frame,
            vnet: vnet.filter(|vnet| !vnet.is_plain()),
        };
        if let Err(reason) = self.forward(frame) {
            self.counters.drop_captured(frame.bytes, reason, now);
        }
    }

    /// Sends a frame to the peer that hosts its destination MAC, or floods it if that MAC is
    /// unknown or multicast.
    fn forward(&mut self, frame: Frame<'_>) -> Result<(), DropReason> {
        let (destination, _) = Switch::admit(frame.bytes)?;
        if let Some(vnet) = frame.vnet
            && !Offload::from(vnet).is_valid_for(frame.bytes)
        {
            return Err(DropReason::BadOffload);
        }
        let Some(peer) = self.switch.peers.get(&destination) else {
            self.flood(frame);
            return Ok(());
        };
        self.send_frame(*peer, frame)?;
        self.counters.forwarded.add(frame.bytes.len());
        Ok(())
    }

    /// Returns the current receive keys. Drop the result right after decrypting, or it keeps
    /// expired keys in memory.
    pub fn opener(&self) -> Arc<Opener> {
        Arc::clone(&self.opener)
    }

    /// Handles a received datagram, given the result of [`Opener::open`].
    pub fn handle_datagram(&mut self, opened: &Result<Opened<'_>, RejectReason>, now: Instant) {
        self.batch.now = now;
        self.counters.datagrams += 1;
        let taken = match opened {
            Ok(Opened::Data(data)) => self.receive(data),
            Ok(Opened::Handshake(reply_to, message)) => self.handshake(*reply_to, message),
            Ok(Opened::ForOthers(from, header, datagram)) => self.relay(*from, header, datagram),
            Err(reason) => Err(*reason),
        };
        if let Err(reason) = taken {
            self.counters.reject(reason);
        }
    }

    /// Passes a decrypted datagram to its sender's session.
    fn receive(&mut self, data: &Data<'_>) -> Result<(), RejectReason> {
        // Other lanes come from send-only ports, and a relayed datagram has the relay's address.
        let is_from_main_port = data.header.lane() == 0 && data.arrival.back.is_direct();
        if is_from_main_port && !self.addresses.is_at(data.peer, data.arrival.from) {
            self.follow_moved_peer(data);
        }
        let session = self
            .sessions
            .get_mut(&data.peer)
            .ok_or(RejectReason::UnknownIndex)?;
        let earlier_frames = self.batch.frames.len();
        let received = session.receive(data, &mut self.batch);
        if self.held.contains(&data.peer) {
            for (frame, _) in self.batch.frames.drain(earlier_frames..) {
                self.counters.drop(DropReason::PolicyPending);
                self.batch.frame_pool.recycle(frame);
            }
        }
        received?;
        // Only frames count as load on an inter-site link. A control chunk has a datagram of its
        // own, so the first chunk decides.
        if session.paths.is_inter_site()
            && matches!(Chunks::new(data.chunks).next(), Some(Ok(Chunk::Frame(..))))
        {
            // The first relay of the return path is the one that delivered the datagram.
            let hop = data.arrival.back.relays().first().unwrap_or(&data.peer);
            self.count_received(*hop, data.arrival.from, &[data.length]);
        }
        Ok(())
    }

    /// Ends a batch: finishes the datagrams and appends all pending I/O to `outputs`. Returns
    /// `true` if the caller should poll for new events and a new timeout. A batch of frames alone
    /// rarely requires that.
    pub fn end_batch(&mut self, outputs: &mut Outputs) -> bool {
        while let Some(peer) = self.batch.packing.pop_front() {
            let hop = self.first_hop(peer);
            let egress = self.egress_to(hop);
            if let Some(session) = self.sessions.get_mut(&peer) {
                session.flush(hop, egress, &mut self.batch);
            }
        }
        self.count_sent();
        let has_changes =
            !self.batch.changed.is_empty() || self.has_events() || self.links.deadline().is_some();
        self.report_changes();
        self.pin_sources();
        outputs.transmits.append(&mut self.batch.transmits);
        self.deliver(outputs);
        has_changes
    }

    /// Moves the frames received in this batch to `outputs`, unless the switch drops them.
    fn deliver(&mut self, outputs: &mut Outputs) {
        for (frame, vnet) in self.batch.frames.drain(..) {
            if let Err(reason) = Switch::admit(&frame) {
                self.counters.drop(reason);
                self.batch.frame_pool.recycle(frame);
            } else {
                self.counters.injected.add(frame.len());
                outputs.frames.push((frame, vnet));
            }
        }
    }

    /// Sends a copy of the frame to each peer in the flood set, except those whose announced
    /// multicast groups exclude it.
    fn flood(&mut self, frame: Frame<'_>) {
        self.counters.flooded.add(frame.bytes.len());
        let group = groups::stream_group(frame.bytes);
        let peers = std::mem::take(&mut self.switch.flood);
        for peer in &peers {
            if !self.groups.wants(*peer, group) {
                continue;
            }
            if let Err(reason) = self.send_frame(*peer, frame) {
                self.counters
                    .drop_captured(frame.bytes, reason, self.batch.now);
            }
        }
        self.switch.flood = peers;
    }

    /// Passes a handshake message to the control plane if it passes the cheap `mac1` check.
    fn handshake(&mut self, reply_to: Destination, message: &[u8]) -> Result<(), RejectReason> {
        if !self.mac1_check.passes(message) {
            return Err(RejectReason::BadHandshake);
        }
        self.batch.events.push_back(Event::Handshake {
            reply_to,
            bytes: message.to_vec(),
        });
        Ok(())
    }

    /// Whether this is a datagram with frames that this router would relay. The worker queues only
    /// those: control traffic must not wait, and an invalid datagram is rejected at once.
    pub fn is_transit(&self, from: SocketAddr, header: &RelayHeader) -> bool {
        header.flow != CONTROL_FLOW && self.addresses.next_hop(header, from).is_ok()
    }

    /// Applies the pinned source addresses and ports, so that NATs and firewalls accept the
    /// datagrams.
    fn pin_sources(&mut self) {
        for transmit in &mut self.batch.transmits {
            if transmit.source.is_none() {
                transmit.source = self.addresses.source(transmit.to());
            }
        }
    }

    /// Reports the paths that changed in this batch, and re-arms the timers of their sessions.
    fn report_changes(&mut self) {
        self.batch.changed.sort_unstable();
        self.batch.changed.dedup();
        for peer in self.batch.changed.drain(..) {
            let Some(session) = self.sessions.get_mut(&peer) else {
                continue;
            };
            session.paths.report(&mut self.batch.events, self.batch.now);
            self.timers.set(peer, session.deadline());
        }
    }

    /// Returns the next event for the control plane. Any batch can produce more.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.batch.events.pop_front()
    }

    /// Whether events are pending.
    pub fn has_events(&self) -> bool {
        !self.batch.events.is_empty()
    }

    /// Applies a command from the control plane.
    pub fn handle_command(&mut self, command: Command, now: Instant) {
        self.batch.now = now;
        match command {
            // Without a session there is no path to ping or to stop using, and `change_paths` would
            // create an empty one.
            Command::Ping { peer } | Command::Use { peer, path: None }
                if !self.sessions.contains_key(&peer) => {}
            Command::Measure {
                peer,
                paths,
                other_site,
            } => self.change_paths(peer, |all, addresses| {
                all.measure(paths, other_site, addresses, now)
            }),
            Command::Use { peer, path } => {
                self.change_paths(peer, |all, addresses| all.use_path(path, addresses, now))
            }
            Command::Ping { peer } => self.change_paths(peer, |all, _| all.ping(now)),
            Command::Install { peer, keys } => self.install(peer, &keys, now),
            Command::EndSession { peer } => self.end_session(peer),
            Command::Endpoints {
                peer,
                macs,
                flooded,
            } => self.switch.set_endpoints(peer, macs, flooded),
            Command::Groups { peer, groups } => self.groups.set(peer, groups),
            Command::Hold { peer, is_held } if is_held => _ = self.held.insert(peer),
            Command::Hold { peer, .. } => _ = self.held.remove(&peer),
            Command::Address { peer, address } => self.set_address(peer, address),
            Command::UnusedAddresses { peer, addresses } => {
                self.addresses.set_unused(peer, addresses);
                self.readdress(peer);
            }
            Command::Source { peer, source } => self.addresses.set_source(peer, source),
            Command::Handshake { to, bytes } => self.send_handshake(to, &bytes),
            Command::Secrets { noise_key, psk } => {
                self.mac1_check = Mac1Check::new(&noise_key, &psk)
            }
            Command::UplinkRate(rate) => self.links.shapers[Egress::Uplink as usize].set_rate(rate),
            Command::DownlinkRate { peer, rate } => self.set_downlink_rate(peer, rate, now),
            Command::Counters => {
                let counters = Box::new(self.counters());
                self.batch.events.push_back(Event::Counters(counters));
            }
        }
    }

    fn send_handshake(&mut self, to: Destination, message: &[u8]) {
        let route = match to {
            Destination::Address(to) => Some(Route {
                to,
                relays: Vec::new(),
            }),
            Destination::Peer(peer, path) => self.addresses.route(path, peer),
        };
        // Without an address for the first hop, the message is dropped. The initiator retries.
        if let Some(route) = route {
            self.mac1_check.record_sent(message);
            self.batch.send_datagram(route, message);
        }
    }

    /// Applies `change` to a peer's paths, creating the session if necessary.
    fn change_paths(
        &mut self,
        peer: PeerName,
        change: impl FnOnce(&mut MeasuredPaths, &PeerAddresses),
    ) {
        // Counted from the start of the data plane, so a session created much later probes at once.
        let probes_from = self.config.epoch
            + Duration::from_secs((self.sessions.len() / PROBED_PER_SECOND) as u64);
        let session = self.sessions.entry(peer).or_insert_with(|| {
            let mut session = Session::new(peer, &self.config.for_new_session(), self.batch.now);
            session.paths.defer_probes(probes_from, self.batch.now);
            session
        });
        change(&mut session.paths, &self.addresses);
        self.batch.mark_changed(peer);
    }

    /// Installs the keys from a handshake: the send key in the session, the receive key in the
    /// opener.
    fn install(&mut self, peer: PeerName, keys: &SessionKeys, now: Instant) {
        let session = self
            .sessions
            .entry(peer)
            .or_insert_with(|| Session::new(peer, &self.config.for_new_session(), now));
        let dropped = session.install(keys, now);
        self.batch.mark_changed(peer);
        self.forget_keys(dropped);
        let cipher = Cipher::new(keys.suite, &keys.receive);
        Arc::make_mut(&mut self.opener)
            .keys
            .insert(keys.receive_index, (peer, cipher));
    }

    /// Removes the receive keys of dropped key pairs from the opener.
    fn forget_keys(&mut self, receive_indices: Vec<u32>) {
        for index in receive_indices {
            Arc::make_mut(&mut self.opener).keys.remove(&index);
        }
    }

    fn end_session(&mut self, peer: PeerName) {
        self.sessions.remove(&peer);
        self.switch.set_endpoints(peer, BTreeSet::new(), false);
        self.groups.set(peer, None);
        self.timers.set(peer, None);
        Arc::make_mut(&mut self.opener)
            .keys
            .retain(|_, (owner, _)| *owner != peer);
    }

    /// Updates a roaming peer's address to the source of this datagram. Only the peer's newest
    /// datagram counts, because an attacker could delay an older one and resend it from another
    /// address.
    fn follow_moved_peer(&mut self, data: &Data<'_>) {
        if let Some(session) = self.sessions.get(&data.peer)
            && session.keys.is_newest(data.header)
        {
            self.addresses.follow(data.peer, data.arrival.from);
            self.readdress(data.peer);
        }
    }

    fn set_address(&mut self, peer: PeerName, address: Option<SocketAddr>) {
        if self.addresses.configure(peer, address) {
            self.readdress(peer);
        }
    }

    /// Recomputes the routes to and through a peer whose address has changed.
    fn readdress(&mut self, moved: PeerName) {
        for (peer, session) in &mut self.sessions {
            let is_relayed = session
                .paths
                .iter()
                .any(|known| known.path.relays().contains(&moved));
            if *peer != moved && !is_relayed {
                continue;
            }
            if session.paths.readdress(&self.addresses, self.batch.now) {
                self.batch.mark_changed(*peer);
            }
        }
    }

    /// Returns when [`Dataplane::handle_timeout`] is next due.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.timers
            .next()
            .into_iter()
            .chain(self.links.deadline())
            .min()
    }

    /// Sends the heartbeats, probes and queued packets that are due, and expires keys and
    /// incomplete frames.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.batch.now = now;
        for peer in self.timers.due(now) {
            let Some(session) = self.sessions.get_mut(&peer) else {
                continue;
            };
            let expired = session.expire(now);
            session.timeout(&mut self.batch);
            self.forget_keys(expired);
        }
        self.release(now);
        self.watch_uplink(now);
        self.divide_downlink(now);
    }

    /// Handles `EMSGSIZE`: a UDP payload of `length` bytes for `to` exceeded the interface MTU.
    pub fn handle_too_large(&mut self, to: SocketAddr, length: usize, now: Instant) {
        let size = u16::try_from(length)
            .unwrap_or(u16::MAX)
            .saturating_add(udp_overhead(to));
        for (peer, session) in &mut self.sessions {
            if session.paths.handle_too_large(to, size, now) {
                self.timers.set(*peer, session.deadline());
            }
        }
    }

    /// Counts a packet that flow queueing has dropped.
    pub(crate) fn handle_queue_drop(&mut self, packet: &Packet, reason: DropReason, now: Instant) {
        match packet.origin {
            Origin::Captured(_) | Origin::Switched(..) => {
                self.counters.drop_captured(&packet.bytes, reason, now)
            }
            Origin::Received(_) | Origin::Rejoined(_) => {
                self.counters.drop_received(&packet.bytes, reason, now)
            }
            Origin::Transit(_, segment) => {
                for _ in packet.bytes.chunks(segment) {
                    self.counters.drop(reason);
                }
            }
        }
    }

    /// Counts a frame that could not be read from the bridge or written to it.
    pub fn handle_dropped(&mut self, reason: DropReason) {
        self.counters.drop(reason);
    }

    /// Counts a handshake message that was dropped because the control plane is overloaded.
    pub fn handle_handshake_dropped(&mut self) {
        self.counters.reject(RejectReason::HandshakeQueueFull);
    }

    /// Whether sleeve carries frames to at least one peer. If it does not, capture can be turned
    /// off.
    pub fn wants_frames(&self) -> bool {
        self.sessions
            .values()
            .any(|session| session.paths.used().is_some())
    }

    /// Returns the addresses of the gateways to which the link has a high latency, except those
    /// that a near peer has too (`moderation.rs`).
    pub(crate) fn distant_addresses(&self) -> BTreeSet<IpAddr> {
        let mut distant = BTreeSet::new();
        let mut near = BTreeSet::new();
        for (peer, session) in &self.sessions {
            let address = self.addresses.of(*peer).map(|address| address.ip());
            match session.paths.link_rtt() {
                Some(rtt) if rtt >= HIGH_LATENCY => distant.extend(address),
                None if session.paths.is_inter_site() => {}
                Some(_) | None => near.extend(address),
            }
        }
        &distant - &near
    }

    /// Returns the number of peers in the flood set.
    pub fn flood_copies(&self) -> usize {
        self.switch.flood.len()
    }

    /// Returns the bytes that were captured, injected or relayed so far.
    pub(crate) fn forwarded_bytes(&self) -> u64 {
        self.counters.captured.bytes + self.counters.injected.bytes + self.counters.relayed.bytes
    }

    /// Returns the socket counters, which the I/O threads update.
    pub fn io_counters(&mut self) -> &mut IoCounters {
        &mut self.counters.io
    }

    /// Returns a snapshot of all counters.
    pub fn counters(&self) -> Counters {
        let sessions = self
            .sessions
            .iter()
            .map(|(peer, session)| (*peer, session.counters()))
            .collect();
        Counters {
            macs: self.switch.peers.len(),
            sessions,
            ..self.counters.clone()
        }
    }
}

/// Filters frames, and maps MAC addresses to peers.
///
/// Every router announces its own MAC addresses, and the control plane installs them here. There is
/// no MAC learning, so a delayed or forged frame cannot redirect traffic.
#[derive(Default)]
struct Switch {
    /// The forwarding table: the peer of each remote MAC address.
    peers: BTreeMap<MacAddr, PeerName>,
    /// The MAC addresses of each peer, as last set by the control plane.
    endpoints: BTreeMap<PeerName, BTreeSet<MacAddr>>,
    /// The flood set: the peers that get a copy of broadcast, multicast and unknown unicast frames.
    flood: BTreeSet<PeerName>,
}

impl Switch {
    /// Validates an incoming or outgoing frame. Returns its destination and source, or the reason
    /// to drop it.
    fn admit(bytes: &[u8]) -> Result<(MacAddr, MacAddr), DropReason> {
        let header: &[u8; ETHERNET_HEADER] = bytes.first_chunk().ok_or(DropReason::Malformed)?;
        let (addresses, _) = header.as_chunks();
        let destination = MacAddr::new(addresses[0]);
        let source = MacAddr::new(addresses[1]);
        if bytes.len() > MAX_FRAME {
            return Err(DropReason::Oversized);
        }
        if source.is_multicast() || source == MacAddr::ZERO {
            return Err(DropReason::BadSource);
        }
        if is_link_local(destination) {
            return Err(DropReason::LinkLocal);
        }
        Ok((destination, source))
    }

    /// Replaces a peer's MAC addresses and flood set membership. An address mapped to another peer
    /// is reassigned.
    fn set_endpoints(&mut self, peer: PeerName, macs: BTreeSet<MacAddr>, flooded: bool) {
        if flooded {
            self.flood.insert(peer);
        } else {
            self.flood.remove(&peer);
        }

        let before = self.endpoints.remove(&peer).unwrap_or_default();
        for mac in before.difference(&macs) {
            // The address may have been reassigned to another peer meanwhile.
            if self.peers.get(mac) == Some(&peer) {
                self.peers.remove(mac);
            }
        }

        self.peers.extend(
            macs.iter()
                .filter(|mac| !mac.is_multicast())
                .map(|mac| (*mac, peer)),
        );
        if !macs.is_empty() {
            self.endpoints.insert(peer, macs);
        }
    }
}

/// Whether the address is in the range that bridges never forward (IEEE 802.1Q: pause frames, LACP,
/// LLDP). As on a Linux bridge without STP, BPDUs pass, so that the bridges around the overlay can
/// detect a loop through it.
fn is_link_local(mac: MacAddr) -> bool {
    matches!(mac.octets(), [0x01, 0x80, 0xc2, 0, 0, 1..0x10])
}
