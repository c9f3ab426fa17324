//! The data half: a frame leaves this host's bridge and enters another one.
//!
//! ```text
//!  this host                                                 the other host
//!  ─────────                                                 ──────────────
//!  1 handle_captured    frame from the bridge                5 find_keys          whose keys?
//!  2 Switch::captured   for which peer?                      6 Sealed::open       decrypt
//!  3 Session::send      cut, pack                            7 handle_datagrams   seen before?
//!  4 Batch::seal        encrypt                              8 Session::join      join what was cut
//!        │                                                         │
//!        ╰─▶ network, perhaps relays ─▶                            ╰─▶ Output::Inject ─▶ bridge
//! ```
//!
//! There is one [`Dataplane`] in each router. It knows nothing of the mesh: the control half sends it [`Command`]s and
//! receives [`Event`]s. The caller hands in a batch of input and then drains [`Dataplane::poll_output`]. Datagrams are
//! finished only then, so small frames of one batch share them.
//!
//! Several threads drive it in turn (`io/dataplane.rs`). What takes long is done outside: reading, encrypting and sending.

pub mod command;
pub mod counters;
pub mod event;
mod relay;
mod sessions;
#[cfg(test)]
mod tests;

pub use command::Command;
pub use counters::{Counters, ShellCounters, Tally};
pub use event::Event;

use crate::{
    sleeve::{
        Arrival, Refusal,
        crypt::{Batch, Datagrams, Opened, Sealed},
        handshake::FirstCheck,
        join::{Incomplete, Joined},
        keys::KeyLimits,
        packet::{Destination, Kind, RelayHeader},
        path::Path,
        piece::{MAX_FRAME, Piece, Pieces},
        route::{Route, Source},
    },
    switch::{
        Switch,
        busiest::Busiest,
        distance::prepare,
        frame::Frame,
        limit::CopyLimit,
        offload::VnetHeader,
        segment::rescue,
        verdict::{DropReason, Verdict},
    },
};
use relay::pass_on;
use sessions::Sessions;
use std::{collections::VecDeque, net::SocketAddr, time::Instant};
use weft_fastpath::MacAddr;
use weft_gossip::PeerName;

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

/// What the data half wants done.
pub enum Output {
    /// Encrypt these datagrams and send them, from this source if one is given.
    Transmit(Batch, Option<Source>),
    /// Hand this frame to the bridge.
    Inject {
        /// The frame.
        frame: Vec<u8>,
        /// What its kernel left undone.
        vnet: Option<VnetHeader>,
    },
}

/// The data half of one router.
pub struct Dataplane {
    me: PeerName,
    first_check: FirstCheck,
    switch: Switch,
    sessions: Sessions,
    /// Copies of flooded frames for other sites.
    copies: CopyLimit,
    /// Who sends the most flooded frames.
    flooding: Busiest,
    /// Whether this batch of input comes from a crowded queue, and who sends the most frames to such queues.
    is_crowded: bool,
    crowding: Busiest,
    inject: VecDeque<(Vec<u8>, Option<VnetHeader>)>,
    events: VecDeque<Event>,
    /// Where frames for other sites are made.
    scratch: Vec<u8>,
    counters: Counters,
    /// The last instant seen.
    now: Instant,
}

impl Dataplane {
    /// A data half that knows nobody.
    pub fn new(setup: &Setup, now: Instant) -> Self {
        Self {
            me: setup.me,
            first_check: FirstCheck::new(&setup.noise_key),
            switch: Switch::default(),
            sessions: Sessions::new(setup.me, setup.limits, now),
            copies: CopyLimit::new(now),
            flooding: Busiest::new(now),
            is_crowded: false,
            crowding: Busiest::new(now),
            inject: VecDeque::new(),
            events: VecDeque::new(),
            scratch: Vec::new(),
            counters: Counters::default(),
            now,
        }
    }

