//! Path probes, which test whether full-size frames reach a peer over VXLAN or native routing. The
//! peer's kernel replies to them, so they work even while its router is down.
//!
//! ```text
//! request  06:77:<us> -> 06:77:<peer>   "who has 192.0.0.8? tell 0.0.0.0", padded to full size
//! reply    0e:<peer>  -> 06:77:<us>     "192.0.0.8 is at 0e:<peer>", 42 bytes
//! ```
//!
//! Every bridge has the address 192.0.0.8, so each kernel answers this ARP request itself. The
//! request is sent to the MAC address of the peer's VXLAN device, whose FDB entry points to VXLAN
//! on any datapath (see `link::fdb`). VXLAN packets have DF set, so a full-size request arrives
//! only if container frames would. The reply carries the MAC address of the peer's *bridge*, from
//! which that of its VXLAN device is derived.
//!
//! A native probe tests whether the underlay forwards packets with container addresses (see
//! `native`). It is sent to the same device, where the egress rule intercepts it like container
//! traffic. A rule on the peer reflects it:
//!
//! ```text
//! probe     first -> last address of the range, UDP, padded to full size; its payload names <peer>
//! reply     last -> first address, and otherwise the same
//! ```
//!
//! Each native probe uses different UDP ports, so that a network that allows only some ports is not
//! mistaken for one that allows all.
//!
//! A router reads only the start of a probe, so a later version can put more into the padding.
//!
//! All probes are sent and received on the bridge. Local ports may not send from or to the MAC
//! address of a VXLAN device (see `host_rules`), so a container cannot forge a reply.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::Duration;

use ipnet::Ipv4Net;
use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, recv, send, socket};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use weft_nftables::ether_type::{ARP, IPV4};
use weft_nftables::protocol::UDP;

use crate::MacAddr;
use crate::checksum::checksum;
use crate::error::Error;
use crate::io::bpf::{EQUAL, RETURN, SHORT_AT, WORD_AT, step};
use crate::io::sys;
use crate::names::BridgeName;
use crate::uplink::Underlay;
use crate::vxlan::{PROBE_ADDRESS, probe_addresses};

/// The Ethernet header, in bytes.
const HEADER: usize = 14;
/// An ARP message for Ethernet and IPv4 with its Ethernet header (RFC 826), in bytes.
const FRAME: usize = HEADER + 28;
/// Sizes in bytes of the IPv4 header, of the IPv4 and UDP headers together, and of the smallest
/// native probe. The smallest probe consists of both headers and a MAC address.
const IP_HEADER: u16 = 20;
const UDP_HEADERS: usize = 28;
const SMALLEST: u16 = 34;
/// The size of the smallest native probe in bytes, including its Ethernet header.
const PACKET: usize = HEADER + 34;
/// The first byte of an IPv4 header without options: version 4, header length 5 words.
const VERSION: u8 = 0x45;
/// The step between the UDP ports of consecutive probes. It is coprime to 65,536, so the probes
/// cover all ports.
const PORT_STEP: u16 = 7919;
/// The start of an ARP header for Ethernet and IPv4: hardware and protocol types and lengths.
const FORM: [u8; 6] = [0, 1, 8, 0, 6, 4];
const REQUEST: [u8; 2] = [0, 1];
const REPLY: [u8; 2] = [0, 2];

/// The delay before the socket is reopened after an error. A deleted bridge is recreated in about
/// 100 ms.
const RETRY: Duration = Duration::from_millis(200);

/// The datapath that a probe tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeDatapath {
    /// VXLAN.
    Vxlan,
    /// Native routing.
    Native,
}

/// A probe or reply from a peer, which is identified by the MAC address of its VXLAN device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeEvent {
    /// The peer's kernel has replied to our VXLAN probe.
    Reply(MacAddr),
    /// The peer's kernel has reflected our native routing probe.
    Reflected(MacAddr),
    /// The peer has sent us a probe, which our kernel answers.
    Request(MacAddr),
}

/// Sends probes and receives the replies. It reopens its socket if the bridge is recreated.
pub struct Prober {
    bridge: BridgeName,
    /// The container address range, if native routing is enabled.
    range: Option<Ipv4Net>,
    socket: Option<AsyncFd<OwnedFd>>,
    /// The MAC address of our VXLAN device, which is read when the socket is opened.
    own: MacAddr,
    /// The UDP port of the last native probe.
    port: u16,
    /// Whether an open socket has failed. Only then does `recv` reopen it; the first `open` is left
    /// to the caller.
    broken: bool,
    /// Whether the warning about the missing `CAP_NET_RAW` capability has been logged.
    warned: bool,
}

