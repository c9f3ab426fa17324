//! Ring bootstrap: founds a cluster by consensus when the first address is requested.
//!
//! A cluster is founded once. A router with any trace of a cluster, such as its ID or a lease in
//! the range (see `Allocator::is_voter`), neither proposes nor votes, because the cluster may still
//! exist where the router cannot see it. It still counts when the others compute their majority.
//! The only exception is a change of the address range, after which the members elect a new ring
//! for their cluster.
//!
//! The protocol is Paxos: `consensus.rs` defines ballots, votes and decrees. The lists of votes
//! here leave out this router's own, so the counts add one.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use rand::{RngExt, rngs::Xoshiro256PlusPlus};
use weft_gossip::{ClusterId, PeerName, is_majority};

use super::{
    consensus::{Ballot, Decree, SHARE_LIMIT, Vote},
    contract::{AllocatorConfig, IpamState, Obstacle},
    members::{Member, Members},
    ring::Ring,
};

/// How long a proposer with a quorum waits for the remaining voters' promises, so that they also
/// get a share.
const GATHERING_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a ballot may stall before a higher one is opened, in milliseconds. A ballot needs two
/// round trips and four disk writes, which can take seconds on busy hosts.
const BALLOT_TIMEOUT: std::ops::Range<u64> = 4_000..8_000;
/// How long a router without configured peers listens after its start before it votes. It may be
/// the reinstalled first host of a cluster, whose members dial it every second.
const LISTEN_TIME: Duration = Duration::from_millis(1_500);
/// The most voters that are remembered, which bounds the saved state.
const VOTER_LIMIT: usize = 4096;

/// This router's part in the ring bootstrap: its vote, the known voters and the timers.
#[derive(Clone, Debug)]
pub(super) struct Election {
    me: PeerName,
    nickname: String,
    range: Ipv4Net,
    /// The configured number of voters, including this router.
    given_voters: Option<usize>,
    /// The ID of the cluster that this router belongs to, whether or not it has the ring.
    pub(super) cluster: Option<ClusterId>,
    /// Whether this router had a ring for another address range, and has none for the configured
    /// range yet.
    pub(super) range_changed: bool,
    listens_until: Instant,
    /// This router's Paxos vote. It must be saved to disk before it is published.
    pub(super) vote: Vote,
    /// The other voters. Unreachable voters stay in the set; otherwise both sides of a partition
    /// could have a quorum.
    pub(super) voters: BTreeSet<PeerName>,
    /// The number of peers configured at launch, a lower bound for the number of other voters.
    pub(super) expected: usize,
    /// The configured targets that this router has not reached yet.
    pub(super) awaited: Vec<String>,
    /// When the current Paxos ballot counts as stalled, so that a higher one may be opened.
    stuck_at: Option<Instant>,
    /// When the proposer stops waiting for promises beyond the quorum.
    gathering_until: Option<Instant>,
}

impl Election {
    pub(super) fn new(
        me: PeerName,
        nickname: String,
        config: &AllocatorConfig,
        now: Instant,
    ) -> Self {
        Self {
            me,
            nickname,
            range: config.range,
            given_voters: config.voters,
            cluster: None,
            range_changed: false,
            listens_until: now + LISTEN_TIME,
            vote: Vote::default(),
            voters: BTreeSet::new(),
            expected: 0,
            awaited: Vec::new(),
            stuck_at: None,
            gathering_until: None,
        }
    }

    /// Clears the voting state once this router has the ring of `cluster`.
    pub(super) fn end(&mut self, cluster: ClusterId) {
        self.cluster = Some(cluster);
        self.range_changed = false;
        self.vote = Vote::default();
        self.stuck_at = None;
        self.gathering_until = None;
        self.voters.clear();
        self.awaited.clear();
    }

    pub(super) fn timers(&self) -> impl Iterator<Item = Instant> {
        let timers = [
            self.stuck_at,
            self.gathering_until,
            Some(self.listens_until),
        ];
        timers.into_iter().flatten()
    }

