//! A timer queue with one timer per key, such as a peer. Due timers are found without scanning all
//! keys.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// A timer queue that holds at most one timer per key.
#[derive(Clone, Debug)]
pub struct Timers<K> {
    by_key: BTreeMap<K, Instant>,
    queue: BTreeSet<(Instant, K)>,
}

impl<K> Default for Timers<K> {
    fn default() -> Self {
        Self {
            by_key: BTreeMap::new(),
            queue: BTreeSet::new(),
        }
    }
}

impl<K: Clone + Ord> Timers<K> {
    /// Sets the timer of a key, or clears it with `None`.
    pub fn set(&mut self, key: K, when: Option<Instant>) {
        let before = match when {
            Some(when) => self.by_key.insert(key.clone(), when),
            None => self.by_key.remove(&key),
        };
        if before == when {
            return;
        }
        if let Some(before) = before {
            self.queue.remove(&(before, key.clone()));
        }
        if let Some(when) = when {
            self.queue.insert((when, key));
        }
    }

    /// When the timer of a key expires.
    pub(crate) fn get(&self, key: &K) -> Option<Instant> {
        self.by_key.get(key).copied()
    }

    /// Sets the timer of a key, unless it is already set to expire earlier.
    pub(crate) fn set_no_later(&mut self, key: K, when: Instant) {
        let when = self.get(&key).map_or(when, |before| when.min(before));
        self.set(key, Some(when));
    }

    /// Clears the first timer that has expired, and returns its key.
    pub fn take_due(&mut self, now: Instant) -> Option<K> {
        let (_, key) = self.queue.first().filter(|(when, _)| *when <= now)?.clone();
        self.set(key.clone(), None);
        Some(key)
    }

    /// When the next timer expires.
    #[must_use]
    pub fn next(&self) -> Option<Instant> {
        self.queue.first().map(|(when, _)| *when)
    }

    /// Returns the keys whose timers have expired, in key order. They stay expired until they are
    /// set again.
    #[must_use]
    pub fn due(&self, now: Instant) -> Vec<K> {
        let mut due: Vec<K> = self
            .queue
            .iter()
            .take_while(|(when, _)| *when <= now)
            .map(|(_, key)| key.clone())
            .collect();
        due.sort_unstable();
        due
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::time::Duration;

    proptest! {
        #[test]
        fn timers_behave_like_a_plain_map(
            steps in proptest::collection::vec((0_u8..6, proptest::option::of(0_u64..20)), 0..60),
            now in 0_u64..20,
        ) {
            let start = Instant::now();
            let at = |seconds| start + Duration::from_secs(seconds);
            let (mut timers, mut plain) = (Timers::default(), BTreeMap::new());
            for (who, when) in steps {
                timers.set(who, when.map(at));
                plain.insert(who, when.map(at));
                prop_assert_eq!(timers.next(), plain.values().flatten().min().copied());
            }
            let due = plain.iter().filter(|(_, when)| when.is_some_and(|when| when <= at(now)));
            prop_assert_eq!(timers.due(at(now)), due.map(|(who, _)| *who).collect::<Vec<_>>());
        }
    }
}
