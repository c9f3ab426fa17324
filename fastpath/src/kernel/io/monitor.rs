//! Listens for netlink notifications, so that the reconciler notices changes by other programs.
//!
//! A notification only says which part of the state to observe again. So when notifications are
//! lost (`ENOBUFS`), the reconciler simply observes everything. The only queue is the kernel's
//! socket buffer.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use libc::{NETLINK_NETFILTER, NETLINK_ROUTE};
use netlink_packet_core::{NetlinkBuffer, NetlinkMessage, NetlinkPayload, NlasIterator};
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourMessage};
use netlink_packet_route::route::{RouteAttribute, RouteMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use netlink_sys::{AsyncSocket, SocketAddr, TokioSocket};
use nix::sys::socket::{setsockopt, sockopt};
use tokio::time::{Instant, sleep_until, timeout_at};
use weft_nftables::NOTIFICATION_GROUPS;

use super::addresses;
use crate::MacAddr;
use crate::error::{Error, TEMPORARY};
use crate::io::bpf::{ACCEPT, DROP, EQUAL, SHORT_AT, step};
use crate::io::{routes, sys};
use crate::link::io::fdb::{NEIGHBOUR_MARK, ip};
use crate::pipeline::LEAK_TABLES;
use crate::vip::io::vip_mark;

/// How long notifications are coalesced before they are reported. Attaching one container causes a
/// dozen notifications.
const COLLECT: Duration = Duration::from_millis(100);
/// The maximum number of messages that are read before other tasks may run.
const BATCH: usize = 4096;
/// The room for unread notifications in bytes: enough for the removal of some hundred containers.
const RECEIVE_BUFFER: usize = 1 << 20;

/// The type of the notification that an nftables table was deleted (`NFT_MSG_DELTABLE` of
/// `NFNL_SUBSYS_NFTABLES`).
const TABLE_DELETED: u16 = 0x0a02;

/// From `linux/if_link.h`, `linux/rtnetlink.h` and `linux/netconf.h`.
const IFLA_EVENT_FEATURES: u32 = 2;
const RTM_DELNETCONF: u16 = 81;
const RTM_NEWCHAIN: u16 = 100;
const RTM_DELCHAIN: u16 = 101;
const NETCONFA_IFINDEX: u16 = 1;

/// The rtnetlink multicast groups that the monitor joins.
const ROUTE_GROUPS: [u32; 11] = [
    libc::RTNLGRP_TC,
    libc::RTNLGRP_LINK,
    libc::RTNLGRP_NEIGH,
    libc::RTNLGRP_IPV4_IFADDR,
    libc::RTNLGRP_IPV6_IFADDR,
    libc::RTNLGRP_IPV4_ROUTE,
    libc::RTNLGRP_IPV6_ROUTE,
    libc::RTNLGRP_IPV4_RULE,
    libc::RTNLGRP_IPV6_RULE,
    libc::RTNLGRP_IPV4_NETCONF,
    libc::RTNLGRP_IPV6_NETCONF,
];

/// A notification that kernel state has changed, whether by Weft or by another program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KernelNotification {
    /// An address, or a setting for all interfaces, has changed.
    Links,
    /// The interface with this index, or one of its settings, has changed.
    Link(u32),
    /// A qdisc or a tc filter was removed from the interface with this index.
    FilterRemoved(u32),
    /// An nftables table has changed.
    Firewall,
    /// A route to this destination was added or removed.
    Route(IpNet),
    /// A routing rule was added or removed.
    RoutingRule,
    /// The FDB entry for this address was removed from a bridge.
    EntryRemoved(MacAddr),
    /// The FDB entry with this address and this VTEP was removed from a VXLAN device.
    VtepRemoved(MacAddr, IpAddr),
    /// Our neighbour entry for this address was removed.
    NeighbourRemoved(IpAddr),
    /// Notifications were lost, so anything may have changed.
    Lost,
}

/// Receives and coalesces netlink notifications.
pub struct Monitor {
    socket: TokioSocket,
    buffer: Vec<u8>,
    /// The length of the last datagram in the buffer.
    length: usize,
    /// When to report the pending notifications. The deadline is stored here so that it survives
    /// cancellation of [`Self::changed`].
    due: Option<Instant>,
    notifications: BTreeSet<KernelNotification>,
    /// The function that parses a netlink message into a notification.
    read: fn(&[u8]) -> Option<KernelNotification>,
    /// Whether the deletion of an nftables table is reported without waiting for `COLLECT`, because
    /// traffic may pass unfiltered until the reconciler restores the table.
    watches_tables: bool,
}

impl Monitor {
    /// Subscribes to changes of links, addresses, routes and FDB entries in the namespace of the
    /// calling thread.
    ///
    /// # Errors
    /// Fails if a netlink socket cannot be opened.
    pub fn of_links() -> Result<Self, Error> {
        // `bind` takes a bit mask, and the groups are numbered from 1.
        let groups = ROUTE_GROUPS
            .iter()
            .fold(0, |mask, group| mask | 1 << (group - 1));
        let monitor = Self::listen(NETLINK_ROUTE, groups, read_route_message)?;
        sys::filter(&monitor.socket, &without_new_entries()).map_err(|error| failed(&error))?;
        Ok(monitor)
    }

