//! Reads the CPU time, the memory and the disk writes of processes from `/proc`.

use std::fs::{read_dir, read_to_string};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_testbed::deadline;
use weft_testbed::process::Process;

/// The share of a CPU below which processes are idle. Probes and heartbeats never stop.
const IDLE: f64 = 0.25;
const BUSY_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of rounds of which a cost is the median, which leaves out periodic work.
const ROUNDS: u32 = 7;
/// The idle time after an event, and the longer one that collects deferred work after a round.
const AFTER_EVENT: Duration = Duration::from_millis(25);
const AFTER_ROUND: Duration = Duration::from_millis(300);

/// The sum of some processes.
pub(crate) struct Meter(Vec<u32>);

impl Meter {
    pub(crate) fn new<'a>(processes: impl IntoIterator<Item = &'a Process>) -> Self {
        Self(processes.into_iter().map(Process::pid).collect())
    }

    /// Anonymous resident memory, in MiB.
    pub(crate) fn heap(&self) -> Result<f64> {
        Ok(self.field("status", "RssAnon:")? / 1024.0)
    }

    /// Written to disk so far, in MB.
    pub(crate) fn written(&self) -> Result<f64> {
        Ok(self.field("io", "write_bytes:")? / 1e6)
    }

    fn field(&self, file: &str, name: &str) -> Result<f64> {
        let read = |pid| {
            let text = read_to_string(format!("/proc/{pid}/{file}"))?;
            let value = text
                .split_whitespace()
                .skip_while(|word| *word != name)
                .nth(1);
            Ok(value
                .with_context(|| format!("process {pid} has ended"))?
                .parse::<f64>()?)
        };
        self.0.iter().map(read).sum()
    }

    /// The contents of one file of each thread.
    fn threads(&self, file: &str) -> impl Iterator<Item = String> {
        let threads = self
            .0
            .iter()
            .flat_map(|pid| read_dir(format!("/proc/{pid}/task")))
            .flatten()
            .flatten();
        threads.flat_map(move |thread| read_to_string(thread.path().join(file)))
    }

    /// The CPU time of the current threads, in seconds. [`Process::cpu_time`] counts only whole
    /// ticks.
    fn cpu(&self) -> f64 {
        self.threads("schedstat")
            .filter_map(|text| text.split(' ').next()?.parse::<f64>().ok())
            .sum::<f64>()
            / 1e9
    }

    /// The share of a CPU that the processes use during the next `window`.
    pub(crate) fn load(&self, window: Duration) -> f64 {
        let began = deadline::now();
        let before = self.cpu();
        deadline::pause(window);
        (self.cpu() - before) / began.elapsed().as_secs_f64()
    }

    fn wait_until_idle(&self, window: Duration) -> Result<()> {
        let began = deadline::now();
        // On a busy machine, a thread can have work and get no CPU time.
        while self.load(window) > IDLE || self.threads("stat").any(|stat| stat.contains(") R ")) {
            ensure!(
                began.elapsed() < BUSY_TIMEOUT,
                "the router or weft-kube is still busy after {BUSY_TIMEOUT:?}"
            );
        }
        Ok(())
    }

    pub(crate) fn wait_for_rest(&self) -> Result<()> {
        self.wait_until_idle(Duration::from_secs(2))
    }

    /// The CPU time for one event in milliseconds, beyond what is used at rest. A round has `count`
    /// events.
    pub(crate) fn cost(&self, count: u32, mut event: impl FnMut() -> Result<()>) -> Result<f64> {
        let mut loads = Vec::new();
        let mut rounds = Vec::new();
        for _ in 0..ROUNDS {
            // Sampled between the rounds, so that the tail of the cluster's start cannot pass for
            // rest.
            loads.push(self.load(Duration::from_millis(500)));
            let began = deadline::now();
            let before = self.cpu();
            for _ in 0..count {
                event()?;
                self.wait_until_idle(AFTER_EVENT)?;
            }
            self.wait_until_idle(AFTER_ROUND)?;
            rounds.push((self.cpu() - before, began.elapsed().as_secs_f64()));
        }
        let at_rest = percentile(loads, 50);
        let costs = rounds
            .iter()
            .map(|(cpu, seconds)| cpu - at_rest * seconds)
            .collect();
        Ok(percentile(costs, 50) * 1e3 / f64::from(count))
    }
}

/// The nearest-rank percentile of at least one sample.
pub(crate) fn percentile(mut samples: Vec<f64>, percent: usize) -> f64 {
    samples.sort_by(f64::total_cmp);
    samples[(samples.len() * percent).div_ceil(100) - 1]
}
