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
//!     arp operation != request accept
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

use weft_nftables::builder::{accept, suppress, within};
use weft_nftables::ether_type::ARP;
use weft_nftables::field::{
    ARP_DADDR_IP, ARP_FORMAT, ARP_OPERATION, ARP_SADDR_IP, ETHER_DADDR, ETHER_TYPE, OIFNAME, concat,
};
use weft_nftables::{Element, Expression, Key, Rule, Set};

use super::anti_spoofing::ARP_FORM;
use crate::names::BridgeName;
use crate::uplink::{Underlay, UplinkPort};

/// The name of the nftables set of IPv4 addresses on this host.
pub(super) const LOCAL: &str = "local";

/// The ARP opcode of a request.
const REQUEST: u16 = 1;

/// Returns the set of local addresses.
pub(super) fn set(addresses: &BTreeSet<Ipv4Addr>) -> Set {
    Set::new(Key::Ipv4Pair, addresses.iter().map(|address| Element::Ipv4Pair(*address, *address)).collect())
}

/// Returns the rules for the `postrouting` chain.
pub(super) fn rules(bridge: &BridgeName) -> Vec<Rule> {
    let accept_arp = |why, conditions| accept(why, [ETHER_TYPE.is(ARP), conditions].concat());
    let is_remote = concat([ARP_DADDR_IP, ARP_DADDR_IP], Expression::NotIn(LOCAL.to_owned()));
    let mut rules = vec![
        accept("not ARP", vec![ARP_FORMAT.first(4), Expression::IsNot(ARP_FORM[..4].to_vec())]),
        accept("not ARP", ETHER_TYPE.is_not(ARP)),
        accept_arp("not an ARP request", ARP_OPERATION.is_not(REQUEST)),
        accept("unicast", ETHER_DADDR.is_not([0xff; 6])),
        accept_arp("address probe", ARP_SADDR_IP.is(Ipv4Addr::UNSPECIFIED)),
        accept_arp("gratuitous ARP", concat([ARP_SADDR_IP, ARP_DADDR_IP], within(LOCAL))),
        accept_arp("target is not local", is_remote),
    ];
    // Match whole interface names, not a prefix. The prefix `weft-` would also match the uplinks of a bridge `weft-2`,
    // which may belong to another cluster with the same addresses.
    for uplink in [UplinkPort::Vxlan(Underlay::V4), UplinkPort::Sleeve, UplinkPort::Vxlan(Underlay::V6)] {
        let leaves = OIFNAME.is(bridge.uplink(uplink).as_str());
        rules.push(suppress("ARP request for a local container", leaves));
    }
    rules
}
