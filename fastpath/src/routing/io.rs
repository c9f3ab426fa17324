//! Reads and writes Weft's routes and routing rules.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::rule::{
    RuleAction, RuleAttribute, RuleFlags, RuleMessage, RulePortRange,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::{Action, MAIN_TABLE, Owner, Route, Routing, RoutingRule, Target};
use crate::error::Error;
use crate::io::netlink::{Kernel, all, ask};
use crate::io::routes::{destination, interface};
use crate::io::sys;
use crate::names::BridgeName;
use crate::tracked::{Step, Tracked};

/// The link group of an interface that nobody has put into one.
const DEFAULT_GROUP: u32 = 0;

/// The routes and routing rules of one owner.
pub(crate) struct RouteSet {
    bridge: BridgeName,
    owner: Owner,
    desired: Tracked<Routing>,
    /// Whether the owner's other objects stay, because it does not know all that it needs yet.
    pub(crate) keeps_obsolete: bool,
}

impl RouteSet {
    pub(crate) fn new(bridge: &BridgeName, owner: Owner) -> Self {
        Self {
            bridge: bridge.clone(),
            owner,
            desired: Tracked::from_iter([]),
            keeps_obsolete: false,
        }
    }

    /// Whether the last call has asked for these objects.
    pub(crate) fn desires(&self, objects: &Tracked<Routing>) -> bool {
        self.desired.iter().eq(objects.iter())
    }

    /// Gives the kernel these objects, and removes the owner's others. Returns the first error.
    pub(crate) async fn converge(
        &mut self,
        kernel: &Kernel,
        desired: impl IntoIterator<Item = Routing>,
    ) -> Result<(), Error> {
        self.desired = desired.into_iter().collect();
        let bridge = self.bridge_index(kernel);
        let observed = self.observe(kernel, bridge).await?;
        // A next hop that the kernel refuses must not keep the blackholes and the rules out. But a
        // later rule may rely on an earlier one, and an obsolete object on its replacement.
        let mut routes = Ok(());
        for step in self.desired.difference(observed) {
            match step {
                Step::Add(Routing::Route(route)) | Step::Replace(Routing::Route(route)) => {
                    match add_route(kernel, route, bridge, NLM_F_REPLACE).await {
                        Err(timeout @ Error::Timeout { .. }) => return Err(timeout),
                        result => routes = routes.and(result),
                    }
                }
                Step::Add(Routing::Rule(rule) | Routing::Misplaced(rule)) => {
                    add_rule(kernel, &rule).await?;
                }
                // The kernel adds a rule behind its equals, and removes the first of them.
                Step::Replace(Routing::Rule(rule) | Routing::Misplaced(rule)) => {
                    add_rule(kernel, &rule).await?;
                    remove(kernel, &Routing::Rule(rule)).await?;
                }
                Step::Remove(object) if routes.is_ok() && !self.keeps_obsolete => {
                    remove(kernel, &object).await?
                }
                Step::Remove(_) => {}
            }
        }
        routes
    }

    /// Adds those of these routes that are missing, without a dump, and removes nothing.
    pub(crate) async fn add_routes(
        &mut self,
        kernel: &Kernel,
        desired: Tracked<Routing>,
    ) -> Result<(), Error> {
        self.desired = desired;
        let bridge = self.bridge_index(kernel);
        let mut first = Ok(());
        for object in self.desired.iter() {
            if let Routing::Route(route) = object {
                match add_route(kernel, *route, bridge, NLM_F_EXCL).await {
                    Err(error) if error.is(&[libc::EEXIST]) => {}
                    result => first = first.and(result),
                }
            }
        }
        first
    }

    /// Describes how the kernel differs from what the last call has asked for.
    pub(crate) async fn plan(&self, kernel: &Kernel) -> Result<Vec<String>, Error> {
        let observed = self.observe(kernel, self.bridge_index(kernel)).await?;
        Ok(self.desired.plan(observed))
    }

    /// Returns the ifindex of the bridge. Only the routes that lead there need it.
    pub(crate) fn bridge_index(&self, kernel: &Kernel) -> Option<u32> {
        sys::index(kernel.socket().ok()?, self.bridge.as_str()).ok()
    }

    /// Reads the owner's objects, and any foreign route that has taken the place of one.
    async fn observe(&self, kernel: &Kernel, bridge: Option<u32>) -> Result<Vec<Routing>, Error> {
        let mut found = self.owner.rules(&rules(kernel).await?, &self.desired);
        let tables = self.owner.tables(found.iter().chain(self.desired.iter()));
        if tables.is_empty() {
            return Ok(found);
        }
        let strict = Kernel::strict()?;
        for table in tables {
            for message in dump_table(&strict, table).await? {
                let Some(route) = read_route(&message, table, bridge) else {
                    continue;
                };
                let is_own = message.header.protocol == RouteProtocol::Kernel;
                let object = Routing::Route(route);
                if (is_own && self.owner.has(&route)) || self.desired.has_key_of(&object) {
                    found.push(object);
                }
            }
        }
        Ok(found)
    }
}

