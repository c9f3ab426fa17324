//! The table that drops the frames of isolated containers which the table for packets cannot judge.
//!
//! That table sees only plain IP. A frame with a VLAN tag passes it by, and Linux accepts one with the tag 0. So an isolated
//! container sends and gets IP and ARP without a tag, and nothing else.
//!
//! A packet to a broadcast or multicast address reaches every container, but it shows none of their addresses, so the table for
//! packets cannot judge it. The answer to it would be a connection that the isolated container itself has begun. Therefore such
//! a container gets only IP packets to its own addresses:
//!
//! ```text
//! set ports { type ifname }                       the host ends of containers with isolated ingress
//! set senders { type ifname }                     those of containers with isolated egress
//! set own-4 { type ifname . ipv4_addr }           their addresses
//! set own-6 { type ifname . ipv6_addr }
//!
//! chain forward {
//!   type filter hook forward priority 0; policy accept;
//!   ether type != ip ether type != ip6 ether type != arp iifname @senders counter drop
//!   ether type != ip ether type != ip6 ether type != arp oifname @ports counter drop
//!   oifname "weft-*" accept                       uplinks, to which half of all frames go
//!   ether type ip  oifname . ip daddr @own-4 accept
//!   ether type ip6 oifname . ip6 daddr @own-6 accept
//!   oifname != @ports accept
//!   ether type ip6 icmpv6 type 130-143 accept     neighbour discovery
//!   ether type ip  counter drop
//!   ether type ip6 counter drop
//! }
//! ```

use std::collections::BTreeMap;

use weft_nftables::{Base, Chain, Element, Expression, Header, Key, Meta, Rule, Set, Table};

use super::Isolated;
use super::chains::Ip;
use crate::names::BridgeName;

/// `NF_BR_FORWARD`.
const FORWARD: u32 = 2;
const ICMPV6: u8 = 58;
/// The types of neighbour discovery (RFC 4861) and of reports about multicast groups (RFC 3810).
const LINK_MESSAGES: [u8; 2] = [130, 143];
const PORTS: &str = "ports";
const SENDERS: &str = "senders";
/// The types of frames with IPv4, IPv6 and ARP. For a tagged frame, rules see the type of the tag.
const PLAIN: [u16; 3] = [0x0800, 0x86dd, 0x0806];
const NOT_PLAIN: &str = "not plain IP, for an isolated container";
const NOT_FOR_IT: &str = "a broadcast to an isolated container";

/// The table for these containers.
pub(super) fn table(bridge: &BridgeName, isolated: &[Isolated<'_>]) -> Table {
    let senders = isolated
        .iter()
        .filter(|one| one.egress.is_some())
        .map(|one| Element::Interface(one.port.to_owned()))
        .collect();
    let isolated: Vec<&Isolated<'_>> = isolated.iter().filter(|one| one.ingress.is_some()).collect();
    let ports = isolated.iter().map(|one| Element::Interface(one.port.to_owned())).collect();
    let mut sets = BTreeMap::from([(PORTS.to_owned(), Set::new(Key::Interface, ports))]);
    sets.insert(SENDERS.to_owned(), Set::new(Key::Interface, senders));
    for ip in Ip::ALL {
        let own = isolated.iter().flat_map(|one| {
            let addresses = one.member.addresses.iter().filter(|address| ip.is_of(address));
            addresses.map(|address| Element::InterfaceAddress(one.port.to_owned(), *address))
        });
        let key = if ip == Ip::V4 { Key::InterfaceIpv4 } else { Key::InterfaceIpv6 };
        sets.insert(own_set(ip), Set::new(key, own.collect()));
    }
    let base = Base { kind: "filter".to_owned(), hook: FORWARD, device: None, priority: 0, accepts: true };
    let chains = BTreeMap::from([("forward".to_owned(), Chain { base: Some(base), rules: rules(bridge) })]);
    Table { flags: 0, chains, sets }
}

fn own_set(ip: Ip) -> String {
    format!("own-{}", ip.number())
}

fn rules(bridge: &BridgeName) -> Vec<Rule> {
    let rule = |comment: &str, parts: Vec<Vec<Expression>>| Rule {
        expressions: parts.concat(),
        comment: comment.to_owned(),
    };
    let accept = || vec![Expression::Accept];
    let port = || Expression::Meta(Meta::InterfaceOut);
    let of_type = |ip: Ip| {
        let kind: u16 = if ip == Ip::V4 { 0x0800 } else { 0x86dd };
        let taken = Expression::Payload { header: Header::Link, offset: 12, length: 2 };
        vec![taken, Expression::Is(kind.to_be_bytes().to_vec())]
    };
    let own = |ip: Ip| {
        let (offset, length) = if ip == Ip::V4 { (16, 4) } else { (24, 16) };
        let address = Expression::Beside { header: Header::Network, offset, length };
        vec![port(), address, Expression::In(own_set(ip))]
    };
    let discovery = vec![
        Expression::Meta(Meta::Protocol),
        Expression::Is(vec![ICMPV6]),
        Expression::Payload { header: Header::Transport, offset: 0, length: 1 },
        Expression::AtLeast(vec![LINK_MESSAGES[0]]),
        Expression::AtMost(vec![LINK_MESSAGES[1]]),
    ];
    let dropped = || vec![Expression::Counter, Expression::Drop];
    let not_plain = |interface, set: &str| {
        let kind = Expression::Payload { header: Header::Link, offset: 12, length: 2 };
        let other =
            PLAIN.map(|plain| [kind.clone(), Expression::IsNot(plain.to_be_bytes().to_vec())]).concat();
        rule(
            NOT_PLAIN,
            vec![other, vec![Expression::Meta(interface), Expression::In(set.to_owned())], dropped()],
        )
    };
    vec![
        not_plain(Meta::InterfaceIn, SENDERS),
        not_plain(Meta::InterfaceOut, PORTS),
        rule("an uplink", vec![vec![port(), Expression::Is(bridge.uplinks())], accept()]),
        rule("to its address", vec![of_type(Ip::V4), own(Ip::V4), accept()]),
        rule("to its address", vec![of_type(Ip::V6), own(Ip::V6), accept()]),
        rule("not isolated", vec![vec![port(), Expression::NotIn(PORTS.to_owned())], accept()]),
        rule("about a neighbour", vec![of_type(Ip::V6), discovery, accept()]),
        rule(NOT_FOR_IT, vec![of_type(Ip::V4), dropped()]),
        rule(NOT_FOR_IT, vec![of_type(Ip::V6), dropped()]),
    ]
}
