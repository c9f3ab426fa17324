//! The routes that send every packet for a remote subnet into the overlay, or nowhere.
//!
//! They are called the *guard*, because they need no packet mark, and so keep these packets off the
//! default route even if the nftables rules are lost. An *announcer* is a host that offers to
//! forward between the overlay and an external subnet.
//!
//! ```text
//! <subnet> via <its announcer> dev <bridge> metric 1
//! blackhole <subnet> metric 2                               outlasts the bridge
//! throw <on-link network>
//! ```
//!
//! They are in a table of their own, to which the [`rules`] lead.

mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Instant;

use ipnet::IpNet;

use crate::error::Error;
use crate::io::netlink::Kernel;
use crate::names::BridgeName;
use crate::nat::Reserved;
use crate::routing::io::{self, RouteSet};
use crate::routing::{Owner, Route, Routing, RoutingRule, Target};
use crate::subnets::overtaking::{Gap, Overtaking};
use crate::subnets::routing::HostRouting;
use crate::subnets::{HERE, NextHop, SubnetRoutes, mark};

/// The next hops of a subnet without an announcer. No interface has these addresses. The blackhole
/// alone would also stop replies by a NIC, because a socket looks its route up before nftables
/// runs.
const NO_ANNOUNCER: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(169, 254, 32, 0)),
    IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0xa9fe, 0x2000)),
];

/// The guard of one bridge.
pub(super) struct Guard {
    table: u32,
    pub(super) set: RouteSet,
    /// All rules that the kernel had when they were last read.
    rules: Vec<RoutingRule>,
    /// The rules ahead of a VPN's, by whether they are for IPv4.
    overtaking: BTreeMap<bool, Overtaking>,
}

impl Guard {
    pub(super) fn new(bridge: &BridgeName) -> Self {
        let table = mark(bridge, HERE);
        Self {
            table,
            set: RouteSet::new(bridge, Owner::Table(table)),
            rules: Vec::new(),
            overtaking: BTreeMap::new(),
        }
    }

    pub(super) async fn read_rules(&mut self, kernel: &Kernel) -> Result<(), Error> {
        self.rules = io::rules(kernel).await?;
        Ok(())
    }

    /// Whether the host may have VRFs.
    pub(super) fn has_vrfs(&self) -> bool {
        self.rules.iter().any(RoutingRule::looks_up_vrfs)
    }

    /// Follows the rules of VPNs. Returns whether there are any that [`Self::overtake`] can pass.
    pub(super) fn follow_vpns(&mut self, subnets: &SubnetRoutes, now: Instant) -> bool {
        let mut can_overtake = false;
        for is_ipv4 in [true, false] {
            let is_routed = |subnet: &IpNet| {
                subnet.addr().is_ipv4() == is_ipv4 && subnets.routes.contains_key(subnet)
            };
            let all = self.rules.iter();
            let others = all.filter_map(|rule| rules::classify(rule, is_ipv4, subnets));
            let overtaking = self.overtaking.entry(is_ipv4).or_default();
            // The kernel remembers the subnets, also across a restart of the router.
            let own = self.rules.iter().filter(|rule| rule.table == self.table);
            let overtaken = own.filter_map(rules::overtaken_subnet);
            overtaking.subnets = overtaken.filter(is_routed).collect();
            overtaking.follow(Gap::find(others), now);
            can_overtake |= overtaking.gap().is_some();
        }
        can_overtake
    }

    /// Has these subnets skip the rules of a VPN. Returns whether one of them is new.
    pub(super) fn overtake(&mut self, subnets: impl Iterator<Item = IpNet>) -> bool {
        let mut is_new = false;
        for subnet in subnets {
            let overtaking = self.overtaking.entry(subnet.addr().is_ipv4()).or_default();
            is_new |= overtaking.subnets.insert(subnet);
        }
        is_new
    }

    fn wanted_rules(
        &self,
        is_ipv4: bool,
        subnets: &SubnetRoutes,
        ports: &Reserved,
        bridge: &BridgeName,
    ) -> Vec<RoutingRule> {
        let mut wanted = rules::wanted(is_ipv4, subnets, ports, bridge);
        let is_for_vrfs = |rule: &RoutingRule| rule.looks_up_vrfs() && rule.is_ipv4 == is_ipv4;
        if self.rules.iter().any(is_for_vrfs) {
            wanted.push(rules::for_vrfs(is_ipv4));
        }
        if let Some(overtaking) = self.overtaking.get(&is_ipv4) {
            wanted.extend(rules::ahead_of_vpn(overtaking, &wanted));
        }
        wanted
    }

    pub(super) async fn converge(
        &mut self,
        kernel: &Kernel,
        bridge: &BridgeName,
        subnets: &SubnetRoutes,
        ports: &Reserved,
        host: &HostRouting,
    ) -> Result<(), Error> {
        let routes = wanted_routes(subnets, host);
        let versions = BTreeSet::from_iter(routes.iter().map(|(to, _)| to.addr().is_ipv4()));
        let table = self.table;
        let rules = versions
            .into_iter()
            .flat_map(|is_ipv4| self.wanted_rules(is_ipv4, subnets, ports, bridge))
            .chain(rules::for_narrower_routes(subnets, host))
            .map(|rule| Routing::Rule(RoutingRule { table, ..rule }));
        let mut desired = Vec::from_iter(rules);
        desired.extend(routes.into_iter().map(|(destination, target)| {
            let metric = match target {
                Target::Via(_) | Target::Bridge(_) => 1,
                Target::BlackHole | Target::Unreachable | Target::Other => 2,
                Target::Throw => 3,
            };
            Routing::Route(Route {
                table,
                destination,
                metric,
                target,
            })
        }));
        self.set.converge(kernel, desired).await
    }
}

fn wanted_routes(subnets: &SubnetRoutes, host: &HostRouting) -> BTreeSet<(IpNet, Target)> {
    let mut routes = BTreeSet::<(IpNet, Target)>::new();
    let narrower = subnets.narrower_routes(host);
    // A prefix sorts after those around it.
    for (prefix, target) in subnets.targets(host) {
        if !target.is_remote() {
            // It needs a `throw` only where a wider route would capture it, and no rule precedes.
            if !narrower.contains(&prefix)
                && routes.iter().any(|(wider, _)| wider.contains(&prefix))
            {
                routes.insert((prefix, Target::Throw));
            }
            continue;
        }
        routes.insert((prefix, Target::BlackHole));
        let announcer = match target.hop {
            NextHop::Announcer(mac) => subnets.announcers.get(&mac),
            NextHop::Here | NextHop::Nowhere => None,
        };
        let mut addresses = announcer.into_iter().flatten().chain(&NO_ANNOUNCER);
        let address = addresses.find(|address| address.is_ipv4() == prefix.addr().is_ipv4());
        routes.extend(address.map(|address| (prefix, Target::Via(*address))));
    }
    routes
}
