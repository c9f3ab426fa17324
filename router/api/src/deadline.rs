//! Deadlines. This is the only file of the crate that reads the clock.

use std::{
    io,
    time::{Duration, Instant},
};

/// The instant at which a request times out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Deadline(Instant);

impl Deadline {
    /// The deadline at `timeout` from now.
    #[expect(
        clippy::disallowed_methods,
        reason = "a blocking client must read the clock itself"
    )]
    pub(crate) fn after(timeout: Duration) -> Self {
        Self(Instant::now() + timeout)
    }

    /// The remaining time, for use as a socket timeout. Never zero, which would disable the
    /// timeout.
    #[expect(
        clippy::disallowed_methods,
        reason = "a blocking client must read the clock itself"
    )]
    pub(crate) fn left(self) -> io::Result<Duration> {
        match self.0.checked_duration_since(Instant::now()) {
            Some(left) if left > Duration::from_millis(1) => Ok(left),
            _ => Err(io::ErrorKind::TimedOut.into()),
        }
    }
}
