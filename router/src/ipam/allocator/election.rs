//! The first division of the range. It happens when somebody needs an address, in the configured way.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use weft_gossip::PeerName;

use super::{Allocator, PauseReason, peers::Peers};
use crate::ipam::{
    cluster::{Charter, placeholder, seeded},
    consensus::{Consensus, Decree, SHARE_LIMIT, Vote},
    contract::{InitMode, PeerKnowledge},
    requests::{Action, WaitingFor},
    ring::Ring,
    wire::Body,
};

/// How long a proposer that has a quorum waits for the promises of the other peers, so that they get a share too.
const GATHERING_TIMEOUT: Duration = Duration::from_millis(300);

/// How long the request of a peer that does not vote keeps this peer trying.
const FOREIGN_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a ballot is announced without success before the proposer opens a higher one. A ballot needs two round trips and
/// four writes to disks, which take seconds between busy hosts.
const ANNOUNCEMENT_LIMIT: u32 = 10;

/// Most peers that may vote.
const VOTER_LIMIT: usize = 4096;

/// Most peers with other ranges that a message names.
const NAMED_PEER_LIMIT: usize = 3;

/// The votes, the voters and the timers of the election.
#[derive(Debug)]
pub(super) struct Election {
    me: PeerName,
    consensus: Consensus,
    /// The peers that may vote. Until the range is divided, peers that go away remain in it. Otherwise both sides of a
    /// partition could have a quorum.
    pub(super) voters: BTreeSet<PeerName>,
    /// How many of the peers that were given at launch will never answer.
    pub(super) not_expected: usize,
    /// Which router has not reached those that it was told to join, as a text for people.
    pub(super) who_waits: Option<String>,
    /// Until when another peer needs addresses.
    requested_until: Option<Instant>,
    /// When to announce a ballot or to ask for a ring again.
    next_attempt: Option<Instant>,
    /// When the proposer stops waiting for promises beyond the quorum.
    gathering_until: Option<Instant>,
    announcements: u32,
}

impl Election {
    pub(super) fn new(me: PeerName) -> Self {
        Self {
            me,
            consensus: Consensus::new(me, None),
            voters: BTreeSet::new(),
            not_expected: 0,
            who_waits: None,
            requested_until: None,
            next_attempt: None,
            gathering_until: None,
            announcements: 0,
        }
    }

    /// Continues with the vote and the voters of the last run.
    pub(super) fn restore(&mut self, vote: Option<Vote>, voters: Vec<PeerName>) {
        self.consensus = Consensus::new(self.me, vote);
        self.voters = voters.into_iter().collect();
    }

    /// Our own vote, which must be saved before anybody else sees it.
    pub(super) fn vote(&self) -> Option<&Vote> {
        self.consensus.own()
    }

    /// Forgets the votes, because the range has been divided.
    pub(super) fn end(&mut self) {
        self.consensus = Consensus::new(self.me, None);
    }

    /// Adds all known peers that may vote. Returns whether there were new ones.
    pub(super) fn add_voters(&mut self, peers: &Peers) -> bool {
        let before = self.voters.len();
        if before < VOTER_LIMIT {
            self.voters.extend(peers.known.keys().filter(|peer| peers.is_voter(**peer)));
        }
        self.voters.len() != before
    }

    /// Whether our vote led to a division, or may have done so.
    pub(super) fn voted_for(&self, charter: Charter) -> bool {
        self.vote().is_some_and(|vote| {
            let promised = vote.promised.is_some_and(|ballot| ballot.proposer == charter.founder);
            let accepted = vote.accepted.as_ref().is_some_and(|(_, decree)| decree.charter == charter);
            accepted || (promised && charter.founder != self.me)
        })
    }

    /// When the next step is due.
    pub(super) fn due(&self, is_divided: bool) -> Option<Instant> {
        let attempts = [self.next_attempt, self.gathering_until].into_iter().flatten();
        attempts.filter(|_| !is_divided).chain(self.requested_until).min()
    }

    fn stop_timers(&mut self) {
        (self.next_attempt, self.gathering_until, self.announcements) = (None, None, 0);
    }
}

