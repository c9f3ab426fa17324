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
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteType};
use netlink_packet_route::rule::RuleMessage;

use crate::error::Error;
use crate::io::netlink::{Kernel, ask};
use crate::io::routes::destination;
use crate::io::sys;
use crate::names::BridgeName;
use crate::nat::Reserved;
use crate::subnets::overtaking::{Gap, Overtaking};
use crate::subnets::routing::HostRouting;
use crate::subnets::{HERE, NextHop, SubnetRoutes, mark};
use crate::vip::VipOwner;
use crate::vip::io::routes::{all_rules, family, route};
use rules::RoutingRule;

/// The next hops of a subnet without an announcer. No interface has these addresses. The blackhole
/// alone would also stop replies by a NIC, because a socket looks its route up before nftables
/// runs.
const NO_ANNOUNCER: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(169, 254, 32, 0)),
    IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0xa9fe, 0x2000)),
];

/// The routing rules and the routes that the kernel has.
pub(super) struct Guard {
    pub(super) table: u32,
    rules: BTreeMap<RoutingRule, RuleMessage>,
    /// The rules of the kernel, of other programs and of other parts of Weft.
    other_rules: Vec<RuleMessage>,
    /// The rules ahead of a VPN's, by whether they are for IPv4.
    overtaking: BTreeMap<bool, Overtaking>,
    /// As for egress VIPs, `At` stands for `via`, `None` for `blackhole`, and `Here` for `throw`.
    routes: BTreeSet<(IpNet, VipOwner)>,
}

impl Guard {
    pub(super) fn new(bridge: &BridgeName) -> Self {
        Self {
            table: mark(bridge, HERE),
            rules: BTreeMap::new(),
            other_rules: Vec::new(),
            overtaking: BTreeMap::new(),
            routes: BTreeSet::new(),
        }
    }

    /// Reads the rules. Returns whether the table may have routes.
    pub(super) async fn read_rules(&mut self, kernel: &Kernel) -> Result<bool, Error> {
        self.other_rules = all_rules(kernel).await?;
        let ours = self
            .other_rules
            .extract_if(.., |rule| rules::names_table(rule, self.table));
        self.rules = ours.map(|rule| (RoutingRule::read(&rule), rule)).collect();
        Ok(!self.rules.is_empty() || !self.routes.is_empty())
    }

    /// Whether the host may have VRFs. The kernel adds an `l3mdev` rule with the first one.
    pub(super) fn has_vrfs(&self) -> bool {
        self.other_rules.iter().any(rules::is_for_vrfs)
    }

