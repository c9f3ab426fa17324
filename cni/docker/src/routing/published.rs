//! Lets a backend of `weft publish` answer clients that keep their own addresses.
//!
//! Its default route usually does that. It has none for IPv6 or on an internal network, so its
//! published ports get one, behind the main table. Its own connections stay without a route.
//!
//! ```text
//! ip rule add priority 32800 ipproto tcp sport 25 lookup T
//! ip route add default via <the host's bridge address> dev eth0 onlink table T
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::{Desired, Observed};

/// The priority of the rules.
pub(crate) const PRIORITY: u32 = 32_800;
/// An interface's table has this number plus its ifindex.
const TABLES: u32 = 0x0067_0000;
/// The kernel refuses the highest port in a rule.
const LAST_PORT: u16 = u16::MAX - 1;

/// A rule for the packets from a range of ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PortRule {
    pub(crate) is_ipv4: bool,
    pub(crate) protocol: u8,
    pub(crate) first: u16,
    pub(crate) last: u16,
    pub(crate) table: u32,
}

/// The rules and the routes of a backend.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplyRouting {
    pub(crate) rules: BTreeSet<PortRule>,
    /// The table of each default route, by its ifindex and its next hop.
    pub(crate) routes: BTreeMap<(u32, IpAddr), u32>,
}

impl Desired {
    /// Returns the routing of replies; `None` if the container neither needs nor has any.
    pub(crate) fn reply_routing(&self, found: &Observed) -> Option<ReplyRouting> {
        let mut routing = ReplyRouting::default();
        for (address, route) in &self.published {
            let Some(&ifindex) = found.addresses.get(address) else {
                continue;
            };
            let table = TABLES.saturating_add(ifindex);
            routing.routes.insert((ifindex, route.gateway), table);
            let ports = route.ports.iter();
            for &(protocol, first, last) in ports.filter(|(_, first, _)| *first <= LAST_PORT) {
                routing.rules.insert(PortRule {
                    is_ipv4: address.is_ipv4(),
                    protocol,
                    first,
                    last: last.min(LAST_PORT),
                    table,
                });
            }
        }
        let mut rules = found.routing.rules.iter();
        let has_rules = rules.any(|rule| is_ours(rule.priority, rule.table));
        (has_rules || !routing.routes.is_empty()).then_some(routing)
    }
}

/// Whether a rule with this priority and table is a [`PortRule`], and not the container's own.
pub(crate) fn is_ours(priority: u32, table: u32) -> bool {
    priority == PRIORITY && table > TABLES
}
