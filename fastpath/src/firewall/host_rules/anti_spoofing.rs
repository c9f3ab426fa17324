//! Anti-spoofing on local ports: a container may send only from its own addresses, and may not act
//! as an IPv6 router, a DHCP server or a multicast querier.
//!
//! Adding a port adds one element to each set, in one transaction. An IPv4 packet, the common case,
//! costs one lookup.
//!
//! DHCP replies are also matched by destination port, because they may come from any source port.
//! ARP from 0.0.0.0 is a probe (RFC 5227) and claims no address; nor do the solicitations and MLD
//! reports of duplicate address detection, which come from `::`. Otherwise a container may use its
//! assigned IPv6 addresses and the EUI-64 link-local address of its MAC address.
//!
//! An IGMP or MLD query sets the time within which its receivers answer. A container that kept
//! sending queries could so postpone its neighbours' reports, until their routers took them for
//! gone.
//!
//! A neighbour advertisement (type 136) must have one of the container's addresses as its target.
//! Advertisements and solicitations (135) may carry one option: the link-layer address, which must
//! be the container's. Longer messages are dropped, because a second option could carry a spoofed
//! address. Fragments hide the ICMPv6 type, but receivers drop fragmented neighbour discovery (RFC
//! 6980). VLAN-tagged frames count as neither IP nor ARP, and are dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use weft_nftables::ether_type::{ARP, IPV4, IPV6};
use weft_nftables::field::{
    ARP_FORMAT, ARP_SADDR_ETHER, ARP_SADDR_IP, ETHER_DADDR, ETHER_SADDR, IIFNAME, IP_SADDR,
    IP6_DADDR, IP6_LENGTH, IP6_SADDR, NDP_MAC, NDP_TARGET,
};
use weft_nftables::protocol::{ICMPV6, UDP};
use weft_nftables::{Chain, Element, Elements, Key, Rule, RuleBuilder, Set};
use weft_problem::DropReason;

use crate::MacAddr;
use crate::drops::{Blame, DropExt as _};
use crate::multicast::{IGMP_QUERY, MLD_QUERY};

/// The ICMPv6 types of neighbour solicitations and advertisements, followed by the two valid
/// message lengths in bytes: without options, and with a link-layer address option.
pub(super) const SOLICITATION: u8 = 135;
pub(super) const ADVERTISEMENT: u8 = 136;
const WITHOUT_OPTION: u16 = 24;
const WITH_MAC: u16 = 32;
/// The ICMPv6 types that only routers send (RFC 4861).
const ROUTER_ADVERTISEMENT: u8 = 134;
const REDIRECT: u8 = 137;
/// The UDP ports of the server and of the client.
const DHCP: [u16; 2] = [67, 68];
const DHCPV6: [u16; 2] = [547, 546];
/// The ICMPv6 types of MLD reports, in version 1 (RFC 2710) and version 2 (RFC 3810).
pub(super) const REPORT_V1: u8 = 131;
pub(super) const REPORT_V2: u8 = 143;
/// The start of an ARP header for Ethernet and IPv4: hardware and protocol types and lengths (RFC
/// 826).
const ARP_FORM: [u8; 6] = [0, 1, 8, 0, 6, 4];

pub(super) const PORTS: &str = "ports";
pub(super) const MACS: &str = "macs";
/// The set of the MAC addresses of all checked ports, for the rules of `uplinks`.
pub(super) const PINNED: &str = "pinned";
const ADDRESSES4: &str = "addresses4";
const ADDRESSES6: &str = "addresses6";
const NDP_MACS: &str = "ndp_macs";
const NDP_TARGETS: &str = "ndp_targets";

/// The maximum length of an interface name, in bytes.
const NAME_LIMIT: usize = 15;

/// The addresses that one container may send from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpoofCheck {
    /// The container's MAC address.
    pub mac: MacAddr,
    /// The container's IP addresses.
    pub addresses: BTreeSet<IpAddr>,
}

/// Returns the shortcut rules, which let the most common traffic skip the per-port rules. They
/// match IPv4 with a verified source address that is sent to a container or a bridge. The first
/// octet of the destination is enough to exclude multicast and VXLAN devices.
pub(super) fn shortcuts() -> [Rule; 2] {
    let shortcut = |why, first_octet| {
        Rule::new(why)
            .starts_with(ETHER_DADDR, [first_octet])
            .with(from_own_address)
            .goto("verify_ip")
    };
    [
        shortcut("own address, to a container", MacAddr::CONTAINER_PREFIX[0]),
        shortcut(
            "own address, to a bridge",
            MacAddr::from_peer(0).octets()[0],
        ),
    ]
}

