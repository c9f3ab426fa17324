//! One cluster entry and its signature, and the two kinds of entry that the mesh itself interprets.

use blake2::{Blake2s256, Digest as _};
use serde::{Deserialize, Serialize};

use super::SIZE_LIMIT;
use super::history::{Author, History};
use crate::cluster_id::ClusterId;
use crate::codec::{self, Blob};
use crate::identity::{Identity, Scheme};
use crate::record::Signature;
use crate::record_entries::{self, EntryKey, RawEntry, RecordEntry};
use crate::schema::{Read, Schema, Unreadable, messages as wire};

/// Upper bound on the encoded size of an entry without its ID, value and history, in bytes.
const OVERHEAD: usize = 148;
/// Maximum size of an encoded ID, in bytes.
pub(super) const ID_LIMIT: usize = 512;

/// A public signing key.
pub(crate) type PublicKey = [u8; 32];

/// Whether the CA has authorized or revoked a router. The entry's ID is the router's signing key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Membership {
    /// The router may join the cluster.
    Authorized,
    /// The router is revoked, whatever authorizations it has. Its host can rejoin only with a new key.
    Revoked,
}

impl RecordEntry for Membership {
    const KIND: u16 = 0xff02;
    type Id = PublicKey;
}

impl Schema for Membership {
    type Wire = wire::Membership;

    fn to_wire(&self) -> Self::Wire {
        let decision = match self {
            Self::Authorized => 1,
            Self::Revoked => 2,
        };
        Self::Wire { decision }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        match wire.decision {
            1 => Ok(Self::Authorized),
            2 => Ok(Self::Revoked),
            _ => Err(Unreadable),
        }
    }
}

impl Membership {
    /// Creates the CA's signed entry for a router. It needs no version, because a revocation always wins.
    pub fn of(self, router: &PublicKey, ca: &Identity, cluster: ClusterId) -> ClusterEntry {
        ClusterEntry::new(router, Some(&self), 0).signed(ca, cluster)
    }
}

/// Ends a renewal, and lists the keys of the renewed entries. Everything older than the checkpoint is void.
#[derive(Debug)]
pub(crate) struct Checkpoint(pub(crate) Vec<EntryKey>);

impl RecordEntry for Checkpoint {
    const KIND: u16 = 0xff03;
    const LARGE: bool = true;
    type Id = ();
}

impl Schema for Checkpoint {
    type Wire = wire::Checkpoint;

    fn to_wire(&self) -> Self::Wire {
        let key = |key: &EntryKey| wire::EntryKey { kind: key.kind.to_wire(), id: key.id.0.clone() };
        Self::Wire { keys: self.0.iter().map(key).collect() }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let key = |key: wire::EntryKey| Ok(EntryKey { kind: Schema::from_wire(key.kind)?, id: Blob(key.id) });
        wire.keys.into_iter().map(key).collect::<Result<_, _>>().map(Self)
    }
}

/// The CA key that has signed an entry, and the only cluster in which the signature counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Signer {
    pub(super) key: PublicKey,
    pub(super) cluster: ClusterId,
}

/// One cluster entry, or its tombstone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterEntry {
    pub(super) key: EntryKey,
    pub(super) version: u64,
    pub(super) value: Option<Blob>,
    pub(super) signature: Option<(Signer, Signature)>,
    pub(super) history: History,
}

impl ClusterEntry {
    /// Creates an entry, or a tombstone for `None`. `version` matters only for an entry that is then signed: a router
    /// numbers unsigned entries itself when they are submitted.
    pub fn new<F: RecordEntry>(id: &F::Id, value: Option<&F>, version: u64) -> Self {
        Self {
            key: EntryKey::new::<F>(id),
            version,
            value: value.map(record_entries::encode),
            signature: None,
            history: History::default(),
        }
    }

    /// Returns unsigned copies of `entries` with this version, followed by a checkpoint that voids all other entries.
    /// See [`Mesh::renew_cluster_entries`](crate::Mesh::renew_cluster_entries).
    pub fn renewal(entries: impl IntoIterator<Item = Self>, version: u64) -> Vec<Self> {
        let copy = |entry| Self { version, signature: None, history: History::default(), ..entry };
        let mut renewed: Vec<Self> = entries.into_iter().map(copy).collect();
        let keys = renewed.iter().map(|entry| entry.key.clone()).collect();
        renewed.push(Self::new(&(), Some(&Checkpoint(keys)), version));
        renewed
    }

    /// Adds the signature of a CA, which is valid only in `cluster`.
    #[must_use]
    pub fn signed(self, ca: &Identity, cluster: ClusterId) -> Self {
        let signature = Signature::new(ca, &self.signed_bytes(cluster));
        Self { signature: Some((Signer { key: *ca.signing_key(), cluster }, signature)), ..self }
    }

