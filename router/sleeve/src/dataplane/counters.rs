//! The counters of the data plane.

use crate::{RejectReason, SessionCounters, drop_reason::DropReason};
use std::{collections::BTreeMap, time::Instant};
use weft_gossip::PeerName;
use weft_mac::MacAddr;

/// The maximum size of [`Counters::local_drops`]. A full table is cleared, which makes room for new
/// endpoints.
const LOCAL_DROPS_LIMIT: usize = 1024;

/// A count of frames or datagrams, and their total size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize)]
pub struct FrameCount {
    /// The number of frames or datagrams.
    pub frames: u64,
    /// The total size in bytes, including headers.
    pub bytes: u64,
}

impl FrameCount {
    /// Counts one frame or datagram of this size.
    pub fn add(&mut self, bytes: usize) {
        self.frames += 1;
        self.bytes += bytes as u64;
    }
}

/// The counters of the data plane since it started.
#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize)]
pub struct Counters {
    /// Frames captured from this host's bridge.
    pub captured: FrameCount,
    /// Captured frames sent to a single peer.
    pub forwarded: FrameCount,
    /// Captured frames flooded to the flood set.
    pub flooded: FrameCount,
    /// Frames injected into this host's bridge.
    pub injected: FrameCount,
    /// Datagrams relayed for other peers.
    pub relayed: FrameCount,
    /// Datagrams received, including rejected ones.
    pub datagrams: u64,
    /// Dropped frames, by reason.
    pub drops: BTreeMap<DropReason, u64>,
    /// The dropped frames of local endpoints, by MAC address and reason, with the time of the last
    /// drop.
    #[serde(skip)]
    pub local_drops: BTreeMap<(MacAddr, DropReason), (u64, Instant)>,
    /// Rejected datagrams, by reason.
    pub rejects: BTreeMap<RejectReason, u64>,
    /// The number of remote MAC addresses in the forwarding table.
    pub macs: usize,
    /// The statistics of the session with each peer.
    pub sessions: BTreeMap<PeerName, SessionCounters>,
    /// Socket and capture counters, maintained by the I/O threads.
    pub io: IoCounters,
}

impl Counters {
    /// Counts a dropped frame.
    pub fn drop(&mut self, reason: DropReason) {
        *self.drops.entry(reason).or_default() += 1;
    }

    /// Counts a dropped frame from this host's bridge, in `drops` and under its source MAC address
    /// in `local_drops`.
    pub fn drop_captured(&mut self, frame: &[u8], reason: DropReason, now: Instant) {
        self.drop_for(frame.get(6..12), reason, now);
    }

    /// Counts a dropped frame for this host's bridge, in `drops` and under its destination MAC
    /// address in `local_drops`.
    pub fn drop_received(&mut self, frame: &[u8], reason: DropReason, now: Instant) {
        self.drop_for(frame.get(..6), reason, now);
    }

    fn drop_for(&mut self, mac: Option<&[u8]>, reason: DropReason, now: Instant) {
        self.drop(reason);
        let Some(mac) = mac.and_then(MacAddr::from_slice) else {
            return;
        };
        if self.local_drops.len() >= LOCAL_DROPS_LIMIT {
            self.local_drops.clear();
        }
        let (frames, last) = self.local_drops.entry((mac, reason)).or_insert((0, now));
        *frames += 1;
        *last = now;
    }

    /// Counts a rejected datagram.
    pub fn reject(&mut self, reason: RejectReason) {
        *self.rejects.entry(reason).or_default() += 1;
    }
}

/// The counters of the data plane's sockets, captures and event queue.
#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize)]
pub struct IoCounters {
    /// The capture backend in use (`vnet` or `pcap`); empty while the interface is missing.
    pub capture: String,
    /// How often the capture was opened.
    pub capture_opened: u64,
    /// Frames that the kernel dropped because the threads were too slow.
    pub capture_dropped: u64,
    /// Datagrams or GRO runs that the kernel dropped for the same reason.
    pub socket_dropped: u64,
    /// How often the capture filter was set to drop a flood (`overload.rs`). The kernel does not
    /// count its frames.
    pub floods_filtered: u64,
    /// Frames that got an ECN mark because their flow had a standing queue.
    pub marked: u64,
    /// Sends that failed because the send buffer was full.
    pub send_full: u64,
    /// Sends that failed because they exceeded the interface MTU (`EMSGSIZE`).
    pub send_too_large: u64,
    /// Sends that failed for any other reason.
    pub send_failed: u64,
    /// Receive calls that failed.
    pub receive_failed: u64,
    /// Events dropped because the control plane did not read them in time.
    pub events_lost: u64,
    /// The time that the threads have spent in `SCHED_RR`, rounded up.
    pub realtime_seconds: u64,
    /// The time that the workers have spent polling for the next packet, rounded up.
    pub polling_seconds: u64,
}
