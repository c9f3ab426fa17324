//! Record entries: the typed key-value pairs that a router publishes about itself.
//!
//! The mesh decodes only the few kinds that it needs to reach peers. It signs, stores and forwards all kinds as opaque
//! bytes, so a new kind also passes through routers that do not know it. A value is a message that can gain fields
//! (`schema.rs`). An ID is bincode, and never changes: a kind with another ID is a new kind.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::codec::{self, Blob};
use crate::schema::{self, Message, Read, Schema, Unreadable};

/// Size limits of one ID or value, in bytes: the default, and the limit for [`RecordEntry::LARGE`] kinds.
const VALUE_LIMIT: usize = 64 << 10;
const LARGE_LIMIT: usize = 8 << 20;
/// Estimated size of an entry without its ID and value, in bytes.
const OVERHEAD: usize = 16;

/// A kind of record entry. The implementing type is the value.
pub trait RecordEntry: Schema<Wire: Message + Default> {
    /// The unique number of this kind, never to be reused. Numbers from 0xff00 up are reserved for this crate.
    const KIND: u16;
    /// Whether a value may be larger than 64 KiB.
    const LARGE: bool = false;
    /// The key that distinguishes a router's entries of this kind; `()` if there is only one.
    type Id: Serialize + DeserializeOwned;
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct EntryKey {
    pub(crate) kind: u16,
    pub(crate) id: Blob,
}

impl EntryKey {
    pub(crate) fn new<F: RecordEntry>(id: &F::Id) -> Self {
        Self { kind: F::KIND, id: Blob(codec::encode(id)) }
    }

    /// The lowest possible key of an entry kind, for use as the start of a range scan.
    pub(crate) fn first(kind: u16) -> Self {
        Self { kind, id: Blob::default() }
    }

    /// Decodes the ID in this key; `None` if the key is not of the kind `F` or the ID is malformed.
    pub(crate) fn id<F: RecordEntry>(&self) -> Option<F::Id> {
        if self.kind == F::KIND { codec::decode::<_, VALUE_LIMIT>(&self.id.0).ok() } else { None }
    }
}

/// A delta: new and changed entries, with `None` for a deleted one.
pub(crate) type Changes = BTreeMap<EntryKey, Option<Blob>>;

/// All record entries of one router.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RecordEntries(BTreeMap<EntryKey, Blob>);

impl RecordEntries {
    /// Reads one entry.
    pub fn get<F: RecordEntry>(&self, id: &F::Id) -> Read<F> {
        read(self.0.get(&EntryKey::new::<F>(id)))
    }

    /// Whether there is an entry, readable or not.
    pub fn contains<F: RecordEntry>(&self, id: &F::Id) -> bool {
        self.0.contains_key(&EntryKey::new::<F>(id))
    }

    /// Returns the entries of one kind with their IDs, and skips the unreadable ones.
    pub fn readable<F: RecordEntry>(&self) -> impl Iterator<Item = (F::Id, F)> {
        self.of_kind(F::KIND).filter_map(|(key, value)| Some((key.id::<F>()?, decode(&value.0).ok()?)))
    }

    /// Returns the entries of all kinds, without decoding them.
    pub fn iter(&self) -> impl Iterator<Item = RawEntry<'_>> {
        self.0.iter().map(|(key, value)| RawEntry::new(key, value))
    }

    fn of_kind(&self, kind: u16) -> impl Iterator<Item = (&EntryKey, &Blob)> {
        self.0.range(EntryKey::first(kind)..).take_while(move |(key, _)| key.kind == kind)
    }

    /// Adds or replaces an entry; `None` removes it. Returns whether anything changed.
    pub fn set<F: RecordEntry>(&mut self, id: &F::Id, entry: Option<&F>) -> bool {
        let (key, value) = (EntryKey::new::<F>(id), entry.map(encode));
        let changed = self.0.get(&key) != value.as_ref();
        self.change(key, value);
        changed
    }

    /// Replaces all entries of one kind. Returns whether anything changed.
    pub fn set_all<F: RecordEntry>(&mut self, entries: impl IntoIterator<Item = (F::Id, F)>) -> bool {
        let new: BTreeMap<EntryKey, Blob> =
            entries.into_iter().map(|(id, entry)| (EntryKey::new::<F>(&id), encode(&entry))).collect();
        let changed = self.of_kind(F::KIND).ne(&new);
        if changed {
            self.0.retain(|key, _| key.kind != F::KIND);
            self.0.extend(new);
        }
        changed
    }

    pub(crate) fn change(&mut self, key: EntryKey, value: Option<Blob>) {
        match value {
            Some(value) => self.0.insert(key, value),
            None => self.0.remove(&key),
        };
    }

    /// Returns the delta from `old` to `self`.
    pub(crate) fn changes_since(&self, old: &Self) -> Changes {
        let mut changes = Changes::new();
        for (key, value) in &self.0 {
            if old.0.get(key) != Some(value) {
                changes.insert(key.clone(), Some(value.clone()));
            }
        }
        for key in old.0.keys().filter(|key| !self.0.contains_key(key)) {
            changes.insert(key.clone(), None);
        }
        changes
    }

    /// Estimated size in bytes.
    pub(crate) fn size(&self) -> usize {
        self.0.iter().map(|(key, value)| OVERHEAD + key.id.0.len() + value.0.len()).sum()
    }
}

/// The encoding of a record entry or a cluster entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RawEntry<'a> {
    /// The [`RecordEntry::KIND`].
    pub kind: u16,
    /// The encoded ID.
    pub id: &'a [u8],
    /// The encoded value.
    pub value: &'a [u8],
}

impl<'a> RawEntry<'a> {
    pub(crate) fn new(key: &'a EntryKey, value: &'a Blob) -> Self {
        Self { kind: key.kind, id: &key.id.0, value: &value.0 }
    }

    /// Decodes the entry as the kind `F`, and encodes its value again. The result lacks the unknown fields.
    ///
    /// # Errors
    /// The ID or the value is unreadable.
    pub fn reencode<F: RecordEntry>(self) -> Result<Vec<u8>, Unreadable> {
        codec::decode::<F::Id, VALUE_LIMIT>(self.id).map_err(|_| Unreadable)?;
        Ok(schema::encode(&decode::<F>(self.value)?))
    }
}

pub(crate) fn encode<F: RecordEntry>(entry: &F) -> Blob {
    Blob(schema::encode(entry))
}

pub(crate) fn read<F: RecordEntry>(value: Option<&Blob>) -> Read<F> {
    value.map_or(Read::Absent, |value| decode(&value.0).map_or(Read::Unreadable, Read::Present))
}

fn decode<F: RecordEntry>(value: &[u8]) -> Result<F, Unreadable> {
    schema::decode(value, if F::LARGE { LARGE_LIMIT } else { VALUE_LIMIT })
}
