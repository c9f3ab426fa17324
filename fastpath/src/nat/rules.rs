//! The NAT table for published and reserved ports. Only the first packet of a connection traverses
//! its chains.
//!
//! ```text
//! table inet weftports-<bridge> {                                (the rules for IPv6 are left out)
//!   chain reserved-in {                                           prerouting, before all other NAT
//!     tcp dport 6783 fib daddr type local dnat ip to ip daddr     and so on, for each port of the router
//!   }
//!   chain reserved-out { … }                                      output: the same, and mesh ports of other hosts
//!   chain prerouting {
//!     th dport != @ports accept
//!     ip daddr 127.0.0.0/8 accept
//!     iifgroup <ours> fib daddr type local ct label set 126
//!     fib daddr type local goto published
//!   }
//!   chain output { th dport @ports fib daddr type local ct label set 126 goto published }
//!   chain published {
//!     ip6 daddr ::1 accept
//!     dnat ip to meta l4proto . th dport . ip daddr map @one-address4
//!     ip daddr 127.0.0.0/8 ip daddr != 127.0.0.1 accept
//!     dnat ip to meta l4proto . th dport map @all-addresses4
//!   }
//!   chain postrouting { oifgroup <ours> ct label 126 masquerade fully-random }
//! }
//! ```
//!
//! **Reserved ports** are translated to themselves. The kernel translates a connection only once,
//! so the rules of `portmap`, Docker or kube-proxy never see it.
//!
//! **Clients** keep their source address, unless they are on the bridge or are the host itself
//! (hairpin NAT). Hairpin connections are masqueraded, because their replies would bypass the
//! translation or, for 127.0.0.1, be unroutable. Network policies run between DNAT and SNAT, and
//! therefore see the real client and server.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

use weft_nftables::builder::{
    IpVersion, accept, destination_port, goto, inside, is, is_protocol, octets, rule, within,
};
use weft_nftables::{Chain, Element, Expression, Key, Meta, NatMap, Rule, Set, Table};

use super::{HostPort, Nat, Reserved};
use crate::names::GROUP;
use crate::pipeline::{self, HAIRPIN};
use crate::vxlan::filter::LOOPBACK;

const PORTS: &str = "ports";
const PUBLISHED: &str = "published";

pub(super) fn table(nat: &Nat) -> Table {
    let Reserved { mesh, local } = &nat.reserved;
    let inward = mesh
        .iter()
        .chain(local)
        .flat_map(|port| reserve(*port, to_this_host()));
    let to_peers = mesh.iter().flat_map(|port| {
        reserve(
            HostPort {
                address: None,
                ..*port
            },
            Vec::new(),
        )
    });
    let outward = to_peers.chain(local.iter().flat_map(|port| reserve(*port, to_this_host())));
    let mut chains = vec![
        ("reserved-in", pipeline::RESERVED_IN.with(inward.collect())),
        (
            "reserved-out",
            pipeline::RESERVED_OUT.with(outward.collect()),
        ),
    ];
    let mut sets = BTreeMap::new();
    if nat.publishes() {
        chains.extend([
            ("prerouting", prerouting()),
            ("output", output()),
            (PUBLISHED, published()),
        ]);
        chains.push((
            "postrouting",
            pipeline::HOST_PORT_HAIRPIN.with(vec![masquerade_hairpin()]),
        ));
        sets.extend(NatMap::ALL.map(|map| (name(map), map.with(nat.translations()))));
        let ports = nat
            .translations()
            .map(|translation| Element::Port(translation.port));
        sets.insert(PORTS.to_owned(), Set::new(Key::Port, ports.collect()));
    }
    let chains = chains
        .into_iter()
        .map(|(name, chain)| (name.to_owned(), chain))
        .collect();
    Table {
        flags: 0,
        chains,
        sets,
    }
}

