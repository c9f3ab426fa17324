//! Addresses that the records of other routers list, or that a removed host used.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use rand::RngExt;

use super::world::{Reply, World, name};
use crate::IpamError;
use crate::arbiter::{Arbiter, Lease, LeaseList, Lessee, Presence, Timestamp};

/// Allocates on host `at` until a call fails, and returns the addresses in order.
fn drain(world: &mut World, at: usize) -> Vec<Ipv4Addr> {
    (0..200)
        .map_while(|number| world.get(at, &format!("drain{number}")).ok())
        .collect()
}

#[test]
fn an_address_that_a_router_with_another_range_lists_is_neither_allocated_nor_claimed() {
    let mut world = World::mesh(40, 3, "10.32.0.0/25");
    let used = Ipv4Addr::new(10, 32, 0, 20);
    world.claim(2, "old", &used.to_string()).unwrap();
    world.run(500);
    for at in 0..2 {
        world.kill(at);
        world.hosts[at].config.range = "10.32.0.0/26".parse().unwrap();
        world.start(at);
    }
    world.run(3_000);
    let given = drain(&mut world, 0);
    assert!(given.len() == 61 && !given.contains(&used), "{given:?}");
    assert!(matches!(
        world.claim(1, "thief", &used.to_string()),
        Err(IpamError::Refused(_))
    ));
}

#[test]
fn the_addresses_of_a_removed_host_are_the_last_of_the_whole_range() {
    // The addresses are drained by the heir, and by a router that has to ask the heir.
    for (seed, drainer) in [(41, 1), (42, 2)] {
        let mut world = World::mesh(seed, 3, "10.32.0.0/26");
        let mut used: Vec<_> = (0..3)
            .map(|at| world.get(0, &format!("c{at}")).unwrap())
            .collect();
        world.run(500);
        world.kill(0);
        world.lenient = true;
        world.run(200);
        world.remove(1, 0);
        world.run(2_000);
        world.kill(1);
        world.start(1);
        world.run(3_000);
        let mut last = drain(&mut world, drainer).split_off(59);
        last.sort_unstable();
        used.sort_unstable();
        assert_eq!(last, used, "seed {seed}");
    }
}

#[test]
fn the_range_is_reported_full_only_when_every_address_is_in_use() {
    // The hosts take turns, so the last addresses change owners often, and grants cross denials.
    // Only the hosts that saw the removal know which addresses are abandoned.
    for seed in 0..40 {
        let mut world = World::mesh(seed, 5, "10.32.0.0/26");
        world.latency = (1, 80);
        (0..20).for_each(|number| _ = world.get(0, &format!("c{number}")).unwrap());
        world.run(500);
        world.kill(0);
        world.lenient = true;
        world.run(200);
        world.remove(1, 0);
        world.run(2_000);
        let late = world.launch("10.32.0.0/26", None, 1, 0);
        world.run(2_000);
        let mut given = BTreeSet::new();
        let error = loop {
            let at = world.rng.random_range(1..=late);
            match world.get(at, &format!("drain{}", given.len())) {
                Ok(address) => assert!(given.insert(address), "seed {seed}: {address} twice"),
                Err(error) => break error,
            }
        };
        assert!(
            matches!(error, IpamError::Exhausted(_)),
            "seed {seed}: {error}"
        );
        assert_eq!(given.len(), 62, "seed {seed}");
    }
}

#[test]
fn the_ring_gives_a_duplicate_address_to_the_older_lease() {
    let mut world = World::mesh(43, 3, "10.32.0.0/26");
    let address = world.get(0, "older").unwrap();
    world.run(500);
    world.partition(&[1, 0, 0]);
    world.lenient = true;
    world.run(200);
    world.remove(1, 0);
    world.run(2_000);
    assert_eq!(
        world.claim(2, "younger", &address.to_string()),
        Ok(Reply::Address(address))
    );
    world.heal();
    world.run(2_000);
    assert_eq!(world.hosts[2].conflicts, [("younger".to_owned(), address)]);
    assert_eq!(world.live(0).lookup("older").collect::<Vec<_>>(), [address]);
    world.assert_agreement();
}

fn lease(address: Ipv4Addr, since: u64) -> LeaseList {
    let lease = Lease {
        since: Timestamp(since),
        lessee: Lessee::Container,
        has_yielded: false,
    };
    [(address, lease)].into()
}

#[test]
fn a_listed_address_is_lost_to_every_router_but_its_winner() {
    let address = Ipv4Addr::new(10, 32, 0, 1);
    let lost = |arbiter: &Arbiter| [0, 1].map(|at| arbiter.is_won_by_another(address, name(at)));
    let mut arbiter = Arbiter::default();
    assert_eq!(lost(&arbiter), [false, false]);
    arbiter.set(name(0), Presence::Reachable, lease(address, 20));
    assert_eq!(lost(&arbiter), [false, true]);
    arbiter.set(name(1), Presence::Reachable, lease(address, 10));
    assert_eq!(lost(&arbiter), [true, false]);
}

#[test]
fn an_address_that_only_a_cached_record_lists_is_allocated_last() {
    let mut world = World::mesh(44, 1, "10.32.0.0/29");
    world.get(0, "a").unwrap();
    let now = world.now;
    let cached = Ipv4Addr::new(10, 32, 0, 2);
    let mut arbiter = Arbiter::default();
    arbiter.set(name(1), Presence::Cached, lease(cached, 10));
    let allocator = world.allocator(0);
    for is_new in [true, false] {
        allocator.follow_leases(&arbiter, [cached], now);
        assert_eq!(allocator.advance(now), is_new);
    }
    let expected = [3, 4, 5, 6, 2].map(|last| Ipv4Addr::new(10, 32, 0, last));
    assert_eq!(drain(&mut world, 0), expected);
}
