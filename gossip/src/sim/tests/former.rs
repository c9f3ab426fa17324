//! The records of earlier runs, which peers return to their owner.

use super::*;

/// Restarts a node, lets it sync, and returns the samples in the earlier records that its peer has
/// sent.
fn restart(sim: &mut Sim, node: NodeId, lacks_entries: bool) -> Vec<u64> {
    sim.restart(node, true);
    sim.act(node, |mesh, now| {
        mesh.take_earlier_entries(); // from the saved directory
        mesh.set_recovering(true, now);
        mesh.send_record_entries(now);
    });
    sim.run_for(Duration::from_secs(10));
    sim.act(node, |mesh, now| mesh.set_recovering(lacks_entries, now));
    sim.run_for(Duration::from_secs(10));
    let earlier = sim.act(node, |mesh, _| mesh.take_earlier_entries());
    earlier
        .iter()
        .filter_map(|entries| entries.get::<SampleEntry>(&1).readable())
        .map(|sample| sample.0)
        .collect()
}

#[test]
fn a_peer_keeps_the_former_record_over_any_number_of_starts_until_its_owner_has_recovered() {
    let mut sim = sim(1);
    let peer = sim.add(NodeOptions::default());
    let owner = sim.add(towards(&[peer]));
    sim.act(owner, |mesh, now| mesh.set(&1, Some(&SampleEntry(7)), now));
    sim.run_for(Duration::from_secs(10));
    for lacks_entries in [true, true, true, false] {
        assert!(restart(&mut sim, owner, lacks_entries).contains(&7));
    }
    assert!(restart(&mut sim, owner, false).is_empty());
}
