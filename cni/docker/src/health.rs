//! Derives a container's health from what Docker says about it. Weft has no prober of its own.

use std::time::Duration;

use nix::sys::signal::Signal;
use serde::Deserialize;
use weft_api::Health;

/// How long a container that survives its stop signal counts as stopping, unless its own stop
/// timeout is longer. Docker does not say whether the signal came from `docker kill`, after which
/// the container may run on, or from `docker stop`, whose timeout it does not report either.
const STOP_LIMIT: Duration = Duration::from_secs(300);
/// The number that Docker gives to `SIGRTMIN`.
const FIRST_REAL_TIME_SIGNAL: i32 = 34;

/// The state of a container in the Docker API.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct State {
    /// The container's first process.
    pub(crate) pid: u32,
    status: String,
    /// Absent if the container has no health check.
    health: Option<Check>,
}

#[derive(Debug, Deserialize)]
struct Check {
    #[serde(rename = "Status")]
    status: String,
}

impl State {
    pub(crate) fn is_running(&self) -> bool {
        matches!(self.status.as_str(), "running" | "paused")
    }

    pub(crate) fn has_check(&self) -> bool {
        self.health.is_some()
    }

    pub(crate) fn health(&self) -> Health {
        let check = self.health.as_ref().map(|check| check.status.as_str());
        match (self.status.as_str(), check) {
            ("paused", _) => Health::Paused,
            ("running", Some("unhealthy")) => Health::Unhealthy,
            ("running", Some("starting")) => Health::Starting,
            ("running", _) => Health::Ready,
            _ => Health::Starting,
        }
    }
}

/// The values of `--stop-signal` and `--stop-timeout`.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct Stop {
    #[serde(rename = "StopSignal")]
    signal: Option<String>,
    /// In seconds; negative for no limit.
    #[serde(rename = "StopTimeout")]
    timeout: Option<i64>,
}

impl Stop {
    /// Whether this signal asks the container to exit. Others, such as `SIGHUP`, ask for a reload.
    pub(crate) fn is_requested_by(&self, signal: i32) -> bool {
        [Signal::SIGTERM as i32, Signal::SIGKILL as i32].contains(&signal)
            || self.signal.as_deref().and_then(signal_number) == Some(signal)
    }

    /// How long after the signal the container counts as stopping.
    pub(crate) fn limit(&self) -> Duration {
        let own = self.timeout.and_then(|seconds| u64::try_from(seconds).ok());
        Duration::from_secs(own.unwrap_or_default()).max(STOP_LIMIT)
    }
}

/// Parses a signal as Docker does: `3`, `quit`, `SIGQUIT` or `SIGRTMIN+3`.
fn signal_number(text: &str) -> Option<i32> {
    let text = text.to_ascii_uppercase();
    let name = text.trim_start_matches("SIG");
    if let Some(offset) = name.strip_prefix("RTMIN") {
        return FIRST_REAL_TIME_SIGNAL.checked_add(offset.parse().unwrap_or_default());
    }
    if let Ok(number) = name.parse() {
        return Some(number);
    }
    let signal: Signal = format!("SIG{name}").parse().ok()?;
    Some(signal as i32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_signal_that_ends_the_container_is_a_stop() {
        for (name, number) in [("SIGQUIT", 3), ("winch", 28), ("2", 2), ("SIGRTMIN+3", 37)] {
            let stop = Stop {
                signal: Some(name.to_owned()),
                timeout: None,
            };
            assert!(
                stop.is_requested_by(number) && stop.is_requested_by(15),
                "{name}"
            );
            assert!(
                !stop.is_requested_by(1) && !Stop::default().is_requested_by(number),
                "{name}"
            );
        }
    }
}
