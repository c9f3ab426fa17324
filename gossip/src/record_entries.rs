//! Record entries: the typed key-value pairs that a router publishes about itself.
//!
//! The mesh decodes only the few kinds that it needs to reach peers. It signs, stores and forwards
//! all kinds as opaque bytes, so a new kind also passes through routers that do not know it. A
//! value is a message that can gain fields (`schema.rs`). An ID is bincode, and never changes:
//! another type of ID needs a new kind.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_bytes::Bytes;

use crate::codec::{self, Blob};
use crate::schema::{self, Message, Read, Schema, Unreadable};

/// Size limits of one ID or value, in bytes: the default, and the limit for [`RecordEntry::LARGE`]
/// kinds.
const VALUE_LIMIT: usize = 64 << 10;
const LARGE_LIMIT: usize = 8 << 20;
/// Estimated size of an entry without its ID and value, in bytes.
const OVERHEAD: usize = 16;

/// A kind of record entry. The implementing type is the value.
pub trait RecordEntry: Schema<Wire: Message + Default> {
    /// The unique number of this kind, never to be reused. Numbers from 0xff00 up are reserved for
    /// this crate.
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
        Self {
            kind: F::KIND,
            id: Blob(codec::encode(id)),
        }
    }

    /// The lowest possible key of an entry kind, for use as the start of a range scan.
    pub(crate) fn first(kind: u16) -> Self {
        Self {
            kind,
            id: Blob::default(),
        }
    }

    /// Decodes the ID in this key; `None` if the key is not of the kind `F` or the ID is malformed.
    pub(crate) fn id<F: RecordEntry>(&self) -> Option<F::Id> {
        if self.kind == F::KIND {
            codec::decode::<_, VALUE_LIMIT>(&self.id.0).ok()
        } else {
            None
        }
    }
}

/// A delta: new and changed entries, with `None` for a deleted one.
pub(crate) type Changes = BTreeMap<EntryKey, Option<Blob>>;

/// All record entries of one router.
///
/// A router holds several entries for every container in the cluster. To save memory, those of one
/// record are packed into two allocations. They are encoded like a map from key to value.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecordEntries {
    /// The entries in the order of their keys.
    slots: Vec<Slot>,
    /// The ID and the value of each entry, in the same order.
    bytes: Vec<u8>,
}

/// The kind of an entry, and the offsets of its ID, its value and its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Slot {
    kind: u16,
    id: usize,
    value: usize,
    end: usize,
}

impl RecordEntries {
    /// Packs entries whose keys are in ascending order.
    fn pack(entries: &[RawEntry<'_>]) -> Self {
        let mut slots = Vec::with_capacity(entries.len());
        let sizes = entries
            .iter()
            .map(|entry| entry.id.len() + entry.value.len());
        let mut bytes = Vec::with_capacity(sizes.sum());
        for entry in entries {
            let id = bytes.len();
            bytes.extend_from_slice(entry.id);
            bytes.extend_from_slice(entry.value);
            slots.push(Slot {
                kind: entry.kind,
                id,
                value: id + entry.id.len(),
                end: bytes.len(),
            });
        }
        Self { slots, bytes }
    }

    fn unpack(&self, slot: &Slot) -> RawEntry<'_> {
        RawEntry {
            kind: slot.kind,
            id: &self.bytes[slot.id..slot.value],
            value: &self.bytes[slot.value..slot.end],
        }
    }

    fn value(&self, kind: u16, id: &[u8]) -> Option<&[u8]> {
        let at = self
            .slots
            .binary_search_by_key(&(kind, id), |slot| self.unpack(slot).key())
            .ok()?;
        Some(self.unpack(&self.slots[at]).value)
    }

    /// Reads one entry.
    pub fn get<F: RecordEntry>(&self, id: &F::Id) -> Read<F> {
        self.value(F::KIND, &codec::encode(id))
            .map_or(Read::Absent, read_value)
    }

    /// Whether there is an entry, readable or not.
    pub fn contains<F: RecordEntry>(&self, id: &F::Id) -> bool {
        self.value(F::KIND, &codec::encode(id)).is_some()
    }

