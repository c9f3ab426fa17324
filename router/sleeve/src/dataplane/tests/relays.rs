//! Paths through relays, and paths that work in one direction only.

use crate::sim::{Fate, MILLI, Net, SECOND, frame, is_up, mac, name, path};
use crate::{
    RejectReason,
    dataplane::{Command, Dataplane, Outputs},
    ip::tests::datagram,
    keys::KeyLimits,
    packet::Kind,
    path::{Path, PathState},
    pmtu,
    relay::RelayHeader,
};
use proptest::prelude::*;
use std::{net::SocketAddr, time::Duration};
use weft_gossip::Psk;

const DIRECT: Path = Path::DIRECT;

/// The first and the last node cannot reach each other directly and use all others as relays.
fn chain(count: usize) -> Net {
    let mut net = Net::new(vec![Psk::derive("secret"); count], KeyLimits::default());
    net.connect_all();
    block(&mut net, count - 1);
    let relays: Vec<_> = (1..count - 1).collect();
    let there = path(&relays);
    for (node, other, path) in [(0, count - 1, there), (count - 1, 0, there.reversed())] {
        net.measure(node, other, &[DIRECT, path]);
        net.use_path(node, other, Some(path));
    }
    net.run(SECOND * 2);
    net.clear();
    net
}

