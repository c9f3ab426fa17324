//! VIP egress: external traffic of selected containers is routed to the owner of a VIP, and SNATed
//! to that VIP.
//!
//! ```text
//! table inet weftegress-<bridge> {
//!   chain prerouting {
//!     iifgroup != <ours> iifname != @bridges accept
//!     ct direction reply accept
//!     ct status dnat accept
//!     fib daddr type != { unicast, unreachable } accept
//!     ip saddr @as-192.0.2.51 ip daddr != <range> meta mark set <mark>
//!   }
//!   chain postrouting {
//!     meta mark <mark> oifgroup != <ours> oifname != @bridges snat to 192.0.2.51
//!     meta mark <mark> oifgroup <ours> ip saddr 172.18.0.2 snat to 10.32.0.5
//!   }
//! }
//!
//! ip rule add fwmark <mark> lookup <mark>
//! ip route add table <mark>   default via <the owner's address on the bridge>, or throw default, or blackhole default
//! ```
//!
//! Only the route depends on who owns the VIP. On the owner, `throw` continues the lookup in the
//! regular tables, and without an owner the traffic is black-holed. The owner sends replies
//! directly to the container, so the bridge of the container's host must pass them through
//! conntrack.
//!
//! The table has two rules that are not shown. One clears the mark after routing, so that the
//! encapsulating VXLAN packet is not routed by it. One drops ICMP redirects, which would make a
//! container keep using a failed owner.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weft_nftables::builder::{
    IpVersion, accept, is, is_dnat, is_ethernet, is_message, octets, outside, rule, suppress,
    within,
};
use weft_nftables::field::{ETHER_SADDR, IIFNAME, OIFNAME};
use weft_nftables::protocol::{ICMP, ICMPV6};
use weft_nftables::{
    CtKey, Element, Expression, Family, Key, Meta, Rule, Set, Table, TableChange, TableId,
};

use super::ingress::name_for;
use super::{DesiredVips, Egress};
use crate::MacAddr;
use crate::names::{BridgeName, stable_hash, table_name};
use crate::nat::rules::{is_not_ours, is_ours};
use crate::pipeline::{self, has_mark, marks_of, set_mark};

const WHAT: &str = "VIP egress";
const BRIDGES: &str = "bridges";
/// `RTN_UNICAST` and `RTN_UNREACHABLE`.
const UNICAST: u32 = 1;
const UNREACHABLE: u32 = 7;
/// The IP protocols and ICMP types of redirects (RFC 792, RFC 4861).
const REDIRECTS: [(u8, u8); 2] = [(ICMP, 5), (ICMPV6, 137)];
/// The bits of a packet mark that identify the egress VIP. They exclude 0x4000 and 0x8000, which
/// kube-proxy uses.
const NUMBER: u32 = 0x3fff;

pub(crate) fn table_id(bridge: &BridgeName) -> TableId {
    TableId {
        family: Family::Inet,
        name: table_name("egress", bridge),
        what: WHAT,
    }
}

/// Assigns a mark to each egress VIP. The mark is a hash of the VIP, so it is stable when other
/// VIPs change.
pub(crate) fn marked<'a>(
    vips: &'a DesiredVips,
    bridge: &BridgeName,
) -> BTreeMap<u32, (IpAddr, &'a Egress)> {
    let mut marked = BTreeMap::new();
    for (address, egress) in &vips.egress {
        let first = u32::from(stable_hash(&octets(*address)));
        let mut marks = (first..=first + NUMBER).map(|number| marks_of(bridge) | number & NUMBER);
        if let Some(mark) = marks.find(|mark| !marked.contains_key(mark)) {
            marked.insert(mark, (*address, egress));
        }
    }
    marked
}

/// Returns the changes that bring the egress table in the kernel (`found`) to the desired state.
pub(crate) fn plan(
    vips: &DesiredVips,
    bridge: &BridgeName,
    found: Option<&Table>,
) -> Vec<TableChange> {
    let wanted = (!vips.egress.is_empty()).then(|| table(vips, bridge));
    let summary = format!("{} addresses", vips.egress.len());
    Table::plan_parts(
        wanted.as_ref().map(|table| (table, summary.as_str())),
        found,
        WHAT,
    )
}

