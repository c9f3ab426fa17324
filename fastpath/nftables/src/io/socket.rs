//! A netfilter netlink socket for requests, lists and transactions, one after another.
//!
//! The kernel works within the system call that sends the request, and the answer is in the socket when that returns. So
//! nothing here is asynchronous. The timeout for reading only guards against a kernel that behaves differently.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::{Mutex, MutexGuard, PoisonError};

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, connect, recv, send, setsockopt,
    socket, sockopt,
};
use nix::sys::time::{TimeVal, TimeValLike};

use crate::encode::{ACK, Batch, REQUEST};
use crate::number::SUBSYSTEM;
use crate::wire::{Attributes, Head, Message, Writer, messages};

/// How long we wait for an answer, in seconds.
const ANSWER_TIMEOUT: i64 = 5;
/// More than the kernel puts into one datagram.
const DATAGRAM: usize = 1 << 16;
/// How large a transaction may be: a thousand addresses are 40 KiB, and network policies may name many groups of thousands.
const SEND_BUFFER: usize = 64 << 20;
/// `NLM_F_DUMP` and `NLM_F_DUMP_INTR`.
const DUMP: u16 = 0x300;
const INTERRUPTED: u16 = 0x10;

/// A connection to the netfilter of one namespace.
pub(crate) struct Socket {
    descriptor: OwnedFd,
    /// The part of netfilter that all requests go to.
    subsystem: u16,
    /// The address family of all requests.
    family: u8,
    /// The number of the next message. Locked from a request to the end of its answer.
    turn: Mutex<u32>,
}

/// Why a transaction was refused.
pub(crate) struct Refusal {
    /// The message that was refused.
    pub(crate) label: String,
    pub(crate) error: io::Error,
}

impl Socket {
    /// Connects to the namespace of the calling thread, for requests about one family.
    pub(crate) fn open(family: u8) -> io::Result<Self> {
        Self::open_subsystem(SUBSYSTEM, family)
    }

    /// Connects to another part of netfilter than nf_tables.
    pub(crate) fn open_subsystem(subsystem: u16, family: u8) -> io::Result<Self> {
        let protocol = SockProtocol::NetlinkNetFilter;
        let descriptor = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?;
        connect(descriptor.as_raw_fd(), &NetlinkAddr::new(0, 0))?;
        setsockopt(&descriptor, sockopt::ReceiveTimeout, &TimeVal::seconds(ANSWER_TIMEOUT))?;
        // This is not permitted in some containers. Large transactions then fail with their own message.
        let _ = setsockopt(&descriptor, sockopt::SndBufForce, &SEND_BUFFER);
        Ok(Self { descriptor, subsystem, family, turn: Mutex::new(1) })
    }

    /// Requests one object and returns the attributes of the answer.
    pub(crate) fn get(&self, kind: u16, fill: impl FnOnce(&mut Attributes<'_>)) -> io::Result<Vec<u8>> {
        let mut found = None;
        self.ask(kind, ACK, fill, |answer| found = Some(answer.to_vec()))?;
        found.ok_or_else(|| io::Error::other("an answer without content"))
    }

    /// Sends a request that is only acknowledged.
    pub(crate) fn command(&self, kind: u16, fill: impl FnOnce(&mut Attributes<'_>)) -> io::Result<()> {
        self.ask(kind, ACK, fill, |_| {})
    }

    /// Requests a list and calls `each` with the attributes of every entry.
    pub(crate) fn list(
        &self,
        kind: u16,
        fill: impl FnOnce(&mut Attributes<'_>),
        each: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        self.ask(kind, DUMP, fill, each)
    }

    fn ask(
        &self,
        kind: u16,
        flags: u16,
        fill: impl FnOnce(&mut Attributes<'_>),
        mut each: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        let (kind, flags) = (self.subsystem << 8 | kind, flags | REQUEST);
        let mut writer = Writer::default();
        writer.message(&Head { kind, flags, family: self.family, resource: 0 }, fill);
        let mut turn = self.turn();
        let sequence = *turn;
        *turn = writer.renumber(sequence);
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
                    each(message.attributes());
                    None
                }
                end => end,
            }
        })
    }

    /// Sends a transaction: all of it happens, or nothing.
    pub(crate) fn transact(&self, batch: Batch<'_>) -> Result<(), Refusal> {
        let (mut writer, labels) = batch.into_parts();
        let refused =
            |at: usize, error| Refusal { label: labels.get(at).cloned().unwrap_or_default(), error };
        let mut turn = self.turn();
        let first = *turn;
        *turn = writer.renumber(first);
        self.send(writer.bytes()).map_err(|error| refused(0, error))?;
        // The last message before the end is acknowledged, which tells that all is done.
        let last = labels.len().saturating_sub(2);
        let mut failed = 0;
        let done = self.receive(|message| {
            let at = usize::try_from(message.sequence.wrapping_sub(first)).ok()?;
            match end(message).filter(|_| at < labels.len())? {
                Ok(()) => (at == last).then_some(Ok(())),
                Err(error) => {
                    failed = at;
                    Some(Err(error))
                }
            }
        });
        done.map_err(|error| refused(failed, error))
    }

    fn turn(&self) -> MutexGuard<'_, u32> {
        self.turn.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn send(&self, bytes: &[u8]) -> io::Result<()> {
        send(self.descriptor.as_raw_fd(), bytes, MsgFlags::empty())?;
        Ok(())
    }

    /// Reads answers until `judge` returns a result. It must skip answers to earlier requests.
    fn receive(&self, mut judge: impl FnMut(&Message<'_>) -> Option<io::Result<()>>) -> io::Result<()> {
        let mut buffer = vec![0; DATAGRAM];
        loop {
            let length = match recv(self.descriptor.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                Ok(length) => length,
                Err(Errno::EINTR) => continue,
                Err(Errno::EAGAIN) => return Err(Errno::ETIMEDOUT.into()),
                Err(errno) => return Err(errno.into()),
            };
            let datagram = buffer.get(..length).unwrap_or_default();
            if let Some(end) = messages(datagram).find_map(|message| judge(&message)) {
                return end;
            }
        }
    }
}

/// Whether a message ends an answer, and how.
fn end(message: &Message<'_>) -> Option<io::Result<()>> {
    let kind = i32::from(message.kind);
    match message.status() {
        _ if kind != libc::NLMSG_ERROR && kind != libc::NLMSG_DONE => None,
        0 => Some(Ok(())),
        status => Some(Err(io::Error::from_raw_os_error(status.saturating_abs()))),
    }
}
