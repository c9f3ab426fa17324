//! The kernel's records of connections (conntrack).
//!
//! Rules translate only the first packet of a connection. All others follow the record, for as long as packets keep coming.
//! So a change of the rules reaches an existing connection only when its record is deleted.

use std::io;
use std::net::SocketAddr;

use crate::decode::{self, address};
use crate::io::socket::Socket;
use crate::number::{NFT_MSG_GETCHAIN, NFTA_CHAIN_TABLE};
use crate::wire::{attribute, text};
use crate::words::{Hook, IpVersion};

/// The numbers of `linux/netfilter/nfnetlink_conntrack.h`.
const NFNL_SUBSYS_CTNETLINK: u16 = 1;
const IPCTNL_MSG_CT_GET: u16 = 1;
const IPCTNL_MSG_CT_DELETE: u16 = 2;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_PROTO_NUM: u16 = 1;
/// The attributes for the IPv4 address, the IPv6 address and the port of each end.
const SOURCE: [u16; 3] = [1, 3, 2];
const DESTINATION: [u16; 3] = [2, 4, 3];
/// `NFPROTO_UNSPEC`.
const ALL_FAMILIES: u8 = 0;

/// The record of one connection. In protocols without ports, the ports are 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flow {
    /// The number of the IP protocol.
    pub protocol: u8,
    /// Who began the connection.
    pub client: SocketAddr,
    /// Where the client sends its packets.
    pub destination: SocketAddr,
    /// Who gets them. It differs from `destination` if the connection is translated.
    pub server: SocketAddr,
}

impl Flow {
    fn decode(record: &[u8]) -> Option<Self> {
        let (original, reply) = (attribute(record, CTA_TUPLE_ORIG)?, attribute(record, CTA_TUPLE_REPLY)?);
        Some(Self {
            protocol: *attribute(attribute(original, CTA_TUPLE_PROTO)?, CTA_PROTO_NUM)?.first()?,
            client: end(original, SOURCE)?,
            destination: end(original, DESTINATION)?,
            server: end(reply, SOURCE)?,
        })
    }
}

fn end(tuple: &[u8], [ipv4, ipv6, port]: [u16; 3]) -> Option<SocketAddr> {
    let addresses = attribute(tuple, CTA_TUPLE_IP)?;
    let address = address(attribute(addresses, ipv4).or_else(|| attribute(addresses, ipv6))?)?;
    let port = attribute(attribute(tuple, CTA_TUPLE_PROTO)?, port).and_then(<[u8]>::first_chunk);
    Some(SocketAddr::new(address, port.map_or(0, |bytes| u16::from_be_bytes(*bytes))))
}

/// The connection tracking of one namespace.
pub struct Conntrack {
    records: Socket,
    /// These two delete records while the list is read, so that none has to be kept in memory.
    ipv4: Socket,
    ipv6: Socket,
    chains: Socket,
}

impl Conntrack {
    /// Connects to the namespace of the calling thread. That does not switch tracking on.
    ///
    /// # Errors
    /// When the kernel has no netfilter netlink.
    pub fn open() -> io::Result<Self> {
        let open = |family| Socket::open_subsystem(NFNL_SUBSYS_CTNETLINK, family);
        Ok(Self {
            records: open(ALL_FAMILIES)?,
            ipv4: open(IpVersion::V4.family())?,
            ipv6: open(IpVersion::V6.family())?,
            chains: Socket::open(ALL_FAMILIES)?,
        })
    }

    /// Deletes the stale records, and returns how many there were. It reads all records,
    /// so it can block for a long time on a busy host.
    ///
    /// # Errors
    /// When the kernel lacks the module `nf_conntrack_netlink`, or refuses. Some records may have been deleted by then.
    pub fn delete(&self, is_stale: impl Fn(&Flow) -> bool) -> io::Result<usize> {
        let (mut deleted, mut failure) = (0, None);
        self.records.list(
            IPCTNL_MSG_CT_GET,
            |_| {},
            |record| {
                let Some(flow) = Flow::decode(record).filter(&is_stale) else { return };
                match delete(if flow.client.is_ipv4() { &self.ipv4 } else { &self.ipv6 }, record) {
                    Ok(()) => deleted += 1,
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {} // It has just expired.
                    Err(error) => failure = Some(error),
                }
            },
        )?;
        failure.map_or(Ok(deleted), Err)
    }

    /// Whether a table other than the named one has a chain that can translate destinations.
    ///
    /// # Errors
    /// When the kernel has no nf_tables, or refuses, or the chains change while they are read.
    pub fn others_translate(&self, own_table: &str) -> io::Result<bool> {
        let mut found = false;
        self.chains.list(
            NFT_MSG_GETCHAIN,
            |_| {},
            |message| {
                let table = text(message, NFTA_CHAIN_TABLE).filter(|table| table != own_table);
                let base = table.and_then(|table| decode::chain(message, &table)?.1.base);
                found |= base.is_some_and(|base| base.kind == "nat" && base.hook != Hook::Postrouting as u32);
            },
        )?;
        Ok(found)
    }
}

/// Deletes a record, which must have its original tuple: a request without one would delete all records.
fn delete(socket: &Socket, record: &[u8]) -> io::Result<()> {
    socket.command(IPCTNL_MSG_CT_DELETE, |request| {
        for kind in [CTA_TUPLE_ORIG, CTA_ZONE, CTA_ID] {
            if let Some(value) = attribute(record, kind) {
                request.put(kind, value);
            }
        }
    })
}
