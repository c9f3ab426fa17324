//! A sliding window over the recent heartbeats of a path, for estimating loss and minimum RTT.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The number of heartbeats over which loss is computed: enough to distinguish 15 % loss from 4 %.
pub(crate) const SAMPLE: usize = 256;
/// The number of heartbeats kept in the history: [`SAMPLE`], plus room for those still in flight.
const KEPT: usize = SAMPLE + 64;
/// Heartbeats older than this are discarded as stale.
const LIFETIME: Duration = Duration::from_secs(30);
/// The maximum number of consecutive lost heartbeats that count as packet loss. The rest of a
/// longer run is an outage, and is not counted as lost.
pub(crate) const LONGEST_RUN: usize = 4;
/// The number of most recent heartbeats that are examined for `Summary::lost_recently`.
const RECENT: usize = 32;
/// The time window over which the minimum RTT is taken. Using the minimum filters out queueing
/// delay.
const MIN_RTT_WINDOW: Duration = Duration::from_secs(3);
/// On an idle path, that window grows to this many heartbeats, of which the newest is still in
/// flight.
const MIN_RTT_HEARTBEATS: usize = 4;

struct SentHeartbeat {
    sent: Instant,
    /// Whether `take_outcome` has returned it.
    is_taken: bool,
    round_trip: Option<Duration>,
}

/// Loss and RTT statistics of the recent heartbeats.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Summary {
    /// The number of heartbeats that were either acknowledged or lost; at most [`SAMPLE`].
    pub resolved: usize,
    /// How many of the `resolved` heartbeats were lost.
    pub lost: usize,
    /// How many of the latest [`RECENT`] heartbeats were lost.
    pub lost_recently: usize,
    /// How many heartbeats have been acknowledged since the last loss.
    pub clean_run: usize,
    /// The minimum RTT within [`MIN_RTT_WINDOW`].
    pub round_trip: Option<Duration>,
}

/// The last heartbeats of one path.
#[derive(Default)]
pub(crate) struct HeartbeatHistory {
    /// The heartbeats sent, newest first. Their sequence numbers are consecutive, so the one at
    /// index `i` has `sequence - i`.
    heartbeats: VecDeque<SentHeartbeat>,
    /// The sequence number of the newest heartbeat.
    sequence: u32,
}

impl HeartbeatHistory {
    /// Records a sent heartbeat, and returns its sequence number.
    pub(crate) fn send(&mut self, now: Instant) -> u32 {
        let alive = self
            .heartbeats
            .partition_point(|heartbeat| now < heartbeat.sent + LIFETIME);
        self.heartbeats.truncate(alive.min(KEPT - 1));
        self.heartbeats.push_front(SentHeartbeat {
            sent: now,
            is_taken: false,
            round_trip: None,
        });
        self.sequence = self.sequence.wrapping_add(1);
        self.sequence
    }

    /// Records an ack. Returns the RTT, or `None` if the heartbeat is unknown or already
    /// acknowledged.
    pub(crate) fn ack(&mut self, sequence: u32, now: Instant) -> Option<Duration> {
        let heartbeat = self
            .heartbeats
            .get_mut(self.sequence.wrapping_sub(sequence) as usize)?;
        if heartbeat.round_trip.is_some() {
            return None;
        }
        heartbeat.round_trip = Some(now.saturating_duration_since(heartbeat.sent));
        heartbeat.round_trip
    }

    /// Discards all heartbeats that were sent before the one with this sequence number.
    pub(crate) fn begin_at(&mut self, sequence: u32) {
        self.heartbeats
            .truncate(self.sequence.wrapping_sub(sequence) as usize + 1);
    }

    /// Returns whether a heartbeat was lost: each once and in order, when it has reached `age`.
    pub(crate) fn take_outcome(&mut self, age: Duration, now: Instant) -> Option<bool> {
        let new = self.heartbeats.partition_point(|one| !one.is_taken);
        let oldest = self.heartbeats.get_mut(new.checked_sub(1)?)?;
        oldest.is_taken = now >= oldest.sent + age;
        oldest.is_taken.then_some(oldest.round_trip.is_none())
    }

    /// Computes the statistics. A heartbeat without an ack after `timeout` counts as lost, unless
    /// the ack arrives late.
    pub(crate) fn summary(&self, timeout: Duration, now: Instant) -> Summary {
        let in_window = self
            .heartbeats
            .partition_point(|heartbeat| now < heartbeat.sent + MIN_RTT_WINDOW);
        let latest = self
            .heartbeats
            .iter()
            .take(in_window.max(MIN_RTT_HEARTBEATS));
        let round_trip = latest.filter_map(|heartbeat| heartbeat.round_trip).min();
        let mut summary = Summary {
            round_trip,
            ..Summary::default()
        };

        // The newest heartbeats may still be in flight.
        let resolved = self
            .heartbeats
            .iter()
            .skip_while(|heartbeat| now < heartbeat.sent + timeout);
        let mut run = 0;
        for heartbeat in resolved.take(SAMPLE) {
            summary.resolved += 1;
            run = if heartbeat.round_trip.is_some() {
                0
            } else {
                run + 1
            };
            if (1..=LONGEST_RUN).contains(&run) {
                summary.lost += 1;
                summary.lost_recently += usize::from(summary.resolved <= RECENT);
            }
            summary.clean_run += usize::from(summary.lost == 0);
        }
        summary
    }
}
