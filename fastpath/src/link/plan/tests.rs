//! Tests the planner against a model of the kernel, with fixed scenarios and property tests.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use ipnet::IpNet;
use proptest::prelude::*;

use super::*;
use crate::MacAddr;
use crate::link::desired::{ContainerPort, Sleeve};
use crate::link::fdb::{Fdb, Remote, RemoteId, Uplink};
use crate::names::{BridgeName, Mark, PortId, Role};
use crate::vxlan::{Vxlan, VxlanSettings};

mod fdb;
mod vxlan;

fn desired_state() -> Desired {
    let mut desired = Desired::new(BridgeName::default(), MacAddr::from_peer(7), 1450);
    desired.sleeve = Some(Sleeve { offloads: false });
    desired
}

fn port(id: &str) -> PortId {
    PortId::new(id, "eth0").unwrap()
}

fn run(actual: &mut Actual, plan: &Plan) {
    for change in &plan.links {
        actual.after(change);
    }
    actual.after_entries(&plan.entries);
}

/// Checks, independently of the planner, whether a link is in its desired state.
fn satisfied(found: &Link, wanted: &Link) -> bool {
    found.owner == wanted.owner
        && found.mtu == wanted.mtu
        && found.addresses == wanted.addresses
        && (!matches!(wanted.kind, Kind::Vxlan(_)) || found.kind == wanted.kind)
        && (wanted.mac.is_none() || wanted.mac == found.mac)
        && (wanted.bridge.is_none() || wanted.bridge == found.bridge)
        && wanted
            .flags
            .iter()
            .all(|(flag, on)| found.flags.get(flag) == Some(on))
}

/// Returns the desired container links that do not exist, because their namespace is gone or the
/// host has rebooted.
fn missing(desired: &Desired, actual: &Actual) -> BTreeSet<PortId> {
    let exists = |id: &PortId| {
        let name = desired.bridge.host_veth(id);
        let Some(port) = desired.ports.get(id) else {
            return false;
        };
        actual.links.contains_key(&name)
            && check(&name, &port.link(&desired.bridge, id), actual).is_ok()
    };
    desired
        .ports
        .keys()
        .filter(|id| !exists(id))
        .cloned()
        .collect()
}

#[test]
fn from_nothing_the_bridge_comes_first_and_up_comes_last() {
    let mut desired = desired_state();
    desired
        .addresses
        .insert("10.32.0.1/12".parse::<IpNet>().unwrap());
    let changes = plan(&desired, &Actual::default()).unwrap();
    assert_eq!(
        changes.lines(),
        [
            "create bridge weft with MAC 0e:00:00:00:00:00",
            "weft: set alias weft/weft/bridge",
            "weft: MTU 1500 -> 1450",
            "weft: IPv6 address generation off",
            "weft: IPv6 router advertisements off",
            "weft: add address 10.32.0.1/12",
            "weft: add address 192.0.0.8/32",
            "weft: up",
            "create veth pair weft-io and weft-sl",
            "weft-io: set alias weft/weft/capture",
            "weft-io: MTU 1500 -> 1450",
            "weft-io: IPv6 address generation off",
            "weft-io: IPv6 router advertisements off",
            "weft-io: NOARP and rp_filter on",
            "weft-io: up",
            "weft-sl: set alias weft/weft/sleeve",
            "weft-sl: MTU 1500 -> 1450",
            "weft-sl: IPv6 address generation off",
            "weft-sl: transmit offloads off",
            "weft-sl: join bridge weft",
            "weft-sl: learning off",
            "weft-sl: isolation on",
            "weft-sl: proxy ARP on",
            "weft-sl: up",
        ]
    );
}

/// Returns a converged state with one attached container.
fn converged() -> (Desired, Actual) {
    let mut desired = desired_state();
    desired.ports.insert(
        port("c1"),
        ContainerPort {
            mtu: 1450,
            up: true,
            hairpin: true,
        },
    );
    let mut actual = Actual::default();
    for (name, link) in desired.links() {
        actual.links.insert(name, link);
    }
    (desired, actual)
}

