//! The rules that lead to Weft's tables in a container with several Weft interfaces.
//!
//! ```text
//! ip rule add to 10.32.0.0/12 lookup main suppress_prefixlength 12
//! ip rule add from 10.32.0.9 lookup T                               # for each interface
//! ip rule add lookup 6783
//! ```
//!
//! They stand in for the subnets' routes in the main table, so they come directly before the first
//! rule that looks that table up. The first of them leaves the container's narrower routes in
//! force, and the second keeps a connection on the interface that has its address, as anti-spoofing
//! demands.
//!
//! A rule without a priority goes before all others. When a VPN such as wg-quick adds one for the
//! main table, Weft's rules therefore move. They share one priority, so that they always fit
//! between two rules of the container.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnet::IpNet;
use weft_routing::{Action, MAIN_TABLE, RoutingRule};

use super::{Desired, MEMBERS, Observed, table_of};

/// The priority of the kernel's rule for the main table.
const MAIN_PRIORITY: u32 = 32_766;

impl Desired {
    /// Returns the rules to add, in order, and those to remove afterwards. If the rules of an IP
    /// version differ at all, they are all written anew.
    pub(super) fn plan_rules(&self, found: &Observed) -> (Vec<RoutingRule>, Vec<RoutingRule>) {
        let mut new = Vec::new();
        let mut old = Vec::new();
        for is_ipv4 in [true, false] {
            let rules = found.rules.iter().filter(|rule| rule.is_ipv4 == is_ipv4);
            let (own, others): (Vec<_>, Vec<_>) = rules.partition(|rule| self.is_own(rule));
            let main = others.iter().find(|rule| {
                let is_lookup = matches!(rule.action, Action::Lookup | Action::MainIfLonger(_));
                is_lookup && rule.table == MAIN_TABLE
            });
            let main = main.map_or(MAIN_PRIORITY, |rule| rule.priority);
            let template = RoutingRule {
                action: Action::Lookup,
                priority: main.saturating_sub(1),
                is_ipv4,
                table: MEMBERS,
                ..RoutingRule::default()
            };
            let wanted = self.rules(&template, &own, found);
            if !wanted.iter().eq(own.iter().copied()) {
                new.extend(wanted);
                old.extend(own.into_iter().cloned());
            }
        }
        (new, old)
    }

    fn is_own(&self, rule: &RoutingRule) -> bool {
        let address = Ipv4Addr::from_bits(rule.table);
        let mut subnets = self.links().filter_map(|link| link.ipv4());
        let is_of_interface = rule.from.is_some() && subnets.any(|net| net.contains(&address));
        rule.table == MEMBERS || is_of_interface
    }

    /// Returns the rules of one IP version, of which `last` is the last. `own` are the present
    /// ones.
    fn rules(
        &self,
        last: &RoutingRule,
        own: &[&RoutingRule],
        found: &Observed,
    ) -> Vec<RoutingRule> {
        let has_version = |net: &IpNet| net.addr().is_ipv4() == last.is_ipv4;
        let addresses = self.links().flat_map(|link| &link.addresses);
        let mut subnets = BTreeSet::from_iter(addresses.map(IpNet::trunc).filter(has_version));
        subnets.retain(|subnet| found.addresses.keys().any(|own| subnet.contains(own)));
        // An interface may be leaving, or not described yet.
        let present = own.iter().filter_map(|rule| Some((rule.from?, rule.table)));
        let mut sources = BTreeSet::from_iter(present);
        sources.retain(|(from, _)| found.addresses.contains_key(&from.addr()));
        for link in self.links() {
            let addresses = found.addresses_of(link).filter(has_version);
            sources.extend(addresses.filter_map(|own| Some((own.addr().into(), table_of(link)?))));
        }
        if subnets.is_empty() && sources.is_empty() {
            return Vec::new();
        }

        let narrower = subnets.into_iter().map(|subnet| RoutingRule {
            action: Action::MainIfLonger(subnet.prefix_len().into()),
            to: Some(subnet),
            ..last.clone()
        });
        let by_source = sources.into_iter().map(|(from, table)| RoutingRule {
            from: Some(from),
            table,
            ..last.clone()
        });
        narrower.chain(by_source).chain([last.clone()]).collect()
    }
}
