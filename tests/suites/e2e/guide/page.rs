//! Reads the commands of a guide, and types them as a reader does.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use weft_tests::{Machine, deadline};

/// The root of the repository.
pub(crate) const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// The timeout of a command. It is retried until then, because a reader types more slowly than
/// routers converge.
const LIMIT: Duration = Duration::from_secs(20);

/// A command of a guide.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Step {
    /// The host that the prompt names; `None` for all hosts.
    pub(crate) host: Option<String>,
    pub(crate) command: String,
    /// What the page shows below it.
    shown: Vec<String>,
}

/// The commands below a heading of a page, up to the next heading of that level.
pub(crate) fn section(page: &str, heading: &str) -> Result<Vec<Step>> {
    let text = std::fs::read_to_string(std::path::Path::new(ROOT).join(page))?;
    let (_, below) = text
        .split_once(heading)
        .with_context(|| format!("{page} has no {heading}"))?;
    let (level, _) = heading.split_once(' ').context("not a heading")?;
    let steps = steps(below.split(&format!("\n{level} ")).next().unwrap_or(below))?;
    ensure!(!steps.is_empty(), "{heading} has no commands");
    Ok(steps)
}

/// The commands in the `console` blocks of a text. Those after `each #` go to all hosts, and `>`
/// continues one.
fn steps(text: &str) -> Result<Vec<Step>> {
    let mut steps: Vec<Step> = Vec::new();
    let mut inside = false;
    for line in text.lines().map(str::trim) {
        if line.starts_with("```") {
            inside = line == "```console";
            continue;
        }
        if !inside || line.is_empty() {
            continue;
        }
        ensure!(
            line.chars().count() <= 80,
            "this is wider than a terminal: {line}"
        );
        if let Some(command) = line.strip_prefix("each # ") {
            steps.push(Step {
                host: None,
                command: command.to_owned(),
                shown: Vec::new(),
            });
        } else if let Some((host, command)) =
            line.split_once(" # ").or_else(|| line.split_once(" $ "))
        {
            steps.push(Step {
                host: Some(host.to_owned()),
                command: command.to_owned(),
                shown: Vec::new(),
            });
        } else {
            let step = steps
                .last_mut()
                .with_context(|| format!("no prompt names the host of: {line}"))?;
            match line.strip_prefix("> ") {
                Some(more) => step.command.extend(["\n", more]),
                None => step.shown.push(line.to_owned()),
            }
        }
    }
    Ok(steps)
}

impl Step {
    /// Types the command on its hosts, until it succeeds there and prints what the page shows.
    pub(crate) fn follow(&self, machines: &[Machine]) -> Result<()> {
        let mut left = match &self.host {
            Some(host) => vec![named(machines, host)?],
            None => machines.iter().collect(),
        };
        // The hosts take turns, because one may wait for another.
        let done = deadline::until_true(&self.command, LIMIT, || {
            left.rotate_left(1);
            while let Some(machine) = left.last() {
                self.try_on(machine, machines)?;
                left.pop();
            }
            Ok(true)
        });
        done.map(drop).with_context(|| {
            shell(left[0], "hostname; tail -n 30 *.log /var/log/*.log || true").unwrap_or_default()
        })
    }

    fn try_on(&self, machine: &Machine, machines: &[Machine]) -> Result<()> {
        let printed = typed(machine, &self.command, machines)?;
        if let Some(missing) = self.shown.iter().find(|line| !is_printed(line, &printed)) {
            bail!("it does not print {missing:?}, but\n{printed}");
        }
        Ok(())
    }
}

fn named<'a>(machines: &'a [Machine], host: &str) -> Result<&'a Machine> {
    machines
        .iter()
        .find(|machine| machine.host().name() == host)
        .with_context(|| format!("there is no {host}"))
}

/// Whether a command printed this line. Numbers and spaces may differ, and `…` matches anything.
fn is_printed(line: &str, output: &str) -> bool {
    let plain = |text: &str| {
        let digits = text
            .split(|c: char| c.is_ascii_digit() || c == '.')
            .filter(|part| !part.is_empty());
        digits
            .collect::<Vec<_>>()
            .join("0")
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
    };
    let parts: Vec<String> = line.split('…').map(plain).collect();
    output.lines().map(plain).any(|found| {
        let mut rest = found.as_str();
        parts.iter().all(|part| match rest.find(part.as_str()) {
            Some(at) => {
                rest = &rest[at + part.len()..];
                true
            }
            None => false,
        })
    })
}

/// Runs a command. `scp HOST:FILE FILE` is emulated.
fn typed(machine: &Machine, command: &str, machines: &[Machine]) -> Result<String> {
    if let ["scp", from, to] = command.split(' ').collect::<Vec<_>>()[..] {
        let (host, path) = from.split_once(':').context("scp HOST:FILE FILE")?;
        let content = shell(named(machines, host)?, &format!("cat {path}"))?;
        return machine
            .run(&format!("umask 077; cat > {to}"), &content)?
            .success(command);
    }
    shell(machine, command)
}

/// Runs a command in root's home and returns its output. The output goes through a file, because a
/// background process would keep a pipe open.
pub(crate) fn shell(machine: &Machine, command: &str) -> Result<String> {
    shell_with_input(machine, command, "")
}

pub(crate) fn shell_with_input(machine: &Machine, command: &str, input: &str) -> Result<String> {
    let script =
        format!("cd /root; export HOME=/root\n( {command}\n) > /run/printed && cat /run/printed");
    machine.run(&script, input)?.success(command)
}

#[test]
fn a_page_is_read_as_a_reader_reads_it() -> Result<()> {
    let page = "text\n\
         ```console\n\
         host1 # weft status   # a comment\n\
         host1 is healthy: 2 peers reachable\n\n\
         host2 # true\n\
         ```\n\
         ```toml\n\
         host3 # no command\n\
         ```\n";
    let step = |host: &str, command: &str, shown: &[&str]| Step {
        host: Some(host.to_owned()),
        command: command.to_owned(),
        shown: shown.iter().map(ToString::to_string).collect(),
    };
    let expected = [
        step(
            "host1",
            "weft status   # a comment",
            &["host1 is healthy: 2 peers reachable"],
        ),
        step("host2", "true", &[]),
    ];
    ensure!(steps(page)? == expected);
    ensure!(
        steps("```console\n# make\n```").is_err(),
        "the command names no host"
    );
    ensure!(
        is_printed("10.32.0.1/12", "10.37.85.86/12\n")
            && is_printed("a … 3 ms", "x\na b  c  17   ms")
    );
    ensure!(is_printed("takes 0.4 ms", "takes 14 ms"));
    ensure!(!is_printed("host1 is healthy", "host1 has 1 problem\n"));
    Ok(())
}
