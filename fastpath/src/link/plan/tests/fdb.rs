//! Tests the planning of FDB and neighbour entries.

use super::*;

const ONE: &str = "192.0.2.1";

/// Returns a converged host with VXLAN and no peers.
fn alone() -> (Desired, Actual) {
    let desired = Desired {
        vxlan: Some(Vxlan::new(6784, 7, MacAddr::vxlan_of(7))),
        ..desired_state()
    };
    let mut actual = Actual::default();
    let changes = plan(&desired, &actual).unwrap();
    run(&mut actual, &changes);
    (desired, actual)
}

/// Sets the desired peers, applies the plan and returns it.
fn step(desired: &mut Desired, actual: &mut Actual, remotes: &[(RemoteId, Remote)]) -> Vec<String> {
    desired.remotes = remotes.iter().cloned().collect();
    let changes = plan(desired, actual).unwrap();
    run(actual, &changes);
    assert_eq!(plan(desired, actual), Ok(Plan::default()));
    changes.lines()
}

#[test]
fn a_peer_has_entries_in_all_tables_and_another_datapath_changes_only_what_differs() {
    let (mut desired, mut actual) = alone();
    let mut next = |remotes: &[(RemoteId, Remote)]| step(&mut desired, &mut actual, remotes);
    assert_eq!(
        next(&[remote(1, ONE, Some(Uplink::Fastpath))]),
        [
            "VXLAN: 06:77:00:00:00:01 is behind 192.0.2.1:6784",
            "VXLAN: 0a:58:0a:20:00:01 is behind 192.0.2.1:6784",
            "VXLAN: flooded frames go to 192.0.2.1:6784",
            "bridge: 06:77:00:00:00:01 is behind VXLAN",
            "bridge: 0a:58:0a:20:00:01 is behind VXLAN",
            "ARP: 10.32.0.1 has 0a:58:0a:20:00:01",
        ]
    );
    let to_sleeve = [
        "bridge: 0a:58:0a:20:00:01 is behind sleeve",
        "remove: VXLAN: flooded frames go to 192.0.2.1:6784",
        "remove: VXLAN: 0a:58:0a:20:00:01 is behind 192.0.2.1:6784",
    ];
    assert_eq!(next(&[remote(1, ONE, Some(Uplink::Sleeve))]), to_sleeve);
    assert_eq!(
        next(&[remote(1, ONE, None)]),
        Vec::<String>::new(),
        "the router drops the frames"
    );
    assert_eq!(
        next(&[remote(1, ONE, Some(Uplink::Fastpath))]),
        [
            "VXLAN: 0a:58:0a:20:00:01 is behind 192.0.2.1:6784",
            "VXLAN: flooded frames go to 192.0.2.1:6784",
            "bridge: 0a:58:0a:20:00:01 is behind VXLAN",
        ]
    );
    assert_eq!(
        next(&[remote(1, "192.0.2.9", Some(Uplink::Fastpath))]),
        [
            "VXLAN: 06:77:00:00:00:01 is behind 192.0.2.9:6784",
            "VXLAN: 0a:58:0a:20:00:01 is behind 192.0.2.9:6784",
            "VXLAN: flooded frames go to 192.0.2.9:6784",
            "remove: VXLAN: flooded frames go to 192.0.2.1:6784",
        ]
    );
    assert_eq!(next(&[]).len(), 6);
}

#[test]
fn an_address_that_was_learned_on_a_local_port_is_left_there() {
    let (mut desired, mut actual) = alone();
    let (_, peer) = remote(1, ONE, Some(Uplink::Fastpath));
    let mac = *peer.endpoints.keys().next().unwrap();
    actual.learned.insert(mac, "wv01".to_owned());
    let changes = step(
        &mut desired,
        &mut actual,
        &[remote(1, ONE, Some(Uplink::Fastpath))],
    );
    assert!(
        !changes.contains(&format!("bridge: {mac} is behind VXLAN")),
        "{changes:?}"
    );
    assert!(actual.learned.contains_key(&mac));
    actual.learned.clear();
    assert_eq!(
        plan(&desired, &actual).unwrap().lines(),
        [format!("bridge: {mac} is behind VXLAN")]
    );
}

#[test]
fn a_peer_cannot_claim_our_own_or_a_reserved_mac() {
    let own = MacAddr::from_peer(9 << 32);
    let (id, mut peer) = remote(1, ONE, Some(Uplink::Fastpath));
    let before = Fdb::of([(id, &peer)], Some(own));
    let host_veth = MacAddr::for_host_veth([10, 32, 0, 1].into(), true);
    for mac in [
        own,
        MacAddr::ZERO,
        MacAddr::BROADCAST,
        MacAddr::vxlan_of(5 << 32),
        host_veth,
    ] {
        peer.endpoints.insert(mac, vec![[10, 32, 0, 99].into()]);
    }
    assert_eq!(Fdb::of([(id, &peer)], Some(own)), before);
    let our_name = RemoteId(9 << 32);
    let claimed = Fdb::of([(our_name, &peer)], Some(own));
    assert!(
        !claimed.ports.contains_key(&MacAddr::vxlan_of(our_name.0)),
        "the name of our own router"
    );
    let (other, mut second) = remote(2, "192.0.2.2", Some(Uplink::Sleeve));
    second.endpoints.clone_from(&peer.endpoints);
    let both = Fdb::of([(id, &peer), (other, &second)], Some(own));
    assert_eq!(
        both.ports.len(),
        before.ports.len() + 1,
        "the first has the address, the second its probe entry"
    );
}

#[test]
fn a_peer_whose_address_cannot_be_a_host_is_reached_by_the_sleeve_only() {
    for address in ["0.0.0.0", "224.0.0.1", "255.255.255.255", "fe80::1", "::"] {
        let (id, peer) = remote(1, address, Some(Uplink::Fastpath));
        let fdb = Fdb::of([(id, &peer)], None);
        assert!(fdb.hosts.is_empty() && fdb.floods.is_empty(), "{address}");
        assert_eq!(
            fdb.ports.values().collect::<Vec<_>>(),
            [&UplinkPort::Sleeve]
        );
    }
    let (id, peer) = remote(1, "::ffff:192.0.2.1", Some(Uplink::Fastpath));
    let fdb = Fdb::of([(id, &peer)], None);
    assert!(
        fdb.floods.contains(&"192.0.2.1:6784".parse().unwrap()),
        "IPv4 written as IPv6"
    );
}
