//! Polling with timeouts.
//!
//! This is the only module of the harness that reads the clock or sleeps. Tests must poll, because
//! there is no event for a state change in another process.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use crate::timing::Mode;

/// The polling interval.
const POLL: Duration = Duration::from_millis(20);

/// The time, for measuring real processes.
#[expect(
    clippy::disallowed_methods,
    reason = "the harness times real processes"
)]
pub fn now() -> Instant {
    Instant::now()
}

/// Sleeps for `duration`. Use it to pace traffic and demos, never to wait for a condition.
#[expect(clippy::disallowed_methods, reason = "the harness paces real traffic")]
pub fn pause(duration: Duration) {
    std::thread::sleep(duration);
}

/// Polls until `look` returns a value. Returns that value and the elapsed time.
///
/// # Errors
/// When `limit`, extended by [`Mode::timeout`], expires. The message includes `what` and the last
/// error of `look`.
pub fn until<T>(
    what: &str,
    limit: Duration,
    look: impl FnMut() -> Result<Option<T>>,
) -> Result<(T, Duration)> {
    let mode = Mode::current();
    let (value, passed) = poll(what, mode.timeout(limit), look)?;
    if mode == Mode::Untimed && passed > limit {
        mode.check(false, &format!("{passed:.1?} instead of {limit:?}: {what}"))?;
    }
    Ok((value, passed))
}

/// Whether a condition becomes true within exactly `window`, in every mode: for callers that may
/// expect it not to.
pub fn happens_within(window: Duration, mut holds: impl FnMut() -> bool) -> bool {
    poll("a condition", window, || Ok(holds().then_some(()))).is_ok()
}

fn poll<T>(
    what: &str,
    limit: Duration,
    mut look: impl FnMut() -> Result<Option<T>>,
) -> Result<(T, Duration)> {
    let begin = now();
    loop {
        let found = look();
        let passed = begin.elapsed();
        match found {
            Ok(Some(value)) => return Ok((value, passed)),
            Ok(None) if passed >= limit => {
                return Err(anyhow!("timed out after {passed:.1?}: {what}"));
            }
            Err(error) if passed >= limit => {
                return Err(error.context(format!("timed out after {passed:.1?}: {what}")));
            }
            Ok(None) | Err(_) => pause(POLL),
        }
    }
}

/// As [`until`], for a condition that is simply true or false.
///
/// # Errors
/// When `limit` passes first.
pub fn until_true(
    what: &str,
    limit: Duration,
    mut holds: impl FnMut() -> Result<bool>,
) -> Result<Duration> {
    until(what, limit, || Ok(holds()?.then_some(()))).map(|((), passed)| passed)
}

/// Checks that a condition stays true for all of `duration`.
///
/// # Errors
/// As soon as the condition is false.
pub fn throughout(
    what: &str,
    duration: Duration,
    mut holds: impl FnMut() -> Result<bool>,
) -> Result<()> {
    let begin = now();
    while begin.elapsed() < duration {
        if !holds()? {
            return Err(anyhow!(
                "after {:.1?} it no longer held: {what}",
                begin.elapsed()
            ));
        }
        pause(POLL);
    }
    Ok(())
}
