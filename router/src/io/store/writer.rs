//! Writes the state on a thread of its own, because an fsync takes milliseconds and would block the control loop.
//!
//! There is one write at a time. The next one contains all changes made meanwhile, so calls that arrive together
//! share a write. `node/durability.rs` holds back what depends on it.
//!
//! A part that could not be written is kept and tried again with every write. No write succeeds until all parts are written.

use std::collections::BTreeMap;
use std::io;
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::thread::{self, JoinHandle};

use tokio::sync::mpsc;

use super::{Part, Store, StoreError};

/// The error after the thread has panicked. No state can be written any more.
const GONE: &str = "the thread that writes the state has ended";

/// A request to the thread.
#[derive(Debug)]
struct Order {
    /// The parts that have changed. They are written first.
    parts: Parts,
    /// The state. Only an order that has one is answered.
    state: Option<Vec<u8>>,
}

type Parts = BTreeMap<Part, Vec<u8>>;

/// Writes these parts, and removes each from the list when it is written.
fn save_parts(store: &Store, unwritten: &mut Parts) -> Result<(), StoreError> {
    while let Some(part) = unwritten.first_entry() {
        store.save_part(*part.key(), part.get())?;
        part.remove();
    }
    Ok(())
}

/// Writes to a [`Store`] on a thread of its own.
#[derive(Debug)]
pub struct Writer {
    /// `None` tells the thread to end.
    orders: Option<SyncSender<Order>>,
    results: mpsc::Receiver<Result<(), StoreError>>,
    /// Whether a write is in progress.
    writing: bool,
    /// The parts that the next write contains.
    parts: Parts,
    thread: Option<JoinHandle<Store>>,
}

impl Writer {
    /// Starts the thread.
    ///
    /// # Errors
    /// The error of the operating system.
    pub fn spawn(store: Store) -> io::Result<Self> {
        // There is never more than one snapshot in the queue. Parts wait for the next write when there is no room.
        let (orders, inbox) = sync_channel::<Order>(4);
        let (outbox, results) = mpsc::channel(1);
        let thread = thread::Builder::new().name("weft-store".to_owned()).spawn(move || {
            let mut unwritten = Parts::new();
            while let Ok(Order { parts, state }) = inbox.recv() {
                unwritten.extend(parts);
                let saved = save_parts(&store, &mut unwritten);
                if let Some(state) = state
                    && outbox.blocking_send(saved.and_then(|()| store.save(&state))).is_err()
                {
                    break;
                }
            }
            store
        })?;
        Ok(Self { orders: Some(orders), results, writing: false, parts: Parts::new(), thread: Some(thread) })
    }

    /// Starts to write the state. [`Self::written`] returns the result.
    pub fn write(&mut self, snapshot: Vec<u8>) {
        self.writing = true;
        if let Some(orders) = &self.orders {
            // If the thread has ended, `written` returns an error.
            let _ = orders.send(Order { parts: std::mem::take(&mut self.parts), state: Some(snapshot) });
        }
    }

    /// Has the next write contain this part, if it has changed.
    pub fn add(&mut self, part: Part, changed: Option<Vec<u8>>) {
        self.parts.extend(changed.map(|bytes| (part, bytes)));
    }

    /// Starts to write a part without the state. Nobody hears the result.
    pub fn write_part(&mut self, part: Part, bytes: Vec<u8>) {
        self.parts.insert(part, bytes);
        let order = Order { parts: std::mem::take(&mut self.parts), state: None };
        if let Some(Err(TrySendError::Full(order))) =
            self.orders.as_ref().map(|orders| orders.try_send(order))
        {
            self.parts = order.parts;
        }
    }

    /// Waits for the result of the write in progress, or forever if there is none. It can be cancelled.
    ///
    /// # Errors
    /// The error as text. The previous state is still on disk.
    pub async fn written(&mut self) -> Result<(), String> {
        if !self.writing {
            return std::future::pending().await;
        }
        let result = self.results.recv().await;
        self.writing = false;
        match result {
            Some(result) => result.map_err(|error| error.to_string()),
            None => Err(GONE.to_owned()),
        }
    }

