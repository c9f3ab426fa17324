//! Guards: copies of the filtering tables that `nft flush ruleset` cannot remove.
//!
//! A guard is owned by the router's netlink socket, so no other process can change it, and the kernel deletes it when
//! the router exits. It runs right after its original and gives the same verdicts, so it drops packets only while the
//! original is missing. Guards cost a second evaluation, so they exist only while the cluster has a policy.
//!
//! The originals are not owned themselves, because they must outlive the router. The flag `persist` would allow that
//! since Linux 6.9, but cannot be cleared: after a crash, an earlier version of Weft could not replace such a table.

use weft_nftables::builder::Hook;
use weft_nftables::{Expression, Rule, Table, TableId};

use crate::policy::marks;
use crate::problem::Component;

const WHAT: &str = "guard against a flush of the ruleset";

/// Whether the tables of a component have guards.
pub(super) fn is_guarded(component: Component) -> bool {
    matches!(component, Component::SourceFilter | Component::Policies | Component::PortRules)
}

/// Identifies the guard of a table: `weftguard<purpose>-<bridge>`.
pub(super) fn table_id(original: &TableId) -> TableId {
    TableId { family: original.family, name: original.name.replacen("weft", "weftguard", 1), what: WHAT }
}

/// Returns the guard of a table. It starts with empty dynamic sets, so it omits the rules that would then drop what the
/// original passes: rate limits, and the delivery of flooded frames by learned addresses.
pub(super) fn table(component: Component, original: &Table) -> Table {
    let mut guard = Table { flags: Table::FLAG_OWNER, ..original.clone() };
    let is_limit = |rule: &Rule| rule.expressions.iter().any(|one| matches!(one, Expression::OverRate(..)));
    for chain in guard.chains.values_mut() {
        chain.rules.retain(|rule| !is_limit(rule));
        if let Some(base) = &mut chain.base {
            base.priority += 1;
        }
    }
    if component == Component::Policies {
        marks::distrust_new_connections(&mut guard);
    }
    if component == Component::PortRules {
        let delivery = Hook::Postrouting as u32;
        guard.chains.retain(|_, chain| chain.base.as_ref().is_none_or(|base| base.hook != delivery));
    }
    guard.sets.values_mut().filter(|set| set.is_dynamic()).for_each(|set| set.elements.clear());
    guard
}