/// Loses every datagram between node 0 and another one.
fn block(net: &mut Net, other: usize) {
    net.wire = Box::new(move |from, to, _| {
        if from + to == other && from * to == 0 {
            Fate::Lost
        } else {
            Fate::Arrives
        }
    });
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
fn handshake_and_frames_cross_up_to_four_relays() {
    for count in 3..=6 {
        let mut net = chain(count);
        for length in [60, 1464, 30_000] {
            let (there, back) = (
                frame(mac(0), mac(count - 1), length, 5),
                frame(mac(count - 1), mac(0), length, 6),
            );
            net.capture(0, &there);
            net.capture(count - 1, &back);
            net.run(MILLI * 2);
            assert_eq!(net.frames(count - 1).last(), Some(&there), "{length}");
            assert_eq!(net.frames(0).last(), Some(&back), "{length}");
        }
        assert!((1..count - 1).all(|relay| net.frames(relay).is_empty()));
        assert!(net.nodes[1].data.counters().relayed.frames >= 6);
    }
}

#[test]
fn the_mtu_of_a_relayed_path_is_that_of_its_narrowest_hop() {
    let mut net = chain(3);
    net.wire = Box::new(|from, to, bytes| {
        if from + to == 2 && from * to == 0 || from.max(to) == 2 && bytes.len() > 1000 {
            Fate::Lost
        } else {
            Fate::Arrives
        }
    });
    for mark in 0..60 {
        net.capture(0, &frame(mac(0), mac(2), 1464, mark));
        net.run(MILLI * 100);
    }
    net.clear();
    let sent = frame(mac(0), mac(2), 30_000, 99);
    net.capture(0, &sent);
    net.run(MILLI * 10);
    assert_eq!(net.frames(2), [sent]);
    let PathState::Up { mtu, .. } = net.state(0, 2, path(&[1])) else {
        panic!("the path works")
    };
    assert!((1020..=1028).contains(&mtu), "{mtu}");
}

/// Nodes 0 and 2 are in different sites. Their link has failed, and node 0 has moved to the detour
/// through node 1, which carries IP packets of up to `limit` bytes. If the detour `was_used`, it
/// had a larger MTU then.
fn detour_after_outage(limit: u16, was_used: bool) -> Net {
    let mut net = Net::mesh(3);
    let detour = path(&[1]);
    let measure = Command::Measure {
        peer: name(2),
        paths: vec![DIRECT, detour],
        other_site: true,
    };
    net.command(0, measure);
    if was_used {
        net.use_path(0, 2, Some(detour));
        net.run(SECOND * 2);
        net.use_path(0, 2, Some(DIRECT));
    }
    net.run(SECOND * 2);
    net.wire = Box::new(move |from, to, bytes| {
        if from + to == 2 || bytes.len() + 28 > limit.into() {
            Fate::Lost
        } else {
            Fate::Arrives
        }
    });
    net.run(SECOND * 10);
    assert_eq!(net.state(0, 2, DIRECT), PathState::Down);
    net.use_path(0, 2, Some(detour));
    net
}

fn has_found(net: &Net, limit: u16) -> bool {
    let near_limit = limit - pmtu::STEP..=limit;
    matches!(net.state(0, 2, path(&[1])), PathState::Up { mtu, .. } if near_limit.contains(&mtu))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn after_an_outage_large_frames_do_not_wait_for_the_mtu_of_a_detour(
        limit in 1280_u16..=1500,
        was_used: bool,
        idle in 0_u32..40,
    ) {
        let mut net = detour_after_outage(limit, was_used);
        net.run(SECOND * idle);
        for mark in 0..20 {
            let sent = frame(mac(0), mac(2), 1464, mark);
            net.capture(0, &sent);
            net.run(MILLI * 100);
            prop_assert!(net.frames(2).last() == Some(&sent), "frame {mark} is lost");
        }
        prop_assert!(has_found(&net, limit));
    }
}

#[test]
fn after_an_outage_the_mtu_of_an_idle_detour_is_found_within_half_a_minute() {
    for was_used in [false, true] {
        let mut net = detour_after_outage(1500, was_used);
        net.run(SECOND * 31);
        assert!(has_found(&net, 1500));
    }
}

/// Ends the batch. Returns the next hop, the datagram size and the bytes of each GSO run.
fn all_sent(data: &mut Dataplane) -> Vec<(SocketAddr, usize, Vec<u8>)> {
    let (mut outputs, mut runs) = (Outputs::default(), Vec::new());
    data.end_batch(&mut outputs);
    for mut transmit in outputs.transmits {
        transmit.seal();
        runs.extend(
            transmit
                .runs()
                .map(|run| (run.to, run.segment, run.bytes.to_vec())),
        );
    }
    runs
}

#[test]
fn a_relay_forwards_a_gso_run_unchanged() {
    let mut net = chain(3);
    let address = net.addresses[0];
    net.nodes[0]
        .data
        .handle_captured(&frame(mac(0), mac(2), 60_000, 1), None, net.now);
    let (_, segment, sent) = all_sent(&mut net.nodes[0].data).remove(0);
    assert!(sent.len() / segment >= 6);
    let to = net.addresses[2];
    let mut relay = |mut bytes: Vec<u8>| {
        let data = &mut net.nodes[1].data;
        for datagram in bytes.chunks_mut(segment) {
            data.handle_datagram(&data.opener().open(address, datagram), net.now);
        }
        all_sent(data)
    };
    assert_eq!(relay(sent.clone()), [(to, segment, sent.clone())]);
    // GRO may coalesce datagrams with different destinations; each is routed separately.
    let (one, two) = (&sent[..segment], &sent[segment..2 * segment]);
    assert_eq!(
        relay([one, &vec![0x24; segment], two].concat()),
        [(to, segment, [one, two].concat())]
    );
    assert_eq!(rejected(&net, 1, RejectReason::UnknownIndex), 1);
}

#[test]
fn a_relay_serves_only_the_path_that_names_it_and_the_hop_before_it() {
    let mut net = chain(3);
    let stranger = SocketAddr::from(([203, 0, 113, 5], 6783));
    let (one, two) = (net.addresses[0], net.addresses[2]);
    let datagram = |sender, relays: &[usize], receiver| {
        let mut bytes = Vec::new();
        RelayHeader {
            flow: 7,
            sender: name(sender),
            path: path(relays),
            receiver: name(receiver),
        }
        .write(&mut bytes);
        bytes.extend([Kind::Data.byte(); 60]);
        bytes
    };
    net.datagram(1, stranger, &datagram(0, &[1], 2));
    net.datagram(1, two, &datagram(0, &[1], 2));
    assert_eq!(rejected(&net, 1, RejectReason::WrongHop), 2);
    net.datagram(1, one, &datagram(0, &[3], 2));
    assert_eq!(rejected(&net, 1, RejectReason::NotForUs), 1);
    net.datagram(1, one, &datagram(0, &[1], 7));
    assert_eq!(rejected(&net, 1, RejectReason::NextHopUnknown), 1);
    // A path that loops back to its first relay ends there.
    let before = net.nodes[1].data.counters().relayed;
    net.datagram(1, one, &datagram(0, &[1, 2], 1));
    assert_eq!(net.nodes[1].data.counters().relayed, before);
    net.datagram(1, one, &datagram(0, &[1], 2));
    net.run(MILLI);
    assert_eq!(
        rejected(&net, 2, RejectReason::UnknownIndex),
        1,
        "an honest one arrives"
    );
}

#[test]
fn a_relay_cannot_decrypt_what_it_forwards() {
    let mut net = chain(3);
    // Nodes 0 and 2 rekey through the relay, which records everything.
    net.restart(2);
    net.measure(2, 0, &[path(&[1])]);
    net.use_path(2, 0, Some(path(&[1])));
    net.run(SECOND);
    let marker = b"a confidential payload marker";
    for mark in 0..20 {
        let mut sent = frame(mac(0), mac(2), 1400, mark);
        sent.extend(marker);
        net.capture(0, &sent);
        net.capture(2, &frame(mac(2), mac(0), 1400, mark));
        net.run(MILLI);
    }
    assert_eq!((net.frames(0).len(), net.frames(2).len()), (20, 20));
    let recorded: Vec<_> = net
        .seen
        .iter()
        .filter(|(from, _, _)| *from == 1)
        .map(|(_, _, bytes)| bytes.clone())
        .collect();
    let record_relayed = recorded
        .iter()
        .filter(|bytes| Kind::of(bytes) == Ok(Kind::Relayed));
    let inner: Vec<_> = record_relayed
        .map(|bytes| bytes[RelayHeader::parse(bytes).unwrap().length()..].to_vec())
        .collect();
    let kinds = [Kind::Initiation, Kind::Response, Kind::Data]
        .map(|kind| inner.iter().any(|bytes| Kind::of(bytes) == Ok(kind)));
    assert_eq!(kinds, [true; 3]);
    assert!(
        !recorded
            .iter()
            .any(|bytes| bytes.windows(marker.len()).any(|bytes| bytes == marker))
    );
    for bytes in &inner {
        assert!(!net.can_open(1, bytes), "{bytes:?}");
        if Kind::of(bytes) == Ok(Kind::Initiation) {
            assert!(net.can_open(0, bytes) || net.can_open(2, bytes));
        }
    }
    assert!(
        inner.iter().any(|bytes| net.can_open(0, bytes))
            && inner.iter().any(|bytes| net.can_open(2, bytes))
    );
}

#[test]
fn a_relay_cannot_change_the_path_unseen() {
    let mut net = chain(3);
    net.wire = Box::new(|_, _, _| Fate::Lost);
    net.capture(0, &frame(mac(0), mac(2), 600, 1));
    let (_, _, sent) = net.seen.pop().unwrap();
    let header = RelayHeader::parse(&sent).unwrap();
    let inner = &sent[header.length()..];
    let mut longer = Vec::new();
    RelayHeader {
        path: path(&[1, 3]),
        ..header
    }
    .write(&mut longer);
    longer.extend(inner);
    let relay = net.addresses[1];
    for changed in [longer, inner.to_vec()] {
        net.datagram(2, relay, &changed);
    }
    assert_eq!(
        (net.frames(2).len(), rejected(&net, 2, RejectReason::Forged)),
        (0, 2)
    );
    net.datagram(2, relay, &sent);
    assert_eq!(net.frames(2).len(), 1);
}

#[test]
fn a_relay_tells_flows_apart_by_their_labels_and_queues_no_heartbeat() {
    let mut net = chain(3);
    net.command(
        0,
        Command::Endpoints {
            peer: name(1),
            macs: [].into(),
            flooded: false,
        },
    );
    let frames = [1, 1, 2, 1].map(|port| datagram(false, port, b"small").0);
    net.capture_all(0, &frames);
    net.run(SECOND);
    assert_eq!(net.frames(2), frames);
    let relayed = net
        .seen
        .iter()
        .filter(|(from, _, bytes)| *from == 0 && Kind::of(bytes) == Ok(Kind::Relayed));
    let (queued, control): (Vec<_>, Vec<_>) = relayed
        .map(|(_, _, bytes)| RelayHeader::parse(bytes).unwrap())
        .partition(|header| net.nodes[1].data.is_transit(net.addresses[0], header));
    assert!(
        matches!(queued[..], [one, two, again] if one != two && one == again),
        "{queued:?}"
    );
    assert!(!control.is_empty());
    assert!(
        !net.nodes[1].data.is_transit(net.addresses[2], &queued[0]),
        "it comes from the wrong hop"
    );
}

/// Sends frames in both directions for `time`.
fn talk(net: &mut Net, time: Duration) {
    for _ in 0..time.as_millis() / 10 {
        net.capture(0, &frame(mac(0), mac(1), 60, 1));
        net.capture(1, &frame(mac(1), mac(0), 60, 1));
        net.run(MILLI * 10);
    }
}

#[test]
fn when_one_direction_fails_only_its_sender_must_change_its_path() {
    let mut net = Net::mesh(3);
    let relayed = path(&[2]);
    net.measure(0, 1, &[DIRECT, relayed]);
    net.measure(1, 0, &[DIRECT, relayed]);
    talk(&mut net, SECOND);
    net.clear();
    net.wire = Box::new(|from, to, _| {
        if (from, to) == (0, 1) {
            Fate::Lost
        } else {
            Fate::Arrives
        }
    });
    let began = net.now;
    talk(&mut net, MILLI * 700);
    let states = net.states(0, 1, DIRECT);
    assert!(
        matches!(states[..], [(_, PathState::Suspect), (_, PathState::Down)]),
        "{states:?}"
    );
    assert!(states[1].0 - began <= MILLI * 700);
    assert!(
        is_up(net.state(0, 1, relayed)),
        "the other path was tested meanwhile"
    );
    net.use_path(0, 1, Some(relayed));
    talk(&mut net, SECOND);
    assert_eq!(
        net.state(0, 1, DIRECT),
        PathState::Down,
        "inbound frames do not prove the outbound path"
    );
    assert!(
        is_up(net.state(1, 0, DIRECT)),
        "its acks come through the relay"
    );
    net.clear();
    talk(&mut net, SECOND * 3);
    assert_eq!((net.frames(0).len(), net.frames(1).len()), (300, 300));
    assert_eq!(net.states(1, 0, DIRECT), []);
    net.wire = Box::new(|_, _, _| Fate::Arrives);
    talk(&mut net, SECOND + MILLI * 10);
    assert!(is_up(net.state(0, 1, DIRECT)));
    net.use_path(0, 1, Some(DIRECT));
    net.clear();
    talk(&mut net, SECOND);
    assert_eq!(
        (net.frames(0).len(), net.frames(1).len()),
        (100, 100),
        "no frame is lost or doubled"
    );
}

#[test]
fn a_first_handshake_finds_the_path_that_works() {
    let mut net = Net::new(vec![Psk::open(); 3], KeyLimits::default());
    block(&mut net, 1);
    for (node, other) in [(0, 1), (1, 0), (0, 2), (1, 2), (2, 0), (2, 1)] {
        net.connect(node, other);
    }
    for (node, other) in [(0, 1), (1, 0)] {
        net.measure(node, other, &[DIRECT, path(&[2])]);
        net.use_path(node, other, Some(path(&[2])));
    }
    net.command(0, Command::Counters);
    net.run(MILLI * 500);
    assert!(is_up(net.state(0, 1, path(&[2]))) && is_up(net.state(1, 0, path(&[2]))));
}
