//! Finds out which peers a majority of the routers has lost, so that they can be removed.
//!
//! Two halves of a partition must never take over the same addresses, so at most one of them may remove a peer: the one
//! with more than half of the routers. But a router believes in its sessions for some seconds after a cut. So it asks the
//! others, and only answers count. The peer is removed at the moment when enough of them have come. Each router supports
//! only one asker at a time, because when a partition heals, one router of each half asks.
//!
//! ```text
//!   WhoIsLost{ticket, peers} ──► every reachable peer ──► Lost{ticket, peers}
//! ```
//!
//! Without an operator, whoever asks is trusted: Kubernetes has deleted the node, so the peers that are gone are not counted.
//! With an operator nobody is. The routers that are gone count as well, each must have been silent for a minute, and the other
//! routers believe the removal only because they have lost the peer themselves (`gossip/src/mesh/membership.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weft_gossip::PeerName;

use super::CallId;
use super::lookup::{CHANNEL, Message};
use super::network::Network;

/// How long the others may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a router supports nobody else: until the vote has ended, and the news of the removal has spread.
const SUPPORT_TIME: Duration = Duration::from_secs(2);

/// Where there is an operator, a peer can be removed without him when it was silent for this long.
const LOST_AFTER: Duration = Duration::from_secs(60);

/// The most peers that one question names. If more are gone, the next call asks about the rest.
const MOST_PEERS: usize = 1000;

/// A call that waits until enough routers have answered.
#[derive(Debug)]
struct Vote {
    call: CallId,
    deadline: Instant,
    gone: BTreeSet<PeerName>,
    /// Which of the peers each router has lost.
    answers: BTreeMap<PeerName, BTreeSet<PeerName>>,
}

/// The result of a vote: these peers can be removed.
#[derive(Debug)]
pub(super) struct Decision {
    /// The call that has asked for it.
    pub(super) call: CallId,
    pub(super) lost: Vec<PeerName>,
}

/// The votes in progress by their tickets.
#[derive(Debug, Default)]
pub(super) struct Votes {
    votes: BTreeMap<u64, Vote>,
    last: u64,
    /// For each lost peer, the router that may remove it with our support, and until when.
    supported: BTreeMap<PeerName, (PeerName, Instant)>,
}

impl Votes {
    /// Asks the other routers which of these peers they have lost. Returns those that can be removed at once.
    pub(super) fn begin(
        &mut self,
        call: CallId,
        mut gone: BTreeSet<PeerName>,
        network: &mut Network,
        now: Instant,
    ) -> Option<Decision> {
        gone.retain(|peer| self.support(network.mesh.name(), *peer, now));
        self.last += 1;
        let ticket = self.last;
        let question =
            Message::WhoIsLost { ticket, peers: gone.iter().copied().take(MOST_PEERS).collect() }.encode();
        lost_among(&gone, network, now);
        for peer in network.reachable().collect::<Vec<_>>() {
            network.mesh.unicast(CHANNEL, peer, question.clone(), now);
        }
        let vote = Vote { call, deadline: now + ANSWER_TIMEOUT, gone, answers: BTreeMap::new() };
        self.votes.insert(ticket, vote);
        self.count(ticket, network, now) // a router that is alone needs nobody's answer
    }

    /// Promises to support the removal of a peer by this router and no other. Returns false if another one has that promise.
    pub(super) fn support(&mut self, remover: PeerName, peer: PeerName, now: Instant) -> bool {
        self.supported.retain(|_, (_, until)| now < *until);
        let is_free = self.supported.get(&peer).is_none_or(|(supported, _)| *supported == remover);
        if is_free {
            self.supported.insert(peer, (remover, now + SUPPORT_TIME));
        }
        is_free
    }

    /// Notes what another router has lost. Returns the peers to remove, if a majority has lost some now.
    pub(super) fn answered(
        &mut self,
        from: PeerName,
        ticket: u64,
        peers: Vec<PeerName>,
        network: &Network,
        now: Instant,
    ) -> Option<Decision> {
        self.votes.get_mut(&ticket)?.answers.insert(from, peers.into_iter().collect());
        self.count(ticket, network, now)
    }

    /// Ends the votes that have taken too long, and returns their calls.
    pub(super) fn expired(&mut self, now: Instant) -> Vec<CallId> {
        let late = self.votes.extract_if(.., |_, vote| vote.deadline <= now);
        late.map(|(_, vote)| vote.call).collect()
    }