/// Returns the rules that protect a port from other programs' DNAT, by translating its connections
/// to their original destination. The rules apply only where `condition` matches.
fn reserve(port: HostPort, condition: Vec<Expression>) -> impl Iterator<Item = Rule> {
    let versions = port.address.map_or(IpVersion::ALL.into(), |address| {
        vec![IpVersion::of(address)]
    });
    versions.into_iter().map(move |version| {
        let mut parts = [version.only(), is_protocol(port.protocol as u8)].concat();
        parts.extend([destination_port(), is(&port.port.to_be_bytes())]);
        if let Some(address) = port.single_address() {
            parts.extend([version.destination(), is(&octets(address))]);
        }
        parts.extend_from_slice(&condition);
        parts.extend([
            version.destination(),
            Expression::Dnat {
                version,
                with_port: false,
            },
        ]);
        rule("reserved router port", parts)
    })
}

fn prerouting() -> Chain {
    let to_loopback = [
        IpVersion::V4.only(),
        inside(IpVersion::V4.destination(), LOOPBACK),
    ];
    let rules = vec![
        accept(
            "not published",
            vec![destination_port(), Expression::NotIn(PORTS.to_owned())],
        ),
        accept("loopback destination", to_loopback.concat()),
        rule(
            "from a container",
            [is_ours(Meta::GroupIn), to_this_host(), HAIRPIN.set()].concat(),
        ),
        rule(
            "to this host",
            [to_this_host(), vec![goto(PUBLISHED)]].concat(),
        ),
    ];
    pipeline::HOST_PORTS_IN.with(rules)
}

fn output() -> Chain {
    let parts = [
        vec![destination_port(), within(PORTS)],
        to_this_host(),
        HAIRPIN.set(),
        vec![goto(PUBLISHED)],
    ];
    pipeline::HOST_PORTS_OUT.with(vec![rule("from this host", parts.concat())])
}

fn published() -> Chain {
    // Do not DNAT connections to ::1, because replies could not be routed back. The connection is
    // refused instead, and the client falls back to 127.0.0.1 at once.
    let to_loopback = vec![
        IpVersion::V6.destination(),
        is(&Ipv6Addr::LOCALHOST.octets()),
    ];
    let mut rules = vec![accept(
        "IPv6 loopback cannot be forwarded",
        [IpVersion::V6.only(), to_loopback].concat(),
    )];
    let [one4, one6, all4, all6] =
        NatMap::ALL.map(|map| rule("to a container", map.translate(&name(map))));
    // A container that publishes port 53 must not capture the host's stub resolver at 127.0.0.53.
    let not_first = vec![
        IpVersion::V4.destination(),
        Expression::IsNot(Ipv4Addr::LOCALHOST.octets().into()),
    ];
    let other_loopback = [
        IpVersion::V4.only(),
        inside(IpVersion::V4.destination(), LOOPBACK),
        not_first,
    ];
    rules.extend([
        one4,
        one6,
        accept("another loopback address", other_loopback.concat()),
        all4,
        all6,
    ]);
    Chain { base: None, rules }
}

/// Returns the rule that masquerades connections with the hairpin label.
pub(crate) fn masquerade_hairpin() -> Rule {
    let parts = [
        is_ours(Meta::GroupOut),
        HAIRPIN.is_set(),
        vec![Expression::Masquerade],
    ];
    rule("masquerade so that replies return here", parts.concat())
}

fn name(map: NatMap) -> String {
    let addresses = if map.by_address {
        "one-address"
    } else {
        "all-addresses"
    };
    format!(
        "{addresses}{}",
        if map.version == IpVersion::V4 { 4 } else { 6 }
    )
}

fn to_this_host() -> Vec<Expression> {
    vec![Expression::DestinationType, Expression::this_host()]
}

pub(crate) fn is_ours(group: Meta) -> Vec<Expression> {
    vec![Expression::Meta(group), is(&GROUP.to_ne_bytes())]
}

pub(crate) fn is_not_ours(group: Meta) -> Vec<Expression> {
    vec![
        Expression::Meta(group),
        Expression::IsNot(GROUP.to_ne_bytes().into()),
    ]
}
