//! Checkpoints: an admin signs copies of the entries that it holds, and voids the rest in the same
//! step.
//!
//! - An *adoption* carries the entries over to a new key, and retires the old one. The first
//!   adoption wins, because a host that gets the key later may hold what a thief has signed with
//!   the old one since.
//! - A *renewal* also voids every write before it, which frees the room of tombstones. The latest
//!   renewal wins.
//!
//! A copy counts only together with its checkpoint. A checkpoint takes effect only with all entries
//! that it lists, or a member could make policies lapse by passing on nothing else.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::history::{Author, History};
use super::{ClusterEntries, ClusterEntry, EntryBatch, EntryChange, FORGED};
use crate::cluster_id::ClusterId;
use crate::codec;
use crate::identity::Identity;
use crate::keyring::PublicKey;
use crate::peer::PeerName;
use crate::record::Signature;

/// A signed checkpoint. The encoding is frozen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    body: Body,
    signature: Signature,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Body {
    ca: PublicKey,
    cluster: Option<ClusterId>,
    id: CheckpointId,
    /// Writes with a lower version are void. It is 0 for an adoption.
    floor: u64,
    /// Whether the author's keyring has held the old and the new key together, instead of changing
    /// in one step. In `rank` this counts before the time, because a clock may be wrong.
    had_overlap: bool,
    /// The version of each entry, by the hash of its key.
    versions: BTreeMap<u128, u64>,
}

/// The time of a checkpoint since the Unix epoch, and its author.
pub(super) type CheckpointId = (Duration, PeerName);

impl Body {
    fn signed_bytes(&self) -> Vec<u8> {
        codec::encode(&("weft checkpoint", self))
    }
}

fn key_hash(entry: &ClusterEntry) -> u128 {
    codec::hash(&codec::encode(&entry.key))
}

impl ClusterEntries {
    /// The checkpoint in force.
    fn trusted_checkpoint(&self) -> Option<&Body> {
        self.checkpoint
            .as_ref()
            .map(|checkpoint| &checkpoint.body)
            .filter(|body| self.trusts(&body.ca))
    }

    pub(super) fn checkpoint_id(&self) -> Option<CheckpointId> {
        self.trusted_checkpoint().map(|body| body.id)
    }

    pub(super) fn floor(&self) -> u64 {
        self.trusted_checkpoint().map_or(0, |body| body.floor)
    }

    /// Whether an entry lacks a trusted signature, or a checkpoint has replaced it.
    pub(super) fn is_void(&self, entry: &ClusterEntry) -> bool {
        let is_replaced = match entry.copied_for {
            Some(id) => Some(id) != self.checkpoint_id(),
            None => entry.version < self.floor(),
        };
        is_replaced || !self.is_trusted(entry)
    }

    /// Orders the checkpoints; `None` for one that this router does not trust.
    fn rank(&self, body: &Body) -> Option<impl Ord + use<>> {
        let key = self
            .authorities()
            .iter()
            .position(|authority| authority.key == body.ca)?;
        // The newer key wins, then the higher floor, an author with both keys, the earlier time.
        Some((Reverse(key), body.floor, body.had_overlap, Reverse(body.id)))
    }

    /// Takes the checkpoint of a batch, with its entries, if it outranks ours. Returns false if it
    /// is invalid.
    pub(super) fn merge_checkpoint(&mut self, batch: &EntryBatch) -> bool {
        let Some(checkpoint @ Checkpoint { body, signature }) = &batch.checkpoint else {
            return true;
        };
        if self.rank(body) <= self.trusted_checkpoint().and_then(|ours| self.rank(ours)) {
            return true;
        }
        if !self.is_for_us(body.cluster)
            || !signature.verifies(self.scheme, &body.ca, &body.signed_bytes())
        {
            return false;
        }

        // Work on a copy, which is discarded if the batch lacks an entry that the checkpoint lists.
        let mut renewed = self.clone();
        renewed.begin(checkpoint.clone());
        // A refused entry matters only if the checkpoint lists it, which is checked below.
        renewed.merge_all(&batch.entries);
        let held: BTreeMap<_, _> = renewed
            .in_force()
            .map(|entry| (key_hash(entry), entry.version))
            .collect();
        let is_whole = body
            .versions
            .iter()
            .all(|(key, version)| held.get(key) >= Some(version));
        if is_whole {
            *self = renewed;
        }
        is_whole
    }

    /// Puts a checkpoint in force, and drops what it voids.
    fn begin(&mut self, checkpoint: Checkpoint) {
        let (_, by) = checkpoint.body.id;
        self.rebase(checkpoint.body.ca);
        self.checkpoint = Some(checkpoint);
        self.hash = 0;
        self.size = 0;
        for entry in std::mem::take(&mut self.in_force).into_values() {
            if self.is_void(&entry) {
                self.changes.push(EntryChange::Voided { entry, by });
            } else {
                self.keep(entry);
            }
        }
    }

    /// Carries all entries over to the key `signer`. `time` is the Unix time.
    pub(crate) fn adopt(&mut self, signer: &Identity, author: &Author, time: Duration) {
        let all = self.in_force().cloned().collect();
        self.write_checkpoint(all, 0, signer, (time, author.name));
    }

    /// Keeps the values for which `keeps` holds, and one tombstone of each kind, so that `has_had`
    /// still knows that the kind was in use.
    pub(crate) fn renew(
        &mut self,
        keeps: impl Fn(&ClusterEntry) -> bool,
        signer: &Identity,
        author: &Author,
        time: Duration,
    ) {
        let (mut kept, rest): (Vec<_>, Vec<_>) = self
            .in_force()
            .cloned()
            .partition(|entry| !entry.is_tombstone() && keeps(entry));
        let mut kinds: BTreeSet<_> = kept.iter().map(ClusterEntry::kind).collect();
        for mut entry in rest {
            if kinds.insert(entry.kind()) {
                entry.value = None;
                kept.push(entry);
            }
        }
        self.write_checkpoint(kept, self.next_version(), signer, (time, author.name));
    }

    /// Puts a new checkpoint in force, with signed copies of those `entries` that it voids.
    fn write_checkpoint(
        &mut self,
        mut entries: Vec<ClusterEntry>,
        floor: u64,
        signer: &Identity,
        id: CheckpointId,
    ) {
        // A holder of the secret may have made up a huge version. Reset it in the copy, also if it
        // is still below `FORGED`, where later writes would count on from it and reach that limit.
        for entry in &mut entries {
            if entry.version >= FORGED / 2 {
                entry.version = 0;
            }
        }

        let body = Body {
            ca: *signer.signing_key(),
            cluster: self.cluster,
            id,
            floor,
            had_overlap: self.had_overlap(),
            versions: entries
                .iter()
                .map(|entry| (key_hash(entry), entry.version))
                .collect(),
        };
        self.begin(Checkpoint {
            signature: Signature::new(signer, &body.signed_bytes()),
            body,
        });

        for entry in entries {
            if !self.in_force.contains_key(&entry.key) {
                let history = entry.author().map(History::new).unwrap_or_default();
                let copy = ClusterEntry {
                    copied_for: Some(id),
                    history,
                    ..entry
                };
                self.keep(copy.signed(std::slice::from_ref(signer), self.cluster));
            }
        }
    }
}
