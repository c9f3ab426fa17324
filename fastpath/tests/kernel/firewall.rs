//! Writes and reads single parts of the firewall, so that a test needs only those that it is about.

use std::collections::BTreeMap;

use weft_fastpath::{
    Fastpath, Filter, FilterChange, FilterState, HostRules, Isolation, Part, filter, tables,
};

use crate::world::{Namespace, fastpath};

/// Writes or removes the source filter; returns what was changed.
pub(crate) fn write_filter(fastpath: &mut Fastpath, filter: Option<&Filter>) -> Vec<FilterChange> {
    write(fastpath, filter, &HostRules::default(), |part| part == Part::SourceFilter)
}

/// Reads the source filter.
pub(crate) fn read_filter(fastpath: &Fastpath) -> FilterState {
    fastpath.firewall.observe(&filter::place(fastpath.bridge())).unwrap().into()
}

/// Writes everything but the source filter; returns what was changed, in words.
pub(crate) async fn write_policy(fastpath: &mut Fastpath, policy: &HostRules) -> Vec<String> {
    let tables = write(fastpath, None, policy, |part| part != Part::SourceFilter);
    let forward = fastpath.firewall.forward.converge(policy).await;
    assert_eq!(forward.unmet, []);
    tables.iter().map(ToString::to_string).chain(forward.changes.iter().map(ToString::to_string)).collect()
}

fn write(
    fastpath: &mut Fastpath,
    filter: Option<&Filter>,
    policy: &HostRules,
    chosen: fn(Part) -> bool,
) -> Vec<FilterChange> {
    tables(&fastpath.bridge().clone(), filter, policy, &Isolation::default(), None)
        .iter()
        .filter(|table| chosen(table.part))
        .flat_map(|table| fastpath.firewall.converge(table).unwrap())
        .collect()
}

/// Returns what would be changed if no table were wanted.
pub(crate) fn plan_removal(fastpath: &Fastpath) -> Vec<String> {
    tables(fastpath.bridge(), None, &HostRules::default(), &Isolation::default(), None)
        .iter()
        .flat_map(|table| fastpath.firewall.plan(table).unwrap())
        .map(|change| change.to_string())
        .collect()
}

/// Returns how many frames the rules for local ports have dropped, by reason.
pub(crate) fn dropped_at_ports(host: &Namespace) -> BTreeMap<String, u64> {
    let mut dropped = BTreeMap::new();
    for ((_, reason), count) in
        host.block_on(|| async { fastpath().firewall.dropped(Part::PortRules).unwrap() })
    {
        *dropped.entry(reason).or_default() += count;
    }
    dropped
}

/// Makes the namespace of the calling thread forward IPv4.
pub(crate) fn switch_forwarding_on() {
    std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap();
}
