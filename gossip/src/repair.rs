//! When to compare with whom: repair finds what updates have missed.
//!
//! About every ten seconds, and right after a session begins, a router sends the hash of its directory to one peer. If the
//! peer's differs, it answers with a summary, and the router fetches what is newer there, some records at a time:
//!
//! ```text
//!  Compare ──►   ◄── Summary   Want ──►   ◄── Entries   Want ──►   ◄── Entries  …
//! ```
//!
//! Only one such exchange runs at a time, so a thousand sessions that begin together cause a thousand small records and
//! not a thousand summaries.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::identity::Entropy;
use crate::peer::PeerName;

const INTERVAL: Duration = Duration::from_secs(10);
/// Exchanges that somebody asked for begin this long after the last one.
const PAUSE: Duration = Duration::from_secs(1);
/// A peer that sends nothing of what it was asked for within this time is left alone.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// This many peers can wait to be compared with; of more, the latest.
const PREFERRED: usize = 4;
/// Records asked for at once: about 30 ms of verifying signatures.
pub(crate) const BATCH: usize = 256;

#[derive(Debug)]
struct Exchange {
    peer: PeerName,
    deadline: Instant,
    /// What is still to be asked for, and how many records of the last request have not arrived.
    outdated: Vec<PeerName>,
    expected: Vec<PeerName>,
    changed: bool,
}

/// The timing of repairs, and the exchange in progress.
#[derive(Debug)]
pub(crate) struct Repair {
    due: Instant,
    /// Whom to compare with next, if somebody is preferred.
    preferred: VecDeque<PeerName>,
    exchange: Option<Exchange>,
    ended: Option<Instant>,
    /// The last peer that compared with us and found a difference, and its hash.
    differed: Option<(PeerName, u128)>,
}

/// What to do after a part of an exchange arrived.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    /// Wait for more, or ignore it: it was not asked for.
    Wait,
    /// Ask the peer for these records.
    Fetch(Vec<PeerName>),
    /// The exchange is over; `changed`: it brought something new.
    Done { changed: bool },
}

impl Repair {
    pub(crate) fn new(now: Instant) -> Self {
        Self { due: now + INTERVAL, preferred: VecDeque::new(), exchange: None, ended: None, differed: None }
    }

    /// Compares with this peer soon.
    pub(crate) fn prefer(&mut self, peer: PeerName, now: Instant) {
        if !self.preferred.contains(&peer) {
            self.preferred.push_back(peer);
        }
        if self.preferred.len() > PREFERRED {
            self.preferred.pop_front();
        }
        self.due = self.due.min(self.ended.map_or(now, |ended| now.max(ended + PAUSE)));
    }

    /// A peer has compared with us and found a difference: it may know something that we lack, too. If that does not help,
    /// there is no second time for the same difference.
    pub(crate) fn prefer_in_return(&mut self, peer: PeerName, hash: u128, now: Instant) {
        if self.differed.replace((peer, hash)) != Some((peer, hash)) {
            self.prefer(peer, now);
        }
    }

    /// When to look next: at a new exchange, or at the one in progress.
    pub(crate) fn due(&self) -> Instant {
        self.exchange.as_ref().map_or(self.due, |exchange| exchange.deadline)
    }

    /// Begins an exchange if one is due: with the preferred peer if it is still there, or with one that is drawn.
    pub(crate) fn begin(
        &mut self,
        is_there: impl Fn(PeerName) -> bool,
        draw: impl FnOnce(&mut Entropy) -> Option<PeerName>,
        entropy: &mut Entropy,
        now: Instant,
    ) -> Option<PeerName> {
        if now < self.due() {
            return None;
        }
        self.end(entropy, now); // what is still in progress has timed out
        self.preferred.retain(|peer| is_there(*peer));
        let preferred = self.preferred.pop_front();
        let peer = preferred.or_else(|| draw(entropy))?;
        let deadline = now + ANSWER_TIMEOUT;
        self.exchange =
            Some(Exchange { peer, deadline, outdated: Vec::new(), expected: Vec::new(), changed: false });
        Some(peer)
    }

