//! Policies take a container's address on another bridge for the container, so only that bridge may
//! deliver it.
//!
//! ```text
//! chain forward { ip saddr @aliases-4 iifname . ip saddr != @alias-bridges-4 counter drop }
//! ```

use std::collections::BTreeMap;

use weft_nftables::builder::IpVersion;
use weft_nftables::field::{IIFNAME, concat};
use weft_nftables::{Expression, Rule, Table};
use weft_problem::DropReason;

use super::Member;
use super::conditions::add_addresses;
use super::frames::with_addresses;
use crate::drops::Blame;

/// Adds the sets for the containers of this host. Returns the rules for the chain `forward`.
pub(super) fn add_to(table: &mut Table, members: &BTreeMap<String, Member>) -> Vec<Rule> {
    let ports = || members.values().flat_map(|member| &member.other_ports);
    let addresses = || ports().flat_map(|port| &port.addresses);
    let mut rules = Vec::new();
    for ip in IpVersion::ALL {
        if addresses().any(|address| IpVersion::of(*address) == ip) {
            let aliases = add_addresses(&mut table.sets, "aliases", ip, addresses());
            let bridges = ip.name("alias-bridges");
            let pairs = ports().map(|port| (port.bridge.clone(), &port.addresses));
            table
                .sets
                .insert(bridges.clone(), with_addresses(ip, pairs));
            let is_forged = [
                ip.source().within(&aliases),
                concat([IIFNAME, ip.source()], Expression::NotIn(bridges)),
            ];
            rules.push(
                ip.restrict(
                    Blame::Destination.drop(DropReason::InboundSpoofed, is_forged.concat()),
                ),
            );
        }
    }
    rules
}
