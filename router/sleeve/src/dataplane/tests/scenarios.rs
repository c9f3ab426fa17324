//! End-to-end behaviour of data planes on the direct path.

use crate::sim::{Fate, LATENCY, MILLI, Net, SECOND, frame, is_up, mac, name};
use crate::{
    dataplane::{Command, Event},
    drop_reason::DropReason,
    keys::KeyLimits,
    offload::Offload,
    path::{Path, PathState},
    pmtu,
    suite::Suite,
};
use std::{cell::Cell, collections::BTreeSet, rc::Rc, time::Duration};
use weft_gossip::{PeerName, Psk};
use weft_mac::MacAddr;

const DIRECT: Path = Path::DIRECT;

#[test]
fn frames_of_every_size_cross_unchanged_in_both_directions() {
    let mut net = Net::mesh(2);
    for length in [22, 60, 590, 1400, 1464, 1514, 9014, 65_549] {
        let there = frame(mac(0), mac(1), length, 1);
        let back = frame(mac(1), mac(0), length, 2);
        net.capture(0, &there);
        net.capture(1, &back);
        net.run(MILLI);
        assert_eq!(net.frames(1).last(), Some(&there), "{length}");
        assert_eq!(net.frames(0).last(), Some(&back), "{length}");
    }
    let counters = net.nodes[0].data.counters();
    assert_eq!(
        (counters.forwarded.frames, counters.injected.frames),
        (8, 8)
    );
    assert_eq!((counters.drops, counters.rejects), ([].into(), [].into()));
}

#[test]
fn the_frames_of_a_held_peer_are_dropped_until_it_is_released() {
    let mut net = Net::mesh(2);
    let peer = name(0);
    for (is_held, arrived) in [(true, 0), (false, 1)] {
        net.command(1, Command::Hold { peer, is_held });
        net.capture(0, &frame(mac(0), mac(1), 9014, 1));
        net.capture(1, &frame(mac(1), mac(0), 60, 2));
        net.run(MILLI);
        assert_eq!(net.frames(1).len(), arrived);
        assert_eq!(net.frames(0).len(), arrived);
    }
    let drops = net.nodes[1].data.counters().drops;
    assert_eq!(drops, [(DropReason::PolicyPending, 2)].into());
}

#[test]
fn a_super_frame_crosses_with_its_virtio_header() {
    let mut net = Net::mesh(2);
    let offload = Offload {
        flags: 1,
        segmentation: 1,
        header_length: 66,
        segment_size: 1448,
        checksum_start: 34,
        checksum_offset: 16,
    };
    let mut sent = frame(mac(0), mac(1), 65_000, 1);
    // The start of an IPv4 header for TCP.
    sent[14..24].copy_from_slice(&[0x45, 0, 0xfd, 0xda, 0, 0, 0x40, 0, 64, 6]);
    net.nodes[0]
        .data
        .handle_captured(&sent, Some(offload.into()), net.now);
    net.drain(0);
    net.run(MILLI);
    assert_eq!(net.nodes[1].injected, [(sent, Some(offload.into()))]);
}

#[test]
fn small_frames_of_one_batch_share_a_datagram() {
    let mut net = Net::mesh(2);
    net.capture(0, &frame(mac(0), mac(1), 60, 0));
    net.run(MILLI);
    net.clear();
    let frames: Vec<_> = (0..10)
        .map(|mark| frame(mac(0), mac(1), 66, mark))
        .collect();
    net.capture_all(0, &frames);
    assert_eq!(net.seen.len(), 1);
    net.run(MILLI);
    assert_eq!(net.frames(1), frames);
}

#[test]
fn a_stream_of_frames_slightly_too_large_costs_hardly_more_datagrams_than_frames() {
    let mut net = Net::mesh(2);
    let frames: Vec<_> = (0..40)
        .map(|mark| frame(mac(0), mac(1), 1464, mark))
        .collect();
    net.capture_all(0, &frames);
    assert!(net.seen.len() <= 43, "{}", net.seen.len());
    net.run(MILLI);
    assert_eq!(net.frames(1), frames);
}

#[test]
fn broadcasts_and_unknown_addresses_cost_one_copy_for_each_peer_of_the_flood_set() {
    let mut net = Net::mesh(4);
    net.command(
        0,
        Command::Endpoints {
            peer: name(3),
            macs: [mac(3)].into(),
            flooded: false,
        },
    );
    for (to, length) in [(MacAddr::BROADCAST, 60), (MacAddr::new([2; 6]), 20_000)] {
        let sent = frame(mac(0), to, length, 9);
        net.capture(0, &sent);
        net.run(MILLI * 10);
        assert_eq!([1, 2, 3].map(|node| net.frames(node).len()), [1, 1, 0]);
        assert_eq!([net.frames(1), net.frames(2)], [[sent.clone()], [sent]]);
        net.clear();
    }
}

