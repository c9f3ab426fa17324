//! Cluster entries: a replicated last-writer-wins map. An entry belongs to no router, and outlives
//! its author.
//!
//! Every router stores all entries. Versions are a Lamport clock: a change gets a higher version
//! than all entries that its router holds, and for each key the highest version wins. A deletion is
//! a tombstone, so a host that was offline cannot resurrect the entry. If the loser was concurrent,
//! the winner says so (`history.rs`).
//!
//! A router accepts only entries that a trusted CA key has signed. If that key is taken out of its
//! keyring, the entries are *inherited*: they stay in force until an admin signs them with the new
//! key (`checkpoint.rs`).
//!
//! During a rotation the keyring has two keys. The *base* is the oldest key whose signatures the
//! replica relies on. A checkpoint makes its own key the base, which *retires* an older key: that
//! one is no longer trusted, even while it is in the keyring.

mod checkpoint;
mod entry;
mod history;
mod local;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use entry::ClusterEntry;
pub use history::Author;
pub use local::EntryError;

use crate::cluster_id::ClusterId;
use crate::codec;
use crate::identity::Scheme;
use crate::keyring::{Authority, Keyring, PublicKey};
use crate::peer::PeerName;
use crate::record_entries::{EntryKey, RecordEntry};
use crate::startup::{Evidence, Stage};
use checkpoint::{Checkpoint, CheckpointId};

/// Maximum total size of the cluster entries, in bytes. With their checkpoint, they fit into one
/// message.
const SIZE_LIMIT: usize = 6 << 20;
/// Counting changes never reaches this value, so a holder of the secret has made up any version
/// from here on. Such entries are accepted, but do not advance the Lamport clock (`local.rs`).
const FORGED: u64 = 1 << 62;

/// Cluster entries as a router sends and saves them. The default is the state of a new router.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryBatch {
    /// The CA keys of the replica, from the current one back to the base.
    keys: Vec<PublicKey>,
    checkpoint: Option<Checkpoint>,
    /// Whether these are all of the sender's entries, or only a change.
    is_complete: bool,
    /// The start-up stage (`startup.rs`) of the router that has sent or saved the entries.
    stage: Stage,
    entries: Vec<ClusterEntry>,
}

impl EntryBatch {
    /// Returns the state of a router that has lost its entries. Such a router founds no cluster by
    /// itself.
    pub fn lost() -> Self {
        Self {
            stage: Stage::Joining,
            ..Self::default()
        }
    }

    /// Returns the CA keys that the router trusted when it stored the entries, the newest first.
    pub fn keys(&self) -> &[PublicKey] {
        &self.keys
    }

    /// Returns the entries, including tombstones.
    pub fn iter(&self) -> impl Iterator<Item = &ClusterEntry> {
        self.entries.iter()
    }
}

/// A change of a router's replica.
#[derive(Debug, Clone)]
pub enum EntryChange {
    /// This entry or tombstone has replaced the previous one of its key.
    Written(ClusterEntry),
    /// A concurrent write has lost against this entry.
    Conflict(ClusterEntry),
    /// A checkpoint has not kept an entry.
    Voided {
        /// The entry that is gone.
        entry: ClusterEntry,
        /// The router that made the checkpoint.
        by: PeerName,
    },
}

/// A router's replica of the cluster entries.
#[derive(Debug, Clone)]
pub struct ClusterEntries {
    scheme: Scheme,
    keyring: Vec<Authority>,
    /// The CA keys from the newest back to the base. Unlike `keyring`, they are saved, and stay
    /// unchanged when the base leaves the keyring.
    keys: Vec<PublicKey>,
    cluster: Option<ClusterId>,
    stage: Stage,
    in_force: BTreeMap<EntryKey, ClusterEntry>,
    checkpoint: Option<Checkpoint>,
    /// XOR of the hashes of all entries.
    hash: u128,
    size: usize,
    /// The changes since [`Self::take_changes`], which the mesh calls after each write and each
    /// batch.
    changes: Vec<EntryChange>,
}

impl ClusterEntries {
    /// The most that all entries together may take, in bytes.
    pub const SIZE_LIMIT: usize = SIZE_LIMIT;

