//! The switch: which peer a frame is for, in one look-up.
//!
//! ```text
//!  captured frame ─▶ must stay on its link ──────────▶ dropped (frame.rs)
//!                    destination is behind a peer ───▶ to that peer
//!                    broadcast, multicast, unknown ──▶ one copy to each peer of the flood set
//! ```
//!
//! The control half says which addresses are behind which peer, because every router announces its own. Nothing is
//! ever learned from a frame, so no late or forged frame can turn traffic elsewhere.

pub mod busiest;
pub mod distance;
pub mod drop_reason;
pub mod frame;
pub mod limit;
pub mod offload;
pub mod segment;

use std::collections::{BTreeMap, BTreeSet};
use weft_fastpath::MacAddr;
use weft_gossip::PeerName;

/// The switch of one host.
#[derive(Debug, Default)]
pub struct Switch {
    /// Which peer an address is behind.
    peers: BTreeMap<MacAddr, PeerName>,
    /// The same the other way round, as the control half said it.
    endpoints: BTreeMap<PeerName, BTreeSet<MacAddr>>,
    flood: BTreeSet<PeerName>,
}

impl Switch {
    /// The peer that an address is behind. A group address is behind nobody, so it is flooded like an unknown one.
    pub fn peer_of(&self, destination: MacAddr) -> Option<PeerName> {
        self.peers.get(&destination).copied()
    }

    /// Who gets a copy of flooded frames.
    pub fn flood(&self) -> &BTreeSet<PeerName> {
        &self.flood
    }

    /// Replaces the set of peers that get a copy of flooded frames.
    pub fn set_flood(&mut self, peers: BTreeSet<PeerName>) {
        self.flood = peers;
    }

    /// Replaces what is known to be behind a peer. An address that was behind another one has moved.
    pub fn set_endpoints(&mut self, peer: PeerName, macs: BTreeSet<MacAddr>) {
        for mac in self.endpoints.remove(&peer).unwrap_or_default().difference(&macs) {
            if self.peers.get(mac) == Some(&peer) {
                self.peers.remove(mac);
            }
        }
        self.peers.extend(macs.iter().filter(|mac| !mac.is_multicast()).map(|mac| (*mac, peer)));
        if !macs.is_empty() {
            self.endpoints.insert(peer, macs);
        }
    }

    /// How many addresses are known.
    pub fn known(&self) -> usize {
        self.peers.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: PeerName = PeerName::from_u64(1);
    const TWO: PeerName = PeerName::from_u64(2);
    const THEIRS: MacAddr = MacAddr::new([2, 0, 0, 0, 0, 2]);

    #[test]
    fn a_known_address_is_forwarded_and_everything_else_is_flooded() {
        let mut switch = Switch::default();
        assert_eq!(switch.peer_of(THEIRS), None);
        switch.set_endpoints(ONE, [THEIRS, MacAddr::BROADCAST].into());
        assert_eq!(switch.peer_of(THEIRS), Some(ONE));
        assert_eq!(switch.peer_of(MacAddr::BROADCAST), None);
        switch.set_endpoints(ONE, BTreeSet::new());
        assert_eq!((switch.peer_of(THEIRS), switch.known()), (None, 0));
    }

    #[test]
    fn an_address_that_moved_stays_with_its_new_peer_when_the_old_one_gives_it_up() {
        let mut switch = Switch::default();
        switch.set_endpoints(ONE, [THEIRS].into());
        switch.set_endpoints(TWO, [THEIRS].into());
        switch.set_endpoints(ONE, BTreeSet::new());
        assert_eq!(switch.peer_of(THEIRS), Some(TWO));
    }
}
