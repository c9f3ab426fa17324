//! `make bench`: wall-clock benchmarks. All systems run at once, and each sample is paired with a
//! sample of its reference taken right before or after.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use anyhow::Result;

use crate::samples::Pairs;
use crate::stage::{Cable, Stage};
use crate::system::{System, cipher, nebula_version};
use crate::traffic::{self, Measure};
use crate::{
    Settings, applications, commands, datagrams, full_node, pods, say, services, sites, threads,
};

const ROUNDS: usize = 12;
const STREAM: Duration = Duration::from_millis(180);
const PINGS: u16 = 300;

/// Each system with its reference.
const COMPARISONS: [[System; 2]; 9] = [
    [System::Fastpath, System::Vxlan],
    [System::Native, System::Vxlan],
    [System::Policies, System::FastpathDocker],
    [System::Sleeve, System::Vxlan],
    [System::Sleeve, System::Nebula],
    [System::Sleeve, System::Wireguard],
    [System::Sleeve, System::WireguardGo],
    [System::Pcap, System::Vxlan],
    [System::WireguardGo, System::Vxlan],
];

pub(crate) fn run(settings: &Settings) -> Result<()> {
    let mut rows: Vec<&str> = COMPARISONS
        .iter()
        .map(|[system, _]| system.name())
        .collect();
    rows.dedup();
    rows.extend([
        "udp",
        "sites",
        "applications",
        "applications-docker",
        "services",
        "full-node",
        "cni",
        "commands",
        "threads",
    ]);
    settings.check_rows(&rows)?;
    let rounds = settings.rounds.unwrap_or(ROUNDS);
    say(&format!(
        "Medians of up to {rounds} rounds. Sleeve uses {}, and WireGuard ChaCha20-Poly1305.",
        cipher()
    ));
    say(&format!("Nebula is version {}.", nebula_version()?));
    let comparisons = COMPARISONS
        .into_iter()
        .filter(|[system, _]| settings.wants(system.name()));
    compare(comparisons.collect(), rounds)?;
    if settings.wants("udp") {
        datagrams::compare(rounds.div_ceil(2))?;
    }
    if settings.wants("sites") {
        sites::compare(rounds.div_ceil(2))?;
    }
    if settings.wants("applications") {
        applications::compare(rounds.div_ceil(2))?;
    }
    if settings.wants("applications-docker") {
        applications::compare_on_docker_hosts(rounds.div_ceil(2))?;
    }
    if settings.wants("services") {
        services::compare(rounds.div_ceil(2))?;
    }
    if settings.wants("full-node") {
        full_node::compare(rounds.div_ceil(3))?;
    }
    if settings.wants("cni") {
        pods::compare(rounds * 5)?;
    }
    if settings.wants("commands") {
        commands::compare(rounds.div_ceil(4))?;
    }
    if settings.wants("threads") {
        threads::compare(rounds.div_ceil(2))?;
    }
    Ok(())
}

fn compare(mut comparisons: Vec<[System; 2]>, rounds: usize) -> Result<()> {
    let stages = build(&comparisons)?;
    comparisons.retain(|pair| pair.iter().all(|system| stages.contains_key(system)));
    if comparisons.is_empty() {
        return Ok(());
    }
    let table = |title: &str, cable, rounds, sample: &dyn Fn(&Stage) -> Result<f64>| {
        stages
            .values()
            .try_for_each(|stage| stage.set_cable(cable))?;
        let mut found: Vec<Pairs> = comparisons.iter().map(|_| Pairs::default()).collect();
        for _ in 0..rounds {
            for (systems, pairs) in comparisons.iter().zip(&mut found) {
                pairs.take(|side| sample(&stages[&systems[side]]))?;
            }
        }
        stages
            .iter()
            .try_for_each(|(system, stage)| system.verify(stage))?;
        heading(title);
        for ([system, reference], pairs) in comparisons.iter().zip(&found) {
            row(system.name(), reference.name(), pairs);
        }
        anyhow::Ok(())
    };
    for measure in Measure::ALL {
        let (cable, unit) = match measure {
            Measure::RoundTrip => (Cable::Whole, "µs"),
            Measure::Stream(cable) => (cable, "Gbit/s"),
        };
        table(
            &format!("{}, {unit}", measure.name()),
            cable,
            rounds,
            &|stage| sample(stage, measure),
        )?;
    }
    table(
        "round trip under load, p90, ms",
        Cable::Nic,
        rounds.div_ceil(3),
        &traffic::loaded_round_trip,
    )
}

/// Builds every system once. A machine may lack WireGuard; all others must work.
fn build(comparisons: &[[System; 2]]) -> Result<BTreeMap<System, Stage>> {
    let mut stages = BTreeMap::new();
    for system in comparisons.as_flattened() {
        let Entry::Vacant(place) = stages.entry(*system) else {
            continue;
        };
        match system.build(Stage::new()?) {
            Ok(stage) => drop(place.insert(stage)),
            Err(error) if matches!(system, System::Wireguard | System::WireguardGo) => {
                say(&format!("Not measured: {error:#}"));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(stages)
}

fn sample(stage: &Stage, measure: Measure) -> Result<f64> {
    match measure {
        Measure::Stream(_) => traffic::streams(stage, 1, STREAM),
        Measure::RoundTrip => traffic::round_trip(stage, PINGS, Duration::ZERO),
    }
}

/// Begins a table.
pub(crate) fn heading(title: &str) {
    say(&format!(
        "\n{title:<40} {:>9} {:>9} {:>7}  (middle half)",
        "first", "second", "ratio"
    ));
}

/// Prints a row of a table.
pub(crate) fn row(system: &str, reference: &str, pairs: &Pairs) {
    say(&format!(
        "{:<40} {}",
        format!("  {system} / {reference}"),
        pairs.summary()
    ));
}
