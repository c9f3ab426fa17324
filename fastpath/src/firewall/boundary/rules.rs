//! The rules of the source filter. Data that changes often is kept in sets, so the rules stay
//! fixed.
//!
//! **Order of matches.** The cheapest and most selective match comes first. Comparing up to four
//! bytes of an IP or transport header takes half as many instructions as any other comparison.
//!
//! **Loopback addresses.** The kernel accepts them from the bridge once `route_localnet` is on,
//! which published ports and kube-proxy need. They are checked in `prerouting`, before NAT restores
//! 127.0.0.1 in legitimate replies.
//!
//! **Ports** are checked after routing, when fragments have been reassembled and DNAT has been
//! applied, so the filter sees the same port as the socket. Conntrack confirms a new entry only at
//! the end of `input`, so a spoofed flood that is dropped at priority -300 creates no entries.
//!
//! **Link group.** The rules match on [`GROUP`] instead of interface names. Every VXLAN packet pays
//! for each match before its `accept`, and with `br_netfilter` every bridged frame pays for those
//! in `forward`. A group is one integer comparison, while a set of names needs a hash. For a stream
//! of 1,500-byte packets the filter took 15 % of the CPU time with names, and 8 % with the group.
//!
//! **Source ports.** VXLAN devices send from the privileged ports 512 to 1023 (see `vxlan`). SNAT
//! keeps a source port within that range, so `forward` must drop forwarded VXLAN packets from these
//! ports before SNAT gives them this host's address. Packets from a *peer* behind this host may
//! pass. Other traffic from these ports to 6784 is rare: DNS replies come from port 53.
//!
//! **Trusted interfaces.** A machine on a host's other LAN can send with a peer's address, and
//! hand out a route to it by DHCP or a router advertisement. So an address counts only together
//! with the interface. Probes meet the same rules, so a diverted peer falls back to sleeve.
//! Frames that the host only bridges, as between its virtual machines, are not judged by their
//! interface. `br_netfilter` shows them to `forward` like routed packets, so the rules are in
//! `postrouting`, where a bridged frame has no input interface.
//!
//! **Checksum offload.** A sender with `CAP_NET_RAW` chooses where its checksum is written, which
//! happens after all filters. So any two adjacent bytes can still change, such as a port, and no
//! filter can tell which packet will. A forwarded packet that resembles VXLAN therefore leaves with
//! a TTL below 32, at which no peer accepts VXLAN, while every other receiver does. The two bytes
//! cannot both raise the TTL and change a port. The sender could instead use them to write VXLAN's
//! flags, but the packet then needs VXLAN's ports already, and `forward` drops it. Or it could turn
//! an IPv6 extension header into a UDP header, so packets with one get the low TTL too. VXLAN
//! devices send with a TTL of 64, so fastpath spans at most 32 routers.
//!
//! **MSS.** A container's own guests, such as Docker in a pod, assume an MTU of 1500. A server that
//! ICMP does not reach would keep sending them segments that the bridge cannot carry.
//!
//! **Bridged frames.** With `br_netfilter`, frames between containers traverse the hook `forward`
//! too. They skip its stage, because a container may use port 6783 like any other port.

use std::net::IpAddr;

use weft_nftables::field::{
    IP_DADDR, IP_SADDR, IP6_NEXTHDR, META_SKUID, TCP_FLAGS, TH_SPORT, VXLAN_FLAGS,
};
use weft_nftables::protocol::{ICMPV6, TCP, UDP};
use weft_nftables::{Chain, IpVersion, Rule, RuleBuilder, Set, Table};
use weft_problem::DropReason;

use super::{Filter, inbound, outbound};
use crate::drops::{Blame, DropExt as _, with_counters};
use crate::names::GROUP;
use crate::pipeline;
use crate::vxlan::SOURCE_PORTS;

const MESH_TCP: &str = "mesh_tcp";
const MESH_UDP: &str = "mesh_udp";
const MESH_PORTS: [(u8, &str); 2] = [(TCP, MESH_TCP), (UDP, MESH_UDP)];
const SOURCES: [(IpVersion, &str); 2] = [(IpVersion::V4, "sources4"), (IpVersion::V6, "sources6")];
const TRUSTED: &str = "trusted";
const PEER_PORTS: &str = "peer_ports";
/// The chain that drops containers' packets with a loopback address.
const LOOPBACK: &str = "loopback";
/// The chain for packets from containers to this host.
const CONTAINER: &str = "container";
/// The chain for forwarded packets that checksum offload could turn into VXLAN.
const DISGUISED: &str = "disguised";
/// The chain that judges routed packets by their interfaces.
const ROUTED: &str = "routed";
/// The chain for routed packets from an untrusted interface that could become VXLAN.
const UNTRUSTED: &str = "untrusted";

