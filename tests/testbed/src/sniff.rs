//! Packet capture in a namespace, to check for traffic that should not be there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, setsockopt, socket, sockopt,
};
use nix::sys::time::{TimeVal, TimeValLike};

use crate::deadline::now;
use crate::frames;
use crate::netns::Netns;
use crate::traffic::Background;

/// How long to keep draining the socket after the stop, if traffic never pauses.
const DRAIN: Duration = Duration::from_secs(2);

/// Reads every frame on every interface of a namespace until finished. A frame that passes a bridge
/// is seen at both of its ports.
#[derive(Debug)]
pub struct Sniffer(Background<Seen>);

/// A summary of the captured frames.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Seen {
    /// Frames seen.
    pub frames: u64,
    /// Frames that contained the marker in plaintext.
    pub marked: u64,
    /// Frames per UDP destination port (IPv4, first fragments).
    pub udp: BTreeMap<u16, u64>,
    /// Ethernet source addresses.
    pub sources: BTreeSet<[u8; 6]>,
    /// Frames made by hand ([`crate::frames::frame`]), by their payload.
    pub handmade: BTreeMap<Vec<u8>, u64>,
    /// ARP requests by target address, excluding gratuitous ARP.
    pub asked: BTreeMap<Ipv4Addr, u64>,
}

impl Sniffer {
    /// Starts to listen for `marker`.
    ///
    /// # Errors
    /// When a packet socket cannot be opened.
    pub fn start(netns: &Netns, marker: &[u8]) -> Result<Self> {
        Ok(Self::listen(netns.run(open)?, marker))
    }

    /// Starts to listen at one interface only.
    ///
    /// # Errors
    /// When there is no such interface.
    pub fn start_at(netns: &Netns, interface: &str) -> Result<Self> {
        let socket = netns.run(|| prepared(frames::open(interface)?))?;
        Ok(Self::listen(socket, b""))
    }

    fn listen(socket: OwnedFd, marker: &[u8]) -> Self {
        let marker = marker.to_vec();
        Self(Background::start(|stop| {
            std::thread::spawn(move || listen(&socket, &marker, &stop))
        }))
    }

    /// Stops the capture and returns its summary.
    ///
    /// # Errors
    /// When the socket failed.
    pub fn finish(self) -> Result<Seen> {
        self.0.finish()
    }
}

/// Opens an unbound packet socket, which captures on all interfaces.
///
/// # Errors
/// When the kernel refuses the socket.
pub fn open() -> Result<OwnedFd> {
    let all = SockProtocol::EthAll;
    let fd = socket(
        AddressFamily::Packet,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        all,
    );
    prepared(fd.context("no packet socket")?)
}

/// Sets a large buffer, and a read timeout so that the reader can check its stop flag.
fn prepared(fd: OwnedFd) -> Result<OwnedFd> {
    const BUFFER: usize = 16 << 20;
    setsockopt(&fd, sockopt::ReceiveTimeout, &TimeVal::milliseconds(50))?;
    // This fails in a user namespace, which then keeps the default size.
    let _ = setsockopt(&fd, sockopt::RcvBufForce, &BUFFER);
    Ok(fd)
}

fn listen(socket: &OwnedFd, marker: &[u8], stop: &AtomicBool) -> Result<Seen> {
    let mut seen = Seen::default();
    let mut buffer = vec![0; 70_000];
    let mut end = None;
    loop {
        if stop.load(Ordering::Relaxed) && *end.get_or_insert_with(|| now() + DRAIN) <= now() {
            return Ok(seen);
        }
        match recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
            Ok(length) => seen.look(&buffer[..length], marker),
            // Whatever was queued before the end has been read by now.
            Err(Errno::EAGAIN) if end.is_some() => return Ok(seen),
            Err(Errno::EAGAIN | Errno::EINTR | Errno::ENETDOWN) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

impl Seen {
    fn look(&mut self, frame: &[u8], marker: &[u8]) {
        self.frames += 1;
        if !marker.is_empty() && frame.windows(marker.len()).any(|window| window == marker) {
            self.marked += 1;
        }
        if let Some(source) = frame.get(6..12).and_then(|bytes| bytes.try_into().ok()) {
            self.sources.insert(source);
        }
        if let Some(payload) = frames::payload(frame) {
            *self.handmade.entry(payload.to_vec()).or_insert(0) += 1;
        }
        if let Some(address) = arp_request(frame) {
            *self.asked.entry(address).or_insert(0) += 1;
        }
        if let Some(port) = udp_destination(frame) {
            *self.udp.entry(port).or_insert(0) += 1;
        }
    }
}

/// The target address of an ARP request (RFC 826), unless it is gratuitous.
fn arp_request(frame: &[u8]) -> Option<Ipv4Addr> {
    const REQUEST: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];
    let arp = frame
        .get(14..42)
        .filter(|arp| frame[12..14] == [0x08, 0x06] && arp[..8] == REQUEST)?;
    let address = |at: usize| {
        Some(Ipv4Addr::from(
            <[u8; 4]>::try_from(arp.get(at..at + 4)?).ok()?,
        ))
    };
    let (asker, wanted) = (address(14)?, address(24)?);
    (asker != wanted).then_some(wanted)
}

/// The destination port of an IPv4 UDP frame that begins a datagram.
fn udp_destination(frame: &[u8]) -> Option<u16> {
    let ip = frame.get(14..)?;
    let is_udp = frame.get(12..14)? == [0x08, 0x00] && *ip.get(9)? == 17;
    let offset = u16::from_be_bytes([*ip.get(6)?, *ip.get(7)?]) & 0x1fff;
    let header = usize::from(ip.first()? & 0x0f) * 4;
    let port = ip.get(header + 2..header + 4)?;
    (is_udp && offset == 0).then(|| u16::from_be_bytes([port[0], port[1]]))
}
