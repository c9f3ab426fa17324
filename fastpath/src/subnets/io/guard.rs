//! The routes that keep packets in the overlay while nftables marks none, as after `nft flush ruleset`.
//!
//! ```text
//! 679:    fwmark 0 iif <bridge> lookup <guard>
//! 679:    from <subnet of this host> fwmark 0 iif <its NIC> lookup <guard>
//! 679:    from <range> fwmark 0 iif lo lookup <guard>       the replies of the bridge's address
//! 679:    fwmark <egress VIP> lookup <guard>                a saved ruleset may be older than a route
//! 32768:  from <subnet of this host> lookup <guard>
//!
//! <subnet> via <its announcer> dev <bridge> metric 1
//! blackhole <subnet> metric 2                               outlasts the bridge
//! throw <on-link network>
//! ```
//!
//! A blackhole alone would not do, because `rp_filter` looks up the source of each packet here. The last rule follows
//! the main table. It lets a host without a default route reply, because `output` can only change a route that exists.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteProtocol, RouteType};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::error::Error;
use crate::io::netlink::{Kernel, ask};
use crate::io::routes::destination;
use crate::io::sys;
use crate::names::BridgeName;
use crate::subnets::routing::HostRouting;
use crate::subnets::{HERE, NextHop, SubnetRoutes, covers, mark};
use crate::vip::egress::marked;
use crate::vip::io::routes::{PRIORITY, all_rules, family, route};
use crate::vip::{DesiredVips, VipOwner};

const AFTER_MAIN: u32 = 32_768;

/// A routing rule. Without a mark, it follows the main table.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Selector {
    is_ipv4: bool,
    source: Option<IpNet>,
    interface: Option<String>,
    mark: Option<u32>,
}

/// The routing rules and the routes that the kernel has.
pub(super) struct Guard {
    pub(super) table: u32,
    rules: BTreeSet<Selector>,
    routes: BTreeSet<(IpNet, VipOwner)>,
}

impl Guard {
    pub(super) fn new(bridge: &BridgeName) -> Self {
        Self { table: mark(bridge, HERE), rules: BTreeSet::new(), routes: BTreeSet::new() }
    }

    /// Reads the rules. Returns whether the table may have routes.
    pub(super) async fn read_rules(&mut self, kernel: &Kernel) -> Result<bool, Error> {
        let all = all_rules(kernel).await?;
        let ours = all.iter().filter(|rule| rule.attributes.contains(&RuleAttribute::Table(self.table)));
        self.rules = ours.map(Selector::read).collect();
        Ok(!self.rules.is_empty() || !self.routes.is_empty())
    }

    pub(super) fn read_routes(&mut self, all: &[RouteMessage]) {
        let ours = all.iter().filter(|route| route.attributes.contains(&RouteAttribute::Table(self.table)));
        self.routes = ours.filter_map(|route| destination(route).zip(next_hop(route))).collect();
    }

