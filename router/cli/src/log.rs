//! Logging setup: the level filter and the output format.

use std::io::{IsTerminal, stderr};

use tracing_subscriber::{
    filter::{LevelFilter, ParseError, Targets},
    fmt,
    prelude::*,
    reload,
};

use weft_router::config::{ConfigError, LogFormat};
use weft_router::status::io::journal::Journal;

/// Parses a log filter: a default level and per-module levels.
///
/// # Errors
/// Fails if `text` is not a valid filter.
pub(super) fn filter(text: &str) -> Result<Targets, ConfigError> {
    let invalid = |error: String| {
        ConfigError(format!(
            "invalid value '{text}' for '--log <FILTER>': {error}"
        ))
    };
    // `Targets` treats a bare word as a module name, so a misspelt level would disable all logging.
    for word in text.split(',').filter(|part| !part.contains('=')) {
        if word.trim().parse::<LevelFilter>().is_err() {
            return Err(invalid(format!(
                "'{word}' is not one of error, warn, info, debug, trace and off"
            )));
        }
    }
    text.replace(' ', "")
        .parse()
        .map_err(|error: ParseError| invalid(error.to_string()))
}

/// The filter of the global subscriber.
pub(super) struct LogFilter(reload::Handle<Targets, tracing_subscriber::Registry>);

impl LogFilter {
    pub(super) fn set(&self, filter: Targets) {
        let _ = self.0.reload(filter); // Fails only if another subscriber was installed first.
    }
}

/// Installs the global subscriber. A second call in the same process has no effect.
pub(super) fn start(filter: Targets, format: LogFormat) -> LogFilter {
    let (filter, handle) = reload::Layer::new(filter);
    let log = tracing_subscriber::registry().with(filter);
    // `Journal` writes to stderr, and keeps the last lines for `weft report`.
    let lines = fmt::layer().with_writer(|| Journal);
    let _ = match format {
        // The module path is of use only to developers, so text logs omit it.
        LogFormat::Text => log
            .with(lines.with_target(false).with_ansi(stderr().is_terminal()))
            .try_init(),
        LogFormat::Json => log.with(lines.json().flatten_event(true)).try_init(),
    };
    LogFilter(handle)
}
