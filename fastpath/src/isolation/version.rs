//! The version with which the kernel marks the connections that it has allowed.
//!
//! A table that somebody flushes or damages marks forbidden connections, too. So every write of the table takes a new version,
//! also one that only repairs it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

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

    pub(super) fn latest(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(super) fn advance(&self) -> u64 {
        self.0.fetch_add(STEP, Ordering::Relaxed).wrapping_add(STEP)
    }
}

impl PartialEq for Version {
    fn eq(&self, other: &Self) -> bool {
        self.latest() == other.latest()
    }
}

impl Eq for Version {}
