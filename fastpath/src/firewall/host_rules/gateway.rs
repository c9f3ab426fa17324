//! Anti-spoofing on Docker's gateway bridge.
//!
//! The ports that the router has found get the checks of `anti_spoofing`, in the `bridge` table for secondary interfaces.
//!
//! Docker starts a container whether or not the router has found its port. Until then the port may use any address but
//! those of the checked ports and of the bridge:
//!
//! ```text
//! table bridge weftunknown-<bridge> {
//!   chain prerouting { iifname "veth*" iifname != @known goto unknown }
//!   chain unknown {
//!     ether saddr @taken counter drop
//!     ip saddr @taken-4 counter drop                and the same for ARP, IPv6 and neighbour advertisements
//!     arp daddr ip @gateway drop                    only while the bridge needs permits
//!   }
//! }
//! ```
//!
//! The last rule makes a new container's first packets wait in its own kernel, where they would otherwise be dropped for
//! lack of a permit. The router announces the gateway when it grants the permit.
//!
//! These rules cannot name the bridge, so they also see the containers of other Docker networks. Those use none of these
//! addresses while the sets are current. The kernel therefore deletes the table when the router exits.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use weft_nftables::builder::{
    Hook, IpVersion, accept, goto, is, is_protocol, link, network, rule, take, within,
};
use weft_nftables::{Chain, Element, Expression, Family, Header, Key, Meta, Rule, Set, Table};
use weft_nftables::{TableChange, TableId};
use weft_problem::DropReason;

use super::anti_spoofing::{self, ADVERTISEMENT, ICMPV6, SpoofCheck};
use crate::drops::{Blame, drop, with_counters};
use crate::names::{BridgeName, GROUP, table_name};
use crate::policy::secondary::GatewayBridge;

const WHAT: &str = "filter for new ports of Docker's gateway bridge";
/// That of anti-spoofing.
const PRIORITY: i32 = -300;
/// How the names of Docker's host veths begin.
const DOCKER_VETH: &str = "veth";
const KNOWN: &str = "known";
const UNKNOWN: &str = "unknown";
const TAKEN: &str = "taken";
const GATEWAY: &str = "gateway";
/// The offsets of the IP addresses in an ARP packet, and of the target in a neighbour advertisement.
const ARP_SENDER: u32 = 14;
const ARP_TARGET: u32 = 24;
const NDP_TARGET: u32 = 8;

/// Adds the spoof checks of these ports to the table for secondary interfaces.
pub(super) fn add_checks(mut table: Table, checks: &BTreeMap<String, SpoofCheck>) -> Table {
    let mut rules =
        vec![accept("Weft's own port", vec![Expression::Meta(Meta::GroupIn), is(&GROUP.to_ne_bytes())])];
    if !checks.is_empty() {
        rules.extend(anti_spoofing::ingress_rules());
        table.chains.extend(anti_spoofing::chains_without_dhcp_filter());
        table.sets.extend(anti_spoofing::sets(checks));
    }
    if let Some(chain) = table.chains.get_mut("prerouting") {
        chain.rules.splice(..0, rules);
    }
    with_counters(table)
}

pub(crate) fn table_id(bridge: &BridgeName) -> TableId {
    TableId { family: Family::Bridge, name: table_name(UNKNOWN, bridge), what: WHAT }
}

/// Returns the changes that reconcile the table for the ports without one of these `checks`.
pub(crate) fn plan(
    checks: &BTreeMap<String, SpoofCheck>,
    bridge: &GatewayBridge,
    needs_permits: bool,
    found: Option<&Table>,
) -> Vec<TableChange> {
    let wanted = (needs_permits || !checks.is_empty()).then(|| table(checks, bridge, needs_permits));
    let summary = format!("{} ports are known", checks.len());
    Table::plan_parts(wanted.as_ref().map(|table| (table, summary.as_str())), found, WHAT)
}

fn table(checks: &BTreeMap<String, SpoofCheck>, bridge: &GatewayBridge, needs_permits: bool) -> Table {
    let gateways = || bridge.subnets.iter().map(IpNet::addr);
    // A container's Weft address is worth taking here only for its permit.
    let is_worth =
        |address: &IpAddr| needs_permits || bridge.subnets.iter().any(|subnet| subnet.contains(address));
    let own = checks.values().flat_map(|check| &check.addresses).copied().filter(is_worth);
    let taken: BTreeSet<IpAddr> = own.chain(gateways()).collect();
    let macs = checks.values().map(|check| Element::Mac(check.mac.octets()));
    let held = gateways().filter(|address| needs_permits && address.is_ipv4());
    let mut sets = BTreeMap::from([
        (
            KNOWN.to_owned(),
            Set::new(Key::Interface, checks.keys().cloned().map(Element::Interface).collect()),
        ),
        (TAKEN.to_owned(), Set::new(Key::Mac, macs.collect())),
        (GATEWAY.to_owned(), Set::new(IpVersion::V4.key(), held.map(Element::Address).collect())),
    ]);
    for ip in IpVersion::ALL {
        let own = taken.iter().copied().filter(|address| IpVersion::of(*address) == ip);
        sets.insert(ip.name(TAKEN), Set::new(ip.key(), own.map(Element::Address).collect()));
    }
    let port = || Expression::Meta(Meta::InterfaceIn);
    let is_unknown =
        vec![port(), is(DOCKER_VETH.as_bytes()), port(), Expression::NotIn(KNOWN.to_owned()), goto(UNKNOWN)];
    let chains = [
        ("prerouting".to_owned(), Hook::Prerouting.filter(PRIORITY, vec![rule("unknown port", is_unknown)])),
        (UNKNOWN.to_owned(), Chain { base: None, rules: unknown() }),
    ];
    let flags = if bridge.supports_table_owner { Table::FLAG_OWNER } else { 0 };
    with_counters(Table { flags, chains: chains.into(), sets })
}

fn unknown() -> Vec<Rule> {
    let is_taken = |why, kind: Vec<Expression>, address, ip: IpVersion| {
        Blame::InputPort.drop(why, [kind, vec![address, within(&ip.name(TAKEN))]].concat())
    };
    // Match the start of the header and not the EtherType, which a VLAN tag would hide.
    let is_version = |first: u8| vec![network(0, 1), Expression::Masked(vec![0xf0]), is(&[first])];
    let is_arp = || vec![network(2, 4), is(&anti_spoofing::ARP_FORM[2..])];
    let advertisement =
        [is_version(0x60), is_protocol(ICMPV6), vec![take(Header::Transport, 0, 1), is(&[ADVERTISEMENT])]];
    let advertised = take(Header::Transport, NDP_TARGET, 16);
    vec![
        Blame::InputPort.drop(DropReason::SpoofedMac, vec![link(6, 6), within(TAKEN)]),
        is_taken(DropReason::SpoofedIpv4, is_version(0x40), IpVersion::V4.source(), IpVersion::V4),
        is_taken(DropReason::SpoofedArp, is_arp(), network(ARP_SENDER, 4), IpVersion::V4),
        is_taken(DropReason::SpoofedIpv6, is_version(0x60), IpVersion::V6.source(), IpVersion::V6),
        is_taken(DropReason::SpoofedNdp, advertisement.concat(), advertised, IpVersion::V6),
        drop(DropReason::AwaitingPermit, [is_arp(), vec![network(ARP_TARGET, 4), within(GATEWAY)]].concat()),
    ]
}
