//! Multicast pruning: a stream is not sent to peers that have no receiver for its group.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_gossip::PeerName;

use crate::ip::IpHeader;

/// The IP protocol number of IGMP, and that of the IPv6 header which precedes every MLD message.
const IGMP: u8 = 2;
const HOP_BY_HOP: u8 = 0;

/// Whether a multicast group is link-local. Its members need not report it (RFC 4541), so every
/// peer gets it.
pub fn is_always_flooded(group: IpAddr) -> bool {
    match group {
        IpAddr::V4(group) => matches!(group.octets(), [224, 0, 0, _]),
        // The scope is 1 for interface-local and 2 for link-local (RFC 4291, section 2.7).
        IpAddr::V6(group) => group.segments()[0] & 0xf <= 2,
    }
}

/// Returns the multicast group of a frame, or `None` if every peer must get the frame. That
/// includes IGMP and MLD, on which the switches of bridged LANs snoop.
pub(super) fn stream_group(frame: &[u8]) -> Option<IpAddr> {
    let header = IpHeader::parse(frame)?;
    let group = match (header.is_ipv6, header.protocol) {
        (false, IGMP) | (true, HOP_BY_HOP) => return None,
        (false, _) => IpAddr::from(*header.addresses.last_chunk::<4>()?),
        (true, _) => IpAddr::from(*header.addresses.last_chunk::<16>()?),
    };
    (group.is_multicast() && !is_always_flooded(group)).then_some(group)
}

/// The multicast groups that each peer has announced. A peer without an entry gets every group.
#[derive(Debug, Default)]
pub(super) struct Groups(BTreeMap<PeerName, BTreeSet<IpAddr>>);

impl Groups {
    pub(super) fn set(&mut self, peer: PeerName, groups: Option<BTreeSet<IpAddr>>) {
        match groups {
            Some(groups) => self.0.insert(peer, groups),
            None => self.0.remove(&peer),
        };
    }

    /// Whether a peer wants a flooded frame, given its [`stream_group`].
    pub(super) fn wants(&self, peer: PeerName, group: Option<IpAddr>) -> bool {
        group.is_none_or(|group| {
            self.0
                .get(&peer)
                .is_none_or(|groups| groups.contains(&group))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(to: &str, protocol: u8) -> Vec<u8> {
        match to.parse().unwrap() {
            IpAddr::V4(to) => [
                &[1; 12][..],
                &[8, 0, 0x45, 0, 0, 20, 0, 0, 0, 0, 1, protocol],
                &[0; 6],
                &to.octets(),
            ]
            .concat(),
            IpAddr::V6(to) => [
                &[1; 12][..],
                &[0x86, 0xdd, 0x60, 0, 0, 0, 0, 0, protocol, 1],
                &[0; 16],
                &to.octets(),
            ]
            .concat(),
        }
    }

    #[test]
    fn a_peer_gets_its_groups_and_everything_that_is_not_a_stream() {
        let peer = PeerName::from_u64(1);
        let mut groups = Groups::default();
        groups.set(
            peer,
            Some(
                ["239.1.1.1", "ff05::1:3"]
                    .map(|text| text.parse().unwrap())
                    .into(),
            ),
        );
        let wants = |to, protocol| groups.wants(peer, stream_group(&frame(to, protocol)));
        for to in [
            "239.1.1.1",
            "ff05::1:3",
            "224.0.0.251",
            "ff02::fb",
            "ff12::8",
            "255.255.255.255",
            "10.0.0.1",
        ] {
            assert!(wants(to, 17), "{to}");
        }
        for to in [
            "238.1.1.1",
            "224.0.1.129",
            "239.0.0.251",
            "ff05::fb",
            "ff3e::1:3",
        ] {
            assert!(!wants(to, 17), "{to}");
        }
        assert!(wants("238.1.1.1", IGMP) && wants("ff05::fb", HOP_BY_HOP));
        groups.set(peer, None);
        assert!(
            groups.wants(peer, stream_group(&frame("238.1.1.1", 17))),
            "a peer that announces nothing"
        );
    }
}
