//! Several sites, joined by gateways.

use super::*;
use crate::sim::measurements::{change, form_sites};

fn node(site: &str, gateway: bool, targets: &[NodeId]) -> NodeOptions {
    NodeOptions {
        site: site.into(),
        gateway,
        ..towards(targets)
    }
}

/// Two sites of three: 0 to 2 and 3 to 5. The first two of each are gateways.
fn start_two_sites(sim: &mut Sim) -> Vec<NodeId> {
    vec![
        sim.add(node("east", true, &[])),
        sim.add(node("east", true, &[0])),
        sim.add(node("east", false, &[0])),
        sim.add(node("west", true, &[0, 1])),
        sim.add(node("west", true, &[0, 3])),
        sim.add(node("west", false, &[3])),
    ]
}

fn two_sites(sim: &mut Sim) -> Vec<NodeId> {
    let nodes = start_two_sites(sim);
    sim.run_until(10 * SECOND, |sim| connected(sim, &nodes))
        .expect("all nodes reach each other");
    sim.run_for(5 * SECOND);
    nodes
}

#[test]
fn only_gateways_connect_sites_and_all_peers_are_reachable() {
    let mut sim = sim(30);
    let nodes = two_sites(&mut sim);
    assert!(connected(&sim, &nodes));
    assert_eq!(
        [0, 1, 2, 3, 4, 5].map(|node| sessions(&sim, node)),
        [4, 4, 2, 4, 4, 2]
    );
    let far = sim.name(5);
    let routes: Vec<_> = sim
        .mesh(2)
        .relay_paths(far, BTreeSet::new(), |_, _| true)
        .collect();
    assert!(
        routes.len() == 2 && routes.iter().all(|route| route.len() == 2),
        "over two pairs of gateways: {routes:?}"
    );
    set_value(&mut sim, 2, Some(1));
    sim.run_for(SECOND / 10);
    assert!((0..6).all(|node| value_at(&sim, node) == Some(1)));
}

#[test]
fn a_change_crosses_between_two_sites_once() {
    let mut sim = sim(31);
    two_sites(&mut sim);
    for owner in 0..6 {
        let before: u64 = (0..6).map(|node| sim.mesh(node).counters().changes).sum();
        publish(&mut sim, owner, 7);
        sim.run_for(SECOND / 10);
        assert!((0..6).all(|at| at == owner || knows_entry(&sim, at, owner, 7)));
        let after: u64 = (0..6).map(|node| sim.mesh(node).counters().changes).sum();
        assert_eq!(after - before, 5, "each of the others gets it once");
    }
}

#[test]
fn a_dead_gateway_is_replaced_and_a_dead_peer_is_known_in_the_other_site() {
    let mut sim = sim(32);
    two_sites(&mut sim);
    let [gateway, peer] = [0, 2].map(|node| sim.name(node));
    sim.kill(0);
    sim.run_for(5 * SECOND);
    assert!(!sim.mesh(5).reaches(gateway) && sim.mesh(5).reaches(peer));
    publish(&mut sim, 2, 7);
    sim.run_for(SECOND / 10);
    assert!((3..6).all(|at| knows_entry(&sim, at, 2, 7)));
    sim.kill(2);
    let took = sim
        .run_until(10 * SECOND, |sim| !sim.mesh(5).reaches(peer))
        .expect("noticed");
    assert!(took < 4 * SECOND, "{took:?}");
    sim.restart(0, true);
    sim.restart(2, true);
    let back = |sim: &Sim| sim.mesh(5).reaches(gateway) && sim.mesh(5).reaches(peer);
    sim.run_until(10 * SECOND, back).expect("both are back");
}

#[test]
fn a_peer_of_another_site_is_refused_unless_both_are_gateways() {
    let mut sim = sim(33);
    let first = sim.add(node("east", false, &[]));
    let second = sim.add(node("west", true, &[0]));
    let reports = sim.run_for(SECOND);
    assert!(!connected(&sim, &[first, second]));
    for at in [first, second] {
        let refusals = reports.iter().filter(|(node, _)| *node == at);
        let says = |output: &Output| {
            matches!(
                output,
                Output::Refused {
                    reason: ConnectionError::Refused(Refusal::OtherSite(..)),
                    ..
                }
            )
        };
        assert_eq!(refusals.filter(|(_, output)| says(output)).count(), 1);
    }
}

#[test]
fn a_removed_peer_is_forgotten_in_all_sites() {
    let mut sim = sim(34);
    two_sites(&mut sim);
    let gone = sim.name(2);
    sim.kill(2);
    sim.run_for(5 * SECOND);
    sim.act(5, |mesh, now| mesh.remove(gone, now));
    sim.run_for(SECOND / 10);
    assert!(
        [0, 1, 3, 4, 5]
            .iter()
            .all(|node| sim.mesh(*node).record(gone).is_none())
    );
}

