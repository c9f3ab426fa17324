//! Anti-spoofing on local ports: a container may send only from its own addresses, and may not act as an IPv6 router,
//! a DHCP server or a multicast querier.
//!
//! ```text
//!   set ports      { type ifname }                              the checked ports: host veths of containers
//!   set macs       { type ifname . ether_addr }                 the addresses of each
//!   set addresses4 { type ifname . ether_addr . ipv4_addr }
//!   set addresses6 { type ifname . ipv6_addr }
//!
//!   chain prerouting {
//!     ether daddr & 09:00:00:00:00:00 == 08:00:00:00:00:00
//!       ether type ip iifname . ether saddr . ip saddr @addresses4 goto verify_ip     the shortcut
//!     …                                             the rules for every port (see `ports`)
//!     ether type ip iifname . ether saddr . ip saddr @addresses4 goto verify_ip
//!     iifname @ports goto verify
//!   }
//!   chain input {
//!     type filter hook input priority -300; policy accept;
//!     ether daddr & ff:ff:ff:ff:ff:f0 == 01:80:c2:00:00:00 iifname @ports goto verify
//!   }
//!   chain verify_ip {
//!     udp sport 67 counter drop
//!     udp dport 68 counter drop
//!     igmp type 0x11 counter drop
//!     accept
//!   }
//!   chain verify {
//!     iifname . ether saddr != @macs counter drop
//!     ether type arp goto verify_arp
//!     ether type ip6 goto verify_ip6
//!     ether type ip counter drop
//!     counter drop
//!   }
//!   chain verify_arp {
//!     @nh,0,48 0x000108000604 iifname . arp saddr ether . arp saddr ip @addresses4 accept
//!     @nh,0,48 0x000108000604 iifname . arp saddr ether @macs arp saddr ip 0.0.0.0 accept
//!     counter drop
//!   }
//!   chain verify_ip6 {
//!     icmpv6 type 134 counter drop
//!     icmpv6 type 137 counter drop
//!     icmpv6 type 130 counter drop
//!     udp sport 547 counter drop
//!     udp dport 546 counter drop
//!     ip6 saddr :: ip6 daddr ff02::/16 icmpv6 type { 131, 135, 143 } accept
//!     iifname . ip6 saddr != @addresses6 counter drop
//!     icmpv6 type 135 goto verify_neighbour
//!     icmpv6 type 136 iifname . icmpv6 taddr @addresses6 goto verify_neighbour
//!     icmpv6 type 136 counter drop
//!     accept
//!   }
//!   chain verify_neighbour {
//!     ip6 length 24 accept                          no option
//!     ip6 length 32 iifname . @th,208,48 @macs accept
//!     counter drop
//!   }
//! ```
//!
//! (`nft` prints a field as a raw payload, such as `@nh,64,128`, unless the same rule has matched the protocol.)
//!
//! Adding a port adds one element to each set, in one transaction. An IPv4 packet, the common case, costs one lookup.
//!
//! **Why also filter in `input`?** Frames to the sixteen reserved link-local group addresses (IEEE 802.1D) skip
//! `prerouting`, but the bridge learns their source, so one such frame could take over another container's MAC address.
//! LLDP (last octet 0e) skips all bridge hooks, so learning from link-local frames is disabled as well
//! (`LinkLocalLearning`).
//!
//! DHCP replies are also matched by destination port, because they may come from any source port. ARP from 0.0.0.0 is
//! a probe (RFC 5227) and claims no address; nor do the solicitations and MLD reports of duplicate address detection,
//! which come from `::`. Otherwise a container may use its assigned IPv6 addresses and the EUI-64 link-local address of
//! its MAC address.
//!
//! An IGMP or MLD query sets the time within which its receivers answer. A container that kept sending queries could
//! so postpone its neighbours' reports, until their routers took them for gone.
//!
//! A neighbour advertisement (type 136) must have one of the container's addresses as its target. Advertisements and
//! solicitations (135) may carry one option: the link-layer address, which must be the container's. Longer messages
//! are dropped, because a second option could carry a spoofed address. Fragments hide the ICMPv6 type, but receivers
//! drop fragmented neighbour discovery (RFC 6980). VLAN-tagged frames count as neither IP nor ARP, and are dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_nftables::builder::{accept, goto, is, is_protocol, link, network, rule, take, within};
use weft_nftables::{Chain, Element, Expression, Header, Key, Meta, Rule, Set};
use weft_problem::DropReason;

