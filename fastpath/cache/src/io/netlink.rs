//! The cache's questions to rtnetlink. The kernel answers inside `send`, so they block only while
//! another program changes an interface.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd as _, BorrowedFd};

use libc::NETLINK_ROUTE;
use netlink_packet_core::{
    Emitable as _, NLM_F_DUMP, NLM_F_REQUEST, NetlinkBuffer, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::link::{
    InfoData, InfoVxlan, LinkAttribute, LinkInfo, LinkLayerType, LinkMessage,
};
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourMessage};
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage};
use netlink_packet_route::tc::{TcHandle, TcMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use netlink_sys::{Socket, SocketAddr};

/// What the cache must know about an interface.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Link {
    pub(super) index: u32,
    /// The index of the bridge whose port it is.
    pub(super) controller: Option<u32>,
    pub(super) is_ethernet: bool,
    /// How many users have asked it for all frames.
    pub(super) promiscuity: u32,
    pub(super) has_qdisc: bool,
    /// The UDP port of a VXLAN device, and the difference between its last and first source port.
    pub(super) port: u16,
    pub(super) source_port_span: u16,
}

impl Link {
    fn decode(message: &LinkMessage) -> Self {
        let mut link = Self {
            index: message.header.index,
            is_ethernet: message.header.link_layer_type == LinkLayerType::Ether,
            ..Self::default()
        };
        for attribute in &message.attributes {
            if let LinkAttribute::Controller(index) = attribute {
                link.controller = Some(*index);
            } else if let LinkAttribute::Promiscuity(users) = attribute {
                link.promiscuity = *users;
            } else if let LinkAttribute::Qdisc(kind) = attribute {
                link.has_qdisc = kind != "noqueue";
            } else if let LinkAttribute::LinkInfo(infos) = attribute {
                infos.iter().for_each(|info| link.read_vxlan(info));
            }
        }
        link
    }

    fn read_vxlan(&mut self, info: &LinkInfo) {
        let LinkInfo::Data(InfoData::Vxlan(settings)) = info else {
            return;
        };
        for setting in settings {
            if let InfoVxlan::Port(port) = setting {
                self.port = *port;
            } else if let InfoVxlan::PortRange(range) = setting {
                self.source_port_span = range.high.saturating_sub(range.low);
            }
        }
    }
}

pub(super) struct Netlink {
    requests: Socket,
    /// Receives the notifications about interfaces, qdiscs and filters.
    notifications: Socket,
}

impl Netlink {
    pub(super) fn open() -> io::Result<Self> {
        let requests = Socket::new(NETLINK_ROUTE)?;
        requests.connect(&SocketAddr::new(0, 0))?;
        requests.set_nonblocking(true)?;
        let notifications = Socket::new(NETLINK_ROUTE)?;
        let groups = libc::RTMGRP_LINK | libc::RTMGRP_TC;
        notifications.bind(&SocketAddr::new(0, groups.cast_unsigned()))?;
        notifications.set_nonblocking(true)?;
        Ok(Self {
            requests,
            notifications,
        })
    }

