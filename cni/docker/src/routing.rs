//! The routes and rules with which a container talks to each member of a network from its own
//! address on that network.
//!
//! All networks share one subnet, so a prefix cannot choose the interface. A container that has had
//! several Weft interfaces therefore gets a host route for each member of its further networks:
//!
//! ```text
//! ip route add 10.32.0.0/12 dev eth1 table T                 # for each interface; also multicast
//!
//! ip route add 10.40.0.7 dev eth1 table 6783                 # a member of that network
//! ip route add 10.32.0.0/12 dev eth0 table 6783 metric 1024  # all others; also multicast
//! ip route add 10.32.0.0/12 dev eth1 table 6783 metric 1025  # if the first interface goes
//! ```
//!
//! `rules.rs` says what leads to these tables. A member whose route is late is reached from the
//! first interface, which its network admits too. The number of the table `T` is the interface's
//! IPv4 address.
//!
//! Each interface has its subnet in the main table too, because firewall scripts look there. But
//! Docker adds no interface whose subnet has a route in that table, so those routes make way while
//! one is awaited.

mod members;
mod published;
mod replies;
mod rules;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use weft_api::DockerMembers;
use weft_routing::{MAIN_TABLE, Route, RoutingRule};

use crate::link::{Endpoint, Link, ON_LINK_ROUTES, Placement};
pub(crate) use members::changed_members;
pub(crate) use replies::Port;

/// The table with the host routes.
const MEMBERS: u32 = 6783;
/// IPv6 gives this metric to a route without one.
const METRIC: u32 = 1024;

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

/// The desired routing of a container's network namespace.
#[derive(Clone, Debug, Default)]
pub(crate) struct Desired {
    /// The endpoints are ordered by [`Endpoint::rank`].
    pub(crate) connections: Connections,
    /// What the router has last said. All containers share it.
    pub(crate) members: Arc<DockerMembers>,
}

/// What a namespace has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Observed {
    /// The ifindex of each address on an interface that is up.
    pub(crate) addresses: BTreeMap<IpAddr, u32>,
    /// The ifindex of the main table's default route for IPv4.
    pub(crate) default_route: Option<u32>,
    /// The unicast routes of all programs.
    pub(crate) routes: BTreeSet<Route>,
    /// The rules of all programs, in the kernel's order.
    pub(crate) rules: Vec<RoutingRule>,
}

/// A change of a namespace's routing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// The kernel puts the rule behind all others of its priority.
    AddRule(RoutingRule),
    /// It replaces a route with the same table, destination and metric.
    AddRoute(Route),
    RemoveRoute(Route),
    /// The kernel removes the first of several equal rules.
    RemoveRule(RoutingRule),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (verb, route) = match self {
            Self::AddRule(rule) => return write!(f, "add the {rule}"),
            Self::RemoveRule(rule) => return write!(f, "remove the {rule}"),
            Self::AddRoute(route) => ("add", route),
            Self::RemoveRoute(route) => ("remove", route),
        };
        let Route {
            destination, table, ..
        } = route;
        write!(f, "{verb} the route to {destination} in table {table}")
    }
}

impl Observed {
    pub(crate) fn ifindex(&self, link: &Link) -> Option<u32> {
        self.addresses.get(&link.addresses.first()?.addr()).copied()
    }

    /// Returns those of an interface's addresses that it has. A container may turn IPv6 off.
    fn addresses_of(&self, link: &Link) -> impl Iterator<Item = IpNet> {
        let all = link.addresses.iter().copied();
        all.filter(|own| self.addresses.contains_key(&own.addr()))
    }

    /// Returns the routes of the main table that lead to the subnet of their interface.
    fn prefix_routes(&self) -> impl Iterator<Item = &Route> {
        self.routes.iter().filter(|route| {
            let mut own = self.addresses.iter();
            route.table == MAIN_TABLE
                && route.gateway.is_none()
                && own.any(|(address, ifindex)| {
                    Some(*ifindex) == route.ifindex && route.destination.contains(address)
                })
        })
    }
}

/// Returns a route without a next hop.
fn on_link(table: u32, destination: IpNet, metric: u32, ifindex: u32) -> Route {
    Route {
        table,
        destination,
        metric,
        ifindex: Some(ifindex),
        has_link_scope: destination.addr().is_ipv4(),
        ..Route::default()
    }
}

/// Returns a metric that no other interface has, and that loses to those of Docker's routes.
fn last_resort(ifindex: u32) -> u32 {
    ifindex.saturating_add(2 * METRIC)
}

/// Returns the number of an interface's own table.
fn table_of(link: &Link) -> Option<u32> {
    Some(link.ipv4()?.addr().to_bits())
}

impl Desired {
    pub(crate) fn links(&self) -> impl Iterator<Item = &Link> {
        let endpoints = self.connections.endpoints.iter();
        endpoints.map(|endpoint| &endpoint.link)
    }

    /// Whether all addresses are there, and the default route if there is to be one. Docker turns
    /// IPv6 off in a new namespace, so a further interface may get that address again later.
    pub(crate) fn is_ready(&self, found: &Observed) -> bool {
        let mut endpoints = self.connections.endpoints.iter();
        let mut addresses = self.links().flat_map(|link| &link.addresses);
        addresses.all(|own| found.addresses.contains_key(&own.addr()))
            && (found.default_route.is_some()
                || endpoints.all(|endpoint| endpoint.network.is_internal))
    }

