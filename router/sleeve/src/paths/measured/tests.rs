//! The heartbeats of one path, in virtual time.

#![expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]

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
        Self {
            live: Liveness::new(false, start, start),
            start,
            now: start,
            stages: Vec::new(),
            sent: 0,
        }
    }

    fn note(&mut self, before: Stage) {
        let stage = self.live.stage();
        if stage != before {
            self.stages.push((self.now - self.start, stage));
        }
    }

    /// Advances time. Heartbeats are acknowledged if `acked`; a frame is sent every 20 ms if
    /// `busy`.
    fn run(&mut self, time: Duration, busy: bool, acked: bool) {
        let end = self.now + time;
        let mut frame = self.now;
        while self.now < end {
            if busy && self.now >= frame {
                self.live.record_frame(self.now);
                frame += MILLI * 20;
            }
            let before = self.live.stage();
            let beat = self.live.timeout(self.now);
            self.note(before);
            self.sent += usize::from(beat.is_some());
            if let Some(sequence) = beat.filter(|_| acked) {
                let before = self.live.stage();
                self.live.handle_ack(sequence, self.now + RTT);
                self.note(before);
            }
            let next = if busy {
                self.live.deadline().min(frame)
            } else {
                self.live.deadline()
            };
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
        let [
            (_, Stage::Up),
            (suspect, Stage::Suspect),
            (down, Stage::Down),
            (up, Stage::Up),
        ] = path.stages[..]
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
    assert!(
        path.stages[2].0 - silent <= MILLI * 455,
        "{:?}",
        path.stages[2].0 - silent
    );
}

#[test]
fn a_single_frame_costs_a_single_heartbeat() {
    let mut path = Path::new();
    path.run(SECOND * 11, false, true);
    path.sent = 0;
    path.live.record_frame(path.now);
    path.run(SECOND * 8, false, true);
    assert_eq!(path.sent, 1);
}

#[test]
fn a_failure_that_stops_the_frames_is_detected_as_fast() {
    for offset in (0..300).step_by(20) {
        let mut path = Path::new();
        path.run(SECOND * 2 + MILLI * offset, true, true);
        path.run(MILLI * 702, false, false);
        assert_eq!(path.live.stage(), Stage::Down);
    }
}

#[test]
fn idle_paths_have_six_heartbeats_a_minute_all_at_the_same_moment() {
    let mut path = Path::new();
    path.run(SECOND * 2, false, true);
    let mut other = Liveness::new(false, path.start, path.now);
    for at in [path.now, path.now + RETRY_INTERVAL] {
        let sequence = other.timeout(at).unwrap();
        other.handle_ack(sequence, at + RTT);
    }
    assert_eq!(other.deadline(), path.live.deadline());
    path.sent = 0;
    path.run(SECOND * 60, false, true);
    assert_eq!(path.sent, 6);
}

#[test]
fn a_relayed_path_has_fewer_heartbeats_when_idle_or_down() {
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
fn one_lost_heartbeat_makes_a_path_only_suspect() {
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

/// Returns how long a busy inter-site link takes to report 10 % loss, or `None` if it does not
/// within five minutes.
fn time_to_show_ten_per_cent(loss: f64, seed: u64) -> Option<Duration> {
    use rand::{RngExt as _, SeedableRng as _};
    let mut random = rand::rngs::StdRng::seed_from_u64(seed);
    let mut path = Path::new();
    path.live.is_site_link = true;
    path.run(SECOND * 30, true, true);
    let (mut live, mut now) = (path.live, path.now);
    while live.loss() < 10 && now < path.now + SECOND * 300 {
        now = live.deadline();
        live.record_frame(now);
        if let Some(sequence) = live.timeout(now).filter(|_| !random.random_bool(loss)) {
            live.handle_ack(sequence, now + RTT);
        }
    }
    (live.loss() >= 10).then(|| now - path.now)
}

#[test]
fn an_inter_site_link_distinguishes_high_loss_from_low() {
    let shown = |loss, within| {
        let times = (0..50).filter_map(|seed| time_to_show_ten_per_cent(loss, seed));
        times.filter(|time| *time <= within).count()
    };
    assert_eq!(shown(0.28, SECOND * 5), 50, "15 % each way");
    assert!(shown(0.15, SECOND * 7) >= 48, "15 % one way");
    assert!(shown(0.04, SECOND * 300) <= 1, "2 % each way");
}

#[test]
fn repeated_acks_keep_a_path_up_despite_lost_heartbeats() {
    let mut path = Path::new();
    path.run(SECOND, true, true);
    let last = u32::try_from(path.sent).unwrap();
    for _ in 0..100 {
        path.run(MILLI * 50, true, false);
        path.live.handle_ack(last, path.now);
    }
    assert_eq!(path.stages.len(), 1, "{:?}", path.stages);
    path.run(SECOND, true, false);
    path.live.handle_ack(last, path.now);
    assert_eq!(
        path.live.stage(),
        Stage::Down,
        "an old ack does not bring a path back"
    );
}

#[test]
fn a_delayed_ack_does_not_inflate_the_reported_rtt() {
    let mut now = Instant::now();
    let mut live = Liveness::new(false, now, now);
    for delay in [RTT, SECOND * 3, RTT] {
        live.ping(now);
        let sequence = live.timeout(now).unwrap();
        now += delay;
        live.handle_ack(sequence, now);
    }
    assert_eq!(live.reported_rtt(), RTT);
}

fn idle_link() -> Path {
    let mut link = Path::new();
    link.live.is_site_link = true;
    link.run(SECOND * 60, false, true);
    link.sent = 0;
    link
}

#[test]
fn stray_frames_and_a_rare_loss_keep_an_idle_link_quiet() {
    let mut link = idle_link();
    for _ in 0..10 {
        link.live.record_frame(link.now);
        link.run(MILLI, false, false);
        link.run(SECOND * 60, false, true);
    }
    assert!(
        (120..=150).contains(&link.sent),
        "{} heartbeats in ten minutes",
        link.sent
    );
}

#[test]
fn a_link_that_was_idle_fails_as_fast_as_a_busy_one() {
    for busy_for in (0..1000).step_by(20) {
        let mut link = idle_link();
        link.run(MILLI * busy_for, true, true);
        link.run(MILLI * 555, true, false);
        assert_eq!(
            link.live.stage(),
            Stage::Down,
            "after {busy_for} ms of frames"
        );
    }
}

impl Path {
    /// Loses heartbeats at random, with a frame every `gap`. Returns the range of reported loss.
    fn lose(&mut self, loss: f64, seconds: u32, gap: Option<Duration>, seed: u64) -> (u8, u8) {
        use rand::{RngExt as _, SeedableRng as _};
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        let end = self.now + SECOND * seconds;
        let mut frame = gap.map_or(end, |_| self.now);
        let mut range = (u8::MAX, 0);
        self.sent = 0;
        while self.now < end {
            if let Some(gap) = gap.filter(|_| self.now >= frame) {
                self.live.record_frame(self.now);
                frame += gap;
            }
            if let Some(sequence) = self.live.timeout(self.now) {
                self.sent += 1;
                if !random.random_bool(loss) {
                    self.live.handle_ack(sequence, self.now + RTT);
                }
            }
            range = (range.0.min(self.live.loss()), range.1.max(self.live.loss()));
            self.now = self.live.deadline().min(frame).min(end);
        }
        range
    }
}

#[test]
fn an_idle_link_shows_its_loss_with_few_heartbeats_until_it_recovers() {
    for (seed, loss) in (0..12).zip([0.2, 0.28, 0.5].into_iter().cycle()) {
        let mut link = idle_link();
        link.lose(loss, 10, Some(MILLI * 100), seed);
        link.lose(loss, 30, None, seed + 100);
        let (lowest, _) = link.lose(loss, 600, None, seed + 200);
        assert!(lowest >= 10, "seed {seed}: {lowest} %");
        assert!(link.sent < 900, "seed {seed}: {} heartbeats", link.sent);
        let (lowest, _) = if seed % 2 == 0 {
            link.lose(0.0, 20, None, seed)
        } else {
            link.lose(0.06, 240, None, seed)
        };
        assert!(lowest < 10, "seed {seed}: still {lowest} %");
    }
}

#[test]
fn sparse_traffic_shows_high_loss_soon_also_after_minutes_of_low_loss() {
    let shown = (0..20).filter(|seed| {
        let mut link = idle_link();
        link.lose(0.06, 120, Some(SECOND / 2), *seed);
        link.lose(0.28, 10, Some(SECOND / 2), seed + 100).1 >= 10
    });
    let count = shown.count();
    assert!(count >= 19, "{count}");
}