    /// Restores the saved cluster entries. They stay in force, with or without a trusted signature.
    pub(crate) fn new(
        scheme: Scheme,
        keyring: Keyring,
        cluster: Option<ClusterId>,
        saved: EntryBatch,
    ) -> Self {
        let mut entries = Self {
            scheme,
            keyring: Vec::new(),
            keys: saved.keys,
            cluster,
            stage: saved.stage,
            in_force: BTreeMap::new(),
            checkpoint: saved.checkpoint,
            hash: 0,
            size: 0,
            changes: Vec::new(),
        };
        for entry in saved.entries {
            entries.keep(entry);
        }
        entries.set_keyring(keyring);
        entries
    }

    pub(crate) fn set_keyring(&mut self, keyring: Keyring) {
        self.keyring = keyring.authorities(self.scheme);
        self.keyring.dedup_by_key(|authority| authority.key);
        // A router that has yet to get the cluster's entries has nothing to carry over to another
        // key.
        if self.keys.is_empty() || !self.stage.has_entries() {
            self.keys = self.keyring.iter().map(|authority| authority.key).collect();
        } else if let Some(base) = self.base() {
            // The base stays, but the keys that are newer than it may have changed.
            self.rebase(self.keyring[base].key);
        }
    }

    /// Makes a key of the keyring the base.
    fn rebase(&mut self, base: PublicKey) {
        let newer = self
            .keyring
            .iter()
            .map(|authority| authority.key)
            .take_while(|key| *key != base);
        self.keys = newer.chain([base]).collect();
    }

    /// The position of the base in the keyring.
    fn base(&self) -> Option<usize> {
        self.keyring
            .iter()
            .position(|authority| Some(&authority.key) == self.keys.last())
    }

    /// Whether the base has left the keyring, so that the entries wait for an admin to sign them
    /// with a trusted key.
    pub(crate) fn is_inherited(&self) -> bool {
        self.base().is_none()
    }

    /// Whether the keyring has held the base together with a key that is trusted now, as in a
    /// rotation. It is false if the secret was replaced in one step.
    pub(crate) fn had_overlap(&self) -> bool {
        self.keys.iter().any(|key| self.trusts(key))
    }

    /// The trusted keys, from the current one back to the base. If the base has left the keyring,
    /// all keys in it are trusted.
    pub(crate) fn authorities(&self) -> &[Authority] {
        self.base()
            .map_or(&self.keyring, |base| &self.keyring[..=base])
    }

    /// The keys of the keyring that the cluster has retired.
    pub(crate) fn retired(&self) -> &[Authority] {
        &self.keyring[self.authorities().len()..]
    }

    /// Sets the cluster whose entries this replica accepts.
    pub(crate) fn join(&mut self, cluster: ClusterId) {
        self.cluster = Some(cluster);
        self.note(Evidence::ClusterId);
    }

    /// Returns the start-up stage, which says whether this router has the cluster's entries.
    pub fn stage(&self) -> Stage {
        self.stage
    }

    pub(crate) fn note(&mut self, evidence: Evidence) {
        let stage = self.stage.after(evidence);
        if stage != self.stage {
            tracing::debug!(from = ?self.stage, to = ?stage, ?evidence, "stage changed");
        }
        self.stage = stage;
    }

    /// Whether a router in this stage has the entries of a cluster with an ID.
    fn is_founded(&self, stage: Stage) -> bool {
        stage == Stage::Member && self.cluster.is_some()
    }

    /// Returns the ID and current value of the cluster entries of kind `F`, and skips tombstones
    /// and unreadable ones.
    pub fn readable<F: RecordEntry>(&self) -> impl Iterator<Item = (F::Id, F)> {
        self.of_kind(F::KIND)
            .filter_map(ClusterEntry::read::<F>)
            .filter_map(|(id, value)| Some((id, value.readable()?)))
    }

    /// Whether there is an entry or a tombstone of kind `F`.
    pub fn has_had<F: RecordEntry>(&self) -> bool {
        self.of_kind(F::KIND).next().is_some()
    }

    /// Returns the entries and tombstones with this [`RecordEntry::KIND`], readable or not.
    pub fn of_kind(&self, kind: u16) -> impl Iterator<Item = &ClusterEntry> {
        let from_kind = self
            .in_force
            .range(EntryKey::first(kind)..)
            .map(|(_, entry)| entry);
        from_kind.take_while(move |entry| entry.kind() == kind)
    }

