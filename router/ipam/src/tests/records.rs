//! What an allocator takes from the record of another router.

use weft_gossip::{ClusterId, RecordEntries};

use super::world::{World, name};
use crate::{AllocatorEntries, Member, address::Span, ring::Segment};

/// Creates a bootstrapped cluster of three admins.
fn cluster() -> World {
    let mut world = World::mesh(50, 3, "10.32.0.0/26");
    world.get(0, "a").unwrap();
    world.run(500);
    world
}

#[test]
fn a_record_is_read_without_the_segments_outside_its_range() {
    let published = cluster().live(0).published();
    let outside = Segment {
        span: Span::ALL,
        ..published.segments[0]
    };
    let mut record = RecordEntries::default();
    let segments = published.segments.iter().chain([&outside]);
    record.set_all(segments.map(|segment| (segment.span.first(), *segment)));
    assert_eq!(AllocatorEntries::read(&record), None, "no summary");
    record.set(&(), Some(&published.summary));
    assert_eq!(AllocatorEntries::read(&record), Some(published));
}

#[test]
fn a_grant_is_merged_and_saved_unless_it_is_from_another_cluster() {
    for is_ours in [true, false] {
        let mut world = cluster();
        let now = world.now;
        let mut entries = world.live(1).published();
        entries.segments = world.ring(1).grant(Span::ALL, name(1), name(2));
        if !is_ours {
            entries.summary.cluster = Some(ClusterId::from_bytes([1; 16]));
        }
        let member = Member {
            nickname: "host1".to_owned(),
            is_admin: true,
            reachable_since: Some(now),
            entries,
        };
        let allocator = world.allocator(0);
        allocator.set_member(name(1), Some(member), now);
        allocator.advance(now);
        assert_eq!(allocator.owners().contains_key(&name(1)), !is_ours);
        assert_eq!(allocator.take_changes().may_save, is_ours);
    }
}

#[test]
fn a_claim_is_outdated_once_the_address_has_another_owner() {
    let mut world = cluster();
    let address = world.get(1, "b").unwrap();
    assert!(!world.live(0).has_outdated_claim(name(1), address));
    world.release(1, "b");
    let stale = world.live(1).published();
    world.claim(2, "c", &address.to_string()).unwrap();
    world.run(500);
    assert!(!world.live(0).has_outdated_claim(name(1), address));
    world.lie(1, stale);
    world.run(500);
    assert!(world.live(0).has_outdated_claim(name(1), address));
}
