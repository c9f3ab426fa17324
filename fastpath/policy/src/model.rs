//! Policies without labels: groups of endpoints, blocks of addresses, and rules about them.
//!
//! A policy selects a group and says what may reach its members (ingress), what they may reach (egress), or both. The policies
//! are in the order in which they are asked:
//!
//! ```text
//! Admin      the first rule that fits a connection decides: accept, deny, or pass it on to the next tier
//! Network    accepts, if any rule of any policy fits; otherwise denies, if any policy selects the endpoint
//! Baseline   as Admin, for endpoints that no policy of the tier before selects; what no rule fits is accepted
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use rangemap::RangeInclusiveSet;
use serde::{Deserialize, Serialize};

use crate::blocks::Block;

/// Up to this many groups of a rule keep a set each, which they share with other rules. A group may have all pods of a cluster.
const SHARED_GROUPS: usize = 3;

/// All policies, and whom they are about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policies {
    /// Every container that may be in a group. Groups refer to them by their position.
    pub endpoints: Vec<Endpoint>,
    /// Every group. Policies refer to them by their position.
    pub groups: Vec<Group>,
    /// The policies, in the order in which they are asked.
    pub policies: Vec<Policy>,
    /// What was not understood in the objects. It allows nothing.
    #[serde(default)]
    pub problems: Vec<String>,
    /// Which policies are above a limit, in words. They isolate what they select, and allow nothing.
    #[serde(default)]
    pub too_large: Vec<String>,
}

/// A container or pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// Its name; that of a pod with its namespace: `default/web`.
    pub name: String,
    /// Its addresses, as far as they are known.
    pub addresses: BTreeSet<IpAddr>,
}

/// The endpoints that a selector means.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// The selector in words. No two groups have the same.
    pub name: String,
    /// The positions of its members.
    pub members: BTreeSet<u32>,
}

/// A policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// Its name; one of a namespace begins with that: `default/web`.
    pub name: String,
    /// When it is asked.
    pub tier: Tier,
    /// The group that it is about.
    pub selects: usize,
    /// What it says about connections to the group; `None`: nothing.
    pub ingress: Option<Vec<Rule>>,
    /// What it says about connections from the group; `None`: nothing.
    pub egress: Option<Vec<Rule>>,
}

/// When a policy is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Tier {
    /// Before all others.
    Admin,
    /// Those of `NetworkPolicy`.
    Network,
    /// Last.
    Baseline,
}

/// A rule of a policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    /// What happens to a connection that it fits. Policies of the tier `Network` only accept.
    pub action: Action,
    /// The other end of the connection; `None`: anybody.
    pub peers: Option<Peers>,
    /// Where the connection leads to; `None`: to any port, with any protocol.
    pub ports: Option<Vec<Ports>>,
}

impl Rule {
    /// How many rules it is in the kernel: one for each pair of a set of addresses and a set of ports.
    pub fn look_ups(&self) -> usize {
        let peers = self
            .peers
            .as_ref()
            .map_or(0, |peers| peers.group_sets().len() + usize::from(!peers.blocks.is_empty()));
        peers.max(1) * self.port_sets().map_or(1, |sets| sets.len().max(1))
    }

    /// Its ports: one set for each protocol, and one for each number that a named port has. `None`: any port.
    pub fn port_sets(&self) -> Option<Vec<PortSet>> {
        let mut sets = BTreeMap::<_, RangeInclusiveSet<u16>>::new();
        for ports in self.ports.as_ref()?.iter().filter(|ports| ports.first <= ports.last) {
            sets.entry((ports.protocol, ports.at)).or_default().insert(ports.first..=ports.last);
        }
        let sets = sets.into_iter().map(|((protocol, at), ranges)| PortSet {
            protocol,
            at,
            ranges: ranges.into_iter().map(|range| range.into_inner()).collect(),
        });
        Some(sets.collect())
    }
}

/// What happens to a connection that a rule fits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// The connection is allowed.
    Accept,
    /// The connection is refused.
    Deny,
    /// The next tier decides.
    Pass,
}

/// The other ends of connections.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peers {
    /// The members of these groups.
    pub groups: BTreeSet<usize>,
    /// The addresses in these blocks.
    pub blocks: BTreeSet<Block>,
}

