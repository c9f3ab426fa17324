//! A bounded set of slots, shared fairly among clients.
//!
//! While slots are free, a client may take any number. When all are taken, a client with fewer
//! slots evicts the oldest entry of the busiest client, and the busiest client gets no more.

use std::collections::BTreeMap;

/// The occupied slots, each with its sender (`S`) and its value (`T`).
#[derive(Debug)]
pub(crate) struct Slots<S, T> {
    limit: usize,
    /// The occupied slots, oldest first.
    taken: Vec<(S, T)>,
    /// How often each sender was refused or evicted.
    losses: BTreeMap<S, u64>,
}

impl<S: Ord, T> Slots<S, T> {
    /// Creates `limit` free slots.
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            limit,
            taken: Vec::new(),
            losses: BTreeMap::new(),
        }
    }

    /// Frees every slot whose value satisfies `is_done`.
    pub(crate) fn release(&mut self, is_done: impl Fn(&T) -> bool) {
        self.taken.retain(|(_, value)| !is_done(value));
    }

    /// Stores the result of `make` in a slot, dropping the evicted value if any. Returns false if
    /// the sender gets no slot.
    pub(crate) fn take(&mut self, sender: S, make: impl FnOnce() -> T) -> bool {
        if self.taken.len() >= self.limit {
            let Some(victim) = self.victim(&sender) else {
                *self.losses.entry(sender).or_default() += 1;
                return false;
            };
            let (evicted, _) = self.taken.remove(victim);
            *self.losses.entry(evicted).or_default() += 1;
        }
        self.taken.push((sender, make()));
        true
    }

    /// Returns how often each sender was refused or evicted since the last call.
    pub(crate) fn take_losses(&mut self) -> BTreeMap<S, u64> {
        std::mem::take(&mut self.losses)
    }

    /// Returns the index of the busiest sender's oldest slot, if that sender has more slots than
    /// `newcomer`.
    fn victim(&self, newcomer: &S) -> Option<usize> {
        let mut counts: BTreeMap<&S, usize> = BTreeMap::new();
        for (sender, _) in &self.taken {
            *counts.entry(sender).or_default() += 1;
        }
        let most = counts.values().max();
        if counts.get(newcomer) == most {
            return None;
        }
        self.taken
            .iter()
            .position(|(sender, _)| counts.get(sender) == most)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busiest_sender_loses_its_oldest_slot_and_gets_no_other() {
        let mut slots = Slots::new(4);
        assert!(slots.take("quiet", || 0));
        assert_eq!(
            (1..100)
                .filter(|number| slots.take("greedy", || *number))
                .count(),
            3
        );
        assert!(slots.take("late", || 100) && !slots.take("greedy", || 101));
        assert_eq!(
            slots.taken,
            [("quiet", 0), ("greedy", 2), ("greedy", 3), ("late", 100)]
        );
        assert_eq!(slots.take_losses(), [("greedy", 98)].into());
        slots.release(|number| *number == 0);
        assert!(slots.take("greedy", || 102));
    }
}