use crate::MacAddr;
use crate::drops::Blame;
use crate::multicast::{IGMP, IGMP_QUERY, MLD_QUERY};

/// EtherTypes.
const IPV4: u16 = 0x0800;
pub(super) const ARP: u16 = 0x0806;
const IPV6: u16 = 0x86dd;
/// `IPPROTO_UDP` and `IPPROTO_ICMPV6`.
const UDP: u8 = 17;
pub(super) const ICMPV6: u8 = 58;
/// The ICMPv6 types of neighbour solicitations and advertisements, followed by the two valid message lengths in bytes:
/// without options, and with a link-layer address option.
const SOLICITATION: u8 = 135;
pub(super) const ADVERTISEMENT: u8 = 136;
const WITHOUT_OPTION: u16 = 24;
const WITH_MAC: u16 = 32;
/// The ICMPv6 types of MLD reports, in version 1 (RFC 2710) and version 2 (RFC 3810).
pub(super) const REPORT_V1: u8 = 131;
const REPORT_V2: u8 = 143;
/// The start of an ARP header for Ethernet and IPv4: hardware and protocol types and lengths (RFC 826).
pub(super) const ARP_FORM: [u8; 6] = [0, 1, 8, 0, 6, 4];

pub(super) const PORTS: &str = "ports";
pub(super) const MACS: &str = "macs";
const ADDRESSES4: &str = "addresses4";
const ADDRESSES6: &str = "addresses6";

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

/// Returns the shortcut rule, which lets the most common traffic skip the per-port rules. It matches unicast IPv4 with
/// a verified source address that is sent to a container or a bridge. Their MAC addresses start with `0a` and `0e`, so
/// testing two bits of the destination is enough to exclude multicast and VXLAN devices.
pub(super) fn shortcut() -> Rule {
    let to_one_of_ours = vec![link(0, 1), Expression::Masked(vec![0x09]), is(&[0x08])];
    rule("own address, to a container or bridge", [to_one_of_ours, from_own_address()].concat())
}

/// Returns the rules that send frames from checked ports to the anti-spoofing chains.
pub(super) fn ingress_rules() -> [Rule; 2] {
    [rule("own address", from_own_address()), rule("port with a spoof check", verify())]
}

fn from_own_address() -> Vec<Expression> {
    [of_type(IPV4), own_ipv4((Header::Link, 6), 12), vec![goto("verify_ip")]].concat()
}

fn verify() -> Vec<Expression> {
    vec![Expression::Meta(Meta::InterfaceIn), within(PORTS), goto("verify")]
}

/// Returns the rule that applies anti-spoofing to frames sent to the reserved link-local group addresses, which bypass
/// `prerouting`.
pub(super) fn reserved() -> Rule {
    let reserved = vec![
        link(0, 6),
        Expression::Masked(vec![0xff, 0xff, 0xff, 0xff, 0xff, 0xf0]),
        is(&[0x01, 0x80, 0xc2, 0, 0, 0]),
    ];
    rule("port with a spoof check", [reserved, verify()].concat())
}

/// Returns the anti-spoofing chains.
pub(super) fn chains() -> BTreeMap<String, Chain> {
    let chains = [
        ("verify", port()),
        ("verify_ip", ipv4()),
        ("verify_arp", arp()),
        ("verify_ip6", ipv6()),
        ("verify_neighbour", neighbour()),
    ];
    chains.into_iter().map(|(name, rules)| (name.to_owned(), Chain { base: None, rules })).collect()
}

