//! Software GRO: coalesces a *run*, consecutive packets of one flow, into one GSO frame.
//!
//! The frame crosses the bridge and its rules once, and the kernel segments it again where it has
//! to. The segments are exactly the original packets, except for the IPv4 ID of packets with DF,
//! which has no meaning (RFC 6864).
//!
//! UDP is coalesced here, as it leaves the flow queues. TCP is rejoined before them (`tcp.rs`).

pub(crate) mod tcp;

use crate::{
    chunk::{NEEDS_CHECKSUM, VnetHeader},
    frame::{OwnedFrame, add, fold, get, put},
    ip::{IpHeader, UDP},
    offload::Offload,
    segment,
};

/// The maximum number of packets per GSO frame (the kernel's `UDP_MAX_SEGMENTS`).
const SEGMENTS: usize = 64;
/// The maximum payload of a GSO frame in bytes, as in Linux's TCP. With its headers, the frame
/// stays below 64 KiB.
const PAYLOAD: usize = 65_280;
const UDP_HEADER: usize = 8;
/// The offsets of the length and the checksum in the UDP header.
const UDP_LENGTH_AT: usize = 4;
const UDP_CHECKSUM_AT: usize = 6;
/// The offsets of fields in the IPv4 header.
const IPV4_ID_AT: usize = 4;
const IPV4_FLAGS_AT: usize = 6;
const IPV4_CHECKSUM_AT: usize = 10;
const DONT_FRAGMENT: u16 = 0x4000;

/// Writes the longest possible UDP run at the start of `frames` to `out`, as one GSO frame. Returns
/// the length of the run and the frame's offload metadata, or `None` if not even two frames can be
/// coalesced.
pub(crate) fn coalesce(frames: &[OwnedFrame], out: &mut Vec<u8>) -> Option<(usize, VnetHeader)> {
    let [(first, Some(vnet)), _, ..] = frames else {
        return None;
    };
    let ip = IpHeader::parse(first).filter(|ip| can_start_run(first, ip, (*vnet).into()))?;
    let headers = ip.transport + UDP_HEADER;
    // Not zero: `can_start_run` requires a payload.
    let size = first.len() - headers;
    let candidates = frames.iter().take(max_segments(size)).zip(0..);
    let count = candidates
        .take_while(|((frame, other), number)| {
            // The UDP checksums are equal too: an offloaded one covers only the pseudo-header.
            *other == Some(*vnet)
                && frame.len() == first.len()
                && frame[ip.transport..headers] == first[ip.transport..headers]
                && has_valid_ip_header(frame, &ip)
                && continues_ip(frame, *number, first, &ip)
        })
        .count();
    if count < 2 {
        return None;
    }

    out.clear();
    out.extend_from_slice(&first[..headers]);
    for (frame, _) in &frames[..count] {
        out.extend_from_slice(&frame[headers..]);
    }
    let udp_length = u16::try_from(out.len() - ip.transport).ok()?;
    put(out, ip.transport + UDP_LENGTH_AT, udp_length).ok()?;
    let offload = Offload {
        segmentation: segment::UDP,
        header_length: headers.try_into().ok()?,
        segment_size: size.try_into().ok()?,
        ..(*vnet).into()
    };
    update_headers(out, UDP_CHECKSUM_AT)?;
    Some((count, offload.into()))
}

/// Whether the frame is one whole UDP datagram with an offloaded checksum. A complete checksum
/// might be wrong, and segmentation would replace it with a correct one.
fn can_start_run(frame: &[u8], ip: &IpHeader<'_>, offload: Offload) -> bool {
    ip.protocol == UDP
        && is_plain_unicast(frame, ip)
        && frame.len() > ip.transport + UDP_HEADER
        && has_length(frame, ip.transport + UDP_LENGTH_AT, ip.transport)
        && offloads_only_checksum(offload, ip, UDP_CHECKSUM_AT)
}

/// Returns the length of the longest run with `size` bytes of payload in each packet.
fn max_segments(size: usize) -> usize {
    SEGMENTS.min(PAYLOAD / size)
}

/// Whether the frame is unicast and unfragmented, and has neither a VLAN tag nor IP options.
fn is_plain_unicast(frame: &[u8], ip: &IpHeader<'_>) -> bool {
    let (ethertype, plain_headers) = if ip.is_ipv6 {
        (0x86dd, 14 + 40)
    } else {
        (0x0800, 14 + 20)
    };
    ip.fragment.is_none()
        && ip.transport == plain_headers
        && get(frame, 12) == Ok(ethertype)
        && frame[0] & 1 == 0
}

fn offloads_only_checksum(offload: Offload, ip: &IpHeader<'_>, checksum_at: usize) -> bool {
    offload.flags == NEEDS_CHECKSUM
        && offload.segmentation == 0
        && usize::from(offload.checksum_start) == ip.transport
        && usize::from(offload.checksum_offset) == checksum_at
}

/// Whether the IP length and the IPv4 header checksum are right. Segmentation rewrites both, so a
/// packet with a wrong one must not join a run.
fn has_valid_ip_header(frame: &[u8], ip: &IpHeader<'_>) -> bool {
    let (length_field, counted_from) = ip_length(ip);
    has_length(frame, length_field, counted_from)
        && (ip.is_ipv6 || fold(add(0, &frame[ip.network..ip.transport])) == u16::MAX)
}

