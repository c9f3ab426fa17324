//! Evaluates policies for one connection in user space.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use crate::model::{Action, Direction, Peers, Policies, Policy, Ports, Protocol, Rule, Tier};

/// The link-local address on which every router serves DNS to its containers (UDP and TCP port 53).
/// It is the same on all hosts, so one resolver setting works wherever a container runs. No policy
/// denies these queries.
pub const DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 32, 53);

/// A connection attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connection {
    /// The source address.
    pub client: IpAddr,
    /// The destination address.
    pub server: IpAddr,
    /// The protocol and destination port; `None` for a protocol without ports, such as ICMP.
    pub port: Option<(Protocol, u16)>,
}

/// Why a connection is denied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial<'a> {
    /// `Ingress` if the server's policies deny it, `Egress` if the client's do.
    pub direction: Direction,
    /// The names of the responsible policies. If a deny rule matched, this is the policy with that
    /// rule. If no rule allowed the connection, these are all policies that select the endpoint.
    pub policies: Vec<&'a str>,
}

impl fmt::Display for Denial<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "denied by {} ({})",
            self.policies.join(", "),
            self.direction.as_str()
        )
    }
}

impl Connection {
    /// Checks the connection against the client's egress policies, then the server's ingress
    /// policies.
    ///
    /// # Errors
    /// The connection is denied; the error names the policies and the direction.
    pub fn evaluate<'a>(&self, policies: &'a Policies) -> Result<(), Denial<'a>> {
        if self.client == self.server {
            return Ok(()); // No policy keeps a container from reaching itself.
        }
        self.evaluate_direction(policies, Direction::Egress)?;
        self.evaluate_direction(policies, Direction::Ingress)
    }

    /// Evaluates the tiers in order for one direction.
    ///
    /// # Errors
    /// As for [`Self::evaluate`].
    pub fn evaluate_direction<'a>(
        &self,
        policies: &'a Policies,
        direction: Direction,
    ) -> Result<(), Denial<'a>> {
        let ends = [policies.at(self.client), policies.at(self.server)];
        let own = match direction {
            Direction::Ingress => &ends[1],
            Direction::Egress => &ends[0],
        };
        let about: Vec<&Policy> = policies
            .about(own, direction)
            .into_iter()
            .map(|(_, policy)| policy)
            .collect();
        let of = |tier| {
            about
                .iter()
                .copied()
                .filter(move |policy| policy.tier == tier)
        };
        let decide = |tier| {
            let rules = |policy| -> Vec<(&Policy, &Rule)> {
                Policy::rules(policy, direction)
                    .into_iter()
                    .flatten()
                    .map(|rule| (policy, rule))
                    .collect()
            };
            of(tier)
                .flat_map(rules)
                .find(|(_, rule)| self.matches(rule, policies, &ends, direction))
        };
        let deny = |policies| {
            Err(Denial {
                direction,
                policies,
            })
        };
        match decide(Tier::Admin).map(|(policy, rule)| (policy, rule.action)) {
            Some((_, Action::Accept)) => return Ok(()),
            Some((policy, Action::Deny)) => return deny(vec![policy.name.as_str()]),
            Some((_, Action::Pass)) | None => {}
        }
        if of(Tier::Network).next().is_some() {
            return match decide(Tier::Network) {
                Some(_) => Ok(()),
                None => deny(
                    of(Tier::Network)
                        .map(|policy| policy.name.as_str())
                        .collect(),
                ),
            };
        }
        match decide(Tier::Baseline) {
            Some((policy, rule)) if rule.action == Action::Deny => deny(vec![policy.name.as_str()]),
            Some(_) | None => Ok(()),
        }
    }

    /// Whether a rule matches the connection. `client` and `server` are the endpoint indices of its
    /// two ends.
    fn matches(
        &self,
        rule: &Rule,
        policies: &Policies,
        [client, server]: &[Vec<u32>; 2],
        direction: Direction,
    ) -> bool {
        let (other, endpoints) = match direction {
            Direction::Ingress => (self.client, client),
            Direction::Egress => (self.server, server),
        };
        let peer = |peers: &Peers| {
            peers
                .groups
                .iter()
                .any(|group| policies.is_member(endpoints, *group))
                || peers.blocks.iter().any(|block| block.contains(other))
        };
        let port = |ports: &Ports| {
            let numbers = ports.first..=ports.last;
            self.port.is_some_and(|(protocol, port)| {
                protocol == ports.protocol && numbers.contains(&port)
            }) && ports
                .at
                .is_none_or(|group| policies.is_member(server, group))
        };
        rule.peers.as_ref().is_none_or(peer)
            && rule
                .ports
                .as_ref()
                .is_none_or(|ports| ports.iter().any(port))
    }
}
