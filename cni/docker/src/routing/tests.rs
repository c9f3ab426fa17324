//! Applies the plans to a model of a namespace, and looks up routes as the kernel does.

use std::net::Ipv4Addr;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use weft_api::{DockerNetwork, NetworkMembers, ReplyRoute};
use weft_routing::Action;

use super::*;

/// The last network is shared.
pub(crate) const NAMES: [&str; 3] = ["back", "front", "weft"];
/// The ifindex of a tunnel, and the table of its VPN.
const TUNNEL: u32 = 99;

/// Returns the address of a host on the network at this position of [`NAMES`].
pub(crate) fn address(network: usize, host: u8) -> IpAddr {
    [10, 32, u8::try_from(network).unwrap(), host].into()
}

/// Returns the endpoint with the address 1 on a network.
pub(crate) fn endpoint(network: usize, placement: Placement) -> Endpoint {
    Endpoint {
        link: Link {
            endpoint: NAMES[network].to_owned(),
            addresses: vec![IpNet::new_assert(address(network, 1), 12)],
            ..Link::default()
        },
        network: DockerNetwork {
            name: NAMES[network].to_owned(),
            is_private: NAMES[network] != "weft",
            is_internal: false,
            pool: None,
        },
        placement,
    }
}

/// Gives each network these members. A fourth stands for the containers without a network.
pub(crate) fn members(hosts: &BTreeSet<u8>) -> DockerMembers {
    let networks = NAMES.into_iter().chain([""]).enumerate().map(|(at, name)| {
        let members = NetworkMembers {
            is_private: at < 2,
            addresses: hosts.iter().map(|host| address(at, *host)).collect(),
        };
        (name.to_owned(), members)
    });
    DockerMembers {
        is_complete: true,
        networks: networks.collect(),
        ..DockerMembers::default()
    }
}

fn lookup(priority: u32, table: u32) -> RoutingRule {
    RoutingRule {
        action: Action::Lookup,
        priority,
        is_ipv4: true,
        table,
        ..RoutingRule::default()
    }
}

/// The routing of a namespace. The ifindex of an interface is the position of its network.
#[derive(Clone, Debug)]
pub(crate) struct Kernel(pub(crate) Observed);

impl Default for Kernel {
    fn default() -> Self {
        Self(Observed {
            rules: vec![lookup(0, 255), lookup(32_766, MAIN_TABLE)],
            ..Observed::default()
        })
    }
}

impl Kernel {
    pub(crate) fn apply(&mut self, steps: Vec<Step>) {
        let Observed { routes, rules, .. } = &mut self.0;
        let key = |route: &Route| (route.table, route.destination, route.metric);
        for step in steps {
            match step {
                Step::AddRule(rule) => {
                    let at = rules.partition_point(|other| other.priority <= rule.priority);
                    rules.insert(at, rule);
                }
                Step::RemoveRule(rule) => {
                    let at = rules.iter().position(|other| *other == rule);
                    rules.remove(at.unwrap());
                }
                Step::AddRoute(route) => {
                    routes.retain(|other| key(other) != key(&route));
                    routes.insert(route);
                }
                Step::RemoveRoute(route) => routes.retain(|other| {
                    let is_other_way = route.ifindex.is_some() && route.ifindex != other.ifindex;
                    key(other) != key(&route) || is_other_way
                }),
            }
        }
    }

    pub(crate) fn add_address(&mut self, network: usize) {
        let ifindex = u32::try_from(network).unwrap();
        self.0.addresses.insert(address(network, 1), ifindex);
    }

    /// Adds an interface as Docker does. Returns false if that refuses it.
    pub(crate) fn add_interface(&mut self, network: usize) -> bool {
        let range = IpNet::new_assert(address(network, 1), 12).trunc();
        let mut main = self
            .0
            .routes
            .iter()
            .filter(|route| route.table == MAIN_TABLE);
        if main.any(|route| route.destination == range) {
            return false;
        }
        self.add_address(network);
        let ifindex = u32::try_from(network).unwrap();
        self.0.routes.insert(on_link(MAIN_TABLE, range, 0, ifindex))
    }

