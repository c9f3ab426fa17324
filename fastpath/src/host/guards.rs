//! The routes and routing rules that keep packets for containers on the bridge. A *range* is a
//! prefix from which containers get their addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;

use super::Needs;
use crate::firewall::leaks::LeakFilter;
use crate::names::BridgeName;
use crate::pipeline::{RULE_LEAKS, leak_routes_of, route_marks_of, vpn_routes_of};
use crate::routing::{Action, LOCAL_TABLE, MAIN_TABLE, Route, Routing, RoutingRule, Target};
use crate::subnets::overtaking::Gap;

/// Returns a route that keeps a prefix off the default route. It outlasts the bridge.
pub(super) fn unreachable(bridge: &BridgeName, destination: IpNet) -> Routing {
    Routing::Route(Route {
        table: MAIN_TABLE,
        destination,
        metric: route_marks_of(bridge) + 1,
        target: Target::Unreachable,
    })
}

/// Returns the routes to the bridge that beat every route which covers a whole range.
///
/// ```text
/// <half> dev <bridge> src <its address> metric <ours>     if the host has an address in the range
/// <half> dev <bridge> src <DNS server> metric <ours + 2>  lets queries pass `rp_filter` otherwise
/// ```
///
/// The two halves beat a foreign route of the range's own length, whatever its metric and age. They
/// are in the main table, because a routing rule slows every lookup down.
pub(super) fn halves(needs: &Needs) -> Vec<Routing> {
    let split = |range: &IpNet| range.subnets(range.prefix_len() + 1).into_iter().flatten();
    let halves = needs.ranges.iter().flat_map(split);
    let routes = halves.flat_map(|half| to_bridge(needs, MAIN_TABLE, half));
    routes.collect()
}

/// Returns the routes that lead a part of a range to the bridge.
fn to_bridge(needs: &Needs, table: u32, destination: IpNet) -> impl Iterator<Item = Routing> {
    let is_ipv4 = destination.addr().is_ipv4();
    // The kernel removes an IPv4 route with its source address. IPv6 needs no source.
    let own = needs.routed().find(|own| own.contains(&destination));
    let own = own.map(|own| (0, is_ipv4.then_some(own.addr())));
    let server = needs.name_server.filter(|_| is_ipv4);
    let server = server.map(|server| (2, Some(IpAddr::V4(server))));
    let metric = route_marks_of(&needs.bridge);
    own.into_iter().chain(server).map(move |(rank, source)| {
        Routing::Route(Route {
            table,
            destination,
            metric: metric + rank,
            target: Target::Bridge(source),
        })
    })
}

/// Returns what keeps packets off narrower foreign routes, also while a flush has removed the
/// [`LeakFilter`].
///
/// ```text
/// 32765:  to <range> lookup main suppress_ifgroup default   takes only a route to our bridge
/// 32765:  to <range> lookup <table>                         unreachable <used part>
/// 32766:  lookup main                                       the kernel's rule, for unused parts
/// ```
///
/// The rules come last, so those of VRFs and of the administrator keep their meaning.
pub(super) fn against_leaks(bridge: &BridgeName, leaks: &LeakFilter) -> Vec<Routing> {
    let table = leak_routes_of(bridge);
    let mut all = Vec::new();
    for range in &leaks.ranges {
        all.extend(leaks.used_in(*range).into_iter().map(|destination| {
            Routing::Route(Route {
                table,
                destination,
                metric: route_marks_of(bridge),
                target: Target::Unreachable,
            })
        }));
        let lookups = [(Action::MainIfGrouped, 0), (Action::Lookup, table)];
        all.extend(lookups.map(|(action, table)| {
            Routing::Rule(RoutingRule {
                action,
                table,
                ..rule_for(*range, RULE_LEAKS)
            })
        }));
    }
    all
}

fn rule_for(range: IpNet, priority: u32) -> RoutingRule {
    RoutingRule {
        priority,
        is_ipv4: range.addr().is_ipv4(),
        to: Some(range),
        ..RoutingRule::default()
    }
}

/// Returns the rules with which VPNs may take a range, in the kernel's order.
pub(super) fn vpn_rules(range: IpNet, all: &[RoutingRule]) -> impl Iterator<Item = &RoutingRule> {
    all.iter().filter(move |rule| {
        rule.is_foreign
            && rule.is_ipv4 == range.addr().is_ipv4()
            && rule.priority <= RULE_LEAKS
            && ![MAIN_TABLE, LOCAL_TABLE].contains(&rule.table)
            && rule.is_catch_all([range].into_iter())
    })
}

/// Returns the place of the first of those rules that leads to one of the `overlapping` tables;
/// `None` too if there is no room before it.
pub(super) fn find_vpn(
    range: IpNet,
    all: &[RoutingRule],
    overlapping: &BTreeSet<u32>,
) -> Option<Gap> {
    let vpn = vpn_rules(range, all).find(|rule| overlapping.contains(&rule.table))?;
    let gap = Gap {
        first: vpn.priority,
        next: vpn.priority,
    };
    let is_local = |rule: &&RoutingRule| rule.is_ipv4 == vpn.is_ipv4 && rule.table == LOCAL_TABLE;
    let floor = all.iter().filter(is_local).map(|rule| rule.priority).max();
    (gap.exception_priority() > floor.unwrap_or(0)).then_some(gap)
}

/// Returns what gets the used parts of a range past the rule of a VPN. For Tailscale:
///
/// ```text
/// 5268:  l3mdev goto 5270             only if the kernel's rule for VRFs comes later
/// 5269:  to <range> lookup <table>    <used part> dev <bridge>
/// 5270:  lookup 52                    the VPN's, which keeps the unused parts
/// ```
///
/// All earlier rules keep their meaning. The table refuses nothing, and empties with the bridge, so
/// the rule does no harm if a version without it takes over.
pub(super) fn past_vpn(needs: &Needs, range: IpNet, vpn: Gap, all: &[RoutingRule]) -> Vec<Routing> {
    let table = vpn_routes_of(&needs.bridge);
    // A bridge address may have a network that is narrower than a used part.
    let networks = needs.routed().map(|own| own.trunc());
    let networks = networks.filter(|network| range.contains(network));
    let used = networks
        .chain([range])
        .flat_map(|one| needs.leaks.used_in(one));
    let mut objects = Vec::from_iter(used.flat_map(|part| to_bridge(needs, table, part)));

    let lookup = RoutingRule {
        action: Action::Lookup,
        table,
        ..rule_for(range, vpn.jump_priority())
    };
    let is_later =
        |rule: &RoutingRule| rule.is_ipv4 == lookup.is_ipv4 && rule.priority >= vpn.first;
    if all
        .iter()
        .any(|rule| rule.looks_up_vrfs() && is_later(rule))
    {
        objects.push(Routing::Rule(RoutingRule {
            action: Action::Goto(vpn.first),
            priority: vpn.exception_priority(),
            is_for_vrfs: true,
            ..lookup.clone()
        }));
    }
    objects.push(Routing::Rule(lookup));
    objects
}
