//! Keeps packets for containers off foreign routes, also while a flush has removed the
//! [leak filter](crate::LeakFilter).
//!
//! ```text
//! 32765:  to <range> lookup main suppress_ifgroup default   takes only a route to our bridge
//! 32765:  to <range> lookup <table>                         unreachable <used part>
//! 32766:  lookup main                                       the kernel's rule, for unused parts
//! ```
//!
//! The rules come last, so those of VRFs, VPNs and the administrator keep their meaning.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{
    RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteType,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};

use super::ranges;
use crate::error::Error;
use crate::firewall::leaks::LeakFilter;
use crate::io::netlink::{Kernel, ask};
use crate::io::routes::{destination, dump_filtered};
use crate::names::BridgeName;
use crate::pipeline::{RULE_LEAKS, leak_routes_of, route_marks_of};
use crate::vip::io::routes::{all_rules, family};

/// The link group of an interface that nobody has put into one.
const DEFAULT_GROUP: u32 = 0;

/// Writes the routes and the rules for `leaks`, and removes all others of this bridge.
pub(super) async fn converge(
    kernel: &Kernel,
    bridge: &BridgeName,
    leaks: &LeakFilter,
) -> Result<(), Error> {
    let table = leak_routes_of(bridge);
    let mut found = BTreeMap::<IpNet, Vec<RuleMessage>>::new();
    for rule in all_rules(kernel).await? {
        if let Some(range) = range_of(&rule) {
            found.entry(range).or_default().push(rule);
        }
    }
    let names_table = |rule: &RuleMessage| rule.attributes.contains(&RuleAttribute::Table(table));
    found.retain(|range, rules| leaks.ranges.contains(range) || rules.iter().any(names_table));
    if found.is_empty() && leaks.ranges.is_empty() {
        return Ok(());
    }

    let used = leaks.ranges.iter().flat_map(|range| leaks.used_in(*range));
    write_routes(kernel, bridge, &used.collect()).await?;

    // The second rule alone would cut the host off its containers, so it goes first.
    let mut missing = BTreeSet::from_iter(&leaks.ranges);
    for (range, rules) in found {
        let is_complete = rules.iter().map(names_table).eq([false, true]);
        if !(is_complete && missing.remove(&range)) {
            for rule in rules.into_iter().rev() {
                send(kernel, RouteNetlinkMessage::DelRule(rule), 0).await?;
            }
        }
    }
    for rule in missing.into_iter().flat_map(|range| rules(*range, table)) {
        send(kernel, RouteNetlinkMessage::NewRule(rule), NLM_F_CREATE).await?;
    }
    Ok(())
}

async fn write_routes(
    kernel: &Kernel,
    bridge: &BridgeName,
    wanted: &BTreeSet<IpNet>,
) -> Result<(), Error> {
    let table = leak_routes_of(bridge);
    let route = |prefix: &IpNet| {
        // By this metric, Weft 0.1 knows the routes as its own, and removes them after a rollback.
        let mut route = ranges::route(*prefix, RouteType::Unreachable, route_marks_of(bridge));
        route.header.table = RouteHeader::RT_TABLE_UNSPEC;
        route.attributes.push(RouteAttribute::Table(table));
        route
    };
    let found = read_table(table).await?;
    for missing in wanted.difference(&found).map(route) {
        let request = RouteNetlinkMessage::NewRoute(missing);
        send(kernel, request, NLM_F_CREATE | NLM_F_REPLACE).await?;
    }
    for obsolete in found.difference(wanted).map(route) {
        send(kernel, RouteNetlinkMessage::DelRoute(obsolete), 0).await?;
    }
    Ok(())
}

/// Returns the destinations in one table.
async fn read_table(table: u32) -> Result<BTreeSet<IpNet>, Error> {
    let table = RouteAttribute::Table(table);
    let mut query = RouteMessage::default();
    query.attributes.push(table.clone());
    let routes = dump_filtered(query).await?;
    let ours = routes.iter().filter(|one| one.attributes.contains(&table));
    Ok(ours.filter_map(destination).collect())
}

fn rules(range: IpNet, table: u32) -> [RuleMessage; 2] {
    let to_bridge = vec![
        RuleAttribute::Table(RouteHeader::RT_TABLE_MAIN.into()),
        RuleAttribute::SuppressIfGroup(DEFAULT_GROUP),
    ];
    [to_bridge, vec![RuleAttribute::Table(table)]].map(|lookup| {
        let mut rule = RuleMessage::default();
        rule.header.family = family(range.addr().is_ipv4());
        rule.header.action = RuleAction::ToTable;
        rule.header.dst_len = range.prefix_len();
        rule.attributes = vec![
            RuleAttribute::Priority(RULE_LEAKS),
            // systemd-networkd deletes the rules of every other protocol.
            RuleAttribute::Protocol(RouteProtocol::Kernel),
            RuleAttribute::Destination(range.network()),
        ];
        rule.attributes.extend(lookup);
        rule
    })
}

/// Returns the range of one of the [`rules`], of any bridge.
fn range_of(rule: &RuleMessage) -> Option<IpNet> {
    let has = |attribute| rule.attributes.contains(&attribute);
    if !has(RuleAttribute::Priority(RULE_LEAKS))
        || !has(RuleAttribute::Protocol(RouteProtocol::Kernel))
    {
        return None;
    }
    rule.attributes.iter().find_map(|attribute| {
        let RuleAttribute::Destination(address) = attribute else {
            return None;
        };
        IpNet::new(*address, rule.header.dst_len).ok()
    })
}

async fn send(kernel: &Kernel, message: RouteNetlinkMessage, flags: u16) -> Result<(), Error> {
    let request = kernel.send(message, flags | NLM_F_ACK);
    match ask("guard against foreign routes", "change", request).await {
        // A kernel without policy routing has only the leak filter.
        Err(error) if error.is(&[libc::ESRCH, libc::ENOENT, libc::EOPNOTSUPP]) => Ok(()),
        result => result.map(drop),
    }
}
