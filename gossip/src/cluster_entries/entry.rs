//! One cluster entry and its signatures.

use serde::{Deserialize, Serialize};

use super::SIZE_LIMIT;
use super::checkpoint::CheckpointId;
use super::history::{Author, History};
use crate::cluster_id::ClusterId;
use crate::codec::{self, Blob};
use crate::identity::{Identity, Scheme};
use crate::keyring::{PublicKey, ROTATION_KEYS};
use crate::record::Signature;
use crate::record_entries::{self, EntryKey, RawEntry, RecordEntry};
use crate::schema::Read;

/// Upper bound on the encoded size of an entry without its ID, value, signatures and history, in
/// bytes.
const OVERHEAD: usize = 72;
/// Maximum size of an encoded ID, in bytes.
pub(super) const ID_LIMIT: usize = 512;

/// One cluster entry, or its tombstone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterEntry {
    pub(super) key: EntryKey,
    pub(super) version: u64,
    pub(super) value: Option<Blob>,
    /// The checkpoint for which an admin has signed this copy; `None` for the write itself.
    pub(super) copied_for: Option<CheckpointId>,
    /// The only cluster in which the entry counts; `None` if it was written before the cluster was
    /// founded.
    pub(super) cluster: Option<ClusterId>,
    /// One for each CA key whose secret the author had: two during a key rotation, else one.
    pub(super) signatures: Vec<(PublicKey, Signature)>,
    pub(super) history: History,
}

impl ClusterEntry {
    /// Creates an entry, or a tombstone for `None`. The router to which it is submitted numbers and
    /// signs it.
    pub fn new<F: RecordEntry>(id: &F::Id, value: Option<&F>) -> Self {
        Self::unsigned(EntryKey::new::<F>(id), value.map(record_entries::encode))
    }

    fn unsigned(key: EntryKey, value: Option<Blob>) -> Self {
        Self {
            key,
            version: 0,
            value,
            copied_for: None,
            cluster: None,
            signatures: Vec::new(),
            history: History::default(),
        }
    }

    pub(super) fn signed(mut self, signers: &[Identity], cluster: Option<ClusterId>) -> Self {
        self.cluster = cluster;
        let bytes = self.signed_bytes(signers.iter().map(Identity::signing_key));
        self.signatures = signers
            .iter()
            .map(|signer| (*signer.signing_key(), Signature::new(signer, &bytes)))
            .collect();
        self
    }

    /// Each signature covers the list of signers, so that a relaying router cannot remove one. Of
    /// the history it covers only the author, because any router may update the rest.
    fn signed_bytes<'a>(&self, signers: impl Iterator<Item = &'a PublicKey>) -> Vec<u8> {
        let Self {
            key,
            version,
            value,
            copied_for,
            cluster,
            ..
        } = self;
        let signers = Vec::from_iter(signers);
        codec::encode(&(
            "weft cluster entry",
            cluster,
            key,
            version,
            value,
            copied_for,
            self.author(),
            signers,
        ))
    }

    /// Decodes the entry as `(ID, value)`; the value of a tombstone is absent. Returns `None` if
    /// the entry is not of kind `F`, or its ID is unreadable.
    pub fn read<F: RecordEntry>(&self) -> Option<(F::Id, Read<F>)> {
        Some((self.id::<F>()?, record_entries::read(self.value.as_ref())))
    }

    /// Returns the entry without decoding it; `None` for a tombstone.
    pub fn raw(&self) -> Option<RawEntry<'_>> {
        self.value
            .as_ref()
            .map(|value| RawEntry::new(&self.key, value))
    }

    /// Decodes only the ID. Returns `None` if the entry is not of kind `F`, or the ID is
    /// unreadable.
    pub fn id<F: RecordEntry>(&self) -> Option<F::Id> {
        self.key.id::<F>()
    }

    /// The router to which the entry was submitted; `None` before that.
    pub fn author(&self) -> Option<&Author> {
        self.history.author.as_ref()
    }

    /// Returns the authors of the concurrent writes with other values that have lost against this
    /// one.
    pub fn discarded(&self) -> impl Iterator<Item = &Author> {
        self.history.discarded()
    }

    /// Orders the entries of one key; the highest wins. All but the version only breaks ties, so
    /// that every router chooses the same.
    pub(super) fn rank(&self) -> impl Ord {
        let is_write = self.copied_for.is_none();
        let signers = Vec::from_iter(self.signers());
        (self.version, is_write, &self.value, self.author(), signers)
    }

    /// Whether the two entries differ at most in their history.
    pub(super) fn is_same_write(&self, other: &Self) -> bool {
        (&self.key, self.version, &self.value, &self.signatures)
            == (&other.key, other.version, &other.value, &other.signatures)
    }

    /// Returns this entry as it is after it has won against `loser`.
    pub(super) fn merged_with(&self, loser: &Self) -> Self {
        let mut merged = self.clone();
        if self.value == loser.value {
            merged.history.join(&loser.history, loser.version);
        } else {
            merged.history.defeat(&loser.history, loser.version);
        }
        merged
    }

    /// The [`RecordEntry::KIND`] of the entry.
    pub fn kind(&self) -> u16 {
        self.key.kind
    }

    /// Whether the entry records a deletion.
    pub fn is_tombstone(&self) -> bool {
        self.value.is_none()
    }

    /// Encodes only the key and the value. Both stay opaque bytes, so the result is the same on a
    /// router that does not know the entry's kind.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(&(&self.key, &self.value))
    }

    /// Decodes the result of [`Self::encode`]; `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (key, value) = codec::decode::<_, SIZE_LIMIT>(bytes).ok()?;
        Some(Self::unsigned(key, value))
    }

    pub(super) fn signers(&self) -> impl Iterator<Item = &PublicKey> {
        self.signatures.iter().map(|(key, _)| key)
    }

    /// Whether all parts are within their limits, and all signatures are valid. It does not check
    /// that there is a trusted signer: `ClusterEntries::is_trusted` does.
    pub(super) fn is_genuine(&self, scheme: Scheme) -> bool {
        let bytes = self.signed_bytes(self.signers());
        self.key.id.0.len() <= ID_LIMIT
            && self.history.is_well_formed()
            && self.signatures.len() <= ROTATION_KEYS
            && self
                .signatures
                .iter()
                .all(|(key, signature)| signature.verifies(scheme, key, &bytes))
    }

    /// Upper bound on the encoded size, in bytes.
    pub(super) fn size(&self) -> usize {
        OVERHEAD
            + size_of_val(&self.signatures[..])
            + self.history.size()
            + self.key.id.0.len()
            + self.value.as_ref().map_or(0, |value| value.0.len())
    }

    pub(super) fn hash(&self) -> u128 {
        codec::hash(&codec::encode(self))
    }
}
