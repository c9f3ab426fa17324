//! Writes the state on a thread of its own, because an fsync takes milliseconds and would block the control loop.
//!
//! There is one write at a time. The next one contains all changes made meanwhile, so calls that arrive together
//! share a write. `node/durability.rs` holds back what depends on it.

use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use tokio::sync::mpsc;

use super::{Part, Store, StoreError};

/// The error after the thread has panicked. No state can be written any more.
const GONE: &str = "the thread that writes the state has ended";

/// A request to the thread.
#[derive(Debug)]
enum Order {
    State(Vec<u8>),
    /// The records of the other peers. Nobody hears the result.
    Directory(Vec<u8>),
}

/// Writes to a [`Store`] on a thread of its own.
#[derive(Debug)]
pub struct Writer {
    /// `None` tells the thread to end.
    orders: Option<SyncSender<Order>>,
    results: mpsc::Receiver<Result<(), StoreError>>,
    /// Whether a write is in progress.
    writing: bool,
    thread: Option<JoinHandle<Store>>,
}

impl Writer {
    /// Starts the thread.
    ///
    /// # Errors
    /// The error of the operating system.
    pub fn spawn(store: Store) -> io::Result<Self> {
        // There is never more than one snapshot in the queue.
        let (orders, inbox) = sync_channel::<Order>(4);
        let (outbox, results) = mpsc::channel(1);
        let thread = thread::Builder::new().name("weft-store".to_owned()).spawn(move || {
            while let Ok(order) = inbox.recv() {
                match order {
                    Order::State(state) => drop(outbox.blocking_send(store.save(&state))),
                    Order::Directory(records) => drop(store.save_part(Part::Directory, &records)),
                }
            }
            store
        })?;
        Ok(Self { orders: Some(orders), results, writing: false, thread: Some(thread) })
    }

    /// Starts to write the state. [`Self::written`] returns the result.
    pub fn write(&mut self, snapshot: Vec<u8>) {
        self.writing = true;
        if let Some(orders) = &self.orders {
            // If the thread has ended, `written` returns an error.
            let _ = orders.send(Order::State(snapshot));
        }
    }

    /// Starts to write the records of the other peers, unless the disk is far behind.
    pub fn write_directory(&self, records: Vec<u8>) {
        if let Some(orders) = &self.orders {
            let _ = orders.try_send(Order::Directory(records));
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
    async fn a_write_in_progress_is_finished_when_the_writer_is_dropped() {
        let dir = Directory::new();
        let (store, _) = Store::open(dir.path()).unwrap();
        let mut writer = Writer::spawn(store).unwrap();
        writer.write(b"last".to_vec());
        drop(writer);
        assert_eq!(Store::open(dir.path()).unwrap().1.bytes, Some(b"last".to_vec()));
    }
}
