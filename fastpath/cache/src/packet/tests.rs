use etherparse::{NetSlice, PacketBuilder, SlicedPacket, TransportSlice};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

fn words<const N: usize>(bytes: &[u8]) -> [u32; N] {
    let mut padded = [&[0; PADDING], bytes].concat();
    padded.resize(N * 4, 0xa5);
    std::array::from_fn(|at| u32::from_ne_bytes(padded.as_chunks().0[at]))
}

fn parse(bytes: &[u8]) -> Option<(Kind, Packet)> {
    let mut packet = Packet::default();
    let length = bytes.len().try_into().unwrap();
    Some((packet.parse(&Frame(words(bytes)), length, 0)?, packet))
}

fn draw(rng: &mut StdRng) -> Vec<u8> {
    let ethernet = PacketBuilder::ethernet2(rng.random(), [2, 0, 0, 0, 0, rng.random()]);
    let ip = if rng.random() {
        ethernet.ipv4(rng.random(), rng.random(), rng.random())
    } else {
        ethernet.ipv6(rng.random(), rng.random(), rng.random())
    };
    let payload = vec![7; rng.random_range(0..30)];
    let mut bytes = Vec::new();
    if rng.random() {
        let udp = ip.udp(rng.random(), rng.random());
        udp.write(&mut bytes, &payload).unwrap();
    } else {
        let tcp = ip.tcp(rng.random(), rng.random(), rng.random(), rng.random());
        tcp.ack(rng.random()).write(&mut bytes, &payload).unwrap();
    }
    bytes
}

/// Returns the kind, the addresses and the ports of a frame, as another parser sees them.
fn model(bytes: &[u8]) -> Option<(Kind, Vec<u8>, Vec<u8>)> {
    let sliced = SlicedPacket::from_ethernet(bytes).ok()?;
    let (addresses, payload, header) = match sliced.net? {
        NetSlice::Ipv4(ip) => {
            let header = ip.header();
            let is_intact = header.to_header().calc_header_checksum() == header.header_checksum();
            let is_plain = header.ihl() == 5 && header.slice()[6] & 0x80 == 0;
            let addresses = [&header.source()[..], &header.destination(), &[0; 24]].concat();
            (is_intact && is_plain).then_some((addresses, ip.payload().payload, 34))?
        }
        NetSlice::Ipv6(ip) => {
            let header = ip.header();
            let addresses = [header.source(), header.destination()].concat();
            (header.payload_length() != 0).then_some((addresses, ip.payload().payload, 54))?
        }
        NetSlice::Arp(_) => return None,
    };
    if bytes[0] & 1 != 0 || header + payload.len() != bytes.len() {
        return None;
    }
    let transport = sliced.transport?;
    let kind = if let TransportSlice::Tcp(tcp) = &transport {
        if tcp.syn() || tcp.fin() || tcp.rst() {
            Kind::Boundary
        } else {
            (tcp.ack() && !tcp.urg()).then_some(Kind::Data)?
        }
    } else if let TransportSlice::Udp(udp) = &transport {
        (usize::from(udp.length()) == payload.len()).then_some(Kind::Data)?
    } else {
        return None;
    };
    Some((kind, addresses, payload[..4].to_vec()))
}

#[test]
fn damaged_frames_are_parsed_as_by_another_parser() {
    let mut rng = StdRng::seed_from_u64(1);
    let mut parsed = 0;
    for _ in 0..20_000 {
        let mut bytes = draw(&mut rng);
        let at = rng.random_range(0..bytes.len());
        match rng.random_range(0..8) {
            0 => bytes.truncate(at),
            1 => bytes.push(0),
            _ => bytes[at] ^= 1 << rng.random_range(0..8),
        }
        if bytes.len() >= 34 && bytes[12] == 8 && rng.random() {
            bytes[24..26].fill(0);
            let checksum = weft_testbed::frames::checksum(&bytes[14..34]);
            bytes[24..26].copy_from_slice(&checksum);
        }
        let found = parse(&bytes).map(|(kind, packet)| {
            let ends = packet.key.ends;
            let addresses = ends.addresses.map(u32::to_ne_bytes).concat();
            (kind, addresses, ends.ports.to_ne_bytes().to_vec())
        });
        assert_eq!(found, model(&bytes), "{bytes:02x?}");
        parsed += usize::from(found.is_some());
    }
    assert!((5000..15_000).contains(&parsed), "{parsed}");
}

#[test]
fn the_outer_headers_of_one_frame_give_those_of_another() {
    let tunnelled = |length: u32| {
        let mut bytes = Vec::new();
        let ip = PacketBuilder::ethernet2([2; 6], [4; 6]).ipv4([10, 0, 0, 1], [10, 0, 0, 2], 64);
        let payload = weft_testbed::frames::vxlan(7, &vec![0; length as usize]);
        ip.udp(600, 6784).write(&mut bytes, &payload).unwrap();
        bytes[40..42].fill(0);
        Outer(words(&bytes))
    };
    let mut learned = tunnelled(100);
    assert!(learned.generalise(100 + OUTER));
    assert!(!tunnelled(100).generalise(101 + OUTER));
    for length in [42, 1500, 65_499] {
        assert!(Outer::fits(length));
        let mut outer = learned;
        outer.complete(length, 1 << 16);
        assert_eq!(outer.0, tunnelled(length).0);
    }
    assert!(!Outer::fits(65_500));
}

#[test]
fn reversed_ends_are_those_of_the_answer() {
    let mut rng = StdRng::seed_from_u64(7);
    for _ in 0..200 {
        let mut bytes = draw(&mut rng);
        bytes[6] &= !1;
        let Some((_, packet)) = parse(&bytes) else {
            continue;
        };
        let (addresses, length) = if packet.key.ends.is_ipv6() {
            (22, 16)
        } else {
            (26, 4)
        };
        for (start, length) in [(0, 6), (addresses, length), (addresses + 2 * length, 2)] {
            bytes[start..start + 2 * length].rotate_left(length);
        }
        let mut ends = packet.key.ends;
        ends.reverse();
        assert!(ends.is(&parse(&bytes).unwrap().1.key.ends), "{bytes:02x?}");
    }
}
