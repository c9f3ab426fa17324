//! The state directory: the current and the previous state (its two *generations*), the identity
//! key, and the records of other peers.
//!
//! ```text
//! lock            locked (flock) while a router uses the directory; contains its pid
//! identity        the secret key of this peer, with a header (`io/seal.rs`), mode 0600
//! state           the current state, with the same header
//! state.previous  the state before it
//! state.new       a write that was not finished; never read
//! directory       the records of the other peers, with the same header; written for new members,
//!                 or by `pacing.rs`
//! pods            the Kubernetes pods of other nodes, while there are policies (`io/journal.rs`)
//! names           the DNS names of the containers that are gone, with the same header
//! *.damaged       a generation that was found damaged, kept for inspection
//! needs-secret    the router has run with a secret (see `io/protection.rs`)
//! ```
//!
//! The state is a file that is rewritten whole, not a database: it is far below a megabyte, a write
//! takes a millisecond, and it is easy to back up. [`Store::save`] writes and syncs `state.new`,
//! renames `state` to `state.previous` and `state.new` to `state`, and syncs the directory. One
//! complete generation always exists. Opening and reading need no write, so a router starts on a
//! read-only or full disk.

mod journal;
pub mod protection;
mod seal;
mod writer;

use std::cell::RefCell;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use super::State;
use crate::io::directory::CreatedDirectories;
pub use seal::Corruption;
use seal::{WRITER, header, unseal};
pub use writer::Writer;

/// The largest file that is read, in bytes.
const MAX_SIZE: u64 = 256 << 20;

const LOCK: &str = "lock";
const IDENTITY: &str = "identity";
const CURRENT: &str = "state";
const PREVIOUS: &str = "state.previous";
const NEW: &str = "state.new";
const DAMAGED: &str = "state.damaged";
const PREVIOUS_DAMAGED: &str = "state.previous.damaged";
const DIRECTORY: &str = "directory";
const PODS: &str = "pods";
const NAMES: &str = "names";
/// All files that may be in the directory, except the lock and the mark of `protection.rs`.
pub(super) const FILES: [&str; 13] = [
    IDENTITY,
    "identity.new",
    CURRENT,
    PREVIOUS,
    NEW,
    DAMAGED,
    PREVIOUS_DAMAGED,
    DIRECTORY,
    "directory.new",
    PODS,
    "pods.new",
    NAMES,
    "names.new",
];

/// Why the state directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Another router has locked the state directory.
    #[error("state directory {} is in use by another router (pid {pid})", dir.display())]
    InUse {
        /// The state directory.
        dir: PathBuf,
        /// The pid in the lock file, or `?`.
        pid: String,
    },
    /// The identity key is damaged. Without it, this host would join as a new peer.
    #[error("{} is damaged ({corruption}): restore it from a backup; without one, move it away, \
             and this host joins as a new peer", path.display())]
    Identity {
        /// The path of the identity file.
        path: PathBuf,
        /// How the file is damaged.
        corruption: Corruption,
    },
    /// Another version of Weft has written a file that this one cannot read.
    #[error("{} was written by {}", path.display(), version_advice(writer.as_deref()))]
    Version {
        /// The file, or the state directory.
        path: PathBuf,
        /// The version of Weft that the header names.
        writer: Option<String>,
    },
    /// A system call failed.
    #[error("cannot {verb} {}: {reason}", path.display())]
    System {
        /// The operation.
        verb: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying OS error.
        reason: io::Error,
    },
}

fn version_advice(writer: Option<&str>) -> String {
    match writer {
        Some(writer) => {
            format!(
                "Weft {writer}, and this version ({WRITER}) cannot read it: install the newer \
                 version"
            )
        }
        None => "an incompatible version of Weft: install the version that wrote it".to_owned(),
    }
}

/// The result of reading the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loaded {
    /// The latest state that is not damaged, if there is any.
    pub bytes: Option<Vec<u8>>,
    /// The version of Weft that wrote `bytes`.
    writer: Option<String>,
    /// A warning, if the latest state could not be used.
    pub note: Option<String>,
}

impl Loaded {
    /// Decodes the state that was read from `dir`. Without one, it returns that of a new router.
    ///
    /// # Errors
    ///
    /// Returns `Version` if a part is unreadable. The checksum was right, so this is not damage.
    pub fn state(&self, dir: &Path) -> Result<State, StoreError> {
        let Some(bytes) = &self.bytes else {
            return Ok(State::default());
        };
        State::decode(bytes).map_err(|_| StoreError::Version {
            path: dir.to_owned(),
            writer: self.writer.clone(),
        })
    }
}

/// The condition of a state directory, as found by inspecting it without taking its lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The directory contains no state.
    Empty,
    /// The latest state is not damaged.
    Intact,
    /// The latest state is damaged or missing.
    Damaged(String),
    /// The router with this pid has locked the directory.
    InUse(String),
}

