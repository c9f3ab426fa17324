//! Fuzzes the data plane: datagrams, chunks, fragments, captured frames and handshakes.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weft_fastpath::MacAddr;
use weft_gossip::{Entropy, Identity, Incarnation, PeerName, Psk};
use weft_sleeve::batch::Batch;
use weft_sleeve::chunk::{Chunk, Chunks, Control, Fragment, FrameHeader, Heartbeat, MtuProbe};
use weft_sleeve::dataplane::{Command, Dataplane, Outputs, Setup};
use weft_sleeve::handshake::{HandshakeConfig, Handshakes};
use weft_sleeve::keys::{KeyLimits, Keys, SessionKeys, TAG};
use weft_sleeve::packet::{Destination, Header};
use weft_sleeve::path::Path;
use weft_sleeve::reassembly::Reassembler;
use weft_sleeve::suite::{Suite, Suites};

use super::decoders::parts;

const ME: PeerName = PeerName::from_u64(1);
const PEER: PeerName = PeerName::from_u64(2);
const FAR: PeerName = PeerName::from_u64(3);

/// A datagram's header, its chunks, and the reassembly of fragmented frames.
pub(super) fn sleeve(bytes: &[u8]) {
    if let Ok(header) = Header::parse(bytes) {
        assert!(
            bytes[1..].starts_with(&header.bytes()[1..]),
            "a header reads otherwise"
        );
    }
    let (mut reassembler, mut batch) = (Reassembler::default(), Batch::new(super::start()));
    for datagram in parts(bytes) {
        for chunk in Chunks::new(datagram).map_while(Result::ok) {
            let mut written = Vec::new();
            chunk.write(&mut written);
            assert_eq!(
                Chunks::new(&written).next(),
                Some(Ok(chunk)),
                "a chunk reads otherwise"
            );
            if let Chunk::Frame(head, bytes) = chunk {
                let _ = reassembler.add(0, head, bytes, &mut batch);
            }
        }
        batch.now += Duration::from_millis(100);
        reassembler.expire(batch.now);
    }
}

fn address(host: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host], 6783))
}

/// The session keys between this router and the peer, as one of the two sees them.
fn session(ours: bool) -> SessionKeys {
    let (low, high) = ((7, [7; 32]), (8, [8; 32]));
    let (receive, send) = if ours { (low, high) } else { (high, low) };
    SessionKeys {
        receive_index: receive.0,
        send_index: send.0,
        suite: Suite::ChaCha,
        send: Box::new(send.1),
        receive: Box::new(receive.1),
        initiator: !ours,
    }
}

/// A data plane, and an authenticated peer that sends it arbitrary data.
struct Harness {
    data: Dataplane,
    peer: Keys,
}

impl Harness {
    fn new() -> Self {
        let setup = Setup {
            me: ME,
            noise_key: [3; 32],
            psk: Psk::open(),
            limits: KeyLimits::default(),
        };
        let now = super::start();
        let mut peer = Keys::new(KeyLimits::default());
        peer.install(&session(false), now);
        let mut harness = Self {
            data: Dataplane::new(&setup, now).with_lanes(3),
            peer,
        };
        let through = Path::through(&[PEER]).expect("one relay");
        for command in [
            Command::Address {
                peer: PEER,
                address: Some(address(2)),
            },
            Command::Address {
                peer: FAR,
                address: Some(address(3)),
            },
            Command::Install {
                peer: PEER,
                keys: session(true),
            },
            Command::Measure {
                peer: PEER,
                paths: vec![Path::DIRECT],
                other_site: false,
            },
            Command::Use {
                peer: PEER,
                path: Some(Path::DIRECT),
            },
            Command::Use {
                peer: FAR,
                path: Some(through),
            },
            Command::Endpoints {
                peer: PEER,
                macs: [MacAddr::new([2, 0, 0, 0, 0, 2])].into(),
                flooded: true,
            },
            Command::Endpoints {
                peer: FAR,
                macs: [].into(),
                flooded: true,
            },
        ] {
            harness.data.handle_command(command, now);
        }
        harness.drain();
        harness
    }

