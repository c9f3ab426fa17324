//! Encodes the peers and ports of a policy rule as nftables matches.
//!
//! A rule's *peers* are its `from` or `to` entries, not Weft routers. A *group* is the set of
//! endpoints that a selector matches, and a *block* is an `ipBlock`.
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

use weft_nftables::{IpVersion, RuleBuilder, Set};
use weft_policy::{Block, Direction, LINK_LOCAL, Peers, Policies, PortSet, Rule, ranges};

use super::{End, PacketKind};

/// The sets that hold the addresses of groups.
#[derive(Debug, Default)]
pub(super) struct Groups {
    /// The indices of the endpoints in each, by its name without the IP version.
    members: BTreeMap<String, BTreeSet<u32>>,
    /// Whether any endpoint has an IPv6 address.
    pub(super) has_ipv6: bool,
}

impl Groups {
    /// Returns the names of the sets that have the addresses of any of these endpoints.
    pub(super) fn sets_of(&self, endpoints: &[u32], ip: IpVersion) -> impl Iterator<Item = String> {
        let all = self.members.iter();
        let own = all.filter(|(_, members)| endpoints.iter().any(|at| members.contains(at)));
        own.map(move |(stem, _)| ip.name(stem))
    }
}

/// Some ports of one protocol, whose sets exist.
struct PortMatch {
    /// For a named port, the set of the servers on which the name has this number.
    servers: Option<String>,
    protocol: u8,
    numbers: PortNumbers,
}

enum PortNumbers {
    All,
    One(u16),
    Range(u16, u16),
    Set(String),
}

impl PortMatch {
    fn append_to(&self, mut rule: RuleBuilder, kind: PacketKind) -> RuleBuilder {
        if let Some(servers) = &self.servers {
            rule = rule.in_set(kind.address(End::Server), servers);
        }
        let rule = rule.l4proto(self.protocol);
        let port = End::Server.port(kind.sender);
        match &self.numbers {
            PortNumbers::All => rule,
            PortNumbers::One(number) => rule.eq(port, *number),
            PortNumbers::Range(first, last) => rule.between(port, *first, *last),
            PortNumbers::Set(set) => rule.in_set(port, set),
        }
    }
}

/// Encodes the peers and ports of policy rules as nftables matches, and creates the sets that the
/// matches use.
pub(super) struct Encoder<'a> {
    policies: &'a Policies,
    /// The nftables sets created so far, by name.
    pub(super) sets: BTreeMap<String, Set>,
    pub(super) groups: Groups,
}

impl<'a> Encoder<'a> {
    pub(super) fn new(policies: &'a Policies) -> Self {
        Self {
            policies,
            sets: BTreeMap::new(),
            groups: Groups {
                members: BTreeMap::new(),
                has_ipv6: policies.has_ipv6(),
            },
        }
    }

    /// Continues `start` with each alternative of `rule`: a packet matches the rule if and only if
    /// it matches any one of them.
    pub(super) fn encode(
        &mut self,
        start: RuleBuilder,
        rule: &Rule,
        direction: Direction,
        kind: PacketKind,
    ) -> Vec<RuleBuilder> {
        let by_peer = match &rule.peers {
            Some(peers) => {
                let address = kind.address(End::peer(direction));
                let sets = self.peers(peers, kind.ip);
                sets.iter()
                    .map(|set| start.clone().in_set(address, set))
                    .collect()
            }
            None => vec![start],
        };
        let Some(port_sets) = rule.port_sets() else {
            return by_peer;
        };

        let mut port_matches = Vec::new();
        for ports in &port_sets {
            port_matches.extend(self.ports(ports, kind.ip));
        }
        let mut alternatives = Vec::new();
        for peer in &by_peer {
            for ports in &port_matches {
                alternatives.push(ports.append_to(peer.clone(), kind));
            }
        }
        alternatives
    }

    /// Adds the set of IPv6 link-local addresses, and returns its name. Returns `None` for IPv4.
    pub(super) fn link_local(&mut self, ip: IpVersion) -> Option<String> {
        let block = Block {
            net: LINK_LOCAL,
            except: Vec::new(),
        };
        self.blocks(&[block].into(), ip)
    }

    /// Adds the sets that together hold the addresses of `peers`, and returns their names.
    fn peers(&mut self, peers: &Peers, ip: IpVersion) -> Vec<String> {
        let mut sets = Vec::new();
        for groups in peers.group_sets() {
            sets.extend(self.groups(&groups, ip));
        }
        sets.extend(self.blocks(&peers.blocks, ip));
        sets
    }

    /// Adds a set with the addresses of the groups' members, and returns its name, which is derived
    /// from the selectors. Returns `None` for IPv6 if no endpoint has an IPv6 address.
    fn groups(&mut self, groups: &[usize], ip: IpVersion) -> Option<String> {
        if ip == IpVersion::V6 && !self.groups.has_ipv6 {
            return None;
        }
        let policies = self.policies;
        let groups = groups.iter().filter_map(|at| policies.groups.get(*at));
        let names: BTreeSet<&str> = groups.clone().map(|group| group.name.as_str()).collect();
        let stem = format!("group-{}", hash(&names));
        let members = self.groups.members.entry(stem.clone());
        let members =
            members.or_insert_with(|| groups.flat_map(|group| &group.members).copied().collect());
        let endpoints = members
            .iter()
            .filter_map(|at| policies.endpoints.get(*at as usize));
        let addresses = endpoints.flat_map(|endpoint| &endpoint.addresses);
        let name = ip.name(&stem);
        self.sets
            .entry(name.clone())
            .or_insert_with(|| Set::addresses(ip, addresses));
        Some(name)
    }

    /// Adds an interval set for `blocks` and returns its name, or `None` if they contain no address
    /// of this IP version.
    fn blocks(&mut self, blocks: &BTreeSet<Block>, ip: IpVersion) -> Option<String> {
        let ranges = ranges(blocks.iter(), ip == IpVersion::V4);
        if ranges.is_empty() {
            return None;
        }
        let name = ip.name(&format!("blocks-{}", hash(&ranges)));
        self.sets
            .entry(name.clone())
            .or_insert_with(|| Set::ranges(ip.key(), &ranges));
        Some(name)
    }

    /// Returns the match for the server's port. Returns `None` for a named port in IPv6 if no
    /// endpoint uses IPv6.
    fn ports(&mut self, ports: &PortSet, ip: IpVersion) -> Option<PortMatch> {
        let servers = match ports.at {
            Some(group) => Some(self.groups(&[group], ip)?),
            None => None,
        };
        let numbers = match ports.ranges[..] {
            [(0, u16::MAX)] => PortNumbers::All,
            [(first, last)] if first == last => PortNumbers::One(first),
            [(first, last)] => PortNumbers::Range(first, last),
            _ => {
                let name = format!("ports-{}", hash(&ports.ranges));
                self.sets
                    .entry(name.clone())
                    .or_insert_with(|| Set::port_ranges(&ports.ranges));
                PortNumbers::Set(name)
            }
        };
        Some(PortMatch {
            servers,
            protocol: ports.protocol.number(),
            numbers,
        })
    }
}

pub(super) fn hash(value: &impl Hash) -> String {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}
