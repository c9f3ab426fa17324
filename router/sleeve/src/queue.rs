//! Flow queueing: decides which packets a worker forwards next, when they arrive faster than it can
//! forward them.
//!
//! ```text
//!                                  by source      by flow
//!  captured or received frames ──▶ container ─┬─▶ CoDel ████████ ─╮
//!                                             ╰─▶ CoDel █ ────────┼─▶ one batch at a time
//!  datagrams to relay ───────────▶ peer ────────▶ CoDel █████ ────╯
//! ```
//!
//! This is FQ-CoDel (RFC 8290) with two levels, as in CAKE's host isolation: a container gains
//! nothing by opening more flows. A sparse flow is served first (`fair.rs`), and a flow with a
//! standing queue gets ECN marks or drops (`codel.rs`). Each flow is a FIFO, so its packets are
//! never reordered. The queues of all workers share their memory (`budget.rs`).
//!
//! Where a link is the bottleneck and not the CPU, packets wait once more before they are sent
//! (`shaper.rs`).
//!
//! Heartbeats, probes and handshakes are not queued: the worker handles them as it reads them.

mod budget;
mod codel;
mod fair;
mod nic;
mod shaper;
#[cfg(test)]
mod tests;

pub(crate) use budget::Budget;
pub(crate) use shaper::Shaper;

use crate::{
    chunk::VnetHeader, drop_reason::DropReason, flow::FlowHasher, frame::OwnedFrame, ip,
    relay::RelayHeader,
};
use budget::Share;
use codel::Codel;
use fair::Fair;
use std::{net::SocketAddr, time::Instant};
use weft_gossip::PeerName;

/// The fixed cost of a packet, in bytes. A short packet takes nearly as much work as an MTU-sized
/// one.
const PACKET_COST: usize = 900;
/// The cost at which a batch is complete. It bounds how long a sparse flow waits: 1.4 ms at 3
/// Gbit/s. A value a quarter as large halves the RTT under load, but costs about 7 % of the
/// throughput.
pub(crate) const BATCH_COST: usize = 512 << 10;
/// The least memory that a packet takes from a worker's budget, in bytes. One from a new source
/// also allocates two queues, which a flood from random sources would otherwise get for free.
const PACKET_MEMORY: usize = 1536;
/// The cost that a queue may send per round: one GSO frame, or as many small packets as can be
/// coalesced into one.
const QUANTUM: usize = 64 << 10;
/// The number of flow queues per source (RFC 8290, section 5.2.5).
const FLOWS: u64 = 1024;

/// A frame or datagram that waits to be forwarded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Packet {
    pub origin: Origin,
    pub bytes: Vec<u8>,
}

/// Where a packet comes from, which decides how it is forwarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A frame from the bridge, to be sent to peers.
    Captured(Option<VnetHeader>),
    /// A frame from a peer, to be injected into the bridge.
    Received(Option<VnetHeader>),
    /// The same, copied from TCP segments into a buffer of the worker.
    Rejoined(Option<VnetHeader>),
    /// A run of encrypted datagrams from this address and of this size, to be relayed
    /// (`transit.rs`). In a shaper, it has only one.
    Transit(SocketAddr, usize),
    /// A frame from the bridge, or one flooded copy of it, that waits for the link to this peer.
    Switched(PeerName, Option<VnetHeader>),
}

/// The packets that have left the queue.
#[derive(Default)]
pub(crate) struct Dequeued {
    /// The packets to forward, in this order.
    pub packets: Vec<Packet>,
    /// The packets to count as dropped.
    pub dropped: Vec<(Packet, DropReason)>,
    /// How many of `packets` have got an ECN mark.
    pub marked: u64,
}

/// The queue of one worker.
pub(crate) struct FlowQueue {
    /// The number of peers that get a copy of a captured broadcast or multicast frame. Each copy
    /// adds to its cost.
    pub flood_copies: usize,
    hasher: FlowHasher,
    sources: Sources<QUANTUM>,
    /// The memory that `sources` may keep from one batch to the next.
    share: Share,
    /// The whole backlog, as long as it fits into one batch and so needs no scheduling.
    bypass: Vec<(FlowKey, Queued)>,
    bypass_cost: usize,
}

/// A packet in a queue.
struct Queued {
    packet: Packet,
    cost: usize,
    /// The bytes that count against the memory limit.
    memory: usize,
    since: Instant,
}

/// The queues of all sources, each with the queues of its flows. `SHARE` is the quantum of both
/// levels.
type Sources<const SHARE: usize> = Fair<Fair<Codel, SHARE>, SHARE>;

