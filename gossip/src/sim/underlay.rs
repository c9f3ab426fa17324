//! The networks of ordinary hosts, drawn from a seed: clouds behind NAT, second LANs, private
//! lines, a VPN and IPv6.
//!
//! This is the model for the simulator and for the tests on real hosts. It knows nothing of the
//! mesh.

mod nat;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;

use super::NodeId;
use crate::identity::Entropy;
use crate::target::DEFAULT_PORT;
pub use nat::{Dependence, Nat};

/// The ports that the ends of a TCP connection see of each other.
pub(super) const TCP_PORTS: [u16; 2] = [DEFAULT_PORT, 40_000];

/// How a cloud is connected to the IPv4 internet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Edge {
    /// The hosts have public addresses on their NICs.
    Public,
    /// 1:1 NAT, whose public addresses do not work from inside.
    OneToOne,
    /// 1:1 NAT, whose public addresses work from everywhere.
    Hairpin,
    /// The hosts share one public address, which accepts no TCP connection.
    Nat,
}

/// A LAN with its router.
#[derive(Debug, Clone, Copy)]
pub struct Cloud {
    /// The connection to the internet.
    pub edge: Edge,
    /// Selects the private range, which other clouds may have too.
    pub range: u8,
    /// Whether the hosts also have global IPv6 addresses.
    pub has_ipv6: bool,
    /// Whether the hosts are on the private line, which is routed between the clouds that have it.
    pub has_line: bool,
    /// What an [`Edge::Nat`] does with UDP.
    pub nat: Nat,
}

/// A host.
#[derive(Debug, Clone, Copy)]
pub struct Machine {
    /// The index of its cloud.
    pub cloud: u8,
    /// The last byte of its addresses in that cloud.
    pub number: u8,
    /// Whether it is also on the second LAN of its cloud.
    pub has_second_nic: bool,
    /// Whether it is on the VPN, which spans all clouds.
    pub has_vpn: bool,
    /// Whether it also answers at a [backup address](Underlay::backup), from which it never dials.
    pub has_backup: bool,
}

/// The network that a connection takes, the best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Medium {
    /// A link that both hosts are on.
    Lan,
    /// The private line.
    Line,
    /// The internet.
    Routed,
    /// The VPN.
    Tunnel,
}

/// A connection that the underlay allows. The arrays have the end that dials first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// The host that answers.
    pub to: NodeId,
    /// The address of each end on its own interface.
    pub local: [IpAddr; 2],
    /// The address that each end sees of the other.
    pub remote: [IpAddr; 2],
    /// The port that each end sees of the other.
    pub ports: [u16; 2],
    /// What it crosses.
    pub medium: Medium,
}

impl Route {
    /// The address and port that one end sees of the other.
    pub(super) fn seen_by(&self, end: usize) -> SocketAddr {
        SocketAddr::new(self.remote[end], self.ports[end])
    }
}

/// Hosts and their networks. Every host can dial the first at its [public address](Self::public).
#[derive(Debug, Clone)]
pub struct Underlay {
    /// A drawn underlay has at most three.
    pub clouds: Vec<Cloud>,
    /// Three to five.
    pub machines: Vec<Machine>,
    /// Whether each cloud is a site, in which every host is a gateway.
    pub has_sites: bool,
    /// Whether the VPN's interfaces are tunnel devices, or look like NICs with a small MTU.
    pub is_vpn_a_tunnel: bool,
    /// The networks that have failed, each with its cloud.
    pub outages: Vec<(u8, Medium)>,
    /// The addresses in other sites that the operator has named, each with the host that dials it.
    pub targets: Vec<(NodeId, IpAddr)>,
}

