//! Under random faults of sessions, paths, routers and the wire, no nonce repeats (the simulator
//! checks every send), no frame is duplicated or invented, and traffic recovers afterwards.

use crate::sim::{Fate, MILLI, Net, SECOND, Wire, frame, mac, name, path};
use crate::{dataplane::Command, keys::KeyLimits, path::Path};
use proptest::prelude::*;
use std::{collections::BTreeSet, time::Duration};
use weft_gossip::Psk;
use weft_mac::MacAddr;

#[derive(Debug, Clone)]
enum Step {
    Unicast(usize, usize, usize),
    Flood(usize, usize),
    Wait(u64),
    Restart(usize),
    EndSession(usize, usize),
    Wire(u8),
    Address(usize),
    Path(usize, usize, bool),
}

fn step() -> impl Strategy<Value = Step> {
    let length = prop_oneof![60_usize..1600, 9000_usize..30_000];
    let pair = || (0..3_usize, 1..3_usize).prop_map(|(from, hop)| (from, (from + hop) % 3));
    prop_oneof![
        6 => (pair(), length.clone()).prop_map(|((from, to), length)| {
            Step::Unicast(from, to, length)
        }),
        3 => (0..3_usize, length).prop_map(|(from, length)| Step::Flood(from, length)),
        4 => (1..3000_u64).prop_map(Step::Wait),
        1 => (0..3_usize).prop_map(Step::Restart),
        1 => pair().prop_map(|(from, to)| Step::EndSession(from, to)),
        1 => (0..5_u8).prop_map(Step::Wire),
        1 => (0..3_usize).prop_map(Step::Address),
        2 => (pair(), any::<bool>()).prop_map(|((from, to), relayed)| {
            Step::Path(from, to, relayed)
        }),
    ]
}

/// A deterministic faulty wire: it loses, delays or duplicates datagrams, or drops the large ones.
fn wire(kind: u8) -> Wire {
    let mut count = 0_u64;
    Box::new(move |_, _, bytes| {
        count += 1;
        match kind {
            1 if count.is_multiple_of(7) => Fate::Lost,
            2 if count.is_multiple_of(3) => Fate::Late(Duration::from_micros(count % 11 * 400)),
            3 if count.is_multiple_of(2) => Fate::Twice,
            4 if bytes.len() > 1100 => Fate::Lost,
            _ => Fate::Arrives,
        }
    })
}

fn apply(net: &mut Net, step: Step, mark: u64, sent: &mut BTreeSet<Vec<u8>>) {
    let mut capture = |net: &mut Net, from, to, length| {
        let frame = frame(mac(from), to, length, mark);
        net.capture(from, &frame);
        sent.insert(frame);
    };
    match step {
        Step::Unicast(from, to, length) => capture(net, from, mac(to), length),
        Step::Flood(from, length) => capture(net, from, MacAddr::BROADCAST, length),
        Step::Wait(millis) => net.run(MILLI * u32::try_from(millis).unwrap()),
        Step::Restart(node) => net.restart(node),
        Step::EndSession(one, two) => {
            net.command(one, Command::EndSession { peer: name(two) });
            net.command(
                one,
                Command::Endpoints {
                    peer: name(two),
                    macs: [mac(two)].into(),
                    flooded: true,
                },
            );
        }
        Step::Wire(kind) => net.wire = wire(kind),
        Step::Address(node) => net.addresses[node].set_port(7000 + u16::try_from(mark).unwrap()),
        Step::Path(from, to, relayed) => {
            let used = if relayed {
                path(&[3 - from - to])
            } else {
                Path::DIRECT
            };
            net.use_path(from, to, Some(used));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn nothing_repeats_a_nonce_or_a_frame_and_everything_heals(
        steps in proptest::collection::vec(step(), 1..60),
    ) {
        let mut net = Net::new(vec![Psk::open(); 3], KeyLimits { age: SECOND * 4, datagrams: 300 });
        net.connect_all();
        net.run(SECOND);
        let mut sent = BTreeSet::new();
        for (mark, step) in steps.into_iter().enumerate() {
            apply(&mut net, step, mark as u64 + 1, &mut sent);
        }
        net.wire = wire(0);
        net.run(SECOND * 2);
        for node in 0..3 {
            let frames = net.frames(node);
            let distinct: BTreeSet<_> = frames.iter().cloned().collect();
            prop_assert_eq!(distinct.len(), frames.len(), "a frame was duplicated");
            prop_assert!(distinct.is_subset(&sent), "a frame arrived that was never sent");
        }
        net.connect_all();
        for mark in 0..80 {
            // Traffic triggers the detection of dead paths and stale keys.
            for node in 0..3 {
                net.capture(node, &frame(mac(node), MacAddr::BROADCAST, 60, mark));
            }
            net.run(MILLI * 100);
        }
        net.clear();
        for node in 0..3 {
            net.capture(node, &frame(mac(node), MacAddr::BROADCAST, 20_000, 1000));
        }
        net.run(SECOND);
        for node in 0..3 {
            prop_assert_eq!(net.frames(node).len(), 2, "traffic did not come back");
        }
    }
}