    fn drain(&mut self) {
        assert!(sent(&mut self.data).len() < 10_000, "it never ends");
        while self.data.poll_event().is_some() {}
    }

    fn datagram(&mut self, from: SocketAddr, mut bytes: Vec<u8>, now: Instant) {
        self.data
            .handle_datagram(&self.data.opener().open(from, &mut bytes), now);
    }

    /// The datagram in which the peer seals these chunks.
    fn sealed(&mut self, chunks: &[u8]) -> Vec<u8> {
        let lane = u8::from(chunks.len().is_multiple_of(3));
        let (header, cipher) = self.peer.reserve(lane, 1).expect("the peer has a key");
        let mut body = [chunks, &[0; TAG]].concat();
        cipher.seal(header.counter, &header.bytes(), &mut body);
        [&header.bytes()[..], &body].concat()
    }
}

/// Ends a batch and returns the datagrams to send.
fn sent(data: &mut Dataplane) -> Vec<Vec<u8>> {
    let (mut outputs, mut sent) = (Outputs::default(), Vec::new());
    data.end_batch(&mut outputs);
    for mut transmit in outputs.transmits {
        transmit.seal();
        sent.extend(transmit.datagrams().map(<[u8]>::to_vec));
    }
    sent
}

/// Runs a script of captured frames, authentic and forged datagrams, and delays. The first byte of
/// each part selects the action.
pub(super) fn dataplane(bytes: &[u8]) {
    let mut harness = Harness::new();
    let mut now = super::start();
    for part in parts(bytes) {
        let Some((kind, rest)) = part.split_first() else {
            continue;
        };
        match kind % 5 {
            0 => harness.data.handle_captured(rest, None, now),
            1 => {
                let datagram = harness.sealed(rest);
                harness.datagram(address(2), datagram, now);
            }
            2 => harness.datagram(address(3), rest.to_vec(), now),
            3 => harness
                .data
                .handle_too_large(address(2), rest.len() * 100, now),
            _ => now += Duration::from_millis(rest.first().map_or(1, |tens| u64::from(*tens) * 10)),
        }
        if harness.data.poll_timeout().is_some_and(|due| due <= now) {
            harness.data.handle_timeout(now);
        }
        harness.drain();
    }
    let _ = harness.data.counters();
}

fn handshakes(number: u8) -> Handshakes {
    let config = HandshakeConfig {
        identity: Identity::from_secret([number; 32]),
        psk: Psk::open(),
        incarnation: Incarnation(1),
        boot: weft_gossip::BootId(1),
        suites: Suites::accepted(false),
    };
    Handshakes::new(config, Entropy::seeded(u64::from(number)))
}

/// Messages for the two ends of a handshake that is under way.
pub(super) fn handshake(bytes: &[u8]) {
    let (one, two) = (
        Identity::from_secret([1; 32]),
        Identity::from_secret([2; 32]),
    );
    let known = |key: &[u8; 32]| {
        [&one, &two]
            .into_iter()
            .find(|it| it.noise_key() == key)
            .map(|it| it.name().into())
    };
    let mut ends = [handshakes(1), handshakes(2)];
    let mut now = super::start();
    ends[0].want(two.name(), *two.noise_key(), vec![Path::DIRECT], now);
    for part in parts(bytes) {
        for end in &mut ends {
            let _ = end.handle_message(Destination::Address(address(9)), part, &known, now);
            while end.poll_output().is_some() {}
            end.handle_timeout(now);
        }
        now += Duration::from_millis(200);
    }
}

/// The messages of one handshake.
pub(super) fn greetings() -> Vec<Vec<u8>> {
    let (one, two) = (
        Identity::from_secret([1; 32]),
        Identity::from_secret([2; 32]),
    );
    let known = |key: &[u8; 32]| {
        [&one, &two]
            .into_iter()
            .find(|it| it.noise_key() == key)
            .map(|it| it.name().into())
    };
    let mut ends = [handshakes(1), handshakes(2)];
    let now = super::start();
    ends[0].want(two.name(), *two.noise_key(), vec![Path::DIRECT], now);
    ends[0].handle_timeout(now);
    let mut said = Vec::new();
    for end in [0, 1, 0] {
        while let Some(command) = ends[end].poll_output() {
            if let Command::Handshake { bytes, .. } = command {
                let _ = ends[1 - end].handle_message(
                    Destination::Address(address(9)),
                    &bytes,
                    &known,
                    now,
                );
                said.push(bytes);
            }
        }
    }
    let mut seeds: Vec<Vec<u8>> = said.iter().map(|message| super::join([message])).collect();
    seeds.push(super::join(&said));
    seeds
}

