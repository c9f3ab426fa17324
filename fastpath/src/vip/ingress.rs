//! VIP ingress: connections to a port of a VIP are DNATed to the backend containers, round robin.
//!
//! A VIP's *owner* is the host that currently has it on its NIC.
//!
//! An external client keeps its source address, and the backend's host sends the replies back here
//! (`vip/return_path.rs`). Only what could not return that way is translated:
//!
//! | Client | Why | Its source |
//! |---|---|---|
//! | a container | it would get the reply over the bridge | the SNAT address, or the bridge's |
//! | an address of a backend's host | the reply would end there | the [`stand_in`] |
//! | any, for a backend on 0.3.0 | that host has no return path | the SNAT address |
//!
//! Other hosts exempt the SNAT address and the stand-in from their backends' policies, because this
//! host has evaluated those for the real client.
//!
//! `br_netfilter` bridges a packet after DNAT, and the bridge passes nothing from one uplink to
//! another. So a connection that another host has routed here goes over the LAN to the owner, or on
//! the owner to a backend on that host.
//!
//! The owner closes a VIP's other ports twice: in `prerouting` and `output` against ports that
//! containers publish on all addresses of the host, and in `input` against the host's own sockets.
//!
//! Backends that are reached over sleeve are not in the shared table. A second one has all backends
//! and takes precedence. The kernel deletes the second table when the router exits, because sleeve
//! backends are then unreachable.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use weft_nftables::field::ETHER_SADDR;
use weft_nftables::protocol::{ICMP, ICMPV6};
use weft_nftables::{Chain, IpVersion, NatMap, Rule, RuleBuilder, Set, Table, Translation};
use weft_policy::DNS_ADDRESS;
use weft_problem::DropReason;

use super::{
    Backend, DesiredVips, ExternalAddress, Frontend, dispatch, network_set, senders, stand_in,
};
use crate::MacAddr;
use crate::names::{BridgeName, GROUP};
use crate::nat::{LOOPBACK, Protocol};
use crate::pipeline::{self, FORWARDED, HAIRPIN, Stage};

const NEIGHBOURS: &str = "neighbours";

/// Builds the table that also has the backends reached over sleeve, if there are any. The kernel
/// deletes it when the router exits.
pub(crate) fn with_router(vips: &DesiredVips) -> Option<Table> {
    let mut backends = vips.ingress.values().flatten();
    let needs_router = backends.any(|backend| backend.needs_router);
    let stages = [pipeline::SLEEVE_VIPS_IN, pipeline::SLEEVE_VIPS_OUT];
    needs_router.then(|| translations(vips, stages, |_| true))
}

/// Builds the part that stays when the router exits.
pub(crate) fn persistent(vips: &DesiredVips, bridge: &BridgeName) -> Table {
    let hooks = [pipeline::VIPS_IN, pipeline::VIPS_OUT];
    let mut table = translations(vips, hooks, |backend| !backend.needs_router);
    // Another cluster on this host has the same labels and the same link group.
    let to_bridge = |comment: &'static str| Rule::new(comment).oifname(bridge.as_str());
    let mut postrouting = keep_sources(&mut table, vips, bridge);
    let remote = vips.ingress.values().flatten();
    let foreign = remote.filter(|backend| !backend.is_local && !backend.uses_snat_address);
    let foreign = Vec::from_iter(foreign.map(|backend| backend.address.ip()));
    for address in &vips.snat_addresses {
        let ip = IpVersion::of(*address);
        let set = ip.name("foreign");
        postrouting.push(
            to_bridge("to another host")
                .nfproto(ip)
                .ct_label(FORWARDED)
                .ip_daddr_not_in(ip, &set)
                .snat_random_to(*address),
        );
        table.add_set(set, Set::addresses(ip, &foreign));
    }
    postrouting.extend([FORWARDED, HAIRPIN].map(|label| {
        let rule = to_bridge("masquerade so that replies return here");
        rule.ct_label(label).masquerade()
    }));
    postrouting.extend(senders::add_to(&mut table, vips, bridge));
    pipeline::VIP_SNAT.add_to(&mut table, postrouting);

    let mut to_closed = Vec::new();
    for (ip, set, icmp) in [
        (IpVersion::V4, "closed4", ICMP),
        (IpVersion::V6, "closed6", ICMPV6),
    ] {
        table.add_set(set, Set::addresses(ip, &vips.closed));
        to_closed.push(
            Rule::new("to a VIP")
                .nfproto(ip)
                .ip_daddr_in(ip, set)
                .l4proto_not(icmp)
                .fib_daddr_local()
                .goto("closed"),
        );
    }
    for name in ["prerouting", "output"] {
        let chain = table.chains.entry(name.to_owned()).or_default();
        chain.rules.extend_from_slice(&to_closed);
    }
    pipeline::CLOSED_VIPS.add_to(&mut table, to_closed);

    // Accept replies: when this host connects to a VIP that it owns, the replies are addressed to
    // the VIP as well.
    let mut closed = vec![Rule::new("reply").ct_reply().accept()];
    for &(address, protocol) in &vips.open {
        closed.push(
            Rule::new("a service")
                .with(is_for(address, protocol))
                .accept(),
        );
    }
    closed.push(Rule::new(DropReason::PortNotPublished).counter().drop());
    table.add_chain("closed", Chain::regular(closed));
    table
}

