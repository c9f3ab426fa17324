//! Resolved policies: groups of endpoints, IP blocks, and rules that refer to them.
//!
//! A policy selects a group and restricts traffic to its members (ingress), from them (egress), or
//! both. Policies are evaluated by tier:
//!
//! ```text
//! Admin      the first matching rule decides: accept, deny, or pass to the next tier
//! Network    accept if any rule of any policy matches; otherwise deny if any policy selects the
//!            endpoint
//! Baseline   like Admin, for endpoints that no Network policy selects; accept if no rule matches
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use rangemap::RangeInclusiveSet;
use serde::{Deserialize, Serialize};

use crate::blocks::Block;
use crate::identity::Identity;
use crate::leases::UNKNOWN_PODS;

/// A rule with at most this many groups uses one address set per group, and shares those sets with
/// other rules. A rule with more groups gets one merged set. Sharing saves space, because a group
/// may contain every pod of the cluster.
const SHARED_GROUPS: usize = 3;

/// All resolved policies, with the endpoints and groups that they refer to.
///
/// `weft-kube` sends them as JSON, and the router saves that. An unknown field is an error at every
/// depth, because it may restrict traffic. So a new field must be omitted while it has its default
/// value, or an older router would reject all policies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policies {
    /// Every container that may be in a group. Groups refer to them by index.
    pub endpoints: Vec<Endpoint>,
    /// Every group. Policies refer to them by index.
    pub groups: Vec<Group>,
    /// The policies, in evaluation order.
    pub policies: Vec<Policy>,
    /// Messages about unknown or invalid fields. Such fields allow no traffic.
    #[serde(default)]
    pub problems: Vec<String>,
    /// Messages about policies that exceed a size limit. An oversized policy still isolates its
    /// pods, but allows nothing.
    #[serde(default)]
    pub too_large: Vec<String>,
    /// Messages about policies that use more than 80 % of a size limit.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub near_limit: Vec<String>,
}

/// A container, a pod or a node, or all pods of an [`Identity`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Endpoint {
    /// The container's name, or `NAMESPACE/NAME` for a pod.
    pub name: String,
    /// The endpoint's known IP addresses.
    pub addresses: BTreeSet<IpAddr>,
}

impl Endpoint {
    /// Whether the endpoint stands for many pods, so that its name does not say which pod has one
    /// of its addresses.
    pub fn is_shared(&self) -> bool {
        self.name == UNKNOWN_PODS || Identity::of(self).is_some()
    }
}

/// The endpoints that a selector matches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Group {
    /// The selector as text, unique among groups.
    pub name: String,
    /// The indices of its members in [`Policies::endpoints`].
    pub members: BTreeSet<u32>,
}

/// A policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// The name, as `NAMESPACE/NAME` for a namespaced policy.
    pub name: String,
    /// The tier in which the policy is evaluated.
    pub tier: Tier,
    /// The index of the group of endpoints that the policy applies to.
    pub selects: usize,
    /// The rules for connections to the group; `None` if the policy does not restrict ingress.
    pub ingress: Option<Vec<Rule>>,
    /// The rules for connections from the group; `None` if the policy does not restrict egress.
    pub egress: Option<Vec<Rule>>,
}

/// The policy tiers, in evaluation order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Tier {
    /// `ClusterNetworkPolicy` with `tier: Admin`.
    Admin,
    /// `NetworkPolicy`.
    Network,
    /// `ClusterNetworkPolicy` with `tier: Baseline`.
    Baseline,
}

/// A rule of a policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    /// The verdict for a matching connection. Always `Accept` in the `Network` tier.
    pub action: Action,
    /// The peers that the rule matches (its `from` or `to` list); `None` matches any peer.
    pub peers: Option<Peers>,
    /// The destination ports that match; `None` for any port and protocol.
    pub ports: Option<Vec<Ports>>,
}

