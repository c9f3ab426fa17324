//! Tests of header encoding and of grouping datagrams into GSO runs.

use super::*;
use crate::{
    chunk::{Chunk, Chunks},
    keys::{KeyLimits, SessionKeys},
    suite::Suite,
};
use proptest::prelude::*;

fn name(number: u64) -> PeerName {
    PeerName::from_u64(number)
}

proptest! {
    #[test]
    fn headers_survive_the_wire(
        index: u32,
        counter: u64,
        sender: u64,
        relays in proptest::collection::btree_set(any::<u64>(), 1..=4),
        receiver: u64,
    ) {
        let header = Header { index, counter };
        prop_assert_eq!(Header::parse(&header.bytes()), Ok(header));
        let relays: Vec<_> = relays.into_iter().map(name).collect();
        let path = Path::through(&relays).unwrap();
        let header = RelayHeader { flow: 7, sender: name(sender), path, receiver: name(receiver) };
        let mut bytes = Vec::new();
        header.write(&mut bytes);
        prop_assert_eq!(bytes.len(), header.length());
        prop_assert_eq!(RelayHeader::parse(&bytes), Ok(header));
        for length in 2..bytes.len() {
            prop_assert_eq!(RelayHeader::parse(&bytes[..length]), Err(RejectReason::Truncated));
        }
    }

    #[test]
    fn no_bytes_panic_the_parsers(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
        let _ = (Kind::of(&bytes), Header::parse(&bytes), RelayHeader::parse(&bytes));
    }
}

#[test]
fn the_headers_are_laid_out_as_drawn() {
    let header = Header {
        index: 0x0102_0304,
        counter: 5,
    };
    assert_eq!(header.bytes(), [0x24, 1, 2, 3, 4, 0, 0, 0, 0, 0, 0, 0, 5]);
    let path = Path::through(&[name(2)]).unwrap();
    let mut bytes = Vec::new();
    RelayHeader {
        flow: 7,
        sender: name(1),
        path,
        receiver: name(3),
    }
    .write(&mut bytes);
    let names = [
        [0, 0, 0, 0, 0, 0, 0, 1],
        [0, 0, 0, 0, 0, 0, 0, 2],
        [0, 0, 0, 0, 0, 0, 0, 3],
    ];
    assert_eq!(bytes, [&[0x25, 1, 7][..], names.as_flattened()].concat());
    assert_eq!(Kind::of(&[0x24]), Ok(Kind::Data));
    assert_eq!(Kind::of(&[]), Err(RejectReason::Truncated));
    assert_eq!(
        [0x14, 0x20, 0x26, 0x34].map(|byte| Kind::of(&[byte])),
        [Err(RejectReason::UnknownKind); 4]
    );
}

#[test]
fn a_relay_finds_its_previous_and_next_hop() {
    let path = Path::through(&[name(2), name(3)]).unwrap();
    let header = RelayHeader {
        flow: 7,
        sender: name(1),
        path,
        receiver: name(4),
    };
    assert_eq!(header.neighbours(name(2)), Some((name(1), name(3))));
    assert_eq!(header.neighbours(name(3)), Some((name(2), name(4))));
    assert_eq!(
        [1, 4, 5].map(|other| header.neighbours(name(other))),
        [None; 3]
    );
}

#[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
fn keys() -> Keys {
    let (suite, send, receive) = (Suite::Aes, Box::new([1; 32]), Box::new([2; 32]));
    let keys = SessionKeys {
        receive_index: 1,
        send_index: 2,
        suite,
        send,
        receive,
        initiator: true,
    };
    let mut all = Keys::new(KeyLimits::default());
    all.install(&keys, std::time::Instant::now());
    all
}

proptest! {
    #[test]
    fn filled_datagrams_are_one_run_and_hold_every_byte_in_order(
        frames in proptest::collection::vec(
            proptest::collection::vec(any::<u8>(), 14..1600),
            1..30,
        ),
        limit in 1200_usize..9000,
    ) {
        let route = Route { to: "10.0.0.1:1".parse().unwrap(), relays: Vec::new() };
        let mut transmit = Transmit::new(route, Vec::new());
        transmit.fills_datagrams = true;
        for (id, frame) in (0..).zip(&frames) {
            transmit.add_frame(frame, None, id, limit);
        }
        let transmit = transmit.take_counters(&mut keys(), 0).unwrap();
        prop_assert_eq!(transmit.runs().count(), 1);

        let mut received = Vec::new();
        for datagram in transmit.datagrams() {
            for chunk in Chunks::new(&datagram[HEADER..datagram.len() - TAG]) {
                if let Chunk::Frame(_, bytes) = chunk.unwrap() {
                    received.extend_from_slice(bytes);
                }
            }
        }
        prop_assert_eq!(received, frames.concat());
    }

    #[test]
    fn runs_hold_the_datagrams_in_order_and_only_the_last_is_shorter(
        sizes in proptest::collection::vec(
            prop_oneof![1_usize..1400, Just(1400), Just(60_000)],
            1..40,
        ),
        relays in prop_oneof![Just(0_usize), Just(26)],
        limit in prop_oneof![Just(200_usize), Just(1443), Just(8943)],
    ) {
        let route = Route { to: "10.0.0.1:1".parse().unwrap(), relays: vec![7; relays] };
        let mut transmit = Transmit::new(route.clone(), Vec::new());
        sizes.iter().for_each(|size| transmit.add_frame(&vec![9; *size], None, 1, limit));
        let mut transmit = transmit.take_counters(&mut keys(), 0).unwrap();
        transmit.seal();
        for run in transmit.runs() {
            prop_assert!(run.bytes.len() <= 65_507 && run.bytes.len() <= 64 * run.segment);
        }
        prop_assert_eq!(
            transmit.datagrams().map(<[u8]>::len).collect::<Vec<_>>(),
            transmit.lengths()
        );
        for (counter, datagram) in (0..).zip(transmit.datagrams()) {
            prop_assert!(datagram.len() <= relays + HEADER + limit + TAG);
            prop_assert_eq!(&datagram[..relays], &route.relays);
            prop_assert_eq!(Header::parse(&datagram[relays..]), Ok(Header { index: 2, counter }));
        }
    }
}
