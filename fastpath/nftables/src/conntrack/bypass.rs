//! Keeps the conntrack entry of a connection whose packets mostly bypass netfilter.
//!
//! Conntrack follows a TCP connection's sequence numbers. Once it has missed segments, it takes the
//! next ones for invalid, unless the entry is *liberal*. It then passes them, but learns nothing
//! from them. If the last that it has learned is unacknowledged data, a closed window or a repeated
//! segment, the entry expires after minutes of rest, and not days. Netlink cannot reset all that.
//!
//! So the entry is *pinned* before the first bypass: it gets a fixed timeout, which needs no
//! process to stay alive. The kernel never unpins an entry. Afterwards it is therefore replaced
//! with a copy, from which conntrack follows the connection again.

use std::io;
use std::net::{IpAddr, SocketAddr};

use super::{
    CTA_ID, CTA_PROTO_NUM, CTA_TUPLE_IP, CTA_TUPLE_ORIG, CTA_TUPLE_PROTO, CTA_TUPLE_REPLY,
    Conntrack, DESTINATION, Flow, IPCTNL_MSG_CT_DELETE, IPCTNL_MSG_CT_GET, SOURCE, end,
};
use crate::io::DELETING;
use crate::protocol::TCP;
use crate::wire::{Attributes, attribute, number};

/// For at least this many seconds an entry is pinned: the kernel's default for an idle connection.
const PIN: u32 = 432_000;
/// How often an entry is written, if a packet of its connection creates another one meanwhile.
const ATTEMPTS: usize = 8;

/// Constants from `linux/netfilter/nfnetlink_conntrack.h`.
const IPCTNL_MSG_CT_NEW: u16 = 0;
const CTA_STATUS: u16 = 3;
const CTA_PROTOINFO: u16 = 4;
const CTA_HELP: u16 = 5;
const CTA_NAT_SRC: u16 = 6;
const CTA_TIMEOUT: u16 = 7;
const CTA_MARK: u16 = 8;
const CTA_NAT_DST: u16 = 13;
const CTA_LABELS: u16 = 22;
const CTA_STATUS_MASK: u16 = 26;
const CTA_NAT_V4_MINIP: u16 = 1;
const CTA_NAT_PROTO: u16 = 3;
const CTA_NAT_V6_MINIP: u16 = 4;
const CTA_PROTONAT_PORT_MIN: u16 = 1;
const CTA_PROTONAT_PORT_MAX: u16 = 2;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
/// Each of these two has an attribute for the original and for the reply direction.
const CTA_PROTOINFO_TCP_WSCALE: [u16; 2] = [2, 3];
const CTA_PROTOINFO_TCP_FLAGS: [u16; 2] = [4, 5];
/// Constants from `linux/netfilter/nf_conntrack_common.h`.
const IPS_EXPECTED: u32 = 1;
const IPS_SEEN_REPLY: u32 = 1 << 1;
const IPS_ASSURED: u32 = 1 << 2;
const IPS_CONFIRMED: u32 = 1 << 3;
const IPS_SEQ_ADJUST: u32 = 1 << 6;
const IPS_FIXED_TIMEOUT: u32 = 1 << 10;
/// Constants from `linux/netfilter/nf_conntrack_tcp.h`.
const ESTABLISHED: u8 = 3;
const FIN_WAIT: u8 = 4;
const CLOSE_WAIT: u8 = 5;
const CLOSE: u8 = 8;
const CLOSE_INIT: u8 = 0x04;
const BE_LIBERAL: u8 = 0x08;
const DATA_UNACKNOWLEDGED: u8 = 0x10;
/// The highest acknowledgement is known. If that is stale, a reset is taken for a forgery.
const MAXACK_SET: u8 = 0x20;

