//! Protects translated connections from packets that conntrack calls invalid, such as a TCP segment
//! beyond the window.
//!
//! The kernel does not translate an invalid packet. One for a container therefore reaches the
//! host's own TCP, whose reset ends the connection. One from a container leaves the host with the
//! container's address.
//!
//! An invalid packet has no conntrack entry that shows whose it is, and a host with asymmetric
//! routes or direct server return depends on such packets. So the host still receives all of them,
//! and only its reset is dropped, which is invalid too. Resets that refuse or abort a connection
//! also have the ACK flag, and always pass.
//!
//! A routed subnet may reach a container through another host, so the replies to it can be invalid
//! here. They pass, and the subnet's resets are dropped instead.

use ipnet::IpNet;
use weft_nftables::field::TCP_FLAGS;
use weft_nftables::protocol::TCP;
use weft_nftables::{Rule, Table, state};
use weft_problem::DropReason;

use super::host_rules::HostRules;
use crate::drops::{Blame, DropExt as _, with_counters};
use crate::firewall::boundary::Filter;
use crate::names::{BridgeName, GROUP};
use crate::pipeline::{self, MarkExt as _, marks_of};

/// The TCP flag of a reset.
const RST: u8 = 4;

/// Builds the part. A host on which Weft translates nothing has none, because it would enable
/// conntrack.
pub(super) fn table(
    host: &HostRules,
    filter: Option<&Filter>,
    bridge: &BridgeName,
) -> Option<Table> {
    let masquerades = host.masquerade.is_some() || host.masquerade6.is_some();
    let translates = masquerades || host.nat.publishes() || host.vips.has_ingress_or_egress();
    if !translates {
        return None;
    }
    let routed = match filter {
        Some(filter) => filter.inbound.routed.iter().copied().collect(),
        None => Vec::new(),
    };
    let mut table = Table::default();
    let invalid = Rule::new("invalid").ct_state(state::INVALID);
    pipeline::INVALID.add_for(&mut table, [invalid], rules(host, &routed, bridge));
    Some(with_counters(table))
}

fn rules(host: &HostRules, routed: &[IpNet], bridge: &BridgeName) -> Vec<Rule> {
    let reset = || {
        Rule::new(DropReason::InvalidReset)
            .l4proto(TCP)
            .eq(TCP_FLAGS, RST)
    };
    let untranslated = || Rule::new(DropReason::InvalidUntranslated);
    let egress = marks_of(bridge);

    let mut rules = vec![reset().fib_saddr_local().counter().drop()];
    for subnet in routed {
        rules.push(
            reset()
                .iifgroup_not(GROUP)
                .oifgroup(GROUP)
                .inet_saddr(*subnet)
                .drop_counted(Blame::Destination),
        );
    }

    rules.extend([
        untranslated()
            .mark_prefix(egress)
            .iifgroup_not(GROUP)
            .drop_counted(Blame::Source),
        Rule::new("stays in the overlay").oifgroup(GROUP).accept(),
        untranslated()
            .mark_prefix(egress)
            .drop_counted(Blame::Source),
    ]);
    for subnet in routed {
        rules.push(Rule::new("to a routed subnet").inet_daddr(*subnet).accept());
    }
    // A backend's invalid reply has no conntrack mark, and so takes the host's default route.
    let vips = &host.vips;
    for range in vips.ranges.iter().filter(|_| vips.has_remote_clients()) {
        rules.push(
            untranslated()
                .iifgroup_not(GROUP)
                .iifkind_bridge()
                .inet_saddr(*range)
                .drop_counted(Blame::Source),
        );
    }
    let masquerades = host.masquerade.iter().chain(&host.masquerade6);
    for masquerade in masquerades.filter(|masquerade| masquerade.outward) {
        for range in masquerade.ranges() {
            rules.push(
                untranslated()
                    .iifgroup(GROUP)
                    .inet_saddr(range)
                    .drop_counted(Blame::Source),
            );
        }
    }
    rules
}
