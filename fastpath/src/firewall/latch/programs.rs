//! The classic BPF programs of our tc filters. Unlike eBPF, they need no further capability.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use libc::sock_filter;
use weft_nftables::ether_type::{IPV4, IPV6};
use weft_nftables::octets;
use weft_nftables::protocol::TCP;

use crate::MacAddr;
use crate::io::bpf::{ANY_OF, BYTE_AT, EQUAL, RETURN, SHORT_AT, WORD_AT, step};
use crate::pipeline::{MARK_ARRIVED, MARK_FROM_OVERLAY, MARK_JUDGED};

/// Loads from these offsets read the packet's metadata (`SKF_AD_*`).
const ETHER_TYPE: u32 = libc::SKF_AD_OFF.cast_unsigned();
const PACKET_TYPE: u32 = ETHER_TYPE + 4;
const MARK: u32 = ETHER_TYPE + 20;
/// The packet type of what this host sends or routes. A bridged frame has another.
const HOST: u32 = 0;

/// Offsets in an Ethernet frame.
const DESTINATION_MAC: u32 = 0;
const SOURCE_MAC: u32 = 6;
const FRAGMENT_FIELD: u32 = 14 + 6;
const NEXT_HEADER: u32 = 14 + 6;
const PROTOCOL: u32 = 14 + 9;
const SOURCE4: u32 = 14 + 12;
const SOURCE6: u32 = 14 + 8;
/// Those of the TCP flags in a packet without IP options or extension headers.
const TCP_FLAGS4: u32 = 14 + 20 + 13;
const TCP_FLAGS6: u32 = 14 + 40 + 13;
const RST: u32 = 4;

/// The flag for more fragments, and the fragment offset.
pub(super) const FRAGMENT_BITS: u16 = 0x3fff;
/// The IPv6 fragment header, and those that may precede it (RFC 8200, section 4.1): hop-by-hop
/// options, routing, authentication and destination options.
pub(super) const EXTENSION_HEADERS: [u8; 5] = [44, 0, 43, 51, 60];
/// The bit of a multicast MAC address.
const GROUP_BIT: u32 = 1;
const VXLAN_PREFIX: u32 = u16::from_be_bytes(MacAddr::VXLAN_PREFIX) as u32;

/// The marks by which kube-proxy and the CNI plugin `portmap` have a packet masqueraded.
const MASQUERADE_BITS: u32 = 0x4000 | 0x2000;

/// The verdicts of a filter without an action: `TC_ACT_UNSPEC`, which runs the next filter, and
/// `TC_ACT_SHOT`.
const PASS: sock_filter = step(RETURN, 0, 0, u32::MAX);
const DROP: sock_filter = step(RETURN, 0, 0, 2);
/// The verdicts of a filter with an action.
const MATCH: sock_filter = step(RETURN, 0, 0, u32::MAX);
const NO_MATCH: sock_filter = step(RETURN, 0, 0, 0);

/// Drops the frames for this host that have no mark at all. With eBPF, `classifier` is stricter.
pub(crate) const ARRIVING: &[sock_filter] =
    &[step(WORD_AT, 0, 0, MARK), step(EQUAL, 0, 1, 0), DROP, PASS];

/// The same for another program's bridge, and only for the packets from these `sources`.
///
/// The kernel allows 4,096 instructions. A source takes one, if it differs from others only in its
/// last 32 bits, and a bridge has at most 1,024 ports.
pub(crate) fn arriving_from(sources: &BTreeSet<IpAddr>) -> Vec<sock_filter> {
    /// So many comparisons are within the reach of a conditional jump.
    const RUN: usize = 200;
    let mut groups = BTreeMap::<_, Vec<u32>>::new();
    for &source in sources {
        let (ether_type, start) = match source {
            IpAddr::V4(_) => (IPV4, SOURCE4),
            IpAddr::V6(_) => (IPV6, SOURCE6),
        };
        let octets = octets(source);
        let words = octets.as_chunks().0.iter().copied().map(u32::from_be_bytes);
        let mut shared = vec![(ETHER_TYPE, u32::from(ether_type))];
        shared.extend((start..).step_by(4).zip(words));
        let (offset, last) = shared.pop().expect("an address has a word");
        groups.entry((shared, offset)).or_default().push(last);
    }

    let mut program = vec![step(WORD_AT, 0, 0, MARK), step(EQUAL, 1, 0, 0), PASS];
    for ((shared, offset), lasts) in groups {
        for run in lasts.chunks(RUN) {
            // From the end, so that the length is the distance of a jump past the drop.
            let mut reversed = vec![DROP];
            let past = |rest: &[sock_filter]| u8::try_from(rest.len()).expect("a run is short");
            for &last in run {
                let to_drop = past(&reversed) - 1;
                reversed.push(step(EQUAL, to_drop, u8::from(to_drop == 0), last));
            }
            reversed.push(step(WORD_AT, 0, 0, offset));
            for &(offset, value) in shared.iter().rev() {
                reversed.push(step(EQUAL, 0, past(&reversed), value));
                reversed.push(step(WORD_AT, 0, 0, offset));
            }
            program.extend(reversed.into_iter().rev());
        }
    }
    program.push(PASS);
    program
}

