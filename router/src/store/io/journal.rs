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
    let next = || {
        let (length, following) = rest.split_first_chunk()?;
        let (sealed, following) =
            following.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        rest = following;
        unseal(sealed).ok().map(<[u8]>::to_vec)
    };
    std::iter::from_fn(next).collect()
}

/// The writes that wait for the writer thread. A snapshot replaces them, which bounds them while
/// the disk hangs.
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
        for JournalWrite {
            is_snapshot,
            record,
        } in writes
        {
            if is_snapshot {
                *self = Self::default();
            }
            let sealed = seal(&record);
            self.unwritten.extend(
                u32::try_from(sealed.len())
                    .unwrap_or(u32::MAX)
                    .to_le_bytes(),
            );
            self.unwritten.extend(sealed);
        }
        if self.unwritten.is_empty() {
            return Ok(());
        }
        if self.offset == 0 {
            let new = path.with_extension("new");
            // A partial snapshot would take the last space of a full disk from the state.
            write(&new, &[&self.unwritten]).inspect_err(|_| drop(fs::remove_file(&new)))?;
            fs::rename(&new, path).map_err(system("rename", &new))?;
        } else {
            let file = OpenOptions::new()
                .write(true)
                .open(path)
                .map_err(system("open", path))?;
            file.write_all_at(&self.unwritten, self.offset)
                .map_err(system("write", path))?;
        }
        self.offset += std::mem::take(&mut self.unwritten).len() as u64;
        Ok(())
    }
}
