//! Stores and replays pending deletions, which are deletions requested while the router was not
//! running. Each is a file in a directory next to the router's socket.
//!
//! The plugin writes to a locked temporary file and then renames it. An unlocked temporary file was
//! left by a plugin that died, so the router removes it. Both the plugin and the router lock the
//! directory while replaying a deletion. Without this lock, a stale deletion could remove a pod
//! that has been recreated in the meantime.

use std::{
    fs::{self, DirBuilder, File, OpenOptions, TryLockError},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt},
    path::Path,
    process, thread,
    time::Duration,
};

use weft_api::{ApiError, Client, PendingOperation};

use crate::response::Response;

use super::fault;

/// Interval between two attempts to lock the directory.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Stores a pending deletion. Idempotent.
pub(super) fn store(directory: &Path, operation: &PendingOperation) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    let path = directory.join(operation.file());
    let temporary = directory.join(format!(".{}", process::id()));

    fault::reached("noting");
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .custom_flags(nix::libc::O_NOFOLLOW)
        .open(&temporary)?;
    file.try_lock()?;
    // The router may run as another user, so the file is world-readable. The mode of the directory
    // keeps other users out.
    file.set_permissions(fs::Permissions::from_mode(0o644))?;
    file.write_all(crate::result::json(operation).as_bytes())?;
    file.sync_all()?;
    fault::reached("noted-aside");

    fs::rename(&temporary, &path)?;
    fault::reached("noted");
    // A rename is durable only once its directory is synced.
    File::open(directory)?.sync_all()
}

/// Sends `operation` to the router if it is stored as a pending deletion, and then removes the
/// stored file.
pub(super) fn replay(
    directory: &Path,
    operation: &PendingOperation,
    router: &Client,
) -> Result<(), ApiError> {
    let path = directory.join(operation.file());
    if fs::symlink_metadata(&path).is_err() {
        return Ok(());
    }

    let broken = |error: io::Error| ApiError::failed(format!("{}: {error}", path.display()));
    let lock = File::open(directory).map_err(broken)?;
    loop {
        match lock.try_lock() {
            Ok(()) => break,
            Err(TryLockError::Error(error)) => return Err(broken(error)),
            Err(TryLockError::WouldBlock) if !router.has_time() => {
                return Err(ApiError::not_now(
                    "the router is still replaying earlier deletions",
                ));
            }
            #[expect(
                clippy::disallowed_methods,
                reason = "there is no way to wait for a file lock with a timeout"
            )]
            Err(TryLockError::WouldBlock) => thread::sleep(LOCK_RETRY_INTERVAL),
        }
    }

    if fs::symlink_metadata(&path).is_err() {
        return Ok(()); // The router has replayed it in the meantime.
    }
    router.call_as::<Response>(&operation.request())?;
    fs::remove_file(&path).map_err(broken)
}