#[test]
fn what_is_right_is_not_touched() {
    let (desired, actual) = converged();
    assert_eq!(plan(&desired, &actual), Ok(Plan::default()));
    assert!(missing(&desired, &actual).is_empty());
}

#[test]
fn when_the_bridge_is_deleted_its_ports_are_joined_again_and_nothing_else() {
    let (desired, mut actual) = converged();
    actual.after(&Change::Delete {
        link: "weft".into(),
    });
    let changes = plan(&desired, &actual).unwrap();
    let host_veth = desired.bridge.host_veth(&port("c1"));
    let on_ports: Vec<String> = changes
        .lines()
        .into_iter()
        .filter(|line| !line.contains(" weft ") && !line.starts_with("weft:"))
        .collect();
    assert_eq!(
        on_ports,
        [
            "weft-sl: join bridge weft".to_owned(),
            "weft-sl: learning off".to_owned(),
            "weft-sl: isolation on".to_owned(),
            "weft-sl: proxy ARP on".to_owned(),
            format!("{host_veth}: join bridge weft"),
            format!("{host_veth}: hairpin on"),
        ]
    );
}

#[test]
fn a_foreign_bridge_of_that_name_is_an_error_and_nothing_is_planned() {
    let mut actual = Actual::default();
    actual
        .links
        .insert("weft".into(), Link::new(Kind::Bridge, Owner::Foreign));
    let error = plan(&desired_state(), &actual).unwrap_err();
    assert_eq!(
        error.to_string(),
        "interface weft exists and is not ours (a bridge); remove it or choose another name"
    );
}

#[test]
fn an_unfinished_veth_pair_is_completed_and_a_broken_one_is_recreated() {
    let desired = desired_state();
    let mut actual = Actual::default();
    actual.after(&Change::CreatePair {
        link: "weft-io".into(),
        peer: "weft-sl".into(),
    });
    let changes = plan(&desired, &actual).unwrap();
    assert!(
        !changes
            .links
            .iter()
            .any(|change| matches!(change, Change::CreatePair { .. } | Change::Delete { .. }))
    );

    let (desired, mut actual) = converged();
    let capture = actual.links.remove("weft-io").unwrap();
    actual.links.insert("renamed".into(), capture);
    actual.links.get_mut("weft-sl").unwrap().kind = Kind::Veth {
        peer: Some("renamed".into()),
    };
    let changes = plan(&desired, &actual).unwrap();
    assert_eq!(
        changes.lines()[..2],
        ["delete weft-sl", "create veth pair weft-io and weft-sl"]
    );
}

#[test]
fn a_sleeve_that_is_not_wanted_goes() {
    let (mut desired, actual) = converged();
    desired.sleeve = None;
    assert_eq!(plan(&desired, &actual).unwrap().lines(), ["delete weft-sl"]);
}

#[test]
fn a_container_link_that_is_gone_is_missing_and_one_of_another_id_is_left_alone() {
    let (mut desired, mut actual) = converged();
    actual.after(&Change::Delete {
        link: desired.bridge.host_veth(&port("c1")),
    });
    assert_eq!(plan(&desired, &actual), Ok(Plan::default()));
    assert_eq!(missing(&desired, &actual), BTreeSet::from([port("c1")]));

    desired.ports.insert(
        port("c2"),
        ContainerPort {
            mtu: 1450,
            up: true,
            hairpin: true,
        },
    );
    let mark = Mark {
        bridge: desired.bridge.clone(),
        role: Role::Container(port("other")),
    };
    let clash = Link::new(Kind::Veth { peer: None }, Owner::Ours(mark));
    actual
        .links
        .insert(desired.bridge.host_veth(&port("c2")), clash);
    assert_eq!(plan(&desired, &actual), Ok(Plan::default()));
    assert_eq!(
        missing(&desired, &actual),
        BTreeSet::from([port("c1"), port("c2")])
    );
}

