//! The routes and rules with which a container talks to each member of a network from its own
//! address on that network.
//!
//! All networks share one subnet, so a prefix cannot choose the interface. A container that has had
//! several Weft interfaces therefore gets a host route for each member of its further networks:
//!
//! ```text
//! ip rule add priority 98 from 10.32.0.9 lookup T            # for each interface
//! ip route add 10.32.0.0/12 dev eth1 table T                 # also multicast, and the DNS server
//!
//! ip rule add priority 99 lookup 6783
//! ip route add 10.40.0.7 dev eth1 table 6783                 # a member of that network
//! ip route add 10.32.0.0/12 dev eth0 table 6783 metric 1024  # all others; also multicast
//! ip route add 10.32.0.0/12 dev eth1 table 6783 metric 1025  # if the first interface goes
//! ```
//!
//! The first rule keeps a connection on the interface that has its address, as anti-spoofing
//! demands. A member whose route is late is reached from the first interface, which its network
//! admits too. The main table is left to Docker, which adds no interface whose subnet has a route
//! there. The number of the table `T` is the interface's IPv4 address.

pub(crate) mod published;
mod replies;
mod tracker;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use ipnet::IpNet;
use weft_api::{DockerMembers, DockerNetwork, ReplyRoute};

use crate::driver::ON_LINK_ROUTES;
use crate::sandboxes::Link;
pub(crate) use replies::Port;
pub(crate) use tracker::Tracker;

/// The priorities of the rules.
const FROM_ADDRESS: u32 = 98;
const TO_MEMBER: u32 = 99;
/// The table with the host routes.
const MEMBERS: u32 = 6783;
/// IPv6 gives this metric to a route without one.
const METRIC: u32 = 1024;
/// The lowest number of an interface's table. A container's own tables have small numbers.
const OWN_TABLES: u32 = Ipv4Addr::new(1, 0, 0, 0).to_bits();

/// A container's interface, and its network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub(crate) link: Link,
    pub(crate) network: DockerNetwork,
}

/// What Docker says of a container's connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Connections {
    /// Those to Weft's networks.
    pub(crate) endpoints: Vec<Endpoint>,
    /// The container's side of its published ports.
    pub(crate) ports: BTreeSet<Port>,
    /// The IDs of its endpoints of all drivers. Its default route changes only with these.
    pub(crate) ids: BTreeSet<String>,
}

/// The desired state of a container's network namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Desired {
    /// Where the namespace may be found.
    pub(crate) paths: Vec<PathBuf>,
    /// The endpoints are ordered by [`Endpoint::rank`].
    pub(crate) connections: Connections,
    /// The members of the further networks, each with the position of its endpoint.
    members: BTreeMap<IpAddr, usize>,
    /// Whether no member is missing. Otherwise the host routes in the kernel stay.
    has_all_members: bool,
    /// Its addresses to which `weft publish` forwards.
    published: BTreeMap<IpAddr, ReplyRoute>,
}

/// A route without a next hop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route {
    pub(crate) table: u32,
    pub(crate) destination: IpNet,
    pub(crate) metric: u32,
    pub(crate) ifindex: u32,
}

/// A rule that leads to a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rule {
    pub(crate) priority: u32,
    /// It has the length 0 in a rule for all sources of its IP version.
    pub(crate) source: IpNet,
    pub(crate) table: u32,
}

/// A set of routes and rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Routing {
    pub(crate) routes: BTreeSet<Route>,
    pub(crate) rules: BTreeSet<Rule>,
}

/// What a namespace has.
#[derive(Clone, Debug, Default)]
pub(crate) struct Observed {
    /// The ifindex of each address on an interface that is up.
    pub(crate) addresses: BTreeMap<IpAddr, u32>,
    /// The ifindex of the main table's default route for IPv4.
    pub(crate) default_route: Option<u32>,
    /// The rules and the routes without a next hop, of all programs.
    pub(crate) routing: Routing,
}

/// The difference between the desired and the observed routing. The additions go first.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) add: Routing,
    pub(crate) remove: Routing,
}

impl Endpoint {
    /// Returns the key of Docker's order: by the network's name, and the internal ones last.
    pub(crate) fn rank(&self) -> (bool, String) {
        (self.network.is_internal, self.network.name.clone())
    }
}

impl Rule {
    /// Returns the rule for the host routes of the IP version of `range`.
    fn to_members(range: IpNet) -> Self {
        Self {
            priority: TO_MEMBER,
            source: IpNet::new_assert(range.addr(), 0).trunc(),
            table: MEMBERS,
        }
    }
}

impl Observed {
    fn ifindex(&self, link: &Link) -> Option<u32> {
        self.addresses.get(&link.addresses.first()?.addr()).copied()
    }

    /// Plans to move the routes for the subnets of `link` out of the table `main`, so that Docker
    /// accepts it as a further interface.
    pub(crate) fn plan_vacating(&self, main: u32, link: &Link) -> Plan {
        let mut plan = Plan::default();
        for route in &self.routing.routes {
            let mut subnets = link.addresses.iter().map(IpNet::trunc);
            // The interfaces of a running container may be from before a change of the range.
            let overlaps = subnets.any(|subnet| {
                subnet.contains(&route.destination) || route.destination.contains(&subnet)
            });
            let mut own = self.addresses.iter();
            let is_prefix_route = own.any(|(address, ifindex)| {
                *ifindex == route.ifindex && route.destination.contains(address)
            });
            if route.table == main && overlaps && is_prefix_route {
                plan.remove.routes.insert(*route);
                plan.add.rules.insert(Rule::to_members(route.destination));
                plan.add.routes.insert(Route {
                    table: MEMBERS,
                    metric: route.ifindex.saturating_add(2 * METRIC),
                    ..*route
                });
            }
        }
        plan
    }
}

