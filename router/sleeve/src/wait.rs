//! Decides how a worker waits for its next packet. A wake-up costs more than forwarding one.
//!
//! | Traffic | The worker | See |
//! |---|---|---|
//! | A conversation: each packet is soon answered | polls | `polling.rs` |
//! | A fast stream of small packets one way | naps, so the sender wakes no thread | below |
//! | Bulk from a distant gateway | pauses that socket | `moderation.rs` |
//! | Anything else | sleeps until there is input | |
//!
//! The worker reports each read, and asks [`Waiter::next`] when it has nothing left to forward.
//! What it reads between two waits is a *round*.
//!
//! A nap is a sleep that no packet ends, like NAPI's deferred interrupt. The worker begins to nap
//! after several rounds at a rate at which a nap gathers a few packets, and stops when they do not.

mod moderation;
mod polling;
#[cfg(test)]
mod tests;

pub(crate) use polling::{Poll, Polled, Pollers};

use moderation::Moderation;
use polling::Polling;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// The length of a nap. The kernel's timer slack adds up to 50 µs.
pub(crate) const NAP: Duration = Duration::from_micros(50);
/// The longest mean interval between the packets of a stream. A nap then gathers three.
const STREAM_INTERVAL: Duration = Duration::from_micros(33);
/// The most packets in a round of a stream. A busier worker has few wake-ups to save, and a nap
/// would lengthen its next round by more than its own length.
const STREAM_PACKETS: usize = 64;
/// A read of this many bytes fills two GSO frames, so waiting for more would gain little.
const FULL: usize = 128 << 10;

/// Where a worker reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Input {
    /// The bridge.
    Capture,
    /// A UDP socket that is never paused.
    Socket,
    /// One of the two UDP sockets for distant gateways, by its index.
    Distant(usize),
}

/// What a worker has read: frames from the bridge, or datagrams from the network.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Read {
    pub packets: usize,
    pub bytes: usize,
}

/// How a worker waits.
#[derive(Debug)]
pub(crate) enum Wait {
    /// It looks for input without sleeping, and passes the result to [`Waiter::handle_polled`].
    /// If it has found none, it asks again.
    Poll(Poll),
    /// It sleeps for [`NAP`] whatever arrives, and then looks for input once.
    Nap,
    /// It sleeps until there is input, or until the pause of a socket ends at this time.
    Until(Instant),
    /// It sleeps until there is input.
    Sleep,
}

/// The reads between two waits.
#[derive(Debug, Clone, Copy)]
struct Round {
    began: Instant,
    read: Read,
    /// Whether its last packet came from the bridge.
    is_outbound: bool,
    /// How often the direction of the host's traffic has changed.
    turns: usize,
}

/// How well the last rounds fit a pattern. A few rounds that do not fit leave it established.
#[derive(Debug, Default)]
struct Score(u8);

impl Score {
    const ESTABLISHED: u8 = 8;
    const HIGHEST: u8 = 16;

    fn raise(&mut self) {
        self.0 = (self.0 + 1).min(Self::HIGHEST);
    }

    fn lower(&mut self, by: u8) {
        self.0 = self.0.saturating_sub(by);
    }

    fn is_established(&self) -> bool {
        self.0 >= Self::ESTABLISHED
    }
}

/// The state of one worker.
pub(crate) struct Waiter {
    pollers: Arc<Pollers>,
    polling: Polling,
    moderation: [Moderation; 2],
    stream: Score,
    round: Option<Round>,
    /// When the last complete round began.
    last_round: Instant,
}

impl Waiter {
    pub(crate) fn new(pollers: Arc<Pollers>, now: Instant) -> Self {
        Self {
            polling: Polling::new(Arc::clone(&pollers), now),
            pollers,
            moderation: Default::default(),
            stream: Score::default(),
            round: None,
            last_round: now,
        }
    }

    /// Handles a read, which may be empty.
    pub(crate) fn handle_read(&mut self, input: Input, read: Read, now: Instant) {
        if let Input::Distant(index) = input {
            self.moderation[index].record(read, now);
        }
        if read.packets == 0 {
            return;
        }
        let is_outbound = input == Input::Capture;
        let round = self.round.get_or_insert(Round {
            began: now,
            read: Read::default(),
            is_outbound,
            turns: 0,
        });
        round.read.packets += read.packets;
        round.read.bytes += read.bytes;
        round.is_outbound = is_outbound;
        round.turns += usize::from(self.pollers.is_turn(is_outbound));
    }

    /// Handles the end of a [`Wait::Poll`].
    pub(crate) fn handle_polled(&mut self, polled: Polled) {
        self.polling.handle_polled(polled);
    }

    /// Returns when a socket for distant gateways must be read next, if it is paused. That read
    /// ends the pause.
    pub(crate) fn paused_until(&self, index: usize) -> Option<Instant> {
        self.moderation[index].paused_until()
    }

    /// Ends the round, and returns how to wait for the next.
    pub(crate) fn next(&mut self, now: Instant) -> Wait {
        let round = self.round.take();
        if let Some(round) = &round {
            self.score_stream(round);
            self.polling.handle_round(round, now);
        }

        let pauses = self.moderation.iter().filter_map(Moderation::paused_until);
        if let Some(end) = pauses.min() {
            Wait::Until(end)
        } else if round.is_none() {
            // The last poll or nap has found nothing.
            self.stream.lower(4);
            Wait::Sleep
        } else if self.stream.is_established() {
            Wait::Nap
        } else {
            self.polling.begin().map_or(Wait::Sleep, Wait::Poll)
        }
    }

    fn score_stream(&mut self, round: &Round) {
        let period = round.began.saturating_duration_since(self.last_round);
        self.last_round = round.began;
        let Read { packets, bytes } = round.read;
        if packets > STREAM_PACKETS || bytes >= FULL {
            self.stream = Score::default();
        } else if round.turns > 0 {
            self.stream.lower(4);
        } else if period.as_nanos() > STREAM_INTERVAL.as_nanos() * packets as u128 {
            self.stream.lower(2);
        } else {
            self.stream.raise();
        }
    }
}
