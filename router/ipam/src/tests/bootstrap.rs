//! Founding a cluster: by election when there is no trace of one, and otherwise only on request.

use std::net::Ipv4Addr;

use weft_gossip::{ClusterId, Stage};

use super::world::{Reply, World, name};
use crate::{IpamError, IpamState, Obstacle};

const RANGE: &str = "10.32.0.0/26";

#[test]
fn the_ring_is_bootstrapped_only_on_demand() {
    let mut world = World::mesh(1, 3, "10.32.0.0/12");
    assert!(
        (0..3).all(|at| world.live(at).cluster().is_none() && world.state(at) == IpamState::Ready)
    );
    let asked = world.now;
    let address = world.get(0, "a").unwrap();
    assert!(world.now - asked < std::time::Duration::from_secs(1));
    assert_ne!(address, Ipv4Addr::new(10, 32, 0, 0));
    world.run(500);
    world.assert_agreement();
    assert!(
        (0..3).all(|at| world.owned(at) > 300_000),
        "every voter has a share"
    );
    assert_eq!((0..3).map(|at| world.owned(at)).sum::<u64>(), 1 << 20);
}

#[test]
fn without_a_quorum_commands_end_at_their_deadline() {
    let mut world = World::new(6);
    world.launch("10.32.0.0/24", None, 2, 0);
    world.run(100);
    let obstacle = Obstacle::NoQuorum {
        reachable: 1,
        voters: 3,
    };
    assert_eq!(world.state(0), IpamState::Waiting(obstacle.clone()));
    assert_eq!(world.get(0, "a"), Err(IpamError::NotReady(obstacle)));
    let outside = world.claim(0, "b", "192.168.1.1");
    assert_eq!(outside, Ok(Reply::Address(Ipv4Addr::new(192, 168, 1, 1))));
    world.launch("10.32.0.0/24", None, 2, 0);
    world.run(300);
    assert_eq!(world.state(0), IpamState::Ready);
    assert!(world.get(0, "a").is_ok());
}

#[test]
fn unreachable_peers_still_count_as_voters() {
    let mut world = World::new(7);
    for _ in 0..5 {
        world.launch("10.32.0.0/24", None, 0, 0);
    }
    world.run(300);
    world.partition(&[0, 0, 1, 1, 1]);
    world.run(300);
    assert!(matches!(world.state(0), IpamState::Waiting(_)));
    assert!(matches!(world.get(0, "a"), Err(IpamError::NotReady(_))));
    world.hosts[0].allocator = None;
    world.start(0);
    world.run(300);
    assert!(
        matches!(world.get(0, "a"), Err(IpamError::NotReady(_))),
        "not even by a restart"
    );
    assert!(world.get(4, "b").is_ok());
    world.heal();
    world.run(1_000);
    assert!(world.get(0, "a").is_ok());
    world.assert_agreement();
}

#[test]
fn peers_with_another_range_are_reported_and_do_not_count() {
    let mut world = World::new(18);
    world.launch("10.32.0.0/24", None, 0, 0);
    world.launch("10.40.0.0/24", None, 0, 0);
    world.run(500);
    assert!(world.get(0, "a").is_ok() && world.get(1, "b").is_ok());
    assert_eq!(
        world.live(0).other_ranges().collect::<Vec<_>>(),
        [(name(1), "10.40.0.0/24".parse().unwrap())]
    );
}

#[test]
fn a_peer_with_another_range_gives_no_vote() {
    let mut world = World::new(38);
    world.launch("10.77.0.0/16", None, 1, 0);
    world.launch("10.78.0.0/16", None, 1, 0);
    world.run(500);
    assert_eq!(
        world.state(0),
        IpamState::Waiting(Obstacle::NoQuorum {
            reachable: 1,
            voters: 2
        })
    );
    world.kill(1);
    world.hosts[1].config.range = "10.77.0.0/16".parse().unwrap();
    world.start(1);
    world.run(500);
    assert_eq!(
        (world.state(0), world.live(0).other_ranges().count()),
        (IpamState::Ready, 0)
    );
}

#[test]
fn a_peers_pending_join_blocks_ring_bootstrap() {
    let mut world = World::mesh(39, 3, "10.32.0.0/24");
    let now = world.now;
    world
        .allocator(2)
        .set_expectations(2, vec!["quic://192.0.2.1:6783".to_owned()], now);
    world.run(100);
    assert!(matches!(
        world.get(0, "a"),
        Err(IpamError::NotReady(Obstacle::AwaitsTargets { router, .. })) if router == name(2)
    ));
    let now = world.now;
    world.allocator(2).set_expectations(2, Vec::new(), now);
    assert!(world.get(0, "a").is_ok());
}

/// Three hosts that were launched one after the other, of which the first lists no peer. Each has a
/// container.
fn first_host_and_two_others(seed: u64) -> World {
    let mut world = World::new(seed);
    for at in 0..3 {
        world.launch(RANGE, None, at.min(1), 0);
        world.get(at, &format!("old{at}")).unwrap();
    }
    world.run(1_000);
    world
}

