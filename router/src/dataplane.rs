//! The data half: a frame leaves this host's bridge and enters another one.
//!
//! ```text
//!  this host                                                 the other host
//!  ─────────                                                 ──────────────
//!  1 handle_captured    frame from the bridge                5 Opener::open       decrypt
//!  2 Switch::peer_of    for which peer?                      6 handle_datagram    seen before?
//!  3 Session::send      cut, pack                            7 Joiner::add        join what was cut
//!  4 Batch::seal        encrypt                              8 deliver            frame for the bridge
//!        │                                                         │
//!        ╰─▶ network, perhaps relays ─▶                            ╰─▶ Output::Inject ─▶ bridge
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
mod sessions;
#[cfg(test)]
mod tests;

pub use command::Command;
pub use counters::{Counters, ShellCounters, Tally};
pub use event::Event;

use crate::{
    sleeve::{
        Refusal,
        handshake::FirstCheck,
        join::Incomplete,
        keys::KeyLimits,
        open::{Data, Opened, Opener},
        pack::Batch,
        packet::Destination,
        piece::{FrameHead, Part, Piece, Pieces},
        route::{Route, Source},
    },
    switch::{
        Switch, busiest::Busiest, distance::prepare, drop_reason::DropReason, frame::Frame, limit::CopyLimit,
        offload::VnetHeader, segment::rescue,
    },
};
use sessions::Sessions;
use std::{collections::VecDeque, net::SocketAddr, sync::Arc, time::Instant};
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
    first_check: FirstCheck,
    switch: Switch,
    sessions: Sessions,
    /// Copies of flooded frames for other sites.
    copies: CopyLimit,
    /// Who sends the most flooded frames.
    flooding: Busiest,
    reader: Reader,
    /// Who sends the most frames to crowded queues.
    crowding: Busiest,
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
            first_check: FirstCheck::new(&setup.noise_key),
            switch: Switch::default(),
            sessions: Sessions::new(setup.me, setup.limits, now),
            copies: CopyLimit::new(now),
            flooding: Busiest::new(now),
            reader: Reader::default(),
            crowding: Busiest::new(now),
            events: VecDeque::new(),
            scratch: Vec::new(),
            counters: Counters::default(),
            now,
        }
    }

    /// Gives each session this many lanes instead of one; at most [`crate::sleeve::packet::LANES`].
    #[must_use]
    pub fn with_lanes(mut self, lanes: u8) -> Self {
        self.sessions.lanes = lanes;
        self
    }

    /// Says who has read the input that follows.
    pub fn set_reader(&mut self, reader: Reader) {
        self.reader = reader;
    }

    /// The containers that send most to crowded queues.
    pub fn busiest_senders(&self) -> impl Iterator<Item = MacAddr> {
        self.crowding.senders()
    }

    /// Reads the addresses of a frame, unless it is not carried, or has to be dropped to make room for others.
    fn admit(&mut self, frame: &[u8]) -> Result<Frame, DropReason> {
        let addresses = Frame::check(frame)?;
        if self.reader.is_crowded && self.crowding.count(addresses.source, frame.len(), 1, self.now) {
            return Err(DropReason::BusiestSender);
        }
        Ok(addresses)
    }

    /// A frame left this host's bridge on the sleeve port.
    pub fn handle_captured(&mut self, frame: &[u8], vnet: Option<VnetHeader>, now: Instant) {
        self.now = now;
        self.counters.captured.add(frame.len());
        if let Err(reason) = self.forward(frame, vnet.filter(|vnet| !vnet.is_plain())) {
            self.counters.drop(reason);
        }
    }

    /// Sends a frame to the peer that it is for. For other sites it is prepared first, because a long way loses more.
    fn forward(&mut self, frame: &[u8], vnet: Option<VnetHeader>) -> Result<(), DropReason> {
        let addresses = self.admit(frame)?;
        let Some(peer) = self.switch.peer_of(addresses.destination) else {
            self.flood(addresses.source, frame, vnet);
            return Ok(());
        };
        let (session, out) = self.sessions.for_frames(peer)?;
        match session.distance() {
            None => session.send(frame, vnet, out)?,
            Some(distance) => {
                prepare(frame, vnet, distance, &mut self.scratch, &mut |frame, vnet| {
                    session.send(frame, vnet, out)
                })?;
            }
        }
        self.counters.forwarded.add(frame.len());
        Ok(())
    }

    /// Sends a copy to each peer of the flood set.
    fn flood(&mut self, sender: MacAddr, frame: &[u8], vnet: Option<VnetHeader>) {
        self.counters.flooded.add(frame.len());
        let by_busiest = self.flooding.count(sender, frame.len(), self.switch.flood().len(), self.now);
        let limited = self.copies.is_reached(by_busiest, self.now);
        for peer in self.switch.flood() {
            let sent = self.sessions.for_frames(*peer).and_then(|(session, out)| {
                let distant = session.leads_to_other_site();
                if distant && limited {
                    return Err(DropReason::SiteLimit);
                }
                session.send(frame, vnet, out).map(|()| distant)
            });
            match sent {
                Ok(true) => self.copies.count(self.now),
                Ok(false) => {}
                Err(reason) => self.counters.drop(reason),
            }
        }
    }

    /// The keys for what has just arrived. They must not be kept, or they would outlive their time.
    pub fn opener(&self) -> Arc<Opener> {
        Arc::clone(&self.sessions.opener)
    }

    /// Takes what [`Opener::open`] has made of a datagram.
    pub fn handle_datagram(&mut self, opened: &Result<Opened<'_>, Refusal>, now: Instant) {
        self.now = now;
        self.counters.datagrams += 1;
        let taken = match opened {
            Ok(Opened::Data(data)) => self.unpack(data),
            Ok(Opened::Handshake(reply_to, message)) => self.handshake(*reply_to, message),
            Ok(Opened::ForOthers(from, header, datagram)) => self
                .sessions
                .pass_on(*from, header, datagram, now)
                .map(|()| self.counters.relayed.add(datagram.len())),
            Err(refusal) => Err(*refusal),
        };
        if let Err(refusal) = taken {
            self.counters.refuse(refusal);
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

    /// Takes what a decrypted datagram holds.
    fn unpack(&mut self, data: &Data<'_>) -> Result<(), Refusal> {
        self.sessions.accept(data, self.now)?;
        for piece in Pieces::new(data.pieces) {
            match piece.map_err(|_| Refusal::Malformed)? {
                Piece::Frame(FrameHead { part: None, vnet }, bytes) => {
                    let frame = self.sessions.outbox.for_frames.copy(bytes);
                    self.deliver(frame, vnet);
                }
                Piece::Frame(FrameHead { part: Some(part), vnet }, bytes) => {
                    self.join(data, (part, vnet, bytes))?
                }
                Piece::Control(control) => {
                    let (session, out) = self.sessions.touch(data.peer).ok_or(Refusal::UnknownIndex)?;
                    session.control(control, &data.arrival, out, self.now);
                }
            }
        }
        Ok(())
    }

    /// Takes a part of a frame, and delivers the frame if that was its last.
    fn join(&mut self, data: &Data<'_>, part: (Part, Option<VnetHeader>, &[u8])) -> Result<(), Refusal> {
        let (session, out) = self.sessions.get(data.peer).ok_or(Refusal::UnknownIndex)?;
        if let Some((frame, vnet)) =
            session.joiner.add(data.header.lane(), part, &mut out.for_frames, self.now)?
        {
            session.joiner.take_incomplete().iter().for_each(|incomplete| self.rescue(incomplete));
            self.deliver(frame, vnet);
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
                let segment = self.sessions.outbox.for_frames.copy(segment);
                self.deliver(segment, None);
            });
        }
        self.scratch = scratch;
    }

    /// Hands a frame to this host's bridge.
    fn deliver(&mut self, frame: Vec<u8>, vnet: Option<VnetHeader>) {
        if let Err(reason) = self.admit(&frame) {
            self.sessions.outbox.for_frames.recycle(frame);
            return self.counters.drop(reason);
        }
        self.counters.injected.add(frame.len());
        self.sessions.outbox.frames.push_back((frame, vnet));
    }

    /// Ends a turn: finishes the datagrams, and adds all that has to be done to `outputs`.
    pub fn end_turn(&mut self, outputs: &mut Vec<Output>) {
        self.sessions.flush(self.reader.thread, self.now);
        self.sessions.review(&mut self.events, self.now);
        let Sessions { outbox, addresses, .. } = &mut self.sessions;
        outputs.extend(outbox.frames.drain(..).map(|(frame, vnet)| Output::Inject { frame, vnet }));
        for batch in outbox.batches.drain(..) {
            let source = if batch.lane() == 0 {
                addresses.source(batch.to())
            } else {
                Some(Source::Lane(batch.lane()))
            };
            outputs.push(Output::Transmit(batch, source));
        }
    }

    /// Takes the memory of an output back.
    pub fn recycle(&mut self, done: Output) {
        match done {
            Output::Transmit(batch, _) => self.sessions.outbox.for_batches.recycle(batch.into_buffer()),
            Output::Inject { frame, .. } => self.sessions.outbox.for_frames.recycle(frame),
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
        if let Some(route) = route {
            self.first_check.expect_answer(message);
            self.sessions.outbox.send_datagram(route, message);
        }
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
