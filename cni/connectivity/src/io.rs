//! All I/O of the connectivity test: running `kubectl` on the user's machine, and the sockets in
//! the test pods.

mod icmp;
mod kubectl;
pub(crate) mod prober;
pub(crate) mod run;
pub(crate) mod server;
#[expect(unsafe_code, reason = "one socket option that no safe wrapper offers")]
mod sys;
mod wire;

use std::time::Instant;

#[expect(clippy::disallowed_methods, reason = "io/ reads the clock")]
fn now() -> Instant {
    Instant::now()
}
