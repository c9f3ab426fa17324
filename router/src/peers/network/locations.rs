//! Decides which peer a MAC address is behind when several peers announce it.
//!
//! An endpoint that has lost an IP address to another lease claims nothing. Of the others, an
//! attached container wins over an address that was only learned on a port, and a reachable peer
//! over a silent one. Ties go to the higher move counter, and then to the higher peer name. Every
//! router therefore picks the same owner (RFC 7432, section 7.7).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_fastpath::MacAddr;
use weft_gossip::PeerName;
use weft_ipam::arbiter::Arbiter;

use crate::peers::entries::Endpoint;

/// The priority of a peer's announcement of a MAC address. The peer with the greatest claim owns
/// the address. The order of the fields is their precedence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Claim {
    /// True if the address belongs to a container of the peer, false if the peer's bridge has
    /// learned it.
    pub(super) attached: bool,
    pub(super) is_reachable: bool,
    /// The number of times that the MAC address has moved between peers.
    pub(super) moves: u32,
}

/// The MAC addresses that one peer announces, each with its claim.
pub(super) type Claims = BTreeSet<(MacAddr, Claim)>;

/// Returns the claims of a peer that announces these endpoints.
pub(super) fn claims(
    peer: PeerName,
    is_reachable: bool,
    endpoints: impl IntoIterator<Item = (MacAddr, Endpoint)>,
    arbiter: &Arbiter,
) -> Claims {
    let is_lost = |address: &IpAddr| match address.to_canonical() {
        IpAddr::V4(address) => arbiter.is_won_by_another(address, peer),
        IpAddr::V6(_) => false,
    };
    let mut claims = Vec::new();
    for (mac, endpoint) in endpoints {
        if endpoint.addresses.iter().any(is_lost) {
            continue;
        }
        let claim = Claim {
            attached: endpoint.attached,
            is_reachable,
            moves: endpoint.moves,
        };
        claims.push((mac, claim));
    }
    Claims::from_iter(claims)
}

/// The MAC address claims of all routers, including this one.
#[derive(Debug, Default)]
pub(super) struct Locations {
    /// Every claim. The sort order puts the owner last among those on one address.
    all: BTreeSet<(MacAddr, Claim, PeerName)>,
    of_peer: BTreeMap<PeerName, Claims>,
    /// The addresses that have several claims. For any other, `behind` can skip the lookup of the
    /// owner.
    contested: BTreeSet<MacAddr>,
}

impl Locations {
    /// Replaces all claims of a peer. Returns the old and new owners of each address whose claim
    /// has changed.
    pub(super) fn replace(&mut self, peer: PeerName, announced: Claims) -> BTreeSet<PeerName> {
        let before = self.of_peer.remove(&peer).unwrap_or_default();
        let changed = &before ^ &announced;
        let mut affected: BTreeSet<_> = changed
            .iter()
            .filter_map(|(mac, _)| self.owner(*mac))
            .collect();
        for (mac, claim) in before.difference(&announced) {
            self.all.remove(&(*mac, *claim, peer));
        }

        for (mac, claim) in announced.difference(&before) {
            self.all.insert((*mac, *claim, peer));
        }
        for (mac, _) in changed {
            affected.extend(self.owner(mac));
            if self.claims_on(mac).nth(1).is_some() {
                self.contested.insert(mac);
            } else {
                self.contested.remove(&mac);
            }
        }
        if !announced.is_empty() {
            self.of_peer.insert(peer, announced);
        }
        affected
    }

    /// Returns the peer that owns an address.
    pub(super) fn owner(&self, mac: MacAddr) -> Option<PeerName> {
        self.claims_on(mac).last().map(|(_, _, owner)| *owner)
    }

    /// Returns the MAC addresses that a peer owns.
    pub(super) fn behind(&self, peer: PeerName) -> impl Iterator<Item = MacAddr> + '_ {
        let announced = self
            .of_peer
            .get(&peer)
            .into_iter()
            .flatten()
            .map(|(mac, _)| *mac);
        announced.filter(move |mac| !self.contested.contains(mac) || self.owner(*mac) == Some(peer))
    }

    /// Returns the move counter with which a MAC address that has arrived at `peer` is announced.
    pub(super) fn next_move(&self, mac: MacAddr, peer: PeerName) -> u32 {
        let others = self.claims_on(mac).filter(|(_, _, owner)| *owner != peer);
        others
            .map(|(_, claim, _)| claim.moves.saturating_add(1))
            .max()
            .unwrap_or(0)
    }

    /// Returns the MAC addresses of containers of `peer` that a container of another, reachable
    /// peer has too.
    pub(super) fn shared(&self, peer: PeerName) -> impl Iterator<Item = (MacAddr, PeerName)> + '_ {
        let attached = self
            .of_peer
            .get(&peer)
            .into_iter()
            .flatten()
            .filter(|(_, claim)| claim.attached);
        let all = attached.flat_map(|(mac, _)| self.claims_on(*mac));
        all.filter(move |(_, claim, other)| *other != peer && claim.attached && claim.is_reachable)
            .map(|(mac, _, other)| (*mac, *other))
    }

    /// Returns the claims on an address, the weakest first.
    fn claims_on(&self, mac: MacAddr) -> impl Iterator<Item = &(MacAddr, Claim, PeerName)> {
        let weakest = (mac, Claim::default(), PeerName::from_u64(0));
        self.all
            .range(weakest..)
            .take_while(move |(claimed, ..)| *claimed == mac)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: MacAddr = MacAddr::new([2, 0, 0, 0, 0, 1]);

    fn peer(number: u64) -> PeerName {
        PeerName::from_u64(number)
    }

    fn announced(attached: bool, moves: u32) -> Claims {
        Claims::from([(
            MAC,
            Claim {
                attached,
                is_reachable: true,
                moves,
            },
        )])
    }

    #[test]
    fn the_higher_move_counter_wins_and_both_peers_are_concerned() {
        let mut locations = Locations::default();
        assert_eq!(
            locations.replace(peer(1), announced(true, 0)),
            [peer(1)].into()
        );
        assert_eq!(
            locations.replace(peer(2), announced(true, 1)),
            [peer(1), peer(2)].into()
        );
        assert_eq!(locations.owner(MAC), Some(peer(2)));
        assert_eq!(
            (
                locations.behind(peer(1)).count(),
                locations.behind(peer(2)).count()
            ),
            (0, 1)
        );
        assert_eq!(
            locations.shared(peer(1)).collect::<Vec<_>>(),
            [(MAC, peer(2))]
        );
    }

    #[test]
    fn a_reachable_peer_beats_a_silent_one() {
        let mut locations = Locations::default();
        locations.replace(peer(1), announced(true, 0));
        locations.replace(
            peer(2),
            [(
                MAC,
                Claim {
                    attached: true,
                    is_reachable: false,
                    moves: 9,
                },
            )]
            .into(),
        );
        assert_eq!(
            (locations.owner(MAC), locations.next_move(MAC, peer(3))),
            (Some(peer(1)), 10)
        );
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
        assert_eq!(
            locations.replace(peer(2), Claims::new()),
            [peer(1), peer(2)].into()
        );
        assert_eq!(locations.owner(MAC), Some(peer(1)));
        locations.replace(peer(1), Claims::new());
        assert_eq!(locations.owner(MAC), None);
    }

    #[test]
    fn a_repeated_announcement_affects_no_peer() {
        let mut locations = Locations::default();
        locations.replace(peer(1), announced(true, 0));
        assert!(locations.replace(peer(1), announced(true, 0)).is_empty());
    }
}