impl Rule {
    /// Returns the number of nftables rules that this rule expands to: one per pair of address set
    /// and port set.
    pub fn lookups(&self) -> usize {
        let peers = self.peers.as_ref().map_or(0, |peers| {
            peers.group_sets().len() + usize::from(!peers.blocks.is_empty())
        });
        peers.max(1) * self.port_sets().map_or(1, |sets| sets.len().max(1))
    }

    /// Returns the indices of the groups that its peers and named ports refer to.
    fn groups(&self) -> impl Iterator<Item = usize> {
        let peers = self.peers.iter().flat_map(|peers| &peers.groups);
        let servers = self.ports.iter().flatten().filter_map(|ports| ports.at);
        peers.copied().chain(servers)
    }

    /// Groups the ports into one set per protocol and one per resolved named port. `None` means any
    /// port.
    pub fn port_sets(&self) -> Option<Vec<PortSet>> {
        let mut sets = BTreeMap::<_, RangeInclusiveSet<u16>>::new();
        for ports in self.ports.as_ref()? {
            // An inverted range matches nothing, and the range set would panic on it.
            if ports.first > ports.last {
                continue;
            }
            sets.entry((ports.protocol, ports.at))
                .or_default()
                .insert(ports.first..=ports.last);
        }
        let sets = sets.into_iter().map(|((protocol, at), ranges)| PortSet {
            protocol,
            at,
            ranges: ranges.into_iter().map(|range| range.into_inner()).collect(),
        });
        Some(sets.collect())
    }
}

/// The verdict of a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// The connection is allowed.
    Accept,
    /// The connection is denied.
    Deny,
    /// The next tier decides.
    Pass,
}

/// The remote ends that a rule matches: its `from` or `to` list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Peers {
    /// The indices of the groups whose members match.
    pub groups: BTreeSet<usize>,
    /// The IP blocks whose addresses match.
    pub blocks: BTreeSet<Block>,
}

impl Peers {
    /// Splits the groups into at most three address sets, each given as a list of group indices.
    pub fn group_sets(&self) -> Vec<Vec<usize>> {
        let groups = self.groups.iter().copied();
        if self.groups.len() <= SHARED_GROUPS {
            groups.map(|group| vec![group]).collect()
        } else {
            vec![groups.collect()]
        }
    }
}

/// A range of ports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ports {
    /// The protocol.
    pub protocol: Protocol,
    /// The first port.
    pub first: u16,
    /// The last port.
    pub last: u16,
    /// For a named port, the index of the group of servers that define the name as this port
    /// number. The port matches only on those servers.
    pub at: Option<usize>,
}

/// A subset of a rule's ports that share a protocol and servers, so that one nftables set can hold
/// them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortSet {
    /// The transport protocol.
    pub protocol: Protocol,
    /// The group of servers that the ports apply to; `None` for all servers.
    pub at: Option<usize>,
    /// Sorted, inclusive port ranges that are never adjacent.
    pub ranges: Vec<(u16, u16)>,
}

/// A protocol with ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl Protocol {
    /// All protocols.
    pub const ALL: [Self; 3] = [Self::Tcp, Self::Udp, Self::Sctp];

    /// Returns the IP protocol number.
    pub fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
            Self::Sctp => 132,
        }
    }

    /// Returns the protocol name as Kubernetes spells it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
            Self::Sctp => "SCTP",
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The direction of a connection, as seen from the selected endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Direction {
    /// Inbound connections.
    Ingress,
    /// Outbound connections.
    Egress,
}

impl Direction {
    /// Both directions.
    pub const ALL: [Self; 2] = [Self::Ingress, Self::Egress];

    /// Returns the name of the direction, as used in a policy spec.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        }
    }
}

impl Policy {
    /// Returns the policy's namespace, or an empty string if it has none.
    pub fn namespace(&self) -> &str {
        self.name
            .split_once('/')
            .map_or("", |(namespace, _)| namespace)
    }

    /// Removes all rules. A `Network` policy then denies all traffic in the directions that it
    /// restricts.
    pub(crate) fn allow_nothing(&mut self) {
        for rules in self.ingress.iter_mut().chain(&mut self.egress) {
            *rules = Vec::new();
        }
    }

