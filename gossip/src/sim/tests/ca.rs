//! Clusters with a CA: unauthorized routers that know the secret, revoked routers that return, and forged gossip.

use super::*;

/// A node that trusts the CA.
fn under_ca(targets: &[NodeId]) -> NodeOptions {
    NodeOptions { ca: Some(*Sim::ca().signing_key()), ..towards(targets) }
}

/// Submits the CA's authorization or revocation of the node `about` at the node `at`.
fn submit(sim: &mut Sim, at: NodeId, about: NodeId, authorizes: bool) {
    let entry = sim.membership_entry(about, authorizes);
    sim.act(at, |mesh, now| mesh.set_cluster_entry(entry, now)).expect("all routers trust this CA");
}

/// A full mesh of authorized nodes.
fn cluster(sim: &mut Sim, count: usize) -> Vec<NodeId> {
    let nodes: Vec<_> =
        (0..count).map(|node| sim.add(under_ca(if node == 0 { &[] } else { &[0] }))).collect();
    nodes.iter().for_each(|node| submit(sim, 0, *node, true));
    sim.run_until(30 * SECOND, |sim| full(sim, &nodes)).expect("a full mesh within 30 s");
    sim.run_for(2 * SECOND);
    nodes
}

#[test]
fn a_router_with_the_secret_gets_no_session_until_the_ca_authorizes_it() {
    let mut sim = sim(31);
    let mut nodes = cluster(&mut sim, 4);
    let late = sim.add(under_ca(&[1]));
    sim.run_for(60 * SECOND);
    assert_eq!(sessions(&sim, late), 0);
    assert!(nodes.iter().all(|node| sim.mesh(*node).record(sim.name(late)).is_none()));
    let errors: Vec<_> = sim.mesh(late).connections().filter_map(|view| view.error).collect();
    assert!(
        errors.iter().any(|error| matches!(error, ConnectionError::Refused(Refusal::NotAuthorized(_)))),
        "{errors:?}"
    );
    // The authorization is submitted at a different router than the one that the new node dials.
    submit(&mut sim, 3, late, true);
    nodes.push(late);
    let took = sim.run_until(30 * SECOND, |sim| full(sim, &nodes)).expect("it is let in");
    assert!(took < 10 * SECOND, "{took:?}");
}

#[test]
fn a_revoked_router_is_out_everywhere_at_once_and_does_not_come_back() {
    let mut sim = sim(32);
    let nodes = cluster(&mut sim, 6);
    let (revoked, name) = (4, sim.name(4));
    submit(&mut sim, 2, revoked, false);
    let rest: Vec<_> = nodes.into_iter().filter(|node| *node != revoked).collect();
    let out = |sim: &Sim| {
        rest.iter().all(|node| !sim.mesh(*node).reaches(name) && sim.mesh(*node).record(name).is_none())
    };
    let took = sim.run_until(SECOND, out).expect("out within a second");
    assert!(took < 100 * MILLISECOND, "{took:?}");
    // The revoked router knows the secret and all addresses, and restarts with and without its state.
    for with_memory in [true, false] {
        sim.restart(revoked, with_memory);
        sim.run_for(60 * SECOND);
        assert!(out(&sim) && sessions(&sim, revoked) == 0);
    }
    // A router that restarts from its saved state also keeps the revoked router out.
    sim.restart(rest[0], true);
    sim.run_for(20 * SECOND);
    assert!(out(&sim) && full(&sim, &rest));
    let refused = sim.act(1, |mesh, now| {
        mesh.set_cluster_entry(
            Membership::Authorized.of(Identity::simulated([9; 32]).signing_key(), &Sim::ca(), Sim::CLUSTER),
            now,
        )
    });
    assert_eq!(refused, Ok(()), "others can still be admitted");
}

#[test]
fn a_member_can_remove_no_peer_and_forge_no_cluster_entry() {
    let mut sim = sim(33);
    let nodes = cluster(&mut sim, 4);
    let (victim, thief) = (sim.name(1), Identity::simulated([7; 32]));
    let key = sim.mesh(0).record(victim).unwrap().signing_key;
    sim.act(3, |mesh, now| mesh.remove(victim, now));
    let forged = Membership::Revoked.of(&key, &thief, Sim::CLUSTER);
    assert!(sim.act(3, |mesh, now| mesh.set_cluster_entry(forged, now)).is_err());
    sim.run_for(20 * SECOND);
    assert!(full(&sim, &nodes));
}

/// The nodes that still know a peer.
fn knowing(sim: &Sim, nodes: &[NodeId], peer: PeerName) -> Vec<NodeId> {
    nodes.iter().copied().filter(|node| sim.mesh(*node).record(peer).is_some()).collect()
}

