//! Caches verdicts in the conntrack mark: once a connection between containers is allowed, its
//! packets skip evaluation. This is only an optimisation, and changes no verdict.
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

use super::EVALUATE;
use crate::names::BridgeName;
use crate::pipeline::{POLICY_FORWARD, VERDICT_MARKS};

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

    /// Takes a new mark, which no connection has yet.
    pub(super) fn renew(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the table with the caching rules added, using the latest mark.
    pub(super) fn add_to(&self, mut table: Table, bridge: &BridgeName) -> Table {
        let mark = self.latest();
        table.add_set(CURRENT, current(mark));
        let forward = forward(&table.chains[POLICY_FORWARD.chain()], bridge, mark);
        POLICY_FORWARD.add_to(&mut table, forward);
        table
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

/// Returns the rules of `forward`, with those that cache verdicts around the policy evaluation.
/// Only connections between containers are marked, because policy routing may depend on the mark of
/// any other connection.
fn forward(evaluation: &Chain, bridge: &BridgeName, mark: u32) -> Vec<Rule> {
    let bridge = padded(bridge);
    // An ICMP error may pass although the connection that it is about may not.
    let allowed = || {
        Rule::new("allowed")
            .ct_state(state::NEW | state::ESTABLISHED)
            .eq(IIFNAME, bridge)
            .eq(OIFNAME, bridge)
    };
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
    rules
}

/// Returns the bridge name padded to `IFNAMSIZ`, as the kernel compares it.
fn padded(bridge: &BridgeName) -> [u8; libc::IFNAMSIZ] {
    let name = bridge.as_str().as_bytes();
    let mut padded = [0; libc::IFNAMSIZ];
    padded[..name.len()].copy_from_slice(name);
    padded
}
