//! Reads the routes of the host that affect containers.

use netlink_packet_route::route::{RouteHeader, RouteMessage, RouteType};

use super::ranges;
use crate::error::Error;
use crate::host::Needs;
use crate::host::routes::HostRoute;
use crate::io::netlink::{Kernel, all};
use crate::io::routes::{destination, device, dump_matching, interface};
use crate::link::io::observe::address_of;

/// Reads the routes that can affect packets for containers, from all tables except `local`. Weft's
/// own routes for the container ranges are left out, or they would be reported as overlaps. So
/// are `throw` routes, which only pass the lookup on to the next table.
pub(super) async fn affecting(kernel: &Kernel, needs: &Needs) -> Result<Vec<HostRoute>, Error> {
    let messages = dump_matching(|route| needs.is_affected_by(route.destination))?;
    let addresses = all("addresses", "list", || {
        kernel.handle.address().get().execute()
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
    Ok(messages
        .iter()
        .filter(|message| !ranges::is_ours(message, &needs.bridge))
        .filter(|message| message.header.kind != RouteType::Throw)
        .filter_map(route)
        .collect())
}
