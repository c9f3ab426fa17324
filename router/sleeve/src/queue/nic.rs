//! Keeps the queue of a slow NIC short, as TCP Small Queues and BQL do in the kernel.
//!
//! The *backlog* is the memory of the datagrams that sleeve has sent and the NIC has not. While it
//! *stands* (stays too high to be a burst), sleeve sends only as much as fits into a window, which
//! adapts to what the NIC drains between two calls of `Shaper::release`.
//!
//! ```text
//!            the backlog stands for three samples
//!  open ──────────────────────────────────────────────▶ limited
//!       ◀──────────────────────────────────────────────
//!            the NIC keeps up, or the backlog is stuck
//! ```

use super::codel::TARGET;
use std::time::{Duration, Instant};

/// The backlog is sampled when this many bytes have been sent, and this much time has passed.
const SAMPLE_BYTES: usize = 32 << 10;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
const STANDING_SAMPLES: u8 = 3;
/// No limit applies above this many bytes per millisecond (1.6 Gbit/s), because one thread sends
/// all limited traffic.
const FAST: usize = 200_000;
/// The range of the window, in bytes. The smallest holds three datagrams.
const MIN_WINDOW: usize = 6 << 10;
const MAX_WINDOW: usize = 2 << 20;
/// The limit ends when it has not been reached for this long.
const UNREACHED: Duration = Duration::from_secs(1);
/// A backlog that does not shrink for this long waits for something else, such as ARP. It is then
/// ignored for a while.
const STUCK: Duration = Duration::from_millis(100);
const IGNORED: Duration = Duration::from_secs(10);

/// What is known about the NIC behind some sockets.
pub(super) struct Nic {
    /// The least backlog that counts as standing, in bytes.
    threshold: usize,
    /// The bytes sent since `sampled_at`.
    sent: usize,
    sampled_at: Instant,
    next_sample: Instant,
    /// The number of consecutive samples with a standing backlog.
    standing: u8,
    limit: Option<Limit>,
}

struct Limit {
    window: usize,
    reached_at: Instant,
    /// The lowest backlog since it was last below the window, and its time. They detect a stuck
    /// backlog.
    lowest: usize,
    lowest_at: Instant,
}

impl Nic {
    pub(super) fn new(threshold: usize, now: Instant) -> Self {
        Self {
            threshold,
            sent: 0,
            sampled_at: now,
            next_sample: now,
            standing: 0,
            limit: None,
        }
    }

    pub(super) fn count(&mut self, bytes: usize) {
        self.sent = self.sent.saturating_add(bytes);
    }

    /// Returns the limit of the backlog in bytes, while there is one.
    pub(super) fn window(&self) -> Option<usize> {
        self.limit.as_ref().map(|limit| limit.window)
    }

    /// Returns when the next sample is due.
    pub(super) fn deadline(&self) -> Option<Instant> {
        (self.sent >= SAMPLE_BYTES).then_some(self.next_sample)
    }

    /// Takes the current backlog, and returns how many bytes may be sent. `was_reached` says
    /// whether the last allowance was used up while packets were still queued.
    pub(super) fn allowance(&mut self, backlog: usize, was_reached: bool, now: Instant) -> usize {
        if self.deadline().is_some_and(|due| now >= due) {
            self.sample(backlog, now);
        }
        let Some(limit) = &mut self.limit else {
            return usize::MAX;
        };
        limit.adapt(backlog, was_reached, now);
        let is_stuck = now >= limit.lowest_at + STUCK;
        if is_stuck {
            self.next_sample = now + IGNORED;
        }
        if is_stuck || now >= limit.reached_at + UNREACHED {
            self.limit = None;
            self.standing = 0;
        }
        self.window()
            .map_or(usize::MAX, |window| window.saturating_sub(backlog))
    }

    fn sample(&mut self, backlog: usize, now: Instant) {
        let milliseconds = |time: Duration| {
            usize::try_from(time.as_millis())
                .unwrap_or(usize::MAX)
                .max(1)
        };
        let speed = std::mem::take(&mut self.sent) / milliseconds(now - self.sampled_at);
        self.sampled_at = now;
        self.next_sample = now + SAMPLE_INTERVAL;

        // A backlog that the NIC drains within CoDel's target delay is harmless.
        let stands = speed < FAST && backlog >= self.threshold.max(speed * milliseconds(TARGET));
        self.standing = if stands {
            self.standing.saturating_add(1)
        } else {
            0
        };
        if speed >= FAST {
            self.limit = None;
        } else if self.standing >= STANDING_SAMPLES {
            self.limit.get_or_insert(Limit {
                window: MIN_WINDOW,
                reached_at: now,
                lowest: backlog,
                lowest_at: now,
            });
        }
    }
}

impl Limit {
    /// Widens the window if the NIC was about to run dry, and narrows it if much was left.
    fn adapt(&mut self, backlog: usize, was_reached: bool, now: Instant) {
        if backlog >= MIN_WINDOW.max(self.window / 2) {
            self.window = MIN_WINDOW.max(self.window - self.window / 16);
        } else if was_reached {
            self.window = MAX_WINDOW.min(self.window + self.window / 4);
        }
        if was_reached {
            self.reached_at = now;
        }
        if backlog < self.window {
            self.lowest = usize::MAX;
            self.lowest_at = now;
        } else if backlog < self.lowest {
            self.lowest = backlog;
            self.lowest_at = now;
        }
    }
}
