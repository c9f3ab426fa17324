//! Cluster entries: a replicated last-writer-wins map. An entry belongs to no router, and outlives its author.
//!
//! Every router stores all entries. Versions are a Lamport clock: a change gets a higher version than all entries that
//! its router holds, and for each key the highest version wins. A deletion is a tombstone, so a host that was offline
//! cannot resurrect the entry. If the loser was concurrent, the winner says so (`history.rs`).
//!
//! A router without a CA accepts every entry. A router with a CA accepts only *trusted* entries, which that CA has
//! signed for this cluster. It also enforces the *inherited* entries that it held before it got the key, but only a
//! trusted entry can replace one. A router without state inherits once, from its first peers. Authorizations are never
//! inherited. Instead, a router stores those of other keys too, so that a new key can be rolled out without a gap.
//!
//! A *renewal* writes the entries that are still wanted again, and voids everything else in the same step:
//!
//! - With a CA, it ends with a signed checkpoint, which takes effect once all entries that it lists have arrived. The
//!   holder of an old key cannot prevent that, because trusted entries outrank all others.
//! - Without a CA, it starts a new epoch, which arrives together with all its entries. A former member cannot prevent
//!   that, because epochs of the current secret outrank all others.

mod entry;
mod epoch;
mod history;
mod local;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub use entry::{ClusterEntry, Membership};
pub use history::Author;
pub use local::EntryError;

use crate::cluster_id::ClusterId;
use crate::codec;
use crate::directory::Merge;
use crate::error::Refusal;
use crate::identity::{Psk, Scheme};
use crate::peer::PeerName;
use crate::record_entries::{EntryKey, RecordEntry};
use crate::schema::Read;
use crate::startup::{Evidence, Stage};
pub(crate) use entry::Checkpoint;
use entry::{PublicKey, Signer};
use epoch::Epoch;

/// Maximum total size of the cluster entries, in bytes. It holds about 28,000 authorizations.
const SIZE_LIMIT: usize = 6 << 20;
/// Extra room, in bytes, for each of three things that a full map must not block: trusted entries, the checkpoint, and
/// the authorizations of other keys. With all of them, the entries still fit into one message.
const RESERVE: usize = 512 << 10;
/// No count of honest changes reaches this value, so a version or an epoch number from here on has been forged.
const FORGED: u64 = 1 << 62;
/// Maximum number of authorizations in an introduction.
pub(crate) const PRESENTED_LIMIT: usize = 4;

/// Cluster entries as a router sends and saves them. The default is the state of a new router.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryBatch {
    epoch: Epoch,
    /// Whether these are all of the sender's entries, or only a change.
    is_complete: bool,
    /// The stage of the router that has sent or saved the entries.
    stage: Stage,
    entries: Vec<ClusterEntry>,
}

impl EntryBatch {
    /// Returns the state of a router that has lost its entries. Such a router founds no cluster by itself.
    pub fn lost() -> Self {
        Self { stage: Stage::Joining, ..Self::default() }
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
    /// A renewal has not kept an entry.
    Voided {
        /// The entry that is gone.
        entry: ClusterEntry,
        /// The router that made the renewal.
        by: Option<PeerName>,
    },
}

/// A router's replica of the cluster entries.
#[derive(Debug, Clone)]
pub struct ClusterEntries {
    scheme: Scheme,
    pub(crate) psk: Psk,
    /// The public key of the trusted CA. With `None`, all entries are accepted.
    ca: Option<PublicKey>,
    cluster: Option<ClusterId>,
    epoch: Epoch,
    stage: Stage,
    /// The entry in force for each key, revocations included.
    in_force: BTreeMap<EntryKey, ClusterEntry>,
    /// The authorizations of each router, by any key.
    authorizations: BTreeMap<PublicKey, BTreeMap<Signer, ClusterEntry>>,
    /// The latest trusted checkpoint.
    checkpoint: Option<ClusterEntry>,
    /// XOR of the hashes of all entries.
    hash: u128,
    /// The size of the entries in force and of the trusted authorizations.
    size: usize,
    /// The size of the authorizations of other keys.
    staged_size: usize,
    /// The changes since [`Self::take_changes`], which the mesh calls after each write and each batch.
    changes: Vec<EntryChange>,
}

impl ClusterEntries {
    /// Restores the saved cluster entries. They stay in force, with or without a trusted signature.
    pub(crate) fn new(
        scheme: Scheme,
        psk: Psk,
        ca: Option<PublicKey>,
        cluster: Option<ClusterId>,
        saved: EntryBatch,
    ) -> Self {
        let mut entries = Self {
            scheme,
            psk,
            ca,
            cluster,
            epoch: saved.epoch,
            stage: saved.stage,
            in_force: BTreeMap::new(),
            authorizations: BTreeMap::new(),
            checkpoint: None,
            hash: 0,
            size: 0,
            staged_size: 0,
            changes: Vec::new(),
        };
        for entry in saved.entries {
            let is_useless = entry.is_checkpoint() && !entries.is_trusted(&entry)
                || entries.is_staged(&entry) && !entries.has_room(&entry);
            if !is_useless {
                entries.keep(entry);
            }
        }
        entries
    }

