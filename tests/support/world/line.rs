//! The line of a site, with a finite rate and a tail-drop queue in each direction.

use std::time::Duration;

use super::events::HostId;

/// The line between one gateway and all other hosts.
#[derive(Debug)]
pub(super) struct Line {
    host: HostId,
    bits_per_second: u32,
    /// The longest time that a packet waits.
    queue: Duration,
    /// When the inbound and the outbound queue are empty.
    empty_at: [Duration; 2],
    /// The bytes that were offered in both directions, with those that were dropped.
    pub(super) offered: usize,
}

impl Line {
    pub(super) fn new(host: HostId, bits_per_second: u32, queue: Duration) -> Self {
        Self {
            host,
            bits_per_second,
            queue,
            empty_at: [Duration::ZERO; 2],
            offered: 0,
        }
    }

    /// Returns how long the line delays a packet of `size` bytes; `None` if it drops the packet.
    pub(super) fn carry(
        &mut self,
        (from, to): (HostId, HostId),
        size: usize,
        now: Duration,
    ) -> Option<Duration> {
        if from != self.host && to != self.host {
            return Some(Duration::ZERO);
        }
        self.offered += size;
        let empty_at = &mut self.empty_at[usize::from(from == self.host)];
        let wait = empty_at.saturating_sub(now);
        if wait > self.queue {
            return None;
        }
        let delay = wait + Duration::from_secs(8 * size as u64) / self.bits_per_second;
        *empty_at = now + delay;
        Some(delay)
    }
}
