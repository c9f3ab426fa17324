//! The MAC addresses that this router announces in its record: those of its containers, of the host
//! itself, and those that the bridge has learned on local ports (of a virtual machine, or behind a
//! nested bridge).
//!
//! When a device moves to this host, its MAC address is announced with a higher move counter than
//! at its old host (RFC 7432, section 15). The counter never decides who has an IP address:
//! `weft_ipam::arbiter` does, by the age of the leases.

use std::collections::{BTreeMap, BTreeSet};

use weft_fastpath::MacAddr;
use weft_gossip::{PeerName, RecordEntries};

use super::locations::Locations;
use crate::peers::entries::Endpoint;

/// The most learned addresses that a router announces, which bounds its record and the work of its
/// peers. Frames for further addresses are flooded.
const LEARNED_LIMIT: usize = 4096;

/// The local MAC addresses.
#[derive(Debug, Default)]
pub(super) struct Endpoints {
    /// The addresses of our containers and of the host itself.
    pub(super) attached: BTreeMap<MacAddr, Endpoint>,
    /// Addresses that the bridge has learned on local ports.
    learned: BTreeSet<MacAddr>,
}

impl Endpoints {
    /// Adds (true) and removes learned addresses; a complete list also removes all others. Returns
    /// whether that changes what is announced, which it does not for an attached container.
    pub(super) fn learn(&mut self, macs: &BTreeMap<MacAddr, bool>, is_complete: bool) -> bool {
        let is_gone = |mac: &MacAddr| !macs.get(mac).copied().unwrap_or(!is_complete);
        let mut has_changed = false;
        for mac in self.learned.extract_if(.., is_gone) {
            has_changed |= !self.attached.contains_key(&mac);
        }
        for (mac, is_present) in macs {
            if *is_present && self.learned.len() < LEARNED_LIMIT {
                has_changed |= self.learned.insert(*mac) && !self.attached.contains_key(mac);
            }
        }
        has_changed
    }

    /// Returns the endpoints to announce now. `before` holds the entries of this router's current
    /// record.
    pub(super) fn announce(
        &self,
        before: &RecordEntries,
        me: PeerName,
        locations: &Locations,
    ) -> BTreeMap<MacAddr, Endpoint> {
        let mut all = BTreeMap::new();
        let only_learned = self
            .learned
            .iter()
            .filter(|mac| !self.attached.contains_key(mac));
        for mac in self.attached.keys().chain(only_learned) {
            let endpoint = self.attached.get(mac).cloned().unwrap_or_default();
            // An announced address keeps its counter, or two hosts would outbid each other forever.
            let known = before
                .get::<Endpoint>(mac)
                .readable()
                .filter(|known| known.attached == endpoint.attached);
            let moves = known.map_or_else(|| locations.next_move(*mac, me), |known| known.moves);
            all.insert(*mac, Endpoint { moves, ..endpoint });
        }
        all
    }

    /// Forgets the learned MAC addresses for which another peer has a stronger claim. If the device
    /// is in fact still local, the bridge learns its address again.
    pub(super) fn drop_moved_away(&mut self, locations: &Locations, me: PeerName) {
        self.learned
            .retain(|mac| locations.owner(*mac).is_none_or(|owner| owner == me));
    }
}

#[cfg(test)]
mod tests {
    use super::super::locations::Claim;
    use super::*;

    const ME: PeerName = PeerName::from_u64(1);
    const OTHER: PeerName = PeerName::from_u64(2);
    const MAC: MacAddr = MacAddr::new([2, 0, 0, 0, 0, 1]);

    /// A host with one container.
    fn here() -> Endpoints {
        Endpoints {
            attached: [(
                MAC,
                Endpoint {
                    attached: true,
                    ..Endpoint::default()
                },
            )]
            .into(),
            ..Endpoints::default()
        }
    }

    /// Updates this host's record, and returns what it announces for the address.
    fn announce(
        endpoints: &Endpoints,
        record: &mut RecordEntries,
        locations: &Locations,
    ) -> Option<Endpoint> {
        record.set_all(endpoints.announce(record, ME, locations));
        record.get(&MAC).readable()
    }

    fn elsewhere(moves: u32) -> Locations {
        let mut locations = Locations::default();
        locations.replace(
            OTHER,
            BTreeSet::from([(
                MAC,
                Claim {
                    attached: true,
                    is_reachable: true,
                    moves,
                },
            )]),
        );
        locations
    }

    #[test]
    fn a_container_that_has_moved_here_is_announced_with_a_higher_counter_until_it_is_gone() {
        let (mut endpoints, mut record) = (here(), RecordEntries::default());
        for _ in 0..2 {
            assert_eq!(
                announce(&endpoints, &mut record, &elsewhere(3))
                    .unwrap()
                    .moves,
                4
            );
        }
        endpoints.attached.clear();
        assert_eq!(announce(&endpoints, &mut record, &elsewhere(3)), None);
    }

    #[test]
    fn a_flood_displaces_no_address_and_a_complete_list_removes_the_missing_ones() {
        let (mut endpoints, one) = (Endpoints::default(), BTreeMap::from([(MAC, true)]));
        let flood = (1..10_000_u16)
            .map(u16::to_be_bytes)
            .map(|[a, b]| (MacAddr::new([0, 0, 0, 0, a, b]), true));
        assert!(endpoints.learn(&one, false) && endpoints.learn(&flood.collect(), false));
        assert!(endpoints.learned.len() == LEARNED_LIMIT && endpoints.learned.contains(&MAC));
        assert!(!endpoints.learn(&one, false) && endpoints.learn(&one, true));
        assert_eq!(endpoints.learned, [MAC].into());
    }

    #[test]
    fn a_learned_address_is_announced_until_another_peer_holds_it_more_strongly() {
        let (mut endpoints, mut record) = (
            Endpoints {
                learned: [MAC].into(),
                ..Endpoints::default()
            },
            RecordEntries::default(),
        );
        assert!(
            !announce(&endpoints, &mut record, &Locations::default())
                .unwrap()
                .attached
        );
        endpoints.drop_moved_away(&elsewhere(1), ME);
        assert_eq!(announce(&endpoints, &mut record, &elsewhere(1)), None);
    }
}
