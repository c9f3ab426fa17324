//! `make bench-instructions`: the instructions per kilobyte and per round trip, in a VM whose clock
//! counts instructions.
//!
//! The VM has one CPU, which is never idle during a sample, so one nanosecond is one instruction on
//! any host or container. Kernels and emulators differ, so each count is divided by that of plain
//! VXLAN in the same run before it is compared with `instructions.txt`.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};

use weft_tests::{Host, deadline};

use crate::stage::{self, Stage};
use crate::system::System;
use crate::traffic::{self, Measure};
use crate::{Settings, say};

const RECORDED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/instructions.txt");
const MACHINE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../kernels/run.sh");

/// The allowed ratio of a Weft row to its recorded value.
const TOLERANCE: f64 = 1.03;
/// The column of [`Measure::RoundTrip`].
const ROUND_TRIP: usize = 0;
/// The number of samples per measurement.
const ROUNDS: usize = 5;
const STREAM: Duration = Duration::from_millis(150);
const PINGS: u16 = 200;
/// The time for routers to gossip the new containers and program their kernels.
const SETTLE: Duration = Duration::from_secs(3);

const OTHERS: [System; 6] = [
    System::Vxlan,
    System::VxlanDocker,
    System::Routed,
    System::NoRules,
    System::Wireguard,
    System::WireguardGo,
];
const OURS: [System; 8] = [
    System::Fastpath,
    System::FastpathDocker,
    System::Native,
    System::Policies,
    System::Sleeve,
    System::SleeveDocker,
    System::Pcap,
    System::SleeveChaCha,
];

/// For each row and each of [`Measure::ALL`]: the instructions for a round trip, or for a kilobyte.
type Counts = BTreeMap<String, Vec<f64>>;

/// Counts in emulated machines, and prints the table. Fails if a row of Weft has become more
/// expensive.
pub(crate) fn run(settings: &Settings) -> Result<()> {
    let mut rows: Vec<&str> = OTHERS
        .iter()
        .chain(&OURS)
        .map(|system| system.name())
        .collect();
    settings.check_rows(&rows)?;
    ensure!(
        !settings.write || settings.only.is_empty(),
        "WRITE=1 needs all rows; leave ONLY out"
    );
    rows.retain(|row| settings.wants(row) || *row == System::Vxlan.name());
    let recorded = parse(&std::fs::read_to_string(RECORDED)?);
    let counts = count_rows(&rows, settings)?;
    let table = table(&rows, &counts);
    say(&table);
    if settings.write {
        return Ok(std::fs::write(RECORDED, table)?);
    }
    let worse = regressions(&counts, &recorded);
    ensure!(
        worse.is_empty(),
        "{}\nIf that is intended, record it with `make bench-instructions WRITE=1`.",
        worse.join("\n")
    );
    Ok(())
}

/// Counts in two machines at the same time, which take about half of the rows each.
fn count_rows(rows: &[&str], settings: &Settings) -> Result<Counts> {
    let in_first =
        |system: &System| system.is_carried_by_kernel() || *system == System::SleeveChaCha;
    let (first, second): (Vec<&str>, Vec<&str>) = rows.iter().partition(|row| {
        OURS.iter()
            .any(|system| system.name() == **row && in_first(system))
    });
    std::thread::scope(|scope| {
        let other = scope.spawn(|| emulate(&second.join(","), settings));
        let mut counts = emulate(&first.join(","), settings)?;
        counts.extend(
            other
                .join()
                .map_err(|_| anyhow!("the thread of a machine panicked"))??,
        );
        Ok(counts)
    })
}

/// Runs [`count`] on the kernel of Debian 12.
fn emulate(rows: &str, settings: &Settings) -> Result<Counts> {
    if rows.is_empty() {
        return Ok(Counts::new());
    }
    let mut machine = Command::new(MACHINE);
    machine
        .arg("12")
        .arg(std::env::current_exe()?)
        .args(["count", &format!("only={rows}")]);
    machine.args(settings.rounds.map(|rounds| format!("rounds={rounds}")));
    machine.env("CLOCK", "instructions").env("HARDENED", "1");
    let output = machine
        .stderr(Stdio::inherit())
        .output()
        .context("cannot start the emulated machine")?;
    let printed = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success(), "counting has failed:\n{printed}");
    Ok(parse(&printed))
}