    /// Subscribes to changes of any nftables table in the namespace of the calling thread.
    ///
    /// # Errors
    /// Fails if a netfilter netlink socket cannot be opened.
    pub fn of_firewall() -> Result<Self, Error> {
        let monitor = Self::listen(NETLINK_NETFILTER, NOTIFICATION_GROUPS, |_| {
            Some(KernelNotification::Firewall)
        })?;
        Ok(Self {
            watches_tables: true,
            ..monitor
        })
    }

    fn listen(
        protocol: i32,
        groups: u32,
        read: fn(&[u8]) -> Option<KernelNotification>,
    ) -> Result<Self, Error> {
        let opening = |error: io::Error| Error::kernel("netlink monitor", "open", &error);
        let socket = TokioSocket::new(protocol).map_err(opening)?;
        socket
            .socket_ref()
            .bind(&SocketAddr::new(0, groups))
            .map_err(opening)?;
        // This fails in a user namespace. The default buffer only overflows sooner, which is
        // reported as `Lost`.
        let _ = setsockopt(socket.socket_ref(), sockopt::RcvBufForce, &RECEIVE_BUFFER);
        Ok(Self {
            socket,
            buffer: vec![0; 8192],
            length: 0,
            due: None,
            notifications: BTreeSet::new(),
            read,
            watches_tables: false,
        })
    }

    /// Waits for notifications, and returns all that have arrived since the previous result.
    /// Cancel-safe.
    ///
    /// # Errors
    /// Fails if the socket is broken. The caller should open a new monitor and observe everything.
    pub async fn changed(&mut self) -> Result<BTreeSet<KernelNotification>, Error> {
        let due = match self.due {
            Some(due) => due,
            None => {
                self.receive().await?;
                *self.due.insert(Instant::now() + COLLECT)
            }
        };
        if self.watches_tables {
            // If notifications were lost, a deletion may be among them.
            while !deletes_table(&self.buffer[..self.length])
                && !self.notifications.contains(&KernelNotification::Lost)
            {
                let Ok(received) = timeout_at(due, self.receive()).await else {
                    break;
                };
                received?;
            }
        } else {
            sleep_until(due).await;
        }
        self.pending()
    }

    /// Returns the notifications that have arrived since the previous result, without waiting.
    ///
    /// # Errors
    /// As [`Self::changed`].
    pub fn pending(&mut self) -> Result<BTreeSet<KernelNotification>, Error> {
        for _ in 0..BATCH {
            self.length = 0;
            // Read the socket directly. Through tokio, the cooperative budget would run out after a
            // few dozen reads, and the socket would appear to be empty.
            let socket = self.socket.socket_ref();
            match socket.recv(&mut self.buffer, libc::MSG_DONTWAIT) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                received => self.note(received)?,
            }
        }
        self.due = None;
        Ok(std::mem::take(&mut self.notifications))
    }

    async fn receive(&mut self) -> Result<(), Error> {
        self.length = 0;
        let received = poll_fn(|context| self.socket.poll_recv(context, &mut self.buffer)).await;
        self.note(received)
    }

    /// Handles the result of one socket read. Records the received notification, or `Lost` if the
    /// kernel has dropped notifications.
    fn note(&mut self, received: io::Result<usize>) -> Result<(), Error> {
        match received {
            Ok(length) => {
                self.length = length;
                self.notifications
                    .extend((self.read)(&self.buffer[..length]));
            }
            Err(error) if was_lost(&error) => self.notifications.extend([KernelNotification::Lost]),
            Err(error) => return Err(failed(&error)),
        }
        Ok(())
    }
}

/// Whether one of the netlink messages in a datagram reports that an nftables table was deleted.
fn deletes_table(mut datagram: &[u8]) -> bool {
    while let Ok(message) = NetlinkBuffer::new(datagram) {
        if message.message_type() == TABLE_DELETED {
            return true;
        }
        let aligned = (message.length() as usize).next_multiple_of(4);
        datagram = datagram.get(aligned..).unwrap_or_default();
    }
    false
}

