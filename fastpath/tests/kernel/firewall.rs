//! Writes and reads individual parts of the ruleset, so that a test uses only those that it needs.

use std::collections::BTreeMap;

use weft_fastpath::pipeline::PACKETS;
use weft_fastpath::{
    Component, Enforcement, Fastpath, Filter, Grant, HostRules, Latch, MacAddr, Ruleset,
};
use weft_nftables::{Count, Table, TableChange, TableState};

use crate::world::{Namespace, fastpath};

/// The filter that exists, and what it has dropped.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct FilterState {
    /// The table, if it exists.
    pub(crate) table: Option<Table>,
    /// What the filter has dropped. The counters begin at zero whenever the table is replaced.
    pub(crate) dropped: Dropped,
}

/// How much was dropped, by reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Dropped {
    /// VXLAN that did not come from a peer's VXLAN device, or was sent to the wrong local address.
    pub(crate) vxlan: Count,
    /// Packets from containers or other senders behind this host to a mesh port or a loopback
    /// address.
    pub(crate) mesh: Count,
}

impl From<TableState> for FilterState {
    fn from(state: TableState) -> Self {
        let mut dropped = Dropped::default();
        for ((_, why), count) in state.counts.iter().filter(|((_, why), _)| why != "total") {
            let sum = if why == "not-from-peer" {
                &mut dropped.vxlan
            } else {
                &mut dropped.mesh
            };
            *sum = sum.plus(*count);
        }
        Self {
            table: state.table,
            dropped,
        }
    }
}

/// Writes or removes the source filter; returns what was changed.
pub(crate) fn write_filter(fastpath: &mut Fastpath, filter: Option<&Filter>) -> Vec<TableChange> {
    write(fastpath, filter, &HostRules::default(), |component| {
        // The policies own what another program has added to the table.
        [Component::SourceFilter, Component::Policies].contains(&component)
    })
}

/// Reads the source filter.
pub(crate) fn read_filter(fastpath: &Fastpath) -> FilterState {
    fastpath.firewall.observe(PACKETS).unwrap().into()
}

/// Writes everything except the source filter, and returns the changes as text.
pub(crate) async fn write_policy(fastpath: &mut Fastpath, policy: &HostRules) -> Vec<String> {
    let tables = write(fastpath, None, policy, |component| {
        component != Component::SourceFilter
    });
    let forward = fastpath.firewall.forward.converge(policy).await;
    assert_eq!(forward.unmet, []);
    tables
        .iter()
        .map(ToString::to_string)
        .chain(forward.changes.iter().map(ToString::to_string))
        .collect()
}

fn write(
    fastpath: &mut Fastpath,
    filter: Option<&Filter>,
    policy: &HostRules,
    chosen: fn(Component) -> bool,
) -> Vec<TableChange> {
    let enforcement = &Enforcement::default();
    // Without it, the rules for ports drop what other hosts send to this one.
    let latch = Latch::new(MacAddr::from_peer(1), [false; 2], policy, enforcement);
    let ruleset = Ruleset {
        bridge: &fastpath.bridge().clone(),
        filter,
        rules: policy,
        enforcement,
        latch: policy.local_ports.and(Some(&latch)),
    };
    let mut parts = ruleset.parts(Grant::All);
    parts.retain(|part| chosen(part.component));
    fastpath.firewall.converge(&parts).unwrap()
}

/// Plans the removal of all tables.
pub(crate) fn plan_removal(fastpath: &Fastpath) -> Vec<String> {
    let ruleset = Ruleset {
        bridge: fastpath.bridge(),
        filter: None,
        rules: &HostRules::default(),
        enforcement: &Enforcement::default(),
        latch: None,
    };
    let changes = fastpath.firewall.plan(&ruleset.parts(Grant::All)).unwrap();
    changes.iter().map(ToString::to_string).collect()
}

/// Returns how many frames our rules have dropped, by reason.
pub(crate) fn dropped_at_ports(host: &Namespace) -> BTreeMap<String, u64> {
    let totals = host.block_on(|| async { fastpath().firewall.newly_dropped().totals });
    totals
        .into_iter()
        .map(|(reason, frames)| (reason.to_string(), frames))
        .collect()
}

/// Makes the namespace of the calling thread forward IPv4.
pub(crate) fn switch_forwarding_on() {
    std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap();
}