    /// Says whether the input that follows comes from a queue that is about to overflow.
    pub fn set_crowded(&mut self, is_crowded: bool) {
        self.is_crowded = is_crowded;
    }

    /// The containers that send most to crowded queues.
    pub fn busiest_senders(&self) -> impl Iterator<Item = MacAddr> {
        self.crowding.senders()
    }

    /// Reads the addresses of a frame, unless it has to be dropped to make room for others.
    fn admit(&mut self, frame: &[u8]) -> Result<Frame, DropReason> {
        let addresses = Frame::parse(frame).ok_or(DropReason::Malformed)?;
        if self.is_crowded && self.crowding.count(addresses.source, frame.len(), 1, self.now) {
            return Err(DropReason::BusiestSender);
        }
        Ok(addresses)
    }

    /// A frame left this host's bridge on the sleeve port.
    pub fn handle_captured(&mut self, frame: &[u8], vnet: Option<VnetHeader>, now: Instant) {
        self.now = now;
        self.counters.captured.add(frame.len());
        let vnet = vnet.filter(|vnet| !vnet.is_plain());
        if frame.len() > MAX_FRAME {
            return self.counters.drop(DropReason::Oversized);
        }
        let addresses = match self.admit(frame) {
            Ok(addresses) => addresses,
            Err(reason) => return self.counters.drop(reason),
        };
        match self.switch.captured(&addresses) {
            Verdict::Forward(peer) => match self.forward(peer, frame, vnet, now) {
                Ok(()) => self.counters.forwarded.add(frame.len()),
                Err(reason) => self.counters.drop(reason),
            },
            Verdict::Flood => self.flood(addresses.source, frame, vnet, now),
            Verdict::Drop(reason) => self.counters.drop(reason),
        }
    }

    /// Sends a frame to one peer. For other sites it is prepared first, because a long way loses more.
    fn forward(
        &mut self,
        peer: PeerName,
        frame: &[u8],
        vnet: Option<VnetHeader>,
        now: Instant,
    ) -> Result<(), DropReason> {
        let Some(distance) = self.sessions.distance(peer) else {
            return self.sessions.send(peer, frame, vnet, now);
        };
        let mut sent = Ok(());
        prepare(frame, vnet, distance, &mut self.scratch, &mut |frame, vnet| {
            sent = sent.and(self.sessions.send(peer, frame, vnet, now));
        });
        sent
    }

    /// Sends a copy to each peer of the flood set.
    fn flood(&mut self, sender: MacAddr, frame: &[u8], vnet: Option<VnetHeader>, now: Instant) {
        self.counters.flooded.add(frame.len());
        let by_busiest = self.flooding.count(sender, frame.len(), self.switch.flood().len(), now);
        let limited = self.copies.is_reached(by_busiest, now);
        for peer in self.switch.flood() {
            let distant = self.sessions.leads_to_other_site(*peer);
            if distant && limited {
                self.counters.drop(DropReason::SiteLimit);
                continue;
            }
            match self.sessions.send(*peer, frame, vnet, now) {
                Ok(()) if distant => self.copies.count(now),
                Ok(()) => {}
                Err(reason) => self.counters.drop(reason),
            }
        }
    }