/// Classifies an rtnetlink notification. It is parsed only if its type alone does not decide.
fn read_route_message(bytes: &[u8]) -> Option<KernelNotification> {
    let Ok(raw) = NetlinkBuffer::new(bytes) else {
        return Some(KernelNotification::Links);
    };
    match raw.message_type() {
        libc::RTM_NEWRULE | libc::RTM_DELRULE => return Some(KernelNotification::RoutingRule),
        libc::RTM_NEWROUTE | libc::RTM_DELROUTE | libc::RTM_DELNEIGH | libc::RTM_NEWADDR => {}
        libc::RTM_DELQDISC | libc::RTM_DELTFILTER => {
            // `struct tcmsg` has the family in 4 bytes, and then the index.
            let index = raw.payload().get(4..)?.first_chunk()?;
            return Some(KernelNotification::FilterRemoved(u32::from_ne_bytes(
                *index,
            )));
        }
        libc::RTM_NEWQDISC..=libc::RTM_GETACTION | RTM_NEWCHAIN | RTM_DELCHAIN => return None,
        libc::RTM_NEWLINK if is_feature_change_of_bridge(raw.payload()) => return None,
        kind => {
            let index = interface_of(kind, raw.payload());
            return Some(index.map_or(KernelNotification::Links, KernelNotification::Link));
        }
    }
    let NetlinkPayload::InnerMessage(message) = NetlinkMessage::deserialize(bytes).ok()?.payload
    else {
        return None;
    };
    match message {
        RouteNetlinkMessage::NewRoute(route) | RouteNetlinkMessage::DelRoute(route) => {
            let destination = routes::destination(&route).filter(|_| !is_against_leaks(&route));
            destination.map(KernelNotification::Route)
        }
        // Ignore address notifications for VIPs, because every refresh of a VIP's lifetime causes
        // one.
        RouteNetlinkMessage::NewAddress(address) if vip_mark(&address).is_some() => None,
        RouteNetlinkMessage::NewAddress(_) => Some(KernelNotification::Links),
        RouteNetlinkMessage::DelNeighbour(entry) => removed(&entry),
        _ => None,
    }
}

/// Whether a link message only reports that a bridge has recomputed its offloads, as it does for
/// each port that comes or goes.
fn is_feature_change_of_bridge(payload: &[u8]) -> bool {
    let attributes = payload
        .get(size_of::<libc::ifinfomsg>()..)
        .unwrap_or_default();
    attribute(attributes, libc::IFLA_EVENT) == Some(&IFLA_EVENT_FEATURES.to_ne_bytes())
        && attribute(attributes, libc::IFLA_LINKINFO)
            .and_then(|info| attribute(info, libc::IFLA_INFO_KIND))
            == Some(b"bridge\0")
}

/// Returns the value of a netlink attribute.
fn attribute(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    let mut all = NlasIterator::new(attributes).ok()?;
    Some(all.find(|one| one.kind_bare() == kind)?.value())
}

/// Returns the index of the one interface that a link or netconf message is about.
fn interface_of(kind: u16, payload: &[u8]) -> Option<u32> {
    // Both `struct ifinfomsg` and the padded `struct netconfmsg` have the family in 4 bytes.
    let rest = payload.get(4..)?;
    let index = match kind {
        libc::RTM_NEWLINK | libc::RTM_DELLINK => *rest.first_chunk()?,
        libc::RTM_NEWNETCONF | RTM_DELNETCONF => {
            *attribute(rest, NETCONFA_IFINDEX)?.first_chunk()?
        }
        _ => return None,
    };
    // The sysctls `all` and `default` have negative indexes.
    i32::from_ne_bytes(index).try_into().ok()
}

/// Whether a route is one of ours that come and go with containers. Each would otherwise cause a
/// dump of all routes. The resync restores them.
fn is_against_leaks(route: &RouteMessage) -> bool {
    route.attributes.iter().any(|attribute| {
        matches!(attribute, RouteAttribute::Table(table) if table.to_be_bytes()[0] == LEAK_TABLES)
    })
}

/// Classifies the removal of an FDB or neighbour entry; `None` for a neighbour that is not ours.
fn removed(entry: &NeighbourMessage) -> Option<KernelNotification> {
    let mut attributes = entry.attributes.iter();
    let destination = attributes.find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(address) => ip(address),
        _ => None,
    });
    if entry.header.family == AddressFamily::Bridge {
        let mac = addresses::mac(entry)?;
        return Some(match destination {
            Some(vtep) => KernelNotification::VtepRemoved(mac, vtep),
            None => KernelNotification::EntryRemoved(mac),
        });
    }
    let is_ours = entry
        .attributes
        .contains(&NeighbourAttribute::Protocol(NEIGHBOUR_MARK));
    destination
        .filter(|_| is_ours)
        .map(KernelNotification::NeighbourRemoved)
}

/// Returns a BPF program that drops `RTM_NEWNEIGH` notifications, because the router's own writes
/// cause thousands of them. `nlmsg_type` is at offset 4.
fn without_new_entries() -> [libc::sock_filter; 4] {
    // BPF loads are big-endian, while netlink uses host byte order.
    let new_entry = u32::from(u16::from_be_bytes(libc::RTM_NEWNEIGH.to_ne_bytes()));
    [
        step(SHORT_AT, 0, 0, 4),
        step(EQUAL, 0, 1, new_entry),
        DROP,
        ACCEPT,
    ]
}

/// Whether a receive error means only that notifications were lost. The socket remains usable after
/// such an error.
pub(super) fn was_lost(error: &io::Error) -> bool {
    error
        .raw_os_error()
        .is_some_and(|errno| TEMPORARY.contains(&errno))
}

fn failed(error: &io::Error) -> Error {
    Error::kernel("netlink monitor", "read", error)
}