    /// Adds what is missing, and only then removes what is obsolete.
    pub(super) async fn converge(
        &mut self,
        kernel: &Kernel,
        bridge: &BridgeName,
        subnets: &SubnetRoutes,
        vips: &DesiredVips,
        host: &HostRouting,
    ) -> Result<(), Error> {
        let index = sys::index(kernel.socket()?, bridge.as_str()).unwrap_or_default();
        let routes = wanted_routes(subnets, host);
        let mut rules = unmarked_rules(subnets, host, bridge);
        rules.extend(egress_rules(&routes, vips, bridge));
        rules.retain(|rule| routes.iter().any(|(prefix, _)| prefix.addr().is_ipv4() == rule.is_ipv4));
        let write =
            async |message, flags| match ask("guard route", "change", kernel.send(message, flags)).await {
                // A route that was replaced, or that went with the bridge, needs no removal.
                Err(error) if flags == NLM_F_ACK && error.is(&[libc::ESRCH, libc::ENOENT]) => Ok(()),
                result => result.map(drop),
            };
        let create = NLM_F_CREATE | NLM_F_ACK;
        // In this order, a prefix is written before the wider ones that would capture its packets.
        for (prefix, hop) in Vec::from_iter(routes.difference(&self.routes)).into_iter().rev() {
            write(RouteNetlinkMessage::NewRoute(self.route(*prefix, *hop, index)), create | NLM_F_REPLACE)
                .await?;
        }
        for rule in rules.difference(&self.rules) {
            write(RouteNetlinkMessage::NewRule(rule.message(self.table)), create).await?;
        }
        for (prefix, hop) in self.routes.difference(&routes) {
            write(RouteNetlinkMessage::DelRoute(self.route(*prefix, *hop, index)), NLM_F_ACK).await?;
        }
        for rule in self.rules.difference(&rules) {
            write(RouteNetlinkMessage::DelRule(rule.message(self.table)), NLM_F_ACK).await?;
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
        message
            .attributes
            .extend([RouteAttribute::Destination(prefix.addr().into()), RouteAttribute::Priority(metric)]);
        message
    }
}

fn wanted_routes(subnets: &SubnetRoutes, host: &HostRouting) -> BTreeSet<(IpNet, VipOwner)> {
    let mut routes = BTreeSet::new();
    // A prefix sorts after those around it.
    for (prefix, target) in subnets.targets(host) {
        if !target.is_remote() {
            if routes.iter().any(|(wider, _): &(IpNet, _)| wider.contains(&prefix)) {
                routes.insert((prefix, VipOwner::Here));
            }
            continue;
        }
        routes.insert((prefix, VipOwner::None));
        if let NextHop::Announcer(mac) = target.hop {
            let mut addresses = subnets.announcers.get(&mac).into_iter().flatten();
            let address = addresses.find(|address| address.is_ipv4() == prefix.addr().is_ipv4());
            routes.extend(address.map(|address| (prefix, VipOwner::At(*address))));
        }
    }
    routes
}

fn unmarked_rules(subnets: &SubnetRoutes, host: &HostRouting, bridge: &BridgeName) -> BTreeSet<Selector> {
    let mut rules = BTreeSet::new();
    let mut add = |is_ipv4: bool, source: Option<IpNet>, interface: Option<&str>| {
        let source = source.filter(|source| source.prefix_len() > 0);
        let mark = interface.and(Some(0));
        rules.insert(Selector { is_ipv4, source, interface: interface.map(str::to_owned), mark });
    };
    for range in &subnets.ranges {
        add(range.addr().is_ipv4(), Some(*range), Some("lo"));
    }
    for name in subnets.other_bridges.iter().map(String::as_str).chain([bridge.as_str()]) {
        add(true, None, Some(name));
        add(false, None, Some(name));
    }
    for (subnet, nic) in subnets.own_links(host).filter(|(_, nic)| *nic != "lo") {
        add(subnet.addr().is_ipv4(), Some(subnet), Some(nic));
        add(subnet.addr().is_ipv4(), Some(subnet), None);
    }
    rules
}

/// Returns a rule for each egress VIP. One within a guarded subnet has none, because its owner delivers there.
fn egress_rules(
    routes: &BTreeSet<(IpNet, VipOwner)>,
    vips: &DesiredVips,
    bridge: &BridgeName,
) -> Vec<Selector> {
    let mut egress = marked(vips, bridge);
    egress.retain(|_, (vip, _)| !covers(routes.iter().map(|(prefix, _)| prefix), *vip));
    let selector =
        |mark, vip: IpAddr| Selector { is_ipv4: vip.is_ipv4(), mark: Some(mark), ..Selector::default() };
    egress.into_iter().map(|(mark, (vip, _))| selector(mark, vip)).collect()
}

fn next_hop(route: &RouteMessage) -> Option<VipOwner> {
    match route.header.kind {
        RouteType::Throw => Some(VipOwner::Here),
        RouteType::BlackHole => Some(VipOwner::None),
        _ => route.attributes.iter().find_map(|attribute| match attribute {
            RouteAttribute::Gateway(RouteAddress::Inet(four)) => Some(VipOwner::At(IpAddr::V4(*four))),
            RouteAttribute::Gateway(RouteAddress::Inet6(six)) => Some(VipOwner::At(IpAddr::V6(*six))),
            _ => None,
        }),
    }
}

impl Selector {
    fn read(rule: &RuleMessage) -> Self {
        let mut read = Self { is_ipv4: rule.header.family == AddressFamily::Inet, ..Self::default() };
        for attribute in &rule.attributes {
            match attribute {
                RuleAttribute::Source(address) => {
                    read.source = IpNet::new(*address, rule.header.src_len).ok()
                }
                RuleAttribute::Iifname(name) => read.interface = Some(name.clone()),
                RuleAttribute::FwMark(mark) => read.mark = Some(*mark),
                // The kernel does not list the mark 0.
                RuleAttribute::FwMask(_) => read.mark = read.mark.or(Some(0)),
                _ => {}
            }
        }
        read
    }

    fn message(&self, table: u32) -> RuleMessage {
        let mut rule = RuleMessage::default();
        rule.header.family = family(self.is_ipv4);
        rule.header.action = RuleAction::ToTable;
        rule.attributes = vec![RuleAttribute::Table(table), RuleAttribute::Protocol(RouteProtocol::Kernel)];
        if let Some(source) = self.source {
            rule.header.src_len = source.prefix_len();
            rule.attributes.push(RuleAttribute::Source(source.addr()));
        }
        rule.attributes.extend(self.interface.clone().map(RuleAttribute::Iifname));
        match self.mark {
            Some(mark) => rule.attributes.extend([
                RuleAttribute::Priority(PRIORITY + 1),
                RuleAttribute::FwMark(mark),
                RuleAttribute::FwMask(u32::MAX),
            ]),
            None => rule.attributes.push(RuleAttribute::Priority(AFTER_MAIN)),
        }
        rule
    }
}
