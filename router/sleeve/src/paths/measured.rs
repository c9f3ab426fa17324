//! Liveness detection for one path to a peer, using heartbeats. Every state change is reported.
//!
//! ```text
//!                    ack                no ack for 150 to 300 ms
//!  Trying ──────────────────▶ Up ───────────────────────────────────▶ Suspect
//!     │                       ▲ ▲                 ack                    │
//!     │                       │ ╰────────────────────────────────────────┤
//!     │                       │ ack                                      │ three retries,
//!     ╰────────────────────▶ Down ◀──────────────────────────────────────╯ 100 ms apart
//!            700 ms
//! ```
//!
//! Each frame sent earns the *credit* for one heartbeat, and heartbeats are at least 250 ms apart.
//! Under traffic, a failure is therefore detected within 700 ms (250 + 150 + 3 × 100), or 850 ms
//! with an RTT above 75 ms. Detection takes longer only if the RTT exceeds 150 ms. An idle path has
//! a heartbeat every ten seconds. The idle paths of a router are synchronised in groups of a
//! hundred peers, and each group causes a single wakeup.
//!
//! Many paths share the same relays: two gateways carry the heartbeats of all host pairs between
//! their sites, which is 250,000 pairs for 500 hosts each. So relayed paths have one heartbeat per
//! minute when idle, and back off when down.
//!
//! All hosts of two sites depend on the link between their gateways, so that link has more frequent
//! heartbeats, and further ones that measure loss (`loss.rs`). It may be metered, though: once
//! frames stop, the interval doubles with each heartbeat. A failure is then still detected within
//! about the gap between two frames.
//!
//! Only acks prove liveness. Other datagrams from the peer say nothing about the outbound
//! direction.

use super::loss::LossMeter;
use crate::{
    batch::Batch,
    chunk::{Control, Heartbeat, MtuProbe},
    counters::PathCounters,
    heartbeat_history::{HeartbeatHistory, SAMPLE, Summary},
    keys::Keys,
    path::{Path, PathState},
    pmtu::PathMtu,
    route::{Route, udp_overhead},
};
use std::time::{Duration, Instant};

/// The heartbeat interval while the path carries frames. A failure shows within a second.
const BUSY_INTERVAL: Duration = Duration::from_millis(250);
/// The heartbeat interval of an idle direct path.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// The heartbeat interval of an idle relayed path. It is long, because gateways relay the
/// heartbeats of all pairs of hosts.
const RELAYED_IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum credit, and so the most heartbeats that follow the last frame. They detect a failure
/// that has also stopped the traffic, as when the sender waits for a reply.
const TRAILING_HEARTBEATS: u8 = 4;
/// An inter-site link counts as busy for this long after the last frame.
const LINK_BUSY_FOR: Duration = Duration::from_secs(10);
/// The interval between retries, and between the first heartbeats on a new path.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The heartbeat interval of a path that is down.
const DOWN_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum heartbeat interval of a relayed path that is down. The interval is a quarter of the
/// downtime so far.
const LONGEST_DOWN_INTERVAL: Duration = Duration::from_secs(10);
/// The number of heartbeat retries before a suspect path is declared down, so that one lost
/// heartbeat moves no traffic.
const RETRIES: u8 = 3;
const SHORTEST_TIMEOUT: Duration = Duration::from_millis(150);
const LONGEST_TIMEOUT: Duration = Duration::from_millis(300);
/// The least ack timeout of an idle inter-site link. A mobile modem wakes slowly, and a false alarm
/// costs MTU probes.
const LINK_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a new path may go without an ack before it is reported as down.
const TRYING_FOR: Duration = Duration::from_millis(700);
/// The heartbeat intervals of an inter-site link that is idle or busy. The link may be metered, but
/// all hosts of two sites depend on it.
const LINK_IDLE_INTERVAL: Duration = Duration::from_secs(5);
const LINK_BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// On a link that is known to be lossy, only this many lost heartbeats in a row are a miss.
const LOSSY_MISS: u8 = 6;
/// The minimum sample size for the loss percentage, in heartbeats. Inter-site links use `SAMPLE`
/// instead.
const SMALL_SAMPLE: usize = 32;
/// The minimum interval between reports of a changed RTT or loss.
const QUALITY_REPORTS: Duration = Duration::from_secs(10);
/// The minimum interval between reports of an inter-site link. Its state is reported even if it is
/// unchanged.
const LINK_REPORTS: Duration = Duration::from_millis(500);

