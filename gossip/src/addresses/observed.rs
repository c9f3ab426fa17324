//! The addresses at which peers see this router.
//!
//! Each peer has one vote. A liar can therefore add one address, and withdraw none of another peer.

use std::net::IpAddr;

use super::OBSERVED_LIMIT;
use crate::peer::PeerName;

/// The most votes that are kept.
const VOTE_LIMIT: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Observations {
    /// The latest first. Those of the previous run have no voter.
    votes: Vec<(IpAddr, Option<PeerName>)>,
}

impl Observations {
    pub(crate) fn restore(addresses: &[IpAddr]) -> Self {
        Self {
            votes: addresses.iter().map(|address| (*address, None)).collect(),
        }
    }

    pub(crate) fn vote(&mut self, peer: PeerName, address: IpAddr) {
        if address.is_loopback() || address.is_unspecified() || address.is_multicast() {
            return;
        }
        self.votes.retain(|(_, voter)| *voter != Some(peer));
        self.votes.insert(0, (address, Some(peer)));
        self.votes.truncate(VOTE_LIMIT);
        if self.is_confirmed() {
            self.votes.retain(|(_, voter)| voter.is_some());
        }
    }

    /// Whether two peers agree with the latest vote.
    pub(crate) fn is_confirmed(&self) -> bool {
        let mut cast = self
            .votes
            .iter()
            .filter(|(_, voter)| voter.is_some())
            .map(|(address, _)| address);
        cast.next()
            .is_some_and(|latest| cast.any(|other| other == latest))
    }

    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        for (address, _) in &self.votes {
            if addresses.len() < OBSERVED_LIMIT && !addresses.contains(address) {
                addresses.push(*address);
            }
        }
        addresses
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_liar_displaces_neither_a_vote_nor_a_saved_address() {
        let address = |last| IpAddr::from([203, 0, 113, last]);
        let [honest, liar] = [1, 2].map(PeerName::from_u64);
        let mut observations = Observations::restore(&[address(1)]);
        observations.vote(honest, address(2));
        for last in 3..=100 {
            observations.vote(liar, address(last));
        }
        assert_eq!(observations.addresses(), [100, 2, 1].map(address));
    }
}
