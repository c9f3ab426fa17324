//! Allocating, claiming, releasing and transferring addresses.

use std::net::Ipv4Addr;

use super::world::{Command, Reply, World, name};
use crate::{IpamError, address::Span, ring::Ring};

#[test]
fn allocation_is_idempotent_and_takes_the_lowest_unused_address() {
    let mut world = World::mesh(2, 1, "10.32.0.0/24");
    let first = world.get(0, "a").unwrap();
    assert_eq!(first, Ipv4Addr::new(10, 32, 0, 1));
    assert_eq!(world.get(0, "a"), Ok(first));
    assert_eq!(world.get(0, "b"), Ok(Ipv4Addr::new(10, 32, 0, 2)));
    world.release(0, "a");
    let third = Ipv4Addr::new(10, 32, 0, 3);
    assert_eq!(world.get(0, "c"), Ok(third));
    let within = Some("10.32.0.128/25".parse().unwrap());
    let other = world.ask(
        0,
        Command::Allocate {
            id: "c".into(),
            within,
        },
    );
    assert_eq!(other, Ok(Reply::Address(Ipv4Addr::new(10, 32, 0, 129))));
    let both = vec![third, Ipv4Addr::new(10, 32, 0, 129)];
    assert_eq!(world.live(0).lookup("c").collect::<Vec<_>>(), both);
}

#[test]
fn a_subnet_never_gives_out_its_edges_and_ends_exhausted() {
    let mut world = World::mesh(3, 3, "10.32.0.0/24");
    let within = Some("10.32.0.64/29".parse().unwrap());
    let mut given = Vec::new();
    for at in 0..7 {
        let result = world.ask(
            at % 3,
            Command::Allocate {
                id: format!("c{at}"),
                within,
            },
        );
        match result {
            Ok(Reply::Address(address)) => given.push(address),
            other => assert_eq!(other, Err(within.map(IpamError::Exhausted).unwrap())),
        }
    }
    given.sort_unstable();
    assert_eq!(
        given,
        (65..71)
            .map(|last| Ipv4Addr::new(10, 32, 0, last))
            .collect::<Vec<_>>()
    );
    for bad in ["10.33.0.0/24", "10.0.0.0/8"] {
        let result = world.ask(
            0,
            Command::Allocate {
                id: "x".into(),
                within: Some(bad.parse().unwrap()),
            },
        );
        assert!(matches!(result, Err(IpamError::Refused(_))), "{result:?}");
    }
    let tiny = world.ask(
        0,
        Command::Allocate {
            id: "x".into(),
            within: Some("10.32.0.8/31".parse().unwrap()),
        },
    );
    assert!(matches!(tiny, Err(IpamError::Refused(_))), "{tiny:?}");
}

#[test]
fn a_peer_that_has_used_up_its_share_is_given_more() {
    let mut world = World::mesh(4, 3, "10.32.0.0/26");
    let given: Vec<_> = (0..62)
        .map(|at| world.get(0, &format!("c{at}")).unwrap())
        .collect();
    assert_eq!(
        given
            .iter()
            .collect::<std::collections::BTreeSet<_>>()
            .len(),
        62
    );
    let exhausted = Err(IpamError::Exhausted("10.32.0.0/26".parse().unwrap()));
    assert_eq!(world.get(0, "one too many"), exhausted);
    assert_eq!(world.get(1, "one too many"), exhausted);
    world.release(0, "c7");
    assert_eq!(world.get(2, "late"), Ok(given[7]));
    world.run(1_000);
    world.assert_agreement();
}

#[test]
fn a_repeated_query_is_granted_once() {
    let mut world = World::mesh(28, 2, "10.32.0.0/26");
    world.ask(0, Command::Prime).unwrap();
    world.duplication = 1.0;
    for at in 0..32 {
        world.get(1, &format!("c{at}")).unwrap();
    }
    world.run(2_000);
    assert_eq!((world.owned(0), world.owned(1)), (16, 48));
    world.assert_agreement();
}

#[test]
fn the_range_is_not_exhausted_while_an_owner_is_unreachable() {
    let mut world = World::mesh(5, 3, "10.32.0.0/26");
    world.get(0, "first").unwrap();
    world.run(500);
    world.kill(2);
    world.run(200);
    let mut last = Ok(Ipv4Addr::UNSPECIFIED);
    for at in 0..62 {
        last = world.get(at % 2, &format!("c{at}"));
        if last.is_err() {
            break;
        }
    }
    let Err(IpamError::Waiting(waiting_for)) = last else {
        panic!("{last:?}")
    };
    assert!(waiting_for.contains("host2"), "{waiting_for}");
}