#[test]
fn a_port_in_conflict_is_taken_down_and_kept_down() {
    let (mut desired, mut actual) = converged();
    desired.ports.insert(
        port("c1"),
        ContainerPort {
            mtu: 1450,
            up: false,
            hairpin: true,
        },
    );
    let changes = plan(&desired, &actual).unwrap();
    assert_eq!(
        changes.lines(),
        [format!("{}: down", desired.bridge.host_veth(&port("c1")))]
    );
    run(&mut actual, &changes);
    assert_eq!(plan(&desired, &actual), Ok(Plan::default()));
}

#[test]
fn reset_removes_ports_first_and_leaves_other_routers_alone() {
    let (desired, mut actual) = converged();
    let other = Mark {
        bridge: "weave".parse().unwrap(),
        role: Role::Bridge,
    };
    actual
        .links
        .insert("weave".into(), Link::new(Kind::Bridge, Owner::Ours(other)));
    actual.links.insert(
        "eth0".into(),
        Link::new(Kind::Other(String::new()), Owner::Foreign),
    );
    let host_veth = desired.bridge.host_veth(&port("c1"));
    assert_eq!(
        actual.ours(&desired.bridge),
        [
            host_veth.clone(),
            "weft-io".into(),
            "weft-sl".into(),
            "weft".into()
        ]
    );
    let wanted = desired
        .links()
        .into_iter()
        .map(|(name, _)| name)
        .filter(|name| *name != host_veth)
        .collect();
    assert_eq!(actual.leftovers(&desired.bridge, &wanted), [host_veth]);
}

/// A peer with one endpoint; its name and the last octet of the endpoint are the same.
fn remote(name: u8, address: &str, uplink: Option<Uplink>) -> (RemoteId, Remote) {
    let endpoint = Ipv4Addr::new(10, 32, 0, name);
    let endpoints = BTreeMap::from([(MacAddr::from_ip(endpoint), Vec::from([endpoint.into()]))]);
    let address = address.parse().unwrap();
    let remote = Remote {
        address,
        port: 6784,
        source: None,
        allows_fastpath: true,
        uplink,
        native: None,
        hidden: None,
        endpoints,
    };
    (RemoteId(u64::from(name) << 32), remote)
}

const IDS: [&str; 3] = ["c1", "c2", "c3"];

fn any_flags() -> impl Strategy<Value = BTreeMap<Flag, bool>> {
    let flags = [
        Flag::SpanningTree,
        Flag::MulticastSnooping,
        Flag::LinkLocalLearning,
        Flag::LldpToPort,
        Flag::Netfilter,
        Flag::AddressGeneration,
        Flag::RouterAdvertisements,
        Flag::IgnoreIpv4,
        Flag::StrictSources,
        Flag::Offloads,
        Flag::Learning,
        Flag::Flood,
        Flag::Isolated,
        Flag::Hairpin,
        Flag::ArpProxy,
        Flag::Up,
    ];
    proptest::collection::btree_map(
        proptest::sample::select(flags.to_vec()),
        any::<bool>(),
        0..12,
    )
}

fn any_addresses() -> impl Strategy<Value = BTreeSet<IpNet>> {
    let some: Vec<IpNet> = ["10.32.0.1/12", "10.32.0.2/12", "fd00::1/64"]
        .iter()
        .map(|text| text.parse().unwrap())
        .collect();
    proptest::sample::subsequence(some, 0..=3).prop_map(|list| list.into_iter().collect())
}

const HOSTS: [&str; 4] = ["192.0.2.1", "192.0.2.2", "192.0.2.3", "2001:db8::1"];

fn any_vxlan() -> impl Strategy<Value = Vxlan> {
    (6784u16..6786, 7u32..9, any::<bool>()).prop_map(|(port, vni, bound)| Vxlan {
        local: bound.then(|| "192.0.2.9".parse().unwrap()),
        ..Vxlan::new(port, vni, MacAddr::vxlan_of(9 << 32))
    })
}

