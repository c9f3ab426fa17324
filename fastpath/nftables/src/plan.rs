//! Diffs the actual table against the desired one, and applies changes to the cached state.

use std::collections::{BTreeMap, BTreeSet};

use crate::change::TableChange;
use crate::table::{Chain, Element, Set, Table, TableState};
use crate::uapi::{NFT_SET_ANONYMOUS, NFT_SET_MAP, NFT_TABLE_F_DORMANT};

impl Table {
    /// Describes the first difference from the desired table, ignoring set elements. `None` if
    /// there is none.
    fn difference(&self, desired: &Self) -> Option<String> {
        if self.flags != desired.flags {
            let cause = if self.flags & NFT_TABLE_F_DORMANT != 0 {
                "it is dormant"
            } else {
                "its flags differ"
            };
            return Some(cause.to_owned());
        }
        let sets = compare("set", &self.sets, &desired.sets, |actual, desired| {
            actual.kind() == desired.kind()
        });
        sets.or_else(|| {
            compare("chain", &self.chains, &desired.chains, |actual, desired| {
                actual == desired
            })
        })
    }
}

/// Returns the desired chains or sets that are missing from the actual table.
fn missing<T: Clone>(
    desired: &BTreeMap<String, T>,
    actual: &BTreeMap<String, T>,
) -> BTreeMap<String, T> {
    desired
        .iter()
        .filter(|(name, _)| !actual.contains_key(*name))
        .map(|(name, part)| (name.clone(), part.clone()))
        .collect()
}

/// Returns the names of the actual chains or sets that are not desired.
fn unexpected<T>(desired: &BTreeMap<String, T>, actual: &BTreeMap<String, T>) -> BTreeSet<String> {
    actual
        .keys()
        .filter(|name| !desired.contains_key(*name))
        .cloned()
        .collect()
}

/// Whether `TableChange::Shrink` could fail to remove a set. An anonymous set belongs to its rule,
/// and an unknown element of a map may refer to a chain.
fn is_entangled(set: &Set) -> bool {
    let is_unknown = |element: Element| matches!(element, Element::Other(_));
    set.flags & NFT_SET_ANONYMOUS != 0
        || (set.flags & NFT_SET_MAP != 0 && set.elements.iter().any(is_unknown))
}

/// Describes the first chain or set that is missing, different or unexpected.
fn compare<T>(
    what: &str,
    actual: &BTreeMap<String, T>,
    desired: &BTreeMap<String, T>,
    same: impl Fn(&T, &T) -> bool,
) -> Option<String> {
    for (name, desired) in desired {
        match actual.get(name) {
            None => return Some(format!("{what} {name} is missing")),
            Some(actual) if !same(actual, desired) => {
                return Some(format!("{what} {name} differs"));
            }
            Some(_) => {}
        }
    }
    let unexpected = actual.keys().find(|name| !desired.contains_key(*name))?;
    Some(format!("{what} {unexpected} is unexpected"))
}

impl Table {
    /// Returns the changes that turn the actual table into the desired one; `None` stands for an
    /// absent table.
    ///
    /// If the tables differ in anything but set elements, the whole table is replaced. In log
    /// messages, `what` names the table, and `summary` says what a new one contains.
    pub fn plan(
        desired: Option<&Self>,
        actual: Option<&Self>,
        what: &'static str,
        summary: &str,
    ) -> Vec<TableChange> {
        let Some(desired) = desired else {
            return Self::plan_removal(actual, what);
        };
        let Some(actual) = actual else {
            return vec![TableChange::Create {
                what,
                table: desired.clone(),
                summary: summary.to_owned(),
            }];
        };
        match actual.difference(desired) {
            Some(why) => vec![TableChange::Replace {
                what,
                table: desired.clone(),
                why,
            }],
            None => actual.plan_elements(desired, what),
        }
    }

    /// Returns the change that deletes the actual table, if there is one.
    pub fn plan_removal(actual: Option<&Self>, what: &'static str) -> Vec<TableChange> {
        match actual {
            Some(_) => vec![TableChange::Delete { what }],
            None => Vec::new(),
        }
    }

