//! Anti-entropy: routers periodically compare their state to recover missed updates.
//!
//! About every ten seconds, and right after a session starts, a router sends its hashes to one
//! peer. If the peer's directory (its copy of all routers' records) differs, it replies with a
//! summary of their versions, and the router fetches the newer records in batches:
//!
//! ```text
//!  Compare ──►   ◄── Summary   Want ──►   ◄── Entries   Want ──►   ◄── Entries  …
//! ```
//!
//! A router runs one exchange at a time, which limits the number of summaries sent when many
//! sessions start together.
//!
//! Cluster entries and the admins' membership decisions have no summary. If their hash differs, the
//! peer sends all of them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::cluster_entries::ClusterEntries;
use crate::connections::{Connections, SessionHandle};
use crate::directory::Directory;
use crate::event::ConnectionId;
use crate::identity::Entropy;
use crate::membership::Membership;
use crate::peer::PeerName;
use crate::wire::{Gossip, Hashes, Message};

/// The average time between two exchanges. Each wait has 25 % of jitter.
const INTERVAL: Duration = Duration::from_secs(10);
/// Minimum pause after an anti-entropy exchange before an early one (see `AntiEntropy::prefer`) may
/// start.
const PAUSE: Duration = Duration::from_secs(1);
/// An exchange is abandoned if the peer does not answer a request within this time.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a batch may take while its records keep arriving. A peer cannot hold it up for longer.
const BATCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of peers queued for an early anti-entropy exchange. When the queue is full, the
/// oldest is dropped.
const PREFERRED_LIMIT: usize = 4;
/// Maximum number of records fetched in one request. Verifying their signatures takes about 30 ms.
const BATCH: usize = 256;
/// Approximate size, in bytes, at which a response is split into another message.
const ENTRIES_SIZE: usize = 1 << 20;
/// The number of peers notified after an anti-entropy exchange has changed the local state.
const FANOUT: usize = 3;

/// The state that anti-entropy compares.
#[derive(Clone, Copy)]
pub(crate) struct LocalState<'a> {
    pub(crate) directory: &'a Directory,
    pub(crate) cluster_entries: &'a ClusterEntries,
    pub(crate) membership: &'a Membership,
}

impl LocalState<'_> {
    pub(crate) fn hashes(self) -> Hashes {
        Hashes {
            directory: self.directory.hash(),
            cluster_entries: self.cluster_entries.hash(),
            decisions: self.membership.hash(),
        }
    }
}

#[derive(Debug)]
struct Exchange {
    peer: PeerName,
    deadline: Instant,
    /// The latest deadline of the current batch.
    limit: Instant,
    /// The records, by peer name, that are outdated locally and have not been requested yet.
    outdated: Vec<PeerName>,
    /// The peers whose records have been requested but not received yet.
    expected: Vec<PeerName>,
    /// Whether the exchange has changed the local state so far.
    changed: bool,
}

/// The anti-entropy schedule, and the exchange in progress.
#[derive(Debug)]
pub(crate) struct AntiEntropy {
    due: Instant,
    /// The peers with which to run the next exchanges. If the queue is empty, a random peer is
    /// chosen.
    preferred: VecDeque<PeerName>,
    exchange: Option<Exchange>,
    /// When the last exchange ended.
    ended: Option<Instant>,
    /// The number of exchanges that have completed.
    pub(crate) completed: u64,
    /// The sender and hashes of the last `Compare` message that did not match the local state.
    differed: Option<(PeerName, Hashes)>,
}

/// The next step of an exchange, after a response.
#[derive(Debug, PartialEq, Eq)]
enum Progress {
    /// Nothing to do: more responses are pending, or the message was unsolicited.
    Wait,
    /// Request these records.
    Fetch(Vec<PeerName>),
    /// The exchange is complete. `changed` is true if it updated the local state.
    Done { changed: bool },
}

