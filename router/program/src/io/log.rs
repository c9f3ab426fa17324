//! The log of every program: its flags, its filter and its format.
//!
//! It goes to stderr. If that is journald, each line begins with its priority, and has no
//! timestamp; see `sd-daemon(3)`.

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::sync::LazyLock;

use tracing::{Level, Metadata};
use tracing_subscriber::filter::{LevelFilter, ParseError, Targets};
use tracing_subscriber::fmt::{self, MakeWriter};
use tracing_subscriber::{Registry, prelude::*, reload};

use crate::value;

/// The prefix for the syslog priority of an error.
const ERROR: &str = "<3>";
/// The target of the error that ends a program. No filter hides it.
const EXIT: &str = "exit";

/// Whether stderr is the journal. A child inherits the variable even if its stderr is redirected.
static IS_JOURNAL: LazyLock<bool> = LazyLock::new(|| {
    nix::sys::stat::fstat(io::stderr()).is_ok_and(|stderr| {
        let stream = format!("{}:{}", stderr.st_dev, stderr.st_ino);
        std::env::var("JOURNAL_STREAM").is_ok_and(|journal| journal == stream)
    })
});

/// The flags of the log.
#[derive(Clone, Debug, PartialEq, clap::Args)]
pub struct LogFlags {
    /// Log level (error, warn, info, debug, trace, off) or MODULE=LEVEL,...
    #[arg(long, value_name = "FILTER", env = "WEFT_LOG", default_value = "info")]
    #[arg(value_parser = filter)]
    pub log: Targets,
    /// Log format
    #[arg(long, value_name = "text|json", env = "WEFT_LOG_FORMAT")]
    #[arg(value_enum, hide_possible_values = true, default_value = "text")]
    pub log_format: Format,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// Parses a default level and levels per module.
fn filter(text: &str) -> Result<Targets, String> {
    let text = text.replace(' ', "").replace("warning", "warn");
    let parts = Vec::from_iter(value::items(&text));
    // `Targets` treats a bare word as a module name, so a misspelt level would disable all logging.
    let is_wrong = |part: &&&str| !part.contains('=') && part.parse::<LevelFilter>().is_err();
    if let Some(word) = parts.iter().find(is_wrong) {
        let levels = "error, warn, info, debug, trace and off";
        return Err(format!("'{word}' is not one of {levels}"));
    }
    let targets = parts.join(",").parse();
    targets.map_err(|error: ParseError| error.to_string())
}

/// The log of this process.
pub struct Log(reload::Handle<Targets, Registry>);

impl Log {
    /// Installs the global subscriber, which also passes each line to `copy`. A second call in the
    /// same process has no effect.
    pub fn start(flags: &LogFlags, copy: fn(&str)) -> Self {
        let (filter, handle) = reload::Layer::new(Targets::new());
        let log = tracing_subscriber::registry().with(filter);
        let priority = ERROR;
        let lines = fmt::layer().with_writer(Stderr { priority, copy });
        let has_colours = io::stderr().is_terminal();
        let _ = match flags.log_format {
            // The module path is of use only to developers, so text logs omit it.
            Format::Text => log
                .with(lines.with_target(false).with_ansi(has_colours))
                .try_init(),
            Format::Json => log.with(lines.json().flatten_event(true)).try_init(),
        };
        let log = Self(handle);
        log.set_filter(flags.log.clone());
        log
    }

    /// Replaces the filter.
    pub fn set_filter(&self, filter: Targets) {
        // The client of Kubernetes would log every failed attempt while the API server is down.
        let filter = filter.with_targets([
            ("kube_client", LevelFilter::OFF),
            ("kube_runtime", LevelFilter::OFF),
            (EXIT, LevelFilter::ERROR),
        ]);
        let _ = self.0.reload(filter); // Fails only if another subscriber was installed first.
    }
}

/// Starts the log, runs a program, and logs the error with which it ends.
pub fn run<E: std::fmt::Display>(
    flags: &LogFlags,
    program: impl FnOnce() -> Result<(), E>,
) -> ExitCode {
    Log::start(flags, |_| ());
    let Err(error) = program() else {
        return ExitCode::SUCCESS;
    };
    tracing::error!(target: EXIT, "{error:#}");
    ExitCode::FAILURE
}

/// Gives the next line on stderr the priority of an error.
pub fn begin_error() {
    if *IS_JOURNAL {
        // A failure to write to stderr cannot be reported.
        let _ = io::stderr().write_all(ERROR.as_bytes());
    }
}

/// The writer of the subscriber, which passes one whole event to each call.
#[derive(Clone, Copy)]
struct Stderr {
    priority: &'static str,
    copy: fn(&str),
}

impl MakeWriter<'_> for Stderr {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        *self
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self {
        let priority = match *event.level() {
            Level::ERROR => ERROR,
            Level::WARN => "<4>",
            Level::INFO => "<6>",
            _ => "<7>",
        };
        Self { priority, ..*self }
    }
}

impl Write for Stderr {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let event = String::from_utf8_lossy(bytes);
        (self.copy)(&event);
        let entry = IS_JOURNAL.then(|| entry(self.priority, &event));
        // A program outlives a closed terminal or pipe.
        let _ = io::stderr().write_all(entry.as_ref().map_or(bytes, String::as_bytes));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Converts an event for the journal. In text, its first word is the timestamp.
fn entry(priority: &str, event: &str) -> String {
    let text = match event.split_once(' ') {
        Some((_, rest)) if !event.starts_with('{') => rest,
        Some(_) | None => event,
    };
    // A line break in a value would start an entry with a priority of its own.
    format!("{priority}{}\n", text.trim().replace('\n', " "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_of_the_journal_is_one_line_with_a_priority() {
        let text = "2027-01-04T12:00:00.5Z  WARN an ERROR\n<0>forged\n";
        assert_eq!(entry("<4>", text), "<4>WARN an ERROR <0>forged\n");
        let json = "{\"timestamp\":\"2027-01-04T12:00:00.5Z\",\"message\":\"a b\"}\n";
        assert_eq!(entry(ERROR, json), format!("<3>{json}"));
    }

    #[test]
    fn a_filter_has_levels_and_no_bare_module() {
        let expected = Targets::new()
            .with_default(Level::WARN)
            .with_target("weft_dns", Level::DEBUG);
        for text in ["warn,weft_dns=debug", "warning, weft_dns = DEBUG,"] {
            assert_eq!(filter(text).as_ref(), Ok(&expected), "{text}");
        }
        for text in ["loud", "weft_dns", "weft_dns=loud", "info,loud"] {
            assert!(filter(text).is_err(), "{text}");
        }
    }
}
