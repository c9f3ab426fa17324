//! Anti-spoofing on local ports: a container may send only from its own addresses, and may not act
//! as an IPv6 router, a DHCP server or a multicast querier.
//!
//! ```text
//!   set ports      { type ifname }                              the checked ports: host veths of containers
//!   set macs       { type ifname . ether_addr }                 the addresses of each
//!   set addresses4 { type ifname . ether_addr . ipv4_addr }
//!   set addresses6 { type ifname . ipv6_addr }
//!   set ndp_macs, set ndp_targets                               `macs` and `addresses6`, typed for the fields of NDP
//!
//!   chain prerouting {
//!     ether daddr 0a:*                              (and the same for 0e:*)
//!       ether type ip iifname . ether saddr . ip saddr @addresses4 goto verify_ip     the shortcut
//!     …                                             the rules for every port (see `ports`)
//!     ether type ip iifname . ether saddr . ip saddr @addresses4 goto verify_ip
//!     iifname @ports goto verify
//!   }
//!   chain verify_ip {
//!     udp sport 67 counter drop
//!     udp dport 68 counter drop
//!     igmp type 0x11 counter drop
//!   }
//!   chain verify {
//!     iifname . ether saddr != @macs counter drop
//!     ether type arp goto verify_arp
//!     ether type ip6 goto verify_ip6
//!     ether type ip counter drop
//!     counter drop
//!   }
//!   chain verify_arp {
//!     <Ethernet and IPv4> iifname . arp saddr ether . arp saddr ip @addresses4 accept
//!     <Ethernet and IPv4> iifname . arp saddr ether @macs arp saddr ip 0.0.0.0 accept
//!     counter drop
//!   }
//!   chain verify_ip6 {
//!     meta l4proto icmpv6 goto verify_icmp6
//!     udp sport 547 counter drop
//!     udp dport 546 counter drop
//!     iifname . ip6 saddr != @addresses6 counter drop
//!   }
//!   chain verify_icmp6 {
//!     icmpv6 type 134 counter drop
//!     icmpv6 type 137 counter drop
//!     icmpv6 type 130 counter drop
//!     ip6 saddr :: ip6 daddr ff02::/16 icmpv6 type { 131, 135, 143 } accept
//!     iifname . ip6 saddr != @addresses6 counter drop
//!     icmpv6 type 135 goto verify_neighbour
//!     icmpv6 type 136 goto verify_target
//!   }
//!   chain verify_target {
//!     iifname . <target> @ndp_targets goto verify_neighbour
//!     counter drop
//!   }
//!   chain verify_neighbour {
//!     ip6 length 24 accept                          no option
//!     ip6 length 32 iifname . <link-layer address> @ndp_macs accept
//!     counter drop
//!   }
//! ```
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

use weft_nftables::builder::{accept, goto, is_message, is_protocol, rule, within};
use weft_nftables::ether_type::{ARP, IPV4, IPV6};
use weft_nftables::field::{
    ARP_FORMAT, ARP_SADDR_ETHER, ARP_SADDR_IP, ETHER_DADDR, ETHER_SADDR, ETHER_TYPE, IIFNAME,
    IP_SADDR, IP6_DADDR, IP6_LENGTH, IP6_SADDR, META_PROTOCOL, NDP_MAC, NDP_TARGET, TH_DPORT,
    TH_SPORT, concat,
};
use weft_nftables::protocol::{ICMPV6, IGMP, UDP};
use weft_nftables::{Chain, Element, Expression, Key, Rule, Set};
use weft_problem::DropReason;

use crate::MacAddr;
use crate::drops::Blame;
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
    let shortcut = |why, first| {
        rule(
            why,
            [ETHER_DADDR.starts_with(&[first]), from_own_address()].concat(),
        )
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
        rule("own address", from_own_address()),
        rule("port with a spoof check", verify()),
    ]
}

fn from_own_address() -> Vec<Expression> {
    let is_own = concat([IIFNAME, ETHER_SADDR, IP_SADDR], within(ADDRESSES4));
    [ETHER_TYPE.is(IPV4), is_own, vec![goto("verify_ip")]].concat()
}

