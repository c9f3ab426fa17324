//! Anti-spoofing on Docker's gateway bridge.
//!
//! The ports that the router has found get the checks of `anti_spoofing`, in the `bridge` part for
//! secondary interfaces.
//!
//! Docker starts a container whether or not the router has found its port. Until then the port may
//! use any address but those of the checked ports and of the bridge.
//!
//! That bridge, `docker_gwbridge`, gives containers published ports and external access. A
//! container gets its *permit* once its network policies are in place (see `policy::permits`).
//!
//! While that bridge needs permits, such a port's ARP requests for the gateway are dropped. That
//! makes a new container's first packets wait in its own kernel, where they would otherwise be
//! dropped for lack of a permit. The router announces the gateway when it grants the permit.
//!
//! These rules cannot name the bridge, so they also see the containers of other Docker networks.
//! Those use none of these addresses while the sets are current. The kernel therefore deletes the
//! table when the router exits.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use weft_nftables::ether_type::{ARP, IPV4, IPV6};
use weft_nftables::field::{
    ARP_DADDR_IP, ARP_SADDR_IP, ETHER_SADDR, Field, IIFNAME, IP_SADDR, IP6_SADDR, NDP_TARGET,
};
use weft_nftables::{Chain, Element, IpVersion, Key, Rule, Set, Table};
use weft_problem::DropReason;

use super::anti_spoofing::{self, ADVERTISEMENT, SpoofCheck};
use crate::drops::{Blame, DropExt as _, with_counters};
use crate::names::GROUP;
use crate::pipeline;
use crate::policy::secondary::GatewayBridge;

/// How the names of Docker's host veths begin.
pub(super) const DOCKER_VETH: &str = "veth";
const KNOWN: &str = "known";
const UNKNOWN: &str = "unknown";
const TAKEN: &str = "taken";
const TAKEN_TARGETS: &str = "taken-targets";
const ADVERTISED: &str = "advertised";
const GATEWAY: &str = "gateway";

/// Adds the spoof checks of these ports to the table for secondary interfaces. Returns the rules
/// that lead there.
pub(super) fn add_checks(table: &mut Table, checks: &BTreeMap<String, SpoofCheck>) -> Vec<Rule> {
    if checks.is_empty() {
        return Vec::new();
    }
    table
        .chains
        .extend(anti_spoofing::chains_without_dhcp_filter());
    table.sets.extend(anti_spoofing::sets(checks));
    anti_spoofing::ingress_rules().into()
}

/// Builds the table for the ports without one of these `checks`.
pub(crate) fn table(
    checks: &BTreeMap<String, SpoofCheck>,
    bridge: &GatewayBridge,
    needs_permits: bool,
) -> Table {
    let gateways = || bridge.subnets.iter().map(IpNet::addr);
    // Addresses outside this bridge's subnets, such as a container's Weft address, need protection
    // only while permits are in use: a new port could otherwise borrow their permit.
    let is_worth = |address: &IpAddr| {
        needs_permits || bridge.subnets.iter().any(|subnet| subnet.contains(address))
    };
    let own = checks
        .values()
        .flat_map(|check| &check.addresses)
        .copied()
        .filter(is_worth);
    let taken: BTreeSet<IpAddr> = own.chain(gateways()).collect();
    let macs = checks
        .values()
        .map(|check| Element::Mac(check.mac.octets()));
    let held: Vec<IpAddr> = gateways().filter(|_| needs_permits).collect();
    let targets = taken
        .iter()
        .copied()
        .filter(IpAddr::is_ipv6)
        .map(Element::Address);

    let mut table = Table::default();
    table.add_set(KNOWN, Set::interfaces(checks.keys()));
    table.add_set(GATEWAY, Set::addresses(IpVersion::V4, &held));
    table.add_set(TAKEN, Set::new(Key::Mac, macs.collect()));
    table.add_set(TAKEN_TARGETS, Set::new(Key::NdpTarget, targets.collect()));
    for ip in IpVersion::ALL {
        table.add_set(ip.name(TAKEN), Set::addresses(ip, &taken));
    }

    let dispatch = Rule::new("unknown port")
        .iifgroup_not(GROUP)
        .starts_with(IIFNAME, DOCKER_VETH)
        .iifname_not_in(KNOWN)
        .jump(UNKNOWN);
    // This lookup has a chain of its own, because its rule must not match ICMPv6: see `NDP_TARGET`.
    let advertised = Rule::new(DropReason::SpoofedNdp)
        .in_set(NDP_TARGET, TAKEN_TARGETS)
        .drop_counted(Blame::InputPort);
    pipeline::UNKNOWN_PORTS.add_to(&mut table, vec![dispatch]);
    table.add_chain(UNKNOWN, Chain::regular(unknown()));
    table.add_chain(ADVERTISED, Chain::regular([advertised]));
    with_counters(table)
}

fn unknown() -> Vec<Rule> {
    // A VLAN tag would hide the protocol from `ether type`.
    let drop_taken = |reason, ether_type, address: Field, ip: IpVersion| {
        Rule::new(reason)
            .meta_protocol(ether_type)
            .in_set(address, &ip.name(TAKEN))
            .drop_counted(Blame::InputPort)
    };
    vec![
        Rule::new(DropReason::SpoofedMac)
            .in_set(ETHER_SADDR, TAKEN)
            .drop_counted(Blame::InputPort),
        drop_taken(DropReason::SpoofedIpv4, IPV4, IP_SADDR, IpVersion::V4),
        drop_taken(DropReason::SpoofedArp, ARP, ARP_SADDR_IP, IpVersion::V4),
        drop_taken(DropReason::SpoofedIpv6, IPV6, IP6_SADDR, IpVersion::V6),
        Rule::new("neighbour advertisement")
            .icmpv6_type(ADVERTISEMENT)
            .goto(ADVERTISED),
        Rule::new(DropReason::AwaitingPermit)
            .meta_protocol(ARP)
            .in_set(ARP_DADDR_IP, GATEWAY)
            .counter()
            .drop(),
    ]
}
