//! Interrupt moderation for bulk traffic from distant gateways.
//!
//! A WAN spaces packets out. A worker that wakes for every few of them injects or relays short
//! runs. Each brings an ACK back, which the sender answers with another short run. So after a short
//! read of bulk, the worker leaves that socket alone for a moment, as a NIC delays its interrupt.
//!
//! The kernel steers the datagrams of distant gateways to sockets of their own (`io/udp.rs`), and
//! only those are moderated. So a near peer's frame never waits.

use super::{FULL, Read};
use std::time::{Duration, Instant};

/// The length of a pause. With the kernel's timer slack of 50 µs, it is 5 % of the RTT at which a
/// gateway counts as distant.
const PAUSE: Duration = Duration::from_micros(450);
/// The least mean size of the datagrams of bulk traffic, in bytes. They fill the path MTU, which is
/// rarely below 1,280. Requests and ACKs are smaller, and start no pause.
const BULK: usize = 1200;

/// The state of one socket.
#[derive(Default)]
pub(super) struct Moderation {
    last_read: Option<Instant>,
    paused_until: Option<Instant>,
}

impl Moderation {
    /// Returns when the socket must be read next, if it is paused. That read ends the pause.
    pub(super) fn paused_until(&self) -> Option<Instant> {
        self.paused_until
    }

    /// Records a read, and starts a pause if more bulk is likely to follow.
    pub(super) fn record(&mut self, read: Read, now: Instant) {
        let last_read = self.last_read.replace(now);
        let is_stream = read.packets > 1 || last_read.is_some_and(|last| now < last + PAUSE);
        let is_short_bulk = (read.packets.max(1) * BULK..FULL).contains(&read.bytes);
        self.paused_until = (is_stream && is_short_bulk).then(|| now + PAUSE);
    }
}
