//! `make bench-internet`: TCP and ping over lossy, high-latency links, compared with the bare path
//! and wireguard-go.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use weft_tests::deadline;

use crate::samples::median;
use crate::stage::Stage;
use crate::system::System;
use crate::{Settings, say, traffic};

/// The bare path, wireguard-go and Weft.
const SYSTEMS: [System; 3] = [System::Routed, System::WireguardGo, System::Sites];
const STREAM: Duration = Duration::from_secs(10);
const ROUND_TRIPS_MS: [u64; 3] = [20, 100, 250];
const LOST_PER_MILLE: [u32; 3] = [0, 2, 10];
const STREAMS: [u32; 2] = [1, 16];
/// Weft must reach this fraction of the bare path's performance, or match wireguard-go.
const SHARE: f64 = 0.9;
/// Behind a long FIFO, Weft must fill this fraction of the link, and add at most this many
/// milliseconds to a ping.
const FIFO_SHARE: f64 = 0.8;
const FIFO_DELAY_MS: f64 = 15.0;
/// Two data centres must keep this fraction of their throughput beside a slow third site.
const KEPT_SHARE: f64 = 0.95;
/// Long enough for a path to change, and to change back.
const BACKUP: Duration = Duration::from_secs(45);

/// One row of the table.
#[derive(Clone, Copy)]
struct Case {
    megabits: u32,
    round_trip_ms: u64,
    lost_per_mille: u32,
    streams: u32,
}

#[derive(Clone, Copy)]
struct Found {
    megabits: f64,
    ping_ms: f64,
}

impl Found {
    /// Whether a link of this many Mbit/s was well used, with a short queue.
    fn is_paced_to(self, megabits: u32) -> bool {
        self.megabits >= FIFO_SHARE * f64::from(megabits) && self.ping_ms <= FIFO_DELAY_MS
    }
}

/// Measures every row, and prints it.
pub(crate) fn run(settings: &Settings) -> Result<()> {
    let (megabits, rounds) = (
        settings.megabits.unwrap_or(100),
        settings.rounds.unwrap_or(3),
    );
    say(&format!(
        "A link of {megabits} Mbit/s; the median of {rounds} rounds\n"
    ));
    say("round   loss           TCP, Mbit/s         ping meanwhile, ms");
    say(" trip    (%) streams   bare  wg-go   weft   bare  wg-go   weft");
    for round_trip_ms in ROUND_TRIPS_MS {
        for lost_per_mille in LOST_PER_MILLE {
            for streams in STREAMS {
                let name = format!(
                    "{round_trip_ms}/{}/{streams}",
                    f64::from(lost_per_mille) / 10.0
                );
                if !settings.wants(&name) {
                    continue;
                }
                let case = Case {
                    megabits,
                    round_trip_ms,
                    lost_per_mille,
                    streams,
                };
                let mut found: [Vec<Found>; 3] = Default::default();
                for _ in 0..rounds {
                    for (system, found) in SYSTEMS.into_iter().zip(&mut found) {
                        found.push(measure(system, case)?);
                    }
                }
                print(case, &found);
            }
        }
    }
    if settings.wants("fifo") {
        behind_a_long_fifo(rounds)?;
    }
    if settings.wants("download") {
        beside_a_download(rounds)?;
    }
    if settings.wants("third-site") {
        beside_a_slow_site(rounds)?;
    }
    Ok(())
}

fn verdict(is_reached: bool) -> &'static str {
    if is_reached { "reached" } else { "missed" }
}

/// Measures and prints a ping beside a download. Only the receiver is given the link's rate.
fn beside_a_download(rounds: usize) -> Result<()> {
    const MEGABITS: u32 = 10;
    say(&format!(
        "\nA download at {MEGABITS} Mbit/s behind a FIFO of 500 ms, with downlink-rate\n"
    ));
    let weft = median_fifo(System::Sites, MEGABITS, rounds, |stage| {
        stage.downlink_megabits = Some(MEGABITS)
    })?;
    say("TCP, Mbit/s   p90 of ping above idle, ms");
    say(&format!(
        "{:>11.1} {:>28.1}  {}",
        weft.megabits,
        weft.ping_ms,
        verdict(weft.is_paced_to(MEGABITS))
    ));
    Ok(())
}

/// Measures and prints a backup between two data centres, without and with a third site. Weft is
/// given no rates.
fn beside_a_slow_site(rounds: usize) -> Result<()> {
    say("\n\
         Four CUBIC streams on a line of 20 Mbit/s with a FIFO of 250 ms; a third site has 2 \
         Mbit/s\n");
    let all = (0..rounds)
        .map(|_| Ok([measure_backup(2)?, measure_backup(3)?]))
        .collect::<Result<Vec<_>>>()?;
    let [alone, beside] = [0, 1].map(|column| median(all.iter().map(|round| round[column])));
    say("Mbit/s without it   with it");
    say(&format!(
        "{alone:>17.1} {beside:>9.1}  {}",
        verdict(beside >= KEPT_SHARE * alone)
    ));
    Ok(())
}

