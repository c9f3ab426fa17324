//! Policy exemptions for VIP ingress.
//!
//! When a VIP's owner forwards a client to a container on another host, SNAT hides the client's
//! address. The owner therefore evaluates the container's ingress policies, and the container's
//! host accepts the forwarded connections.

use std::borrow::Cow;
use std::collections::BTreeSet;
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

    /// Whether other hosts may forward clients to this local address.
    pub(super) fn is_trusting(&self, address: IpAddr) -> bool {
        let mut all = self.trusted.iter();
        all.any(|one| one.containers.contains(&address))
    }

    /// Returns `policies` with an allow policy prepended for each exemption whose containers have
    /// ingress policies. Those of the local `members` get the endpoint that it selects.
    pub(super) fn open<'a>(
        &self,
        policies: &'a Policies,
        mut members: Vec<&mut Member>,
    ) -> Cow<'a, Policies> {
        let mut opened = Cow::Borrowed(policies);
        for (number, exemption) in self.trusted.iter().enumerate() {
            let is_exempt = |one: &&mut &mut Member| {
                !exemption.containers.is_disjoint(&one.addresses)
                    && !policies
                        .about(&one.endpoints, Direction::Ingress)
                        .is_empty()
            };
            let exempt = Vec::from_iter(members.iter_mut().filter(is_exempt));
            let protocol = Protocol::ALL
                .into_iter()
                .find(|known| known.number() == exemption.protocol);
            if let Some(protocol) = protocol
                && !exempt.is_empty()
            {
                let name = format!("{VIP_EXEMPTION}{number}");
                let endpoint = exemption.prepend_to(opened.to_mut(), name, protocol);
                for member in exempt {
                    member.endpoints.push(endpoint);
                }
            }
        }
        opened
    }
}

impl Exemption {
    /// Adds a policy that takes precedence over all others. Returns the endpoint that it selects.
    fn prepend_to(&self, all: &mut Policies, name: String, protocol: Protocol) -> u32 {
        let endpoint = u32::try_from(all.endpoints.len()).unwrap_or(u32::MAX);
        // A container may have several addresses. Open the port only on the addresses for which
        // the forwarding hosts evaluate the policies.
        let addresses = Group {
            name: format!("addresses of {name}"),
            members: [endpoint].into(),
        };
        all.endpoints.push(Endpoint {
            name: name.clone(),
            addresses: self.containers.clone(),
        });
        // `Ports::at` limits a port to the servers in the group with this index.
        let selects = all.groups.len();
        let at = Some(selects);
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
            name,
            tier: Tier::Admin,
            selects,
            ingress: Some(vec![rule]),
            egress: None,
        };
        all.policies.insert(0, policy);
        endpoint
    }
}