/// Peers, some of which claim the same addresses.
fn any_remotes() -> impl Strategy<Value = BTreeMap<RemoteId, Remote>> {
    let uplink = proptest::sample::select(vec![None, Some(Uplink::Fastpath), Some(Uplink::Sleeve)]);
    let remote = (0usize..4, 1u8..5, any::<bool>(), uplink, any::<bool>());
    proptest::collection::btree_map(1u8..5, remote, 0..4).prop_map(|remotes| {
        let remote = |(id, (host, endpoint, allows_fastpath, uplink, silent)): (u8, _)| {
            let (_, mut remote) = self::remote(endpoint, HOSTS[host], uplink);
            remote.allows_fastpath = allows_fastpath;
            if silent {
                remote.endpoints.clear();
            }
            (RemoteId(u64::from(id) << 32), remote)
        };
        remotes.into_iter().map(remote).collect()
    })
}

fn any_settings() -> impl Strategy<Value = VxlanSettings> {
    (7u32..9, 6784u16..6786, any::<[bool; 5]>(), 63u8..65).prop_map(|(vni, port, flags, ttl)| {
        VxlanSettings {
            vni,
            port,
            source_ports: if flags[0] { (512, 1023) } else { (0, 0) },
            local: flags[1].then(|| "192.0.2.9".parse().unwrap()),
            ttl,
            unfragmented: flags[2],
            learning: flags[3],
            checksum: flags[4],
        }
    })
}

prop_compose! {
    fn any_desired()(
        addresses in any_addresses(), mtu in 1280u32..1501, name in 0u64..3,
        sleeve in proptest::option::of(any::<bool>()),
        ports in proptest::collection::btree_map(0usize..3, (1280u32..1501, any::<bool>()), 0..3),
        vxlan in proptest::option::of(any_vxlan()), remotes in any_remotes(),
    ) -> Desired {
        let mut desired = Desired::new(BridgeName::default(), MacAddr::from_peer(name << 40), mtu);
        desired.addresses = addresses;
        desired.vxlan = vxlan;
        desired.remotes = remotes;
        desired.sleeve = sleeve.map(|offloads| Sleeve { offloads });
        for (id, (mtu, up)) in ports {
            desired.ports.insert(port(IDS[id]), ContainerPort { mtu, up, hairpin: true });
        }
        desired
    }
}

/// The initial state of the interface that has one of the desired names.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Start {
    Absent,
    Foreign,
    Unmarked,
    Ours,
}

prop_compose! {
    fn any_link()(
        start in proptest::sample::select(vec![
            Start::Absent,
            Start::Unmarked,
            Start::Ours,
            Start::Ours,
            Start::Foreign,
        ]),
        flags in any_flags(),
        addresses in any_addresses(),
        mtu in 1280u32..1501,
        mac in any::<[u8; 6]>(),
        bridge in proptest::option::of(proptest::sample::select(vec![
            "weft".to_owned(),
            "lan".to_owned(),
        ])),
        settings in any_settings(),
    ) -> (Start, Link) {
        let mut link = Link::new(Kind::Vxlan(settings), Owner::Foreign);
        link.flags = flags;
        link.addresses = addresses;
        link.mtu = mtu;
        link.mac = Some(MacAddr::new(mac));
        link.bridge = bridge;
        (start, link)
    }
}

