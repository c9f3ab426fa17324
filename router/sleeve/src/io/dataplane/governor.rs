//! The thread that sets the scheduling class of the others, as `priority.rs` decides, and tells the
//! workers whether they may poll.
//!
//! The workers and the coordinator share a mutex, so they change class together. The governor never
//! takes that mutex, so it can demote a thread that spins while holding it.

use std::fs::{File, read_to_string};
use std::io;
use std::num::NonZero;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use nix::unistd::{Pid, gettid};

use super::{Shared, now};
use crate::io::sys;
use crate::priority::{CpuTimes, Priority};

/// How long a real-time worker runs before it yields. The kernel would let it run for 100 ms.
const TIME_SLICE: Duration = Duration::from_millis(1);
/// The longest wait of a worker for the budget, after which it runs a batch in the normal class.
const MAX_PAUSE: Duration = Duration::from_millis(50);
/// How often the CPU quota is read while there is traffic. It can change at any time.
const QUOTA_INTERVAL: Duration = Duration::from_secs(5);

/// The threads of the data plane as the kernel schedules them: the workers, then the coordinator.
pub(super) struct Threads {
    slots: Vec<OnceLock<Thread>>,
    is_realtime: AtomicBool,
    is_over_budget: AtomicBool,
    realtime_micros: AtomicU64,
}

struct Thread {
    id: Pid,
    schedstat: File,
    polling_nanos: AtomicU64,
}

impl Thread {
    /// Returns the totals so far; `None` once the thread has ended.
    fn times(&self) -> Option<CpuTimes> {
        let mut bytes = [0; 64];
        let length = self.schedstat.read_at(&mut bytes, 0).ok()?;
        let mut fields = str::from_utf8(&bytes[..length]).ok()?.split(' ');
        let ran = Duration::from_nanos(fields.next()?.parse().ok()?);
        let waited = Duration::from_nanos(fields.next()?.parse().ok()?);
        Some(CpuTimes {
            ran,
            waited,
            polled: self.polled(),
        })
    }

    fn polled(&self) -> Duration {
        Duration::from_nanos(self.polling_nanos.load(Ordering::Relaxed))
    }
}

impl Threads {
    pub(super) fn new(workers: u8) -> Self {
        Self {
            slots: (0..=workers).map(|_| OnceLock::new()).collect(),
            is_realtime: AtomicBool::new(false),
            is_over_budget: AtomicBool::new(false),
            realtime_micros: AtomicU64::new(0),
        }
    }

    /// Adds the calling thread. Does nothing on a kernel without `CONFIG_SCHED_INFO`.
    pub(super) fn register(&self, slot: usize) {
        if let Ok(schedstat) = File::open("/proc/thread-self/schedstat") {
            self.slots[slot].get_or_init(|| Thread {
                id: gettid(),
                schedstat,
                polling_nanos: AtomicU64::new(0),
            });
        }
    }

    /// Adds to the time that a worker has spent polling.
    pub(super) fn count_polling(&self, slot: usize, time: Duration) {
        if let Some(thread) = self.slots[slot].get() {
            let nanos = u64::try_from(time.as_nanos()).unwrap_or(0);
            thread.polling_nanos.fetch_add(nanos, Ordering::Relaxed);
        }
    }

    /// Returns the time that all workers have spent polling, rounded up.
    pub(super) fn polling_seconds(&self) -> u64 {
        let threads = self.slots.iter().filter_map(OnceLock::get);
        let total: Duration = threads.map(Thread::polled).sum();
        total.as_secs() + u64::from(total.subsec_nanos() > 0)
    }

    /// Returns the times of each thread since `totals`, which it updates. They begin empty.
    pub(super) fn sample(&self, totals: &mut Vec<CpuTimes>) -> Vec<CpuTimes> {
        totals.resize(self.slots.len(), CpuTimes::default());
        let mut growth = Vec::new();
        for (slot, total) in self.slots.iter().zip(totals) {
            if let Some(times) = slot.get().and_then(Thread::times) {
                growth.push(times.since(*total));
                *total = times;
            }
        }
        growth
    }

