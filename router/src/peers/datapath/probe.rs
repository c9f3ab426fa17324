//! Periodic probes that test whether full-size VXLAN packets reach a peer. The peer's kernel
//! answers, not its router.
//!
//! ```text
//!            answered                three unanswered
//!  Untried ───────────► Works ─────────────────────────► Silent ◄──► TooSmall
//!     │                   ▲                               ▲  │
//!     │                   └──── Recovering ◄── answered ──┼──┘
//!     └── three unanswered ───────── │ unanswered ────────┘
//! ```
//!
//! Replies carry no sequence number, so only one probe is outstanding at a time.

use std::time::{Duration, Instant};

use weft_fastpath::ProbeDatapath;

/// The shortest probe interval for a working path.
const INTERVAL: Duration = Duration::from_millis(500);
/// The probe interval grows by this much per peer, which limits a router in a large mesh to 125
/// probes per second.
const INTERVAL_PER_PEER: Duration = Duration::from_millis(8);
/// The shortest reply timeout. The timeout is twice the last RTT if that is longer.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(100);
/// The longest reply timeout.
const LONGEST_TIMEOUT: Duration = Duration::from_secs(1);
/// After this many unanswered probes in a row, the path counts as broken. Fewer would fail over
/// sooner, but also on random loss.
const MISSES: u8 = 3;
/// A probe of a working path may be sent up to this long before it is due, so that many probes
/// share one wakeup.
pub(super) const EARLY: Duration = Duration::from_millis(200);
/// The most probes that are sent at once, and the pause after so many. The socket's buffers hold
/// little more.
pub(super) const BURST: usize = 48;
pub(super) const BURST_PAUSE: Duration = Duration::from_millis(5);
/// The longest time that the first probe waits for the peer's FDB entry.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(2);
/// The probe interval for a broken path.
const SILENT_INTERVAL: Duration = Duration::from_millis(500);
/// The probe interval for a recovering path.
const RECOVERY_INTERVAL: Duration = Duration::from_millis(200);
/// The initial hold-down: how long a broken path must answer every probe before it is preferred.
const FIRST_RECOVERY: Duration = Duration::from_secs(1);
/// The longest hold-down. The hold-down doubles each time a path fails before it has been up for
/// [`STABLE`].
const LONGEST_RECOVERY: Duration = Duration::from_secs(30);
/// How long a path must be up before its hold-down is reset.
const STABLE: Duration = Duration::from_secs(60);

/// The size of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Size {
    /// A probe as large as the largest frame that a container can send.
    Full,
    /// A probe of the minimum Ethernet frame size.
    Small,
}

/// The state of the probed path to one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum State {
    /// No probe has been answered yet, and too few were lost to declare the path broken.
    Untried,
    /// Full-size frames arrive.
    Works,
    /// No probe is answered.
    Silent,
    /// Small probes are answered, full-size ones are not.
    TooSmall,
    /// Probes are answered again after a failure, but the hold-down has not expired yet.
    Recovering,
}

/// Returns the probe interval for a working path, in a mesh with the given number of peers.
pub(super) fn interval(peers: usize) -> Duration {
    INTERVAL.max(INTERVAL_PER_PEER.saturating_mul(u32::try_from(peers).unwrap_or(u32::MAX)))
}

/// The probe state machine for one datapath to one peer.
#[derive(Clone, Debug)]
pub(super) struct Probe {
    /// The datapath that is probed.
    pub(super) datapath: ProbeDatapath,
    state: State,
    /// The size of the probe that was sent last.
    size: Size,
    /// When the outstanding probe times out; `None` if no probe is outstanding.
    lost_at: Option<Instant>,
    /// When the oldest unanswered probe was sent. The RTT is measured from then, because a reply
    /// may be a late one to that probe.
    unanswered_since: Option<Instant>,
    misses: u8,
    /// When the next probe is due.
    next: Instant,
    /// When the path entered its current state.
    since: Instant,
    /// The current hold-down.
    recovery: Duration,
    round_trip: Option<Duration>,
}

