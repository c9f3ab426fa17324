//! Benchmarks of this build against kernel VXLAN, Nebula and WireGuard. `docs/performance.md`
//! explains the method.
//!
//! Each [`system`] connects two containers on a [`stage`], and [`traffic`] takes samples there.
//! Four commands use them:
//!
//! - `clock` compares samples that were taken one after the other: `clock.rs`, `applications.rs`,
//!   `commands.rs`, `datagrams.rs`, `full_node.rs`, `pods.rs`, `services.rs`, `sites.rs`,
//!   `threads.rs`.
//! - `instructions` runs `count` in emulated machines, and compares with the repository.
//! - `count` takes samples where the clock counts instructions. Both are in `instructions.rs`.
//! - `internet` measures over lossy, high-latency links: `internet.rs`.

mod applications;
mod clock;
mod commands;
mod datagrams;
mod full_node;
mod instructions;
mod internet;
mod pods;
mod samples;
mod services;
mod sites;
mod stage;
mod system;
mod threads;
mod traffic;

use std::io::Write as _;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use weft_tests::scenario;

/// The run's options. They are `key=value` arguments, because `sudo` drops the environment.
#[derive(Debug, Default)]
struct Settings {
    /// Only the rows with these names; empty: all.
    only: Vec<String>,
    /// Samples per measurement. `None` selects the command's default.
    rounds: Option<usize>,
    /// The WAN link rate in Mbit/s.
    megabits: Option<u32>,
    /// Whether to overwrite the recorded instruction counts.
    write: bool,
}

impl Settings {
    /// Reads the arguments after the command. An empty value leaves the default.
    fn parse(arguments: impl Iterator<Item = String>) -> Result<Self> {
        let mut settings = Self::default();
        for argument in arguments {
            match argument.split_once('=') {
                Some((_, "")) => {}
                Some(("only", names)) => {
                    settings.only = names.split(',').map(str::to_owned).collect()
                }
                Some(("rounds", count)) => {
                    let count = count.parse().ok().filter(|count| *count > 0);
                    settings.rounds = Some(count.context("ROUNDS must be a positive number")?);
                }
                Some(("mbits", speed)) => {
                    settings.megabits = Some(speed.parse().context("MBITS must be a number")?);
                }
                Some(("write", flag)) => settings.write = flag != "0",
                _ => bail!(
                    "unknown argument `{argument}`; there are only=, rounds=, mbits= and write="
                ),
            }
        }
        Ok(settings)
    }

    fn wants(&self, row: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|name| name == row)
    }

    /// Fails if a row is asked for that is not among these.
    fn check_rows(&self, rows: &[&str]) -> Result<()> {
        match self.only.iter().find(|name| !rows.contains(&name.as_str())) {
            Some(name) => bail!("there is no row `{name}`; there are {}", rows.join(", ")),
            None => Ok(()),
        }
    }
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(std::io::stderr(), "bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    scenario::clean_up_when_interrupted(|| {
        system::remove_sockets();
        threads::remove_groups();
    })?;
    let mut arguments = std::env::args().skip(1);
    let command = arguments.next().unwrap_or_default();
    let settings = Settings::parse(arguments)?;
    match command.as_str() {
        "clock" => scenario::run(|_| clock::run(&settings)),
        "instructions" => instructions::run(&settings),
        "count" => instructions::count(&settings),
        "internet" => scenario::run(|_| internet::run(&settings)),
        _ => bail!("name a command: clock, instructions, count or internet"),
    }
}

/// Prints a line, ignoring a closed pipe.
fn say(line: &str) {
    let _ = writeln!(std::io::stdout(), "{}", line.trim_end());
}
