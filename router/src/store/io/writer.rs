//! The thread that writes to the state directory while the router runs.

use std::io;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use tokio::sync::oneshot;

use super::{DIRECTORY, NAMES, PODS, Store, StoreError, journal};
use crate::io::or_never;
use crate::policy::JournalWrite;

/// The error message for a writer thread that takes no more requests.
const GONE: &str = "the state writer thread is stuck or has exited";

/// A request to the writer thread.
#[derive(Debug)]
pub(super) enum WriteRequest {
    /// Write the state, after the peer records if there are any, and send the result to this
    /// channel.
    State {
        state: Vec<u8>,
        records: Option<Vec<u8>>,
        reply: oneshot::Sender<Result<(), StoreError>>,
    },
    /// Write the peer records. Errors are ignored, because this only refreshes a cache. A change of
    /// the members is written with `State`.
    Directory(Vec<u8>),
    /// Write the names of the containers that are gone. Errors are ignored.
    Names(Vec<u8>),
    /// Only flush the journal of pods, as every request does.
    Pods,
}

/// Writes to a [`Store`] on a thread of its own, because an fsync takes milliseconds and would
/// block the control loop.
///
/// Only one write is in progress at a time. The next write contains all changes made meanwhile, so
/// concurrent API calls share a write. `durability.rs` holds back the outputs that depend on a
/// write.
#[derive(Debug)]
pub struct Writer {
    /// Set to `None` to stop the thread.
    pub(super) requests: Option<SyncSender<WriteRequest>>,
    /// The result of the write in progress.
    result: Option<oneshot::Receiver<Result<(), StoreError>>>,
    pods: journal::Queue,
    thread: Option<JoinHandle<Store>>,
    /// Closes when the thread ends.
    running: oneshot::Receiver<()>,
}

impl Writer {
    /// Starts the writer thread.
    ///
    /// # Errors
    /// Fails if the operating system cannot create the thread.
    pub fn spawn(store: Store) -> io::Result<Self> {
        // A small queue suffices, because only one state write is pending at a time.
        let (requests, inbox) = sync_channel::<WriteRequest>(8);
        let pods = journal::Queue::default();
        let queued = pods.clone();
        let (alive, running) = oneshot::channel();
        let thread = thread::Builder::new()
            .name("weft-store".to_owned())
            .spawn(move || {
                let _alive = alive;
                run_writer(inbox, &queued, store)
            })?;
        Ok(Self {
            requests: Some(requests),
            result: None,
            pods,
            thread: Some(thread),
            running,
        })
    }

    /// Starts to write the state, and the peer records if they are given. [`Self::written`] returns
    /// the result.
    pub fn write(&mut self, state: Vec<u8>, records: Option<Vec<u8>>) {
        let (reply, result) = oneshot::channel();
        self.result = Some(result);
        if let Some(requests) = &self.requests {
            // A hung disk must not block the control loop. If the request is not queued, `written`
            // returns an error.
            let _ = requests.try_send(WriteRequest::State {
                state,
                records,
                reply,
            });
        }
    }

    /// Queues a write of the peer records. It is skipped if the queue is full.
    pub fn write_directory(&self, records: Vec<u8>) {
        if let Some(requests) = &self.requests {
            let _ = requests.try_send(WriteRequest::Directory(records));
        }
    }

    /// Queues a write of the former names. It is skipped if the queue is full.
    pub fn write_names(&self, names: Vec<u8>) {
        if let Some(requests) = &self.requests {
            let _ = requests.try_send(WriteRequest::Names(names));
        }
    }

    /// Queues a write to the journal of pods.
    pub fn write_pods(&self, write: JournalWrite) {
        let was_empty = self.pods.push(write);
        if was_empty && let Some(requests) = &self.requests {
            // If the queue is full, one of its requests flushes the journal.
            let _ = requests.try_send(WriteRequest::Pods);
        }
    }

    /// Waits for the result of the write in progress. This is cancel-safe.
    ///
    /// After an error, the previous state remains on disk. `None` means that the thread
    /// has died, and this method must not be called again.
    pub async fn written(&mut self) -> Option<io::Result<()>> {
        let result = tokio::select! {
            result = or_never(self.result.as_mut()) => result,
            _ = &mut self.running => return None,
        };
        self.result = None;
        match result {
            Ok(saved) => Some(saved.map_err(io::Error::other)),
            Err(_) => Some(Err(io::Error::other(GONE))),
        }
    }

    /// Waits for the write in progress, then removes all files; see [`Store::erase`].
    ///
    /// # Errors
    /// If a file cannot be removed or the writer thread has panicked.
    pub fn erase(mut self) -> io::Result<()> {
        match self.end() {
            Some(store) => store.erase().map_err(io::Error::other),
            None => Err(io::Error::other(GONE)),
        }
    }

    fn end(&mut self) -> Option<Store> {
        self.requests = None;
        self.thread.take()?.join().ok()
    }
}

/// Waits for the write in progress, because a partially written file would cause a warning at the
/// next start.
impl Drop for Writer {
    fn drop(&mut self) {
        self.end();
    }
}

/// Runs the thread of a [`Writer`]. Returns the store when the channel closes.
fn run_writer(requests: Receiver<WriteRequest>, pods: &journal::Queue, store: Store) -> Store {
    let mut appender = journal::Appender::default();
    for request in requests {
        if let Err(error) = appender.flush(pods, &store.dir.join(PODS)) {
            tracing::debug!(
                %error,
                "cannot save the pods of other nodes; the next write tries again"
            );
        }
        match request {
            WriteRequest::Pods => {}
            WriteRequest::State {
                state,
                records,
                reply,
            } => {
                let result = save(&store, &state, records.as_deref());
                let _ = reply.send(result);
            }
            WriteRequest::Directory(records) => drop(store.replace(DIRECTORY, &records)),
            WriteRequest::Names(names) => drop(store.replace(NAMES, &names)),
        }
    }
    store
}

fn save(store: &Store, state: &[u8], records: Option<&[u8]>) -> Result<(), StoreError> {
    if let Some(records) = records {
        store.replace(DIRECTORY, records)?;
    }
    store.save(state)
}