    /// Returns the earliest deadline of a vote.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.votes.values().map(|vote| vote.deadline).min()
    }

    /// Ends a vote if a majority has lost some of its peers.
    fn count(&mut self, ticket: u64, network: &Network, now: Instant) -> Option<Decision> {
        let vote = self.votes.get(&ticket)?;
        let known = vote.gone.iter().copied().filter(|peer| network.mesh.record(*peer).is_some());
        let lost: Vec<PeerName> = known.filter(|peer| has_lost(network, *peer, now)).collect();
        let gone = if network.mesh.has_operator() { 0 } else { lost.len() };
        let lost = lost_by_majority(lost, 1 + network.mesh.records().count() - gone, &vote.answers);
        if lost.is_empty() {
            return None;
        }
        let call = self.votes.remove(&ticket)?.call;
        Some(Decision { call, lost })
    }
}

/// This router has lost these peers. Returns those that more than half of all `routers` have lost, this one included.
fn lost_by_majority(
    lost: Vec<PeerName>,
    routers: usize,
    answers: &BTreeMap<PeerName, BTreeSet<PeerName>>,
) -> Vec<PeerName> {
    let agree = |peer: &PeerName| 1 + answers.values().filter(|answer| answer.contains(peer)).count();
    lost.into_iter().filter(|peer| 2 * agree(peer) > routers).collect()
}

/// Returns which of these peers this router has lost. It also has the others checked: one may have died a moment ago, and the same
/// question a second later then gets the right answer.
pub(super) fn lost_among(peers: &BTreeSet<PeerName>, network: &mut Network, now: Instant) -> Vec<PeerName> {
    let lost = peers.iter().copied().filter(|peer| has_lost(network, *peer, now)).collect();
    for peer in peers.iter().filter(|peer| network.mesh.reaches(**peer)).copied().collect::<Vec<_>>() {
        network.mesh.verify(peer, now);
    }
    lost
}

fn has_lost(network: &Network, peer: PeerName, now: Instant) -> bool {
    let silence = if network.mesh.has_operator() { LOST_AFTER } else { Duration::ZERO };
    !network.mesh.reaches(peer) && network.mesh.silent_for(peer, now) >= silence
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_router_at_a_time_is_supported_in_removing_a_peer() {
        #[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
        let now = Instant::now();
        let [one, two, lost, also_lost] = [1, 2, 3, 4].map(PeerName::from_u64);
        let mut votes = Votes::default();
        assert!(votes.support(one, lost, now) && votes.support(one, lost, now));
        assert!(!votes.support(two, lost, now + ANSWER_TIMEOUT));
        assert!(votes.support(two, also_lost, now + ANSWER_TIMEOUT));
        assert!(votes.support(two, lost, now + SUPPORT_TIME));
    }

    const NOBODY: [u64; 0] = [];

    /// Decides about peers that this router has lost, after these answers of others.
    fn decide(lost: &[u64], routers: usize, answers: &[(u64, &[u64])]) -> Vec<u64> {
        let name = |number: &u64| PeerName::from_u64(*number);
        let answers = answers.iter().map(|(from, lost)| (name(from), lost.iter().map(name).collect()));
        let agreed = lost_by_majority(lost.iter().map(name).collect(), routers, &answers.collect());
        agreed.into_iter().map(PeerName::as_u64).collect()
    }

    #[test]
    fn only_the_larger_half_of_a_partition_removes_a_peer() {
        // Five routers are left, and 9 is gone. This one still believes to reach all others.
        assert_eq!(decide(&[9], 5, &[(2, &[9])]), NOBODY);
        assert_eq!(decide(&[9], 5, &[(2, &[9]), (3, &[9])]), [9]);
        assert_eq!(decide(&[9], 5, &[(2, &[9]), (3, &[])]), NOBODY, "3 still reaches it");
        assert_eq!(decide(&[9], 4, &[(2, &[9])]), NOBODY, "half of them is no majority");
    }

    #[test]
    fn the_last_of_many_hosts_removes_all_others() {
        assert_eq!(decide(&[2, 3, 4, 5], 1, &[]), [2, 3, 4, 5]);
        assert_eq!(decide(&[2, 3], 3, &[]), NOBODY, "two others may live on the other side");
    }
}