/// Restarts a host without its state. Its containers keep running.
fn lose_state(world: &mut World, at: usize) {
    world.kill(at);
    let running = world.hosts[at]
        .disk
        .take()
        .map(|disk| disk.leases)
        .unwrap_or_default();
    world.hosts[at].acknowledged.clear();
    world.forget_records(at);
    world.start(at);
    let now = world.now;
    world.hosts[at].startup.stage = Stage::Joining;
    let startup = world.hosts[at].startup;
    world.allocator(at).set_startup(startup, now);
    running
        .iter()
        .for_each(|(address, id)| world.allocator(at).adopt(id, *address, now));
}

#[test]
fn the_first_host_founds_no_second_cluster_after_losing_its_state_in_a_partition() {
    for has_containers in [true, false] {
        let mut world = first_host_and_two_others(40);
        if !has_containers {
            world.release(0, "old0");
        }
        world.partition(&[1, 0, 0]);
        lose_state(&mut world, 0);
        assert!(matches!(world.get(0, "new"), Err(IpamError::NotReady(_))));
        assert!(matches!(
            world.state(0),
            IpamState::Waiting(Obstacle::NoRing | Obstacle::AwaitsRing(_))
        ));
        world.heal();
        world.get(0, "new").unwrap();
        world.run(1_000);
        world.assert_agreement();
    }
}

#[test]
fn a_first_host_without_any_trace_listens_for_members_before_it_founds_a_cluster() {
    let mut world = first_host_and_two_others(41);
    world.release(0, "old0");
    world.partition(&[1, 0, 0]);
    world.kill(0);
    world.hosts[0].disk = None;
    world.forget_records(0);
    world.start(0);
    let request = world.allocate(0, "new");
    world.run(1_100);
    world.heal();
    assert!(world.outcome(request).is_ok());
    world.run(1_000);
    world.assert_agreement();
}

#[test]
fn a_cluster_id_or_an_address_in_use_is_a_trace_even_with_one_voter() {
    let mut world = World::new(42);
    let (with_id, with_address) = (
        world.launch(RANGE, Some(1), 0, 0),
        world.launch(RANGE, Some(1), 0, 1),
    );
    let now = world.now;
    world
        .allocator(with_id)
        .set_cluster(ClusterId::from_bytes([1; 16]), now);
    world
        .allocator(with_address)
        .adopt("old", Ipv4Addr::new(10, 32, 0, 9), now);
    for at in [with_id, with_address] {
        assert!(matches!(world.get(at, "new"), Err(IpamError::NotReady(_))));
    }
}

#[test]
fn a_new_host_and_one_that_lost_its_state_are_no_majority() {
    let mut world = first_host_and_two_others(43);
    world.partition(&[1, 0, 0]);
    lose_state(&mut world, 0);
    let new = world.launch(RANGE, None, 1, 1);
    assert!(matches!(world.get(new, "new"), Err(IpamError::NotReady(_))));
    assert_eq!(
        world.state(new),
        IpamState::Waiting(Obstacle::PeerHasNoRing("host0".to_owned()))
    );
}

#[test]
fn hosts_that_lose_their_state_in_quick_succession_leave_no_address_without_an_owner() {
    for seed in 0..10 {
        let mut world = World::mesh(seed, 3, RANGE);
        (0..3).for_each(|at| _ = world.get(at, "old").unwrap());
        world.run(500);
        for at in 0..3 {
            lose_state(&mut world, at);
            world.run(300);
        }
        world.assert_agreement();
    }
}

#[test]
fn after_every_host_has_lost_its_state_one_request_founds_the_cluster_around_the_containers() {
    let mut world = first_host_and_two_others(44);
    let old: Vec<_> = (0..3)
        .map(|at| world.get(at, &format!("old{at}")).unwrap())
        .collect();
    world.partition(&[0, 1, 2]);
    (0..3).for_each(|at| lose_state(&mut world, at));
    world.heal();
    world.run(10_000);
    assert!((0..3).all(|at| matches!(
        world.state(at),
        IpamState::Waiting(Obstacle::NoRing | Obstacle::AwaitsRing(_))
    )));
    let (id, now) = (ClusterId::from_bytes([2; 16]), world.now);
    assert_eq!(world.allocator(1).found(id, now), 64);
    world.run(3_000);
    for number in 0..59 {
        assert!(!old.contains(&world.get(number % 3, &format!("new{number}")).unwrap()));
    }
    world.run(1_000);
    world.assert_agreement();
    let now = world.now;
    assert_eq!(
        world.allocator(2).found(id, now),
        0,
        "a second request changes nothing"
    );
}

#[test]
fn a_joining_router_gets_a_block_without_demand_and_allocates_in_a_later_partition() {
    let mut world = World::new(45);
    world.launch(RANGE, None, 0, 0);
    world.get(0, "first").unwrap();
    let new = world.launch(RANGE, None, 1, 0);
    world.run(1_000);
    world.partition(&[0, 1]);
    world.run(1_000);
    assert!(world.get(new, "new").is_ok());
}
