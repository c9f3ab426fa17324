//! Tests the planning of VXLAN devices.

use super::*;

/// Two peers over IPv4, one on fastpath and one on sleeve.
fn vxlan() -> Desired {
    let vxlan = Vxlan::new(6784, 7, MacAddr::vxlan_of(7));
    let remotes = [
        remote(1, "192.0.2.1", Some(Uplink::Fastpath)),
        remote(2, "192.0.2.2", Some(Uplink::Sleeve)),
    ];
    Desired {
        vxlan: Some(vxlan),
        remotes: remotes.into(),
        ..desired_state()
    }
}

/// Returns that desired state together with its converged actual state.
fn vxlan_converged() -> (Desired, Actual) {
    let desired = vxlan();
    let mut actual = Actual::default();
    let changes = plan(&desired, &actual).unwrap();
    run(&mut actual, &changes);
    (desired, actual)
}

#[test]
fn a_vxlan_device_is_an_isolated_port_that_does_not_learn() {
    let changes = plan(&vxlan(), &Actual::default()).unwrap();
    let about_device = changes
        .links
        .iter()
        .filter(|change| change.link() == "weft-vx");
    assert_eq!(
        about_device.map(ToString::to_string).collect::<Vec<_>>(),
        [
            "create VXLAN device weft-vx with MAC 06:77:00:00:00:00, VNI 7 on UDP port 6784, \
             sending from ports 512 to 1023 and any address, TTL 64, DF, not learning, no UDP \
             checksums",
            "weft-vx: set alias weft/weft/vxlan",
            "weft-vx: MTU 1500 -> 1450",
            "weft-vx: IPv6 address generation off",
            "weft-vx: join bridge weft",
            "weft-vx: learning off",
            "weft-vx: isolation on",
            "weft-vx: proxy ARP on",
            "weft-vx: up",
        ]
    );
}

#[test]
fn a_device_is_recreated_to_change_an_immutable_setting() {
    let (desired, actual) = vxlan_converged();
    let with = |change: &dyn Fn(&mut Vxlan)| {
        let mut desired = desired.clone();
        change(desired.vxlan.as_mut().unwrap());
        plan(&desired, &actual).unwrap().lines()
    };
    assert_eq!(with(&|vxlan| vxlan.vni = 8)[0], "delete weft-vx");
    let port = with(&|vxlan| vxlan.port = 8472);
    assert_eq!(port[0], "delete weft-vx");
    assert!(
        port[1].starts_with("create VXLAN device weft-vx"),
        "{port:?}"
    );
    let local = with(&|vxlan| vxlan.local = Some("192.0.2.9".parse().unwrap()));
    assert_eq!(local.len(), 1, "{local:?}");
    assert!(
        local[0].contains("and any address") && local[0].contains("and address 192.0.2.9"),
        "{local:?}"
    );
    let mut old = actual.clone();
    let Kind::Vxlan(settings) = &mut old.links.get_mut("weft-vx").unwrap().kind else {
        panic!("a VXLAN device")
    };
    settings.source_ports = (0, 0);
    assert_eq!(
        plan(&desired, &old).unwrap().lines()[0],
        "delete weft-vx",
        "any process could send from its ports"
    );
}

#[test]
fn disabling_vxlan_deletes_the_device_and_moves_endpoints_to_sleeve() {
    let (desired, mut actual) = vxlan_converged();
    let nothing = Desired {
        vxlan: None,
        ..desired
    };
    let changes = plan(&nothing, &actual).unwrap();
    assert_eq!(
        changes.lines(),
        [
            "delete weft-vx",
            "bridge: 0a:58:0a:20:00:01 is behind sleeve"
        ]
    );
    run(&mut actual, &changes);
    assert_eq!(plan(&nothing, &actual), Ok(Plan::default()));
}

#[test]
fn an_ipv6_peer_brings_a_second_device_and_takes_it_away() {
    let (mut desired, mut actual) = vxlan_converged();
    let (id, peer) = remote(3, "2001:db8::3", Some(Uplink::Fastpath));
    desired.remotes.insert(id, peer);
    let changes = plan(&desired, &actual).unwrap();
    assert!(
        changes
            .links
            .iter()
            .all(|change| change.link() == "weft-v6")
    );
    run(&mut actual, &changes);
    assert_eq!(plan(&desired, &actual), Ok(Plan::default()));
    desired.remotes.remove(&id);
    assert_eq!(
        plan(&desired, &actual).unwrap().lines(),
        [
            "delete weft-v6",
            "remove: ARP: 10.32.0.3 has 0a:58:0a:20:00:03"
        ]
    );
}

#[test]
fn a_foreign_device_of_that_name_is_an_obstacle_for_vxlan_only() {
    let mut actual = Actual::default();
    actual.links.insert(
        "weft-vx".into(),
        Link::new(Kind::Other("dummy".into()), Owner::Foreign),
    );
    let changes = plan(&vxlan(), &actual).unwrap();
    assert!(
        changes.lines().len() > 10
            && changes
                .links
                .iter()
                .all(|change| change.link() != "weft-vx")
    );
    let obstacles = obstacles(&vxlan(), &actual);
    assert_eq!(obstacles.len(), 1);
    assert_eq!(
        obstacles[&Underlay::V4].to_string(),
        "interface weft-vx exists and is not ours (a dummy device); remove it or choose another \
         name"
    );
}
