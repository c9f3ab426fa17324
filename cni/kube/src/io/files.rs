//! The state files that survive a restart: the router's config, range, IPv6 prefix and cluster ID,
//! and this cluster's peers (one per line).

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};

const SETTINGS: &str = "weft.toml";
const RANGE: &str = "range";
const IPV6_PREFIX: &str = "ipv6-prefix";
const CLUSTER_ID: &str = "cluster-id";
const MEMBERS: &str = "members";
/// Polling interval while waiting for the first config file.
const INTERVAL: Duration = Duration::from_millis(50);

/// The contents of the files that depend on a pod's settings. During a rollout, the node's new Weft
/// pod overwrites them. The old pod restores them if it has to run the router again.
pub(crate) struct Snapshot {
    settings: String,
    range: String,
}

/// The state directory.
#[derive(Clone, Debug)]
pub(crate) struct Files(PathBuf);

impl Files {
    /// Keeps the state files in `directory`, which is created on the first write.
    pub(crate) fn new(directory: PathBuf) -> Self {
        Self(directory)
    }

    /// The config file for `weft launch --config`; empty if none was saved.
    pub(crate) fn settings(&self) -> Result<String> {
        read(&self.0.join(SETTINGS))
    }

    pub(crate) fn settings_path(&self) -> PathBuf {
        self.0.join(SETTINGS)
    }

    /// Waits until the config file exists.
    pub(crate) async fn wait_for_settings(&self) -> Result<()> {
        if self.settings()?.is_empty() {
            tracing::info!(
                "waiting for the first settings; if this lasts, see the log of the container `kube`"
            );
        }
        while self.settings()?.is_empty() {
            tokio::time::sleep(INTERVAL).await;
        }
        Ok(())
    }

    pub(crate) fn save_settings(&self, settings: &str) -> Result<()> {
        self.write(SETTINGS, settings)
    }

    /// The saved pod range, which the router uses if `WEFT_RANGE` is unset; empty if none was
    /// saved.
    pub(crate) fn range(&self) -> Result<String> {
        read(&self.0.join(RANGE))
    }

    pub(crate) fn save_range(&self, range: &str) -> Result<()> {
        self.write(RANGE, range)
    }

    /// The recorded IPv6 prefix, which the router uses if `WEFT_IPV6_PREFIX` is unset; empty if the
    /// cluster has none.
    pub(crate) fn ipv6_prefix(&self) -> Result<String> {
        read(&self.0.join(IPV6_PREFIX))
    }

    pub(crate) fn save_ipv6_prefix(&self, prefix: &str) -> Result<()> {
        self.write(IPV6_PREFIX, prefix)
    }

    /// The recorded cluster ID; empty if none was saved.
    pub(crate) fn cluster_id(&self) -> Result<String> {
        read(&self.0.join(CLUSTER_ID))
    }

    pub(crate) fn save_cluster_id(&self, id: &str) -> Result<()> {
        self.write(CLUSTER_ID, id)
    }

    /// The peers that run or ran on nodes of this cluster.
    pub(crate) fn members(&self) -> Result<BTreeSet<String>> {
        Ok(read(&self.0.join(MEMBERS))?
            .lines()
            .map(str::to_owned)
            .collect())
    }

    pub(crate) fn save_members(&self, members: &BTreeSet<String>) -> Result<()> {
        let lines: String = members
            .iter()
            .flat_map(|member| [member.as_str(), "\n"])
            .collect();
        self.write(MEMBERS, &lines)
    }

    pub(crate) fn snapshot(&self) -> Result<Snapshot> {
        Ok(Snapshot {
            settings: self.settings()?,
            range: self.range()?,
        })
    }

    pub(crate) fn restore(&self, snapshot: &Snapshot) -> Result<()> {
        self.save_settings(&snapshot.settings)?;
        self.save_range(&snapshot.range)
    }

    /// Replaces a file atomically, because the router may read it at any time.
    fn write(&self, name: &str, text: &str) -> Result<()> {
        let path = self.0.join(name);
        let temporary = self.0.join(format!("{name}.new"));
        let failure = || format!("cannot write {}", path.display());
        fs::create_dir_all(&self.0).with_context(failure)?;
        fs::write(&temporary, text).with_context(failure)?;
        fs::rename(&temporary, &path).with_context(failure)
    }
}

/// Removes a directory recursively, if it exists.
pub(crate) fn remove(directory: &Path) -> Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other.with_context(|| format!("cannot remove {}", directory.display())),
    }
}

/// Reads a file. A missing one counts as empty.
fn read(path: &Path) -> Result<String> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        other => other.with_context(|| format!("cannot read {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_saved_is_read_again() {
        let directory = std::env::temp_dir().join(format!("weft-kube-{}", std::process::id()));
        let files = Files::new(directory.join("kube"));
        assert_eq!(
            (files.settings().unwrap(), files.members().unwrap()),
            (String::new(), BTreeSet::new())
        );
        let (settings, members) = (
            "site = \"a\"\n",
            BTreeSet::from(["p1", "p2"].map(str::to_owned)),
        );
        files.save_settings(settings).unwrap();
        files.save_members(&members).unwrap();
        assert_eq!(
            (files.settings().unwrap().as_str(), files.members().unwrap()),
            (settings, members)
        );
        remove(&directory).unwrap();
        remove(&directory).unwrap();
        assert!(!directory.exists());
    }
}
