//! Packets that an isolated container sends to its own address.
//!
//! ```text
//! chain evaluate { ip saddr . ip daddr @itself-4 jump hairpin }
//! chain hairpin {
//!   ct status dnat return
//!   ct direction reply ct status snat return          IPVS, which translates without setting that status
//!   counter drop
//! }
//! ```
//!
//! Policies always let a container reach itself. Such a packet normally stays on the container's
//! loopback interface, and crosses the bridge only if the host has translated a service's address.
//! Any other one is crafted, and the bridge would deliver it to whichever MAC address its sender
//! has chosen.

use weft_nftables::builder::{IpVersion, is_dnat, is_reply, is_snat, rule, within};
use weft_nftables::{Expression, Rule, Table};
use weft_problem::DropReason;

use super::add_chain;
use crate::drops::Blame;

const HAIRPIN: &str = "hairpin";

/// Returns the rules of the chain `evaluate` that send a container's packets to itself to the chain
/// `hairpin`.
pub(super) fn dispatch_rules() -> Vec<Rule> {
    let to_itself = |ip: IpVersion| {
        let jump = Expression::Jump(HAIRPIN.to_owned());
        ip.restrict(rule(
            "to itself",
            vec![
                ip.source(),
                ip.with_destination(),
                within(&ip.name("itself")),
                jump,
            ],
        ))
    };
    IpVersion::ALL.map(to_itself).into()
}

/// Adds the chain `hairpin`.
pub(super) fn add_to(table: &mut Table) {
    let rules = vec![
        rule(
            "through a service",
            [is_dnat(), vec![Expression::Return]].concat(),
        ),
        // A crafted flow from before the first policy has a conntrack entry too, but no SNAT.
        rule(
            "reply",
            [is_reply(), is_snat(), vec![Expression::Return]].concat(),
        ),
        Blame::Source.drop(DropReason::PolicyHairpin, Vec::new()),
    ];
    add_chain(table, HAIRPIN, rules);
}