/// The state directory, locked by this process.
#[derive(Debug)]
pub struct Store {
    dir: PathBuf,
    /// `None` if the lock file is missing and the disk has no room for it, or is read-only.
    _lock: Option<Lock>,
    /// The damaged generations, each with the name under which the next save keeps it.
    damaged: RefCell<Vec<(&'static str, &'static str)>>,
    /// The files that existed before this process opened the directory.
    found: Vec<&'static str>,
    /// Removes the directories that `open` has created, if they are left empty.
    _made: CreatedDirectories,
}

impl Store {
    /// Creates the directory if necessary, locks it, and reads the latest intact state.
    ///
    /// # Errors
    ///
    /// Returns `InUse` if another router has locked the directory, `Version` if another version of
    /// Weft wrote the state, or `System` if a file operation fails. Damaged state is not an error;
    /// [`Loaded::note`] reports it.
    pub fn open(dir: &Path) -> Result<(Self, Loaded), StoreError> {
        let _made = CreatedDirectories::ensure(dir, 0o700).map_err(system("create", dir))?;
        let found = found(dir);
        let _lock = lock(dir)?;
        let mut damaged = Vec::new();
        let loaded = load_generations(dir, &mut damaged)?;
        let store = Self {
            dir: dir.to_owned(),
            _lock,
            damaged: RefCell::new(damaged),
            found,
            _made,
        };
        Ok((store, loaded))
    }

    /// Writes the state durably. After a successful return, the state survives a crash of the host.
    ///
    /// # Errors
    ///
    /// Returns `System` if a file operation fails. The previous state remains on disk.
    pub fn save(&self, bytes: &[u8]) -> Result<(), StoreError> {
        let [current, previous, new] = [CURRENT, PREVIOUS, NEW].map(|name| self.dir.join(name));
        write(&new, &[&header(bytes), bytes])?;
        self.keep_damaged()?;
        rename_if_exists(&current, &previous)?;
        fs::rename(&new, &current).map_err(system("rename", &new))?;
        sync_directory(&self.dir)
    }

    /// Moves the damaged generations aside, so that a save neither overwrites them nor rotates one
    /// over an intact one.
    fn keep_damaged(&self) -> Result<(), StoreError> {
        let mut damaged = self.damaged.borrow_mut();
        while let Some((name, aside)) = damaged.last() {
            rename_if_exists(&self.dir.join(name), &self.dir.join(aside))?;
            // It is taken off the list only now, so that the next save retries after an error.
            damaged.pop();
        }
        Ok(())
    }

    /// Replaces the identity key file or the peer records file. Unlike the state file, these have
    /// no backup copy.
    fn replace(&self, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
        let new = self.dir.join(format!("{name}.new"));
        write(&new, &[&header(bytes), bytes])?;
        fs::rename(&new, self.dir.join(name)).map_err(system("rename", &new))?;
        sync_directory(&self.dir)
    }

    /// Whether a router had left any file in the directory before this process opened it.
    pub fn was_used(&self) -> bool {
        self.found.iter().any(|name| *name != LOCK)
    }

    /// Returns the records of the other peers; empty if they cannot be read.
    pub fn directory(&self) -> Vec<u8> {
        self.cache(DIRECTORY)
    }

    /// Returns the names of the containers that are gone; empty if they cannot be read.
    pub fn names(&self) -> Vec<u8> {
        self.cache(NAMES)
    }

    fn cache(&self, name: &str) -> Vec<u8> {
        let Ok(Some(Ok(file))) = read_sealed(&self.dir.join(name)) else {
            return Vec::new();
        };
        file.bytes
    }

    /// Returns the records in the journal of pods, up to the first damaged one.
    pub fn pods(&self) -> Vec<Vec<u8>> {
        journal::records(&self.dir.join(PODS))
    }

    /// Writes the identity key, mode 0600.
    ///
    /// # Errors
    ///
    /// Returns `System` if the key file cannot be written.
    pub fn save_identity(&self, key: &[u8; 32]) -> Result<(), StoreError> {
        self.replace(IDENTITY, key)
    }

    /// Undoes the changes of a launch that has failed: restores the state and removes new files.
    ///
    /// # Errors
    ///
    /// Returns `System` if a file operation fails.
    pub fn abandon(self, before: &Loaded) -> Result<(), StoreError> {
        if let Some(bytes) = &before.bytes {
            let current = read(&self.dir.join(CURRENT))?;
            if current
                .as_deref()
                .is_some_and(|file| unseal(file).ok() != Some(bytes))
            {
                self.save(bytes)?;
            }
        }
        let kept = |name: &&str| {
            self.found.contains(name) || (*name == PREVIOUS && before.bytes.is_some())
        };
        for name in FILES.into_iter().chain([LOCK]).filter(|name| !kept(name)) {
            // The failed launch did not create the damaged files, but only renamed them.
            if ![DAMAGED, PREVIOUS_DAMAGED].contains(&name) {
                remove(&self.dir.join(name))?;
            }
        }
        Ok(())
    }

