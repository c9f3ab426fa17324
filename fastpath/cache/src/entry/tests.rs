use std::collections::BTreeSet;

use super::*;

const START: u64 = 100 * LEASE;
const EXIT: Exit = Exit {
    port: 7,
    mark: 0,
    priority: 0,
};

fn packet(length: u32) -> Packet {
    let mut packet = Packet::default();
    packet.size.whole = length;
    packet
}

fn teach(entry: &mut Entry, packet: Packet, exit: Exit, generation: u32, time: u64) {
    let watched = Watched {
        time,
        generation,
        packet,
    };
    entry.learn(&watched, &packet.key.ends, exit);
}

/// Returns an entry whose flow has just asked, and its ticket.
fn asking() -> (Entry, u64) {
    let mut entry = Entry::default();
    teach(&mut entry, packet(100), EXIT, 1, START);
    for _ in 0..WORTHWHILE {
        assert!(!entry.is_due(START));
        assert_eq!(entry.judge(&packet(100), 1, START), Verdict::Miss);
    }
    assert!(entry.is_due(START));
    let mut request = Request::default();
    entry.ask(&mut request, 0, START);
    (entry, request.ticket)
}

fn admitted() -> Entry {
    let (mut entry, ticket) = asking();
    entry.answer(ticket);
    entry
}

#[test]
fn only_the_answer_to_its_own_request_admits_a_flow() {
    let (mut entry, ticket) = asking();
    entry.answer(ticket - 1);
    assert_eq!(entry.judge(&packet(100), 1, START), Verdict::Miss);
    entry.clear();
    teach(&mut entry, packet(100), EXIT, 1, START);
    entry.answer(ticket);
    assert_eq!(entry.judge(&packet(100), 1, START), Verdict::Miss);
    assert_eq!(admitted().judge(&packet(100), 1, START), Verdict::Hit);
}

#[test]
fn an_entry_that_has_ended_needs_one_packet_and_no_new_admission() {
    for (generation, now) in [(2, START), (1, START + LIFETIME)] {
        let mut entry = admitted();
        assert_eq!(entry.judge(&packet(100), generation, now), Verdict::Watch);
        teach(&mut entry, packet(100), EXIT, generation, now);
        assert_eq!(entry.judge(&packet(100), generation, now), Verdict::Hit);
    }
}

#[test]
fn an_admission_ends_with_its_lease_or_with_another_port() {
    for (port, now) in [(7, START + LEASE), (8, START)] {
        let mut entry = admitted();
        teach(&mut entry, packet(100), Exit { port, ..EXIT }, 1, now);
        assert_eq!(entry.judge(&packet(100), 1, now), Verdict::Miss);
    }
}

#[test]
fn a_longer_packet_must_pass_the_path_first_and_prolongs_nothing() {
    let mut entry = admitted();
    let late = START + LIFETIME - 1;
    assert_eq!(entry.judge(&packet(101), 1, late), Verdict::Watch);
    teach(&mut entry, packet(101), EXIT, 1, late);
    assert_eq!(entry.judge(&packet(101), 1, late), Verdict::Hit);
    assert_eq!(entry.judge(&packet(100), 1, late + 1), Verdict::Watch);
}

#[test]
fn a_slot_asks_at_most_twice_in_a_lease_whichever_flow_has_it() {
    let mut entry = admitted();
    let now = START + LEASE / 2 - 1;
    entry.clear();
    teach(&mut entry, packet(100), EXIT, 1, now);
    for _ in 0..WORTHWHILE {
        entry.judge(&packet(100), 1, now);
    }
    assert!(!entry.is_due(now));
    assert!(entry.is_due(now + 1));
}

#[test]
fn one_container_fills_a_quarter_of_the_slots_and_no_more() {
    let slots = (0..100_000).map(|flow: u32| {
        let mut key = Key::default();
        key.ends.ports = flow.to_be();
        key.ends.ethernet[2] = flow;
        Place::of(&key, false, 0x1234_5678_9abc).slot
    });
    let used = BTreeSet::from_iter(slots).len();
    assert_eq!(used, SLOTS as usize / 4);
}
