//! Does what is sent on this path arrive? Heartbeats, and what follows when one stays unanswered.
//!
//! ```text
//!                    echo               no echo for 150 to 300 ms
//!  Trying ──────────────────▶ Up ───────────────────────────────────▶ Suspect
//!     │                       ▲ ▲                 echo                   │
//!     │                       │ ╰────────────────────────────────────────┤
//!     │                       │ echo                                     │ three retries,
//!     ╰────────────────────▶ Down ◀──────────────────────────────────────╯ 100 ms apart
//!            700 ms
//! ```
//!
//! While frames are sent on a path, it has a heartbeat every 250 ms, and the first frame after a pause brings one at
//! once. So a path that fails is down after at most 700 ms (250 + 150 + 3 × 100), or 850 ms with a round trip above 75 ms;
//! only above 150 ms does it take longer. A path without frames has a heartbeat every ten seconds. All idle paths of a
//! router have theirs at the same moment, so that hundreds of peers wake it once.
//!
//! Paths through relays share them: two gateways carry the heartbeats of all pairs of hosts in their two sites, which are
//! 250,000 for 500 hosts in each. So these have one a minute when idle, and ever fewer while they are down.
//!
//! The link between two gateways is measured for all hosts behind them, so it has more heartbeats, and most while it loses some.
//!
//! Only echoes count as a sign of life. Datagrams that arrive from the peer say nothing about the other direction.

use std::time::{Duration, Instant};

use super::history::{History, SAMPLE, Summary};

/// Between heartbeats while frames are sent.
pub const BUSY_INTERVAL: Duration = Duration::from_millis(250);
/// Between heartbeats otherwise.
pub const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// The same on a path through relays.
pub const RELAYED_IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// A path counts as busy for this long after the last frame.
pub const BUSY_FOR: Duration = Duration::from_secs(10);
/// Between retries, and between the first heartbeats on a new path.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Between heartbeats on a path that is down.
pub const DOWN_INTERVAL: Duration = Duration::from_secs(1);
/// The same at most on a path through relays: there it is a quarter of the time that the path has been down.
const LONGEST_DOWN_INTERVAL: Duration = Duration::from_secs(10);
/// How many retries are made before the path is down.
pub const RETRIES: u8 = 3;
const SHORTEST_TIMEOUT: Duration = Duration::from_millis(150);
const LONGEST_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a new path may stay unanswered before it is reported as down.
const TRYING_FOR: Duration = Duration::from_millis(700);
/// Between heartbeats on a link between sites: while it is idle, while it is busy, and while it loses some.
const LINK_IDLE_INTERVAL: Duration = Duration::from_millis(500);
const LINK_BUSY_INTERVAL: Duration = Duration::from_millis(100);
const LINK_LOSING_INTERVAL: Duration = Duration::from_millis(20);
/// From this loss on, in per cent, a link counts as losing even if its latest heartbeats were answered.
const LOSING: u8 = 7;
/// On other paths, the loss is a share of at least this many heartbeats.
const SMALL_SAMPLE: usize = 32;

/// Where a path stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// No heartbeat has been answered yet.
    Trying,
    /// Heartbeats are answered.
    Up,
    /// A heartbeat stayed unanswered; retries are under way.
    Suspect,
    /// No retry was answered.
    Down,
}

/// The heartbeats of one path.
pub struct Liveness {
    /// Whether the path joins two gateways of different sites, without relays.
    pub is_site_link: bool,
    relayed: bool,
    stage: Stage,
    since: Instant,
    /// Heartbeats of idle paths fall on whole intervals from here.
    epoch: Instant,
    next: Instant,
    /// When the first heartbeat was sent that has not been answered.
    unanswered: Option<Instant>,
    history: History,
    /// What the history said when the last heartbeat was sent.
    summary: Summary,
    retries: u8,
    last_echo: Option<Instant>,
    last_frame: Option<Instant>,
    rtt: Option<Duration>,
    /// The round trip of the heartbeat that was answered last.
    latest_rtt: Duration,
    misses: u64,
}

impl Liveness {
    /// A new path, which is tried at once. `epoch` must be the same for all paths of a router.
    pub fn new(relayed: bool, epoch: Instant, now: Instant) -> Self {
        Self {
            is_site_link: false,
            relayed,
            stage: Stage::Trying,
            since: now,
            epoch,
            next: now,
            unanswered: None,
            history: History::default(),
            summary: Summary::default(),
            retries: 0,
            last_echo: None,
            last_frame: None,
            rtt: None,
            latest_rtt: Duration::ZERO,
            misses: 0,
        }
    }

    /// Where the path stands.
    pub fn stage(&self) -> Stage {
        self.stage
    }

