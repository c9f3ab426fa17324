//! The carrier that works everywhere: frames in UDP datagrams, encrypted from end to end.
//!
//! Two peers share one [`Session`], whichever path its datagrams take.
//!
//! ```text
//!  Session::send    frame ─▶ cut it if the path takes less, fill datagrams ─▶ Batch::seal encrypts ─▶ to the first hop
//!                            (packet.rs)
//!
//!  relay            reads the names in front, passes the datagram on as it is (relay.rs)
//!
//!  Session::accept  datagram that Opener::open has decrypted ─▶ seen before?
//!                                 (packet.rs)                    (keys.rs)
//!
//!  Session::unpack  pieces ───▶ join what was cut ─▶ frame
//!                   (piece.rs)  (join.rs)
//!
//!  datagram:  [relay header] · kind, key index, counter · encrypted: piece, piece, … · tag
//!  piece:     a frame, a part of one, a heartbeat, an MTU probe, or an answer to these
//! ```
//!
//! The keys come from a handshake (`handshake.rs`), which the control half makes. Heartbeats (`liveness.rs`) and MTU
//! probes (`pmtu.rs`) measure every path of a session separately (`paths.rs`). On the straight path, each thread has a lane.
//!
//! A container's MTU never depends on the path, because every frame can be cut to what the path takes.

pub mod counters;
pub mod echo;
pub mod handshake;
pub mod history;
pub mod join;
pub mod keys;
pub mod liveness;
pub mod packet;
pub mod path;
pub mod paths;
pub mod piece;
pub mod pmtu;
pub mod refusal;
pub mod relay;
pub mod route;
pub mod suite;

pub use counters::{PathCounters, SessionCounters};
pub use refusal::Refusal;

use crate::switch::{distance::prepare, drop_reason::DropReason};
use echo::Arrival;
use join::Joiner;
use keys::{KeyLimits, Keys, SessionKeys};
use packet::{Batch, Data};
use path::{Path, PathState};
use paths::{MeasuredPath, MeasuredPaths};
use piece::{Control, Piece, Pieces, VnetHeader};
use route::Route;
use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};
use weft_gossip::PeerName;

/// Between two requests for new keys.
const ASK_INTERVAL: Duration = Duration::from_secs(5);
/// How long after a handshake its initiator has time to use the keys.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// When all paths are down and the keys are older than this, the peer may have lost them.
const DOUBT_KEYS_AFTER: Duration = Duration::from_secs(30);
/// The spare buffers of one kind may have this many bytes together.
const SPARE: usize = 4 << 20;

/// What all sessions of a router have in common.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// This router.
    pub me: PeerName,
    /// When keys are replaced.
    pub limits: KeyLimits,
    /// How many lanes each session has: one for each thread, which sends from a UDP port of its own.
    pub lanes: u8,
    /// When the data half began.
    pub epoch: Instant,
}

/// What the owner of a session has to know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Report {
    /// A path changed.
    Path(Path, PathState),
    /// The peer has answered a heartbeat on the path in use, for the first time since [`MeasuredPaths::ask`].
    Answered(Duration),
    /// The session needs new keys.
    KeysWanted,
    /// This receive index is free again.
    IndexFree(u32),
}

/// The encrypted session with one peer.
pub struct Session {
    peer: PeerName,
    keys: Keys,
    /// The ways to the peer.
    pub paths: MeasuredPaths,
    /// The frames of this turn.
    batch: Option<Batch>,
    /// The frames of the peer that still lack parts.
    joiner: Joiner,
    /// The number of the last frame that was sent.
    frame_id: u32,
    /// The earliest time for the next request for keys.
    ask_at: Instant,
    reports: Vec<Report>,
    counters: SessionCounters,
}

impl Session {
    /// A session without keys.
    pub fn new(peer: PeerName, settings: &Settings, now: Instant) -> Self {
        Self {
            peer,
            keys: Keys::new(settings.limits),
            paths: MeasuredPaths::new(peer, settings, now),
            batch: None,
            joiner: Joiner::default(),
            frame_id: 0,
            ask_at: now,
            reports: Vec::new(),
            counters: SessionCounters::default(),
        }
    }

    /// Packs a frame for the path in use. It leaves with [`Session::flush`].
    ///
    /// # Errors
    /// Why it cannot be sent.
    pub fn send(
        &mut self,
        frame: &[u8],
        vnet: Option<VnetHeader>,
        turn: &mut Turn,
    ) -> Result<(), DropReason> {
        let path = self.paths.in_use().ok_or(DropReason::NoPath)?;
        let route = path.route.as_ref().ok_or(DropReason::NoPath)?;
        self.keys.sending().ok_or(DropReason::NoKey)?;
        self.frame_id = self.frame_id.wrapping_add(1);
        self.counters.sent_frames += 1;
        let batch = self.batch.get_or_insert_with(|| turn.begin_batch(self.peer, route));
        batch.add_frame(frame, vnet, self.frame_id, path.mtu.room());
        Ok(())
    }

