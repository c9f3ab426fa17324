//! Caches verdicts in the conntrack mark: once a connection between containers is allowed, its
//! packets skip evaluation. This is only an optimisation, and changes no verdict.
//!
//! ```text
//! set current { type mark }  # one element: the version of these policies
//!
//! chain forward {
//!   ct state new,established ct mark <version> accept                      # allowed before
//!   …                                                                      # policy evaluation
//!   iifname <bridge> oifname <bridge> ct mark 0 ct mark set <version>
//!   iifname <bridge> oifname <bridge> ct mark & 0xf0000000 == 0x70000000 ct mark set <version>
//!   ct mark & 0xf0000000 == 0x70000000 ct mark != @current jump evaluate   # policies have changed
//! }
//! ```
//!
//! **Every write of the table uses a new version,** which invalidates all old marks. That includes
//! restoring the table, because a flushed or damaged table may have marked forbidden connections.
//! Marks of other programs are preserved.
//!
//! **The table can change during evaluation.** The kernel then finishes evaluating the packet with
//! the old rules but the new sets, which may allow a packet that both versions would deny. The
//! connection gets the old mark, which is no longer in `@current`, so the last rule evaluates the
//! packet again.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use weft_nftables::field::{CT_MARK, IIFNAME, OIFNAME};
use weft_nftables::{Chain, Element, Key, Rule, RuleBuilder, Set, Table, state};

use super::{EVALUATE, FORWARD};
use crate::names::BridgeName;
use crate::pipeline::VERDICT_MARKS;

const CURRENT: &str = "current";
/// The bits that distinguish our marks from those of other programs.
const OUR_MARKS_MASK: u32 = 0xf000_0000;

/// The version counter of the policy table, from which conntrack marks are derived. Clones share
/// the counter.
#[derive(Debug, Clone, Default)]
pub struct Marks(Arc<AtomicU64>);

impl Marks {
    /// Creates a counter. `version` must be random, so that new marks differ from those that the
    /// router's previous run left in conntrack entries.
    pub fn new(version: u64) -> Self {
        Self(Arc::new(version.into()))
    }

    /// Returns the table with the caching rules added, using a new mark that no connection has yet.
    pub(super) fn add_to(&self, table: &Table, bridge: &BridgeName) -> Table {
        self.0.fetch_add(1, Ordering::Relaxed);
        let mark = self.latest();
        let mut table = table.clone();
        table.add_set(CURRENT, current(mark));
        table.add_chain(FORWARD, forward(&table.chains[FORWARD], bridge, mark));
        table
    }

    /// Whether the table in the kernel is the desired one, with the latest mark.
    pub(super) fn is_written(&self, found: &Table, wanted: &Table, bridge: &BridgeName) -> bool {
        let mark = self.latest();
        found.chains.get(FORWARD) == Some(&forward(&wanted.chains[FORWARD], bridge, mark))
            && found.sets.get(CURRENT) == Some(&current(mark))
            && equal_except_marks(found, wanted)
    }

    fn latest(&self) -> u32 {
        let version = self.0.load(Ordering::Relaxed);
        VERDICT_MARKS | u32::try_from(version & u64::from(!OUR_MARKS_MASK)).expect("28 bits")
    }
}

/// All counters compare equal, so that rewriting the table does not make the desired state look
/// changed.
impl PartialEq for Marks {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Marks {}

fn current(mark: u32) -> Set {
    Set::new(Key::Mark, [Element::Mark(mark)].into())
}

/// Returns the `forward` chain with the verdict caching rules added around the policy evaluation.
/// Only connections between containers are marked, because policy routing may depend on the mark of
/// any other connection.
fn forward(evaluation: &Chain, bridge: &BridgeName, mark: u32) -> Chain {
    let bridge = padded(bridge);
    let allowed = || Rule::new("allowed").eq(IIFNAME, bridge).eq(OIFNAME, bridge);
    let has_our_mark = |rule: RuleBuilder| rule.bits_eq(CT_MARK, OUR_MARKS_MASK, VERDICT_MARKS);

    let mut rules = vec![
        Rule::new("cached verdict")
            .ct_state(state::NEW | state::ESTABLISHED)
            .ct_mark(mark)
            .accept(),
    ];
    rules.extend_from_slice(&evaluation.rules);
    rules.extend([
        // A mark of another program matches neither of these two rules, and so is preserved.
        allowed().ct_mark(0).set(CT_MARK, mark).build(),
        allowed().with(has_our_mark).set(CT_MARK, mark).build(),
        Rule::new("policies changed during evaluation")
            .with(has_our_mark)
            .not_in_set(CT_MARK, CURRENT)
            .jump(EVALUATE),
    ]);
    Chain {
        base: evaluation.base.clone(),
        rules,
    }
}

/// Returns the bridge name padded to `IFNAMSIZ`, as the kernel compares it.
fn padded(bridge: &BridgeName) -> [u8; libc::IFNAMSIZ] {
    let name = bridge.as_str().as_bytes();
    let mut padded = [0; libc::IFNAMSIZ];
    padded[..name.len()].copy_from_slice(name);
    padded
}

/// Whether two tables are equal apart from their marks.
fn equal_except_marks(one: &Table, other: &Table) -> bool {
    fn chains(table: &Table) -> impl Iterator<Item = impl PartialEq> {
        table.chains.iter().filter(|(name, _)| *name != FORWARD)
    }
    fn sets(table: &Table) -> impl Iterator<Item = impl PartialEq> {
        let sets = table.sets.iter().filter(|(name, _)| *name != CURRENT);
        sets.map(|(name, set)| {
            // The elements of a dynamic set belong to the kernel.
            let elements = (!set.is_dynamic()).then_some(&set.elements);
            (name, set.kind(), elements)
        })
    }
    one.flags == other.flags && sets(one).eq(sets(other)) && chains(one).eq(chains(other))
}
