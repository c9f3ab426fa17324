//! Policies take a container's address on another bridge for the container, so only that bridge may
//! deliver it.
//!
//! Such an address is an *alias*. A packet that has it as its source but arrives on any other
//! interface is spoofed, and would gain the access that policies give to the container.

use weft_nftables::field::IIFNAME;
use weft_nftables::{Element, IpVersion, Rule, Set, Table};
use weft_problem::DropReason;

use super::elements::Placed;
use super::facts::{Member, Need, Needs};
use super::frames::ports_with_addresses;
use crate::drops::{Blame, DropExt as _};

const ALIASES: &str = "aliases";
/// The set that has each alias with its bridge.
const BRIDGES: &str = "alias-bridges";

/// Adds the sets. Returns the rules for the chain `forward`.
pub(super) fn add_to(table: &mut Table, needs: &Needs) -> Vec<Rule> {
    let mut rules = Vec::new();
    for ip in IpVersion::ALL {
        if needs.contains(&Need::Aliases(ip)) {
            table.add_set(ip.name(ALIASES), Set::addresses(ip, []));
            table.add_set(ip.name(BRIDGES), ports_with_addresses(ip));
            rules.push(
                Rule::new(DropReason::InboundSpoofed)
                    .nfproto(ip)
                    .ip_saddr_in(ip, &ip.name(ALIASES))
                    .not_in_set([IIFNAME, ip.source()], &ip.name(BRIDGES))
                    .drop_counted(Blame::Destination),
            );
        }
    }
    rules
}

/// Adds the elements of a local container.
pub(super) fn place(member: &Member, placed: &mut Placed) {
    for port in &member.other_ports {
        for &alias in &port.addresses {
            let ip = IpVersion::of(alias);
            placed.packets(ip.name(ALIASES), Element::Address(alias));
            let on_bridge = Element::InterfaceAddress(port.bridge.as_str().into(), alias);
            placed.packets(ip.name(BRIDGES), on_bridge);
        }
    }
}
