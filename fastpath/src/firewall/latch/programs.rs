//! The classic BPF programs of our tc filters. Unlike eBPF, they need no further capability.

use libc::sock_filter;
use weft_nftables::ether_type::{IPV4, IPV6};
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