    /// Waits for the write in progress, then removes all files; see [`Store::erase`].
    ///
    /// # Errors
    /// The error as text.
    pub fn erase(mut self) -> Result<(), String> {
        match self.end() {
            Some(store) => store.erase().map_err(|error| error.to_string()),
            None => Err(GONE.to_owned()),
        }
    }

    fn end(&mut self) -> Option<Store> {
        self.orders = None;
        self.results.close();
        self.thread.take()?.join().ok()
    }
}

/// Waits for the write in progress, because half a file would cause a warning at the next start.
impl Drop for Writer {
    fn drop(&mut self) {
        self.end();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::testing::Directory;

    #[tokio::test(flavor = "current_thread")]
    async fn a_write_is_reported_once_and_is_on_disk_then() {
        let dir = Directory::new();
        let (store, _) = Store::open(dir.path()).unwrap();
        let mut writer = Writer::spawn(store).unwrap();
        for snapshot in [b"one".to_vec(), b"two".to_vec()] {
            writer.write(snapshot.clone());
            writer.written().await.unwrap();
            assert!(std::fs::read(dir.path().join("state")).unwrap().ends_with(&snapshot));
        }
        let nothing = tokio::time::timeout(std::time::Duration::from_millis(1), writer.written()).await;
        assert!(nothing.is_err(), "nobody asked for a write");
        writer.erase().unwrap();
        assert_eq!(Store::open(dir.path()).unwrap().1.bytes, None);
    }

    #[tokio::test(flavor = "current_thread")]
    async fn policies_are_on_disk_with_the_state_and_damaged_ones_are_no_policies() {
        let dir = Directory::new();
        let (store, _) = Store::open(dir.path()).unwrap();
        assert_eq!(store.policies().unwrap(), None);
        let mut writer = Writer::spawn(store).unwrap();
        writer.add(Part::Policies, Some(b"who".to_vec()));
        writer.write(b"state".to_vec());
        writer.written().await.unwrap();
        drop(writer);
        let (store, _) = Store::open(dir.path()).unwrap();
        assert_eq!(store.policies().unwrap(), Some(b"who".to_vec()));
        std::fs::write(dir.path().join("policies"), "half").unwrap();
        assert!(store.policies().unwrap_err().to_string().contains("network policies"));
        store.erase().unwrap();
        assert!(!dir.path().join("policies").exists());
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_write_that_fails_says_why_and_the_next_is_tried() {
        let dir = Directory::new();
        let (store, _) = Store::open(dir.path()).unwrap();
        let mut writer = Writer::spawn(store).unwrap();
        // A directory where the new file should be makes the write fail.
        std::fs::create_dir(dir.path().join("state.new")).unwrap();
        writer.write(b"lost".to_vec());
        assert!(writer.written().await.unwrap_err().contains("state.new"));
        std::fs::remove_dir(dir.path().join("state.new")).unwrap();
        writer.write(b"kept".to_vec());
        writer.written().await.unwrap();
    }

    #[tokio::test(flavor = "current_thread")]
    async fn no_write_succeeds_until_a_part_that_failed_is_written() {
        for part in [Part::Policies, Part::Names, Part::Pods, Part::Directory] {
            let dir = Directory::new();
            let (store, _) = Store::open(dir.path()).unwrap();
            let [path, obstacle] = ["", ".new"].map(|ending| store.path(part, ending));
            let mut writer = Writer::spawn(store).unwrap();
            std::fs::create_dir(&obstacle).unwrap();
            writer.add(part, Some(b"given once".to_vec()));
            for _ in 0..2 {
                writer.write(b"state".to_vec());
                assert!(writer.written().await.unwrap_err().contains(part.name()));
            }
            std::fs::remove_dir(&obstacle).unwrap();
            writer.write(b"state".to_vec());
            writer.written().await.unwrap();
            assert!(std::fs::read(path).unwrap().ends_with(b"given once"));
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_write_in_progress_is_finished_when_the_writer_is_dropped() {
        let dir = Directory::new();
        let (store, _) = Store::open(dir.path()).unwrap();
        let mut writer = Writer::spawn(store).unwrap();
        writer.write(b"last".to_vec());
        drop(writer);
        assert_eq!(Store::open(dir.path()).unwrap().1.bytes, Some(b"last".to_vec()));
    }
}
