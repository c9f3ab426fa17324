//! Scalability benchmarks for the gossip mesh (`make sim`).
//!
//! ```text
//! weft-scale [100 300 1000 …]      this many meshes in virtual time
//! weft-scale sites 8 100           eight sites of a hundred, 100 ms and 1 % loss between them
//! ```
//!
//! A thousand peers are half a million sessions in one process: that takes minutes and several
//! gigabytes.
mod sys;

use std::io::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use weft_gossip::sim::{Sim, measurements};
// Cargo looks here for the users of the dev-dependencies, even if it does not build the benchmark.
#[cfg(test)]
use {
    axum as _, etherparse as _, flate2 as _, weft_schema as _, weft_sleeve as _, weft_testbed as _,
};

#[global_allocator]
static ALLOCATOR: sys::Counting = sys::Counting;

#[expect(
    clippy::disallowed_methods,
    reason = "an origin for virtual time, and how long the simulation takes"
)]
fn clock() -> Instant {
    Instant::now()
}

fn seconds(time: Option<Duration>) -> String {
    time.map_or_else(
        || "never".to_owned(),
        |time| format!("{:.2}", time.as_secs_f64()),
    )
}

/// Measures a mesh of this size and prints one table row.
fn measure(peers: usize) -> Result<()> {
    let (began, before) = (clock(), sys::live());
    let mut sim = Sim::new(7, clock());
    let formed = measurements::form(&mut sim, peers);
    sim.run_for(Duration::from_secs(15));
    let (bytes, memory) = (
        sim.delivered_bytes() / peers as u64,
        (sys::live() - before) / peers,
    );
    let change = measurements::change(&mut sim, peers, Duration::from_secs(2));
    let death = measurements::lose_one(&mut sim, peers);
    drop(sim);
    print!(
        "{peers:>6} {:>8} {:>9} {:>9} {:>9.1} {:>7} {:>9.2} {:>8.2} ",
        seconds(formed),
        bytes / 1_000,
        memory / 1_000,
        change.slowest.as_secs_f64() * 1e3,
        change.missed,
        change.messages,
        death
    );
    std::io::stdout().flush()?; // the rest takes longer

    let mut sim = Sim::new(8, clock());
    measurements::miss_half(&mut sim, peers);
    measurements::form(&mut sim, peers);
    sim.run_for(Duration::from_secs(30));
    let half = measurements::change(&mut sim, peers, Duration::from_secs(2));
    println!(
        "{:>9.1} {:>7} {:>9.2} {:>7.0}",
        half.slowest.as_secs_f64() * 1e3,
        half.missed,
        half.messages,
        began.elapsed().as_secs_f64()
    );
    Ok(())
}

/// Measures how a change propagates between distant sites with two gateways each.
fn measure_sites(sites: usize, peers: usize) -> Result<()> {
    anyhow::ensure!(
        sites >= 2 && peers >= 3,
        "there are at least 2 sites of 3 peers"
    );
    let mut sim = Sim::new(9, clock());
    sim.set_distance(Duration::from_millis(100), 0.01);
    println!(
        "converged after {} s",
        seconds(measurements::form_sites(&mut sim, sites, peers))
    );
    sim.run_for(Duration::from_secs(30));
    for number in 1..=10 {
        let change = measurements::change(&mut sim, sites * peers, Duration::from_secs(2));
        println!(
            "change {number}: reached the last peer after {:.0} ms, {} missed it, {:.2} messages a \
             peer",
            change.slowest.as_secs_f64() * 1e3,
            change.missed,
            change.messages
        );
    }
    Ok(())
}

fn main() -> Result<()> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    if let ["sites", sites, peers] = words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        return measure_sites(sites.parse()?, peers.parse()?);
    }
    let sizes = words.iter().map(|size| {
        let peers: usize = size
            .parse()
            .with_context(|| format!("{size:?} is not a number of peers"))?;
        anyhow::ensure!(peers >= 4, "a mesh to be measured has at least 4 peers");
        Ok(peers)
    });
    let mut sizes = sizes.collect::<Result<Vec<_>>>()?;
    if sizes.is_empty() {
        sizes = vec![100, 300];
    }
    println!(
        "                                          one change in a record      one     the same \
         with half"
    );
    println!(
        "        formed  per peer: kB                                       death     of all \
         sessions missing"
    );
    println!(
        "{:>6} {:>8} {:>9} {:>9} {:>9} {:>7} {:>9} {:>8} {:>9} {:>7} {:>9} {:>7}",
        "peers",
        "s",
        "received",
        "memory",
        "last ms",
        "missed",
        "messages",
        "messages",
        "last ms",
        "missed",
        "messages",
        "took s"
    );
    sizes.into_iter().try_for_each(measure)
}
