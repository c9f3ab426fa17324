//! Sends probes through relays to the peers that have no session with this router.
//!
//! After two probe replies, our record lists the peer as having no session, so that other routers
//! do not use us as a relay to it. Two replies are required so that a brief reconnect causes no
//! update. A peer that is down never replies and is never listed, so its failure causes no updates
//! either. A gateway is the exception: it also lists peers that do not reply, because other sites
//! cannot otherwise learn that those peers are down.
//!
//! ```text
//!  unknown ──reply───► replying ──second reply──► listed
//!     ▲                   │ three probes             │
//!     └───────────────────┴──── without reply ───────┘
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::liveness::IDLE_INTERVAL;
use crate::peer::PeerName;
use crate::timers::Timers;

/// Initial and maximum backoff between probes of a peer that does not reply. The backoff quadruples
/// with each probe.
const FIRST_WAIT: Duration = Duration::from_secs(1);
const LONGEST_WAIT: Duration = Duration::from_secs(60);
/// Probe interval after a peer's first reply, and after a replying peer has missed a probe.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(2);
/// After this many unanswered probes, the peer counts as unreachable.
const UNANSWERED_LIMIT: u32 = 3;
/// After this many unanswered probes, a gateway lists the peer in its record as having no session.
const SILENT_AFTER: u32 = 1;

#[derive(Debug, Default)]
struct ProbeState {
    /// Replies since the peer last counted as unreachable.
    answers: u32,
    /// Probes sent since the last reply.
    unanswered: u32,
    /// Whether the peer failed to answer the previous probe.
    silent: bool,
}

/// The action that a probe timer requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// Probe this peer; `attempt` counts the probes since its last reply.
    Probe { peer: PeerName, attempt: u32 },
    /// This peer has stopped replying.
    Gone(PeerName),
}

/// The probe state of all known peers without a session.
#[derive(Debug, Default)]
pub(crate) struct RelayedPeers {
    /// Whether this router is a gateway.
    gateway: bool,
    peers: BTreeMap<PeerName, ProbeState>,
    timers: Timers<PeerName>,
    /// Whether the result of `listed` may have changed. `OwnRecord::publish` clears this flag.
    pub(crate) list_changed: bool,
}

impl RelayedPeers {
    pub(crate) fn new(gateway: bool) -> Self {
        Self {
            gateway,
            ..Self::default()
        }
    }

    /// Schedules a probe of a peer at this time, unless one is due earlier.
    pub(crate) fn watch(&mut self, peer: PeerName, at: Instant) {
        self.peers.entry(peer).or_default();
        self.timers.set_no_later(peer, at);
    }

    /// Stops probing a peer that now has a session, or has left the mesh.
    pub(crate) fn forget(&mut self, peer: PeerName) {
        self.timers.set(peer, None);
        if let Some(state) = self.peers.remove(&peer) {
            self.list_changed |= self.lists(&state);
        }
    }

    fn lists(&self, state: &ProbeState) -> bool {
        state.answers > 1 || (self.gateway && state.silent)
    }

    pub(crate) fn answers(&self, peer: PeerName) -> bool {
        self.peers.get(&peer).is_some_and(|state| state.answers > 0)
    }

    /// The peers that reply to probes.
    pub(crate) fn answering(&self) -> Vec<PeerName> {
        self.peers
            .iter()
            .filter(|(_, state)| state.answers > 0)
            .map(|(peer, _)| *peer)
            .collect()
    }

    /// The peers for which this router's record should have a `NoSession` entry.
    pub(crate) fn listed(&self) -> BTreeSet<PeerName> {
        self.peers
            .iter()
            .filter(|(_, state)| self.lists(state))
            .map(|(peer, _)| *peer)
            .collect()
    }

    /// Records a probe reply. Returns the number of consecutive replies from the peer; `None` if
    /// the reply is a duplicate or the peer is not being probed.
    pub(crate) fn answered(&mut self, peer: PeerName, now: Instant) -> Option<u32> {
        let state = self.peers.get_mut(&peer)?;
        if state.unanswered == 0 {
            return None; // a duplicate: the probe was sent over several paths
        }
        state.answers = state.answers.saturating_add(1);
        state.unanswered = 0;
        state.silent = false;
        let answers = state.answers;
        self.list_changed |= answers == 2;

        let wait = if answers == 1 {
            CONFIRM_INTERVAL
        } else {
            IDLE_INTERVAL
        };
        self.timers.set(peer, Some(now + wait));
        Some(answers)
    }