/// One path from this router to the peer, with its liveness and path MTU state.
pub(crate) struct MeasuredPath {
    /// The path.
    pub path: Path,
    /// Identifies the path in heartbeats, MTU probes and their acks.
    pub number: u8,
    /// The first hop and relay header; `None` while the address of the first hop is unknown.
    pub route: Option<Route>,
    /// The heartbeat state machine.
    pub live: Liveness,
    /// The state of path MTU discovery.
    pub mtu: PathMtu,
    /// The last state reported to the control plane, and the time of that report.
    reported: PathState,
    reported_at: Instant,
}

impl MeasuredPath {
    /// Creates an unmeasured path.
    pub(crate) fn new(path: Path, number: u8, epoch: Instant, now: Instant) -> Self {
        let live = Liveness::new(!path.is_direct(), epoch, now);
        // The overhead depends on the route. `search_mtu` sets it once that is known.
        let mtu = PathMtu::new(0, now);
        Self {
            path,
            number,
            route: None,
            live,
            mtu,
            reported: PathState::Trying,
            reported_at: now,
        }
    }

    /// When the next heartbeat is due, or an MTU probe if the caller `may_probe`.
    pub(crate) fn deadline(&self, may_probe: bool) -> Instant {
        let heartbeat = self.live.deadline();
        match self.mtu.deadline() {
            Some(probe) if may_probe && self.may_search_mtu() => probe.min(heartbeat),
            _ => heartbeat,
        }
    }

    /// Sends a heartbeat if one is due. Without a route it counts as lost, so the path goes down.
    pub(crate) fn send_heartbeat(&mut self, keys: &mut Keys, batch: &mut Batch) {
        let Some(sequence) = self.live.timeout(batch.now) else {
            return;
        };
        let Some(route) = &self.route else { return };
        let heartbeat = Heartbeat {
            path: self.number,
            sequence,
        };
        batch.send_control(keys, route, 0, Control::Heartbeat(heartbeat), 0);
    }

    /// Sends the MTU probes that are due.
    pub(crate) fn probe_mtu(&mut self, keys: &mut Keys, batch: &mut Batch) {
        if !self.may_search_mtu() {
            return;
        }
        let Some(round) = self.mtu.timeout(self.live.current_rtt(), batch.now) else {
            return;
        };
        let Some(route) = &self.route else { return };
        for size in round.sizes {
            let length = usize::from(size.saturating_sub(udp_overhead(route.to)));
            let probe = Control::MtuProbe(MtuProbe {
                path: self.number,
                round: round.number,
                size,
            });
            batch.send_control(keys, route, 0, probe, length);
        }
    }

    /// Restarts path MTU discovery.
    pub(crate) fn search_mtu(&mut self, now: Instant) {
        self.mtu
            .restart(self.route.as_ref().map_or(0, Route::overhead), now);
    }

    /// Whether MTU probes may be sent. On an unresponsive path, every size would appear too large.
    fn may_search_mtu(&self) -> bool {
        match self.live.stage {
            Stage::Up => true,
            // A dead peer is tried through one relay after another, so probes on a relayed path
            // that has yet to answer would often be wasted.
            Stage::Trying => self.path.is_direct(),
            Stage::Suspect | Stage::Down => false,
        }
    }

    /// Whether the path has begun or ceased to miss heartbeats since its last report.
    pub(crate) fn has_failed_or_returned(&self) -> bool {
        let was_silent = matches!(self.reported, PathState::Suspect | PathState::Down);
        was_silent != matches!(self.live.stage, Stage::Suspect | Stage::Down)
    }

    /// Returns the state of the path if it should be reported to the control plane again, and
    /// records it as reported. Also has the MTU checked again after an outage, during which lost
    /// probes may have lowered it.
    pub(crate) fn report(&mut self, now: Instant) -> Option<PathState> {
        let state = self.state();
        match (self.reported, state) {
            (PathState::Up { .. }, PathState::Up { .. }) if self.has_new_measurements(now) => {}
            (PathState::Up { .. }, PathState::Up { .. }) => return None,
            (reported, _) if reported == state => return None,
            (PathState::Suspect, PathState::Up { .. }) => self.mtu.recheck(now),
            (_, PathState::Down) => self.search_mtu(now),
            _ => {}
        }
        self.reported = state;
        self.reported_at = now;
        Some(state)
    }

