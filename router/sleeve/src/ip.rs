//! The IPv4 or IPv6 header of an Ethernet frame.

use crate::frame::{fold, get, network_offset, put};

/// IP protocol numbers.
pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;
pub(crate) const SCTP: u8 = 132;
const IPV6_FRAGMENT: u8 = 44;

/// A parsed IP header. Of the IPv6 extension headers, only the fragment header is skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IpHeader<'a> {
    pub is_ipv6: bool,
    /// The offset of this header in the frame.
    pub network: usize,
    /// The offset of the payload in the frame. It may lie beyond the end of a truncated frame.
    pub transport: usize,
    pub protocol: u8,
    /// The source and destination addresses.
    pub addresses: &'a [u8],
    pub fragment: Option<IpFragment<'a>>,
}

/// The fragmentation fields of an IP fragment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IpFragment<'a> {
    pub id: &'a [u8],
    /// Whether this fragment has the transport header.
    pub is_first: bool,
}

impl<'a> IpHeader<'a> {
    /// Returns `None` unless the frame has an IP header.
    pub(crate) fn parse(frame: &'a [u8]) -> Option<Self> {
        let network = network_offset(frame)?;
        let packet = frame.get(network..)?;
        // The high nibble is the version. In IPv4, the low one is the header length: at least 5.
        match packet.first()? {
            0x45..=0x4f => Self::ipv4(packet, network),
            0x60..=0x6f => Self::ipv6(packet, network),
            _ => None,
        }
    }

    fn ipv4(packet: &'a [u8], network: usize) -> Option<Self> {
        const MORE_FRAGMENTS: u16 = 0x2000;
        const OFFSET: u16 = 0x1fff;
        let header: &[u8; 20] = packet.first_chunk()?;
        let position = get(header, 6).ok()? & (MORE_FRAGMENTS | OFFSET);
        Some(Self {
            is_ipv6: false,
            network,
            transport: network + usize::from(header[0] & 15) * 4,
            protocol: header[9],
            addresses: &header[12..],
            fragment: (position != 0).then(|| IpFragment {
                id: &header[4..6],
                is_first: position & OFFSET == 0,
            }),
        })
    }

    fn ipv6(packet: &'a [u8], network: usize) -> Option<Self> {
        let (header, payload) = packet.split_first_chunk::<40>()?;
        let mut transport = network + header.len();
        let mut protocol = header[6];
        let mut fragment = None;
        if protocol == IPV6_FRAGMENT {
            let extension: &[u8; 8] = payload.first_chunk()?;
            transport += extension.len();
            protocol = extension[0];
            fragment = Some(IpFragment {
                id: &extension[4..],
                is_first: get(extension, 2).ok()? >> 3 == 0,
            });
        }

        Some(Self {
            is_ipv6: true,
            network,
            transport,
            protocol,
            addresses: &header[8..],
            fragment,
        })
    }

    /// Whether the payload starts with the transport header.
    pub(crate) fn has_transport_header(&self) -> bool {
        self.fragment.is_none_or(|fragment| fragment.is_first)
    }
}

/// Sets the ECN field to "congestion experienced" (RFC 3168). Returns `None` if the packet is not
/// ECN-capable.
pub(crate) fn mark_congestion(frame: &mut [u8]) -> Option<()> {
    let IpHeader {
        is_ipv6, network, ..
    } = IpHeader::parse(frame)?;
    // The ECN bits within the first 16 bits of the header. Zero is not ECN-capable.
    let ecn = if is_ipv6 { 0x30 } else { 0x03 };
    let old = get(frame, network).ok().filter(|word| word & ecn != 0)?;
    put(frame, network, old | ecn).ok()?;
    if !is_ipv6 {
        // An incremental update (RFC 1624) keeps a bad checksum bad.
        let sum =
            u64::from(!get(frame, network + 10).ok()?) + u64::from(!old) + u64::from(old | ecn);
        put(frame, network + 10, !fold(sum)).ok()?;
    }
    Some(())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::{
        frame::{OwnedFrame, add},
        offload::Offload,
        segment::{finish, tests::packet},
    };
    use proptest::prelude::*;

    /// Builds a UDP datagram from the source port `port`, with an offloaded checksum, as a
    /// container's kernel would.
    pub(crate) fn datagram(ipv6: bool, port: u16, payload: &[u8]) -> OwnedFrame {
        let (template, offload) = packet(ipv6, true, false, payload);
        let (mut frame, whole) = (
            Vec::new(),
            Offload {
                segment_size: u16::MAX,
                ..offload
            },
        );
        finish(&template, &whole, &mut Vec::new(), &mut |segment| {
            frame = segment.to_vec()
        })
        .unwrap();
        let IpHeader {
            transport,
            addresses,
            ..
        } = IpHeader::parse(&template).unwrap();
        put(&mut frame, transport, port).unwrap();
        put(
            &mut frame,
            transport + 6,
            fold(add(17 + 8 + payload.len() as u64, addresses)),
        )
        .unwrap();
        (
            frame,
            Some(
                Offload {
                    segmentation: 0,
                    header_length: 0,
                    segment_size: 0,
                    ..offload
                }
                .into(),
            ),
        )
    }

    proptest! {
        #[test]
        fn only_ecn_capable_packets_are_marked(ipv6: bool, ecn in 0..4_u8, id: u16) {
            let with_ecn = |ecn: u8| {
                let (mut frame, _) = datagram(ipv6, 1, b"payload");
                frame[15] = if ipv6 { 0x40 | ecn << 4 } else { 0x40 | ecn };
                if !ipv6 {
                    put(&mut frame, 18, id).and(put(&mut frame, 24, 0)).unwrap();
                    let sum = fold(add(0, &frame[14..34]));
                    put(&mut frame, 24, !sum).unwrap();
                }
                frame
            };
            let mut frame = with_ecn(ecn);
            prop_assert_eq!(mark_congestion(&mut frame).is_some(), ecn != 0);
            prop_assert_eq!(frame, with_ecn(if ecn == 0 { 0 } else { 3 }));
        }
    }
}
