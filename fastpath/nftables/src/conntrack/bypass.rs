//! Prepares the conntrack entry of a connection whose packets mostly bypass netfilter.
//!
//! Conntrack follows a TCP connection's sequence numbers. Once it has missed segments, it takes the
//! next ones for invalid, unless the entry is *liberal*. It then passes them, but learns nothing
//! from them, so two of its flags would stay as they were:
//!
//! - That data is unacknowledged. The idle connection would expire after minutes, and not days.
//! - That the highest acknowledgement is known. 2 GiB later, a reset would be invalid.

use std::io;
use std::net::{IpAddr, SocketAddr};

use super::{
    CTA_PROTO_NUM, CTA_TUPLE_IP, CTA_TUPLE_ORIG, CTA_TUPLE_PROTO, CTA_TUPLE_REPLY, Conntrack,
    DESTINATION, IPCTNL_MSG_CT_GET, SOURCE, end,
};
use crate::protocol::TCP;
use crate::wire::{Attributes, attribute};

/// Constants from `linux/netfilter/nfnetlink_conntrack.h`.
const IPCTNL_MSG_CT_NEW: u16 = 0;
const CTA_PROTOINFO: u16 = 4;
const CTA_HELP: u16 = 5;
const CTA_TIMEOUT: u16 = 7;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
/// The flags of the original and of the reply direction.
const CTA_PROTOINFO_TCP_FLAGS: [u16; 2] = [4, 5];
/// Constants from `linux/netfilter/nf_conntrack_tcp.h`.
const ESTABLISHED: u8 = 3;
const BE_LIBERAL: u8 = 0x08;
const DATA_UNACKNOWLEDGED: u8 = 0x10;
const MAXACK_SET: u8 = 0x20;

/// One direction of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tuple {
    /// The IP protocol number.
    pub protocol: u8,
    /// The source of its packets.
    pub source: SocketAddr,
    /// Their destination.
    pub destination: SocketAddr,
}

impl Tuple {
    fn encode(&self, tuple: &mut Attributes<'_>) {
        let ends = [(self.source, SOURCE), (self.destination, DESTINATION)];
        tuple.nest(CTA_TUPLE_IP, |addresses| {
            for (end, [ipv4, ipv6, _]) in ends {
                match end.ip() {
                    IpAddr::V4(address) => addresses.put(ipv4, &address.octets()),
                    IpAddr::V6(address) => addresses.put(ipv6, &address.octets()),
                }
            }
        });
        tuple.nest(CTA_TUPLE_PROTO, |ports| {
            ports.put(CTA_PROTO_NUM, &[self.protocol]);
            for (end, [.., port]) in ends {
                ports.put(port, &end.port().to_be_bytes());
            }
        });
    }

    /// Returns what the NAT of an entry makes of these packets: the reverse of its other direction.
    fn translated_by(&self, entry: &[u8]) -> Option<Self> {
        let ends = |kind| {
            let tuple = attribute(entry, kind)?;
            Some((end(tuple, SOURCE)?, end(tuple, DESTINATION)?))
        };
        let original = ends(CTA_TUPLE_ORIG)?;
        let (destination, source) = if original == (self.source, self.destination) {
            ends(CTA_TUPLE_REPLY)?
        } else {
            original
        };
        Some(Self {
            source,
            destination,
            ..*self
        })
    }
}

impl Conntrack {
    /// Returns whether packets that arrive as `before` and leave as `after` may bypass netfilter,
    /// and prepares their entry for that. They may not if conntrack translates them in another way,
    /// if a helper reads them, or if their TCP connection is not established.
    ///
    /// Call it again every few seconds while they do, and once afterwards. `timeout` is that of an
    /// established connection, in seconds.
    ///
    /// # Errors
    /// The kernel lacks `nf_conntrack_netlink` or rejects a request.
    pub fn allow_bypass(&self, before: &Tuple, after: &Tuple, timeout: u32) -> io::Result<bool> {
        let socket = match before.source {
            SocketAddr::V4(_) => &self.ipv4,
            SocketAddr::V6(_) => &self.ipv6,
        };
        // The kernel finds an entry by either of its directions.
        let name = |request: &mut Attributes<'_>| {
            request.nest(CTA_TUPLE_ORIG, |tuple| before.encode(tuple));
        };
        let entry = match socket.get(IPCTNL_MSG_CT_GET, name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(before == after),
            found => found?,
        };
        if before.translated_by(&entry) != Some(*after) || attribute(&entry, CTA_HELP).is_some() {
            return Ok(false);
        }
        if before.protocol != TCP {
            return Ok(true);
        }

        let Some((state, flags)) = tcp_state(&entry) else {
            return Ok(false);
        };
        let is_established = state == ESTABLISHED;
        let mask = BE_LIBERAL | DATA_UNACKNOWLEDGED | MAXACK_SET;
        let is_prepared = flags.iter().all(|flags| flags & mask == BE_LIBERAL);
        let any_has = |flag| flags.iter().any(|flags| flags & flag != 0);
        if is_prepared || !(is_established || any_has(BE_LIBERAL)) {
            return Ok(is_established);
        }
        socket.command(IPCTNL_MSG_CT_NEW, |request| {
            name(request);
            if is_established && any_has(DATA_UNACKNOWLEDGED) {
                request.number(CTA_TIMEOUT, timeout);
            }
            request.nest(CTA_PROTOINFO, |info| {
                info.nest(CTA_PROTOINFO_TCP, |tcp| {
                    for direction in CTA_PROTOINFO_TCP_FLAGS {
                        tcp.put(direction, &[BE_LIBERAL, mask]);
                    }
                });
            });
        })?;
        Ok(is_established)
    }
}

/// Returns the state of a TCP entry, and the flags of its two directions.
fn tcp_state(entry: &[u8]) -> Option<(u8, [u8; 2])> {
    let tcp = attribute(attribute(entry, CTA_PROTOINFO)?, CTA_PROTOINFO_TCP)?;
    let byte = |kind| attribute(tcp, kind)?.first().copied();
    let [original, reply] = CTA_PROTOINFO_TCP_FLAGS.map(byte);
    Some((byte(CTA_PROTOINFO_TCP_STATE)?, [original?, reply?]))
}
