//! Decides which changes a router publishes while its record entries exceed the size limit.
//!
//! Peers refuse an oversized record. If the router then published nothing, they would go on
//! believing in entries that it has deleted. So deletions always go out, entries that the peers
//! have keep their place, and new entries wait for room.

use std::collections::BTreeMap;

use crate::codec::Blob;
use crate::directory::ENTRIES_LIMIT;
use crate::record_entries::{Changes, EntryKey, RawEntry, RecordEntries};

/// The room that new entries leave in an overfull record, so that the others can grow, in bytes.
const HEADROOM: usize = 32 << 10;

/// Returns as much of the `wanted` entries as fits. The peers have the `published` ones.
pub(super) fn fit(wanted: &RecordEntries, published: &RecordEntries) -> RecordEntries {
    let size = |key: &EntryKey, value: &Option<Blob>| {
        let entry = value.as_ref().map(|value| RawEntry::new(key, value));
        entry.map_or(0, RawEntry::size)
    };
    let mut kind_sizes = BTreeMap::<u16, usize>::new();
    for entry in wanted.iter() {
        *kind_sizes.entry(entry.kind).or_default() += entry.size();
    }

    // What shrinks goes first, then what grows, then what is new. Of that, the small kinds go
    // first, since the mesh and IPAM depend on them.
    let mut changes = Vec::from_iter(wanted.changes_since(published));
    changes.sort_by_cached_key(|(key, value)| {
        let before = published.size_of(key);
        let grows = size(key, value) > before;
        (grows, before == 0, kind_sizes.get(&key.kind).copied())
    });

    let mut total = published.size();
    let mut fitting = Changes::new();
    for (key, value) in changes {
        let before = published.size_of(&key);
        let limit = if before == 0 {
            ENTRIES_LIMIT - HEADROOM
        } else {
            ENTRIES_LIMIT
        };
        total -= before;
        // An outdated value may describe another container with the same ID, so it goes too.
        let has_room = total + size(&key, &value) <= limit;
        let value = value.filter(|_| has_room);
        total += size(&key, &value);
        fitting.insert(key, value);
    }

    let mut entries = published.clone();
    entries.apply(&fitting);
    entries
}
