//! Keeps broadcasts and multicasts that no other host needs off the uplinks.
//!
//! A flooded frame reaches every container of the cluster. Two kinds stay on this host: ARP
//! requests for a local address, and what a container with a spoof check announces when its link
//! comes up. Its router's record says the same.
//!
//! The *uplinks* are the bridge ports that lead to other hosts, such as the VXLAN device.
//!
//! Gratuitous ARP asks for the sender's own address. nftables cannot compare two packet fields, but
//! it can look up their concatenation. The set `local` therefore pairs each address with itself.
//!
//! **Why `postrouting`?** It sees every frame that leaves by a port, from containers and from the
//! host itself. It does not know the input port, so senders are matched by their MAC addresses.
//!
//! **Why no unicast?** A container refreshes an existing ARP entry with unicast requests. If the
//! neighbour moved to another host while our router was down, the set `local` still lists its
//! address. The requests must then reach the other host, or the container would discard the entry.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use weft_nftables::ether_type::{ARP, IPV6};
use weft_nftables::field::{
    ARP_DADDR_IP, ARP_OPERATION, ARP_SADDR_IP, ETHER_DADDR, ETHER_SADDR, MLD_RECORD_GROUP,
    MLD_RECORD_TYPE,
};
use weft_nftables::{Chain, Element, Key, Rule, RuleBuilder, Set};

use super::anti_spoofing::{PINNED, REPORT_V2, SOLICITATION};
use super::flood::GROUP_BIT;
use crate::names::BridgeName;
use crate::uplink::UplinkPort;

const LOCAL: &str = "local";
const TO_UPLINK: &str = "to_uplink";
const ANNOUNCEMENTS: &str = "announcements";

/// The ARP opcode of a request.
const REQUEST: u16 = 1;
/// The ICMPv6 type of a router solicitation (RFC 4861).
const ROUTER_SOLICITATION: u8 = 133;
/// The type of the MLD record that joins a group (RFC 3810). The answers to a querier have another
/// type, so a snooping switch behind another host still gets those.
const CHANGE_TO_EXCLUDE: u8 = 4;
/// `ff02::1:ff00:0/104`, in which an interface joins a group for each of its addresses (RFC 4291).
const SOLICITED_NODE: [u8; 13] = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff];

/// Returns the set of local addresses, with its name.
pub(super) fn set(addresses: &BTreeSet<Ipv4Addr>) -> (String, Set) {
    let pairs = addresses
        .iter()
        .map(|address| Element::Ipv4Pair(*address, *address));
    (LOCAL.to_owned(), Set::new(Key::Ipv4Pair, pairs.collect()))
}

/// Returns the rules for the `postrouting` chain.
pub(super) fn dispatch(bridge: &BridgeName) -> Vec<Rule> {
    let mut rules = vec![
        Rule::new("unicast")
            .bits_eq(ETHER_DADDR, GROUP_BIT, [0; 6])
            .accept(),
    ];
    // Match whole interface names. The prefix `weft-` would also match the uplinks of a bridge
    // `weft-2`, which may belong to another cluster with the same addresses.
    for uplink in UplinkPort::ALL {
        let name = bridge.uplink(uplink);
        rules.push(Rule::new("to other hosts").oifname(&name).goto(TO_UPLINK));
    }
    rules
}

pub(super) fn chains() -> [(String, Chain); 2] {
    [(TO_UPLINK, to_uplink()), (ANNOUNCEMENTS, announcements())]
        .map(|(name, rules)| (name.to_owned(), Chain::regular(rules)))
}

fn to_uplink() -> Vec<Rule> {
    vec![
        Rule::new("container with a spoof check")
            .in_set(ETHER_SADDR, PINNED)
            .jump(ANNOUNCEMENTS),
        Rule::new("not ARP").ether_type_not(ARP).accept(),
        // The remaining rules repeat the EtherType, so that `nft` can name the fields of ARP.
        Rule::new("not an ARP request")
            .ether_type(ARP)
            .ne(ARP_OPERATION, REQUEST)
            .accept(),
        Rule::new("address probe")
            .ether_type(ARP)
            .eq(ARP_SADDR_IP, Ipv4Addr::UNSPECIFIED)
            .accept(),
        Rule::new("gratuitous ARP").with(is_gratuitous).accept(),
        Rule::new("ARP request for a local container")
            .ether_type(ARP)
            .in_set([ARP_DADDR_IP, ARP_DADDR_IP], LOCAL)
            .drop(),
    ]
}

fn announcements() -> Vec<Rule> {
    vec![
        Rule::new("gratuitous ARP").with(is_gratuitous).drop(),
        Rule::new("duplicate address detection")
            .icmpv6_type(SOLICITATION)
            .meta_protocol(IPV6)
            .ip_saddr(Ipv6Addr::UNSPECIFIED)
            .drop(),
        Rule::new("router solicitation")
            .icmpv6_type(ROUTER_SOLICITATION)
            .drop(),
        // Linux lists the newest group first, so a report with an application's group does not
        // match.
        Rule::new("joins a solicited-node group")
            .icmpv6_type(REPORT_V2)
            .eq(MLD_RECORD_TYPE, CHANGE_TO_EXCLUDE)
            .starts_with(MLD_RECORD_GROUP, SOLICITED_NODE)
            .drop(),
    ]
}

fn is_gratuitous(rule: RuleBuilder) -> RuleBuilder {
    rule.ether_type(ARP)
        .in_set([ARP_SADDR_IP, ARP_DADDR_IP], LOCAL)
}