impl Prober {
    /// Creates a prober without a socket. [`Self::open`] opens it.
    #[must_use]
    pub fn new(bridge: BridgeName, range: Option<Ipv4Net>) -> Self {
        Self {
            bridge,
            range,
            socket: None,
            own: MacAddr::ZERO,
            port: 0,
            broken: false,
            warned: false,
        }
    }

    /// Sends a probe to the VXLAN device `to` (see [`MacAddr::vxlan_of`]) without blocking. `size`
    /// is the packet size in bytes, excluding the Ethernet header. A probe that cannot be sent
    /// counts as lost.
    pub fn send(&mut self, to: MacAddr, size: u16, datapath: ProbeDatapath) {
        let frame = match self.range {
            Some(range) if datapath == ProbeDatapath::Native => self.native_probe(to, size, range),
            Some(_) | None => request(self.own, to, size),
        };
        let Some(socket) = &self.socket else { return };
        if let Err(errno) = send(socket.as_raw_fd(), &frame, MsgFlags::MSG_DONTWAIT) {
            self.not_sent(to, errno);
        }
    }

    /// Returns the next probe event if one has already arrived, without waiting.
    pub fn try_recv(&self) -> Option<ProbeEvent> {
        read_event(self.socket.as_ref()?.get_ref()).ok()
    }

    /// Waits for the next reply, or the next probe from a peer. Cancel-safe.
    pub async fn recv(&mut self) -> ProbeEvent {
        loop {
            match &self.socket {
                Some(socket) => match socket.async_io(Interest::READABLE, read_event).await {
                    Ok(event) => return event,
                    Err(error) => self.not_received(&error),
                },
                None => self.open_again().await,
            }
        }
    }

    /// Opens the socket, unless it is open. If that fails, the reason is logged.
    pub fn open(&mut self) {
        if self.socket.is_none() {
            match self.try_open() {
                Ok(()) => {
                    self.broken = false;
                    self.warned = false;
                }
                // Without `CAP_NET_RAW` no probes can be sent, so fastpath stays unused. Warn about
                // this once.
                Err(error) if error.errno() == Some(libc::EPERM) && !self.warned => {
                    self.warned = true;
                    tracing::warn!(%error, "VXLAN paths cannot be probed, so fastpath is not used");
                }
                Err(error) => tracing::debug!(%error, "the probe socket cannot be opened yet"),
            }
        }
    }

    /// Opens the socket in the namespace of the calling thread, on the running tokio runtime.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if the bridge or the VXLAN device does not exist, and otherwise
    /// the kernel's error.
    pub fn try_open(&mut self) -> Result<(), Error> {
        let (index, _) = interface(self.bridge.as_str())?;
        (_, self.own) = interface(&self.bridge.vxlan(Underlay::V4))?;
        let failed = |error: io::Error| Error::kernel("probe socket", "open", &error);
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        // Without a protocol, the socket receives nothing until it is filtered and bound.
        let socket =
            socket(AddressFamily::Packet, SockType::Raw, flags, None).map_err(|errno| {
                let error = failed(errno.into());
                if errno == Errno::EPERM {
                    error.because("not permitted (CAP_NET_RAW is needed)")
                } else {
                    error
                }
            })?;
        sys::filter(&socket, &frames_to(self.own)).map_err(failed)?;
        sys::bind_packet(socket.as_fd(), index, ARP).map_err(failed)?;
        self.socket = Some(sys::watch(socket).map_err(failed)?);
        Ok(())
    }

    /// Reopens the socket after a delay if it has failed. Otherwise the future never completes.
    async fn open_again(&mut self) {
        if !self.broken {
            return std::future::pending().await;
        }
        tokio::time::sleep(RETRY).await;
        self.open();
    }

    fn not_sent(&mut self, to: MacAddr, errno: Errno) {
        let error = Error::kernel(format!("probe to {to}"), "send", &errno.into());
        tracing::debug!(%error, "cannot send a probe");
        // If the bridge was deleted, close the socket now, because receiving on it may never report
        // the error.
        if error.is_gone() {
            self.socket = None;
            self.broken = true;
        }
    }

    fn not_received(&mut self, error: &io::Error) {
        let error = Error::kernel("probe reply", "receive", error);
        tracing::debug!(%error, "the probe socket failed; reopening it");
        self.socket = None;
        self.broken = true;
    }

    /// Builds the next native probe.
    fn native_probe(&mut self, to: MacAddr, size: u16, range: Ipv4Net) -> Vec<u8> {
        self.port = self.port.wrapping_add(PORT_STEP);
        packet(self.own, to, size, probe_addresses(range), self.port)
    }
}

