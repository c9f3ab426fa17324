//! Measures how long the workers wait for a CPU while they forward traffic.

use std::collections::BTreeMap;
use std::fs::{read_dir, read_to_string};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::WORKER_NAME;

/// The shortest period of a measurement.
const PERIOD: Duration = Duration::from_secs(3);
/// The least traffic whose throughput a lack of CPU time could limit, in bytes per second.
const BUSY_RATE: u64 = 1_000_000;

/// The readings at the start of the current period of measurement.
pub(super) struct CpuWait {
    since: Instant,
    forwarded: u64,
    /// The total wait of each worker until then, by its directory in `/proc`.
    waited: BTreeMap<PathBuf, Duration>,
}

impl CpuWait {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            since: now,
            forwarded: 0,
            waited: BTreeMap::new(),
        }
    }

    /// Takes the bytes forwarded so far. At the end of a period with traffic, returns the largest
    /// share of it that a worker has spent in a run queue, in per cent.
    pub(super) fn measure(&mut self, forwarded: u64, now: Instant) -> Option<u8> {
        let period = now.saturating_duration_since(self.since);
        if period < PERIOD {
            return None;
        }
        let end = Self {
            since: now,
            forwarded,
            waited: run_delays(),
        };
        let start = std::mem::replace(self, end);
        if forwarded - start.forwarded < BUSY_RATE * period.as_secs() {
            return None;
        }
        let growth = self.waited.iter().map(|(worker, total)| {
            total.saturating_sub(start.waited.get(worker).copied().unwrap_or_default())
        });
        let longest = growth.max()?.min(period);
        u8::try_from(100 * longest.as_millis() / period.as_millis()).ok()
    }
}

/// Returns how long each worker has waited so far; nothing on a kernel without `CONFIG_SCHED_INFO`.
fn run_delays() -> BTreeMap<PathBuf, Duration> {
    let read = |thread: PathBuf| {
        if read_to_string(thread.join("comm")).ok()?.trim_end() != WORKER_NAME {
            return None;
        }
        // The fields are the times on a CPU and in a run queue, and the number of time slices.
        let fields = read_to_string(thread.join("schedstat")).ok()?;
        let nanoseconds = fields.split(' ').nth(1)?.parse().ok()?;
        Some((thread, Duration::from_nanos(nanoseconds)))
    };
    let threads = read_dir("/proc/self/task").into_iter().flatten().flatten();
    threads.filter_map(|thread| read(thread.path())).collect()
}
