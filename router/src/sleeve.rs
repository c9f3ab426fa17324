//! The carrier that works everywhere: frames in UDP datagrams, encrypted from end to end.
//!
//! Two peers share one [`Session`], whichever path its datagrams take.
//!
//! ```text
//!  Session::send    frame ─▶ cut it if the path takes less ─▶ fill datagrams ─▶ encrypt ─▶ to the first hop
//!                            (this file, pmtu.rs)             (pack.rs, keys.rs) (crypt.rs, seal.rs)
//!
//!  relay            reads the names in front, passes the datagram on as it is (packet.rs, `dataplane/relay.rs`)
//!
//!  Session::accept  datagram ─▶ decrypt ─────────▶ seen before? ─────────▶ pieces ─▶ join what was cut ─▶ frame
//!                               (crypt.rs, seal.rs) (keys.rs, replay.rs)   (piece.rs) (join.rs)
//!
//!  datagram:  [relay header] · kind, key index, counter · encrypted: piece, piece, … · tag
//!  piece:     a frame, a part of one, a heartbeat, an MTU probe, or an answer to these
//! ```
//!
//! The keys come from a handshake (`handshake.rs`), which the control half makes. Heartbeats (`liveness.rs`) and MTU
//! probes (`pmtu.rs`) measure every path of a session separately (`paths.rs`).
//!
//! A container's MTU never depends on the path, because every frame can be cut to what the path takes.

pub mod counters;
pub mod crypt;
pub mod echo;
pub mod handshake;
pub mod history;
pub mod join;
pub mod keys;
pub mod liveness;
pub mod pack;
pub mod packet;
pub mod path;
pub mod paths;
pub mod piece;
pub mod pmtu;
pub mod refusal;
pub mod replay;
pub mod route;
pub mod seal;

pub use counters::{PathCounters, SessionCounters};
pub use echo::Arrival;
pub use refusal::Refusal;

use crate::switch::{
    distance::Distance,
    offload::{VNET_HEADER, VnetHeader},
    verdict::DropReason,
};
use echo::LastHeartbeat;
use join::{Incomplete, Joined, Joiner};
use keys::{KeyLimits, Keys, SessionKeys};
use pack::{Outbox, Packer, send_alone};
use packet::Header;
use path::{Path, PathState};
use paths::{MeasuredPath, MeasuredPaths};
use piece::{Control, FrameHead, Part, Piece};
use route::{Addresses, Route, udp_overhead};
use seal::Cipher;
use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};
use weft_gossip::PeerName;

/// Fewer bytes of a frame than this are not worth a part of their own at the end of a datagram.
const SMALLEST_PART: usize = 64;
/// From this round trip on, a lost datagram between sites costs a stream more than it costs to send its segments alone.
const LONG_WAY: Duration = Duration::from_millis(10);
/// Room for any answer to a heartbeat or probe.
const SMALL_PIECE: usize = 16;
/// What stands at most before a frame that is not cut.
const WHOLE_HEAD: usize = 3 + VNET_HEADER;
/// Between two requests for new keys.
const ASK_INTERVAL: Duration = Duration::from_secs(5);
/// How long after a handshake its initiator has time to use the keys.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// When all paths are down and the keys are older than this, the peer may have lost them.
const DOUBT_KEYS_AFTER: Duration = Duration::from_secs(30);

/// What the owner of a session has to know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Report {
    /// A path changed.
    Path(Path, PathState),
    /// The peer has answered a heartbeat on the path in use, for the first time since [`Session::ask`].
    Answered(Duration),
    /// The session needs new keys.
    KeysWanted,
    /// This receive index is free again.
    IndexFree(u32),
}

/// The encrypted session with one peer.
pub struct Session {
    me: PeerName,
    peer: PeerName,
    other_site: bool,
    keys: Keys,
    paths: MeasuredPaths,
    packer: Packer,
    joiner: Joiner,
    /// The number of the last frame that was cut.
    frame_id: u32,
    last_heartbeat: Option<LastHeartbeat>,
    /// New keys are not asked for before.
    ask_at: Instant,
    /// The next answer on the path in use is to be reported.
    asked: bool,
    reports: Vec<Report>,
    counters: SessionCounters,
}

