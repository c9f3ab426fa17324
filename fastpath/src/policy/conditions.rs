//! Encodes the peers and ports of a policy rule as nftables matches.
//!
//! ```text
//! pods that match a selector    ip saddr @group-<hash>-4
//! address blocks                ip saddr @blocks-<hash>-4
//! one port, or one range        tcp dport 80
//! several of them               tcp dport @ports-<hash>
//! a named port                  ip daddr @group-<hash>-4 tcp dport 8080
//! ```
//!
//! Group membership changes often, so members are stored as set elements. Ports are stored in sets
//! too, so selectors and ports do not multiply: 300 selectors with 300 ports need one rule and two
//! sets.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, Ipv6Addr};

use ipnet::Ipv6Net;
use weft_nftables::builder::{IpVersion, is_protocol};
use weft_nftables::{Element, Expression, Set};
use weft_policy::{Block, Direction, Peers, Policies, PortSet, Rule, ranges};

use super::{End, PacketKind};

/// `fe80::/10` (RFC 4291).
const LINK_LOCAL: Ipv6Net = Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10);

/// Matches that must all be true for a packet.
type Conditions = Vec<Expression>;

/// The sets that hold the addresses of groups, by name, each with the indices of its endpoints.
pub(super) type SetMembers = BTreeMap<String, BTreeSet<u32>>;

/// Encodes the peers and ports of policy rules as nftables matches, and creates the sets that the
/// matches use.
pub(super) struct Encoder<'a> {
    policies: &'a Policies,
    /// Whether any endpoint has an IPv6 address.
    ipv6: bool,
    /// The nftables sets created so far, by name.
    pub(super) sets: BTreeMap<String, Set>,
    pub(super) members: SetMembers,
}

impl<'a> Encoder<'a> {
    pub(super) fn new(policies: &'a Policies) -> Self {
        Self {
            policies,
            ipv6: policies.has_ipv6(),
            sets: BTreeMap::new(),
            members: SetMembers::new(),
        }
    }

    /// Encodes `rule` as a list of alternatives: a packet matches the rule if and only if it
    /// matches any one of them.
    pub(super) fn encode(
        &mut self,
        rule: &Rule,
        direction: Direction,
        kind: PacketKind,
    ) -> Vec<Conditions> {
        let peers = self.peers(rule.peers.as_ref(), End::peer(direction), kind);
        let ports = match rule.port_sets() {
            Some(sets) => sets
                .iter()
                .filter_map(|ports| self.ports(ports, kind))
                .collect(),
            None => vec![Conditions::new()],
        };
        peers
            .iter()
            .flat_map(|peer| ports.iter().map(move |port| [&peer[..], port].concat()))
            .collect()
    }

    /// Returns alternative matches for packets whose client or server has an IPv6 link-local
    /// address.
    pub(super) fn link_local(&mut self, kind: PacketKind) -> Vec<Conditions> {
        let block = Block {
            net: LINK_LOCAL.into(),
            except: Vec::new(),
        };
        let Some(set) = self.blocks(&[block].into(), kind.ip) else {
            return Vec::new();
        };
        End::ALL
            .map(|end| vec![kind.address(end), Expression::In(set.clone())])
            .into()
    }

    /// Returns alternative matches that test whether the client or server (`end`) is one of
    /// `peers`, one per address set. If `peers` is `None`, any address matches.
    fn peers(&mut self, peers: Option<&Peers>, end: End, kind: PacketKind) -> Vec<Conditions> {
        let Some(peers) = peers else {
            return vec![Conditions::new()];
        };
        let blocks = self.blocks(&peers.blocks, kind.ip);
        let groups = peers
            .group_sets()
            .into_iter()
            .filter_map(|groups| self.groups(&groups, kind.ip));
        groups
            .chain(blocks)
            .map(|set| vec![kind.address(end), Expression::In(set)])
            .collect()
    }

    /// Adds a set with the addresses of the groups' members, and returns its name, which is derived
    /// from the selectors. Returns `None` for IPv6 if no endpoint has an IPv6 address.
    fn groups(&mut self, groups: &[usize], ip: IpVersion) -> Option<String> {
        if ip == IpVersion::V6 && !self.ipv6 {
            return None;
        }
        let policies = self.policies;
        let groups = groups.iter().filter_map(|at| policies.groups.get(*at));
        let names: BTreeSet<&str> = groups.clone().map(|group| group.name.as_str()).collect();
        let stem = format!("group-{}", hash(&names));
        let members = self.members.entry(ip.name(&stem));
        let members =
            members.or_insert_with(|| groups.flat_map(|group| &group.members).copied().collect());
        let endpoints = members
            .iter()
            .filter_map(|at| policies.endpoints.get(*at as usize));
        Some(add_addresses(
            &mut self.sets,
            &stem,
            ip,
            endpoints.flat_map(|endpoint| &endpoint.addresses),
        ))
    }

    /// Adds an interval set for `blocks` and returns its name, or `None` if they contain no address
    /// of this IP version.
    fn blocks(&mut self, blocks: &BTreeSet<Block>, ip: IpVersion) -> Option<String> {
        let ranges =
            Some(ranges(blocks.iter(), ip == IpVersion::V4)).filter(|ranges| !ranges.is_empty())?;
        let name = ip.name(&format!("blocks-{}", hash(&ranges)));
        self.sets
            .entry(name.clone())
            .or_insert_with(|| Set::ranges(ip.key(), &ranges));
        Some(name)
    }

    /// Returns the match for the server's port. Returns `None` for a named port in IPv6 if no
    /// endpoint uses IPv6.
    fn ports(&mut self, ports: &PortSet, kind: PacketKind) -> Option<Conditions> {
        let mut conditions = Vec::new();
        if let Some(at) = ports.at {
            conditions.extend([
                kind.address(End::Server),
                Expression::In(self.groups(&[at], kind.ip)?),
            ]);
        }
        conditions.extend(is_protocol(ports.protocol.number()));
        let (port, bytes) = (End::Server.port(kind.sender), |port: u16| {
            port.to_be_bytes().to_vec()
        });
        match ports.ranges[..] {
            [(0, u16::MAX)] => {}
            [(first, last)] if first == last => {
                conditions.extend([port, Expression::Is(bytes(first))])
            }
            [(first, last)] => conditions.extend([
                port,
                Expression::AtLeast(bytes(first)),
                Expression::AtMost(bytes(last)),
            ]),
            _ => {
                let name = format!("ports-{}", hash(&ports.ranges));
                self.sets
                    .entry(name.clone())
                    .or_insert_with(|| Set::port_ranges(&ports.ranges));
                conditions.extend([port, Expression::In(name)]);
            }
        }
        Some(conditions)
    }
}

/// Adds an address set for one IP version, unless the set already exists. Returns the set's full
/// name.
pub(super) fn add_addresses<'a>(
    sets: &mut BTreeMap<String, Set>,
    stem: &str,
    ip: IpVersion,
    addresses: impl IntoIterator<Item = &'a IpAddr>,
) -> String {
    let elements = addresses
        .into_iter()
        .filter(|address| IpVersion::of(**address) == ip)
        .copied()
        .map(Element::Address);
    sets.entry(ip.name(stem))
        .or_insert_with(|| Set::new(ip.key(), elements.collect()));
    ip.name(stem)
}

pub(super) fn hash(value: &impl Hash) -> String {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}
