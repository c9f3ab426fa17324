//! What the sessions produce while one thread holds the data plane's lock.

use crate::{
    chunk::Control,
    dataplane::Event,
    flow::FlowHasher,
    frame::OwnedFrame,
    keys::Keys,
    packet::Transmit,
    pool::{BufferPool, FramePool},
    route::Route,
};
use std::{collections::VecDeque, time::Instant};
use weft_gossip::PeerName;

/// The state of one batch, which is the work that a thread does while it holds the data plane's
/// lock: the output accumulated by the sessions, and the buffer pools that back it.
pub struct Batch {
    /// The number of the thread that runs the batch.
    pub thread: u8,
    /// The current time, as last passed to the data plane.
    pub now: Instant,
    /// The peers whose sessions have packed frames and need `Session::flush`.
    pub packing: VecDeque<PeerName>,
    /// Datagrams that are ready for encryption and sending.
    pub transmits: Vec<Transmit>,
    /// Received frames, with their offload metadata.
    pub frames: Vec<OwnedFrame>,
    /// Events for the control plane. They stay queued across batches until they are polled.
    pub events: VecDeque<Event>,
    /// The peers whose sessions may have a path change to report or a new deadline. Usually empty
    /// after a batch that contains only frames.
    pub changed: Vec<PeerName>,
    /// The buffer pool for outgoing datagrams. It is separate from `frame_pool` because its buffers
    /// grow larger.
    pub transmit_pool: BufferPool,
    /// The pool for received frames.
    pub frame_pool: FramePool,
    /// The work buffer for software segmentation.
    pub(crate) scratch: Vec<u8>,
    /// Provides the flow labels of relayed frames.
    pub(crate) flows: FlowHasher,
}

impl Batch {
    /// Creates a batch with no output and empty buffer pools.
    pub fn new(now: Instant) -> Self {
        Self {
            thread: 0,
            now,
            packing: VecDeque::new(),
            transmits: Vec::new(),
            frames: Vec::new(),
            events: VecDeque::new(),
            changed: Vec::new(),
            transmit_pool: BufferPool::for_bulk(1),
            frame_pool: FramePool::default(),
            scratch: Vec::new(),
            flows: FlowHasher::new(0),
        }
    }

    /// Starts packing datagrams for a peer, and schedules its session for flushing.
    pub(crate) fn begin_transmit(&mut self, peer: PeerName, route: &Route) -> Transmit {
        self.packing.push_back(peer);
        Transmit::new(route.clone(), self.transmit_pool.take())
    }

    /// Marks a peer's session as possibly having a path change to report, or a new deadline.
    pub fn mark_changed(&mut self, peer: PeerName) {
        if self.changed.last() != Some(&peer) {
            self.changed.push(peer);
        }
    }

    /// Queues a control chunk on a lane, in its own datagram padded to `length` bytes. A `length`
    /// of 0 adds no padding. Without a usable key, nothing is sent.
    pub fn send_control(
        &mut self,
        keys: &mut Keys,
        route: &Route,
        lane: u8,
        control: Control,
        length: usize,
    ) {
        let mut transmit = Transmit::new(route.clone(), self.transmit_pool.take());
        transmit.add_control(control, length);
        self.transmits.extend(transmit.take_counters(keys, lane));
    }

    /// Queues a datagram without encrypting it. Consecutive datagrams for the same hop are sent
    /// together.
    pub fn send_datagram(&mut self, route: Route, datagram: &[u8]) {
        match self.transmits.last_mut() {
            Some(last) if route.relays.is_empty() && last.relays_to(route.to) => {
                last.add_datagram(datagram)
            }
            _ => {
                let mut transmit = Transmit::new(route, self.transmit_pool.take());
                transmit.add_datagram(datagram);
                self.transmits.push(transmit);
            }
        }
    }
}
