//! The datagrams of every released version, from `tests/golden/*/sleeve`. They were made with the
//! keys of this file.

use std::{fs, net::SocketAddr, path::PathBuf};

use super::*;
use crate::{
    chunk::{Chunk, Chunks, Control, Fragment, FrameHeader, Heartbeat, MtuProbe},
    keys::{Cipher, TAG},
    offload::Offload,
    packet::{Header, Opened, Opener},
    route::Route,
};

const INITIATOR: u8 = 1;
const RESPONDER: u8 = 2;
/// The key indices that follow from the constant entropy of each end.
const INITIATOR_INDEX: u32 = 0x0101_0102;
const RESPONDER_INDEX: u32 = 0x0202_0203;
const HOP: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 6783);

/// Returns the file of each version that has it. If none has, the failure shows what this version
/// would write.
fn golden(name: &str, current: &[u8]) -> Vec<Vec<u8>> {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden");
    let paths = fs::read_dir(root)
        .unwrap()
        .map(|version| version.unwrap().path().join(format!("sleeve/{name}.hex")));
    let read = |path| {
        hex::decode(
            fs::read_to_string(path)
                .unwrap()
                .split_whitespace()
                .collect::<String>(),
        )
        .unwrap()
    };
    let files: Vec<_> = paths.filter(|path| path.exists()).map(read).collect();
    assert!(
        !files.is_empty(),
        "add sleeve/{name}.hex: {}",
        hex::encode(current)
    );
    files
}

fn identity(end: u8) -> Identity {
    Identity::from_secret([end; 32])
}

fn psk() -> Psk {
    Psk::derive("golden")
}

fn machine(end: u8, suites: Suites) -> Handshakes {
    let config = HandshakeConfig {
        identity: identity(end),
        psk: psk(),
        incarnation: Incarnation(7),
        boot: BootId(8),
        suites,
    };
    Handshakes::new(config, Entropy::new(move |bytes| bytes.fill(end)))
}

/// Returns an initiator that has just sent its initiation, and that message.
fn initiator(now: Instant) -> (Handshakes, Vec<u8>) {
    let mut machine = machine(INITIATOR, Suites::accepted(true));
    machine.want(
        identity(RESPONDER).name(),
        *identity(RESPONDER).noise_key(),
        vec![Path::DIRECT],
        now,
    );
    machine.handle_timeout(now);
    let initiation = outputs(&mut machine).0.remove(0);
    (machine, initiation)
}

/// Returns the response to an initiation, and the responder's keys.
fn respond(initiation: &[u8], suite: Suite, now: Instant) -> (Vec<u8>, SessionKeys) {
    let mut responder = machine(RESPONDER, Suites::only(suite));
    assert_eq!(
        deliver(&mut responder, &[initiation.to_vec()], now),
        [Ok(())]
    );
    let (mut messages, mut keys) = outputs(&mut responder);
    (messages.remove(0), keys.remove(0))
}

/// Decrypts the payload of an initiation.
fn payload(initiation: &[u8]) -> Vec<u8> {
    let Some(Message::Initiation { noise, .. }) = Message::parse(initiation) else {
        panic!("an initiation")
    };
    let pattern = Pattern::Sleeve { remote_key: None };
    Handshake::new(
        pattern,
        &identity(RESPONDER),
        &psk(),
        PROLOGUE,
        false,
        [0; 32],
    )
    .read(noise)
    .unwrap()
}

/// Returns an initiator that has sent this initiation, whatever this version has appended to its
/// own.
fn initiator_of(initiation: &[u8], now: Instant) -> Handshakes {
    let (mut machine, _) = initiator(now);
    let sent = machine
        .awaiting(INITIATOR_INDEX)
        .unwrap()
        .1
        .sent
        .as_mut()
        .unwrap();
    let pattern = Pattern::Sleeve {
        remote_key: Some(*identity(RESPONDER).noise_key()),
    };
    sent.handshake = Handshake::new(
        pattern,
        &identity(INITIATOR),
        &psk(),
        PROLOGUE,
        true,
        [INITIATOR; 32],
    );
    sent.handshake.write(&payload(initiation));
    sent.mac1 = *message::mac1(initiation).unwrap();
    machine
}

/// Returns each golden initiation with the reply of the same version. A version has all three
/// messages or none.
fn exchanges(
    reply: &str,
    current: &[u8],
    now: Instant,
) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> + use<> {
    let replies = golden(reply, current);
    golden("initiation", &initiator(now).1)
        .into_iter()
        .zip(replies)
}

#[test]
fn golden_initiations_are_answered_and_ours_only_extends_them() {
    let (_, now) = pair();
    let (_, current) = initiator(now);
    for initiation in golden("initiation", &current) {
        let (response, keys) = respond(&initiation, Suite::Aes, now);
        assert_eq!(keys.send_index, INITIATOR_INDEX);
        assert!(response.len() <= initiation.len());
        assert!(payload(&current).starts_with(&payload(&initiation)));
        let offer = Offer::read(&payload(&initiation)).unwrap();
        assert_eq!(
            (offer.incarnation, offer.boot, offer.counter),
            (Incarnation(7), BootId(8), 1)
        );
        assert_eq!(
            (offer.secret, offer.suites),
            (psk().tag(), Suites::accepted(true))
        );
    }
}

