//! The queue in virtual time.

use super::{
    codel::{INTERVAL, TARGET},
    *,
};
use crate::{
    io::dataplane::now,
    ip::tests::datagram,
    sim::{MILLI, name, path},
};
use proptest::prelude::*;
use std::collections::BTreeMap;

const MIB: usize = 1 << 20;

fn queue() -> FlowQueue {
    FlowQueue::new(1, Budget::default())
}

/// A captured UDP datagram of `length` payload bytes.
fn packet(container: u8, port: u16, length: usize) -> Packet {
    let (mut bytes, vnet) = datagram(false, port, &vec![0; length]);
    bytes[11] = container;
    bytes.shrink_to_fit();
    Packet {
        origin: Origin::Captured(vnet),
        bytes,
    }
}

fn transit(sender: usize, flow: u8) -> Packet {
    let mut bytes = Vec::new();
    RelayHeader {
        flow,
        sender: name(sender),
        path: path(&[8]),
        receiver: name(9),
    }
    .write(&mut bytes);
    bytes.resize(1400, 0);
    Packet {
        origin: Origin::Transit(([10, 0, 0, 1], 6783).into(), 1400),
        bytes,
    }
}

fn pop(queue: &mut FlowQueue, batches: usize, now: Instant) -> Dequeued {
    let mut out = Dequeued::default();
    (0..batches).for_each(|_| queue.pop_batch(now, &mut out));
    out
}

#[test]
fn a_sparse_flow_is_first_in_the_next_batch() {
    let frames: Vec<_> = (1..=8).map(|port| packet(1, port, 1400)).collect();
    let datagrams: Vec<_> = (1..=8).map(|flow| transit(1, flow)).collect();
    for (bulk, sparse) in [
        (&frames, packet(1, 9, 64)),
        (&frames, packet(2, 1, 64)),
        (&frames, transit(1, 1)),
        (&datagrams, transit(1, 9)),
        (&datagrams, transit(2, 1)),
    ] {
        let (mut queue, now) = (queue(), now());
        bulk.iter()
            .cycle()
            .take(4000)
            .for_each(|packet| queue.push(packet.clone(), now));
        for _ in 0..3 {
            pop(&mut queue, 4, now);
            queue.push(sparse.clone(), now);
            assert_eq!(pop(&mut queue, 1, now).packets[0], sparse);
        }
    }
}

#[test]
fn a_container_gains_nothing_by_opening_more_flows() {
    let (mut queue, now) = (queue(), now());
    let modest = packet(2, 1, 1400);
    (0..40_000).for_each(|port| queue.push(packet(1, port, 1400), now));
    (0..1000).for_each(|_| queue.push(modest.clone(), now));
    let out = pop(&mut queue, 8, now);
    let share = out
        .packets
        .iter()
        .filter(|packet| **packet == modest)
        .count()
        * 100
        / out.packets.len();
    assert!((48..=52).contains(&share), "{share} %");
    assert!(out.dropped.len() > 10_000 && queue.sources.memory() <= 32 * MIB);
    assert!(
        out.dropped
            .iter()
            .all(|(packet, reason)| *packet != modest && *reason == DropReason::QueueFull)
    );
}

#[test]
fn a_multicast_sender_pays_for_every_copy() {
    let (mut queue, now) = (
        FlowQueue {
            flood_copies: 10,
            ..queue()
        },
        now(),
    );
    let (mut multicast, unicast) = (packet(1, 1, 1400), packet(2, 1, 1400));
    multicast.bytes[0] = 1;
    [multicast, unicast]
        .iter()
        .cycle()
        .take(4000)
        .for_each(|packet| queue.push(packet.clone(), now));
    let sent = pop(&mut queue, 10, now).packets;
    let flooded = sent.iter().filter(|packet| packet.is_flooded()).count();
    assert!(
        (9..=10).contains(&((sent.len() - flooded) / flooded)),
        "{flooded} of {}",
        sent.len()
    );
}

/// Keeps a standing queue of `delay` ms for 400 ms. Returns when a packet was dropped, and when one
/// was marked, in ms.
fn signals(packet: &Packet, delay: u32) -> [Vec<u32>; 2] {
    let (mut queue, start) = (Codel::default(), now());
    let (mut drops, mut marks) = (Vec::new(), Vec::new());
    for tick in 0..400 {
        let (mut out, now) = (Dequeued::default(), start + MILLI * tick);
        queue.push(
            (),
            Queued {
                packet: packet.clone(),
                cost: 1,
                memory: 1,
                since: now,
            },
        );
        if tick >= delay {
            queue.pop(now, &mut out);
        }
        drops.extend(out.dropped.iter().map(|_| tick));
        marks.extend(
            out.packets
                .iter()
                .filter(|sent| *sent != packet && out.marked == 1)
                .map(|_| tick),
        );
    }
    [drops, marks]
}

