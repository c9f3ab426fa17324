//! The routes that keep packets for containers off the default route, and off every other route
//! that covers a whole range.
//!
//! ```text
//! <half> dev <bridge> src <its address> metric <ours>     if the host has an address in the range
//! <half> dev <bridge> src <DNS server> metric <ours + 2>  lets queries pass `rp_filter` otherwise
//! unreachable <range> metric <ours + 1>                   outlasts the bridge and the router
//! ```
//!
//! A range is a prefix from which containers get their addresses. Its two halves beat a foreign
//! route of the range's own length, whatever that route's metric and age. All are in the main
//! table, so that a host without a secret needs no routing rule, which slows every lookup down.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{
    RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteType,
};

use crate::error::Error;
use crate::host::Needs;
use crate::io::netlink::{Kernel, ask};
use crate::io::routes::{destination, dump_filtered};
use crate::io::sys;
use crate::names::BridgeName;
use crate::pipeline::{BRIDGE_BITS, route_marks_of};
use crate::vip::io::routes::family;

/// Whether `add` wrote this route for `bridge`. The upper 16 bits of the metric tell, because the
/// route protocol cannot (see `route`).
pub(super) fn is_ours(route: &RouteMessage, bridge: &BridgeName) -> bool {
    route.attributes.iter().any(|attribute| {
        let RouteAttribute::Priority(metric) = attribute else {
            return false;
        };
        metric & BRIDGE_BITS == route_marks_of(bridge)
    })
}

pub(super) async fn add_unreachable(
    kernel: &Kernel,
    bridge: &BridgeName,
    prefixes: &BTreeSet<IpNet>,
) -> Result<(), Error> {
    for prefix in prefixes {
        let unreachable = route(*prefix, RouteType::Unreachable, route_marks_of(bridge) + 1);
        create(kernel, *prefix, unreachable).await?;
    }
    Ok(())
}

/// Adds the routes that are missing.
pub(super) async fn add(kernel: &Kernel, needs: &Needs) -> Result<(), Error> {
    add_unreachable(kernel, &needs.bridge, &needs.ranges).await?;

    let metric = route_marks_of(&needs.bridge);
    let Ok(bridge) = sys::index(kernel.socket()?, needs.bridge.as_str()) else {
        return Ok(());
    };
    for half in needs.ranges.iter().flat_map(halves) {
        let to_bridge = |metric, source: Option<IpAddr>| {
            let mut route = route(half, RouteType::Unicast, metric);
            route.attributes.push(RouteAttribute::Oif(bridge));
            let source = source.map(|source| RouteAttribute::PrefSource(source.into()));
            route.attributes.extend(source);
            route
        };
        let is_ipv4 = half.addr().is_ipv4();
        // The kernel removes an IPv4 route with its source address. IPv6 needs no source.
        if let Some(own) = needs.routed().find(|own| own.contains(&half)) {
            create(
                kernel,
                half,
                to_bridge(metric, is_ipv4.then_some(own.addr())),
            )
            .await?;
        } else if !is_ipv4 {
            remove(kernel, to_bridge(metric, None)).await?;
        }
        if is_ipv4 && let Some(server) = needs.name_server {
            create(kernel, half, to_bridge(metric + 2, Some(server.into()))).await?;
        }
    }
    Ok(())
}

fn halves(range: &IpNet) -> impl Iterator<Item = IpNet> + use<> {
    range.subnets(range.prefix_len() + 1).into_iter().flatten()
}

/// Removes the routes of all other ranges than these.
pub(super) async fn retain(
    kernel: &Kernel,
    bridge: &BridgeName,
    ranges: &BTreeSet<IpNet>,
) -> Result<(), Error> {
    let halves = ranges.iter().flat_map(halves).collect();
    let is_obsolete = |route: &RouteMessage| {
        let is_to_bridge = route.header.kind == RouteType::Unicast;
        let wanted = if is_to_bridge { &halves } else { ranges };
        route.header.table == RouteHeader::RT_TABLE_MAIN
            && is_ours(route, bridge)
            && destination(route).is_some_and(|to| !wanted.contains(&to))
    };
    let mut filter = RouteMessage::default();
    filter.header.table = RouteHeader::RT_TABLE_MAIN;
    filter.header.protocol = RouteProtocol::Kernel;
    let found = dump_filtered(filter).await?;
    for route in found.into_iter().filter(is_obsolete) {
        remove(kernel, route).await?;
    }
    Ok(())
}

async fn remove(kernel: &Kernel, route: RouteMessage) -> Result<(), Error> {
    let request = kernel.send(RouteNetlinkMessage::DelRoute(route), NLM_F_ACK);
    match ask("route of a container range", "remove", request).await {
        Err(error) if !error.is(&[libc::ESRCH]) => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

pub(super) fn route(range: IpNet, kind: RouteType, metric: u32) -> RouteMessage {
    let mut route = RouteMessage::default();
    route.header.address_family = family(range.addr().is_ipv4());
    route.header.destination_prefix_length = range.prefix_len();
    route.header.table = RouteHeader::RT_TABLE_MAIN;
    // systemd-networkd deletes the routes of every other protocol.
    route.header.protocol = RouteProtocol::Kernel;
    route.header.kind = kind;
    route
        .attributes
        .push(RouteAttribute::Destination(range.network().into()));
    route.attributes.push(RouteAttribute::Priority(metric));
    route
}

async fn create(kernel: &Kernel, range: IpNet, route: RouteMessage) -> Result<(), Error> {
    let request = kernel.send(
        RouteNetlinkMessage::NewRoute(route),
        NLM_F_CREATE | NLM_F_EXCL | NLM_F_ACK,
    );
    match ask(&format!("route to {range}"), "add", request).await {
        Err(error) if !error.is(&[libc::EEXIST]) => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}
