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

use crate::connections::Sender;
use crate::identity::Entropy;
use crate::peer::PeerName;
use crate::wire::Hashes;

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
    has_completed: bool,
    /// The last peer that compared with us and found a difference, and its hashes.
    differed: Option<(PeerName, Hashes)>,
}

/// What to do after a part of an exchange arrived.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    /// Wait for more, or ignore it: it was not asked for.
    Wait,
    /// Ask the peer for these records.
    Fetch(Vec<PeerName>),
    /// The exchange is over; `changed`: it brought something new; `is_first`: none was completed before.
    Done { changed: bool, is_first: bool },
}

impl Repair {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            due: now + INTERVAL,
            preferred: VecDeque::new(),
            exchange: None,
            ended: None,
            has_completed: false,
            differed: None,
        }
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

    /// A peer has compared with us and found a difference: it may know something that we lack, too. If its hashes
    /// are the same as last time, comparing did not help then, and is not tried again.
    pub(crate) fn prefer_in_return(&mut self, peer: PeerName, hashes: Hashes, now: Instant) {
        if self.differed.replace((peer, hashes)) != Some((peer, hashes)) {
            self.prefer(peer, now);
        }
    }

    /// When to look next: at a new exchange, or at the one in progress.
    pub(crate) fn due(&self) -> Instant {
        self.exchange.as_ref().map_or(self.due, |exchange| exchange.deadline)
    }

    /// Begins an exchange in one of these sessions: with a preferred peer if that is still there, or with one that is drawn.
    pub(crate) fn begin(
        &mut self,
        sessions: &[Sender],
        entropy: &mut Entropy,
        now: Instant,
    ) -> Option<Sender> {
        self.end(entropy, now); // what is still in progress has timed out
        self.preferred.retain(|peer| sessions.iter().any(|session| session.peer == *peer));
        let session = match self.preferred.pop_front() {
            Some(peer) => *sessions.iter().find(|session| session.peer == peer)?,
            None => {
                // A gateway compares as often with other sites as with its own.
                let (far, near): (Vec<Sender>, _) = sessions.iter().partition(|session| session.elsewhere);
                let goes_far = near.is_empty() || !far.is_empty() && entropy.fraction() < 0.5;
                entropy.pick(if goes_far { &far } else { &near })?
            }
        };
        let (peer, deadline) = (session.peer, now + ANSWER_TIMEOUT);
        self.exchange =
            Some(Exchange { peer, deadline, outdated: Vec::new(), expected: Vec::new(), changed: false });
        Some(session)
    }

    /// Notes that the exchange in progress has brought new statements.
    pub(crate) fn note_change(&mut self) {
        if let Some(exchange) = &mut self.exchange {
            exchange.changed = true;
        }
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
            return Progress::Done { changed, is_first: !std::mem::replace(&mut self.has_completed, true) };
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

    fn session(number: u64) -> Sender {
        Sender { peer: name(number), connection: crate::ConnectionId(number), elsewhere: false }
    }

    #[test]
    fn one_exchange_runs_at_a_time_and_the_next_one_waits() {
        let (now, mut entropy) = (origin(), Entropy::seeded(1));
        let mut repair = Repair::new(now);
        let begin = |repair: &mut Repair, now| {
            repair.begin(&[session(1), session(2)], &mut Entropy::seeded(1), now).map(|session| session.peer)
        };
        repair.prefer(name(2), now);
        assert_eq!(begin(&mut repair, now), Some(name(2)), "at once after joining");
        repair.prefer(name(1), now);
        assert!(repair.due() > now + SECOND);
        let done = repair.summary(name(2), Vec::new(), &mut entropy, now + SECOND);
        assert_eq!(done, Progress::Done { changed: false, is_first: true });
        assert!(repair.due() > now + SECOND);
        assert_eq!(begin(&mut repair, now + 2 * SECOND), Some(name(1)));
        assert_eq!(repair.due(), now + 2 * SECOND + ANSWER_TIMEOUT, "nothing waits for ever");
        assert!(begin(&mut repair, now + 2 * SECOND + ANSWER_TIMEOUT).is_some());
    }

    #[test]
    fn records_are_fetched_in_parts() {
        let (now, mut entropy) = (origin(), Entropy::seeded(1));
        let mut repair = Repair::new(now);
        repair.prefer(name(1), now);
        repair.begin(&[session(1)], &mut entropy, now);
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
        assert_eq!(done, Progress::Done { changed: true, is_first: true });
    }
}
