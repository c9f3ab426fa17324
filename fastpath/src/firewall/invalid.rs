//! Protects translated connections from packets that conntrack calls invalid, such as a TCP segment
//! beyond the window.
//!
//! The kernel does not translate an invalid packet. One for a container therefore reaches the
//! host's own TCP, whose reset ends the connection. One from a container leaves the host with the
//! container's address.
//!
//! ```text
//! table inet weftinvalid-<bridge> {                              (the rules for IPv6 are left out)
//!   chain postrouting {
//!     ct state != invalid accept
//!     tcp flags == rst fib saddr type local counter drop
//!     tcp flags == rst oifgroup <ours> ip saddr <routed subnet> iifgroup != <ours> counter drop
//!     meta mark <egress> iifgroup != <ours> counter drop
//!     oifgroup <ours> accept
//!     meta mark <egress> counter drop
//!     ip daddr <routed subnet> accept
//!     iifgroup <ours> ip saddr <masqueraded range> counter drop
//!   }
//! }
//! ```
//!
//! An invalid packet has no conntrack entry that shows whose it is, and a host with asymmetric
//! routes or direct server return depends on such packets. So the host still receives all of them,
//! and only its reset is dropped, which is invalid too. Resets that refuse or abort a connection
//! also have the ACK flag, and always pass.
//!
//! A routed subnet may reach a container through another host, so the replies to it can be invalid
//! here. They pass, and the subnet's resets are dropped instead.

use ipnet::IpNet;
use weft_nftables::builder::{IpVersion, accept, inside, is, is_protocol};
use weft_nftables::field::TCP_FLAGS;
use weft_nftables::protocol::TCP;
use weft_nftables::{CtKey, Expression, Family, Meta, Rule, Table, TableChange, TableId, state};
use weft_problem::DropReason;

use super::host_rules::HostRules;
use crate::drops::{Blame, drop, with_counters};
use crate::names::{BridgeName, table_name};
use crate::nat::rules::{is_not_ours, is_ours};
use crate::pipeline::{self, BRIDGE_BITS, marks_of};
use crate::vxlan::filter::Filter;

const WHAT: &str = "invalid packet filter";

/// The TCP flag of a reset.
const RST: u8 = 4;

pub(crate) fn table_id(bridge: &BridgeName) -> TableId {
    TableId {
        family: Family::Inet,
        name: table_name("invalid", bridge),
        what: WHAT,
    }
}

/// Returns the changes that bring the table in the kernel (`found`) to the desired state. A host on
/// which Weft translates nothing has no table, because it would enable conntrack.
pub(crate) fn plan(
    host: &HostRules,
    filter: Option<&Filter>,
    bridge: &BridgeName,
    found: Option<&Table>,
) -> Vec<TableChange> {
    let masquerades = host.masquerade.is_some() || host.masquerade6.is_some();
    let wanted =
        (masquerades || host.nat.publishes() || host.vips.has_ingress_or_egress()).then(|| {
            let routed: Vec<IpNet> = filter
                .iter()
                .flat_map(|filter| &filter.inbound.routed)
                .copied()
                .collect();
            let chain = pipeline::INVALID.with(rules(host, &routed, bridge));
            with_counters(Table {
                chains: [("postrouting".to_owned(), chain)].into(),
                ..Table::default()
            })
        });
    Table::plan(
        wanted.as_ref().zip(Some("for translated connections")),
        found,
        WHAT,
    )
}

fn rules(host: &HostRules, routed: &[IpNet], bridge: &BridgeName) -> Vec<Rule> {
    let masked = |bits: u32| Expression::Masked(bits.to_ne_bytes().into());
    let reset = || [is_protocol(TCP), TCP_FLAGS.is(RST)].concat();
    let egress = || {
        vec![
            Expression::Meta(Meta::Mark),
            masked(BRIDGE_BITS),
            is(&marks_of(bridge).to_ne_bytes()),
        ]
    };
    let inbound = || [is_not_ours(Meta::GroupIn), is_ours(Meta::GroupOut)].concat();

    let mut rules = vec![
        accept(
            "valid",
            vec![
                Expression::Ct(CtKey::State),
                masked(state::INVALID),
                is(&[0; 4]),
            ],
        ),
        drop(
            DropReason::InvalidReset,
            [
                reset(),
                vec![Expression::SourceType, Expression::this_host()],
            ]
            .concat(),
        ),
    ];
    rules.extend(routed.iter().map(|net| {
        Blame::Destination.drop(
            DropReason::InvalidReset,
            [reset(), inbound(), has(IpVersion::source, *net)].concat(),
        )
    }));
    rules.extend([
        Blame::Source.drop(
            DropReason::InvalidUntranslated,
            [egress(), is_not_ours(Meta::GroupIn)].concat(),
        ),
        accept("stays in the overlay", is_ours(Meta::GroupOut)),
        Blame::Source.drop(DropReason::InvalidUntranslated, egress()),
    ]);
    rules.extend(
        routed
            .iter()
            .map(|net| accept("to a routed subnet", has(IpVersion::destination, *net))),
    );
    for masquerade in host
        .masquerade
        .iter()
        .chain(&host.masquerade6)
        .filter(|one| one.outward)
    {
        for range in [&masquerade.range].into_iter().chain(&masquerade.earlier) {
            rules.push(Blame::Source.drop(
                DropReason::InvalidUntranslated,
                [is_ours(Meta::GroupIn), has(IpVersion::source, *range)].concat(),
            ));
        }
    }
    rules
}

/// Matches packets that have this address in `network`.
fn has(address: fn(IpVersion) -> Expression, network: IpNet) -> Vec<Expression> {
    let version = IpVersion::of(network.addr());
    [version.only(), inside(address(version), network)].concat()
}