impl Allocator {
    /// Takes the next step towards a division of the range, if somebody needs addresses and there is no ring.
    pub(super) fn divide_range(&mut self, now: Instant) {
        self.election.requested_until = self.election.requested_until.filter(|until| *until > now);
        if self.pool.cluster.is_some() || !self.is_division_needed() {
            return self.election.stop_timers();
        }
        if self.ask_for_ring(now) {
            return;
        }
        match &self.config.init {
            InitMode::Seed(nicknames) => {
                if let Some(cluster) = seeded(self.range, nicknames) {
                    self.found_cluster(cluster.charter, cluster.ring().clone(), now);
                    self.take_placeholder();
                }
            }
            InitMode::Consensus(_) => self.elect(now),
            InitMode::Observer => {
                if self.is_attempt_due(now, 800, 1200) {
                    self.outbox.broadcast(Body::RequestDivision);
                }
            }
        }
    }

    fn is_division_needed(&self) -> bool {
        let waits = self.requests.waiting.iter().any(|request| !matches!(request.action, Action::Leave));
        waits || self.election.requested_until.is_some()
    }

    fn is_attempt_due(&mut self, now: Instant, from: u64, to: u64) -> bool {
        let is_due = self.election.next_attempt.is_none_or(|at| at <= now);
        if is_due {
            self.election.next_attempt = Some(now + self.jitter(from, to));
        }
        is_due
    }

    /// Asks for a ring if another peer has one. The range is then not divided again.
    fn ask_for_ring(&mut self, now: Instant) -> bool {
        let Some(peer) = self.peers.reachable().find(|peer| self.peers.ring(*peer).is_some()) else {
            return false;
        };
        if self.is_attempt_due(now, 400, 800) {
            self.outbox.send(peer, Body::Hello { reply: false });
        }
        self.election.gathering_until = None;
        true
    }

    /// The number of voters, and how many of them are here now. This peer counts if it votes.
    fn count_voters(&self) -> (usize, usize) {
        let me = usize::from(self.config.init != InitMode::Observer);
        let known = self.election.voters.len() + me;
        let here = self.election.voters.iter().filter(|peer| self.peers.is_reachable(**peer)).count() + me;
        match self.config.init {
            InitMode::Consensus(Some(given)) => (given.max(1), here),
            InitMode::Consensus(None) | InitMode::Seed(_) | InitMode::Observer => {
                let given = self.config.peers_given.saturating_sub(self.election.not_expected);
                (known.max(given + me), here)
            }
        }
    }

    fn quorum(&self) -> usize {
        self.count_voters().0 / 2 + 1
    }

    /// Why the range cannot be divided now; `None` if it can.
    pub(super) fn division_obstacle(&self) -> Option<String> {
        if let InitMode::Seed(nicknames) = &self.config.init {
            let empty = nicknames.is_empty().then(|| "a seed list with nicknames in it".to_owned());
            return empty.or_else(|| self.missing_seeds());
        }
        if self.config.init == InitMode::Observer && self.election.voters.is_empty() {
            let reason = "an observer waits for a peer that can divide the range, and none has been seen";
            return Some(format!("{reason}{}", self.other_ranges_text()));
        }
        if let Some(reason) = self.who_waits() {
            return Some(reason.clone());
        }
        let ((voters, here), quorum) = (self.count_voters(), self.quorum());
        (here < quorum).then(|| {
            let others = self.other_ranges_text();
            format!(
                "{here} of {voters} expected peers are here, but dividing the range takes {quorum}{others}"
            )
        })
    }

    /// Whoever gives the number of voters has said whom to wait for, so this counts only without one.
    fn who_waits(&self) -> Option<&String> {
        self.election.who_waits.as_ref().filter(|_| self.config.init == InitMode::Consensus(None))
    }

    /// Which seeds a peer without a share of its own waits for. Before one of them has appeared, nobody can give it
    /// addresses.
    pub(super) fn missing_seeds(&self) -> Option<String> {
        let InitMode::Seed(nicknames) = &self.config.init else { return None };
        let is_seed = |(name, peer): (&PeerName, &PeerKnowledge)| {
            nicknames.contains(&peer.nickname) && !self.peers.other_ranges.contains_key(name)
        };
        if nicknames.contains(&self.nickname) || self.peers.known.iter().any(is_seed) {
            return None;
        }
        let is_placeholder =
            |owner: &PeerName| nicknames.iter().any(|name| placeholder(name) == Some(*owner));
        if !self.pool.owners_in(self.range).keys().all(is_placeholder) {
            return None;
        }
        let reason = match nicknames.as_slice() {
            [one] => format!("host {one}, which seeds the range, has not been seen"),
            many => format!("hosts {}, which seed the range, have not been seen", many.join(", ")),
        };
        Some(reason + &self.other_ranges_text())
    }

