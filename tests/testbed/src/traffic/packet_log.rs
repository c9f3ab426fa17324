//! A log of numbered packets: when each was sent, and when each copy arrived.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

/// Every packet of a numbered stream, and every arrival.
#[derive(Debug, Clone, Default)]
pub struct PacketLog {
    sent: BTreeMap<u64, Instant>,
    arrived: BTreeMap<u64, Vec<Instant>>,
}

impl PacketLog {
    /// Records that packet `number` was sent.
    pub(crate) fn leaves(&mut self, number: u64, moment: Instant) {
        self.sent.insert(number, moment);
    }

    /// Records that a copy of packet `number` arrived.
    pub(crate) fn arrives(&mut self, number: u64, moment: Instant) {
        self.arrived.entry(number).or_default().push(moment);
    }

    /// Combines this log's sends with another log's arrivals.
    pub(crate) fn with_arrivals_of(self, other: Self) -> Self {
        Self {
            sent: self.sent,
            arrived: other.arrived,
        }
    }

    /// The packets that were sent at or after `from` and before `to`, with their arrivals.
    #[must_use]
    pub fn between(&self, from: Instant, to: Instant) -> Self {
        let sent: BTreeMap<u64, Instant> = (self.sent.iter())
            .filter(|(_, moment)| (from..to).contains(*moment))
            .map(|(number, moment)| (*number, *moment))
            .collect();
        let arrived = self
            .arrived
            .iter()
            .filter(|(number, _)| sent.contains_key(number));
        let arrived = arrived
            .map(|(number, moments)| (*number, moments.clone()))
            .collect();
        Self { sent, arrived }
    }

    /// Packets sent.
    pub fn sent(&self) -> usize {
        self.sent.len()
    }

    /// Packets of which no copy arrived.
    pub fn lost(&self) -> usize {
        self.sent
            .keys()
            .filter(|number| !self.arrived.contains_key(number))
            .count()
    }

    /// Duplicates received.
    pub fn doubled(&self) -> usize {
        self.arrived.values().map(|moments| moments.len() - 1).sum()
    }

    /// The longest gap between arrivals. The first and last send count as arrivals.
    pub fn longest_gap(&self) -> Duration {
        let ends = self
            .sent
            .values()
            .next()
            .into_iter()
            .chain(self.sent.values().next_back());
        let mut moments: Vec<Instant> = self
            .arrived
            .values()
            .flatten()
            .chain(ends)
            .copied()
            .collect();
        moments.sort();
        moments
            .windows(2)
            .map(|pair| pair[1] - pair[0])
            .max()
            .unwrap_or_default()
    }

    /// Whether any of the last tenth of the packets has arrived. If none has, the outage has never
    /// ended.
    pub fn arrives_at_the_end(&self) -> bool {
        self.sent
            .keys()
            .rev()
            .take(self.sent().div_ceil(10))
            .any(|number| self.arrived.contains_key(number))
    }

    /// The time from the first send to the first arrival, if any packet arrived.
    pub fn first_arrival(&self) -> Option<Duration> {
        let begin = self.sent.values().next()?;
        self.arrived
            .values()
            .flatten()
            .min()
            .map(|moment| *moment - *begin)
    }

    /// The time from the first send to the send of the last lost packet, if any was lost.
    pub fn last_loss(&self) -> Option<Duration> {
        let begin = self.sent.values().next()?;
        let lost = self
            .sent
            .iter()
            .rfind(|(number, _)| !self.arrived.contains_key(number));
        lost.map(|(_, moment)| *moment - *begin)
    }

    /// Runs of consecutive lost packets, as send times in milliseconds after the first packet.
    fn losses(&self) -> Vec<(u128, u128)> {
        let Some(begin) = self.sent.values().next() else {
            return Vec::new();
        };
        let mut runs: Vec<(u64, u128, u128)> = Vec::new();
        for (number, moment) in self
            .sent
            .iter()
            .filter(|(number, _)| !self.arrived.contains_key(number))
        {
            let at = (*moment - *begin).as_millis();
            match runs.last_mut() {
                Some((last, _, to)) if *last + 1 == *number => (*last, *to) = (*number, at),
                _ => runs.push((*number, at, at)),
            }
        }
        runs.into_iter().map(|(_, from, to)| (from, to)).collect()
    }
}

impl fmt::Display for PacketLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (sent, lost, doubled, gap) =
            (self.sent(), self.lost(), self.doubled(), self.longest_gap());
        write!(
            f,
            "{sent} sent, {lost} lost, {doubled} duplicated, longest gap {gap:.0?}"
        )?;
        for (from, to) in self.losses().iter().take(20) {
            write!(f, "; lost {from}-{to} ms")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losses_duplicates_and_gaps_are_reported_for_any_interval() {
        let begin = crate::deadline::now();
        let at = |milliseconds: u64| begin + Duration::from_millis(milliseconds);
        let mut log = PacketLog::default();
        for number in 0..10 {
            log.leaves(number, at(number * 10));
        }
        for (number, moment) in [
            (0, 1),
            (1, 11),
            (1, 12),
            (5, 51),
            (6, 61),
            (7, 71),
            (7, 72),
            (7, 73),
        ] {
            log.arrives(number, at(moment));
        }
        assert_eq!((log.sent(), log.lost(), log.doubled()), (10, 5, 3));
        assert_eq!(log.longest_gap(), Duration::from_millis(39));
        assert_eq!(log.losses(), [(20, 40), (80, 90)]);
        assert_eq!(log.first_arrival(), Some(Duration::from_millis(1)));
        assert_eq!(log.last_loss(), Some(Duration::from_millis(90)));

        let part = log.between(at(20), at(60));
        assert_eq!((part.sent(), part.lost(), part.doubled()), (4, 3, 0));
        assert_eq!(
            part.longest_gap(),
            Duration::from_millis(30),
            "the last sending counts"
        );
        assert_eq!(part.first_arrival(), Some(Duration::from_millis(31)));
        assert_eq!(log.between(at(200), at(300)).first_arrival(), None);
        assert_eq!(log.between(at(50), at(80)).last_loss(), None);
    }
}
