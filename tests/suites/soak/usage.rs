//! Measures the resources of a router, and tells growth from noise.

use std::fmt;
use std::fs::{read_dir, read_to_string};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::Host;

/// How much a figure may rise from the second quarter of the run to the last, in percent. The first
/// quarter is the warm-up.
const TOLERANCE: u64 = 10;

/// The resources of one router at one time, each with its name.
#[derive(Clone, Debug)]
pub(crate) struct Usage(Vec<(&'static str, u64)>);

impl Usage {
    pub(crate) fn of(host: &Host) -> Result<Self> {
        let process = format!("/proc/{}", host.running()?.pid());
        let status = read_to_string(format!("{process}/status"))?;
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            line.and_then(|line| line.split_whitespace().next()?.parse().ok())
                .context("the router has ended")
        };
        // The names of stopped containers stay for a day, and have a limit of their own.
        let entries = read_dir(host.state_dir())?.flatten();
        let entries = entries.filter(|entry| entry.file_name() != "names");
        let files = entries.filter_map(|entry| entry.metadata().ok());
        let lines = |text: String| text.lines().count() as u64;
        let netns = host.netns();
        let fdb = netns.execute(
            Command::new("bridge").arg("fdb"),
            "",
            Duration::from_secs(10),
        )?;
        Ok(Self(vec![
            ("kB of memory", field("RssAnon:")?),
            ("threads", field("Threads:")?),
            ("file descriptors", host.running()?.descriptors()? as u64),
            ("bytes of state", files.map(|file| file.len()).sum()),
            ("interfaces", lines(netns.ip("-o link")?)),
            ("routes", lines(netns.ip("route show table all")?)),
            ("neighbours", lines(netns.ip("neighbour show nud all")?)),
            ("FDB entries", lines(fdb.success("bridge fdb")?)),
            ("bytes of nftables rules", netns.filters()?.len() as u64),
        ]))
    }
}

/// The medians of one figure in the second and the last quarter of the run.
#[derive(Debug)]
pub(crate) struct Trend {
    name: &'static str,
    before: u64,
    after: u64,
}

impl Trend {
    pub(crate) fn grows(&self) -> bool {
        self.after > self.before + (self.before * TOLERANCE / 100).max(1)
    }
}

impl fmt::Display for Trend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} → {} {}", self.before, self.after, self.name)
    }
}

/// Returns the trend of each figure.
pub(crate) fn trends(samples: &[Usage]) -> Result<Vec<Trend>> {
    let quarter = samples.len() / 4;
    ensure!(quarter > 0, "only {} rounds have run", samples.len());
    let median = |figure: usize, samples: &[Usage]| {
        let mut values: Vec<u64> = samples.iter().map(|usage| usage.0[figure].1).collect();
        values.sort_unstable();
        values[values.len() / 2]
    };
    let trend = |(figure, (name, _)): (usize, &(&'static str, u64))| Trend {
        name,
        before: median(figure, &samples[quarter..2 * quarter]),
        after: median(figure, &samples[samples.len() - quarter..]),
    };
    Ok(samples[0].0.iter().enumerate().map(trend).collect())
}

#[test]
fn a_slow_leak_is_growth_and_a_warm_up_or_a_spike_is_not() -> Result<()> {
    let usage = |round: u64| {
        let spike = if round == 95 { 500 } else { 40 };
        Usage(vec![
            ("leak", 40 + round / 5),
            ("warm-up", round.min(20)),
            ("spike", spike),
        ])
    };
    let trends = trends(&Vec::from_iter((0..100).map(usage)))?;
    assert_eq!(
        Vec::from_iter(trends.iter().map(Trend::grows)),
        [true, false, false]
    );
    Ok(())
}