impl AntiEntropy {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            due: now + INTERVAL,
            preferred: VecDeque::new(),
            exchange: None,
            ended: None,
            completed: 0,
            differed: None,
        }
    }

    /// Starts an exchange if one is due.
    pub(crate) fn handle_timeout(
        &mut self,
        ours: Hashes,
        connections: &mut Connections,
        now: Instant,
    ) {
        if now < self.due() {
            return;
        }
        let sessions: Vec<SessionHandle> = connections.sessions().collect();
        if let Some(session) = self.begin(&sessions, &mut connections.connector.entropy, now) {
            connections.send(session.connection, &Message::Compare(ours));
        }
    }

    /// Handles an anti-entropy message, whether this router or the peer started the exchange.
    pub(crate) fn handle_message(
        &mut self,
        from: SessionHandle,
        message: Message,
        known: LocalState<'_>,
        connections: &mut Connections,
        now: Instant,
    ) {
        let directory = known.directory;
        let ours = known.hashes();
        match message {
            Message::Compare(theirs) => {
                // The peer may have newer state, so schedule an exchange with it. If it repeats the
                // same hashes, the last exchange did not help, so do not schedule another.
                let difference = Some((from.peer, theirs));
                if theirs != ours && self.differed != difference {
                    self.differed = difference;
                    self.prefer(from.peer, now);
                }
                answer_compare(known, ours, theirs, from.connection, connections);
            }
            Message::Summary(summary) => {
                let outdated = directory.outdated(summary);
                let progress =
                    self.summary(from.peer, outdated, &mut connections.connector.entropy, now);
                act_on(progress, from, ours, connections);
            }
            Message::Want(names) => send_records(directory, &names, from.connection, connections),
            Message::Synced(theirs) if theirs != ours => self.prefer(from.peer, now),
            // These are valid only at the start of a session, so here they count as malformed.
            Message::Introduction(_) | Message::Refused(_) => {
                connections.reports.counters.unreadable += 1
            }
            Message::Synced(_)
            | Message::Ping(_)
            | Message::Pong(_)
            | Message::Gossip(_)
            | Message::Ledger(..)
            | Message::Observed(_)
            | Message::Unnamed
            | Message::Relayed(_) => {}
        }
    }

    /// Advances the anti-entropy exchange after receiving the records of the peers in `names`.
    /// `before` and `ours` are the local state hashes before and after the merge.
    pub(crate) fn handle_entries(
        &mut self,
        from: SessionHandle,
        names: &[PeerName],
        [before, ours]: [Hashes; 2],
        connections: &mut Connections,
        now: Instant,
    ) {
        let entropy = &mut connections.connector.entropy;
        let progress = self.entries(from.peer, names, before != ours, entropy, now);
        act_on(progress, from, ours, connections);
    }

    /// Schedules an early exchange with this peer.
    pub(crate) fn prefer(&mut self, peer: PeerName, now: Instant) {
        if !self.preferred.contains(&peer) {
            self.preferred.push_back(peer);
        }
        if self.preferred.len() > PREFERRED_LIMIT {
            self.preferred.pop_front();
        }
        let earliest = self.ended.map_or(now, |ended| now.max(ended + PAUSE));
        self.due = self.due.min(earliest);
    }

    /// Notes that messages to or from `peer` may be lost. An exchange with it starts again at once,
    /// with another peer if it has no session left. Waiting for [`ANSWER_TIMEOUT`] would be too
    /// slow for a starting router, which goes on with its saved state after 2 s (`startup.rs`).
    pub(crate) fn interrupt(&mut self, peer: PeerName, now: Instant) {
        if let Some(exchange) = &mut self.exchange
            && exchange.peer == peer
        {
            exchange.deadline = now;
            exchange.limit = now;
            self.preferred.retain(|other| *other != peer);
            self.preferred.push_front(peer);
        }
    }

    /// The deadline of the exchange in progress, or else the start of the next one.
    pub(crate) fn due(&self) -> Instant {
        self.exchange
            .as_ref()
            .map_or(self.due, |exchange| exchange.deadline)
    }

    /// Starts an exchange with a preferred peer that still has a session, or else with a random
    /// one.
    fn begin(
        &mut self,
        sessions: &[SessionHandle],
        entropy: &mut Entropy,
        now: Instant,
    ) -> Option<SessionHandle> {
        self.end(entropy, now); // an exchange still in progress has timed out
        self.preferred
            .retain(|peer| sessions.iter().any(|session| session.peer == *peer));
        let session = match self.preferred.pop_front() {
            Some(peer) => *sessions.iter().find(|session| session.peer == peer)?,
            None => {
                // On a gateway, half of the exchanges are with a peer in another site.
                let (far, near): (Vec<SessionHandle>, _) =
                    sessions.iter().partition(|session| session.is_cross_site);
                let goes_far = if near.is_empty() || far.is_empty() {
                    near.is_empty()
                } else {
                    entropy.fraction() < 0.5
                };
                entropy.pick(if goes_far { &far } else { &near })?
            }
        };

        self.exchange = Some(Exchange {
            peer: session.peer,
            deadline: now + ANSWER_TIMEOUT,
            limit: now + ANSWER_TIMEOUT,
            outdated: Vec::new(),
            expected: Vec::new(),
            changed: false,
        });
        Some(session)
    }

    /// Notes that the exchange in progress has delivered new decisions or cluster entries.
    pub(crate) fn note_change(&mut self) {
        if let Some(exchange) = &mut self.exchange {
            exchange.changed = true;
        }
    }

    /// Handles the peer's directory summary. `outdated` lists the records of which the peer has a
    /// newer version.
    fn summary(
        &mut self,
        from: PeerName,
        outdated: Vec<PeerName>,
        entropy: &mut Entropy,
        now: Instant,
    ) -> Progress {
        let Some(exchange) = &mut self.exchange else {
            return Progress::Wait;
        };
        if exchange.peer != from || !exchange.expected.is_empty() {
            return Progress::Wait;
        }

        exchange.outdated = outdated;
        self.fetch_next(entropy, now)
    }

    /// Handles received records. `changed` is true if any of them was new.
    fn entries(
        &mut self,
        from: PeerName,
        names: &[PeerName],
        changed: bool,
        entropy: &mut Entropy,
        now: Instant,
    ) -> Progress {
        let Some(exchange) = &mut self.exchange else {
            return Progress::Wait;
        };
        if exchange.peer != from || exchange.expected.is_empty() {
            return Progress::Wait;
        }

        let awaited = exchange.expected.len();
        exchange.expected.retain(|name| !names.contains(name));
        if exchange.expected.len() < awaited {
            exchange.deadline = exchange.limit.min(now + ANSWER_TIMEOUT);
        }
        exchange.changed |= changed;
        if exchange.expected.is_empty() {
            self.fetch_next(entropy, now)
        } else {
            Progress::Wait
        }
    }

    /// Requests the next batch of outdated records, or completes the exchange if none is left.
    fn fetch_next(&mut self, entropy: &mut Entropy, now: Instant) -> Progress {
        let Some(exchange) = &mut self.exchange else {
            return Progress::Wait;
        };
        if exchange.outdated.is_empty() {
            let changed = exchange.changed;
            self.end(entropy, now);
            self.completed += 1;
            return Progress::Done { changed };
        }
        let rest = exchange.outdated.len().saturating_sub(BATCH);
        exchange.expected = exchange.outdated.split_off(rest);
        exchange.deadline = now + ANSWER_TIMEOUT;
        exchange.limit = now + BATCH_TIMEOUT;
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

/// Sends the parts of the local state whose hashes differ from the peer's.
fn answer_compare(
    known: LocalState<'_>,
    ours: Hashes,
    theirs: Hashes,
    to: ConnectionId,
    connections: &mut Connections,
) {
    // Decisions go first, because the peer refuses the records of hosts that it does not admit.
    if theirs.decisions != ours.decisions {
        for ledger in known.membership.ledgers() {
            connections.send(to, &Message::Ledger(ledger.ca, ledger.iter().collect()));
        }
    }
    if theirs.cluster_entries != ours.cluster_entries {
        let all = known.cluster_entries.snapshot();
        connections.send(to, &Message::Gossip(Gossip::ClusterEntries(all)));
    }

    // The summary goes last, and even if it is empty, because it lets the peer end the exchange.
    let summary = if theirs.directory == ours.directory {
        Vec::new()
    } else {
        known.directory.summary()
    };
    connections.send(to, &Message::Summary(summary));
}

/// Performs the next step of an exchange: requests more records, or completes the exchange. If a
/// completed exchange changed the local state, a few peers are notified, so that they need not wait
/// for their own next exchange.
fn act_on(progress: Progress, with: SessionHandle, ours: Hashes, connections: &mut Connections) {
    match progress {
        Progress::Wait | Progress::Done { changed: false } => {}
        Progress::Fetch(names) => connections.send(with.connection, &Message::Want(names)),
        Progress::Done { changed: true } => notify_random_peers(ours, connections),
    }
}

fn notify_random_peers(ours: Hashes, connections: &mut Connections) {
    let mut peers: Vec<_> = connections
        .sessions()
        .map(|session| session.connection)
        .collect();
    for _ in 0..FANOUT {
        let Some(connection) = connections.connector.entropy.pick(&peers) else {
            return;
        };
        peers.retain(|other| *other != connection);
        connections.send(connection, &Message::Synced(ours));
    }
}

/// Sends the directory entries (records or removals) of the peers in `names` on the connection
/// `to`.
pub(crate) fn send_records(
    directory: &Directory,
    names: &[PeerName],
    to: ConnectionId,
    connections: &mut Connections,
) {
    let mut entries = Vec::new();
    let mut size = 0;
    // An honest peer asks for no more than one batch.
    for name in names.iter().take(BATCH) {
        let Some(entry) = directory.entry(*name) else {
            continue;
        };
        size += entry.size();
        entries.push(entry.clone());
        if size > ENTRIES_SIZE {
            let full = std::mem::take(&mut entries);
            connections.send(to, &Message::Gossip(Gossip::Entries(full)));
            size = 0;
        }
    }
    connections.send(to, &Message::Gossip(Gossip::Entries(entries)));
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

    fn session(number: u64) -> SessionHandle {
        SessionHandle {
            peer: name(number),
            connection: ConnectionId(number),
            is_cross_site: false,
        }
    }

    #[test]
    fn one_exchange_runs_at_a_time_and_the_next_one_waits() {
        let (now, mut entropy) = (origin(), Entropy::seeded(1));
        let mut anti_entropy = AntiEntropy::new(now);
        let begin = |anti_entropy: &mut AntiEntropy, now| {
            anti_entropy
                .begin(&[session(1), session(2)], &mut Entropy::seeded(1), now)
                .map(|session| session.peer)
        };
        anti_entropy.prefer(name(2), now);
        assert_eq!(
            begin(&mut anti_entropy, now),
            Some(name(2)),
            "at once after joining"
        );
        anti_entropy.prefer(name(1), now);
        assert!(anti_entropy.due() > now + SECOND);
        let done = anti_entropy.summary(name(2), Vec::new(), &mut entropy, now + SECOND);
        assert_eq!(done, Progress::Done { changed: false });
        assert!(anti_entropy.due() > now + SECOND);
        assert_eq!(begin(&mut anti_entropy, now + 2 * SECOND), Some(name(1)));
        assert_eq!(
            anti_entropy.due(),
            now + 2 * SECOND + ANSWER_TIMEOUT,
            "nothing waits for ever"
        );
        assert!(begin(&mut anti_entropy, now + 2 * SECOND + ANSWER_TIMEOUT).is_some());
    }

    #[test]
    fn an_exchange_whose_session_has_ended_starts_again_at_once() {
        let (now, mut entropy) = (origin(), Entropy::seeded(1));
        let mut anti_entropy = AntiEntropy::new(now);
        anti_entropy.prefer(name(1), now);
        anti_entropy.prefer(name(2), now);
        let both = [session(1), session(2)];
        anti_entropy.begin(&both, &mut entropy, now);
        anti_entropy.interrupt(name(2), now);
        assert_eq!(
            anti_entropy.due(),
            now + ANSWER_TIMEOUT,
            "another peer's session"
        );
        for (sessions, next) in [(&both[..], name(1)), (&both[1..], name(2))] {
            anti_entropy.interrupt(name(1), now);
            assert_eq!(anti_entropy.due(), now);
            assert_eq!(
                anti_entropy
                    .begin(sessions, &mut entropy, now)
                    .map(|session| session.peer),
                Some(next)
            );
        }
    }

    #[test]
    fn a_batch_goes_on_while_its_records_arrive_but_not_for_ever() {
        let (start, mut entropy) = (origin(), Entropy::seeded(1));
        let mut anti_entropy = AntiEntropy::new(start);
        anti_entropy.begin(&[session(1)], &mut entropy, start);
        anti_entropy.summary(name(1), (10..99).map(name).collect(), &mut entropy, start);
        let mut due_after = |record: u64, seconds: u32| {
            let now = start + seconds * SECOND;
            anti_entropy.entries(name(1), &[name(record)], true, &mut entropy, now);
            anti_entropy.due() - start
        };
        assert_eq!(due_after(10, 4), 4 * SECOND + ANSWER_TIMEOUT);
        assert_eq!(due_after(10, 8), 4 * SECOND + ANSWER_TIMEOUT, "a repeat");
        assert_eq!(due_after(11, 29), BATCH_TIMEOUT);
    }

    #[test]
    fn records_are_fetched_in_batches() {
        let (now, mut entropy) = (origin(), Entropy::seeded(1));
        let mut anti_entropy = AntiEntropy::new(now);
        anti_entropy.prefer(name(1), now);
        anti_entropy.begin(&[session(1)], &mut entropy, now);
        let outdated: Vec<_> = (10..310).map(name).collect();
        assert_eq!(
            anti_entropy.summary(name(2), outdated.clone(), &mut entropy, now),
            Progress::Wait,
            "unsolicited"
        );
        let Progress::Fetch(first) = anti_entropy.summary(name(1), outdated, &mut entropy, now)
        else {
            panic!()
        };
        assert_eq!(first.len(), BATCH);
        let Progress::Fetch(rest) = anti_entropy.entries(name(1), &first, true, &mut entropy, now)
        else {
            panic!()
        };
        assert_eq!(rest.len(), 300 - BATCH);
        assert_eq!(
            anti_entropy.entries(name(1), &rest[1..], false, &mut entropy, now),
            Progress::Wait
        );
        let done = anti_entropy.entries(name(1), &rest[..1], false, &mut entropy, now);
        assert_eq!(done, Progress::Done { changed: true });
    }
}