/// Returns a BPF program that accepts only frames to `own`, so that other ARP traffic does not wake
/// the router.
fn frames_to(own: MacAddr) -> [libc::sock_filter; 6] {
    let [a, b, c, d, e, f] = own.octets();
    [
        step(WORD_AT, 0, 0, 0),
        step(EQUAL, 0, 3, u32::from_be_bytes([a, b, c, d])),
        step(SHORT_AT, 0, 0, 4),
        step(EQUAL, 0, 1, u32::from(u16::from_be_bytes([e, f]))),
        step(RETURN, 0, 0, u32::MAX),
        step(RETURN, 0, 0, 0),
    ]
}

/// Returns the ifindex and the MAC address of an interface.
fn interface(name: &str) -> Result<(u32, MacAddr), Error> {
    let failed = |errno: nix::Error| Error::kernel("interfaces", "list", &errno.into());
    let link = getifaddrs()
        .map_err(failed)?
        .filter(|found| found.interface_name == name)
        .find_map(|found| found.address?.as_link_addr().copied());
    let found = link.and_then(|link| Some((u32::try_from(link.ifindex()).ok()?, link.addr()?)));
    match found {
        Some((index, octets)) => Ok((index, MacAddr::new(octets))),
        None => Err(Error::refused(
            format!("interface {name}"),
            "it does not exist (yet)",
        )),
    }
}

/// Reads frames without blocking until it finds a probe or a probe reply.
fn read_event(socket: &OwnedFd) -> io::Result<ProbeEvent> {
    let mut buffer = [0; PACKET];
    loop {
        let length = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT)?;
        if let Some(event) = buffer.get(..length).and_then(event) {
            return Ok(event);
        }
    }
}

/// Builds a VXLAN probe: an ARP request for [`PROBE_ADDRESS`], padded to `size` bytes plus the
/// Ethernet header.
fn request(own: MacAddr, to: MacAddr, size: u16) -> Vec<u8> {
    let own = own.octets();
    let unspecified = Ipv4Addr::UNSPECIFIED.octets();
    let target = PROBE_ADDRESS.octets();
    let ethernet = [&to.octets()[..], &own, &ARP.to_be_bytes()].concat();
    let arp = [&FORM[..], &REQUEST, &own, &unspecified, &[0; 6], &target].concat();
    let mut frame = [ethernet, arp].concat();
    frame.resize(FRAME.max(HEADER + usize::from(size)), 0);
    frame
}

/// Builds a native probe, which an nftables rule on the peer reflects. The payload is the MAC
/// address of the peer's VXLAN device, because the headers of the reply do not identify the peer.
fn packet(
    own: MacAddr,
    to: MacAddr,
    size: u16,
    [from, target]: [Ipv4Addr; 2],
    port: u16,
) -> Vec<u8> {
    let size = size.max(SMALLEST);
    let ethernet = [&to.octets()[..], &own.octets(), &IPV4.to_be_bytes()].concat();
    let mut ip = [
        &[VERSION, 0][..],
        &size.to_be_bytes(),
        // No ID, the DF bit, a TTL of 64, and room for the checksum.
        &[0, 0, 0x40, 0, 64, UDP, 0, 0],
    ]
    .concat();
    ip.extend([from.octets(), target.octets()].concat());
    let sum = checksum(&ip);
    ip[10..12].copy_from_slice(&sum);
    // UDP without a checksum.
    let udp = [port, port, size - IP_HEADER, 0]
        .map(u16::to_be_bytes)
        .concat();
    let mut frame = [ethernet, ip, udp, to.octets().to_vec()].concat();
    frame.resize(HEADER + usize::from(size), 0);
    frame
}

/// Parses a frame into a probe event, if it is one.
fn event(frame: &[u8]) -> Option<ProbeEvent> {
    let (ethernet, arp) = frame.split_at_checked(HEADER)?;
    let sender = MacAddr::from_slice(ethernet.get(6..12)?)?;
    // A reflected native probe is an IPv4 packet, to which `native` has given the EtherType of ARP.
    if arp.first() == Some(&VERSION) {
        let device = arp
            .get(UDP_HEADERS..PACKET - HEADER)
            .and_then(MacAddr::from_slice);
        return device
            .filter(|device| device.is_vxlan())
            .map(ProbeEvent::Reflected);
    }
    if arp.get(..6)? != FORM {
        return None;
    }
    let kind = arp.get(6..8)?;
    let from = arp.get(14..18)?;
    let target = arp.get(24..28)?;
    if kind == REPLY && from == PROBE_ADDRESS.octets() {
        return sender.vxlan_beside_bridge().map(ProbeEvent::Reply);
    }
    (kind == REQUEST && target == PROBE_ADDRESS.octets()).then_some(ProbeEvent::Request(sender))
}

