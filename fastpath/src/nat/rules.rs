//! The NAT rules for published and reserved ports. Only the first packet of a connection traverses
//! them.
//!
//! **Reserved ports** are translated to themselves. The kernel translates a connection only once,
//! so the rules of `portmap`, Docker or kube-proxy never see it.
//!
//! **Clients** keep their source address, unless they are on the bridge or are the host itself
//! (hairpin NAT). Hairpin connections are masqueraded, because their replies would bypass the
//! translation or, for 127.0.0.1, be unroutable. Network policies run between DNAT and SNAT, and
//! therefore see the real client and server.

use std::net::{Ipv4Addr, Ipv6Addr};

use weft_nftables::{Chain, IpVersion, NatMap, Rule, RuleBuilder, Set, Table};

use super::{HostPort, Nat, Reserved};
use crate::names::GROUP;
use crate::nat::LOOPBACK;
use crate::pipeline::{self, HAIRPIN};

const PORTS: &str = "ports";
const PUBLISHED: &str = "published";

pub(super) fn table(nat: &Nat) -> Table {
    let Reserved { mesh, local } = &nat.reserved;
    let inward = mesh.iter().chain(local).flat_map(reserve_here);
    let to_peers = mesh.iter().flat_map(reserve_everywhere);
    let outward = to_peers.chain(local.iter().flat_map(reserve_here));

    let mut table = Table::default();
    pipeline::RESERVED_IN.add_to(&mut table, inward.collect());
    pipeline::RESERVED_OUT.add_to(&mut table, outward.collect());
    if !nat.publishes() {
        return table;
    }

    pipeline::HOST_PORTS_IN.add_to(&mut table, prerouting());
    pipeline::HOST_PORTS_OUT.add_to(&mut table, output());
    table.add_chain(PUBLISHED, published());
    pipeline::HOST_PORT_HAIRPIN.add_to(&mut table, vec![masquerade_hairpin()]);
    for map in NatMap::ALL {
        table.add_set(name(map), map.with(nat.translations()));
    }
    let ports = nat.translations().map(|translation| translation.port);
    table.add_set(PORTS, Set::ports(ports));
    table
}

/// Returns the rules that protect a port of this host from other programs' DNAT.
fn reserve_here(port: &HostPort) -> impl Iterator<Item = Rule> {
    let versions = match port.address {
        Some(address) => vec![IpVersion::of(address)],
        None => IpVersion::ALL.into(),
    };
    versions.into_iter().map(|ip| {
        let mut rule = to_reserved(ip, port);
        if let Some(address) = port.single_address() {
            rule = rule.ip_daddr(address);
        }
        rule.fib_daddr_local().dnat_to_daddr(ip)
    })
}

/// Returns the rules that protect this port number at any destination, such as a peer.
fn reserve_everywhere(port: &HostPort) -> [Rule; 2] {
    IpVersion::ALL.map(|ip| to_reserved(ip, port).dnat_to_daddr(ip))
}

fn to_reserved(ip: IpVersion, port: &HostPort) -> RuleBuilder {
    Rule::new("reserved router port")
        .nfproto(ip)
        .l4proto(port.protocol as u8)
        .dport(port.port)
}

fn prerouting() -> Vec<Rule> {
    vec![
        Rule::new("not published").dport_not_in(PORTS).accept(),
        Rule::new("loopback destination")
            .inet_daddr(LOOPBACK)
            .accept(),
        Rule::new("from a container")
            .iifgroup(GROUP)
            .fib_daddr_local()
            .ct_label_set(HAIRPIN)
            .build(),
        Rule::new("to this host").fib_daddr_local().goto(PUBLISHED),
    ]
}

fn output() -> Vec<Rule> {
    vec![
        Rule::new("from this host")
            .dport_in(PORTS)
            .fib_daddr_local()
            .ct_label_set(HAIRPIN)
            .goto(PUBLISHED),
    ]
}

fn published() -> Chain {
    let [one4, one6, all4, all6] = NatMap::ALL.map(|map| {
        Rule::new("to a container")
            .nfproto(map.version)
            .dnat_to_map(map, &name(map))
    });
    Chain::regular([
        // Do not DNAT connections to ::1, because replies could not be routed back. The connection
        // is refused instead, and the client falls back to 127.0.0.1 at once.
        Rule::new("IPv6 loopback cannot be forwarded")
            .inet_daddr(Ipv6Addr::LOCALHOST)
            .accept(),
        one4,
        one6,
        // A container that publishes port 53 must not capture the host's stub resolver at
        // 127.0.0.53.
        Rule::new("another loopback address")
            .inet_daddr(LOOPBACK)
            .ip_daddr_not(Ipv4Addr::LOCALHOST)
            .accept(),
        all4,
        all6,
    ])
}

/// Returns the rule that masquerades connections with the hairpin label.
fn masquerade_hairpin() -> Rule {
    Rule::new("masquerade so that replies return here")
        .oifgroup(GROUP)
        .ct_label(HAIRPIN)
        .masquerade()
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
