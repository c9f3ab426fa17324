//! The MAC addresses that this router announces in its record: those of its containers, of the host itself, and those
//! that the bridge has learned on local ports (of a virtual machine, or behind a nested bridge).
//!
//! When a container moves here, it is announced with a higher move counter than at its old host. If another peer
//! announces the address of a container that still runs here, the counter is raised in the same way. After
//! [`MOVE_LIMIT`] times this stops for a while, and `weft status` warns (RFC 7432, section 15.1).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_fastpath::MacAddr;
use weft_gossip::PeerName;

use super::locations::{Claim, Locations};
use crate::facts::Endpoint;

/// How often an address may be announced again within [`MOVE_PERIOD`] after another peer has announced it.
const MOVE_LIMIT: u32 = 5;
const MOVE_PERIOD: Duration = Duration::from_secs(180);

/// The announced addresses, and those that move too often.
#[derive(Debug, Default)]
pub(super) struct Endpoints {
    announced: BTreeMap<MacAddr, Endpoint>,
    /// Addresses that the bridge has learned on local ports.
    learned: BTreeSet<MacAddr>,
    /// How often each address had to be announced again because another peer did so too, and when the first time was.
    announced_again: BTreeMap<MacAddr, (u32, Instant)>,
}

impl Endpoints {
    /// Records that the bridge has learned or forgotten an address on a local port; returns whether that is a change.
    pub(super) fn learn(&mut self, mac: MacAddr, there: bool) -> bool {
        if there { self.learned.insert(mac) } else { self.learned.remove(&mac) }
    }

    /// Compares the local addresses with the announced ones, and returns what to announce or to withdraw (`None`).
    pub(super) fn update(
        &mut self,
        mut attached: BTreeMap<MacAddr, BTreeSet<IpAddr>>,
        me: PeerName,
        locations: &Locations,
        now: Instant,
    ) -> BTreeMap<MacAddr, Option<Endpoint>> {
        self.announced_again.retain(|_, (_, since)| now < *since + MOVE_PERIOD);
        let mut changed = BTreeMap::new();
        let containers: BTreeSet<MacAddr> = attached.keys().copied().collect();
        for mac in &self.learned {
            attached.entry(*mac).or_default();
        }
        for (mac, addresses) in &attached {
            let is_attached = containers.contains(mac);
            let other = locations.strongest_other(*mac, me);
            let known = self.announced.get(mac).filter(|known| known.attached == is_attached);
            let moves = match (known, other) {
                (None, other) => other.map_or(0, |other| other.moves.saturating_add(1)),
                (Some(known), Some(other)) if other > claim(known) && is_attached => {
                    let (times, _) = self.announced_again.entry(*mac).or_insert((0, now));
                    *times += 1;
                    if *times > MOVE_LIMIT { known.moves } else { other.moves.saturating_add(1) }
                }
                (Some(known), _) => known.moves,
            };
            let endpoint = Endpoint { addresses: addresses.clone(), moves, attached: is_attached };
            if self.announced.get(mac) != Some(&endpoint) {
                changed.insert(*mac, Some(endpoint));
            }
        }
        let gone = self.announced.keys().filter(|mac| !attached.contains_key(mac));
        changed.extend(gone.map(|mac| (*mac, None)).collect::<Vec<_>>());
        for (mac, endpoint) in &changed {
            match endpoint {
                Some(endpoint) => self.announced.insert(*mac, endpoint.clone()),
                None => self.announced.remove(mac),
            };
        }
        changed
    }

    /// Returns the announced addresses.
    pub(super) fn announced(&self) -> impl Iterator<Item = (&MacAddr, &Endpoint)> {
        self.announced.iter()
    }

    /// Returns the announced addresses as [`Locations`] takes them.
    pub(super) fn claims(&self) -> BTreeMap<MacAddr, Claim> {
        self.announced.iter().map(|(mac, endpoint)| (*mac, claim(endpoint))).collect()
    }

