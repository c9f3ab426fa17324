//! Peers that are removed, return or leave.

use std::net::Ipv4Addr;

use super::world::{Reply, World, name};
use crate::{IpamError, IpamState};

#[test]
fn a_removed_owner_frees_its_space_everywhere_at_once() {
    let mut world = World::mesh(9, 3, "10.32.0.0/26");
    for at in 0..3 {
        world.get(at, &format!("c{at}")).unwrap();
    }
    world.kill(0);
    world.lenient = true; // The address of the dead host is given out again.
    world.run(200);
    let taken = world.remove(1, 0);
    assert!(taken > 10, "{taken}");
    world.run(10);
    assert!(world.live(2).owners().keys().all(|owner| *owner != name(0)));
    let started = world.now;
    for at in 0..60 {
        world.get(1 + at % 2, &format!("d{at}")).unwrap();
    }
    assert!(world.now - started < std::time::Duration::from_secs(5));
    world.assert_agreement();
}

#[test]
fn two_administrators_removing_the_same_peer_end_in_one_owner() {
    for seed in 0..20 {
        let mut world = World::mesh(seed, 4, "10.32.0.0/26");
        for at in 0..4 {
            world.get(at, &format!("c{at}")).unwrap();
        }
        world.run(500);
        world.hosts[0].acknowledged.clear();
        world.kill(0);
        world.run(200);
        assert!(world.remove(1, 0) > 0 && world.remove(2, 0) > 0);
        world.hosts[0].disk = None;
        // Both hosts take over the same addresses, and containers need them at once.
        let more: Vec<u64> = (0..50)
            .map(|at| world.allocate(1 + at % 3, &format!("d{at}")))
            .collect();
        for request in more {
            assert!(world.outcome(request).is_ok());
        }
        world.run(1_000);
        world.assert_agreement();
        assert!(world.live(3).owners().keys().all(|owner| *owner != name(0)));
    }
}

#[test]
fn a_removed_peer_comes_back_and_claims_each_address_that_it_uses() {
    let mut world = World::mesh(10, 3, "10.32.0.0/26");
    let kept = world.get(0, "kept").unwrap();
    let lost = world.get(0, "lost").unwrap();
    world.run(300);
    world.kill(0);
    world.run(200);
    world.lenient = true;
    world.remove(1, 0);
    world.run(1_500);
    let taken = world.claim(2, "thief", &lost.to_string());
    assert_eq!(taken, Ok(Reply::Address(lost)));
    world.start(0);
    world.run(1_000);
    assert_eq!(world.state(0), IpamState::Ready);
    assert_eq!(world.hosts[2].conflicts, [("thief".to_owned(), lost)]);
    assert_eq!(world.live(0).lookup("kept").collect::<Vec<_>>(), [kept]);
    world.lenient = false;
    world.assert_agreement();
    assert_eq!(world.get(0, "lost"), Ok(lost));
}

#[test]
fn a_removed_peer_that_comes_back_gives_nothing_out_before_it_has_heard_the_others() {
    for seed in 0..10 {
        let mut world = World::mesh(seed, 3, "10.32.0.0/26");
        world.get(0, "a").unwrap();
        world.release(0, "a");
        world.run(300);
        world.kill(0);
        world.run(200);
        world.remove(1, 0);
        for at in 0..61 {
            world.get(1, &format!("c{at}")).unwrap();
        }
        world.start(0);
        assert_eq!(world.live(0).startup(), world.hosts[0].startup);
        // According to its saved state, it still owns the lowest addresses.
        world.get(0, "eager").unwrap();
        world.run(1_000);
        assert_eq!(world.hosts[0].conflicts, []);
        world.assert_agreement();
    }
}

#[test]
fn a_peer_removed_by_force_while_alive_keeps_the_addresses_in_use() {
    let mut world = World::mesh(11, 3, "10.32.0.0/26");
    let mine: Vec<Ipv4Addr> = (0..5)
        .map(|at| world.get(0, &format!("c{at}")).unwrap())
        .collect();
    world.run(300);
    world.remove(1, 0);
    world.run(3_000);
    assert_eq!(world.hosts[0].conflicts, []);
    assert_eq!(
        world
            .leases(0)
            .iter()
            .map(|(address, _)| *address)
            .collect::<Vec<_>>(),
        mine
    );
    world.assert_agreement();
    assert!(world.get(0, "one more").is_ok());
}

