//! The host routes to the members of a container's further networks.
//!
//! A member that comes or goes costs each container one route, whatever the size of the network.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_api::{DockerMembers, NetworkMembers};
use weft_routing::Route;

use super::{Desired, MEMBERS, METRIC, Observed, Step, on_link};

/// Returns the addresses that have joined or left a network, or whose network has changed its kind.
pub(crate) fn changed_members(old: &DockerMembers, new: &DockerMembers) -> BTreeSet<IpAddr> {
    let none = NetworkMembers::default();
    let mut changed = BTreeSet::new();
    for name in BTreeSet::from_iter(old.networks.keys().chain(new.networks.keys())) {
        let [old, new] = [old, new].map(|members| members.networks.get(name).unwrap_or(&none));
        if old.is_private == new.is_private {
            changed.extend(old.addresses.symmetric_difference(&new.addresses));
        } else {
            changed.extend(old.addresses.union(&new.addresses));
        }
    }
    changed
}

impl Desired {
    /// Whether no member is missing. Otherwise the host routes in the kernel stay.
    pub(super) fn knows_all_members(&self) -> bool {
        self.members.is_complete || self.connections.endpoints.len() < 2
    }

    /// Returns the further networks, each with the position of the endpoint that leads there.
    fn further_networks(&self) -> impl Iterator<Item = (usize, &NetworkMembers)> {
        let own = self.connections.endpoints.iter();
        let own = own.map(|endpoint| &endpoint.network);
        let shared = own.clone().position(|network| !network.is_private);
        let all = self.members.networks.iter();
        all.filter_map(move |(name, members)| {
            let position = own.clone().position(|network| network.name == *name);
            let position = position.or(shared.filter(|_| !members.is_private))?;
            (position > 0).then_some((position, members))
        })
    }

    /// Returns the position of the endpoint that leads to a member, unless that is the first.
    pub(crate) fn position_of(&self, member: IpAddr) -> Option<usize> {
        let mut networks = self.further_networks();
        let (position, _) = networks.find(|(_, members)| members.addresses.contains(&member))?;
        Some(position)
    }

    fn route_to(&self, member: IpAddr, position: usize, found: &Observed) -> Option<Route> {
        let link = &self.connections.endpoints.get(position)?.link;
        let is_on_link = found.addresses_of(link).any(|own| own.contains(&member));
        let ifindex = found.ifindex(link).filter(|_| is_on_link)?;
        Some(on_link(MEMBERS, member.into(), METRIC, ifindex))
    }

    /// Returns the routes to all members. An address that moves may be on two networks at once.
    pub(super) fn member_routes(&self, found: &Observed) -> BTreeSet<Route> {
        let mut seen = BTreeSet::new();
        let mut routes = BTreeSet::new();
        for (position, members) in self.further_networks() {
            let new = members.addresses.iter().filter(|new| seen.insert(**new));
            routes.extend(new.filter_map(|member| self.route_to(*member, position, found)));
        }
        routes
    }

    /// Plans the routes to some members. Of `found`, it needs only the addresses.
    pub(crate) fn plan_members(&self, members: &BTreeSet<IpAddr>, found: &Observed) -> Vec<Step> {
        let step = |&member: &IpAddr| {
            let position = self.position_of(member);
            match position.and_then(|position| self.route_to(member, position, found)) {
                Some(route) => Some(Step::AddRoute(route)),
                None if self.knows_all_members() => Some(Step::RemoveRoute(Route {
                    ifindex: None,
                    ..on_link(MEMBERS, member.into(), METRIC, 0)
                })),
                None => None,
            }
        };
        members.iter().filter_map(step).collect()
    }
}