impl Probe {
    /// Creates a probe state machine whose first probe is due immediately.
    pub(super) fn new(datapath: ProbeDatapath, now: Instant) -> Self {
        Self {
            datapath,
            state: State::Untried,
            size: Size::Full,
            lost_at: None,
            unanswered_since: None,
            misses: 0,
            next: now,
            since: now,
            recovery: FIRST_RECOVERY,
            round_trip: None,
        }
    }

    /// Whether no probe has been sent yet.
    pub(super) fn is_new(&self) -> bool {
        self.state == State::Untried && self.unanswered_since.is_none()
    }

    /// Schedules the first probe for `now`. `None` means that the peer's FDB entry is not written
    /// yet, and postpones the probe until [`ENTRY_TIMEOUT`] has passed.
    pub(super) fn schedule_first(&mut self, now: Option<Instant>) {
        self.next = now.unwrap_or(self.since + ENTRY_TIMEOUT);
    }

    /// Returns the state of the path.
    pub(super) fn state(&self) -> State {
        self.state
    }

    /// Whether a fallback datapath must be ready: the path is broken, or two probes in a row were
    /// lost.
    pub(super) fn is_failing(&self) -> bool {
        !matches!(self.state, State::Works | State::Untried) || self.misses > 1
    }

    /// Returns the RTT of the last answered probe.
    pub(super) fn round_trip(&self) -> Option<Duration> {
        self.round_trip
    }

    /// Returns when [`Probe::handle_timeout`] is next due.
    pub(super) fn deadline(&self) -> Instant {
        self.lost_at.unwrap_or(self.next)
    }

    /// Returns the size of the probe to send now, if one is due. A working path is probed every
    /// `interval`.
    pub(super) fn handle_timeout(&mut self, interval: Duration, now: Instant) -> Option<Size> {
        if self.lost_at.is_some_and(|at| at <= now) {
            self.lost_at = None;
            self.missed(now);
        }
        let early = if self.state == State::Works {
            EARLY
        } else {
            Duration::ZERO
        };
        if self.lost_at.is_some() || now + early < self.next {
            return None;
        }

        let (size, pause) = match self.state {
            State::Untried | State::Works => (Size::Full, interval),
            State::Recovering => (Size::Full, RECOVERY_INTERVAL),
            // Alternating sizes distinguish a blocked path from one whose MTU is too small.
            State::Silent | State::TooSmall if self.size == Size::Full => {
                (Size::Small, SILENT_INTERVAL)
            }
            State::Silent | State::TooSmall => (Size::Full, SILENT_INTERVAL),
        };
        self.size = size;
        self.lost_at = Some(now + self.timeout());
        self.unanswered_since.get_or_insert(now);
        self.next = now + pause;
        Some(size)
    }

    /// Handles a reply from the peer's kernel.
    pub(super) fn handle_answer(&mut self, now: Instant) {
        let outstanding = self.lost_at.take();
        let unanswered_since = self.unanswered_since.take();
        // Ignore a reply while no probe is outstanding.
        let (Some(_), Some(sent)) = (outstanding, unanswered_since) else {
            return;
        };

        self.round_trip = Some(now.saturating_duration_since(sent).min(LONGEST_TIMEOUT));
        self.misses = 0;
        match (self.size, self.state) {
            (Size::Full, State::Untried) => self.enter(State::Works, now),
            (Size::Full, State::Silent | State::TooSmall) => {
                self.enter(State::Recovering, now);
                self.next = now + RECOVERY_INTERVAL;
            }
            (Size::Full, State::Recovering) if now >= self.since + self.recovery => {
                self.enter(State::Works, now);
            }
            (Size::Small, State::Silent) => self.enter(State::TooSmall, now),
            (Size::Full | Size::Small, _) => {}
        }
    }

    fn missed(&mut self, now: Instant) {
        self.misses = self.misses.saturating_add(1);
        match (self.size, self.state) {
            (Size::Full, State::Works) if self.misses >= MISSES => {
                let is_flapping = now < self.since + STABLE;
                self.recovery = if is_flapping {
                    (self.recovery * 2).min(LONGEST_RECOVERY)
                } else {
                    FIRST_RECOVERY
                };
                self.enter(State::Silent, now);
            }
            (Size::Full, State::Untried) if self.misses >= MISSES => self.enter(State::Silent, now),
            // Retry a lost probe immediately, until one is answered or the path is declared broken.
            (_, State::Untried | State::Works) => self.next = now,
            (Size::Full, State::Recovering) | (Size::Small, State::TooSmall) => {
                self.enter(State::Silent, now)
            }
            (Size::Full | Size::Small, _) => {}
        }
    }

