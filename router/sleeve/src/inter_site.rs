//! Software segmentation and MSS clamping for inter-site paths, which have packet loss and high
//! latency.
//!
//! With GSO, the kernel delivers several TCP segments as one frame. Sleeve fragments that frame to
//! the path MTU. Fragment boundaries do not match segment boundaries, so one lost datagram damages
//! two segments. That matters little within a site, but on a high-latency path every loss slows TCP
//! down. There, sleeve splits the frame into its segments and sends each in its own datagram. To
//! make the segments fit, it clamps the MSS in SYN packets to other sites. The receiver rejoins
//! them (`coalesce/tcp.rs`).

use super::{
    chunk::NEEDS_CHECKSUM,
    drop_reason::DropReason,
    frame::{Unfinishable, fold, get, put},
    ip::{IpHeader, TCP},
    offload::Offload,
    segment::split,
};
use crate::frame::Frame;

/// The properties of the path in use to a peer in another site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InterSitePath {
    /// The largest frame that fits into one datagram, in bytes.
    pub room: usize,
    /// Whether the RTT is high enough for software segmentation to improve TCP throughput.
    pub is_high_latency: bool,
}

const SYN: u8 = 2;
/// The size of a TCP header without options, and the option kinds that are parsed here.
const TCP_HEADER: usize = 20;
const END_OF_OPTIONS: u8 = 0;
const NO_OPERATION: u8 = 1;
const MSS_OPTION: u8 = 2;