    /// Whether the RTT, loss or MTU of a path that is still up should be reported again.
    fn has_new_measurements(&self, now: Instant) -> bool {
        let PathState::Up { rtt, mtu, loss } = self.reported else {
            return true;
        };
        let is_due = if self.live.is_site_link {
            now >= self.reported_at + LINK_REPORTS
        } else {
            let latest = self.live.reported_rtt();
            // The extra millisecond keeps the jitter of a LAN's RTT from counting as a change.
            let is_other_rtt = latest.max(rtt) > latest.min(rtt) * 2 + Duration::from_millis(1);
            let other_quality = is_other_rtt || self.live.loss() != loss;
            other_quality && now >= self.reported_at + QUALITY_REPORTS
        };
        is_due || (self.mtu.is_settled() && self.mtu.usable() != mtu)
    }

    fn state(&self) -> PathState {
        let live = &self.live;
        match live.stage {
            Stage::Trying => PathState::Trying,
            Stage::Up => PathState::Up {
                rtt: live.reported_rtt(),
                mtu: self.mtu.usable(),
                loss: live.loss(),
            },
            Stage::Suspect => PathState::Suspect,
            Stage::Down => PathState::Down,
        }
    }

    /// Returns a snapshot of the path's state and statistics.
    pub(crate) fn counters(&self) -> PathCounters {
        PathCounters {
            path: self.path,
            state: self.state(),
            to: self.route.as_ref().map(|route| route.to),
            misses: self.live.misses,
            shrunk: self.mtu.shrunk(),
        }
    }
}

/// The liveness state of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// No heartbeat has been acknowledged yet.
    Trying,
    /// Heartbeats are acknowledged.
    Up,
    /// A heartbeat was missed; retries are in progress.
    Suspect,
    /// No retry was acknowledged.
    Down,
}

/// The heartbeat state machine of one path.
pub(crate) struct Liveness {
    /// Whether this is the direct path between the gateways of two sites.
    pub is_site_link: bool,
    relayed: bool,
    stage: Stage,
    /// When the path entered `stage`.
    since: Instant,
    /// Idle heartbeats are sent at whole multiples of their interval after this time.
    epoch: Instant,
    /// When the next heartbeat is due.
    next: Instant,
    /// When the oldest unacknowledged heartbeat was sent.
    unacked: Option<Instant>,
    history: HeartbeatHistory,
    /// The statistics of `history`, computed when the last heartbeat was sent.
    summary: Summary,
    meter: LossMeter,
    /// The number of heartbeats since the last ack.
    unanswered: u8,
    retries: u8,
    last_ack: Option<Instant>,
    last_heartbeat: Instant,
    /// The number of heartbeats that frames have paid for, and that are yet to be sent.
    credit: u8,
    /// When an inter-site link last carried a frame.
    last_frame: Option<Instant>,
    /// When the path last came up, or carried a frame other than the first after a silence. The
    /// heartbeat interval of an inter-site link grows with the time since then.
    active_at: Instant,
    rtt: Option<Duration>,
    /// The most recent RTT sample.
    latest_rtt: Duration,
    misses: u64,
}

impl Liveness {
    /// Creates the state for a new path, with a heartbeat due at once. Paths with one `epoch`
    /// share their wakeups.
    fn new(relayed: bool, epoch: Instant, now: Instant) -> Self {
        Self {
            is_site_link: false,
            relayed,
            stage: Stage::Trying,
            since: now,
            epoch,
            next: now,
            unacked: None,
            history: HeartbeatHistory::default(),
            summary: Summary::default(),
            meter: LossMeter::default(),
            unanswered: 0,
            retries: 0,
            last_ack: None,
            last_heartbeat: now,
            credit: 0,
            last_frame: None,
            active_at: now,
            rtt: None,
            latest_rtt: Duration::ZERO,
            misses: 0,
        }
    }

    /// Returns the liveness state.
    pub(crate) fn stage(&self) -> Stage {
        self.stage
    }

    /// Returns the smoothed RTT, or `None` before the first sample.
    pub(crate) fn rtt(&self) -> Option<Duration> {
        self.rtt
    }

    /// Returns the lower of the smoothed RTT and the latest sample. Acks delayed by an outage or a
    /// busy router inflate the smoothed RTT for minutes, so a faster sample takes effect
    /// immediately.
    fn current_rtt(&self) -> Option<Duration> {
        self.rtt.map(|smoothed| smoothed.min(self.latest_rtt))
    }

    /// Returns the RTT for reports. For an inter-site link it is the recent minimum, which excludes
    /// queueing delay.
    pub(crate) fn reported_rtt(&self) -> Duration {
        let shortest = self.summary.round_trip.filter(|_| self.is_site_link);
        shortest
            .or(self.rtt)
            .unwrap_or_default()
            .min(self.latest_rtt)
    }