/// Generates a kernel state in which each of our interfaces is absent, foreign, unmarked, or ours
/// but misconfigured.
fn any_actual() -> impl Strategy<Value = Actual> {
    let links = proptest::collection::vec(any_link(), 9);
    (links, any_remotes(), proptest::option::of(0u8..5)).prop_map(|(links, remotes, learned)| {
        let all = Desired {
            ports: IDS
                .iter()
                .map(|id| {
                    (
                        port(id),
                        ContainerPort {
                            mtu: 1450,
                            up: true,
                            hairpin: true,
                        },
                    )
                })
                .collect(),
            ..desired_state()
        };
        let vxlan = Vxlan::new(6784, 7, MacAddr::vxlan_of(7));
        let remotes_here = [remote(1, HOSTS[3], Some(Uplink::Fastpath))].into();
        let all = Desired {
            vxlan: Some(vxlan),
            remotes: remotes_here,
            ..all
        };
        let mut actual = Actual::default();
        let mut names = all.links();
        names.push((
            "eth0".to_owned(),
            Link::new(Kind::Other(String::new()), Owner::Foreign),
        ));
        for ((name, wanted), (start, mut link)) in names.into_iter().zip(links) {
            link.owner = match start {
                Start::Absent => continue,
                Start::Foreign => Owner::Foreign,
                Start::Unmarked => Owner::Unmarked,
                Start::Ours => wanted.owner.clone(),
            };
            if wanted.owner == Owner::Foreign {
                link.owner = Owner::Foreign;
            }
            if !matches!(wanted.kind, Kind::Vxlan(_)) {
                link.kind = wanted.kind;
            }
            actual.links.insert(name, link);
        }
        actual.fdb = Fdb::of(remotes.iter().map(|(id, remote)| (*id, remote)), None);
        if let Some(last) = learned {
            let mac = MacAddr::from_ip(Ipv4Addr::new(10, 32, 0, last));
            actual
                .learned
                .insert(mac, all.bridge.host_veth(&port("c1")));
        }
        enforce_invariants(&mut actual);
        actual
    })
}

/// Enforces the invariants of a real kernel: veth peers refer to each other or are in another
/// namespace; no interface is a port of a missing bridge; neither end of our pair is foreign;
/// entries exist only on our own bridge ports; and each MAC address is behind one port.
fn enforce_invariants(actual: &mut Actual) {
    let names: BTreeSet<String> = actual.links.keys().cloned().collect();
    let foreign = |name: &str| {
        actual
            .links
            .get(name)
            .is_some_and(|link| link.owner == Owner::Foreign)
    };
    let torn = foreign("weft-sl") || foreign("weft-io");
    for link in actual.links.values_mut() {
        if let Kind::Veth { peer } = &mut link.kind {
            *peer = peer.take().filter(|peer| names.contains(peer) && !torn);
        }
        link.bridge = link.bridge.take().filter(|bridge| names.contains(bridge));
    }
    let bridge = BridgeName::default();
    let joined = |name: &str| {
        let link = actual.links.get(name)?;
        (link.owner.is_of(&bridge) && link.bridge.as_deref() == Some("weft")).then_some(())
    };
    let ours = actual
        .links
        .get("weft")
        .is_some_and(|link| link.owner.is_of(&bridge));
    let ports: Vec<UplinkPort> = UplinkPort::ALL
        .into_iter()
        .filter(|port| joined(&bridge.uplink(*port)).is_some())
        .collect();
    let local: BTreeSet<String> = actual
        .learned
        .values()
        .filter(|port| joined(port).is_some())
        .cloned()
        .collect();
    actual
        .learned
        .retain(|_, port| ours && local.contains(port));
    let learned = actual.learned.clone();
    actual.fdb.retain(|entry| {
        let here = matches!(entry, Entry::Port { mac, .. } if learned.contains_key(mac));
        ours && !here && entry.port().is_none_or(|port| ports.contains(&port))
    });
}

