//! Flow classification: which packets must stay in order, and share a queue.

use crate::ip::{IpHeader, SCTP, TCP, UDP};
use foldhash::quality::FixedState;
use std::hash::{BuildHasher, Hash};

/// The number of fragmented IP packets whose ports are remembered. Any other packet's later
/// fragments are hashed without ports, and may be reordered.
const FRAGMENTED: usize = 16;

/// Hashes frames by their 5-tuple, or by their MAC addresses if they are not IP.
pub(crate) struct FlowHasher {
    state: FixedState,
    /// The identity and the ports of recent fragmented packets, newest first. Only a first fragment
    /// has the ports, and the others must stay in its flow.
    fragmented: [(u64, [u8; 4]); FRAGMENTED],
}

impl FlowHasher {
    /// `seed` should be random, so that collisions are not predictable.
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            state: FixedState::with_seed(seed),
            fragmented: Default::default(),
        }
    }

    /// Returns the hash of a frame's flow.
    pub(crate) fn hash_frame(&mut self, frame: &[u8]) -> u64 {
        let Some(ip) = IpHeader::parse(frame) else {
            return self.hash(frame.first_chunk::<12>());
        };
        let ports = self.ports(&ip, frame).map_or(0, u32::from_ne_bytes);
        self.hash((ip.addresses, ip.protocol, ports))
    }

    /// Returns the hash of any other flow identifier.
    pub(crate) fn hash(&self, flow: impl Hash) -> u64 {
        self.state.hash_one(flow)
    }

    fn ports(&mut self, ip: &IpHeader<'_>, frame: &[u8]) -> Option<[u8; 4]> {
        if !matches!(ip.protocol, TCP | UDP | SCTP) {
            return None;
        }
        let ports = frame.get(ip.transport..)?.first_chunk().copied();
        let Some(fragment) = ip.fragment else {
            return ports;
        };
        let packet = self.hash((ip.addresses, ip.protocol, fragment.id));
        if fragment.is_first {
            self.fragmented.rotate_right(1);
            self.fragmented[0] = (packet, ports?);
        }
        self.fragmented
            .iter()
            .find(|(known, _)| *known == packet)
            .map(|(_, ports)| *ports)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ip::tests::datagram;

    /// Builds the first or the second fragment of a datagram.
    fn fragment(ipv6: bool, port: u8, is_first: bool) -> Vec<u8> {
        let (mut frame, _) = datagram(ipv6, if is_first { port.into() } else { 0xeeee }, &[0; 64]);
        if ipv6 {
            frame[20] = 44;
            frame.splice(
                54..54,
                [UDP, 0, 0, if is_first { 1 } else { 72 }, 0, 0, 0, port],
            );
        } else {
            frame[19..22].copy_from_slice(&if is_first {
                [port, 0x20, 0]
            } else {
                [port, 0, 9]
            });
        }
        frame
    }

    #[test]
    fn interleaved_fragments_stay_in_the_flows_of_their_datagrams() {
        for ipv6 in [false, true] {
            let mut hasher = FlowHasher::new(1);
            let flows = [1, 2].map(|port| hasher.hash_frame(&datagram(ipv6, port, b"whole").0));
            assert_ne!(flows[0], flows[1]);
            for is_first in [true, false] {
                assert_eq!(
                    [1, 2].map(|port| hasher.hash_frame(&fragment(ipv6, port, is_first))),
                    flows
                );
            }
        }
    }

    #[test]
    fn truncated_frames_do_not_panic() {
        for frame in [fragment(false, 1, true), fragment(true, 1, true)] {
            for length in 0..frame.len() {
                FlowHasher::new(1).hash_frame(&frame[..length]);
            }
        }
    }
}
