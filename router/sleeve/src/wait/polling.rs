//! Polling during a conversation, in which a client waits for each answer.
//!
//! A request and its answer wake a worker four times. So once the traffic has changed direction
//! several times in quick succession, the worker looks for the next packet instead of sleeping. It
//! yields between two looks, because the program that will send this packet may need its CPU.
//!
//! The window adapts as in Linux's haltpoll: it grows when the packet came soon after it had
//! closed, and shrinks when the packet came late. There is one for each direction, because a local
//! container usually answers sooner than a peer.
//!
//! Polling is a bet, and the worker sleeps while it is too far behind on either of two accounts.
//! A failed poll wastes CPU time. A yield to a busy program delays the packet by a time slice,
//! which a wake-up would have interrupted. Successful polls make up for that delay, so a rare one
//! does not stop polling, but a busy host does. Only time with traffic forgives a debt.

use super::{Round, Score};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, Ordering},
    },
    time::{Duration, Instant},
};

const FIRST_WINDOW: Duration = Duration::from_micros(25);
const LONGEST_WINDOW: Duration = Duration::from_micros(200);
/// A longer silence ends a conversation. With such round trips, wake-ups add little to the latency,
/// and polling for the local container alone would multiply the CPU time.
const SILENCE: Duration = Duration::from_micros(500);
/// The most packets in a round of a conversation, such as an ACK and an answer. More come from
/// concurrent requests or from bulk traffic, which share each wake-up.
const ROUND_PACKETS: usize = 2;
const ROUND_BYTES: usize = 16 << 10;
/// The failed polls of all workers take at most one part in this many of a CPU, after a burst.
const WASTE_SHARE: u32 = 20;
const WASTE_BURST: Duration = Duration::from_millis(10);
/// Long yields cost a worker's traffic at most one part in this many of its time, after a burst.
const DELAY_SHARE: u32 = 200;
const DELAY_BURST: Duration = Duration::from_millis(10);
/// The latency that a successful poll saves. A wake-up takes about twice as long in a virtual
/// machine.
const WAKE_UP: Duration = Duration::from_micros(10);
/// The most workers that poll at once: one for each direction of a conversation.
const POLLERS: u8 = 2;

/// What the workers of a host know together.
#[derive(Debug)]
pub(crate) struct Pollers {
    workers: u8,
    is_allowed: AtomicBool,
    polling: AtomicU8,
    /// The direction of the last read. A request and its answer may pass different workers.
    was_outbound: AtomicBool,
}

impl Pollers {
    /// Creates the state for this many workers, which may not poll yet.
    pub(crate) fn new(workers: u8) -> Self {
        Self {
            workers,
            is_allowed: AtomicBool::new(false),
            polling: AtomicU8::new(0),
            was_outbound: AtomicBool::new(false),
        }
    }

    /// Allows or forbids polling. It would use up a CPU quota, and a real-time thread's yield lets
    /// no container run.
    pub(crate) fn set_allowed(&self, is_allowed: bool) {
        self.is_allowed.store(is_allowed, Ordering::Relaxed);
    }

    /// Records the direction of a read, and returns whether the last one had the other.
    pub(super) fn is_turn(&self, is_outbound: bool) -> bool {
        self.was_outbound.swap(is_outbound, Ordering::Relaxed) != is_outbound
    }
}

/// The permission to poll. Dropping it lets another worker poll.
#[derive(Debug)]
pub(crate) struct Poll {
    /// How long to look for input.
    pub window: Duration,
    pollers: Arc<Pollers>,
}

impl Drop for Poll {
    fn drop(&mut self) {
        self.pollers.polling.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The result of a poll.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Polled {
    /// Its length, with the time in which other threads ran. Zero if the input was already there.
    pub took: Duration,
    pub has_input: bool,
}

/// The state of one worker.
pub(super) struct Polling {
    pollers: Arc<Pollers>,
    conversation: Score,
    /// The windows after an inbound and after an outbound round.
    windows: [Duration; 2],
    /// The direction of the last round, and when it ended.
    was_outbound: bool,
    idle_since: Instant,
    /// The time of failed polls that is not yet forgiven, times the number of workers.
    wasted: Duration,
    /// The delay by long yields that is neither forgiven nor made up for.
    delayed: Duration,
}

impl Polling {
    pub(super) fn new(pollers: Arc<Pollers>, now: Instant) -> Self {
        Self {
            pollers,
            conversation: Score::default(),
            windows: [Duration::ZERO; 2],
            was_outbound: false,
            idle_since: now,
            wasted: Duration::ZERO,
            delayed: Duration::ZERO,
        }
    }

    /// Handles a round that ends now.
    pub(super) fn handle_round(&mut self, round: &Round, now: Instant) {
        let waited = round.began.saturating_duration_since(self.idle_since);
        let period = now.saturating_duration_since(self.idle_since).min(SILENCE);
        self.wasted = self.wasted.saturating_sub(period / WASTE_SHARE);
        self.delayed = self.delayed.saturating_sub(period / DELAY_SHARE);

        if waited > SILENCE {
            self.conversation = Score::default();
        } else if round.read.packets > ROUND_PACKETS || round.read.bytes > ROUND_BYTES {
            self.conversation.lower(4);
        } else if round.turns == 0 {
            self.conversation.lower(1);
        } else {
            self.conversation.raise();
        }

        let window = &mut self.windows[usize::from(self.was_outbound)];
        if waited > LONGEST_WINDOW {
            *window = Some(*window / 2)
                .filter(|half| *half >= FIRST_WINDOW)
                .unwrap_or_default();
        } else if waited > *window {
            *window = (*window * 2).clamp(FIRST_WINDOW, LONGEST_WINDOW);
        }
        self.was_outbound = round.is_outbound;
        self.idle_since = now;
    }

    /// Returns the permission to poll after the last round, if the worker should.
    pub(super) fn begin(&self) -> Option<Poll> {
        let window = self.window();
        let is_wanted = self.conversation.is_established()
            && !window.is_zero()
            && self.wasted < WASTE_BURST
            && self.delayed < DELAY_BURST
            && self.pollers.is_allowed.load(Ordering::Relaxed);
        let join = |polling| (is_wanted && polling < POLLERS).then_some(polling + 1);
        let polling = &self.pollers.polling;
        polling
            .try_update(Ordering::Relaxed, Ordering::Relaxed, join)
            .ok()?;
        Some(Poll {
            window,
            pollers: Arc::clone(&self.pollers),
        })
    }

    pub(super) fn handle_polled(&mut self, Polled { took, has_input }: Polled) {
        if !has_input {
            self.wasted += took.min(self.window()) * self.pollers.workers.into();
        } else if took > self.window() {
            // The limit is for a process that was stopped.
            self.delayed += (took - self.window()).min(DELAY_BURST);
        } else if !took.is_zero() {
            self.delayed = self.delayed.saturating_sub(WAKE_UP);
        }
    }

    fn window(&self) -> Duration {
        self.windows[usize::from(self.was_outbound)]
    }
}
