//! Addresses that the records of other routers list, or that a removed host used.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use rand::RngExt;

use super::world::{Reply, World};
use crate::IpamError;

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
