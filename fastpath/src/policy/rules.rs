//! The policies' part of one table, in a form in which a change of elements is cheap to find.

use std::collections::BTreeMap;
use std::sync::Arc;

use weft_nftables::{Chain, Set, Table};

use super::Marks;
use crate::names::BridgeName;
use crate::{pipeline, ruleset};

/// The chains and sets of the policies in one table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rules {
    /// All copies that have the same skeleton share this.
    pub(super) chains: Arc<BTreeMap<String, Chain>>,
    pub(super) sets: BTreeMap<String, Set>,
    /// What the `inet` table needs to cache its verdicts.
    cache: Option<(Marks, BridgeName)>,
}

impl Rules {
    pub(super) fn new(table: Table) -> Self {
        Self {
            chains: Arc::new(table.chains),
            sets: table.sets,
            cache: None,
        }
    }

    pub(super) fn with_marks(table: Table, marks: &Marks, bridge: &BridgeName) -> Self {
        Self {
            cache: Some((marks.clone(), bridge.clone())),
            ..Self::new(table)
        }
    }

    /// Whether `other` comes from the same compilation, and so differs at most in its elements.
    pub(super) fn has_skeleton_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.chains, &other.chains)
    }

    /// Returns the whole part. It keeps its conntrack mark only if the table in the kernel has it
    /// already.
    pub(crate) fn whole(&self, found: Option<&Table>) -> Table {
        let table = Table {
            chains: BTreeMap::clone(&self.chains),
            sets: self.sets.clone(),
            ..Table::default()
        };
        let Some((marks, bridge)) = &self.cache else {
            return table;
        };
        // Fast path: if a static set differs, the part has changed and the full diff is not needed.
        if self.sets.iter().all(|(name, set)| has(found, name, set)) {
            let part = marks.add_to(table.clone(), bridge);
            let parts = vec![(pipeline::POLICY_FORWARD, Some(part.clone()))];
            if ruleset::plan(pipeline::PACKETS, parts, Table::default(), found).is_empty() {
                return part;
            }
        }
        marks.renew();
        marks.add_to(table, bridge)
    }

    /// Returns only the sets and chains that must change in a table that has the rules `written`.
    /// `None` if those have another skeleton. A change renews the conntrack mark, which the chain
    /// `forward` holds.
    pub(crate) fn patch(&self, written: &Self, found: Option<&Table>) -> Option<Table> {
        if !self.has_skeleton_of(written) {
            return None;
        }
        let mut patch = Table::default();
        for ((name, set), old) in self.sets.iter().zip(written.sets.values()) {
            // An unchanged set shares its elements with the old one, so they are not compared.
            if set != old && !has(found, name, set) {
                patch.add_set(name, set.clone());
            }
        }
        if let Some((marks, bridge)) = &self.cache
            && !patch.sets.is_empty()
        {
            let forward = pipeline::POLICY_FORWARD.chain();
            patch.add_chain(forward, self.chains[forward].clone());
            marks.renew();
            patch = marks.add_to(patch, bridge);
        }
        Some(patch)
    }
}

/// Whether the table in the kernel has this set, with the same elements if it is static.
fn has(found: Option<&Table>, name: &str, set: &Set) -> bool {
    let known = found.and_then(|found| found.sets.get(name));
    known.is_some_and(|known| set.is_dynamic() || known.elements == set.elements)
}
