//! Drops the frames of isolated containers that the `inet` table cannot evaluate.
//!
//! The `inet` table sees only untagged IP. A VLAN-tagged frame bypasses it, and Linux accepts
//! frames with VLAN ID 0. So an isolated container may send and receive only untagged IP and ARP.
//!
//! A broadcast or multicast packet reaches every container without carrying the container's
//! address, so the `inet` table cannot evaluate it, and a reply would count as a new connection
//! from the container. An isolated container therefore receives only IP packets that are addressed
//! to it.
//!
//! A container is *isolated* if a network policy selects it.
//!
//! ARP must always pass, so it may not be longer than its padding requires.
//!
//! Other programs' bridges have no anti-spoofing, so a container there could evade its policies
//! with another source address. The chain `prerouting` limits such ports (`@others`) to their known
//! addresses (`@sources-4`, `@sources-6`).

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_nftables::ether_type::{ARP, IPV4, IPV6};
use weft_nftables::field::{
    ARP_EXCESS, IIFNAME, IP_DADDR, IP_SADDR, IP6_DADDR, IP6_SADDR, OIFNAME,
};
use weft_nftables::{Element, Elements, IpVersion, Key, Rule, RuleBuilder, Set, Table};
use weft_policy::Networks;
use weft_problem::DropReason;

use super::elements::Placed;
use super::facts::{self, Needs};
use super::networks::{self, Layout};
use super::{Isolated, icmp};
use crate::drops::{Blame, DropExt as _, with_counters};
use crate::names::BridgeName;
use crate::pipeline;

pub(super) const PORTS: &str = "ports";
pub(super) const SENDERS: &str = "senders";
const OTHERS: &str = "others";
/// The sets of the addresses at which each port receives, and from which it may send.
pub(super) const OWN: &str = "own";
const SOURCES: &str = "sources";

/// Builds the `bridge` table for the isolated containers and the private networks.
pub(super) fn table(
    bridge: &BridgeName,
    networks: &Networks,
    needs: &Needs,
    layout: &Layout,
) -> Table {
    let mut table = Table::default();
    for name in [PORTS, SENDERS, OTHERS] {
        table.add_set(name, Set::new(Key::Interface, Elements::default()));
    }
    for ip in IpVersion::ALL {
        table.add_set(ip.name(OWN), ports_with_addresses(ip));
        table.add_set(ip.name(SOURCES), ports_with_addresses(ip));
    }

    let not_isolated = Rule::new("not isolated").oifname_not_in(PORTS);
    let not_isolated = if layout.has_frames() {
        layout.add_to_frames(&mut table, networks, bridge);
        not_isolated.goto(networks::FRAMES)
    } else {
        not_isolated.accept()
    };
    let forward = forward(bridge, not_isolated);
    pipeline::POLICY_FRAMES.add_to(&mut table, forward);
    if facts::bridges(needs).next().is_some() {
        pipeline::POLICY_FRAMES_IN.add_to(&mut table, prerouting());
    }
    with_counters(table)
}

/// Adds the elements of an isolated container.
pub(super) fn place(isolated: &Isolated<'_>, placed: &mut Placed) {
    let addresses = &isolated.member.addresses;
    for port in isolated.ports() {
        if isolated.ingress {
            placed.frames(PORTS, Element::Interface(port.into()));
            place_addresses(OWN, port, addresses, placed);
        }
        if isolated.egress {
            placed.frames(SENDERS, Element::Interface(port.into()));
        }
    }
    for port in &isolated.member.other_ports {
        placed.frames(OTHERS, Element::Interface(port.host_veth.as_str().into()));
        // Allow all of a container's addresses on its secondary ports: replies to VIP clients
        // follow the default route, but carry the container's Weft address as their source.
        place_addresses(SOURCES, &port.host_veth, addresses, placed);
    }
}

