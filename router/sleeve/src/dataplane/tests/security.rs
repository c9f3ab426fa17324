//! An on-path attacker can do nothing but increment counters.

use crate::sim::{Fate, LATENCY, Net, SECOND, frame, mac};
use crate::{RejectReason, handshake::HandshakeError, keys::KeyLimits, packet::Kind};
use std::net::SocketAddr;
use weft_gossip::Psk;

const MARKER: &[u8] = b"a confidential payload marker";

fn marked(length: usize) -> Vec<u8> {
    let mut marked = frame(mac(0), mac(1), length, 1);
    marked.truncate(length - MARKER.len());
    marked.extend(MARKER);
    marked
}

fn rejected(net: &Net, node: usize, reason: RejectReason) -> u64 {
    net.nodes[node]
        .data
        .counters()
        .rejects
        .get(&reason)
        .copied()
        .unwrap_or_default()
}

#[test]
fn no_frame_shows_on_the_wire_even_without_a_cluster_secret() {
    for psk in [Psk::open(), Psk::derive("secret")] {
        let mut net = Net::new(vec![psk; 2], KeyLimits::default());
        net.connect_all();
        net.run(SECOND);
        net.capture(0, &marked(1400));
        net.run(SECOND);
        assert_eq!(net.frames(1), [marked(1400)]);
        let shows = |bytes: &[u8]| bytes.windows(MARKER.len()).any(|bytes| bytes == MARKER);
        assert!(!net.seen.iter().any(|(_, _, bytes)| shows(bytes)));
    }
}

#[test]
fn routers_with_different_secrets_never_exchange_a_frame() {
    let mut net = Net::new(
        vec![Psk::derive("one"), Psk::derive("two")],
        KeyLimits::default(),
    );
    net.connect_all();
    for _ in 0..20 {
        net.capture(0, &marked(600));
        net.capture(1, &marked(600));
        net.run(SECOND);
    }
    assert!(net.frames(0).is_empty() && net.frames(1).is_empty());
    assert!(
        !net.seen
            .iter()
            .any(|(_, _, bytes)| Kind::of(bytes) != Ok(Kind::Initiation)),
        "an outsider gets a reply"
    );
    assert!(rejected(&net, 0, RejectReason::BadHandshake) > 0);
}

#[test]
fn changed_repeated_short_and_long_datagrams_are_counted_and_never_injected() {
    let mut net = Net::mesh(2);
    net.capture(0, &marked(600));
    let (_, _, good) = net.seen.pop().unwrap();
    net.run(LATENCY * 2);
    net.clear();
    let from = net.addresses[0];
    net.datagram(1, from, &good);
    assert_eq!(rejected(&net, 1, RejectReason::Replayed), 1);
    // Use a datagram that the receiver has not seen, so that the replay check cannot mask a
    // failure.
    net.wire = Box::new(|_, _, _| Fate::Lost);
    net.capture(0, &marked(600));
    let (_, _, good) = net.seen.pop().unwrap();
    for at in 0..good.len() {
        for bit in 0..8 {
            let mut changed = good.clone();
            changed[at] ^= 1 << bit;
            net.datagram(1, from, &changed);
        }
    }
    for length in 0..good.len() {
        net.datagram(1, from, &good[..length]);
    }
    for longer in [1, 100, 60_000] {
        net.datagram(1, from, &[good.clone(), vec![0; longer]].concat());
    }
    assert!(net.frames(1).is_empty());
    let rejects = net.nodes[1].data.counters().rejects;
    let total: u64 = rejects.values().sum();
    assert_eq!(total, 1 + good.len() as u64 * 9 + 3, "{rejects:?}");
    for reason in [
        RejectReason::Truncated,
        RejectReason::UnknownKind,
        RejectReason::UnknownIndex,
        RejectReason::Forged,
    ] {
        assert!(rejects.contains_key(&reason), "{reason:?}");
    }
    net.datagram(1, from, &good);
    assert_eq!(
        net.frames(1),
        [marked(600)],
        "and the datagram itself is still good"
    );
}

#[test]
fn recorded_handshakes_change_nothing_even_after_a_restart() {
    let mut net = Net::new(vec![Psk::open(); 2], KeyLimits::default());
    net.connect_all();
    net.run(SECOND);
    let to = |net: &Net, node| {
        let kind = |bytes: &[u8]| matches!(Kind::of(bytes), Ok(Kind::Initiation | Kind::Response));
        let seen = net
            .seen
            .iter()
            .filter(|(_, to, bytes)| *to == node && kind(bytes));
        seen.map(|(_, _, bytes)| bytes.clone()).collect::<Vec<_>>()
    };
    let (recorded, from) = (to(&net, 1), net.addresses[0]);
    assert!(!recorded.is_empty());
    for restarted in [false, true] {
        if restarted {
            net.restart(1);
            net.run(SECOND);
        }
        net.clear();
        recorded
            .iter()
            .for_each(|message| net.datagram(1, from, message));
        assert!(restarted || net.nodes[1].rejected.contains(&HandshakeError::Replayed));
        net.run(SECOND);
        net.capture(0, &marked(600));
        net.run(SECOND);
        assert_eq!(net.frames(1), [marked(600)]);
    }
}

#[test]
fn random_datagrams_are_rejected_and_counted() {
    let mut net = Net::mesh(2);
    let stranger = SocketAddr::from(([203, 0, 113, 5], 1));
    let mut noise = 1_u64;
    for length in 0..1500 {
        let mut bytes = Vec::with_capacity(length);
        bytes.resize_with(length, || {
            noise = noise
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            noise.to_be_bytes()[0]
        });
        if let Some(first) = bytes.first_mut().filter(|_| length % 2 == 0) {
            *first = 0x21 + u8::try_from(length / 2 % 5).unwrap();
        }
        net.datagram(1, stranger, &bytes);
    }
    assert!(net.frames(1).is_empty());
    assert_eq!(
        net.nodes[1].data.counters().rejects.values().sum::<u64>(),
        1500
    );
    net.capture(0, &marked(600));
    net.run(LATENCY * 2);
    assert_eq!(net.frames(1), [marked(600)]);
}