fn verify() -> Vec<Expression> {
    vec![IIFNAME, within(PORTS), goto("verify")]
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
        .map(|(name, rules)| (name.to_owned(), Chain { base: None, rules }))
        .collect()
}

/// Returns the chains for a bridge without DHCP clients. A container may serve DHCP there, behind a
/// published port.
pub(super) fn chains_without_dhcp_filter() -> BTreeMap<String, Chain> {
    let mut chains = chains();
    chains.insert(
        "verify_ip".to_owned(),
        Chain {
            base: None,
            rules: vec![accept("own address", Vec::new())],
        },
    );
    chains
}

/// Returns the sets of checked ports and their allowed addresses.
pub(super) fn sets(spoof_checks: &BTreeMap<String, SpoofCheck>) -> BTreeMap<String, Set> {
    let fits = |name: &str| (1..=NAME_LIMIT).contains(&name.len()) && !name.contains('\0');
    let spoof_checks = || spoof_checks.iter().filter(|(name, _)| fits(name));
    let addresses = |four: bool| {
        let of = move |(name, spoof_check): (&String, &SpoofCheck)| {
            let link_local = IpAddr::V6(spoof_check.mac.link_local());
            let addresses = spoof_check
                .addresses
                .iter()
                .map(IpAddr::to_canonical)
                .chain([link_local]);
            let element = |address| match address {
                IpAddr::V4(address) => {
                    Element::InterfaceMacIpv4(name.clone(), spoof_check.mac.octets(), address)
                }
                IpAddr::V6(_) => Element::InterfaceAddress(name.clone(), address),
            };
            addresses
                .filter(|address| address.is_ipv4() == four)
                .map(element)
                .collect::<Vec<_>>()
        };
        // Omit ports that use the MAC address of a VXLAN device, so that their frames never match
        // the `shortcuts`.
        spoof_checks()
            .filter(|(_, spoof_check)| !spoof_check.mac.is_vxlan())
            .flat_map(of)
            .collect()
    };
    let macs =
        spoof_checks().map(|(name, check)| Element::InterfaceMac(name.clone(), check.mac.octets()));
    let sets = [
        (
            PORTS,
            Key::Interface,
            spoof_checks()
                .map(|(name, _)| Element::Interface(name.clone()))
                .collect(),
        ),
        (MACS, Key::InterfaceMac, macs.clone().collect()),
        (
            PINNED,
            Key::Mac,
            spoof_checks()
                .map(|(_, check)| Element::Mac(check.mac.octets()))
                .collect(),
        ),
        (NDP_MACS, Key::InterfaceNdpMac, macs.collect()),
        (ADDRESSES4, Key::InterfaceMacIpv4, addresses(true)),
        (ADDRESSES6, Key::InterfaceIpv6, addresses(false)),
        (NDP_TARGETS, Key::InterfaceNdpTarget, addresses(false)),
    ];
    sets.into_iter()
        .map(|(name, key, elements)| (name.to_owned(), Set::new(key, elements)))
        .collect()
}

fn port() -> Vec<Rule> {
    let carries = |ethertype, chain| {
        rule(
            "dispatch by EtherType",
            [ETHER_TYPE.is(ethertype), vec![goto(chain)]].concat(),
        )
    };
    vec![
        Blame::InputPort.drop(
            DropReason::SpoofedMac,
            concat([IIFNAME, ETHER_SADDR], Expression::NotIn(MACS.to_owned())),
        ),
        carries(ARP, "verify_arp"),
        carries(IPV6, "verify_ip6"),
        Blame::InputPort.drop(DropReason::SpoofedIpv4, ETHER_TYPE.is(IPV4)),
        Blame::InputPort.drop(DropReason::NotIp, Vec::new()),
    ]
}

fn ipv4() -> Vec<Rule> {
    let [from_server, to_client] = dhcp_replies(DropReason::RogueDhcp, DHCP);
    vec![
        from_server,
        to_client,
        Blame::InputPort.drop(DropReason::RogueQuerier, is_message(IGMP, IGMP_QUERY)),
    ]
}