fn table(vips: &DesiredVips, bridge: &BridgeName) -> Table {
    let mut table = Table::default();
    let mut prerouting = not_outward();
    let mut postrouting = Vec::new();
    for (mark, (address, egress)) in marked(vips, bridge) {
        let (version, set) = (IpVersion::of(address), name_for("as", address));
        let outward = [
            vec![version.source(), within(&set)],
            outside(version.destination(), egress.range),
        ];
        prerouting.push(rule(
            "to an external network",
            [version.only(), outward.concat(), set_mark(mark)].concat(),
        ));
        postrouting.extend(translations(mark, address, egress));
        let key = if version == IpVersion::V4 {
            Key::Ipv4
        } else {
            Key::Ipv6
        };
        table.sets.insert(
            set,
            Set::new(
                key,
                egress
                    .clients
                    .keys()
                    .copied()
                    .map(Element::Address)
                    .collect(),
            ),
        );
    }
    let unmark = rule(
        "clear the mark after routing",
        [has_mark(marks_of(bridge)), set_mark(0)].concat(),
    );
    let chains = [
        ("prerouting", pipeline::EGRESS_MARK.with(prerouting)),
        (
            "output",
            pipeline::EGRESS_REDIRECTS.with(suppress_redirects()),
        ),
        ("postrouting", pipeline::EGRESS_SNAT.with(postrouting)),
        ("unmark", pipeline::EGRESS_UNMARK.with(vec![unmark])),
    ];
    table
        .chains
        .extend(chains.map(|(name, chain)| (name.to_owned(), chain)));
    let bridges = vips.other_bridges.iter().cloned().map(Element::Interface);
    table.sets.insert(
        BRIDGES.to_owned(),
        Set::new(Key::Interface, bridges.collect()),
    );
    table
}

/// Returns the rules that drop the ICMP redirects of this host to containers.
pub(crate) fn suppress_redirects() -> Vec<Rule> {
    let rules = REDIRECTS.map(|(protocol, kind)| {
        suppress(
            "ICMP redirect",
            [is_message(protocol, kind), is_ours(Meta::GroupOut)].concat(),
        )
    });
    rules.into()
}

/// Matches local, broadcast and multicast destinations. An IPv6 unicast address has the type
/// "unreachable" if the main table has no route to it.
pub(crate) fn is_not_unicast() -> Vec<Expression> {
    let is_not = |kind: u32| Expression::IsNot(kind.to_ne_bytes().into());
    vec![
        Expression::DestinationType,
        is_not(UNICAST),
        is_not(UNREACHABLE),
    ]
}

/// Returns the rules that exempt replies, DNATed connections and local, broadcast or multicast
/// packets from VIP egress. So are packets from the LAN, where any machine can send with a
/// container's address.
fn not_outward() -> Vec<Rule> {
    let by_a_nic = IIFNAME.not_within(BRIDGES);
    vec![
        accept(
            "not from a container",
            [is_not_ours(Meta::GroupIn), by_a_nic].concat(),
        ),
        accept("reply", vec![Expression::Ct(CtKey::Direction), is(&[1])]),
        accept("to a service or a published port", is_dnat()),
        accept("local, broadcast or multicast", is_not_unicast()),
    ]
}

fn translations(mark: u32, address: IpAddr, egress: &Egress) -> Vec<Rule> {
    let version = IpVersion::of(address);
    let marked = [
        vec![Expression::Meta(Meta::Mark), is(&mark.to_ne_bytes())],
        version.only(),
    ]
    .concat();
    let appear_as = |address: IpAddr| {
        vec![
            Expression::Value(octets(address)),
            Expression::Snat(version),
        ]
    };
    let by_a_nic = OIFNAME.not_within(BRIDGES);
    let mut rules = vec![rule(
        "SNAT to the VIP",
        [
            marked.clone(),
            is_not_ours(Meta::GroupOut),
            by_a_nic,
            appear_as(address),
        ]
        .concat(),
    )];
    for (source, own) in egress.clients.iter().filter(|(source, own)| source != own) {
        let from_it = vec![version.source(), is(&octets(*source))];
        rules.push(rule(
            "SNAT to the container's overlay address",
            [
                marked.clone(),
                is_ours(Meta::GroupOut),
                from_it,
                appear_as(*own),
            ]
            .concat(),
        ));
    }
    rules
}

/// Matches a packet that another host has routed here through the overlay.
pub(super) fn is_routed_here() -> Vec<Expression> {
    let from_a_bridge = ETHER_SADDR.starts_with(&MacAddr::from_peer(0).octets()[..1]);
    [is_ours(Meta::GroupIn), is_ethernet(), from_a_bridge].concat()
}
