//! The data half: a frame leaves this host's bridge and enters another one.
//!
//! ```text
//!  this host                                                 the other host
//!  ─────────                                                 ──────────────
//!  1 handle_captured    frame from the bridge                5 Opener::open       decrypt
//!  2 Switch::peer_of    for which peer?                      6 Session::accept    seen before?
//!  3 Session::send      cut, pack                            7 Session::unpack    join what was cut
//!  4 Batch::seal        encrypt                              8 deliver            frame for the bridge
//!        │                                                         │
//!        ╰─▶ Outputs::batches ─▶ network, perhaps relays ─▶        ╰─▶ Outputs::frames ─▶ bridge
//! ```
//!
//! There is one [`Dataplane`] in each router. It knows nothing of the mesh: the control half sends it [`Command`]s and
//! receives [`Event`]s.
//!
//! Several threads drive it in turn (`io/dataplane.rs`). A thread hands in all that it has read, and then calls
//! [`Dataplane::end_turn`]. Datagrams are finished only then, so small frames of one turn share them. What takes long is done
//! outside the turn: reading, steps 4 and 5, and writing.

pub mod command;
pub mod counters;
pub mod event;
#[cfg(test)]
mod tests;

pub use command::Command;
pub use counters::{Counters, ShellCounters, Tally};
pub use event::Event;

use crate::{
    sleeve::{
        Refusal, Report, Session, Settings, Turn,
        handshake::FirstCheck,
        keys::{Cipher, KeyLimits, SessionKeys},
        packet::{Batch, Data, Destination, Opened, Opener},
        piece::VnetHeader,
        relay::RelayHeader,
        route::{Addresses, Route, udp_overhead},
    },
    switch::{Switch, busiest::Busiest, drop_reason::DropReason, limit::CopyLimit},
};
use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    sync::Arc,
    time::Instant,
};
use weft_fastpath::MacAddr;
use weft_gossip::{Alarms, PeerName};

/// What the data half is told when it begins.
#[derive(Debug, Clone)]
pub struct Setup {
    /// This router.
    pub me: PeerName,
    /// Its public Noise key, for the cheap first check of handshake messages.
    pub noise_key: [u8; 32],
    /// When keys are replaced.
    pub limits: KeyLimits,
}

/// What the data half wants done after a turn.
#[derive(Default)]
pub struct Outputs {
    /// Hand these frames to the bridge, each with what its kernel left undone.
    pub frames: Vec<(Vec<u8>, Option<VnetHeader>)>,
    /// Encrypt these datagrams and send them.
    pub batches: Vec<Batch>,
}

/// Who has read the input of a turn.
#[derive(Debug, Clone, Copy, Default)]
pub struct Reader {
    /// The number of the thread, which is also that of its lane.
    pub thread: u8,
    /// Whether the queue that it has read is about to overflow.
    pub is_crowded: bool,
}

/// The data half of one router.
pub struct Dataplane {
    settings: Settings,
    switch: Switch,
    sessions: BTreeMap<PeerName, Session>,
    /// Threads keep a copy while they decrypt what they have just read.
    opener: Arc<Opener>,
    first_check: FirstCheck,
    /// Where datagrams go.
    addresses: Addresses,
    alarms: Alarms<PeerName>,
    /// Copies of flooded frames for other sites.
    copies: CopyLimit,
    /// Who sends the most flooded frames.
    flooding: Busiest,
    turn: Turn,
    events: VecDeque<Event>,
    counters: Counters,
}

impl Dataplane {
    /// A data half that knows nobody.
    pub fn new(setup: &Setup, now: Instant) -> Self {
        Self {
            settings: Settings { me: setup.me, limits: setup.limits, lanes: 1, epoch: now },
            switch: Switch::new(now),
            sessions: BTreeMap::new(),
            opener: Arc::new(Opener::new(setup.me)),
            first_check: FirstCheck::new(&setup.noise_key),
            addresses: Addresses::new(setup.me),
            alarms: Alarms::default(),
            copies: CopyLimit::new(now),
            flooding: Busiest::new(now),
            turn: Turn::new(now),
            events: VecDeque::new(),
            counters: Counters::default(),
        }
    }