/// Whether the field at this offset counts the bytes from `start` to the end of the frame.
fn has_length(frame: &[u8], field: usize, start: usize) -> bool {
    get(frame, field).is_ok_and(|length| start + usize::from(length) == frame.len())
}

/// Whether segmentation would restore the Ethernet and IP headers of `frame`, as packet `number` of
/// a run that starts with `first`.
fn continues_ip(frame: &[u8], number: u16, first: &[u8], ip: &IpHeader<'_>) -> bool {
    let same = |range: std::ops::Range<usize>| frame[range.clone()] == first[range];
    let (length, _) = ip_length(ip);
    if ip.is_ipv6 {
        return same(0..length) && same(length + 2..ip.transport);
    }
    let id = ip.network + IPV4_ID_AT;
    let flags = ip.network + IPV4_FLAGS_AT;
    let checksum = ip.network + IPV4_CHECKSUM_AT;
    let has_next_id = || get(frame, id) == get(first, id).map(|id| id.wrapping_add(number));
    same(0..length)
        && same(flags..checksum)
        && same(checksum + 2..ip.transport)
        && (get(frame, flags) == Ok(DONT_FRAGMENT) || has_next_id())
}

/// Returns the offset of the IP header's length field, and the offset from which it counts.
fn ip_length(ip: &IpHeader<'_>) -> (usize, usize) {
    if ip.is_ipv6 {
        (ip.network + 4, ip.transport)
    } else {
        (ip.network + 2, ip.network)
    }
}

/// Returns the sum of the pseudo-header, which is the value of an offloaded checksum.
fn pseudo_header(frame: &[u8], ip: &IpHeader<'_>) -> u16 {
    let length = (frame.len() - ip.transport) as u64;
    fold(add(u64::from(ip.protocol) + length, ip.addresses))
}

/// Updates the IP length of a GSO frame, its IPv4 header checksum, and the offloaded checksum at
/// this offset of the transport header.
fn update_headers(frame: &mut [u8], checksum_at: usize) -> Option<()> {
    let ip = IpHeader::parse(frame)?;
    let (length_field, counted_from) = ip_length(&ip);
    let pseudo_header = pseudo_header(frame, &ip);
    let IpHeader {
        is_ipv6,
        network,
        transport,
        ..
    } = ip;
    let packet_length = u16::try_from(frame.len() - counted_from).ok()?;
    put(frame, length_field, packet_length).ok()?;
    if !is_ipv6 {
        put(frame, network + IPV4_CHECKSUM_AT, 0).ok()?;
        let checksum = !fold(add(0, &frame[network..transport]));
        put(frame, network + IPV4_CHECKSUM_AT, checksum).ok()?;
    }
    put(frame, transport + checksum_at, pseudo_header).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ip::tests::datagram;
    use proptest::prelude::*;

    /// Returns the frames as they would appear on a wire, without the IPv4 ID and header checksum.
    fn on_the_wire(frames: &[OwnedFrame], ipv6: bool) -> Vec<Vec<u8>> {
        let mut all = Vec::new();
        for (frame, vnet) in frames {
            let offload = vnet.unwrap_or_default().into();
            segment::finish(frame, &offload, &mut Vec::new(), &mut |one| {
                all.push(one.to_vec())
            })
            .unwrap();
        }
        for frame in all.iter_mut().filter(|_| !ipv6) {
            assert_eq!(fold(add(0, &frame[14..34])), u16::MAX);
            put(frame, 18, 0).and(put(frame, 24, 0)).unwrap();
        }
        all
    }

    #[test]
    fn segmentation_restores_the_datagrams() {
        for (ipv6, size, most) in [
            (false, 1, 64),
            (true, 64, 64),
            (false, 1400, 46),
            (true, 8900, 7),
        ] {
            let frames: Vec<_> = (0..100)
                .map(|number| datagram(ipv6, 1, &vec![number; size]))
                .collect();
            let mut out = Vec::new();
            let (count, vnet) = coalesce(&frames, &mut out).unwrap();
            assert_eq!(count, most);
            assert_eq!(
                on_the_wire(&[(out, Some(vnet))], ipv6),
                on_the_wire(&frames[..count], ipv6)
            );
        }
    }

    #[test]
    fn empty_datagrams_and_those_with_a_complete_checksum_stay_single() {
        for frame in [
            datagram(false, 1, b""),
            (datagram(false, 1, b"data").0, None),
        ] {
            assert_eq!(coalesce(&[frame.clone(), frame], &mut Vec::new()), None);
        }
    }

    proptest! {
        #[test]
        fn any_difference_in_the_headers_ends_a_run(
            ipv6: bool,
            at: prop::sample::Index,
            bit in 0..8,
            which in 0..5_usize,
        ) {
            let mut frames = vec![datagram(ipv6, 1, b"data"); 5];
            let headers = frames[0].0.len() - 4;
            frames[which].0[at.index(headers)] ^= 1_u8 << bit;
            let count = coalesce(&frames, &mut Vec::new()).map(|(count, _)| count);
            prop_assert_eq!(count, (which >= 2).then_some(which));
        }
    }
}
