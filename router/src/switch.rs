//! The switch: whether a frame is carried, and which peer it is for, in one look-up.
//!
//! ```text
//!  captured frame ─▶ must stay on its link ──────────▶ dropped
//!                    crowded, and a busy sender ─────▶ dropped (busiest.rs)
//!                    destination is behind a peer ───▶ to that peer
//!                    broadcast, multicast, unknown ──▶ one copy to each peer of the flood set
//! ```
//!
//! The control half says which addresses are behind which peer, because every router announces its own. Nothing is
//! ever learned from a frame, so no late or forged frame can turn traffic elsewhere.

pub mod busiest;
pub mod distance;
pub mod drop_reason;
pub mod limit;
pub mod offload;
pub mod segment;

use crate::sleeve::piece::MAX_FRAME;
use busiest::Busiest;
use drop_reason::DropReason;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};
use weft_fastpath::MacAddr;
use weft_gossip::PeerName;

/// Bytes of destination, source and ethertype.
const ETHERNET_HEADER: usize = 14;

/// The addresses of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Frame {
    /// To whom.
    pub destination: MacAddr,
    /// From whom.
    pub source: MacAddr,
}

/// The switch of one host.
#[derive(Debug)]
pub struct Switch {
    /// Which peer an address is behind.
    peers: BTreeMap<MacAddr, PeerName>,
    /// The same the other way round, as the control half said it.
    endpoints: BTreeMap<PeerName, BTreeSet<MacAddr>>,
    flood: BTreeSet<PeerName>,
    /// Whether the queue that the frames come from is about to overflow.
    pub is_crowded: bool,
    /// Who sends the most frames to crowded queues.
    pub crowding: Busiest,
}

impl Switch {
    /// A switch that knows no address.
    pub fn new(now: Instant) -> Self {
        Self {
            peers: BTreeMap::new(),
            endpoints: BTreeMap::new(),
            flood: BTreeSet::new(),
            is_crowded: false,
            crowding: Busiest::new(now),
        }
    }

    /// Reads the addresses of a frame that leaves or enters this host.
    ///
    /// # Errors
    /// When such frames are not carried, or this one has to be dropped to make room for others.
    pub fn admit(&mut self, bytes: &[u8], now: Instant) -> Result<Frame, DropReason> {
        let header: &[u8; ETHERNET_HEADER] = bytes.first_chunk().ok_or(DropReason::Malformed)?;
        let (addresses, _) = header.as_chunks();
        let (destination, source) = (MacAddr::new(addresses[0]), MacAddr::new(addresses[1]));
        if bytes.len() > MAX_FRAME {
            return Err(DropReason::Oversized);
        }
        if source.is_multicast() || source == MacAddr::ZERO {
            return Err(DropReason::BadSource);
        }
        if is_link_local(destination) {
            return Err(DropReason::LinkLocal);
        }
        if self.is_crowded && self.crowding.count(source, bytes.len(), 1, now) {
            return Err(DropReason::BusiestSender);
        }
        Ok(Frame { destination, source })
    }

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

/// Whether bridges keep frames for this address on their link (IEEE 802.1Q: spanning tree, pause frames, LLDP).
fn is_link_local(mac: MacAddr) -> bool {
    matches!(mac.octets(), [0x01, 0x80, 0xc2, 0, 0, 0..0x10])
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
mod tests {
    use super::*;

    const ONE: PeerName = PeerName::from_u64(1);
    const TWO: PeerName = PeerName::from_u64(2);
    const THEIRS: MacAddr = MacAddr::new([2, 0, 0, 0, 0, 2]);

    #[test]
    fn a_known_address_is_forwarded_and_everything_else_is_flooded() {
        let mut switch = Switch::new(Instant::now());
        assert_eq!(switch.peer_of(THEIRS), None);
        switch.set_endpoints(ONE, [THEIRS, MacAddr::BROADCAST].into());
        assert_eq!(switch.peer_of(THEIRS), Some(ONE));
        assert_eq!(switch.peer_of(MacAddr::BROADCAST), None);
        switch.set_endpoints(ONE, BTreeSet::new());
        assert_eq!((switch.peer_of(THEIRS), switch.known()), (None, 0));
    }

    #[test]
    fn an_address_that_moved_stays_with_its_new_peer_when_the_old_one_gives_it_up() {
        let mut switch = Switch::new(Instant::now());
        switch.set_endpoints(ONE, [THEIRS].into());
        switch.set_endpoints(TWO, [THEIRS].into());
        switch.set_endpoints(ONE, BTreeSet::new());
        assert_eq!(switch.peer_of(THEIRS), Some(TWO));
    }

    fn admit(bytes: &[u8]) -> Result<Frame, DropReason> {
        Switch::new(Instant::now()).admit(bytes, Instant::now())
    }

    #[test]
    fn the_addresses_are_read_where_they_stand() {
        let bytes: Vec<u8> = (0..60).collect();
        let (destination, source) = (MacAddr::new([0, 1, 2, 3, 4, 5]), MacAddr::new([6, 7, 8, 9, 10, 11]));
        assert_eq!(admit(&bytes), Ok(Frame { destination, source }));
        assert_eq!(admit(&bytes[..14]), admit(&bytes));
        assert_eq!(admit(&bytes[..13]), Err(DropReason::Malformed));
    }

    #[test]
    fn frames_from_group_addresses_and_frames_for_the_link_go_nowhere() {
        let check = |to: [u8; 6], from: [u8; 6]| admit(&[&to[..], &from, &[8, 0]].concat()).err();
        let container = [2, 0, 0, 0, 0, 1];
        assert_eq!(check([0x01, 0x80, 0xc2, 0, 0, 0], container), Some(DropReason::LinkLocal));
        for source in [[255; 6], [1, 0, 0x5e, 0, 0, 1], [0; 6]] {
            assert_eq!(check(container, source), Some(DropReason::BadSource));
        }
    }
}
