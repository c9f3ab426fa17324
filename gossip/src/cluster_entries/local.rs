//! The changes that are submitted to this router. Unlike gossip, a change that would have no effect
//! is an error.

use super::entry::ID_LIMIT;
use super::history::{Author, History};
use super::{ClusterEntries, ClusterEntry, FORGED, SIZE_LIMIT};
use crate::identity::Identity;

/// Why a router refuses a cluster entry. Its entries are then unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    /// The router lacks the current secret.
    #[error("this host is not an admin")]
    NotAdmin,
    /// The entry's ID is too long, or its content or signature is invalid.
    #[error("the cluster entry is malformed, or its name is longer than {ID_LIMIT} bytes")]
    Malformed,
    /// The size limit is reached.
    #[error("the cluster entries would exceed their size limit of {} MiB", SIZE_LIMIT >> 20)]
    Full,
    /// The stored entry has the highest possible version.
    #[error("a host with the secret has given this entry the highest version")]
    VersionsExhausted,
    /// A renewal, which signs all entries again (`checkpoint.rs`), must wait until the key rotation
    /// has ended.
    #[error("the cluster secret is being rotated")]
    Rotating,
}

impl ClusterEntries {
    /// Whether a cluster without any other entries might have room for the values of these.
    pub fn could_hold(entries: &[ClusterEntry]) -> bool {
        let values = entries.iter().filter(|entry| !entry.is_tombstone());
        values.map(ClusterEntry::size).sum::<usize>() <= SIZE_LIMIT
    }

    /// The version for the next change. It is above the checkpoint's floor, below which writes are
    /// void. Versions from `FORGED` up are ignored, or one entry at `u64::MAX` would exhaust the
    /// versions of all keys.
    pub(super) fn next_version(&self) -> u64 {
        let counted = self
            .in_force()
            .map(|entry| entry.version)
            .filter(|version| *version < FORGED);
        counted
            .max()
            .unwrap_or(0)
            .max(self.floor())
            .saturating_add(1)
    }

    /// Signs and stores entries, all or none. Returns them as they were stored.
    pub(crate) fn set_all(
        &mut self,
        entries: Vec<ClusterEntry>,
        signers: &[Identity],
        author: &Author,
    ) -> Result<Vec<ClusterEntry>, EntryError> {
        if signers.is_empty() {
            return Err(EntryError::NotAdmin);
        }

        // A single entry changes nothing if it is refused, so it needs no copy to roll back to.
        let before = (entries.len() > 1).then(|| self.clone());
        let next = self.next_version();
        let mut stored = Vec::new();
        for entry in entries {
            match self.set(entry, next, signers, author) {
                Ok(entry) => stored.push(entry),
                Err(error) => {
                    if let Some(before) = before {
                        *self = before;
                    }
                    return Err(error);
                }
            }
        }
        Ok(stored)
    }

    /// Stores one entry of a change that has the version `next`.
    fn set(
        &mut self,
        entry: ClusterEntry,
        next: u64,
        signers: &[Identity],
        author: &Author,
    ) -> Result<ClusterEntry, EntryError> {
        let mut version = next;
        let mut history = History::new(author);
        if let Some(held) = self.in_force.get(&entry.key) {
            history.replace(&held.history, held.version);
            // `next` ignores forged versions, but this write must beat the held one. An entry
            // without a trusted signature loses whatever its version.
            if self.is_trusted(held) {
                let above_held = held.version.checked_add(1);
                version = next.max(above_held.ok_or(EntryError::VersionsExhausted)?);
            }
        }
        let entry = ClusterEntry {
            version,
            history,
            copied_for: None,
            ..entry
        }
        .signed(signers, self.cluster);
        self.merge(&entry)?;
        Ok(entry)
    }
}
