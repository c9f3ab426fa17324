//! The switch: which peer a frame is for, in one look-up.
//!
//! ```text
//!  captured frame ─▶ destination is behind a peer? ──▶ Forward(peer)
//!                    broadcast, multicast, unknown ──▶ Flood: one copy to each peer of the flood set
//!                    must stay on its link ──────────▶ Drop(reason)
//! ```
//!
//! The control half says which addresses are behind which peer, because every router announces its own. Nothing is
//! ever learned from a frame, so no late or forged frame can turn traffic elsewhere.

pub mod busiest;
pub mod distance;
pub mod frame;
pub mod limit;
pub mod offload;
pub mod segment;
pub mod verdict;

use frame::{Frame, is_link_local};
use std::collections::{BTreeMap, BTreeSet};
use verdict::{DropReason, Verdict};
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
    /// Decides about a frame that left this host's bridge.
    pub fn captured(&self, frame: &Frame) -> Verdict {
        if let Err(reason) = check(frame) {
            return Verdict::Drop(reason);
        }
        // A group address is behind nobody, so it is flooded like an unknown one.
        self.peers.get(&frame.destination).map_or(Verdict::Flood, |peer| Verdict::Forward(*peer))
    }

    /// Decides whether a frame of a peer may enter this host's bridge.
    ///
    /// # Errors
    /// Why it may not.
    pub fn arrived(&self, frame: &Frame) -> Result<(), DropReason> {
        check(frame)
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

fn check(frame: &Frame) -> Result<(), DropReason> {
    if frame.source.is_multicast() || frame.source == MacAddr::ZERO {
        return Err(DropReason::BadSource);
    }
    if is_link_local(frame.destination) { Err(DropReason::LinkLocal) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: PeerName = PeerName::from_u64(1);
    const TWO: PeerName = PeerName::from_u64(2);
    const OURS: MacAddr = MacAddr::new([2, 0, 0, 0, 0, 1]);
    const THEIRS: MacAddr = MacAddr::new([2, 0, 0, 0, 0, 2]);

    fn to(destination: MacAddr) -> Frame {
        Frame { destination, source: OURS }
    }

    #[test]
    fn a_known_address_is_forwarded_and_everything_else_is_flooded() {
        let mut switch = Switch::default();
        assert_eq!(switch.captured(&to(THEIRS)), Verdict::Flood);
        switch.set_endpoints(ONE, [THEIRS, MacAddr::BROADCAST].into());
        assert_eq!(switch.captured(&to(THEIRS)), Verdict::Forward(ONE));
        assert_eq!(switch.captured(&to(MacAddr::BROADCAST)), Verdict::Flood);
        switch.set_endpoints(ONE, BTreeSet::new());
        assert_eq!((switch.captured(&to(THEIRS)), switch.known()), (Verdict::Flood, 0));
    }

    #[test]
    fn an_address_that_moved_stays_with_its_new_peer_when_the_old_one_gives_it_up() {
        let mut switch = Switch::default();
        switch.set_endpoints(ONE, [THEIRS].into());
        switch.set_endpoints(TWO, [THEIRS].into());
        switch.set_endpoints(ONE, BTreeSet::new());
        assert_eq!(switch.captured(&to(THEIRS)), Verdict::Forward(TWO));
    }

    #[test]
    fn frames_from_group_addresses_and_frames_for_the_link_go_nowhere() {
        let switch = Switch::default();
        let stp = to(MacAddr::new([0x01, 0x80, 0xc2, 0, 0, 0]));
        assert_eq!(switch.captured(&stp), Verdict::Drop(DropReason::LinkLocal));
        assert_eq!(switch.arrived(&stp), Err(DropReason::LinkLocal));
        for source in [MacAddr::BROADCAST, MacAddr::new([1, 0, 0x5e, 0, 0, 1]), MacAddr::ZERO] {
            let frame = Frame { destination: THEIRS, source };
            assert_eq!(switch.captured(&frame), Verdict::Drop(DropReason::BadSource));
            assert_eq!(switch.arrived(&frame), Err(DropReason::BadSource));
        }
        assert_eq!(switch.arrived(&to(THEIRS)), Ok(()));
    }
}
