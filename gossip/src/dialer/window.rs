//! Limits concurrent dials by AIMD, as in TCP: the window grows by one after a fast handshake and
//! halves after a slow one.
//!
//! A handshake costs CPU time on both sides. When many routers start together and all dial each
//! other at once, handshakes queue up, time out and are retried. Without a limit, that is
//! congestion collapse.

use std::time::{Duration, Instant};

const INITIAL_SIZE: usize = 8;
const MIN_SIZE: usize = 2;
/// Maximum number of concurrent dials. It is high because an unanswered dial occupies its slot for
/// seconds.
const MAX_SIZE: usize = 64;
/// A handshake normally takes three RTTs. It counts as slow if it takes longer than six RTTs plus
/// this allowance.
const ALLOWANCE: Duration = Duration::from_millis(200);
/// Minimum interval between two halvings of the dial window, so that a burst of slow handshakes
/// counts only once.
const HALVING_INTERVAL: Duration = Duration::from_millis(500);

/// The number of dials that may be in progress.
#[derive(Debug)]
pub(crate) struct Window {
    size: usize,
    halved: Option<Instant>,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            size: INITIAL_SIZE,
            halved: None,
        }
    }
}

impl Window {
    pub(super) fn size(&self) -> usize {
        self.size
    }

    /// Grows the window by one, after a fast handshake or a failed connect.
    pub(crate) fn widen(&mut self) {
        self.size = (self.size + 1).min(MAX_SIZE);
    }

    /// Grows or shrinks the dial window based on how long a handshake took. The `connect` time
    /// serves as the RTT.
    pub(crate) fn handshake_took(&mut self, handshake: Duration, connect: Duration, now: Instant) {
        if handshake <= connect * 6 + ALLOWANCE {
            return self.widen();
        }
        if self
            .halved
            .is_none_or(|then| now >= then + HALVING_INTERVAL)
        {
            self.size = (self.size / 2).max(MIN_SIZE);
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
        assert_eq!(window.size(), MAX_SIZE);
        (0..10).for_each(|_| window.handshake_took(Duration::from_secs(1), connect, now));
        assert_eq!(window.size(), MAX_SIZE / 2);
        (1..10).for_each(|n| {
            window.handshake_took(Duration::from_secs(1), connect, now + HALVING_INTERVAL * n)
        });
        assert_eq!(window.size(), MIN_SIZE);
        window.handshake_took(
            Duration::from_secs(1),
            Duration::from_millis(300),
            now + HALVING_INTERVAL * 20,
        );
        assert_eq!(
            window.size(),
            MIN_SIZE + 1,
            "a distant peer is not a slow one"
        );
    }
}
