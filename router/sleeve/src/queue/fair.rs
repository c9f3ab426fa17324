//! The scheduler of FQ-CoDel: deficit round robin, with priority for queues that were idle (RFC
//! 8290, section 4.2).

use super::{Dequeued, Discipline, Queued};
use std::{
    collections::{BTreeMap, VecDeque},
    time::Instant,
};

/// Serves queues of type `Q` equally: each may send the cost `QUANTUM` per round. Only active
/// queues take memory.
#[derive(Default)]
pub(super) struct Fair<Q, const QUANTUM: usize> {
    queues: BTreeMap<u64, Active<Q>>,
    /// The queues in their first round, which are served first.
    new: VecDeque<u64>,
    /// All other queues.
    old: VecDeque<u64>,
    memory: usize,
}

#[derive(Default)]
struct Active<Q> {
    queue: Q,
    /// The cost sent in this round, including the excess of the last one.
    spent: usize,
}

impl<Q: Discipline, const QUANTUM: usize> Discipline for Fair<Q, QUANTUM> {
    type Key = (u64, Q::Key);

    fn push(&mut self, (key, inner): Self::Key, queued: Queued) {
        self.memory += queued.memory;
        let active = self.queues.entry(key).or_insert_with(|| {
            self.new.push_back(key);
            Active::default()
        });
        active.queue.push(inner, queued);
    }

    fn pop(&mut self, now: Instant, out: &mut Dequeued) -> Option<usize> {
        loop {
            let is_new = !self.new.is_empty();
            let list = if is_new { &mut self.new } else { &mut self.old };
            let key = *list.front()?;
            let Active { queue, spent } =
                self.queues.get_mut(&key).expect("a listed queue is active");
            let before = queue.memory();
            if *spent >= QUANTUM {
                // The queue has used up this round, and moves to the back.
                *spent -= QUANTUM;
            } else if let Some(cost) = queue.pop(now, out) {
                *spent += cost;
                // This includes what CoDel has dropped. It never drops a queue's last packet, so a
                // `pop` that returns `None` has freed nothing.
                self.memory -= before - queue.memory();
                return Some(cost);
            } else if !is_new {
                list.pop_front();
                self.queues.remove(&key);
                continue;
            }
            // A new queue becomes old even if it is empty. Otherwise it could stay new and starve
            // the others.
            list.pop_front();
            self.old.push_back(key);
        }
    }

    fn memory(&self) -> usize {
        self.memory
    }

    /// Drops from the longest queues, an eighth at a time, so that the search is shared by many
    /// drops.
    fn shrink_to(&mut self, limit: usize, out: &mut Dequeued) {
        while self.memory > limit {
            let longest = self
                .queues
                .values()
                .map(|active| active.queue.memory())
                .max()
                .unwrap_or(0);
            for active in self.queues.values_mut() {
                active.queue.shrink_to(longest / 8 * 7, out);
            }
            self.memory = self
                .queues
                .values()
                .map(|active| active.queue.memory())
                .sum();
        }
    }
}