    /// Returns the loss percentage for reports.
    fn loss(&self) -> u8 {
        self.recent_loss().max(self.meter.held.unwrap_or(0))
    }

    /// Returns the percentage of recent heartbeats that were lost.
    fn recent_loss(&self) -> u8 {
        // The divisor has a minimum, so that one loss among a few heartbeats is not a high rate.
        let fewest = if self.is_site_link {
            SAMPLE
        } else {
            SMALL_SAMPLE
        };
        u8::try_from(self.summary.lost * 100 / self.summary.resolved.max(fewest)).unwrap_or(100)
    }

    /// Whether a heartbeat was missed: its ack is overdue, and no other ack has arrived since it
    /// was sent.
    pub(crate) fn has_missed(&self, now: Instant) -> bool {
        let is_silent_since = |sent| self.last_ack.is_none_or(|ack| ack < sent);
        let is_usual = self.meter.held.is_some() && self.unanswered < LOSSY_MISS;
        self.is_overdue(now) && self.unacked.is_some_and(is_silent_since) && !is_usual
    }

    fn is_overdue(&self, now: Instant) -> bool {
        self.ack_due().is_some_and(|due| now >= due)
    }

    /// Returns the deadline for the ack of the oldest unacknowledged heartbeat, while the path is
    /// up.
    fn ack_due(&self) -> Option<Instant> {
        let sent = self.unacked.filter(|_| self.stage == Stage::Up)?;
        let least = if self.is_site_link && !self.is_busy(sent) {
            LINK_IDLE_TIMEOUT
        } else {
            Duration::ZERO
        };
        Some(sent + self.ack_timeout().max(least))
    }

    /// When [`Liveness::timeout`] is due.
    fn deadline(&self) -> Instant {
        self.ack_due().map_or(self.next, |due| due.min(self.next))
    }

    /// Schedules an immediate heartbeat. A path that is down returns to `Trying`.
    pub(crate) fn ping(&mut self, now: Instant) {
        if matches!(self.stage, Stage::Trying | Stage::Down) {
            self.enter(Stage::Trying, now);
        }
        self.next = now;
    }

    /// Schedules a heartbeat on a working path, as soon as [`BUSY_INTERVAL`] allows.
    pub(crate) fn request_heartbeat(&mut self, now: Instant) {
        if self.stage == Stage::Up {
            self.next = self.next.min(now.max(self.last_heartbeat + BUSY_INTERVAL));
        }
    }

    /// Records a frame, and returns whether the next heartbeat is now due earlier.
    pub(crate) fn record_frame(&mut self, now: Instant) -> bool {
        let planned = self.next;
        if self.is_site_link {
            self.record_link_frame(now);
        } else if self.credit < TRAILING_HEARTBEATS {
            self.credit += 1;
            self.request_heartbeat(now);
        }
        self.next < planned
    }

    /// The first frame after a silence gets one immediate heartbeat. It may be a stray one, so only
    /// a later frame starts the frequent heartbeats. Frames with the same `now` count as one.
    fn record_link_frame(&mut self, now: Instant) {
        if !self.is_busy(now) {
            self.next = self.next.min(now);
        } else if self.stage == Stage::Up && self.last_frame != Some(now) {
            self.meter.record_frame();
            self.active_at = now;
            self.next = self.next.min(now + LINK_BUSY_INTERVAL);
        }
        self.last_frame = Some(now);
    }

    /// Handles a heartbeat ack. Returns the RTT sample, or `None` for a repeated or unknown ack.
    pub(crate) fn handle_ack(&mut self, sequence: u32, now: Instant) -> Option<Duration> {
        self.last_ack = Some(now);
        self.unanswered = 0;
        let Some(sample) = self.history.ack(sequence, now) else {
            self.handle_repeated_ack(now);
            return None;
        };
        if matches!(self.stage, Stage::Trying | Stage::Down) {
            // Losses during an outage do not reflect the path's current quality.
            self.history.begin_at(sequence);
            self.summary = Summary::default();
            self.active_at = now;
        }
        // The same smoothing as TCP's (RFC 6298).
        self.rtt = Some(self.rtt.map_or(sample, |rtt| (rtt * 7 + sample) / 8));
        self.latest_rtt = sample;
        self.enter(Stage::Up, now);
        Some(sample)
    }

    /// Handles a repeated heartbeat ack, which shows that the peer is still receiving frames. A
    /// suspect path returns to `Up`, but a path that is down stays down.
    fn handle_repeated_ack(&mut self, now: Instant) {
        if self.stage == Stage::Suspect {
            self.enter(Stage::Up, now);
        }
    }

