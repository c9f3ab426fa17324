//! Stolen, lost and mistyped secrets.

use super::*;

const NEW: ClusterKey = ClusterKey::Secret([0xb6; 32]);

/// Does what `weft join` does on a member with a token of `admin`.
fn follow(sim: &mut Sim, member: NodeId, admin: NodeId) {
    let token = issue(sim, admin, ONE_HOST);
    let previous = sim
        .mesh(admin)
        .trusted_keys()
        .get(1)
        .copied()
        .map(ClusterKey::Public);
    set_keys(sim, member, public(NEW), previous);
    sim.act(member, |mesh, now| mesh.join(&token, now)).unwrap();
    sim.run_for(3 * SECOND);
}

fn agree(sim: &Sim, nodes: &[NodeId], value: u64) -> bool {
    let hash = |node: NodeId| sim.mesh(node).cluster_entries().hash();
    full(sim, nodes)
        && nodes
            .iter()
            .all(|node| value_at(sim, *node) == Some(value) && hash(*node) == hash(nodes[0]))
}

#[test]
fn a_rotation_loses_no_session_and_shuts_out_a_stolen_admin_with_the_hosts_that_it_has_added() {
    let mut sim = sim(1);
    cluster(&mut sim, 3, 2);
    let honest = [0, 1, 3, 4];
    let token = issue(&mut sim, 2, ONE_HOST);
    let accomplice = join(&mut sim, &token, &[2]);
    [0, 1]
        .into_iter()
        .for_each(|admin| set_keys(&mut sim, admin, NEW, Some(SECRET)));
    set_value(&mut sim, 0, Some(1));
    follow(&mut sim, 3, 0);
    assert_eq!(
        value_at(&sim, 4),
        Some(1),
        "a change reaches the hosts that lack the new key"
    );
    follow(&mut sim, 4, 1);
    set_keys(&mut sim, 0, NEW, None);
    sim.run_for(10 * MILLISECOND);
    // The second admin still has both secrets in its file, and the thief has seen the new public
    // key.
    set_value(&mut sim, 2, Some(66));
    set_keys(&mut sim, 2, public(NEW), Some(SECRET));
    sim.run_for(60 * SECOND);
    assert!(
        honest
            .iter()
            .all(|node| sim.mesh(*node).counters().sessions_lost == 2)
    );
    sim.restart(1, true);
    sim.run_for(60 * SECOND);
    assert!(
        agree(&sim, &honest, 1) && is_out(&sim, &honest, 2) && is_out(&sim, &honest, accomplice)
    );
}

#[test]
fn a_host_that_was_off_discards_what_the_old_secret_has_signed_since() {
    // The late host is an admin or a member. It gets the new key while it is cut off or not, in one
    // step or two.
    for (late, is_cut_off, has_overlap) in [
        (1, false, false),
        (1, true, false),
        (1, true, true),
        (1, false, true),
        (3, true, false),
    ] {
        let mut sim = sim(2);
        cluster(&mut sim, 3, 1);
        set_value(&mut sim, 0, Some(1));
        sim.run_for(SECOND);
        [1, 3]
            .into_iter()
            .for_each(|node| power_off(&mut sim, node));
        set_keys(&mut sim, 0, NEW, Some(SECRET));
        set_keys(&mut sim, 0, NEW, None);
        sim.boot(late);
        sim.run_for(20 * SECOND);
        set_value(&mut sim, 2, Some(66));
        let backdoor = ClusterEntry::new(&9, Some(&SampleEntry(66)));
        sim.act(2, |mesh, now| mesh.set_cluster_entry(backdoor, now))
            .unwrap();
        sim.act(2, |mesh, now| mesh.renew_cluster_entries(|_| true, now))
            .unwrap();
        lock_out(&mut sim, 2, 0);
        sim.run_for(SECOND);
        assert_eq!(value_at(&sim, late), Some(66));
        if is_cut_off {
            sim.cut(0, late);
        }
        if has_overlap {
            set_keys(&mut sim, late, NEW, Some(SECRET));
            sim.run_for(20 * SECOND);
        } else if late == 1 {
            skew(&mut sim, late, -1_000_000);
        }
        if late == 1 {
            set_keys(&mut sim, late, NEW, None)
        } else {
            follow(&mut sim, late, 0)
        }
        sim.run_for(20 * SECOND);
        sim.heal();
        sim.run_for(90 * SECOND);
        assert!(
            agree(&sim, &[0, late], 1) && is_out(&sim, &[0, late], 2),
            "{late} {is_cut_off} {has_overlap}"
        );
        assert_eq!(sim.mesh(0).cluster_entries().in_force().count(), 1);
    }
}

#[test]
fn members_replace_a_lost_secret_and_keep_their_entries() {
    let mut sim = sim(3);
    cluster(&mut sim, 1, 2);
    set_value(&mut sim, 0, Some(1));
    sim.run_for(SECOND);
    sim.kill(0);
    set_keys(&mut sim, 1, NEW, Some(public(SECRET)));
    follow(&mut sim, 2, 1);
    set_keys(&mut sim, 1, NEW, None);
    let token = issue(&mut sim, 1, ONE_HOST);
    let new = join(&mut sim, &token, &[2]);
    sim.run_for(2 * TTL);
    assert!(agree(&sim, &[1, 2, new], 1) && sim.mesh(2).counters().sessions_lost == 1);
}

#[test]
fn admins_that_replace_the_secret_in_one_step_find_each_other_again() {
    let mut sim = sim(4);
    let nodes = cluster(&mut sim, 3, 0);
    set_value(&mut sim, 0, Some(1));
    for node in &nodes {
        sim.run_for(30 * SECOND);
        *sim.node_options(*node) = NodeOptions {
            keyring: Keyring::new(NEW),
            ..towards(&[])
        };
        sim.restart(*node, true);
        assert_eq!(value_at(&sim, *node), Some(1));
    }
    sim.run_until(10 * SECOND, |sim| agree(sim, &nodes, 1))
        .unwrap();
}

#[test]
fn a_start_with_a_wrong_secret_forgets_no_entry_and_no_lockout() {
    for members in [1, 2] {
        let mut sim = sim(5);
        let mut nodes = cluster(&mut sim, 1, members);
        set_value(&mut sim, 0, Some(1));
        let removed = nodes.pop().unwrap();
        lock_out(&mut sim, 0, removed);
        for key in [NEW, SECRET] {
            sim.run_for(30 * SECOND);
            sim.node_options(0).keyring = Keyring::new(key);
            sim.restart(0, true);
        }
        sim.run_for(60 * SECOND);
        assert!(agree(&sim, &nodes, 1) && is_out(&sim, &nodes, removed));
    }
}
