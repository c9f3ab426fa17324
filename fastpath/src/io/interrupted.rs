//! Makes an interrupted netlink dump end in an error.
//!
//! The kernel sends a dump in parts. If the table changes between two of them, the dump may skip
//! rows that existed all along. The kernel then sets `NLM_F_DUMP_INTR` on the next message, and
//! still ends the dump with `NLMSG_DONE`. The `rtnetlink` crate ignores that flag, so the socket
//! turns such an `NLMSG_DONE` into an error, which reaches every caller.

use netlink_packet_core::{NLM_F_DUMP_INTR, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer};

/// The errno of an interrupted dump.
pub(super) const INTERRUPTED: i32 = libc::EINTR;
/// How often a dump is made before its interruption counts as a failure.
pub(super) const DUMPS: usize = 10;

/// Follows the dumps on one socket, which runs one at a time.
#[derive(Debug, Default)]
pub(super) struct Interruptions {
    /// The sequence number of the last dump that was flagged.
    flagged: Option<u32>,
}

impl Interruptions {
    /// Reads a received datagram, and rewrites the end of a flagged dump to [`INTERRUPTED`].
    pub(super) fn expose(&mut self, mut datagram: &mut [u8]) {
        while let Ok(mut message) = NetlinkBuffer::new_checked(&mut *datagram) {
            if message.flags() & NLM_F_DUMP_INTR != 0 {
                self.flagged = Some(message.sequence_number());
            }
            if message.message_type() == NLMSG_DONE
                && self.flagged.take() == Some(message.sequence_number())
                && let Some(code) = message.payload_mut().first_chunk_mut()
            {
                *code = (-INTERRUPTED).to_ne_bytes();
                message.set_message_type(NLMSG_ERROR);
            }
            let aligned = (message.length() as usize).next_multiple_of(4);
            datagram = datagram.get_mut(aligned..).unwrap_or_default();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::{poll_fn, ready};
    use std::process::Command;

    use futures_util::StreamExt as _;
    use netlink_packet_core::{ErrorMessage, NLM_F_DUMP, NetlinkPayload};
    use netlink_packet_route::RouteNetlinkMessage::GetLink;
    use netlink_sys::AsyncSocket as _;
    use netlink_sys::protocols::NETLINK_ROUTE;
    use nix::sched::{CloneFlags, unshare};

    use super::*;
    use crate::io::batch;
    use crate::io::netlink::all;
    use crate::io::retrying::Retrying;

    fn add_bridges(count: usize) {
        let script = format!("for n in $(seq {count}); do ip link add type bridge || exit; done");
        let status = Command::new("sh").args(["-c", &script]).status();
        assert!(status.unwrap().success());
    }

    /// Dumps the links, and runs `meanwhile` after the first part. Returns the errno, if any.
    async fn dump_links(socket: &Retrying, meanwhile: impl Fn()) -> Option<i32> {
        let mut bytes = Vec::new();
        batch::append(&mut bytes, (GetLink(Default::default()), NLM_F_DUMP), 1);
        poll_fn(|cx| socket.poll_send(cx, &bytes)).await.unwrap();
        meanwhile();
        loop {
            bytes.clear();
            let received = poll_fn(|cx| socket.poll_recv_from(cx, &mut bytes));
            received.await.unwrap();
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                let message = batch::read(rest).unwrap();
                rest = &rest[(message.header.length as usize).next_multiple_of(4)..];
                if let NetlinkPayload::Error(error) = &message.payload {
                    return error.to_io().raw_os_error();
                } else if let NetlinkPayload::Done(_) = &message.payload {
                    return None;
                }
            }
        }
    }

    #[tokio::test]
    async fn a_change_in_the_kernel_fails_the_dump_that_it_interrupts() {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        // Enough for several parts.
        add_bridges(40);
        let socket = Retrying::new(NETLINK_ROUTE).unwrap();
        let disturbed = dump_links(&socket, || add_bridges(1)).await;
        assert_eq!(disturbed, Some(INTERRUPTED));
        assert_eq!(dump_links(&socket, || {}).await, None);
    }

    #[tokio::test]
    async fn an_interrupted_dump_is_repeated_a_limited_number_of_times() {
        for interruptions in [0, 1, DUMPS - 1, DUMPS, usize::MAX] {
            let made = Cell::new(0);
            let dump = || {
                let number = made.replace(made.get() + 1);
                let mut error = ErrorMessage::default();
                error.code = (-INTERRUPTED).try_into().ok();
                let end = [Err(rtnetlink::Error::NetlinkError(error))];
                let end = futures_util::stream::iter(end);
                let rows = futures_util::stream::iter([Ok(number)]);
                rows.chain(end.filter(move |_| ready(number < interruptions)))
            };
            let rows = all("rows", "list", dump).await.ok();
            assert_eq!(rows, (interruptions < DUMPS).then(|| vec![interruptions]));
            assert!(made.get() <= DUMPS);
        }
    }
}
