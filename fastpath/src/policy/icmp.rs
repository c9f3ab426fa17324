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
use weft_nftables::field::{
    Field, ICMP_CODE, ICMP_TYPE, IP6_DADDR, IP6_HOPLIMIT, IP6_LENGTH, IP6_NEXTHDR,
};
use weft_nftables::protocol::{ICMP, ICMPV6};
use weft_nftables::{Chain, CtDirection, IpVersion, Rule, RuleBuilder, Set, Table, state};
use weft_policy::Direction;

use super::{BRIDGES, End, Lookups};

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
        accept_neighbour_discovery(),
        Rule::new("left to the bridge table")
            .nfproto(IpVersion::V6)
            .with(is_to_link_local_group)
            .ct_state(state::UNTRACKED)
            .return_(),
    ];
    rules.extend(error_rules());
    rules
}

/// Returns the rule that accepts neighbour discovery in an `inet` table.
pub(super) fn accept_neighbour_discovery() -> Rule {
    Rule::new("neighbour discovery")
        .nfproto(IpVersion::V6)
        .with(is_neighbour_discovery)
        .return_()
}

/// Returns the rules that send ICMP errors to their own chains.
pub(super) fn error_rules() -> [Rule; 2] {
    [(ICMP, IpVersion::V4), (ICMPV6, IpVersion::V6)].map(|(protocol, ip)| {
        Rule::new("ICMP error")
            .l4proto(protocol)
            .ct_state(state::RELATED)
            .goto(&ip.name(ERROR))
    })
}

/// Matches an IPv6 packet that is a neighbour solicitation or advertisement from this link, with at
/// most one option and no extension headers.
pub(super) fn is_neighbour_discovery(rule: RuleBuilder) -> RuleBuilder {
    rule.eq(IP6_NEXTHDR, ICMPV6)
        .eq(IP6_HOPLIMIT, NOT_ROUTED)
        .le(IP6_LENGTH, NEIGHBOUR_LENGTH)
        .between(ICMP_TYPE, SOLICITATION, ADVERTISEMENT)
}

/// Matches an IPv6 packet with ICMPv6 to `ff02::/16`, which no router forwards.
pub(super) fn is_to_link_local_group(rule: RuleBuilder) -> RuleBuilder {
    rule.l4proto(ICMPV6).starts_with(IP6_DADDR, [0xff, 0x02])
}

/// Adds the chains that evaluate ICMP errors, and their sets. `ranges` are the networks of the
/// containers.
pub(super) fn add_to(table: &mut Table, ranges: &[IpNet], lookups: Lookups) {
    for ip in IpVersion::ALL {
        table.add_chain(ip.name(ERROR), Chain::regular(errors(ip, ranges, lookups)));
        table.add_set(ip.name(ERROR), Set::dynamic(ip.pair(), 1, PAIRS));
    }
}

/// Returns the rules of the chain that evaluates ICMP errors.
///
/// An error is accepted if it comes from the other end of its connection. nftables cannot compare
/// two addresses, so one rule adds the expected address to a set, and a later rule looks up the
/// actual sender in that set.
fn errors(ip: IpVersion, ranges: &[IpNet], lookups: Lookups) -> Vec<Rule> {
    let directions = [CtDirection::Original, CtDirection::Reply];
    let expected = ip.name(ERROR);

    let mut rules = vec![
        Rule::new("routed through this host")
            .iifname_not_in(BRIDGES)
            .return_(),
    ];
    for direction in directions {
        let other_end = Field::ct_saddr(direction, ip);
        rules.push(
            Rule::new("record the other end")
                .ct_direction(direction)
                .nfproto(ip)
                .update(&expected, [other_end, ip.destination()])
                .build(),
        );
    }
    rules.push(
        Rule::new("from the other end")
            .nfproto(ip)
            .in_set([ip.source(), ip.destination()], &expected)
            .return_(),
    );

    // "Packet too big" stands between the two lookups, so that only egress policies apply to it.
    rules.extend(lookups.rules(Direction::Egress, End::Client));
    rules.extend(directions.map(|direction| accept_too_big(ip, direction, ranges)));
    rules.extend(lookups.rules(Direction::Ingress, End::Client));
    rules
}

/// Returns the rule that accepts "packet too big" about a connection whose source in this
/// `direction` is outside the overlay.
fn accept_too_big(ip: IpVersion, direction: CtDirection, ranges: &[IpNet]) -> Rule {
    let rule = Rule::new("packet too big").nfproto(ip);
    // The ICMP type and code of "fragmentation needed" (RFC 792) or "packet too big" (RFC 4443).
    let mut rule = match ip {
        IpVersion::V4 => rule.icmp_type(3).eq(ICMP_CODE, 4_u8),
        IpVersion::V6 => rule.icmpv6_type(2).eq(ICMP_CODE, 0_u8),
    };
    for range in ranges {
        if IpVersion::of(range.addr()) == ip {
            rule = rule.ne(Field::ct_saddr(direction, ip), *range);
        }
    }
    rule.return_()
}