/// Returns the sysctl `nf_conntrack_tcp_timeout_<name>`, in seconds.
pub type TcpTimeouts<'a> = &'a dyn Fn(&'static str) -> io::Result<u32>;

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
    /// Returns the tuple of the answers to these packets.
    #[must_use]
    pub fn reversed(&self) -> Self {
        Self {
            protocol: self.protocol,
            source: self.destination,
            destination: self.source,
        }
    }

    fn encode(&self, tuple: &mut Attributes<'_>) {
        let ends = [(self.source, SOURCE), (self.destination, DESTINATION)];
        tuple.nest(CTA_TUPLE_IP, |addresses| {
            for (end, [ipv4, ipv6, _]) in ends {
                put_address(addresses, [ipv4, ipv6], end.ip());
            }
        });
        tuple.nest(CTA_TUPLE_PROTO, |ports| {
            ports.put(CTA_PROTO_NUM, &[self.protocol]);
            for (end, [.., port]) in ends {
                ports.put(port, &end.port().to_be_bytes());
            }
        });
    }

    /// Names an entry in a request. The kernel finds it by either of its directions.
    fn name(&self, request: &mut Attributes<'_>) {
        request.nest(CTA_TUPLE_ORIG, |tuple| self.encode(tuple));
    }
}

pub(super) fn put_address(to: &mut Attributes<'_>, [ipv4, ipv6]: [u16; 2], address: IpAddr) {
    match address {
        IpAddr::V4(address) => to.put(ipv4, &address.octets()),
        IpAddr::V6(address) => to.put(ipv6, &address.octets()),
    }
}

/// A conntrack entry.
struct Entry {
    message: Vec<u8>,
    original: Tuple,
    reply: Tuple,
    status: u32,
    /// The seconds until it expires.
    timeout: u32,
    /// The state of a TCP connection, and the flags of its two directions.
    state: u8,
    flags: [u8; 2],
}

impl Entry {
    fn decode(message: &[u8]) -> Option<Self> {
        let protocol = Flow::decode(message)?.protocol;
        let tuple = |kind| {
            let tuple = attribute(message, kind)?;
            Some(Tuple {
                protocol,
                source: end(tuple, SOURCE)?,
                destination: end(tuple, DESTINATION)?,
            })
        };
        Some(Self {
            message: message.to_vec(),
            original: tuple(CTA_TUPLE_ORIG)?,
            reply: tuple(CTA_TUPLE_REPLY)?,
            status: number(message, CTA_STATUS)?,
            timeout: number(message, CTA_TIMEOUT)?,
            state: tcp_byte(message, CTA_PROTOINFO_TCP_STATE),
            flags: CTA_PROTOINFO_TCP_FLAGS.map(|kind| tcp_byte(message, kind)),
        })
    }

    /// Returns what its NAT makes of these packets: the reverse of the other direction.
    fn translate(&self, packets: &Tuple) -> Tuple {
        if *packets == self.original {
            self.reply.reversed()
        } else {
            self.original.reversed()
        }
    }

    fn is_liberal(&self) -> bool {
        self.flags.iter().all(|flags| flags & BE_LIBERAL != 0)
    }

    fn is_pinned(&self) -> bool {
        self.status & IPS_FIXED_TIMEOUT != 0
    }

    /// Whether it has nothing that a copy would lose, and no helper that reads its packets.
    fn is_plain(&self) -> bool {
        self.status & (IPS_EXPECTED | IPS_SEQ_ADJUST) == 0
            && attribute(&self.message, CTA_HELP).is_none()
    }

    fn is_open(&self) -> bool {
        matches!(self.state, ESTABLISHED | FIN_WAIT | CLOSE_WAIT)
    }