/// A source, and a flow of that source.
type FlowKey = <Sources<QUANTUM> as Discipline>::Key;

/// A queueing discipline. Disciplines nest, like those of `tc`.
trait Discipline: Default {
    /// Selects a queue within the discipline.
    type Key;

    fn push(&mut self, key: Self::Key, queued: Queued);

    /// Moves the next packet to `out`, and returns its cost. Returns `None` if the queue is empty.
    fn pop(&mut self, now: Instant, out: &mut Dequeued) -> Option<usize>;

    /// Returns the memory of the queued packets, in bytes.
    fn memory(&self) -> usize;

    /// Drops packets until their memory is at most `limit` bytes.
    fn shrink_to(&mut self, limit: usize, out: &mut Dequeued);
}

/// Returns the approximate work of forwarding `length` bytes in one packet, in bytes.
pub(crate) fn cost(length: usize) -> usize {
    length + PACKET_COST
}

impl FlowQueue {
    /// Creates an empty queue. `seed` perturbs the flow hash.
    pub(crate) fn new(seed: u64, budget: Budget) -> Self {
        Self {
            flood_copies: 1,
            hasher: FlowHasher::new(seed),
            sources: Fair::default(),
            share: Share::new(budget),
            bypass: Vec::new(),
            bypass_cost: 0,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bypass.is_empty() && self.sources.memory() == 0
    }

    /// Queues a packet. The memory limit takes effect at the next [`FlowQueue::pop_batch`].
    pub(crate) fn push(&mut self, packet: Packet, now: Instant) {
        let key = packet.classify(&mut self.hasher);
        let copies = if packet.is_flooded() {
            self.flood_copies.max(1)
        } else {
            1
        };
        let cost = cost(packet.bytes.len()) * copies;
        self.bypass_cost += cost;
        let queued = Queued {
            memory: packet.memory().max(PACKET_MEMORY),
            packet,
            cost,
            since: now,
        };
        self.bypass.push((key, queued));
        // While `sources` has packets, new ones must join them, or they would overtake their flow.
        if self.bypass_cost > BATCH_COST || self.sources.memory() > 0 {
            for (key, queued) in self.bypass.drain(..) {
                self.sources.push(key, queued);
            }
        }
    }

    /// Appends the next batch to `out`. It has at least one packet, unless the queue is empty.
    pub(crate) fn pop_batch(&mut self, now: Instant, out: &mut Dequeued) {
        self.bypass_cost = 0;
        out.packets
            .extend(self.bypass.drain(..).map(|(_, queued)| queued.packet));
        let mut total = 0;
        while total < BATCH_COST
            && let Some(cost) = self.sources.pop(now, out)
        {
            total += cost;
        }
        let limit = self.share.resize(self.sources.memory());
        self.sources.shrink_to(limit, out);
    }
}

impl Packet {
    pub(crate) fn rejoined((bytes, vnet): OwnedFrame) -> Self {
        let origin = Origin::Rejoined(vnet);
        Self { origin, bytes }
    }

    /// Returns the source of the packet (a MAC address or a peer), and its flow.
    fn classify(&self, hasher: &mut FlowHasher) -> FlowKey {
        let (source, flow) = match self.origin {
            Origin::Captured(_)
            | Origin::Received(_)
            | Origin::Rejoined(_)
            | Origin::Switched(..) => {
                // The source MAC address is the low six bytes of the word at offset 4.
                let macs = self
                    .bytes
                    .get(4..)
                    .and_then(<[u8]>::first_chunk)
                    .copied()
                    .unwrap_or_default();
                (
                    u64::from_be_bytes(macs) & 0xffff_ffff_ffff,
                    hasher.hash_frame(&self.bytes),
                )
            }
            Origin::Transit(..) => RelayHeader::parse(&self.bytes).map_or((0, 0), |header| {
                (
                    header.sender.as_u64(),
                    hasher.hash(header.receiver.as_u64()) ^ u64::from(header.flow),
                )
            }),
        };
        (source, (flow % FLOWS, ()))
    }

    fn memory(&self) -> usize {
        size_of::<Queued>() + self.bytes.capacity()
    }

    fn is_flooded(&self) -> bool {
        matches!(self.origin, Origin::Captured(_))
            && self.bytes.first().is_some_and(|octet| octet & 1 != 0)
    }

    /// Signals congestion by ECN. Returns `false` if that is not possible.
    fn mark(&mut self) -> bool {
        // A relay cannot change the encrypted frames.
        if matches!(self.origin, Origin::Transit(..)) {
            return false;
        }
        ip::mark_congestion(&mut self.bytes).is_some()
    }
}
