//! Creates files, and lists them in the file `installed` beside the config file.
//!
//! A path is listed before it is created, and only if it did not exist. So a failed call and
//! `weft uninstall` remove exactly what Weft has added, even after an interruption.
//!
//! A file that is replaced or removed (*retired*) stays as `.NAME.old` until the router runs with
//! the new one. If that exists when a command begins, an earlier one was interrupted, and the
//! router may still need its restart.

use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};

/// The name of the list, which has one path per line.
const LIST: &str = "installed";
/// The name of the lock file, which exists while a command runs. The directory itself is not the
/// lock, because any user could hold that and block these commands.
const LOCK: &str = "installed.lock";

/// The files and directories that Weft has created. Holding it locks the config directory.
pub(super) struct Installed {
    directory: PathBuf,
    /// Whether the directory is removed on drop, if it is empty.
    is_own_directory: bool,
    paths: Vec<PathBuf>,
    /// The files that this command has changed, in order.
    changed: Vec<(PathBuf, Undo)>,
    lock: File,
}

/// How the change of a file is taken back.
enum Undo {
    Remove,
    RestoreBackup,
}

impl Installed {
    /// Creates and locks the config directory, and reads the list.
    pub(super) fn open(directory: &Path) -> Result<Self> {
        let is_own_directory = !directory.exists();
        if is_own_directory {
            create_directory(directory)?;
        }
        let lock = lock(&directory.join(LOCK))?;
        // From here on, `Drop` removes the lock file after an error.
        let mut installed = Self {
            directory: directory.to_owned(),
            is_own_directory,
            paths: Vec::new(),
            changed: Vec::new(),
            lock,
        };
        check_is_trusted(&directory.join(LIST))?;
        installed.paths = read(&directory.join(LIST))?
            .unwrap_or_default()
            .lines()
            .map(PathBuf::from)
            .collect();
        Ok(installed)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.paths.is_empty()
    }

    pub(super) fn contains(&self, path: &Path) -> bool {
        self.paths.iter().any(|listed| listed == path)
    }

    /// Creates a file and its parent directories, unless it exists. Returns whether it is new.
    pub(super) fn create(&mut self, path: &Path, content: impl Read, mode: u32) -> Result<bool> {
        let missing: Vec<&Path> = path
            .ancestors()
            .take_while(|path| fs::symlink_metadata(path).is_err())
            .collect();
        let [file, directories @ ..] = missing.as_slice() else {
            return Ok(false);
        };
        for directory in directories.iter().rev() {
            self.add(directory)?;
            create_directory(directory)?;
        }
        self.add(file)?;
        replace(file, content, mode)?;
        Ok(true)
    }

    /// Gives a file this content, until [`Self::restore`]. A new one gets `mode`. Returns whether
    /// it has changed.
    pub(super) fn put(&mut self, path: &Path, content: &[u8], mode: u32) -> Result<bool> {
        if self.create(path, content, mode)? {
            self.changed.push((path.to_owned(), Undo::Remove));
            return Ok(true);
        }

        let shown = path.display();
        let backup = beside(path, "old");
        let is_same = fs::read(path).with_context(|| format!("cannot read {shown}"))? == content;
        // A leftover backup counts as a change: the command that made it was interrupted.
        if is_same && !backup.exists() {
            return Ok(false);
        }
        ensure!(
            !path.is_symlink(),
            "{shown} is a symbolic link; change the file that it leads to yourself"
        );
        // The leftover backup of a program is the last build that is known to work. Other files
        // may have been edited since, and a rollback must not lose that.
        let is_program = mode & 0o111 != 0;
        let keeps_backup = is_program && backup.is_file();
        if !keeps_backup {
            remove_file(&backup)?;
            fs::hard_link(path, &backup)
                .with_context(|| format!("cannot keep a copy of {shown}"))?;
        }
        self.changed.push((path.to_owned(), Undo::RestoreBackup));
        replace(path, content, mode)?;
        Ok(true)
    }

