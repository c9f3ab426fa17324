//! The libpcap capture backend, and the filter compiler for both backends.
//!
//! Capture uses immediate mode; otherwise every frame would wait for a buffer timeout. Each frame
//! occupies snaplen bytes of the ring, which counts towards this process's memory. The snaplen is
//! therefore derived from the MTU: 4 MiB hold 2,500 frames at an MTU of 1,500, but only 64 at a
//! snaplen of 65,535. `PACKET_IGNORE_OUTGOING` excludes injected frames, which libpcap's direction
//! filter would let through.

use super::{
    capture::{Capture, Take, filter, ignore_own},
    sys::Instruction,
};
use crate::{chunk::VnetHeader, frame::OwnedFrame, overload::Backlog, pool::FramePool, segment};
use pcap::{Active, BpfProgram, Direction, Linktype};
use std::{
    io,
    os::fd::{AsFd, BorrowedFd},
};

/// The maximum number of frames per read.
const BATCH: usize = 64;
/// The size of the capture ring, in bytes.
const RING: i32 = 4 << 20;
/// The margin between the MTU and the snaplen, in bytes: the Ethernet header, two VLAN tags and
/// some slack.
const SNAPLEN_EXTRA: i32 = 32;

/// Compiles a filter expression for Ethernet frames.
///
/// # Errors
/// If libpcap cannot compile the expression.
pub fn program(expression: &str) -> io::Result<BpfProgram> {
    pcap::Capture::dead(Linktype::ETHERNET)
        .and_then(|dead| dead.compile(expression, true))
        .map_err(failed)
}

/// Compiles a filter expression into instructions for the kernel.
///
/// # Errors
/// If libpcap cannot compile the expression.
pub(super) fn compile(expression: &str) -> io::Result<Vec<Instruction>> {
    let program = program(expression)?;
    let instructions = program
        .get_instructions()
        .iter()
        .map(|instruction| parse_instruction(&instruction.to_string()));
    instructions
        .collect::<Option<_>>()
        .ok_or_else(|| io::Error::other("cannot parse libpcap's BPF program"))
}

/// Parses the text form of an instruction, because the `pcap` crate keeps its fields private. It is
/// four numbers, as in `tcpdump -ddd`.
fn parse_instruction(text: &str) -> Option<Instruction> {
    let mut numbers = text.split(' ');
    let code = numbers.next()?.parse().ok()?;
    let jump_if_true = numbers.next()?.parse().ok()?;
    let jump_if_false = numbers.next()?.parse().ok()?;
    let operand = numbers.next()?.parse().ok()?;
    Some((code, jump_if_true, jump_if_false, operand))
}

/// An open libpcap handle for capturing and injecting frames.
pub struct PcapCapture {
    handle: pcap::Capture<Active>,
    scratch: Vec<u8>,
    /// The approximate capacity of the ring in frames, and the number of frames read from it.
    slots: u32,
    read: u32,
    /// The kernel's drop count when [`Capture::dropped`] was last called.
    reported: u32,
}

impl PcapCapture {
    /// Opens the interface; takes about 12 ms.
    ///
    /// # Errors
    /// If libpcap cannot open the interface, or the socket cannot be configured.
    pub fn open(interface: &str, mtu: u16) -> io::Result<Self> {
        let handle = pcap::Capture::from_device(interface)
            .map_err(failed)?
            .immediate_mode(true)
            .snaplen(i32::from(mtu) + SNAPLEN_EXTRA)
            .buffer_size(RING)
            .open()
            .and_then(pcap::Capture::setnonblock)
            .map_err(failed)?;
        handle.direction(Direction::In).map_err(failed)?;
        ignore_own(handle.as_fd())?;
        filter(handle.as_fd(), false)?;
        let slots = (RING / (i32::from(mtu) + SNAPLEN_EXTRA)).unsigned_abs();
        Ok(Self {
            handle,
            scratch: Vec::new(),
            slots,
            read: 0,
            reported: 0,
        })
    }

    fn send(&mut self, frame: &[u8], vnet: Option<VnetHeader>) -> io::Result<()> {
        let Some(vnet) = vnet else {
            return self.handle.sendpacket(frame).map_err(failed);
        };
        let handle = &mut self.handle;
        let mut sent = Ok(());
        let finished = segment::finish(frame, &vnet.into(), &mut self.scratch, &mut |segment| {
            if sent.is_ok() {
                sent = handle.sendpacket(segment).map_err(failed);
            }
        });
        finished.map_err(|_| io::Error::from(io::ErrorKind::InvalidData))?;
        sent
    }
}

impl Capture for PcapCapture {
    fn fd(&self) -> BorrowedFd<'_> {
        self.handle.as_fd()
    }

    fn read(&mut self, _only_one: bool, pool: &mut FramePool, take: Take<'_>) -> io::Result<bool> {
        let taken = self.handle.dispatch(Some(BATCH), |packet| {
            self.read = self.read.wrapping_add(1);
            // A truncated frame means that offloads were re-enabled on the port. Replace it with an
            // empty frame, which the data plane counts as a drop.
            let frame = if packet.header.caplen < packet.header.len {
                &[]
            } else {
                packet.data
            };
            take(pool.copy(frame), None);
        });
        taken.map(|taken| taken == BATCH).map_err(failed)
    }

    fn inject(&mut self, frames: &[OwnedFrame]) -> usize {
        let mut failures = 0;
        for (frame, vnet) in frames {
            if self.send(frame, *vnet).is_err() {
                failures += 1;
            }
        }
        failures
    }

    fn has_gso(&self) -> bool {
        false
    }

    fn backlog(&mut self) -> Backlog {
        let Ok(counted) = self.handle.stats() else {
            return Backlog::Harmless;
        };
        // libpcap does not report how full the ring is. On Linux, `received` includes the drops.
        let waiting = counted
            .received
            .wrapping_sub(counted.dropped)
            .wrapping_sub(self.read);
        Backlog::new(waiting, self.slots / 2, self.slots)
    }

    fn dropped(&mut self) -> u64 {
        let total = self
            .handle
            .stats()
            .map_or(self.reported, |stats| stats.dropped);
        let before = std::mem::replace(&mut self.reported, total);
        total.wrapping_sub(before).into()
    }
}

/// Converts a libpcap error to an I/O error, preserving its errno.
pub fn failed(error: pcap::Error) -> io::Error {
    match error {
        pcap::Error::ErrnoError(errno) => io::Error::from_raw_os_error(errno.0),
        pcap::Error::TimeoutExpired => io::Error::from(io::ErrorKind::WouldBlock),
        other @ (pcap::Error::MalformedError(_)
        | pcap::Error::InvalidString
        | pcap::Error::PcapError(_)
        | pcap::Error::InvalidLinktype
        | pcap::Error::NoMorePackets
        | pcap::Error::NonNonBlock
        | pcap::Error::InsufficientMemory
        | pcap::Error::InvalidInputString
        | pcap::Error::IoError(_)
        | pcap::Error::BufferOverflow
        | pcap::Error::InvalidRawFd) => io::Error::other(other),
    }
}
