//! Scalability tests. `weft-scale` runs the same measurements with a thousand nodes.

use super::*;
use crate::sim::measurements::{change, form, lose_one, miss_half};

const PEERS: usize = 100;
/// Fewer peers, because relay paths are recomputed for every probe.
const PEERS_WITH_HALF: usize = 60;

#[test]
fn all_that_start_together_know_each_other_soon_and_a_change_costs_each_one_message() {
    let mut sim = sim(20);
    let took = form(&mut sim, PEERS).expect("all know each other");
    assert!(took < 5 * SECOND, "{took:?}");
    sim.run_for(30 * SECOND);
    let measurements = change(&mut sim, PEERS, 2 * SECOND);
    assert!(
        measurements.missed == 0 && measurements.slowest < 150 * MILLISECOND,
        "{measurements:?}"
    );
    assert!(measurements.messages <= 1.0, "{measurements:?}");
    let messages = lose_one(&mut sim, PEERS);
    assert!(messages < 10.0, "{messages} messages a router");
}

#[test]
fn with_half_of_all_sessions_missing_a_change_still_reaches_everyone() {
    let mut sim = sim(21);
    miss_half(&mut sim, PEERS_WITH_HALF);
    form(&mut sim, PEERS_WITH_HALF).expect("all know each other");
    sim.run_for(30 * SECOND);
    let measurements = change(&mut sim, PEERS_WITH_HALF, 2 * SECOND);
    assert!(
        measurements.missed == 0 && measurements.slowest < 2 * SECOND,
        "{measurements:?}"
    );
    assert!(measurements.messages < 3.0, "{measurements:?}");
}