impl Underlay {
    /// Draws an underlay.
    pub fn draw(seed: u64) -> Self {
        const EDGES: [Edge; 4] = [Edge::OneToOne, Edge::Hairpin, Edge::Public, Edge::Nat];
        let mut entropy = Entropy::seeded(seed);
        let mut below = |limit: u8| entropy.bytes::<1>()[0] % limit;
        let count = 2 + below(2);
        // Two sites behind NAT would be rare otherwise.
        let has_offices = count == 3 && below(2) == 0;
        let mut underlay = Self {
            clouds: Vec::new(),
            machines: Vec::new(),
            has_sites: has_offices || below(3) == 0,
            is_vpn_a_tunnel: seed % 4 != 3,
            outages: Vec::new(),
            targets: Vec::new(),
        };
        for cloud in 0..count {
            // All hosts must be able to dial the first, so its cloud is never `Edge::Nat`.
            let edge = match cloud {
                0 => EDGES[usize::from(below(3))],
                _ if has_offices => Edge::Nat,
                _ => EDGES[usize::from(below(4))],
            };
            underlay.clouds.push(Cloud {
                edge,
                range: below(2),
                has_ipv6: below(3) == 0,
                has_line: below(5) < 2,
                nat: Nat {
                    mapping: Dependence::ALL[usize::from(below(8).saturating_sub(5))],
                    filtering: Dependence::ALL[usize::from(below(5).min(2))],
                    preserves_port: below(3) == 0,
                    ..Nat::default()
                },
            });
        }

        let mut numbers = [0; 3];
        for node in 0..3 + below(3) {
            let cloud = if node < count { node } else { below(count) };
            let number = &mut numbers[usize::from(cloud)];
            *number += 1;
            underlay.machines.push(Machine {
                cloud,
                number: *number,
                has_second_nic: below(2) == 0,
                has_vpn: below(2) == 0,
                has_backup: false,
            });
        }
        for node in 0..underlay.machines.len() {
            let is_public = underlay.cloud(node).edge == Edge::Public;
            underlay.machines[node].has_backup = is_public && below(2) == 0;
        }
        underlay.targets = underlay.possible_targets();
        underlay.targets.retain(|_| below(4) == 0);
        underlay
    }

    /// Each host with each address at which it can dial another site.
    pub(super) fn possible_targets(&self) -> Vec<(NodeId, IpAddr)> {
        let nodes = 0..self.machines.len();
        let on_nics = nodes.clone().flat_map(|node| self.addresses(node));
        let mut addresses: BTreeSet<_> = on_nics.map(|(_, net)| net.addr()).collect();
        addresses.extend(nodes.clone().map(|node| self.public(node)));
        let all = nodes.flat_map(|from| addresses.iter().map(move |address| (from, *address)));
        all.filter(|&(from, address)| {
            self.route(from, address)
                .is_some_and(|route| self.site(route.to) != self.site(from))
        })
        .collect()
    }

    /// The working paths between two hosts that either has named, without tunnels. A path is the
    /// address that each sees of the other.
    pub fn named_paths(&self, one: NodeId, two: NodeId) -> Vec<[IpAddr; 2]> {
        let path = |&(from, address): &(NodeId, IpAddr)| {
            let Route {
                to, remote, medium, ..
            } = self.route(from, address)?;
            if medium == Medium::Tunnel || !self.is_up([from, to], medium) {
                None
            } else if [from, to] == [one, two] {
                Some(remote)
            } else {
                ([from, to] == [two, one]).then_some([remote[1], remote[0]])
            }
        };
        self.targets.iter().filter_map(path).collect()
    }

    /// Whether two hosts must prefer a relay outside the VPN to the VPN.
    pub fn prefers_relay(&self, one: NodeId, two: NodeId) -> bool {
        let is_named = self.targets.iter().any(|&(from, address)| {
            self.route(from, address).is_some_and(|route| {
                route.medium == Medium::Tunnel
                    && [[one, two], [two, one]].contains(&[from, route.to])
            })
        });
        self.is_vpn_a_tunnel && self.site(one) != self.site(two) && !is_named
    }

    /// The public address of a second provider or, behind NAT, of a standby modem.
    pub fn backup(&self, node: NodeId) -> Option<IpAddr> {
        let machine = self.machines[node];
        machine
            .has_backup
            .then(|| [198, 18, machine.cloud, 100 + machine.number].into())
    }

    /// Three sites of one host: a public hub, and two offices whose NATs change ports.
    pub fn offices() -> Self {
        let cloud = |edge, range| Cloud {
            edge,
            range,
            has_ipv6: false,
            has_line: false,
            nat: Nat {
                filtering: Dependence::AddressAndPort,
                ..Nat::default()
            },
        };
        let machine = |cloud| Machine {
            cloud,
            number: 1,
            has_second_nic: false,
            has_vpn: false,
            has_backup: false,
        };
        Self {
            clouds: vec![
                cloud(Edge::Public, 0),
                cloud(Edge::Nat, 1),
                cloud(Edge::Nat, 2),
            ],
            machines: (0..3).map(machine).collect(),
            has_sites: true,
            is_vpn_a_tunnel: true,
            outages: Vec::new(),
            targets: Vec::new(),
        }
    }