fn frame() -> Vec<u8> {
    [&[2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1, 8, 0][..], &[0x45; 40]].concat()
}

fn chunks() -> Vec<Vec<u8>> {
    let frame = frame();
    let fragment = |offset| FrameHeader {
        fragment: Some(Fragment {
            id: 5,
            total: 54,
            offset,
        }),
        vnet: None,
    };
    let (heartbeat, probe) = (
        Heartbeat {
            path: 0,
            sequence: 1,
        },
        MtuProbe {
            path: 0,
            round: 3,
            size: 1400,
        },
    );
    let chunks = [
        Chunk::Control(Control::Heartbeat(heartbeat)),
        Chunk::Control(Control::HeartbeatAck(heartbeat)),
        Chunk::Control(Control::MtuProbe(probe)),
        Chunk::Control(Control::MtuAck(probe)),
        Chunk::Frame(FrameHeader::default(), &frame),
        Chunk::Frame(fragment(0), &frame[..30]),
        Chunk::Frame(fragment(30), &frame[30..]),
    ];
    let write = |chunk: &Chunk<'_>| {
        let mut bytes = Vec::new();
        chunk.write(&mut bytes);
        bytes
    };
    chunks.iter().map(write).collect()
}

pub(super) fn datagrams() -> Vec<Vec<u8>> {
    let chunks = chunks();
    let mut datagrams: Vec<Vec<u8>> = chunks.iter().map(|chunk| super::join([chunk])).collect();
    datagrams.push(super::join([chunks.concat()]));
    datagrams.push(super::join(&chunks));
    datagrams.push(
        Header {
            index: 7,
            counter: 9,
        }
        .bytes()
        .to_vec(),
    );
    datagrams
}

pub(super) fn traffic() -> Vec<Vec<u8>> {
    let say = |kind: u8, bytes: &[u8]| [&[kind][..], bytes].concat();
    let mut traffic: Vec<Vec<u8>> = chunks()
        .iter()
        .map(|chunk| super::join([say(1, chunk), say(4, &[100])]))
        .collect();
    traffic.push(super::join([
        say(0, &frame()),
        say(4, &[200]),
        say(3, &[0; 15]),
    ]));
    traffic.push(super::join(chunks().iter().map(|chunk| say(1, chunk))));
    traffic.extend(
        relayed()
            .iter()
            .map(|datagram| super::join([say(2, datagram)])),
    );
    traffic
}

/// Seeds: datagrams that another data plane relays through this one.
fn relayed() -> Vec<Vec<u8>> {
    let setup = Setup {
        me: FAR,
        noise_key: [4; 32],
        psk: Psk::open(),
        limits: KeyLimits::default(),
    };
    let now = super::start();
    let mut far = Dataplane::new(&setup, now);
    let path = Path::through(&[ME]).expect("one relay");
    for command in [
        Command::Address {
            peer: ME,
            address: Some(address(1)),
        },
        Command::Install {
            peer: PEER,
            keys: session(false),
        },
        Command::Measure {
            peer: PEER,
            paths: vec![path],
            other_site: false,
        },
    ] {
        far.handle_command(command, now);
    }
    far.handle_timeout(now);
    sent(&mut far)
}

/// Rejoins TCP segments under the faults that the bytes choose, and cuts them again.
pub(super) fn rejoin(bytes: &[u8]) {
    weft_sleeve::rejoin_model::check(bytes);
}

/// Seeds: a burst with each fault, for four kinds of flow.
pub(super) fn bursts() -> Vec<Vec<u8>> {
    let script = |flow| (0..32).flat_map(|fault| [flow, 2, fault, 47]).collect();
    (0..4).map(script).collect()
}