    /// Lets the router's other threads run, and returns when to do so again. A worker calls this
    /// between two batches.
    pub(super) fn end_time_slice(&self) -> Instant {
        if self.is_realtime() {
            std::thread::yield_now();
        }
        // The fair share of a starved router is small, and gossip needs it to keep its sessions.
        let deadline = now() + MAX_PAUSE;
        while self.is_over_budget.load(Ordering::Relaxed) && now() < deadline {
            std::thread::park_timeout(TIME_SLICE);
        }
        now() + TIME_SLICE
    }

    fn is_realtime(&self) -> bool {
        self.is_realtime.load(Ordering::Relaxed)
    }

    /// Returns the time in the real-time class so far, rounded up.
    pub(super) fn realtime_seconds(&self) -> u64 {
        self.realtime_micros
            .load(Ordering::Relaxed)
            .div_ceil(1_000_000)
    }

    /// Moves all threads, even if the kernel refuses one.
    fn set_realtime(&self, is_wanted: bool) -> io::Result<()> {
        let mut result = Ok(());
        if self.is_realtime.swap(is_wanted, Ordering::Relaxed) != is_wanted {
            for thread in self.slots.iter().filter_map(OnceLock::get) {
                result = result.and(sys::set_realtime(thread.id, is_wanted));
            }
        }
        result
    }
}

/// The state of the governor thread.
pub(super) struct Governor {
    shared: Arc<Shared>,
    priority: Priority,
    /// Whether this thread is in the real-time class, as it is for a whole lease.
    is_realtime: bool,
    /// The number of CPUs that the router could use when the last lease began.
    cpus: NonZero<u32>,
    /// Whether the router has a CPU quota, and when to read that again.
    has_quota: bool,
    read_quota_at: Instant,
}

impl Governor {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            priority: Priority::new(now()),
            is_realtime: false,
            cpus: usable_cpus(),
            has_quota: own_quota().is_some(),
            read_quota_at: now(),
        }
    }

    /// Runs until the data plane stops. Unparking the thread makes it notice that at once.
    pub(super) fn run(mut self) {
        if !sys::has_default_scheduler() {
            tracing::debug!("sleeve keeps the scheduling policy that it was started with");
            return;
        }
        let mut totals = Vec::new();
        loop {
            self.allow_polling(now());
            self.sleep();
            if self.shared.stop.load(Ordering::Acquire) {
                return;
            }
            let sample = self.shared.threads.sample(&mut totals);
            self.priority.handle_sample(&sample, self.cpus, now());
            if let Err(error) = self.apply() {
                tracing::debug!(%error, "sleeve is starved, but cannot take SCHED_RR");
                self.priority.handle_refusal();
                // Leaving the class needs no permission.
                let _ = self.apply();
            }
        }
    }

    fn allow_polling(&mut self, now: Instant) {
        if self.priority.is_busy() && now >= self.read_quota_at {
            self.has_quota = own_quota().is_some();
            self.read_quota_at = now + QUOTA_INTERVAL;
        }
        let is_allowed = !self.has_quota && !self.priority.has_lease();
        self.shared.pollers.set_allowed(is_allowed);
    }

    /// This thread enters the class first and leaves it last, so the others never keep it waiting.
    fn apply(&mut self) -> io::Result<()> {
        let begins_lease = self.priority.has_lease() && !self.is_realtime;
        // A CPU limit can change while one lease follows another.
        if begins_lease || self.priority.is_probing() {
            // The kernel exempts real-time threads from quotas, and the budget honours only whole
            // CPUs.
            if own_quota() == Some(0) {
                return Err(io::Error::other("it would escape its CPU limit"));
            }
            self.cpus = usable_cpus();
        }
        if begins_lease {
            sys::set_realtime(gettid(), true)?;
            self.is_realtime = true;
            tracing::debug!(cpus = self.cpus, "sleeve is starved, and takes SCHED_RR");
        }
        let threads = &self.shared.threads;
        threads
            .is_over_budget
            .store(self.priority.is_over_budget(), Ordering::Relaxed);
        threads.set_realtime(self.priority.is_realtime())?;
        if !self.priority.has_lease() && self.is_realtime {
            sys::set_realtime(gettid(), false)?;
            self.is_realtime = false;
        }
        Ok(())
    }

    fn sleep(&self) {
        let start = now();
        std::thread::park_timeout(self.priority.interval());
        let threads = &self.shared.threads;
        if threads.is_realtime() {
            let slept = u64::try_from((now() - start).as_micros()).unwrap_or(0);
            threads.realtime_micros.fetch_add(slept, Ordering::Relaxed);
        }
    }
}