    /// Sets the cluster for which entries must be signed. Until then, the replica accepts no signed entry.
    pub(crate) fn join(&mut self, cluster: ClusterId) {
        self.cluster = Some(cluster);
        self.note(Evidence::ClusterId);
    }

    /// The public key of the configured CA.
    pub fn ca(&self) -> Option<&[u8; 32]> {
        self.ca.as_ref()
    }

    /// Whether a CA is configured.
    pub fn has_ca(&self) -> bool {
        self.ca.is_some()
    }

    /// Whether this replica descends from the cluster's. A member with a CA inherits nothing more.
    pub fn stage(&self) -> Stage {
        self.stage
    }

    pub(crate) fn note(&mut self, evidence: Evidence) {
        self.stage = self.stage.after(evidence);
    }

    /// Whether a router in this stage has the entries of a cluster with an ID.
    fn is_founded(&self, stage: Stage) -> bool {
        stage == Stage::Member && self.cluster.is_some()
    }

    /// Returns the ID and current value of the cluster entries of kind `F`, and skips tombstones and unreadable ones.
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
        let from_kind = self.in_force.range(EntryKey::first(kind)..).map(|(_, entry)| entry);
        from_kind.take_while(move |entry| entry.kind() == kind)
    }

    /// Returns the entries in force, with tombstones and revocations, but without authorizations.
    pub fn in_force(&self) -> impl Iterator<Item = &ClusterEntry> {
        self.in_force.values()
    }

    /// Returns all entries. The checkpoint comes last, after the entries that it lists.
    pub fn iter(&self) -> impl Iterator<Item = &ClusterEntry> {
        let authorizations = self.authorizations.values().flat_map(BTreeMap::values);
        self.in_force().chain(authorizations).chain(&self.checkpoint)
    }

    /// Returns the whole replica, for saving or sending.
    pub fn snapshot(&self) -> EntryBatch {
        EntryBatch { is_complete: true, ..self.batch(self.iter().cloned().collect()) }
    }

    /// Wraps changed entries for sending.
    pub(crate) fn batch(&self, entries: Vec<ClusterEntry>) -> EntryBatch {
        EntryBatch { epoch: self.epoch, is_complete: false, stage: self.stage, entries }
    }

    /// Whether the map currently holds this entry's value under its key.
    pub fn is_in_effect(&self, entry: &ClusterEntry) -> bool {
        self.held(entry).is_some_and(|held| held.value == entry.value)
    }

    /// Returns the entry in force if `entry` was submitted to the router `author`, and has lost a conflict against it.
    pub fn winner_against(&self, entry: &ClusterEntry, author: PeerName) -> Option<&ClusterEntry> {
        let other = self.held(entry).filter(|held| held.value != entry.value);
        other.filter(|held| held.discarded().any(|loser| loser.name == author))
    }