/// The TCP flag of both packets that carry an MSS.
const SYN: u8 = 0x02;

/// The IPv6 extension headers for hop-by-hop options, routing and destination options (RFC 8200).
const EXTENSION_HEADERS: [u8; 3] = [0, 43, 60];

/// The TTL of forwarded packets that resemble VXLAN. It is one below a power of two, so a mask
/// finds the higher ones.
const LOW_TTL: u8 = 31;

/// The mask and value that match the ports in [`SOURCE_PORTS`].
const SOURCE_MASK: u16 = 0xfe00;
const SOURCE_BITS: u16 = SOURCE_PORTS.0;
const _: () = assert!(
    SOURCE_PORTS.0 & SOURCE_MASK == SOURCE_PORTS.0 && SOURCE_PORTS.1 & SOURCE_MASK == SOURCE_BITS
);

/// Builds the table for a filter.
pub(super) fn table(filter: &Filter) -> Table {
    let mut table = Table::default();
    let from_range = filter.inbound.add_range_source(&mut table);
    pipeline::FILTER_PREROUTING.add_to(&mut table, prerouting(from_range));
    pipeline::FILTER_INPUT.add_to(&mut table, input(filter));
    let to_gateway = filter.inbound.add_gateway(&mut table);
    let bridge = filter.inbound.bridge.as_str();
    let not_between_containers = [
        Rule::new("from elsewhere").iifname_not(bridge),
        Rule::new("to elsewhere")
            .oifgroup_not(GROUP)
            .iifname(bridge),
    ];
    let forward = forward(filter, to_gateway);
    pipeline::FILTER_FORWARD.add_for(&mut table, not_between_containers, forward);
    let loopback = Rule::new(DropReason::LoopbackAddress).drop_counted(Blame::Source);
    table.add_chain(LOOPBACK, Chain::regular([loopback]));
    table.add_chain(CONTAINER, container(filter));
    table.add_chain(inbound::CHAIN, filter.inbound.chain());
    filter.outbound.add_chains(&mut table, &filter.inbound);
    // This chain writes to packets, which recent kernels forbid in a user namespace. They refuse
    // the whole table even if no rule jumps to the chain, so it is added only with VXLAN.
    if filter.vxlan_port.is_some() {
        table.add_chain(DISGUISED, disguised());
    }
    let output = output(filter);
    if !output.is_empty() {
        pipeline::FILTER_OUTPUT.add_to(&mut table, output);
    }
    if let Some(interfaces) = &filter.interfaces {
        // `lo` carries VXLAN between two routers on one host.
        let names = interfaces.iter().map(String::as_str).chain(["lo"]);
        table.add_set(TRUSTED, Set::interfaces(names));
        table.add_set(PEER_PORTS, Set::ports(filter.peer_ports.iter().copied()));
        pipeline::FILTER_POSTROUTING.add_to(&mut table, postrouting(filter));
        if let Some(port) = filter.vxlan_port {
            table.add_chain(ROUTED, routed(port));
            table.add_chain(UNTRUSTED, untrusted());
        }
    }

    let mesh_udp = filter.mesh_udp.iter().copied().chain(filter.vxlan_port);
    table.add_set(MESH_TCP, Set::ports(filter.mesh_tcp.iter().copied()));
    table.add_set(MESH_UDP, Set::ports(mesh_udp));
    // An IPv4-mapped IPv6 address counts as IPv4.
    let sources: Vec<IpAddr> = filter.sources.iter().map(IpAddr::to_canonical).collect();
    for (ip, set) in SOURCES {
        table.add_set(set, Set::addresses(ip, &sources));
    }
    if let Some(hidden) = &filter.outbound.hidden {
        table.sets.extend(hidden.sets());
    }
    with_counters(table)
}

fn prerouting(from_range: Vec<Rule>) -> Vec<Rule> {
    let rules = [IP_DADDR, IP_SADDR].map(|address| {
        // The first comparison with 127 ends the rule cheaply for most packets. It is repeated
        // after `nfproto`, because only there can `nft` print it as an IP address.
        Rule::new("a container's loopback address")
            .starts_with(address, [127])
            .nfproto(IpVersion::V4)
            .starts_with(address, [127])
            .iifgroup(GROUP)
            .jump(LOOPBACK)
    });
    rules.into_iter().chain(from_range).collect()
}