/// Returns the chains for a bridge without DHCP clients. A container may serve DHCP there, behind a published port.
pub(super) fn chains_without_dhcp_filter() -> BTreeMap<String, Chain> {
    let mut chains = chains();
    chains
        .insert("verify_ip".to_owned(), Chain { base: None, rules: vec![accept("own address", Vec::new())] });
    chains
}

/// Returns the sets of checked ports and their allowed addresses.
pub(super) fn sets(spoof_checks: &BTreeMap<String, SpoofCheck>) -> BTreeMap<String, Set> {
    let fits = |name: &str| (1..=NAME_LIMIT).contains(&name.len()) && !name.contains('\0');
    let spoof_checks = || spoof_checks.iter().filter(|(name, _)| fits(name));
    let addresses = |four: bool| {
        let of = move |(name, spoof_check): (&String, &SpoofCheck)| {
            let link_local = IpAddr::V6(spoof_check.mac.link_local());
            let addresses = spoof_check.addresses.iter().map(IpAddr::to_canonical).chain([link_local]);
            let element = |address| match address {
                IpAddr::V4(address) => {
                    Element::InterfaceMacIpv4(name.clone(), spoof_check.mac.octets(), address)
                }
                IpAddr::V6(_) => Element::InterfaceAddress(name.clone(), address),
            };
            addresses.filter(|address| address.is_ipv4() == four).map(element).collect::<Vec<_>>()
        };
        // Omit ports that use the MAC address of a VXLAN device, so that their frames never match the `shortcut` rule.
        spoof_checks().filter(|(_, spoof_check)| !spoof_check.mac.is_vxlan()).flat_map(of).collect()
    };
    let sets = [
        (PORTS, Key::Interface, spoof_checks().map(|(name, _)| Element::Interface(name.clone())).collect()),
        (
            MACS,
            Key::InterfaceMac,
            spoof_checks()
                .map(|(name, spoof_check)| Element::InterfaceMac(name.clone(), spoof_check.mac.octets()))
                .collect(),
        ),
        (ADDRESSES4, Key::InterfaceMacIpv4, addresses(true)),
        (ADDRESSES6, Key::InterfaceIpv6, addresses(false)),
    ];
    sets.into_iter().map(|(name, key, elements)| (name.to_owned(), Set::new(key, elements))).collect()
}

fn port() -> Vec<Rule> {
    let carries =
        |ethertype, chain| rule("dispatch by EtherType", [of_type(ethertype), vec![goto(chain)]].concat());
    vec![
        Blame::InputPort
            .drop(DropReason::SpoofedMac, own(Header::Link, 6, 6, Expression::NotIn(MACS.to_owned()))),
        carries(ARP, "verify_arp"),
        carries(IPV6, "verify_ip6"),
        Blame::InputPort.drop(DropReason::SpoofedIpv4, of_type(IPV4)),
        Blame::InputPort.drop(DropReason::NotIp, Vec::new()),
    ]
}

fn ipv4() -> Vec<Rule> {
    vec![
        Blame::InputPort.drop(DropReason::RogueDhcp, transport(UDP, 0, &67_u16.to_be_bytes())),
        Blame::InputPort.drop(DropReason::RogueDhcp, transport(UDP, 2, &68_u16.to_be_bytes())),
        Blame::InputPort.drop(DropReason::RogueQuerier, transport(IGMP, 0, &[IGMP_QUERY])),
        accept("own address", Vec::new()),
    ]
}

fn arp() -> Vec<Rule> {
    let form = || vec![network(0, 6), is(&ARP_FORM)];
    let unspecified = vec![network(14, 4), is(&[0; 4])];
    vec![
        accept("own address", [form(), own_ipv4((Header::Network, 8), 14)].concat()),
        accept("address probe", [form(), own(Header::Network, 8, 6, within(MACS)), unspecified].concat()),
        Blame::InputPort.drop(DropReason::SpoofedArp, Vec::new()),
    ]
}

