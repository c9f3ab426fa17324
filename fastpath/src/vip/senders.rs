//! Gives a backend's datagrams from a published port that public port, as the inverse of the DNAT.
//!
//! A game's server list or a SIP registrar learns from a datagram's source where to reach its
//! sender. The ordinary masquerade would choose an ephemeral port.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_nftables::field::TH_SPORT;
use weft_nftables::protocol::UDP;
use weft_nftables::{Chain, Rule, RuleBuilder, Set, Table, status};

use super::{DesiredVips, dispatch};
use crate::names::{BridgeName, GROUP};
use crate::pipeline::{MarkExt as _, route_marks_of};

/// The comment of the rules that select a backend's datagrams.
pub(super) const FROM_PORT: &str = "from a published port";
const SENDERS: &str = "senders";
const BRIDGES: &str = "bridges";

/// The backends of one UDP frontend whose external traffic leaves with the frontend's address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Senders {
    /// Their port for the first of the frontend.
    pub port: u16,
    /// The source addresses of their packets.
    pub addresses: BTreeSet<IpAddr>,
}

/// Adds the chains and sets for this host's own addresses. Returns the rule of `postrouting` that
/// leads there.
pub(super) fn add_to(table: &mut Table, vips: &DesiredVips, bridge: &BridgeName) -> Option<Rule> {
    let of_host = rules_for(table, vips, None, || Rule::new(FROM_PORT));
    if of_host.is_empty() {
        return None;
    }
    let exceptions = [
        Rule::new("to another published port").ct_status(status::DNAT),
        Rule::new("to a routed subnet").mark_prefix(route_marks_of(bridge)),
        Rule::new("to a container").oifname_in(BRIDGES),
    ];
    let mut rules = Vec::from(exceptions.map(RuleBuilder::return_));
    rules.extend(of_host);
    table.add_set(BRIDGES, Set::interfaces(&vips.other_bridges));
    table.add_chain(SENDERS, Chain::regular(rules));
    let leaving = Rule::new("a datagram that leaves").l4proto(UDP);
    Some(leaving.oifgroup_not(GROUP).goto(SENDERS))
}

/// Returns the rules for the frontends of a VIP, or else of this host, and adds their chains and
/// sets. `start` begins each rule.
pub(super) fn rules_for(
    table: &mut Table,
    vips: &DesiredVips,
    vip: Option<IpAddr>,
    start: impl Fn() -> RuleBuilder,
) -> Vec<Rule> {
    let mut rules = Vec::new();
    let all = vips.senders.iter();
    for (frontend, senders) in all.filter(|(frontend, _)| frontend.address.vip() == vip) {
        let ip = frontend.address.version();
        let name = format!("from-{}", dispatch::chain_name(*frontend));
        let last = senders.port.saturating_add(frontend.last - frontend.first);
        let rule = start()
            .nfproto(ip)
            .l4proto(UDP)
            .between(TH_SPORT, senders.port, last)
            .ip_saddr_in(ip, &name);
        if senders.port == frontend.first && vip.is_none() {
            // The kernel keeps the port, unless a replica uses it towards the same peer.
            rules.push(rule.masquerade_to_ports(frontend.first, u16::MAX, false));
        } else {
            // nftables cannot add, so each port has a rule.
            let pairs = (senders.port..=last).zip(frontend.first..=frontend.last);
            let shifted = pairs.map(|(own, public)| {
                let rule = Rule::new("to its public port").l4proto(UDP).sport(own);
                match vip {
                    Some(vip) => rule.snat_to_port((vip, public).into()),
                    None => rule.masquerade_to_ports(public, public, false),
                }
            });
            table.add_chain(&name, Chain::regular(Vec::from_iter(shifted)));
            rules.push(rule.goto(&name));
        }
        table.add_set(name, Set::addresses(ip, &senders.addresses));
    }
    rules
}