    pub(crate) fn remove_interface(&mut self, network: usize) {
        let ifindex = self.0.addresses.remove(&address(network, 1));
        self.0.routes.retain(|route| route.ifindex != ifindex);
    }

    /// Adds a rule as `ip rule add` does without a priority.
    fn add_first(&mut self, rule: RoutingRule) {
        let rule = RoutingRule {
            priority: self.0.rules[1].priority - 1,
            is_foreign: true,
            ..rule
        };
        self.apply(vec![Step::AddRule(rule)]);
    }

    /// Returns the ifindex by which a packet leaves.
    pub(crate) fn look_up(&self, from: Option<IpAddr>, to: IpAddr) -> Option<usize> {
        let from = from.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        let mut rules = self.0.rules.iter().filter(|rule| {
            rule.from.is_none_or(|net| net.contains(&from))
                && rule.to.is_none_or(|net| net.contains(&to))
                && rule.source_port.is_none()
        });
        let route = rules.find_map(|rule| {
            let (table, shortest) = if let Action::MainIfLonger(length) = rule.action {
                (MAIN_TABLE, length + 1)
            } else {
                (rule.table, 0)
            };
            let routes = self.0.routes.iter();
            routes
                .filter(|route| route.table == table && route.destination.contains(&to))
                .max_by_key(|route| (route.destination.prefix_len(), u32::MAX - route.metric))
                .filter(|route| u32::from(route.destination.prefix_len()) >= shortest)
        })?;
        usize::try_from(route.ifindex?).ok()
    }

    fn converge(&mut self, desired: &Desired) {
        self.apply(desired.plan(&self.0));
        assert_eq!(desired.plan(&self.0), []);
    }
}

fn desired(networks: &BTreeSet<usize>, members: DockerMembers) -> Desired {
    let endpoints = networks.iter().map(|at| endpoint(*at, Placement::Awaited));
    Desired {
        connections: Connections {
            endpoints: endpoints.collect(),
            ..Connections::default()
        },
        members: Arc::new(members),
    }
}

/// Returns a container on the first two networks.
fn with_two_networks() -> Kernel {
    let mut kernel = Kernel::default();
    for networks in [&[0][..], &[0, 1]] {
        let desired = desired(&networks.iter().copied().collect(), members(&[2].into()));
        kernel.converge(&desired);
        assert!(kernel.add_interface(networks.len() - 1));
        kernel.converge(&desired);
    }
    kernel
}

#[derive(Clone, Copy, Debug)]
enum Change {
    /// The container joins or leaves a network.
    Toggle(usize),
    /// It sends everything into a tunnel, by a rule without a priority.
    Tunnel,
    /// It exempts the subnets of the main table from that, as wg-quick does.
    Exempt,
    /// It routes the member 3 of each network into the tunnel.
    Divert,
    DeleteWefts,
}

fn changes() -> impl Strategy<Value = Vec<Change>> {
    let own = [
        Change::Tunnel,
        Change::Exempt,
        Change::Divert,
        Change::DeleteWefts,
    ];
    vec(
        prop_oneof![
            (0..NAMES.len()).prop_map(Change::Toggle),
            select(own.to_vec())
        ],
        1..12,
    )
}

