//! Rate limits flooding between sites, where each flooded frame costs one copy per remote peer.

use std::time::{Duration, Instant};

/// The default limit, in copies per second: a 100 Mbit/s video stream (9,500 frames/s) to four remote hosts.
pub const SITE_FLOOD_LIMIT: u32 = 40_000;
/// The burst allowance of a heavy hitter, as time at the sustained rate. Other senders may burst twice as long.
const BURST: Duration = Duration::from_secs(1);

/// A leaky bucket for flooded copies (the generic cell rate algorithm).
#[derive(Debug)]
pub(super) struct FloodLimit {
    /// The theoretical arrival time: when the copies counted so far would all have been sent at the sustained rate.
    used_until: Instant,
    /// The interval between two copies at the sustained rate.
    per_copy: Duration,
}

impl FloodLimit {
    /// Creates a limiter with its full burst allowance.
    pub(super) fn new(per_second: u32, now: Instant) -> Self {
        Self { used_until: now, per_copy: Duration::from_secs(1) / per_second.max(1) }
    }

    /// Whether the next flooded frame exceeds the rate limit. The check is made once per frame, not per copy, so all
    /// peers receive the same frames. Heavy hitters reach the limit first, which leaves capacity for other senders.
    pub(super) fn is_reached(&self, by_heavy_hitter: bool, now: Instant) -> bool {
        self.used_until >= now + if by_heavy_hitter { BURST } else { 2 * BURST }
    }

    /// Charges one copy of a flooded frame against the rate limit.
    pub(super) fn count(&mut self, now: Instant) {
        self.used_until = self.used_until.max(now) + self.per_copy;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Offers `frames` frames, one per millisecond, each for `peers` peers. Returns how many pass.
    fn copied(frames: u32, peers: u32) -> u32 {
        #[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
        let start = Instant::now();
        let mut limit = FloodLimit::new(4000, start);
        let sent = |frame: &u32| {
            let now = start + Duration::from_millis(1) * *frame;
            let passes = !limit.is_reached(true, now);
            (0..peers).filter(|_| passes).for_each(|_| limit.count(now));
            passes
        };
        (0..frames).filter(sent).count().try_into().unwrap()
    }

    #[test]
    fn copies_pass_at_the_given_rate_plus_a_burst() {
        assert_eq!(copied(60_000, 4), 60_000);
        let passed = copied(60_000, 8);
        assert!((30_000..31_000).contains(&passed), "{passed}");
        assert_eq!(copied(1, 100_000), 1, "one frame goes to all peers, however many they are");
    }
}
