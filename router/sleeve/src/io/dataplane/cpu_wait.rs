//! Measures how long the workers wait for a CPU while they forward traffic.

use std::time::{Duration, Instant};

use super::governor::Threads;
use crate::priority::CpuTimes;

/// The shortest period of a measurement.
const PERIOD: Duration = Duration::from_secs(3);
/// The least traffic whose throughput a lack of CPU time could limit, in bytes per second.
const BUSY_RATE: u64 = 1_000_000;

/// The readings at the start of the current period of measurement.
pub(super) struct CpuWait {
    since: Instant,
    forwarded: u64,
    totals: Vec<CpuTimes>,
}

impl CpuWait {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            since: now,
            forwarded: 0,
            totals: Vec::new(),
        }
    }

    /// Takes the bytes forwarded so far. At the end of a period with traffic, returns the largest
    /// share of it that a thread has spent in a run queue, in per cent.
    pub(super) fn measure(
        &mut self,
        threads: &Threads,
        forwarded: u64,
        now: Instant,
    ) -> Option<u8> {
        let period = now.saturating_duration_since(self.since);
        if period < PERIOD {
            return None;
        }
        let bytes = forwarded - self.forwarded;
        let sample = threads.sample(&mut self.totals);
        self.since = now;
        self.forwarded = forwarded;
        if bytes < BUSY_RATE * period.as_secs() {
            return None;
        }
        let longest = sample.iter().map(|times| times.waited).max()?.min(period);
        u8::try_from(100 * longest.as_millis() / period.as_millis()).ok()
    }
}