    /// Returns the changes since the last call. An entry that a renewal has written again does not count as voided.
    pub(crate) fn take_changes(&mut self) -> Vec<EntryChange> {
        let mut changes = std::mem::take(&mut self.changes);
        changes.retain(|change| match change {
            EntryChange::Voided { entry, .. } => !entry.is_tombstone() && self.held(entry).is_none(),
            EntryChange::Written(_) | EntryChange::Conflict(_) => true,
        });
        changes
    }

    /// Whether this router has a CA that has not signed the entry.
    pub fn awaits_signature(&self, entry: &ClusterEntry) -> bool {
        self.has_ca() && !self.is_trusted(entry)
    }

    /// How much of the size limit is used, in percent.
    pub fn percent_full(&self) -> usize {
        self.size * 100 / SIZE_LIMIT
    }

    /// The hash that anti-entropy compares.
    pub(crate) fn hash(&self) -> u128 {
        // A router with a CA keeps its epoch for ever, so a difference would never be repaired.
        let epoch = self.ca.is_none().then_some(self.epoch);
        self.hash
            ^ entry::hash(&codec::encode(&(epoch, self.stage.has_entries(), self.is_founded(self.stage))))
    }

    fn trusted_signer(&self) -> Option<Signer> {
        Some(Signer { key: self.ca?, cluster: self.cluster? })
    }

    fn is_trusted(&self, entry: &ClusterEntry) -> bool {
        entry.signer().is_some() && entry.signer() == self.trusted_signer()
    }

    /// Whether the entry is an authorization that only another key's routers honour.
    fn is_staged(&self, entry: &ClusterEntry) -> bool {
        entry.authorization().is_some() && !self.is_trusted(entry)
    }

    /// The stored entry that `entry` would replace.
    fn held(&self, entry: &ClusterEntry) -> Option<&ClusterEntry> {
        match entry.authorization() {
            Some((router, signer)) => self.authorizations.get(&router)?.get(&signer),
            None if entry.is_checkpoint() => self.checkpoint.as_ref(),
            None => self.in_force.get(&entry.key),
        }
    }

    /// Whether the checkpoint voids this entry. What the CA has decided about routers is never void.
    fn is_void(&self, entry: &ClusterEntry) -> bool {
        self.checkpoint.as_ref().is_some_and(|checkpoint| {
            !self.is_trusted(entry) || entry.version < checkpoint.version && entry.kind() != Membership::KIND
        })
    }

    /// Whether `entry` takes precedence over the stored one. Value, signer and author only break ties.
    fn is_newer(&self, entry: &ClusterEntry) -> bool {
        self.held(entry).is_none_or(|held| {
            let [new, old] = [entry, held]
                .map(|one| (self.is_trusted(one), one.version, &one.value, one.signer(), one.author()));
            new > old
        })
    }

    fn has_room(&self, entry: &ClusterEntry) -> bool {
        let (used, limit) = match (self.is_staged(entry), self.is_trusted(entry)) {
            _ if entry.is_checkpoint() => return entry.size() <= RESERVE,
            (true, _) => (self.staged_size, RESERVE),
            (false, true) => (self.size, SIZE_LIMIT + RESERVE),
            (false, false) => (self.size, SIZE_LIMIT),
        };
        let growth = entry.size().saturating_sub(self.held(entry).map_or(0, ClusterEntry::size));
        growth == 0 || used + growth <= limit
    }

