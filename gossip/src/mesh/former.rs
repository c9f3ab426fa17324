//! Returns to a restarted router the records of its earlier runs, from which it recovers what its
//! state lacks.
//!
//! A router cannot tell that its state is an older copy, and its first record replaces the former
//! one at every peer. So each peer keeps the record that was replaced, and sends it to its owner.
//! It does so in every new session until the owner's record is no longer marked [`Recovering`]. The
//! owner waits for nothing, and may be killed at any time.
//!
//! ```text
//!  owner ── record of a new run, Recovering ──► peer keeps the former record
//!        ◄──────────── the former record ───────
//!        ── update: recovered entries ────────► peer drops it
//! ```

use std::collections::BTreeMap;
use std::time::Instant;

use super::Mesh;
use crate::connections::SessionHandle;
use crate::directory::Entry;
use crate::peer::{BootId, PeerName};
use crate::record::{Record, expect_session};
use crate::record_entries::{RecordEntries, RecordEntry};
use crate::startup::CatchUp;
use crate::wire::{Gossip, Message};

/// The maximum total size of the records that are kept for their owners, in bytes. It bounds the
/// memory held for peers that never finish recovering. Beyond it, an owner depends on the copies
/// at its other peers.
const SIZE_LIMIT: usize = 64 << 20;

/// Marks a record that may lack something that a former record of its owner has.
pub(super) struct Recovering;

crate::empty_schema!(Recovering);

impl RecordEntry for Recovering {
    const KIND: u16 = 0xff08;
    type Id = ();
}

fn is_recovering(record: &Record) -> bool {
    record.entries.contains::<Recovering>(&())
}

/// The records that a later run of their owner has replaced: at most two for each peer. One is the
/// latest. If that was itself still recovering, the oldest stays too.
#[derive(Debug, Default)]
pub(super) struct Superseded {
    records: BTreeMap<PeerName, Vec<Entry>>,
    size: usize,
}

impl Superseded {
    /// Keeps a replaced record. If the size limit would be exceeded, keeps none of that peer.
    pub(super) fn keep(&mut self, entry: Entry) {
        let peer = entry.name();
        let mut kept = self.forget(peer);
        // A run that ended while it was recovering may lack entries that the oldest record has.
        let needs_older = matches!(&entry, Entry::Record(signed) if is_recovering(&signed.record));
        if needs_older {
            kept.truncate(1);
        } else {
            kept.clear();
        }
        kept.push(entry);

        let size: usize = kept.iter().map(Entry::size).sum();
        if self.size + size <= SIZE_LIMIT {
            self.size += size;
            self.records.insert(peer, kept);
        }
    }

    /// Removes and returns the records of a peer.
    pub(super) fn forget(&mut self, peer: PeerName) -> Vec<Entry> {
        let kept = self.records.remove(&peer).unwrap_or_default();
        self.size -= kept.iter().map(Entry::size).sum::<usize>();
        kept
    }
}

impl Mesh {
    /// Returns the stored record that `new` would replace, if it is of another run and its owner is
    /// one with which this router should have a session. Former records are never relayed.
    pub(super) fn superseded_by(&self, new: &Record) -> Option<Entry> {
        let known = self
            .directory
            .signed(new.name)
            .filter(|known| known.record.boot != new.boot)?;
        expect_session(new.location(), self.own.record.location())
            .then(|| Entry::Record(known.clone()))
    }

    /// Sends its former records to a peer that has sent its whole record of the run `boot`, if that
    /// is the stored one.
    pub(super) fn return_former_records(&mut self, to: SessionHandle, boot: BootId) {
        let stored = self.directory.record(to.peer);
        if stored.is_none_or(|stored| stored.boot != boot) {
            return;
        }
        // Send before dropping: the owner may have ended its recovery without this router's copies.
        if let Some(kept) = self.superseded.records.get(&to.peer) {
            let message = Message::Gossip(Gossip::Entries(kept.clone()));
            self.connections.send(to.connection, &message);
        }
        self.drop_former_records(to.peer);
    }

    /// Drops the former records of a connected peer, unless it is still recovering.
    pub(super) fn drop_former_records(&mut self, peer: PeerName) {
        let record = self.directory.record(peer);
        if record.is_some_and(|record| !is_recovering(record)) {
            self.superseded.forget(peer);
        }
    }

    /// Asks the peers to keep this router's former records: until it has caught up, and after that
    /// while `lacks_entries`. Call it at the start, and again after each event while
    /// [`Self::is_recovering`].
    pub fn set_recovering(&mut self, lacks_entries: bool, now: Instant) {
        let is_recovering = lacks_entries || self.catch_up != CatchUp::Done;
        self.set(&(), is_recovering.then_some(&Recovering), now);
    }

    /// Whether this router's record asks the peers to keep its former records.
    pub fn is_recovering(&self) -> bool {
        is_recovering(&self.own.record)
    }

    /// Returns the entries of the records of this router's earlier runs that have arrived since the
    /// last call, in any order. These are the "former records" of this module, and may be older
    /// than the saved state. [`Self::take_former_entries`] is narrower: it returns the entries of
    /// one run, and only if that is newer than the saved state.
    pub fn take_earlier_entries(&mut self) -> Vec<RecordEntries> {
        std::mem::take(&mut self.own.earlier)
    }
}
