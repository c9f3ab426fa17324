//! The routes that keep packets for containers off the default route.
//!
//! ```text
//! <range> dev <bridge> src <its address>                 the kernel's, if the host has an address
//! <range> dev <bridge> src <DNS server> metric <ours>    lets queries pass `rp_filter` without one
//! unreachable <range> metric <ours + 1>                  outlasts the bridge and the router
//! ```
//!
//! A range is a prefix from which containers get their addresses. The second route is for a host
//! without an address in it: `rp_filter` would drop the containers' DNS queries if no route led
//! back to them. All are in the main table, because a single routing rule slows every lookup of the
//! host down.

use std::collections::BTreeSet;

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::route::{
    RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::error::Error;
use crate::host::Needs;
use crate::io::netlink::{Kernel, ask};
use crate::io::routes::{destination, dump_matching};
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
    let Some(name_server) = needs.name_server else {
        return Ok(());
    };
    let Ok(bridge) = sys::index(kernel.socket()?, needs.bridge.as_str()) else {
        return Ok(());
    };
    for range in needs.ranges.iter().filter(|range| range.addr().is_ipv4()) {
        let mut route = route(*range, RouteType::Unicast, metric);
        route.attributes.push(RouteAttribute::Oif(bridge));
        route
            .attributes
            .push(RouteAttribute::PrefSource(name_server.into()));
        create(kernel, *range, route).await?;
    }
    Ok(())
}

/// Removes the routes of all other ranges than these. This dumps all routes of the host.
pub(super) async fn retain(
    kernel: &Kernel,
    bridge: &BridgeName,
    ranges: &BTreeSet<IpNet>,
) -> Result<(), Error> {
    let is_obsolete = |route: &RouteMessage| {
        is_ours(route, bridge) && destination(route).is_some_and(|range| !ranges.contains(&range))
    };
    for route in dump_matching(kernel, AddressFamily::Unspec, is_obsolete).await? {
        let request = kernel.send(RouteNetlinkMessage::DelRoute(route), NLM_F_ACK);
        ask("route of a container range", "remove", request).await?;
    }
    Ok(())
}

fn route(range: IpNet, kind: RouteType, metric: u32) -> RouteMessage {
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
