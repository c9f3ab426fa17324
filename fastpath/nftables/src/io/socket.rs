//! A blocking nfnetlink socket that runs one request, dump or transaction at a time.
//!
//! The kernel processes a request inside `send`, so the reply is already queued when that returns
//! and nothing needs to be async. The receive timeout is only a safety net.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, connect,
    getsockname, recv, send, setsockopt, socket, sockopt,
};
use nix::sys::time::{TimeVal, TimeValLike};

use crate::encode::{ACK, Batch, CREATE, REQUEST};
use crate::uapi::{NFPROTO_UNSPEC, NFT_MSG_GETTABLE, NFTA_TABLE_NAME, NFTA_TABLE_OWNER, SUBSYSTEM};
use crate::wire::{Attributes, Head, Message, Writer, messages, number};

/// How often to try a dump that concurrent changes keep interrupting.
pub(crate) const DUMP_ATTEMPTS: usize = 16;
/// The receive timeout, in seconds.
const REPLY_TIMEOUT: i64 = 5;
/// The receive buffer size in bytes, larger than any datagram from the kernel.
const DATAGRAM: usize = 1 << 16;
/// The maximum transaction size in bytes. A set of 1,000 addresses takes 40 KiB, and policies can
/// need many large sets.
const SEND_BUFFER: usize = 64 << 20;
/// The room for unread notifications, in bytes.
const NOTIFICATION_BUFFER: usize = 2 << 20;
/// The most datagrams that one `drain` reads. `NOTIFICATION_BUFFER` holds fewer, so the limit is
/// reached only while another process keeps writing.
const NOTIFICATION_LIMIT: usize = 16_384;
/// How often, and at what interval, a table that another process owns is checked.
const OWNER_CHECKS: usize = 100;
const OWNER_INTERVAL: Duration = Duration::from_millis(5);
/// `NLM_F_DUMP` and `NLM_F_DUMP_INTR`.
const DUMP: u16 = 0x300;
const INTERRUPTED: u16 = 0x10;
/// `NLM_F_EXCL`.
const EXCLUSIVE: u16 = 0x200;

/// An nfnetlink socket in one network namespace.
#[derive(Clone)]
pub(crate) struct Socket {
    descriptor: Arc<OwnedFd>,
    /// The nfnetlink subsystem of all requests (`NFNL_SUBSYS_*`).
    subsystem: u16,
    /// The address family of all requests.
    family: u8,
    /// The next sequence number. The lock is held from a request until the end of its reply.
    next_sequence: Arc<Mutex<u32>>,
}

/// Why the kernel rejected a transaction.
pub(crate) struct Rejection {
    /// The label of the rejected message.
    pub(crate) label: String,
    pub(crate) error: io::Error,
}

impl Socket {
    /// Opens an nf_tables socket for one address family in the calling thread's network namespace.
    pub(crate) fn open(family: u8) -> io::Result<Self> {
        Self::open_subsystem(SUBSYSTEM, family)
    }

    /// Opens a socket for any nfnetlink subsystem, such as ctnetlink.
    pub(crate) fn open_subsystem(subsystem: u16, family: u8) -> io::Result<Self> {
        let protocol = SockProtocol::NetlinkNetFilter;
        let descriptor = socket(
            AddressFamily::Netlink,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC,
            protocol,
        )?;
        connect(descriptor.as_raw_fd(), &NetlinkAddr::new(0, 0))?;
        setsockopt(
            &descriptor,
            sockopt::ReceiveTimeout,
            &TimeVal::seconds(REPLY_TIMEOUT),
        )?;
        // Some container runtimes forbid SO_SNDBUFFORCE. Ignore the error: the default buffer
        // suffices for all but large transactions.
        let _ = setsockopt(&descriptor, sockopt::SndBufForce, &SEND_BUFFER);
        Ok(Self {
            descriptor: descriptor.into(),
            subsystem,
            family,
            next_sequence: Mutex::new(1).into(),
        })
    }

    /// Opens a socket that receives the notifications of the multicast groups in this bitmask.
    pub(crate) fn subscribe(groups: u32) -> io::Result<Self> {
        let socket = Self::open(NFPROTO_UNSPEC)?;
        let own: NetlinkAddr = getsockname(socket.descriptor.as_raw_fd())?;
        bind(
            socket.descriptor.as_raw_fd(),
            &NetlinkAddr::new(own.pid(), groups),
        )?;
        // With the default buffer, notifications are merely lost sooner.
        let _ = setsockopt(
            &*socket.descriptor,
            sockopt::RcvBufForce,
            &NOTIFICATION_BUFFER,
        );
        Ok(socket)
    }