fn check_response(suite: Suite) {
    let (_, now) = pair();
    let (current, _) = respond(&initiator(now).1, suite, now);
    for (initiation, response) in exchanges(&format!("response-{suite}"), &current, now) {
        let mut initiator = initiator_of(&initiation, now);
        assert_eq!(deliver(&mut initiator, &[response], now), [Ok(())]);
        match_up(
            &outputs(&mut initiator).1[0],
            &respond(&initiation, suite, now).1,
        );
    }
}

#[test]
fn a_golden_cookie_is_used_in_the_next_initiation() {
    let (_, now) = pair();
    let mut flooded = machine(RESPONDER, Suites::accepted(true));
    let (_, initiation) = initiator(now);
    deliver(&mut flooded, &vec![initiation; 101], now);
    let current = outputs(&mut flooded).0.pop().unwrap();
    for (initiation, cookie) in exchanges("cookie", &current, now) {
        let mut initiator = initiator_of(&initiation, now);
        assert_eq!(deliver(&mut initiator, &[cookie], now), [Ok(())]);
        let (_, attempt) = initiator.awaiting(INITIATOR_INDEX).unwrap();
        let cookie = attempt.cookie.as_ref().unwrap().value;
        initiator.handle_timeout(now);
        assert!(message::has_cookie(&outputs(&mut initiator).0[0], &cookie));
    }
}

/// Checks that the golden datagram decrypts to these chunks, and that this version writes the same
/// bytes.
fn check_datagram(name: &str, suite: Suite, path: Path, chunks: &[Chunk<'_>]) {
    let (_, now) = pair();
    let [sender, receiver] = [INITIATOR, RESPONDER].map(|end| identity(end).name());
    let (_, keys) = respond(&initiator(now).1, suite, now);
    let cipher = Cipher::new(suite, &keys.receive);
    let header = Header {
        index: RESPONDER_INDEX,
        counter: Header::first_counter(3) + 5,
    };
    let mut current = Route::new(sender, path, receiver, HOP).relays;
    current.extend(header.bytes());
    let mut body = Vec::new();
    chunks.iter().for_each(|chunk| chunk.write(&mut body));
    body.extend([0; TAG]);
    cipher.seal(header.counter, &current, &mut body);
    current.extend(body);

    let mut opener = Opener::new(receiver);
    opener.keys.insert(keys.receive_index, (sender, cipher));
    for mut datagram in golden(name, &current) {
        assert_eq!(current, datagram, "{name}");
        let Ok(Opened::Data(data)) = opener.open(HOP, &mut datagram) else {
            panic!("{name} does not decrypt")
        };
        assert_eq!(
            (data.header, data.header.lane(), data.arrival.back),
            (header, 3, path.reversed())
        );
        assert_eq!(
            Chunks::new(data.chunks)
                .collect::<Result<Vec<_>, _>>()
                .unwrap(),
            chunks
        );
    }
}

fn frames() -> [Chunk<'static>; 2] {
    let offload = Offload {
        flags: 1,
        segmentation: 4,
        header_length: 74,
        segment_size: 1400,
        checksum_start: 54,
        checksum_offset: 16,
    };
    let fragment = Fragment {
        id: 9,
        total: 65_550,
        offset: 1300,
    };
    [
        Chunk::Frame(FrameHeader::default(), b"a whole frame"),
        Chunk::Frame(
            FrameHeader {
                fragment: Some(fragment),
                vnet: Some(offload.into()),
            },
            b"a fragment",
        ),
    ]
}

#[test]
fn every_suite_has_a_golden_response_and_datagram() {
    for suite in (0..=u8::MAX).filter_map(Suite::from_number) {
        check_response(suite);
        check_datagram(&format!("data-{suite}"), suite, Path::DIRECT, &frames());
    }
}

#[test]
fn a_golden_relayed_datagram_decrypts_and_names_its_path() {
    let path =
        Path::through(&[0x1111_1111_1111_1112, 0x3333_3333_3333_3334].map(PeerName::from_u64))
            .unwrap();
    check_datagram("relayed", Suite::ChaCha, path, &frames());
}

#[test]
fn golden_heartbeats_and_probes_decrypt() {
    let heartbeat = Heartbeat {
        path: 1,
        sequence: 0x0203_0405,
    };
    let probe = MtuProbe {
        path: 6,
        round: 0x0708_090a,
        size: 1500,
    };
    let controls = [
        Control::Heartbeat(heartbeat),
        Control::HeartbeatAck(heartbeat),
        Control::MtuProbe(probe),
        Control::MtuAck(probe),
        Control::LaneProbe(11),
        Control::LaneAck(12),
    ];
    check_datagram(
        "probes",
        Suite::ChaCha,
        Path::DIRECT,
        &controls.map(Chunk::Control),
    );
}
