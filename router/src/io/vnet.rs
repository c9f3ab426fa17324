//! Capture by a packet socket with virtio-net headers: a read or write moves up to 64 KiB.
//!
//! The containers keep their offloads: what leaves the bridge is what their TCP handed down, whole, and the other
//! host's kernel finishes it. The socket is bound only after its options and its filter are set, so nothing is ever
//! read without the header, and none of our own injections.

use super::{
    capture::{Capture, Take, filter, ignore_own},
    sys::{self, Inbox, PacketOption},
};
use crate::switch::offload::{NEEDS_CHECKSUM, VNET_HEADER, VnetHeader};
use nix::sys::{
    socket::{setsockopt, sockopt},
    uio::writev,
};
use std::{
    io::{self, IoSlice},
    os::fd::{AsFd, BorrowedFd, OwnedFd},
};

const RECEIVE_BUFFER: usize = 16 << 20;
const VLAN_AT: usize = 12;

/// A packet socket on one interface.
pub struct VnetCapture {
    socket: OwnedFd,
    inbox: Inbox,
}

impl VnetCapture {
    /// Whether this kernel (and these privileges) allow it.
    pub fn is_supported() -> bool {
        socket().is_ok()
    }

    /// Opens the interface with this index.
    ///
    /// # Errors
    /// What the kernel says.
    pub fn open(index: u32) -> io::Result<Self> {
        let socket = socket()?;
        if setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER).is_err() {
            setsockopt(&socket, sockopt::RcvBuf, &RECEIVE_BUFFER)?;
        }
        filter(socket.as_fd(), false)?;
        sys::bind_to_interface(&socket, index)?;
        Ok(Self { socket, inbox: Inbox::new() })
    }
}

/// Returns a frame with the VLAN tag that the kernel took out of it, and corrects its header.
fn with_tag(frame: &[u8], tag: [u8; 4], vnet: &mut VnetHeader) -> Vec<u8> {
    if vnet.flags & NEEDS_CHECKSUM != 0 {
        vnet.checksum_start = vnet.checksum_start.saturating_add(4);
    }
    if vnet.segmentation != 0 {
        vnet.header_length = vnet.header_length.saturating_add(4);
    }
    let (addresses, rest) = frame.split_at(VLAN_AT.min(frame.len()));
    [addresses, &tag, rest].concat()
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

    fn read(&mut self, only_one: bool) -> io::Result<bool> {
        self.inbox.read(&self.socket, only_one)
    }

    fn hand_over(&mut self, take: Take<'_>) {
        for (bytes, notes) in self.inbox.messages() {
            let Some((header, frame)) = bytes.split_first_chunk::<VNET_HEADER>() else { continue };
            let mut vnet = VnetHeader::from_kernel(*header);
            match notes.vlan {
                None => take(frame, Some(vnet)),
                Some(tag) => take(&with_tag(frame, tag, &mut vnet), Some(vnet)),
            }
        }
    }

    fn inject(&mut self, frame: &[u8], vnet: Option<VnetHeader>) -> io::Result<()> {
        let header = vnet.unwrap_or_default().to_kernel();
        writev(&self.socket, &[IoSlice::new(&header), IoSlice::new(frame)])?;
        Ok(())
    }

    fn is_crowded(&mut self) -> bool {
        sys::is_half_full(&self.socket)
    }

    fn dropped(&mut self) -> u64 {
        sys::dropped(&self.socket).unwrap_or_default()
    }
}