/// Runs inside the VM and prints a line of counts per system. Systems run one at a time, and
/// routers that forward nothing are suspended, because even an idle one would be counted.
pub(crate) fn count(settings: &Settings) -> Result<()> {
    for system in OTHERS
        .into_iter()
        .chain(OURS)
        .filter(|system| settings.wants(system.name()))
    {
        let mut stage = system.build(Stage::new()?)?;
        if system.is_carried_by_kernel() {
            deadline::pause(SETTLE);
            system.verify(&stage)?;
            stage.hosts.iter_mut().try_for_each(Host::freeze)?;
        }
        if system == System::NoRules {
            stage
                .hosts
                .iter()
                .try_for_each(|host| stage::run(host, "nft flush ruleset", "").map(drop))?;
        }
        let mut line = system.name().to_owned();
        for measure in Measure::ALL {
            if let Measure::Stream(cable) = measure {
                stage.set_cable(cable)?;
            }
            // Noise only adds instructions, so take the minimum.
            let mut fewest = f64::INFINITY;
            for _ in 0..settings.rounds.unwrap_or(ROUNDS) {
                fewest = fewest.min(sample(&stage, measure)?);
            }
            line += &format!(" {fewest:.0}");
        }
        say(&line);
    }
    Ok(())
}

fn sample(stage: &Stage, measure: Measure) -> Result<f64> {
    Ok(match measure {
        Measure::RoundTrip => traffic::round_trip(stage, PINGS, Duration::ZERO)? * 1000.0,
        Measure::Stream(_) => 8000.0 / traffic::streams(stage, 1, STREAM)?,
    })
}

/// Reads the lines that have a name and a number for each measure. Ratios in brackets are skipped.
fn parse(text: &str) -> Counts {
    let row = |line: &str| {
        let mut words = line
            .split_whitespace()
            .filter(|word| !word.starts_with('('));
        let name = words.next()?.to_owned();
        let counts: Vec<f64> = words.map(|word| word.parse().ok()).collect::<Option<_>>()?;
        (counts.len() == Measure::ALL.len()).then_some((name, counts))
    };
    text.lines().filter_map(row).collect()
}

/// The count of a row in a column, divided by that of VXLAN; not a number if one is missing.
fn ratio(counts: &Counts, row: &str, column: usize) -> f64 {
    let count = |row: &str| counts.get(row).map_or(f64::NAN, |counts| counts[column]);
    count(row) / count(System::Vxlan.name())
}

fn table(rows: &[&str], counts: &Counts) -> String {
    let mut text =
        "Instructions for a round trip and for a kilobyte of TCP; in brackets, divided by those of \
         vxlan.\n"
            .to_owned();
    text +=
        "sleeve and pcap use AES-256-GCM; sleeve-chacha and WireGuard use ChaCha20-Poly1305.\n\n";
    text += &" ".repeat(15);
    text.extend(Measure::ALL.map(|measure| format!("{:>19}", measure.name())));
    for row in rows {
        text += &format!("\n{row:<15}");
        for (column, count) in counts.get(*row).into_iter().flatten().enumerate() {
            text += &format!(
                "{:>19}",
                format!("{count} ({:.3})", ratio(counts, row, column))
            );
        }
    }
    text + "\n"
}

/// A message for each Weft round trip that exceeds its recorded count or has none. The counts for
/// TCP are only printed, because they vary by up to 7 % between runs.
fn regressions(counts: &Counts, recorded: &Counts) -> Vec<String> {
    let mut found = Vec::new();
    for row in counts
        .keys()
        .filter(|row| OTHERS.iter().all(|other| other.name() != *row))
    {
        let now = ratio(counts, row, ROUND_TRIP);
        let before = ratio(recorded, row, ROUND_TRIP);
        if now > before * TOLERANCE || (now / before).is_nan() {
            found.push(format!(
                "{row}, round trip: {now:.3} times the instructions of vxlan, and it was \
                 {before:.3}"
            ));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_round_trip_of_weft_that_is_worse_beside_vxlan_fails() {
        let before =
            parse("vxlan 100 100 100 100\nwireguard 200 200 200 200\nsleeve 300 300 300 300");
        let recorded = parse(&table(&["vxlan", "wireguard", "sleeve"], &before));
        assert_eq!(recorded, before);
        let other_kernel =
            parse("vxlan 200 200 200 200\nwireguard 900 900 900 900\nsleeve 624 500 700 600");
        assert_eq!(
            regressions(&other_kernel, &recorded),
            ["sleeve, round trip: 3.120 times the instructions of vxlan, and it was 3.000"]
        );
        assert_eq!(
            regressions(&parse("vxlan 1 1 1 1\npcap 1 1 1 1"), &recorded).len(),
            1,
            "it has no record"
        );
    }
}