    /// Looks up the keys for datagrams that arrived from one hop, each of `segment` bytes but the last, as the kernel joins them.
    pub fn find_keys<'a>(&self, from: SocketAddr, segment: usize, bytes: &'a mut [u8]) -> Sealed<'a> {
        Sealed::new(self.me, from, segment, bytes, |index| self.sessions.opener(index))
    }

    /// Takes datagrams that arrived.
    pub fn handle_datagrams(&mut self, arrived: &Opened<'_>, now: Instant) {
        self.now = now;
        let Opened { from, segment, bytes, .. } = *arrived;
        let mut start = 0;
        loop {
            let rest = &bytes[start..];
            let datagram = &rest[..segment.min(rest.len())];
            let decrypted = arrived.result(start);
            start += match Kind::of(rest) {
                Ok(Kind::Relayed) => self.relayed(from, datagram, rest, decrypted, now),
                _ => self.arrived(from, None, datagram, decrypted, now),
            };
            if start >= bytes.len() {
                return;
            }
        }
    }

    /// Takes a datagram if it is for this router, or passes on as many as go the same way. Returns how many bytes that were.
    fn relayed(
        &mut self,
        from: SocketAddr,
        datagram: &[u8],
        rest: &[u8],
        decrypted: Result<(), Refusal>,
        now: Instant,
    ) -> usize {
        let header = RelayHeader::parse(datagram).map_err(Refusal::from);
        if let Some(header) = header.as_ref().ok().filter(|header| header.receiver == self.me) {
            return self.arrived(from, Some(header), datagram, decrypted, now);
        }
        let length = datagram.len();
        match header.and_then(|header| pass_on(&mut self.sessions, &header, from, length, rest, now)) {
            Ok(Tally { frames, bytes }) => {
                self.counters.datagrams += frames;
                self.counters.relayed.frames += frames;
                self.counters.relayed.bytes += bytes;
                usize::try_from(bytes).unwrap_or(length)
            }
            Err(refusal) => {
                self.counters.datagrams += 1;
                self.counters.refuse(refusal);
                length
            }
        }
    }

    /// Takes a datagram for this router, which may have come through relays. Returns its length.
    fn arrived(
        &mut self,
        from: SocketAddr,
        relayed: Option<&RelayHeader>,
        datagram: &[u8],
        decrypted: Result<(), Refusal>,
        now: Instant,
    ) -> usize {
        self.counters.datagrams += 1;
        let back = relayed.map_or(Path::STRAIGHT, |header| header.path.reversed());
        let relays = relayed.map_or(0, RelayHeader::length);
        let taken = match Kind::of(&datagram[relays..]) {
            Ok(Kind::Data) => {
                decrypted.and_then(|()| self.accept(datagram, relays, &Arrival { from, back }, now))
            }
            Ok(Kind::Initiation | Kind::Response | Kind::Cookie) => {
                let reply_to = relayed
                    .map_or(Destination::Address(from), |header| Destination::Peer(header.sender, back));
                self.handshake(reply_to, &datagram[relays..])
            }
            Ok(Kind::Relayed) => Err(Refusal::UnknownKind),
            Err(error) => Err(error.into()),
        };
        if let Err(refusal) = taken {
            self.counters.refuse(refusal);
        }
        datagram.len()
    }

    /// Only a message that passes the cheap first check is worth the time of the control half.
    fn handshake(&mut self, reply_to: Destination, message: &[u8]) -> Result<(), Refusal> {
        if !self.first_check.passes(message) {
            return Err(Refusal::BadHandshake);
        }
        self.events.push_back(Event::Handshake { reply_to, bytes: message.to_vec() });
        Ok(())
    }

    /// Takes what a decrypted datagram holds.
    fn accept(
        &mut self,
        datagram: &[u8],
        relays: usize,
        arrival: &Arrival,
        now: Instant,
    ) -> Result<(), Refusal> {
        let (peer, pieces) = self.sessions.accept(datagram, relays, arrival, now)?;
        for piece in Pieces::new(&datagram[pieces]) {
            let Some((session, out)) = self.sessions.touch(peer) else { break };
            match piece.map_err(|_| Refusal::Malformed)? {
                Piece::Control(control) => session.control(control, arrival, out, now),
                Piece::Frame(head, bytes) => match session.join(head, bytes, out, now) {
                    Joined::Waiting => {}
                    Joined::Refused => self.counters.refuse(Refusal::PartRefused),
                    Joined::Whole(frame, vnet) => {
                        session.take_incomplete().iter().for_each(|incomplete| self.rescue(incomplete));
                        self.deliver(frame, vnet);
                    }
                },
            }
        }
        Ok(())
    }

    /// Hands over what arrived of a frame that lost a part: segments of a TCP stream are worth something without the others.
    fn rescue(&mut self, incomplete: &Incomplete) {
        let Incomplete { bytes, vnet, have } = incomplete;
        let mut scratch = std::mem::take(&mut self.scratch);
        if let Some(vnet) = vnet {
            // A frame that contradicts its header is lost like one without.
            let _ = rescue(bytes, vnet, have, &mut scratch, &mut |segment| {
                let segment = self.sessions.outbox.copy(segment);
                self.deliver(segment, None);
            });
        }
        self.scratch = scratch;
    }

    /// Hands a frame to this host's bridge.
    fn deliver(&mut self, frame: Vec<u8>, vnet: Option<VnetHeader>) {
        match self.admit(&frame).and_then(|addresses| self.switch.arrived(&addresses)) {
            Ok(()) => {
                self.counters.injected.add(frame.len());
                self.inject.push_back((frame, vnet));
            }
            Err(reason) => {
                self.counters.drop(reason);
                self.sessions.outbox.recycle(frame);
            }
        }
    }

    /// The next thing to do. Ends a batch of input: what is under construction is finished.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.sessions.finish(&mut self.events, self.now);
        if let Some(batch) = self.sessions.outbox.pop() {
            let source = self.sessions.addresses.source(batch.to());
            return Some(Output::Transmit(batch, source));
        }
        let (frame, vnet) = self.inject.pop_front()?;
        Some(Output::Inject { frame, vnet })
    }

    /// Takes the memory of an output back.
    pub fn recycle(&mut self, buffer: Vec<u8>) {
        self.sessions.outbox.recycle(buffer);
    }

    /// The next report to the control half. There may be more after each batch of input.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Whether there is anything to report.
    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Takes an instruction of the control half.
    pub fn handle_command(&mut self, command: Command, now: Instant) {
        self.now = now;
        match command {
            Command::Address { peer, address } => self.sessions.set_address(peer, address, now),
            Command::Source { peer, source } => self.sessions.addresses.set_source(peer, source),
            Command::Handshake { to, bytes } => self.send_handshake(to, &bytes),
            Command::Install { peer, keys } => self.sessions.install(peer, &keys, now),
            Command::EndSession { peer } => self.sessions.end(peer),
            Command::Measure { peer, paths, other_site } => {
                self.sessions.measure(peer, paths, other_site, now)
            }
            Command::Use { peer, path } => self.sessions.use_path(peer, path, now),
            Command::Endpoints { peer, macs } => self.switch.set_endpoints(peer, macs),
            Command::Flood { peers } => self.switch.set_flood(peers),
            Command::Ask { peer } => self.sessions.ask(peer, now),
            Command::Counters => {
                let counters = Box::new(self.counters());
                self.events.push_back(Event::Counters(counters));
            }
        }
    }

    fn send_handshake(&mut self, to: Destination, message: &[u8]) {
        let route = match to {
            Destination::Address(to) => Some(Route { to, relays: Vec::new() }),
            Destination::Peer(peer, path) => self.sessions.addresses.route(path, peer),
        };
        let Some(Route { to, relays }) = route else { return };
        self.first_check.expect_answer(message);
        let mut bytes = self.sessions.outbox.copy(&relays);
        bytes.extend_from_slice(message);
        self.sessions.outbox.push(Datagrams { to, segment: bytes.len(), bytes }.into());
    }

    /// When the data half next wants [`Dataplane::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.sessions.deadline()
    }

    /// Time passed: heartbeats and probes are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.now = now;
        self.sessions.timeout(now);
    }

    /// The interface does not take datagrams of `length` bytes.
    pub fn handle_too_large(&mut self, to: SocketAddr, length: usize, now: Instant) {
        self.sessions.refused(to, length, now);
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
        self.sessions.are_used()
    }

    /// Everything counted so far.
    pub fn counters(&self) -> Counters {
        let (macs, sessions) = (self.switch.known(), self.sessions.counters());
        Counters { macs, sessions, ..self.counters.clone() }
    }
}
