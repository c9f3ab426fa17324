//! Scrapes a router's `/metrics`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::host::Host;

/// The default metrics port, on the host's loopback.
const PORT: u16 = 6782;
const TIMEOUT: Duration = Duration::from_secs(5);

/// Every sample, by its name with its labels.
#[derive(Debug, Clone, PartialEq)]
pub struct Counters(BTreeMap<String, f64>);

impl Counters {
    /// Scrapes a host's router.
    ///
    /// # Errors
    /// When it does not answer, or not with numbers.
    pub fn of(host: &Host) -> Result<Self> {
        let answer = scrape(host)?;
        let samples = answer.lines().filter(|line| line.starts_with("weft_"));
        let sample = |line: &str| -> Option<(String, f64)> {
            let (name, value) = line.rsplit_once(' ')?;
            Some((name.to_owned(), value.parse().ok()?))
        };
        let samples: Option<BTreeMap<String, f64>> = samples.map(sample).collect();
        Ok(Self(
            samples.with_context(|| format!("not numbers: {answer}"))?,
        ))
    }

    /// The names of all samples that a router can export, whether there is one now or not.
    ///
    /// # Errors
    /// When it does not answer.
    pub fn names(host: &Host) -> Result<BTreeSet<String>> {
        let answer = scrape(host)?;
        let types = answer
            .lines()
            .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
        let names = types.flat_map(|(name, kind)| {
            let endings: &[&str] = match kind {
                "counter" => &["_total"],
                "histogram" => &["_bucket", "_count", "_sum"],
                _ => &[""],
            };
            endings.iter().map(move |ending| format!("{name}{ending}"))
        });
        Ok(names.collect())
    }

    /// The sum of all samples whose name and labels start with `prefix`.
    pub fn sum(&self, prefix: &str) -> f64 {
        self.0
            .iter()
            .filter(|(name, _)| name.starts_with(prefix))
            .map(|(_, value)| value)
            .sum()
    }

    /// The frames that were dropped for the reason with this code.
    pub fn dropped(&self, reason: &str) -> f64 {
        self.sum(&format!("weft_dropped_frames_total{{reason=\"{reason}\"}}"))
    }

    /// The samples that have increased since `before`, with their deltas.
    pub fn since(&self, before: &Self) -> BTreeMap<String, f64> {
        let grown = |(name, value): (&String, &f64)| {
            let by = value - before.0.get(name).copied().unwrap_or_default();
            (by > 0.0).then(|| (name.clone(), by))
        };
        self.0.iter().filter_map(grown).collect()
    }
}

fn scrape(host: &Host) -> Result<String> {
    let answer = host.netns().run(|| {
        let mut stream = TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, PORT).into(), TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream
            .write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    })?;
    ensure!(
        answer.starts_with("HTTP/1.1 200"),
        "/metrics said: {answer}"
    );
    Ok(answer)
}
