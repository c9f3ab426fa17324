//! A blocking rtnetlink socket. It stays in the network namespace in which it was opened, whichever
//! thread uses it. The kernel handles a request within `send`, so no call waits.

use std::io::{self, ErrorKind};

use nix::libc::{ESRCH, MSG_DONTWAIT, NETLINK_ROUTE};
use rtnetlink::packet_core::{
    Emitable as _, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkBuffer, NetlinkMessage,
    NetlinkPayload,
};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::sys::Socket;

/// The size of the read buffer in bytes. The kernel fits the datagrams of a dump into it.
const BUFFER: usize = 8192;

pub(super) struct Netlink {
    socket: Socket,
    sequence_number: u32,
}

impl Netlink {
    /// Opens it in the namespace of this thread.
    pub(super) fn open() -> io::Result<Self> {
        Ok(Self {
            socket: Socket::new(NETLINK_ROUTE)?,
            sequence_number: 0,
        })
    }

    pub(super) fn change(&mut self, request: RouteNetlinkMessage, flags: u16) -> io::Result<()> {
        self.exchange(request, flags | NLM_F_ACK).map(drop)
    }

    /// Returns the rows of a dump, without those that this version cannot parse.
    pub(super) fn dump(
        &mut self,
        request: RouteNetlinkMessage,
    ) -> io::Result<Vec<RouteNetlinkMessage>> {
        self.exchange(request, NLM_F_DUMP)
    }

    fn exchange(
        &mut self,
        request: RouteNetlinkMessage,
        flags: u16,
    ) -> io::Result<Vec<RouteNetlinkMessage>> {
        self.sequence_number = self.sequence_number.wrapping_add(1);
        let mut message = NetlinkMessage::from(request);
        message.header.flags = NLM_F_REQUEST | flags;
        message.header.sequence_number = self.sequence_number;
        let mut bytes = Vec::new();
        message.emit(&mut bytes).map_err(io::Error::other)?;
        self.socket.send(&bytes, 0)?;

        let mut rows = Vec::new();
        let mut buffer = [0; BUFFER];
        loop {
            let length = self.socket.recv(&mut buffer, MSG_DONTWAIT)?;
            let mut rest = &buffer[..length];
            while !rest.is_empty() {
                let header = NetlinkBuffer::new(rest).map_err(io::Error::other)?;
                // A call that has failed may have left replies behind.
                let is_current = header.sequence_number() == self.sequence_number;
                let reply = NetlinkMessage::deserialize(rest).ok();
                let aligned = (header.length() as usize).next_multiple_of(4);
                rest = rest.get(aligned..).unwrap_or_default();
                match reply.filter(|_| is_current).map(|reply| reply.payload) {
                    Some(NetlinkPayload::InnerMessage(row)) => rows.push(row),
                    Some(NetlinkPayload::Error(error)) if !error.is_ack() => {
                        return Err(error.to_io());
                    }
                    Some(NetlinkPayload::Error(_) | NetlinkPayload::Done(_)) => return Ok(rows),
                    Some(_) | None => {}
                }
            }
        }
    }
}

/// Ignores that the object to add exists, or that the one to remove does not.
pub(super) fn unless_done(result: io::Result<()>) -> io::Result<()> {
    let is_done = |error: &io::Error| {
        matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::NotFound)
            || error.raw_os_error() == Some(ESRCH)
    };
    match result {
        Err(error) if is_done(&error) => Ok(()),
        result => result,
    }
}
