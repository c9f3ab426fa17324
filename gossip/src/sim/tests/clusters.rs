//! How the cluster ID spreads, and what happens when two clusters meet.

use super::*;

fn unfounded(options: NodeOptions) -> NodeOptions {
    NodeOptions {
        cluster_id: None,
        ..options
    }
}

#[test]
fn the_id_of_a_new_cluster_reaches_routers_without_a_session_to_its_founder() {
    let mut sim = sim(1);
    let nodes = [&[][..], &[0], &[1], &[2]].map(|before| sim.add(unfounded(only_towards(before))));
    sim.run_for(10 * SECOND);
    assert_eq!(sim.mesh(nodes[3]).cluster_id(), None);
    let id = sim.act(nodes[0], Mesh::found_cluster);
    assert!(
        sim.run_until(SECOND, |sim| sim.mesh(nodes[3]).cluster_id() == Some(id))
            .is_some()
    );
    assert_eq!(
        sim.act(nodes[3], Mesh::found_cluster),
        id,
        "a member founds no second cluster"
    );
}

#[test]
fn a_founder_that_dies_at_once_leaves_no_peer_with_its_id_but_without_its_entries() {
    for seed in 0..200 {
        let mut sim = sim(seed);
        sim.set_latency(Duration::from_micros(100)..=50 * MILLISECOND);
        let [founder, peer] = [1, 0].map(|other| sim.add(unfounded(towards(&[other]))));
        assert!(
            sim.run_until(SECOND, |sim| sim.mesh(founder).has_session(sim.name(peer)))
                .is_some()
        );
        sim.run_for(10 * MILLISECOND);
        let id = sim.act(founder, Mesh::found_cluster);
        assert!(
            sim.run_until(SECOND, |sim| sim.mesh(peer).cluster_id() == Some(id))
                .is_some()
        );
        sim.kill(founder);
        sim.run_for(5 * SECOND);
        assert!(sim.mesh(peer).startup().stage.has_entries(), "seed {seed}");
    }
}

#[test]
fn a_first_host_that_returns_without_state_is_dialled_within_a_second() {
    for seed in 0..10 {
        let mut sim = sim(seed);
        let first = sim.add(unfounded(NodeOptions::default()));
        sim.add(unfounded(towards(&[first])));
        let id = sim.act(first, Mesh::found_cluster);
        sim.run_for(5 * SECOND);
        sim.kill(first);
        sim.run_for(60 * SECOND);
        sim.restart(first, false);
        assert_eq!(sim.mesh(first).cluster_id(), None);
        let has_joined = |sim: &Sim| sim.mesh(first).cluster_id() == Some(id);
        assert!(
            sim.run_until(1_200 * MILLISECOND, has_joined).is_some(),
            "seed {seed}"
        );
    }
}

#[test]
fn two_clusters_refuse_each_other_and_both_report_it_until_the_dials_end() {
    let mut sim = sim(2);
    let one = sim.add(unfounded(NodeOptions::default()));
    let two = sim.add(unfounded(towards(&[one])));
    assert_ne!(
        sim.act(one, Mesh::found_cluster),
        sim.act(two, Mesh::found_cluster)
    );
    for _ in 0..30 {
        sim.run_for(10 * SECOND);
        let refusals = |node| {
            sim.mesh(node)
                .refusals()
                .map(|(_, refusal)| refusal)
                .collect::<Vec<_>>()
        };
        assert!(matches!(refusals(one)[..], [Refusal::OtherCluster(..)]));
        assert_eq!(refusals(one), refusals(two));
        assert_eq!(
            sim.mesh(one).records().count() + sim.mesh(two).records().count(),
            0
        );
    }
    sim.kill(two);
    sim.run_for(20 * SECOND);
    assert_eq!(sim.mesh(one).refusals().count(), 0);
}

#[test]
fn a_known_peer_that_founded_a_cluster_in_a_partition_is_recognised_despite_its_old_record() {
    let mut sim = sim(3);
    let one = sim.add(unfounded(NodeOptions::default()));
    let two = sim.add(unfounded(towards(&[one])));
    sim.run_for(5 * SECOND);
    sim.cut(one, two);
    sim.run_for(60 * SECOND);
    assert_ne!(
        sim.act(one, Mesh::found_cluster),
        sim.act(two, Mesh::found_cluster)
    );
    sim.heal();
    sim.run_for(30 * SECOND);
    assert!(
        sim.mesh(one).is_of_other_cluster(sim.name(two))
            && sim.mesh(two).is_of_other_cluster(sim.name(one))
    );
}
