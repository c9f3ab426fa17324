//! Decides which peer a MAC address is behind when several peers announce it.
//!
//! An attached container wins over an address that was only learned on a port, then the higher move counter wins,
//! then the higher peer name. So every router comes to the same result (as in RFC 7432, section 7.7).

use std::collections::{BTreeMap, BTreeSet};

use weft_fastpath::MacAddr;
use weft_gossip::PeerName;

use crate::facts::Endpoint;

/// How strongly a peer claims an address. The greatest claim wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Claim {
    /// True if the address belongs to a container of the peer, false if the peer's bridge has learned it.
    pub(super) attached: bool,
    /// How often the address has moved.
    pub(super) moves: u32,
}

impl Claim {
    /// Returns the claim of a peer that announces this endpoint.
    pub(super) fn of(endpoint: &Endpoint) -> Self {
        Self { attached: endpoint.attached, moves: endpoint.moves }
    }
}

/// All announced addresses of the mesh, including our own.
#[derive(Debug, Default)]
pub(super) struct Locations {
    claims: BTreeMap<MacAddr, Vec<(Claim, PeerName)>>,
    of_peer: BTreeMap<PeerName, BTreeMap<MacAddr, Claim>>,
}

impl Locations {
    /// Replaces everything that a peer announces. Returns the peers that have won or lost an address, and this peer
    /// if its own list has changed.
    pub(super) fn replace(
        &mut self,
        peer: PeerName,
        announced: BTreeMap<MacAddr, Claim>,
    ) -> BTreeSet<PeerName> {
        let before = self.of_peer.remove(&peer).unwrap_or_default();
        let mut affected = BTreeSet::new();
        let all: BTreeSet<&MacAddr> = before.keys().chain(announced.keys()).collect();
        for mac in all.into_iter().filter(|mac| before.get(mac) != announced.get(mac)) {
            affected.insert(peer);
            affected.extend(self.owner(*mac));
            let mut claims = self.claims.remove(mac).unwrap_or_default();
            claims.retain(|(_, owner)| *owner != peer);
            claims.extend(announced.get(mac).map(|claim| (*claim, peer)));
            if !claims.is_empty() {
                self.claims.insert(*mac, claims);
            }
            affected.extend(self.owner(*mac));
        }
        if !announced.is_empty() {
            self.of_peer.insert(peer, announced);
        }
        affected
    }

    /// Returns the peer that an address is behind.
    pub(super) fn owner(&self, mac: MacAddr) -> Option<PeerName> {
        self.claims.get(&mac)?.iter().max().map(|(_, owner)| *owner)
    }

    /// Returns the addresses behind a peer.
    pub(super) fn behind(&self, peer: PeerName) -> impl Iterator<Item = MacAddr> + '_ {
        let announced = self.of_peer.get(&peer).into_iter().flat_map(BTreeMap::keys).copied();
        announced.filter(move |mac| self.owner(*mac) == Some(peer))
    }

    /// Returns the strongest claim on an address by any other peer.
    pub(super) fn strongest_other(&self, mac: MacAddr, peer: PeerName) -> Option<Claim> {
        let others = self.claims.get(&mac)?.iter().filter(|(_, owner)| *owner != peer);
        others.map(|(claim, _)| *claim).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: MacAddr = MacAddr::new([2, 0, 0, 0, 0, 1]);

    fn peer(number: u64) -> PeerName {
        PeerName::from_u64(number)
    }

    fn announced(attached: bool, moves: u32) -> BTreeMap<MacAddr, Claim> {
        BTreeMap::from([(MAC, Claim { attached, moves })])
    }

    #[test]
    fn the_higher_move_counter_wins_and_both_peers_are_concerned() {
        let mut locations = Locations::default();
        assert_eq!(locations.replace(peer(1), announced(true, 0)), [peer(1)].into());
        assert_eq!(locations.replace(peer(2), announced(true, 1)), [peer(1), peer(2)].into());
        assert_eq!(locations.owner(MAC), Some(peer(2)));
        assert_eq!((locations.behind(peer(1)).count(), locations.behind(peer(2)).count()), (0, 1));
        assert_eq!(locations.strongest_other(MAC, peer(2)), Some(Claim { attached: true, moves: 0 }));
    }

    #[test]
    fn an_attached_container_beats_an_address_that_was_learned() {
        let mut locations = Locations::default();
        locations.replace(peer(1), announced(true, 0));
        locations.replace(peer(2), announced(false, 9));
        assert_eq!(locations.owner(MAC), Some(peer(1)));
    }

    #[test]
    fn a_withdrawn_address_belongs_to_the_peer_that_still_announces_it() {
        let mut locations = Locations::default();
        locations.replace(peer(1), announced(true, 0));
        locations.replace(peer(2), announced(true, 1));
        assert_eq!(locations.replace(peer(2), BTreeMap::new()), [peer(1), peer(2)].into());
        assert_eq!(locations.owner(MAC), Some(peer(1)));
        locations.replace(peer(1), BTreeMap::new());
        assert_eq!(locations.owner(MAC), None);
    }

    #[test]
    fn an_announcement_that_repeats_itself_concerns_nobody() {
        let mut locations = Locations::default();
        locations.replace(peer(1), announced(true, 0));
        assert!(locations.replace(peer(1), announced(true, 0)).is_empty());
    }
}