/// Returns the rules that send frames from checked ports to the anti-spoofing chains.
pub(super) fn ingress_rules() -> [Rule; 2] {
    [
        Rule::new("own address")
            .with(from_own_address)
            .goto("verify_ip"),
        Rule::new("port with a spoof check")
            .iifname_in(PORTS)
            .goto("verify"),
    ]
}

fn from_own_address(rule: RuleBuilder) -> RuleBuilder {
    rule.ether_type(IPV4)
        .in_set([IIFNAME, ETHER_SADDR, IP_SADDR], ADDRESSES4)
}

/// Returns the anti-spoofing chains.
pub(super) fn chains() -> BTreeMap<String, Chain> {
    let chains = [
        ("verify", port()),
        ("verify_ip", ipv4()),
        ("verify_arp", arp()),
        ("verify_ip6", ipv6()),
        ("verify_icmp6", icmpv6()),
        ("verify_target", target()),
        ("verify_neighbour", neighbour()),
    ];
    chains
        .into_iter()
        .map(|(name, rules)| (name.to_owned(), Chain::regular(rules)))
        .collect()
}

/// Returns the chains for a bridge without DHCP clients. A container may serve DHCP there, behind a
/// published port.
pub(super) fn chains_without_dhcp_filter() -> BTreeMap<String, Chain> {
    let mut chains = chains();
    let accept_all = Rule::new("own address").accept();
    chains.insert("verify_ip".to_owned(), Chain::regular([accept_all]));
    chains
}

/// Returns the sets of checked ports and their allowed addresses.
pub(super) fn sets(spoof_checks: &BTreeMap<String, SpoofCheck>) -> BTreeMap<String, Set> {
    let mut ports = Vec::new();
    let mut pinned = Vec::new();
    let mut macs = Vec::new();
    let mut addresses4 = Vec::new();
    let mut addresses6 = Vec::new();
    for (port, check) in spoof_checks {
        let is_interface_name = (1..=NAME_LIMIT).contains(&port.len()) && !port.contains('\0');
        if !is_interface_name {
            continue;
        }
        let mac = check.mac.octets();
        ports.push(Element::Interface(port.into()));
        pinned.push(Element::Mac(mac));
        macs.push(Element::InterfaceMac(port.into(), mac));

        // A port with the MAC address of a VXLAN device gets no IP address, so that its frames
        // never match the `shortcuts`.
        if check.mac.is_vxlan() {
            continue;
        }
        let assigned = check.addresses.iter().map(IpAddr::to_canonical);
        for address in assigned.chain([check.mac.link_local().into()]) {
            match address {
                IpAddr::V4(ipv4) => {
                    addresses4.push(Element::InterfaceMacIpv4(port.into(), mac, ipv4))
                }
                IpAddr::V6(_) => addresses6.push(Element::InterfaceAddress(port.into(), address)),
            }
        }
    }

    let [ports, pinned, macs, addresses4, addresses6] =
        [ports, pinned, macs, addresses4, addresses6].map(Elements::from_iter);
    let sets = [
        (PORTS, Key::Interface, ports),
        (PINNED, Key::Mac, pinned),
        (MACS, Key::InterfaceMac, macs.clone()),
        (NDP_MACS, Key::InterfaceNdpMac, macs),
        (ADDRESSES4, Key::InterfaceMacIpv4, addresses4),
        (ADDRESSES6, Key::InterfaceIpv6, addresses6.clone()),
        (NDP_TARGETS, Key::InterfaceNdpTarget, addresses6),
    ];
    sets.into_iter()
        .map(|(name, key, elements)| (name.to_owned(), Set::new(key, elements)))
        .collect()
}

fn port() -> Vec<Rule> {
    vec![
        Rule::new(DropReason::SpoofedMac)
            .not_in_set([IIFNAME, ETHER_SADDR], MACS)
            .drop_counted(Blame::InputPort),
        Rule::new("dispatch by EtherType")
            .ether_type(ARP)
            .goto("verify_arp"),
        Rule::new("dispatch by EtherType")
            .ether_type(IPV6)
            .goto("verify_ip6"),
        // IPv4 from the port's own address never gets here: see `ingress_rules`.
        Rule::new(DropReason::SpoofedIpv4)
            .ether_type(IPV4)
            .drop_counted(Blame::InputPort),
        Rule::new(DropReason::NotIp).drop_counted(Blame::InputPort),
    ]
}

