//! Host churn: hosts join, allocate addresses, and disappear without being removed.

use super::world::World;
use crate::IpamError;

const RANGE: &str = "10.32.0.0/12";

/// Starts another host and allocates an address on it.
fn join(world: &mut World) -> usize {
    let given = world.hosts.len().min(1);
    let host = world.launch(RANGE, None, given, 0);
    world.run(200);
    world.get(host, "first").unwrap();
    host
}

/// Allocates a thousand addresses on a host.
fn allocate_thousands(world: &mut World, host: usize) -> Result<(), IpamError> {
    world
        .allocate_many(host, 1_000)
        .into_iter()
        .try_for_each(|request| world.outcome(request).map(drop))
}

#[test]
fn after_many_replaced_hosts_the_one_that_stays_still_owns_most() {
    for lifetime in [1_000, 600_000] {
        let mut world = World::mesh(40, 1, RANGE);
        world.get(0, "first").unwrap();
        for _ in 0..40 {
            let host = join(&mut world);
            assert_eq!(world.owned(host), 256, "a newcomer gets a small block");
            world.run(lifetime);
            world.kill(host);
        }
        assert!(world.owned(0) > 1 << 19, "{}", world.owned(0));
        let newcomer = join(&mut world);
        allocate_thousands(&mut world, newcomer).unwrap();
        world.run(1_000);
        world.assert_agreement();
    }
}

#[test]
fn a_host_that_has_been_here_for_a_while_goes_on_when_the_founder_dies() {
    let mut world = World::new(41);
    join(&mut world);
    join(&mut world);
    world.run(120_000);
    world.kill(0);
    let newcomer = join(&mut world);
    allocate_thousands(&mut world, newcomer).unwrap();
}

#[test]
fn a_site_that_is_cut_off_for_a_month_returns_with_no_address_given_twice() {
    let mut world = World::mesh(42, 4, "10.32.0.0/20");
    world.get(0, "first").unwrap();
    world.launch("10.32.0.0/20", None, 1, 0);
    world.get(4, "first").unwrap();
    world.partition(&[0, 0, 0, 1, 1]);
    for round in 0..30 * 8 {
        world.get(round % 3, &format!("here{round}")).unwrap();
        world.get(3 + round % 2, &format!("there{round}")).unwrap();
        world.run(3 * 3_600_000);
    }
    world.heal();
    world.run(2_000);
    world.check();
    world.assert_agreement();
    assert!(world.hosts.iter().all(|host| host.conflicts.is_empty()));
}

#[test]
fn both_sides_of_a_partition_allocate_although_one_has_never_had_a_container() {
    let mut world = World::new(43);
    join(&mut world);
    let late = [(); 2].map(|()| world.launch(RANGE, None, 1, 0));
    world.run(1_000);
    let before = world.messages;
    world.run(30_000);
    assert_eq!(world.messages, before, "the blocks stay where they are");
    world.partition(&[0, 1, 2]);
    world.run(3_600_000);
    world.kill(late[0]);
    world.start(late[0]);
    for at in 0..3 {
        world.get(at, "during").unwrap();
    }
    world.heal();
    world.run(2_000);
    world.assert_agreement();
}
