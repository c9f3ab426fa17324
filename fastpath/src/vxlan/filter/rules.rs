//! The nftables table of the source filter. Data that changes often is kept in sets, so the rules
//! stay fixed.
//!
//! ```text
//! table inet weft-<bridge> {
//!   set mesh_tcp  { type inet_service }     TCP 6783
//!   set mesh_udp  { type inet_service }     UDP 6783, 6784
//!   set sources4  { type ipv4_addr }        peers that offer fastpath
//!   set sources6  { type ipv6_addr }
//!
//!   chain prerouting {
//!     type filter hook prerouting priority -300; policy accept;
//!     ip daddr 127.0.0.0/8 iifgroup <ours> counter drop
//!     ip saddr 127.0.0.0/8 iifgroup <ours> counter drop
//!   }
//!   chain input {                           packets to this host
//!     type filter hook input priority -300; policy accept;
//!     th sport 512-1023 iifgroup != <ours> ip daddr <destination> ip ttl >= 32 ip saddr @sources4 accept
//!     th sport 512-1023 iifgroup != <ours> ip6 daddr <destination> ip6 hoplimit >= 32 ip6 saddr @sources6 accept
//!     iifgroup <ours> goto container
//!     udp dport 6784 counter drop
//!   }
//!   chain container {
//!     tcp dport @mesh_tcp counter drop
//!     udp dport @mesh_udp counter drop
//!   }
//!   chain forward {                         packets that this host forwards
//!     type filter hook forward priority -300; policy accept;
//!     oifgroup <ours> iifname <bridge> accept
//!     oifname <bridge> goto inbound         see `inbound`
//!     oifgroup <ours> accept                to the bridge of another Weft cluster
//!     udp dport 6784 udp sport 512-1023 ip saddr != @sources4 counter drop
//!     udp dport 6784 udp sport 512-1023 ip6 saddr != @sources6 counter drop
//!     iifgroup <ours> tcp dport @mesh_tcp counter drop
//!     iifgroup <ours> udp dport @mesh_udp counter drop
//!     ct label 123 jump exit                see `outbound`
//!     @th,64,32 0x08000000 goto disguised   the flags of VXLAN
//!     ip6 nexthdr { 0, 43, 60 } goto disguised
//!   }
//!   chain disguised {                       packets that checksum offload or NAT could turn into VXLAN
//!     iifgroup != <ours> ip saddr @sources4 accept
//!     ip ttl >= 32 ip ttl set 31
//!     (and the same for IPv6)
//!   }
//! }
//! ```
//!
//! (`nft` shows the source ports as `th sport & 65024 == 512`, and the first byte of an address as
//! `@nh,128,8`.)
//!
//! **Order of matches.** The cheapest and most selective match comes first. Comparing up to four
//! bytes of an IP or transport header takes half as many instructions as any other comparison
//! (`docs/performance.md`).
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
//! **Checksum offload.** A sender with `CAP_NET_RAW` chooses where its checksum is written, which
//! happens after all filters. So any two adjacent bytes can still change, such as a port, and no
//! filter can tell which packet will. A forwarded packet that resembles VXLAN therefore leaves with
//! a TTL below 32, at which no peer accepts VXLAN, while every other receiver does. The two bytes
//! cannot repair both the TTL and a port. They could repair the flags, but a packet with both ports
//! is dropped, or turn an IPv6 extension header into a UDP header. VXLAN devices send with a TTL of
//! 64, so fastpath spans at most 32 routers.
//!
//! **The first rule of `forward`.** With `br_netfilter`, bridged frames between containers traverse
//! `forward` too. A container may use port 6783 like any other port. The chain `inbound` is part of
//! this table, and has no hook of its own, so that these frames pass only this one rule.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_nftables::builder::{
    IpVersion, accept, destination_port, goto, is, is_protocol, octets, rule, within,
};
use weft_nftables::field::{IP_DADDR, IP_SADDR, IP6_NEXTHDR, TH_DPORT, TH_SPORT, VXLAN_FLAGS};
use weft_nftables::protocol::{TCP, UDP};
use weft_nftables::{Chain, Element, Expression, Key, Meta, Rule, Set, Table};
use weft_problem::DropReason;

use super::{Filter, Hidden, inbound, outbound};
use crate::drops::{Blame, drop, with_counters};
use crate::names::GROUP;
use crate::pipeline;
use crate::vxlan::SOURCE_PORTS;

