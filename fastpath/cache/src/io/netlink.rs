//! The cache's questions to rtnetlink. The kernel answers inside `send`, so they block only while
//! another program changes an interface.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};

use libc::NETLINK_ROUTE;
use netlink_packet_core::{
    Emitable as _, NLM_F_DUMP, NLM_F_REQUEST, NetlinkBuffer, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::address::AddressMessage;
use netlink_packet_route::link::{LinkAttribute, LinkLayerType, LinkMessage};
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourMessage};
use netlink_packet_route::tc::{TcHandle, TcMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use netlink_sys::{Socket, SocketAddr};

/// What the cache must know about an interface.
#[derive(Debug, Default)]
pub(super) struct Link {
    pub(super) index: u32,
    /// The index of the bridge whose port it is.
    pub(super) controller: Option<u32>,
    pub(super) is_ethernet: bool,
    pub(super) is_promiscuous: bool,
    pub(super) has_qdisc: bool,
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

    pub(super) fn link(&self, name: &str) -> io::Result<Option<Link>> {
        let mut request = LinkMessage::default();
        let name = LinkAttribute::IfName(name.to_owned());
        request.attributes.push(name);
        let Some(Message::NewLink(found)) = self.get(Message::GetLink(request))? else {
            return Ok(None);
        };
        let mut link = Link {
            index: found.header.index,
            is_ethernet: found.header.link_layer_type == LinkLayerType::Ether,
            ..Link::default()
        };
        for attribute in &found.attributes {
            if let LinkAttribute::Controller(index) = attribute {
                link.controller = Some(*index);
            }
            link.is_promiscuous |= matches!(attribute, LinkAttribute::Promiscuity(1..));
            link.has_qdisc |= matches!(attribute, LinkAttribute::Qdisc(kind) if kind != "noqueue");
        }
        Ok(Some(link))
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

    pub(super) fn interfaces_with_ipv4(&self) -> io::Result<BTreeSet<u32>> {
        let mut request = AddressMessage::default();
        request.header.family = AddressFamily::Inet;
        let mut indexes = BTreeSet::new();
        for row in self.ask(Message::GetAddress(request), NLM_F_DUMP)? {
            if let Message::NewAddress(address) = row {
                indexes.insert(address.header.index);
            }
        }
        Ok(indexes)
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
