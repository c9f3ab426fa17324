//! The flow queues in front of a link. They release packets no faster than its configured rate, and
//! no faster than the NIC drains them (`nic.rs`). So the queue builds here, where sparse flows can
//! pass, and not in a FIFO further on.

use super::{Dequeued, Discipline, Packet, Queued, Sources, nic::Nic};
use crate::{flow::FlowHasher, rate::Rate};
use std::time::{Duration, Instant};

/// The bytes that a flow may send per round: one full packet.
const QUANTUM: usize = 1600;
/// About what sleeve's headers add to a frame, in bytes.
const OVERHEAD: usize = 80;
/// The share of the configured rate that is used, in per cent. The rest drains the link's queue
/// after a burst, and carries gossip and heartbeats.
const SHARE: usize = 95;
/// The shortest time between two releases from a standing queue.
const TICK: Duration = Duration::from_millis(1);
/// How much unused time of the link may be made up for, as after a late wakeup.
const BURST: Duration = Duration::from_millis(10);
/// Below this many bytes per second, a GSO frame would occupy the link for over a millisecond.
const SLOW: usize = 64_000_000;
/// The queues hold a second's worth of packets, within these limits in bytes.
const MIN_MEMORY: usize = 1 << 20;
const MAX_MEMORY: usize = 8 << 20;

/// The queues of one link.
pub(crate) struct Shaper {
    hasher: FlowHasher,
    sources: Sources<QUANTUM>,
    /// The pace in bytes per second, if a rate is configured.
    pace: Option<usize>,
    /// When the link will have carried everything sent so far, at that pace.
    free_at: Instant,
    next_release: Instant,
    nic: Nic,
    /// Whether the NIC's window ended the last release.
    was_limited: bool,
}

impl Shaper {
    /// Creates a shaper that holds nothing back until the sockets have a standing backlog of
    /// `threshold` bytes.
    pub(crate) fn new(threshold: usize, now: Instant) -> Self {
        Self {
            hasher: FlowHasher::new(0),
            sources: Sources::default(),
            pace: None,
            free_at: now,
            next_release: now,
            nic: Nic::new(threshold, now),
            was_limited: false,
        }
    }

    pub(crate) fn set_seed(&mut self, seed: u64) {
        self.hasher = FlowHasher::new(seed);
    }

    pub(crate) fn set_rate(&mut self, rate: Rate) {
        self.pace = Some(rate.bytes_per_second() / 100 * SHARE);
    }

