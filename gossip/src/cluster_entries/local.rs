//! The changes that are submitted to this router. Unlike gossip, a change that would have no effect is an error.

use super::entry::ID_LIMIT;
use super::history::{Author, History};
use super::{ClusterEntries, ClusterEntry, FORGED, Membership};
use crate::cluster_id::ClusterId;
use crate::peer::PeerName;
use crate::record_entries::RecordEntry as _;

/// How many versions a signed entry may skip. The limit keeps a mistyped version from using up the numbers.
const SKIP_LIMIT: u64 = 1 << 20;

/// Why a router refuses a cluster entry. Its entries are then unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    /// The router's CA has not signed the entry.
    #[error("this cluster accepts only changes signed by its CA")]
    Untrusted,
    /// The signature names another cluster.
    #[error("the entry was signed for the cluster {theirs}, but this is the cluster {ours}")]
    OtherCluster {
        /// The cluster that the signature names.
        theirs: ClusterId,
        /// The router's cluster.
        ours: ClusterId,
    },
    /// The entry is signed, but the router has no cluster ID to compare.
    #[error("this router has not joined a cluster yet")]
    NoCluster,
    /// The signature is invalid.
    #[error("the signature of the cluster entry is invalid")]
    Signature,
    /// The entry's ID is too long, or its content is invalid.
    #[error("the cluster entry is malformed, or its name is longer than {ID_LIMIT} bytes")]
    Malformed,
    /// A signed entry has too low a version. The field is the right one.
    #[error("the cluster has a newer entry than this one")]
    Outdated(u64),
    /// A signed entry has too high a version. The field is the right one.
    #[error("the entry's version is far ahead of the cluster's")]
    Ahead(u64),
    /// An entry has changed since the renewal was prepared.
    #[error("the cluster entries have changed meanwhile")]
    Changed,
    /// A signed renewal was submitted to a router without a CA.
    #[error("this router has no CA")]
    NoCa,
    /// The entry authorizes a revoked router.
    #[error("the cluster's CA has revoked the router {0}")]
    Revoked(PeerName),
    /// The size limit is reached.
    #[error("the cluster entries would exceed their size limit")]
    Full,
    /// The stored entry has the highest possible version.
    #[error("a member has given this entry the highest version")]
    VersionsExhausted,
    /// The current epoch has the highest possible number.
    #[error("a member has used up the epochs of the cluster entries")]
    EpochsExhausted,
    /// A renewal without a CA was submitted while the routers do not all have the same secret.
    #[error("the cluster secret is being rotated, so the hosts would not agree on the renewal")]
    Rotating,
}

impl ClusterEntries {
    /// The version for the next change. Forged versions are ignored, so that one entry cannot block all others.
    pub fn next_version(&self) -> u64 {
        let counted = self.in_force().chain(&self.checkpoint);
        let counted = counted.filter(|entry| entry.version < FORGED || self.is_trusted(entry));
        counted.map(|entry| entry.version).max().unwrap_or(0).saturating_add(1)
    }

    /// Checks that an entry may be submitted to this router. The signature itself is verified when it is stored.
    ///
    /// # Errors
    /// The entry lacks the signature of this router's CA, or is signed for another cluster.
    pub fn check_signer(&self, entry: &ClusterEntry) -> Result<(), EntryError> {
        self.check_cluster(entry)?;
        // The next CA key may authorize the current members in advance.
        let is_for_member = || entry.authorization().is_some_and(|(router, _)| self.authorizes(&router));
        if self.awaits_signature(entry) && !is_for_member() { Err(EntryError::Untrusted) } else { Ok(()) }
    }

    /// Stores submitted entries, all or none. Returns them as they were stored.
    pub(crate) fn set_all(
        &mut self,
        entries: Vec<ClusterEntry>,
        author: &Author,
    ) -> Result<Vec<ClusterEntry>, EntryError> {
        let before = (entries.len() > 1).then(|| self.clone());
        let next = self.next_version();
        let stored: Result<_, _> = entries.into_iter().map(|entry| self.set(entry, next, author)).collect();
        if let Some(before) = before.filter(|_| stored.is_err()) {
            *self = before;
        }
        stored
    }

