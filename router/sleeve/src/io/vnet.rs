//! The capture backend that uses a packet socket with virtio-net headers. One read or write moves
//! up to 64 KiB.
//!
//! Containers keep their offloads: GSO frames cross the overlay unsegmented, and the receiving
//! kernel completes them. The socket is bound only after its options and filter are set, so it
//! never reads a frame without the header, or one that it has injected itself.

use super::{
    capture::{Capture, Take, filter, ignore_own},
    sys::{self, PacketOption, RecvBuffers},
};
use crate::{
    chunk::{NEEDS_CHECKSUM, VnetHeader},
    coalesce::coalesce,
    frame::OwnedFrame,
    offload::Offload,
    overload::Backlog,
    pool::FramePool,
};
use nix::errno::Errno;
use nix::sys::{
    socket::{setsockopt, sockopt},
    uio::writev,
};
use std::{
    io::{self, IoSlice},
    os::fd::{AsFd, BorrowedFd, OwnedFd},
};

const RECEIVE_BUFFER: usize = 16 << 20;
/// The offset of a VLAN tag in a frame: after the two MAC addresses.
const VLAN_AT: usize = 12;

/// A packet socket on one interface.
pub(crate) struct VnetCapture {
    socket: OwnedFd,
    buffers: RecvBuffers,
    /// Whether to coalesce UDP datagrams. Cleared when the kernel rejects the result, as it does
    /// before Linux 6.2.
    has_udp_gso: bool,
    /// The buffer for a coalesced frame.
    scratch: Vec<u8>,
}

impl VnetCapture {
    /// Whether the kernel and this process's capabilities support this backend.
    pub(crate) fn is_supported() -> bool {
        socket().is_ok()
    }

    /// Opens the interface with this index.
    ///
    /// # Errors
    /// If the socket cannot be created, configured or bound.
    pub(crate) fn open(index: u32) -> io::Result<Self> {
        let socket = socket()?;
        // The forcing option exceeds `rmem_max`, but needs `CAP_NET_ADMIN`.
        if setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER).is_err() {
            setsockopt(&socket, sockopt::RcvBuf, &RECEIVE_BUFFER)?;
        }
        filter(socket.as_fd(), false)?;
        sys::bind_to_interface(&socket, index)?;
        Ok(Self {
            socket,
            buffers: RecvBuffers::for_frames(),
            has_udp_gso: true,
            scratch: Vec::new(),
        })
    }

    /// Injects one frame.
    pub(crate) fn send(&self, frame: &[u8], VnetHeader(header): VnetHeader) -> nix::Result<()> {
        writev(&self.socket, &[IoSlice::new(&header), IoSlice::new(frame)]).map(drop)
    }

    /// Injects frames without coalescing them. Returns how many have failed.
    fn send_each(&self, mut frames: &[OwnedFrame]) -> usize {
        let mut failed = 0;
        loop {
            let sent = match frames {
                [] => return failed,
                [(frame, vnet)] => self.send(frame, vnet.unwrap_or_default()).map_or(0, |()| 1),
                _ => sys::send_frames(&self.socket, frames).unwrap_or(0),
            };
            // If nothing was sent, the first frame has failed, and is skipped.
            failed += usize::from(sent == 0);
            frames = &frames[sent.max(1)..];
        }
    }
}

/// Reinserts the VLAN tag that the kernel stripped, and returns the adjusted offload metadata.
fn insert_tag(frame: &mut Vec<u8>, vnet: VnetHeader, tag: [u8; 4]) -> VnetHeader {
    let mut offload = Offload::from(vnet);
    if offload.flags & NEEDS_CHECKSUM != 0 {
        offload.checksum_start = offload.checksum_start.saturating_add(4);
    }
    if offload.segmentation != 0 {
        offload.header_length = offload.header_length.saturating_add(4);
    }
    let at = VLAN_AT.min(frame.len());
    frame.splice(at..at, tag);
    offload.into()
}

fn socket() -> io::Result<OwnedFd> {
    let socket = sys::packet_socket()?;
    ignore_own(socket.as_fd())?;
    sys::enable(&socket, PacketOption::VnetHeader)?;
    sys::enable(&socket, PacketOption::AuxiliaryData)?;
    Ok(socket)
}

impl Capture for VnetCapture {
    fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    fn read(&mut self, only_one: bool, pool: &mut FramePool, take: Take<'_>) -> io::Result<bool> {
        let may_have_more = self.buffers.read(&self.socket, only_one)?;
        for (frame, meta) in self.buffers.messages() {
            let vnet = match meta.vlan {
                Some(tag) => insert_tag(frame, meta.vnet, tag),
                None => meta.vnet,
            };
            take(pool.detach(frame), Some(vnet));
        }
        Ok(may_have_more)
    }

    fn inject(&mut self, frames: &[OwnedFrame]) -> usize {
        let mut failed = 0;
        // `frames[sent..next]` wait to be sent uncoalesced. They go before the next run, to keep
        // the order. A run that the kernel rejects joins them.
        let mut sent = 0;
        let mut next = 0;
        while self.has_udp_gso && next < frames.len() {
            let Some((count, vnet)) = coalesce(&frames[next..], &mut self.scratch) else {
                next += 1;
                continue;
            };
            failed += self.send_each(&frames[sent..next]);
            sent = next;
            next += count;
            match self.send(&self.scratch, vnet) {
                Ok(()) => sent = next,
                Err(errno) => self.has_udp_gso = errno != Errno::EINVAL,
            }
        }
        failed + self.send_each(&frames[sent..])
    }

    fn has_gso(&self) -> bool {
        true
    }

    fn backlog(&mut self) -> Backlog {
        // A lower threshold would filter harmless bursts (`overload.rs`). A higher one leaves less
        // time to find a flood before the buffer overflows.
        sys::receive_buffer(&self.socket).map_or(Backlog::Harmless, |buffer| {
            Backlog::new(buffer.used, buffer.size / 4, buffer.size)
        })
    }

    fn dropped(&mut self) -> u64 {
        sys::dropped(&self.socket).unwrap_or_default()
    }
}