proptest! {
    #[test]
    fn the_difference_between_two_states_of_a_peer_is_what_a_plan_would_change(
        before in any_remotes(),
        after in any_remotes(),
    ) {
        let of = |remotes: &BTreeMap<RemoteId, Remote>| {
            Fdb::of(remotes.iter().map(|(id, remote)| (*id, remote)), None)
        };
        let (mut found, wanted) = (Actual { fdb: of(&before), ..Actual::default() }, of(&after));
        let changes = found.fdb.changes_to(&wanted);
        found.after_entries(&changes);
        prop_assert_eq!(&found.fdb, &wanted);
        prop_assert_eq!(found.fdb.changes_to(&wanted), EntryChanges::default());
    }

    #[test]
    fn a_plan_reaches_the_desired_state_and_leaves_the_rest_alone(
        desired in any_desired(),
        before in any_actual(),
    ) {
        let changes = match plan(&desired, &before) {
            Ok(changes) => changes,
            Err(error) => {
                let wanted = desired.links();
                let clash = wanted.iter().any(|(name, _)| {
                    !name.starts_with("wv")
                        && desired.bridge.underlay_of(name).is_none()
                        && before
                            .links
                            .get(name)
                            .is_some_and(|link| link.owner == Owner::Foreign)
                });
                prop_assert!(clash, "no reason for {error}");
                return Ok(());
            }
        };
        let mut after = before.clone();
        run(&mut after, &changes);

        prop_assert_eq!(plan(&desired, &after), Ok(Plan::default()), "not idempotent");
        let missing = missing(&desired, &before);
        let obstacles = obstacles(&desired, &before);
        for (name, wanted) in desired.links() {
            if desired
                .bridge
                .underlay_of(&name)
                .is_some_and(|underlay| obstacles.contains_key(&underlay))
            {
                prop_assert_eq!(&before.links[&name].owner, &Owner::Foreign, "no obstacle");
                continue;
            }
            if let Owner::Ours(Mark { role: Role::Container(id), .. }) = &wanted.owner
                && missing.contains(id) {
                    continue;
            }
            prop_assert!(
                satisfied(&after.links[&name], &wanted),
                "{name}: {:?}",
                after.links[&name]
            );
        }
        for (mac, port) in &before.learned {
            let stays = after
                .links
                .get(port)
                .is_some_and(|link| link.bridge.as_deref() == Some("weft"));
            let same_bridge = !changes
                .links
                .iter()
                .any(|change| matches!(change, Change::Delete { link } if link == "weft"));
            prop_assert!(
                !stays || !same_bridge || after.learned.contains_key(mac),
                "{mac} was taken from {port}"
            );
        }
        for underlay in Underlay::ALL {
            let (name, wanted) = (desired.bridge.vxlan(underlay), desired.vxlan.as_ref());
            let stands = after.links.get(&name).is_some_and(|link| link.owner != Owner::Foreign);
            prop_assert!(
                !stands || wanted.is_some() && desired.underlays().contains(&underlay),
                "{name} stays"
            );
        }
        for (name, link) in before.links.iter().filter(|(_, link)| link.owner == Owner::Foreign) {
            let mut found = after.links.get(name).cloned();
            if let Some(found) = &mut found && link.bridge.as_deref() == Some("weft") {
                found.bridge.clone_from(&link.bridge);
            }
            prop_assert_eq!(found.as_ref(), Some(link), "foreign {} touched", name);
            prop_assert!(changes.links.iter().all(|change| change.link() != name));
        }
    }

    #[test]
    fn a_plan_has_no_step_that_changes_nothing(desired in any_desired(), before in any_actual()) {
        let mut model = before.clone();
        let Plan { links, entries } = plan(&desired, &before).unwrap_or_default();
        for change in links {
            let earlier = model.clone();
            model.after(&change);
            prop_assert_ne!(&model, &earlier, "{}", change);
        }
        let writes = entries.writes.iter().map(|entry| EntryChanges {
            writes: vec![*entry],
            removals: vec![],
        });
        let removals = entries.removals.iter().map(|entry| EntryChanges {
            writes: vec![],
            removals: vec![*entry],
        });
        for step in writes.chain(removals) {
            let earlier = model.clone();
            model.after_entries(&step);
            prop_assert_ne!(&model, &earlier, "{:?}", step);
        }
    }

    #[test]
    fn an_inverse_takes_its_change_back(desired in any_desired(), before in any_actual()) {
        let mut model = before.clone();
        for change in plan(&desired, &before).unwrap_or_default().links {
            let earlier = model.clone();
            model.after(&change);
            let Some(inverse) = change.inverse() else { continue };
            let known = if let Change::Set { link, flag, .. } = &change {
                earlier.links[link].flags.contains_key(flag)
            } else {
                // The kernel forgets the flags of the old port.
                !matches!(change, Change::Join { .. })
            };
            if known {
                let mut back = model.clone();
                back.after(&inverse);
                prop_assert_eq!(back, earlier, "{}", change);
            }
        }
    }
}
