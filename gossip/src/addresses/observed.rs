//! The addresses at which peers see this router.
//!
//! Each peer has one vote. A liar can therefore add one address, and withdraw none of another peer.

use std::net::IpAddr;

use super::OBSERVED_LIMIT;
use crate::peer::PeerName;

/// The most votes that are kept. The oldest is dropped first, so an outdated address disappears
/// even if its voter never connects again.
const VOTE_LIMIT: usize = 16;

/// One peer's report of this router's address.
#[derive(Debug)]
struct Vote {
    address: IpAddr,
    /// `None` for an address that was restored from the previous run.
    voter: Option<PeerName>,
}

#[derive(Debug, Default)]
pub(crate) struct Observations {
    /// The latest first.
    votes: Vec<Vote>,
}

impl Observations {
    pub(crate) fn restore(addresses: &[IpAddr]) -> Self {
        let votes = addresses.iter().map(|&address| Vote {
            address,
            voter: None,
        });
        Self {
            votes: votes.collect(),
        }
    }

    pub(crate) fn vote(&mut self, peer: PeerName, address: IpAddr) {
        if address.is_loopback() || address.is_unspecified() || address.is_multicast() {
            return;
        }
        let voter = Some(peer);
        self.votes.retain(|vote| vote.voter != voter);
        self.votes.insert(0, Vote { address, voter });
        self.votes.truncate(VOTE_LIMIT);
        if self.is_confirmed() {
            // One peer alone must not withdraw the addresses of the previous run.
            self.votes.retain(|vote| vote.voter.is_some());
        }
    }

    /// Whether a second peer agrees with the latest vote. The router then makes no more dials just
    /// to learn its public address.
    pub(crate) fn is_confirmed(&self) -> bool {
        let mut cast = self.votes.iter().filter(|vote| vote.voter.is_some());
        let Some(latest) = cast.next() else {
            return false;
        };
        cast.any(|other| other.address == latest.address)
    }

    /// The distinct addresses to advertise, the latest first.
    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        for Vote { address, .. } in &self.votes {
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