/// Returns the rules that drop DHCP replies. The port is compared before the protocol, because that
/// is cheaper.
fn dhcp_replies(reason: DropReason, [server, client]: [u16; 2]) -> [Rule; 2] {
    [TH_SPORT.is(server), TH_DPORT.is(client)]
        .map(|port| Blame::InputPort.drop(reason, [port, is_protocol(UDP)].concat()))
}

fn arp() -> Vec<Rule> {
    let is_arp = || [ETHER_TYPE.is(ARP), ARP_FORMAT.is(ARP_FORM)].concat();
    let own_addresses = concat([IIFNAME, ARP_SADDR_ETHER, ARP_SADDR_IP], within(ADDRESSES4));
    let own_mac = concat([IIFNAME, ARP_SADDR_ETHER], within(MACS));
    vec![
        accept("own address", [is_arp(), own_addresses].concat()),
        accept(
            "address probe",
            [is_arp(), own_mac, ARP_SADDR_IP.is(Ipv4Addr::UNSPECIFIED)].concat(),
        ),
        Blame::InputPort.drop(DropReason::SpoofedArp, Vec::new()),
    ]
}

fn ipv6() -> Vec<Rule> {
    let icmp = rule(
        "ICMPv6",
        [is_protocol(ICMPV6), vec![goto("verify_icmp6")]].concat(),
    );
    let [from_server, to_client] = dhcp_replies(DropReason::RogueDhcpv6, DHCPV6);
    vec![icmp, from_server, to_client, spoofed_ipv6()]
}

fn spoofed_ipv6() -> Rule {
    let is_foreign = concat(
        [IIFNAME, IP6_SADDR],
        Expression::NotIn(ADDRESSES6.to_owned()),
    );
    Blame::InputPort.drop(
        DropReason::SpoofedIpv6,
        [META_PROTOCOL.is(IPV6), is_foreign].concat(),
    )
}

fn icmpv6() -> Vec<Rule> {
    let is_type = |kind| is_message(ICMPV6, kind);
    let probe = |kind| {
        let addresses = [
            IP6_SADDR.is(Ipv6Addr::UNSPECIFIED),
            IP6_DADDR.starts_with(&[0xff, 0x02]),
        ];
        accept(
            "address probe",
            [is_type(kind), META_PROTOCOL.is(IPV6), addresses.concat()].concat(),
        )
    };
    vec![
        Blame::InputPort.drop(DropReason::RogueRouter, is_type(ROUTER_ADVERTISEMENT)),
        Blame::InputPort.drop(DropReason::IcmpRedirect, is_type(REDIRECT)),
        Blame::InputPort.drop(DropReason::RogueQuerier, is_type(MLD_QUERY)),
        probe(SOLICITATION),
        probe(REPORT_V1),
        probe(REPORT_V2),
        spoofed_ipv6(),
        rule(
            "neighbour solicitation",
            [is_type(SOLICITATION), vec![goto("verify_neighbour")]].concat(),
        ),
        rule(
            "neighbour advertisement",
            [is_type(ADVERTISEMENT), vec![goto("verify_target")]].concat(),
        ),
    ]
}

/// Returns the rules that check the target of a neighbour advertisement.
fn target() -> Vec<Rule> {
    let is_own = concat([IIFNAME, NDP_TARGET], within(NDP_TARGETS));
    vec![
        rule(
            "own target address",
            [is_own, vec![goto("verify_neighbour")]].concat(),
        ),
        Blame::InputPort.drop(DropReason::SpoofedNdp, Vec::new()),
    ]
}

/// Returns the rules that check the link-layer address option of a neighbour solicitation or
/// advertisement.
fn neighbour() -> Vec<Rule> {
    let has_length = |length: u16| [META_PROTOCOL.is(IPV6), IP6_LENGTH.is(length)].concat();
    vec![
        accept("no link-layer address option", has_length(WITHOUT_OPTION)),
        accept(
            "own MAC address",
            [
                has_length(WITH_MAC),
                concat([IIFNAME, NDP_MAC], within(NDP_MACS)),
            ]
            .concat(),
        ),
        Blame::InputPort.drop(DropReason::SpoofedNdp, Vec::new()),
    ]
}