    /// Removes all of the router's files, and then the state directory if it is empty.
    ///
    /// # Errors
    ///
    /// Returns `System` if a file cannot be removed.
    pub fn erase(self) -> Result<(), StoreError> {
        for name in FILES.into_iter().chain([protection::SECRET, LOCK]) {
            remove(&self.dir.join(name))?;
        }
        // This may fail: the directory may be a mount point or contain other files.
        let _ = fs::remove_dir(&self.dir);
        Ok(())
    }
}

/// Reads the identity key, if there is one.
///
/// # Errors
///
/// Returns `Identity` if the key file is damaged, `Version` if another version of Weft wrote it, or
/// `System` if it cannot be read.
pub fn identity(dir: &Path) -> Result<Option<[u8; 32]>, StoreError> {
    let path = dir.join(IDENTITY);
    let broken = |corruption| StoreError::Identity {
        path: path.clone(),
        corruption,
    };
    let Some(key) = read_sealed(&path)? else {
        return Ok(None);
    };
    let bytes = key.map_err(broken)?.bytes;
    let key = bytes.try_into().map_err(|_| broken(Corruption::Length))?;
    Ok(Some(key))
}

/// Reads the latest intact state, without changing or locking the directory.
///
/// # Errors
///
/// Returns `Version` if another version of Weft wrote the state, or `System` if it cannot be read.
pub fn load(dir: &Path) -> Result<Loaded, StoreError> {
    load_generations(dir, &mut Vec::new())
}

/// Checks that this version can use the identity and the state, without changing or locking the
/// directory.
///
/// # Errors
///
/// As for [`identity`], [`load`] and [`Loaded::state`].
pub fn verify(dir: &Path) -> Result<(), StoreError> {
    identity(dir)?;
    load(dir)?.state(dir).map(drop)
}

/// Reads the latest intact generation. Adds the damaged ones before it to `damaged`, as in
/// [`Store`].
fn load_generations(
    dir: &Path,
    damaged: &mut Vec<(&'static str, &'static str)>,
) -> Result<Loaded, StoreError> {
    let mut notes = Vec::new();
    for (name, aside) in [(CURRENT, DAMAGED), (PREVIOUS, PREVIOUS_DAMAGED)] {
        let path = dir.join(name);
        match read_sealed(&path)? {
            Some(Ok(Unsealed { bytes, writer })) => {
                let note = notes
                    .first()
                    .map(|note| format!("{note}; using the previous state"));
                return Ok(Loaded {
                    bytes: Some(bytes),
                    writer,
                    note,
                });
            }
            Some(Err(corruption)) => {
                notes.push(format!(
                    "{} is damaged ({corruption}) and is kept as {aside}",
                    path.display()
                ));
                damaged.push((name, aside));
            }
            None => notes.push(format!("{} was missing", path.display())),
        }
    }
    let note =
        (!damaged.is_empty()).then(|| format!("{}; starting without state", notes.join("; ")));
    Ok(Loaded {
        bytes: None,
        writer: None,
        note,
    })
}

/// Examines a state directory without changing or locking it.
///
/// # Errors
///
/// Returns `System` if the directory cannot be read.
pub fn inspect(dir: &Path) -> Result<Condition, StoreError> {
    let lock = dir.join(LOCK);
    match File::open(&lock) {
        Ok(file) => match file.try_lock_shared() {
            Ok(()) => drop(Lock(file)),
            Err(TryLockError::WouldBlock) => return Ok(Condition::InUse(lock_owner(&lock))),
            Err(TryLockError::Error(error)) => return Err(system("lock", &lock)(error)),
        },
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(system("open", &lock)(error)),
    }
    Ok(match read(&dir.join(CURRENT))?.as_deref().map(unseal) {
        Some(Ok(_) | Err(Corruption::Format(_))) => Condition::Intact,
        Some(Err(corruption)) => {
            Condition::Damaged(format!("the latest state is damaged: {corruption}"))
        }
        None if read(&dir.join(PREVIOUS))?.is_some() => Condition::Damaged(
            "the latest state is missing, but the previous state exists".to_owned(),
        ),
        None => Condition::Empty,
    })
}

