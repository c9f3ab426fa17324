//! The clocks of the control plane. State machines never read them: they take the time as an
//! argument.

use std::time::{Duration, Instant};

use tracing_subscriber::fmt;
use tracing_subscriber::fmt::time::FormatTime;

/// Returns the monotonic time.
#[expect(clippy::disallowed_methods, reason = "the I/O layer reads the clock")]
pub fn now() -> Instant {
    Instant::now()
}

/// Returns the current UTC time in the format of log lines.
pub fn timestamp() -> String {
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = fmt::time::SystemTime.format_time(&mut fmt::format::Writer::new(&mut text));
    text
}

/// Returns the time since the Unix epoch.
pub fn unix_time() -> Duration {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Blocks the calling thread. For CLI commands that poll; the router never calls it.
#[expect(
    clippy::disallowed_methods,
    reason = "the router has no event for what these commands wait for"
)]
pub fn pause(time: Duration) {
    std::thread::sleep(time);
}

/// Waits until the deadline, or forever without one.
pub async fn sleep_until(deadline: Option<Instant>) {
    super::or_never(deadline.map(|deadline| tokio::time::sleep_until(deadline.into()))).await;
}
