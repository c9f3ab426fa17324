//! How long to wait before the next dial: 1 s, then half as long again each time, up to a limit, with jitter.

use std::time::{Duration, Instant};

use crate::identity::Entropy;

const FIRST: Duration = Duration::from_secs(1);
const GROWTH: f64 = 1.5;
/// The longest wait for a peer that was connected within the last day, or will soon be.
const RECENT_LIMIT: Duration = Duration::from_secs(5);
/// The longest wait for everything else.
const LIMIT: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The waits for one candidate.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    last: Option<Duration>,
    succeeded: Option<Instant>,
}

impl Backoff {
    /// The wait after one more failure.
    pub(super) fn next(&mut self, now: Instant, entropy: &mut Entropy) -> Duration {
        let recent = self.succeeded.is_some_and(|then| now.saturating_duration_since(then) < DAY);
        let limit = if recent { RECENT_LIMIT } else { LIMIT };
        let wait = self.last.map_or(FIRST, |last| last.mul_f64(GROWTH)).min(limit);
        self.last = Some(wait);
        wait.mul_f64(0.75 + entropy.fraction() / 2.0).min(limit)
    }

    /// The next wait will be a first one again.
    pub(super) fn reset(&mut self) {
        self.last = None;
    }

    /// There is a session, or there may soon be one.
    pub(super) fn expect_soon(&mut self, now: Instant) {
        self.succeeded = Some(now);
    }
}