#[test]
fn frames_for_a_peer_without_a_path_are_dropped_and_counted() {
    let mut net = Net::mesh(2);
    assert!(net.nodes[0].data.wants_frames());
    net.use_path(0, 1, None);
    net.capture(0, &frame(mac(0), mac(1), 60, 1));
    net.run(MILLI);
    assert!(net.frames(1).is_empty());
    assert_eq!(
        net.nodes[0].data.counters().drops,
        [(DropReason::NoPath, 1)].into()
    );
    assert!(
        !net.nodes[0].data.wants_frames(),
        "nothing needs to be captured"
    );
    assert!(is_up(net.state(0, 1, DIRECT)), "the path is still measured");
    net.capture(1, &frame(mac(1), mac(0), 60, 2));
    net.run(MILLI);
    assert_eq!(
        net.frames(0).len(),
        1,
        "what the peer sends is taken all the same"
    );
    net.command(0, Command::EndSession { peer: name(1) });
    assert!(net.nodes[0].data.counters().sessions.is_empty());
    assert_eq!(
        net.nodes[0].data.counters().macs,
        0,
        "its addresses end with the session"
    );
}

#[test]
fn each_pair_uses_the_cheapest_suite_that_both_accept() {
    let net = Net::mesh(3);
    assert_eq!(
        [1, 2].map(|other| net.session(0, other).suite),
        [Some(Suite::Aes), Some(Suite::ChaCha)]
    );
}

#[test]
fn both_begin_at_the_same_time_and_end_up_with_one_session() {
    let net = Net::mesh(2);
    let handshakes = [net.session(0, 1).handshakes, net.session(1, 0).handshakes];
    assert!(
        handshakes.iter().all(|made| (1..=2).contains(made)),
        "{handshakes:?}"
    );
}

#[test]
fn keys_are_renewed_under_traffic_without_losing_a_frame() {
    for latency in [Duration::ZERO, MILLI * 40] {
        let limits = KeyLimits {
            age: SECOND * 3,
            datagrams: 1 << 20,
        };
        let mut net = Net::new(vec![Psk::open(); 2], limits);
        net.wire = Box::new(move |_, _, _| Fate::Late(latency));
        net.connect_all();
        net.run(SECOND * 2);
        net.clear();
        let (mut there, mut back) = (Vec::new(), Vec::new());
        for mark in 0..6000 {
            there.push(frame(mac(0), mac(1), 700, mark));
            back.push(frame(mac(1), mac(0), 700, mark));
            net.capture(0, &there[there.len() - 1]);
            net.capture(1, &back[back.len() - 1]);
            net.run(MILLI * 5);
        }
        net.run(SECOND);
        assert!(
            net.frames(1) == there && net.frames(0) == back,
            "every frame, in order"
        );
        let handshakes = net.session(0, 1).handshakes;
        assert!((9..=14).contains(&handshakes), "{handshakes}");
        assert_eq!(net.nodes[1].data.counters().rejects, [].into());
    }
}

#[test]
fn an_idle_session_costs_a_heartbeat_every_ten_seconds_and_new_keys_every_two_minutes() {
    let mut net = Net::mesh(2);
    net.run(SECOND * 20);
    net.clear();
    let before = net.session(0, 1).handshakes;
    net.run(SECOND * 600);
    let heartbeats = 60 * 2 * 2; // with an ack, in each direction
    assert!(
        (heartbeats..=heartbeats + 30).contains(&net.seen.len()),
        "{}",
        net.seen.len()
    );
    let renewed = net.session(0, 1).handshakes - before;
    assert!((4..=12).contains(&renewed), "{renewed}");
    net.capture(0, &frame(mac(0), mac(1), 60, 1));
    net.run(SECOND);
    assert_eq!(
        net.frames(1).len(),
        1,
        "and it is ready for frames all the time"
    );
}

