//! Encodes the pods of other nodes for the disk, so that a router restarts with them while the API
//! server is down.
//!
//! They are too many and change too often for the state file. The journal is a snapshot followed by
//! changes, each a [`PodChanges`] in JSON. A new snapshot replaces it once the changes outnumber
//! the pods.

use weft_policy::{PodChanges, PodIndex};

/// How many changes may follow a snapshot, besides one for each of its pods. More means fewer
/// snapshots in a small cluster, but a longer replay.
const SPARE_CHANGES: usize = 1000;

/// A record for the journal of pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalWrite {
    /// Whether the record replaces all earlier ones. The first write of a run does.
    pub is_snapshot: bool,
    /// The encoded record.
    pub record: Vec<u8>,
}

/// Decides what to write.
#[derive(Debug, Default)]
pub(super) struct Journal {
    /// How many more changes may be appended. It starts at zero, which makes the first write a
    /// snapshot.
    room: usize,
    pub(super) writes: Vec<JournalWrite>,
}

impl Journal {
    /// Queues the write for `changes`, which `pods` already includes.
    pub(super) fn record(&mut self, mut changes: PodChanges, pods: &PodIndex) {
        if changes.count() == 0 {
            return;
        }
        let is_snapshot = changes.count() > self.room;
        if is_snapshot {
            changes = PodChanges {
                updated: pods.remote_pods().collect(),
                deleted: Vec::new(),
            };
            self.room = changes.count() + SPARE_CHANGES;
        } else {
            self.room -= changes.count();
        }
        // JSON encoding fails only for a map whose keys cannot be strings.
        let record = serde_json::to_vec(&changes).expect("pods have no maps");
        self.writes.push(JournalWrite {
            is_snapshot,
            record,
        });
    }
}

/// Applies the records of a journal, up to the first that this version cannot read.
pub(super) fn replay(records: &[Vec<u8>], pods: &mut PodIndex) {
    for record in records {
        let Ok(changes) = serde_json::from_slice(record) else {
            break;
        };
        pods.update(&changes);
    }
}