    /// Follows the rules of VPNs. Returns whether there are any that [`Self::overtake`] can pass.
    pub(super) fn follow_vpns(&mut self, subnets: &SubnetRoutes, now: Instant) -> bool {
        let mut can_overtake = false;
        for is_ipv4 in [true, false] {
            let is_routed = |subnet: &IpNet| {
                subnet.addr().is_ipv4() == is_ipv4 && subnets.routes.contains_key(subnet)
            };
            let all = self.other_rules.iter();
            let others = all.filter_map(|rule| rules::classify(rule, is_ipv4, subnets));
            let overtaking = self.overtaking.entry(is_ipv4).or_default();
            // The kernel remembers the subnets, also across a restart of the router.
            let overtaken = self.rules.keys().filter_map(RoutingRule::overtaken_subnet);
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
        let is_for_vrfs =
            |rule: &RuleMessage| rules::is_for_vrfs(rule) && rule.header.family == family(is_ipv4);
        if self.other_rules.iter().any(is_for_vrfs) {
            wanted.push(rules::for_vrfs(is_ipv4));
        }
        if let Some(overtaking) = self.overtaking.get(&is_ipv4) {
            wanted.extend(rules::ahead_of_vpn(overtaking, &wanted));
        }
        wanted
    }

    pub(super) fn read_routes(&mut self, all: &[RouteMessage]) {
        let ours = all.iter().filter(|route| {
            route
                .attributes
                .contains(&RouteAttribute::Table(self.table))
        });
        self.routes = ours
            .filter_map(|route| destination(route).zip(next_hop(route)))
            .collect();
    }

    /// Adds what is missing, and only then removes what is obsolete.
    pub(super) async fn converge(
        &mut self,
        kernel: &Kernel,
        bridge: &BridgeName,
        subnets: &SubnetRoutes,
        ports: &Reserved,
        host: &HostRouting,
    ) -> Result<(), Error> {
        // A missing bridge is no reason to stop: the blackholes and the rules need no ifindex.
        let index = sys::index(kernel.socket()?, bridge.as_str()).unwrap_or_default();
        let routes = wanted_routes(subnets, host);
        let versions: BTreeSet<_> = routes
            .iter()
            .map(|(prefix, _)| prefix.addr().is_ipv4())
            .collect();
        let rules: BTreeMap<_, _> = versions
            .into_iter()
            .flat_map(|is_ipv4| self.wanted_rules(is_ipv4, subnets, ports, bridge))
            .chain(rules::for_narrower_routes(subnets, host))
            .map(|rule| (rule.clone(), rule.message(self.table)))
            .collect();

        // In this order, a prefix is written before the wider ones that would capture its packets.
        // A next hop that the kernel refuses must not keep the blackholes and the rules out.
        let mut written = Ok(());
        let missing: Vec<_> = routes.difference(&self.routes).collect();
        for (prefix, hop) in missing.into_iter().rev() {
            let route = RouteNetlinkMessage::NewRoute(self.route(*prefix, *hop, index));
            let result = send(kernel, route, NLM_F_CREATE | NLM_F_REPLACE).await;
            written = written.and(result);
        }
        // The guard's own rule comes last and goes first, so that it never captures the mesh.
        for (rule, message) in &rules {
            if !self.rules.contains_key(rule) {
                let request = RouteNetlinkMessage::NewRule(message.clone());
                send(kernel, request, NLM_F_CREATE).await?;
            }
        }
        written?;

        for (prefix, hop) in self.routes.difference(&routes) {
            let route = self.route(*prefix, *hop, index);
            remove(kernel, RouteNetlinkMessage::DelRoute(route)).await?;
        }
        for (rule, message) in self.rules.iter().rev() {
            if !rules.contains_key(rule) {
                remove(kernel, RouteNetlinkMessage::DelRule(message.clone())).await?;
            }
        }
        self.routes = routes;
        self.rules = rules;
        Ok(())
    }

    fn route(&self, prefix: IpNet, hop: VipOwner, bridge: u32) -> RouteMessage {
        let metric = match hop {
            VipOwner::At(_) => 1,
            VipOwner::None => 2,
            VipOwner::Here => 3,
        };
        let mut message = route(self.table, prefix.addr().is_ipv4(), hop, bridge);
        message.header.destination_prefix_length = prefix.prefix_len();
        message.attributes.extend([
            RouteAttribute::Destination(prefix.addr().into()),
            RouteAttribute::Priority(metric),
        ]);
        message
    }
}

async fn send(kernel: &Kernel, message: RouteNetlinkMessage, flags: u16) -> Result<(), Error> {
    let request = kernel.send(message, flags | NLM_F_ACK);
    ask("guard route", "change", request).await?;
    Ok(())
}

async fn remove(kernel: &Kernel, message: RouteNetlinkMessage) -> Result<(), Error> {
    match send(kernel, message, 0).await {
        // A route that was replaced, or that went with the bridge, needs no removal.
        Err(error) if error.is(&[libc::ESRCH, libc::ENOENT]) => Ok(()),
        result => result,
    }
}

fn wanted_routes(subnets: &SubnetRoutes, host: &HostRouting) -> BTreeSet<(IpNet, VipOwner)> {
    let mut routes = BTreeSet::<(IpNet, VipOwner)>::new();
    let narrower = subnets.narrower_routes(host);
    // A prefix sorts after those around it.
    for (prefix, target) in subnets.targets(host) {
        if !target.is_remote() {
            // It needs a `throw` only where a wider route would capture it, and no rule precedes.
            if !narrower.contains(&prefix)
                && routes.iter().any(|(wider, _)| wider.contains(&prefix))
            {
                routes.insert((prefix, VipOwner::Here));
            }
            continue;
        }
        routes.insert((prefix, VipOwner::None));
        let announcer = match target.hop {
            NextHop::Announcer(mac) => subnets.announcers.get(&mac),
            NextHop::Here | NextHop::Nowhere => None,
        };
        let mut addresses = announcer.into_iter().flatten().chain(&NO_ANNOUNCER);
        let address = addresses.find(|address| address.is_ipv4() == prefix.addr().is_ipv4());
        routes.extend(address.map(|address| (prefix, VipOwner::At(*address))));
    }
    routes
}

fn next_hop(route: &RouteMessage) -> Option<VipOwner> {
    match route.header.kind {
        RouteType::Throw => Some(VipOwner::Here),
        RouteType::BlackHole => Some(VipOwner::None),
        _ => route
            .attributes
            .iter()
            .find_map(|attribute| match attribute {
                RouteAttribute::Gateway(RouteAddress::Inet(four)) => {
                    Some(VipOwner::At(IpAddr::V4(*four)))
                }
                RouteAttribute::Gateway(RouteAddress::Inet6(six)) => {
                    Some(VipOwner::At(IpAddr::V6(*six)))
                }
                _ => None,
            }),
    }
}