impl Session {
    /// A session without keys. `epoch` must be the same for all sessions of a router.
    pub fn new(me: PeerName, peer: PeerName, limits: KeyLimits, epoch: Instant, now: Instant) -> Self {
        Self {
            me,
            peer,
            other_site: false,
            keys: Keys::new(limits),
            paths: MeasuredPaths::new(peer, epoch),
            packer: Packer::default(),
            joiner: Joiner::default(),
            frame_id: 0,
            last_heartbeat: None,
            ask_at: now,
            asked: false,
            reports: Vec::new(),
            counters: SessionCounters::default(),
        }
    }

    /// Measures exactly these paths, and the one in use.
    pub fn measure(&mut self, paths: Vec<Path>, other_site: bool, addresses: &Addresses, now: Instant) {
        self.other_site = other_site;
        self.paths.measure(paths, addresses, now);
        if let Some(straight) = self.paths.straight() {
            straight.live.is_site_link = other_site;
        }
    }

    /// Frames take this path from now on; `None`: they are dropped.
    pub fn use_path(&mut self, path: Option<Path>, addresses: &Addresses, out: &mut Outbox, now: Instant) {
        self.finish(out, now);
        self.paths.use_path(path, addresses, now);
    }

    /// Sends a heartbeat on the path in use, and reports its answer.
    pub fn ask(&mut self, now: Instant) {
        if let Some(path) = self.paths.in_use() {
            path.live.ask(now);
            self.asked = true;
        }
    }

    /// Whether frames take any path.
    pub fn is_used(&self) -> bool {
        self.paths.used().is_some()
    }

    /// Whether the peer is in another site.
    pub fn leads_to_other_site(&self) -> bool {
        self.other_site
    }

    /// The way to another site. `None` within a site, and while it is unknown.
    pub fn distance(&mut self) -> Option<Distance> {
        let path = self.paths.in_use().filter(|path| path.mtu.is_settled())?;
        let room = path.mtu.room(path.mtu.usable()).saturating_sub(WHOLE_HEAD);
        let is_long = path.live.rtt().is_some_and(|rtt| rtt >= LONG_WAY);
        self.leads_to_other_site().then_some(Distance { room, is_long })
    }

    /// Some peer has another address. Returns whether that matters to this session.
    pub fn readdress(&mut self, addresses: &Addresses, now: Instant) -> bool {
        self.paths.readdress(addresses, now)
    }

    /// Sends a frame on the path in use, in as many parts as the path asks for.
    ///
    /// # Errors
    /// Why it cannot be sent; nothing of it was.
    pub fn send(
        &mut self,
        frame: &[u8],
        vnet: Option<VnetHeader>,
        out: &mut Outbox,
        now: Instant,
    ) -> Result<(), DropReason> {
        let path = self.paths.in_use().filter(|path| path.route.is_some()).ok_or(DropReason::NoPath)?;
        if self.keys.suite().is_none() {
            return Err(DropReason::NoKey);
        }
        path.live.frame_sent(now);
        let limit = path.mtu.room(path.mtu.usable());
        self.counters.sent_frames += 1;
        let head = FrameHead { part: None, vnet };
        let whole = head.length() + frame.len();
        if whole > limit {
            self.cut(frame, vnet, limit, out, now);
            return Ok(());
        }
        if whole > self.packer.room(limit) {
            self.close(out, now);
        }
        self.push(&Piece::Frame(head, frame), out);
        Ok(())
    }

    /// Datagrams of others are sent to this peer. If a NAT gives us a new address, a gateway of another site refuses them until
    /// one of our own heartbeats has shown that address. So the path counts as busy, which makes heartbeats frequent.
    pub fn passed_on(&mut self, now: Instant) {
        if self.leads_to_other_site()
            && let Some(path) = self.paths.straight()
        {
            path.live.frame_sent(now);
        }
    }

