//! Reports the MAC addresses that the bridge learns on local ports, so that the router can announce
//! them.
//!
//! Besides the container itself, a port may have nested bridges, virtual machines or macvlan
//! interfaces behind it. The bridge learns their addresses from their frames, and removes the FDB
//! entries after five idle minutes or when the port is deleted. It sends a netlink notification for
//! each change.
//!
//! A socket filter drops the notifications for the thousands of FDB entries that the router writes
//! itself. The filter matches on the ifindex of the uplinks (the VXLAN and sleeve ports), so it is
//! reinstalled when an uplink has been recreated.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;

use libc::{NETLINK_ROUTE, RTMGRP_NEIGH};
use netlink_packet_core::{NetlinkBuffer, NetlinkMessage, NetlinkPayload};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourMessage};
use netlink_sys::{AsyncSocket, SocketAddr, TokioSocket};

use super::Fastpath;
use super::monitor::was_lost;
use crate::MacAddr;
use crate::error::Error;
use crate::io::bpf::{ACCEPT, ANY_OF, BYTE_AT, DROP, EQUAL, SHORT_AT, WORD_AT, step};
use crate::io::netlink::Kernel;
use crate::io::sys;
use crate::names::BridgeName;
use crate::uplink::UplinkPort;

/// A change to a MAC address on a local port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddressChange {
    /// The bridge has learned the address, or it has moved here from another port.
    Learned {
        /// The address.
        mac: MacAddr,
        /// The name of the port, which is the host veth of a container.
        port: String,
    },
    /// The FDB entry has aged out, or its port was deleted.
    Forgotten {
        /// The address.
        mac: MacAddr,
    },
    /// Notifications were lost. Resynchronise with
    /// [`KernelEntries::learned`](crate::KernelEntries::learned).
    Lost,
}

/// Reports changes to the MAC addresses on local ports.
pub struct AddressMonitor {
    socket: TokioSocket,
    kernel: Kernel,
    bridge: BridgeName,
    buffer: Vec<u8>,
    changes: VecDeque<AddressChange>,
}

impl AddressMonitor {
    /// Subscribes to FDB notifications. Afterwards, read the existing addresses with
    /// [`KernelEntries::learned`](crate::KernelEntries::learned).
    ///
    /// # Errors
    /// Fails if a netlink socket cannot be opened.
    pub fn open(fastpath: &Fastpath) -> Result<Self, Error> {
        let opening = |error: io::Error| Error::kernel("FDB monitor", "open", &error);
        let socket = TokioSocket::new(NETLINK_ROUTE).map_err(opening)?;
        let kernel = fastpath.kernel.clone();
        let bridge = fastpath.bridge.clone();
        // Filter before subscribing, so that no unfiltered notification is queued.
        filter(&socket, &kernel, &bridge)?;
        socket
            .socket_ref()
            .bind(&SocketAddr::new(0, RTMGRP_NEIGH.cast_unsigned()))
            .map_err(opening)?;
        Ok(Self {
            socket,
            kernel,
            bridge,
            buffer: vec![0; 8192],
            changes: VecDeque::new(),
        })
    }

    /// Waits for the next change. Cancel-safe.
    ///
    /// # Errors
    /// Fails if the socket is broken. The caller should open a new monitor.
    pub async fn next(&mut self) -> Result<AddressChange, Error> {
        loop {
            if let Some(change) = self.changes.pop_front() {
                return Ok(change);
            }
            match poll_fn(|context| self.socket.poll_recv(context, &mut self.buffer)).await {
                Ok(length) => self.read(length)?,
                Err(error) if was_lost(&error) => return Ok(AddressChange::Lost),
                Err(error) => return Err(Error::kernel("FDB monitor", "read", &error)),
            }
        }
    }

    /// Reads one datagram, which may hold several messages.
    fn read(&mut self, length: usize) -> Result<(), Error> {
        let datagram = self.buffer[..length].to_vec();
        let mut rest = datagram.as_slice();
        while let Ok(buffer) = NetlinkBuffer::new(&rest) {
            let length = usize::try_from(buffer.length())
                .unwrap_or(rest.len())
                .next_multiple_of(4);
            if let Ok(parsed) = NetlinkMessage::<RouteNetlinkMessage>::parse_buffer(&buffer)
                && let NetlinkPayload::InnerMessage(message) = parsed.payload
            {
                self.handle_message(&message)?;
            }
            rest = rest.get(length..).unwrap_or_default();
        }
        Ok(())
    }

