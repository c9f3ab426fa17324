//! Model-checks the guarantee in the crate's documentation on three hosts.
//!
//! Each test lists a few events. The checker runs them in every order, with every interleaving of
//! gossip, so it covers all partitions, losses and delays. Every step runs the real
//! [`Allocator`](crate::Allocator) and [`Arbiter`](crate::arbiter::Arbiter); `host` only stands in
//! for the router around them. Removals need no majority here, which includes `--force` on both
//! sides of a partition. The search is breadth-first, so a counterexample is minimal.

mod cluster;
mod host;

use stateright::{Checker, HasDiscoveries, Model};

use cluster::{Cluster, DUPLICATE, Event, INHERITED, OWNED, PROPERTIES, SETTLES, UNIQUE};
use host::Fault;

use Event::{
    Allocate, Claim, Crash, Die, Evict, LoseState, Rejoin, Remove, Reset, RollBack, Wait, Widen,
};

const ALL: &[usize] = &[0, 1, 2];
/// The admins of each run. Most events strike host 0, and host 1 gets its addresses.
const ADMINS: [&[usize]; 3] = [ALL, &[0], &[1]];

fn holds(events: &[Event], example: Option<&'static str>) {
    ADMINS
        .into_iter()
        .for_each(|admins| holds_with(admins, events, example));
}

/// Explores all states, and asserts that the guarantee holds in each and that one of them shows
/// `example`.
fn holds_with(admins: &'static [usize], events: &[Event], example: Option<&'static str>) {
    let cluster = Cluster::new(events, admins, None);
    let checker = cluster
        .checker()
        .finish_when(HasDiscoveries::AnyFailures)
        .spawn_bfs()
        .join();
    PROPERTIES
        .into_iter()
        .for_each(|property| checker.assert_no_discovery(property));
    assert!(
        example.is_none_or(|name| checker.discovery(name).is_some()),
        "no state shows {example:?}"
    );
}

/// Asserts that the checker finds a violation of `property` if the router has a fault.
fn breaks(events: &[Event], fault: Fault, property: &'static str) {
    let until = HasDiscoveries::AnyOf([property].into());
    let checker = Cluster::new(events, ALL, Some(fault))
        .checker()
        .finish_when(until)
        .spawn_bfs()
        .join();
    assert!(
        checker.discovery(property).is_some(),
        "{fault:?} does not violate {property:?}"
    );
}

const CRASHES: [Event; 3] = [Claim { by: 1, from: 0 }, Crash(0), Crash(1)];
const GRANT_IN_FLIGHT: [Event; 3] = [Claim { by: 1, from: 0 }, Die(0), Remove { by: 2, peer: 0 }];
const TWO_RESETS: [Event; 3] = [Claim { by: 1, from: 2 }, Reset(0), Reset(1)];
const EVICTION: [Event; 2] = [Evict { by: 1, peer: 0 }, Rejoin(0)];

#[test]
fn crashes_and_partitions_cause_no_duplicate() {
    holds(&CRASHES, None);
}

#[test]
fn two_hosts_claim_the_same_address() {
    holds(&[Claim { by: 1, from: 0 }, Claim { by: 2, from: 0 }], None);
}

#[test]
fn a_dead_host_is_removed_while_its_grant_is_in_flight() {
    holds(&GRANT_IN_FLIGHT, Some(INHERITED));
}

#[test]
fn both_sides_of_a_partition_remove_a_dead_host() {
    holds(
        &[
            Die(0),
            Remove { by: 1, peer: 0 },
            Remove { by: 2, peer: 0 },
            Crash(2),
        ],
        Some(INHERITED),
    );
}

#[test]
fn an_heir_dies_and_is_removed() {
    holds(
        &[Reset(0), Die(1), Remove { by: 2, peer: 1 }],
        Some(INHERITED),
    );
}

#[test]
fn two_hosts_are_reset_at_the_same_time() {
    holds(&TWO_RESETS, Some(INHERITED));
}

#[test]
fn an_admin_removes_a_host_while_it_runs() {
    let claims = [
        Evict { by: 1, peer: 0 },
        Claim { by: 0, from: 0 },
        Claim { by: 1, from: 0 },
    ];
    for admins in [ALL, &[1]] {
        holds_with(admins, &EVICTION, None);
        holds_with(admins, &claims, Some(DUPLICATE));
    }
}

#[test]
fn a_host_loses_its_state() {
    holds(&[Claim { by: 1, from: 0 }, LoseState(0)], None);
}

#[test]
fn a_host_returns_to_an_older_state() {
    holds(
        &[
            Claim { by: 1, from: 0 },
            RollBack(0),
            Claim { by: 0, from: 0 },
        ],
        Some(DUPLICATE),
    );
}

#[test]
fn the_range_is_widened() {
    holds(&[Widen(0), Widen(1), Allocate(2)], None);
}

#[test]
fn one_host_has_a_wider_range_than_the_others() {
    holds(&[Widen(0), Wait(0), Allocate(0), Allocate(2)], None);
}

#[test]
fn the_checker_finds_planted_faults() {
    breaks(&CRASHES, Fault::PublishesBeforeSaving, UNIQUE);
    breaks(&GRANT_IN_FLIGHT, Fault::AwaitsNoPeer, UNIQUE);
    breaks(&TWO_RESETS, Fault::IgnoresTombstones, SETTLES);
    breaks(&EVICTION, Fault::IgnoresLeases, OWNED);
}