    pub(crate) fn due(&self) -> Option<Instant> {
        self.timers.next()
    }

    /// Returns the next action that is due.
    pub(crate) fn next_step(&mut self, now: Instant) -> Option<Step> {
        let peer = self.timers.take_due(now)?;
        let state = self.peers.get_mut(&peer)?;
        if state.answers > 0 && state.unanswered >= UNANSWERED_LIMIT {
            state.answers = 0;
            state.unanswered = 0;
            self.timers.set(peer, Some(now + FIRST_WAIT));
            self.list_changed = true;
            return Some(Step::Gone(peer));
        }

        let attempt = state.unanswered;
        state.unanswered = attempt.saturating_add(1);
        state.silent |= attempt >= SILENT_AFTER;
        self.list_changed |= attempt == SILENT_AFTER;
        let wait = if state.answers > 0 {
            CONFIRM_INTERVAL
        } else {
            // The cap on the exponent only prevents an overflow.
            (FIRST_WAIT * 4u32.pow(attempt.min(4))).min(LONGEST_WAIT)
        };
        self.timers.set(peer, Some(now + wait));
        Some(Step::Probe { peer, attempt })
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

    fn peer() -> PeerName {
        PeerName::from_u64(7)
    }

    fn probes(reach: &mut RelayedPeers, from: Instant, to: Instant) -> usize {
        let mut count = 0;
        while let Some(due) = reach.due().filter(|due| *due < to) {
            count += usize::from(matches!(
                reach.next_step(due.max(from)),
                Some(Step::Probe { .. })
            ));
        }
        count
    }

    #[test]
    fn a_dead_peer_is_never_listed_and_is_probed_with_backoff() {
        let (mut reach, start) = (RelayedPeers::default(), origin());
        reach.watch(peer(), start);
        assert_eq!(probes(&mut reach, start, start + 10 * SECOND), 3);
        probes(&mut reach, start, start + 600 * SECOND);
        assert_eq!(probes(&mut reach, start, start + 900 * SECOND), 5);
        assert!(!reach.answers(peer()) && reach.listed().is_empty());
    }

    #[test]
    fn a_peer_is_listed_after_its_second_answer_until_it_has_a_session() {
        let (mut reach, start) = (RelayedPeers::default(), origin());
        reach.watch(peer(), start);
        assert_eq!(
            reach.next_step(start),
            Some(Step::Probe {
                peer: peer(),
                attempt: 0
            })
        );
        assert_eq!(reach.answered(peer(), start), Some(1));
        assert_eq!(
            reach.answered(peer(), start),
            None,
            "a second copy of the same answer"
        );
        assert!(reach.answers(peer()) && reach.listed().is_empty());
        let now = reach.due().unwrap();
        reach.next_step(now);
        assert_eq!(reach.answered(peer(), now), Some(2));
        assert_eq!(reach.listed(), [peer()].into());
        reach.list_changed = false;
        reach.forget(peer());
        assert!(reach.list_changed && reach.listed().is_empty() && reach.due().is_none());
    }

    #[test]
    fn a_listed_peer_that_dies_is_noticed_within_twenty_seconds() {
        let (mut reach, start) = (RelayedPeers::default(), origin());
        reach.watch(peer(), start);
        for _ in 0..2 {
            let now = reach.due().unwrap();
            reach.next_step(now);
            reach.answered(peer(), now);
        }
        let gone = std::iter::repeat_with(|| {
            let now = reach.due().unwrap();
            (now, reach.next_step(now))
        });
        let (at, _) = gone
            .take(10)
            .find(|(_, step)| *step == Some(Step::Gone(peer())))
            .unwrap();
        assert!(at < start + 20 * SECOND);
        assert!(!reach.answers(peer()));
    }
}
