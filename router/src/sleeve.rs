//! The carrier that works everywhere: frames in UDP datagrams, encrypted from end to end.
//!
//! Two peers share one [`Session`], whichever path its datagrams take.
//!
//! ```text
//!  Session::send    frame ─▶ cut it if the path takes less, fill datagrams, encrypt ─▶ to the first hop
//!                            (pack.rs)
//!
//!  relay            reads the names in front, passes the datagram on as it is (packet.rs)
//!
//!  Session::accept  datagram ─▶ decrypt ─▶ seen before? ─▶ pieces ──▶ join what was cut ─▶ frame
//!                               (open.rs)  (keys.rs)       (piece.rs) (join.rs)
//!
//!  datagram:  [relay header] · kind, key index, counter · encrypted: piece, piece, … · tag
//!  piece:     a frame, a part of one, a heartbeat, an MTU probe, or an answer to these
//! ```
//!
//! The keys come from a handshake (`handshake.rs`), which the control half makes. Heartbeats (`liveness.rs`) and MTU
//! probes (`pmtu.rs`) measure every path of a session separately (`paths.rs`). On the straight path, each thread has a lane (`lanes.rs`).
//!
//! A container's MTU never depends on the path, because every frame can be cut to what the path takes.

pub mod counters;
pub mod echo;
pub mod handshake;
pub mod history;
pub mod join;
pub mod keys;
pub mod lanes;
pub mod liveness;
pub mod open;
pub mod outbox;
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
    drop_reason::DropReason,
    offload::{VNET_HEADER, VnetHeader},
};
use echo::LastHeartbeat;
use join::Joiner;
use keys::{Accepted, KeyLimits, Keys, SessionKeys};
use lanes::Lanes;
use open::Data;
use outbox::Outbox;
use pack::Batch;
use path::{Path, PathState};
use paths::{MeasuredPath, MeasuredPaths};
use piece::{Control, Heartbeat};
use route::{Addresses, Route, udp_overhead};
use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};
use weft_gossip::PeerName;

