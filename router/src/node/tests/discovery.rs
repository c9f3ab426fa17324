//! The listings of local containers, and the updates for the discovery socket.

use weft_api::{DISCOVER_LABEL, Listing};

use super::*;
use crate::containers::budget::unpublished;
use crate::containers::entries::Container;
use crate::containers::listings::Discoverable;

impl Bench {
    /// Attaches a container whose listing has a label of this length.
    fn listed(&mut self, id: &str, length: usize) {
        self.attached(id);
        let labels = [(DISCOVER_LABEL, "true"), ("rule", &"`".repeat(length))];
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
        self.call(Request::SetListing {
            id: id.to_owned(),
            listing: Box::new(Listing::of(&labels.into()).unwrap()),
        });
        self.quiet();
    }

    /// Counts the containers and the listings in the record.
    fn in_record(&self) -> [usize; 2] {
        let entries = &self.node.peers.network.mesh.own_record().entries;
        [
            entries.readable::<Container>().count(),
            entries.readable::<Discoverable>().count(),
        ]
    }
}

#[test]
fn a_listing_beyond_the_budget_is_reported_and_displaces_nothing() {
    let mut bench = Bench::new();
    bench.listed("huge", 49 << 10);
    for number in 0..8 {
        bench.listed(&format!("c{number}"), 45 << 10);
    }
    assert_eq!(bench.in_record(), [9, 7]);
    bench.assert_problem(Code::LabelsTooLarge);
    let problems = unpublished(&bench.node.local.containers, &bench.node.peers.network.mesh);
    let subjects = Vec::from_iter(problems.map(|problem| problem.subject));
    assert_eq!(subjects, ["c7", "huge"]);
}

#[test]
fn without_clients_a_change_causes_no_update_and_no_timer() {
    let mut bench = Bench::new();
    bench.listed("web", 10);
    assert!(bench.node.poll_discovery(bench.now).is_none());
    assert_eq!(bench.node.local.discovery.poll_timeout(), None);

    bench.node.subscribe_discovery(true);
    assert!(bench.node.poll_discovery(bench.now).is_some());
    assert!(bench.node.poll_discovery(bench.now).is_none());
    bench.listed("db", 10);
    assert!(bench.node.poll_discovery(bench.now).is_some());

    bench.node.subscribe_discovery(false);
    bench.listed("cache", 10);
    assert!(bench.node.poll_discovery(bench.now).is_none());
}
