//! Lanes let two hosts use all their CPUs: each worker thread sends from its own UDP source port.
//!
//! NICs and kernels spread received packets by port (RSS), as they do for VXLAN. Each lane also has
//! its own counters, so a delayed lane does not fall out of the replay window. Lane 0 is the
//! router's main port, which is always open. Relayed paths and inter-site links use no other.
//!
//! A firewall or NAT may block the other ports, so a thread whose lane does not answer probes falls
//! back to lane 0. Every lane is probed once when the session begins, because a flow cannot change
//! to it later without reordering. After that, probes follow the traffic of the lane's thread.

use std::time::{Duration, Instant};

/// The number of unacknowledged probes after which a lane is closed: one second, with a heartbeat
/// every 250 ms.
const MAX_UNACKED: u8 = 4;
/// The number of unacknowledged probes after which only traffic causes another.
const MAX_TRIES: u8 = 2 * MAX_UNACKED;
/// The minimum interval between probes. Heartbeat acks trigger them, so without this limit a burst
/// of delayed acks could close a lane.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// A padded probe is due once the thread has sent this many times its length, which bounds the
/// overhead of probing.
const TRAFFIC_PER_PROBE: usize = 16;
/// The interval between the unpadded probes of an open lane with less traffic than that.
const SPARSE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a thread must be idle before it returns from lane 0 to its own lane. By then, its
/// earlier frames should have left the receiver's queues, so the switch causes no reordering.
const PAUSE: Duration = Duration::from_millis(100);

/// The lanes to one peer.
pub(super) struct Lanes {
    /// The lanes, starting with lane 1.
    all: Vec<Lane>,
    next_probes: Instant,
}

#[derive(Clone)]
struct Lane {
    /// The probes sent since the last ack. It starts at `MAX_UNACKED`, so that a new lane is closed
    /// and has a probe due.
    unacked: u8,
    /// Whether the lane's thread sent its last frame on it, rather than on lane 0.
    is_used: bool,
    /// The earliest time at which the thread can return to this lane without reordering frames.
    usable_from: Instant,
    /// Whether the thread may move to this lane once without waiting for `usable_from` (see
    /// `Lanes::open_late`).
    is_late: bool,
    probed_at: Instant,
    /// The bytes that the thread has sent since then, and the length of the longest datagram.
    sent: usize,
    longest: usize,
}

impl Lane {
    fn is_open(&self) -> bool {
        self.unacked < MAX_UNACKED
    }

    /// Returns the padded length of the probe that is due, if any. `full` is that of the path MTU.
    fn due_probe(&self, full: usize, now: Instant) -> Option<usize> {
        if (1..MAX_TRIES).contains(&self.unacked) {
            return Some(full);
        }
        if self.sent == 0 {
            return None;
        }
        // A short probe must not open a lane that loses long datagrams.
        let length = if self.is_open() {
            self.longest.min(full)
        } else {
            full
        };
        if self.sent >= TRAFFIC_PER_PROBE * length {
            return Some(length);
        }
        (self.is_open() && now >= self.probed_at + SPARSE_INTERVAL).then_some(0)
    }
}

impl Lanes {
    /// Creates the lanes for `threads` workers. All except lane 0 start closed.
    pub(super) fn new(threads: u8, now: Instant) -> Self {
        let closed = Lane {
            unacked: MAX_UNACKED,
            is_used: false,
            usable_from: now,
            is_late: false,
            probed_at: now,
            sent: 0,
            longest: 0,
        };
        Self {
            all: vec![closed; threads.saturating_sub(1).into()],
            next_probes: now,
        }
    }

    /// Notes that the first probes are deferred, so that threads may start on lane 0. Each may then
    /// move to its own lane once without a pause, at the risk of reordering. Otherwise a flow that
    /// runs through a restart of the router, and never pauses, would stay on lane 0.
    pub(super) fn open_late(&mut self) {
        for lane in &mut self.all {
            lane.is_late = true;
        }
    }

    /// Returns the lane on which a worker thread sends now: its own if usable, otherwise lane 0.
    pub(super) fn choose(&mut self, thread: u8, now: Instant) -> u8 {
        let Some(lane) = self.lane(thread) else {
            return 0;
        };
        lane.is_used = lane.is_open() && (lane.is_used || lane.is_late || now >= lane.usable_from);
        lane.is_late &= !lane.is_used;
        lane.usable_from = now + PAUSE;
        if lane.is_used { thread } else { 0 }
    }

    /// Records that a thread has sent `bytes`, in datagrams of at most `longest` bytes.
    pub(super) fn record_sent(&mut self, thread: u8, bytes: usize, longest: usize) {
        if let Some(lane) = self.lane(thread) {
            lane.sent = lane.sent.saturating_add(bytes);
            lane.longest = lane.longest.max(longest);
        }
    }

    /// Returns the lanes to probe after a heartbeat ack, each with the padded length of its probe.
    /// `full` is the longest UDP payload that the path carries.
    pub(super) fn probe(&mut self, full: usize, now: Instant) -> Vec<(u8, usize)> {
        let mut probes = Vec::new();
        if now < self.next_probes {
            return probes;
        }
        self.next_probes = now + PROBE_INTERVAL;
        for (number, lane) in (1..).zip(&mut self.all) {
            let Some(length) = lane.due_probe(full, now) else {
                continue;
            };
            lane.unacked = lane.unacked.saturating_add(1);
            lane.probed_at = now;
            lane.sent = 0;
            lane.longest = 0;
            probes.push((number, length));
        }
        probes
    }

    /// Whether an open lane waits for the ack of a probe.
    pub(super) fn awaits_ack(&self) -> bool {
        self.all
            .iter()
            .any(|lane| lane.is_open() && lane.unacked > 0)
    }

    /// Handles the ack of a lane probe.
    pub(super) fn handle_ack(&mut self, number: u8) {
        if let Some(lane) = self.lane(number) {
            lane.unacked = 0;
        }
    }

    /// Returns the number of open lanes, including lane 0.
    pub(super) fn count_open(&self) -> usize {
        1 + self.all.iter().filter(|lane| lane.is_open()).count()
    }

    fn lane(&mut self, number: u8) -> Option<&mut Lane> {
        self.all.get_mut(usize::from(number.checked_sub(1)?))
    }
}
