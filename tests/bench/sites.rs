//! Measures two gateways across a distant line without a rate limit, against two routers of one
//! site across the same line. Those do not segment TCP.

use std::time::Duration;

use anyhow::{Context, Result};

use crate::clock::{heading, row};
use crate::samples::Pairs;
use crate::stage::Stage;
use crate::system::System;
use crate::traffic;

const ONE_WAY: Duration = Duration::from_millis(10);
const STREAMS: u32 = 4;
const TIME: Duration = Duration::from_secs(4);

pub(crate) fn compare(rounds: usize) -> Result<()> {
    let stages = [build(System::Sites)?, build(System::Sleeve)?];
    for (line, lost_per_mille) in [("20 ms", 0), ("20 ms, 0.1 % loss", 1)] {
        let figures = Pairs::take_several(rounds, |side| {
            set_line(&stages[side], lost_per_mille)?;
            let (gigabits, round_trip) = traffic::beside_cubic(&stages[side], STREAMS, TIME)?;
            Ok([gigabits * 1e3, round_trip])
        })?;
        for (title, pairs) in ["TCP, Mbit/s", "ping, p90, ms"].iter().zip(&figures) {
            heading(&format!("{line}: {title}"));
            row("two sites", "one site", pairs);
        }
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
    Ok(())
}
