//! A cluster without admins, in which a malicious member forges the ownership of other peers'
//! addresses.

use std::net::Ipv4Addr;

use super::world::{World, name};
use crate::{
    address::Span,
    ring::{Assignment, Epoch, Segment},
};

const RANGE: &str = "10.32.0.0/24";

/// Creates a bootstrapped cluster with one container on each host.
fn cluster(seed: u64, count: usize) -> World {
    let mut world = World::new(seed);
    world.members = (0..count).collect();
    let mut world = world.with_mesh(count, RANGE);
    for at in 0..count {
        world.get(at, "container").unwrap();
    }
    world.run(10_000);
    world
}

/// Makes `liar` publish that `thief` owns the whole range, with the highest valid grant counter.
fn claim_all(world: &mut World, liar: usize, thief: usize, fence: u32) {
    let assignment = Assignment {
        owner: name(thief),
        epoch: Epoch {
            fence,
            grant: (1 << 30) - 1,
            bid: 0,
        },
    };
    let mut entries = world.live(liar).published();
    entries.segments = vec![Segment {
        span: Span::from(entries.summary.range),
        assignment,
    }];
    world.lie(liar, entries);
}

/// Makes host `to` claim a free address of host `from`.
fn move_address(world: &mut World, from: usize, to: usize) -> Ipv4Addr {
    let free = Ipv4Addr::from(world.ring(from).owned(name(from)).pop().unwrap().last() - 1);
    world.claim(to, "moved", &free.to_string()).unwrap();
    free
}

#[test]
fn a_forged_grant_steals_no_address() {
    for (seed, fence) in [(1, 0), (2, 1), (3, (1 << 30) - 1)] {
        let mut world = cluster(seed, 3);
        let owned = [0, 1].map(|at| world.owned(at));
        claim_all(&mut world, 2, 2, fence);
        world.run(20_000);
        assert_eq!([0, 1].map(|at| world.owned(at)), owned);
        assert!(world.hosts.iter().all(|host| host.conflicts.is_empty()));
        move_address(&mut world, 0, 1);
        world.run(1_000);
        assert_eq!(
            world.ring(0),
            world.ring(1),
            "grants between honest peers still work"
        );
    }
}

#[test]
fn a_member_yields_to_one_admin_but_an_admin_not_to_one_member() {
    let mut world = World::new(9);
    world.members = [1].into();
    let mut world = world.with_mesh(2, RANGE);
    world.get(1, "container").unwrap();
    world.run(10_000);
    world.kill(1);
    assert!(world.remove(0, 1) > 10);
    world.run(5_000);
    world.start(1);
    world.run(10_000);
    world.assert_agreement();
    let owned = world.owned(0);
    claim_all(&mut world, 1, 1, 9);
    world.run(20_000);
    assert_eq!(world.owned(0), owned);
}

#[test]
fn the_addresses_of_a_removed_peer_are_free_for_the_others() {
    let mut world = cluster(4, 3);
    let (lost, kept) = (world.owned(2), world.owned(0));
    world.kill(2);
    assert_eq!(world.remove(0, 2), lost);
    world.run(5_000);
    assert_eq!(world.owned(0), kept + lost);
    assert_eq!(
        world.live(1).owners().len(),
        2,
        "the other survivor learns of the takeover"
    );
}

#[test]
fn a_missed_chain_of_grants_is_learned_from_the_grantors() {
    let mut world = cluster(5, 4);
    world.partition(&[0, 0, 0, 1]);
    let address = move_address(&mut world, 0, 1);
    world.release(1, "moved");
    world.claim(2, "moved", &address.to_string()).unwrap();
    world.run(1_000);
    world.heal();
    world.run(1_000);
    world.assert_agreement();
}

#[test]
fn what_a_dead_peer_gave_away_is_not_taken_over_with_the_rest() {
    let mut world = cluster(7, 3);
    // host2 grants an address to host1 during a partition and then dies, so host0 never sees its
    // record.
    world.partition(&[0, 1, 1]);
    let moved = move_address(&mut world, 2, 1);
    world.run(1_000);
    world.kill(2);
    world.heal();
    world.run(1_000);
    world.remove(0, 2);
    world.run(20_000);
    world.assert_agreement();
    assert!(world.leases(1).iter().any(|(address, _)| *address == moved));
}

#[test]
fn a_peer_removed_while_offline_yields_only_to_a_majority() {
    let mut world = cluster(8, 4);
    world.kill(3);
    assert!(world.remove(0, 3) > 10);
    world.run(5_000);
    world.start(3);
    world.run(1_500);
    assert_eq!(
        world.leases(3).len(),
        1,
        "its container has kept its address"
    );
    world.assert_agreement();
    let owned = [0, 3].map(|at| world.owned(at));
    claim_all(&mut world, 1, 1, 9);
    claim_all(&mut world, 2, 1, 9);
    world.run(20_000);
    assert_eq!(
        [0, 3].map(|at| world.owned(at)),
        owned,
        "two of four are no majority"
    );
}

#[test]
fn an_honest_cluster_works_as_well_without_admins() {
    let mut world = World::new(6);
    world.members = (0..4).collect();
    for host in 0..4 {
        world.launch(RANGE, Some(1), host.min(1), 0);
        world.run(500);
        world.get(host, "container").unwrap();
    }
    world.reset(&[3]);
    world.run(5_000);
    world.assert_agreement();
    assert!(!world.live(0).owners().contains_key(&name(3)));
}

#[test]
fn a_missed_grant_is_learned_from_a_grantor_that_has_lost_its_state() {
    let mut world = cluster(10, 3);
    world.release(0, "container");
    world.partition(&[0, 0, 1]);
    let moved = move_address(&mut world, 0, 1);
    world.run(1_000);
    let former = world.live(0).published();
    world.kill(0);
    world.hosts[0].disk = None;
    world.start(0);
    let now = world.now;
    world.allocator(0).recall(former, now);
    world.run(12_000);
    world.heal();
    world.run(2_000);
    assert_eq!(world.ring(2).owner_of(moved.into()), Some(name(1)));
    world.assert_agreement();
}