    fn handle_message(&mut self, message: &RouteNetlinkMessage) -> Result<(), Error> {
        let (entry, is_new) = match message {
            RouteNetlinkMessage::NewNeighbour(entry) => (entry, true),
            RouteNetlinkMessage::DelNeighbour(entry) => (entry, false),
            _ => return Ok(()),
        };
        let Some(mac) = mac(entry).filter(|_| self.is_ours(entry)) else {
            return Ok(());
        };
        if !is_new {
            self.changes.push_back(AddressChange::Forgotten { mac });
            return Ok(());
        }
        // If the port is already gone, a deletion notification follows.
        let Ok(port) = sys::name(self.kernel.socket()?, entry.header.ifindex) else {
            return Ok(());
        };
        if UplinkPort::ALL
            .iter()
            .any(|uplink| self.bridge.uplink(*uplink) == port)
        {
            // The uplink has passed the filter, so it was recreated with another ifindex.
            return filter(&self.socket, &self.kernel, &self.bridge);
        }
        self.changes.push_back(AddressChange::Learned { mac, port });
        Ok(())
    }

    /// Whether an FDB entry belongs to our bridge.
    fn is_ours(&self, entry: &NeighbourMessage) -> bool {
        let mut attributes = entry.attributes.iter();
        let bridge = attributes.find_map(|attribute| match attribute {
            NeighbourAttribute::Controller(index) => Some(*index),
            _ => None,
        });
        let Ok(socket) = self.kernel.socket() else {
            return false;
        };
        bridge.is_some_and(|index| {
            sys::name(socket, index).is_ok_and(|name| name == self.bridge.as_str())
        })
    }
}

pub(super) fn mac(entry: &NeighbourMessage) -> Option<MacAddr> {
    let mut attributes = entry.attributes.iter();
    attributes.find_map(|attribute| match attribute {
        NeighbourAttribute::LinkLayerAddress(octets) => MacAddr::from_slice(octets),
        _ => None,
    })
}

/// Installs the socket filter that passes only notifications about addresses learned on local
/// ports.
fn filter(socket: &TokioSocket, kernel: &Kernel, bridge: &BridgeName) -> Result<(), Error> {
    let index = |port: UplinkPort| sys::index(kernel.socket().ok()?, &bridge.uplink(port)).ok();
    let uplinks: Vec<u32> = UplinkPort::ALL.into_iter().filter_map(index).collect();
    sys::filter(socket, &learned_elsewhere(&uplinks))
        .map_err(|error| Error::kernel("FDB monitor", "filter", &error))
}

/// Returns a BPF program that accepts notifications about dynamic bridge FDB entries, unless the
/// entry is on one of `interfaces`.
///
/// BPF loads are big-endian, while netlink uses host byte order.
fn learned_elsewhere(interfaces: &[u32]) -> Vec<libc::sock_filter> {
    /// `NUD_NOARP` and `NUD_PERMANENT`.
    const LASTING: u16 = 0x40 | 0x80;
    // The offsets of the fields of `struct ndmsg`, which follows the 16-byte netlink header.
    const FAMILY: u32 = 16;
    const IFINDEX: u32 = 20;
    const STATE: u32 = 24;

    let state = u32::from(u16::from_be_bytes(LASTING.to_ne_bytes()));
    let bridge = libc::AF_BRIDGE.cast_unsigned();
    let mut program = vec![
        step(BYTE_AT, 0, 0, FAMILY),
        step(EQUAL, 1, 0, bridge),
        DROP,
        step(SHORT_AT, 0, 0, STATE),
        step(ANY_OF, 0, 1, state),
        DROP,
        step(WORD_AT, 0, 0, IFINDEX),
    ];
    for interface in interfaces {
        let ifindex = u32::from_be_bytes(interface.to_ne_bytes());
        program.extend([step(EQUAL, 0, 1, ifindex), DROP]);
    }
    program.push(ACCEPT);
    program
}
