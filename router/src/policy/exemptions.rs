//! Policy exemptions for VIP ingress.
//!
//! When a VIP's owner forwards a client to a container on another host, SNAT hides the client's
//! address. The owner therefore evaluates the container's ingress policies, and the container's
//! host accepts the forwarded connections.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_fastpath::{Member, VIP_EXEMPTION};
use weft_policy::{
    Action, Block, Direction, Endpoint, Group, Peers, Policies, Policy, Ports, Protocol, Rule, Tier,
};

/// This host's role in enforcing policies on VIP ingress.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Exemptions {
    /// Whether any VIP port is published. After a restart, this is known before the backends are
    /// discovered.
    pub(crate) is_published: bool,
    /// Whether an egress IP is assigned to a name, which a new container may turn out to have.
    pub(crate) has_egress: bool,
    /// The containers on other hosts to which this host may forward clients.
    pub(crate) backends: BTreeSet<IpAddr>,
    /// The exemptions for clients that other hosts forward here.
    pub(crate) trusted: Vec<Exemption>,
}

/// Allows `hosts`, identified by their SNAT addresses, to forward client connections to some ports
/// of `containers`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Exemption {
    pub(crate) hosts: BTreeSet<IpAddr>,
    pub(crate) containers: BTreeSet<IpAddr>,
    /// The IP protocol number.
    pub(crate) protocol: u8,
    /// The first and the last port of each range.
    pub(crate) ports: BTreeSet<(u16, u16)>,
}

impl Exemptions {
    /// Adds an exemption. Those that differ only in their ports become one, and so one rule.
    pub(crate) fn trust(&mut self, new: Exemption) {
        let is_like = |one: &&mut Exemption| {
            one.protocol == new.protocol
                && one.containers == new.containers
                && one.hosts == new.hosts
        };
        match self.trusted.iter_mut().find(is_like) {
            Some(known) => known.ports.extend(new.ports),
            None => self.trusted.push(new),
        }
    }

    /// Returns the remote backends whose ingress policies this host evaluates.
    pub(super) fn backends(
        &self,
        policies: &Policies,
        local: &BTreeMap<String, Member>,
    ) -> Vec<Member> {
        let elsewhere = self
            .backends
            .iter()
            .filter(|address| local.values().all(|one| !one.addresses.contains(address)));
        let member = |address: &IpAddr| Member {
            addresses: [*address].into(),
            other_ports: Vec::new(),
            endpoints: policies.at(*address),
        };
        elsewhere.map(member).collect()
    }

    /// Returns `policies` with an allow policy prepended for each exemption whose containers have
    /// ingress policies.
    pub(super) fn open<'a>(&self, policies: &'a Policies) -> Cow<'a, Policies> {
        let mut opened = Cow::Borrowed(policies);
        for (number, exemption) in self.trusted.iter().enumerate() {
            let ends = exemption
                .containers
                .iter()
                .map(|address| policies.at(*address));
            let members: BTreeSet<u32> = ends
                .filter(|ends| !policies.about(ends, Direction::Ingress).is_empty())
                .flatten()
                .collect();
            let protocol = Protocol::ALL
                .into_iter()
                .find(|known| known.number() == exemption.protocol);
            if let Some(protocol) = protocol
                && !members.is_empty()
            {
                let name = format!("{VIP_EXEMPTION}{number}");
                exemption.prepend_to(opened.to_mut(), name, protocol, members);
            }
        }
        opened
    }
}

impl Exemption {
    /// Adds a policy for the endpoints `members` that takes precedence over all others.
    fn prepend_to(
        &self,
        all: &mut Policies,
        name: String,
        protocol: Protocol,
        members: BTreeSet<u32>,
    ) {
        // A container may have several addresses. Open the port only on the addresses for which
        // the forwarding hosts evaluate the policies.
        let addresses = Group {
            name: format!("addresses of {name}"),
            members: [u32::try_from(all.endpoints.len()).unwrap_or(u32::MAX)].into(),
        };
        all.endpoints.push(Endpoint {
            name: name.clone(),
            addresses: self.containers.clone(),
        });
        // `Ports::at` limits a port to the servers in the group with this index.
        let at = Some(all.groups.len());
        all.groups.push(addresses);

        let blocks = self.hosts.iter().map(|host| Block {
            net: (*host).into(),
            except: Vec::new(),
        });
        let ports = self.ports.iter().map(|&(first, last)| Ports {
            protocol,
            first,
            last,
            at,
        });
        let rule = Rule {
            action: Action::Accept,
            peers: Some(Peers {
                groups: BTreeSet::new(),
                blocks: blocks.collect(),
            }),
            ports: Some(ports.collect()),
        };
        let policy = Policy {
            name: name.clone(),
            tier: Tier::Admin,
            selects: all.groups.len(),
            ingress: Some(vec![rule]),
            egress: None,
        };
        all.groups.push(Group { name, members });
        all.policies.insert(0, policy);
    }
}
