//! CoDel (RFC 8289): a FIFO that absorbs bursts, and signals congestion at a rising rate while its
//! delay stays high.

use super::{Dequeued, Discipline, Queued};
use crate::drop_reason::DropReason;
use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

/// The acceptable standing delay (section 4.3).
pub(super) const TARGET: Duration = Duration::from_millis(5);
/// How long the delay may exceed the target: the time that a distant sender needs to react (section
/// 4.2).
pub(super) const INTERVAL: Duration = Duration::from_millis(100);

/// The queue of one flow.
#[derive(Default)]
pub(super) struct Codel {
    packets: VecDeque<Queued>,
    memory: usize,
    state: State,
    /// Sets the rate of signals: they are `INTERVAL / √count` apart.
    count: u32,
    /// The value of `count` when the last dropping state began.
    initial_count: u32,
    last_signal: Option<Instant>,
}

#[derive(Default, Clone, Copy)]
enum State {
    #[default]
    BelowTarget,
    AboveTarget {
        since: Instant,
    },
    Dropping {
        next: Instant,
    },
}

impl Codel {
    fn pop_front(&mut self) -> Option<Queued> {
        let queued = self.packets.pop_front()?;
        self.memory -= queued.memory;
        Some(queued)
    }

    /// Decides whether to mark or drop the packet that has just left the queue after `delay`.
    fn should_signal(&mut self, delay: Duration, now: Instant) -> bool {
        let due = match self.state {
            // The last packet is never dropped. `Fair::pop` relies on that: it updates its memory
            // count only when a queue returns a packet.
            _ if delay < TARGET || self.packets.is_empty() => {
                self.state = State::BelowTarget;
                return false;
            }
            State::BelowTarget => {
                self.state = State::AboveTarget { since: now };
                return false;
            }
            State::AboveTarget { since } if now >= since + INTERVAL => {
                // Resume near the rate that controlled the queue last time (section 5.5).
                let is_recent = self
                    .last_signal
                    .is_some_and(|last| now < last + 16 * INTERVAL);
                self.count = if is_recent {
                    (self.count - self.initial_count).max(1)
                } else {
                    1
                };
                self.initial_count = self.count;
                now
            }
            State::Dropping { next } if now >= next => {
                self.count = self.count.saturating_add(1);
                next
            }
            State::AboveTarget { .. } | State::Dropping { .. } => return false,
        };

        self.state = State::Dropping {
            next: due + INTERVAL.div_f64(f64::from(self.count).sqrt()),
        };
        self.last_signal = Some(now);
        true
    }
}

impl Discipline for Codel {
    type Key = ();

    fn push(&mut self, (): (), queued: Queued) {
        self.memory += queued.memory;
        self.packets.push_back(queued);
    }

    fn pop(&mut self, now: Instant, out: &mut Dequeued) -> Option<usize> {
        loop {
            let Queued {
                mut packet,
                cost,
                since,
                ..
            } = self.pop_front()?;
            if self.should_signal(now.saturating_duration_since(since), now) {
                if !packet.mark() {
                    out.dropped.push((packet, DropReason::Congestion));
                    continue;
                }
                out.marked += 1;
            }
            out.packets.push(packet);
            return Some(cost);
        }
    }

    fn memory(&self) -> usize {
        self.memory
    }

    /// Drops the oldest packets, so that the sender notices the loss sooner.
    fn shrink_to(&mut self, limit: usize, out: &mut Dequeued) {
        while self.memory > limit
            && let Some(Queued { packet, .. }) = self.pop_front()
        {
            out.dropped.push((packet, DropReason::QueueFull));
        }
    }
}
