//! Lets an interrupted netlink dump run to its end.
//!
//! The kernel sends a dump in parts. If the table changes between two of them, it sets
//! `NLM_F_DUMP_INTR` on the next message, at which `rtnetlink` stops. While containers come and go,
//! no dump of the interfaces might then get to its last rows. So the socket moves the flag to the
//! dump's `NLMSG_DONE`.

use netlink_packet_core::{NLM_F_DUMP_INTR, NetlinkBuffer};

/// Follows the dumps on one socket, which runs one at a time.
#[derive(Debug, Default)]
pub(super) struct Interruptions {
    /// The sequence number of the last dump that was flagged.
    flagged: Option<u32>,
}

impl Interruptions {
    /// Rewrites the flags in a received datagram.
    pub(super) fn defer(&mut self, mut datagram: &mut [u8]) {
        while let Ok(mut message) = NetlinkBuffer::new(&mut *datagram) {
            if message.flags() & NLM_F_DUMP_INTR != 0 {
                self.flagged = Some(message.sequence_number());
                message.set_flags(message.flags() & !NLM_F_DUMP_INTR);
            }
            if i32::from(message.message_type()) == libc::NLMSG_DONE
                && self.flagged.take() == Some(message.sequence_number())
            {
                message.set_flags(message.flags() | NLM_F_DUMP_INTR);
            }
            let aligned = (message.length() as usize).next_multiple_of(4);
            datagram = datagram.get_mut(aligned..).unwrap_or_default();
        }
    }
}
