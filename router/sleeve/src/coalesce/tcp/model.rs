//! The law of rejoining, for the property test and the fuzz target: cutting the rejoined frames
//! again gives the segments that went in, in the order of their flows.
//!
//! The senders, the segmentation and the checksum here share no code with the data plane.

use super::Rejoiner;
use crate::{
    frame::{Frame, OwnedFrame},
    offload::Offload,
    pool::FramePool,
};
use std::collections::BTreeMap;

/// More flows than there are open runs.
const FLOWS: u8 = 24;
const SIZES: [u16; 6] = [1380, 1380, 537, 1, 8900, 32_700];

/// Rejoins the traffic that `script` describes. Returns the number of frames before and after.
///
/// Each four bytes are one step: the flow, the length of its burst, the fault of the burst's last
/// segment, and an argument of that fault.
///
/// # Panics
/// If the law is broken.
pub fn check(script: &[u8]) -> (usize, usize) {
    let mut senders: Vec<Sender> = (0..FLOWS).map(Sender::new).collect();
    let mut sent = Vec::new();
    for &[flow, burst, fault, argument] in script.as_chunks().0.iter().take(64) {
        let sender = &mut senders[usize::from(flow % FLOWS)];
        let burst = if burst < 250 { burst % 4 } else { 70 };
        for _ in 0..burst {
            sent.push(sender.send(sender.size, |_| ()));
        }
        sender.send_with_fault(fault, argument, &mut sent);
    }

    let mut rejoiner = Rejoiner::default();
    let mut pool = FramePool::default();
    let mut received = Vec::new();
    for (bytes, vnet) in &sent {
        let frame = Frame { bytes, vnet: *vnet };
        if !rejoiner.absorb(frame, &mut pool, |run| received.push(run)) {
            received.push((bytes.clone(), *vnet));
        }
    }
    rejoiner.flush(&mut pool, |run| received.push(run));
    assert!(on_the_wire(&sent) == on_the_wire(&received), "{script:?}");
    for (bytes, _) in &received {
        assert!(bytes.capacity() <= 2 * bytes.len() + 2048, "wasted memory");
    }
    (sent.len(), received.len())
}

struct Sender {
    headers: Vec<u8>,
    size: u16,
    offloads_checksum: bool,
}

impl Sender {
    /// The ID and the sequence number are about to wrap.
    fn new(flow: u8) -> Self {
        let mut headers = vec![2; 12];
        if flow % 3 == 1 {
            headers.extend([0x86, 0xdd, 0x60, 0x20, 0, 9, 0, 0, 6, 64]);
            headers.extend([flow / 2; 32]);
        } else {
            let dont_fragment = if flow % 3 == 2 { 0 } else { 0x40 };
            headers.extend([8, 0, 0x45, 2, 0, 0, 255, 253, dont_fragment, 0, 64, 6, 0, 0]);
            headers.extend([flow / 2; 8]);
        }
        headers.extend([0, flow % 2, 0, 80, 255, 255, 240, 0, 0, 0, 0, 7]);
        headers.extend([0x80, 0x10, 1, 0, 0, 0, 0, 0]);
        headers.extend([1, 1, 8, 10, 0, 0, 0, 1, 0, 0, 0, 2]);
        Self {
            headers,
            size: SIZES[usize::from(flow / 4)],
            offloads_checksum: flow % 5 == 3,
        }
    }

    /// Returns the next segment. `edit` changes it before its checksums are computed.
    fn send(&mut self, size: u16, edit: impl FnOnce(&mut Vec<u8>)) -> OwnedFrame {
        let tcp = tcp_offset(&self.headers);
        let mut frame = self.headers.clone();
        frame.resize(frame.len() + usize::from(size), frame[tcp + 7]);
        advance(&mut self.headers, size);
        edit(&mut frame);
        write_lengths_and_sums(&mut frame, tcp);
        if !self.offloads_checksum {
            complete_checksum(&mut frame, tcp);
            return (frame, None);
        }
        let offload = Offload {
            flags: 1,
            checksum_start: short(tcp),
            checksum_offset: 16,
            ..Offload::default()
        };
        (frame, Some(offload.into()))
    }