    /// Drops the learned addresses that another peer announces with a stronger claim. If one is still here, the
    /// bridge learns it again.
    pub(super) fn drop_moved_away(&mut self, locations: &Locations, me: PeerName) -> bool {
        let before = self.learned.len();
        self.learned.retain(|mac| locations.owner(*mac).is_none_or(|owner| owner == me));
        self.learned.len() != before
    }

    /// Returns the addresses that this host and another one announce in turn.
    pub(super) fn flapping(&self) -> impl Iterator<Item = MacAddr> + '_ {
        self.announced_again.iter().filter(|(_, (times, _))| *times > MOVE_LIMIT).map(|(mac, _)| *mac)
    }
}

/// Returns the claim of a peer that announces this endpoint.
pub(super) fn claim(endpoint: &Endpoint) -> Claim {
    Claim { attached: endpoint.attached, moves: endpoint.moves }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: PeerName = PeerName::from_u64(1);
    const OTHER: PeerName = PeerName::from_u64(2);
    const MAC: MacAddr = MacAddr::new([2, 0, 0, 0, 0, 1]);

    fn now() -> Instant {
        #[expect(clippy::disallowed_methods, reason = "any instant will do, time is moved by hand")]
        Instant::now()
    }

    fn here() -> BTreeMap<MacAddr, BTreeSet<IpAddr>> {
        BTreeMap::from([(MAC, BTreeSet::from(["10.32.0.1".parse().unwrap()]))])
    }

    fn elsewhere(moves: u32) -> Locations {
        let mut locations = Locations::default();
        locations.replace(OTHER, BTreeMap::from([(MAC, Claim { attached: true, moves })]));
        locations
    }

    #[test]
    fn a_container_that_has_moved_here_is_announced_with_a_higher_counter() {
        let changed = Endpoints::default().update(here(), ME, &elsewhere(3), now());
        assert_eq!(changed[&MAC].as_ref().map(|endpoint| endpoint.moves), Some(4));
    }

    #[test]
    fn what_is_unchanged_is_announced_once_and_what_is_gone_is_withdrawn() {
        let (mut endpoints, nowhere) = (Endpoints::default(), Locations::default());
        assert_eq!(endpoints.update(here(), ME, &nowhere, now()).len(), 1);
        assert!(endpoints.update(here(), ME, &nowhere, now()).is_empty());
        assert_eq!(endpoints.update(BTreeMap::new(), ME, &nowhere, now()), [(MAC, None)].into());
    }

    #[test]
    fn an_address_that_is_announced_again_too_often_is_left_alone_and_reported() {
        let (mut endpoints, start) = (Endpoints::default(), now());
        endpoints.update(here(), ME, &Locations::default(), start);
        for round in 0..MOVE_LIMIT {
            let changed = endpoints.update(here(), ME, &elsewhere(2 * round + 1), start);
            assert_eq!(changed[&MAC].as_ref().map(|endpoint| endpoint.moves), Some(2 * round + 2));
        }
        assert!(endpoints.update(here(), ME, &elsewhere(100), start).is_empty());
        assert_eq!(endpoints.flapping().collect::<Vec<_>>(), [MAC]);
        let later = start + MOVE_PERIOD;
        assert_eq!(endpoints.update(here(), ME, &elsewhere(100), later).len(), 1);
    }

    #[test]
    fn a_learned_address_is_announced_until_another_peer_holds_it_more_strongly() {
        let mut endpoints = Endpoints::default();
        assert!(endpoints.learn(MAC, true) && !endpoints.learn(MAC, true));
        let changed = endpoints.update(BTreeMap::new(), ME, &Locations::default(), now());
        assert_eq!(changed[&MAC].as_ref().map(|endpoint| endpoint.attached), Some(false));
        assert!(endpoints.drop_moved_away(&elsewhere(1), ME));
        assert_eq!(endpoints.update(BTreeMap::new(), ME, &elsewhere(1), now()), [(MAC, None)].into());
    }
}
