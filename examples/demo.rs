//! Shared by all demos: terminal output (headings, commands and check marks), the health check, and cleanup on exit.

use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_testbed::{Fabric, Host, deadline, scenario};

/// The codes of the problems that a demo provokes when it stops a router or cuts a link.
pub const OUTAGE: &[&str] =
    &["peer-unreachable", "site-unreachable", "target-unreachable", "datapath-failed", "addresses-stranded"];
/// How long a provoked problem may outlast its cause.
const RECOVERY: Duration = Duration::from_secs(30);

/// Runs a demo on a fresh underlay. The first step that fails ends it with an error.
pub fn run(demo: impl FnOnce(&Fabric, &mut Narrator) -> Result<()>) -> ExitCode {
    if let Err(error) = scenario::clean_up_when_interrupted(|| {}) {
        return failed(&error);
    }
    match scenario::run(|fabric| demo(fabric, &mut Narrator::new())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => failed(&error),
    }
}

#[expect(clippy::print_stderr, reason = "the final error message of a binary")]
fn failed(error: &anyhow::Error) -> ExitCode {
    eprintln!("\nthe demo failed: {error:#}");
    ExitCode::FAILURE
}

/// Checks that no router reports an error, once the problems with the `provoked` codes have ended.
///
/// # Errors
/// When a router reports another error, or a provoked problem lasts.
pub fn ensure_healthy(hosts: &[Host], provoked: &[&str]) -> Result<()> {
    let is_provoked = |problem: &Value| provoked.iter().any(|code| problem["code"] == *code);
    for host in hosts {
        let status = host.wait_status("it has recovered", RECOVERY, |status| {
            status["problems"].as_array().is_some_and(|problems| !problems.iter().any(is_provoked))
        })?;
        for problem in status["problems"].as_array().context("the status has no list of problems")? {
            ensure!(
                problem["severity"] != "error",
                "{} reports an error: {}",
                host.name(),
                problem["message"]
            );
        }
    }
    Ok(())
}

/// Narrates a demo on standard output at reading pace, in colour on a terminal.
pub struct Narrator {
    colour: bool,
    steps: u32,
}

impl Narrator {
    /// Uses colour if standard output is a terminal and `NO_COLOR` is not set.
    fn new() -> Self {
        let colour = std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
        Self { colour, steps: 0 }
    }

    fn paint(&self, code: &str, text: &str) -> String {
        if self.colour { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
    }

    /// Prints a plain line.
    ///
    /// # Errors
    /// When standard output is closed.
    pub fn line(&self, text: &str) -> Result<()> {
        let mut out = std::io::stdout().lock();
        writeln!(out, "{text}")?;
        Ok(out.flush()?)
    }

    /// Prints the numbered heading of the next step.
    ///
    /// # Errors
    /// When standard output is closed.
    pub fn step(&mut self, title: &str) -> Result<()> {
        self.steps += 1;
        deadline::pause(Duration::from_millis(400));
        let heading = self.paint("1;36", &format!("{}  {title}", self.steps));
        self.line(&format!("\n{heading}"))?;
        deadline::pause(Duration::from_millis(200));
        Ok(())
    }

    /// Prints a command behind the shell prompt of a host.
    ///
    /// # Errors
    /// When standard output is closed.
    pub fn command(&self, host: &str, command: &str) -> Result<()> {
        let prompt = self.paint("2", &format!("{host} #"));
        self.line(&format!("   {prompt} {command}"))?;
        deadline::pause(Duration::from_millis(120));
        Ok(())
    }

    /// Prints the output of a command.
    ///
    /// # Errors
    /// When standard output is closed.
    pub fn answer(&self, text: &str) -> Result<()> {
        for line in text.trim_end().lines() {
            self.line(format!("     {line}").trim_end())?;
        }
        Ok(())
    }

    /// Prints a verified result with a check mark.
    ///
    /// # Errors
    /// When standard output is closed.
    pub fn outcome(&self, text: &str) -> Result<()> {
        let tick = self.paint("1;32", "✓");
        self.line(&format!("   {tick} {text}"))?;
        deadline::pause(Duration::from_millis(120));
        Ok(())
    }

    /// Prints the closing summary.
    ///
    /// # Errors
    /// When standard output is closed.
    pub fn close(&self, text: &str) -> Result<()> {
        let text = self.paint("1;32", text);
        self.line(&format!("\n{text}"))
    }
}