    /// Removes a file if Weft has created it, until [`Self::restore`]. Returns whether that is a
    /// change.
    pub(super) fn retire(&mut self, path: &Path) -> Result<bool> {
        if !self.contains(path) || path.is_symlink() {
            return Ok(false);
        }
        let backup = beside(path, "old");
        if path.exists() {
            remove_file(&backup)?;
            fs::rename(path, &backup)
                .with_context(|| format!("cannot remove {}", path.display()))?;
        } else if !backup.exists() {
            return Ok(false);
        }
        self.changed.push((path.to_owned(), Undo::RestoreBackup));
        Ok(true)
    }

    /// Returns the files that [`Self::put`] and [`Self::retire`] have changed.
    pub(super) fn changed(&self) -> impl Iterator<Item = &Path> {
        self.changed.iter().map(|(path, _)| path.as_path())
    }

    /// Makes the changes final.
    pub(super) fn commit(&mut self) -> Result<()> {
        for (path, _) in self.changed.drain(..) {
            remove_file(&beside(&path, "old"))?;
        }

        // A later file at the path of one that is gone is not Weft's.
        let listed = self.paths.len();
        self.paths.retain(|path| path.exists());
        if self.paths.len() == listed {
            Ok(())
        } else {
            self.write_list()
        }
    }

    /// Takes the changes back. It only renames and removes files, so it also works on a full disk.
    pub(super) fn restore(&mut self) -> Result<()> {
        while let Some((path, undo)) = self.changed.pop() {
            match undo {
                Undo::Remove => remove_file(&path)?,
                Undo::RestoreBackup => {
                    let backup = beside(&path, "old");
                    fs::rename(&backup, &path)
                        .with_context(|| format!("cannot restore {}", path.display()))?;
                    // A rename does nothing if both names are links to one file.
                    remove_file(&backup)?;
                }
            }
        }
        Ok(())
    }

    fn add(&mut self, path: &Path) -> Result<()> {
        self.paths.push(path.to_owned());
        self.write_list()
    }

    fn write_list(&self) -> Result<()> {
        let text: String = self
            .paths
            .iter()
            .map(|path| format!("{}\n", path.display()))
            .collect();
        replace(&self.directory.join(LIST), text.as_bytes(), 0o644)
    }

    /// Removes everything that is listed, and the list. A directory stays if other programs have
    /// put files into it.
    pub(super) fn remove_all(mut self) -> Result<()> {
        for path in self.paths.iter().rev() {
            if path.is_dir() {
                let _ = fs::remove_dir(path);
            } else {
                remove(path)?;
            }
        }
        // The list does not say who created the config directory, so its name decides.
        self.is_own_directory |= self.directory.ends_with("weft");
        remove(&self.directory.join(LIST))
    }
}

impl Drop for Installed {
    fn drop(&mut self) {
        let _ = fs::remove_file(self.directory.join(LOCK));
        if self.is_own_directory {
            let _ = fs::remove_dir(&self.directory);
        }
        // Closing the file would not release the lock while a forked child shares the descriptor.
        let _ = self.lock.unlock();
    }
}

/// Refuses a list that another user could have written, because `weft uninstall` deletes what it
/// names.
fn check_is_trusted(list: &Path) -> Result<()> {
    let Ok(found) = fs::symlink_metadata(list) else {
        return Ok(());
    };
    let is_ours = found.uid() == nix::unistd::geteuid().as_raw();
    let others_can_write = found.mode() & (libc::S_IWGRP | libc::S_IWOTH) != 0;
    ensure!(
        found.is_file() && is_ours && !others_can_write,
        "{} names the files that `weft uninstall` deletes, but other users can change it; check \
         it, and make it a regular file that only root can write",
        list.display()
    );
    Ok(())
}

