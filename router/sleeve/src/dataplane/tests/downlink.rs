//! Gateways 0 and 1 send to gateway 2, whose downlink has 4 Mbit/s.

use crate::sim::{MILLI, Net, frame, mac, name};
use crate::{dataplane::Command, path::Path};

fn three_sites() -> Net {
    let mut net = Net::mesh(3);
    for node in 0..3 {
        for peer in (0..3).filter(|other| *other != node).map(name) {
            net.command(
                node,
                Command::Measure {
                    peer,
                    paths: vec![Path::DIRECT],
                    other_site: true,
                },
            );
        }
        net.command(
            node,
            Command::DownlinkRate {
                peer: name(2),
                rate: "4mbit".parse().ok(),
            },
        );
    }
    net
}

/// Offers these flows (from, to, Mbit/s) until their queues are steady. Checks the kbit/s on the
/// wire, within 8 %.
#[track_caller]
fn expect<const N: usize>(net: &mut Net, flows: [(usize, usize, u64); N], expected: [usize; N]) {
    for tick in 0..500 {
        if tick == 400 {
            net.clear();
        }
        for (from, to, megabits) in flows {
            (0..megabits).for_each(|_| net.capture(from, &frame(mac(from), mac(to), 1170, 0)));
        }
        net.run(MILLI * 10);
    }
    for ((from, to, _), expected) in flows.into_iter().zip(expected) {
        // Heartbeats are smaller, and MTU probes larger.
        let frames = net
            .seen
            .iter()
            .filter(|seen| (seen.0, seen.1) == (from, to));
        let lengths = frames
            .map(|seen| seen.2.len())
            .filter(|length| (1170..8000).contains(length));
        let kilobits = lengths.map(|length| length + 46).sum::<usize>() / 125;
        assert!(
            kilobits.abs_diff(expected) <= expected * 8 / 100,
            "{kilobits} kbit/s from {from} to {to}"
        );
    }
}

#[test]
fn senders_share_a_downlink_and_take_what_the_other_leaves() {
    let mut net = three_sites();
    expect(&mut net, [(0, 2, 5), (1, 2, 1)], [2600, 1000]);
    expect(&mut net, [(0, 2, 5), (1, 2, 2)], [1900, 1900]);
    expect(&mut net, [(0, 2, 5)], [3800]);
}

#[test]
fn a_slow_downlink_leaves_the_rest_of_the_uplink_to_other_sites() {
    let mut net = three_sites();
    net.command(0, Command::UplinkRate("12mbit".parse().unwrap()));
    expect(&mut net, [(0, 2, 9), (0, 1, 9)], [3800, 7600]);
}

#[test]
fn pacing_ends_with_the_rate() {
    let mut net = three_sites();
    expect(&mut net, [(0, 2, 5)], [3800]);
    net.command(
        0,
        Command::DownlinkRate {
            peer: name(2),
            rate: None,
        },
    );
    expect(&mut net, [(0, 2, 5)], [5000]);
}
