//! Evaluates policies for one connection in user space. Packets are filtered by the nftables rules
//! that `weft-fastpath` builds from the same model, so the two must agree. `model.rs` describes the
//! tiers.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use crate::model::{Action, Direction, Peers, Policies, Protocol, Rule, Tier};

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
        self.evaluate_between(policies, &ends, direction)
    }

    /// Does the same for a client and a server with these endpoint indices.
    ///
    /// # Errors
    /// As for [`Self::evaluate`].
    pub fn evaluate_between<'a>(
        &self,
        policies: &'a Policies,
        ends: &[Vec<u32>; 2],
        direction: Direction,
    ) -> Result<(), Denial<'a>> {
        let [client, server] = ends;
        let own = match direction {
            Direction::Ingress => server,
            Direction::Egress => client,
        };
        let selecting = policies.about(own, direction);
        let in_tier = |tier| {
            let all = selecting.iter().map(|(_, policy)| *policy);
            all.filter(move |policy| policy.tier == tier)
        };
        let first_match = |tier| {
            in_tier(tier).find_map(|policy| {
                let mut rules = policy.rules(direction)?.iter();
                let rule = rules.find(|rule| self.matches(rule, policies, ends, direction))?;
                Some((policy, rule.action))
            })
        };
        let deny = |policies| {
            Err(Denial {
                direction,
                policies,
            })
        };

        match first_match(Tier::Admin) {
            Some((_, Action::Accept)) => return Ok(()),
            Some((policy, Action::Deny)) => return deny(vec![policy.name.as_str()]),
            Some((_, Action::Pass)) | None => {}
        }
        // A `NetworkPolicy` that selects the endpoint isolates it, so the baseline does not apply.
        if in_tier(Tier::Network).next().is_some() {
            if first_match(Tier::Network).is_some() {
                return Ok(());
            }
            let names = in_tier(Tier::Network).map(|policy| policy.name.as_str());
            return deny(names.collect());
        }
        match first_match(Tier::Baseline) {
            Some((policy, Action::Deny)) => deny(vec![policy.name.as_str()]),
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
        if let Some(Peers { groups, blocks }) = &rule.peers {
            let is_in_group = groups.iter().any(|at| policies.is_member(endpoints, *at));
            if !is_in_group && !blocks.iter().any(|block| block.contains(other)) {
                return false;
            }
        }

        let Some(ranges) = &rule.ports else {
            return true;
        };
        let Some((protocol, port)) = self.port else {
            return false;
        };
        ranges.iter().any(|range| {
            range.protocol == protocol
                && (range.first..=range.last).contains(&port)
                && range.at.is_none_or(|at| policies.is_member(server, at))
        })
    }
}
