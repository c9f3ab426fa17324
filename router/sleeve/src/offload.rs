//! Checksum and GSO offload metadata: the decoded fields of `struct virtio_net_hdr`.
//!
//! A container with `CAP_NET_RAW` writes this header itself. An offloaded checksum is completed
//! after the filters of both hosts, so it could overwrite an address or a port that they have read.
//! Sleeve therefore forwards only what Linux's own stack produces ([`Offload::is_valid_for`]).

#[cfg(test)]
mod tests;

use crate::{
    chunk::{NEEDS_CHECKSUM, VnetHeader},
    frame::{ether_type, get},
    ip::{IpHeader, TCP, UDP},
    segment::{ECN, NONE, TCP4, TCP6},
};

const GRE: u8 = 47;
/// The transport protocols whose checksum Linux offloads, each with the offset of that field.
const CHECKSUM_FIELDS: [(u8, u16); 3] = [(TCP, 16), (UDP, 6), (GRE, 4)];
/// The protocols that can carry another packet: UDP, GRE, IPv4, IPv6, MPLS and Ethernet (SRv6).
const TUNNELS: [u8; 6] = [UDP, GRE, 4, 41, 137, 143];
/// The IPv6 extension headers for hop-by-hop options, routing and destination options (RFC 8200).
const EXTENSION_HEADERS: [u8; 3] = [0, 43, 60];
/// The length of the shortest IP header, which a tunnel has before its inner transport header.
const IP_HEADER: usize = 20;
const IPV6: u16 = 0x86dd;
const MPLS: u16 = 0x8847;

/// The fields of the virtio-net header of one frame (virtio 1.2, section 5.1.6).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Offload {
    /// Bit 0: the checksum at `checksum_start + checksum_offset` is partial; bit 1: the checksum is
    /// verified.
    pub flags: u8,
    /// The GSO type: 0 none, 1 TCP over IPv4, 3 UDP fragments, 4 TCP over IPv6, 5 UDP segments; bit
    /// 7: ECN.
    pub segmentation: u8,
    /// Bytes of Ethernet, IP and transport headers.
    pub header_length: u16,
    /// Payload bytes of each segment.
    pub segment_size: u16,
    /// The offset in the frame at which checksumming starts.
    pub checksum_start: u16,
    /// The offset of the checksum field, relative to `checksum_start`.
    pub checksum_offset: u16,
}

impl Offload {
    /// Whether Linux could have requested this offload for the frame. That is TCP segmentation, or
    /// the checksum of an unfragmented packet: in its own transport header, or inside a tunnel.
    pub(crate) fn is_valid_for(&self, frame: &[u8]) -> bool {
        let start = usize::from(self.checksum_start);
        let has_field = |(_, offset): &(u8, u16)| *offset == self.checksum_offset;
        let is_inner = |payload: usize| {
            self.segmentation == NONE
                && start >= payload + IP_HEADER
                && CHECKSUM_FIELDS.iter().any(has_field)
        };
        if start + usize::from(self.checksum_offset) + 2 > frame.len() {
            return false;
        }
        let Some(ip) = transport_header(frame) else {
            return matches!(ether_type(frame), Some((MPLS, labels)) if is_inner(labels));
        };

        let is_outer =
            start == ip.transport && CHECKSUM_FIELDS.contains(&(ip.protocol, self.checksum_offset));
        if self.segmentation == NONE {
            return is_outer || (TUNNELS.contains(&ip.protocol) && is_inner(ip.transport));
        }
        // A NIC that has merged segments may have verified their checksums instead.
        let is_verified = self.flags & NEEDS_CHECKSUM == 0 && start == 0;
        let kind = if ip.is_ipv6 { TCP6 } else { TCP4 };
        self.segmentation & !ECN == kind && ip.protocol == TCP && (is_outer || is_verified)
    }
}

/// Returns the IP header of an unfragmented packet, with the protocol and the offset of what
/// follows its extension headers.
fn transport_header(frame: &[u8]) -> Option<IpHeader<'_>> {
    let mut ip = IpHeader::parse(frame).filter(|ip| ip.fragment.is_none())?;
    if ip.is_ipv6 != (get(frame, ip.network - 2) == Ok(IPV6)) {
        return None;
    }
    while ip.is_ipv6 && EXTENSION_HEADERS.contains(&ip.protocol) {
        let [next, length] = *frame.get(ip.transport..)?.first_chunk()?;
        ip.protocol = next;
        ip.transport += (usize::from(length) + 1) * 8;
    }
    Some(ip)
}

impl From<VnetHeader> for Offload {
    fn from(header: VnetHeader) -> Self {
        let [flags, segmentation, a, b, c, d, e, f, g, h] = header.0;
        Self {
            flags,
            segmentation,
            header_length: u16::from_ne_bytes([a, b]),
            segment_size: u16::from_ne_bytes([c, d]),
            checksum_start: u16::from_ne_bytes([e, f]),
            checksum_offset: u16::from_ne_bytes([g, h]),
        }
    }
}

impl From<Offload> for VnetHeader {
    fn from(offload: Offload) -> Self {
        let [a, b] = offload.header_length.to_ne_bytes();
        let [c, d] = offload.segment_size.to_ne_bytes();
        let [e, f] = offload.checksum_start.to_ne_bytes();
        let [g, h] = offload.checksum_offset.to_ne_bytes();
        Self([offload.flags, offload.segmentation, a, b, c, d, e, f, g, h])
    }
}