    fn send_with_fault(&mut self, fault: u8, argument: u8, sent: &mut Vec<OwnedFrame>) {
        let tcp = tcp_offset(&self.headers);
        let bit = 1 << (fault >> 5);
        let at = usize::from(argument) % (self.headers.len() + 1);
        let size = match fault % 32 {
            1 => argument.into(),
            2 => 0,
            _ => self.size,
        };
        let (mut frame, vnet) = self.send(size, |frame| match fault % 32 {
            // Congestion experienced, any flag, and any bit of the headers.
            3 => frame[15] |= if tcp == 54 { 0x30 } else { 3 },
            4..8 => frame[tcp + 13] ^= bit,
            8..16 => frame[at] ^= bit,
            _ => {}
        });
        match fault % 32 {
            // Damage, padding and truncation, which the checksums do not cover.
            16..20 => frame[at] ^= bit,
            20 => frame[tcp + 16] ^= bit,
            21 => frame.push(0),
            22 => frame.truncate(at),
            // Loss, duplication and reordering.
            23 => return,
            24 => sent.push((frame.clone(), vnet)),
            25 => sent.push(self.send(size, |_| ())),
            // Lasting changes.
            26 => self.headers[tcp + 13] ^= bit,
            27 => self.offloads_checksum ^= true,
            _ => {}
        }
        sent.push((frame, vnet));
    }
}

/// Returns the packets of each flow as a NIC would send them.
fn on_the_wire(frames: &[OwnedFrame]) -> BTreeMap<Vec<u8>, Vec<Vec<u8>>> {
    let mut flows: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (frame, vnet) in frames {
        let offload = Offload::from(vnet.unwrap_or_default());
        let start = usize::from(offload.checksum_start);
        for mut packet in cut(frame, offload) {
            if offload.flags == 1 && packet.len() >= start + 20 {
                complete_checksum(&mut packet, start);
            }
            // The ID of a valid IPv4 header with DF may change.
            if packet.len() >= 34 && packet[20..22] == [0x40, 0] && sum(&packet[14..34]) == 0xffff {
                write(&mut packet, 18, 0);
                write(&mut packet, 24, 0);
            }
            flows.entry(flow(&packet)).or_default().push(packet);
        }
    }
    flows
}

/// Returns the addresses and ports, or nothing if the packet is not plain TCP.
fn flow(packet: &[u8]) -> Vec<u8> {
    let flow = match packet.get(12..24) {
        Some([8, 0, 0x45, .., 6]) => packet.get(26..38),
        Some([0x86, 0xdd, 0x60..0x70, .., 6, _, _, _]) => packet.get(22..58),
        _ => None,
    };
    flow.unwrap_or_default().to_vec()
}

/// Segments a frame as Linux's `tcp_gso_segment` does.
fn cut(frame: &[u8], offload: Offload) -> Vec<Vec<u8>> {
    if offload.segmentation == 0 {
        return vec![frame.to_vec()];
    }
    let tcp = tcp_offset(frame);
    let mut valid = frame.to_vec();
    write_lengths_and_sums(&mut valid, tcp);
    assert!(valid == frame && frame.len() < 1 << 16);
    assert_eq!(offload.segmentation, if tcp == 54 { 4 } else { 1 });
    assert_eq!(offload.checksum_offset, 16);
    assert_eq!(frame[tcp + 13] & 0xa6, 0, "CWR, URG, RST or SYN");

    let (headers, mut rest) = frame.split_at(tcp + usize::from(frame[tcp + 12] >> 4) * 4);
    let mut headers = headers.to_vec();
    let mut segments = Vec::new();
    for payload in rest.chunks(offload.segment_size.into()) {
        let mut segment = [&headers, payload].concat();
        rest = &rest[payload.len()..];
        if !rest.is_empty() {
            segment[tcp + 13] &= !0x09;
        }
        write_lengths_and_sums(&mut segment, tcp);
        segments.push(segment);
        advance(&mut headers, offload.segment_size);
    }
    segments
}

