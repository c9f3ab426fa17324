//! The version with which the kernel marks the connections that it has allowed.
//!
//! A table that somebody flushes or damages marks forbidden connections, too. So every write of the table takes a new version,
//! also one that only repairs it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use weft_nftables::Table;

use super::packets::{CURRENT, FORWARD, with_version};
use crate::names::BridgeName;

/// The distance between the versions of two writes: the golden section of the 28 bits that a mark has for them. So they stay far
/// from the versions of other policies, which count up by one.
const STEP: u64 = 0x09e3_779b;

/// The version of the latest write. Clones share it, because they describe the same table.
#[derive(Debug, Clone, Default)]
pub(super) struct Version(Arc<AtomicU64>);

impl Version {
    pub(super) fn new(first: u64) -> Self {
        Self(Arc::new(first.into()))
    }

    fn latest(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(super) fn advance(&self) -> u64 {
        self.0.fetch_add(STEP, Ordering::Relaxed).wrapping_add(STEP)
    }

    /// Whether a table marks connections with this version.
    pub(super) fn is_in(&self, table: &Table, bridge: &BridgeName) -> bool {
        let wanted = with_version(Table::default(), bridge, self.latest());
        table.chains.get(FORWARD) == wanted.chains.get(FORWARD)
            && table.sets.get(CURRENT) == wanted.sets.get(CURRENT)
    }
}

impl PartialEq for Version {
    fn eq(&self, other: &Self) -> bool {
        self.latest() == other.latest()
    }
}

impl Eq for Version {}

/// Whether both tables judge connections in the same way, whatever their versions.
pub(super) fn judge_alike(one: &Table, other: &Table) -> bool {
    fn chains(table: &Table) -> impl Iterator<Item = impl PartialEq> {
        table.chains.iter().filter(|(name, _)| *name != FORWARD)
    }
    fn sets(table: &Table) -> impl Iterator<Item = impl PartialEq> {
        let sets = table.sets.iter().filter(|(name, _)| *name != CURRENT);
        sets.map(|(name, set)| (name, set.kind(), (!set.is_dynamic()).then_some(&set.elements)))
    }
    one.flags == other.flags && chains(one).eq(chains(other)) && sets(one).eq(sets(other))
}
