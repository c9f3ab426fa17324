//! Software GSO and checksumming: for the pcap backend, inter-site paths, and frames that have lost
//! a fragment.
//!
//! A peer that captures with packet sockets sends frames whose checksum or segmentation is still
//! offloaded. pcap cannot pass the virtio-net header to the kernel, so such frames are segmented
//! and checksummed here. TCP and UDP over IPv4 and IPv6 are supported, following the kernel's GSO
//! rules for length, IP ID, sequence number, flags and checksums.

use std::ops::Range;

use super::{
    chunk::NEEDS_CHECKSUM,
    frame::{Frame, Unfinishable, add, fold, get, network_offset, put},
    offload::Offload,
};

/// The GSO types of the virtio-net header (`VIRTIO_NET_HDR_GSO_*`), and their ECN flag.
pub(super) const NONE: u8 = 0;
pub(super) const TCP4: u8 = 1;
pub(super) const TCP6: u8 = 4;
pub(super) const UDP: u8 = 5;
pub(super) const ECN: u8 = 0x80;

/// The most segments in one frame: 64 kB at Linux's smallest MSS, 48 bytes. The sender chooses the
/// segment size, so without a limit one frame could become a packet for every byte.
const SEGMENTS: usize = 1366;

/// The TCP flags FIN and PSH, and CWR.
pub(super) const FIN_PUSH: u8 = 0x09;
const CONGESTION_REDUCED: u8 = 0x80;

/// Segments and checksums a frame, and passes each complete frame to `take`. `scratch` is a work
/// buffer.
///
/// # Errors
/// If the frame does not match `vnet`, or the GSO type is unsupported (such as the obsolete UFO).
pub(crate) fn finish(
    frame: &[u8],
    vnet: &Offload,
    scratch: &mut Vec<u8>,
    take: &mut dyn FnMut(&[u8]),
) -> Result<(), Unfinishable> {
    match vnet.segmentation & !ECN {
        NONE if vnet.flags & NEEDS_CHECKSUM == 0 => take(frame),
        NONE => take(complete_checksum(frame, vnet, scratch)?),
        kind @ (TCP4 | TCP6 | UDP) => {
            let segments = Segments::new(frame, vnet, kind)?;
            segments.emit(0..segments.payload.len(), scratch, take)?;
        }
        _ => return Err(Unfinishable),
    }
    Ok(())
}

/// Segments a GSO frame like [`finish`], but leaves the checksums offloaded, so that neither router
/// has to sum the payload.
///
/// # Errors
/// If the frame does not match `vnet`, or has no supported GSO type.
pub(crate) fn split(
    frame: &[u8],
    vnet: &Offload,
    scratch: &mut Vec<u8>,
    take: &mut dyn FnMut(Frame<'_>),
) -> Result<(), Unfinishable> {
    let kind @ (TCP4 | TCP6 | UDP) = vnet.segmentation & !ECN else {
        return Err(Unfinishable);
    };
    let mut segments = Segments::new(frame, vnet, kind)?;
    segments.offloads_checksum = true;
    let offload = Offload {
        flags: NEEDS_CHECKSUM,
        checksum_start: vnet.checksum_start,
        checksum_offset: to_u16(segments.checksum - segments.transport)?,
        ..Offload::default()
    };
    let vnet = Some(offload.into());
    let mut take = |bytes: &[u8]| take(Frame { bytes, vnet });
    segments.emit(0..segments.payload.len(), scratch, &mut take)
}

/// Builds TCP segments from the bytes of a GSO frame that have arrived, and passes each to `take`,
/// so that TCP retransmits only the gaps. `have` lists these bytes as sorted ranges `(start, end)`.
///
/// # Errors
/// If the frame is not TCP or does not match `vnet`.
pub(crate) fn salvage(
    frame: &[u8],
    vnet: &Offload,
    have: &[(u32, u32)],
    scratch: &mut Vec<u8>,
    take: &mut dyn FnMut(&[u8]),
) -> Result<(), Unfinishable> {
    let kind = vnet.segmentation & !ECN;
    if !matches!(kind, TCP4 | TCP6) {
        return Err(Unfinishable);
    }
    let segments = Segments::new(frame, vnet, kind)?;
    let headers = segments.headers.len();
    let ranges = have
        .iter()
        .map(|(start, end)| (*start as usize, *end as usize));
    // Every segment repeats the headers, so nothing can be salvaged without them.
    let first = ranges.clone().next();
    if first.is_none_or(|(start, end)| start > 0 || end < headers) {
        return Ok(());
    }
    for (start, end) in ranges.filter(|(_, end)| *end > headers) {
        segments.emit(start.max(headers) - headers..end - headers, scratch, take)?;
    }
    Ok(())
}

/// Completes a partial checksum. The kernel has already stored the pseudo-header sum in the
/// checksum field.
fn complete_checksum<'a>(
    frame: &[u8],
    vnet: &Offload,
    scratch: &'a mut Vec<u8>,
) -> Result<&'a [u8], Unfinishable> {
    scratch.clear();
    scratch.extend_from_slice(frame);
    let start = usize::from(vnet.checksum_start);
    let sum = !fold(add(0, scratch.get(start..).ok_or(Unfinishable)?));
    // In UDP, zero means that there is no checksum (RFC 768). To TCP, both values are the same.
    let sum = if sum == 0 { u16::MAX } else { sum };
    put(scratch, start + usize::from(vnet.checksum_offset), sum)?;
    Ok(scratch)
}