    /// The members that have the ring of this router's cluster, each with its cluster ID. A router
    /// without a cluster accepts any ring.
    pub(super) fn with_ring<'a>(
        &self,
        members: &'a Members,
    ) -> impl Iterator<Item = (&'a Member, ClusterId)> {
        let ours = self.cluster;
        let rings = members
            .iter()
            .filter_map(|(_, member)| Some((member, member.entries.summary.cluster?)));
        rings.filter(move |(_, theirs)| ours.is_none_or(|ours| ours == *theirs))
    }

    /// Advances the ring bootstrap, and returns the initial ring if this router has created it. The
    /// router proposes a ring only if it needs addresses (`is_needed`). Otherwise it only votes.
    pub(super) fn advance(
        &mut self,
        members: &Members,
        is_needed: bool,
        rng: &mut Xoshiro256PlusPlus,
        now: Instant,
    ) -> Option<(ClusterId, Ring)> {
        let is_listening =
            self.given_voters.is_none() && self.expected == 0 && now < self.listens_until;
        if is_listening || self.pending_join(members).is_some() {
            return None;
        }

        let before = self.vote.clone();
        for (_, vote) in votes(members) {
            self.vote.follow(vote);
        }

        // A new ballot aborts the current one, so leave that alone while it can still succeed.
        let is_stuck = self.vote == before && self.stuck_at.is_none_or(|at| at <= now);
        let may_propose = is_needed && self.state(members) == IpamState::Ready;
        let has_proposer = self.vote.promised.is_some_and(|Ballot { proposer, .. }| {
            proposer == self.me
                || members
                    .get(proposer)
                    .is_some_and(|member| member.is_reachable())
        });
        if may_propose && (is_stuck || !has_proposer) {
            self.vote.propose(self.me);
        }
        if self.vote != before {
            // The timeout is random, so that two proposers do not keep outbidding each other.
            self.stuck_at = Some(now + Duration::from_millis(rng.random_range(BALLOT_TIMEOUT)));
            self.gathering_until = None;
        }

        // The rest is the proposer's part.
        let ballot = self.vote.promised?;
        if !may_propose || ballot.proposer != self.me {
            return None;
        }
        if self.vote.accepted_in(ballot).is_none() {
            self.fill(ballot, members, rng, now);
        }
        let decree = self.vote.accepted_in(ballot)?;
        let accepted = votes(members)
            .filter(|(_, vote)| vote.accepted_in(ballot).is_some())
            .count();
        if !is_majority(1 + accepted, self.voter_count()) {
            return None;
        }
        let ring = Ring::divided(self.range.into(), &decree.members)?;
        Some((self.cluster.unwrap_or(decree.cluster_id), ring))
    }

    /// Adds the routers with the same address range to the voters, and drops those with another.
    pub(super) fn update_voters(&mut self, members: &Members) {
        for (name, _) in members.iter() {
            if self.voters.len() < VOTER_LIMIT {
                self.voters.insert(name);
            }
        }
        for (name, _) in members.with_other_range() {
            self.voters.remove(&name);
        }
    }

    /// Proposes a ring shared by the voters that have promised our ballot, once they form a quorum.
    /// If one of them has accepted a decree in an earlier ballot, Paxos proposes that instead.
    fn fill(
        &mut self,
        ballot: Ballot,
        members: &Members,
        rng: &mut Xoshiro256PlusPlus,
        now: Instant,
    ) {
        let promises = votes(members).filter(|(_, vote)| vote.promised == Some(ballot));
        let promised = promises.clone().count();
        if !is_majority(1 + promised, self.voter_count()) {
            return;
        }
        let until = *self.gathering_until.get_or_insert(now + GATHERING_TIMEOUT);
        if now < until && promised < votes(members).count() {
            return;
        }

        let mut shares: Vec<_> = promises
            .clone()
            .map(|(name, _)| name)
            .take(SHARE_LIMIT - 1)
            .collect();
        shares.push(self.me);
        shares.sort_unstable();
        let cluster_id = self
            .cluster
            .unwrap_or_else(|| ClusterId::from_bytes(rng.random()));
        let decree = Decree {
            cluster_id,
            members: shares,
        };
        self.vote.fill(promises.map(|(_, vote)| vote), decree);
    }

    /// The number of routers of which the ring bootstrap needs a majority, including this one.
    fn voter_count(&self) -> usize {
        match self.given_voters {
            Some(given) => given.max(1),
            None => 1 + self.voters.len().max(self.expected),
        }
    }

    /// The state of a router that has no ring and does not vote.
    pub(super) fn joining(&self, members: &Members) -> IpamState {
        IpamState::Waiting(self.existing_ring(members).unwrap_or(Obstacle::NoRing))
    }

    /// The state of a voter: whether it can bootstrap a ring, or what it waits for.
    pub(super) fn state(&self, members: &Members) -> IpamState {
        if let Some(obstacle) = self.pending_join(members) {
            return IpamState::Waiting(obstacle);
        }
        let voters = self.voter_count();
        let reachable = 1 + votes(members).count();
        if is_majority(reachable, voters) {
            return IpamState::Ready;
        }

        // Name a member that does not vote (`Allocator::is_voter`). It is reachable, so the count
        // alone would not explain the missing quorum.
        let abstainer = members
            .reachable()
            .find(|(_, member)| member.entries.summary.vote.is_none());
        IpamState::Waiting(match abstainer {
            Some((_, member)) => Obstacle::PeerHasNoRing(member.nickname.clone()),
            None => Obstacle::NoQuorum { reachable, voters },
        })
    }

    fn existing_ring(&self, members: &Members) -> Option<Obstacle> {
        self.with_ring(members)
            .next()
            .map(|(member, _)| Obstacle::AwaitsRing(member.nickname.clone()))
    }

    /// Returns an obstacle if the ring bootstrap must wait for this router to join an existing
    /// ring, or for any router to reach its configured targets.
    ///
    /// Without the second check, the hosts of a new site would form a quorum among themselves and
    /// found a second cluster. It is skipped if the number of voters is configured explicitly.
    fn pending_join(&self, members: &Members) -> Option<Obstacle> {
        if let Some(obstacle) = self.existing_ring(members) {
            return Some(obstacle);
        }
        if self.given_voters.is_some() {
            return None;
        }

        let others = members
            .iter()
            .map(|(name, member)| (name, &member.nickname, &member.entries.summary.awaited));
        let mut all = [(self.me, &self.nickname, &self.awaited)]
            .into_iter()
            .chain(others);
        let (router, nickname, targets) = all.find(|(.., targets)| !targets.is_empty())?;
        Some(Obstacle::AwaitsTargets {
            router,
            nickname: nickname.clone(),
            targets: targets.clone(),
        })
    }
}

/// The votes of the reachable peers.
fn votes(members: &Members) -> impl Iterator<Item = (PeerName, &Vote)> + Clone {
    members
        .reachable()
        .filter_map(|(name, member)| Some((name, member.entries.summary.vote.as_ref()?)))
}
