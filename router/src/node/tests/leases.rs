//! Tests of a state file that is older than the kernel, or than the router's last record.

use weft_ipam::Member;
use weft_ipam::arbiter::{Lease, LeaseList, Lessee, Presence, Timestamp};

use super::*;
use crate::containers::KernelFindings;

const OTHER: Ipv4Addr = Ipv4Addr::new(10, 32, 0, 77);

fn restarted(bench: &Bench) -> Bench {
    Bench::with(State::decode(&bench.node.state().encode()).unwrap())
}

fn listed(bench: &Bench) -> LeaseList {
    bench
        .node
        .peers
        .network
        .mesh
        .own_record()
        .entries
        .readable()
        .collect()
}

fn allocate(bench: &mut Bench, id: &str) -> Ipv4Addr {
    bench.call(Request::IpamAllocate {
        id: id.into(),
        cidr: None,
        timeout_ms: 5_000,
    });
    bench.quiet();
    bench.held(id)[0]
}

#[test]
fn the_record_lists_containers_bridge_addresses_and_external_leases_with_their_ages() {
    let mut bench = Bench::new();
    bench.attached("c1");
    bench.call(Request::Expose { cidr: None });
    bench.quiet();
    allocate(&mut bench, "other");
    let leases: Vec<Lease> = listed(&bench).into_values().collect();
    let lessees: Vec<_> = leases.iter().map(|lease| lease.lessee.clone()).collect();
    assert_eq!(
        lessees,
        [
            Lessee::Bridge,
            Lessee::Container,
            Lessee::External(Some("other".into()))
        ]
    );
    assert!(
        leases.is_sorted_by(|one, next| one.since <= next.since)
            && leases[1].since < leases[2].since
    );
    assert_eq!(listed(&restarted(&bench)), listed(&bench));
}

#[test]
fn a_link_whose_id_was_reused_replaces_the_saved_attachment() {
    let mut bench = Bench::new();
    bench.attached("web");
    let first = bench.held("web")[0];
    for address in [first, OTHER] {
        let mut again = restarted(&bench);
        again.links(&[AttachedLink {
            leased_at: Some(900_000),
            ..standing("web", true, Some(address))
        }]);
        assert!(!words(&again.quiet()).contains(&"detach"));
        let lease = Lease {
            since: Timestamp(900_000),
            lessee: Lessee::Container,
            has_yielded: false,
        };
        let mut leases = listed(&again);
        leases.retain(|_, lease| lease.lessee != Lessee::Bridge);
        assert_eq!(
            (again.held("web"), leases),
            (vec![address], [(address, lease)].into())
        );
        assert!(
            again.node.status(again.now).attachments[0].names.is_empty(),
            "those were another's names"
        );
    }
}

#[test]
fn the_bridge_addresses_in_the_kernel_replace_the_saved_ones_but_a_reboot_does_not() {
    let mut bench = Bench::new();
    bench.call(Request::Expose {
        cidr: Some("10.32.0.9/24".into()),
    });
    bench.quiet();
    for (in_kernel, expected) in [
        (None, "10.32.0.9/24"),
        (Some("10.32.0.77/24"), "10.32.0.77/24"),
    ] {
        let exposed = in_kernel.iter().map(|net| net.parse().unwrap()).collect();
        bench.node.adopt_kernel(
            &KernelFindings {
                exposed,
                ..KernelFindings::default()
            },
            bench.now,
        );
        bench.quiet();
        assert_eq!(
            bench.node.status(bench.now).exposed,
            [expected.parse().unwrap()]
        );
        assert_eq!(listed(&bench).len(), 1);
    }
}

#[test]
fn the_former_record_restores_later_external_leases_and_ends_released_ones() {
    let mut bench = Bench::new();
    let (kept, released) = (
        allocate(&mut bench, "kept"),
        allocate(&mut bench, "released"),
    );
    let mut former = listed(&bench);
    let later = former.remove(&released).unwrap();
    former.insert(
        OTHER,
        Lease {
            lessee: Lessee::External(Some("later".into())),
            ..later
        },
    );
    let mut again = restarted(&bench);
    again
        .node
        .local
        .containers
        .recover_leases(&former, &mut again.node.peers.addresses, again.now);
    again.quiet();
    assert_eq!(
        ["kept", "released", "later"].map(|id| again.held(id)),
        [vec![kept], vec![], vec![OTHER]]
    );
    assert_eq!(listed(&again), former);
}

/// Restarts a router with a cached record, in which a peer has had a container at `address` for a
/// long time.
fn restarted_with_cached_lease(state: State, address: Ipv4Addr) -> Bench {
    let mut of_peer = State::default();
    of_peer.launch.cluster_id = state.launch.cluster_id;
    let identity = Identity::from_secret([8; 32]);
    let nickname = "there".to_owned();
    let mut peer = Bench::launched(of_peer, None, None, |mesh| MeshConfig {
        identity,
        nickname,
        ..mesh
    });
    peer.links(&[AttachedLink {
        leased_at: Some(1),
        ..standing("old", true, Some(address))
    }]);
    peer.quiet();
    let directory = peer.node.directory();
    let bench = Bench::launched(state, None, None, |mesh| MeshConfig { directory, ..mesh });
    let listed_by_peer = bench
        .node
        .peers
        .network
        .arbiter()
        .listed_by(peer.node.local.settings.me);
    assert_eq!(Vec::from_iter(listed_by_peer), [address]);
    bench
}