    /// Gives each session this many lanes instead of one; at most [`crate::sleeve::packet::LANES`].
    #[must_use]
    pub fn with_lanes(mut self, lanes: u8) -> Self {
        self.settings.lanes = lanes;
        self
    }

    /// Says who has read the input that follows.
    pub fn set_reader(&mut self, reader: Reader) {
        self.turn.thread = reader.thread;
        self.switch.is_crowded = reader.is_crowded;
    }

    /// A frame left this host's bridge on the sleeve port.
    pub fn handle_captured(&mut self, frame: &[u8], vnet: Option<VnetHeader>, now: Instant) {
        self.turn.now = now;
        self.counters.captured.add(frame.len());
        if let Err(reason) = self.forward(frame, vnet.filter(|vnet| !vnet.is_plain())) {
            self.counters.drop(reason);
        }
    }

    /// Sends a frame to the peer that it is for.
    fn forward(&mut self, frame: &[u8], vnet: Option<VnetHeader>) -> Result<(), DropReason> {
        let addresses = self.switch.admit(frame, self.turn.now)?;
        let Some(peer) = self.switch.peer_of(addresses.destination) else {
            self.flood(addresses.source, frame, vnet);
            return Ok(());
        };
        let session = self.sessions.get_mut(&peer).ok_or(DropReason::NoPath)?;
        if session.paths.leads_to_other_site() {
            session.send_to_other_site(frame, vnet, &mut self.turn)?;
        } else {
            session.send(frame, vnet, &mut self.turn)?;
        }
        self.counters.forwarded.add(frame.len());
        Ok(())
    }

    /// The keys for what has just arrived. They must not be kept, or they would outlive their time.
    pub fn opener(&self) -> Arc<Opener> {
        Arc::clone(&self.opener)
    }

    /// Takes what [`Opener::open`] has made of a datagram.
    pub fn handle_datagram(&mut self, opened: &Result<Opened<'_>, Refusal>, now: Instant) {
        self.turn.now = now;
        self.counters.datagrams += 1;
        let taken = match opened {
            Ok(Opened::Data(data)) => self.receive(data),
            Ok(Opened::Handshake(reply_to, message)) => self.handshake(*reply_to, message),
            Ok(Opened::ForOthers(from, header, datagram)) => self.pass_on(*from, header, datagram),
            Err(refusal) => Err(*refusal),
        };
        if let Err(refusal) = taken {
            self.counters.refuse(refusal);
        }
    }

    /// Gives a decrypted datagram to the session with its sender.
    fn receive(&mut self, data: &Data<'_>) -> Result<(), Refusal> {
        let mut session = self.sessions.get_mut(&data.peer).ok_or(Refusal::UnknownIndex)?;
        let newest = session.accept(data, &mut self.turn)?;
        // Only the newest datagram moves the address: an older one may have been held back and sent from elsewhere.
        if newest && data.arrival.back.is_straight() && self.addresses.follow(data.peer, data.arrival.from) {
            self.readdress();
            session = self.sessions.get_mut(&data.peer).ok_or(Refusal::UnknownIndex)?;
        }
        session.unpack(data, &mut self.turn)
    }

    /// Ends a turn: finishes the datagrams, and adds all that has to be done to `outputs`.
    pub fn end_turn(&mut self, outputs: &mut Outputs) {
        while let Some(peer) = self.turn.packing.pop_front() {
            if let Some(session) = self.sessions.get_mut(&peer) {
                session.flush(&mut self.turn);
            }
        }
        self.report_changes();
        self.set_sources_for_gateways();
        outputs.batches.append(&mut self.turn.batches);
        self.deliver(outputs);
    }

    /// Lets the frames that have arrived in this turn go to the bridge, if the switch admits them.
    fn deliver(&mut self, outputs: &mut Outputs) {
        for (frame, vnet) in self.turn.frames.drain(..) {
            if let Err(reason) = self.switch.admit(&frame, self.turn.now) {
                self.counters.drop(reason);
                self.turn.for_frames.recycle(frame);
            } else {
                self.counters.injected.add(frame.len());
                outputs.frames.push((frame, vnet));
            }
        }
    }

