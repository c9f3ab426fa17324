//! Decides when the data plane's threads run in the real-time class, ahead of the containers.
//!
//! On a full host, sleeve waits its turn and keeps a tenth of its throughput. But on a host that is
//! merely busy, the real-time class halves the rate of small requests. So only starved threads
//! get it.
//!
//! ```text
//!            starved               starved again
//!   normal ──────────▶ suspected ────────────────▶ lease: real-time, within the budget
//!          ◀──────────     ▲                         │ LEASE    ▲
//!           SUSPICION      │      not starved        ▼          │ starved
//!                          ╰────────────────────── probe ───────╯
//! ```
//!
//! A real-time thread never waits, so only a short probe in the normal class shows whether the host
//! is still full.

use std::num::NonZero;
use std::time::{Duration, Instant};

/// The intervals between two samples: without traffic, with traffic, and during a lease. The last
/// one is also the usual pause that an exhausted budget causes.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const LEASE_INTERVAL: Duration = Duration::from_millis(4);
/// A thread is busy if it runs or waits for this percentage of the time.
const BUSY_PERCENT: u32 = 2;
/// The threads are starved if one waits for this percentage of the time, and together they wait
/// [`STARVED_RATIO`] times as long as they run.
const STARVED_PERCENT: u32 = 10;
/// The measured ratio is up to 2 beside nginx, Redis or PostgreSQL, and about 15 on a full node.
const STARVED_RATIO: u32 = 3;
const SUSPICION: Duration = Duration::from_millis(500);
const LEASE: Duration = Duration::from_secs(4);
/// Several time slices of the normal class, and well below 1 % of a lease, so that it spares p99.
const PROBE: Duration = Duration::from_millis(24);
/// The budget of all threads together, as a percentage of all CPUs.
const HOST_PERCENT: u32 = 50;
/// The budget of each thread. The rest is for the kernel threads that are bound to its CPU.
const THREAD_PERCENT: u32 = 80;
/// How far the threads may be ahead of their budget.
const BURST: Duration = Duration::from_millis(20);

/// How long a thread was on a CPU, in a run queue, and polling in either place.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CpuTimes {
    pub(crate) ran: Duration,
    pub(crate) waited: Duration,
    pub(crate) polled: Duration,
}

impl CpuTimes {
    /// Returns the growth since an earlier reading. A polling thread yields of its own accord, so
    /// that time is no wait.
    pub(crate) fn since(self, earlier: Self) -> Self {
        let polled = self.polled.saturating_sub(earlier.polled);
        Self {
            ran: self.ran.saturating_sub(earlier.ran),
            waited: self.waited.saturating_sub(earlier.waited + polled),
            polled,
        }
    }

    fn is_busy(self, period: Duration) -> bool {
        self.ran + self.waited > period * BUSY_PERCENT / 100
    }
}

fn are_starved(threads: &[CpuTimes], period: Duration) -> bool {
    let ran: Duration = threads.iter().map(|thread| thread.ran).sum();
    let waited: Duration = threads.iter().map(|thread| thread.waited).sum();
    let waits_long = |thread: &CpuTimes| thread.waited > period * STARVED_PERCENT / 100;
    threads.iter().any(waits_long) && waited > ran * STARVED_RATIO
}

#[derive(Debug, Clone, Copy)]
enum State {
    Normal {
        is_busy: bool,
    },
    Suspected {
        until: Instant,
    },
    Lease {
        until: Instant,
    },
    Probe,
    /// The first sample after a probe. The kernel counts a wait only when it has ended.
    Verdict,
}

/// The scheduling class that the threads should have.
#[derive(Debug)]
pub(crate) struct Priority {
    state: State,
    sampled_at: Instant,
    /// How long the budget needs to cover the CPU time that was spent ahead of it.
    debt: Duration,
    /// The times of each thread in the last probe.
    probe: Vec<CpuTimes>,
}

