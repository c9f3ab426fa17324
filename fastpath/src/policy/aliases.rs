//! Policies take a container's address on another bridge for the container, so only that bridge may
//! deliver it.
//!
//! Such an address is an *alias*. A packet that has it as its source but arrives on any other
//! interface is spoofed, and would gain the access that policies give to the container.

use std::collections::BTreeMap;

use weft_nftables::field::IIFNAME;
use weft_nftables::{IpVersion, Rule, Table};
use weft_problem::DropReason;

use super::Member;
use super::conditions::add_addresses;
use super::frames::with_addresses;
use crate::drops::{Blame, DropExt as _};

/// Adds the sets for the containers of this host. Returns the rules for the chain `forward`.
pub(super) fn add_to(table: &mut Table, members: &BTreeMap<String, Member>) -> Vec<Rule> {
    let ports = || members.values().flat_map(|member| &member.other_ports);
    let addresses = || ports().flat_map(|port| &port.addresses);
    let mut rules = Vec::new();
    for ip in IpVersion::ALL {
        if addresses().any(|address| IpVersion::of(*address) == ip) {
            let aliases = add_addresses(&mut table.sets, "aliases", ip, addresses());
            let bridges = ip.name("alias-bridges");
            let pairs = ports().map(|port| (port.bridge.as_str(), &port.addresses));
            table.add_set(&bridges, with_addresses(ip, pairs));
            rules.push(
                Rule::new(DropReason::InboundSpoofed)
                    .nfproto(ip)
                    .ip_saddr_in(ip, &aliases)
                    .not_in_set([IIFNAME, ip.source()], &bridges)
                    .drop_counted(Blame::Destination),
            );
        }
    }
    rules
}