    /// Merges a peer's entries. Returns what to pass on if anything has changed, and whether an entry was refused.
    pub(crate) fn merge_batch(&mut self, batch: EntryBatch) -> (Option<EntryBatch>, bool) {
        let before = (self.epoch, self.stage);
        let is_open = !self.has_ca() || self.stage != Stage::Member;
        // Without a cluster ID, the signed part of the batch would be missing from the result.
        let is_whole = batch.is_complete
            && (self.cluster.is_some() || batch.entries.iter().all(|entry| entry.signer().is_none()));
        if is_open && is_whole && batch.epoch.outranks(self.epoch, &self.psk) {
            self.begin(batch.epoch);
        }
        let takes_untrusted = is_open && batch.epoch == self.epoch;
        let (mut new, mut was_refused) = (Vec::new(), false);
        for entry in batch.entries {
            let may_stage = self.has_ca() && entry.authorization().is_some();
            if !(takes_untrusted || may_stage || self.is_trusted(&entry)) {
                continue;
            }
            match self.merge(&entry) {
                Ok(Merge::Newer) => new.extend(self.held(&entry).cloned()),
                Ok(_) => {}
                Err(error) => {
                    was_refused = true;
                    if error == EntryError::Signature {
                        break; // Each forged signature costs CPU time.
                    }
                }
            }
        }
        // A router with a CA inherits only once, so it waits for a member.
        let is_founded = self.is_founded(batch.stage);
        if is_whole && takes_untrusted && (is_founded || batch.stage.has_entries() && !self.has_ca()) {
            self.note(Evidence::PeerEntries { is_founded });
        }
        let change = match (self.epoch, self.stage) == before {
            true => (!new.is_empty()).then(|| self.batch(new)),
            false => Some(self.snapshot()),
        };
        (change, was_refused)
    }

    /// Returns what is stored once `entry` is merged with the current one; `None` if that changes nothing.
    fn merged(&self, entry: &ClusterEntry) -> Option<ClusterEntry> {
        let Some(held) = self.held(entry) else { return Some(entry.clone()) };
        if held == entry {
            return None;
        }
        let (winner, loser) = if self.is_newer(entry) { (entry, held) } else { (held, entry) };
        let are_rivals = entry.can_conflict() && self.is_trusted(entry) == self.is_trusted(held);
        let merged = if are_rivals { winner.merged_with(loser) } else { winner.clone() };
        (merged != *held).then_some(merged)
    }

    /// Merges a valid entry with the current one. The caller has checked that its signer may write.
    fn merge(&mut self, entry: &ClusterEntry) -> Result<Merge, EntryError> {
        let is_void = entry.authorization().is_none() && self.is_void(entry);
        let Some(merged) = self.merged(entry).filter(|_| !is_void) else { return Ok(Merge::Known) };
        if entry.is_checkpoint() && !self.has_all_of(entry) {
            return Ok(Merge::Known);
        }
        self.check_cluster(entry)?;
        if !entry.is_well_formed() {
            return Err(EntryError::Malformed);
        }
        if !self.has_room(&merged) {
            return Err(EntryError::Full);
        }
        if !entry.is_genuine(self.scheme) {
            return Err(EntryError::Signature);
        }
        self.note_change(&merged);
        self.keep(merged);
        if entry.is_checkpoint() {
            self.note(Evidence::Founded);
            self.discard(entry.author().map(|author| author.name), Self::is_void);
        }
        Ok(Merge::Newer)
    }

    fn note_change(&mut self, new: &ClusterEntry) {
        let same = self.held(new).filter(|held| held.is_same_write(new));
        let is_written = same.is_none();
        let has_conflict = new.discarded().count() > same.map_or(0, |held| held.discarded().count());
        self.changes.extend(is_written.then(|| EntryChange::Written(new.clone())));
        self.changes.extend(has_conflict.then(|| EntryChange::Conflict(new.clone())));
    }

    fn check_cluster(&self, entry: &ClusterEntry) -> Result<(), EntryError> {
        match (entry.signer(), self.cluster) {
            (Some(_), None) => Err(EntryError::NoCluster),
            (Some(Signer { cluster: theirs, .. }), Some(ours)) if theirs != ours => {
                Err(EntryError::OtherCluster { theirs, ours })
            }
            _ => Ok(()),
        }
    }

    /// Whether a checkpoint is trusted, and all entries that it lists have arrived. Otherwise a member could make
    /// policies lapse by passing on only the checkpoint.
    fn has_all_of(&self, checkpoint: &ClusterEntry) -> bool {
        let is_renewed = |key: &EntryKey| {
            let held = self.in_force.get(key);
            held.is_some_and(|held| self.is_trusted(held) && held.version >= checkpoint.version)
        };
        self.is_trusted(checkpoint)
            && matches!(checkpoint.read(), Some(((), Read::Present(Checkpoint(keys)))) if keys.iter().all(is_renewed))
    }