    /// The peers that do not count because of their range, to be appended to a message.
    fn other_ranges_text(&self) -> String {
        let named = self.peers.other_ranges.iter().take(NAMED_PEER_LIMIT).map(|(name, range)| {
            let (peer, ours) = (self.display_name(*name), self.config.range);
            format!("; {peer} does not count, it uses the range {range}, we use {ours}")
        });
        named.collect()
    }

    /// The steps of a proposer.
    fn elect(&mut self, now: Instant) {
        if self.division_obstacle().is_some() {
            (self.election.next_attempt, self.election.gathering_until) = (None, None);
            return;
        }
        if self.is_attempt_due(now, 500, 1000) {
            self.election.announcements += 1;
            let is_exhausted = self.election.announcements > ANNOUNCEMENT_LIMIT;
            if self.election.consensus.ballot().is_none() || is_exhausted {
                self.election.consensus.propose();
                self.election.announcements = 1;
                self.election.gathering_until = None;
                self.outbox.persist();
            }
            self.announce_vote();
        }
        self.fill_ballot(now);
        if let Some(decree) = self.election.consensus.decided(self.quorum()).cloned()
            && let Some(ring) = Ring::divided(self.range, &decree.members)
        {
            self.found_cluster(decree.charter, ring, now);
        }
    }

    fn announce_vote(&mut self) {
        let vote = self.election.vote().cloned().unwrap_or_default();
        self.outbox.broadcast(Body::Vote(vote));
    }

    /// Proposes a division among all peers that have promised our ballot, as soon as they are a quorum.
    fn fill_ballot(&mut self, now: Instant) {
        let mut members = self.election.consensus.promised();
        if self.election.consensus.is_filled() || members.len() < self.quorum() {
            self.election.gathering_until = None;
            return;
        }
        let until = *self.election.gathering_until.get_or_insert(now + GATHERING_TIMEOUT);
        let mut here = self.election.voters.iter().filter(|peer| self.peers.is_reachable(**peer));
        if now < until && !here.all(|peer| members.contains(peer)) {
            return;
        }
        self.election.gathering_until = None;
        members.truncate(SHARE_LIMIT);
        members.sort_unstable();
        let charter = Charter::new(members.len(), self.me, self.random_id());
        self.election.consensus.fill(Decree { charter, members });
        self.outbox.persist();
        self.announce_vote();
    }

    fn found_cluster(&mut self, charter: Charter, ring: Ring, now: Instant) {
        let segments = ring.segments();
        self.join(charter, false, ring, now);
        self.pause = self.pause.filter(|(reason, _)| *reason == PauseReason::NewRange);
        self.outbox.broadcast(Body::State(segments));
    }

    pub(super) fn receive_vote(&mut self, voter: PeerName, vote: &Vote, now: Instant) {
        if self.pool.cluster.is_some() {
            return self.sync.enqueue(voter);
        }
        if !matches!(self.config.init, InitMode::Consensus(_)) || self.who_waits().is_some() {
            return;
        }
        if self.election.consensus.receive(voter, vote) {
            self.outbox.persist();
        }
        if vote.promised.is_some_and(|ballot| ballot.proposer == voter) {
            let own = self.election.vote().cloned().unwrap_or_default();
            self.outbox.send(voter, Body::Vote(own));
            if self.election.consensus.ballot().is_none() {
                // Two proposers at the same time would outbid each other again and again.
                self.election.next_attempt = Some(now + self.jitter(700, 1400));
            }
        }
    }

    pub(super) fn receive_division_request(&mut self, from: PeerName, now: Instant) {
        if self.pool.cluster.is_some() {
            self.sync.enqueue(from);
        } else if self.config.init != InitMode::Observer {
            if !self.is_division_needed() {
                self.election.next_attempt = Some(now + self.jitter(0, 150));
            }
            self.election.requested_until = Some(now + FOREIGN_REQUEST_TIMEOUT);
        }
    }

    pub(super) fn waiting_for_division(&self) -> WaitingFor {
        let obstacle = self.division_obstacle();
        WaitingFor::Division(
            obstacle.unwrap_or_else(|| "the peers have not agreed on a division of the range".to_owned()),
        )
    }
}