#[test]
fn each_hundred_idle_peers_have_their_heartbeats_in_another_second() {
    // The other end has no further peer, so its heartbeats stay in second 0.
    for (others, expected) in [(0, &[0][..]), (99, &[0]), (100, &[0, 9]), (350, &[0, 7])] {
        let mut net = Net::new(vec![Psk::derive("secret"); 2], KeyLimits::default());
        for peer in (0..others).map(PeerName::from_u64) {
            let command = Command::Measure {
                peer,
                paths: Vec::new(),
                other_site: false,
            };
            net.command(0, command);
        }
        net.connect_all();
        net.run(SECOND * 30 - SECOND / 2);
        let busy = Vec::from_iter((0..10).filter(|_| {
            net.clear();
            net.run(SECOND);
            !net.seen.is_empty()
        }));
        assert_eq!(busy, expected, "with {others} other peers");
    }
}

#[test]
fn after_a_restart_traffic_goes_on_at_once() {
    let mut net = Net::mesh(2);
    for _ in 0..3 {
        net.restart(1);
        net.run(MILLI * 5);
        let sent = frame(mac(0), mac(1), 700, 1);
        net.capture(0, &sent);
        net.run(MILLI);
        assert_eq!(net.frames(1), [sent]);
    }
}

#[test]
fn a_peer_that_silently_lost_its_keys_triggers_a_rekey() {
    let mut net = Net::mesh(2);
    net.run(SECOND * 40);
    net.command(1, Command::EndSession { peer: name(0) });
    for _ in 0..40 {
        net.capture(0, &frame(mac(0), mac(1), 60, 1));
        net.run(MILLI * 50);
    }
    assert!(!net.frames(1).is_empty());
}

#[test]
fn a_path_that_falls_silent_is_down_within_700_ms_and_comes_back() {
    for offset in [0, 130, 470, 810, 990] {
        let mut net = Net::mesh(2);
        let silent = Rc::new(Cell::new(false));
        let flag = Rc::clone(&silent);
        net.wire = Box::new(move |_, _, _| {
            if flag.get() {
                Fate::Lost
            } else {
                Fate::Arrives
            }
        });
        let talk = |net: &mut Net, time: Duration| {
            for _ in 0..time.as_millis() / 10 {
                net.capture(0, &frame(mac(0), mac(1), 60, 1));
                net.run(MILLI * 10);
            }
        };
        talk(&mut net, SECOND * 3 + MILLI * offset);
        net.clear();
        silent.set(true);
        let began = net.now;
        talk(&mut net, SECOND * 4);
        let [(suspect, PathState::Suspect), (down, PathState::Down)] = net.states(0, 1, DIRECT)[..]
        else {
            panic!("{:?}", net.nodes[0].events)
        };
        assert!(
            suspect - began <= MILLI * 400 && down - began <= MILLI * 700,
            "{:?}",
            down - began
        );
        silent.set(false);
        net.run(SECOND * 2);
        net.capture(0, &frame(mac(0), mac(1), 1464, 1));
        net.run(MILLI * 100);
        assert_eq!(net.frames(1).len(), 1);
        assert!(matches!(
            net.state(0, 1, DIRECT),
            PathState::Up { mtu: 9000, .. }
        ));
    }
}

#[test]
fn a_path_around_the_world_survives_a_lost_heartbeat_and_is_down_within_two_seconds() {
    let mut net = Net::mesh(2);
    let lost = Rc::new(Cell::new(false));
    let flag = Rc::clone(&lost);
    net.wire = Box::new(move |_, _, _| {
        if flag.get() {
            Fate::Lost
        } else {
            Fate::Late(MILLI * 175)
        }
    });
    let talk = |net: &mut Net, time: Duration| {
        for _ in 0..time.as_millis() / 10 {
            net.capture(0, &frame(mac(0), mac(1), 60, 1));
            net.run(MILLI * 10);
        }
    };
    talk(&mut net, SECOND * 20);
    net.clear();
    for _ in 0..10 {
        lost.set(true);
        talk(&mut net, MILLI * 260);
        lost.set(false);
        talk(&mut net, SECOND * 3);
    }
    let states = net.states(0, 1, DIRECT);
    assert!(
        states.len() > 2 && !states.iter().any(|(_, state)| *state == PathState::Down),
        "{states:?}"
    );
    lost.set(true);
    talk(&mut net, SECOND * 2);
    assert_eq!(net.state(0, 1, DIRECT), PathState::Down);
}

