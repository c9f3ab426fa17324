//! The ICMP packets that policies do not treat as connections: neighbour discovery and ICMP errors.
//!
//! **Neighbour solicitations and advertisements** pass if they have no room for data and have not
//! been routed. Other ICMPv6 to a link-local group, such as the MLD reports that every interface
//! sends, is left to the `bridge` table. That table drops it at the ports of isolated containers,
//! without reporting a denied connection. All other ICMPv6 is evaluated like a ping, whether
//! conntrack tracks it or not.
//!
//! **An ICMP error** is accepted if it comes from the other end of its connection, or is routed
//! through this host. If the connection leaves the overlay, any router on its path may send "packet
//! too big", so only the sender's egress policies apply to that error. All other ICMP errors are
//! evaluated like a ping.

use ipnet::IpNet;
use weft_nftables::builder::{
    IpVersion, accept, goto, is, is_message, is_protocol, outside, rule, within,
};
use weft_nftables::field::{
    ICMP_CODE, ICMP_TYPE, IIFNAME, IP6_DADDR, IP6_HOPLIMIT, IP6_LENGTH, IP6_NEXTHDR,
};
use weft_nftables::protocol::{ICMP, ICMPV6};
use weft_nftables::{CtKey, Expression, Rule, Set, Table, state};
use weft_policy::Direction;

use super::{BRIDGES, End, add_chain, is_state, look_up};

/// The ICMPv6 types of neighbour solicitations and advertisements (RFC 4861).
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// The length of such a message with one option, in bytes: a link-layer address, or the nonce of
/// RFC 7527.
const NEIGHBOUR_LENGTH: u16 = 32;
/// The hop limit of a packet that no router has forwarded.
const NOT_ROUTED: u8 = 255;
/// The base name of the chains and sets for ICMP errors.
const ERROR: &str = "error";
/// The capacity of the set of expected (source, destination) pairs of ICMP errors. Elements expire
/// after one second.
const PAIRS: u32 = Set::GROWING;

/// Returns the rules of the chain `evaluate` that accept neighbour discovery and send ICMP errors
/// to their own chains.
pub(super) fn dispatch_rules() -> Vec<Rule> {
    let mut rules = vec![
        IpVersion::V6.restrict(accept("neighbour discovery", is_neighbour_discovery())),
        IpVersion::V6.restrict(accept(
            "left to the bridge table",
            [is_to_link_local_group(), is_state(state::UNTRACKED)].concat(),
        )),
    ];
    rules.extend(error_rules());
    rules
}

/// Returns the rules that send ICMP errors to their own chains.
pub(super) fn error_rules() -> [Rule; 2] {
    let error = |protocol, ip: IpVersion| {
        let go_on = vec![goto(&ip.name(ERROR))];
        rule(
            "ICMP error",
            [is_protocol(protocol), is_state(state::RELATED), go_on].concat(),
        )
    };
    [error(ICMP, IpVersion::V4), error(ICMPV6, IpVersion::V6)]
}

/// Matches an IPv6 packet that is a neighbour solicitation or advertisement from this link, with at
/// most one option and no extension headers.
pub(super) fn is_neighbour_discovery() -> Vec<Expression> {
    let is_short = vec![
        IP6_LENGTH,
        Expression::AtMost(NEIGHBOUR_LENGTH.to_be_bytes().into()),
    ];
    let kind = vec![
        ICMP_TYPE,
        Expression::AtLeast(vec![SOLICITATION]),
        Expression::AtMost(vec![ADVERTISEMENT]),
    ];
    [
        IP6_NEXTHDR.is(ICMPV6),
        IP6_HOPLIMIT.is(NOT_ROUTED),
        is_short,
        kind,
    ]
    .concat()
}

/// Matches an IPv6 packet with ICMPv6 to `ff02::/16`, which no router forwards.
pub(super) fn is_to_link_local_group() -> Vec<Expression> {
    [is_protocol(ICMPV6), IP6_DADDR.starts_with(&[0xff, 0x02])].concat()
}

/// Adds the chains that evaluate ICMP errors, and their sets. `ranges` are the networks of the
/// containers.
pub(super) fn add_to(table: &mut Table, ranges: &[IpNet]) {
    for ip in IpVersion::ALL {
        add_chain(table, &ip.name(ERROR), errors(ip, ranges));
        table
            .sets
            .insert(ip.name(ERROR), Set::dynamic(ip.pair(), 1, PAIRS));
    }
}

/// Returns the rules of the chain that evaluates ICMP errors.
///
/// An error is accepted if it comes from the other end of its connection. nftables cannot compare
/// two addresses, so one rule adds the expected address to a set, and a later rule looks up the
/// actual sender in that set.
///
/// The chain always ends in a verdict. If it returned, the caller would mark the related connection
/// as allowed.
fn errors(ip: IpVersion, ranges: &[IpNet]) -> Vec<Rule> {
    // The ICMP type and code of "fragmentation needed" (RFC 792) or "packet too big" (RFC 4443).
    let too_big = match ip {
        IpVersion::V4 => [is_message(ICMP, 3), ICMP_CODE.is(4_u8)],
        IpVersion::V6 => [is_message(ICMPV6, 2), ICMP_CODE.is(0_u8)],
    };
    let sender = vec![ip.source(), ip.with_destination(), within(&ip.name(ERROR))];
    let other_end = |reply: bool| {
        let direction = vec![Expression::Ct(CtKey::Direction), is(&[u8::from(reply)])];
        let source = Expression::CtSource {
            reply,
            ipv6: ip == IpVersion::V6,
        };
        let remember = vec![
            source,
            ip.with_destination(),
            Expression::UpdateSet(ip.name(ERROR)),
        ];
        rule(
            "record the other end",
            [direction, ip.only(), remember].concat(),
        )
    };
    let too_big_beyond = |reply: bool| {
        let end = || Expression::CtSource {
            reply,
            ipv6: ip == IpVersion::V6,
        };
        let ranges = ranges
            .iter()
            .filter(|range| IpVersion::of(range.addr()) == ip);
        let is_external = ranges.flat_map(|range| outside(end(), *range));
        let conditions = too_big.concat().into_iter().chain(is_external);
        ip.restrict(accept("packet too big", conditions.collect()))
    };
    let mut rules = vec![
        accept("routed through this host", IIFNAME.not_within(BRIDGES)),
        other_end(false),
        other_end(true),
        ip.restrict(accept("from the other end", sender)),
    ];
    rules.extend(look_up(Direction::Egress, End::Client));
    rules.extend([false, true].map(too_big_beyond));
    rules.extend(look_up(Direction::Ingress, End::Client));
    rules.push(accept("allowed", Vec::new()));
    rules
}