    /// Returns the name of the timeout that its state has.
    fn timeout_name(&self, was_reset: bool) -> &'static str {
        match self.state {
            // As after any reset whose sequence number conntrack cannot confirm.
            ESTABLISHED if was_reset => "unacknowledged",
            ESTABLISHED => "established",
            // The acknowledgement of the FIN may have bypassed conntrack.
            FIN_WAIT | CLOSE_WAIT => "close_wait",
            CLOSE => "close",
            2 => "syn_recv",
            6 => "last_ack",
            7 => "time_wait",
            _ => "syn_sent",
        }
    }

    /// Writes a request for a copy that is not pinned, and has no sequence numbers.
    fn copy(&self, timeout: u32, request: &mut Attributes<'_>) {
        // The NAT then changes the reply tuple, as it does for a connection's first packet.
        let untranslated = self.original.reversed();
        self.original.name(request);
        request.nest(CTA_TUPLE_REPLY, |tuple| untranslated.encode(tuple));
        for (kind, from, to) in [
            (CTA_NAT_DST, untranslated.source, self.reply.source),
            (
                CTA_NAT_SRC,
                untranslated.destination,
                self.reply.destination,
            ),
        ] {
            if from != to {
                request.nest(kind, |nat| encode_nat(nat, to));
            }
        }
        request.number(CTA_TIMEOUT, timeout);
        let kept = IPS_SEEN_REPLY | IPS_ASSURED | IPS_CONFIRMED;
        request.number(CTA_STATUS, self.status & kept);
        for kind in [CTA_MARK, CTA_LABELS] {
            if let Some(value) = attribute(&self.message, kind) {
                request.put(kind, value);
            }
        }

        // With this flag, a SYN starts a new entry, as it does after the reset itself.
        let closed = if self.state == CLOSE { CLOSE_INIT } else { 0 };
        nest_tcp(request, |tcp| {
            tcp.put(CTA_PROTOINFO_TCP_STATE, &[self.state]);
            for (kind, flags) in CTA_PROTOINFO_TCP_FLAGS.into_iter().zip(self.flags) {
                let flags = flags & !(DATA_UNACKNOWLEDGED | MAXACK_SET) | closed;
                tcp.put(kind, &[flags, u8::MAX]);
            }
            for kind in CTA_PROTOINFO_TCP_WSCALE {
                tcp.put(kind, &[tcp_byte(&self.message, kind)]);
            }
        });
    }
}

impl Conntrack {
    /// Returns whether packets that arrive as `before` and leave as `after` may bypass netfilter,
    /// and pins their entry if they are TCP. They may not if conntrack translates them in another
    /// way, if a helper reads them, or if their TCP connection is not established. With
    /// `needs_reply`, they may not while they count as new.
    ///
    /// Call it again every few seconds while they do, and [`Self::end_bypass`] afterwards.
    ///
    /// # Errors
    /// The kernel lacks `nf_conntrack_netlink` or rejects a request.
    pub fn allow_bypass(
        &self,
        [before, after]: [Tuple; 2],
        needs_reply: bool,
        timeouts: TcpTimeouts<'_>,
    ) -> io::Result<bool> {
        let Some(entry) = self.entry(&before)? else {
            return Ok(before == after);
        };
        let is_new = entry.status & IPS_SEEN_REPLY == 0;
        if entry.translate(&before) != after || !entry.is_plain() || (is_new && needs_reply) {
            return Ok(false);
        }
        if before.protocol != TCP {
            return Ok(true);
        }
        // A pin cannot be prolonged. The connection gets a new one after `end_bypass`.
        let is_pin_unfit = entry.is_pinned() && (!entry.is_liberal() || entry.timeout < PIN / 2);
        if entry.state != ESTABLISHED || is_pin_unfit {
            return Ok(false);
        }
        if entry.is_pinned() && entry.flags.iter().all(|flags| flags & MAXACK_SET == 0) {
            return Ok(true);
        }

        let pin = timeouts("established")?.max(PIN);
        let socket = self.socket_for(before.source.ip());
        socket.command(IPCTNL_MSG_CT_NEW, |request| {
            before.name(request);
            if !entry.is_pinned() {
                request.number(CTA_TIMEOUT, pin);
                request.number(CTA_STATUS, entry.status | IPS_FIXED_TIMEOUT);
            }
            nest_tcp(request, |tcp| {
                for direction in CTA_PROTOINFO_TCP_FLAGS {
                    tcp.put(direction, &[BE_LIBERAL, BE_LIBERAL | MAXACK_SET]);
                }
            });
        })?;
        Ok(true)
    }