#[test]
fn a_router_that_leaves_is_forgotten_in_all_sites_and_nothing_is_sent_through_it_any_more() {
    for leaver in [0, 2] {
        let mut sim = sim(37);
        two_sites(&mut sim);
        let name = sim.name(leaver);
        sim.act(leaver, |mesh, now| mesh.leave(None, now));
        sim.run_for(SECOND / 10);
        let rest: Vec<_> = (0..6).filter(|node| *node != leaver).collect();
        let knows = |node: &&NodeId| sim.mesh(**node).record(name).is_some();
        assert_eq!(
            rest.iter().filter(knows).collect::<Vec<_>>(),
            Vec::<&NodeId>::new()
        );
        sim.run_for(5 * SECOND);
        for owner in &rest {
            publish(&mut sim, *owner, 7);
            sim.run_for(SECOND / 10);
            assert!(
                rest.iter()
                    .all(|at| at == owner || knows_entry(&sim, *at, *owner, 7)),
                "{leaver}, {owner}"
            );
        }
    }
}

#[test]
fn a_site_that_was_cut_off_for_an_hour_agrees_five_seconds_after_it_returns() {
    const PEERS: usize = 12;
    let mut sim = sim(35);
    sim.set_distance(50 * MILLISECOND, 0.01);
    form_sites(&mut sim, 3, PEERS).expect("all know each other");
    let all: Vec<_> = (0..3 * PEERS).collect();
    let (alone, rest) = all.split_at(PEERS);
    sim.partition(alone, rest);
    sim.run_for(3600 * SECOND);
    assert!(!sim.mesh(rest[0]).reaches(sim.name(alone[0])));
    let changed: Vec<_> = all.iter().copied().filter(|node| node % 2 == 0).collect();
    for node in &changed {
        publish(&mut sim, *node, 7);
    }
    sim.run_for(SECOND);
    sim.heal();
    let met = |sim: &Sim| {
        rest.iter().any(|one| {
            alone
                .iter()
                .any(|two| sim.mesh(*one).has_session(sim.name(*two)))
        })
    };
    sim.run_until(120 * SECOND, met)
        .expect("the gateways find each other again");
    let agree = |sim: &Sim| {
        all.iter().all(|at| {
            changed
                .iter()
                .all(|of| at == of || knows_entry(sim, *at, *of, 7))
        })
    };
    let took = sim
        .run_until(30 * SECOND, agree)
        .expect("all nodes converge");
    assert!(took < 5 * SECOND, "{took:?}");
}

#[test]
fn a_change_reaches_eight_sites_within_two_seconds() {
    const PEERS: usize = 8;
    let mut sim = sim(36);
    sim.set_distance(100 * MILLISECOND, 0.01);
    form_sites(&mut sim, 8, PEERS).expect("all know each other");
    sim.run_for(30 * SECOND);
    let measurements = change(&mut sim, 8 * PEERS, 2 * SECOND);
    assert!(
        measurements.missed == 0 && measurements.messages <= 1.0,
        "{measurements:?}"
    );
}

#[test]
fn whatever_the_order_of_events_two_sites_that_start_together_find_each_other() {
    for seed in 0..100 {
        let mut sim = sim(seed);
        let nodes = start_two_sites(&mut sim);
        let took = sim.run_until(5 * SECOND, |sim| connected(sim, &nodes));
        assert!(took.is_some(), "seed {seed}");
    }
}

/// Both dial after a restart, so for a moment they have two sessions, and may use different ones.
#[test]
fn a_peer_learns_of_a_departure_at_any_moment_after_its_restart() {
    for site in ["east", "west"] {
        for (seed, leaver) in (0..200).zip([0, 1].into_iter().cycle()) {
            let mut sim = sim(seed);
            sim.set_latency(MILLISECOND..=20 * MILLISECOND);
            sim.add(node("east", true, &[1]));
            sim.add(node(site, true, &[0]));
            sim.run_for(5 * SECOND);
            let stayer = 1 - leaver;
            sim.restart(stayer, true);
            sim.run_for(20 * MILLISECOND);
            sim.run_until(10 * SECOND, |sim| full(sim, &[0, 1]))
                .expect("they meet again");
            sim.run_for(u32::try_from(seed).unwrap() * MILLISECOND);

            sim.act(leaver, |mesh, now| mesh.leave(None, now));
            sim.run_for(SECOND);
            let has_left = sim.mesh(stayer).has_left_by_itself(sim.name(leaver));
            assert!(has_left, "seed {seed}, in {site}");
        }
    }
}
