//! Single-decree Paxos (Lamport, "Paxos Made Simple"), which decides the peers that share the
//! initial ring.
//!
//! Every voter saves and publishes one *vote*: the ballot that it has promised and the proposal
//! that it has accepted. Votes are monotonic, so they can be read late, repeatedly or out of order.
//!
//! ```text
//! proposer                          voters
//! promised = (round, me)  ------->  promised = the highest ballot seen
//! a quorum has promised:
//! accepted = (ballot, value) ---->  accepted = the same, unless a higher ballot was promised
//! a quorum has accepted: decided; the proposer publishes the ring
//! ```

use serde::Serialize;
use weft_gossip::{ClusterId, PeerName};

/// The maximum number of peers with a share of the initial ring. Other peers request addresses on
/// demand.
pub(crate) const SHARE_LIMIT: usize = 256;

/// A Paxos proposal number. No two proposers have the same ballot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
pub struct Ballot {
    /// The round number, chosen higher than every round that the proposer had seen.
    pub round: u64,
    /// The peer that opened the ballot.
    pub proposer: PeerName,
}

/// The value to agree on: a new cluster, and the peers that share its initial ring.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Decree {
    /// The identity of the new cluster.
    pub cluster_id: ClusterId,
    /// The peers that get a share of the initial ring, sorted by name.
    pub members: Vec<PeerName>,
}

/// What a voter has promised and accepted.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize)]
pub struct Vote {
    /// The highest ballot that the voter has promised. The voter accepts no proposal with a lower
    /// ballot.
    pub promised: Option<Ballot>,
    /// The last accepted proposal and its ballot.
    pub accepted: Option<(Ballot, Decree)>,
}

impl Vote {
    /// Opens a ballot higher than the last promised one. The caller (`election.rs`) has passed the
    /// other votes to `follow` first, so that is the highest ballot that it has seen.
    pub(crate) fn propose(&mut self, me: PeerName) {
        let round = self
            .promised
            .map_or(1, |ballot| ballot.round.saturating_add(1));
        self.promised = Some(Ballot {
            round,
            proposer: me,
        });
    }

    /// Acts as a Paxos acceptor: promises the ballot in another voter's vote and accepts its
    /// proposal, unless this voter has already promised a higher ballot.
    pub fn follow(&mut self, other: &Self) {
        self.promised = self.promised.max(other.promised);
        if let Some((ballot, decree)) = &other.accepted
            && Some(*ballot) >= self.promised
            && decree.members.len() <= SHARE_LIMIT
        {
            self.accepted = Some((*ballot, decree.clone()));
        }
    }

    /// The value that this voter has accepted in `ballot`, if any.
    pub(crate) fn accepted_in(&self, ballot: Ballot) -> Option<&Decree> {
        self.accepted
            .as_ref()
            .filter(|(accepted, _)| *accepted == ballot)
            .map(|(_, decree)| decree)
    }

    /// Chooses the value to propose once a quorum has sent `promises`. As Paxos requires, it reuses
    /// the value accepted in the highest ballot, including by this voter. If no value was accepted
    /// yet, it proposes `ours`.
    pub fn fill<'a>(&mut self, promises: impl Iterator<Item = &'a Self>, ours: Decree) {
        let earlier = promises
            .filter_map(|vote| vote.accepted.clone())
            .chain(self.accepted.take());
        let decree = earlier
            .max_by_key(|(ballot, _)| *ballot)
            .map_or(ours, |(_, decree)| decree);
        self.accepted = self.promised.map(|ballot| (ballot, decree));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Five voters propose concurrently, and may read stale versions of each other's votes.
        #[test]
        fn no_two_ballots_decide_differently(
            steps in prop::collection::vec((0..5_usize, 0..5_usize, 0..8_usize), 0..300),
        ) {
            let mut history = vec![vec![Vote::default()]; 5];
            let mut decided = None;
            for (at, other, age) in steps {
                let me = PeerName::from_u64(at as u64);
                let seen = |voter: usize| {
                    &history[voter][history[voter].len().saturating_sub(1 + age / 4)]
                };
                let mut vote = history[at].last().unwrap().clone();
                if at == other && age == 0 {
                    vote.propose(me);
                }
                vote.follow(seen(other));
                if let Some(ballot) = vote.promised.filter(|ballot| ballot.proposer == me) {
                    let others = (0..5).filter(|voter| *voter != at).map(seen);
                    let promises = others
                        .clone()
                        .filter(|other| other.promised == Some(ballot));
                    let accepted = others.filter(|other| other.accepted_in(ballot).is_some());
                    if vote.accepted_in(ballot).is_none() && promises.clone().count() >= 2 {
                        let id = u128::from(ballot.round).to_be_bytes();
                        let decree = Decree {
                            cluster_id: ClusterId::from_bytes(id),
                            members: vec![me],
                        };
                        vote.fill(promises, decree);
                    } else if accepted.count() >= 2 {
                        let decree = vote.accepted_in(ballot).unwrap().clone();
                        prop_assert_eq!(&*decided.get_or_insert_with(|| decree.clone()), &decree);
                    }
                }
                history[at].push(vote);
            }
        }
    }
}