    /// The cloud of a host.
    pub fn cloud(&self, node: NodeId) -> Cloud {
        self.clouds[usize::from(self.machines[node].cloud)]
    }

    /// The site of a host.
    pub fn site(&self, node: NodeId) -> String {
        let cloud = self.machines[node].cloud;
        format!("site{}", if self.has_sites { cloud } else { 0 })
    }

    /// The IPv4 address from which the internet sees a host.
    pub fn public(&self, node: NodeId) -> IpAddr {
        let Machine { cloud, number, .. } = self.machines[node];
        let is_shared = self.cloud(node).edge == Edge::Nat;
        let host = if is_shared {
            200 + self.cloud(node).nat.moves
        } else {
            number
        };
        [198, 18, cloud, host].into()
    }

    /// The addresses of a host, each with its interface: `eth0`, `eth1`, `line`, `vpn` or
    /// `backup`.
    pub fn addresses(&self, node: NodeId) -> Vec<(&'static str, IpNet)> {
        let Machine {
            cloud,
            number,
            has_second_nic,
            has_vpn,
            ..
        } = self.machines[node];
        let Cloud {
            edge,
            range,
            has_ipv6,
            has_line,
            ..
        } = self.cloud(node);
        let first = if edge == Edge::Public {
            self.public(node)
        } else {
            [10, 0, range, number].into()
        };
        let six = Ipv6Addr::new(0x2001, 0xdb8, cloud.into(), 0, 0, 0, 0, number.into());
        let mut all = vec![("eth0", IpNet::new_assert(first, 24))];
        if has_second_nic {
            all.push(("eth1", IpNet::new_assert([192, 168, 0, number].into(), 24)));
        }
        if has_ipv6 {
            all.push(("eth0", IpNet::new_assert(six.into(), 64)));
        }
        if has_line {
            let address = [172, 16, cloud, number].into();
            all.push(("line", IpNet::new_assert(address, 24)));
        }
        if has_vpn {
            let address = [100, 64, cloud, number].into();
            all.push(("vpn", IpNet::new_assert(address, 16)));
        }
        all.extend(self.backup(node).map(|address| ("backup", address.into())));
        all
    }

    /// Whether a network works for two hosts.
    pub(super) fn is_up(&self, nodes: [NodeId; 2], medium: Medium) -> bool {
        !nodes
            .iter()
            .any(|node| self.outages.contains(&(self.machines[*node].cloud, medium)))
    }

    /// The source that the IPv4 internet sees of a host's datagrams from `port` to `remote`.
    fn public_socket(&self, node: NodeId, mut port: u16, remote: SocketAddr) -> SocketAddr {
        let Cloud { edge, nat, .. } = self.cloud(node);
        if edge == Edge::Nat {
            port = nat.public_port(self.machines[node].number, port, remote);
        }
        SocketAddr::new(self.public(node), port)
    }

    /// Returns where a datagram from `port` ends, if no outage and no NAT's filter stops it.
    pub(super) fn udp_route(&self, from: NodeId, port: u16, address: SocketAddr) -> Option<Route> {
        let source = self.public_socket(from, port, address);
        if let Some(mut route) = self.route(from, address.ip()) {
            let is_translated = route.remote[1] != route.local[0];
            route.ports[1] = if is_translated { source.port() } else { port };
            return (address.port() == DEFAULT_PORT).then_some(route);
        }
        let to = (0..self.machines.len())
            .filter(|node| self.machines[*node].cloud != self.machines[from].cloud)
            .find(|node| self.public_socket(*node, DEFAULT_PORT, source) == address)?;
        Some(Route {
            to,
            local: [from, to].map(|node| self.addresses(node)[0].1.addr()),
            remote: [address.ip(), source.ip()],
            ports: [address.port(), source.port()],
            medium: Medium::Routed,
        })
    }

