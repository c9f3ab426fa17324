//! Lets a backend of `weft publish` answer clients that keep their own addresses.
//!
//! Its default route usually does that. It has none for IPv6 or on an internal network, so its
//! published ports get one, behind the main table. Its own connections stay without a route.
//!
//! ```text
//! ip rule add priority 32800 ipproto tcp sport 25 lookup T
//! ip route add default via <the host's bridge address> dev eth0 onlink table T
//! ```

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use weft_api::ReplyRoute;
use weft_routing::{Action, Route, RoutingRule};

use super::{Desired, METRIC, Observed, Step};

/// The priority of the rules.
const PRIORITY: u32 = 32_800;
/// An interface's table has this number plus its ifindex.
const TABLES: u32 = 0x0067_0000;
/// The kernel refuses the highest port in a rule.
const LAST_PORT: u16 = u16::MAX - 1;

impl Desired {
    /// Returns the container's addresses to which `weft publish` forwards.
    pub(crate) fn published(&self) -> impl Iterator<Item = (IpAddr, &ReplyRoute)> {
        let own = self.links().flat_map(|link| &link.addresses);
        own.filter_map(|own| Some((own.addr(), self.members.published.get(&own.addr())?)))
    }

    pub(super) fn plan_published(&self, found: &Observed) -> Vec<Step> {
        let mut steps = Vec::new();
        let mut wanted = BTreeSet::new();
        for (address, reply) in self.published() {
            let Some(&ifindex) = found.addresses.get(&address) else {
                continue;
            };
            let table = TABLES.saturating_add(ifindex);
            let route = Route {
                table,
                destination: IpNet::new_assert(address, 0).trunc(),
                metric: METRIC,
                ifindex: Some(ifindex),
                gateway: Some(reply.gateway),
                ..Route::default()
            };
            if !found.routes.contains(&route) {
                steps.push(Step::AddRoute(route));
            }
            let ports = reply.ports.iter();
            for &(protocol, first, last) in ports.filter(|(_, first, _)| *first <= LAST_PORT) {
                wanted.insert(RoutingRule {
                    action: Action::Lookup,
                    priority: PRIORITY,
                    is_ipv4: address.is_ipv4(),
                    table,
                    protocol: Some(protocol),
                    source_port: Some(first),
                    last_source_port: Some(last.min(LAST_PORT)).filter(|last| *last != first),
                    ..RoutingRule::default()
                });
            }
        }

        let rules = found.rules.iter();
        let own = rules.filter(|rule| rule.priority == PRIORITY && rule.table > TABLES);
        let own = BTreeSet::from_iter(own.cloned());
        steps.extend(wanted.difference(&own).cloned().map(Step::AddRule));
        // Before the router has answered, the rules of the plugin's last run stay.
        if self.members.is_complete || !wanted.is_empty() {
            steps.extend(own.difference(&wanted).cloned().map(Step::RemoveRule));
        }
        steps
    }
}
