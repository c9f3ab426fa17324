//! Caches verdicts in the conntrack mark: once a connection between containers is allowed, its
//! packets skip evaluation. This is only an optimisation, and changes no verdict.
//!
//! ```text
//! set current { type mark }                           one element: the version of these policies
//!
//! chain forward {
//!   ct state new,established ct mark <version> accept                                 allowed before
//!   …                                                                                 policy evaluation
//!   iifname <bridge> oifname <bridge> ct mark 0 ct mark set <version>
//!   iifname <bridge> oifname <bridge> ct mark & 0xf0000000 == 0x70000000 ct mark set <version>
//!   ct mark & 0xf0000000 == 0x70000000 ct mark != @current jump evaluate              policies have changed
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

use weft_nftables::builder::rule;
use weft_nftables::{Chain, CtKey, Element, Expression, Key, Set, Table, state};

use super::{EVALUATE, FORWARD, interfaces, is_state};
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
        let (mut table, mark) = (table.clone(), self.latest());
        table.sets.insert(CURRENT.to_owned(), current(mark));
        table.chains.insert(
            FORWARD.to_owned(),
            forward(&table.chains[FORWARD], bridge, mark),
        );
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
    let bytes = |number: u32| number.to_ne_bytes().to_vec();
    let has = |mark: u32| vec![Expression::Ct(CtKey::Mark), Expression::Is(bytes(mark))];
    let has_ours = || {
        let first = Expression::Masked(bytes(OUR_MARKS_MASK));
        vec![
            Expression::Ct(CtKey::Mark),
            first,
            Expression::Is(bytes(VERDICT_MARKS)),
        ]
    };
    let is_old = vec![
        Expression::Ct(CtKey::Mark),
        Expression::NotIn(CURRENT.to_owned()),
    ];
    let between = interfaces(&Expression::Is(padded(bridge)));
    let write = vec![
        Expression::Value(bytes(mark)),
        Expression::SetCt(CtKey::Mark),
    ];
    let allowed = |before| rule("allowed", [between.clone(), before, write.clone()].concat());
    let known = [
        is_state(state::NEW | state::ESTABLISHED),
        has(mark),
        vec![Expression::Accept],
    ];
    let again = [
        has_ours(),
        is_old,
        vec![Expression::Jump(EVALUATE.to_owned())],
    ];
    let before = vec![rule("cached verdict", known.concat())];
    let after = vec![
        allowed(has(0)),
        allowed(has_ours()),
        rule("policies changed during evaluation", again.concat()),
    ];
    Chain {
        base: evaluation.base.clone(),
        rules: [before, evaluation.rules.clone(), after].concat(),
    }
}

/// Returns the bridge name padded to `IFNAMSIZ`, as the kernel compares it.
fn padded(bridge: &BridgeName) -> Vec<u8> {
    let mut name = bridge.as_str().as_bytes().to_vec();
    name.resize(16, 0);
    name
}

/// Whether two tables are equal apart from their marks.
fn equal_except_marks(one: &Table, other: &Table) -> bool {
    fn chains(table: &Table) -> impl Iterator<Item = impl PartialEq> {
        table.chains.iter().filter(|(name, _)| *name != FORWARD)
    }
    fn sets(table: &Table) -> impl Iterator<Item = impl PartialEq> {
        let sets = table.sets.iter().filter(|(name, _)| *name != CURRENT);
        sets.map(|(name, set)| {
            (
                name,
                set.kind(),
                (!set.is_dynamic()).then_some(&set.elements),
            )
        })
    }
    one.flags == other.flags && sets(one).eq(sets(other)) && chains(one).eq(chains(other))
}
