//! Prevents ARP requests for local containers from being flooded to other hosts.
//!
//! The bridge floods an ARP request to all ports, so a request for a container on the same host would reach every
//! other host, too. These rules drop such requests at the uplinks:
//!
//! ```text
//!   set local { type ipv4_addr . ipv4_addr }                 the addresses on this host, each as a pair with itself
//!
//!   chain postrouting {
//!     type filter hook postrouting priority -300; policy accept;
//!     @nh,0,32 != 0x00010800 accept                          not ARP for Ethernet and IPv4
//!     ether type != arp accept
//!     @nh,32,32 != 0x06040001 accept                         not a request
//!     ether daddr != ff:ff:ff:ff:ff:ff accept
//!     arp saddr ip 0.0.0.0 accept                            ARP probe (RFC 5227)
//!     arp saddr ip . arp daddr ip @local accept              gratuitous ARP
//!     arp daddr ip . arp daddr ip != @local accept           the target is not on this host
//!     oifname "weft-vx" drop                                 (and the same for the other uplinks)
//!   }
//! ```
//!
//! A request for the sender's own address is gratuitous ARP, which other hosts must receive. nftables cannot compare
//! two packet fields, but it can look up their concatenation. The set therefore holds each address paired with itself.
//!
//! **Why `postrouting`?** It sees every frame that leaves by a port, from containers and from the host itself. Most
//! frames are not ARP and match the first rule: no IP header starts like an ARP header, and the kernel compares four
//! bytes of the network header faster than the EtherType. The chain costs about 0.1 µs per frame. (An egress hook on
//! the uplink costs the same, and needs Linux 5.16.)
//!
//! **Why only broadcasts?** A container refreshes an existing ARP entry with unicast requests. If the neighbour moved
//! to another host while our router was down, the set `local` still lists its address. The unicast requests must then
//! reach the other host, or the container would discard a valid ARP entry.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use weft_nftables::builder::{accept, link, network, suppress};
use weft_nftables::{Element, Expression, Header, Key, Meta, Rule, Set};

use super::anti_spoofing::{ARP, ARP_FORM};
use crate::names::BridgeName;
use crate::uplink::{Underlay, UplinkPort};

/// The name of the nftables set of IPv4 addresses on this host.
pub(super) const LOCAL: &str = "local";

/// The offsets of the sender and target IPv4 addresses in an ARP packet.
const SENDER: u32 = 14;
const TARGET: u32 = 24;
/// The ARP opcode of a request.
const REQUEST: [u8; 2] = [0, 1];
/// `IFNAMSIZ`: the size of an interface name in the kernel, in bytes.
const INTERFACE: usize = 16;

/// Returns the set of local addresses.
pub(super) fn set(addresses: &BTreeSet<Ipv4Addr>) -> Set {
    Set::new(Key::Ipv4Pair, addresses.iter().map(|address| Element::Ipv4Pair(*address, *address)).collect())
}

/// Returns the rules for the `postrouting` chain.
pub(super) fn rules(bridge: &BridgeName) -> Vec<Rule> {
    let (kinds, lengths) = ARP_FORM.split_at(4);
    let with_target = |first| {
        vec![
            network(first, 4),
            Expression::ConcatPayload { at: 4, header: Header::Network, offset: TARGET, length: 4 },
        ]
    };
    let mut rules = vec![
        accept("not ARP", vec![network(0, 4), Expression::IsNot(kinds.to_vec())]),
        accept("not ARP", vec![link(12, 2), Expression::IsNot(ARP.to_be_bytes().to_vec())]),
        accept("not an ARP request", vec![network(4, 4), Expression::IsNot([lengths, &REQUEST].concat())]),
        accept("unicast", vec![link(0, 6), Expression::IsNot(vec![0xff; 6])]),
        accept("address probe", vec![network(SENDER, 4), Expression::Is(vec![0; 4])]),
        accept("gratuitous ARP", [with_target(SENDER), vec![Expression::In(LOCAL.to_owned())]].concat()),
        accept(
            "target is not local",
            [with_target(TARGET), vec![Expression::NotIn(LOCAL.to_owned())]].concat(),
        ),
    ];
    // Match whole interface names, not a prefix. The prefix `weft-` would also match the uplinks of a bridge `weft-2`,
    // which may belong to another cluster with the same addresses.
    for uplink in [UplinkPort::Vxlan(Underlay::V4), UplinkPort::Sleeve, UplinkPort::Vxlan(Underlay::V6)] {
        let mut name = bridge.uplink(uplink).into_bytes();
        name.resize(INTERFACE, 0);
        let leaves = vec![Expression::Meta(Meta::InterfaceOut), Expression::Is(name)];
        rules.push(suppress("ARP request for a local container", leaves));
    }
    rules
}