    /// Takes back the memory of outputs that were carried out.
    pub fn recycle(&mut self, done: &mut Outputs) {
        done.frames.drain(..).for_each(|(frame, _)| self.turn.for_frames.recycle(frame));
        done.batches.drain(..).for_each(|batch| self.turn.for_batches.recycle(batch.into_buffer()));
    }

    /// Sends a copy to each peer of the flood set.
    fn flood(&mut self, sender: MacAddr, frame: &[u8], vnet: Option<VnetHeader>) {
        self.counters.flooded.add(frame.len());
        let by_busiest = self.flooding.count(sender, frame.len(), self.switch.flood().len(), self.turn.now);
        let limited = self.copies.is_reached(by_busiest, self.turn.now);
        for peer in self.switch.flood() {
            let sent = self.sessions.get_mut(peer).ok_or(DropReason::NoPath).and_then(|session| {
                let distant = session.paths.leads_to_other_site();
                if distant && limited {
                    return Err(DropReason::SiteLimit);
                }
                session.send(frame, vnet, &mut self.turn).map(|()| distant)
            });
            match sent {
                Ok(true) => self.copies.count(self.turn.now),
                Ok(false) => {}
                Err(reason) => self.counters.drop(reason),
            }
        }
    }

    /// Only a message that passes the cheap first check is worth the time of the control half.
    fn handshake(&mut self, reply_to: Destination, message: &[u8]) -> Result<(), Refusal> {
        if !self.first_check.passes(message) {
            return Err(Refusal::BadHandshake);
        }
        self.events.push_back(Event::Handshake { reply_to, bytes: message.to_vec() });
        Ok(())
    }

    /// Passes a datagram on to its next hop, exactly as it is.
    fn pass_on(&mut self, from: SocketAddr, header: &RelayHeader, datagram: &[u8]) -> Result<(), Refusal> {
        let (next, to) = self.addresses.next_hop(header, from)?;
        self.change_session(next, |session, _, now| session.paths.passed_on(now));
        self.turn.send_datagram(Route { to, relays: Vec::new() }, datagram);
        self.counters.relayed.add(datagram.len());
        Ok(())
    }

    /// Datagrams for the gateway of another site must leave where its NATs and firewalls expect them.
    fn set_sources_for_gateways(&mut self) {
        for batch in self.turn.batches.iter_mut().filter(|batch| batch.source.is_none()) {
            batch.source = self.addresses.source(batch.to());
        }
    }

    /// Reports the paths and keys that have changed in this turn, and sets the timers of their sessions anew.
    fn report_changes(&mut self) {
        self.turn.changed.sort_unstable();
        self.turn.changed.dedup();
        for peer in self.turn.changed.drain(..) {
            let Some(session) = self.sessions.get_mut(&peer) else { continue };
            for report in session.reports(self.turn.now) {
                match report {
                    Report::Path(path, state) => self.events.push_back(Event::Path { peer, path, state }),
                    Report::Answered(round_trip) => {
                        self.events.push_back(Event::Answered { peer, round_trip })
                    }
                    Report::KeysWanted => self.events.push_back(Event::KeysWanted { peer }),
                    Report::IndexFree(index) => drop(Arc::make_mut(&mut self.opener).keys.remove(&index)),
                }
            }
            self.alarms.set(peer, session.deadline());
        }
    }

    /// The next report to the control half. There may be more after each turn.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Whether there is anything to report.
    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Takes an instruction of the control half.
    pub fn handle_command(&mut self, command: Command, now: Instant) {
        self.turn.now = now;
        match command {
            Command::Address { peer, address } => {
                if self.addresses.configure(peer, address) {
                    self.readdress();
                }
            }
            Command::Source { peer, source } => self.addresses.set_source(peer, source),
            Command::Handshake { to, bytes } => self.send_handshake(to, &bytes),
            Command::Install { peer, keys } => self.install(peer, &keys),
            Command::EndSession { peer } => self.end_session(peer),
            Command::Measure { peer, paths, other_site } => {
                self.begin_session(peer);
                self.change_session(peer, |session, addresses, now| {
                    session.paths.measure(paths, other_site, addresses, now)
                });
            }
            Command::Use { peer, path } => {
                if path.is_some() {
                    self.begin_session(peer);
                }
                self.change_session(peer, |session, addresses, now| {
                    session.paths.use_path(path, addresses, now)
                });
            }
            Command::Endpoints { peer, macs } => self.switch.set_endpoints(peer, macs),
            Command::Flood { peers } => self.switch.set_flood(peers),
            Command::Ask { peer } => self.change_session(peer, |session, _, now| session.paths.ask(now)),
            Command::Counters => {
                let counters = Box::new(self.counters());
                self.events.push_back(Event::Counters(counters));
            }
        }
    }