#[test]
fn a_standing_queue_gets_drops_or_marks_at_a_rising_rate() {
    let mut packet = packet(1, 1, 1400);
    assert_eq!(signals(&packet, 4), [[], []]);
    assert_eq!(
        signals(&packet, 6),
        [vec![106, 206], vec![]],
        "two drops bring the delay below the target"
    );
    let times = vec![120, 220, 291, 349, 399];
    assert_eq!(signals(&packet, 20), [times.clone(), vec![]]);
    assert_eq!(signals(&transit(1, 1), 20), [times.clone(), vec![]]);
    packet.bytes[15] = 2; // ECT(0)
    assert_eq!(signals(&packet, 20), [vec![], times]);
}

#[test]
fn a_burst_that_drains_within_the_interval_loses_nothing() {
    let (mut queue, start) = (queue(), now());
    (0..5000).for_each(|_| queue.push(packet(1, 1, 1400), start));
    let sent = |tick| {
        pop(&mut queue, 1, start + TARGET + INTERVAL * tick / 100)
            .packets
            .len()
    };
    assert_eq!((0..100).map(sent).sum::<usize>(), 5000);
}

#[test]
fn a_burst_of_60_ms_at_4_gbit_loses_nothing() {
    let (mut queue, now) = (queue(), now());
    (0..500).for_each(|port| queue.push(packet(1, port % 8, 60_000), now));
    let out = pop(&mut queue, 100, now);
    assert_eq!((out.packets.len(), out.dropped.len()), (500, 0));
}

#[test]
fn a_flood_of_small_packets_keeps_no_more_of_them_than_one_of_full_size() {
    let [small, full] = [8, 1400].map(|length| {
        let (mut queue, now) = (queue(), now());
        (0..40_000).for_each(|port| queue.push(packet(1, port % 8, length), now));
        pop(&mut queue, 100, now).packets.len()
    });
    assert!((15_000..full + 2000).contains(&small), "{small} and {full}");
}

fn workers(count: usize) -> Vec<FlowQueue> {
    let budget = Budget::default();
    let queue = |_| FlowQueue::new(1, budget.clone());
    (0..count).map(queue).collect()
}

/// Offers a worker this many MiB of one flow and then one sparse packet, and takes one batch.
/// Returns whether the sparse packet is in it.
fn flood(queue: &mut FlowQueue, mebibytes: usize, now: Instant) -> bool {
    for _ in 0..mebibytes * 16 {
        let mut packet = packet(1, 1, 8);
        // The limit counts capacity, and the cost counts length.
        packet.bytes.resize(8000, 0);
        packet.bytes.reserve_exact((64 << 10) - 8000);
        queue.push(packet, now);
    }
    let sparse = packet(2, 1, 64);
    queue.push(sparse.clone(), now);
    pop(queue, 1, now).packets.contains(&sparse)
}

#[test]
fn flooded_workers_get_equal_shares_and_give_them_back() {
    let (mut queues, now) = (workers(8), now());
    for _ in 0..80 {
        for queue in &mut queues {
            flood(queue, 6, now);
        }
    }
    for queue in &queues {
        let memory = queue.sources.memory();
        assert!((3 * MIB..6 * MIB).contains(&memory), "{memory}");
    }
    for queue in &mut queues {
        pop(queue, 10, now);
    }
    flood(&mut queues[7], 40, now);
    assert!(queues[7].sources.memory() > 27 * MIB);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn floods_take_neither_the_memory_nor_the_place_of_a_sparse_flow(
        steps in proptest::collection::vec((0..8_usize, 0..48_usize), 1..30),
    ) {
        let (mut queues, now) = (workers(8), now());
        for (worker, mebibytes) in steps {
            prop_assert!(flood(&mut queues[worker], mebibytes, now));
            let memory = queues.iter().map(|queue| queue.sources.memory());
            prop_assert!(memory.clone().max() <= Some(32 * MIB));
            prop_assert!(memory.sum::<usize>() <= 40 * MIB);
        }
    }
}

proptest! {
    #[test]
    fn every_packet_leaves_once_and_in_the_order_of_its_flow(
        steps in proptest::collection::vec((0..3_u8, 0..4_u16, 8..60_000_usize, 0..8_u8), 1..600),
    ) {
        let (mut queue, mut now, mut out) = (queue(), now(), Dequeued::default());
        for (number, (container, port, length, dice)) in (0_u64..).zip(&steps) {
            let mut packet = packet(*container, *port, *length);
            packet.bytes[42..50].copy_from_slice(&number.to_be_bytes());
            queue.push(packet, now);
            now += MILLI;
            if *dice == 0 {
                queue.pop_batch(now, &mut out);
                prop_assert!(queue.sources.memory() <= 32 * MIB);
            }
        }
        steps.iter().for_each(|_| queue.pop_batch(now, &mut out));
        prop_assert!(queue.is_empty());
        prop_assert_eq!(out.packets.len() + out.dropped.len(), steps.len());
        let mut last = BTreeMap::new();
        for Packet { bytes, .. } in &out.packets {
            prop_assert!(
                last.insert((bytes[11], bytes[35]), &bytes[42..50]) < Some(&bytes[42..50])
            );
        }
    }
}
