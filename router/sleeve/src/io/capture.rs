//! Frame capture and injection on the bridge's sleeve port: one trait with two backends.
//!
//! `vnet.rs` transfers GSO frames of up to 64 KiB with their virtio-net header. `pcap.rs` works
//! everywhere, but handles only MTU-sized frames. They interoperate: the pcap backend segments GSO
//! frames in software before injecting them.
//!
//! Both use the same in-kernel BPF filter, compiled by libpcap. The bridge floods every broadcast
//! to the sleeve port, even if all peers are on fastpath. In that case the filter rejects
//! everything, so the router is not woken.

use super::{
    pcap::{self, PcapCapture},
    sys,
    vnet::VnetCapture,
};
use crate::{
    chunk::VnetHeader,
    frame::OwnedFrame,
    overload::{Backlog, Flood},
    pool::FramePool,
};
use std::{collections::BTreeSet, fmt, io, os::fd::BorrowedFd};

/// The pcap filter for the frames that sleeve forwards. It excludes
/// - link-local frames other than STP (pause frames, LACP, LLDP),
/// - frames with a multicast source address,
/// - ARP requests for 192.0.0.8, which are fastpath's own probes.
const CARRIED: &str = "not (ether[0:4] = 0x0180c200 and ether[4:2] > 0 and ether[4:2] < 0x10) \
                       and ether[6] & 1 = 0 and not (arp and arp[24:4] = 0xc0000008)";
/// A filter that matches nothing: no frame is 13 bytes or shorter. libpcap rejects filters that are
/// trivially false.
const NOTHING: &str = "less 13";

/// A callback that receives one captured frame.
pub type Take<'a> = &'a mut dyn FnMut(Vec<u8>, Option<VnetHeader>);

/// A handle that captures and injects frames on the sleeve port.
pub trait Capture: Send {
    /// Returns a descriptor that is readable while frames are queued.
    fn fd(&self) -> BorrowedFd<'_>;

    /// Passes a batch of queued frames to `take`, or a single frame if `only_one` is set. That is
    /// only a hint, which the pcap backend ignores. Returns `true` if the batch was full, in which
    /// case more frames may be queued.
    ///
    /// # Errors
    /// `WouldBlock` if no frame is queued, and `EINVAL` if the kernel dropped a frame. Any other
    /// error means that the interface is gone and the capture is unusable.
    fn read(&mut self, only_one: bool, pool: &mut FramePool, take: Take<'_>) -> io::Result<bool>;

    /// Sends frames out of the interface, into the bridge. Returns how many of them could not be
    /// written.
    fn inject(&mut self, frames: &[OwnedFrame]) -> usize;

    /// Whether [`Capture::inject`] passes a GSO frame to the kernel whole.
    fn has_gso(&self) -> bool;

    /// Returns how close the kernel's buffer is to overflowing.
    fn backlog(&mut self) -> Backlog;

    /// Returns how many frames the kernel has dropped since the last call.
    fn dropped(&mut self) -> u64;
}

/// Attaches the capture filter. It accepts the frames that sleeve forwards if `frames` is true, and
/// nothing otherwise.
///
/// # Errors
/// If libpcap cannot compile the filter or the kernel rejects it.
pub(super) fn filter(socket: BorrowedFd<'_>, frames: bool) -> io::Result<()> {
    let expression = if frames { CARRIED } else { NOTHING };
    sys::attach_filter(socket, &pcap::compile(expression)?)
}

/// Attaches the filter that accepts sleeve's frames, except those of `floods`: the flows that
/// overload the capture (`overload.rs`).
///
/// # Errors
/// If libpcap cannot compile the filter or the kernel rejects it.
pub(super) fn filter_without(socket: BorrowedFd<'_>, floods: &BTreeSet<Flood>) -> io::Result<()> {
    sys::attach_filter(socket, &pcap::compile(&carried_without(floods))?)
}

fn carried_without(floods: &BTreeSet<Flood>) -> String {
    let mut expression = CARRIED.to_owned();
    expression.extend(floods.iter().map(|Flood { source, ports }| match ports {
        Some([from, to]) => {
            format!(" and not (ether src {source} and src port {from} and dst port {to})")
        }
        None => format!(" and not ether src {source}"),
    }));
    expression
}

/// The capture backend that the user requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum CaptureMode {
    /// Packet sockets if this host supports them, otherwise libpcap.
    #[default]
    Auto,
    /// libpcap.
    Pcap,
    /// Packet sockets with virtio headers.
    Vnet,
}

/// The capture backend in use. With `pcap`, offloads must be disabled on the bridge side of the
/// sleeve port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CaptureKind {
    /// libpcap.
    Pcap,
    /// Packet sockets with virtio headers.
    Vnet,
}

impl fmt::Display for CaptureKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pcap => "pcap",
            Self::Vnet => "vnet",
        })
    }
}

impl CaptureMode {
    /// Selects the backend. For `Auto` it probes the kernel, which does not require the interface
    /// to exist.
    pub fn resolve(self) -> CaptureKind {
        match self {
            Self::Pcap => CaptureKind::Pcap,
            Self::Vnet => CaptureKind::Vnet,
            Self::Auto if VnetCapture::is_supported() => CaptureKind::Vnet,
            Self::Auto => CaptureKind::Pcap,
        }
    }
}

