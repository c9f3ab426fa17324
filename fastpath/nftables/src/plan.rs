//! Diffs the actual table against the desired one, and applies changes to the cached state.

use std::collections::{BTreeMap, BTreeSet};

use crate::change::TableChange;
use crate::table::{Chain, Element, Set, Table, TableState};
use crate::uapi::{NFT_SET_ANONYMOUS, NFT_SET_MAP};

impl Table {
    /// Describes the first difference from the desired table, ignoring set elements. `None` if
    /// there is none.
    pub fn difference(&self, desired: &Self) -> Option<String> {
        if self.flags != desired.flags {
            let cause = if self.flags & 1 == 1 {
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
fn new<T: Clone>(
    desired: &BTreeMap<String, T>,
    actual: &BTreeMap<String, T>,
) -> BTreeMap<String, T> {
    let new = desired
        .iter()
        .filter(|(name, _)| !actual.contains_key(*name));
    new.map(|(name, part)| (name.clone(), part.clone()))
        .collect()
}

/// Whether a set is part of a rule, or may have elements that keep a chain from being deleted.
fn is_entangled(set: &Set) -> bool {
    let may_jump = |element: Element| matches!(element, Element::Chain(..) | Element::Other(_));
    set.flags & NFT_SET_ANONYMOUS != 0
        || (set.flags & NFT_SET_MAP != 0 && set.elements.iter().any(may_jump))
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
    /// If the tables differ in anything but set elements, the whole table is replaced. The string
    /// paired with the desired table summarises its contents for log messages.
    pub fn plan(
        desired: Option<(&Self, &str)>,
        actual: Option<&Self>,
        what: &'static str,
    ) -> Vec<TableChange> {
        match (desired, actual) {
            (None, None) => Vec::new(),
            (None, Some(_)) => vec![TableChange::Delete { what }],
            (Some((table, summary)), None) => {
                vec![TableChange::Create {
                    what,
                    table: table.clone(),
                    summary: summary.to_owned(),
                }]
            }
            (Some((table, _)), Some(actual)) => match actual.difference(table) {
                Some(why) => vec![TableChange::Replace {
                    what,
                    table: table.clone(),
                    why,
                }],
                None => actual.plan_elements(table, what),
            },
        }
    }

    /// Like [`Self::plan`], but changes individual chains and sets, so that unchanged chains keep
    /// their counters.
    pub fn plan_parts(
        desired: Option<(&Self, &str)>,
        actual: Option<&Self>,
        what: &'static str,
    ) -> Vec<TableChange> {
        let (Some((table, _)), Some(actual)) = (desired, actual) else {
            return Self::plan(desired, actual, what);
        };
        if let Some(why) = actual.incompatibility(table) {
            return vec![TableChange::Replace {
                what,
                table: table.clone(),
                why,
            }];
        }
        let mut changes = Vec::new();
        let (chains, sets) = (
            new(&table.chains, &actual.chains),
            new(&table.sets, &actual.sets),
        );
        if !chains.is_empty() || !sets.is_empty() {
            changes.push(TableChange::Extend { what, chains, sets });
        }
        changes.extend(actual.plan_elements(table, what));
        let differs = |(name, chain): &(&String, &Chain)| {
            actual.chains.get(*name).is_some_and(|one| one != *chain)
        };
        let chains: BTreeMap<_, _> = table
            .chains
            .iter()
            .filter(differs)
            .map(|(name, chain)| (name.clone(), chain.clone()))
            .collect();
        if !chains.is_empty() {
            changes.push(TableChange::Rewrite { what, chains });
        }
        let names = |names: Vec<&String>| names.into_iter().cloned().collect::<BTreeSet<String>>();
        let chains = names(
            actual
                .chains
                .keys()
                .filter(|name| !table.chains.contains_key(*name))
                .collect(),
        );
        let sets = names(
            actual
                .sets
                .keys()
                .filter(|name| !table.sets.contains_key(*name))
                .collect(),
        );
        if !chains.is_empty() || !sets.is_empty() {
            changes.push(TableChange::Shrink { what, chains, sets });
        }
        changes
    }

    /// Describes the first difference that needs a full replacement: table flags, a set's type, a
    /// chain's hook, or an unexpected set that cannot be removed by itself.
    fn incompatibility(&self, desired: &Self) -> Option<String> {
        if self.flags != desired.flags {
            return self.difference(desired);
        }
        let mut unexpected = self
            .sets
            .iter()
            .filter(|(name, _)| !desired.sets.contains_key(*name));
        if let Some((name, _)) = unexpected.find(|(_, set)| is_entangled(set)) {
            return Some(format!("set {name} is unexpected"));
        }
        let set = |(name, set): &(&String, &Set)| {
            self.sets
                .get(*name)
                .is_some_and(|actual| actual.kind() != set.kind())
        };
        let chain = |(name, chain): &(&String, &Chain)| {
            self.chains
                .get(*name)
                .is_some_and(|actual| actual.base != chain.base)
        };
        let sets = desired
            .sets
            .iter()
            .find(set)
            .map(|(name, _)| format!("set {name} differs"));
        sets.or_else(|| {
            desired
                .chains
                .iter()
                .find(chain)
                .map(|(name, _)| format!("chain {name} differs"))
        })
    }

    /// Returns the element changes for the static sets that exist in both tables.
    fn plan_elements(&self, desired: &Self, what: &'static str) -> Vec<TableChange> {
        let mut changes = Vec::new();
        for (name, desired) in &desired.sets {
            let Some(actual) = self.sets.get(name).filter(|actual| !actual.is_dynamic()) else {
                continue;
            };
            let set = name.clone();
            let elements = actual.elements.difference(&desired.elements);
            if !elements.is_empty() {
                changes.push(TableChange::Remove {
                    what,
                    set: set.clone(),
                    elements,
                });
            }
            let elements = desired.elements.difference(&actual.elements);
            if !elements.is_empty() {
                changes.push(TableChange::Add {
                    what,
                    set,
                    elements,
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
                    elements
                        .iter()
                        .for_each(|element| set.elements.remove(&element));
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