    /// The peer answered with what is newer there.
    pub(crate) fn summary(
        &mut self,
        from: PeerName,
        outdated: Vec<PeerName>,
        entropy: &mut Entropy,
        now: Instant,
    ) -> Progress {
        match self.exchange.as_mut().filter(|exchange| exchange.peer == from && exchange.expected.is_empty())
        {
            Some(exchange) => exchange.outdated = outdated,
            None => return Progress::Wait,
        }
        self.go_on(entropy, now)
    }

    /// Records arrived; `changed`: one of them was new.
    pub(crate) fn entries(
        &mut self,
        from: PeerName,
        names: &[PeerName],
        changed: bool,
        entropy: &mut Entropy,
        now: Instant,
    ) -> Progress {
        let exchange = self.exchange.as_mut().filter(|exchange| exchange.peer == from);
        let Some(exchange) = exchange.filter(|exchange| !exchange.expected.is_empty()) else {
            return Progress::Wait;
        };
        exchange.expected.retain(|name| !names.contains(name));
        exchange.changed |= changed;
        if exchange.expected.is_empty() { self.go_on(entropy, now) } else { Progress::Wait }
    }

    fn go_on(&mut self, entropy: &mut Entropy, now: Instant) -> Progress {
        let Some(exchange) = &mut self.exchange else { return Progress::Wait };
        if exchange.outdated.is_empty() {
            let changed = exchange.changed;
            self.end(entropy, now);
            return Progress::Done { changed };
        }
        let rest = exchange.outdated.len().saturating_sub(BATCH);
        exchange.expected = exchange.outdated.split_off(rest);
        exchange.deadline = now + ANSWER_TIMEOUT;
        Progress::Fetch(exchange.expected.clone())
    }

    fn end(&mut self, entropy: &mut Entropy, now: Instant) {
        self.exchange = None;
        self.ended = Some(now);
        let wait = if !self.preferred.is_empty() {
            PAUSE
        } else {
            INTERVAL.mul_f64(0.75 + entropy.fraction() / 2.0)
        };
        self.due = now + wait;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[expect(clippy::disallowed_methods, reason = "an origin for virtual time")]
    fn origin() -> Instant {
        Instant::now()
    }

    fn name(number: u64) -> PeerName {
        PeerName::from_u64(number)
    }

    #[test]
    fn one_exchange_runs_at_a_time_and_the_next_one_waits() {
        let (now, mut entropy) = (origin(), Entropy::seeded(1));
        let mut repair = Repair::new(now);
        let (all, draw) = (|_| true, |_: &mut Entropy| Some(name(1)));
        repair.prefer(name(2), now);
        assert_eq!(repair.begin(all, draw, &mut entropy, now), Some(name(2)), "at once after joining");
        repair.prefer(name(1), now);
        assert_eq!(repair.begin(all, draw, &mut entropy, now + SECOND), None);
        let done = repair.summary(name(2), Vec::new(), &mut entropy, now + SECOND);
        assert_eq!(done, Progress::Done { changed: false });
        assert_eq!(repair.begin(all, draw, &mut entropy, now + SECOND), None);
        assert_eq!(repair.begin(all, draw, &mut entropy, now + 2 * SECOND), Some(name(1)));
        assert_eq!(repair.due(), now + 2 * SECOND + ANSWER_TIMEOUT, "nothing waits for ever");
        assert!(repair.begin(all, draw, &mut entropy, repair.due()).is_some());
    }

    #[test]
    fn records_are_fetched_in_parts() {
        let (now, mut entropy) = (origin(), Entropy::seeded(1));
        let mut repair = Repair::new(now);
        repair.prefer(name(1), now);
        repair.begin(|_| true, |_| None, &mut entropy, now);
        let outdated: Vec<_> = (10..310).map(name).collect();
        assert_eq!(
            repair.summary(name(2), outdated.clone(), &mut entropy, now),
            Progress::Wait,
            "a stranger"
        );
        let Progress::Fetch(first) = repair.summary(name(1), outdated, &mut entropy, now) else { panic!() };
        assert_eq!(first.len(), BATCH);
        let Progress::Fetch(rest) = repair.entries(name(1), &first, true, &mut entropy, now) else {
            panic!()
        };
        assert_eq!(rest.len(), 300 - BATCH);
        assert_eq!(repair.entries(name(1), &rest[1..], false, &mut entropy, now), Progress::Wait);
        let done = repair.entries(name(1), &rest[..1], false, &mut entropy, now);
        assert_eq!(done, Progress::Done { changed: true });
    }
}
