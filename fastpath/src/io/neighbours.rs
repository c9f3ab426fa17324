//! The neighbour tables: how full that of the kernel is, and how those of containers learn that the bridge has its MAC address back.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd, AsRawFd};

use netlink_packet_core::{NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use netlink_packet_route::neighbour_table::{NeighbourTableAttribute, NeighbourTableMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_ROUTE;
use nix::sys::socket::{self, MsgFlags, SockFlag, SockType};

use super::sys;
use crate::desired::Desired;
use crate::lan::frames::Message;
use crate::surroundings::room::Reading;

/// Reads the limit of a neighbour table, and how many entries it has refused. After these figures the kernel would list the
/// settings of every interface, so the socket is closed after the first message.
pub(super) fn read_table(family: AddressFamily) -> Option<Reading> {
    let mut question = NeighbourTableMessage::default();
    question.header.family = family;
    let mut request = NetlinkMessage::from(RouteNetlinkMessage::GetNeighbourTable(question));
    request.header.flags = NLM_F_REQUEST | NLM_F_DUMP;
    request.finalize();
    let mut bytes = vec![0; request.buffer_len()];
    request.serialize(&mut bytes);

    let socket = Socket::new(NETLINK_ROUTE).ok()?;
    socket.send(&bytes, 0).ok()?;
    let mut reply = Vec::with_capacity(4096);
    socket.recv(&mut reply, libc::MSG_DONTWAIT).ok()?;
    let reply = NetlinkMessage::deserialize(&reply).ok()?;
    let NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewNeighbourTable(table)) = reply.payload else {
        return None;
    };
    let (mut limit, mut refused) = (None, None);
    for attribute in table.attributes {
        if let NeighbourTableAttribute::Threshold3(most) = attribute {
            limit = Some(most);
        } else if let NeighbourTableAttribute::Stats(counted) = attribute {
            refused = Some(counted.table_fulls);
        }
    }
    Some(Reading { limit: limit?, refused: refused? })
}

/// Tells containers by gratuitous ARP which MAC address the bridge has. Otherwise they would go on sending to a wrong one for
/// half a minute. Every host has the link-local addresses, so only our own containers are told of these.
pub(super) fn announce_bridge(desired: &Desired) {
    for address in &desired.addresses {
        let IpAddr::V4(address) = address.addr() else { continue };
        let interfaces = if address.is_link_local() {
            desired.ports.keys().map(|port| desired.bridge.host_end(port)).collect()
        } else {
            vec![desired.bridge.to_string()]
        };
        if let Err(error) = announce(desired, address, &interfaces) {
            tracing::warn!(%address, %error, "containers cannot be told the MAC address of the bridge");
        }
    }
}

fn announce(desired: &Desired, address: Ipv4Addr, interfaces: &[String]) -> io::Result<()> {
    let socket = socket::socket(socket::AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, None)?;
    let frame = Message::Announcement.frame(address.into(), desired.mac, None);
    for index in interfaces.iter().filter_map(|name| sys::index(socket.as_fd(), name).ok()) {
        sys::bind_packet(socket.as_fd(), index, 0)?;
        // A container whose link is down needs no announcement.
        let _ = socket::send(socket.as_raw_fd(), &frame, MsgFlags::MSG_DONTWAIT);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_tells_the_limit_of_its_neighbour_table() {
        assert!(read_table(AddressFamily::Inet).unwrap().limit > 0);
    }
}