    /// Calls `each` with the type and the attributes of every queued notification. Fails if some
    /// were lost.
    pub(crate) fn drain(&self, mut each: impl FnMut(u16, &[u8])) -> io::Result<()> {
        let mut buffer = [0; DATAGRAM / 4];
        let mut result = Ok(());
        for _ in 0..NOTIFICATION_LIMIT {
            // With `MSG_TRUNC`, a datagram that exceeds the buffer reports its full length.
            let received = recv(
                self.descriptor.as_raw_fd(),
                &mut buffer,
                MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_TRUNC,
            );
            match received.and_then(|length| buffer.get(..length).ok_or(Errno::EMSGSIZE)) {
                Ok(datagram) => {
                    for message in messages(datagram) {
                        // The upper byte of the type is the subsystem.
                        each(message.kind & 0xff, message.attributes());
                    }
                }
                Err(Errno::EAGAIN) => return result,
                // After an overrun, the kernel drops notifications silently until the queue is
                // empty.
                Err(errno) => result = Err(errno.into()),
            }
        }
        Err(Errno::ENOBUFS.into())
    }

    /// Returns a handle to the same socket, whose requests are about another address family.
    pub(crate) fn for_family(&self, family: u8) -> Self {
        Self {
            family,
            ..self.clone()
        }
    }