    /// Stores one entry of a change that has the version `next`.
    fn set(
        &mut self,
        mut entry: ClusterEntry,
        next: u64,
        author: &Author,
    ) -> Result<ClusterEntry, EntryError> {
        self.check_signer(&entry)?;
        if entry.is_checkpoint() {
            return Err(EntryError::Malformed);
        }
        if let Some((router, _)) = entry.authorization().filter(|(router, _)| self.is_revoked(router)) {
            return Err(EntryError::Revoked(PeerName::of_key(&router)));
        }
        if let Some(held) =
            self.held(&entry).filter(|held| entry.signer().is_some() && held.is_same_write(&entry))
        {
            return Ok(held.clone());
        }
        let rival = self.held(&entry).filter(|held| !self.awaits_signature(held));
        let lowest =
            rival.map_or(Some(0), |held| held.version.checked_add(1)).ok_or(EntryError::VersionsExhausted);
        if entry.signer().is_none() {
            entry.version = next.max(lowest?);
        } else if entry.kind() != Membership::KIND {
            let lowest = lowest?;
            if entry.version < lowest || self.is_void(&entry) {
                return Err(EntryError::Outdated(next.max(lowest)));
            }
            check_skip(entry.version, next.max(lowest))?;
        }
        let entry = self.written_by(entry, author);
        self.merge(&entry)?;
        Ok(entry)
    }

    /// Gives an entry its author, and the history of the stored entry that it replaces.
    fn written_by(&self, entry: ClusterEntry, author: &Author) -> ClusterEntry {
        let mut history = History::new(author);
        if let Some(held) = self.held(&entry).filter(|held| held.can_conflict()) {
            history.replace(&held.history, held.version);
        }
        ClusterEntry { history, ..entry }
    }

    /// Replaces the entries with the result of [`ClusterEntry::renewal`], wholly or not at all. `nonce` is random.
    pub(crate) fn renew(
        &mut self,
        entries: &[ClusterEntry],
        nonce: u64,
        author: &Author,
    ) -> Result<(), EntryError> {
        let (checkpoint, values) =
            entries.split_last().filter(|(last, _)| last.is_checkpoint()).ok_or(EntryError::Malformed)?;
        for entry in entries {
            self.check_signer(entry)?;
            if !self.has_ca() && entry.signer().is_some() {
                return Err(EntryError::NoCa);
            }
        }
        if self.has_checkpoint(checkpoint) {
            return Ok(());
        }
        if checkpoint.version < self.next_version() {
            return Err(EntryError::Changed);
        }
        check_skip(checkpoint.version, self.next_version())?;
        let mut renewed = self.clone();
        if self.has_ca() {
            for entry in entries {
                renewed.merge(&self.written_by(entry.clone(), author))?;
            }
            if !renewed.has_checkpoint(checkpoint) {
                return Err(EntryError::Malformed);
            }
        } else {
            let mut epoch = self.epoch.next(nonce, &self.psk).ok_or(EntryError::EpochsExhausted)?;
            epoch.author = Some(author.name);
            renewed.begin(epoch);
            // An honest count continues, so that an entry that was signed before cannot become the newest again.
            let version = if checkpoint.version < FORGED / 2 { checkpoint.version } else { 1 };
            for entry in values {
                renewed.merge(&ClusterEntry { version, history: History::new(author), ..entry.clone() })?;
            }
        }
        *self = renewed;
        Ok(())
    }

    fn has_checkpoint(&self, checkpoint: &ClusterEntry) -> bool {
        self.checkpoint.as_ref().is_some_and(|held| held.is_same_write(checkpoint))
    }
}

fn check_skip(version: u64, next: u64) -> Result<(), EntryError> {
    if version.saturating_sub(next) > SKIP_LIMIT { Err(EntryError::Ahead(next)) } else { Ok(()) }
}
