//! Capture by a packet socket with virtio-net headers: a read or write moves up to 64 KiB.
//!
//! The containers keep their offloads: what leaves the bridge is what their TCP handed down, whole, and the other
//! host's kernel finishes it. The socket is bound only after its options and its filter are set, so nothing is ever
//! read without the header, and none of our own injections.

use super::{
    capture::{BATCH, Capture, Take, filter, ignore_own},
    sys::{self, PacketOption},
};
use crate::{
    sleeve::piece::MAX_FRAME,
    switch::offload::{NEEDS_CHECKSUM, VNET_HEADER, VnetHeader},
};
use nix::sys::{
    socket::{setsockopt, sockopt},
    uio::writev,
};
use std::{
    io::{self, IoSlice},
    ops::Range,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
};

const RECEIVE_BUFFER: usize = 16 << 20;
const VLAN_AT: usize = 12;
const VLAN_TAG: usize = 4;
/// Room for any frame. One byte more tells that it was too long.
const LONGEST: usize = VNET_HEADER + MAX_FRAME + 1 + VLAN_TAG;

/// A packet socket on one interface.
pub struct VnetCapture {
    socket: OwnedFd,
    buffer: Box<[u8]>,
    /// Where the frames stand in the buffer, and their headers.
    frames: Vec<(Range<usize>, VnetHeader)>,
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
        Ok(Self { socket, buffer: vec![0; 4 * LONGEST].into(), frames: Vec::new() })
    }

    /// Fills the buffer with what waits. Returns whether there may be more.
    fn read(&mut self) -> io::Result<bool> {
        self.frames.clear();
        let mut start = 0;
        while self.frames.len() < BATCH {
            let Some(room) = self.buffer.get_mut(start..start + LONGEST) else { break };
            match read_frame(&self.socket, room) {
                Ok((length, vnet)) => {
                    self.frames.push((start + VNET_HEADER..start + length, vnet));
                    start += length;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // The header cannot describe this frame, and the kernel has dropped it. An empty frame takes its place, so
                // that it is counted as malformed.
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
                    self.frames.push((start..start, VnetHeader::default()));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }
}

/// Reads one frame. Returns its length with its header, and the header.
fn read_frame(socket: &OwnedFd, room: &mut [u8]) -> io::Result<(usize, VnetHeader)> {
    let read = sys::receive(socket, &mut room[..LONGEST - VLAN_TAG])?;
    let Some(header) = room[..read.length].first_chunk() else {
        return Err(io::Error::from_raw_os_error(libc::EINVAL));
    };
    let (mut vnet, mut end) = (VnetHeader::from_kernel(*header), read.length);
    if let Some((protocol, tag)) = read.vlan.filter(|_| end >= VNET_HEADER + VLAN_AT) {
        let at = VNET_HEADER + VLAN_AT;
        room.copy_within(at..end, at + VLAN_TAG);
        room[at..at + 2].copy_from_slice(&protocol.to_be_bytes());
        room[at + 2..at + 4].copy_from_slice(&tag.to_be_bytes());
        end += VLAN_TAG;
        if vnet.flags & NEEDS_CHECKSUM != 0 {
            vnet.checksum_start = vnet.checksum_start.saturating_add(4);
        }
        if vnet.segmentation != 0 {
            vnet.header_length = vnet.header_length.saturating_add(4);
        }
    }
    Ok((end, vnet))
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

    fn receive(&mut self, take: Take<'_>) -> io::Result<bool> {
        let more = self.read();
        for (place, vnet) in &self.frames {
            take(&self.buffer[place.clone()], Some(*vnet));
        }
        more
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