    /// Returns the entries of one kind with their IDs, and skips the unreadable ones.
    pub fn readable<F: RecordEntry>(&self) -> impl Iterator<Item = (F::Id, F)> {
        self.encoded::<F>()
            .filter_map(|(id, value)| Some((id, decode(value).ok()?)))
    }

    /// Returns the IDs of one kind with their encoded values, and skips the unreadable IDs.
    pub fn encoded<F: RecordEntry>(&self) -> impl Iterator<Item = (F::Id, &[u8])> {
        self.of_kind(F::KIND).filter_map(|entry| {
            Some((codec::decode::<_, VALUE_LIMIT>(entry.id).ok()?, entry.value))
        })
    }

    /// Returns the entries of all kinds, without decoding them.
    pub fn iter(&self) -> impl Iterator<Item = RawEntry<'_>> {
        self.slots.iter().map(|slot| self.unpack(slot))
    }

    fn of_kind(&self, kind: u16) -> impl Iterator<Item = RawEntry<'_>> {
        let first = self.slots.partition_point(|slot| slot.kind < kind);
        self.slots[first..]
            .iter()
            .take_while(move |slot| slot.kind == kind)
            .map(|slot| self.unpack(slot))
    }

    /// Adds or replaces an entry; `None` removes it. Returns whether anything changed. A change
    /// copies all entries, so use [`Self::set_each`] or [`Self::set_all`] for many.
    pub fn set<F: RecordEntry>(&mut self, id: &F::Id, entry: Option<&F>) -> bool {
        self.change([(EntryKey::new::<F>(id), entry.map(encode))].into())
    }

    /// Does the same for several entries of one kind.
    pub fn set_each<F: RecordEntry>(
        &mut self,
        entries: impl IntoIterator<Item = (F::Id, Option<F>)>,
    ) -> bool {
        let encoded = entries
            .into_iter()
            .map(|(id, entry)| (EntryKey::new::<F>(&id), entry.as_ref().map(encode)));
        self.change(encoded.collect())
    }

    /// Applies a delta unless it changes nothing. Returns whether it has.
    fn change(&mut self, changes: Changes) -> bool {
        let changed = changes.iter().any(|(key, value)| {
            self.value(key.kind, &key.id.0) != value.as_ref().map(|value| &value.0[..])
        });
        if changed {
            self.apply(&changes);
        }
        changed
    }

    /// Replaces all entries of one kind. Returns whether anything changed.
    pub fn set_all<F: RecordEntry>(
        &mut self,
        entries: impl IntoIterator<Item = (F::Id, F)>,
    ) -> bool {
        let encoded = entries
            .into_iter()
            .map(|(id, entry)| (EntryKey::new::<F>(&id), encode(&entry)))
            .collect();
        self.set_kind(F::KIND, encoded)
    }

    /// The part of [`Self::set_all`] that need not be compiled for each caller.
    fn set_kind(&mut self, kind: u16, entries: Vec<(EntryKey, Blob)>) -> bool {
        let new = BTreeMap::from_iter(entries);
        let new = new.iter().map(|(key, value)| RawEntry::new(key, value));
        let changed = self.of_kind(kind).ne(new.clone());
        if changed {
            let lower = self.iter().take_while(|entry| entry.kind < kind);
            let higher = self.iter().skip_while(|entry| entry.kind <= kind);
            *self = Self::pack(&Vec::from_iter(lower.chain(new).chain(higher)));
        }
        changed
    }

    /// Applies a delta.
    pub(crate) fn apply(&mut self, changes: &Changes) {
        // Both sides are sorted by key, so one pass merges them.
        let mut merged = Vec::with_capacity(self.slots.len() + changes.len());
        let mut old = self.iter().peekable();
        for (key, value) in changes {
            let changed = (key.kind, &key.id.0[..]);
            while let Some(unchanged) = old.next_if(|entry| entry.key() < changed) {
                merged.push(unchanged);
            }
            // Skip the entry that this change replaces or deletes.
            old.next_if(|entry| entry.key() == changed);
            if let Some(value) = value {
                merged.push(RawEntry::new(key, value));
            }
        }
        merged.extend(old);
        *self = Self::pack(&merged);
    }

    /// Returns the delta from `old` to `self`.
    pub(crate) fn changes_since(&self, old: &Self) -> Changes {
        let key = |entry: RawEntry<'_>| EntryKey {
            kind: entry.kind,
            id: Blob(entry.id.to_vec()),
        };
        // Both sides are sorted by key, so one pass compares them.
        let mut changes = Changes::new();
        let mut old = old.iter().peekable();
        for entry in self.iter() {
            while let Some(deleted) = old.next_if(|one| one.key() < entry.key()) {
                changes.insert(key(deleted), None);
            }
            let before = old.next_if(|one| one.key() == entry.key());
            if before.is_none_or(|before| before.value != entry.value) {
                changes.insert(key(entry), Some(Blob(entry.value.to_vec())));
            }
        }
        changes.extend(old.map(|deleted| (key(deleted), None)));
        changes
    }

    /// Estimated size in bytes.
    pub(crate) fn size(&self) -> usize {
        OVERHEAD * self.slots.len() + self.bytes.len()
    }

    /// The share of one entry in [`Self::size`]; 0 if it is absent.
    pub(crate) fn size_of(&self, key: &EntryKey) -> usize {
        self.value(key.kind, &key.id.0)
            .map_or(0, |value| OVERHEAD + key.id.0.len() + value.len())
    }
}

