//! Measures sleeve on a host whose containers use all its CPU time, against the same host at rest.
//!
//! The second host's router and servers share one CPU with four busy programs. The router's weight
//! is a fifteenth of theirs, like a request of 250m on a full node with four CPUs.

use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use weft_tests::process::Process;

use crate::applications::{self, ONE_REDIS_CLIENT};
use crate::clock::{heading, row};
use crate::samples::Pairs;
use crate::stage::{Stage, run};
use crate::system::System;
use crate::traffic;

const BUSY_PROGRAMS: usize = 4;
const ROUTER_NICE: u8 = 6;
/// The length of a sample, and of the traffic before it, in which the router adapts to the load.
const TIME: Duration = Duration::from_secs(4);

pub(crate) fn compare(rounds: usize) -> Result<()> {
    let cpu = nix::sched::sched_getcpu()?.to_string();
    let stage = applications::build(System::Sleeve, &format!("taskset --cpu-list {cpu}"))?;
    let host = &stage.hosts[1];
    let pid = host.running()?.pid();
    run(
        host,
        &format!("taskset --all-tasks --cpu-list --pid {cpu} {pid}"),
        "",
    )?;
    run(
        host,
        "sh",
        &format!("renice {ROUTER_NICE} $(ls /proc/{pid}/task)"),
    )?;

    let sample = |side: usize| sample(&stage, &cpu, [BUSY_PROGRAMS, 0][side]);
    let figures = Pairs::take_several(rounds, sample)?;
    let titles = [
        "TCP, Gbit/s",
        "round trip beside it, p90, ms",
        "Redis, 1 client, requests/s",
    ];
    for (title, pairs) in titles.iter().zip(&figures) {
        heading(title);
        row("full node", "idle node", pairs);
    }
    Ok(())
}

fn sample(stage: &Stage, cpu: &str, busy_programs: usize) -> Result<[f64; 3]> {
    let log = stage.fabric.home().join("busy.log");
    let mut busy = Vec::new();
    for _ in 0..busy_programs {
        let mut spin = Command::new("taskset");
        spin.args(["--cpu-list", cpu, "sha256sum", "/dev/zero"]);
        busy.push(Process::start(stage.hosts[1].netns(), spin, &log)?);
    }
    traffic::streams(stage, 1, TIME)?;
    let (gigabits, round_trip) = traffic::beside_cubic(stage, 1, TIME)?;
    let [requests, _] = ONE_REDIS_CLIENT.sample(stage)?;
    Ok([gigabits, round_trip, requests])
}