    /// Sends a frame to another site. It is prepared first, because a long way loses more.
    ///
    /// # Errors
    /// Why it cannot be sent.
    pub fn send_to_other_site(
        &mut self,
        frame: &[u8],
        vnet: Option<VnetHeader>,
        turn: &mut Turn,
    ) -> Result<(), DropReason> {
        let Some(distance) = self.paths.distance() else { return self.send(frame, vnet, turn) };
        let mut scratch = std::mem::take(&mut turn.scratch);
        let sent =
            prepare(frame, vnet, distance, &mut scratch, &mut |frame, vnet| self.send(frame, vnet, turn));
        turn.scratch = scratch;
        sent
    }

    /// Hands over the frames that a thread has packed in its turn.
    pub fn flush(&mut self, turn: &mut Turn) {
        let Some(batch) = self.batch.take() else { return };
        let lane = self.paths.choose_lane(turn.thread, turn.now);
        let Some(batch) = batch.number(&mut self.keys, lane) else { return };
        self.counters.sent_datagrams += batch.lengths().len() as u64;
        self.counters.sent_bytes += batch.lengths().iter().sum::<usize>() as u64;
        self.paths.note_sent(&batch, turn);
        turn.batches.push(batch);
    }

    /// Takes a decrypted datagram, unless it has come before. Returns whether it is the newest from the peer's own port.
    ///
    /// # Errors
    /// Why it is not taken.
    pub fn accept(&mut self, data: &Data<'_>, turn: &mut Turn) -> Result<bool, Refusal> {
        let accepted = self.keys.accept(data.header, turn.now)?;
        self.counters.received_datagrams += 1;
        self.counters.received_bytes += data.length as u64;
        if accepted.confirms {
            self.paths.ask_all(turn.now);
            turn.note_change(self.peer);
        }
        self.paths.repeat_echo(&data.arrival, &mut self.keys, turn);
        Ok(accepted.newest)
    }

    /// Takes what an accepted datagram holds. The frames that are complete go to [`Turn::frames`].
    ///
    /// # Errors
    /// Why the rest of the datagram is not taken.
    pub fn unpack(&mut self, data: &Data<'_>, turn: &mut Turn) -> Result<(), Refusal> {
        for piece in Pieces::new(data.pieces) {
            match piece? {
                Piece::Frame(head, bytes) => self.joiner.add(data.header.lane(), head, bytes, turn)?,
                Piece::Control(control) => self.control(control, &data.arrival, turn),
            }
        }
        Ok(())
    }

    /// Takes a heartbeat, a probe or an answer to one.
    fn control(&mut self, control: Control, arrival: &Arrival, turn: &mut Turn) {
        let round_trip = self.paths.control(control, arrival, &mut self.keys, turn);
        self.reports.extend(round_trip.map(Report::Answered));
        turn.note_change(self.peer);
    }

    /// Takes the keys of a handshake. Its initiator uses them at once, so that the responder can do so, too.
    pub fn install(&mut self, keys: &SessionKeys, now: Instant) {
        self.reports.extend(self.keys.install(keys, now).into_iter().map(Report::IndexFree));
        self.counters.handshakes += 1;
        self.ask_at = now + CONFIRM_TIMEOUT;
        if self.frame_id == 0 {
            // Not 0, in case this router was restarted and the peer still waits for parts of an older frame.
            self.frame_id = keys.receive_index;
        }
        if keys.initiator {
            self.paths.ask_all(now);
        }
    }

    /// When [`Session::timeout`] is due.
    pub fn deadline(&self) -> Option<Instant> {
        let next = match self.keys.suite() {
            Some(_) => self.paths.deadline(),
            None => self.paths.iter().next().map(|_| self.ask_at),
        };
        next.into_iter().chain(self.keys.end()).min()
    }

    /// Sends the heartbeats and probes that are due, and asks for keys when they are needed.
    pub fn timeout(&mut self, turn: &mut Turn) {
        let now = turn.now;
        self.joiner.expire(now);
        self.reports.extend(self.keys.expire(now).into_iter().map(Report::IndexFree));
        if now >= self.ask_at && self.needs_keys(now) {
            self.ask_at = now + ASK_INTERVAL;
            self.reports.push(Report::KeysWanted);
        }
        if self.keys.suite().is_some() {
            self.paths.timeout(&mut self.keys, turn);
        }
    }

