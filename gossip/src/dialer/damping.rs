//! Flap damping: after a path has failed, it is not dialled as a better path for a while.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Each return to a path that fails again loses frames, so the hold-down grows quickly.
const SHORTEST: Duration = Duration::from_secs(30);
const GROWTH: u32 = 4;
/// A failure this long after the last hold-down counts as the first. A path that fails more rarely
/// moves traffic less than once a minute.
const FORGET_AFTER: Duration = Duration::from_secs(120);

#[derive(Debug)]
struct HoldDown {
    until: Instant,
    length: Duration,
}

/// The failed paths to one peer, by its address.
#[derive(Debug, Default)]
pub(super) struct Damping(BTreeMap<IpAddr, HoldDown>);

impl Damping {
    /// Notes a failure, and returns the length of the hold-down.
    pub(super) fn fail(
        &mut self,
        address: IpAddr,
        loses_only_frames: bool,
        now: Instant,
    ) -> Duration {
        self.0.retain(|_, last| now < last.until + FORGET_AFTER);
        let length = match self.0.get(&address) {
            Some(last) => (last.length * GROWTH).clamp(SHORTEST, super::LONGEST_PAUSE),
            // Probation cannot test whether frames pass.
            None if loses_only_frames => SHORTEST,
            // The probation of the next session shows whether the path is back.
            None => Duration::ZERO,
        };
        let until = now + length;
        self.0.insert(address, HoldDown { until, length });
        length
    }

    /// The end of a path's last hold-down, which may have passed.
    pub(super) fn held_until(&self, address: IpAddr) -> Option<Instant> {
        Some(self.0.get(&address)?.until)
    }
}
