//! An append-only file of records, each with its length (u32, little endian) and the header of
//! `seal.rs`.
//!
//! Appends are not synced. They survive a crash of the router, and a power cut loses only the last
//! ones.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::seal::{seal, unseal};
use super::{StoreError, read, system, write};
use crate::policy::JournalWrite;

/// Returns the records before the first damaged one; none if the file cannot be read.
pub(super) fn records(path: &Path) -> Vec<Vec<u8>> {
    let file = read(path).ok().flatten().unwrap_or_default();
    let mut rest = file.as_slice();
    let mut records = Vec::new();
    while let Some((record, following)) = split_record(rest) {
        records.push(record.to_vec());
        rest = following;
    }
    records
}

/// Returns the first record and the bytes after it; `None` if it is incomplete or damaged.
fn split_record(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (sealed, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    Some((unseal(sealed).ok()?, rest))
}

/// The writes that wait for the writer thread. A snapshot is a record of all pods, and starts a new
/// file. It replaces the queued writes, which bounds the queue while the disk hangs.
#[derive(Clone, Debug, Default)]
pub(super) struct Queue(Arc<Mutex<Vec<JournalWrite>>>);

impl Queue {
    /// Adds a write. Returns whether the queue was empty.
    pub(super) fn push(&self, write: JournalWrite) -> bool {
        let mut writes = self.lock();
        let was_empty = writes.is_empty();
        if write.is_snapshot {
            writes.clear();
        }
        writes.push(write);
        was_empty
    }

    fn lock(&self) -> MutexGuard<'_, Vec<JournalWrite>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The writer thread's end of the journal.
#[derive(Debug, Default)]
pub(super) struct Appender {
    /// Where `unwritten` belongs in the file; 0 if it replaces the file.
    offset: u64,
    unwritten: Vec<u8>,
}

impl Appender {
    /// Writes all queued records. After an error, the next call writes them again, so the file
    /// never has a gap.
    pub(super) fn flush(&mut self, queue: &Queue, path: &Path) -> Result<(), StoreError> {
        let writes = std::mem::take(&mut *queue.lock());
        for queued in writes {
            if queued.is_snapshot {
                *self = Self::default();
            }
            let sealed = seal(&queued.record);
            let length = u32::try_from(sealed.len()).unwrap_or(u32::MAX);
            self.unwritten.extend(length.to_le_bytes());
            self.unwritten.extend(sealed);
        }
        if self.unwritten.is_empty() {
            return Ok(());
        }

        if self.offset == 0 {
            let new = path.with_extension("new");
            if let Err(error) = write(&new, &[&self.unwritten]) {
                // A partial snapshot would take the last space of a full disk from the state.
                let _ = fs::remove_file(&new);
                return Err(error);
            }
            fs::rename(&new, path).map_err(system("rename", &new))?;
        } else {
            let file = OpenOptions::new()
                .write(true)
                .open(path)
                .map_err(system("open", path))?;
            file.write_all_at(&self.unwritten, self.offset)
                .map_err(system("write", path))?;
        }
        let written = std::mem::take(&mut self.unwritten);
        self.offset += written.len() as u64;
        Ok(())
    }
}