fn tcp_offset(frame: &[u8]) -> usize {
    if frame[12] == 0x86 { 54 } else { 34 }
}

/// Moves the sequence number and the IPv4 ID past a segment of this size.
fn advance(headers: &mut [u8], size: u16) {
    let tcp = tcp_offset(headers);
    let (low, carry) = read(headers, tcp + 6).overflowing_add(size);
    let high = read(headers, tcp + 4).wrapping_add(carry.into());
    write(headers, tcp + 6, low);
    write(headers, tcp + 4, high);
    if tcp == 34 {
        write(headers, 18, read(headers, 18).wrapping_add(1));
    }
}

/// Writes the IP length, the IPv4 header checksum and the sum of the pseudo-header.
fn write_lengths_and_sums(frame: &mut [u8], tcp: usize) {
    let length = short(frame.len() - tcp);
    let addresses = if tcp == 54 { 22..54 } else { 26..34 };
    let pseudo_header = [&frame[addresses], &[0, 6], &length.to_be_bytes()].concat();
    write(frame, tcp + 16, sum(&pseudo_header));
    if tcp == 54 {
        return write(frame, 18, length);
    }
    write(frame, 16, length + 20);
    write(frame, 24, 0);
    write(frame, 24, !sum(&frame[14..34]));
}

fn complete_checksum(frame: &mut [u8], tcp: usize) {
    write(frame, tcp + 16, !sum(&frame[tcp..]));
}

/// Returns the ones' complement sum of bytes that are not all zero.
fn sum(bytes: &[u8]) -> u16 {
    let mut sum = 0xfffe;
    let mut shift = 8;
    for byte in bytes {
        sum += usize::from(*byte) << shift;
        shift ^= 8;
    }
    short(sum % 0xffff + 1)
}

fn read(frame: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([frame[at], frame[at + 1]])
}

fn write(frame: &mut [u8], at: usize, value: u16) {
    frame[at..at + 2].copy_from_slice(&value.to_be_bytes());
}

fn short(number: usize) -> u16 {
    number.try_into().expect("a frame fits 64 KiB")
}

#[cfg(test)]
mod tests {
    use super::check;
    use proptest::{collection::vec, prelude::*};

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn cutting_rejoined_frames_gives_the_segments_back(
            flows in 1..=24_u8,
            mut steps in vec(any::<[u8; 4]>(), 0..40),
        ) {
            for step in &mut steps {
                step[0] %= flows;
            }
            check(steps.as_flattened());
        }
    }

    #[test]
    fn no_changed_bit_of_a_header_is_lost_or_repaired() {
        // IPv4 with DF, IPv6 with an offloaded checksum, and IPv4 without DF.
        for flow in 12..15 {
            for fault in (0..8).flat_map(|bit| [bit << 5 | 8, bit << 5 | 16]) {
                for at in 0..87 {
                    check(&[flow, 1, fault, at, flow, 1, 0, 0]);
                }
            }
        }
    }

    #[test]
    fn interleaved_flows_become_one_frame_each() {
        let round: Vec<u8> = (0..16).flat_map(|flow| [flow, 0, 0, 0]).collect();
        assert_eq!(check(&round.repeat(4)), (64, 16));
    }

    #[test]
    fn a_long_burst_is_divided_at_the_limits_of_a_gso_frame() {
        for (flow, frames) in [(0, 2), (12, 2), (16, 11), (20, 71)] {
            assert_eq!(check(&[flow, 255, 0, 0]), (71, frames));
        }
    }
}
