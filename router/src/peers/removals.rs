//! Majority votes on removing unreachable peers.
//!
//! A removed peer that still runs can cause duplicate addresses, so only one side of a partition
//! may remove peers. Sessions still look alive for a few seconds after a partition starts, so a
//! removal needs explicit votes. A router proposes a removal by publishing a [`RemovalVote`], and
//! every other router that has lost the peer publishes its own for as long as the proposal stands.
//! The rule is the same for `weft peer remove`, Kubernetes and `--remove-after`.
//!
//! A host sets `--remove-after` for itself, in its record. The others propose its removal once it
//! has been unreachable for that long.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weft_gossip::{Mesh, PeerName, is_majority};
use weft_ipam::Allocator;

use super::entries::{RemovalVote, RemoveAfter};

/// How often the votes are re-evaluated while any proposal stands. A requested proposal ends after
/// this time, unless the call is retried.
const VOTE_INTERVAL: Duration = Duration::from_secs(2);

/// The routers among which a removal needs a majority: all that have not departed, including the
/// one to be removed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Electorate {
    pub(crate) size: usize,
    /// How many of them are reachable, including this router.
    pub(crate) reachable: usize,
}

impl Electorate {
    pub(crate) fn new(mesh: &Mesh, allocator: Option<&Allocator>) -> Self {
        // After a crash, a router may know its peers only as owners in its saved ring.
        let unknown = allocator.into_iter().flat_map(|allocator| {
            let owners = allocator.owners().into_keys();
            owners.filter(|owner| {
                mesh.record_entries(*owner).is_none() && !allocator.has_departed(*owner)
            })
        });
        Self {
            size: 1 + mesh.records().count() + unknown.count(),
            reachable: 1 + mesh
                .records()
                .filter(|record| mesh.reaches(record.name))
                .count(),
        }
    }

    pub(crate) fn is_majority_reachable(self) -> bool {
        is_majority(self.reachable, self.size)
    }
}

/// This router's removal votes, on its own proposals and on those of other routers.
#[derive(Debug, Default)]
pub(crate) struct Removals {
    /// The peers whose removal a call has requested, and when the request expires.
    requested: BTreeMap<PeerName, Instant>,
    /// The unreachable peers that set `--remove-after`, each with that duration and the time at
    /// which it expires.
    removable: BTreeMap<PeerName, (Duration, Instant)>,
    /// The proposals of the reachable routers: the peers to remove, and how long each must have
    /// been unreachable.
    proposals: BTreeMap<PeerName, Vec<(PeerName, Duration)>>,
    /// This router's published votes.
    votes: BTreeMap<PeerName, RemovalVote>,
    due: Option<Instant>,
}

impl Removals {
    /// Proposes the removal of a peer, provided that it is unreachable.
    pub(crate) fn request(&mut self, peer: PeerName, mesh: &mut Mesh, now: Instant) {
        self.requested.insert(peer, now + VOTE_INTERVAL);
        self.vote(mesh, now);
    }

    /// Whether this router proposes the removal of a peer, and a majority has voted for it. Votes
    /// on another incarnation (run) of the peer do not count, because a tombstone for an outdated
    /// record would have no effect.
    pub(crate) fn has_majority(&self, peer: PeerName, mesh: &Mesh, electorate: Electorate) -> bool {
        let Some(ours) = self.votes.get(&peer).filter(|ours| ours.is_proposal) else {
            return false;
        };
        let reachable = mesh.records().filter(|record| mesh.reaches(record.name));
        let votes =
            reachable.filter_map(|record| record.entries.get::<RemovalVote>(&peer).readable());
        let agreeing = votes
            .filter(|vote| vote.incarnation == ours.incarnation && vote.silence >= ours.silence);
        is_majority(1 + agreeing.count(), electorate.size)
    }

    /// Handles `changed` peers and expired timers. Returns the peers whose `--remove-after` has
    /// expired and that this router must remove if a majority agrees. It defers to any router with
    /// a lower name that proposes the same.
    pub(crate) fn update(
        &mut self,
        changed: &BTreeSet<PeerName>,
        mesh: &mut Mesh,
        now: Instant,
    ) -> Vec<PeerName> {
        if changed.is_empty() && self.due.is_none_or(|due| now < due) {
            return Vec::new();
        }
        for peer in changed {
            self.note_peer(*peer, mesh, now);
        }
        self.vote(mesh, now);
        let deferred: BTreeSet<PeerName> = self
            .proposals
            .range(..mesh.name())
            .flat_map(|(_, all)| all)
            .map(|(peer, _)| *peer)
            .collect();
        self.overdue(now)
            .map(|(peer, _)| peer)
            .filter(|peer| !deferred.contains(peer))
            .collect()
    }