    /// Requests one object and returns the attributes of the reply.
    pub(crate) fn get(
        &self,
        kind: u16,
        fill: impl FnOnce(&mut Attributes<'_>),
    ) -> io::Result<Vec<u8>> {
        let mut found = None;
        self.request(kind, ACK, fill, |reply| {
            found = Some(reply.attributes().to_vec())
        })?;
        found.ok_or_else(|| io::Error::other("empty netlink reply"))
    }

    /// Waits until no other socket owns a table, and returns whether this one does. Fails after
    /// half a second.
    #[expect(
        clippy::disallowed_methods,
        reason = "the kernel sends no event when an owner exits"
    )]
    pub(crate) fn wait_for_other_owner(&self, table: &str) -> io::Result<bool> {
        let own: NetlinkAddr = getsockname(self.descriptor.as_raw_fd())?;
        for _ in 0..OWNER_CHECKS {
            let reply = self.get(NFT_MSG_GETTABLE, |request| {
                request.text(NFTA_TABLE_NAME, table)
            });
            let owner = match reply {
                Err(error) if error.raw_os_error() == Some(libc::ENOENT) => None,
                found => number(&found?, NFTA_TABLE_OWNER),
            };
            if owner.is_none_or(|owner| owner == own.pid()) {
                return Ok(owner.is_some());
            }
            std::thread::sleep(OWNER_INTERVAL);
        }
        Err(io::Error::other(
            "another process owns it; `nft list ruleset` names that process",
        ))
    }

    /// Sends a request and waits for its ACK.
    pub(crate) fn command(
        &self,
        kind: u16,
        fill: impl FnOnce(&mut Attributes<'_>),
    ) -> io::Result<()> {
        self.request(kind, ACK, fill, |_| {})
    }

    /// Deletes one object and creates another in one system call, which no signal can split.
    /// Returns the result of the creation.
    pub(crate) fn replace(
        &self,
        [delete, create]: [u16; 2],
        old: impl FnOnce(&mut Attributes<'_>),
        new: impl FnOnce(&mut Attributes<'_>),
    ) -> io::Result<()> {
        let mut writer = Writer::default();
        writer.message(&self.head(delete, 0), old);
        writer.message(&self.head(create, ACK | CREATE | EXCLUSIVE), new);
        self.exchange(writer, |_| {})
    }

    /// Requests a dump and calls `each` with the attributes of every entry.
    pub(crate) fn dump(
        &self,
        kind: u16,
        fill: impl FnOnce(&mut Attributes<'_>),
        mut each: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        self.request(kind, DUMP, fill, |entry| each(entry.attributes()))
    }

    /// Requests a dump and calls `each` with the address family and the attributes of every entry.
    pub(crate) fn dump_families(
        &self,
        kind: u16,
        mut each: impl FnMut(u8, &[u8]),
    ) -> io::Result<()> {
        let family = |entry: &Message<'_>| entry.payload.first().copied().unwrap_or_default();
        self.request(
            kind,
            DUMP,
            |_| {},
            |entry| each(family(entry), entry.attributes()),
        )
    }

    fn request(
        &self,
        kind: u16,
        flags: u16,
        fill: impl FnOnce(&mut Attributes<'_>),
        each: impl FnMut(&Message<'_>),
    ) -> io::Result<()> {
        let mut writer = Writer::default();
        writer.message(&self.head(kind, flags), fill);
        self.exchange(writer, each)
    }

    fn head(&self, kind: u16, flags: u16) -> Head {
        Head {
            kind: self.subsystem << 8 | kind,
            flags: flags | REQUEST,
            family: self.family,
            resource: 0,
        }
    }

    /// Sends requests, and reads the reply to the last one.
    fn exchange(&self, mut writer: Writer, mut each: impl FnMut(&Message<'_>)) -> io::Result<()> {
        let mut next_sequence = self.lock();
        *next_sequence = writer.renumber(*next_sequence);
        let sequence = next_sequence.wrapping_sub(1);
        self.send(writer.bytes())?;
        let mut interrupted = false;
        self.receive(|message| {
            if message.sequence != sequence {
                return None;
            }
            interrupted |= message.flags & INTERRUPTED != 0;
            match end(message) {
                Some(Ok(())) if interrupted => Some(Err(Errno::EINTR.into())),
                None => {
                    each(message);
                    None
                }
                end => end,
            }
        })
    }

    /// Sends a batch, which the kernel applies atomically.
    pub(crate) fn transact(&self, batch: Batch<'_>) -> Result<(), Rejection> {
        let (mut writer, labels) = batch.into_parts();
        let rejected = |at: usize, error| Rejection {
            label: labels.get(at).cloned().unwrap_or_default(),
            error,
        };
        let mut next_sequence = self.lock();
        let first = *next_sequence;
        *next_sequence = writer.renumber(first);
        self.send(writer.bytes())
            .map_err(|error| rejected(0, error))?;
        // The ACK of the last message before BATCH_END confirms the whole transaction.
        let last = labels.len().saturating_sub(2);
        let mut failed = 0;
        let done = self.receive(|message| {
            let at = usize::try_from(message.sequence.wrapping_sub(first)).ok()?;
            if at >= labels.len() {
                // This is a late reply to an earlier request.
                return None;
            }
            match end(message)? {
                Ok(()) => (at == last).then_some(Ok(())),
                Err(error) => {
                    failed = at;
                    Some(Err(error))
                }
            }
        });
        done.map_err(|error| rejected(failed, error))
    }

    fn lock(&self) -> MutexGuard<'_, u32> {
        self.next_sequence
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn send(&self, bytes: &[u8]) -> io::Result<()> {
        send(self.descriptor.as_raw_fd(), bytes, MsgFlags::empty())?;
        Ok(())
    }

    /// Reads messages until `handle` returns a result. `handle` must skip late replies to earlier
    /// requests.
    fn receive(
        &self,
        mut handle: impl FnMut(&Message<'_>) -> Option<io::Result<()>>,
    ) -> io::Result<()> {
        let mut buffer = vec![0; DATAGRAM];
        loop {
            let length = match recv(self.descriptor.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                Ok(length) => length,
                Err(Errno::EINTR) => continue,
                Err(Errno::EAGAIN) => return Err(Errno::ETIMEDOUT.into()),
                Err(errno) => return Err(errno.into()),
            };
            let datagram = buffer.get(..length).unwrap_or_default();
            for message in messages(datagram) {
                if let Some(end) = handle(&message) {
                    return end;
                }
            }
        }
    }
}

/// Returns the result of the request if `message` ends the reply (`NLMSG_ERROR` or `NLMSG_DONE`),
/// or else `None`.
fn end(message: &Message<'_>) -> Option<io::Result<()>> {
    let kind = i32::from(message.kind);
    if kind != libc::NLMSG_ERROR && kind != libc::NLMSG_DONE {
        return None;
    }
    match message.status() {
        0 => Some(Ok(())),
        status => Some(Err(io::Error::from_raw_os_error(status.saturating_abs()))),
    }
}