impl Desired {
    fn new(
        paths: Vec<PathBuf>,
        mut connections: Connections,
        known: Option<&DockerMembers>,
    ) -> Self {
        let endpoints = &mut connections.endpoints;
        endpoints.sort_by_key(Endpoint::rank);
        let has_several = endpoints.len() > 1;
        let shared = endpoints.iter().position(|one| !one.network.is_private);

        let mut members = BTreeMap::new();
        let networks = known.filter(|_| has_several).map(|known| &known.networks);
        for (name, network) in networks.into_iter().flatten() {
            let own = endpoints.iter().position(|one| one.network.name == *name);
            let position = own.or(shared.filter(|_| !network.is_private));
            if let Some(further @ 1..) = position {
                members.extend(network.addresses.iter().map(|one| (*one, further)));
            }
        }
        let own = endpoints.iter().flat_map(|own| &own.link.addresses);
        let published = own.filter_map(|own| {
            let route = known?.published.get(&own.addr())?;
            Some((own.addr(), route.clone()))
        });
        Self {
            published: published.collect(),
            has_all_members: !has_several || known.is_some_and(|known| known.is_complete),
            paths,
            connections,
            members,
        }
    }

    fn links(&self) -> impl Iterator<Item = &Link> {
        self.connections.endpoints.iter().map(|one| &one.link)
    }

    /// Whether the namespace is the container's, or the container has left Weft.
    pub(crate) fn applies_to(&self, found: &Observed) -> bool {
        self.connections.endpoints.is_empty()
            || self.links().any(|link| found.ifindex(link).is_some())
    }

    /// Whether all addresses are there, and the default route if there is to be one. Docker turns
    /// IPv6 off in a new namespace, so a further interface may get that address again later.
    pub(crate) fn is_ready(&self, found: &Observed) -> bool {
        let mut networks = self.connections.endpoints.iter().map(|one| &one.network);
        let mut addresses = self.links().flat_map(|link| &link.addresses);
        addresses.all(|own| found.addresses.contains_key(&own.addr()))
            && (found.default_route.is_some() || networks.all(|one| one.is_internal))
    }

    /// Plans the routing of the interfaces that exist.
    pub(crate) fn plan(&self, found: &Observed) -> Plan {
        let Routing { routes, rules } = &found.routing;
        let had_several = rules.iter().any(|rule| rule.table == MEMBERS);
        if self.links().count() < 2 && !had_several {
            return Plan::default();
        }

        let wanted = self.routing(found);
        // The routes of any other interface end with it.
        let known = BTreeSet::from_iter(self.links().filter_map(|link| found.ifindex(link)));
        let mut stale = routes - &wanted.routes;
        stale.retain(|route| {
            let address = route.destination.addr();
            let may_be_member = !self.has_all_members
                && route.destination == IpNet::from(address)
                && !self.members.contains_key(&address);
            route.table == MEMBERS && known.contains(&route.ifindex) && !may_be_member
        });
        let orphans = rules.iter().filter(|rule| {
            rule.priority == FROM_ADDRESS
                && rule.table >= OWN_TABLES
                && !found.addresses.contains_key(&rule.source.addr())
        });
        Plan {
            add: Routing {
                routes: &wanted.routes - routes,
                rules: &wanted.rules - rules,
            },
            remove: Routing {
                routes: stale,
                rules: orphans.copied().collect(),
            },
        }
    }

    fn routing(&self, found: &Observed) -> Routing {
        let mut routing = Routing::default();
        for ((position, link), metric) in self.links().enumerate().zip(METRIC..) {
            let (Some(ifindex), Some(IpNet::V4(ipv4))) =
                (found.ifindex(link), link.addresses.first())
            else {
                continue;
            };
            let route = |table, destination, metric| Route {
                table,
                destination,
                metric,
                ifindex,
            };
            let table = ipv4.addr().to_bits();
            // A container may have turned IPv6 off.
            let mut subnets = link.addresses.clone();
            subnets.retain(|own| found.addresses.contains_key(&own.addr()));

            for own in &subnets {
                routing.rules.insert(Rule::to_members(*own));
                routing.rules.insert(Rule {
                    priority: FROM_ADDRESS,
                    source: own.addr().into(),
                    table,
                });
            }
            let on_link = subnets.iter().map(IpNet::trunc);
            for destination in on_link.chain(ON_LINK_ROUTES.map(IpNet::V4)) {
                routing.routes.insert(route(table, destination, METRIC));
                routing.routes.insert(route(MEMBERS, destination, metric));
            }
            for (member, at) in &self.members {
                if *at == position && subnets.iter().any(|own| own.contains(member)) {
                    let destination = IpNet::from(*member);
                    routing.routes.insert(route(MEMBERS, destination, METRIC));
                }
            }
        }
        routing
    }
}

#[cfg(test)]
mod tests;