/// Adds a (port, address) element for each address to the IPv4 or IPv6 set named after `stem`.
pub(super) fn place_addresses(
    stem: &str,
    port: &str,
    addresses: &BTreeSet<IpAddr>,
    placed: &mut Placed,
) {
    for &address in addresses {
        let element = Element::InterfaceAddress(port.into(), address);
        placed.frames(IpVersion::of(address).name(stem), element);
    }
}

/// Returns an empty set of (interface name, IP address) pairs.
pub(super) fn ports_with_addresses(ip: IpVersion) -> Set {
    let key = match ip {
        IpVersion::V4 => Key::InterfaceIpv4,
        IpVersion::V6 => Key::InterfaceIpv6,
    };
    Set::new(key, Elements::default())
}

fn forward(bridge: &BridgeName, not_isolated: Rule) -> Vec<Rule> {
    vec![
        Rule::new("uplink")
            .starts_with(OIFNAME, bridge.uplinks())
            .ether_type(IPV4)
            .accept(),
        Rule::new("to its address")
            .ether_type(IPV4)
            .in_set([OIFNAME, IP_DADDR], "own-4")
            .accept(),
        Rule::new("to its address")
            .ether_type(IPV6)
            .in_set([OIFNAME, IP6_DADDR], "own-6")
            .accept(),
        neighbour_discovery(),
        // What a container with isolated egress may not send.
        Rule::new(DropReason::PolicyLinkLocal)
            .ether_type(IPV6)
            .with(icmp::is_to_link_local_group)
            .iifname_in(SENDERS)
            .drop_counted(Blame::InputPort),
        Rule::new(DropReason::PolicyNotIp)
            .with(is_neither_ip_nor_arp)
            .iifname_in(SENDERS)
            .drop_counted(Blame::InputPort),
        Rule::new(DropReason::PolicyLongArp)
            .with(is_long_arp)
            .iifname_in(SENDERS)
            .drop_counted(Blame::InputPort),
        // What a container with isolated ingress may not receive.
        not_isolated,
        Rule::new(DropReason::PolicyLongArp)
            .with(is_long_arp)
            .drop_counted(Blame::OutputPort),
        Rule::new(DropReason::PolicyLinkLocal)
            .ether_type(IPV6)
            .with(icmp::is_to_link_local_group)
            .drop_counted(Blame::OutputPort),
        Rule::new(DropReason::PolicyBroadcast)
            .ether_type(IPV4)
            .drop_counted(Blame::OutputPort),
        Rule::new(DropReason::PolicyBroadcast)
            .ether_type(IPV6)
            .drop_counted(Blame::OutputPort),
        Rule::new(DropReason::PolicyNotIp)
            .with(is_neither_ip_nor_arp)
            .drop_counted(Blame::OutputPort),
    ]
}

pub(super) fn is_neither_ip_nor_arp(rule: RuleBuilder) -> RuleBuilder {
    rule.ether_type_not(IPV4)
        .ether_type_not(IPV6)
        .ether_type_not(ARP)
}

fn is_long_arp(rule: RuleBuilder) -> RuleBuilder {
    // Loading a byte beyond the end of the packet ends the rule, so a comparison that is always
    // true tests the length.
    rule.ether_type(ARP).ge(ARP_EXCESS, 0_u8)
}

fn prerouting() -> Vec<Rule> {
    vec![
        Rule::new("another port").iifname_not_in(OTHERS).accept(),
        Rule::new("from its address")
            .ether_type(IPV4)
            .in_set([IIFNAME, IP_SADDR], "sources-4")
            .accept(),
        Rule::new("from its address")
            .ether_type(IPV6)
            .in_set([IIFNAME, IP6_SADDR], "sources-6")
            .accept(),
        Rule::new("neighbour discovery").ether_type(ARP).accept(),
        neighbour_discovery(),
        Rule::new(DropReason::PolicyUnknownSource).drop_counted(Blame::InputPort),
    ]
}

fn neighbour_discovery() -> Rule {
    Rule::new("neighbour discovery")
        .ether_type(IPV6)
        .with(icmp::is_neighbour_discovery)
        .accept()
}