impl Serialize for RecordEntries {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(
            self.iter()
                .map(|entry| (entry.kind, Bytes::new(entry.id), Bytes::new(entry.value))),
        )
    }
}

impl<'de> Deserialize<'de> for RecordEntries {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let pairs = Vec::<(EntryKey, Blob)>::deserialize(from)?;
        // The sender may use any order. As in a map, the last value of a key counts.
        // The sort is stable and `dedup` keeps the first, hence the reversal.
        let mut entries: Vec<_> = pairs
            .iter()
            .rev()
            .map(|(key, value)| RawEntry::new(key, value))
            .collect();
        entries.sort_by_key(|entry| entry.key());
        entries.dedup_by_key(|entry| entry.key());
        Ok(Self::pack(&entries))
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
        Self {
            kind: key.kind,
            id: &key.id.0,
            value: &value.0,
        }
    }

    /// The share of the entry in [`RecordEntries::size`].
    pub(crate) fn size(self) -> usize {
        OVERHEAD + self.id.len() + self.value.len()
    }

    fn key(self) -> (u16, &'a [u8]) {
        (self.kind, self.id)
    }

    /// Decodes the entry as the kind `F`, and encodes its value again. The result lacks the unknown
    /// fields.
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
    value.map_or(Read::Absent, |value| read_value(&value.0))
}

fn read_value<F: RecordEntry>(value: &[u8]) -> Read<F> {
    decode(value).map_or(Read::Unreadable, Read::Present)
}

fn decode<F: RecordEntry>(value: &[u8]) -> Result<F, Unreadable> {
    schema::decode(value, if F::LARGE { LARGE_LIMIT } else { VALUE_LIMIT })
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;

    fn blob() -> impl Strategy<Value = Blob> {
        vec(0..2u8, 0..3).prop_map(Blob)
    }

    fn key() -> impl Strategy<Value = EntryKey> {
        (250..253u16, blob()).prop_map(|(kind, id)| EntryKey { kind, id })
    }

    proptest! {
        #[test]
        fn packed_entries_are_decoded_changed_and_encoded_like_a_map(
            pairs in vec((key(), blob()), 0..20),
            changes in btree_map(key(), proptest::option::of(blob()), 0..8),
        ) {
            let bytes = codec::encode(&pairs);
            let mut map = codec::decode::<BTreeMap<EntryKey, Blob>, 4096>(&bytes).unwrap();
            let mut packed = codec::decode::<RecordEntries, 4096>(&bytes).unwrap();
            packed.apply(&changes);
            for (key, value) in changes {
                prop_assert_eq!(
                    packed.value(key.kind, &key.id.0),
                    value.as_ref().map(|value| &value.0[..])
                );
                map.remove(&key);
                map.extend(value.map(|value| (key, value)));
            }
            prop_assert_eq!(codec::encode(&packed), codec::encode(&map));
        }
    }
}