    /// Advances the state machine. Returns the sequence number of a heartbeat to send now, if one
    /// is due.
    fn timeout(&mut self, now: Instant) -> Option<u32> {
        self.expire_overdue_ack(now);
        if now < self.next {
            return None;
        }
        let sequence = self.history.send(now);
        self.summary = self.history.summary(self.ack_timeout(), now);
        self.last_heartbeat = now;
        self.unanswered = self.unanswered.saturating_add(1);
        self.credit = self.credit.saturating_sub(1);
        self.next = match self.stage {
            Stage::Trying if now < self.since + TRYING_FOR => now + self.trying_interval(now),
            Stage::Up if self.is_site_link => now + self.link_interval(now),
            Stage::Up if self.credit > 0 => now + BUSY_INTERVAL,
            Stage::Up => self.next_idle(now),
            Stage::Trying | Stage::Suspect | Stage::Down => now + self.retry_silent_path(now),
        };
        self.unacked.get_or_insert(now);
        Some(sequence)
    }

    /// Stops waiting for an overdue ack. The path becomes suspect unless another ack has arrived
    /// meanwhile, or the link is lossy and gets another try.
    fn expire_overdue_ack(&mut self, now: Instant) {
        if self.has_missed(now) {
            self.misses += 1;
            self.enter(Stage::Suspect, now);
            self.next = now;
        } else if self.is_overdue(now) {
            self.unacked = None;
            if self.meter.held.is_some() {
                self.next = now;
            }
        }
    }

    /// Counts a retry on an unresponsive path, and marks the path down once the retries are
    /// exhausted. Returns the delay until the next heartbeat.
    fn retry_silent_path(&mut self, now: Instant) -> Duration {
        if self.stage == Stage::Suspect && self.retries < RETRIES {
            self.retries += 1;
            // Space the retries so that, together, they last longer than one RTT.
            return RETRY_INTERVAL.max(self.rtt.unwrap_or_default() / 2);
        }
        if self.stage != Stage::Down {
            self.enter(Stage::Down, now);
        }
        let silent = now.saturating_duration_since(self.since);
        if self.relayed {
            (silent / 4).clamp(DOWN_INTERVAL, LONGEST_DOWN_INTERVAL)
        } else {
            DOWN_INTERVAL
        }
    }

    /// Returns the delay until the next heartbeat on a new path. On a relayed path, adding the time
    /// so far doubles it with each heartbeat.
    fn trying_interval(&self, now: Instant) -> Duration {
        if self.relayed {
            RETRY_INTERVAL + now.saturating_duration_since(self.since)
        } else {
            RETRY_INTERVAL
        }
    }

    fn link_interval(&mut self, now: Instant) -> Duration {
        let silence = now.saturating_duration_since(self.active_at);
        let usual = silence.clamp(LINK_BUSY_INTERVAL, LINK_IDLE_INTERVAL);
        let is_busy = self.is_busy(now) && silence < LINK_IDLE_INTERVAL;
        let age = self.ack_timeout() + LINK_IDLE_TIMEOUT;
        while let Some(is_lost) = self.history.take_outcome(age, now) {
            self.meter.record_outcome(is_lost);
        }
        self.meter.update(self.summary, self.recent_loss());
        let extra = self.meter.next_interval(self.summary, is_busy);
        extra.map_or(usual, |extra| extra.min(usual))
    }

    /// Whether this inter-site link has carried a frame within the last [`LINK_BUSY_FOR`].
    fn is_busy(&self, now: Instant) -> bool {
        self.last_frame
            .is_some_and(|sent| now < sent + LINK_BUSY_FOR)
    }

    fn next_idle(&self, now: Instant) -> Instant {
        let interval = if self.relayed {
            RELAYED_IDLE_INTERVAL
        } else {
            IDLE_INTERVAL
        };
        let passed = now.saturating_duration_since(self.epoch).as_secs() / interval.as_secs();
        self.epoch + interval * u32::try_from(passed + 1).unwrap_or(u32::MAX)
    }

    fn enter(&mut self, stage: Stage, now: Instant) {
        self.stage = stage;
        self.since = now;
        self.retries = 0;
        self.unacked = None;
    }

    /// Returns the ack timeout: four RTTs, clamped to between 150 and 300 ms, but never less than
    /// two RTTs.
    fn ack_timeout(&self) -> Duration {
        let rtt = self.rtt.unwrap_or_default();
        (rtt * 4).clamp(SHORTEST_TIMEOUT, LONGEST_TIMEOUT.max(rtt * 2))
    }
}

#[cfg(test)]
mod tests;
