//! Tells a link that Weft has filled from a link that has become worse.
//!
//! Bulk traffic builds a queue on whichever link it takes. If that raised the link's cost, the
//! traffic would move to any idle link, however slow, and back. So a rise is discounted while the
//! load can explain it:
//!
//! | the load | the RTT | the cause |
//! |---|---|---|
//! | is light, or far below what filled the link | | the link |
//! | is steady | jumps, after a time without a queue | the link: it has a new route |
//! | is steady | has hardly grown, but packets are lost | the link |
//! | any other | | the load |

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use weft_sleeve::path::{LinkSample, Traffic};

/// The time over which the load is taken. It covers the delay with which a queue shows in a
/// sample's RTT and loss.
const WINDOW: Duration = Duration::from_secs(5);
/// Fewer bytes in a window are assumed to fill no link: 500 kbit/s.
const LIGHT: u64 = 62_500 * WINDOW.as_secs();
/// The growth of the RTT that counts as a queue or, between two samples, as a jump.
const GROWTH: Duration = Duration::from_millis(30);
/// How long a link counts as full after its last queue. This bridges the times in which TCP has
/// backed off.
const FULL_FOR: Duration = Duration::from_secs(15);

/// The bytes sent and received in a window.
type Load = [u64; 2];

/// Which degradation in a sample is put down to Weft's own traffic, and so must not raise the
/// link's cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Explained {
    Nothing,
    Delay,
    DelayAndLoss,
}

/// The recent load of one link.
#[derive(Debug, Default)]
pub(super) struct LinkLoad {
    /// The samples of two windows, oldest first.
    samples: VecDeque<(Instant, LinkSample)>,
    /// While the link is full: when it last had a queue, and the highest load with which it has had
    /// one.
    full: Option<(Instant, Load)>,
}

impl LinkLoad {
    /// Whether the load has recently built a queue.
    pub(super) fn is_full(&self) -> bool {
        self.full.is_some()
    }

    /// Takes a sample. `usual` is the link's RTT without a queue.
    pub(super) fn explain(
        &mut self,
        sample: LinkSample,
        usual: Duration,
        now: Instant,
    ) -> Explained {
        let previous = self.samples.back().map(|(_, previous)| previous.rtt);
        let [before, load] = self.add(sample, now);
        self.full = self
            .full
            .filter(|(queued_at, _)| now < *queued_at + FULL_FOR);
        let peak = self.full.map(|(_, peak)| peak).unwrap_or_default();
        // In the terms of the table above, a load that is not heavy is "light, or far below what
        // filled the link", and one that has not surged is "steady".
        let is_heavy = exceeds(load, peak.map(|bytes| bytes / 4));
        let has_surged = exceeds(load, before.map(|bytes| bytes + bytes / 2));
        let Some(previous) = previous.filter(|_| is_heavy) else {
            return Explained::Nothing;
        };

        let is_new_route = sample.rtt >= previous + GROWTH && !has_surged && !self.is_full();
        if is_new_route {
            return Explained::Nothing;
        }
        if sample.rtt >= usual + GROWTH {
            let peak = [peak[0].max(load[0]), peak[1].max(load[1])];
            self.full = Some((now, peak));
        }

        let had_queue = self
            .full
            .is_some_and(|(queued_at, _)| now < queued_at + WINDOW);
        if had_queue || has_surged {
            Explained::DelayAndLoss
        } else {
            Explained::Delay
        }
    }

    /// Stores a sample, and returns the load of the last two windows.
    fn add(&mut self, sample: LinkSample, now: Instant) -> [Load; 2] {
        self.samples.push_back((now, sample));
        // The byte counts are cumulative, so keep one sample from before both windows to subtract.
        while self
            .samples
            .get(1)
            .is_some_and(|(at, _)| *at + 2 * WINDOW <= now)
        {
            self.samples.pop_front();
        }
        let older = self.samples.partition_point(|(at, _)| *at + WINDOW <= now);
        let first = self.samples[0].1.traffic;
        let middle = self.samples[older.saturating_sub(1)].1.traffic;
        [between(first, middle), between(middle, sample.traffic)]
    }
}

fn between(earlier: Traffic, later: Traffic) -> Load {
    [
        later.sent.saturating_sub(earlier.sent),
        later.received.saturating_sub(earlier.received),
    ]
}

/// Whether a load is above a limit and not light, in either direction.
fn exceeds(load: Load, limit: Load) -> bool {
    load.into_iter()
        .zip(limit)
        .any(|(bytes, limit)| bytes > limit.max(LIGHT))
}