/// A callback that sends one frame.
pub(crate) type Send<'a> = &'a mut dyn FnMut(Frame<'_>) -> Result<(), DropReason>;

/// Segments the frame or clamps its MSS as needed, and passes the results to `send`. `scratch` is a
/// work buffer.
///
/// # Errors
/// The first error from `send`.
pub(crate) fn prepare(
    frame: Frame<'_>,
    path: InterSitePath,
    scratch: &mut Vec<u8>,
    send: Send<'_>,
) -> Result<(), DropReason> {
    let offload = frame.vnet.map(Offload::from);
    let mut sent = Ok(());
    let mut send_segment = |segment: Frame<'_>| sent = sent.and(send(segment));
    if let Some(offload) = offload
        && offload.segmentation != 0
        && path.is_high_latency
    {
        // A frame that cannot be segmented is sent whole.
        let segmented = split(frame.bytes, &offload, scratch, &mut send_segment);
        if segmented.is_ok() {
            return sent;
        }
    }

    match clamp_mss(frame.bytes, offload, path.room, scratch) {
        Ok(true) => send(Frame {
            bytes: scratch,
            ..frame
        }),
        // A frame with a malformed TCP header is forwarded unchanged, as a switch would do.
        Ok(false) | Err(Unfinishable) => send(frame),
    }
}

/// If the frame is a TCP SYN whose MSS is too large, writes a clamped copy to `scratch` and returns
/// `true`.
fn clamp_mss(
    frame: &[u8],
    offload: Option<Offload>,
    room: usize,
    scratch: &mut Vec<u8>,
) -> Result<bool, Unfinishable> {
    let Some(transport) = tcp_offset(frame) else {
        return Ok(false);
    };
    let header = frame.get(transport..).ok_or(Unfinishable)?;
    let flags = header.get(13).ok_or(Unfinishable)?;
    if flags & SYN == 0 {
        return Ok(false);
    }

    let end = usize::from(header[12] >> 4) * 4;
    let options = header.get(TCP_HEADER..end).ok_or(Unfinishable)?;
    let Some(option) = mss_offset(options) else {
        return Ok(false);
    };
    let at = TCP_HEADER + option;
    let old = get(header, at)?;
    let fits = room.saturating_sub(transport + TCP_HEADER);
    let Some(new) = u16::try_from(fits).ok().filter(|fits| *fits < old) else {
        return Ok(false);
    };

    scratch.clear();
    scratch.extend_from_slice(frame);
    put(scratch, transport + at, new)?;
    // Update a complete checksum incrementally (RFC 1624). A partial (offloaded) checksum covers
    // only the pseudo-header, so changing the MSS does not affect it.
    if offload.is_none_or(|offload| offload.flags & NEEDS_CHECKSUM == 0) {
        let sum = get(header, 16)?;
        // At an odd offset, the MSS straddles two words of the checksum.
        let swapped = |number: u16| {
            if at.is_multiple_of(2) {
                number
            } else {
                number.swap_bytes()
            }
        };
        let changed = u64::from(!sum) + u64::from(!swapped(old)) + u64::from(swapped(new));
        put(scratch, transport + 16, !fold(changed))?;
    }
    Ok(true)
}

/// Returns the offset of the TCP header, if the frame has one.
fn tcp_offset(frame: &[u8]) -> Option<usize> {
    IpHeader::parse(frame)
        .filter(|ip| ip.protocol == TCP && ip.has_transport_header())
        .map(|ip| ip.transport)
}

/// Returns the offset of the MSS value within the TCP options.
fn mss_offset(options: &[u8]) -> Option<usize> {
    let mut at = 0;
    loop {
        match (*options.get(at)?, options.get(at + 1).copied()) {
            (END_OF_OPTIONS, _) => return None,
            (NO_OPERATION, _) => at += 1,
            (MSS_OPTION, Some(4)) if at + 4 <= options.len() => return Some(at + 2),
            (_, Some(length @ 2..)) => at += usize::from(length),
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        chunk::VnetHeader,
        segment::tests::{packet, transport_sum},
    };
    use proptest::prelude::*;

    fn prepared(
        frame: &[u8],
        vnet: Option<VnetHeader>,
        room: usize,
    ) -> Vec<(Vec<u8>, Option<VnetHeader>)> {
        sent_over(
            InterSitePath {
                room,
                is_high_latency: false,
            },
            frame,
            vnet,
        )
    }

    fn sent_over(
        path: InterSitePath,
        frame: &[u8],
        vnet: Option<VnetHeader>,
    ) -> Vec<(Vec<u8>, Option<VnetHeader>)> {
        let mut all = Vec::new();
        let mut send = |frame: Frame<'_>| {
            all.push((frame.bytes.to_vec(), frame.vnet));
            Ok(())
        };
        prepare(
            Frame { bytes: frame, vnet },
            path,
            &mut Vec::new(),
            &mut send,
        )
        .unwrap();
        all
    }

    /// Builds a SYN whose MSS option follows `before` NOP options.
    fn first_packet(ipv6: bool, vlan: bool, before: usize) -> (Vec<u8>, VnetHeader, usize) {
        let mut options = vec![NO_OPERATION; before];
        options.extend([MSS_OPTION, 4, 5, 0xb4]); // 1460
        options.resize(options.len().next_multiple_of(4), 0);
        let (mut frame, vnet) = packet(ipv6, false, vlan, &options);
        let transport = usize::from(vnet.checksum_start);
        // remove the helper's default options
        frame.drain(transport + TCP_HEADER..transport + TCP_HEADER + 4);
        frame[transport + 12] = u8::try_from(((TCP_HEADER + options.len()) / 4) << 4).unwrap();
        frame[transport + 13] = SYN;
        (
            frame,
            Offload {
                segmentation: 0,
                ..vnet
            }
            .into(),
            transport,
        )
    }

    proptest! {
        #[test]
        fn mss_clamping_keeps_the_tcp_checksum_valid(
            ipv6: bool, vlan: bool, before in 0_usize..9, room in 600_usize..1600,
        ) {
            let (mut frame, _, transport) = first_packet(ipv6, vlan, before);
            let network = if vlan { 18 } else { 14 };
            put(&mut frame, transport + 16, 0).unwrap();
            let sum = transport_sum(&frame, ipv6, false, network, transport);
            put(&mut frame, transport + 16, !sum).unwrap();
            let sent = prepared(&frame, None, room);
            prop_assert_eq!(sent.len(), 1);
            let mss = usize::from(get(&sent[0].0, transport + TCP_HEADER + before + 2).unwrap());
            prop_assert_eq!(mss, 1460.min(room - transport - TCP_HEADER));
            prop_assert_eq!(transport_sum(&sent[0].0, ipv6, false, network, transport), 0xffff);
        }

        #[test]
        fn no_frame_panics(
            frame in proptest::collection::vec(any::<u8>(), 0..120),
            room in 0_usize..1600,
            ip: bool,
        ) {
            let mut frame = frame;
            if ip && frame.len() > 48 {
                frame[12..15].copy_from_slice(&[8, 0, 0x45]);
                frame[20..24].copy_from_slice(&[0, 0, 64, TCP]);
                frame[47] = SYN;
            }
            prop_assert_eq!(prepared(&frame, None, room).len(), 1);
        }
    }

    #[test]
    fn mss_clamping_leaves_a_partial_checksum_unchanged() {
        let (frame, vnet, transport) = first_packet(false, false, 0);
        let sent = prepared(&frame, Some(vnet), 1000);
        assert_eq!(sent[0].1, Some(vnet));
        assert_eq!(get(&sent[0].0, transport + 16), get(&frame, transport + 16));
    }

    #[test]
    fn a_frame_of_tiny_segments_is_not_segmented() {
        let (frame, vnet) = packet(false, false, false, &[7; 2500]);
        let vnet = Offload {
            segment_size: 1,
            ..vnet
        };
        let sent = sent_over(
            InterSitePath {
                room: 1400,
                is_high_latency: true,
            },
            &frame,
            Some(vnet.into()),
        );
        assert_eq!(sent.len(), 1);
    }

    #[test]
    fn gso_frames_are_segmented_only_on_high_latency_paths() {
        for (is_high_latency, frames) in [(true, 3), (false, 1)] {
            let (frame, vnet) = packet(false, false, false, &[7; 2500]);
            let sent = sent_over(
                InterSitePath {
                    room: 1400,
                    is_high_latency,
                },
                &frame,
                Some(vnet.into()),
            );
            assert_eq!(sent.len(), frames);
            for (_, left) in sent {
                let left = Offload::from(left.unwrap());
                assert_eq!(left.flags, NEEDS_CHECKSUM);
                assert_eq!(left.segmentation != 0, frames == 1);
            }
        }
    }
}