    /// Like [`Self::plan`], but changes individual chains and sets, so that unchanged chains keep
    /// their counters.
    pub fn plan_parts(
        desired: Option<&Self>,
        actual: Option<&Self>,
        what: &'static str,
        summary: &str,
    ) -> Vec<TableChange> {
        let (Some(desired), Some(actual)) = (desired, actual) else {
            return Self::plan(desired, actual, what, summary);
        };
        if let Some(why) = actual.incompatibility(desired) {
            return vec![TableChange::Replace {
                what,
                table: desired.clone(),
                why,
            }];
        }

        // Chains and sets are added before anything refers to them, and removed when nothing does.
        let mut changes = Vec::new();
        let mut rewritten = BTreeMap::new();
        let mut chains = missing(&desired.chains, &actual.chains);
        // The first `ct` expression must come with the jump to it: see `transactions`.
        if !actual.chains.values().any(Chain::uses_conntrack) {
            for (name, chain) in &mut chains {
                if chain.base.is_none() && chain.uses_conntrack() {
                    rewritten.insert(name.clone(), std::mem::take(chain));
                }
            }
        }
        let sets = missing(&desired.sets, &actual.sets);
        if !chains.is_empty() || !sets.is_empty() {
            changes.push(TableChange::Extend { what, chains, sets });
        }

        changes.extend(actual.plan_elements(desired, what));
        for (name, found) in &actual.chains {
            match desired.chains.get(name) {
                Some(chain) if chain == found => {}
                Some(chain) => _ = rewritten.insert(name.clone(), chain.clone()),
                // A base chain must stop with the other changes, though it is removed after them.
                None if found.base.is_some() && !found.rules.is_empty() => {
                    let base = found.base.clone();
                    let rules = Vec::new();
                    rewritten.insert(name.clone(), Chain { base, rules });
                }
                None => {}
            }
        }
        if !rewritten.is_empty() {
            let chains = rewritten;
            changes.push(TableChange::Rewrite { what, chains });
        }

        let chains = unexpected(&desired.chains, &actual.chains);
        let sets = unexpected(&desired.sets, &actual.sets);
        // A chain cannot be removed while an element of a map refers to it.
        for name in &sets {
            let set = &actual.sets[name];
            if set.flags & NFT_SET_MAP != 0 && !set.elements.is_empty() {
                changes.push(TableChange::Remove {
                    what,
                    set: name.clone(),
                    elements: set.elements.clone(),
                });
            }
        }
        if !chains.is_empty() || !sets.is_empty() {
            changes.push(TableChange::Shrink { what, chains, sets });
        }
        changes
    }

    /// Describes the first difference that needs a full replacement: table flags, a set's type, a
    /// chain's hook, an unexpected set that cannot be removed by itself, or a half-created table.
    fn incompatibility(&self, desired: &Self) -> Option<String> {
        if self.flags != desired.flags {
            return self.difference(desired);
        }
        // Added one by one, its base chains would for a moment jump to chains that are still empty.
        if !self.has_base_chain() && desired.has_base_chain() {
            return Some("it has no base chain".to_owned());
        }
        for (name, set) in &self.sets {
            if !desired.sets.contains_key(name) && is_entangled(set) {
                return Some(format!("set {name} is unexpected"));
            }
        }
        for (name, set) in &desired.sets {
            if let Some(actual) = self.sets.get(name)
                && actual.kind() != set.kind()
            {
                return Some(format!("set {name} differs"));
            }
        }
        for (name, chain) in &desired.chains {
            if let Some(actual) = self.chains.get(name)
                && actual.base != chain.base
            {
                return Some(format!("chain {name} differs"));
            }
        }
        None
    }

    /// Returns the element changes for the static sets that exist in both tables. A new set is
    /// created with its elements, and a dynamic one is filled by packets.
    fn plan_elements(&self, desired: &Self, what: &'static str) -> Vec<TableChange> {
        let mut changes = Vec::new();
        for (name, desired) in &desired.sets {
            let Some(actual) = self.sets.get(name).filter(|actual| !actual.is_dynamic()) else {
                continue;
            };
            let Some((removed, added)) = actual.elements.changes_to(&desired.elements) else {
                continue;
            };
            // Removals come first, because the key of a map element may return with another value.
            if !removed.is_empty() {
                changes.push(TableChange::Remove {
                    what,
                    set: name.clone(),
                    elements: removed,
                });
            }
            if !added.is_empty() {
                changes.push(TableChange::Add {
                    what,
                    set: name.clone(),
                    elements: added,
                });
            }
        }
        changes
    }
}

impl TableState {
    /// Applies `change` to this cached state, mirroring its effect in the kernel.
    pub fn after(&mut self, change: &TableChange) {
        match change {
            TableChange::Create { table, .. } | TableChange::Replace { table, .. } => {
                *self = Self {
                    table: Some(table.clone()),
                    counts: BTreeMap::new(),
                };
            }
            TableChange::Add { set, elements, .. } => {
                if let Some(set) = self.set(set) {
                    set.elements.extend(elements.iter());
                }
            }
            TableChange::Remove { set, elements, .. } => {
                if let Some(set) = self.set(set) {
                    for element in elements.iter() {
                        set.elements.remove(&element);
                    }
                }
            }
            TableChange::Extend { chains, sets, .. } => {
                let Some(table) = &mut self.table else { return };
                table.chains.extend(chains.clone());
                table.sets.extend(sets.clone());
            }
            TableChange::Rewrite { chains, .. } => {
                let Some(table) = &mut self.table else { return };
                table.chains.extend(chains.clone());
                self.counts
                    .retain(|(chain, _), _| !chains.contains_key(chain));
            }
            TableChange::Shrink { chains, sets, .. } => {
                let Some(table) = &mut self.table else { return };
                table.chains.retain(|name, _| !chains.contains(name));
                table.sets.retain(|name, _| !sets.contains(name));
                self.counts.retain(|(chain, _), _| !chains.contains(chain));
            }
            TableChange::Delete { .. } => *self = Self::default(),
        }
    }

    fn set(&mut self, name: &str) -> Option<&mut Set> {
        self.table.as_mut()?.sets.get_mut(name)
    }
}