/// Returns the routing rules of both IP versions. A kernel without policy routing has none.
pub(crate) async fn rules(kernel: &Kernel) -> Result<Vec<RoutingRule>, Error> {
    let mut rules = Vec::new();
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let dump = || kernel.handle.rule().dump().match_family(family).execute();
        match all("routing rules", "list", dump).await {
            Err(error) if error.is(&[libc::EOPNOTSUPP, libc::EAFNOSUPPORT]) => {}
            found => {
                // For a family that it lacks, the kernel dumps the rules of all others.
                let of_family = found?.into_iter().filter(|one| one.header.family == family);
                rules.extend(of_family.map(|message| read_rule(&message)));
            }
        }
    }
    Ok(rules)
}

/// Returns the routes of a table. Of the main one, which may have a million, the kernel sends only
/// those with the protocol `kernel`.
async fn dump_table(strict: &Kernel, table: u32) -> Result<Vec<RouteMessage>, Error> {
    let mut request = strict.handle.route().dump();
    let filter = request.message_mut();
    *filter = RouteMessage::default();
    filter.attributes.push(RouteAttribute::Table(table));
    if table == MAIN_TABLE {
        filter.header.protocol = RouteProtocol::Kernel;
    }
    match all("routes", "list", || request.clone().execute()).await {
        // A table exists only once it has had a route.
        Err(error) if error.is(&[libc::ENOENT]) => Ok(Vec::new()),
        found => found,
    }
}

async fn add_route(
    kernel: &Kernel,
    route: Route,
    bridge: Option<u32>,
    flags: u16,
) -> Result<(), Error> {
    let mut message = route_key(route);
    message.header.scope = RouteScope::Universe;
    let attributes = &mut message.attributes;
    message.header.kind = match route.target {
        Target::Via(next_hop) => {
            message.header.flags = RouteFlags::OnLink;
            attributes.push(RouteAttribute::Gateway(next_hop.into()));
            RouteType::Unicast
        }
        Target::Bridge(source) => {
            attributes.extend(source.map(|source| RouteAttribute::PrefSource(source.into())));
            RouteType::Unicast
        }
        Target::Throw => RouteType::Throw,
        Target::BlackHole => RouteType::BlackHole,
        Target::Unreachable | Target::Other => RouteType::Unreachable,
    };
    if message.header.kind == RouteType::Unicast {
        let missing = std::io::Error::from_raw_os_error(libc::ENODEV);
        let index = bridge.ok_or_else(|| Error::kernel(route.to_string(), "add", &missing))?;
        attributes.push(RouteAttribute::Oif(index));
    }
    let request = RouteNetlinkMessage::NewRoute(message);
    let request = kernel.send(request, flags | NLM_F_CREATE | NLM_F_ACK);
    ask(&route.to_string(), "add", request).await.map(drop)
}

async fn add_rule(kernel: &Kernel, rule: &RoutingRule) -> Result<(), Error> {
    let request = RouteNetlinkMessage::NewRule(rule_message(rule));
    let request = kernel.send(request, NLM_F_CREATE | NLM_F_ACK);
    ask(&rule.to_string(), "add", request).await.map(drop)
}

async fn remove(kernel: &Kernel, object: &Routing) -> Result<(), Error> {
    let request = match object {
        Routing::Route(route) => RouteNetlinkMessage::DelRoute(route_key(*route)),
        Routing::Rule(rule) | Routing::Misplaced(rule) => {
            RouteNetlinkMessage::DelRule(rule_message(rule))
        }
    };
    match ask(
        &object.to_string(),
        "remove",
        kernel.send(request, NLM_F_ACK),
    )
    .await
    {
        // It has gone meanwhile, perhaps with the bridge.
        Err(error) if error.is(&[libc::ESRCH, libc::ENOENT]) => Ok(()),
        result => result.map(drop),
    }
}

fn family(is_ipv4: bool) -> AddressFamily {
    if is_ipv4 {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    }
}

/// Returns a message that matches our route with this key, wherever it leads.
fn route_key(route: Route) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = family(route.destination.addr().is_ipv4());
    message.header.destination_prefix_length = route.destination.prefix_len();
    message.header.protocol = RouteProtocol::Kernel;
    message.header.scope = RouteScope::Nowhere;
    message.attributes = vec![
        RouteAttribute::Table(route.table),
        RouteAttribute::Destination(route.destination.network().into()),
        RouteAttribute::Priority(route.metric),
    ];
    message
}

/// Reads a route, if it is one of this table.
fn read_route(message: &RouteMessage, table: u32, bridge: Option<u32>) -> Option<Route> {
    let ip = |address: &RouteAddress| match address {
        RouteAddress::Inet(address) => Some(IpAddr::V4(*address)),
        RouteAddress::Inet6(address) => Some(IpAddr::V6(*address)),
        _ => None,
    };
    let mut metric = 0;
    let mut next_hop = None;
    let mut source = None;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Table(other) if *other != table => return None,
            RouteAttribute::Priority(priority) => metric = *priority,
            RouteAttribute::Gateway(address) => next_hop = ip(address),
            RouteAttribute::PrefSource(address) => source = ip(address),
            _ => {}
        }
    }
    let target = match message.header.kind {
        RouteType::Throw => Target::Throw,
        RouteType::BlackHole => Target::BlackHole,
        RouteType::Unreachable => Target::Unreachable,
        RouteType::Unicast if bridge.is_some() && interface(message) == bridge => {
            next_hop.map_or(Target::Bridge(source), Target::Via)
        }
        _ => Target::Other,
    };
    Some(Route {
        table,
        destination: destination(message)?,
        metric,
        target,
    })
}