/// Returns the Mbit/s from the first of this many sites to the second.
fn measure_backup(sites: u8) -> Result<f64> {
    let stage = Stage::sites(sites)?;
    let wan = stage.wan.as_ref().context("the hosts are on one cable")?;
    wan.set_distance(Duration::from_millis(10), 0);
    wan.limit_line(0, 1, 20, Duration::from_millis(250))?;
    (2..sites)
        .try_for_each(|site| wan.limit_rate_with_queue(site, 2, Duration::from_millis(100)))?;
    let (gigabits, _) = traffic::beside_cubic(&System::Sites.build(stage)?, 4, BACKUP)?;
    Ok(gigabits * 1e3)
}

/// Measures and prints four CUBIC streams and a ping behind a FIFO of 500 ms. Weft is given the
/// link's rate.
fn behind_a_long_fifo(rounds: usize) -> Result<()> {
    say("\nA FIFO of 500 ms, an RTT of 20 ms and four CUBIC streams\n");
    say("  link      TCP, Mbit/s       p90 of ping above idle, ms");
    say("Mbit/s   bare  wg-go   weft   bare  wg-go   weft");
    for megabits in [20, 100] {
        let mut found = Vec::new();
        for system in SYSTEMS {
            found.push(median_fifo(system, megabits, rounds, |stage| {
                stage.uplink_megabits = Some(megabits)
            })?);
        }
        let figures = found
            .iter()
            .map(|one| one.megabits)
            .chain(found.iter().map(|one| one.ping_ms));
        let line = figures
            .map(|figure| format!("{figure:>7.1}"))
            .collect::<Vec<_>>()
            .concat();
        let is_reached = found.last().is_some_and(|weft| weft.is_paced_to(megabits));
        say(&format!("{megabits:>6}{line}  {}", verdict(is_reached)));
    }
    Ok(())
}

fn median_fifo(
    system: System,
    megabits: u32,
    rounds: usize,
    set_rate: impl Fn(&mut Stage),
) -> Result<Found> {
    let all = (0..rounds)
        .map(|_| measure_fifo(system, megabits, &set_rate))
        .collect::<Result<Vec<_>>>()?;
    let megabits = median(all.iter().map(|round| round.megabits));
    Ok(Found {
        megabits,
        ping_ms: median(all.iter().map(|round| round.ping_ms)),
    })
}

fn measure_fifo(system: System, megabits: u32, set_rate: impl Fn(&mut Stage)) -> Result<Found> {
    let mut stage = Stage::far()?;
    set_rate(&mut stage);
    let wan = stage.wan.as_ref().context("the hosts are on one cable")?;
    wan.set_distance(Duration::from_millis(10), 0);
    wan.limit_rate_with_queue(1, megabits, Duration::from_millis(500))?;
    let stage = system.build(stage)?;
    let idle = traffic::slow_round_trip(&stage, deadline::now() + Duration::from_secs(2))?;
    let (gigabits, loaded) = traffic::beside_cubic(&stage, 4, STREAM)?;
    Ok(Found {
        megabits: gigabits * 1e3,
        ping_ms: loaded - idle,
    })
}

fn measure(system: System, case: Case) -> Result<Found> {
    let stage = Stage::far()?;
    let delay = Duration::from_millis(case.round_trip_ms / 2);
    let wan = stage.wan.as_ref().context("the hosts are on one cable")?;
    wan.set_distance(delay, 0);
    wan.limit_rate(1, case.megabits)?;
    if system == System::Sites {
        wan.allow_only(&[6783])?;
    }
    let stage = system.build(stage)?;
    stage
        .wan
        .iter()
        .for_each(|wan| wan.set_distance(delay, case.lost_per_mille));
    std::thread::scope(|scope| {
        let pings = scope.spawn(|| {
            // Each stream takes a round trip to open, and a few more to fill the link.
            deadline::pause(delay * 2 * (case.streams + 4));
            traffic::round_trip(&stage, 15, Duration::from_millis(300))
        });
        let megabits = traffic::streams(&stage, case.streams, STREAM)? * 1e3;
        let ping_ms = pings
            .join()
            .map_err(|_| anyhow!("the thread of ping has panicked"))??
            / 1e3;
        Ok(Found { megabits, ping_ms })
    })
}

fn print(case: Case, found: &[Vec<Found>; 3]) {
    let mut line = format!(
        "{:>5} {:>6.1} {:>7}",
        case.round_trip_ms,
        f64::from(case.lost_per_mille) / 10.0,
        case.streams
    );
    let [bare, wireguard, weft] = found
        .each_ref()
        .map(|all| median(all.iter().map(|one| one.megabits)));
    let is_fast = weft >= SHARE * bare || weft >= wireguard;
    line += &format!("{bare:>7.1}{wireguard:>7.1}{weft:>7.1}");
    let [bare, wireguard, weft] = found
        .each_ref()
        .map(|all| median(all.iter().map(|one| one.ping_ms)));
    let is_prompt = weft * SHARE <= bare || weft <= wireguard;
    line += &format!("{bare:>7.0}{wireguard:>7.0}{weft:>7.0}");
    say(&format!("{line}  {}", verdict(is_fast && is_prompt)));
}
