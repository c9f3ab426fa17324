//! Sends netlink requests in batches.
//!
//! With one system call and one ACK per request, writing the FDB entries for 20,000 endpoints would
//! take several seconds. Instead, one `send` carries a hundred requests, and the kernel replies
//! only to the last one and to those that fail. The kernel processes a batch synchronously, so
//! reading the replies does not block. Other tasks can run between batches.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Mutex, PoisonError};

use libc::NETLINK_ROUTE;
use netlink_packet_core::{
    Emitable as _, NLM_F_ACK, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkBuffer,
    NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_sys::Socket;

use super::netlink::{DUMPS, INTERRUPTED};
use super::retrying::retry;
use crate::error::Error;

/// The maximum number of requests in a batch. The socket's receive buffer can hold an error reply
/// for each of them.
const BATCH_SIZE: usize = 100;
/// The maximum size of a reply in bytes. An error reply echoes the request.
pub(super) const REPLY: usize = 4096;
/// The read buffer for a dump, in bytes. The kernel sizes the datagrams of a dump to the reader's
/// buffer, up to this limit. Large ones matter, because it walks an FDB from the start for each.
const DUMP_PART: usize = 32 << 10;

/// A request and its netlink flags, without `NLM_F_REQUEST` and `NLM_F_ACK`.
pub(crate) type Request = (RouteNetlinkMessage, u16);

/// A request in a batch, with the object and operation for its error message.
pub(crate) struct Step {
    object: String,
    operation: &'static str,
    request: Request,
    /// An errno that counts as success, because it means that the change was not needed.
    harmless: Option<i32>,
}

impl Step {
    pub(crate) fn new(
        object: impl Into<String>,
        operation: &'static str,
        request: Request,
    ) -> Self {
        Self {
            object: object.into(),
            operation,
            request,
            harmless: None,
        }
    }

    /// Treats this errno as success.
    pub(crate) fn tolerating(self, number: i32) -> Self {
        Self {
            harmless: Some(number),
            ..self
        }
    }
}

/// A netlink socket for batches, and its last sequence number.
pub(crate) struct Batches(Mutex<(Socket, u32)>);

impl Batches {
    pub(crate) fn open() -> io::Result<Self> {
        let socket = Socket::new(NETLINK_ROUTE)?;
        // With `NETLINK_CAP_ACK` an error reply echoes only the request's header. Older kernels
        // reject the option and echo all of it, which `REPLY` has room for.
        let _ = socket.set_cap_ack(true);
        Ok(Self(Mutex::new((socket, 0))))
    }

    /// Wraps a netlink socket that another process opened. The socket is made non-blocking, because
    /// a read would hang if that process consumed the reply first.
    pub(crate) fn through(netlink: OwnedFd) -> io::Result<Self> {
        let socket = Socket::from(netlink);
        socket.set_nonblocking(true)?;
        // Stay clear of the other users of the socket, whose sequence numbers start at 0.
        Ok(Self(Mutex::new((socket, u32::MAX / 2))))
    }

    /// Sends all steps in order, and returns the first failure. A failure does not stop the later
    /// steps.
    pub(crate) async fn execute(&self, steps: Vec<Step>) -> Result<(), Error> {
        let requests = steps.iter().map(|step| step.request.clone()).collect();
        let sent = self.send(requests).await;
        let refused = sent.map_err(|error| Error::kernel("netlink socket", "use", &error))?;
        for (at, error) in refused {
            let step = &steps[at];
            if error.raw_os_error() != step.harmless {
                return Err(Error::kernel(&step.object, step.operation, &error));
            }
        }
        Ok(())
    }

    /// Sends all requests in order, even if some fail. Returns the index and the error of each
    /// failed request.
    pub(crate) async fn send(&self, requests: Vec<Request>) -> io::Result<Vec<(usize, io::Error)>> {
        self.ask(requests, drop).await
    }

    /// Like [`Self::send`], and calls `each` with every reply.
    pub(crate) async fn ask(
        &self,
        requests: Vec<Request>,
        mut each: impl FnMut(RouteNetlinkMessage),
    ) -> io::Result<Vec<(usize, io::Error)>> {
        let mut refused = Vec::new();
        let mut requests = requests.into_iter();
        let mut sent = 0;
        loop {
            let batch: Vec<Request> = requests.by_ref().take(BATCH_SIZE).collect();
            if batch.is_empty() {
                return Ok(refused);
            }
            let count = batch.len();
            let found = self.send_batch(batch, &mut each)?;
            refused.extend(found.into_iter().map(|(at, error)| (sent + at, error)));
            sent += count;
            tokio::task::yield_now().await;
        }
    }

    /// Sends requests in one datagram, and reads the replies up to the ACK of the last one.
    fn send_batch(
        &self,
        requests: Vec<Request>,
        each: &mut dyn FnMut(RouteNetlinkMessage),
    ) -> io::Result<Vec<(usize, io::Error)>> {
        let mut guard = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (socket, number) = &mut *guard;
        let first = number.wrapping_add(1);
        let last = requests.len().saturating_sub(1);
        let mut bytes = Vec::new();
        for (at, (request, flags)) in requests.into_iter().enumerate() {
            *number = number.wrapping_add(1);
            let ack = if at == last { NLM_F_ACK } else { 0 };
            append(&mut bytes, (request, flags | ack), *number)?;
        }
        retry(|| socket.send(&bytes, 0))?;

        let mut refused = Vec::new();
        let mut datagram = [0; REPLY];
        loop {
            let length = retry(|| socket.recv(&mut datagram, 0))?;
            let reply = read(&datagram[..length])?;
            // Skip replies to earlier batches, which are left in the socket after a failed read.
            let at = usize::try_from(reply.header.sequence_number.wrapping_sub(first));
            let Some(at) = at.ok().filter(|at| *at <= last) else {
                continue;
            };
            match reply.payload {
                NetlinkPayload::InnerMessage(message) => {
                    each(message);
                    continue;
                }
                NetlinkPayload::Error(error) if !error.is_ack() => {
                    refused.push((at, error.to_io()))
                }
                _ => {}
            }
            if at == last {
                return Ok(refused);
            }
        }
    }
}

/// Dumps a large table in the namespace of the calling thread, and returns what `row` makes of the
/// rows. The call is synchronous.
pub(crate) fn dump<T>(
    request: &RouteNetlinkMessage,
    row: impl Fn(RouteNetlinkMessage) -> Option<T>,
) -> io::Result<Vec<T>> {
    skim(request, |_| Skim::Parse, row)
}

/// What to do with a row of a dump.
#[derive(Debug, Clone, Copy)]
pub(super) enum Skim {
    Parse,
    Skip,
    /// End the dump before this row.
    Stop,
}

/// Like [`dump`], but lets `choose` look at each row's payload before it is parsed.
pub(super) fn skim<T>(
    request: &RouteNetlinkMessage,
    choose: impl Fn(&[u8]) -> Skim,
    row: impl Fn(RouteNetlinkMessage) -> Option<T>,
) -> io::Result<Vec<T>> {
    for _ in 0..DUMPS {
        // A socket whose dump was stopped takes no other.
        let socket = Socket::new(NETLINK_ROUTE)?;
        let mut rows = Vec::new();
        let mut each = |message| rows.extend(row(message));
        if dump_once(&socket, request, &choose, &mut each)? {
            return Ok(rows);
        }
    }
    Err(io::Error::from_raw_os_error(INTERRUPTED))
}

/// Calls `each` with the wanted rows of one dump. Returns whether it ran without interruption.
fn dump_once(
    socket: &Socket,
    request: &RouteNetlinkMessage,
    choose: &dyn Fn(&[u8]) -> Skim,
    each: &mut dyn FnMut(RouteNetlinkMessage),
) -> io::Result<bool> {
    send(socket, (request.clone(), NLM_F_DUMP), 1)?;
    let mut bytes = vec![0; DUMP_PART];
    let mut is_complete = true;
    loop {
        // The kernel queues the next part during a read, so there is nothing to wait for.
        let length = retry(|| socket.recv(&mut bytes, libc::MSG_DONTWAIT))?;
        let mut rest = &bytes[..length];
        while !rest.is_empty() {
            let raw = rest;
            let message = NetlinkBuffer::new(raw).map_err(unreadable)?;
            let aligned = (message.length() as usize).next_multiple_of(4);
            rest = raw.get(aligned..).unwrap_or_default();
            is_complete &= message.flags() & NLM_F_DUMP_INTR == 0;
            if i32::from(message.message_type()) >= libc::NLMSG_MIN_TYPE {
                match choose(message.payload()) {
                    Skim::Parse => {}
                    Skim::Skip => continue,
                    Skim::Stop => return Ok(is_complete),
                }
            }
            match read(raw)?.payload {
                NetlinkPayload::InnerMessage(row) => each(row),
                NetlinkPayload::Done(done) => {
                    return match done.code {
                        None | Some(0..) => Ok(is_complete),
                        Some(code) => Err(io::Error::from_raw_os_error(code.saturating_neg())),
                    };
                }
                NetlinkPayload::Error(error) => return Err(error.to_io()),
                _ => {}
            }
        }
    }
}

/// Sends one request.
pub(crate) fn send(socket: &Socket, request: Request, sequence_number: u32) -> io::Result<()> {
    let mut bytes = Vec::new();
    append(&mut bytes, request, sequence_number)?;
    retry(|| socket.send(&bytes, 0)).map(drop)
}

/// Encodes a request at the end of `bytes`.
fn append(bytes: &mut Vec<u8>, (request, flags): Request, sequence_number: u32) -> io::Result<()> {
    let mut message = NetlinkMessage::from(request);
    message.header.flags = NLM_F_REQUEST | flags;
    message.header.sequence_number = sequence_number;
    message.emit(bytes).map_err(io::Error::other)?;
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    Ok(())
}

/// Parses the first message of a datagram.
pub(crate) fn read(reply: &[u8]) -> io::Result<NetlinkMessage<RouteNetlinkMessage>> {
    NetlinkMessage::deserialize(reply).map_err(unreadable)
}

fn unreadable(error: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("unreadable netlink reply: {error}"))
}
