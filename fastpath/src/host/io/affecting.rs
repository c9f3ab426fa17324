//! Reads the routes of the host that affect containers.

use std::collections::BTreeSet;

use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteType};

use crate::error::Error;
use crate::host::Needs;
use crate::host::routes::HostRoute;
use crate::io::netlink::{Kernel, all};
use crate::io::routes::{destination, device, dump_matching, follows_main, interface, overlapping};
use crate::link::io::observe::{address_of, vrf_table_of};
use crate::pipeline::{BRIDGE_BITS, route_marks_of};
use crate::routing::{LOCAL_TABLE, io::rules};

/// Reads the routes that can affect packets for containers, from all tables except `local`. Weft's
/// own routes for the container ranges are left out, or they would be reported as overlaps. So
/// are `throw` routes, which only pass the lookup on to the next table, and the tables of VRFs.
/// Such a table is recognised by a route that leads to one of its interfaces.
pub(super) async fn affecting(kernel: &Kernel, needs: &Needs) -> Result<Vec<HostRoute>, Error> {
    let mut messages = dump(kernel, needs).await?;
    let in_other_tables = messages
        .iter()
        .filter(|message| message.header.table != RouteHeader::RT_TABLE_MAIN);
    for index in BTreeSet::from_iter(in_other_tables.filter_map(interface)) {
        let link = kernel.link_at(index).await?;
        if let Some(table) = link.as_ref().and_then(vrf_table_of) {
            messages.retain(|message| {
                message.header.table == RouteHeader::RT_TABLE_MAIN
                    || !message.attributes.contains(&RouteAttribute::Table(table))
            });
        }
    }
    let addresses = all("addresses", "list", || {
        kernel.handle.address().dump().execute()
    })
    .await?;
    let route = |message: &RouteMessage| {
        let destination = destination(message)?;
        let mut networks = addresses
            .iter()
            .filter(|address| Some(address.header.index) == interface(message))
            .filter_map(address_of);
        Some(HostRoute {
            destination,
            is_connected: networks.any(|network| network.trunc() == destination),
            device: device(kernel, message),
            is_main: message.header.table == RouteHeader::RT_TABLE_MAIN,
        })
    };
    let is_ours = |attribute: &RouteAttribute| {
        let RouteAttribute::Priority(metric) = attribute else {
            return false;
        };
        metric & BRIDGE_BITS == route_marks_of(&needs.bridge)
    };
    Ok(messages
        .iter()
        .filter(|message| !message.attributes.iter().any(is_ours))
        .filter(|message| message.header.kind != RouteType::Throw)
        .filter_map(route)
        .collect())
}

/// Takes the short dump, unless it would lack a table that a rule names.
async fn dump(kernel: &Kernel, needs: &Needs) -> Result<Vec<RouteMessage>, Error> {
    let is_lacking = |table: u32| follows_main(table) && table != LOCAL_TABLE;
    if rules(kernel).await?.iter().any(|one| is_lacking(one.table)) {
        return dump_matching(|route| needs.is_affected_by(route.destination));
    }
    let (ipv4, ipv6): (Vec<_>, Vec<_>) = needs.prefixes().partition(|one| one.addr().is_ipv4());
    Ok([overlapping(&ipv4)?, overlapping(&ipv6)?].concat())
}