impl Priority {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            state: State::Normal { is_busy: false },
            sampled_at: now,
            debt: Duration::ZERO,
            probe: Vec::new(),
        }
    }

    /// Handles the times of each thread since the last sample, on a host with `cpus` CPUs.
    pub(crate) fn handle_sample(&mut self, threads: &[CpuTimes], cpus: NonZero<u32>, now: Instant) {
        let period = now.saturating_duration_since(self.sampled_at);
        self.sampled_at = now;
        self.charge(threads, cpus, period);

        let is_starved = are_starved(threads, period);
        let is_busy = threads.iter().any(|thread| thread.is_busy(period));
        let suspected = State::Suspected {
            until: now + SUSPICION,
        };
        let lease = State::Lease { until: now + LEASE };
        self.state = match self.state {
            State::Normal { .. } if is_starved => suspected,
            State::Suspected { .. } if is_starved => lease,
            State::Suspected { until } | State::Lease { until } if now < until => self.state,
            State::Lease { .. } => State::Probe,
            State::Probe => {
                self.probe = threads.to_vec();
                State::Verdict
            }
            State::Verdict => {
                for (probe, later) in self.probe.iter_mut().zip(threads) {
                    probe.waited += later.waited;
                }
                if are_starved(&self.probe, PROBE) {
                    lease
                } else {
                    suspected
                }
            }
            State::Normal { .. } | State::Suspected { .. } => State::Normal { is_busy },
        };
    }

    /// Time in the normal class adds no debt, but delays its repayment. So the threads never get
    /// their fair share on top of their budget.
    fn charge(&mut self, threads: &[CpuTimes], cpus: NonZero<u32>, period: Duration) {
        let ran = threads.iter().map(|thread| thread.ran);
        let together = ran.clone().sum::<Duration>() * 100 / HOST_PERCENT / cpus.get();
        let busiest = ran.max().unwrap_or_default() * 100 / THREAD_PERCENT;
        let mut cost = together.max(busiest);
        if !self.is_realtime() {
            cost = cost.min(period);
        }
        self.debt = (self.debt + cost).saturating_sub(period);
    }

    /// Ends the lease, because the kernel refuses the class. Further starvation begins another.
    pub(crate) fn handle_refusal(&mut self) {
        self.state = State::Normal { is_busy: false };
    }

    /// Whether the threads had traffic in the last sample.
    pub(crate) fn is_busy(&self) -> bool {
        !matches!(self.state, State::Normal { is_busy: false })
    }

    /// Whether a lease runs. Its samples must be on time, even if a real-time thread spins.
    pub(crate) fn has_lease(&self) -> bool {
        !matches!(self.state, State::Normal { .. } | State::Suspected { .. })
    }

    /// Whether the threads should run in the normal class, to see if the lease is still needed.
    pub(crate) fn is_probing(&self) -> bool {
        matches!(self.state, State::Probe)
    }

    /// Whether the threads should pause until the next sample.
    pub(crate) fn is_over_budget(&self) -> bool {
        self.has_lease() && !self.is_probing() && self.debt >= BURST
    }

    /// Whether the threads should be in the real-time class until the next sample.
    pub(crate) fn is_realtime(&self) -> bool {
        self.has_lease() && !self.is_probing() && self.debt < BURST
    }

    /// Returns the time until the next sample.
    pub(crate) fn interval(&self) -> Duration {
        match self.state {
            State::Normal { is_busy: false } => IDLE_INTERVAL,
            State::Normal { is_busy: true } | State::Suspected { .. } => BUSY_INTERVAL,
            State::Lease { .. } | State::Verdict => LEASE_INTERVAL,
            State::Probe => PROBE,
        }
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn times(ran: Duration, waited: Duration) -> CpuTimes {
        CpuTimes {
            ran,
            waited,
            polled: Duration::ZERO,
        }
    }

    /// A model of a host whose threads always have work.
    struct Host {
        priority: Priority,
        cpus: u32,
        threads: u32,
        /// How late a sample is while the threads are in the real-time class.
        delay: Duration,
    }

    impl Host {
        fn new(cpus: u32, threads: u32) -> Self {
            Self {
                priority: Priority::new(Instant::now()),
                cpus,
                threads,
                delay: Duration::ZERO,
            }
        }

        /// Runs with a fair share of `percent` of a CPU for each thread. Returns the average number
        /// of CPUs that were used in the real-time class.
        fn run(&mut self, seconds: u64, percent: u32) -> f64 {
            let start = self.priority.sampled_at;
            let mut now = start;
            let mut realtime = Duration::ZERO;
            while now < start + Duration::from_secs(seconds) {
                let mut period = self.priority.interval();
                let mut ran = period * percent / 100;
                if self.priority.is_realtime() {
                    period += self.delay;
                    ran = period.min(period * self.cpus / self.threads);
                    realtime += ran * self.threads;
                }
                now += period;
                let waited = period - ran;
                let threads = vec![times(ran, waited); self.threads as usize];
                let cpus = NonZero::new(self.cpus).unwrap();
                self.priority.handle_sample(&threads, cpus, now);
            }
            realtime.div_duration_f64(now - start)
        }
    }

    #[test]
    fn a_thread_that_shares_a_busy_cpu_with_its_containers_stays_in_its_class() {
        assert_eq!(Host::new(2, 1).run(60, 33), 0.0);
    }

    #[test]
    fn a_thread_that_yields_while_it_polls_is_not_starved() {
        let period = Duration::from_millis(100);
        let mut total = times(period / 10, period * 9 / 10);
        assert!(are_starved(&[total.since(CpuTimes::default())], period));
        total.polled = period * 8 / 10;
        assert!(!are_starved(&[total.since(CpuTimes::default())], period));
    }

    #[test]
    fn a_single_stall_begins_no_lease() {
        let mut host = Host::new(2, 1);
        assert_eq!(host.run(1, 0) + host.run(10, 50), 0.0);
    }

    #[test]
    fn a_starved_thread_takes_the_class_and_gives_it_back() {
        let mut host = Host::new(4, 1);
        host.run(2, 6);
        assert!(host.run(60, 6) > 0.75);
        host.run(4, 100);
        assert_eq!(host.run(60, 100), 0.0);
    }

    #[test]
    fn a_host_that_stays_full_is_outside_the_class_for_less_than_one_percent() {
        let start = Instant::now();
        let mut priority = Priority::new(start);
        let mut now = start;
        let mut outside = Duration::ZERO;
        // The thread never runs in the normal class, so its wait shows up one sample late.
        let mut uncounted = Duration::ZERO;
        while now < start + Duration::from_secs(105) {
            let period = priority.interval();
            now += period;
            let waited = std::mem::take(&mut uncounted);
            let mut ran = Duration::ZERO;
            if priority.is_realtime() {
                ran = period / 10;
            } else {
                uncounted = period;
            }
            if now > start + Duration::from_secs(5) {
                outside += uncounted;
            }
            priority.handle_sample(&[times(ran, waited)], NonZero::<u32>::MIN, now);
        }
        assert!(outside < Duration::from_secs(1), "{outside:?}");
    }

    #[test]
    fn a_host_that_was_full_and_is_merely_busy_gives_the_class_back() {
        let mut host = Host::new(8, 8);
        assert!(host.run(10, 6) > 0.0);
        host.run(5, 33);
        assert_eq!(host.run(60, 33), 0.0);
    }

    #[test]
    fn a_refused_class_is_tried_again() {
        let mut host = Host::new(4, 1);
        host.run(2, 6);
        host.priority.handle_refusal();
        assert_eq!(host.run(1, 6), 0.0);
        assert!(host.run(1, 6) > 0.5);
    }

    proptest! {
        #[test]
        fn spinning_threads_keep_to_the_budget_however_late_the_samples_are(
            cpus in 1_u32..16,
            threads in 1_u32..10,
            percent in 0_u32..5,
            delay in 0_u64..900,
        ) {
            let mut host = Host::new(cpus, threads);
            host.delay = Duration::from_millis(delay);
            let used = host.run(60, percent);
            prop_assert!(used > 0.0);
            prop_assert!(used < 0.51 * f64::from(cpus));
            prop_assert!(used < 0.81 * f64::from(threads));
        }
    }
}
