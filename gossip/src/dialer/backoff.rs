//! Exponential backoff between dials: it starts at 1 s and grows by a factor of 1.5 up to a cap,
//! with jitter.

use std::time::{Duration, Instant};

use crate::identity::Entropy;

pub(super) const FIRST: Duration = Duration::from_secs(1);
const GROWTH: f64 = 1.5;
/// Maximum backoff for a peer that was connected within the last day, or is expected to connect
/// soon.
const RECENT_LIMIT: Duration = Duration::from_secs(5);
/// Maximum backoff for a peer that has not been connected recently and is not expected soon.
const LIMIT: Duration = Duration::from_secs(60);
/// Maximum backoff between probes. Many NATs close a hole after 30 s. If both gateways keep theirs
/// open, they need not dial at the same moment.
const PROBE_LIMIT: Duration = Duration::from_secs(20);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// How much depends on a dial.
#[derive(Debug, Clone, Copy)]
pub(super) enum Priority {
    /// The dial is for one of this router's few configured targets. That host often has no targets
    /// itself, so after losing its state it finds the cluster only by being dialled. Or it is a
    /// probe from a gateway that has lost all its links.
    Urgent,
    Normal,
    /// The dial costs a few small packets, at an address that may answer at any moment.
    Probe,
    /// The dial has little hope, or fails only after costly packets.
    Speculative,
}

/// The backoff state of one candidate.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    /// The previous delay, without its jitter.
    last: Option<Duration>,
    /// When a session last existed, or was last expected.
    succeeded: Option<Instant>,
}

impl Backoff {
    /// Returns the delay after another failure. If the peer was connected recently, an urgent delay
    /// does not grow.
    pub(super) fn next(
        &mut self,
        priority: Priority,
        now: Instant,
        entropy: &mut Entropy,
    ) -> Duration {
        let recent = self
            .succeeded
            .is_some_and(|then| now.saturating_duration_since(then) < DAY);
        let limit = match (recent, priority) {
            (true, Priority::Urgent) => FIRST,
            (_, Priority::Speculative) => super::LONGEST_PAUSE,
            (true, _) => RECENT_LIMIT,
            (false, Priority::Probe) => PROBE_LIMIT,
            (false, _) => LIMIT,
        };
        let wait = self
            .last
            .map_or(FIRST, |last| last.mul_f64(GROWTH))
            .min(limit);
        self.last = Some(wait);

        let jitter = 0.75 + entropy.fraction() / 2.0;
        wait.mul_f64(jitter).min(limit)
    }

    /// Whether a session has ever existed, or was expected.
    pub(super) fn has_succeeded(&self) -> bool {
        self.succeeded.is_some()
    }

    /// Restarts from the initial delay.
    pub(super) fn reset(&mut self) {
        self.last = None;
    }

    /// Caps the backoff at `RECENT_LIMIT` for the next day, because a session exists or is expected
    /// soon.
    pub(super) fn expect_soon(&mut self, now: Instant) {
        self.succeeded = Some(now);
    }

    /// Undoes [`Self::expect_soon`].
    pub(super) fn expect_nothing(&mut self) {
        self.succeeded = None;
    }
}