fn ipv4() -> Vec<Rule> {
    let [from_server, to_client] = dhcp_replies(DropReason::RogueDhcp, DHCP);
    let query = Rule::new(DropReason::RogueQuerier)
        .igmp_type(IGMP_QUERY)
        .drop_counted(Blame::InputPort);
    vec![from_server, to_client, query]
}

/// Returns the rules that drop DHCP replies. The port is compared before the protocol, because that
/// is cheaper.
fn dhcp_replies(reason: DropReason, [server, client]: [u16; 2]) -> [Rule; 2] {
    [
        Rule::new(reason)
            .sport(server)
            .l4proto(UDP)
            .drop_counted(Blame::InputPort),
        Rule::new(reason)
            .dport(client)
            .l4proto(UDP)
            .drop_counted(Blame::InputPort),
    ]
}

fn arp() -> Vec<Rule> {
    vec![
        Rule::new("own address")
            .ether_type(ARP)
            .eq(ARP_FORMAT, ARP_FORM)
            .in_set([IIFNAME, ARP_SADDR_ETHER, ARP_SADDR_IP], ADDRESSES4)
            .accept(),
        Rule::new("address probe")
            .ether_type(ARP)
            .eq(ARP_FORMAT, ARP_FORM)
            .in_set([IIFNAME, ARP_SADDR_ETHER], MACS)
            .eq(ARP_SADDR_IP, Ipv4Addr::UNSPECIFIED)
            .accept(),
        Rule::new(DropReason::SpoofedArp).drop_counted(Blame::InputPort),
    ]
}

fn ipv6() -> Vec<Rule> {
    let icmp = Rule::new("ICMPv6").l4proto(ICMPV6).goto("verify_icmp6");
    let [from_server, to_client] = dhcp_replies(DropReason::RogueDhcpv6, DHCPV6);
    vec![icmp, from_server, to_client, spoofed_ipv6()]
}

fn spoofed_ipv6() -> Rule {
    Rule::new(DropReason::SpoofedIpv6)
        .meta_protocol(IPV6)
        .not_in_set([IIFNAME, IP6_SADDR], ADDRESSES6)
        .drop_counted(Blame::InputPort)
}

fn icmpv6() -> Vec<Rule> {
    let forbid = |reason, kind| {
        Rule::new(reason)
            .icmpv6_type(kind)
            .drop_counted(Blame::InputPort)
    };
    let probe = |kind| {
        Rule::new("address probe")
            .icmpv6_type(kind)
            .meta_protocol(IPV6)
            .ip_saddr(Ipv6Addr::UNSPECIFIED)
            .starts_with(IP6_DADDR, [0xff, 0x02])
            .accept()
    };
    vec![
        forbid(DropReason::RogueRouter, ROUTER_ADVERTISEMENT),
        forbid(DropReason::IcmpRedirect, REDIRECT),
        forbid(DropReason::RogueQuerier, MLD_QUERY),
        probe(SOLICITATION),
        probe(REPORT_V1),
        probe(REPORT_V2),
        spoofed_ipv6(),
        Rule::new("neighbour solicitation")
            .icmpv6_type(SOLICITATION)
            .goto("verify_neighbour"),
        Rule::new("neighbour advertisement")
            .icmpv6_type(ADVERTISEMENT)
            .goto("verify_target"),
    ]
}

/// Returns the rules that check the target of a neighbour advertisement.
fn target() -> Vec<Rule> {
    vec![
        Rule::new("own target address")
            .in_set([IIFNAME, NDP_TARGET], NDP_TARGETS)
            .goto("verify_neighbour"),
        Rule::new(DropReason::SpoofedNdp).drop_counted(Blame::InputPort),
    ]
}

/// Returns the rules that check the link-layer address option of a neighbour solicitation or
/// advertisement.
fn neighbour() -> Vec<Rule> {
    vec![
        Rule::new("no link-layer address option")
            .meta_protocol(IPV6)
            .eq(IP6_LENGTH, WITHOUT_OPTION)
            .accept(),
        Rule::new("own MAC address")
            .meta_protocol(IPV6)
            .eq(IP6_LENGTH, WITH_MAC)
            .in_set([IIFNAME, NDP_MAC], NDP_MACS)
            .accept(),
        Rule::new(DropReason::SpoofedNdp).drop_counted(Blame::InputPort),
    ]
}