/// Locks a file that only its owner can open, without waiting.
fn lock(path: &Path) -> Result<File> {
    const BUSY: &str = "another `weft init`, `join` or `uninstall` is running";
    let shown = path.display();
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .custom_flags(libc::O_NOFOLLOW)
        .open(path)
        .with_context(|| format!("cannot open {shown}"))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => bail!(BUSY),
        Err(TryLockError::Error(error)) => bail!("cannot lock {shown}: {error}"),
    }
    // The previous holder removes the file before it unlocks it. A lock on that unlinked file would
    // not exclude a command that creates a new one.
    ensure!(file.metadata()?.nlink() > 0, BUSY);
    Ok(file)
}

/// Creates a directory that the user of the service can read, whatever the umask is.
fn create_directory(path: &Path) -> Result<()> {
    let created = fs::create_dir(path)
        .and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o755)));
    created.with_context(|| format!("cannot create the directory {}", path.display()))
}

/// Reads a text file; `None` if it does not exist.
pub(super) fn read(path: &Path) -> Result<Option<String>> {
    match weft_program::file::read(path, crate::config_file::LIMIT) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => read
            .map(Some)
            .with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Returns the path of a hidden file that belongs to `path`.
fn beside(path: &Path, suffix: &str) -> PathBuf {
    path.with_file_name(format!(
        ".{}.{suffix}",
        path.file_name().unwrap_or_default().display()
    ))
}

/// Writes a file atomically and durably. An existing one keeps its owner and mode, and a new one
/// gets `mode`. A symbolic link or a device at `path` is an error.
pub(super) fn replace(path: &Path, mut content: impl Read, mode: u32) -> Result<()> {
    let shown = path.display();
    let found = fs::symlink_metadata(path).ok();
    ensure!(
        found.as_ref().is_none_or(fs::Metadata::is_file),
        "{shown} is not a regular file"
    );
    let mode = found.as_ref().map_or(mode, |found| found.mode() & 0o777);
    let temporary = beside(path, "new");
    remove_file(&temporary)?;

    let mut write = || {
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&temporary)?;
        if let Some(found) = &found {
            std::os::unix::fs::fchown(&file, Some(found.uid()), Some(found.gid()))?;
        }
        io::copy(&mut content, &mut file)?;
        // The umask has applied to the mode of `open`.
        file.set_permissions(Permissions::from_mode(mode))?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        // A rename is durable only once its directory is synced.
        if let Some(directory) = path.parent() {
            File::open(directory)?.sync_all()?;
        }
        io::Result::Ok(())
    };
    let written = write();
    if written.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    written.with_context(|| format!("cannot write {shown}"))
}

/// Removes a file, and what an interrupted command has left of it.
pub(super) fn remove(path: &Path) -> Result<()> {
    remove_file(&beside(path, "new"))?;
    remove_file(&beside(path, "old"))?;
    remove_file(path)
}

