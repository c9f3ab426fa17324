//! A simulated disk. A completed write is durable, and one in progress may be lost.

use std::time::Duration;

/// What the disk holds, and how it behaves at the moment.
#[derive(Debug, Default)]
pub(super) struct Disk {
    state: Option<Vec<u8>>,
    /// The state that is being written, and the directory if it is written too.
    writing: Option<(Vec<u8>, Option<Vec<u8>>)>,
    has_failed: bool,
    /// The cached records of other peers. They are written periodically, and when the members
    /// change.
    pub(super) directory: Vec<u8>,
    /// Whether writes fail with ENOSPC.
    pub(super) full: bool,
    /// Whether writes are acknowledged but discarded.
    pub(super) lies: bool,
    /// The write latency. Zero completes a write before any later event.
    pub(super) delay: Duration,
}

impl Disk {
    /// Replaces the state behind the router's back.
    pub(super) fn overwrite(&mut self, state: Vec<u8>) {
        self.state = Some(state);
    }

    /// The router's state, as it will be read at the next start.
    pub(super) fn state(&self) -> Option<&[u8]> {
        self.state.as_deref()
    }

    /// Whether a write is in progress, or the last one has failed.
    pub(super) fn is_behind(&self) -> bool {
        self.writing.is_some() || self.has_failed
    }

    /// Starts writing the router's state. [`Disk::finish`] completes the write.
    pub(super) fn begin(&mut self, state: Vec<u8>, directory: Option<Vec<u8>>) {
        self.writing = Some((state, directory));
    }

    /// Completes the write in progress.
    pub(super) fn finish(&mut self) -> Result<(), String> {
        let written = self.writing.take();
        self.has_failed = self.full;
        if self.full {
            return Err("No space left on device".to_owned());
        }
        if let Some((state, directory)) = written.filter(|_| !self.lies) {
            self.state = Some(state);
            if let Some(directory) = directory {
                self.directory = directory;
            }
        }
        Ok(())
    }

    /// Handles the router's exit. `was_written` says whether the write in progress reached the
    /// disk.
    pub(super) fn interrupt(&mut self, was_written: bool) {
        if was_written {
            let _ = self.finish(); // the router is gone, so the result has no receiver
        }
        self.writing = None;
    }
}