    /// Returns the descriptor that is readable while [`Self::has_changed`] would return true.
    pub(super) fn changes(&self) -> BorrowedFd<'_> {
        self.notifications.as_fd()
    }

    /// Whether there were notifications since the last call. Lost ones count too.
    pub(super) fn has_changed(&self) -> bool {
        drain(&self.notifications)
    }

    pub(super) fn link(&self, index: u32) -> io::Result<Option<Link>> {
        let mut request = LinkMessage::default();
        request.header.index = index;
        self.get_link(request)
    }

    pub(super) fn link_named(&self, name: &str) -> io::Result<Option<Link>> {
        let mut request = LinkMessage::default();
        let name = LinkAttribute::IfName(name.to_owned());
        request.attributes.push(name);
        self.get_link(request)
    }

    fn get_link(&self, request: LinkMessage) -> io::Result<Option<Link>> {
        let Some(Message::NewLink(found)) = self.get(Message::GetLink(request))? else {
            return Ok(None);
        };
        Ok(Some(Link::decode(&found)))
    }

    /// Returns the index of the port to which a bridge forwards frames for this MAC address.
    pub(super) fn port_of(&self, bridge: u32, mac: &[u8]) -> io::Result<Option<u32>> {
        let mut request = NeighbourMessage::default();
        request.header.family = AddressFamily::Bridge;
        request.attributes = vec![
            NeighbourAttribute::LinkLayerAddress(mac.to_vec()),
            NeighbourAttribute::Controller(bridge),
        ];
        let Some(Message::NewNeighbour(found)) = self.get(Message::GetNeighbour(request))? else {
            return Ok(None);
        };
        Ok(Some(found.header.ifindex))
    }

    /// Returns the index of the interface by which the host sends to an address.
    pub(super) fn interface_to(&self, address: Ipv4Addr) -> io::Result<u32> {
        let mut request = RouteMessage::default();
        request.header.address_family = AddressFamily::Inet;
        request.header.destination_prefix_length = 32;
        request.attributes = vec![RouteAttribute::Destination(RouteAddress::Inet(address))];
        if let Some(Message::NewRoute(route)) = self.get(Message::GetRoute(request))? {
            for attribute in route.attributes {
                if let RouteAttribute::Oif(index) = attribute {
                    return Ok(index);
                }
            }
        }
        Err(io::ErrorKind::NetworkUnreachable.into())
    }

    /// Returns the priorities of the filters on a tc hook of an interface.
    pub(super) fn filter_priorities(&self, index: u32, hook: u16) -> io::Result<Vec<u16>> {
        let mut request = TcMessage::default();
        request.header.index = index.cast_signed();
        request.header.parent = TcHandle::new(TcHandle::CLSACT.major, hook);
        let mut priorities = Vec::new();
        for row in self.ask(Message::GetFilter(request), NLM_F_DUMP)? {
            if let Message::NewFilter(filter) = row {
                priorities.push((filter.header.info >> 16) as u16);
            }
        }
        Ok(priorities)
    }

    /// Asks for one object. Returns `None` if it does not exist.
    fn get(&self, request: Message) -> io::Result<Option<Message>> {
        match self.ask(request, 0) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENODEV | libc::ENOENT)) => {
                Ok(None)
            }
            rows => Ok(rows?.pop()),
        }
    }

    /// Sends a request, and reads its answer.
    fn ask(&self, request: Message, flags: u16) -> io::Result<Vec<Message>> {
        let mut request = NetlinkMessage::from(request);
        request.header.flags = NLM_F_REQUEST | flags;
        let mut bytes = Vec::new();
        request.emit(&mut bytes).map_err(io::Error::other)?;
        // A request that has failed may have left a part of its answer.
        drain(&self.requests);
        self.requests.send(&bytes, 0)?;

        let mut rows = Vec::new();
        loop {
            let (datagram, _) = self.requests.recv_from_full()?;
            let mut rest = datagram.as_slice();
            while let Ok(buffer) = NetlinkBuffer::new(rest) {
                let length = buffer.length() as usize;
                let row = NetlinkMessage::deserialize(&rest[..length]).map_err(io::Error::other)?;
                if let NetlinkPayload::InnerMessage(row) = row.payload {
                    rows.push(row);
                } else if let NetlinkPayload::Error(error) = row.payload {
                    return Err(error.to_io());
                } else {
                    return Ok(rows);
                }
                rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
            }
            if flags & NLM_F_DUMP == 0 {
                return Ok(rows);
            }
        }
    }
}

/// Discards what a socket has received. Returns whether there was something, or something is lost.
fn drain(socket: &Socket) -> bool {
    let mut has_received = false;
    loop {
        match socket.recv(&mut [0; 1], 0) {
            Err(error) if error.raw_os_error() != Some(libc::ENOBUFS) => return has_received,
            Ok(_) | Err(_) => has_received = true,
        }
    }
}
