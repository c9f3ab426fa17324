//! The policy routing rules and routes that send marked packets to another host: the owner of an
//! egress VIP (see `vip::egress`), or the announcer of a subnet.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::error::Error;
use crate::io::netlink::{Kernel, all, ask};
use crate::io::sys;
use crate::names::BridgeName;
use crate::pipeline::{BRIDGE_BITS, RULE_MARKED};
use crate::vip::VipOwner;

/// Where the packets with one mark go.
pub(crate) struct MarkedRoute {
    /// The mark, which is also the number of the routing table.
    pub(crate) mark: u32,
    /// The address that the route is about. It gives the IP version, and names the route in errors.
    pub(crate) address: IpAddr,
    /// The next hop. Subnet routes use this type too, with the announcer as the owner.
    pub(crate) owner: VipOwner,
}

/// Writes these routes, each with its rule. Removes the other ones whose mark has this `prefix`.
pub(crate) async fn converge(
    kernel: &Kernel,
    bridge: &BridgeName,
    prefix: u32,
    wanted: &[MarkedRoute],
) -> Result<(), Error> {
    let mut obsolete = found(kernel, prefix).await?;
    for wanted in wanted {
        let MarkedRoute { mark, address, .. } = *wanted;
        let is_ipv4 = address.is_ipv4();
        let object = format!("route to the owner of {address}");
        let index = sys::index(kernel.socket()?, bridge.as_str())
            .map_err(|error| Error::kernel(&object, "add", &error))?;
        let route = RouteNetlinkMessage::NewRoute(route(mark, is_ipv4, wanted.owner, index));
        let request = kernel.send(route, NLM_F_CREATE | NLM_F_REPLACE | NLM_F_ACK);
        ask(&object, "add", request).await?;

        let has_rule = obsolete.remove(&(mark, is_ipv4));
        if !has_rule {
            let rule = RouteNetlinkMessage::NewRule(rule(mark, is_ipv4));
            let request = kernel.send(rule, NLM_F_CREATE | NLM_F_ACK);
            ask(&format!("routing rule for {address}"), "add", request).await?;
        }
    }

    for (mark, is_ipv4) in obsolete {
        let route = RouteNetlinkMessage::DelRoute(any_route(mark, is_ipv4));
        // Ignore errors: the kernel has already deleted the route if the bridge was removed.
        let _ = ask("route", "remove", kernel.send(route, NLM_F_ACK)).await;
        let rule = RouteNetlinkMessage::DelRule(rule(mark, is_ipv4));
        ask("routing rule", "remove", kernel.send(rule, NLM_F_ACK)).await?;
    }
    Ok(())
}

/// Returns (fwmark, is IPv4) for each routing rule with this prefix.
async fn found(kernel: &Kernel, prefix: u32) -> Result<BTreeSet<(u32, bool)>, Error> {
    let mut marks = BTreeSet::new();
    let priority = RuleAttribute::Priority(RULE_MARKED);
    for rule in all_rules(kernel).await? {
        if !rule.attributes.contains(&priority) {
            continue;
        }
        for attribute in &rule.attributes {
            if let RuleAttribute::FwMark(mark) = attribute
                && mark & BRIDGE_BITS == prefix
            {
                marks.insert((*mark, rule.header.family == AddressFamily::Inet));
            }
        }
    }
    Ok(marks)
}

/// Returns the routing rules of both IP versions. A kernel without policy routing has none.
pub(crate) async fn all_rules(kernel: &Kernel) -> Result<Vec<RuleMessage>, Error> {
    let mut rules = Vec::new();
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let dump = || kernel.handle.rule().dump().match_family(family).execute();
        match all("routing rules", "list", dump).await {
            Err(error) if error.is(&[libc::EOPNOTSUPP, libc::EAFNOSUPPORT]) => {}
            found => rules.extend(found?),
        }
    }
    Ok(rules)
}

pub(crate) fn family(is_ipv4: bool) -> AddressFamily {
    if is_ipv4 {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    }
}

/// Builds a policy routing rule. The rule is tagged `proto kernel`, because systemd-networkd would
/// otherwise delete it.
fn rule(mark: u32, is_ipv4: bool) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = family(is_ipv4);
    rule.header.action = RuleAction::ToTable;
    rule.attributes = vec![
        RuleAttribute::Priority(RULE_MARKED),
        RuleAttribute::FwMark(mark),
        RuleAttribute::Table(mark),
        RuleAttribute::Protocol(RouteProtocol::Kernel),
    ];
    rule
}

/// Returns a message that matches the default route of a table, whatever its type and gateway.
fn any_route(table: u32, is_ipv4: bool) -> RouteMessage {
    let mut route = RouteMessage::default();
    route.header.address_family = family(is_ipv4);
    route.header.scope = RouteScope::Nowhere;
    route.attributes.push(RouteAttribute::Table(table));
    route
}

/// Builds the default route of a table. `bridge` is the ifindex of the bridge.
pub(crate) fn route(table: u32, is_ipv4: bool, owner: VipOwner, bridge: u32) -> RouteMessage {
    let mut route = any_route(table, is_ipv4);
    route.header.scope = RouteScope::Universe;
    route.header.protocol = RouteProtocol::Kernel;
    route.header.kind = match owner {
        VipOwner::Here => RouteType::Throw,
        VipOwner::None => RouteType::BlackHole,
        VipOwner::At(_) => RouteType::Unicast,
    };
    if let VipOwner::At(address) = owner {
        route.header.flags = RouteFlags::OnLink;
        route.attributes.extend([
            RouteAttribute::Gateway(address.into()),
            RouteAttribute::Oif(bridge),
        ]);
    }
    route
}