/// Removes a regular file. Anything else at `path` was not created by Weft, and stays.
fn remove_file(path: &Path) -> Result<()> {
    if fs::symlink_metadata(path).is_ok_and(|found| found.is_file()) {
        fs::remove_file(path).with_context(|| format!("cannot remove {}", path.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_users_can_open_nothing_whose_lock_blocks_a_command() {
        let root = weft_testbed::Directory::new();
        let directory = File::open(root.path()).unwrap();
        directory.lock().unwrap();
        let installed = Installed::open(root.path()).unwrap();
        assert_eq!(installed.lock.metadata().unwrap().mode() & 0o777, 0o600);
    }

    #[test]
    fn a_list_that_others_can_write_is_refused() {
        let root = weft_testbed::Directory::new();
        replace(&root.path().join(LIST), &b"/etc/passwd\n"[..], 0o666).unwrap();
        assert!(Installed::open(root.path()).is_err());
    }

    #[test]
    fn changes_are_taken_back_or_finished_by_the_next_command() {
        let root = weft_testbed::Directory::new();
        let [old, new] = ["old", "new"].map(|name| root.path().join(name));
        replace(&old, &b"1"[..], 0o640).unwrap();
        let mut installed = Installed::open(root.path()).unwrap();
        assert!(!installed.put(&old, b"1", 0o600).unwrap());
        assert!(installed.put(&old, b"2", 0o600).unwrap());
        assert!(installed.put(&new, b"2", 0o600).unwrap());
        assert_eq!(fs::metadata(&old).unwrap().mode() & 0o777, 0o640);
        installed.restore().unwrap();
        assert_eq!(fs::read(&old).unwrap(), b"1");
        assert!(!new.exists());

        installed.put(&old, b"2", 0o600).unwrap();
        drop(installed);
        let mut installed = Installed::open(root.path()).unwrap();
        assert!(
            installed.put(&old, b"2", 0o600).unwrap(),
            "the interrupted change still counts"
        );
        installed.commit().unwrap();
        assert!(!installed.put(&old, b"2", 0o600).unwrap());
    }

    #[test]
    fn a_retried_upgrade_rolls_back_to_the_build_before_the_first_attempt() {
        let root = weft_testbed::Directory::new();
        let program = root.path().join("weft");
        replace(&program, &b"1"[..], 0o755).unwrap();
        let mut interrupted = Installed::open(root.path()).unwrap();
        interrupted.put(&program, b"2", 0o755).unwrap();
        drop(interrupted);

        let mut retried = Installed::open(root.path()).unwrap();
        retried.put(&program, b"2", 0o755).unwrap();
        retried.restore().unwrap();
        assert_eq!(fs::read(&program).unwrap(), b"1");
    }

    #[test]
    fn only_a_created_file_is_retired_and_its_path_is_then_forgotten() {
        let root = weft_testbed::Directory::new();
        let [own, foreign] = ["own", "foreign"].map(|name| root.path().join(name));
        fs::write(&foreign, "").unwrap();
        let mut installed = Installed::open(root.path()).unwrap();
        installed.create(&own, &b"1"[..], 0o600).unwrap();
        assert!(!installed.retire(&foreign).unwrap());
        assert!(installed.retire(&own).unwrap());
        assert!(foreign.exists() && !own.exists());
        installed.restore().unwrap();
        assert_eq!(fs::read(&own).unwrap(), b"1");

        installed.retire(&own).unwrap();
        drop(installed);
        let mut installed = Installed::open(root.path()).unwrap();
        assert!(
            installed.retire(&own).unwrap(),
            "the interrupted change still counts"
        );
        installed.commit().unwrap();
        drop(installed);
        assert!(!Installed::open(root.path()).unwrap().contains(&own));
    }

    #[test]
    fn a_later_command_removes_what_was_created_and_nothing_else() {
        let root = weft_testbed::Directory::new();
        let [etc, old, new, shared] =
            ["weft", "old", "a/b/new", "c/new"].map(|name| root.path().join(name));
        fs::write(&old, "old").unwrap();
        let mut installed = Installed::open(&etc).unwrap();
        assert!(Installed::open(&etc).is_err(), "the directory is locked");
        for (path, is_new) in [(&old, false), (&new, true), (&new, false), (&shared, true)] {
            assert_eq!(installed.create(path, &b"new"[..], 0o600).unwrap(), is_new);
        }
        assert_eq!(
            fs::metadata(&new).unwrap().permissions().mode() & 0o777,
            0o600
        );
        drop(installed);

        fs::write(shared.with_file_name("foreign"), "").unwrap();
        Installed::open(&etc).unwrap().remove_all().unwrap();
        assert_eq!(fs::read_to_string(&old).unwrap(), "old");
        assert!(!etc.exists() && !root.path().join("a").exists());
        assert!(!shared.exists() && shared.with_file_name("foreign").exists());
    }
}