    /// Gives a TCP connection an ordinary entry again. Returns false if that must be tried later.
    ///
    /// For a moment, the connection has no entry, and a packet would miss its NAT. So `hold` is
    /// called first for an open connection. It returns whether it keeps the packets from conntrack.
    ///
    /// # Errors
    /// The kernel lacks `nf_conntrack_netlink` or rejects a request.
    pub fn end_bypass(
        &self,
        packets: &Tuple,
        was_reset: bool,
        timeouts: TcpTimeouts<'_>,
        hold: impl FnOnce() -> bool,
    ) -> io::Result<bool> {
        // A deletion could miss the copy, or be undone by it.
        let Ok(_no_deletion) = DELETING.try_write() else {
            return Ok(false);
        };
        let read = || -> io::Result<_> {
            let found = self.entry(packets)?;
            Ok(found.filter(|entry| entry.is_liberal() && entry.is_plain()))
        };
        let mut found = read()?;
        if let Some(entry) = found.as_ref().filter(|entry| entry.is_open()) {
            let is_translated = entry.reply != entry.original.reversed();
            let is_urgent = entry.is_pinned() && entry.timeout < PIN / 100;
            if !hold() && is_translated && !is_urgent {
                return Ok(false);
            }
            found = read()?;
        }
        if let Some(entry) = found {
            self.replace(&entry, timeouts(entry.timeout_name(was_reset))?)?;
        }
        Ok(true)
    }

    /// Returns both directions of each connection whose entry [`Self::allow_bypass`] has pinned.
    ///
    /// # Errors
    /// The kernel lacks `nf_conntrack_netlink` or rejects the request.
    pub fn pinned(&self) -> io::Result<Vec<[Tuple; 2]>> {
        let mut found = Vec::new();
        let filter = |request: &mut Attributes<'_>| {
            request.number(CTA_STATUS, IPS_FIXED_TIMEOUT);
            request.number(CTA_STATUS_MASK, IPS_FIXED_TIMEOUT);
        };
        self.entries.dump(IPCTNL_MSG_CT_GET, filter, |message| {
            let entry = Entry::decode(message);
            let ours = entry.filter(|entry| entry.is_pinned() && entry.is_liberal());
            found.extend(ours.map(|entry| [entry.original, entry.reply]));
        })?;
        Ok(found)
    }

    fn entry(&self, packets: &Tuple) -> io::Result<Option<Entry>> {
        let socket = self.socket_for(packets.source.ip());
        match socket.get(IPCTNL_MSG_CT_GET, |request| packets.name(request)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            found => Ok(Some(
                Entry::decode(&found?).ok_or(io::ErrorKind::InvalidData)?,
            )),
        }
    }

    fn replace(&self, entry: &Entry, timeout: u32) -> io::Result<()> {
        let socket = self.socket_for(entry.original.source.ip());
        let mut id = attribute(&entry.message, CTA_ID);
        for _ in 0..ATTEMPTS {
            let name = |request: &mut Attributes<'_>| {
                entry.original.name(request);
                if let Some(id) = id {
                    request.put(CTA_ID, id);
                }
            };
            let kinds = [IPCTNL_MSG_CT_DELETE, IPCTNL_MSG_CT_NEW];
            match socket.replace(kinds, name, |request| entry.copy(timeout, request)) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => id = None,
                result => return result,
            }
            // The other entry is that of a new connection with the same ports.
            if !entry.is_open() {
                return Ok(());
            }
        }
        Err(io::ErrorKind::AlreadyExists.into())
    }
}

/// Returns the first byte of an attribute of an entry's TCP state, or 0 if it has none.
fn tcp_byte(message: &[u8], kind: u16) -> u8 {
    let tcp = attribute(message, CTA_PROTOINFO).and_then(|info| attribute(info, CTA_PROTOINFO_TCP));
    let byte = tcp.and_then(|tcp| attribute(tcp, kind)?.first());
    byte.copied().unwrap_or_default()
}

fn nest_tcp(request: &mut Attributes<'_>, fill: impl FnOnce(&mut Attributes<'_>)) {
    request.nest(CTA_PROTOINFO, |info| info.nest(CTA_PROTOINFO_TCP, fill));
}

fn encode_nat(nat: &mut Attributes<'_>, to: SocketAddr) {
    put_address(nat, [CTA_NAT_V4_MINIP, CTA_NAT_V6_MINIP], to.ip());
    nat.nest(CTA_NAT_PROTO, |ports| {
        for kind in [CTA_PROTONAT_PORT_MIN, CTA_PROTONAT_PORT_MAX] {
            ports.put(kind, &to.port().to_be_bytes());
        }
    });
}
