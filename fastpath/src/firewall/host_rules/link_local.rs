//! Keeps frames to the link-local group addresses (01:80:c2:00:00:0x, IEEE 802.1Q) away from the
//! host.
//!
//! A bridge passes such a frame to the host's stack on the port itself, past the spoof check and
//! the policies. A router advertisement in it would make the container its host's default router.
//!
//! These frames pass only the bridge's `input` hook, and those to the address of LLDP pass none.
//! Our bridge therefore treats that address like any multicast (see
//! [`Flag::LldpToPort`](crate::link::Flag::LldpToPort)), which costs other frames nothing. On the
//! bridges of other programs, IP is dropped when it enters the stack.

use weft_nftables::field::{ETHER_DADDR, IIFNAME};
use weft_nftables::{Chain, Rule, RuleBuilder, Table};
use weft_problem::DropReason;

use super::gateway::DOCKER_VETH;
use crate::drops::{Blame, DropExt as _};
use crate::names::GROUP;
use crate::policy::secondary::INTERFACES;

const CHAIN: &str = "link-local";
const LLDP: [u8; 6] = [0x01, 0x80, 0xc2, 0, 0, 0x0e];

fn is_link_local(rule: RuleBuilder) -> RuleBuilder {
    rule.bits_eq(
        ETHER_DADDR,
        [0xff, 0xff, 0xff, 0xff, 0xff, 0xf0],
        [0x01, 0x80, 0xc2, 0, 0, 0],
    )
}

/// Returns the rule that keeps our bridge from flooding LLDP. The drops are not counted, because an
/// ordinary bridge would not forward these frames either.
pub(super) fn flood_rule() -> Rule {
    Rule::new("LLDP").eq(ETHER_DADDR, LLDP).drop()
}

/// Returns the rule for the `input` hook of our bridge.
pub(super) fn input_rule() -> Rule {
    Rule::new("link-local group address")
        .with(is_link_local)
        .iifgroup(GROUP)
        .drop()
}

/// Adds the chain to the `inet` table for secondary interfaces. Returns the rule that leads there.
pub(super) fn add_to(table: &mut Table) -> Rule {
    let rules = [
        Rule::new(DropReason::LinkLocal)
            .iifname_in(INTERFACES)
            .drop_counted(Blame::InputPort),
        Rule::new(DropReason::LinkLocal)
            .starts_with(IIFNAME, DOCKER_VETH)
            .drop_counted(Blame::InputPort),
    ];
    table.add_chain(CHAIN, Chain::regular(rules));

    Rule::new("link-local group address")
        .iiftype_ether()
        .with(is_link_local)
        .jump(CHAIN)
}
