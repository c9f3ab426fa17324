//! How many dials may be in progress: one more after each quick handshake, half as many after a slow one (additive
//! increase, multiplicative decrease, as in TCP).
//!
//! A handshake costs processor time at both ends. When many routers start together and all dial each other at once, the
//! handshakes wait for each other until they time out and begin again, so more effort leads to fewer sessions.

use std::time::{Duration, Instant};

const FIRST: usize = 8;
const LOWEST: usize = 2;
/// A dial that nobody answers occupies its place for seconds, so there must be enough of them.
const HIGHEST: usize = 64;
/// A handshake takes three round trips. It is slow if it takes twice as long and this much more.
const ALLOWANCE: Duration = Duration::from_millis(200);
/// Slow handshakes within this time have the same cause, and count as one.
const SAME_CAUSE: Duration = Duration::from_millis(500);

/// The window of one router.
#[derive(Debug)]
pub(crate) struct Window {
    size: usize,
    halved: Option<Instant>,
}

impl Default for Window {
    fn default() -> Self {
        Self { size: FIRST, halved: None }
    }
}

impl Window {
    pub(super) fn size(&self) -> usize {
        self.size
    }

    /// A dial ended without costing anybody much.
    pub(crate) fn widen(&mut self) {
        self.size = (self.size + 1).min(HIGHEST);
    }

    /// A handshake took this long; `connect` is one round trip as the kernels measured it.
    pub(crate) fn handshake_took(&mut self, handshake: Duration, connect: Duration, now: Instant) {
        if handshake <= connect * 6 + ALLOWANCE {
            return self.widen();
        }
        if self.halved.is_none_or(|then| now >= then + SAME_CAUSE) {
            self.size = (self.size / 2).max(LOWEST);
            self.halved = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "an origin for virtual time")]
    fn the_window_grows_with_quick_handshakes_and_halves_once_for_a_group_of_slow_ones() {
        let (now, connect) = (Instant::now(), Duration::from_millis(1));
        let mut window = Window::default();
        (0..100).for_each(|_| window.handshake_took(ALLOWANCE, connect, now));
        assert_eq!(window.size(), HIGHEST);
        (0..10).for_each(|_| window.handshake_took(Duration::from_secs(1), connect, now));
        assert_eq!(window.size(), HIGHEST / 2);
        (1..10).for_each(|n| window.handshake_took(Duration::from_secs(1), connect, now + SAME_CAUSE * n));
        assert_eq!(window.size(), LOWEST);
        window.handshake_took(Duration::from_secs(1), Duration::from_millis(300), now + SAME_CAUSE * 20);
        assert_eq!(window.size(), LOWEST + 1, "a distant peer is not a slow one");
    }
}