fn input(filter: &Filter) -> Vec<Rule> {
    let mut rules = Vec::new();
    if filter.vxlan_port.is_some() {
        rules.extend(from_peers(filter));
    }
    rules.extend(snat_address_rules(filter, RuleBuilder::inet_daddr));
    rules.push(
        Rule::new("from a container")
            .iifgroup(GROUP)
            .goto(CONTAINER),
    );
    if let Some(port) = filter.vxlan_port {
        if filter.interfaces.is_some() {
            rules.extend(SOURCES.map(|(ip, sources)| {
                Rule::new(DropReason::UntrustedArrival)
                    .dport(port)
                    .l4proto(UDP)
                    .iifname_not_in(TRUSTED)
                    .nfproto(ip)
                    .ip_saddr_in(ip, sources)
                    .drop_counted(Blame::InputPort)
            }));
        }
        rules.push(
            Rule::new(DropReason::NotFromPeer)
                .dport(port)
                .l4proto(UDP)
                .counter()
                .drop(),
        );
    }
    rules.extend(filter.outbound.nic_rules(&filter.inbound));
    rules
}

/// Returns the rules that accept VXLAN from peers. The rules do not check the protocol or the
/// destination port, because the filter accepts all other traffic from peers anyway.
fn from_peers(filter: &Filter) -> Vec<Rule> {
    let destination = filter.destination.map(|address| address.to_canonical());
    let destination = destination.filter(|address| !address.is_unspecified());
    let mut rules = Vec::new();
    for (ip, sources) in SOURCES {
        let mut rule = Rule::new("from a peer")
            .with(has_vxlan_source_port)
            .iifgroup_not(GROUP)
            .nfproto(ip);
        if let Some(address) = destination {
            // If VXLAN is restricted to one local address, accept none over the other IP version.
            if IpVersion::of(address) != ip {
                continue;
            }
            rule = rule.ip_daddr(address);
        }
        rules.push(
            rule.with(has_high_ttl(ip))
                .ip_saddr_in(ip, sources)
                .with(is_on_trusted_interface(filter))
                .accept(),
        );
    }
    rules
}

fn container(filter: &Filter) -> Chain {
    let mut rules = Vec::new();
    for (protocol, ports) in MESH_PORTS {
        rules.push(
            Rule::new(DropReason::MeshPort)
                .l4proto(protocol)
                .dport_in(ports)
                .drop_counted(Blame::Source),
        );
    }
    if let Some(hidden) = &filter.outbound.hidden {
        rules.extend(hidden.rules(&filter.inbound));
    }
    Chain::regular(rules)
}

fn forward(filter: &Filter, to_gateway: Option<Rule>) -> Vec<Rule> {
    let bridge = filter.inbound.bridge.as_str();
    let mut rules = vec![
        Rule::new("into the bridge")
            .oifname(bridge)
            .goto(inbound::CHAIN),
        Rule::new("to another Weft bridge").oifgroup(GROUP).accept(),
        Rule::new("clamp the MSS")
            .iifgroup(GROUP)
            .l4proto(TCP)
            .bits_eq(TCP_FLAGS, SYN, SYN)
            .clamp_mss()
            .build(),
    ];
    rules.extend(to_gateway);
    if let Some(port) = filter.vxlan_port {
        for (ip, sources) in SOURCES {
            rules.push(
                Rule::new(DropReason::ForwardedVxlan)
                    .l4proto(UDP)
                    .dport(port)
                    .with(has_vxlan_source_port)
                    .nfproto(ip)
                    .ip_saddr_not_in(ip, sources)
                    .counter()
                    .drop(),
            );
        }
    }
    for (protocol, ports) in MESH_PORTS {
        rules.push(
            Rule::new(DropReason::RemoteMeshPort)
                .iifgroup(GROUP)
                .l4proto(protocol)
                .dport_in(ports)
                .drop_counted(Blame::Source),
        );
    }
    rules.extend(outbound::exit_rules(&filter.inbound));
    if filter.vxlan_port.is_some() {
        rules.extend(like_vxlan(DISGUISED));
    }
    rules
}

/// Returns the rules that send to `chain` the packets which could become VXLAN, whatever their
/// protocol and ports.
fn like_vxlan(chain: &str) -> Vec<Rule> {
    // VXLAN sets only the flag that declares its VNI valid (RFC 7348).
    let mut rules = vec![
        Rule::new("like VXLAN")
            .eq(VXLAN_FLAGS, [8, 0, 0, 0])
            .goto(chain),
    ];
    for next in EXTENSION_HEADERS {
        rules.push(
            Rule::new("extension header")
                .nfproto(IpVersion::V6)
                .eq(IP6_NEXTHDR, next)
                .goto(chain),
        );
    }
    rules
}