#[test]
fn an_overloaded_peer_that_loses_most_datagrams_is_not_taken_for_dead() {
    let mut net = Net::mesh(2);
    let mut count = 0_u32;
    net.wire = Box::new(move |from, _, bytes| {
        count = count.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        // Drop all heartbeats, which are short, and about 70 % of the other datagrams.
        let lost = from == 0 && (bytes.len() < 60 || count >> 24 < 180);
        if lost { Fate::Lost } else { Fate::Arrives }
    });
    for _ in 0..3000 {
        net.capture_all(0, &vec![frame(mac(0), mac(1), 1400, 1); 20]);
        net.run(MILLI);
    }
    assert_eq!(net.states(0, 1, DIRECT), []);
}

#[test]
fn a_reduced_path_mtu_is_discovered_and_frames_still_pass() {
    for limit in [700, 1300] {
        let mut net = Net::mesh(2);
        net.wire = Box::new(move |_, _, bytes| {
            if bytes.len() > limit {
                Fate::Lost
            } else {
                Fate::Arrives
            }
        });
        // Large frames are black-holed at first; they pass again within five seconds of traffic.
        for mark in 0..50 {
            net.capture(0, &frame(mac(0), mac(1), 1464, mark));
            net.run(MILLI * 100);
        }
        let PathState::Up { mtu, .. } = net.state(0, 1, DIRECT) else {
            panic!("the path works")
        };
        let reported = net.states(0, 1, DIRECT).last().copied();
        assert!(
            matches!(reported, Some((_, PathState::Up { mtu: reported, .. })) if reported == mtu),
            "{reported:?}"
        );
        net.clear();
        let sent = frame(mac(0), mac(1), 1464, 99);
        net.capture(0, &sent);
        net.run(SECOND);
        assert_eq!(net.frames(1), [sent], "{limit}");
        let mtu = usize::from(mtu);
        assert!(
            mtu <= limit + 28 && mtu + usize::from(pmtu::STEP) >= limit + 28,
            "{mtu}"
        );
    }
}

#[test]
fn a_path_that_drops_everything_above_700_bytes_from_the_start_works() {
    let mut net = Net::new(vec![Psk::open(); 2], KeyLimits::default());
    net.wire = Box::new(|_, _, bytes| {
        if bytes.len() > 700 {
            Fate::Lost
        } else {
            Fate::Arrives
        }
    });
    net.connect_all();
    net.run(SECOND * 2);
    let sent = frame(mac(0), mac(1), 10_014, 1);
    net.capture(0, &sent);
    net.run(MILLI);
    assert_eq!(net.frames(1), [sent]);
}

#[test]
fn fragments_may_be_reordered_and_incomplete_frames_time_out() {
    let mut net = Net::mesh(2);
    let mut count = 0;
    net.wire = Box::new(move |_, _, _| {
        count += 1;
        match count % 3 {
            0 => Fate::Late(MILLI * 3),
            1 => Fate::Late(MILLI),
            _ => Fate::Arrives,
        }
    });
    let sent = frame(mac(0), mac(1), 60_000, 1);
    net.capture(0, &sent);
    net.run(MILLI * 5);
    assert_eq!(net.frames(1), [sent]);
    net.clear();
    net.wire = Box::new(|_, _, bytes| {
        if bytes.len() > 8000 {
            Fate::Lost
        } else {
            Fate::Arrives
        }
    });
    net.capture(0, &frame(mac(0), mac(1), 9200, 2));
    net.wire = Box::new(|_, _, _| Fate::Arrives);
    net.run(SECOND * 12);
    assert!(net.frames(1).is_empty());
    assert_eq!(net.session(1, 0).frames_lost, 1);
}

#[test]
fn a_peer_whose_address_changes_is_followed() {
    let mut net = Net::mesh(2);
    let configured = net.addresses[1];
    net.addresses[1] = "192.0.2.9:40000".parse().unwrap();
    net.capture(1, &frame(mac(1), mac(0), 60, 1));
    net.run(LATENCY * 2);
    // Repeating the configured address must not undo the roaming.
    net.command(
        0,
        Command::Address {
            peer: name(1),
            address: Some(configured),
        },
    );
    let sent = frame(mac(0), mac(1), 60, 2);
    net.capture(0, &sent);
    net.run(LATENCY * 2);
    assert_eq!(net.frames(1), [sent]);
}

#[test]
fn counters_are_reported_when_asked_for() {
    let mut net = Net::mesh(3);
    net.command(0, Command::Counters);
    let [(_, Event::Counters(counters))] = &net.nodes[0].events[..] else {
        panic!("{:?}", net.nodes[0].events)
    };
    assert_eq!(counters.macs, 2);
    assert_eq!(
        counters.sessions.keys().copied().collect::<BTreeSet<_>>(),
        [name(1), name(2)].into()
    );
}