#[test]
fn an_own_address_that_only_a_cached_record_lists_is_allocated_last() {
    let mut bench = Bench::new();
    bench.call(Request::Expose {
        cidr: Some("10.32.0.9/24".into()),
    });
    bench.quiet();
    let mut again = restarted_with_cached_lease(bench.node.state(), Ipv4Addr::new(10, 32, 0, 1));
    let allocator = again.node.peers.addresses.allocator().unwrap();
    let subnet = "10.32.0.0/30".parse().ok();
    let given = ["first", "second"].map(|id| allocator.allocate(id, subnet, again.now));
    assert_eq!(
        given,
        [
            Ok(Ipv4Addr::new(10, 32, 0, 2)),
            Ok(Ipv4Addr::new(10, 32, 0, 1))
        ]
    );
}

#[test]
fn a_static_address_that_only_a_cached_record_lists_can_be_claimed() {
    let mut bench = Bench::new();
    allocate(&mut bench, "founder");
    let mut again = restarted_with_cached_lease(bench.node.state(), OTHER);
    let allocator = again.node.peers.addresses.allocator().unwrap();
    assert_eq!(allocator.claim("static", &[OTHER], again.now), Ok(()));
}

#[test]
fn a_cached_lease_is_a_duplicate_only_if_the_saved_lease_has_yielded() {
    let mut bench = Bench::new();
    bench.attached("web");
    let address = bench.held("web")[0];
    for has_yielded in [false, true] {
        let mut state = bench.node.state();
        state.host.listed.get_mut(&address).unwrap().has_yielded = has_yielded;
        let again = restarted_with_cached_lease(state, address);
        assert_eq!(listed(&again)[&address].has_yielded, has_yielded);
        assert_eq!(
            again.node.status(again.now).ipam.duplicates.len(),
            usize::from(has_yielded)
        );
    }
}

#[test]
fn a_bridge_address_outlasts_a_stale_record_but_not_a_lasting_duplicate() {
    let mut bench = Bench::new();
    bench.call(Request::Expose {
        cidr: Some("10.32.0.77/24".into()),
    });
    bench.quiet();
    let older = Lease {
        since: Timestamp(1),
        lessee: Lessee::Container,
        has_yielded: false,
    };
    for (millisecond, is_listed, is_kept) in [
        (0, true, true),
        (400, false, true),
        (5_000, true, true),
        (6_900, true, true),
        (7_000, true, false),
    ] {
        let leases = LeaseList::from_iter(is_listed.then(|| (OTHER, older.clone())));
        let node = &mut bench.node;
        node.peers
            .network
            .arbiter_mut()
            .set(PeerName::from_u64(9), Presence::Reachable, leases);
        let now = bench.now + Duration::from_millis(millisecond);
        node.local
            .containers
            .update_leases(false, &mut node.peers, now);
        assert_eq!(
            node.status(now).exposed == ["10.32.0.77/24".parse().unwrap()],
            is_kept,
            "after {millisecond} ms"
        );
    }
}

#[test]
fn a_bridge_address_waits_for_a_winner_that_still_claims_to_own_it() {
    // At each time: whether the winner's record has the old claim, whether it has the lease, and
    // the outcome.
    let stale_record = [
        (0, true, true, true),
        (10_000, true, true, true),
        (10_100, false, false, true),
    ];
    let real_duplicate = [
        (0, true, true, true),
        (3_000, true, true, true),
        (3_100, false, true, false),
    ];
    let never_updated = [
        (0, true, true, true),
        (29_900, true, true, true),
        (30_000, true, true, false),
    ];
    for steps in [stale_record, real_duplicate, never_updated] {
        let mut bench = Bench::new();
        bench.call(Request::Expose {
            cidr: Some("10.32.0.77/24".into()),
        });
        bench.quiet();
        let (node, winner) = (&mut bench.node, PeerName::from_u64(9));
        let older = Lease {
            since: Timestamp(1),
            lessee: Lessee::Container,
            has_yielded: false,
        };
        for (millisecond, has_claim, is_listed, is_kept) in steps {
            let now = bench.now + Duration::from_millis(millisecond);
            let allocator = node.peers.addresses.allocator().unwrap();
            let mut entries = allocator.published();
            for segment in entries.segments.iter_mut().filter(|_| has_claim) {
                segment.assignment.owner = winner;
                segment.assignment.epoch.grant -= 1;
            }
            let member = Member {
                nickname: "there".to_owned(),
                is_admin: true,
                reachable_since: Some(bench.now),
                entries,
            };
            allocator.set_member(winner, Some(member), now);
            let leases = LeaseList::from_iter(is_listed.then(|| (OTHER, older.clone())));
            node.peers
                .network
                .arbiter_mut()
                .set(winner, Presence::Reachable, leases);
            node.local
                .containers
                .update_leases(false, &mut node.peers, now);
            assert_eq!(
                node.status(now).exposed == ["10.32.0.77/24".parse().unwrap()],
                is_kept,
                "{millisecond} ms of {steps:?}"
            );
        }
    }
}
