//! Lists and deletes conntrack entries over ctnetlink.
//!
//! NAT rules see only the first packet of a connection; later packets follow its conntrack entry
//! for as long as traffic keeps it alive. A rule change therefore affects an existing connection
//! only once the entry is deleted.

mod bypass;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::PoisonError;

use crate::decode::{self, address};
use crate::hook::Hook;
use crate::io::DELETING;
use crate::io::socket::Socket;
use crate::ip_version::IpVersion;
use crate::uapi::{NFPROTO_UNSPEC, NFT_MSG_GETCHAIN, NFTA_CHAIN_TABLE};
use crate::wire::{Attributes, attribute, text};
pub use bypass::{TcpTimeouts, Tuple};

/// Constants from `linux/netfilter/nfnetlink_conntrack.h`.
const NFNL_SUBSYS_CTNETLINK: u16 = 1;
const IPCTNL_MSG_CT_GET: u16 = 1;
const IPCTNL_MSG_CT_DELETE: u16 = 2;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;
const CTA_FILTER: u16 = 25;
const CTA_FILTER_ORIG_FLAGS: u16 = 1;
const CTA_FILTER_REPLY_FLAGS: u16 = 2;
/// The flag of a filter that compares the source address (`nf_conntrack_netlink.c`).
const FILTER_SOURCE: u32 = 1;
/// `NLA_F_NESTED`, on which the kernel insists for newer attributes.
const NESTED: u16 = 0x8000;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_PROTO_NUM: u16 = 1;
/// The ctnetlink attribute types of one end of a tuple, in the order: IPv4 address, IPv6 address,
/// port.
const SOURCE: [u16; 3] = [1, 3, 2];
const DESTINATION: [u16; 3] = [2, 4, 3];

/// A conntrack entry. The ports are 0 for protocols without ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flow {
    /// The IP protocol number.
    pub protocol: u8,
    /// The source of the original tuple.
    pub client: SocketAddr,
    /// The destination of the original tuple, before DNAT.
    pub destination: SocketAddr,
    /// The source of the reply tuple. It differs from `destination` after DNAT.
    pub server: SocketAddr,
    /// The destination of the reply tuple. It differs from the address of `client` after SNAT.
    pub source: IpAddr,
}

impl Flow {
    fn decode(entry: &[u8]) -> Option<Self> {
        let original = attribute(entry, CTA_TUPLE_ORIG)?;
        let reply = attribute(entry, CTA_TUPLE_REPLY)?;
        Some(Self {
            protocol: *attribute(attribute(original, CTA_TUPLE_PROTO)?, CTA_PROTO_NUM)?.first()?,
            client: end(original, SOURCE)?,
            destination: end(original, DESTINATION)?,
            server: end(reply, SOURCE)?,
            source: end(reply, DESTINATION)?.ip(),
        })
    }
}

/// Decodes the [`SOURCE`] or the [`DESTINATION`] of a tuple.
fn end(tuple: &[u8], [ipv4, ipv6, port]: [u16; 3]) -> Option<SocketAddr> {
    let addresses = attribute(tuple, CTA_TUPLE_IP)?;
    let address = address(attribute(addresses, ipv4).or_else(|| attribute(addresses, ipv6))?)?;
    let port = attribute(attribute(tuple, CTA_TUPLE_PROTO)?, port).and_then(<[u8]>::first_chunk);
    Some(SocketAddr::new(
        address,
        port.map_or(0, |bytes| u16::from_be_bytes(*bytes)),
    ))
}

/// The conntrack table of one network namespace.
pub struct Conntrack {
    entries: Socket,
    /// The sockets for deleting conntrack entries. They are separate from the dump socket, so that
    /// entries can be deleted while the dump is running, without buffering it.
    ipv4: Socket,
    ipv6: Socket,
    /// An nf_tables socket, for [`Self::others_translate`].
    chains: Socket,
}

impl Conntrack {
    /// Opens netlink sockets in the calling thread's network namespace. This does not enable
    /// conntrack.
    ///
    /// # Errors
    /// The kernel lacks nfnetlink.
    pub fn open() -> io::Result<Self> {
        let open = |family| Socket::open_subsystem(NFNL_SUBSYS_CTNETLINK, family);
        Ok(Self {
            entries: open(NFPROTO_UNSPEC)?,
            ipv4: open(IpVersion::V4.family())?,
            ipv6: open(IpVersion::V6.family())?,
            chains: Socket::open(NFPROTO_UNSPEC)?,
        })
    }