    /// Whether the container needs Weft's rules: it has or has had several Weft interfaces, or is
    /// about to get one beside an interface that no scan has described yet.
    pub(crate) fn has_several(&self, found: &Observed) -> bool {
        let endpoints = self.connections.endpoints.iter();
        let further = endpoints.filter(|endpoint| endpoint.placement == Placement::Plugin);
        let mut further = further.filter_map(|endpoint| found.ifindex(&endpoint.link));
        let has_subnet = |index| {
            found
                .prefix_routes()
                .any(|route| route.ifindex == Some(index))
        };
        self.links().count() > 1
            || found.rules.iter().any(|rule| rule.table == MEMBERS)
            || found.routes.iter().any(|route| route.table == MEMBERS)
            || !further.all(has_subnet)
            || self.obstacles(found).next().is_some()
    }

    /// Plans the routing of the interfaces that exist, in an order that leaves no connection
    /// without its route.
    pub(crate) fn plan(&self, found: &Observed) -> Vec<Step> {
        let mut steps = self.plan_published(found);
        if self.connections.endpoints.is_empty() || !self.has_several(found) {
            return steps;
        }

        let known = BTreeSet::from_iter(self.links().filter_map(|link| found.ifindex(link)));
        let wanted = self.routes(found, &known);
        let mut missing = Vec::from_iter(wanted.difference(&found.routes).copied());
        // A member's route must not divert the connections that another address has with it.
        missing.sort_by_key(|route| Reverse(route.table));
        // The routes of any other interface end with it.
        let stale = found.routes.difference(&wanted).filter(|route| {
            let may_be_member = !self.knows_all_members()
                && route.destination.prefix_len() == route.destination.max_prefix_len()
                && self.position_of(route.destination.addr()).is_none();
            let is_known = route.ifindex.is_some_and(|index| known.contains(&index));
            route.table == MEMBERS && is_known && !may_be_member
        });
        let removed = stale.chain(self.obstacles(found)).copied();

        let (new_rules, old_rules) = self.plan_rules(found);
        steps.extend(new_rules.into_iter().map(Step::AddRule));
        steps.extend(missing.into_iter().map(Step::AddRoute));
        steps.extend(removed.map(Step::RemoveRoute));
        steps.extend(old_rules.into_iter().map(Step::RemoveRule));
        steps
    }

    /// Returns the interfaces that Docker has yet to add.
    pub(crate) fn awaited(&self, found: &Observed) -> impl Iterator<Item = &Link> {
        let endpoints = self.connections.endpoints.iter();
        let awaited = endpoints.filter(|endpoint| endpoint.placement == Placement::Awaited);
        let links = awaited.map(|endpoint| &endpoint.link);
        links.filter(|link| found.ifindex(link).is_none())
    }

    /// Returns the routes of the main table for which Docker would refuse an awaited interface.
    fn obstacles<'a>(&'a self, found: &'a Observed) -> impl Iterator<Item = &'a Route> {
        found.prefix_routes().filter(|route| {
            let mut addresses = self.awaited(found).flat_map(|link| &link.addresses);
            // The interfaces of a running container may be from before a change of the range.
            let overlaps = addresses.any(|own| {
                own.contains(&route.destination) || route.destination.contains(&own.addr())
            });
            // Docker ignores a default route.
            overlaps && route.destination.prefix_len() > 0
        })
    }

    /// Returns the routes that Weft wants. `known` has the ifindex of each endpoint.
    fn routes(&self, found: &Observed, known: &BTreeSet<u32>) -> BTreeSet<Route> {
        let mut routes = self.member_routes(found);
        let is_awaiting = self.awaited(found).next().is_some();
        for (link, metric) in self.links().zip(METRIC..) {
            let Some((ifindex, table)) = found.ifindex(link).zip(table_of(link)) else {
                continue;
            };
            let subnets = found.addresses_of(link).map(|own| own.trunc());
            for destination in subnets.chain(ON_LINK_ROUTES.map(IpNet::V4)) {
                routes.insert(on_link(table, destination, METRIC, ifindex));
                routes.insert(on_link(MEMBERS, destination, metric, ifindex));
            }
            for own in found.addresses_of(link).filter(|_| !is_awaiting) {
                let is_there = found.prefix_routes().any(|route| {
                    route.ifindex == Some(ifindex) && route.destination == own.trunc()
                });
                if !is_there {
                    routes.insert(Route {
                        source: Some(own.addr()).filter(IpAddr::is_ipv4),
                        ..on_link(MAIN_TABLE, own.trunc(), last_resort(ifindex), ifindex)
                    });
                }
            }
        }
        for route in self.obstacles(found) {
            if let Some(ifindex) = route.ifindex.filter(|index| !known.contains(index)) {
                let metric = last_resort(ifindex);
                routes.insert(on_link(MEMBERS, route.destination, metric, ifindex));
            }
        }
        routes
    }
}

#[cfg(test)]
pub(crate) mod tests;
