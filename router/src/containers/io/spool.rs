//! Executes the requests that the CNI plugin or `weft cni install` spooled to files while the
//! router was down.
//!
//! The spool directory is next to the API socket. It is read before the first pod is attached, and
//! then every second, because the plugin also spools a request when the router is merely busy. The
//! directory is locked during processing, so a plugin that reattaches a pod sees either the spooled
//! request or its result.
//!
//! A writer gives its file a name with a leading dot until it is complete.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Interval, MissedTickBehavior, interval};
use weft_api::{PendingOperation, pending_directory};

use crate::api::io::server::{IncomingCall, ask};

/// How often the spool directory is scanned.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum size of a spool file, in bytes. Container ids and interface names are far shorter.
const MAX_SIZE: u64 = 4096;
/// The maximum number of requests per scan, so that plugins do not wait long for the lock.
const MAX_REQUESTS: usize = 256;
/// The age in seconds after which an incomplete, unlocked spool file counts as abandoned and is
/// removed. The CNI plugin locks each file right after creating it.
const ABANDONED_AGE: i64 = 2;

/// The spool directory of one router.
#[derive(Debug)]
pub(crate) struct Spool {
    directory: PathBuf,
    timer: Interval,
}

impl Spool {
    /// Creates the spool directory that belongs to this API socket.
    pub(crate) fn of(socket: &Path) -> Self {
        let directory = pending_directory(socket);
        let created = DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&directory);
        if let Err(error) = created {
            tracing::warn!(
                directory = %directory.display(),
                %error,
                "cannot create the spool directory for CNI requests"
            );
        }
        let mut timer = interval(SCAN_INTERVAL);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { directory, timer }
    }

    /// Waits until the next scan is due. Cancel safe.
    pub(crate) async fn next_scan(&mut self) {
        self.timer.tick().await;
    }

    /// Executes and removes all spooled requests. One that fails is retried at the next scan.
    pub(crate) async fn process(&self, calls: &mpsc::Sender<IncomingCall>) {
        let files = match self.list() {
            Ok(files) if files.is_empty() => return,
            Ok(files) => files,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            Err(error) => {
                tracing::debug!(%error, "cannot list the spooled CNI requests");
                return;
            }
        };
        let Ok(directory) = File::open(&self.directory) else {
            return;
        };
        // If a CNI plugin holds the directory lock, leave the files for the next scan.
        if directory.try_lock().is_err() {
            return;
        }
        for file in files {
            self.process_file(&file, calls).await;
        }
    }

    async fn process_file(&self, file: &Path, calls: &mpsc::Sender<IncomingCall>) {
        let operation = match read(file) {
            Ok(operation) => operation,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            Err(error) => {
                tracing::warn!(
                    operation = %file.display(),
                    %error,
                    "removed an invalid spooled CNI request"
                );
                let _ = fs::remove_file(file);
                return;
            }
        };
        match ask(calls, operation.request(), None).await {
            Ok(_) => {
                tracing::info!(?operation, "executed a spooled CNI request");
                let _ = fs::remove_file(file);
            }
            Err(error) => {
                tracing::debug!(
                    ?operation,
                    %error,
                    "a spooled CNI request failed and will be retried"
                )
            }
        }
    }

    /// Returns the complete spool files, sorted by name, and removes incomplete ones whose writer
    /// has died.
    fn list(&self) -> io::Result<Vec<PathBuf>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            let path = entry.path();
            let is_complete = !entry.file_name().to_string_lossy().starts_with('.');
            if is_complete {
                found.push(path);
            } else if age(&path).is_some_and(|age| age >= ABANDONED_AGE) && !is_held(&path) {
                let _ = fs::remove_file(&path);
            }
        }
        found.sort();
        found.truncate(MAX_REQUESTS);
        Ok(found)
    }
}

/// Whether a spool file is still locked by the process that is writing it.
fn is_held(file: &Path) -> bool {
    let opened = OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
        .open(file);
    opened.is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
}