    /// Deletes the entries that match `is_stale` and returns their number. This dumps the whole
    /// conntrack table, so it can block for a long time on a busy host.
    ///
    /// # Errors
    /// The kernel lacks `nf_conntrack_netlink` or rejects a request. Some entries may already have
    /// been deleted.
    pub fn delete(&self, is_stale: impl Fn(&Flow) -> bool) -> io::Result<usize> {
        self.delete_among(&self.entries, |_| {}, is_stale)
    }

    /// Deletes the entries whose [client](Flow::client) or [server](Flow::server) has this address,
    /// and returns their number. The kernel leaves most others out of its dumps, which is several
    /// times faster than [`Self::delete`], but it still walks the whole table.
    ///
    /// # Errors
    /// As [`Self::delete`].
    pub fn delete_of(&self, address: IpAddr) -> io::Result<usize> {
        let is_stale = |flow: &Flow| [flow.client.ip(), flow.server.ip()].contains(&address);
        if address.is_ipv6() {
            // The filter of many kernels selects all IPv6 addresses but the given one.
            let dumps = self.entries.for_family(IpVersion::V6.family());
            return self.delete_among(&dumps, |_| {}, is_stale);
        }
        let dumps = self.entries.for_family(IpVersion::V4.family());
        let mut deleted = 0;
        for (tuple, flags) in [
            (CTA_TUPLE_ORIG, CTA_FILTER_ORIG_FLAGS),
            (CTA_TUPLE_REPLY, CTA_FILTER_REPLY_FLAGS),
        ] {
            let filter = |request: &mut Attributes<'_>| {
                request.nest(tuple, |tuple| {
                    let kinds = [SOURCE[0], SOURCE[1]];
                    tuple.nest(CTA_TUPLE_IP, |ip| bypass::put_address(ip, kinds, address));
                });
                request.nest(CTA_FILTER | NESTED, |filter| {
                    filter.put(flags, &FILTER_SOURCE.to_ne_bytes());
                });
            };
            deleted += self.delete_among(&dumps, filter, is_stale)?;
        }
        Ok(deleted)
    }

    fn delete_among(
        &self,
        dumps: &Socket,
        filter: impl FnOnce(&mut Attributes<'_>),
        is_stale: impl Fn(&Flow) -> bool,
    ) -> io::Result<usize> {
        let _deleting = DELETING.read().unwrap_or_else(PoisonError::into_inner);
        let mut deleted = 0;
        let mut failure = None;
        let delete_if_stale = |entry: &[u8]| {
            let Some(flow) = Flow::decode(entry).filter(&is_stale) else {
                return;
            };
            match delete(self.socket_for(flow.client.ip()), entry) {
                Ok(()) => deleted += 1,
                // The entry has just expired.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => failure = Some(error),
            }
        };
        dumps.dump(IPCTNL_MSG_CT_GET, filter, delete_if_stale)?;
        failure.map_or(Ok(deleted), Err)
    }

    /// Returns the socket for requests about one entry that has this address.
    fn socket_for(&self, address: IpAddr) -> &Socket {
        match address {
            IpAddr::V4(_) => &self.ipv4,
            IpAddr::V6(_) => &self.ipv6,
        }
    }

    /// Whether any table other than `own_table` has a NAT chain on a hook where DNAT is possible.
    ///
    /// # Errors
    /// The kernel lacks nf_tables or rejects the request, or a concurrent change interrupts the
    /// dump.
    pub fn others_translate(&self, own_table: &str) -> io::Result<bool> {
        let mut found = false;
        self.chains.dump(
            NFT_MSG_GETCHAIN,
            |_| {},
            |message| {
                let table = text(message, NFTA_CHAIN_TABLE).filter(|table| table != own_table);
                let base = table.and_then(|table| decode::chain(message, &table)?.1.base);
                found |= base.is_some_and(|base| {
                    base.kind == "nat" && base.hook != Hook::Postrouting as u32
                });
            },
        )?;
        Ok(found)
    }
}

/// Deletes one conntrack entry. `entry` must contain the original tuple: a request without it
/// flushes the whole table.
fn delete(socket: &Socket, entry: &[u8]) -> io::Result<()> {
    socket.command(IPCTNL_MSG_CT_DELETE, |request| {
        for kind in [CTA_TUPLE_ORIG, CTA_ZONE, CTA_ID] {
            if let Some(value) = attribute(entry, kind) {
                request.put(kind, value);
            }
        }
    })
}