    fn send_handshake(&mut self, to: Destination, message: &[u8]) {
        let route = match to {
            Destination::Address(to) => Some(Route { to, relays: Vec::new() }),
            Destination::Peer(peer, path) => self.addresses.route(path, peer),
        };
        if let Some(route) = route {
            self.first_check.expect_answer(message);
            self.turn.send_datagram(route, message);
        }
    }

    /// Takes the keys of a handshake.
    fn install(&mut self, peer: PeerName, keys: &SessionKeys) {
        self.begin_session(peer);
        if let Some(session) = self.sessions.get_mut(&peer) {
            session.install(keys, self.turn.now);
            self.turn.note_change(peer);
            let cipher = Cipher::new(keys.suite, &keys.receive);
            Arc::make_mut(&mut self.opener).keys.insert(keys.receive_index, (peer, cipher));
        }
    }

    fn begin_session(&mut self, peer: PeerName) {
        if peer != self.settings.me {
            self.sessions.entry(peer).or_insert_with(|| Session::new(peer, &self.settings, self.turn.now));
        }
    }

    /// Changes the paths or timers of the session with a peer, if there is one.
    fn change_session(&mut self, peer: PeerName, change: impl FnOnce(&mut Session, &Addresses, Instant)) {
        if let Some(session) = self.sessions.get_mut(&peer) {
            change(session, &self.addresses, self.turn.now);
            self.turn.note_change(peer);
        }
    }

    fn end_session(&mut self, peer: PeerName) {
        if self.sessions.remove(&peer).is_some() {
            Arc::make_mut(&mut self.opener).keys.retain(|_, (owner, _)| *owner != peer);
            self.alarms.set(peer, None);
        }
    }

    /// Some peer has another address, which matters to all paths that begin with it.
    fn readdress(&mut self) {
        for (peer, session) in &mut self.sessions {
            if session.paths.readdress(&self.addresses, self.turn.now) {
                self.turn.note_change(*peer);
            }
        }
    }

    /// When the data half next wants [`Dataplane::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.alarms.next()
    }

    /// Time passed: heartbeats and probes are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.turn.now = now;
        for peer in self.alarms.due(now) {
            self.turn.note_change(peer);
            match self.sessions.get_mut(&peer) {
                Some(session) => session.timeout(&mut self.turn),
                None => self.alarms.set(peer, None),
            }
        }
    }

    /// The interface does not take datagrams of `length` bytes.
    pub fn handle_too_large(&mut self, to: SocketAddr, length: usize, now: Instant) {
        let size = u16::try_from(length).unwrap_or(u16::MAX).saturating_add(udp_overhead(to));
        for (peer, session) in &mut self.sessions {
            session.paths.refused(to, size, now);
            self.alarms.set(*peer, session.deadline());
        }
    }

    /// A frame could not be handed to the bridge.
    pub fn handle_inject_failed(&mut self) {
        self.counters.drop(DropReason::InjectFailed);
    }

    /// The control half has no time for a handshake message.
    pub fn handle_handshake_dropped(&mut self) {
        self.counters.refuse(Refusal::HandshakeQueueFull);
    }

    /// Whether frames for any peer go by sleeve. While none do, nothing needs to be captured.
    pub fn wants_frames(&self) -> bool {
        self.sessions.values().any(|session| session.paths.used().is_some())
    }

    /// The containers that send most to crowded queues.
    pub fn busiest_senders(&self) -> impl Iterator<Item = MacAddr> {
        self.switch.crowding.senders()
    }

    /// Everything counted so far.
    pub fn counters(&self) -> Counters {
        let sessions = self.sessions.iter().map(|(peer, session)| (*peer, session.counters())).collect();
        Counters { macs: self.switch.known(), sessions, ..self.counters.clone() }
    }
}