impl Drop for Governor {
    /// No thread may stay in the class without a budget.
    fn drop(&mut self) {
        let threads = &self.shared.threads;
        threads.is_over_budget.store(false, Ordering::Relaxed);
        let _ = threads.set_realtime(false);
    }
}

/// Returns the CPUs of the affinity mask, or of a cgroup's quota if that is less.
fn usable_cpus() -> NonZero<u32> {
    std::thread::available_parallelism()
        .ok()
        .and_then(|cpus| cpus.try_into().ok())
        .unwrap_or(NonZero::<u32>::MIN)
}

/// Returns the CPU quota of the calling thread in whole CPUs, if it has one.
fn own_quota() -> Option<u64> {
    let cgroups = read_to_string("/proc/thread-self/cgroup").ok()?;
    quota(&cgroups, |path| read_to_string(path).ok())
}

/// Returns the smallest quota of the cgroups in the listing `cgroups` and of their parents.
fn quota(cgroups: &str, read: impl Fn(PathBuf) -> Option<String>) -> Option<u64> {
    let whole_cpus = |group: &Path| {
        // The quota and the period. Without a limit, the quota is `max`, or -1 in cgroup v1.
        let text = read(group.join("cpu.max")).or_else(|| {
            Some(read(group.join("cpu.cfs_quota_us"))? + &read(group.join("cpu.cfs_period_us"))?)
        })?;
        let mut numbers = text.split_whitespace().map(str::parse::<u64>);
        numbers.next()?.ok()?.checked_div(numbers.next()?.ok()?)
    };
    let quotas = cgroups.lines().filter_map(|line| {
        // A line is `ID:CONTROLLERS:PATH`, and a hierarchy is mounted under its controllers' names.
        let path: String = line.splitn(3, ':').skip(1).collect();
        let group = PathBuf::from(format!("/sys/fs/cgroup/{path}"));
        group.ancestors().filter_map(whole_cpus).min()
    });
    quotas.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_is_found_in_both_versions_and_in_parents() {
        let read = |path: PathBuf| {
            let text = match path.strip_prefix("/sys/fs/cgroup").ok()?.to_str()? {
                "small/cpu.max" => "20000 100000\n",
                "large/cpu.max" => "200000 100000\n",
                "small/weft/cpu.max" | "large/weft/cpu.max" => "max 100000\n",
                "cpu,cpuacct/cpu.cfs_quota_us" => "20000\n",
                "cpu/cpu.cfs_quota_us" => "-1\n",
                "cpu,cpuacct/cpu.cfs_period_us" | "cpu/cpu.cfs_period_us" => "100000\n",
                _ => return None,
            };
            Some(text.to_owned())
        };
        assert_eq!(quota("0::/small/weft", read), Some(0));
        assert_eq!(quota("2:pids:/\n1:cpu,cpuacct:/pod", read), Some(0));
        assert_eq!(quota("0::/large/weft", read), Some(2));
        assert_eq!(quota("1:cpu:/\n0::/", read), None);
    }
}
