//! Each thread sends from its own port if the path allows that, and otherwise from the router's
//! main port.

use crate::sim::{Fate, MILLI, Net, SECOND, frame, mac};
use crate::{
    dataplane::{Command, Outputs},
    keys::KeyLimits,
    packet::{Header, Kind},
    path::PathState,
};
use std::{cell::Cell, rc::Rc, time::Duration};
use weft_gossip::{PeerName, Psk};

fn lane_of(datagram: &[u8]) -> u8 {
    if Kind::of(datagram) == Ok(Kind::Data) {
        Header::parse(datagram).unwrap().lane()
    } else {
        0
    }
}

/// Two nodes, and a firewall between them that drops the lanes whose bits are set.
fn behind_firewall(blocked: u8) -> (Net, Rc<Cell<u8>>) {
    let blocked = Rc::new(Cell::new(blocked));
    let firewall = Rc::clone(&blocked);
    let wire = move |_, _, bytes: &[u8]| {
        if firewall.get() >> lane_of(bytes) & 1 == 1 {
            Fate::Lost
        } else {
            Fate::Arrives
        }
    };
    (Net::with_lanes(4, Box::new(wire)), blocked)
}

/// Sends a frame from `thread` every 10 ms. Returns the lane of each frame, or `None` if it was
/// lost.
fn stream(net: &mut Net, thread: u8, time: Duration) -> Vec<Option<u8>> {
    let send = |_| {
        net.clear();
        net.nodes[0]
            .data
            .begin_batch(thread, &mut Outputs::default());
        net.capture(0, &frame(mac(0), mac(1), 100, 1));
        let lane = lane_of(&net.seen[0].2);
        net.run(MILLI * 10);
        (net.frames(1).len() == 1).then_some(lane)
    };
    (0..time.as_millis() / 10).map(send).collect()
}

#[test]
fn each_thread_takes_its_lane_from_the_first_frame_on_and_the_peer_keeps_our_address() {
    let (mut net, _) = behind_firewall(0);
    net.run(SECOND * 100);
    for thread in 0..4 {
        assert_eq!(stream(&mut net, thread, SECOND * 2), [Some(thread); 200]);
        assert_eq!(net.session(1, 0).paths[0].to, Some(net.addresses[0]));
    }
    assert_eq!((net.session(0, 1).lanes, net.session(1, 0).lanes), (4, 1));
}

#[test]
fn a_lane_that_never_answers_loses_no_frame() {
    let (mut net, _) = behind_firewall(0b0110);
    for (thread, lane) in [(1, 0), (2, 0), (3, 3)] {
        assert_eq!(stream(&mut net, thread, SECOND * 2), [Some(lane); 200]);
    }
}

#[test]
fn frames_leave_a_lane_that_falls_silent_and_return_only_after_a_pause() {
    let (mut net, blocked) = behind_firewall(0);
    stream(&mut net, 2, SECOND);
    blocked.set(0b0100);
    assert_eq!(stream(&mut net, 2, SECOND * 2)[105..], [Some(0); 95]);
    blocked.set(0);
    // These frames pay for the jumbo probe that opens the lane again.
    assert_eq!(
        stream(&mut net, 2, SECOND * 15),
        [Some(0); 1500],
        "on its lane, a frame could overtake those before it"
    );
    net.run(MILLI * 100);
    assert_eq!(stream(&mut net, 2, SECOND), [Some(2); 100]);
}

/// Returns the bytes that the first node has sent since the last `clear`, with all headers.
fn sent(net: &Net) -> usize {
    let own = net.seen.iter().filter(|(from, ..)| *from == 0);
    own.map(|(_, _, datagram)| 14 + 28 + datagram.len()).sum()
}

#[test]
fn sparse_traffic_costs_at_most_a_kilobyte_a_second() {
    for blocked in [0, 0b1110] {
        for (length, pause) in [
            (100, 200),
            (100, 1000),
            (100, 9000),
            (1400, 500),
            (1400, 3000),
        ] {
            let (mut net, _) = behind_firewall(blocked);
            net.run(SECOND * 45);
            net.clear();
            let mut frames = 0;
            for thread in (0..4).cycle().take((45_000 / pause) as usize) {
                net.nodes[0]
                    .data
                    .begin_batch(thread, &mut Outputs::default());
                let before = sent(&net);
                net.capture(0, &frame(mac(0), mac(1), length, 1));
                frames += sent(&net) - before;
                net.capture(1, &frame(mac(1), mac(0), length, 1));
                net.run(MILLI * pause);
            }
            let overhead = (sent(&net) - frames) / 45;
            assert!(
                overhead <= 1000,
                "{overhead} B/s for {length} bytes every {pause} ms"
            );
        }
    }
}

#[test]
fn sparse_traffic_leaves_a_lane_that_falls_silent() {
    let (mut net, blocked) = behind_firewall(0);
    net.run(SECOND * 6);
    blocked.set(0b0100);
    assert_eq!(stream(&mut net, 2, MILLI * 10), [None]);
    net.run(SECOND);
    assert_eq!(stream(&mut net, 2, MILLI * 10), [Some(0)]);
}

#[test]
fn lanes_that_work_are_not_probed_while_nothing_is_sent() {
    let (mut net, _) = behind_firewall(0);
    net.clear();
    net.run(SECOND * 60);
    assert!(
        !net.seen.is_empty()
            && net
                .seen
                .iter()
                .all(|(_, _, datagram)| lane_of(datagram) == 0)
    );
}

#[test]
fn a_router_that_starts_among_many_peers_probes_a_path_later_or_for_a_large_frame() {
    for has_traffic in [false, true] {
        let mut net = Net::new(vec![Psk::derive("secret"); 2], KeyLimits::default());
        net.nodes[0].data.config.lanes = 4;
        for peer in (0..200).map(PeerName::from_u64) {
            net.command(
                0,
                Command::Measure {
                    peer,
                    paths: Vec::new(),
                    other_site: false,
                },
            );
        }
        net.connect_all();
        net.run(SECOND);
        assert!(sent(&net) < 3000, "{} bytes", sent(&net));
        if has_traffic {
            assert_eq!(stream(&mut net, 2, MILLI * 100), [Some(0); 10]);
            net.capture(0, &frame(mac(0), mac(1), 1400, 1));
            assert_eq!(stream(&mut net, 2, SECOND)[30..], [Some(2); 70]);
        } else {
            net.run(SECOND * 4);
        }
        let session = net.session(0, 1);
        assert_eq!(session.lanes, 4);
        assert!(matches!(
            session.paths[0].state,
            PathState::Up { mtu: 1500.., .. }
        ));
    }
}