    /// Returns the entries in force, with tombstones.
    pub fn in_force(&self) -> impl Iterator<Item = &ClusterEntry> {
        self.in_force.values()
    }

    /// Returns the whole replica, for saving or sending.
    pub fn snapshot(&self) -> EntryBatch {
        EntryBatch {
            is_complete: true,
            checkpoint: self.checkpoint.clone(),
            ..self.batch(self.in_force().cloned().collect())
        }
    }

    /// Wraps changed entries for sending.
    pub(crate) fn batch(&self, entries: Vec<ClusterEntry>) -> EntryBatch {
        EntryBatch {
            keys: self.keys.clone(),
            checkpoint: None,
            is_complete: false,
            stage: self.stage,
            entries,
        }
    }

    /// Whether the map currently holds this entry's value under its key.
    pub(crate) fn is_in_effect(&self, entry: &ClusterEntry) -> bool {
        self.in_force
            .get(&entry.key)
            .is_some_and(|held| held.value == entry.value)
    }

    /// Whether writing this entry would change a value, end a conflict, or replace the signature of
    /// an earlier secret.
    pub fn is_changed_by(&self, entry: &ClusterEntry) -> bool {
        let Some(held) = self.in_force.get(&entry.key) else {
            return !entry.is_tombstone();
        };
        held.value != entry.value || held.discarded().next().is_some() || !self.is_trusted(held)
    }

    /// Returns the entry in force if `entry` was submitted to the router `author`, and has lost a
    /// conflict against it.
    pub fn winner_against(&self, entry: &ClusterEntry, author: PeerName) -> Option<&ClusterEntry> {
        let other = self
            .in_force
            .get(&entry.key)
            .filter(|held| held.value != entry.value);
        other.filter(|held| held.discarded().any(|loser| loser.name == author))
    }

    /// Returns the changes since the last call. An entry that a checkpoint has kept does not count
    /// as voided.
    pub(crate) fn take_changes(&mut self) -> Vec<EntryChange> {
        let mut changes = std::mem::take(&mut self.changes);
        changes.retain(|change| match change {
            EntryChange::Voided { entry, .. } => !entry.is_tombstone() && !self.is_in_effect(entry),
            EntryChange::Written(_) | EntryChange::Conflict(_) => true,
        });
        changes
    }

    /// Whether a trusted key has signed the entry for this cluster. An entry in force without one
    /// is inherited.
    pub fn is_trusted(&self, entry: &ClusterEntry) -> bool {
        self.is_for_us(entry.cluster) && entry.signers().any(|key| self.trusts(key))
    }

    fn trusts(&self, key: &PublicKey) -> bool {
        self.authorities()
            .iter()
            .any(|authority| authority.key == *key)
    }

    /// Whether a signature for `cluster` counts here. `None` marks one that was made before the
    /// cluster had an ID, and counts in any cluster.
    fn is_for_us(&self, cluster: Option<ClusterId>) -> bool {
        cluster.is_none() || cluster == self.cluster
    }

    /// How much of the size limit is used, in percent.
    pub fn percent_full(&self) -> usize {
        self.size * 100 / SIZE_LIMIT
    }

    /// The hash that anti-entropy compares.
    pub(crate) fn hash(&self) -> u128 {
        // Replicas with equal entries must still exchange snapshots if they differ in the state
        // that `Self::generation` describes.
        let stage = (self.stage.has_entries(), self.is_founded(self.stage));
        let generation = (self.checkpoint_id(), self.is_inherited(), stage);
        self.hash ^ codec::hash(&codec::encode(&generation))
    }

    /// The replica's state apart from its entries. If it changes, the peers are sent a snapshot,
    /// because a partial batch has no checkpoint and does not advance their stage.
    fn generation(&self) -> (Option<CheckpointId>, bool, Stage) {
        (self.checkpoint_id(), self.is_inherited(), self.stage)
    }

