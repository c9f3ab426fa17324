//! The addresses at which peers see this router.
//!
//! Each peer has one vote. A liar can therefore add one address, and withdraw none of another peer.

use std::net::{IpAddr, SocketAddr};

use super::OBSERVED_LIMIT;
use crate::peer::PeerName;

/// The most votes that are kept. The oldest is dropped first, so an outdated address disappears
/// even if its voter never connects again.
const VOTE_LIMIT: usize = 16;

/// One peer's report of this router's address.
#[derive(Debug)]
struct Vote {
    address: IpAddr,
    /// The public port of the QUIC port, if it is known.
    port: Option<u16>,
    /// `None` for an address that was restored from the previous run.
    voter: Option<PeerName>,
}

#[derive(Debug, Default)]
pub(crate) struct Observations {
    /// The latest first.
    votes: Vec<Vote>,
}

impl Observations {
    pub(crate) fn restore(addresses: &[IpAddr], mapped: &[SocketAddr]) -> Self {
        let plain = addresses.iter().map(|address| (*address, None));
        let mapped = mapped
            .iter()
            .map(|socket| (socket.ip(), Some(socket.port())));
        let votes = plain.chain(mapped).map(|(address, port)| Vote {
            address,
            port,
            voter: None,
        });
        Self {
            votes: votes.collect(),
        }
    }

    pub(crate) fn vote(&mut self, peer: PeerName, address: IpAddr, port: Option<u16>) {
        if address.is_loopback() || address.is_unspecified() || address.is_multicast() {
            return;
        }
        let voter = Some(peer);
        // A connection from a spare port says nothing about the QUIC port.
        let earlier = self
            .votes
            .iter()
            .find(|vote| vote.voter == voter && vote.address == address);
        let port = port.or_else(|| earlier?.port);
        self.votes.retain(|vote| vote.voter != voter);
        self.votes.insert(
            0,
            Vote {
                address,
                port,
                voter,
            },
        );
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
        first_distinct(self.votes.iter().map(|vote| vote.address))
    }

    /// The distinct mappings of the QUIC port, the latest first.
    pub(crate) fn mapped(&self) -> Vec<SocketAddr> {
        let socket = |vote: &Vote| Some(SocketAddr::new(vote.address, vote.port?));
        first_distinct(self.votes.iter().filter_map(socket))
    }
}

fn first_distinct<T: PartialEq>(all: impl Iterator<Item = T>) -> Vec<T> {
    let mut distinct = Vec::new();
    for one in all {
        if distinct.len() < OBSERVED_LIMIT && !distinct.contains(&one) {
            distinct.push(one);
        }
    }
    distinct
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_liar_displaces_neither_a_vote_nor_a_saved_address() {
        let address = |last| IpAddr::from([203, 0, 113, last]);
        let [honest, liar] = [1, 2].map(PeerName::from_u64);
        let mut observations = Observations::restore(&[address(1)], &[(address(1), 1).into()]);
        observations.vote(honest, address(2), Some(2));
        observations.vote(honest, address(2), None);
        for last in 3..=100 {
            observations.vote(liar, address(last), Some(last.into()));
        }
        assert_eq!(observations.addresses(), [100, 2, 1].map(address));
        assert!(
            observations
                .mapped()
                .iter()
                .map(SocketAddr::port)
                .eq([100, 2, 1])
        );
    }
}