#[test]
fn a_removal_is_believed_only_by_routers_that_have_lost_the_peer_themselves() {
    let mut sim = sim(35);
    let nodes = cluster(&mut sim, 5);
    // The last node is authorized but does not trust the CA itself, so it can issue any removal.
    sim.node_options(4).ca = None;
    sim.restart(4, true);
    sim.run_until(30 * SECOND, |sim| full(sim, &nodes)).expect("a full mesh");
    let (victim, honest) = (sim.name(1), [0, 2, 3]);
    sim.act(4, |mesh, now| mesh.remove(victim, now));
    sim.run_for(60 * SECOND);
    assert!(honest.iter().all(|node| sim.mesh(*node).reaches(victim)));
    // The victim goes down: briefly at first, then permanently.
    sim.kill(1);
    sim.run_for(10 * SECOND);
    sim.act(4, |mesh, now| mesh.remove(victim, now));
    sim.run_for(10 * SECOND);
    assert_eq!(knowing(&sim, &honest, victim), honest, "it may be restarting");
    sim.run_for(60 * SECOND);
    assert!(knowing(&sim, &honest, victim).is_empty());
    sim.restart(1, true);
    sim.run_until(30 * SECOND, |sim| full(sim, &nodes)).expect("it is a member again");
}

#[test]
fn only_the_majority_partition_can_remove_a_peer() {
    let mut sim = sim(36);
    let nodes = cluster(&mut sim, 5);
    sim.partition(&[0, 1], &[2, 3, 4]);
    sim.run_for(90 * SECOND);
    let (small, large) = (sim.name(0), sim.name(2));
    sim.act(0, |mesh, now| mesh.remove(large, now));
    sim.act(2, |mesh, now| mesh.remove(small, now));
    sim.run_for(SECOND);
    assert_eq!(knowing(&sim, &[0, 1], large), [0, 1]);
    assert!(knowing(&sim, &[2, 3, 4], small).is_empty());
    sim.heal();
    sim.run_until(60 * SECOND, |sim| full(sim, &nodes)).expect("all are members again");
}

#[test]
fn the_routers_of_a_running_cluster_are_authorized_before_the_first_gets_the_ca() {
    let mut sim = sim(34);
    let nodes = mesh_of(&mut sim, 4);
    nodes.iter().for_each(|node| submit(&mut sim, 0, *node, true));
    sim.run_for(SECOND);
    for node in &nodes {
        sim.node_options(*node).ca = Some(*Sim::ca().signing_key());
        sim.restart(*node, true);
        sim.run_until(10 * SECOND, |sim| full(sim, &nodes)).expect("the mesh stays complete");
    }
    let stranger = sim.add(towards(&[0]));
    sim.run_for(20 * SECOND);
    assert_eq!(sessions(&sim, stranger), 0);
}

#[test]
fn the_mesh_and_its_entries_survive_a_rolling_change_of_the_ca_key() {
    let mut sim = sim(37);
    let nodes = cluster(&mut sim, 4);
    sim.act(0, Mesh::found_cluster);
    sim.run_for(5 * SECOND);
    let (old, new) = (Sim::ca(), Identity::simulated([0xb6; 32]));
    let set = |sim: &mut Sim, at, entry| sim.act(at, |mesh, now| mesh.set_cluster_entry(entry, now));
    let signed = |value, ca| ClusterEntry::new(&0, Some(&SampleEntry(value)), value).signed(ca, Sim::CLUSTER);
    set(&mut sim, 0, signed(1, &old)).unwrap();
    for node in &nodes {
        let key = sim.mesh(*node).own_record().signing_key;
        set(&mut sim, 0, Membership::Authorized.of(&key, &new, Sim::CLUSTER)).unwrap();
    }
    sim.run_for(SECOND);
    for node in &nodes[..3] {
        sim.node_options(*node).ca = Some(*new.signing_key());
        sim.restart(*node, true);
        sim.run_until(10 * SECOND, |sim| full(sim, &nodes)).expect("the mesh stays complete");
        assert_eq!(value_at(&sim, *node), Some(1));
    }
    // The last router still obeys the old key, and gossips what that key signs.
    set(&mut sim, 3, signed(2, &old)).unwrap();
    sim.run_for(60 * SECOND);
    assert!(nodes[..3].iter().all(|node| value_at(&sim, *node) == Some(1)));

    let entries = sim.mesh(1).cluster_entries();
    let renewal = ClusterEntry::renewal(entries.renewable().cloned(), entries.next_version());
    let renewal: Vec<_> = renewal.into_iter().map(|entry| entry.signed(&new, Sim::CLUSTER)).collect();
    sim.act(1, |mesh, now| mesh.renew_cluster_entries(&renewal, now)).unwrap();
    sim.node_options(3).ca = Some(*new.signing_key());
    sim.restart(3, true);
    let agree = |sim: &Sim| {
        let hash = |node: &NodeId| sim.mesh(*node).cluster_entries().hash();
        nodes.iter().all(|node| value_at(sim, *node) == Some(1) && hash(node) == hash(&0))
    };
    sim.run_until(60 * SECOND, agree).expect("all routers have the renewed entries");
}