    /// Whether no packet waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.sources.memory() == 0
    }

    /// Whether packets must pass through the queues. Otherwise they are sent at once.
    pub(crate) fn is_active(&self) -> bool {
        self.pace.is_some() || self.nic.window().is_some() || self.sources.memory() > 0
    }

    /// Whether GSO frames must be segmented before they are queued.
    pub(crate) fn is_slow(&self) -> bool {
        self.speed() < SLOW
    }

    /// Estimates the link's bytes per second. The NIC drains its window (`nic.rs`) in about two
    /// ticks, which is 500 times a second.
    fn speed(&self) -> usize {
        let of_nic = self.nic.window().map_or(usize::MAX, |window| window * 500);
        self.pace.map_or(of_nic, |pace| pace.min(of_nic))
    }

    /// Queues a packet. If the queues are full, moves packets of the longest to `out.dropped`.
    pub(crate) fn push(&mut self, packet: Packet, now: Instant, out: &mut Dequeued) {
        let key = packet.classify(&mut self.hasher);
        let cost = packet.bytes.len() + OVERHEAD;
        let queued = Queued {
            memory: packet.memory(),
            packet,
            cost,
            since: now,
        };
        self.sources.push(key, queued);
        self.sources
            .shrink_to(self.speed().clamp(MIN_MEMORY, MAX_MEMORY), out);
    }

    /// Accounts for bytes that go onto the link, whether they were queued or not.
    pub(crate) fn count(&mut self, bytes: usize, now: Instant) {
        self.nic.count(bytes);
        if let Some(pace) = self.pace {
            self.free_at =
                self.busy_until(now) + Duration::from_secs_f64(bytes as f64 / pace as f64);
        }
    }

    /// Returns `free_at`, but at most `BURST` ago, so that an idle link saves up only that much.
    fn busy_until(&self, now: Instant) -> Instant {
        self.free_at.max(now.checked_sub(BURST).unwrap_or(now))
    }

    /// Returns when [`Shaper::release`] is next due.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        if self.sources.memory() > 0 {
            Some(self.free_at.max(self.next_release))
        } else {
            self.nic.deadline()
        }
    }

    /// Moves the packets that may be sent now to `out`. `backlog` is the bytes that the sockets
    /// have yet to send.
    pub(crate) fn release(&mut self, backlog: usize, now: Instant, out: &mut Dequeued) {
        let allowance = self.nic.allowance(backlog, self.was_limited, now);
        let unused = now
            .saturating_duration_since(self.busy_until(now))
            .as_micros();
        // The bytes that the link could have carried in its unused time; `None` is unlimited.
        let credit = self
            .pace
            .and_then(|pace| usize::try_from(unused * pace as u128 / 1_000_000).ok());
        // The last packet may exceed the credit. The caller passes what it sends to `count`, which
        // delays the next release accordingly.
        let mut total = 0;
        while total < allowance
            && credit.is_none_or(|credit| total <= credit)
            && let Some(cost) = self.sources.pop(now, out)
        {
            total += cost;
        }
        let has_more = self.sources.memory() > 0;
        self.was_limited = has_more && total >= allowance;
        self.next_release = if has_more { now + TICK } else { now };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{io::dataplane::now, ip::tests::datagram, queue::Origin};

    /// Offers 40 Mbit/s and a ping every 100 ms for three seconds, to a NIC that drains `drained`
    /// bytes per millisecond and never the first `stuck`. Returns the Mbit/s and the longest delay
    /// of a ping in ms, both in the last second.
    fn load(rate: Option<&str>, drained: usize, stuck: usize) -> (usize, usize) {
        let start = now();
        let mut shaper = Shaper::new(32 << 10, start);
        rate.iter()
            .for_each(|rate| shaper.set_rate(rate.parse().unwrap()));
        let mut backlog = 0_usize;
        let mut carried = 0;
        let mut ping_sent = 0;
        let mut longest = 0;
        for tick in 0..3000 {
            let now = start + TICK * u32::try_from(tick).unwrap();
            let mut out = Dequeued::default();
            let ping = (tick % 100 == 0).then_some((9, 56));
            ping_sent = ping.map_or(ping_sent, |_| tick);
            for (port, length) in (1..=4).map(|port| (port, 1128)).chain(ping) {
                let (bytes, vnet) = datagram(false, port, &vec![0; length]);
                let packet = Packet {
                    origin: Origin::Captured(vnet),
                    bytes,
                };
                if shaper.is_active() {
                    shaper.push(packet, now, &mut out)
                } else {
                    out.packets.push(packet)
                }
            }
            if shaper.deadline().is_some_and(|due| due <= now) {
                shaper.release(backlog + stuck, now, &mut out);
            }
            for packet in out.packets {
                shaper.count(packet.bytes.len() + OVERHEAD, now);
                backlog += packet.bytes.len() + OVERHEAD;
                if tick >= 2000 && packet.bytes.len() < 200 {
                    longest = longest.max(tick - ping_sent + backlog / drained);
                }
            }
            carried += if tick >= 2000 {
                backlog.min(drained)
            } else {
                0
            };
            backlog = backlog.saturating_sub(drained);
        }
        (carried / 125_000, longest)
    }

    #[test]
    fn a_configured_rate_is_kept_and_a_sparse_flow_passes() {
        let (megabits, delay) = load(Some("20mbit"), 100_000, 0);
        assert!(
            (18..=19).contains(&megabits) && delay <= 2,
            "{megabits} Mbit/s, {delay} ms"
        );
    }

    #[test]
    fn a_slow_nic_stays_busy_with_a_short_queue() {
        let (megabits, delay) = load(None, 2500, 0);
        assert!(
            megabits == 20 && delay <= 10,
            "{megabits} Mbit/s, {delay} ms"
        );
    }

    #[test]
    fn a_backlog_that_never_drains_does_not_stop_traffic() {
        assert_eq!(load(None, 100_000, 200_000), (40, 0));
    }
}
