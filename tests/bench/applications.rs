//! Measures nginx, Redis and PostgreSQL in the second container, with clients in the first.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::deadline;
use weft_tests::process::Process;

use crate::clock::{heading, row};
use crate::samples::{Pairs, busy_seconds};
use crate::say;
use crate::stage::{Cable, Stage};
use crate::system::{System, enforce};

const SERVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/serve.sh");
const TIMEOUT: Duration = Duration::from_secs(60);

/// A client's command line, and the words before the requests a second in its output.
pub(crate) struct Load {
    name: &'static str,
    command: &'static str,
    label: &'static str,
}

pub(crate) const ONE_REDIS_CLIENT: Load = Load {
    name: "Redis, 1 client",
    command: "redis-benchmark -h $SERVER -t set -d 100 -c 1 -n 5000",
    label: "throughput summary:",
};

const LOADS: [Load; 6] = [
    Load {
        name: "nginx, 64 connections",
        command: "wrk -t 1 -d 1 -c 64 http://$SERVER/small",
        label: "Requests/sec:",
    },
    Load {
        name: "nginx, no keep-alive",
        command: "wrk -t 1 -d 1 -c 16 -H 'Connection: close' http://$SERVER/small",
        label: "Requests/sec:",
    },
    Load {
        name: "nginx, 1 MB",
        command: "wrk -t 1 -d 1 -c 4 http://$SERVER/large",
        label: "Requests/sec:",
    },
    ONE_REDIS_CLIENT,
    Load {
        name: "Redis, 50 clients",
        command: "redis-benchmark -h $SERVER -t set -d 100 -c 50 -n 20000",
        label: "throughput summary:",
    },
    Load {
        name: "PostgreSQL, 8 clients",
        command: "pgbench -h $SERVER -n -S -M prepared -c 8 -T 1 postgres",
        label: "tps =",
    },
];

impl Load {
    /// Returns the requests a second, and the CPU time of the whole machine for each, in µs.
    pub(crate) fn sample(&self, stage: &Stage) -> Result<[f64; 2]> {
        let start = deadline::now();
        let before = busy_seconds()?;
        let output = run_client(stage, self.command)?;
        let cpus = (busy_seconds()? - before) / start.elapsed().as_secs_f64();
        // wrk succeeds whatever the server answers.
        ensure!(
            !output.contains("Non-2xx") && !output.contains("errors"),
            "{output}"
        );
        let rate: f64 = output
            .split_once(self.label)
            .and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok())
            .with_context(|| format!("{} has no rate: {output}", self.name))?;
        Ok([rate, cpus / rate * 1e6])
    }
}

/// Compares fastpath with kernel VXLAN, and sleeve with Nebula.
pub(crate) fn compare(rounds: usize) -> Result<()> {
    for [system, other] in [
        [System::Fastpath, System::Vxlan],
        [System::Sleeve, System::Nebula],
    ] {
        let stage = build(system, "")?;
        let reference = build(other, "")?;
        heading(&format!("{} / {}", system.name(), other.name()));
        print_rows([&stage, &reference], rounds)?;
        system.verify(&stage)?;
    }
    Ok(())
}

/// The same on hosts with rules like Docker's, where Weft also enforces a policy. Then compares
/// each datapath with itself without the flow cache.
pub(crate) fn compare_on_docker_hosts(rounds: usize) -> Result<()> {
    for [system, other] in [
        [System::Fastpath, System::Vxlan],
        [System::Sleeve, System::Nebula],
    ] {
        let stage = build_on_docker_hosts(system, true)?;
        for (reference, name) in [(other, other.name()), (system, "no cache")] {
            let reference_stage = build_on_docker_hosts(reference, false)?;
            heading(&format!("{} with a policy / {name}", system.name()));
            print_rows([&stage, &reference_stage], rounds)?;
            system.verify(&stage)?;
            reference.verify(&reference_stage)?;
        }
        let status = stage.hosts[0].status()?;
        say(&format!("The flow cache: {}", status["flow_cache"]));
    }
    Ok(())
}

/// Prints the rate and the CPU time of each load on two stages.
pub(crate) fn print_rows(stages: [&Stage; 2], rounds: usize) -> Result<()> {
    for load in LOADS {
        let [rates, times] = Pairs::take_several(rounds, |side| load.sample(stages[side]))?;
        row(&format!("{}, requests", load.name), "s", &rates);
        row("  µs of CPU", "request", &times);
    }
    Ok(())
}

fn build_on_docker_hosts(system: System, has_cache: bool) -> Result<Stage> {
    let stage = system.build(with_docker_rules(has_cache)?)?;
    if matches!(system, System::Fastpath | System::Sleeve) {
        enforce(&stage, 1)?;
    }
    serve_warm(stage)
}

/// Returns hosts with rules like Docker's, whose routers will have the flow cache or not.
pub(crate) fn with_docker_rules(has_cache: bool) -> Result<Stage> {
    let mut stage = Stage::new()?;
    stage.add_docker_rules()?;
    for host in &mut stage.hosts {
        host.set_environment("WEFT_FLOW_CACHE", &has_cache.to_string());
    }
    Ok(stage)
}

/// Starts the servers, and warms up the flow cache with one second of load.
pub(crate) fn serve_warm(stage: Stage) -> Result<Stage> {
    let stage = serve(stage, "")?;
    LOADS[0].sample(&stage)?;
    Ok(stage)
}

/// Builds a system, and starts the servers under the command `wrapper`, which may be empty.
pub(crate) fn build(system: System, wrapper: &str) -> Result<Stage> {
    serve(system.build(Stage::new()?)?, wrapper)
}

fn serve(mut stage: Stage, wrapper: &str) -> Result<Stage> {
    stage.set_cable(Cable::Nic)?;
    let servers = shell(&format!(
        "exec {wrapper} unshare --mount --ipc --pid --kill-child '{SERVE}'"
    ));
    let log = stage.fabric.home().join("servers.log");
    stage
        .daemons
        .push(Process::start(stage.containers[1].netns(), servers, &log)?);
    deadline::until("PostgreSQL has its tables", TIMEOUT, || {
        run_client(&stage, "pgbench -h $SERVER -i postgres").map(Some)
    })
    .with_context(|| std::fs::read_to_string(&log).unwrap_or_default())?;
    Ok(stage)
}

/// Returns a command that finds the programs which `tests/scripts/setup.sh` has unpacked.
fn shell(line: &str) -> Command {
    let root = "/opt/weft-tests/bench/usr";
    let environment = format!(
        "PATH=$(printf %s: {root}/lib/postgresql/*/bin {root}/bin {root}/sbin)$PATH
        export LD_LIBRARY_PATH={root}/lib/$(uname -m)-linux-gnu"
    );
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("{environment}; {line}")]);
    shell
}

fn run_client(stage: &Stage, line: &str) -> Result<String> {
    let mut client = shell(line);
    client.env("SERVER", stage.containers[1].address().to_string());
    stage.containers[0]
        .netns()
        .execute(&mut client, "", TIMEOUT)?
        .success(line)
}