    /// Enters a new epoch, in which only the trusted entries remain.
    fn begin(&mut self, epoch: Epoch) {
        self.epoch = epoch;
        self.discard(epoch.author, |entries, entry| !entries.is_trusted(entry));
    }

    /// Drops the entries that a renewal on the router `by` has voided.
    fn discard(&mut self, by: Option<PeerName>, is_unwanted: impl Fn(&Self, &ClusterEntry) -> bool) {
        let (unwanted, wanted): (Vec<_>, Vec<_>) =
            self.iter().cloned().partition(|entry| is_unwanted(self, entry));
        self.changes.extend(unwanted.into_iter().map(|entry| EntryChange::Voided { entry, by }));
        (self.in_force, self.authorizations, self.checkpoint) = (BTreeMap::new(), BTreeMap::new(), None);
        (self.hash, self.size, self.staged_size) = (0, 0, 0);
        wanted.into_iter().for_each(|entry| self.keep(entry));
    }

    fn keep(&mut self, entry: ClusterEntry) {
        let (old_hash, old_size) = self.held(&entry).map_or((0, 0), |old| (old.hash(), old.size()));
        self.hash ^= old_hash ^ entry.hash();
        if entry.is_checkpoint() {
            self.checkpoint = Some(entry);
            return;
        }
        let size = if self.is_staged(&entry) { &mut self.staged_size } else { &mut self.size };
        *size = (*size + entry.size()).saturating_sub(old_size);
        match entry.authorization() {
            Some((router, signer)) => self.authorizations.entry(router).or_default().insert(signer, entry),
            None => self.in_force.insert(entry.key.clone(), entry),
        };
    }

    fn is_revoked(&self, router: &PublicKey) -> bool {
        self.in_force.contains_key(&EntryKey::new::<Membership>(router))
    }

    fn authorizations_of(&self, router: &PublicKey) -> impl Iterator<Item = &ClusterEntry> + Clone {
        self.authorizations.get(router).into_iter().flat_map(BTreeMap::values)
    }

    /// Whether the router with this signing key may be a member.
    pub(crate) fn authorizes(&self, router: &PublicKey) -> bool {
        !self.is_revoked(router)
            && (!self.has_ca() || self.authorizations_of(router).any(|entry| self.is_trusted(entry)))
    }

    /// Returns the cluster for which `entry` is our CA's valid authorization of `router`.
    pub(crate) fn authorized_in(&self, router: &PublicKey, entry: &ClusterEntry) -> Option<ClusterId> {
        let (named, signer) = entry.authorization()?;
        (named == *router && Some(signer.key) == self.ca && entry.is_genuine(self.scheme))
            .then_some(signer.cluster)
    }

    /// Returns why the router with this signing key is not authorized; `None` if it is.
    pub fn denial_reason(&self, router: &PublicKey) -> Option<Refusal> {
        if self.authorizes(router) {
            None
        } else if self.is_revoked(router) {
            Some(Refusal::Revoked(PeerName::of_key(router)))
        } else {
            Some(Refusal::NotAuthorized(*router))
        }
    }

    /// The authorizations that this router presents to peers, its own CA's first. A peer may have another CA key.
    pub(crate) fn presented(&self, router: &PublicKey) -> Vec<ClusterEntry> {
        let all = self.authorizations_of(router);
        let trusted = all.clone().filter(|entry| self.is_trusted(entry));
        let staged = all.filter(|entry| !self.is_trusted(entry));
        trusted.chain(staged).take(PRESENTED_LIMIT).cloned().collect()
    }

    /// Returns the entries that a renewal starts from: all values, and one tombstone of each kind.
    pub fn renewable(&self) -> impl Iterator<Item = &ClusterEntry> {
        let mut kinds = BTreeSet::new();
        self.in_force().filter(move |entry| !entry.is_tombstone() || kinds.insert(entry.kind()))
    }
}

#[cfg(test)]
mod tests;