    /// Merges a peer's entries. Returns what to pass on if anything has changed, and whether an
    /// entry was refused.
    pub(crate) fn merge_batch(&mut self, batch: &EntryBatch) -> (Option<EntryBatch>, bool) {
        let before = self.generation();
        // The checkpoint goes first, because the entries that it has copied are void without it.
        let is_valid = self.merge_checkpoint(batch);
        let (new, was_refused) = self.merge_all(&batch.entries);

        // Only a complete and trusted snapshot proves that this router has the cluster's entries.
        let is_whole = is_valid
            && batch.is_complete
            && batch.stage.has_entries()
            && batch.entries.iter().all(|entry| self.is_trusted(entry));
        if is_whole
            && let Some(base) = batch.keys.last()
            && self.trusts(base)
        {
            self.note(Evidence::PeerEntries {
                is_founded: self.is_founded(batch.stage),
            });
            // If the secret was replaced in one step, the old base is taken for a misconfiguration.
            // Once all entries have trusted signatures, none needs a new one, so the router takes
            // the peer's base without a checkpoint.
            if self.is_inherited()
                && !self.had_overlap()
                && self.in_force().all(|entry| self.is_trusted(entry))
            {
                self.rebase(*base);
            }
        }

        let change = if self.generation() != before {
            Some(self.snapshot())
        } else if new.is_empty() {
            None
        } else {
            Some(self.batch(new))
        };
        (change, was_refused || !is_valid)
    }

    /// Returns the entries that have changed, and whether one was refused.
    fn merge_all(&mut self, entries: &[ClusterEntry]) -> (Vec<ClusterEntry>, bool) {
        let mut new = Vec::new();
        let mut was_refused = false;
        for entry in entries {
            match self.merge(entry) {
                Ok(merged) => new.extend(merged),
                Err(EntryError::Full) => was_refused = true,
                // Drop the rest, so that a batch of forgeries costs only one failed verification.
                Err(_) => return (new, true),
            }
        }
        (new, was_refused)
    }

    /// Merges an entry with the current one. Returns the result if it differs.
    fn merge(&mut self, entry: &ClusterEntry) -> Result<Option<ClusterEntry>, EntryError> {
        let held = self.in_force.get(&entry.key);
        if held == Some(entry) || self.is_void(entry) {
            return Ok(None);
        }
        let merged = held.map_or_else(|| entry.clone(), |held| self.merged(held, entry));
        if held == Some(&merged) {
            return Ok(None);
        }

        // A full replica still accepts deletions and smaller values.
        let growth = merged
            .size()
            .saturating_sub(held.map_or(0, ClusterEntry::size));
        if growth > 0 && self.size + growth > SIZE_LIMIT {
            return Err(EntryError::Full);
        }
        // Signatures are verified last, so that the known entries of a snapshot cost little.
        if !entry.is_genuine(self.scheme) {
            return Err(EntryError::Malformed);
        }
        self.note_change(&merged);
        self.keep(merged.clone());
        Ok(Some(merged))
    }

    /// Returns the winner of two entries of one key. Any trusted entry beats an inherited one.
    fn merged(&self, held: &ClusterEntry, new: &ClusterEntry) -> ClusterEntry {
        if !self.is_trusted(held) {
            return new.clone();
        }
        let (winner, loser) = if new.rank() > held.rank() {
            (new, held)
        } else {
            (held, new)
        };

        // The copy that a checkpoint makes is no write, so it conflicts with none.
        let are_both_writes = held.copied_for.is_none() && new.copied_for.is_none();
        if are_both_writes {
            winner.merged_with(loser)
        } else {
            winner.clone()
        }
    }

    fn note_change(&mut self, new: &ClusterEntry) {
        let same = self
            .in_force
            .get(&new.key)
            .filter(|held| held.is_same_write(new));
        let is_written = same.is_none();
        let has_conflict =
            new.discarded().count() > same.map_or(0, |held| held.discarded().count());
        if is_written {
            self.changes.push(EntryChange::Written(new.clone()));
        }
        if has_conflict {
            self.changes.push(EntryChange::Conflict(new.clone()));
        }
    }

    /// Stores an entry without any check, and keeps `hash` and `size` in step.
    fn keep(&mut self, entry: ClusterEntry) {
        self.hash ^= entry.hash();
        self.size += entry.size();
        if let Some(old) = self.in_force.insert(entry.key.clone(), entry) {
            self.hash ^= old.hash();
            self.size -= old.size();
        }
    }
}

#[cfg(test)]
mod tests;
