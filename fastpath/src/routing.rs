//! Weft's routes and routing rules as values. A feature lists those that it wants, and hands them
//! to a `RouteSet`, which is their only writer.
//!
//! All have the protocol `kernel`, because systemd-networkd deletes those of every other. So an
//! [`Owner`] recognises its own by their table or their metric.

pub(crate) mod io;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
pub(crate) use weft_routing::{Action, LOCAL_TABLE, MAIN_TABLE, RoutingRule};

use crate::pipeline::{BRIDGE_BITS, RULE_LEAKS, RULE_MARKED};
use crate::tracked::{Object, Tracked};

/// The metric that the kernel gives to an IPv6 route without one.
const DEFAULT_METRIC6: u32 = 1024;

/// A route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) table: u32,
    pub(crate) destination: IpNet,
    pub(crate) metric: u32,
    pub(crate) target: Target,
}

/// Where a route leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    /// To this next hop on the bridge.
    Via(IpAddr),
    /// To the bridge, with this source address.
    Bridge(Option<IpAddr>),
    /// On to the next rule.
    Throw,
    BlackHole,
    Unreachable,
    /// Somewhere that Weft never routes to.
    Other,
}

/// A route or a routing rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Routing {
    Route(Route),
    Rule(RoutingRule),
    /// A rule that the kernel has ahead of one with the same priority, which it must follow.
    Misplaced(RoutingRule),
}

/// Routes precede the rules that lead to them, and the wider routes that would take their packets.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Route(u32, Reverse<IpNet>, u32),
    Rule(RoutingRule),
}

impl Object for Routing {
    type Key = Key;

    fn key(&self) -> Key {
        match self {
            Self::Route(route) => Key::Route(route.table, Reverse(route.destination), route.metric),
            Self::Rule(rule) | Self::Misplaced(rule) => Key::Rule(rule.clone()),
        }
    }
}

/// Returns the rule that sends the packets with a mark to the table of the same number, and the
/// default route of that table.
pub(crate) fn marked(mark: u32, is_ipv4: bool, target: Target) -> [Routing; 2] {
    let (destination, metric) = if is_ipv4 {
        (Ipv4Net::default().into(), 0)
    } else {
        (Ipv6Net::default().into(), DEFAULT_METRIC6)
    };
    let route = Route {
        table: mark,
        destination,
        metric,
        target,
    };
    let rule = RoutingRule {
        action: Action::Lookup,
        priority: RULE_MARKED,
        is_ipv4,
        table: mark,
        mark: Some(mark),
        mask: Some(u32::MAX),
        ..RoutingRule::default()
    };
    [Routing::Route(route), Routing::Rule(rule)]
}

/// Which of the kernel's routes and rules belong to one feature of one bridge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    /// The routes of the main table whose metric has these upper 16 bits.
    Metrics(u32),
    /// A routing table, and the rules that look it up.
    Table(u32),
    /// The same, and for each of those rules the [`Action::MainIfGrouped`] before it.
    TableAfterMain(u32),
    /// The results of [`marked`] whose mark has these upper 16 bits.
    Marks(u32),
}

impl Owner {
    /// Returns its own among `all` rules, which are in the kernel's order.
    fn rules(self, all: &[RoutingRule], desired: &Tracked<Routing>) -> Vec<Routing> {
        let mut own = Vec::new();
        for (at, rule) in all.iter().enumerate().filter(|(_, rule)| !rule.is_foreign) {
            let object = Routing::Rule(rule.clone());
            let is_pair = |other: &RoutingRule, action, table| {
                (other.priority, other.to) == (RULE_LEAKS, rule.to)
                    && (other.action, other.table) == (action, table)
            };
            let is_own = match self {
                Self::Metrics(_) => false,
                Self::Table(table) => rule.table == table,
                Self::Marks(prefix) => {
                    rule.priority == RULE_MARKED
                        && rule.mark == Some(rule.table)
                        && rule.table & BRIDGE_BITS == prefix
                }
                Self::TableAfterMain(table) if rule.table == table => {
                    let mut earlier = all[..at].iter();
                    if !earlier.any(|other| is_pair(other, Action::MainIfGrouped, 0)) {
                        own.push(Routing::Misplaced(rule.clone()));
                        continue;
                    }
                    true
                }
                Self::TableAfterMain(table) => {
                    let has_lookup = all.iter().any(|one| is_pair(one, Action::Lookup, table));
                    is_pair(rule, Action::MainIfGrouped, 0)
                        && (has_lookup || desired.has_key_of(&object))
                }
            };
            own.extend(is_own.then_some(object));
        }
        own
    }

    /// Returns the tables in which it may have routes, given its `known` objects.
    fn tables<'a>(self, known: impl Iterator<Item = &'a Routing>) -> BTreeSet<u32> {
        let table = |object: &Routing| match object {
            Routing::Route(route) => route.table,
            Routing::Rule(rule) | Routing::Misplaced(rule) => rule.table,
        };
        match self {
            Self::Metrics(_) => [MAIN_TABLE].into(),
            Self::Table(table) | Self::TableAfterMain(table) => [table].into(),
            Self::Marks(_) => known.map(table).collect(),
        }
    }

    /// Whether a route in one of those tables, with the protocol `kernel`, is its own.
    fn has(self, route: &Route) -> bool {
        match self {
            Self::Metrics(prefix) => route.metric & BRIDGE_BITS == prefix,
            Self::Table(_) | Self::TableAfterMain(_) | Self::Marks(_) => true,
        }
    }
}

impl fmt::Display for Routing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Route(route) => route.fmt(f),
            Self::Rule(rule) | Self::Misplaced(rule) => rule.fmt(f),
        }
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let to = self.destination;
        match self.target {
            Target::Via(next_hop) => write!(f, "route to {to} via {next_hop}")?,
            Target::Bridge(_) | Target::Other => write!(f, "route to {to}")?,
            Target::Throw => write!(f, "throw route to {to}")?,
            Target::BlackHole => write!(f, "blackhole route to {to}")?,
            Target::Unreachable => write!(f, "unreachable route to {to}")?,
        }
        if self.table != MAIN_TABLE {
            write!(f, " in table {}", self.table)?;
        }
        Ok(())
    }
}