    /// Returns where a TCP dial ends, if no outage stops it; `None` if nothing answers.
    pub fn route(&self, from: NodeId, address: IpAddr) -> Option<Route> {
        let mut nodes = 0..self.machines.len();
        let is_near = |node: NodeId| self.machines[node].cloud == self.machines[from].cloud;
        let has_address = |node: NodeId| {
            self.addresses(node)
                .iter()
                .any(|(_, net)| net.addr() == address)
        };
        let without_nat = |to, source: IpNet, medium| Route {
            to,
            local: [source.addr(), address],
            remote: [address, source.addr()],
            ports: TCP_PORTS,
            medium,
        };

        // An address on one of the host's links is not routed, even if another cloud has it.
        let own = self.addresses(from);
        if let Some(&(interface, source)) = own.iter().find(|(_, net)| net.contains(&address)) {
            let medium = if interface == "vpn" {
                Medium::Tunnel
            } else {
                Medium::Lan
            };
            let to = nodes
                .find(|node| has_address(*node) && (medium == Medium::Tunnel || is_near(*node)))?;
            return Some(without_nat(to, source, medium));
        }

        if is_on_line(address) {
            let (_, source) = own.iter().find(|(interface, _)| *interface == "line")?;
            let to = nodes.find(|node| has_address(*node))?;
            return Some(without_nat(to, *source, Medium::Line));
        }

        if address.is_ipv6() {
            let (_, source) = own.iter().find(|(_, net)| net.addr().is_ipv6())?;
            let to = nodes.find(|node| has_address(*node))?;
            return Some(without_nat(to, *source, Medium::Routed));
        }

        if let Some(to) = nodes
            .clone()
            .find(|node| self.backup(*node) == Some(address))
        {
            return Some(Route {
                remote: [address, self.public(from)],
                ..without_nat(to, own[0].1, Medium::Routed)
            });
        }

        let to = nodes.find(|node| self.public(*node) == address)?;
        let edge = self.cloud(to).edge;
        let is_open = edge != Edge::Nat && (edge == Edge::Hairpin || !is_near(to));
        let local = [from, to].map(|node| self.addresses(node)[0].1.addr());
        is_open.then(|| Route {
            to,
            local,
            remote: [address, self.public(from)],
            ports: TCP_PORTS,
            medium: Medium::Routed,
        })
    }

    /// Whether a peer can know the public address of a host. It is on no NIC, so it must have been
    /// typed, as that of the first host is, or be seen by a host that it dials over the internet.
    pub fn can_learn_public(&self, node: NodeId) -> bool {
        let can_be_dialled = |other| self.route(node, self.public(other)).is_some();
        let is_typed = |&(from, address): &(NodeId, IpAddr)| {
            address == self.public(node) && self.route(from, address).is_some()
        };
        node == 0
            || self.targets.iter().any(is_typed)
            || (0..self.machines.len()).any(can_be_dialled)
    }

    /// The best network over which one of two hosts can dial the other. A named one goes first.
    fn best_medium(&self, one: NodeId, two: NodeId) -> Option<Medium> {
        let named = self.named_paths(one, two).into_iter();
        if let Some(medium) = named.map(|path| self.medium(one, path[0])).min() {
            return Some(medium);
        }
        let media = |from, to| {
            let public = self.can_learn_public(to).then(|| self.public(to));
            let addresses = self
                .addresses(to)
                .into_iter()
                .map(|(_, net)| net.addr())
                .chain(public);
            let routes = addresses.filter_map(move |address| self.route(from, address));
            routes
                .filter(move |route| route.to == to)
                .map(|route| route.medium)
        };
        let has_one_mapping = |node| {
            let Cloud { edge, nat, .. } = self.cloud(node);
            edge == Edge::Nat && nat.mapping == Dependence::None
        };
        let can_punch = self.has_sites && has_one_mapping(one) && has_one_mapping(two);
        let punched = can_punch.then_some(Medium::Routed);
        media(one, two).chain(media(two, one)).chain(punched).min()
    }

    /// The network over which a host reaches a peer that it sees at this address.
    pub fn medium(&self, node: NodeId, remote: IpAddr) -> Medium {
        self.route(node, remote)
            .map_or(Medium::Routed, |route| route.medium)
    }

    /// The pairs of hosts that must have a direct path, each with its network. The first host can
    /// relay for all others.
    pub fn direct_pairs(&self) -> Vec<(NodeId, NodeId, Medium)> {
        let pairs = (0..self.machines.len()).flat_map(|one| (0..one).map(move |two| (one, two)));
        pairs
            .filter_map(|(one, two)| Some((one, two, self.best_medium(one, two)?)))
            .filter(|&(one, two, medium)| medium != Medium::Tunnel || !self.prefers_relay(one, two))
            .collect()
    }
}

fn is_on_line(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(four) if four.octets().starts_with(&[172, 16]))
}