    fn overdue(&self, now: Instant) -> impl Iterator<Item = (PeerName, Duration)> {
        let overdue = self.removable.iter().filter(move |(_, (_, at))| *at <= now);
        overdue.map(|(peer, (after, _))| (*peer, *after))
    }

    /// Publishes a vote for each proposed peer that this router has lost, and withdraws all other
    /// votes.
    fn vote(&mut self, mesh: &mut Mesh, now: Instant) {
        self.requested.retain(|_, until| now < *until);
        let me = mesh.name();
        let requested = self.requested.keys().map(|peer| (*peer, Duration::ZERO));
        let ours = requested
            .chain(self.overdue(now))
            .map(|proposal| (proposal, me));
        let theirs = self
            .proposals
            .iter()
            .flat_map(|(by, all)| all.iter().map(|proposal| (*proposal, *by)));
        let mut votes = BTreeMap::new();
        // There is one vote per peer. Ours come first, so it is a proposal if we have made one.
        for ((peer, silence), proposer) in ours.chain(theirs) {
            if has_lost(mesh, peer, silence, now) && mesh.may_be_removed(peer, proposer, now) {
                let is_proposal = proposer == me;
                let incarnation = mesh.record(peer).map(|record| record.incarnation);
                let vote = votes.entry(peer).or_insert(RemovalVote {
                    is_proposal,
                    incarnation,
                    silence,
                });
                // A supporting vote must satisfy the proposal that asks for the longest silence.
                if !vote.is_proposal {
                    vote.silence = vote.silence.max(silence);
                }
            }
        }
        if self.votes != votes {
            mesh.set_all(votes.clone(), now);
            self.votes = votes;
        }

        // Votes depend on elapsed time, so open proposals and overdue peers are polled.
        let is_voting = !self.requested.is_empty() || !self.proposals.is_empty();
        let expiries = self
            .removable
            .values()
            .map(|(_, at)| if *at > now { *at } else { now + VOTE_INTERVAL });
        self.due = expiries
            .chain(is_voting.then_some(now + VOTE_INTERVAL))
            .min();
    }

    /// Reads the proposals of a reachable peer, or the `--remove-after` of an unreachable one.
    fn note_peer(&mut self, peer: PeerName, mesh: &mut Mesh, now: Instant) {
        self.removable.remove(&peer);
        let before = self.proposals.remove(&peer).unwrap_or_default();
        let Some(record) = mesh.record(peer) else {
            self.requested.remove(&peer);
            return;
        };

        if mesh.reaches(peer) {
            let proposals = record
                .entries
                .readable::<RemovalVote>()
                .filter(|(_, vote)| vote.is_proposal);
            let proposals: Vec<_> = proposals.map(|(lost, vote)| (lost, vote.silence)).collect();
            for &(lost, silence) in &proposals {
                if !before.contains(&(lost, silence)) {
                    // It may have died a moment ago, while its session still looks alive.
                    mesh.verify(lost, now);
                }
            }
            if !proposals.is_empty() {
                self.proposals.insert(peer, proposals);
            }
        } else if let Some(RemoveAfter(after)) = record.entries.get(&()).readable() {
            let remaining = after.saturating_sub(mesh.silent_for(peer, now));
            // The peer has chosen the duration, which may be too long for an `Instant`.
            if let Some(expiry) = now.checked_add(remaining) {
                self.removable.insert(peer, (after, expiry));
            }
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.due
    }
}

/// Whether this router has not reached a peer for `silence`.
fn has_lost(mesh: &Mesh, peer: PeerName, silence: Duration, now: Instant) -> bool {
    // A router that has never reached the peer cannot know how long it has been gone, and waits
    // only long enough for a first dial. Otherwise a fleet that replaces its hosts quickly would
    // never have a majority.
    let silence = if mesh.lost_since(peer).is_some() {
        silence
    } else {
        silence.min(VOTE_INTERVAL)
    };
    peer != mesh.name() && !mesh.reaches(peer) && mesh.silent_for(peer, now) >= silence
}
