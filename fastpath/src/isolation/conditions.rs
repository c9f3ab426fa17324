//! The conditions under which a rule of a policy fits a packet, and the sets in which they look up addresses and ports.
//!
//! Peers and ports are elements of sets, so their costs add up: 300 selectors with 300 ports are one rule and two sets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_nftables::{Element, Expression, Header, Meta, Set};
use weft_policy::{Block, Direction, Policies, PortSet, Rule, ranges};

use super::chains::{End, Ip, PacketDirection, hash};

/// Writes conditions, and collects the sets that they use.
pub(super) struct Conditions<'a> {
    policies: &'a Policies,
    /// Whether any endpoint has an IPv6 address.
    ipv6: bool,
    pub(super) sets: BTreeMap<String, Set>,
}

impl<'a> Conditions<'a> {
    pub(super) fn new(policies: &'a Policies) -> Self {
        let ipv6 = policies.endpoints.iter().any(|endpoint| endpoint.addresses.iter().any(IpAddr::is_ipv6));
        Self { policies, ipv6, sets: BTreeMap::new() }
    }

    /// The conditions of a rule for packets of one family that go one way: it fits when one of these lists holds.
    pub(super) fn of(
        &mut self,
        rule: &Rule,
        direction: Direction,
        ip: Ip,
        way: PacketDirection,
    ) -> Vec<Vec<Expression>> {
        let other = match direction {
            Direction::Ingress => End::Client,
            Direction::Egress => End::Server,
        };
        let peers = match &rule.peers {
            None => vec![Vec::new()],
            Some(peers) => {
                let blocks = self.blocks(&peers.blocks, ip);
                let groups = peers.group_sets().into_iter().filter_map(|groups| self.groups(&groups, ip));
                groups.chain(blocks).map(|set| vec![ip.address(other, way), Expression::In(set)]).collect()
            }
        };
        let ports = match rule.port_sets() {
            None => vec![Vec::new()],
            Some(sets) => sets.iter().filter_map(|ports| self.ports(ports, ip, way)).collect(),
        };
        peers.iter().flat_map(|peer| ports.iter().map(|port| [peer.clone(), port.clone()].concat())).collect()
    }

    /// Adds a set with the addresses of one family, unless it exists. Returns its full name.
    pub(super) fn addresses<'i>(
        &mut self,
        name: &str,
        ip: Ip,
        addresses: impl Iterator<Item = &'i IpAddr>,
    ) -> String {
        let name = format!("{name}-{}", ip.number());
        let elements = addresses.filter(|address| ip.is_of(address)).copied().map(Element::Address);
        self.sets.entry(name.clone()).or_insert_with(|| Set::new(ip.key(), elements.collect()));
        name
    }

    /// The set with the members of these groups, named after their selectors; `None` if none can be of this family.
    fn groups(&mut self, groups: &[usize], ip: Ip) -> Option<String> {
        let policies = self.policies;
        let groups = groups.iter().filter_map(|at| policies.groups.get(*at));
        let names: BTreeSet<&str> = groups.clone().map(|group| group.name.as_str()).collect();
        let members = groups
            .flat_map(|group| &group.members)
            .filter_map(|at| policies.endpoints.get(usize::try_from(*at).ok()?));
        let addresses = members.flat_map(|endpoint| &endpoint.addresses);
        (ip == Ip::V4 || self.ipv6).then(|| self.addresses(&format!("group-{}", hash(&names)), ip, addresses))
    }

    /// The set of these address blocks; `None` if there are none of this family.
    fn blocks(&mut self, blocks: &BTreeSet<Block>, ip: Ip) -> Option<String> {
        let ranges = Some(ranges(blocks.iter(), ip == Ip::V4)).filter(|ranges| !ranges.is_empty())?;
        let name = format!("blocks-{}-{}", hash(&ranges), ip.number());
        self.sets.entry(name.clone()).or_insert_with(|| Set::ranges(ip.key(), &ranges));
        Some(name)
    }

    /// Holds for these ports of the server.
    fn ports(&mut self, ports: &PortSet, ip: Ip, way: PacketDirection) -> Option<Vec<Expression>> {
        let mut conditions = Vec::new();
        if let Some(at) = ports.at {
            conditions.extend([ip.address(End::Server, way), Expression::In(self.groups(&[at], ip)?)]);
        }
        conditions.extend([Expression::Meta(Meta::Protocol), Expression::Is(vec![ports.protocol.number()])]);
        let (port, bytes) = (port(End::Server, way), |port: u16| port.to_be_bytes().to_vec());
        match ports.ranges[..] {
            [(0, u16::MAX)] => {}
            [(first, last)] if first == last => conditions.extend([port, Expression::Is(bytes(first))]),
            [(first, last)] => {
                conditions.extend([port, Expression::AtLeast(bytes(first)), Expression::AtMost(bytes(last))])
            }
            _ => {
                let name = format!("ports-{}", hash(&ports.ranges));
                self.sets.entry(name.clone()).or_insert_with(|| Set::port_ranges(&ports.ranges));
                conditions.extend([port, Expression::In(name)]);
            }
        }
        Some(conditions)
    }
}

/// Takes the port of one end from a packet that goes this way.
pub(super) fn port(end: End, way: PacketDirection) -> Expression {
    let source = (end == End::Client) == (way == PacketDirection::To);
    Expression::Payload { header: Header::Transport, offset: if source { 0 } else { 2 }, length: 2 }
}
