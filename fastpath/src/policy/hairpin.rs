//! Packets that an isolated container sends to its own address.
//!
//! A container is *isolated* if a network policy selects it.
//!
//! Policies always let a container reach itself. Such a packet normally stays on the container's
//! loopback interface, and crosses the bridge only if the host has translated a service's address.
//! Any other one is crafted, and the bridge would deliver it to whichever MAC address its sender
//! has chosen.

use weft_nftables::{Chain, IpVersion, Rule, Table, status};
use weft_problem::DropReason;

use crate::drops::{Blame, DropExt as _};

const HAIRPIN: &str = "hairpin";

/// Returns the rules of the chain `evaluate` that send a container's packets to itself to the chain
/// `hairpin`.
pub(super) fn dispatch_rules() -> Vec<Rule> {
    let rules = IpVersion::ALL.map(|ip| {
        Rule::new("to itself")
            .nfproto(ip)
            .in_set([ip.source(), ip.destination()], &ip.name("itself"))
            .jump(HAIRPIN)
    });
    rules.into()
}

/// Adds the chain `hairpin`.
pub(super) fn add_to(table: &mut Table) {
    let rules = [
        Rule::new("through a service")
            .ct_status(status::DNAT)
            .return_(),
        // A crafted flow from before the first policy has a conntrack entry too, but no SNAT.
        Rule::new("reply")
            .ct_reply()
            .ct_status(status::SNAT)
            .return_(),
        Rule::new(DropReason::PolicyHairpin).drop_counted(Blame::Source),
    ];
    table.add_chain(HAIRPIN, Chain::regular(rules));
}