    /// Returns the ingress rules, and then the egress rules.
    pub(crate) fn all_rules(&self) -> impl Iterator<Item = &Rule> {
        self.ingress.iter().chain(&self.egress).flatten()
    }

    pub(crate) fn all_rules_mut(&mut self) -> impl Iterator<Item = &mut Rule> {
        self.ingress.iter_mut().chain(&mut self.egress).flatten()
    }

    /// The rules for this direction; `None` if the policy does not restrict it.
    pub fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }
}

impl Policies {
    /// Returns the policies that restrict a container in this direction, with their indices.
    ///
    /// `endpoints` holds the container's endpoint indices, one per policy source (Kubernetes or
    /// `weft policy apply`).
    pub fn about(&self, endpoints: &[u32], direction: Direction) -> Vec<(usize, &Policy)> {
        let all = self.policies.iter().enumerate();
        let restricting = all.filter(|(_, policy)| policy.rules(direction).is_some());
        restricting
            .filter(|(_, policy)| self.is_member(endpoints, policy.selects))
            .collect()
    }

    /// Whether any of `endpoints` is a member of the group with index `group`.
    pub fn is_member(&self, endpoints: &[u32], group: usize) -> bool {
        self.groups
            .get(group)
            .is_some_and(|group| endpoints.iter().any(|one| group.members.contains(one)))
    }

    /// The indices of the endpoints with this address.
    pub fn at(&self, address: IpAddr) -> Vec<u32> {
        let all = (0..).zip(&self.endpoints);
        all.filter(|(_, endpoint)| endpoint.addresses.contains(&address))
            .map(|(at, _)| at)
            .collect()
    }

    /// Appends an endpoint, and returns its index.
    pub(crate) fn add_endpoint(&mut self, name: String, addresses: BTreeSet<IpAddr>) -> u32 {
        let at = u32::try_from(self.endpoints.len()).unwrap_or(u32::MAX);
        self.endpoints.push(Endpoint { name, addresses });
        at
    }

    /// Whether any endpoint has an IPv6 address.
    pub fn has_ipv6(&self) -> bool {
        // IPv6 addresses sort last.
        self.endpoints
            .iter()
            .any(|endpoint| endpoint.addresses.last().is_some_and(IpAddr::is_ipv6))
    }

    /// Whether all group and endpoint indices are in range. Check this on policies received from
    /// another process.
    pub fn is_sound(&self) -> bool {
        let mut members = self.groups.iter().flat_map(|group| &group.members);
        let mut groups = self.policies.iter().flat_map(|policy| {
            let of_rules = policy.all_rules().flat_map(Rule::groups);
            of_rules.chain([policy.selects])
        });
        members.all(|at| (*at as usize) < self.endpoints.len())
            && groups.all(|at| at < self.groups.len())
    }

    /// Merges two sets of policies from different sources. Policies of the same tier are evaluated
    /// together.
    #[must_use]
    pub fn join(mut self, mut other: Self) -> Self {
        // The endpoints and groups of `other` go behind ours, so its indices shift.
        let endpoints = u32::try_from(self.endpoints.len()).unwrap_or(u32::MAX);
        let groups = self.groups.len();
        for group in &mut other.groups {
            group.members = group
                .members
                .iter()
                .map(|at| at.saturating_add(endpoints))
                .collect();
        }
        for policy in &mut other.policies {
            policy.selects += groups;
            for rule in policy.all_rules_mut() {
                if let Some(peers) = &mut rule.peers {
                    peers.groups = peers.groups.iter().map(|at| at + groups).collect();
                }
                for ports in rule.ports.iter_mut().flatten() {
                    ports.at = ports.at.map(|at| at + groups);
                }
            }
        }

        self.endpoints.append(&mut other.endpoints);
        self.groups.append(&mut other.groups);
        self.policies.append(&mut other.policies);
        self.policies.sort_by_key(|policy| policy.tier); // stable, so each source keeps its order
        self.problems.append(&mut other.problems);
        self.too_large.append(&mut other.too_large);
        self.near_limit.append(&mut other.near_limit);
        self
    }
}
