//! How patient a router is with its peers, by how much there is to do.
//!
//! When many routers start together, answers are late. Giving up on them means new handshakes and new paths, which make everybody
//! later still. So a router counts signs of load: new peers, new sessions, and its own timers that it handles late. A session that is
//! lost and begins again is such a sign, too, so an overloaded mesh comes to rest.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// How long a sign of load counts.
const LIFETIME: Duration = Duration::from_secs(10);
/// This many signs mean nothing: a small mesh that starts has them.
const USUAL: usize = 16;
/// With each further one, answers may be later by this time.
const PATIENCE_PER_SIGN: Duration = Duration::from_millis(500);
/// More signs than this make no difference.
const COUNTED: usize = USUAL + 30;
/// Being late counts as one sign for each such time.
const LATE: Duration = Duration::from_millis(100);
/// The most signs that one delay counts as, because a router that was stopped for a while is not overloaded.
const MOST_AT_ONCE: u128 = 8;

/// The latest signs of load, the newest first.
#[derive(Debug, Default)]
pub(crate) struct Load(VecDeque<Instant>);

impl Load {
    /// Counts a new peer or a new session.
    pub(crate) fn count(&mut self, now: Instant) {
        self.0.push_front(now);
        self.0.truncate(COUNTED);
    }

    /// Counts how late a timer is handled.
    pub(crate) fn count_delay(&mut self, due: Instant, now: Instant) {
        let signs = now.saturating_duration_since(due).as_millis() / LATE.as_millis();
        (0..signs.min(MOST_AT_ONCE)).for_each(|_| self.count(now));
    }

    /// How much longer than usual answers may take now: at most 15 s.
    pub(crate) fn patience(&self, now: Instant) -> Duration {
        let unusual = self.0.iter().skip(USUAL).take_while(|sign| now < **sign + LIFETIME);
        unusual.map(|_| PATIENCE_PER_SIGN).sum()
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "an origin for virtual time")]
mod tests {
    use super::*;

    #[test]
    fn much_that_is_new_makes_a_router_patient_for_a_while() {
        let (mut load, start) = (Load::default(), Instant::now());
        (0..USUAL).for_each(|_| load.count(start));
        assert_eq!(load.patience(start), Duration::ZERO);
        (0..1000).for_each(|_| load.count(start));
        assert_eq!(load.patience(start), Duration::from_secs(15));
        assert_eq!(load.patience(start + LIFETIME), Duration::ZERO);
    }

    #[test]
    fn being_late_makes_a_router_patient_only_if_it_happens_again_and_again() {
        let (mut load, start) = (Load::default(), Instant::now());
        let now = start + Duration::from_secs(60);
        load.count_delay(start, now);
        assert_eq!(load.patience(now), Duration::ZERO);
        (0..5).for_each(|_| load.count_delay(now - 3 * LATE, now));
        assert!(load.patience(now) > Duration::ZERO);
    }
}
