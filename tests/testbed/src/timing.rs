//! Wall-clock limits, which only a timed run enforces.
//!
//! On a busy machine, a measured time says little about the router. So tests assert convergence and
//! only print times, unless `WEFT_TIMED=1` is set, as it is by `make test-nightly`.

use std::io::Write as _;
use std::time::Duration;

use anyhow::{Result, ensure};

/// How long an untimed run keeps waiting for a condition after its limit.
const GRACE: Duration = Duration::from_secs(45);

/// As `anyhow::ensure!` in a timed run, for a condition that only compares a measured time with its
/// limit. Any other run prints the message and continues.
#[macro_export]
macro_rules! ensure_in_time {
    ($condition:expr, $($message:tt)+) => {
        $crate::timing::Mode::current().check($condition, &format!($($message)+))?
    };
}

/// Whether wall-clock limits are enforced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// A time over its limit fails the test.
    Timed,
    /// A time over its limit is reported.
    Untimed,
}

impl Mode {
    /// The mode that `WEFT_TIMED` selects.
    pub fn current() -> Self {
        if std::env::var_os("WEFT_TIMED").is_some_and(|value| !value.is_empty()) {
            Self::Timed
        } else {
            Self::Untimed
        }
    }

    /// How long to wait for something that should happen within `limit`.
    pub fn timeout(self, limit: Duration) -> Duration {
        match self {
            Self::Timed => limit,
            Self::Untimed => limit + GRACE,
        }
    }

    /// Prints a measurement. One over its limit is shown even without `--nocapture`.
    ///
    /// # Errors
    /// When it is over its limit in a timed run.
    pub fn check(self, is_in_time: bool, measurement: &str) -> Result<()> {
        if is_in_time {
            println!("within its limit: {measurement}");
            return Ok(());
        }
        ensure!(self == Self::Untimed, "over its limit: {measurement}");
        // Unlike `eprintln!`, this bypasses the output capture of the test runner.
        let test = std::thread::current();
        Ok(writeln!(
            std::io::stderr(),
            "\nslow: {}: {measurement}",
            test.name().unwrap_or("a test")
        )?)
    }
}

/// Returns the median of some times; of an even number, the longer of the middle two.
///
/// # Panics
/// When there are none.
pub fn median(times: &[Duration]) -> Duration {
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    sorted[sorted.len() / 2]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_timed_run_enforces_limits() {
        assert!(Mode::Timed.check(true, "in time").is_ok());
        assert!(Mode::Timed.check(false, "late on purpose").is_err());
        assert!(Mode::Untimed.check(false, "late on purpose").is_ok());
        let limit = Duration::from_secs(1);
        assert_eq!(Mode::Timed.timeout(limit), limit);
        assert!(Mode::Untimed.timeout(limit) > 10 * limit);
    }
}
