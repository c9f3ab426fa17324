//! Software GRO for UDP: coalesces consecutive datagrams of a flow into one GSO frame.
//!
//! The frame crosses the bridge and its rules once, and the kernel segments it again at the
//! destination socket. The segments are exactly the original datagrams, except for the IPv4 ID of
//! datagrams with DF, which has no meaning (RFC 6864).

use crate::{
    chunk::{NEEDS_CHECKSUM, VnetHeader},
    ip::{IpHeader, UDP},
    offload::Offload,
    segment::{self, add, fold, get, put},
    session::OwnedFrame,
};

/// The maximum number of datagrams per GSO frame (the kernel's `UDP_MAX_SEGMENTS`).
const SEGMENTS: usize = 64;
/// The maximum payload of a GSO frame in bytes. With its headers, the frame stays below 64 KiB.
const PAYLOAD: usize = 65_000;
const UDP_HEADER: usize = 8;
/// The offsets of the length and the checksum in the UDP header.
const UDP_LENGTH_AT: usize = 4;
const UDP_CHECKSUM_AT: usize = 6;
const DONT_FRAGMENT: u16 = 0x4000;

/// Writes the longest possible run at the start of `frames` to `out`, as one GSO frame. Returns the
/// length of the run and the frame's offload metadata, or `None` if not even two frames can be
/// coalesced.
pub(crate) fn coalesce(frames: &[OwnedFrame], out: &mut Vec<u8>) -> Option<(usize, VnetHeader)> {
    let [(first, Some(vnet)), _, ..] = frames else {
        return None;
    };
    let ip = IpHeader::parse(first).filter(|ip| can_start_run(first, ip, (*vnet).into()))?;
    let headers = ip.transport + UDP_HEADER;
    // Not zero: `can_start_run` requires a payload.
    let size = first.len() - headers;
    let candidates = frames.iter().take(SEGMENTS.min(PAYLOAD / size)).zip(0..);
    let count = candidates
        .take_while(|((frame, other), number)| {
            *other == Some(*vnet) && is_segment(frame, *number, first, &ip)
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
    set_lengths(out, &ip)?;
    let offload = Offload {
        segmentation: segment::UDP,
        header_length: headers.try_into().ok()?,
        segment_size: size.try_into().ok()?,
        ..(*vnet).into()
    };
    Some((count, offload.into()))
}

/// Whether the frame is one whole, untagged unicast UDP datagram with an offloaded checksum. A
/// complete checksum might be wrong, and segmentation would replace it with a correct one.
fn can_start_run(frame: &[u8], ip: &IpHeader<'_>, offload: Offload) -> bool {
    let is_length_from = |field, start| {
        get(frame, field).is_ok_and(|length| start + usize::from(length) == frame.len())
    };
    let (length_field, counted_from) = ip_length(ip);
    // The Ethernet and IP headers, without a VLAN tag or IP options.
    let plain_headers = if ip.is_ipv6 { 14 + 40 } else { 14 + 20 };
    ip.protocol == UDP
        && ip.fragment.is_none()
        && ip.transport == plain_headers
        && frame[0] & 1 == 0
        && frame.len() > ip.transport + UDP_HEADER
        && is_length_from(length_field, counted_from)
        && is_length_from(ip.transport + UDP_LENGTH_AT, ip.transport)
        && offload.flags == NEEDS_CHECKSUM
        && offload.segmentation == 0
        && usize::from(offload.checksum_start) == ip.transport
        && usize::from(offload.checksum_offset) == UDP_CHECKSUM_AT
}

/// Whether segmentation would restore `frame` as segment `number` of a run that starts with
/// `first`.
fn is_segment(frame: &[u8], number: u16, first: &[u8], ip: &IpHeader<'_>) -> bool {
    if frame.len() != first.len() {
        return false;
    }
    // The UDP checksums are compared too: an offloaded one covers only the pseudo-header so far.
    let same = |range: std::ops::Range<usize>| frame[range.clone()] == first[range];
    let headers = ip.transport + UDP_HEADER;
    if ip.is_ipv6 {
        return same(0..headers);
    }
    let id = ip.network + 4;
    let flags = ip.network + 6;
    let checksum = ip.network + 10;
    let has_next_id = || get(frame, id) == get(first, id).map(|id| id.wrapping_add(number));
    // Segmentation writes a new header checksum, so a frame with a bad one must not join the run.
    same(0..id)
        && same(flags..checksum)
        && same(checksum + 2..headers)
        && (get(frame, flags) == Ok(DONT_FRAGMENT) || has_next_id())
        && fold(add(0, &frame[ip.network..ip.transport])) == u16::MAX
}

/// Returns the offset of the IP header's length field, and the offset from which it counts.
fn ip_length(ip: &IpHeader<'_>) -> (usize, usize) {
    if ip.is_ipv6 {
        (ip.network + 4, ip.transport)
    } else {
        (ip.network + 2, ip.network)
    }
}

/// Updates the length fields of a GSO frame, the IPv4 header checksum and the UDP pseudo-header
/// sum.
fn set_lengths(frame: &mut [u8], ip: &IpHeader<'_>) -> Option<()> {
    let (length_field, counted_from) = ip_length(ip);
    let packet_length = u16::try_from(frame.len() - counted_from).ok()?;
    put(frame, length_field, packet_length).ok()?;
    if !ip.is_ipv6 {
        let checksum_field = ip.network + 10;
        put(frame, checksum_field, 0).ok()?;
        let checksum = !fold(add(0, &frame[ip.network..ip.transport]));
        put(frame, checksum_field, checksum).ok()?;
    }

    let udp_length = u16::try_from(frame.len() - ip.transport).ok()?;
    put(frame, ip.transport + UDP_LENGTH_AT, udp_length).ok()?;
    let pseudo_header = fold(add(u64::from(UDP) + u64::from(udp_length), ip.addresses));
    put(frame, ip.transport + UDP_CHECKSUM_AT, pseudo_header).ok()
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