fn disguised() -> Chain {
    let mut rules = Vec::new();
    for (ip, sources) in SOURCES {
        rules.extend([
            Rule::new("from a peer")
                .iifgroup_not(GROUP)
                .nfproto(ip)
                .ip_saddr_in(ip, sources)
                .accept(),
            lower_ttl(ip),
        ]);
    }
    Chain::regular(rules)
}

fn lower_ttl(ip: IpVersion) -> Rule {
    Rule::new("not VXLAN of this host")
        .nfproto(ip)
        .with(has_high_ttl(ip))
        .set(ip.ttl(), LOW_TTL)
        .build()
}

/// Returns the rules against addresses that this host's programs must not use.
fn output(filter: &Filter) -> Vec<Rule> {
    let mut rules = snat_address_rules(filter, RuleBuilder::inet_saddr);
    // With `IP_FREEBIND`, Linux lets any user send from any IPv6 address.
    for range in &filter.inbound.ranges {
        if range.addr().is_ipv6() {
            rules.push(
                Rule::new(DropReason::SpoofedIpv6)
                    .inet_saddr(*range)
                    .ne(META_SKUID, 0_u32)
                    .fib_saddr_not_local()
                    .counter()
                    .drop(),
            );
        }
    }
    rules
}

/// Returns the rules that keep this host's sockets off its SNAT addresses, in the given `field`.
fn snat_address_rules(filter: &Filter, field: fn(RuleBuilder, IpAddr) -> RuleBuilder) -> Vec<Rule> {
    let rules = filter.snat_addresses.iter().map(|address| {
        // Neighbour discovery must still work for the address.
        field(Rule::new(DropReason::SnatAddress), *address)
            .l4proto_not(ICMPV6)
            .counter()
            .drop()
    });
    rules.collect()
}

fn postrouting(filter: &Filter) -> Vec<Rule> {
    let mut rules = vec![
        Rule::new(DropReason::UntrustedInterface)
            .with(has_vxlan_source_port)
            .oifname_not_in(TRUSTED)
            .l4proto(UDP)
            .dport_in(PEER_PORTS)
            .fib_saddr_local()
            .counter()
            .drop(),
    ];
    if filter.vxlan_port.is_some() {
        // This matches no packet without an input interface. That of a tunnel's own packets is the
        // tunnel, so the chain's drops also ask for a foreign source.
        let rule = Rule::new("routed by this host").iifgroup_not(GROUP);
        rules.push(rule.goto(ROUTED));
    }
    rules
}

fn routed(vxlan_port: u16) -> Chain {
    let mut rules = vec![Rule::new("to a container").oifgroup(GROUP).accept()];
    for is_not_in in [RuleBuilder::iifname_not_in, RuleBuilder::oifname_not_in] {
        let rule = Rule::new(DropReason::ForwardedVxlan)
            .l4proto(UDP)
            .dport(vxlan_port)
            .with(has_vxlan_source_port);
        rules.push(
            is_not_in(rule, TRUSTED)
                .fib_saddr_not_local()
                .counter()
                .drop(),
        );
    }
    rules.push(
        Rule::new("from a trusted interface")
            .iifname_in(TRUSTED)
            .accept(),
    );
    rules.extend(like_vxlan(UNTRUSTED));
    Chain::regular(rules)
}

fn untrusted() -> Chain {
    let own = Rule::new("of a tunnel of this host").fib_saddr_local();
    let mut rules = vec![own.accept()];
    rules.extend(IpVersion::ALL.map(lower_ttl));
    Chain::regular(rules)
}

/// Matches packets that have arrived on an interface which may carry VXLAN.
fn is_on_trusted_interface(filter: &Filter) -> impl Fn(RuleBuilder) -> RuleBuilder {
    |rule| match filter.interfaces {
        Some(_) => rule.iifname_in(TRUSTED),
        None => rule,
    }
}

/// Matches packets whose TTL or hop limit is above [`LOW_TTL`].
fn has_high_ttl(ip: IpVersion) -> impl Fn(RuleBuilder) -> RuleBuilder {
    move |rule| rule.bits_ne(ip.ttl(), !LOW_TTL, 0)
}

/// Matches packets from the source ports of VXLAN devices.
fn has_vxlan_source_port(rule: RuleBuilder) -> RuleBuilder {
    rule.bits_eq(TH_SPORT, SOURCE_MASK, SOURCE_BITS)
}
