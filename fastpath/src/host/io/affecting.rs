//! Reads the routes of the host that affect containers.

use std::future::ready;
use std::net::Ipv4Addr;

use futures_util::TryStreamExt as _;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{RouteHeader, RouteMessage};
use rtnetlink::RouteMessageBuilder;

use super::ranges;
use crate::error::Error;
use crate::host::Needs;
use crate::host::routes::HostRoute;
use crate::io::netlink::{Kernel, all};
use crate::io::routes::{destination, device};

/// Reads the routes that can affect packets for containers, from all tables except `local`.
pub(super) async fn affecting(kernel: &Kernel, needs: &Needs) -> Result<Vec<HostRoute>, Error> {
    let mut query = RouteMessageBuilder::<Ipv4Addr>::new().build();
    query.header.address_family = AddressFamily::Unspec;
    // Filter while streaming: a host that runs BGP may have a million routes.
    let matters = |route: &RouteMessage| {
        ready(destination(route).is_some_and(|net| needs.is_affected_by(net)))
    };
    let messages = all("routes", "list", || {
        kernel
            .handle
            .route()
            .get(query.clone())
            .execute()
            .try_filter(matters)
    })
    .await?;
    let route = |message: &RouteMessage| {
        Some(HostRoute {
            destination: destination(message)?,
            device: device(kernel, message),
            is_main: message.header.table == RouteHeader::RT_TABLE_MAIN,
        })
    };
    Ok(messages
        .iter()
        .filter(|message| !ranges::is_ours(message, &needs.bridge))
        .filter_map(route)
        .collect())
}