    /// The smoothed round trip, once there was one.
    pub fn rtt(&self) -> Option<Duration> {
        self.rtt
    }

    /// The round trip as it is now. Heartbeats that have waited while a link was down or a router was busy raise the smoothed one
    /// for minutes, so a faster echo counts at once.
    pub fn current_rtt(&self) -> Option<Duration> {
        self.rtt.map(|smoothed| smoothed.min(self.latest_rtt))
    }

    /// The round trip that people are shown. For a link between sites it leaves out the time in queues.
    pub fn shown_rtt(&self) -> Duration {
        let shortest = self.summary.round_trip.filter(|_| self.is_site_link);
        shortest.or(self.rtt).unwrap_or_default().min(self.latest_rtt)
    }

    /// How many heartbeats stayed unanswered while the path was up.
    pub fn misses(&self) -> u64 {
        self.misses
    }

    /// Per cent of the last heartbeats that were lost.
    pub fn loss(&self) -> u8 {
        let fewest = if self.is_site_link { SAMPLE } else { SMALL_SAMPLE };
        u8::try_from(self.summary.lost * 100 / self.summary.judged.max(fewest)).unwrap_or(100)
    }

    /// When [`Liveness::timeout`] is due.
    pub fn deadline(&self) -> Instant {
        let miss = self.unanswered.filter(|_| self.stage == Stage::Up).map(|sent| sent + self.echo_timeout());
        miss.map_or(self.next, |miss| miss.min(self.next))
    }

    /// Sends the next heartbeat at once. A path that was down counts as new.
    pub fn ask(&mut self, now: Instant) {
        if matches!(self.stage, Stage::Trying | Stage::Down) {
            self.enter(Stage::Trying, now);
        }
        self.next = now;
    }

    /// A frame is being sent on this path. Returns whether it is the first after a pause, which makes a heartbeat due.
    pub fn frame_sent(&mut self, now: Instant) -> bool {
        let is_first = !self.is_busy(now);
        self.next = if is_first { self.next.min(now) } else { self.next };
        self.last_frame = Some(now);
        is_first
    }

    /// The echo of a heartbeat arrived. Returns its round trip, unless the echo comes again.
    pub fn echoed(&mut self, sequence: u32, now: Instant) -> Option<Duration> {
        self.last_echo = Some(now);
        let Some(sample) = self.history.answer(sequence, now) else {
            // A repeated echo shows that the peer is busy with our frames. It ends a doubt, but does not bring back a path that is down.
            if self.stage == Stage::Suspect {
                self.enter(Stage::Up, now);
            }
            return None;
        };
        if matches!(self.stage, Stage::Trying | Stage::Down) {
            self.history.begin_at(sequence); // What was lost while nothing passed says nothing about the path now.
            self.summary = Summary::default();
        }
        self.rtt = Some(self.rtt.map_or(sample, |rtt| (rtt * 7 + sample) / 8));
        self.latest_rtt = sample;
        self.unanswered = None;
        if self.stage != Stage::Up {
            self.enter(Stage::Up, now);
        }
        Some(sample)
    }

    /// Time passed. Returns the sequence of the heartbeat to send now, if one is due.
    pub fn timeout(&mut self, now: Instant) -> Option<u32> {
        let overdue = self.unanswered.filter(|sent| now >= *sent + self.echo_timeout());
        if let Some(sent) = overdue.filter(|_| self.stage == Stage::Up) {
            self.unanswered = None;
            if self.last_echo.is_none_or(|echo| echo < sent) {
                self.misses += 1;
                self.enter(Stage::Suspect, now);
                self.next = now;
            }
        }
        if now < self.next {
            return None;
        }
        match self.stage {
            Stage::Suspect if self.retries >= RETRIES => self.enter(Stage::Down, now),
            Stage::Trying if now >= self.since + TRYING_FOR => self.enter(Stage::Down, now),
            Stage::Suspect => self.retries += 1,
            Stage::Trying | Stage::Up | Stage::Down => {}
        }
        let sequence = self.history.send(now);
        self.summary = self.history.summary(self.echo_timeout(), now);
        self.next = match self.stage {
            // The first retry must have time to be answered before the last one is given up.
            Stage::Suspect => now + RETRY_INTERVAL.max(self.rtt.unwrap_or_default() / 2),
            Stage::Trying => now + RETRY_INTERVAL,
            Stage::Down if self.relayed => {
                let silent = now.saturating_duration_since(self.since);
                now + (silent / 4).clamp(DOWN_INTERVAL, LONGEST_DOWN_INTERVAL)
            }
            Stage::Down => now + DOWN_INTERVAL,
            Stage::Up if self.is_site_link => now + self.link_interval(now),
            Stage::Up if self.is_busy(now) => now + BUSY_INTERVAL,
            Stage::Up => self.next_idle(now),
        };
        self.unanswered = self.unanswered.or(Some(now));
        Some(sequence)
    }