    fn needs_keys(&self, now: Instant) -> bool {
        let Some(installed) = self.keys.installed() else { return self.paths.iter().next().is_some() };
        self.keys.are_worn(now) || (self.paths.are_down() && now >= installed + DOUBT_KEYS_AFTER)
    }

    /// What the owner has to know since the last call.
    pub fn reports(&mut self, now: Instant) -> impl Iterator<Item = Report> {
        let paths = self.paths.iter_mut().filter_map(|path| Some(Report::Path(path.path, path.report(now)?)));
        self.reports.extend(paths);
        self.reports.drain(..)
    }

    /// What the session did, and what is known of its paths.
    pub fn counters(&self) -> SessionCounters {
        SessionCounters {
            suite: self.keys.suite(),
            used: self.paths.used(),
            paths: self.paths.iter().map(MeasuredPath::counters).collect(),
            lanes: self.paths.open_lanes(),
            frames_lost: self.joiner.lost(),
            ..self.counters.clone()
        }
    }
}

/// One turn of a thread with the data half: what the sessions leave for its end, and the buffers that this is made in.
pub struct Turn {
    /// The number of the thread.
    pub thread: u8,
    /// The last instant seen.
    pub now: Instant,
    /// The peers whose sessions have packed frames, and wait for [`Session::flush`].
    pub packing: VecDeque<PeerName>,
    /// What is ready to be encrypted and sent.
    pub batches: Vec<Batch>,
    /// Frames that have arrived, with what their kernel left undone.
    pub frames: Vec<(Vec<u8>, Option<VnetHeader>)>,
    /// The peers whose sessions may have [`Session::reports`] or another deadline. Frames seldom cause that.
    pub changed: Vec<PeerName>,
    /// Memory for batches, which grows larger than that for frames.
    pub for_batches: Buffers,
    /// Memory for frames.
    pub for_frames: Buffers,
    /// Where a frame is cut into its segments.
    scratch: Vec<u8>,
}

/// Spare buffers, so that no frame needs new memory.
#[derive(Default)]
pub struct Buffers {
    spare: Vec<Vec<u8>>,
    spare_bytes: usize,
}

impl Turn {
    /// Nothing has happened yet.
    pub fn new(now: Instant) -> Self {
        Self {
            thread: 0,
            now,
            packing: VecDeque::new(),
            batches: Vec::new(),
            frames: Vec::new(),
            changed: Vec::new(),
            for_batches: Buffers::default(),
            for_frames: Buffers::default(),
            scratch: Vec::new(),
        }
    }

    /// Begins the batch for the frames of this turn to a peer.
    fn begin_batch(&mut self, peer: PeerName, route: &Route) -> Batch {
        self.packing.push_back(peer);
        Batch::new(route.clone(), self.for_batches.take())
    }

    /// The session with this peer may have reports or another deadline.
    pub fn note_change(&mut self, peer: PeerName) {
        if self.changed.last() != Some(&peer) {
            self.changed.push(peer);
        }
    }

    /// Sends a question or an answer on a lane, in a datagram of its own that is padded to `length` bytes.
    pub fn send_control(
        &mut self,
        keys: &mut Keys,
        route: &Route,
        lane: u8,
        control: Control,
        length: usize,
    ) {
        let mut batch = Batch::new(route.clone(), self.for_batches.take());
        batch.add_control(control, length);
        self.batches.extend(batch.number(keys, lane));
    }

    /// Sends a datagram as it is. Those for one hop that follow each other leave together.
    pub fn send_datagram(&mut self, route: Route, datagram: &[u8]) {
        match self.batches.last_mut() {
            Some(last) if route.relays.is_empty() && last.passes_on_to(route.to) => {
                last.add_datagram(datagram)
            }
            _ => {
                let mut batch = Batch::new(route, self.for_batches.take());
                batch.add_datagram(datagram);
                self.batches.push(batch);
            }
        }
    }
}

impl Buffers {
    /// An empty buffer.
    pub fn take(&mut self) -> Vec<u8> {
        let buffer = self.spare.pop().unwrap_or_default();
        self.spare_bytes -= buffer.capacity();
        buffer
    }

    /// A buffer that holds these bytes.
    pub fn copy(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut buffer = self.take();
        buffer.extend_from_slice(bytes);
        buffer
    }

    /// Takes a buffer back.
    pub fn recycle(&mut self, mut buffer: Vec<u8>) {
        if self.spare_bytes + buffer.capacity() <= SPARE {
            buffer.clear();
            self.spare_bytes += buffer.capacity();
            self.spare.push(buffer);
        }
    }
}
