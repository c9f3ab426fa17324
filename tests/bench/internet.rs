//! `make bench-internet`: TCP and ping over links that are long and lose packets, beside the bare path and wireguard-go.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use weft_tests::traffic::wait_reaches;
use weft_tests::{Fabric, deadline, scenario};

use crate::measure::{Session, stream};
use crate::report::say;
use crate::stage::Stage;
use crate::system::{Role, System};

/// The bare path, wireguard-go and Weft, by the names of their rows in `make bench`.
const SYSTEMS: [&str; 3] = ["raw", "wireguard-go", "sites"];
const ROUND_TRIPS_MS: [u64; 3] = [20, 100, 250];
const LOST_PER_MILLE: [u32; 3] = [0, 2, 10];
const STREAMS: [u32; 2] = [1, 16];
/// Weft must reach this share of the bare path, or what wireguard-go does.
const SHARE: f64 = 0.9;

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

/// Measures every row over a link of this many Mbit/s, and prints it.
pub(crate) fn run(all: &[Box<dyn System>], session: &Session<'_>, megabits: u32) -> Result<()> {
    let named = |name: &&str| {
        all.iter().find(|system| system.name() == *name).with_context(|| format!("{name} is needed"))
    };
    let systems = SYSTEMS.iter().map(named).collect::<Result<Vec<_>>>()?;
    say(&format!("A link of {megabits} Mbit/s; the median of {} rounds\n", session.settings.rounds));
    say("round   loss           TCP, Mbit/s         ping meanwhile, ms");
    say(" trip    (%) streams   bare  wg-go   weft   bare  wg-go   weft");
    for round_trip_ms in ROUND_TRIPS_MS {
        for lost_per_mille in LOST_PER_MILLE {
            for streams in STREAMS {
                let name = format!("{round_trip_ms}/{}/{streams}", f64::from(lost_per_mille) / 10.0);
                if !session.settings.wants(&name) {
                    continue;
                }
                let case = Case { megabits, round_trip_ms, lost_per_mille, streams };
                let mut found: [Vec<Found>; 3] = Default::default();
                for _ in 0..session.settings.rounds {
                    for (system, found) in systems.iter().zip(&mut found) {
                        scenario::perform(|fabric| {
                            measure(fabric, system.as_ref(), session, case).map(|one| found.push(one))
                        })?;
                    }
                }
                print(case, &found);
            }
        }
    }
    Ok(())
}

fn measure(fabric: &Fabric, system: &dyn System, session: &Session<'_>, case: Case) -> Result<Found> {
    let stage = Stage::far(fabric)?;
    let delay = Duration::from_millis(case.round_trip_ms / 2);
    stage.wan()?.set_distance(delay, 0);
    stage.wan()?.limit_rate(1, case.megabits)?;
    if system.description().role == Role::Gateway {
        stage.wan()?.allow_only(&[6783])?;
    }
    let stage = system.up(fabric, stage)?;
    wait_reaches(stage.containers[0].netns(), stage.containers[1].address(), Duration::from_secs(20))?;
    stage.wan()?.set_distance(delay, case.lost_per_mille);
    let seconds = session.settings.seconds.unwrap_or(10);
    std::thread::scope(|scope| {
        let pings = scope.spawn(|| {
            // iperf3 needs a round trip to open each stream, and a few more to begin.
            deadline::pause(delay * 2 * (case.streams + 4));
            ping(&stage, seconds)
        });
        let megabits = stream::run(session.iperf3, &stage, case.streams, seconds)?.gigabits * 1e3;
        Ok(Found {
            megabits,
            ping_ms: pings.join().map_err(|_| anyhow!("the thread of ping has panicked"))??,
        })
    })
}

/// Pings for this time, and returns the median in milliseconds.
fn ping(stage: &Stage, seconds: u64) -> Result<f64> {
    let mut ping = Command::new("ping");
    ping.args(["-n", "-i", "0.05", "-w", &seconds.to_string(), &stage.containers[1].address().to_string()]);
    let printed =
        stage.containers[0].netns().execute(&mut ping, "", Duration::from_secs(seconds + 5))?.stdout;
    Ok(median(printed.split(' ').filter_map(|word| word.strip_prefix("time=")?.parse().ok())))
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

fn print(case: Case, found: &[Vec<Found>; 3]) {
    let mut line = format!(
        "{:>5} {:>6.1} {:>7}",
        case.round_trip_ms,
        f64::from(case.lost_per_mille) / 10.0,
        case.streams
    );
    let [bare, wireguard, weft] = found.each_ref().map(|all| median(all.iter().map(|one| one.megabits)));
    let is_fast = weft >= SHARE * bare || weft >= wireguard;
    line += &format!("{bare:>7.1}{wireguard:>7.1}{weft:>7.1}");
    let [bare, wireguard, weft] = found.each_ref().map(|all| median(all.iter().map(|one| one.ping_ms)));
    let is_prompt = weft * SHARE <= bare || weft <= wireguard;
    line += &format!("{bare:>7.0}{wireguard:>7.0}{weft:>7.0}");
    say(&format!("{line}  {}", if is_fast && is_prompt { "reached" } else { "missed" }));
}
