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
//!
//! ```text
//! table bridge weft-<bridge> {
//!   chain flood { ether daddr 01:80:c2:00:00:0e drop … }
//!   chain input { ether daddr 01:80:c2:00:00:00/44 iifgroup <ours> drop }
//! }
//! table inet weftother-<bridge> {
//!   chain prerouting { ether daddr 01:80:c2:00:00:00/44 jump link-local … }
//!   chain link-local {
//!     iifname @interfaces counter drop
//!     iifname "veth*" counter drop                    a port of Docker that the router has not found yet
//!   }
//! }
//! ```

use weft_nftables::builder::{is, is_ethernet, rule, suppress};
use weft_nftables::field::{ETHER_DADDR, IIFNAME};
use weft_nftables::{Chain, Expression, Meta, Rule, Table};
use weft_problem::DropReason;

use super::gateway::DOCKER_VETH;
use crate::drops::Blame;
use crate::nat::rules::is_ours;
use crate::policy::secondary::INTERFACES;

const CHAIN: &str = "link-local";
const LLDP: [u8; 6] = [0x01, 0x80, 0xc2, 0, 0, 0x0e];

fn is_link_local() -> Vec<Expression> {
    ETHER_DADDR.has_bits(
        [0xff, 0xff, 0xff, 0xff, 0xff, 0xf0],
        [0x01, 0x80, 0xc2, 0, 0, 0],
    )
}

/// Returns the rule that keeps our bridge from flooding LLDP. No bridge forwards it, so that counts
/// as no loss.
pub(super) fn flood_rule() -> Rule {
    suppress("LLDP", ETHER_DADDR.is(LLDP))
}

/// Returns the rule for the `input` hook of our bridge.
pub(super) fn input_rule() -> Rule {
    suppress(
        "link-local group address",
        [is_link_local(), is_ours(Meta::GroupIn)].concat(),
    )
}

/// Adds the rules to the `inet` table for secondary interfaces.
pub(super) fn add_to(mut table: Table) -> Table {
    let ports = [
        IIFNAME.within(INTERFACES),
        vec![IIFNAME, is(DOCKER_VETH.as_bytes())],
    ];
    let rules = ports.map(|port| Blame::InputPort.drop(DropReason::LinkLocal, port));
    table.chains.insert(
        CHAIN.to_owned(),
        Chain {
            base: None,
            rules: rules.into(),
        },
    );
    let dispatch = [
        is_ethernet(),
        is_link_local(),
        vec![Expression::Jump(CHAIN.to_owned())],
    ];
    if let Some(chain) = table.chains.get_mut("prerouting") {
        chain
            .rules
            .insert(0, rule("link-local group address", dispatch.concat()));
    }
    table
}
