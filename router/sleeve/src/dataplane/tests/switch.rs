//! Tests of the switch's frame filter and forwarding table.

use crate::{dataplane::Switch, drop_reason::DropReason};
use std::collections::BTreeSet;
use weft_gossip::PeerName;
use weft_mac::MacAddr;

const ONE: PeerName = PeerName::from_u64(1);
const TWO: PeerName = PeerName::from_u64(2);
const THEIRS: MacAddr = MacAddr::new([2, 0, 0, 0, 0, 2]);

#[test]
fn a_known_address_is_forwarded_and_everything_else_is_flooded() {
    let mut switch = Switch::default();
    assert_eq!(switch.peers.get(&THEIRS).copied(), None);
    switch.set_endpoints(ONE, [THEIRS, MacAddr::BROADCAST].into(), false);
    assert_eq!(switch.peers.get(&THEIRS).copied(), Some(ONE));
    assert_eq!(switch.peers.get(&MacAddr::BROADCAST).copied(), None);
    switch.set_endpoints(ONE, BTreeSet::new(), false);
    assert_eq!(
        (switch.peers.get(&THEIRS).copied(), switch.peers.len()),
        (None, 0)
    );
}

#[test]
fn an_address_that_moved_stays_with_its_new_peer_when_the_old_one_gives_it_up() {
    let mut switch = Switch::default();
    switch.set_endpoints(ONE, [THEIRS].into(), false);
    switch.set_endpoints(TWO, [THEIRS].into(), false);
    switch.set_endpoints(ONE, BTreeSet::new(), false);
    assert_eq!(switch.peers.get(&THEIRS).copied(), Some(TWO));
}

fn admit(bytes: &[u8]) -> Result<(MacAddr, MacAddr), DropReason> {
    Switch::admit(bytes)
}

#[test]
fn the_mac_addresses_are_parsed_from_the_ethernet_header() {
    let bytes: Vec<u8> = (0..60).collect();
    let (destination, source) = (
        MacAddr::new([0, 1, 2, 3, 4, 5]),
        MacAddr::new([6, 7, 8, 9, 10, 11]),
    );
    assert_eq!(admit(&bytes), Ok((destination, source)));
    assert_eq!(admit(&bytes[..14]), admit(&bytes));
    assert_eq!(admit(&bytes[..13]), Err(DropReason::Malformed));
}

#[test]
fn multicast_sources_and_link_local_destinations_are_dropped() {
    let check = |to: [u8; 6], from: [u8; 6]| admit(&[&to[..], &from, &[8, 0]].concat()).err();
    let container = [2, 0, 0, 0, 0, 1];
    assert_eq!(
        check([0x01, 0x80, 0xc2, 0, 0, 1], container),
        Some(DropReason::LinkLocal)
    );
    assert_eq!(
        check([0x01, 0x80, 0xc2, 0, 0, 0], container),
        None,
        "STP passes"
    );
    for source in [[255; 6], [1, 0, 0x5e, 0, 0, 1], [0; 6]] {
        assert_eq!(check(container, source), Some(DropReason::BadSource));
    }
}
