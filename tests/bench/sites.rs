//! Measures two sites across a distant line without a rate limit, against Nebula across the same
//! line.

use std::time::Duration;

use anyhow::{Context, Result};

use crate::clock::{heading, row};
use crate::samples::Pairs;
use crate::stage::{Cable, Stage};
use crate::system::System;
use crate::traffic;

const ONE_WAY: Duration = Duration::from_millis(10);
const TIME: Duration = Duration::from_secs(4);

pub(crate) fn compare(rounds: usize) -> Result<()> {
    let nebula = build(System::Nebula)?;
    // With fewer streams, TCP's window bounds the rate on a line without loss.
    let relayed = Stage::behind_gateways(ONE_WAY)?;
    set_line(&relayed, 0)?;
    compare_line("behind gateways", [&relayed, &nebula], 8, rounds)?;
    drop(relayed);

    let gateways = build(System::Sites)?;
    compare_line("on gateways", [&gateways, &nebula], 8, rounds)?;
    set_line(&gateways, 1)?;
    set_line(&nebula, 1)?;
    compare_line("with 0.1 % loss", [&gateways, &nebula], 4, rounds)
}

fn compare_line(line: &str, stages: [&Stage; 2], streams: u32, rounds: usize) -> Result<()> {
    let figures = Pairs::take_several(rounds, |side| {
        let before = traffic::retransmissions(stages[side])?;
        let (gigabits, round_trip) = traffic::beside_cubic(stages[side], streams, TIME)?;
        let retransmissions = traffic::retransmissions(stages[side])? - before;
        Ok([gigabits * 1e3, retransmissions, round_trip])
    })?;
    let titles = ["Mbit/s", "retransmissions", "ping, p90, ms"];
    heading(&format!("20 ms, {streams} streams {line}"));
    for (title, pairs) in titles.iter().zip(&figures) {
        row(&format!("{title}: sites"), "nebula", pairs);
    }
    Ok(())
}

fn build(system: System) -> Result<Stage> {
    let stage = Stage::far()?;
    stage.add_docker_rules()?;
    set_line(&stage, 0)?;
    system.build(stage)
}

fn set_line(stage: &Stage, lost_per_mille: u32) -> Result<()> {
    let wan = stage.wan.as_ref().context("the hosts are on one cable")?;
    wan.set_distance(ONE_WAY, lost_per_mille);
    wan.outrank_routers();
    // Only the line carries single packets. Emulating that on the LANs too would take CPU time, and
    // only from the system whose traffic crosses them.
    stage.set_cable(Cable::Whole)
}