/// A parsed GSO frame: the headers that every segment repeats, and the payload to divide among
/// them.
struct Segments<'a> {
    headers: &'a [u8],
    payload: &'a [u8],
    /// The payload bytes per segment.
    size: usize,
    /// The offsets of the IP header, the transport header and its checksum field.
    network: usize,
    transport: usize,
    checksum: usize,
    ipv6: bool,
    udp: bool,
    /// Whether the checksum field gets only the sum of the pseudo-header.
    offloads_checksum: bool,
}

impl<'a> Segments<'a> {
    fn new(frame: &'a [u8], vnet: &Offload, kind: u8) -> Result<Self, Unfinishable> {
        let network = network_offset(frame).ok_or(Unfinishable)?;
        let transport = usize::from(vnet.checksum_start);
        let version = frame.get(network).ok_or(Unfinishable)? >> 4;
        let ipv6 = version == 6;
        let udp = kind == UDP;
        // The length of the transport header. TCP's is its Data Offset, in 32-bit words.
        let length = if udp {
            8
        } else {
            usize::from(frame.get(transport + 12).ok_or(Unfinishable)? >> 4) * 4
        };
        let least = if ipv6 { 40 } else { 20 };
        let matches = match kind {
            TCP4 => !ipv6,
            TCP6 => ipv6,
            _ => version == 4 || ipv6,
        };
        let size = usize::from(vnet.segment_size);
        if !matches || size == 0 || transport < network + least || (!udp && length < 20) {
            return Err(Unfinishable);
        }

        let (headers, payload) = frame
            .split_at_checked(transport + length)
            .ok_or(Unfinishable)?;
        if payload.len() > size * SEGMENTS {
            return Err(Unfinishable);
        }

        let checksum = transport + if udp { 6 } else { 16 };
        Ok(Self {
            headers,
            payload,
            size,
            network,
            transport,
            checksum,
            ipv6,
            udp,
            offloads_checksum: false,
        })
    }

    /// Emits the segments for a range of the payload.
    fn emit(
        &self,
        range: Range<usize>,
        scratch: &mut Vec<u8>,
        take: &mut dyn FnMut(&[u8]),
    ) -> Result<(), Unfinishable> {
        let mut start = range.start;
        loop {
            let end = range.end.min(start + self.size);
            scratch.clear();
            scratch.extend_from_slice(self.headers);
            scratch.extend_from_slice(self.payload.get(start..end).ok_or(Unfinishable)?);
            self.update_ip_header(scratch, start.div_ceil(self.size))?;
            if self.udp {
                let length = to_u16(scratch.len() - self.transport)?;
                put(scratch, self.transport + 4, length)?;
            } else {
                self.update_tcp_header(scratch, start, start == 0, end == self.payload.len())?;
            }
            self.update_checksum(scratch)?;
            take(scratch);
            start = end;
            if start >= range.end {
                return Ok(());
            }
        }
    }

    /// Updates the IP header of segment `number`: its length and, for IPv4, its ID and checksum.
    fn update_ip_header(&self, segment: &mut [u8], number: usize) -> Result<(), Unfinishable> {
        let length = segment.len() - self.network;
        if self.ipv6 {
            return put(segment, self.network + 4, to_u16(length - 40)?);
        }
        put(segment, self.network + 2, to_u16(length)?)?;
        let first = get(segment, self.network + 4)?;
        put(
            segment,
            self.network + 4,
            first.wrapping_add(to_u16(number)?),
        )?;
        put(segment, self.network + 10, 0)?;
        let sum = fold(add(0, &segment[self.network..self.transport]));
        put(segment, self.network + 10, !sum)
    }