/// Returns how long ago a file was changed, in seconds.
fn age(file: &Path) -> Option<i64> {
    let changed = fs::symlink_metadata(file).ok()?.mtime();
    let since = std::time::UNIX_EPOCH.elapsed().ok()?;
    Some(i64::try_from(since.as_secs()).ok()? - changed)
}

/// Reads a spooled request without following symbolic links or blocking on a FIFO.
fn read(file: &Path) -> io::Result<PendingOperation> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = OpenOptions::new()
        .read(true)
        .custom_flags(flags)
        .open(file)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "not a regular file",
        ));
    }
    let mut text = Vec::new();
    file.take(MAX_SIZE).read_to_end(&mut text)?;
    Ok(serde_json::from_slice(&text)?)
}

#[cfg(test)]
mod tests {
    use weft_api::{ApiError, CniName, Request, Response};

    use super::*;
    use weft_testbed::Directory;

    fn operation(container: &str) -> PendingOperation {
        PendingOperation::Del(CniName {
            container: container.into(),
            ifname: "eth0".into(),
        })
    }

    fn leave(spool: &Spool, operation: &PendingOperation) -> PathBuf {
        let path = spool.directory.join(operation.file());
        fs::write(&path, serde_json::to_vec(operation).unwrap()).unwrap();
        path
    }

    #[tokio::test]
    async fn a_request_is_removed_when_it_is_done_or_invalid_and_kept_when_it_fails() {
        let dir = Directory::new();
        let spool = Spool::of(&dir.path().join("weft.sock"));
        let (done, waits) = (
            leave(&spool, &operation("a")),
            leave(&spool, &operation("b")),
        );
        let rubbish = spool.directory.join("link-c");
        fs::write(&rubbish, "{").unwrap();
        let link = spool.directory.join("link-d");
        std::os::unix::fs::symlink("/etc/passwd", &link).unwrap();
        let begun = spool.directory.join(".17");
        fs::write(&begun, "{").unwrap();
        let (calls, mut queue) = mpsc::channel::<IncomingCall>(4);
        let router = tokio::spawn(async move {
            while let Some(call) = queue.recv().await {
                let done = matches!(&call.request, Request::CniDel(name) if name.container == "a");
                let result = if done {
                    Ok(Response::Done(Vec::new()))
                } else {
                    Err(ApiError::not_now("the state cannot be written"))
                };
                call.reply.send(result).unwrap();
            }
        });
        spool.process(&calls).await;
        assert!(!done.exists() && waits.exists());
        assert!(!rubbish.exists() && fs::symlink_metadata(&link).is_err());
        assert!(begun.exists(), "a plugin may be writing it");
        drop(calls);
        router.await.unwrap();
    }

    #[tokio::test]
    async fn an_incomplete_file_is_removed_only_when_its_writer_is_dead() {
        let dir = Directory::new();
        let spool = Spool::of(&dir.path().join("weft.sock"));
        let begin = |name: &str| {
            let path = spool.directory.join(name);
            let file = File::create(&path).unwrap();
            let written = file.metadata().unwrap().modified().unwrap();
            file.set_modified(written - Duration::from_secs(5)).unwrap();
            (path, file)
        };
        let ((dead, _), (alive, writing)) = (begin(".1"), begin(".2"));
        writing.lock().unwrap();
        let (calls, _queue) = mpsc::channel::<IncomingCall>(4);
        spool.process(&calls).await;
        assert!(!dead.exists() && alive.exists());
        drop(writing);
        // A process that another test is starting may still hold a copy of the lock.
        for _ in 0..100 {
            spool.process(&calls).await;
            if !alive.exists() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("the abandoned file was not removed");
    }

    #[tokio::test]
    async fn the_spool_is_not_touched_while_a_plugin_holds_the_lock() {
        let dir = Directory::new();
        let spool = Spool::of(&dir.path().join("weft.sock"));
        let path = leave(&spool, &operation("a"));
        let lock = File::open(&spool.directory).unwrap();
        lock.lock().unwrap();
        let (calls, queue) = mpsc::channel::<IncomingCall>(4);
        spool.process(&calls).await;
        assert!(path.exists() && queue.is_empty());
    }
}
