//! The steps of a plan that turns the actual table into the desired one.
//!
//! All steps that affect traffic are applied atomically, in one transaction (see [`transactions`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::elements::Elements;
use crate::table::{Chain, Set, Table};

/// Maximum number of set elements or chains listed in a log message.
const SHOWN: usize = 8;

/// A change to a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TableChange {
    /// Creates a table that does not exist yet.
    Create {
        /// The name of the table in messages.
        what: &'static str,
        /// The table.
        table: Table,
        /// What the table contains, for messages.
        summary: String,
    },
    /// Atomically replaces the whole table.
    Replace {
        /// The name of the table in messages.
        what: &'static str,
        /// The table.
        table: Table,
        /// How the actual table differs from the desired one.
        why: String,
    },
    /// Adds elements to a set.
    Add {
        /// The name of the table in messages.
        what: &'static str,
        /// The set.
        set: String,
        /// The elements.
        elements: Elements,
    },
    /// Removes elements from a set.
    Remove {
        /// The name of the table in messages.
        what: &'static str,
        /// The set.
        set: String,
        /// The elements.
        elements: Elements,
    },
    /// Adds chains, and sets with their elements.
    Extend {
        /// The name of the table in messages.
        what: &'static str,
        /// The chains.
        chains: BTreeMap<String, Chain>,
        /// The sets.
        sets: BTreeMap<String, Set>,
    },
    /// Replaces all rules of existing chains.
    Rewrite {
        /// The name of the table in messages.
        what: &'static str,
        /// The chains.
        chains: BTreeMap<String, Chain>,
    },
    /// Removes chains and sets. The rest of the table must no longer refer to them.
    Shrink {
        /// The name of the table in messages.
        what: &'static str,
        /// The chains.
        chains: BTreeSet<String>,
        /// The sets.
        sets: BTreeSet<String>,
    },
    /// Removes the table.
    Delete {
        /// The name of the table in messages.
        what: &'static str,
    },
}

impl TableChange {
    /// Whether the table has the same chains, sets and base chains afterwards.
    pub(crate) fn keeps_structure(&self) -> bool {
        match self {
            Self::Add { .. } | Self::Remove { .. } => true,
            Self::Rewrite { chains, .. } => chains.values().all(|chain| chain.base.is_none()),
            Self::Create { .. }
            | Self::Replace { .. }
            | Self::Extend { .. }
            | Self::Shrink { .. }
            | Self::Delete { .. } => false,
        }
    }
}

impl fmt::Display for TableChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create { what, summary, .. } => write!(f, "create the {what}: {summary}"),
            Self::Replace { what, why, .. } => write!(f, "replace the {what}: {why}"),
            Self::Add {
                what,
                set,
                elements,
            } => write!(f, "{what}: add to {set}: {}", abbreviated(elements.iter())),
            Self::Remove {
                what,
                set,
                elements,
            } => {
                write!(
                    f,
                    "{what}: remove from {set}: {}",
                    abbreviated(elements.iter())
                )
            }
            Self::Extend { what, chains, sets } => {
                write!(
                    f,
                    "{what}: add {} chains and {} sets",
                    chains.len(),
                    sets.len()
                )
            }
            Self::Rewrite { what, chains } => {
                write!(f, "{what}: rewrite {}", abbreviated(chains.keys()))
            }
            Self::Shrink { what, chains, sets } => {
                write!(
                    f,
                    "{what}: remove {} chains and {} sets",
                    chains.len(),
                    sets.len()
                )
            }
            Self::Delete { what } => write!(f, "delete the {what}"),
        }
    }
}

/// Splits changes into three transactions: add objects that are still unused, switch traffic,
/// remove unused objects.
///
/// A single transaction would race with packets in flight. The kernel evaluates a packet against
/// the rule generation that was current when the packet arrived, so a new map element could jump to
/// a chain that still looks empty. Similarly, a new interval set looks empty until shortly after
/// its transaction commits.
///
/// When a table is created, chains with `ct` expressions go into the second transaction, together
/// with the base chains. The first `ct` expression enables conntrack, and the base chains must see
/// the first tracked packet of a connection to know which side initiated it.
pub(crate) fn transactions(changes: &[TableChange]) -> [Vec<TableChange>; 3] {
    let mut before = Vec::new();
    let mut now = Vec::new();
    let mut after = Vec::new();
    for change in changes.iter().cloned() {
        match change {
            TableChange::Create {
                what,
                mut table,
                summary,
            } => {
                let late = table.chains.extract_if(.., |_, chain| chain.takes_effect());
                let (regular, hooked): (BTreeMap<_, _>, _) =
                    late.partition(|(_, chain)| chain.base.is_none());
                // Maps and other chains may jump to a regular chain, so only its rules wait.
                for name in regular.keys() {
                    table.add_chain(name, Chain::default());
                }
                before.push(TableChange::Create {
                    what,
                    table,
                    summary,
                });
                // An empty transaction leaves the generation as it is, so it would be miscounted.
                if !hooked.is_empty() {
                    now.push(TableChange::Extend {
                        what,
                        chains: hooked,
                        sets: BTreeMap::new(),
                    });
                }
                if !regular.is_empty() {
                    now.push(TableChange::Rewrite {
                        what,
                        chains: regular,
                    });
                }
            }
            TableChange::Extend {
                what,
                mut chains,
                sets,
            } => {
                let hooked = chains.extract_if(.., |_, chain| chain.base.is_some());
                let hooked = BTreeMap::from_iter(hooked);
                if !chains.is_empty() || !sets.is_empty() {
                    before.push(TableChange::Extend { what, chains, sets });
                }
                if !hooked.is_empty() {
                    now.push(TableChange::Extend {
                        what,
                        chains: hooked,
                        sets: BTreeMap::new(),
                    });
                }
            }
            TableChange::Shrink { .. } => after.push(change),
            TableChange::Replace { .. }
            | TableChange::Add { .. }
            | TableChange::Remove { .. }
            | TableChange::Rewrite { .. }
            | TableChange::Delete { .. } => now.push(change),
        }
    }
    [before, now, after]
}

/// Lists the first [`SHOWN`] items, and counts the rest.
fn abbreviated(mut items: impl Iterator<Item = impl fmt::Display>) -> String {
    let shown = items.by_ref().take(SHOWN).map(|item| item.to_string());
    let shown = Vec::from_iter(shown).join(", ");
    match items.count() {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Hook, Rule, TableState};

    #[test]
    fn a_half_created_table_sees_no_packet_until_it_is_complete() {
        let mut desired = Table::default();
        let rules = vec![Rule::new("all").jump("evaluate")];
        desired.add_chain("forward", Hook::Forward.filter(0, rules));
        let rules = [Rule::new("reply").ct_reply().accept()];
        desired.add_chain("evaluate", Chain::regular(rules));

        // The first writer dies after one transaction.
        let mut kernel = TableState::default();
        for survived in [1, 3] {
            let changes = Table::plan_parts(Some(&desired), kernel.table.as_ref(), "test", "");
            for transaction in &transactions(&changes)[..survived] {
                transaction.iter().for_each(|change| kernel.after(change));
                let table = kernel.table.as_ref().unwrap();
                assert!(!table.has_base_chain() || *table == desired, "{table:?}");
            }
        }
        assert_eq!(kernel.table, Some(desired));
    }
}