#[cfg(test)]
mod tests {
    use super::*;

    const US: u64 = 0x1122_3344_5566_7788;
    const PEER: u64 = 0xa1a2_a3a4_a5a6_a7a8;

    #[test]
    fn a_probe_is_padded_to_its_size_and_asks_for_the_address_of_every_bridge() {
        let frame = request(MacAddr::vxlan_of(US), MacAddr::vxlan_of(PEER), 1450);
        assert_eq!(frame.len(), 1464);
        assert_eq!(
            frame[..12],
            [
                6, 0x77, 0xa1, 0xa2, 0xa3, 0xa4, 6, 0x77, 0x11, 0x22, 0x33, 0x44
            ]
        );
        assert_eq!(frame[38..42], [192, 0, 0, 8]);
        assert_eq!(
            request(MacAddr::vxlan_of(US), MacAddr::vxlan_of(PEER), 0).len(),
            FRAME
        );
    }

    #[test]
    fn a_native_probe_is_a_valid_packet_that_names_its_target() {
        let between = [Ipv4Addr::new(10, 32, 0, 0), Ipv4Addr::new(10, 47, 255, 255)];
        let peer = MacAddr::vxlan_of(PEER);
        let frame = packet(MacAddr::vxlan_of(US), peer, 1450, between, PORT_STEP);
        assert_eq!(
            (frame.len(), &frame[16..18]),
            (1464, &1450_u16.to_be_bytes()[..])
        );
        let sum: u32 = frame[14..34]
            .chunks(2)
            .map(|pair| u32::from(pair[0]) << 8 | u32::from(pair[1]))
            .sum();
        assert_eq!((sum & 0xffff) + (sum >> 16), 0xffff, "RFC 791");
        assert_eq!(event(&frame[..PACKET]), Some(ProbeEvent::Reflected(peer)));
        assert_eq!(
            packet(MacAddr::vxlan_of(US), peer, 0, between, 1).len(),
            PACKET
        );
        assert_eq!(event(&frame[..PACKET - 1]), None);
    }

    /// Reads a frame from each version in `tests/golden` that has it.
    fn golden(name: &str) -> Vec<Vec<u8>> {
        let versions =
            std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden")).unwrap();
        let paths =
            versions.map(|version| version.unwrap().path().join(format!("kernel/{name}.hex")));
        let read = |path| hex::decode(std::fs::read_to_string(path).unwrap().trim()).unwrap();
        let frames: Vec<_> = paths.filter(|path| path.exists()).map(read).collect();
        assert!(!frames.is_empty(), "kernel/{name}.hex is missing");
        frames
    }

    #[test]
    fn golden_probes_are_written_and_read() {
        let [us, peer] = [US, PEER].map(MacAddr::vxlan_of);
        for frame in golden("vxlan-probe") {
            assert_eq!(request(us, peer, 50)[..FRAME], frame[..FRAME]);
            assert_eq!(event(&frame), Some(ProbeEvent::Request(us)));
        }
        for frame in golden("vxlan-probe-reply") {
            assert_eq!(event(&frame), Some(ProbeEvent::Reply(peer)));
        }
        let between = probe_addresses("10.32.0.0/12".parse().unwrap());
        for frame in golden("native-probe") {
            assert_eq!(
                packet(us, peer, 50, between, 7919)[..PACKET],
                frame[..PACKET]
            );
            assert_eq!(event(&frame), Some(ProbeEvent::Reflected(peer)));
        }
    }

    #[test]
    fn an_answer_names_the_device_that_was_probed() {
        let mut frame = request(MacAddr::from_peer(PEER), MacAddr::vxlan_of(US), 0);
        assert_eq!(
            event(&frame),
            Some(ProbeEvent::Request(MacAddr::from_peer(PEER)))
        );
        frame[20..22].copy_from_slice(&REPLY);
        frame[28..32].copy_from_slice(&PROBE_ADDRESS.octets());
        assert_eq!(
            event(&frame),
            Some(ProbeEvent::Reply(MacAddr::vxlan_of(PEER)))
        );
        frame[6] = 0x0a;
        assert_eq!(event(&frame), None, "not from a bridge");
        assert_eq!(event(&frame[..30]), None);
    }
}
