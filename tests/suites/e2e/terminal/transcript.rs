//! Transcripts of commands on terminals of two widths, compared with the golden files in
//! `tests/transcripts`.
//!
//! `WEFT_GOLDEN=write` regenerates the files. Review the diff afterwards.

use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use regex::{Captures, Regex};
use weft_tests::{Machine, deadline};

/// How long a command is retried until it matches the golden file: a user types more slowly than
/// routers converge.
const LIMIT: Duration = Duration::from_secs(20);

/// Commands and what they print, on each terminal.
pub(super) struct Transcript {
    name: &'static str,
    terminals: [Terminal; 2],
}

struct Terminal {
    width: usize,
    printed: String,
    /// The content of the golden file, unless it is being regenerated.
    expected: Option<String>,
}

impl Transcript {
    /// Starts the transcript for the golden files `NAME-80.txt` and `NAME-120.txt`.
    pub(super) fn new(name: &'static str) -> Self {
        let writes = std::env::var_os("WEFT_GOLDEN").is_some();
        let terminals = [80, 120].map(|width| {
            let expected =
                (!writes).then(|| std::fs::read_to_string(path(name, width)).unwrap_or_default());
            Terminal {
                width,
                printed: String::new(),
                expected,
            }
        });
        Self { name, terminals }
    }

    /// Repeats a read-only command on both terminals until it prints these words and matches the
    /// golden file.
    pub(super) fn shows(&mut self, machine: &Machine, command: &str, words: &str) -> Result<()> {
        self.terminals
            .iter_mut()
            .try_for_each(|terminal| terminal.shows(machine, command, words))
    }

    /// Runs a command that changes state, once, and answers its prompt.
    pub(super) fn does(&mut self, machine: &Machine, command: &str, answer: &str) -> Result<()> {
        let printed = read(machine, command, answer, 80)?;
        self.terminals
            .iter_mut()
            .for_each(|terminal| terminal.printed.push_str(&printed));
        Ok(())
    }

    /// Compares everything with the files.
    pub(super) fn finish(self) -> Result<()> {
        for Terminal {
            width,
            printed,
            expected,
        } in self.terminals
        {
            let path = path(self.name, width);
            let Some(expected) = expected else {
                std::fs::write(&path, printed).with_context(|| path.clone())?;
                continue;
            };
            let other = printed
                .lines()
                .zip(expected.lines())
                .find(|(printed, expected)| printed != expected);
            ensure!(
                printed == expected,
                "{path} has other text, first at {other:#?}:\n{printed}"
            );
        }
        Ok(())
    }
}

impl Terminal {
    fn shows(&mut self, machine: &Machine, command: &str, words: &str) -> Result<()> {
        let mut last = String::new();
        let is_there = || {
            last = read(machine, command, "", self.width)?;
            // Logs are lines of text, which a terminal breaks by itself.
            let breaks = |line: &&str| line.starts_with("2026-");
            let longest = last
                .lines()
                .filter(|line| !breaks(line))
                .map(|line| line.chars().count())
                .max();
            if let Some(longest) = longest.filter(|longest| *longest > self.width) {
                bail!("a line has {longest} characters");
            }
            let expected = self.expected.as_ref().is_none_or(|expected| {
                expected
                    .strip_prefix(&self.printed)
                    .is_some_and(|rest| rest.starts_with(&last))
            });
            let text = last.split_whitespace().collect::<Vec<_>>().join(" ");
            Ok(expected && text.contains(words))
        };
        let found = deadline::until_true(
            &format!("it prints {words:?} and what the file has"),
            LIMIT,
            is_there,
        );
        found.with_context(|| {
            format!(
                "on {} columns after\n{}\nit printed\n{last}",
                self.width, self.printed
            )
        })?;
        self.printed.push_str(&last);
        Ok(())
    }
}

fn path(name: &str, width: usize) -> String {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("transcripts");
    dir.join(format!("{name}-{width}.txt"))
        .display()
        .to_string()
}

/// The prompt, a command, and what a terminal of this width shows then.
fn read(machine: &Machine, command: &str, answer: &str, width: usize) -> Result<String> {
    let quoted = command.replace('\'', r"'\''");
    let typed = format!("stty -echo cols {width} rows 50; PATH=$PWD:$PATH; {quoted}");
    let script = format!("TERM=xterm exec script --quiet --return --command '{typed}' /dev/null");
    let shown = machine.run(&script, answer)?.stdout.replace("\r\n", "\n");
    // What was typed before the prompt appeared.
    let shown = shown.strip_prefix(answer).unwrap_or(&shown);
    let shown = shown.replace("[y/N] ", &format!("[y/N] {answer}"));
    let end = if shown.is_empty() || shown.ends_with('\n') {
        "\n"
    } else {
        "\n\n"
    };
    Ok(format!(
        "{} # {command}\n{}{end}",
        machine.host().name(),
        steady(&shown)
    ))
}

/// Replaces values that differ between runs with fixed text, preserving column widths.
fn steady(text: &str) -> String {
    static CHANGING: LazyLock<[(Regex, &str); 14]> = LazyLock::new(|| {
        let patterns = [
            (
                r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z",
                "2026-12-31T12:00:00Z",
            ),
            (r"\b[0-9a-f]{16}\b", "0123456789abcdef"),
            (r"\b[0-9a-f]{32}\b", "0123456789abcdef0123456789abcdef"),
            // The order of the peers' names decides on their parts of the range.
            (r"(This host +)10\.[\d.]+", "${1}10.32.1.1"),
            (r"10\.[\d.]+ +(admin|member)", "10.32.1.1  $1"),
            (r"ADDRESS +ROLE", "ADDRESS    ROLE"),
            // A peer has counters only if it began on sleeve.
            (r"(fastpath.* ms +)  -( +)  -  ", "${1}1 B${2}1 B  "),
            (r"\bnetns-\d{10}\b", "netns-4026532251"),
            (r"\b(wv|ping-)[0-9a-f]+\b", "${1}1"),
            // A probe that overtook its record.
            (r"(?m)^.*Dropped.* frames: not-from-peer \d+\n", ""),
            // Under load, UDP stays blocked for longer than the path timeout.
            (r"(?m)^.*INFO path failed .*it carries no frames.*\n", ""),
            (r"(Cache +)off: it needs Linux.*", "${1}on"),
            (r"\b\d+ frames\b", "3 frames"),
            (r"(:|-L )[3-6]\d{4}\b", "${1}40000"), // the other end of a connection
        ];
        patterns.map(|(pattern, fixed)| (Regex::new(pattern).expect("a pattern above"), fixed))
    });
    static NUMBER: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"( +)\d+(\.\d+)? (ms|s|k?B|MB)\b").expect("a pattern"));
    let mut text = text.to_owned();
    for (pattern, fixed) in CHANGING.iter() {
        text = pattern.replace_all(&text, *fixed).into_owned();
    }
    let number = |found: &Captures<'_>| {
        let unit = if found[3].ends_with('B') {
            "B"
        } else {
            &found[3]
        };
        let width = if found[1].len() > 1 {
            found[0].len()
        } else {
            0
        };
        format!("{:>width$}", format!(" 1 {unit}"))
    };
    NUMBER.replace_all(&text, number).into_owned()
}