#[test]
fn what_a_dead_peer_was_given_meanwhile_is_inherited_too() {
    let mut world = World::mesh(12, 3, "10.32.0.0/26");
    world.get(1, "a").unwrap();
    world.run(500);
    // host2 gives addresses to host0 during a partition. Then host0 dies, and host1 removes it
    // without knowing of them.
    world.partition(&[0, 1, 0]);
    for at in 0..25 {
        world.get(0, &format!("c{at}")).unwrap();
    }
    world.run(300);
    world.kill(0);
    world.lenient = true;
    world.run(300);
    world.remove(1, 0);
    world.heal();
    world.run(3_000);
    assert!((1..3).all(|at| {
        world
            .live(at)
            .owners()
            .keys()
            .all(|owner| *owner != name(0))
    }));
    world.assert_agreement();
}

#[test]
fn a_peer_that_comes_back_after_its_removal_keeps_what_it_is_given_then() {
    let mut world = World::mesh(32, 3, "10.32.0.0/26");
    world.get(0, "a").unwrap();
    world.run(300);
    world.partition(&[1, 0, 0]);
    world.run(300);
    world.remove(1, 0);
    world.run(2_000);
    world.heal();
    world.run(2_000);
    world.get(0, "b").unwrap();
    world.get(0, "c").unwrap();
    world.run(1_000);
    let owned = world.owned(0);
    assert!(owned > 2);
    world.partition(&[0, 1, 0]);
    for at in 0..20 {
        world.get(0, &format!("d{at}")).unwrap();
    }
    let given = world.owned(0);
    assert!(
        given > owned,
        "it got more while its remover was unreachable"
    );
    world.partition(&[0, 1, 1]);
    world.run(2_000);
    world.heal();
    world.run(2_000);
    assert!(world.owned(0) >= given, "nothing was taken from it again");
    world.assert_agreement();
}

/// Asserts that exactly these hosts own the range, and can use all of it.
fn assert_owners(world: &World, living: &[usize]) {
    world.assert_agreement();
    assert_eq!(living.iter().map(|at| world.owned(*at)).sum::<u64>(), 64);
    assert_eq!(world.live(living[0]).pending().0, 0);
}

#[test]
fn hosts_that_are_reset_together_leave_everything_to_those_that_stay() {
    // The two largest owners name each other. A third host names one of them.
    for leaving in [&[0][..], &[0, 1], &[0, 1, 2]] {
        let mut world = World::mesh(23, 5, "10.32.0.0/26");
        for at in 0..36 {
            world.get(at % 2, &format!("c{at}")).unwrap();
        }
        world.run(300);
        assert_eq!(
            [0, 1].map(|at| world.live(at).heir()),
            [Some(name(1)), Some(name(0))]
        );
        world.reset(leaving);
        world.run(1_000);
        assert_owners(&world, &Vec::from_iter(leaving.len()..5));
    }
}

#[test]
fn the_heir_of_an_heir_inherits() {
    let mut world = World::mesh(24, 4, "10.32.0.0/26");
    world.get(0, "a").unwrap();
    world.run(300);
    let heir = (1..4)
        .find(|at| world.live(0).heir() == Some(name(*at)))
        .unwrap();
    let living: Vec<usize> = (1..4).filter(|at| *at != heir).collect();
    world.kill(heir);
    world.reset(&[0]);
    world.run(1_000);
    assert!(
        world.live(living[0]).owners().contains_key(&name(0)),
        "the heir may only be restarting"
    );
    world.remove(living[1], heir);
    world.run(1_000);
    assert_owners(&world, &living);
    assert_eq!(world.owned(living[1]), 48);
}

#[test]
fn an_heir_waits_for_a_host_that_may_have_received_a_grant_from_the_dead_one() {
    let mut world = World::mesh(25, 4, "10.32.0.0/26");
    world.get(0, "a").unwrap();
    world.run(300);
    world.partition(&[0, 0, 1, 1]);
    for at in 0..25 {
        world.get(2, &format!("far{at}")).unwrap();
    }
    world.kill(3);
    world.remove(0, 3);
    let refused = (0..64).find_map(|at| world.get(0, &format!("near{at}")).err());
    assert!(
        matches!(&refused, Some(IpamError::Waiting(text)) if text.contains("host2 to acknowledge")),
        "{refused:?}"
    );
    world.heal();
    world.run(1_000);
    assert_owners(&world, &[0, 1, 2]);
    assert_eq!(world.leases(2).len(), 25);
    world.get(0, "at last").unwrap();
}
