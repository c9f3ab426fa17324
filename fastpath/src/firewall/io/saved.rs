//! Finds the files of the host's saved ruleset that have copies of our tables.
//!
//! `firewall::saved` explains why such copies are harmful, and builds the warning.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::firewall::saved::begins_our_table;
use crate::names::BridgeName;

/// The files that distributions load at boot, and the directories that those include.
const FILES: [&str; 3] = [
    "/etc/nftables.conf",
    "/etc/nftables.nft",
    "/etc/sysconfig/nftables.conf",
];
const DIRECTORIES: [&str; 2] = ["/etc/nftables", "/etc/nftables.d"];

/// The saved ruleset. A file that the router may not read counts as empty.
#[derive(Default)]
pub(super) struct SavedRuleset {
    /// The modification time and length of each file when it was read.
    versions: BTreeMap<PathBuf, (SystemTime, u64)>,
    /// The files that have a table of our bridge.
    pub(super) copies: Vec<PathBuf>,
}

impl SavedRuleset {
    /// Reads the files again if one was modified. Returns whether `copies` has changed.
    pub(super) fn update(&mut self, bridge: &BridgeName) -> bool {
        let included = DIRECTORIES
            .into_iter()
            .flat_map(fs::read_dir)
            .flatten()
            .flatten();
        let paths = included
            .map(|entry| entry.path())
            .chain(FILES.map(PathBuf::from));
        let versions = paths.filter_map(|path| version(&path)).collect();
        if self.versions == versions {
            return false;
        }
        self.versions = versions;
        let copies = self
            .versions
            .keys()
            .filter(|path| has_our_table(path, bridge))
            .cloned()
            .collect();
        let has_changed = self.copies != copies;
        self.copies = copies;
        has_changed
    }
}

fn version(path: &Path) -> Option<(PathBuf, (SystemTime, u64))> {
    let metadata = fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
    // Symbolic links are resolved, because the remedy's `sed -i` would replace one by a file.
    let path = fs::canonicalize(path).ok()?;
    Some((path, (metadata.modified().ok()?, metadata.len())))
}

fn has_our_table(path: &Path, bridge: &BridgeName) -> bool {
    let Ok(file) = File::open(path) else {
        return false;
    };
    let mut lines = BufReader::new(file).split(b'\n').map_while(Result::ok);
    lines.any(|line| begins_our_table(&String::from_utf8_lossy(&line), bridge))
}
