//! Applies the plans to a model of a namespace, and looks up routes as the kernel does.

use weft_api::NetworkMembers;

use super::*;

const NAMES: [&str; 3] = ["back", "front", "weft"];

/// Returns the address of a host on the network at this position of [`NAMES`].
fn address(network: usize, host: u8) -> IpAddr {
    [10, 32, u8::try_from(network).unwrap(), host].into()
}

fn endpoint(network: usize) -> Endpoint {
    Endpoint {
        link: Link {
            endpoint: NAMES[network].to_owned(),
            mac: String::new(),
            addresses: vec![IpNet::new_assert(address(network, 1), 12)],
        },
        network: DockerNetwork {
            name: NAMES[network].to_owned(),
            is_private: NAMES[network] != "weft",
            is_internal: false,
            pool: None,
        },
    }
}

/// Each network has the member 2. The fourth stands for the containers without a network.
fn members() -> DockerMembers {
    let networks = NAMES.into_iter().chain([""]).enumerate().map(|(at, name)| {
        let members = NetworkMembers {
            is_private: at < 2,
            addresses: [address(at, 2)].into(),
        };
        (name.to_owned(), members)
    });
    DockerMembers {
        is_complete: true,
        networks: networks.collect(),
        ..DockerMembers::default()
    }
}

/// Gives a namespace these networks, each on the interface with its number, and converges.
fn connect(found: &mut Observed, networks: &[usize], members: Option<&DockerMembers>) {
    let own = networks.iter();
    let own = own.map(|at| (address(*at, 1), u32::try_from(*at).unwrap()));
    found.addresses = own.collect();
    let interfaces = Vec::from_iter(found.addresses.values().copied());
    let routes = &mut found.routing.routes;
    routes.retain(|route| interfaces.contains(&route.ifindex));
    let connections = Connections {
        endpoints: networks.iter().copied().map(endpoint).collect(),
        ..Connections::default()
    };
    let desired = Desired::new(Vec::new(), connections, members);
    let Plan { add, remove } = desired.plan(found);
    let Routing { routes, rules } = &mut found.routing;
    *routes = &(&*routes | &add.routes) - &remove.routes;
    *rules = &(&*rules | &add.rules) - &remove.rules;
    assert_eq!(desired.plan(found), Plan::default());
}

/// Returns the network by which a packet leaves.
fn look_up(found: &Observed, from: Option<IpAddr>, to: IpAddr) -> Option<usize> {
    let from = from.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    let rules = found.routing.rules.iter();
    let mut rules = rules.filter(|rule| rule.source.contains(&from));
    let route = rules.find_map(|rule| {
        let routes = found.routing.routes.iter();
        routes
            .filter(|route| route.table == rule.table && route.destination.contains(&to))
            .max_by_key(|route| (route.destination.prefix_len(), u32::MAX - route.metric))
    })?;
    usize::try_from(route.ifindex).ok()
}

#[test]
fn after_any_two_changes_each_member_is_reached_from_its_own_network() {
    let sets: [&[usize]; 7] = [&[1, 0], &[0, 2], &[2, 1], &[2, 0, 1], &[0], &[1], &[2]];
    for (first, second) in sets[..4].iter().flat_map(|one| sets.map(|two| (one, two))) {
        let mut found = Observed::default();
        connect(&mut found, first, Some(&members()));
        connect(&mut found, second, Some(&members()));
        let fallback = second.iter().min().copied();
        for &network in second {
            let (member, late) = (address(network, 2), address(network, 3));
            assert_eq!(look_up(&found, None, member), Some(network));
            assert_eq!(look_up(&found, None, late), fallback);
            for &other in second {
                let bound = Some(address(other, 1));
                assert_eq!(look_up(&found, bound, member), Some(other));
            }
        }
        if second.contains(&2) {
            assert_eq!(look_up(&found, None, address(3, 2)), Some(2));
        }
        assert_eq!(found.routing.rules.len(), second.len() + 1);
    }
}

#[test]
fn host_routes_stay_until_the_router_knows_the_other_hosts() {
    let mut found = Observed::default();
    connect(&mut found, &[0, 1], Some(&members()));
    let mut empty = DockerMembers::default();
    for members in [None, Some(&empty)] {
        connect(&mut found, &[0, 1], members);
        assert_eq!(look_up(&found, None, address(1, 2)), Some(1));
    }
    empty.is_complete = true;
    connect(&mut found, &[0, 1], Some(&empty));
    assert_eq!(look_up(&found, None, address(1, 2)), Some(0));
}

#[test]
#[expect(
    clippy::disallowed_methods,
    reason = "any instant serves as the start of virtual time"
)]
fn a_late_scan_neither_removes_a_new_endpoint_nor_returns_one_that_has_left() {
    let now = std::time::Instant::now();
    let paths = || vec![PathBuf::from("key")];
    let scan = || {
        let connections = Connections {
            endpoints: vec![endpoint(0), endpoint(1)],
            ..Connections::default()
        };
        vec![(paths(), connections)]
    };
    let mut tracker = Tracker::default();
    tracker.handle_scan(scan(), now);
    tracker.handle_leave("back", now);
    tracker.handle_join(paths(), endpoint(2), BTreeSet::new(), now);
    tracker.handle_scan(scan(), now);
    assert_eq!(tracker.endpoints("key"), [endpoint(1), endpoint(2)]);
}
