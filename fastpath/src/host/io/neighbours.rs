//! Reads how full the kernel's neighbour tables are.

use libc::NETLINK_ROUTE;
use netlink_packet_core::{NLM_F_DUMP, NetlinkPayload};
use netlink_packet_route::neighbour_table::{NeighbourTableAttribute, NeighbourTableMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use netlink_sys::Socket;

use crate::host::capacity::Reading;
use crate::io::batch;

/// Reads the size limit and the overflow counter of a neighbour table. Only the first message of
/// the netlink dump is read, because the rest holds per-interface parameters. Any failure yields
/// `None`, and the periodic check skips that sample.
pub(super) fn read_table(family: AddressFamily) -> Option<Reading> {
    let mut query = NeighbourTableMessage::default();
    query.header.family = family;
    let request = RouteNetlinkMessage::GetNeighbourTable(query);

    let socket = Socket::new(NETLINK_ROUTE).ok()?;
    batch::send(&socket, (request, NLM_F_DUMP), 1).ok()?;
    let mut reply = [0; 4096];
    // The kernel queues the first part of a dump during `send`, so there is nothing to wait for.
    let length = socket.recv(&mut reply, libc::MSG_DONTWAIT).ok()?;
    let reply = batch::read(&reply[..length]).ok()?;
    let NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewNeighbourTable(table)) = reply.payload
    else {
        return None;
    };

    let mut limit = None;
    let mut overflows = None;
    for attribute in table.attributes {
        if let NeighbourTableAttribute::Threshold3(most) = attribute {
            limit = Some(most);
        } else if let NeighbourTableAttribute::Stats(counted) = attribute {
            overflows = Some(counted.table_fulls);
        }
    }
    Some(Reading {
        limit: limit?,
        overflows: overflows?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_of_the_neighbour_table_can_be_read() {
        assert!(read_table(AddressFamily::Inet).unwrap().limit > 0);
    }
}