const MESH_TCP: &str = "mesh_tcp";
const MESH_UDP: &str = "mesh_udp";
const SOURCES4: &str = "sources4";
const SOURCES6: &str = "sources6";
const SOURCES: [(IpVersion, &str); 2] = [(IpVersion::V4, SOURCES4), (IpVersion::V6, SOURCES6)];
/// The chain for packets from containers to this host.
const CONTAINER: &str = "container";
/// The chain for forwarded packets that checksum offload could turn into VXLAN.
const DISGUISED: &str = "disguised";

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
    let chains = [
        ("prerouting", prerouting()),
        ("input", input(filter)),
        ("forward", forward(filter)),
        (CONTAINER, container(filter)),
        (inbound::CHAIN, filter.inbound.chain()),
    ];
    let mut chains = BTreeMap::from(chains.map(|(name, chain)| (name.to_owned(), chain)));
    chains.extend(filter.outbound.chains(&filter.inbound));
    // In a user namespace, a kernel may refuse the whole table for this chain, even if no rule
    // leads to it.
    if filter.vxlan_port.is_some() {
        chains.insert(DISGUISED.to_owned(), disguised());
    }
    with_counters(Table {
        flags: 0,
        chains,
        sets: sets(filter),
    })
}

fn sets(filter: &Filter) -> BTreeMap<String, Set> {
    let ports = |ports: &BTreeSet<u16>| {
        ports
            .iter()
            .copied()
            .map(Element::Port)
            .collect::<BTreeSet<_>>()
    };
    let [sources4, sources6] = by_family(&filter.sources);
    let mut udp = ports(&filter.mesh_udp);
    udp.extend(filter.vxlan_port.map(Element::Port));
    let sets = [
        (MESH_TCP, Key::Port, ports(&filter.mesh_tcp)),
        (MESH_UDP, Key::Port, udp),
        (SOURCES4, Key::Ipv4, sources4),
        (SOURCES6, Key::Ipv6, sources6),
    ];
    sets.into_iter()
        .map(|(name, key, elements)| {
            (
                name.to_owned(),
                Set::new(key, elements.into_iter().collect()),
            )
        })
        .chain(filter.outbound.hidden.iter().flat_map(Hidden::sets))
        .collect()
}

/// Splits addresses into IPv4 and IPv6 set elements. An IPv4-mapped IPv6 address counts as IPv4.
fn by_family(addresses: &BTreeSet<IpAddr>) -> [BTreeSet<Element>; 2] {
    let canonical = addresses.iter().map(IpAddr::to_canonical);
    let (four, six): (BTreeSet<IpAddr>, BTreeSet<IpAddr>) = canonical.partition(IpAddr::is_ipv4);
    [four, six].map(|some| some.into_iter().map(Element::Address).collect())
}

fn prerouting() -> Chain {
    let rules = [IP_DADDR, IP_SADDR].map(|address| {
        // The first match is the cheapest way to end the rule. It is repeated where `nft` can name
        // its field.
        let is_loopback = address.starts_with(&[127]);
        let conditions = [
            is_loopback.clone(),
            IpVersion::V4.only(),
            is_loopback,
            from_ours(),
        ];
        Blame::Source.drop(DropReason::LoopbackAddress, conditions.concat())
    });
    pipeline::FILTER_PREROUTING.with(rules.into())
}

fn input(filter: &Filter) -> Chain {
    let mut rules = Vec::new();
    if filter.vxlan_port.is_some() {
        rules.extend(from_peers(filter));
    }
    rules.push(rule(
        "from a container",
        [from_ours(), vec![goto(CONTAINER)]].concat(),
    ));
    if let Some(number) = filter.vxlan_port {
        rules.push(drop(
            DropReason::NotFromPeer,
            [TH_DPORT.is(number), is_protocol(UDP)].concat(),
        ));
    }
    rules.extend(filter.outbound.nic_rules(&filter.inbound));
    pipeline::FILTER_INPUT.with(rules)
}

/// Returns the rules that accept VXLAN from peers. The rules do not check the protocol or the
/// destination port, because the filter accepts all other traffic from peers anyway.
fn from_peers(filter: &Filter) -> Vec<Rule> {
    let destination = filter.destination.map(|address| address.to_canonical());
    let destination = destination.filter(|address| !address.is_unspecified());
    let mut rules = Vec::new();
    for (version, sources) in SOURCES {
        let to_us = match destination {
            None => Vec::new(),
            Some(address) if IpVersion::of(address) == version => {
                vec![version.destination(), is(&octets(address))]
            }
            // If VXLAN is restricted to one local address, accept none over the other IP version.
            Some(_) => continue,
        };
        let from_peer = vec![version.source(), within(sources)];
        rules.push(accept(
            "from a peer",
            [
                source_port(),
                not_ours(),
                version.only(),
                to_us,
                has_high_ttl(version),
                from_peer,
            ]
            .concat(),
        ));
    }
    rules
}

