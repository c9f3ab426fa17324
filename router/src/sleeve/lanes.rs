//! Lanes let two hosts use all their processors: each thread sends from a UDP port of its own.
//!
//! Network cards and kernels spread what arrives by its ports, as they do for VXLAN. A lane also has its own counters, so one
//! that is held up does not fall out of the replay window. Lane 0 is the router's own port, which always works.
//!
//! A firewall or a NAT may not let another port through. So each time the straight path answers a heartbeat, the lanes are
//! probed at full size, and the frames of a thread whose lane is silent take lane 0. They return only after a pause, because they
//! could overtake those that still wait at the other host. Relays and links between sites have no lanes.

use std::time::{Duration, Instant};

/// A lane is closed when this many probes have gone out since its last answer. With a heartbeat every 250 ms, that takes a second.
const UNANSWERED: u8 = 4;
/// The shortest time between two probes of a lane. Heartbeats that were held up are answered all at once.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// After this time without a frame, those that were sent before have left the other host's queues.
const PAUSE: Duration = Duration::from_millis(100);

/// The lanes to one peer, beginning with lane 1.
pub struct Lanes {
    all: Vec<Lane>,
    next_probes: Instant,
}

#[derive(Clone)]
struct Lane {
    unanswered: u8,
    /// Whether the last frame of its thread took it.
    is_used: bool,
    /// From then on, the thread has paused.
    paused_at: Instant,
}

impl Lanes {
    /// Lanes for this many threads. All but the first are closed.
    pub fn new(threads: u8, now: Instant) -> Self {
        let closed = Lane { unanswered: UNANSWERED, is_used: false, paused_at: now };
        Self { all: vec![closed; threads.saturating_sub(1).into()], next_probes: now }
    }

    /// The lane for the frames that this thread sends now.
    pub fn choose(&mut self, thread: u8, now: Instant) -> u8 {
        let Some(lane) = self.lane(thread) else { return 0 };
        lane.is_used = lane.unanswered < UNANSWERED && (lane.is_used || now >= lane.paused_at);
        lane.paused_at = now + PAUSE;
        if lane.is_used { thread } else { 0 }
    }

    /// The straight path has answered. Returns the lanes to probe: while it carries no frames, only those in doubt.
    pub fn probe(&mut self, is_busy: bool, now: Instant) -> Vec<u8> {
        let mut probed = Vec::new();
        if now >= self.next_probes {
            self.next_probes = now + PROBE_INTERVAL;
            for (number, lane) in (1..).zip(&mut self.all).filter(|(_, lane)| is_busy || lane.unanswered > 0)
            {
                lane.unanswered = lane.unanswered.saturating_add(1);
                probed.push(number);
            }
        }
        probed
    }

    /// The probe of a lane was answered.
    pub fn answered(&mut self, number: u8) {
        if let Some(lane) = self.lane(number) {
            lane.unanswered = 0;
        }
    }

    /// How many lanes are open, with lane 0.
    pub fn open(&self) -> usize {
        1 + self.all.iter().filter(|lane| lane.unanswered < UNANSWERED).count()
    }

    fn lane(&mut self, number: u8) -> Option<&mut Lane> {
        self.all.get_mut(usize::from(number.checked_sub(1)?))
    }
}
