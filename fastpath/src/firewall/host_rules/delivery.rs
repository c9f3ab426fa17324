//! Keeps flooded unicast frames from reaching the wrong containers.
//!
//! A bridge floods unknown unicast to all ports. That happens when a container has exited and
//! others still send to it, and when an FDB entry has aged out or was flushed. Flooding must stay
//! enabled, because it finds a container that has been silent, or that moved while a router was
//! down. So the copies are dropped at the other ports.
//!
//! A container without a spoof check may have silent machines behind it, with any MAC address. It
//! therefore still receives unknown unicast, except for the MAC addresses that Weft assigns to
//! containers.
//!
//! Reports of IGMPv1, IGMPv2 and MLDv1 are kept from containers with a spoof check (RFC 4541,
//! section 2.1.1). A member that hears such a report suppresses its own, so its router would take
//! it for gone.
//!
//! Setting the port flag `flood off` instead would require a static FDB entry for each container,
//! and would cut off silent machines behind a container.

use std::collections::BTreeMap;

use weft_nftables::field::{ETHER_DADDR, ETHER_SADDR, IIFNAME, OIFNAME};
use weft_nftables::{Chain, Element, Key, Rule, Set};

use super::anti_spoofing::{MACS, PORTS, REPORT_V1};
use super::flood;
use crate::MacAddr;
use crate::multicast::{IGMP_V1_REPORT, IGMP_V2_REPORT};
use crate::names::{BridgeName, HOST_VETH_PREFIX};

const CHAIN: &str = "deliver";
const UNCHECKED: &str = "unchecked";
pub(super) const UNCHECKED_MACS: &str = "unchecked_macs";
const TAKEN_OVER: &str = "taken_over";

/// The timeout of the `taken_over` set, in seconds. After a port sends from another container's MAC
/// address, it receives frames for that address for this long. Continued use refreshes the timeout
/// every five minutes.
const TAKEN_OVER_TIMEOUT: u64 = 900;

/// The comment of the rules for flooded unicast frames that are addressed to a different container.
const FOR_ANOTHER: &str = "unicast for another container";

/// Returns the nftables sets for containers without a spoof check. `unchecked` maps each host veth
/// to its container's MAC address.
pub(super) fn sets(unchecked: &BTreeMap<String, MacAddr>) -> [(String, Set); 3] {
    let macs = unchecked
        .iter()
        .map(|(port, mac)| Element::InterfaceMac(port.into(), mac.octets()));
    let taken_over = Set::dynamic(Key::InterfaceMac, TAKEN_OVER_TIMEOUT, Set::GROWING);
    let sets = [
        (UNCHECKED, Set::interfaces(unchecked.keys())),
        (UNCHECKED_MACS, Set::new(Key::InterfaceMac, macs.collect())),
        (TAKEN_OVER, taken_over),
    ];
    sets.map(|(name, set)| (name.to_owned(), set))
}

/// Returns the rule that adds a frame's input port and source MAC address to the `taken_over` set.
/// It applies to ports without a spoof check, and only to MAC addresses that Weft assigns to
/// containers.
pub(super) fn remember_sender() -> Rule {
    Rule::new("record taken-over MAC address")
        .starts_with(ETHER_SADDR, MacAddr::CONTAINER_PREFIX)
        .update(TAKEN_OVER, [IIFNAME, ETHER_SADDR])
        .build()
}

/// Returns the rule that leads to [`chain`] for frames that leave by a local port.
pub(super) fn dispatch(bridge: &BridgeName) -> Rule {
    let mut rule = Rule::new("to a local port").starts_with(OIFNAME, HOST_VETH_PREFIX);
    if bridge.as_str().starts_with(HOST_VETH_PREFIX) {
        rule = rule.not_starts_with(OIFNAME, bridge.uplinks());
    }
    rule.goto(CHAIN)
}

/// Returns the name and the rules of the chain that filters frames leaving by a local port.
pub(super) fn chain() -> (String, Chain) {
    let receiver = [OIFNAME, ETHER_DADDR];
    let report = || Rule::new("report of another group member");
    let rules = vec![
        Rule::new("own address").in_set(receiver, MACS).accept(),
        report().igmp_type(IGMP_V1_REPORT).oifname_in(PORTS).drop(),
        report().igmp_type(IGMP_V2_REPORT).oifname_in(PORTS).drop(),
        report().icmpv6_type(REPORT_V1).oifname_in(PORTS).drop(),
        Rule::new("multicast").with(flood::is_multicast).accept(),
        Rule::new(FOR_ANOTHER).oifname_in(PORTS).drop(),
        // Only ports without a spoof check get this far.
        Rule::new("own address")
            .in_set(receiver, UNCHECKED_MACS)
            .accept(),
        Rule::new("taken-over MAC address")
            .in_set(receiver, TAKEN_OVER)
            .accept(),
        Rule::new(FOR_ANOTHER)
            .starts_with(ETHER_DADDR, MacAddr::CONTAINER_PREFIX)
            .oifname_in(UNCHECKED)
            .drop(),
    ];
    (CHAIN.to_owned(), Chain::regular(rules))
}