impl Peers {
    /// Divides the groups among at most three sets of addresses.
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
pub struct Ports {
    /// The protocol.
    pub protocol: Protocol,
    /// The first port.
    pub first: u16,
    /// The last port.
    pub last: u16,
    /// Only where the connection leads to a member of this group, because only there the port has the name that was given.
    pub at: Option<usize>,
}

/// Ports of a rule that are found with one look-up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortSet {
    /// Their protocol.
    pub protocol: Protocol,
    /// The group of the servers on which they count; `None`: on all.
    pub at: Option<usize>,
    /// The first and the last port of each range, in order. No two ranges touch each other.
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
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Tcp, Self::Udp, Self::Sctp];

    /// Its number in an IP header.
    pub fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
            Self::Sctp => 132,
        }
    }

    /// Its name in Kubernetes.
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

/// Which connections of an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Direction {
    /// Those to it.
    Ingress,
    /// Those that it makes.
    Egress,
}

impl Direction {
    /// Both.
    pub const ALL: [Self; 2] = [Self::Ingress, Self::Egress];

    /// Its name in a policy.
    pub fn as_str(self) -> &'static str {
        if self == Self::Ingress { "ingress" } else { "egress" }
    }
}

impl Policy {
    /// Its namespace; empty if it has none.
    pub fn namespace(&self) -> &str {
        self.name.split_once('/').map_or("", |(namespace, _)| namespace)
    }

    /// Removes its rules. A policy of the tier `Network` then only isolates.
    pub(crate) fn allow_nothing(&mut self) {
        self.ingress.iter_mut().chain(&mut self.egress).for_each(|rules| *rules = Vec::new());
    }

    /// What it says about connections in this direction; `None`: nothing.
    pub fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }
}

impl Policies {
    /// The policies that say something about a container in this direction, with their positions. The container is given by the
    /// positions of its endpoints: it has one for each source of policies.
    pub fn about(&self, endpoints: &[u32], direction: Direction) -> Vec<(usize, &Policy)> {
        let all = self.policies.iter().enumerate();
        let speaking = all.filter(|(_, policy)| policy.rules(direction).is_some());
        speaking.filter(|(_, policy)| self.is_member(endpoints, policy.selects)).collect()
    }

    /// Whether one of these endpoints is in a group.
    pub fn is_member(&self, endpoints: &[u32], group: usize) -> bool {
        self.groups.get(group).is_some_and(|group| endpoints.iter().any(|one| group.members.contains(one)))
    }

    /// The positions of the endpoints with this address.
    pub fn at(&self, address: IpAddr) -> Vec<u32> {
        let all = (0..).zip(&self.endpoints);
        all.filter(|(_, endpoint)| endpoint.addresses.contains(&address)).map(|(at, _)| at).collect()
    }

    /// Whether everything that these policies refer to is there. Policies that come from elsewhere must be checked.
    pub fn is_sound(&self) -> bool {
        let endpoint = |at: &u32| usize::try_from(*at).is_ok_and(|at| at < self.endpoints.len());
        let group = |at: &usize| *at < self.groups.len();
        let sound = |rule: &Rule| {
            let at = rule.ports.iter().flatten().filter_map(|ports| ports.at.as_ref());
            rule.peers.iter().flat_map(|peers| &peers.groups).chain(at).all(group)
        };
        let policy = |policy: &Policy| {
            group(&policy.selects) && policy.ingress.iter().chain(&policy.egress).flatten().all(sound)
        };
        self.groups.iter().all(|group| group.members.iter().all(endpoint)) && self.policies.iter().all(policy)
    }

    /// Adds the policies of another source. Those of the same tier count as one set.
    #[must_use]
    pub fn join(mut self, mut other: Self) -> Self {
        let endpoints = u32::try_from(self.endpoints.len()).unwrap_or(u32::MAX);
        let groups = self.groups.len();
        for group in &mut other.groups {
            group.members = group.members.iter().map(|at| at.saturating_add(endpoints)).collect();
        }
        for policy in &mut other.policies {
            policy.selects += groups;
            for rule in policy.ingress.iter_mut().chain(&mut policy.egress).flatten() {
                if let Some(peers) = &mut rule.peers {
                    peers.groups = peers.groups.iter().map(|at| at + groups).collect();
                }
                rule.ports
                    .iter_mut()
                    .flatten()
                    .filter_map(|ports| ports.at.as_mut())
                    .for_each(|at| *at += groups);
            }
        }
        self.endpoints.append(&mut other.endpoints);
        self.groups.append(&mut other.groups);
        self.policies.append(&mut other.policies);
        self.policies.sort_by_key(|policy| policy.tier); // stable, so each source keeps its order
        self.problems.append(&mut other.problems);
        self.too_large.append(&mut other.too_large);
        self
    }
}