/// Drops the frames for a port that the latch has not marked. It spares what the router and the
/// bridge send past nftables: ARP, multicast announcements and queries, and probes.
///
/// It also spares the TCP resets of this host: with `br_netfilter`, a firewall's `reject` sends
/// them straight to the port. One that the host only routes must pass [`LEAVING_BRIDGE`] first.
pub(crate) const LEAVING: &[sock_filter] = &[
    step(WORD_AT, 0, 0, MARK),
    step(ANY_OF, 17, 0, MARK_JUDGED),
    step(WORD_AT, 0, 0, PACKET_TYPE),
    step(EQUAL, 0, 16, HOST),
    step(BYTE_AT, 0, 0, DESTINATION_MAC),
    step(ANY_OF, 13, 0, GROUP_BIT),
    step(SHORT_AT, 0, 0, SOURCE_MAC),
    step(EQUAL, 11, 0, VXLAN_PREFIX),
    step(WORD_AT, 0, 0, ETHER_TYPE),
    step(EQUAL, 0, 4, IPV4 as u32),
    step(BYTE_AT, 0, 0, PROTOCOL),
    step(EQUAL, 0, 8, TCP as u32),
    step(BYTE_AT, 0, 0, TCP_FLAGS4),
    step(ANY_OF, 5, 6, RST),
    step(EQUAL, 0, 4, IPV6 as u32),
    step(BYTE_AT, 0, 0, NEXT_HEADER),
    step(EQUAL, 0, 3, TCP as u32),
    step(BYTE_AT, 0, 0, TCP_FLAGS6),
    step(ANY_OF, 0, 1, RST),
    PASS,
    DROP,
];

/// The same for the bridge itself, without the resets. It also passes the marks that a frame from
/// one of its ports has after DNAT.
pub(crate) const LEAVING_BRIDGE: &[sock_filter] = &[
    step(WORD_AT, 0, 0, MARK),
    step(EQUAL, 13, 0, MARK_ARRIVED),
    step(EQUAL, 12, 0, MARK_FROM_OVERLAY),
    step(ANY_OF, 11, 0, MASQUERADE_BITS),
    step(WORD_AT, 0, 0, MARK),
    step(ANY_OF, 9, 0, MARK_JUDGED),
    step(WORD_AT, 0, 0, PACKET_TYPE),
    step(EQUAL, 0, 8, HOST),
    step(BYTE_AT, 0, 0, DESTINATION_MAC),
    step(ANY_OF, 5, 0, GROUP_BIT),
    step(SHORT_AT, 0, 0, SOURCE_MAC),
    step(EQUAL, 3, 0, VXLAN_PREFIX),
    step(WORD_AT, 0, 0, ETHER_TYPE),
    step(EQUAL, 2, 0, IPV4 as u32),
    step(EQUAL, 1, 0, IPV6 as u32),
    PASS,
    DROP,
];

/// Drops IP packets to the group addresses 01:80:c2:00:00:0x, which IEEE 802.1Q reserves for the
/// link. The bridge hands them to the host on the port itself, past its own filter.
pub(crate) const LINK_LOCAL: &[sock_filter] = &[
    step(WORD_AT, 0, 0, DESTINATION_MAC),
    step(EQUAL, 0, 3, 0x0180_c200),
    step(WORD_AT, 0, 0, ETHER_TYPE),
    step(EQUAL, 2, 0, IPV4 as u32),
    step(EQUAL, 1, 0, IPV6 as u32),
    PASS,
    DROP,
];

/// Matches IP fragments, and IPv6 packets with one of the [`EXTENSION_HEADERS`].
pub(crate) const FRAGMENTS: &[sock_filter] = &[
    step(WORD_AT, 0, 0, ETHER_TYPE),
    step(EQUAL, 0, 2, IPV4 as u32),
    step(SHORT_AT, 0, 0, FRAGMENT_FIELD),
    step(ANY_OF, 7, 8, FRAGMENT_BITS as u32),
    step(EQUAL, 0, 7, IPV6 as u32),
    step(BYTE_AT, 0, 0, NEXT_HEADER),
    step(EQUAL, 4, 0, EXTENSION_HEADERS[0] as u32),
    step(EQUAL, 3, 0, EXTENSION_HEADERS[1] as u32),
    step(EQUAL, 2, 0, EXTENSION_HEADERS[2] as u32),
    step(EQUAL, 1, 0, EXTENSION_HEADERS[3] as u32),
    step(EQUAL, 0, 1, EXTENSION_HEADERS[4] as u32),
    MATCH,
    NO_MATCH,
];

/// Matches every frame.
pub(crate) const EVERYTHING: &[sock_filter] = &[MATCH];

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;

    fn drops(program: &[sock_filter], mark: u32, source: IpAddr) -> bool {
        let (ether_type, start) = match source {
            IpAddr::V4(_) => (IPV4, SOURCE4),
            IpAddr::V6(_) => (IPV6, SOURCE6),
        };
        let word = |offset| match offset {
            MARK => mark,
            ETHER_TYPE => ether_type.into(),
            _ => u32::from_be_bytes(octets(source).as_chunks().0[(offset - start) as usize / 4]),
        };
        let (mut next, mut value) = (0, 0);
        loop {
            let step = program[next];
            next += 1;
            match step.code {
                WORD_AT => value = word(step.k),
                EQUAL => next += usize::from(if value == step.k { step.jt } else { step.jf }),
                _ => return step.k == DROP.k,
            }
        }
    }

    #[test]
    fn the_filter_of_a_full_bridge_fits_and_drops_only_its_unmarked_sources() {
        let addresses = |number: u32| {
            let six = Ipv6Addr::from_bits((0xfd00 << 112) + u128::from(number));
            [IpAddr::from(Ipv4Addr::from_bits(number)), six.into()]
        };
        let sources = BTreeSet::from_iter((0..2048).step_by(2).flat_map(addresses));
        let program = arriving_from(&sources);
        assert!(program.len() <= 4096);
        for source in (0..2050).flat_map(addresses) {
            assert_eq!(drops(&program, 0, source), sources.contains(&source));
            assert!(!drops(&program, MARK_ARRIVED, source));
        }
        assert!(!drops(&program, 0, "fe80::2".parse().unwrap()));
    }
}
