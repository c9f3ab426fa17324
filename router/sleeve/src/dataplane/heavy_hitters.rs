//! Heavy-hitter detection: finds the containers that flood most, so that they reach the limit between sites first.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_mac::MacAddr;

use crate::queue;

/// The measurement period. All counts are reset when it ends.
const PERIOD: Duration = Duration::from_millis(100);
/// The cost per period that a sender must exceed to be a heavy hitter: about 1,400 short frames/s, or 6 Mbit/s.
const MIN_COST: usize = 128 << 10;

/// Tracks the forwarding cost (bytes plus a fixed cost per frame) of each source MAC in the current period.
#[derive(Debug)]
pub(super) struct HeavyHitters {
    since: Instant,
    costs: BTreeMap<MacAddr, usize>,
    highest: usize,
}

impl HeavyHitters {
    /// Creates an empty tracker whose measurement period starts at `now`.
    pub(super) fn new(now: Instant) -> Self {
        Self { since: now, costs: BTreeMap::new(), highest: 0 }
    }

    /// Charges `sender` for `copies` copies of a frame of `length` bytes. Returns whether the sender is a heavy hitter,
    /// meaning that its cost exceeds both [`MIN_COST`] and half the cost of the top sender.
    pub(super) fn count(&mut self, sender: MacAddr, length: usize, copies: usize, now: Instant) -> bool {
        if now >= self.since + PERIOD {
            *self = Self::new(now);
        }
        let cost = self.costs.entry(sender).or_default();
        *cost += queue::cost(length) * copies;
        self.highest = self.highest.max(*cost);
        *cost > threshold(self.highest)
    }
}

fn threshold(highest: usize) -> usize {
    MIN_COST.max(highest / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heavy_hitters_are_the_top_senders_of_the_current_period() {
        #[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
        let start = Instant::now();
        let mut heavy_hitters = HeavyHitters::new(start);
        let mut send =
            |sender, frames, now| heavy_hitters.count(MacAddr::new([2, 0, 0, 0, 0, sender]), 60, frames, now);
        assert!(!send(1, 100, start), "the top sender, but below the minimum cost");
        assert!(send(2, 9000, start) && send(3, 5000, start));
        assert!(!send(1, 4000, start));
        assert!(!send(2, 1, start + PERIOD));
    }
}
