//! Creates the parent directories of a file, and removes them on drop if they are empty.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The directories that were created, innermost first. Dropping this removes those that are empty.
#[derive(Debug, Default)]
pub(crate) struct CreatedDirectories(Vec<PathBuf>);

impl CreatedDirectories {
    /// Creates the directory and its missing parents.
    pub(crate) fn ensure(dir: &Path, mode: u32) -> io::Result<Self> {
        let missing = dir
            .ancestors()
            .take_while(|dir| !dir.as_os_str().is_empty() && fs::symlink_metadata(dir).is_err());
        // The guard comes first, so that it also cleans up after a partial failure.
        let made = Self(missing.map(Path::to_owned).collect());
        fs::DirBuilder::new()
            .recursive(true)
            .mode(mode)
            .create(dir)?;
        Ok(made)
    }

    /// Keeps the directories, even if they are empty.
    pub(crate) fn keep(&mut self) {
        self.0.clear();
    }
}

impl Drop for CreatedDirectories {
    fn drop(&mut self) {
        for dir in &self.0 {
            // `remove_dir` fails on a non-empty directory, which is left in place as intended.
            let _ = fs::remove_dir(dir);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_testbed::Directory;

    #[test]
    fn new_directories_are_removed_unless_they_are_used_or_kept() {
        let root = Directory::new();
        let inner = root.path().join("a/b");
        drop(CreatedDirectories::ensure(&inner, 0o700).unwrap());
        assert!(!root.path().join("a").exists() && root.path().exists());

        let made = CreatedDirectories::ensure(&inner, 0o700).unwrap();
        fs::write(root.path().join("a/file"), "").unwrap();
        drop(made);
        assert!(!inner.exists() && root.path().join("a/file").exists());

        let mut made = CreatedDirectories::ensure(&inner, 0o700).unwrap();
        made.keep();
        drop(made);
        assert!(inner.exists());
    }
}
