//! Adaptive timeouts: a router under load gives its peers longer to answer.
//!
//! When many routers start together, replies are late. Timing out causes new handshakes and path
//! changes, which add more load. So the router counts load events (new peers, new sessions, and its
//! own timers firing late) and extends its timeouts accordingly. Reconnects count too, so timeouts
//! grow until the reconnects stop.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// How long a load event (a new peer, a new session or a late timer) contributes to the timeout
/// extension.
const LIFETIME: Duration = Duration::from_secs(10);
/// The number of recent load events tolerated before timeouts are extended; enough for the startup
/// of a small mesh.
const TOLERATED_EVENTS: usize = 16;
/// The time added to peer timeouts for each recent load event beyond `TOLERATED_EVENTS`.
const EXTENSION_PER_EVENT: Duration = Duration::from_millis(500);
/// The maximum number of load events that are tracked, which caps the timeout extension.
const EVENT_LIMIT: usize = TOLERATED_EVENTS + 30;
/// A timer that fires late counts as one load event for each multiple of this delay.
const LATE: Duration = Duration::from_millis(100);
/// Maximum load events counted for one late timer, so that a suspended process is not mistaken for
/// an overloaded one.
const EVENTS_PER_TIMER: u128 = 8;

/// The times of the latest load events, newest first.
#[derive(Debug, Default)]
pub(crate) struct Load(VecDeque<Instant>);

impl Load {
    /// Counts a new peer or a new session.
    pub(crate) fn count(&mut self, now: Instant) {
        self.0.push_front(now);
        self.0.truncate(EVENT_LIMIT);
    }

    /// Records load events in proportion to how late a timer fired. `due` is when it should have
    /// fired.
    pub(crate) fn count_delay(&mut self, due: Instant, now: Instant) {
        let events = now.saturating_duration_since(due).as_millis() / LATE.as_millis();
        for _ in 0..events.min(EVENTS_PER_TIMER) {
            self.count(now);
        }
    }

    /// How much to extend timeouts now: at most 15 s.
    pub(crate) fn extra_timeout(&self, now: Instant) -> Duration {
        let excess = self
            .0
            .iter()
            .skip(TOLERATED_EVENTS)
            .take_while(|event| now < **event + LIFETIME);
        excess.map(|_| EXTENSION_PER_EVENT).sum()
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "an origin for virtual time")]
mod tests {
    use super::*;

    #[test]
    fn many_load_events_extend_timeouts_for_a_while() {
        let (mut load, start) = (Load::default(), Instant::now());
        (0..TOLERATED_EVENTS).for_each(|_| load.count(start));
        assert_eq!(load.extra_timeout(start), Duration::ZERO);
        (0..1000).for_each(|_| load.count(start));
        assert_eq!(load.extra_timeout(start), Duration::from_secs(15));
        assert_eq!(load.extra_timeout(start + LIFETIME), Duration::ZERO);
    }

    #[test]
    fn only_repeatedly_late_timers_extend_timeouts() {
        let (mut load, start) = (Load::default(), Instant::now());
        let now = start + Duration::from_secs(60);
        load.count_delay(start, now);
        assert_eq!(load.extra_timeout(now), Duration::ZERO);
        (0..5).for_each(|_| load.count_delay(now - 3 * LATE, now));
        assert!(load.extra_timeout(now) > Duration::ZERO);
    }
}