/// Returns the rules that keep the external clients of the transparent backends out of the range.
fn keep_sources(table: &mut Table, vips: &DesiredVips, bridge: &BridgeName) -> Vec<Rule> {
    let mut rules = Vec::new();
    for ip in IpVersion::ALL {
        let backends = Set::addresses(ip, &vips.transparent);
        if backends.elements.is_empty() {
            continue;
        }
        let [transparent, opaque] = ["transparent", "opaque"].map(|stem| ip.name(stem));
        let external = |comment| {
            Rule::new(comment)
                .oifname(bridge.as_str())
                .nfproto(ip)
                .ct_label(FORWARDED)
                .ct_label_not(HAIRPIN)
                .ip_daddr_in(ip, &transparent)
        };
        let returning = external("its replies return here").ip_saddr_not_in(ip, &opaque);
        rules.push(returning.snat_to_saddr(ip));
        rules.push(external("its replies would not").snat_random_to(stand_in(ip)));
        table.add_set(transparent, backends);
        table.add_set(opaque, network_set(ip, &vips.opaque));
    }
    rules
}

/// Builds the chains that DNAT connections to the backends selected by `chosen`.
fn translations(
    vips: &DesiredVips,
    [inward, outward]: [Stage; 2],
    chosen: fn(&Backend) -> bool,
) -> Table {
    let mut table = Table::default();
    let mut entry = Vec::new();
    let frontends = Vec::from_iter(vips.ingress.keys().copied());
    for same_address in frontends.chunk_by(|one, next| one.address == next.address) {
        let address = same_address[0].address;
        let chain = name_at("at", address);
        let mut rules = Vec::new();
        let start = match address {
            ExternalAddress::Host(ip) => {
                rules = not_the_hosts_own(&mut table, vips, ip);
                Rule::new("to this host").nfproto(ip).fib_daddr_local()
            }
            ExternalAddress::Vip(vip) => Rule::new("to a VIP").inet_daddr(vip),
        };
        entry.push(start.jump(&chain));
        rules.extend(dispatch::rules(&mut table, same_address));
        table.add_chain(chain, Chain::regular(rules));
    }
    for ip in IpVersion::ALL {
        table.add_set(ip.name(NEIGHBOURS), Set::addresses(ip, &vips.neighbours));
    }
    for (frontend, backends) in &vips.ingress {
        let backends = Vec::from_iter(backends.iter().copied().filter(chosen));
        add_frontend(&mut table, *frontend, &backends);
    }
    inward.add_to(&mut table, entry.clone());
    outward.add_to(&mut table, entry);
    table
}

/// Returns the rules that skip the local addresses at which no port of the host is published.
fn not_the_hosts_own(table: &mut Table, vips: &DesiredVips, ip: IpVersion) -> Vec<Rule> {
    let set = ip.name("vips");
    table.add_set(&set, Set::addresses(ip, &vips.closed));
    let vip = Rule::new("a VIP").nfproto(ip).ip_daddr_in(ip, &set);
    let mut skipped = vec![vip];
    match ip {
        IpVersion::V4 => skipped.extend([
            Rule::new("loopback").inet_daddr(LOOPBACK),
            Rule::new("the DNS server").inet_daddr(DNS_ADDRESS),
        ]),
        IpVersion::V6 => skipped.push(Rule::new("loopback").inet_daddr(Ipv6Addr::LOCALHOST)),
    }
    skipped.into_iter().map(RuleBuilder::return_).collect()
}

