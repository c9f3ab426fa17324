//! Checksum and GSO offload metadata: the decoded fields of `struct virtio_net_hdr`.

use super::chunk::VnetHeader;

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