    fn cut(&mut self, frame: &[u8], vnet: Option<VnetHeader>, limit: usize, out: &mut Outbox, now: Instant) {
        self.frame_id = self.frame_id.wrapping_add(1);
        let whole = Part { id: self.frame_id, total: number(frame.len()), offset: 0 };
        let mut done = 0;
        while done < frame.len() {
            let part = Part { offset: number(done), ..whole };
            let head = FrameHead { part: Some(part), vnet: vnet.filter(|_| done == 0) };
            let room = self.packer.room(limit).saturating_sub(head.length());
            if room < SMALLEST_PART.min(frame.len() - done) {
                self.close(out, now);
                continue;
            }
            let end = frame.len().min(done + room);
            self.push(&Piece::Frame(head, &frame[done..end]), out);
            done = end;
        }
    }

    /// Appends a piece to the datagram under construction for the path in use.
    fn push(&mut self, piece: &Piece<'_>, out: &mut Outbox) {
        if let Some(route) = self.paths.in_use().and_then(|path| path.route.as_ref()) {
            self.packer.push(piece, route, out);
        }
    }

    /// Finishes the datagram under construction.
    fn close(&mut self, out: &mut Outbox, now: Instant) {
        let Some(path) = self.paths.in_use() else { return };
        let Some(route) = &path.route else { return };
        if let Some(length) = self.packer.close(&mut self.keys, route, out) {
            self.counters.sent_datagrams += 1;
            self.counters.sent_bytes += length as u64;
            path.mtu.sent(length + usize::from(udp_overhead(route.to)), now);
        }
    }

    /// Finishes what is under construction and hands everything over to be sent. To be called after every batch of
    /// input, and before the path in use changes.
    pub fn finish(&mut self, out: &mut Outbox, now: Instant) {
        self.close(out, now);
        match self.paths.in_use().and_then(|path| path.route.as_ref()) {
            Some(route) => self.packer.flush(route, out),
            None => self.packer = Packer::default(),
        }
        let reports =
            self.paths.iter_mut().filter_map(|path| Some(Report::Path(path.path, path.report(now)?)));
        self.reports.extend(reports);
    }

    /// Takes the keys of a handshake. Its initiator uses them at once, so that the responder can do so, too.
    pub fn install(&mut self, keys: &SessionKeys, out: &mut Outbox, now: Instant) {
        self.finish(out, now);
        self.reports.extend(self.keys.install(keys, now).into_iter().map(Report::IndexFree));
        self.counters.handshakes += 1;
        self.ask_at = now + CONFIRM_TIMEOUT;
        if self.frame_id == 0 {
            // Not 0, in case this router was restarted and the peer still waits for parts of an older frame.
            self.frame_id = keys.receive_index;
        }
        if keys.initiator {
            self.paths.ask(now);
        }
    }

    /// Takes a datagram of this length that the key of its header has decrypted. Returns whether it is the newest, so that its
    /// sender can be found at the address it came from.
    ///
    /// # Errors
    /// Why it is not taken.
    pub fn accept(
        &mut self,
        header: Header,
        length: usize,
        arrival: &Arrival,
        out: &mut Outbox,
        now: Instant,
    ) -> Result<bool, Refusal> {
        let accepted = self.keys.accept(header, now)?;
        self.counters.received_datagrams += 1;
        self.counters.received_bytes += length as u64;
        if accepted.confirms {
            self.paths.ask(now);
        }
        let repeated = self.last_heartbeat.as_mut().and_then(|last| last.repeat(arrival, now));
        if let Some(heartbeat) = repeated {
            self.answer(Control::Echo(heartbeat), arrival, out, now);
        }
        Ok(accepted.newest)
    }