/// Adds the chain of a frontend.
fn add_frontend(table: &mut Table, frontend: Frontend, backends: &[Backend]) {
    let chain = dispatch::chain_name(frontend);
    let ip = frontend.address.version();
    let from_another_host = |why| Rule::new(why).with(is_routed_here);
    let mut rules = vec![
        from_another_host("to the owner")
            .fib_daddr_not_local()
            .return_(),
        Rule::new("from a container")
            .iifgroup(GROUP)
            .ct_label_set(HAIRPIN)
            .build(),
        Rule::new("from a container's other interface")
            .nfproto(ip)
            .ip_saddr_in(ip, &ip.name(NEIGHBOURS))
            .ct_label_set(HAIRPIN)
            .build(),
        // In a large LAN, a backend's host has return paths only to the likely owners.
        Rule::new("from this host, which is not the owner")
            .fib_saddr_local()
            .fib_daddr_not_local()
            .ct_label_set(HAIRPIN)
            .build(),
    ];
    let local = Vec::from_iter(backends.iter().copied().filter(|one| one.is_local));
    if !local.is_empty() && local.len() < backends.len() {
        let routed = format!("{chain}-routed");
        rules.push(from_another_host("to a backend on this host").goto(&routed));
        let to_local = round_robin(table, frontend, &local);
        table.add_chain(routed, Chain::regular(to_local));
    }
    rules.extend(round_robin(table, frontend, backends));
    table.add_chain(chain, Chain::regular(rules));
}

/// Returns the round-robin DNAT rules. With three backends, the first gets every third connection,
/// the second gets half of the rest, and the third gets the remainder. Without backends the packet
/// is dropped, so the client retries.
fn round_robin(table: &mut Table, frontend: Frontend, backends: &[Backend]) -> Vec<Rule> {
    let mut rules = Vec::new();
    // The rules are built from last to first. `left` counts this backend and those of later rules.
    for (left, backend) in (1..).zip(backends) {
        // `nft` loads a translation of the port only after a match of the protocol.
        let mut rule = Rule::new("to a container")
            .nfproto(IpVersion::of(backend.address.ip()))
            .l4proto(frontend.protocol as u8);
        if left > 1 {
            rule = rule.one_in(left);
        }
        if !backend.is_local {
            rule = rule.ct_label_set(FORWARDED);
        }
        rules.push(translate(table, rule, frontend, backend.address));
    }
    rules.reverse();
    rules.push(Rule::new(DropReason::NoBackend).counter().drop());
    rules
}

/// Ends a rule with the DNAT to a backend. A range that changes its numbers needs a map, because
/// nftables cannot add.
fn translate(table: &mut Table, rule: RuleBuilder, frontend: Frontend, to: SocketAddr) -> Rule {
    if frontend.first == frontend.last {
        return rule.dnat_to_port(to);
    }
    if frontend.first == to.port() {
        return rule.dnat_to(to.ip());
    }
    let kind = NatMap {
        version: IpVersion::of(to.ip()),
        by_address: false,
    };
    let pairs = (frontend.first..=frontend.last).zip(to.port()..=u16::MAX);
    let translations = pairs.map(|(port, new)| Translation {
        protocol: frontend.protocol as u8,
        port,
        address: None,
        to: SocketAddr::new(to.ip(), new),
    });
    let map = name_for(&dispatch::chain_name(frontend), to.ip());
    table.add_set(&map, kind.with(translations));
    rule.dnat_to_map(kind, &map)
}

fn is_for(address: SocketAddr, protocol: Protocol) -> impl Fn(RuleBuilder) -> RuleBuilder {
    move |rule| {
        rule.inet_daddr(address.ip())
            .l4proto(protocol as u8)
            .dport(address.port())
    }
}

/// Matches a packet that another host has routed here through the overlay. Its source MAC address
/// is that of a bridge, and all of those have the same first octet.
fn is_routed_here(rule: RuleBuilder) -> RuleBuilder {
    let [first_octet, ..] = MacAddr::from_peer(0).octets();
    rule.iifgroup(GROUP)
        .iiftype_ether()
        .starts_with(ETHER_SADDR, [first_octet])
}

/// Returns the name of a chain or set for the ports at `address`.
pub(super) fn name_at(what: &str, address: ExternalAddress) -> String {
    match address {
        ExternalAddress::Host(ip) => ip.name(&format!("{what}-host")).to_lowercase(),
        ExternalAddress::Vip(vip) => name_for(what, vip),
    }
}

/// Returns a chain or set name that contains an address, in a form that `nft` can parse.
pub(super) fn name_for(what: &str, address: IpAddr) -> String {
    format!("{what}-{address}").replace(':', ".").to_lowercase()
}