    fn link_interval(&self, now: Instant) -> Duration {
        if self.summary.lost_recently || self.loss() >= LOSING {
            LINK_LOSING_INTERVAL
        } else if self.is_busy(now) {
            LINK_BUSY_INTERVAL
        } else {
            LINK_IDLE_INTERVAL
        }
    }

    /// Whether frames were sent on this path lately.
    pub fn is_busy(&self, now: Instant) -> bool {
        self.last_frame.is_some_and(|sent| now < sent + BUSY_FOR)
    }

    fn next_idle(&self, now: Instant) -> Instant {
        let interval = if self.relayed { RELAYED_IDLE_INTERVAL } else { IDLE_INTERVAL };
        let passed = now.saturating_duration_since(self.epoch).as_secs() / interval.as_secs();
        self.epoch + interval * u32::try_from(passed + 1).unwrap_or(u32::MAX)
    }

    fn enter(&mut self, stage: Stage, now: Instant) {
        (self.stage, self.since, self.retries, self.unanswered) = (stage, now, 0, None);
    }

    /// How long an echo may take: four round trips, but 150 ms at least, and at most 300 ms or two round trips.
    fn echo_timeout(&self) -> Duration {
        let rtt = self.rtt.unwrap_or_default();
        (rtt * 4).clamp(SHORTEST_TIMEOUT, LONGEST_TIMEOUT.max(rtt * 2))
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
mod tests {
    use super::*;

    const RTT: Duration = Duration::from_micros(200);
    const MILLI: Duration = Duration::from_millis(1);
    const SECOND: Duration = Duration::from_secs(1);

    /// A path in virtual time, and every stage it entered.
    struct Path {
        live: Liveness,
        start: Instant,
        now: Instant,
        stages: Vec<(Duration, Stage)>,
        sent: usize,
    }

    impl Path {
        fn new() -> Self {
            let start = Instant::now();
            Self { live: Liveness::new(false, start, start), start, now: start, stages: Vec::new(), sent: 0 }
        }

        fn note(&mut self, before: Stage) {
            let stage = self.live.stage();
            if stage != before {
                self.stages.push((self.now - self.start, stage));
            }
        }

        /// Lets time pass. Heartbeats are answered if `answered`; a frame is sent every 20 ms if `busy`.
        fn run(&mut self, time: Duration, busy: bool, answered: bool) {
            let end = self.now + time;
            let mut frame = self.now;
            while self.now < end {
                if busy && self.now >= frame {
                    self.live.frame_sent(self.now);
                    frame += MILLI * 20;
                }
                let before = self.live.stage();
                let beat = self.live.timeout(self.now);
                self.note(before);
                self.sent += usize::from(beat.is_some());
                if let Some(sequence) = beat.filter(|_| answered) {
                    let before = self.live.stage();
                    self.live.echoed(sequence, self.now + RTT);
                    self.note(before);
                }
                let next = if busy { self.live.deadline().min(frame) } else { self.live.deadline() };
                self.now = next.max(self.now + RTT * 2).min(end);
            }
        }
    }

    #[test]
    fn a_busy_path_that_falls_silent_is_suspect_after_the_first_miss_and_down_within_700_ms() {
        for offset in (0..300).step_by(20) {
            let mut path = Path::new();
            path.run(SECOND * 2 + MILLI * offset, true, true);
            let silent = path.now - path.start;
            path.run(SECOND * 3, true, false);
            path.run(SECOND * 2, true, true);
            let [(_, Stage::Up), (suspect, Stage::Suspect), (down, Stage::Down), (up, Stage::Up)] =
                path.stages[..]
            else {
                panic!("{:?}", path.stages)
            };
            assert!(suspect - silent <= MILLI * 401, "{:?}", suspect - silent);
            assert!(down - silent <= MILLI * 702, "{:?}", down - silent);
            assert!(up - silent <= SECOND * 4 + MILLI);
        }
    }

    #[test]
    fn the_first_frame_after_a_pause_finds_out_whether_the_path_still_works() {
        let mut path = Path::new();
        path.run(SECOND * 35, false, true);
        let silent = path.now - path.start;
        path.run(SECOND, true, false);
        assert_eq!(path.stages[2].1, Stage::Down);
        assert!(path.stages[2].0 - silent <= MILLI * 455, "{:?}", path.stages[2].0 - silent);
    }

    #[test]
    fn idle_paths_have_six_heartbeats_a_minute_all_at_the_same_moment() {
        let mut path = Path::new();
        path.run(SECOND * 2, false, true);
        let mut other = Liveness::new(false, path.start, path.now);
        for at in [path.now, path.now + RETRY_INTERVAL] {
            let sequence = other.timeout(at).unwrap();
            other.echoed(sequence, at + RTT);
        }
        assert_eq!(other.deadline(), path.live.deadline());
        path.sent = 0;
        path.run(SECOND * 60, false, true);
        assert_eq!(path.sent, 6);
    }

    #[test]
    fn a_path_through_relays_is_asked_less_often_the_longer_it_is_idle_or_down() {
        let mut path = Path::new();
        path.live = Liveness::new(true, path.start, path.start);
        path.run(SECOND * 61, false, true);
        path.sent = 0;
        path.run(SECOND * 600, false, true);
        assert_eq!(path.sent, 10);
        path.run(SECOND * 100, true, false);
        path.sent = 0;
        path.run(SECOND * 100, true, false);
        assert!((9..=11).contains(&path.sent), "{}", path.sent);
    }

    #[test]
    fn a_path_that_never_answers_is_down_once() {
        let mut path = Path::new();
        path.run(SECOND * 20, true, false);
        assert_eq!(path.stages, [(TRYING_FOR, Stage::Down)]);
    }

    #[test]
    fn one_lost_heartbeat_is_a_suspicion_and_no_more() {
        let mut path = Path::new();
        path.run(SECOND * 2, true, true);
        path.run(MILLI * 400, true, false);
        path.run(SECOND, true, true);
        let stages: Vec<_> = path.stages.iter().map(|(_, stage)| *stage).collect();
        assert_eq!(stages, [Stage::Up, Stage::Suspect, Stage::Up]);
        path.run(SECOND * 2, true, true);
        assert!((3..10).contains(&path.live.loss()), "{}", path.live.loss());
        path.run(SECOND * 30, true, true);
        assert_eq!(path.live.loss(), 0);
    }

    #[test]
    fn a_path_that_is_back_shows_no_loss() {
        let mut path = Path::new();
        path.run(SECOND * 2, true, true);
        path.run(SECOND * 20, true, false);
        path.run(SECOND * 2, false, true);
        assert_eq!((path.live.stage(), path.live.loss()), (Stage::Up, 0));
    }

    /// How long a busy link between sites takes to show a loss of 10 %, if it does within five minutes.
    fn time_to_show_ten_per_cent(loss: f64, seed: u64) -> Option<Duration> {
        use rand::{RngExt as _, SeedableRng as _};
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        let mut path = Path::new();
        path.live.is_site_link = true;
        path.run(SECOND * 30, true, true);
        let (mut live, mut now) = (path.live, path.now);
        while live.loss() < 10 && now < path.now + SECOND * 300 {
            now = live.deadline();
            live.frame_sent(now);
            if let Some(sequence) = live.timeout(now).filter(|_| !random.random_bool(loss)) {
                live.echoed(sequence, now + RTT);
            }
        }
        (live.loss() >= 10).then(|| now - path.now)
    }

    #[test]
    fn a_link_between_sites_tells_much_loss_from_little() {
        let shown = |loss, within| {
            let times = (0..50).filter_map(|seed| time_to_show_ten_per_cent(loss, seed));
            times.filter(|time| *time <= within).count()
        };
        assert_eq!(shown(0.28, SECOND * 5), 50, "15 % each way");
        assert!(shown(0.15, SECOND * 7) >= 48, "15 % one way");
        assert!(shown(0.04, SECOND * 300) <= 1, "2 % each way");
    }

    #[test]
    fn while_a_peer_takes_our_frames_lost_heartbeats_do_not_matter() {
        let mut path = Path::new();
        path.run(SECOND, true, true);
        let last = u32::try_from(path.sent).unwrap();
        for _ in 0..100 {
            path.run(MILLI * 50, true, false);
            path.live.echoed(last, path.now);
        }
        assert_eq!(path.stages.len(), 1, "{:?}", path.stages);
        path.run(SECOND, true, false);
        path.live.echoed(last, path.now);
        assert_eq!(path.live.stage(), Stage::Down, "an old echo does not bring a path back");
    }

    #[test]
    fn an_echo_that_was_held_up_is_forgotten_with_the_next_one() {
        let mut now = Instant::now();
        let mut live = Liveness::new(false, now, now);
        for delay in [RTT, SECOND * 3, RTT] {
            live.ask(now);
            let sequence = live.timeout(now).unwrap();
            now += delay;
            live.echoed(sequence, now);
        }
        assert_eq!(live.shown_rtt(), RTT);
    }
}