    /// Updates the TCP sequence number. Keeps FIN and PSH only in the last segment, and CWR only in
    /// the first.
    fn update_tcp_header(
        &self,
        segment: &mut [u8],
        start: usize,
        first: bool,
        last: bool,
    ) -> Result<(), Unfinishable> {
        let at = segment
            .get_mut(self.transport + 4..self.transport + 8)
            .ok_or(Unfinishable)?;
        let sequence = u32::from_be_bytes([at[0], at[1], at[2], at[3]]);
        let start = u32::try_from(start).map_err(|_| Unfinishable)?;
        at.copy_from_slice(&sequence.wrapping_add(start).to_be_bytes());
        let flags = segment.get_mut(self.transport + 13).ok_or(Unfinishable)?;
        if !last {
            *flags &= !FIN_PUSH;
        }
        if !first {
            *flags &= !CONGESTION_REDUCED;
        }
        Ok(())
    }

    fn update_checksum(&self, segment: &mut [u8]) -> Result<(), Unfinishable> {
        let addresses = if self.ipv6 { 8..40 } else { 12..20 };
        let addresses = &segment[self.network + addresses.start..self.network + addresses.end];
        let protocol = if self.udp { 17 } else { 6 };
        let length = u64::from(to_u16(segment.len() - self.transport)?);
        let pseudo = add(protocol + length, addresses);
        if self.offloads_checksum {
            return put(segment, self.checksum, fold(pseudo));
        }
        put(segment, self.checksum, 0)?;
        let sum = !fold(add(pseudo, &segment[self.transport..]));
        // In UDP, zero means that there is no checksum (RFC 768).
        let sum = if self.udp && sum == 0 { u16::MAX } else { sum };
        put(segment, self.checksum, sum)
    }
}