    /// Takes a frame of the peer, or joins a part of one with the others.
    pub fn join(&mut self, head: FrameHead, bytes: &[u8], out: &mut Outbox, now: Instant) -> Joined {
        match head.part {
            None => Joined::Whole(out.copy(bytes), head.vnet),
            Some(part) => self.joiner.add(part, head.vnet, bytes, out.buffers(), now),
        }
    }

    /// The frames before the last whole one that lost a part.
    pub fn take_incomplete(&mut self) -> Vec<Incomplete> {
        self.joiner.take_incomplete()
    }

    /// Takes a heartbeat, a probe or an answer to one.
    pub fn control(&mut self, control: Control, arrival: &Arrival, out: &mut Outbox, now: Instant) {
        match control {
            Control::Heartbeat(heartbeat) => {
                self.last_heartbeat = Some(LastHeartbeat::new(heartbeat, *arrival, now));
                self.answer(Control::Echo(heartbeat), arrival, out, now);
            }
            Control::Probe(probe) => self.answer(Control::ProbeEcho(probe), arrival, out, now),
            Control::Echo(_) | Control::ProbeEcho(_) => {
                let round_trip = self.paths.answered(control, now);
                self.reports
                    .extend(round_trip.filter(|_| std::mem::take(&mut self.asked)).map(Report::Answered));
            }
        }
    }

    /// Answers on the way the question came, and by the path in use if that is another one. One of them may be broken
    /// in this direction, which says nothing about the direction that was asked about. But a link between sites is judged by its
    /// answers, so they take no other way.
    fn answer(&mut self, answer: Control, arrival: &Arrival, out: &mut Outbox, now: Instant) {
        let is_site_link = self.other_site && arrival.back.is_straight();
        let used = self.paths.in_use().filter(|path| path.route.is_some() && !is_site_link);
        let used = used.map(|path| (path.path, path.mtu.room(path.mtu.usable())));
        if used.is_none_or(|(path, _)| path != arrival.back) {
            let route = Route::new(self.me, arrival.back, self.peer, arrival.from);
            send_alone(&mut self.keys, &route, answer, 0, out);
        }
        if let Some((_, limit)) = used {
            if self.packer.room(limit) < SMALL_PIECE {
                self.close(out, now);
            }
            self.push(&Piece::Control(answer), out);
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
    pub fn timeout(&mut self, out: &mut Outbox, now: Instant) {
        self.joiner.expire(out.buffers(), now);
        self.reports.extend(self.keys.expire(now).into_iter().map(Report::IndexFree));
        if now >= self.ask_at && self.needs_keys(now) {
            self.ask_at = now + ASK_INTERVAL;
            self.reports.push(Report::KeysWanted);
        }
        if self.keys.suite().is_some() {
            self.paths.timeout(&mut self.keys, out, now);
        }
    }

    fn needs_keys(&self, now: Instant) -> bool {
        let Some(installed) = self.keys.installed() else { return self.paths.iter().next().is_some() };
        self.keys.are_worn(now) || (self.paths.are_down() && now >= installed + DOUBT_KEYS_AFTER)
    }

    /// What the owner has to know since the last call.
    pub fn reports(&mut self) -> impl Iterator<Item = Report> {
        self.reports.drain(..)
    }

    /// The key that decrypts datagrams with this index.
    pub fn opener(&self, index: u32) -> Option<&Cipher> {
        self.keys.opener(index)
    }

    /// The receive indices in use.
    pub fn indices(&self) -> impl Iterator<Item = u32> {
        self.keys.indices()
    }

    /// An IP packet of this size to this hop was refused as too large.
    pub fn refused(&mut self, to: SocketAddr, size: u16, now: Instant) {
        self.paths.refused(to, size, now);
    }

    /// What the session did, and what is known of its paths.
    pub fn counters(&self) -> SessionCounters {
        SessionCounters {
            suite: self.keys.suite(),
            used: self.paths.used(),
            paths: self.paths.iter().map(MeasuredPath::counters).collect(),
            frames_lost: self.joiner.lost(),
            ..self.counters.clone()
        }
    }
}

fn number(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}