fn container(filter: &Filter) -> Chain {
    let mut rules = vec![
        Blame::Source.drop(DropReason::MeshPort, port(TCP, within(MESH_TCP))),
        Blame::Source.drop(DropReason::MeshPort, port(UDP, within(MESH_UDP))),
    ];
    if let Some(hidden) = &filter.outbound.hidden {
        rules.extend(hidden.rules(&filter.inbound));
    }
    Chain { base: None, rules }
}

fn forward(filter: &Filter) -> Chain {
    let to_ours = vec![Expression::Meta(Meta::GroupOut), is(&GROUP.to_ne_bytes())];
    let is_bridge = |interface| filter.inbound.is_bridge(interface);
    let mut rules = vec![
        accept(
            "between containers",
            [to_ours.clone(), is_bridge(Meta::InterfaceIn)].concat(),
        ),
        rule(
            "into the bridge",
            [is_bridge(Meta::InterfaceOut), vec![goto(inbound::CHAIN)]].concat(),
        ),
        accept("to another Weft bridge", to_ours),
    ];
    if let Some(number) = filter.vxlan_port {
        let vxlan = [port(UDP, is(&number.to_be_bytes())), source_port()].concat();
        for (version, sources) in SOURCES {
            let stranger = vec![version.source(), Expression::NotIn(sources.to_owned())];
            rules.push(drop(
                DropReason::ForwardedVxlan,
                [vxlan.clone(), version.only(), stranger].concat(),
            ));
        }
    }
    let why = DropReason::RemoteMeshPort;
    rules.push(Blame::Source.drop(why, [from_ours(), port(TCP, within(MESH_TCP))].concat()));
    rules.push(Blame::Source.drop(why, [from_ours(), port(UDP, within(MESH_UDP))].concat()));
    rules.extend(outbound::exit_rules(&filter.inbound));
    if filter.vxlan_port.is_some() {
        rules.extend(like_vxlan());
    }
    pipeline::FILTER_FORWARD.with(rules)
}

/// Returns the rules that find the packets which could become VXLAN, whatever their protocol and
/// ports.
fn like_vxlan() -> Vec<Rule> {
    let flags = [VXLAN_FLAGS.is([8, 0, 0, 0]), vec![goto(DISGUISED)]].concat();
    let mut rules = vec![rule("like VXLAN", flags)];
    for next in EXTENSION_HEADERS {
        let is_next = vec![IP6_NEXTHDR, is(&[next]), goto(DISGUISED)];
        rules.push(rule(
            "extension header",
            [IpVersion::V6.only(), is_next].concat(),
        ));
    }
    rules
}

fn disguised() -> Chain {
    let mut rules = Vec::new();
    for (version, sources) in SOURCES {
        let from_peer = vec![version.source(), within(sources)];
        rules.push(accept(
            "from a peer",
            [not_ours(), version.only(), from_peer].concat(),
        ));
        let lower = version.ttl().set(LOW_TTL);
        rules.push(rule(
            "not VXLAN of this host",
            [version.only(), has_high_ttl(version), lower].concat(),
        ));
    }
    Chain { base: None, rules }
}

/// Matches packets whose TTL or hop limit is above [`LOW_TTL`].
fn has_high_ttl(version: IpVersion) -> Vec<Expression> {
    vec![
        version.ttl(),
        Expression::Masked(vec![!LOW_TTL]),
        Expression::IsNot(vec![0]),
    ]
}

/// Matches packets from the source ports of VXLAN devices.
fn source_port() -> Vec<Expression> {
    TH_SPORT.has_bits(SOURCE_MASK, SOURCE_BITS)
}

/// Matches packets that arrive on one of our interfaces.
fn from_ours() -> Vec<Expression> {
    vec![Expression::Meta(Meta::GroupIn), is(&GROUP.to_ne_bytes())]
}

/// Matches packets that arrive on any other interface.
fn not_ours() -> Vec<Expression> {
    vec![
        Expression::Meta(Meta::GroupIn),
        Expression::IsNot(GROUP.to_ne_bytes().to_vec()),
    ]
}

/// Matches packets of this protocol whose destination port meets `condition`.
fn port(protocol: u8, condition: Expression) -> Vec<Expression> {
    [is_protocol(protocol), vec![destination_port(), condition]].concat()
}
