//! Repeats heartbeat acks under load, so that congestion is not mistaken for path failure.
//!
//! Heartbeats bypass the routers' flow queues, but a saturated link in the underlay drops them like
//! any datagram. To compensate, the receiver repeats the ack of the last heartbeat after every 32
//! datagrams that arrive on that heartbeat's path, but at most once per 100 ms.

use super::{chunk::Heartbeat, path::Path};
use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

/// The minimum number of datagrams between two acks of the same heartbeat.
const MIN_DATAGRAMS: u32 = 32;
/// The minimum time between two acks of the same heartbeat.
const INTERVAL: Duration = Duration::from_millis(100);

/// Where a datagram came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Arrival {
    /// The socket address of the last hop: the sender itself, or the last relay.
    pub from: SocketAddr,
    /// The return path to the sender.
    pub back: Path,
}

/// The last heartbeat received, and a count of the datagrams that have arrived on the same path
/// since its last ack.
#[derive(Debug)]
pub(crate) struct LastHeartbeat {
    heartbeat: Heartbeat,
    arrival: Arrival,
    datagrams: u32,
    acked_at: Instant,
}

impl LastHeartbeat {
    /// Records a heartbeat that the caller is about to acknowledge.
    pub(crate) fn new(heartbeat: Heartbeat, arrival: Arrival, now: Instant) -> Self {
        Self {
            heartbeat,
            arrival,
            datagrams: 0,
            acked_at: now,
        }
    }

    /// Returns where the heartbeat came from.
    pub(crate) fn arrival(&self) -> Arrival {
        self.arrival
    }

    /// Counts a received datagram. Returns the last heartbeat if it is time to acknowledge it
    /// again.
    pub(crate) fn repeat(&mut self, arrival: &Arrival, now: Instant) -> Option<Heartbeat> {
        self.datagrams += u32::from(self.arrival == *arrival);
        if self.datagrams < MIN_DATAGRAMS || now < self.acked_at + INTERVAL {
            return None;
        }
        self.datagrams = 0;
        self.acked_at = now;
        Some(self.heartbeat)
    }
}
