//! Writes the routing of a backend's replies (`routing/published.rs`) into its namespace.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{Context as _, Result};
use futures_util::TryStreamExt as _;
use nix::net::if_::if_indextoname;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{RouteAttribute, RouteFlags, RouteMessage};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use rtnetlink::{Handle, RouteMessageBuilder};

use super::routing::unless_done;
use crate::routing::published::{PRIORITY, PortRule, is_ours};
use crate::routing::{Desired, Observed};

/// Gives the namespace of this thread the rules and routes for its published ports.
pub(super) async fn converge(handle: &Handle, desired: &Desired, found: &Observed) -> Result<()> {
    let Some(wanted) = desired.reply_routing(found) else {
        return Ok(());
    };
    for (&(ifindex, gateway), &table) in &wanted.routes {
        if gateway.is_ipv4() {
            loosen_rp_filter(ifindex)?;
        }
        let route = default_route(ifindex, gateway, table);
        let replaced = handle.route().replace(route).execute().await;
        replaced.with_context(|| format!("cannot add a route via {gateway}"))?;
    }

    let mut present = BTreeSet::new();
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let dump = handle.rule().dump().match_family(family);
        let rules: Vec<RuleMessage> = dump.execute().try_collect().await?;
        present.extend(rules.iter().filter_map(decode));
    }
    for rule in wanted.rules.difference(&present) {
        let added = handle.rule().add(encode(rule)).execute().await;
        unless_done(added).with_context(|| format!("cannot add {rule:?}"))?;
    }
    for rule in present.difference(&wanted.rules) {
        let removed = handle.rule().del(encode(rule)).execute().await;
        unless_done(removed).with_context(|| format!("cannot remove {rule:?}"))?;
    }
    Ok(())
}

/// Lets an interface accept clients to which the default route leads by another one. The kernel
/// uses the larger of two values, of which 1 is strict and 2 is loose.
fn loosen_rp_filter(ifindex: u32) -> Result<()> {
    let name = if_indextoname(ifindex)?.to_string_lossy().into_owned();
    let [all, own] = ["all", &name].map(|of| format!("/proc/sys/net/ipv4/conf/{of}/rp_filter"));
    if fs::read_to_string(all)?.max(fs::read_to_string(&own)?) == "1\n" {
        fs::write(own, "2").context("cannot set rp_filter")?;
    }
    Ok(())
}

fn default_route(ifindex: u32, gateway: IpAddr, table: u32) -> RouteMessage {
    let any = match gateway {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };
    let mut route = RouteMessageBuilder::<IpAddr>::new_static()
        .destination_prefix(any, 0)
        .output_interface(ifindex)
        .table_id(table)
        .build();
    route.header.flags = RouteFlags::OnLink;
    let next_hop = RouteAttribute::Gateway(gateway.into());
    route.attributes.push(next_hop);
    route
}

fn encode(rule: &PortRule) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.action = RuleAction::ToTable;
    message.header.family = if rule.is_ipv4 {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    };
    message.attributes = vec![
        RuleAttribute::Priority(PRIORITY),
        RuleAttribute::Table(rule.table),
        RuleAttribute::IpProtocol(rule.protocol.into()),
        RuleAttribute::SourcePortRange(RulePortRange::new(rule.first, rule.last)),
    ];
    message
}

fn decode(message: &RuleMessage) -> Option<PortRule> {
    let mut priority = 0;
    let mut table = 0;
    let mut protocol = None;
    let mut ports = None;
    for attribute in &message.attributes {
        if let RuleAttribute::Priority(number) = attribute {
            priority = *number;
        } else if let RuleAttribute::Table(number) = attribute {
            table = *number;
        } else if let RuleAttribute::IpProtocol(number) = attribute {
            protocol = u8::try_from(*number).ok();
        } else if let RuleAttribute::SourcePortRange(range) = attribute {
            ports = Some((range.start, range.end));
        }
    }
    let (first, last) = ports.filter(|_| is_ours(priority, table))?;
    Some(PortRule {
        is_ipv4: message.header.family == AddressFamily::Inet,
        protocol: protocol?,
        first,
        last,
        table,
    })
}
