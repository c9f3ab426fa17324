//! Detects that a gateway fills a queue in the network, and measures the rate at which that queue
//! drains.
//!
//! The detector compares the RTT of each link to another site with a baseline: its RTT when the
//! gateway last sent at less than half of its current rate. It reports a queue only if all have
//! grown, and the gateway sends more than it receives. Otherwise the bottleneck may be at the other
//! end.

use crate::rate::Rate;
use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};
use weft_gossip::PeerName;

/// The minimum time between two samples.
const INTERVAL: Duration = Duration::from_secs(1);
/// The number of samples that are kept, and how many in a row must show the queue.
const KEPT: usize = 300;
const LOADED: usize = 4;
/// The growth of the RTT that counts as a queue. A lower value finds shorter queues, but may take
/// jitter for one.
const GROWTH: Duration = Duration::from_millis(30);

/// A standing queue between a gateway and the other sites.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Congestion {
    /// The rate at which the link carried the gateway's datagrams.
    pub rate: Rate,
    /// How much the RTT has grown.
    pub delay: Duration,
}

/// The state of a gateway's links at one time.
pub(crate) struct Sample {
    pub at: Instant,
    /// The bytes sent to other sites and received from them, since the start.
    pub sent: u64,
    pub received: u64,
    /// The recent minimum RTT of each link that works.
    pub round_trips: BTreeMap<PeerName, Duration>,
}

impl Sample {
    /// Returns the least growth of a link's RTT since an earlier sample.
    fn growth_since(&self, earlier: &Self) -> Option<Duration> {
        let growth = |(peer, rtt): (&PeerName, &Duration)| {
            Some(rtt.saturating_sub(*earlier.round_trips.get(peer)?))
        };
        self.round_trips.iter().filter_map(growth).min()
    }

    fn rate_since(&self, earlier: &Self) -> Option<Rate> {
        Rate::of(self.sent - earlier.sent, self.at - earlier.at)
    }
}

/// The recent samples, oldest first.
#[derive(Default)]
pub(crate) struct Detector(VecDeque<Sample>);

impl Detector {
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.0.back().is_none_or(|last| now >= last.at + INTERVAL)
    }

    /// Adds a sample. Returns the congestion that the latest samples show.
    pub(crate) fn add(&mut self, sample: Sample) -> Option<Congestion> {
        // A router without a working link to another site does not grow its history.
        if self.0.len() == KEPT || sample.round_trips.is_empty() {
            self.0.pop_front();
        }
        self.0.push_back(sample);
        let samples = &*self.0.make_contiguous();
        let start = samples.len().checked_sub(LOADED + 1)?;
        let first = &samples[start];
        let last = samples.last()?;
        let sent = last.sent - first.sent;

        // While the queue grows, the link takes longer for these bytes than the gateway did.
        let rate = Rate::of(sent, last.at - first.at + last.growth_since(first)?)?;
        // The baseline for the RTT is the last interval with less than half of that rate.
        let is_quiet = |pair: &&[Sample]| {
            pair[1]
                .rate_since(&pair[0])
                .is_none_or(|then| then.bytes_per_second() < rate.bytes_per_second() / 2)
        };
        let quiet = &samples[..=start].windows(2).rfind(is_quiet)?[1];

        // `None` sorts first, so every loaded sample must share a link with the baseline.
        let delay = samples[start..]
            .iter()
            .map(|loaded| loaded.growth_since(quiet))
            .min()??;
        let is_upload = sent > last.received.saturating_sub(first.received);
        (is_upload && delay >= GROWTH).then_some(Congestion { rate, delay })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::dataplane::now;

    /// Runs phases of ten seconds: the Mbit/s sent and received, and the RTTs of two links in ms.
    fn suggested(phases: [(u64, u64, [u64; 2]); 2]) -> Option<String> {
        let mut detector = Detector::default();
        let mut at = now();
        let mut totals = [0; 2];
        let mut found = None;
        for (sent, received, rtts) in phases.into_iter().flat_map(|phase| [phase; 10]) {
            at += INTERVAL;
            totals = [totals[0] + sent * 125_000, totals[1] + received * 125_000];
            let round_trips = (1..)
                .map(PeerName::from_u64)
                .zip(rtts.map(Duration::from_millis))
                .collect();
            found = detector
                .add(Sample {
                    at,
                    sent: totals[0],
                    received: totals[1],
                    round_trips,
                })
                .or(found);
        }
        found.map(|congestion| congestion.rate.to_string())
    }

    #[test]
    fn only_a_queue_behind_the_own_uplink_yields_a_rate() {
        let idle = (0, 0, [20, 80]);
        assert_eq!(suggested([idle, (20, 1, [420, 480])]).unwrap(), "20mbit");
        assert_eq!(suggested([idle, (20, 1, [25, 85])]), None, "no queue");
        assert_eq!(suggested([idle, (1, 20, [420, 480])]), None, "a download");
        assert_eq!(suggested([idle, (20, 1, [420, 80])]), None, "one slow site");
        assert_eq!(
            suggested([(20, 1, [20, 80]), (20, 1, [120, 180])]),
            None,
            "a longer route"
        );
    }
}