proptest! {
    /// On bridges, the last of a tunnel's rule and an exemption wins, and a narrower route does.
    #[test]
    fn packets_leave_where_they_would_with_a_subnet_for_each_network(changes in changes()) {
        let mut kernel = with_two_networks();
        let mut networks = BTreeSet::from([0, 1]);
        let mut is_tunnelled = false;
        let mut is_diverted = false;
        let desired = |networks: &_| desired(networks, members(&[2, 3].into()));
        for change in changes {
            match change {
                Change::Toggle(at) if networks.insert(at) => {
                    kernel.converge(&desired(&networks));
                    prop_assert!(kernel.add_interface(at));
                }
                Change::Toggle(at) if networks.len() > 1 => {
                    networks.remove(&at);
                    kernel.remove_interface(at);
                }
                Change::Toggle(_) => {}
                Change::Tunnel => {
                    kernel.0.routes.insert(on_link(TUNNEL, IpNet::default(), 0, TUNNEL));
                    kernel.add_first(lookup(0, TUNNEL));
                    is_tunnelled = true;
                }
                Change::Exempt => {
                    let action = Action::MainIfLonger(0);
                    kernel.add_first(RoutingRule { action, ..lookup(0, MAIN_TABLE) });
                    is_tunnelled = false;
                }
                Change::Divert => {
                    let route = |at| on_link(MAIN_TABLE, address(at, 3).into(), 0, TUNNEL);
                    kernel.0.routes.extend((0..NAMES.len()).map(route));
                    is_diverted = true;
                }
                Change::DeleteWefts => {
                    let is_kept = |table| [255, MAIN_TABLE, TUNNEL].contains(&table);
                    kernel.0.rules.retain(|rule| is_kept(rule.table));
                    kernel.0.routes.retain(|route| is_kept(route.table));
                }
            }
            kernel.converge(&desired(&networks));

            let or_tunnel = |is_taken, network| Some(if is_taken { TUNNEL as usize } else { network });
            for &network in &networks {
                let by = |from, host| kernel.look_up(from, address(network, host));
                prop_assert_eq!(by(None, 2), or_tunnel(is_tunnelled, network));
                prop_assert_eq!(by(None, 3), or_tunnel(is_tunnelled || is_diverted, network));
                prop_assert_eq!(by(None, 4), or_tunnel(is_tunnelled, *networks.first().unwrap()));
                for &other in &networks {
                    prop_assert_eq!(by(Some(address(other, 1)), 2), or_tunnel(is_tunnelled, other));
                }
            }
            prop_assert_eq!(kernel.0.prefix_routes().count(), networks.len());
        }
    }
}

#[test]
fn a_shared_network_leads_to_the_containers_without_one() {
    let mut kernel = Kernel::default();
    (0..NAMES.len()).for_each(|at| kernel.add_address(at));
    kernel.converge(&desired(&[0, 1, 2].into(), members(&[2].into())));
    assert_eq!(kernel.look_up(None, address(3, 2)), Some(2));
}

#[test]
fn host_routes_stay_until_the_router_knows_the_other_hosts() {
    let mut kernel = with_two_networks();
    for (is_complete, network) in [(false, 1), (true, 0)] {
        let members = DockerMembers {
            is_complete,
            ..DockerMembers::default()
        };
        kernel.converge(&desired(&[0, 1].into(), members));
        assert_eq!(kernel.look_up(None, address(1, 2)), Some(network));
    }
}

#[test]
fn the_rules_of_version_0_3_give_way() {
    let mut kernel = with_two_networks();
    let current = kernel.0.rules.clone();
    let rules = &mut kernel.0.rules;
    rules.retain(|rule| rule.to.is_none());
    for rule in rules.iter_mut().filter(|rule| rule.table > 255) {
        rule.priority = if rule.from.is_some() { 98 } else { 99 };
        rule.is_foreign = true;
    }
    kernel.converge(&desired(&[0, 1].into(), members(&[2].into())));
    assert_eq!(kernel.0.rules, current);
}

#[test]
fn published_ports_have_a_default_route_while_they_are_published() {
    let mut kernel = Kernel::default();
    kernel.add_address(1);
    let mut members = members(&BTreeSet::new());
    let reply = ReplyRoute {
        gateway: address(1, 254),
        ports: [(6, 25, 25), (17, 49_152, u16::MAX)].into(),
    };
    let unpublished = desired(&[1].into(), members.clone());
    members.published.insert(address(1, 1), reply);
    kernel.converge(&desired(&[1].into(), members));
    let rules = kernel.0.rules[2..].iter();
    let ports = Vec::from_iter(rules.map(|rule| (rule.source_port, rule.last_source_port)));
    assert_eq!(ports, [(Some(25), None), (Some(49_152), Some(65_534))]);
    kernel.converge(&unpublished);
    assert_eq!(kernel.0.rules, Kernel::default().0.rules);
}