impl CaptureKind {
    /// Returns the maximum number of captures that can share an interface's traffic.
    pub(super) fn max_captures(self) -> u8 {
        match self {
            Self::Pcap => 1,
            Self::Vnet => u8::MAX,
        }
    }

    /// Opens `count` captures on an interface with this MTU. The kernel distributes frames among
    /// them by flow hash. Nothing is captured until `filter` enables it.
    ///
    /// # Errors
    /// `NotFound` if the interface does not exist; otherwise the error from the kernel or libpcap.
    pub fn open(
        self,
        interface: &str,
        mtu: u16,
        count: usize,
    ) -> io::Result<Vec<Box<dyn Capture>>> {
        let index = nix::net::if_::if_nametoindex(interface).map_err(|_| missing(interface))?;
        let mut captures = Vec::new();
        for _ in 0..count {
            captures.push(self.open_one(interface, index, mtu).map_err(explained)?);
        }
        if count > 1 {
            let sockets: Vec<_> = captures.iter().map(|capture| capture.fd()).collect();
            sys::join_fanout(&sockets)?;
        }
        Ok(captures)
    }

    fn open_one(self, interface: &str, index: u32, mtu: u16) -> io::Result<Box<dyn Capture>> {
        match self {
            Self::Pcap => Ok(Box::new(PcapCapture::open(interface, mtu)?)),
            Self::Vnet => Ok(Box::new(VnetCapture::open(index)?)),
        }
    }
}

/// Adds a hint about `CAP_NET_RAW` to a permission error. libpcap reports permission errors only as
/// text.
fn explained(error: io::Error) -> io::Error {
    let denied = io::ErrorKind::PermissionDenied;
    if error.kind() == denied || error.to_string().contains("Operation not permitted") {
        return io::Error::new(denied, format!("{error} (CAP_NET_RAW is needed)"));
    }
    error
}

/// Returns the error for a missing interface.
fn missing(interface: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::NotFound,
        format!("interface {interface} does not exist"),
    )
}

/// Excludes injected frames from the capture (`PACKET_IGNORE_OUTGOING`, Linux 4.20 or later). Both
/// backends require it.
pub(super) fn ignore_own(socket: BorrowedFd<'_>) -> io::Result<()> {
    sys::enable(socket, sys::PacketOption::IgnoreOutgoing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ip::tests::datagram;
    use weft_mac::MacAddr;

    #[test]
    fn the_filter_passes_what_sleeve_carries_and_nothing_else() {
        let carried = pcap::program(CARRIED).unwrap();
        let frame = |to: [u8; 6], from: u8, rest: &[u8]| {
            let mut frame = [&to[..], &[from, 0, 0, 0, 0, 1], rest].concat();
            frame.resize(60, 0);
            frame
        };
        let arp =
            |target: [u8; 4]| [&[8, 6, 0, 1, 8, 0, 6, 4, 0, 1][..], &[0; 16], &target].concat();
        let (broadcast, container) = ([255; 6], [2, 0, 0, 0, 0, 2]);
        let passed = [
            frame(container, 2, &[8, 0, 0x45]),
            frame(broadcast, 2, &arp([10, 0, 0, 1])),
            frame([0x01, 0x80, 0xc2, 0, 0, 0x10], 2, &[8, 0]),
            frame([0x01, 0x80, 0xc2, 0, 0, 0], 2, &[0, 38]),
            frame([0x33, 0x33, 0, 0, 0, 1], 2, &[0x86, 0xdd]),
        ];
        let rejected = [
            frame([0x01, 0x80, 0xc2, 0, 0, 2], 2, &[0x88, 0x09]),
            frame([0x01, 0x80, 0xc2, 0, 0, 0x0e], 2, &[0x88, 0xcc]),
            frame(container, 3, &[8, 0, 0x45]),
            frame(broadcast, 2, &arp([192, 0, 0, 8])),
        ];
        assert!(passed.iter().all(|frame| carried.filter(frame)));
        assert!(!rejected.iter().any(|frame| carried.filter(frame)));
        let without = |source, ports| {
            pcap::program(&carried_without(
                &[Flood {
                    source: MacAddr::new(source),
                    ports,
                }]
                .into(),
            ))
            .unwrap()
        };
        let other_flows = without([2; 6], Some([1, 2]));
        for ipv6 in [false, true] {
            assert_eq!(
                [1, 3].map(|port| other_flows.filter(&datagram(ipv6, port, b"data").0)),
                [false, true]
            );
        }
        let others = without([2, 0, 0, 0, 0, 1], None);
        assert!(!others.filter(&passed[0]) && others.filter(&frame(container, 6, &[8, 0, 0x45])));
        let nothing = pcap::program(NOTHING).unwrap();
        assert!(
            !passed
                .iter()
                .chain(&rejected)
                .any(|frame| nothing.filter(frame))
        );
    }

    #[test]
    fn permission_errors_name_the_missing_capability() {
        let words = io::Error::other("libpcap error: socket: Operation not permitted");
        for error in [words, io::Error::from_raw_os_error(libc::EPERM)] {
            assert!(
                explained(error)
                    .to_string()
                    .ends_with("(CAP_NET_RAW is needed)")
            );
        }
        assert_eq!(
            explained(io::Error::other("no buffers")).to_string(),
            "no buffers"
        );
    }
}