    fn signed_bytes(&self, cluster: ClusterId) -> Vec<u8> {
        codec::encode(&("weft cluster entry", cluster, &self.key, self.version, &self.value))
    }

    /// Decodes the entry as `(ID, value)`; the value of a tombstone is absent. Returns `None` if the entry is not of
    /// kind `F`, or its ID is unreadable.
    pub fn read<F: RecordEntry>(&self) -> Option<(F::Id, Read<F>)> {
        Some((self.id::<F>()?, record_entries::read(self.value.as_ref())))
    }

    /// Returns the entry without decoding it; `None` for a tombstone.
    pub fn raw(&self) -> Option<RawEntry<'_>> {
        self.value.as_ref().map(|value| RawEntry::new(&self.key, value))
    }

    /// Decodes only the ID. Returns `None` if the entry is not of kind `F`, or the ID is unreadable.
    pub fn id<F: RecordEntry>(&self) -> Option<F::Id> {
        self.key.id::<F>()
    }

    /// Returns the encoded key and value, which are equal on all routers whether or not they can read them.
    pub fn content(&self) -> Vec<u8> {
        codec::encode(&(&self.key, &self.value))
    }

    /// The router to which the entry was submitted; `None` before that.
    pub fn author(&self) -> Option<&Author> {
        self.history.author.as_ref()
    }

    /// Returns the authors of the concurrent writes with other values that have lost against this one.
    pub fn discarded(&self) -> impl Iterator<Item = &Author> {
        self.history.discarded()
    }

    /// Whether the two entries differ at most in their history.
    pub(super) fn is_same_write(&self, other: &Self) -> bool {
        (&self.key, self.version, &self.value, &self.signature)
            == (&other.key, other.version, &other.value, &other.signature)
    }

    /// Whether writes of this key can conflict. A revocation always wins, and so does the later checkpoint.
    pub(super) fn can_conflict(&self) -> bool {
        self.kind() != Membership::KIND && !self.is_checkpoint()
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

    /// Whether the entry is the last one of a [`Self::renewal`].
    pub fn is_checkpoint(&self) -> bool {
        self.kind() == Checkpoint::KIND
    }

    /// Encodes the entry for [`ClusterEntry::decode`], as a client submits it: without its author and what it replaces.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(&(&self.key, self.version, &self.value, &self.signature))
    }

    /// Decodes an entry; `None` if it is malformed. The signature is verified later, when a mesh merges it.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (key, version, value, signature) = codec::decode::<_, SIZE_LIMIT>(bytes).ok()?;
        Some(Self { key, version, value, signature, history: History::default() })
    }

    pub(super) fn signer(&self) -> Option<Signer> {
        self.signature.map(|(signer, _)| signer)
    }

    /// The router that this entry authorizes, and the signer; `None` for any other entry.
    pub(super) fn authorization(&self) -> Option<(PublicKey, Signer)> {
        let (router, membership) = self.read()?;
        self.signer()
            .filter(|_| membership == Read::Present(Membership::Authorized))
            .map(|signer| (router, signer))
    }

    pub(crate) fn is_authorization_of(&self, router: &PublicKey) -> bool {
        self.authorization().is_some_and(|(named, _)| named == *router)
    }

    /// Whether ID and history are within their limits, and an entry about a router is a revocation or a signed authorization.
    pub(super) fn is_well_formed(&self) -> bool {
        let is_revocation = || matches!(self.read(), Some((_, Read::Present(Membership::Revoked))));
        self.key.id.0.len() <= ID_LIMIT
            && self.history.is_well_formed()
            && (self.kind() != Membership::KIND || is_revocation() || self.authorization().is_some())
    }

    /// Whether the signature, if there is one, is valid.
    pub(super) fn is_genuine(&self, scheme: Scheme) -> bool {
        self.signature.is_none_or(|(signer, signature)| {
            signature.verifies(scheme, &signer.key, &self.signed_bytes(signer.cluster))
        })
    }

    pub(super) fn size(&self) -> usize {
        OVERHEAD
            + self.history.size()
            + self.key.id.0.len()
            + self.value.as_ref().map_or(0, |value| value.0.len())
    }

    pub(super) fn hash(&self) -> u128 {
        hash(&codec::encode(self))
    }
}

/// Returns the first 128 bits of the BLAKE2s hash.
pub(super) fn hash(bytes: &[u8]) -> u128 {
    let digest: [u8; 32] = Blake2s256::digest(bytes).into();
    u128::from_le_bytes(*digest.first_chunk().expect("a digest has 32 bytes"))
}