fn ipv6() -> Vec<Rule> {
    let advertisement = || transport(ICMPV6, 0, &[ADVERTISEMENT]);
    let verify = || vec![goto("verify_neighbour")];
    let its_own = own(Header::Transport, 8, 16, within(ADDRESSES6));
    let probe = |kind| {
        let addresses = vec![network(8, 16), is(&[0; 16]), network(24, 2), is(&[0xff, 0x02])];
        accept("address probe", [transport(ICMPV6, 0, &[kind]), addresses].concat())
    };
    vec![
        Blame::InputPort.drop(DropReason::RogueRouter, transport(ICMPV6, 0, &[134])),
        Blame::InputPort.drop(DropReason::IcmpRedirect, transport(ICMPV6, 0, &[137])),
        Blame::InputPort.drop(DropReason::RogueQuerier, transport(ICMPV6, 0, &[MLD_QUERY])),
        Blame::InputPort.drop(DropReason::RogueDhcpv6, transport(UDP, 0, &547_u16.to_be_bytes())),
        Blame::InputPort.drop(DropReason::RogueDhcpv6, transport(UDP, 2, &546_u16.to_be_bytes())),
        probe(SOLICITATION),
        probe(REPORT_V1),
        probe(REPORT_V2),
        Blame::InputPort.drop(
            DropReason::SpoofedIpv6,
            own(Header::Network, 8, 16, Expression::NotIn(ADDRESSES6.to_owned())),
        ),
        rule("neighbour solicitation", [transport(ICMPV6, 0, &[SOLICITATION]), verify()].concat()),
        rule("neighbour advertisement", [advertisement(), its_own, verify()].concat()),
        Blame::InputPort.drop(DropReason::SpoofedNdp, advertisement()),
        accept("own address", Vec::new()),
    ]
}

/// Returns the rules that check the link-layer address option of a neighbour solicitation or advertisement.
fn neighbour() -> Vec<Rule> {
    let long = |length: u16| vec![network(4, 2), is(&length.to_be_bytes())];
    vec![
        accept("no link-layer address option", long(WITHOUT_OPTION)),
        accept("own MAC address", [long(WITH_MAC), own(Header::Transport, 26, 6, within(MACS))].concat()),
        Blame::InputPort.drop(DropReason::SpoofedNdp, Vec::new()),
    ]
}

/// Matches frames with this EtherType.
fn of_type(ethertype: u16) -> Vec<Expression> {
    vec![link(12, 2), is(&ethertype.to_be_bytes())]
}

/// Matches if the packet's MAC and IPv4 addresses, read at the given offsets, are allowed on the input port.
fn own_ipv4((header, mac): (Header, u32), address: u32) -> Vec<Expression> {
    vec![
        Expression::Meta(Meta::InterfaceIn),
        Expression::ConcatPayload { at: 16, header, offset: mac, length: 6 },
        Expression::ConcatPayload { at: 24, header: Header::Network, offset: address, length: 4 },
        within(ADDRESSES4),
    ]
}

/// Looks up the pair (input port, header field) in a set. `lookup` is the lookup expression.
fn own(header: Header, offset: u32, length: u32, lookup: Expression) -> Vec<Expression> {
    vec![
        Expression::Meta(Meta::InterfaceIn),
        Expression::ConcatPayload { at: 16, header, offset, length },
        lookup,
    ]
}

/// Matches packets of the transport `protocol` that have `bytes` at `offset` in the transport header. The bytes are
/// compared before the protocol, because that comparison is cheaper.
pub(super) fn transport(protocol: u8, offset: u32, bytes: &[u8]) -> Vec<Expression> {
    let length = u32::try_from(bytes.len()).expect("one byte or two");
    [vec![take(Header::Transport, offset, length), is(bytes)], is_protocol(protocol)].concat()
}