fn read_rule(message: &RuleMessage) -> RoutingRule {
    let header = &message.header;
    let network = |address: &IpAddr, length| IpNet::new(*address, length).ok();
    let mut rule = RoutingRule {
        is_ipv4: header.family == AddressFamily::Inet,
        is_inverted: header.flags.contains(RuleFlags::Invert),
        is_foreign: true,
        ..RoutingRule::default()
    };
    if header.action == RuleAction::ToTable {
        rule.action = Action::Lookup;
    }
    let mut group = None;
    for attribute in &message.attributes {
        match attribute {
            RuleAttribute::Goto(target) => rule.action = Action::Goto(*target),
            // The kernel reports -1 for a rule that suppresses nothing.
            RuleAttribute::SuppressPrefixLen(u32::MAX) => {}
            RuleAttribute::SuppressPrefixLen(length) if rule.action == Action::Lookup => {
                rule.action = Action::MainIfLonger(*length);
            }
            RuleAttribute::SuppressIfGroup(number) => group = Some(*number),
            RuleAttribute::Table(table) => rule.table = *table,
            RuleAttribute::Protocol(RouteProtocol::Kernel) => rule.is_foreign = false,
            RuleAttribute::Priority(priority) => rule.priority = *priority,
            RuleAttribute::Source(address) => rule.from = network(address, header.src_len),
            RuleAttribute::Destination(address) => rule.to = network(address, header.dst_len),
            RuleAttribute::IifName(name) => rule.interface = Some(name.clone()),
            RuleAttribute::L3MDev => rule.is_for_vrfs = true,
            RuleAttribute::FwMark(mark) => rule.mark = Some(*mark),
            RuleAttribute::FwMask(mask) => rule.mask = Some(*mask),
            RuleAttribute::IpProtocol(protocol) => rule.protocol = (*protocol).try_into().ok(),
            RuleAttribute::SourcePortRange(ports) => rule.source_port = Some(ports.start),
            RuleAttribute::DestinationPortRange(ports) => rule.destination_port = Some(ports.start),
            _ => {}
        }
    }
    if let Some(group) = group.filter(|_| !rule.is_foreign) {
        rule.table = group;
        if group == DEFAULT_GROUP {
            rule.action = Action::MainIfGrouped;
        }
    }
    rule
}

fn rule_message(rule: &RoutingRule) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = family(rule.is_ipv4);
    message.header.src_len = rule.from.map_or(0, |from| from.prefix_len());
    message.header.dst_len = rule.to.map_or(0, |to| to.prefix_len());
    let only = |port| RulePortRange::new(port, port);
    let protocol = |number: u8| RuleAttribute::IpProtocol(number.into());
    let attributes = [
        Some(RuleAttribute::Priority(rule.priority)),
        Some(RuleAttribute::Protocol(RouteProtocol::Kernel)),
        rule.from.map(|from| RuleAttribute::Source(from.addr())),
        rule.to.map(|to| RuleAttribute::Destination(to.addr())),
        rule.interface.clone().map(RuleAttribute::IifName),
        rule.mark.map(RuleAttribute::FwMark),
        rule.mask.map(RuleAttribute::FwMask),
        rule.protocol.map(protocol),
        rule.source_port
            .map(only)
            .map(RuleAttribute::SourcePortRange),
        rule.destination_port
            .map(only)
            .map(RuleAttribute::DestinationPortRange),
    ];
    let mut attributes = Vec::from_iter(attributes.into_iter().flatten());

    // A rule that looks the main table up, or is for VRFs, cannot have its owner's table. It has
    // the number as a link group to suppress, in which there is no link.
    let as_group = RuleAttribute::SuppressIfGroup(rule.table);
    let main = RuleAttribute::Table(MAIN_TABLE);
    match rule.action {
        Action::MainIfLonger(length) => {
            attributes.extend([main, RuleAttribute::SuppressPrefixLen(length), as_group]);
        }
        Action::MainIfGrouped => {
            attributes.extend([main, RuleAttribute::SuppressIfGroup(DEFAULT_GROUP)]);
        }
        _ if rule.is_for_vrfs => attributes.extend([RuleAttribute::L3MDev, as_group]),
        _ => attributes.push(RuleAttribute::Table(rule.table)),
    }
    message.header.action = match rule.action {
        Action::Nop => RuleAction::Nop,
        Action::Goto(target) => {
            attributes.push(RuleAttribute::Goto(target));
            RuleAction::Goto
        }
        Action::MainIfLonger(_) | Action::MainIfGrouped | Action::Lookup => RuleAction::ToTable,
    };
    message.attributes = attributes;
    message
}