/// Removes the state of a router that is not running; returns false if there is none.
///
/// # Errors
///
/// Returns `InUse` if a router has locked the directory, or `System` if a file operation fails.
pub fn erase(dir: &Path) -> Result<bool, StoreError> {
    match fs::symlink_metadata(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(system("stat", dir)(error)),
        Ok(_) => {
            let existed = FILES.iter().any(|name| dir.join(name).exists());
            let store = Store {
                dir: dir.to_owned(),
                _lock: lock(dir)?,
                damaged: RefCell::default(),
                found: Vec::new(),
                _made: CreatedDirectories::default(),
            };
            store.erase().map(|()| existed)
        }
    }
}

/// Returns the names of the router's files that exist in `dir`.
fn found(dir: &Path) -> Vec<&'static str> {
    let names = FILES.into_iter().chain([LOCK]);
    names
        .filter(|name| fs::symlink_metadata(dir.join(name)).is_ok())
        .collect()
}

fn rename_if_exists(from: &Path, to: &Path) -> Result<(), StoreError> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other.map_err(system("rename", from)),
    }
}

/// Removes a file if it exists.
fn remove(path: &Path) -> Result<(), StoreError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other.map_err(system("remove", path)),
    }
}

/// A locked file.
#[derive(Debug)]
struct Lock(File);

/// Unlocks explicitly, because closing the file does not release the lock while a forked child
/// shares the descriptor.
impl Drop for Lock {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

/// Locks the directory and writes our pid into the lock file. Returns `None` if the disk cannot
/// take a new lock file.
///
/// The lock is on a file with mode 0600, because any user who can read the directory could lock the
/// directory itself.
fn lock(dir: &Path) -> Result<Option<Lock>, StoreError> {
    use ErrorKind::{NotFound, QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    let path = dir.join(LOCK);
    let opened = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(&path);
    let mut file = match opened {
        Ok(file) => file,
        // A file can be locked without write access.
        Err(error) => match (error.kind(), File::open(&path)) {
            (_, Ok(file)) => file,
            (ReadOnlyFilesystem | StorageFull | QuotaExceeded, Err(other))
                if other.kind() == NotFound =>
            {
                return Ok(None);
            }
            (_, Err(_)) => return Err(system("open", &path)(error)),
        },
    };
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            return Err(StoreError::InUse {
                dir: dir.to_owned(),
                pid: lock_owner(&path),
            });
        }
        Err(TryLockError::Error(error)) => return Err(system("lock", &path)(error)),
    }
    // Ignore write errors such as a full disk: the pid is only used in the "in use by another
    // router" message.
    let _ = file
        .set_len(0)
        .and_then(|()| writeln!(file, "{}", std::process::id()));
    Ok(Some(Lock(file)))
}

/// Returns the pid in a lock file, or `?`.
fn lock_owner(lock: &Path) -> String {
    let mut text = String::new();
    let read = File::open(lock).and_then(|file| file.take(20).read_to_string(&mut text));
    let pid = text.trim();
    if read.is_ok() && !pid.is_empty() && pid.bytes().all(|b| b.is_ascii_digit()) {
        pid.to_owned()
    } else {
        "?".to_owned()
    }
}

/// Reads a file; `None` if it does not exist.
fn read(path: &Path) -> Result<Option<Vec<u8>>, StoreError> {
    let read = |file: File| {
        // An oversized file is read only in part, so it later fails the header's length check.
        let length = file.metadata()?.len().min(MAX_SIZE + 1);
        let mut bytes = Vec::with_capacity(usize::try_from(length).unwrap_or_default());
        file.take(MAX_SIZE + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    match File::open(path).and_then(read) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(system("read", path)(error)),
    }
}

/// The content of an intact file.
struct Unsealed {
    bytes: Vec<u8>,
    writer: Option<String>,
}

/// Reads a file and verifies its header. Returns the content or how the file is damaged; `None` if
/// it does not exist.
fn read_sealed(path: &Path) -> Result<Option<Result<Unsealed, Corruption>>, StoreError> {
    let Some(mut file) = read(path)? else {
        return Ok(None);
    };
    let writer = seal::writer(&file);
    match unseal(&file).map(<[u8]>::len) {
        Err(Corruption::Format(_)) => Err(StoreError::Version {
            path: path.to_owned(),
            writer,
        }),
        other => Ok(Some(other.map(|length| {
            file.drain(..file.len() - length);
            Unsealed {
                bytes: file,
                writer,
            }
        }))),
    }
}

/// Writes a file with mode 0600, and fsyncs it.
fn write(path: &Path, parts: &[&[u8]]) -> Result<(), StoreError> {
    let write = || {
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(path)?;
        for part in parts {
            file.write_all(part)?;
        }
        file.sync_all()
    };
    write().map_err(system("write", path))
}

fn sync_directory(dir: &Path) -> Result<(), StoreError> {
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(system("sync", dir))
}

fn system(verb: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StoreError {
    move |reason| StoreError::System {
        verb,
        path: path.to_owned(),
        reason,
    }
}

#[cfg(test)]
mod tests;