/// From this round trip on, a lost datagram between sites costs a stream more than it costs to send its segments alone.
const LONG_WAY: Duration = Duration::from_millis(10);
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
    lanes: Lanes,
    /// The frames of this turn.
    batch: Option<Batch>,
    /// The frames of the peer that still lack parts.
    pub(crate) joiner: Joiner,
    /// The number of the last frame that was sent.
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
    pub fn new(
        me: PeerName,
        peer: PeerName,
        limits: KeyLimits,
        lanes: u8,
        epoch: Instant,
        now: Instant,
    ) -> Self {
        Self {
            me,
            peer,
            other_site: false,
            keys: Keys::new(limits),
            paths: MeasuredPaths::new(peer, epoch),
            lanes: Lanes::new(lanes, now),
            batch: None,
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
    pub fn use_path(&mut self, path: Option<Path>, addresses: &Addresses, now: Instant) {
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
        let path = self.paths.in_use().filter(|path| self.other_site && path.mtu.is_settled())?;
        let room = path.mtu.room(path.mtu.usable()).saturating_sub(WHOLE_HEAD);
        let is_long = path.live.rtt().is_some_and(|rtt| rtt >= LONG_WAY);
        Some(Distance { room, is_long })
    }

    /// Some peer has another address. Returns whether that matters to this session.
    pub fn readdress(&mut self, addresses: &Addresses, now: Instant) -> bool {
        self.paths.readdress(addresses, now)
    }

    /// Packs a frame for the path in use. It leaves with [`Session::flush`].
    ///
    /// # Errors
    /// Why it cannot be sent.
    pub fn send(
        &mut self,
        frame: &[u8],
        vnet: Option<VnetHeader>,
        out: &mut Outbox,
    ) -> Result<(), DropReason> {
        let path = self.paths.in_use().ok_or(DropReason::NoPath)?;
        let route = path.route.as_ref().ok_or(DropReason::NoPath)?;
        self.keys.suite().ok_or(DropReason::NoKey)?;
        self.frame_id = self.frame_id.wrapping_add(1);
        self.counters.sent_frames += 1;
        let batch = self.batch.get_or_insert_with(|| Batch::new(route.clone(), out.for_batches.take()));
        batch.add_frame(frame, vnet, self.frame_id, path.mtu.room(path.mtu.usable()));
        Ok(())
    }

    /// Hands over the frames that a thread has packed in its turn. Returns whether that may have changed [`Session::deadline`].
    pub fn flush(&mut self, thread: u8, out: &mut Outbox, now: Instant) -> bool {
        let (Some(batch), Some(path)) = (self.batch.take(), self.paths.in_use()) else { return false };
        let has_lanes = path.path.is_straight() && !self.other_site;
        let lane = if has_lanes { self.lanes.choose(thread, now) } else { 0 };
        let Some(batch) = batch.number(&mut self.keys, lane) else { return false };
        self.counters.sent_datagrams += batch.lengths().len() as u64;
        self.counters.sent_bytes += batch.lengths().iter().sum::<usize>() as u64;
        let largest = batch.lengths().iter().max().unwrap_or(&0) + usize::from(udp_overhead(batch.to()));
        out.batches.push_back(batch);
        path.live.frame_sent(now) | path.mtu.sent(largest, now)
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
            self.paths.ask(now);
        }
    }

    /// Takes a decrypted datagram.
    ///
    /// # Errors
    /// Why it is not taken.
    pub fn accept(&mut self, data: &Data<'_>, out: &mut Outbox, now: Instant) -> Result<Accepted, Refusal> {
        let accepted = self.keys.accept(data.header, now)?;
        self.counters.received_datagrams += 1;
        self.counters.received_bytes += data.length as u64;
        if accepted.confirms {
            self.paths.ask(now);
        }
        if let Some(again) = self.last_heartbeat.as_mut().and_then(|last| last.repeat(&data.arrival, now)) {
            self.answer(Control::Echo(again), &data.arrival, out);
        }
        Ok(accepted)
    }

    /// Takes a heartbeat, a probe or an answer to one.
    pub fn control(&mut self, control: Control, arrival: &Arrival, out: &mut Outbox, now: Instant) {
        match control {
            Control::Heartbeat(heartbeat) => {
                self.last_heartbeat = Some(LastHeartbeat::new(heartbeat, *arrival, now));
                self.answer(Control::Echo(heartbeat), arrival, out);
            }
            Control::Probe(probe) => self.answer(Control::ProbeEcho(probe), arrival, out),
            Control::LaneProbe(lane) => {
                // Nobody listens at the port of a lane. Its probe follows a heartbeat, and the answer goes where that came from.
                if let Some(heartbeat) = self.last_heartbeat.as_ref().map(LastHeartbeat::arrival) {
                    self.answer(Control::LaneEcho(lane), &heartbeat, out);
                }
            }
            Control::Echo(heartbeat) => {
                let round_trip = self.paths.answered(control, now);
                self.reports
                    .extend(round_trip.filter(|_| std::mem::take(&mut self.asked)).map(Report::Answered));
                self.probe_lanes(heartbeat, out, now);
            }
            Control::ProbeEcho(_) => drop(self.paths.answered(control, now)),
            Control::LaneEcho(lane) => self.lanes.answered(lane),
        }
    }

    /// Probes the lanes if it is the straight path that has answered this heartbeat.
    fn probe_lanes(&mut self, answered: Heartbeat, out: &mut Outbox, now: Instant) {
        let straight = self.paths.straight().filter(|path| path.number == answered.path && !self.other_site);
        let Some(MeasuredPath { route: Some(route), live, mtu, .. }) = straight else { return };
        let length = mtu.usable().saturating_sub(udp_overhead(route.to)).into();
        for lane in self.lanes.probe(live.is_busy(now), now) {
            out.send_control(&mut self.keys, route, lane, Control::LaneProbe(lane), length);
        }
    }

    /// Answers on the way the question came, and by the path in use if that is another one. One of them may be broken
    /// in this direction, which says nothing about the direction that was asked about. But a link between sites is judged by its
    /// answers, so they take no other way.
    fn answer(&mut self, answer: Control, arrival: &Arrival, out: &mut Outbox) {
        let back = Route::new(self.me, arrival.back, self.peer, arrival.from);
        let is_site_link = self.other_site && arrival.back.is_straight();
        let used = self.paths.in_use().filter(|path| path.route.is_some() && !is_site_link);
        if used.as_ref().is_none_or(|used| used.path != arrival.back) {
            out.send_control(&mut self.keys, &back, 0, answer, 0);
        }
        if let Some(route) = used.and_then(|used| used.route.as_ref()) {
            out.send_control(&mut self.keys, route, 0, answer, 0);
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
        self.joiner.expire(now);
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
    pub fn reports(&mut self, now: Instant) -> impl Iterator<Item = Report> {
        let paths = self.paths.iter_mut().filter_map(|path| Some(Report::Path(path.path, path.report(now)?)));
        self.reports.extend(paths);
        self.reports.drain(..)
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
            lanes: self.lanes.open(),
            frames_lost: self.joiner.lost(),
            ..self.counters.clone()
        }
    }
}