#[test]
fn a_claim_is_granted_denied_or_times_out() {
    let mut world = World::mesh(21, 2, "10.32.0.0/26");
    let mine = world.get(0, "a").unwrap();
    world.run(300);
    let theirs = if mine.octets()[3] < 32 {
        "10.32.0.40"
    } else {
        "10.32.0.20"
    };
    assert!(world.claim(0, "b", theirs).is_ok());
    assert!(world.claim(0, "b", theirs).is_ok(), "idempotent");
    let taken = world.claim(1, "c", theirs);
    assert_eq!(
        taken,
        Err(IpamError::Refused(format!(
            "{theirs} is in use by a container on host0"
        )))
    );
    let here = world.claim(0, "c", theirs);
    assert!(
        matches!(&here, Err(IpamError::InUseHere(_, id)) if id == "b"),
        "{here:?}"
    );
    assert!(matches!(
        world.claim(0, "e", "10.32.0.0"),
        Err(IpamError::Refused(_))
    ));
    assert!(matches!(
        world.claim(0, "e", "10.32.0.63"),
        Err(IpamError::Refused(_))
    ));
    assert!(
        world.claim(0, "e", "8.8.8.8").is_ok(),
        "an address outside the range is only recorded"
    );
    world.kill(0);
    world.run(100);
    let waits = world.claim(1, "d", &mine.to_string());
    assert!(
        matches!(&waits, Err(IpamError::Waiting(waiting_for)) if waiting_for.contains("host0")),
        "{waits:?}"
    );
}

#[test]
fn a_claim_succeeds_when_the_owner_returns_in_time() {
    let mut world = World::mesh(22, 2, "10.32.0.0/26");
    let mine = world.get(0, "a").unwrap();
    world.run(300);
    let theirs = Ipv4Addr::from(u32::from(mine) + 3);
    world.kill(0);
    world.run(100);
    let claim = world.command(
        1,
        Command::Claim {
            id: "b".into(),
            address: theirs,
        },
        10_000,
    );
    world.run(2_000);
    world.start(0);
    assert_eq!(world.outcome(claim), Ok(Reply::Address(theirs)));
}

#[test]
fn several_addresses_are_claimed_together_or_not_at_all() {
    let mut world = World::mesh(26, 1, "10.32.0.0/26");
    let (used, now) = (world.get(0, "a").unwrap(), world.now);
    assert!(
        world
            .allocator(0)
            .claim("b", &[Ipv4Addr::new(10, 32, 0, 9), used], now)
            .is_err()
    );
    assert_eq!(world.live(0).lookup("b").count(), 0);
}

#[test]
fn an_idle_mesh_sends_no_messages() {
    let mut world = World::mesh(27, 8, "10.32.0.0/16");
    for at in 0..8 {
        world.get(at, &format!("c{at}")).unwrap();
    }
    world.run(5_000);
    let before = world.messages;
    world.run(60_000);
    assert_eq!(world.messages, before);
}

#[test]
fn running_out_in_a_partition_names_the_unreachable_owners() {
    let mut world = World::mesh(35, 4, "10.32.0.0/26");
    world.get(0, "first").unwrap();
    world.run(500);
    world.partition(&[0, 0, 1, 1]);
    world.run(200);
    let mut waits = Vec::new();
    for at in 0..62 {
        let result = world.get(at % 2, &format!("c{at}"));
        if let Err(IpamError::Waiting(waiting_for)) = result {
            waits.push(waiting_for);
            break;
        }
    }
    for timeout in [1, 3, 10, 50, 600, 1_900, 2_001, 2_003, 2_600, 4_002] {
        let command = Command::Allocate {
            id: format!("p{timeout}"),
            within: None,
        };
        world.run(5_000);
        world.latency = (20, 40);
        let request = world.command(0, command, timeout);
        match world.outcome(request) {
            Err(IpamError::Waiting(waiting_for)) => waits.push(waiting_for),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(waits.len(), 11);
    for text in waits {
        assert!(
            text.starts_with("host2, host3 (unreachable") || text.starts_with("host3, host2"),
            "{text}"
        );
        assert!(
            !text.contains("host0") && !text.contains("host1"),
            "known to be full: {text}"
        );
    }
}

#[test]
fn a_host_at_the_lease_limit_is_refused_more() {
    let mut world = World::mesh(36, 1, "10.32.0.0/26");
    world.ask(0, Command::Prime).unwrap();
    let now = world.now;
    let allocator = world.allocator(0);
    for number in 1..10_000 {
        allocator.adopt("external", Ipv4Addr::from_bits(number), now);
    }
    allocator.allocate("last", None, now).unwrap();
    let allocated = allocator.allocate("more", None, now);
    assert!(matches!(allocated, Err(IpamError::Refused(_))));
    let claimed = allocator.claim("more", &[Ipv4Addr::new(10, 32, 0, 9)], now);
    assert!(matches!(claimed, Err(IpamError::Refused(_))));
}

#[test]
fn a_peer_is_granted_a_reserve_after_a_minute() {
    let mut world = World::mesh(37, 1, "10.32.0.0/16");
    world.get(0, "a").unwrap();
    let peer = world.launch("10.32.0.0/16", None, 1, 0);
    world.run(55_000);
    assert!((1..4_096).contains(&world.owned(peer)));
    world.run(40_000);
    assert!(world.owned(peer) > 4_096);
    world.assert_agreement();
}

#[test]
fn compaction_merges_only_adjacent_segments() {
    let span = |first, last| Span::new(first, last).unwrap();
    let mut ring = Ring::divided(span(0, 63), &[0, 1, 2, 0].map(name)).unwrap();
    ring.grant(Span::ALL, name(1), name(0));
    let rest = ring.segments_in(span(32, 63));
    ring.compact(name(0));
    assert_eq!(ring.owned(name(0)), [span(0, 31), span(48, 63)]);
    assert_eq!(ring.segments_in(span(32, 63)), rest);
}