    fn enter(&mut self, state: State, now: Instant) {
        self.state = state;
        self.since = now;
    }

    fn timeout(&self) -> Duration {
        self.round_trip.map_or(ANSWER_TIMEOUT, |trip| {
            (trip * 2).clamp(ANSWER_TIMEOUT, LONGEST_TIMEOUT)
        })
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const TRIP: Duration = Duration::from_micros(200);

    /// Advances time to `end`. `answers` selects the probes that the peer's kernel answers, with an
    /// RTT of `trip`.
    fn run(
        probe: &mut Probe,
        from: Instant,
        end: Instant,
        trip: Duration,
        answers: impl Fn(Size) -> bool,
    ) {
        let (mut now, mut under_way) = (from, VecDeque::new());
        loop {
            let due = probe.deadline();
            let next = under_way.front().map_or(due, |at: &Instant| due.min(*at));
            if next > end {
                return;
            }
            now = now.max(next);
            if under_way.pop_front_if(|at| *at <= now).is_some() {
                probe.handle_answer(now);
            }
            if let Some(size) = probe.handle_timeout(INTERVAL, now)
                && answers(size)
            {
                under_way.push_back(now + trip);
            }
        }
    }

    #[test]
    fn a_path_that_goes_silent_is_given_up_within_900_milliseconds() {
        let start = Instant::now();
        let mut probe = Probe::new(ProbeDatapath::Vxlan, start);
        run(&mut probe, start, start + 5 * INTERVAL, TRIP, |_| true);
        assert_eq!(
            (probe.state(), probe.round_trip()),
            (State::Works, Some(TRIP))
        );
        let cut = start + 5 * INTERVAL;
        run(
            &mut probe,
            cut,
            cut + Duration::from_millis(900),
            TRIP,
            |_| false,
        );
        assert_eq!(probe.state(), State::Silent);
    }

    #[test]
    fn the_hold_down_grows_when_a_path_flaps() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let mut probe = Probe::new(ProbeDatapath::Vxlan, start);
        run(&mut probe, start, start + second, TRIP, |_| true);
        run(&mut probe, start + second, start + 3 * second, TRIP, |_| {
            false
        });
        run(
            &mut probe,
            start + 3 * second,
            start + 4 * second,
            TRIP,
            |_| true,
        );
        assert_eq!(probe.state(), State::Recovering);
        run(
            &mut probe,
            start + 4 * second,
            start + 7 * second,
            TRIP,
            |_| true,
        );
        assert_eq!(probe.state(), State::Works);
        run(
            &mut probe,
            start + 7 * second,
            start + 9 * second,
            TRIP,
            |_| false,
        );
        run(
            &mut probe,
            start + 9 * second,
            start + 12 * second,
            TRIP,
            |_| true,
        );
        assert_eq!(probe.state(), State::Recovering);
        run(
            &mut probe,
            start + 12 * second,
            start + 16 * second,
            TRIP,
            |_| true,
        );
        assert_eq!(probe.state(), State::Works);
    }

    #[test]
    fn a_path_that_answers_only_small_probes_is_too_small() {
        let start = Instant::now();
        let mut probe = Probe::new(ProbeDatapath::Vxlan, start);
        run(
            &mut probe,
            start,
            start + Duration::from_secs(2),
            TRIP,
            |size| size == Size::Small,
        );
        assert_eq!(probe.state(), State::TooSmall);
        run(
            &mut probe,
            start + Duration::from_secs(2),
            start + Duration::from_secs(4),
            TRIP,
            |_| false,
        );
        assert_eq!(probe.state(), State::Silent);
    }

    #[test]
    fn a_path_with_a_long_round_trip_works() {
        let start = Instant::now();
        let mut probe = Probe::new(ProbeDatapath::Vxlan, start);
        run(
            &mut probe,
            start,
            start + Duration::from_secs(5),
            Duration::from_millis(180),
            |_| true,
        );
        assert_eq!(probe.state(), State::Works);
        assert_eq!(probe.misses, 0);
    }
}