fn to_u16(number: usize) -> Result<u16, Unfinishable> {
    u16::try_from(number).map_err(|_| Unfinishable)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::chunk::VnetHeader;
    use proptest::prelude::*;

    /// Builds an Ethernet frame with a TCP or UDP GSO packet whose checksums are not computed yet.
    pub(crate) fn packet(ipv6: bool, udp: bool, vlan: bool, payload: &[u8]) -> (Vec<u8>, Offload) {
        let mut frame = vec![2; 12];
        if vlan {
            frame.extend([0x81, 0, 0, 5]);
        }
        frame.extend(if ipv6 { [0x86, 0xdd] } else { [8, 0] });
        let protocol = if udp { 17 } else { 6 };
        if ipv6 {
            frame.extend([0x60, 0, 0, 0, 0xff, 0xff, protocol, 64]);
            frame.extend([7; 32]);
        } else {
            frame.extend([
                0x45, 0, 0xff, 0xff, 0xff, 0xfe, 0x40, 0, 64, protocol, 0xaa, 0xaa,
            ]);
            frame.extend([10, 0, 0, 1, 10, 0, 0, 2]);
        }
        let checksum_start = u16::try_from(frame.len()).unwrap();
        if udp {
            frame.extend([0, 1, 0, 2, 0xff, 0xff, 0, 0]);
        } else {
            frame.extend([
                0, 1, 0, 2, 0xff, 0xff, 0xff, 0xf0, 0, 0, 0, 1, 0x60, 0x99, 1, 1, 0, 0, 0, 0,
            ]);
            frame.extend([1; 4]);
        }
        let header_length = u16::try_from(frame.len()).unwrap();
        frame.extend(payload);
        let checksum_offset = if udp { 6 } else { 16 };
        let segmentation = match (udp, ipv6) {
            (true, _) => UDP,
            (false, true) => TCP6,
            (false, false) => TCP4,
        };
        let vnet = Offload {
            flags: 1,
            segmentation,
            header_length,
            segment_size: 1000,
            checksum_start,
            checksum_offset,
        };
        (frame, vnet)
    }

    pub(crate) fn transport_sum(
        segment: &[u8],
        ipv6: bool,
        udp: bool,
        network: usize,
        transport: usize,
    ) -> u16 {
        let addresses = if ipv6 {
            &segment[network + 8..network + 40]
        } else {
            &segment[network + 12..network + 20]
        };
        let length = segment.len() - transport;
        fold(add(
            add(length as u64 + if udp { 17 } else { 6 }, addresses),
            &segment[transport..],
        ))
    }

    proptest! {
        #[test]
        fn segments_are_complete_packets_that_add_up(
            ipv6: bool,
            udp: bool,
            vlan: bool,
            is_split: bool,
            payload in proptest::collection::vec(any::<u8>(), 1..5000),
        ) {
            let (frame, vnet) = packet(ipv6, udp, vlan, &payload);
            let mut segments = Vec::new();
            finish(&frame, &vnet, &mut Vec::new(), &mut |segment| segments.push(segment.to_vec()))
                .unwrap();
            let mut completed = Vec::new();
            split(&frame, &vnet, &mut Vec::new(), &mut |Frame { bytes, vnet }| {
                let mut take = |segment: &[u8]| completed.push(segment.to_vec());
                finish(bytes, &vnet.unwrap().into(), &mut Vec::new(), &mut take).unwrap();
            })
            .unwrap();
            let segments = if is_split { completed } else { segments };
            prop_assert_eq!(segments.len(), payload.len().div_ceil(1000));
            let network = if vlan { 18 } else { 14 };
            let transport = usize::from(vnet.checksum_start);
            let headers = usize::from(vnet.header_length);
            let mut joined: Vec<u8> = Vec::new();
            for (number, segment) in segments.iter().enumerate() {
                if ipv6 {
                    prop_assert_eq!(
                        usize::from(get(segment, network + 4).unwrap()),
                        segment.len() - network - 40
                    );
                } else {
                    prop_assert_eq!(
                        usize::from(get(segment, network + 2).unwrap()),
                        segment.len() - network
                    );
                    prop_assert_eq!(fold(add(0, &segment[network..transport])), 0xffff);
                    let identification = 0xfffe_u16.wrapping_add(u16::try_from(number).unwrap());
                    prop_assert_eq!(get(segment, network + 4).unwrap(), identification);
                }
                prop_assert_eq!(transport_sum(segment, ipv6, udp, network, transport), 0xffff);
                if !udp {
                    let field = &segment[transport + 4..transport + 8];
                    let sequence = u32::from_be_bytes(field.try_into().unwrap());
                    prop_assert_eq!(
                        sequence,
                        0xffff_fff0_u32.wrapping_add(u32::try_from(joined.len()).unwrap())
                    );
                    let (first, last) = (number == 0, number + 1 == segments.len());
                    let flags = 0x10 | if first { 0x80 } else { 0 } | if last { 0x09 } else { 0 };
                    prop_assert_eq!(segment[transport + 13], flags);
                }
                joined.extend(&segment[headers..]);
            }
            prop_assert_eq!(joined, payload);
        }

        #[test]
        fn segmentation_never_panics(
            frame in proptest::collection::vec(any::<u8>(), 0..200),
            header: [u8; 10],
            ip: bool,
            kind in 0_u8..6,
        ) {
            let mut frame = frame;
            if ip && frame.len() > 14 {
                frame[12..15].copy_from_slice(&[8, 0, 0x45]);
            }
            let vnet = Offload { segmentation: kind, ..Offload::from(VnetHeader(header)) };
            let _ = finish(&frame, &vnet, &mut Vec::new(), &mut |_| ());
            let near = Offload { checksum_start: 34, checksum_offset: 16, ..vnet };
            let _ = finish(&frame, &near, &mut Vec::new(), &mut |_| ());
        }
    }

    #[test]
    fn salvaged_segments_have_the_right_sequence_numbers() {
        let payload: Vec<u8> = (0..5000_u32).map(|at| at.to_le_bytes()[0]).collect();
        let (frame, vnet) = packet(false, false, false, &payload);
        let headers = u32::from(vnet.header_length);
        let rescued = |have: &[(u32, u32)]| {
            let mut found = Vec::new();
            salvage(&frame, &vnet, have, &mut Vec::new(), &mut |segment| {
                let sequence =
                    u32::from_be_bytes(segment[38..42].try_into().unwrap()).wrapping_add(16);
                let bytes = &segment[usize::from(vnet.header_length)..];
                assert_eq!(*bytes, payload[sequence as usize..][..bytes.len()]);
                assert_eq!(transport_sum(segment, false, false, 14, 34), 0xffff);
                found.push((sequence, bytes.len()));
            })
            .unwrap();
            found
        };
        let have = [(0, headers + 1500), (headers + 2900, headers + 5000)];
        assert_eq!(
            rescued(&have),
            [
                (0, 1000),
                (1000, 500),
                (2900, 1000),
                (3900, 1000),
                (4900, 100)
            ]
        );
        assert_eq!(
            rescued(&[(100, 5000)]),
            [],
            "the payload is unusable without its headers"
        );
    }

    #[test]
    fn a_checksum_of_zero_is_written_as_all_ones() {
        let mut scratch = Vec::new();
        let frame = complete_checksum(&[0, 0, 0xff, 0xff], &Offload::default(), &mut scratch);
        assert_eq!(frame.unwrap(), [0xff; 4]);
    }

    #[test]
    fn an_unfinished_checksum_alone_is_finished() {
        let (mut frame, vnet) = packet(false, true, false, b"payload");
        put(&mut frame, 38, 15).unwrap();
        let pseudo = fold(add(17 + 15, &frame[26..34]));
        put(&mut frame, 40, pseudo).unwrap();
        let vnet = Offload {
            segmentation: 0,
            ..vnet
        };
        let mut taken = 0;
        finish(&frame, &vnet, &mut Vec::new(), &mut |whole| {
            taken += 1;
            assert_eq!(transport_sum(whole, false, true, 14, 34), 0xffff);
        })
        .unwrap();
        assert_eq!(taken, 1);
    }
}
