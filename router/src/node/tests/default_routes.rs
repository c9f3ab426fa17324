//! Tests of a host that gives all its containers a default route.

use super::*;

#[test]
fn repeated_attaches_share_one_write_and_leave_the_rest_of_the_host_alone() {
    let mut bench = Bench::new();
    let ids = ["a", "b", "c", "d"];
    ids.iter().for_each(|id| bench.attached(id));
    bench.call(Request::Expose { cidr: None });
    bench.quiet();

    for (call, id) in (100..).zip(ids) {
        let request = Request::Attach(attach(id));
        bench.node.handle_call(CallId(call), request, bench.now);
    }
    let changes = bench.node.local.containers.changes();
    assert!(!bench.node.updates.needs_host() && !changes.any);
    assert_eq!(
        words(&bench.drain()),
        ["attach", "attach", "attach", "attach", "persist"]
    );
    let saved = bench.node.state().attachments;
    assert!(saved.iter().all(|attachment| attachment.has_gateway));
}

#[test]
fn a_container_that_is_detached_before_its_turn_is_not_attached_again() {
    let mut bench = Bench::new();
    bench.attached("gone");
    let key = bench.node.state().attachments.remove(0).key.clone();
    assert!(bench.node.lacking_default_route(&key).is_some());
    bench.call(Request::Detach {
        id: Some("gone".into()),
        netns: String::new(),
        netns_inode: None,
    });
    assert!(bench.node.lacking_default_route(&key).is_none());
}
