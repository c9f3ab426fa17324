//! Weft's CNI plugin on a host with a running router: its binary, its network configuration, and
//! leak checks.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{Conflist, Runtime};
use crate::deadline;
use crate::fabric::Fabric;
use crate::host::{self, Host};

/// The `weft-net` binary: `WEFT_NET_BIN`, or the one beside `weft`.
///
/// # Errors
/// When there is none.
pub fn binary() -> Result<PathBuf> {
    if let Some(named) = std::env::var_os("WEFT_NET_BIN") {
        return std::fs::canonicalize(&named)
            .with_context(|| format!("WEFT_NET_BIN: {}", named.display()));
    }
    let beside = host::binary()?.with_file_name("weft-net");
    ensure!(
        beside.is_file(),
        "no weft-net binary: set WEFT_NET_BIN, or build it: `cargo build -p weft-cni --features \
         faults`"
    );
    Ok(beside)
}

/// A directory that holds the plugin under both its names, as installed.
///
/// # Errors
/// When there is no binary.
pub fn plugins(fabric: &Fabric) -> Result<PathBuf> {
    let dir = fabric.home().join("cni-bin");
    if !dir.exists() {
        link(&dir, &binary()?)?;
    }
    Ok(dir)
}

/// Creates a directory with symlinks to `binary` under both plugin names.
///
/// # Errors
/// When the file system refuses.
pub fn link(dir: &Path, binary: &Path) -> Result<()> {
    std::fs::create_dir_all(dir)?;
    for name in ["weft-net", "weft-ipam"] {
        std::os::unix::fs::symlink(binary, dir.join(name))
            .with_context(|| format!("{}", dir.display()))?;
    }
    Ok(())
}

/// A runtime on a host that finds our plugin first.
///
/// # Errors
/// When there is no binary.
pub fn runtime(fabric: &Fabric, host: &Host) -> Result<Runtime> {
    Ok(Runtime::new(host.netns(), &[&plugins(fabric)?]))
}

/// Launches a host, waits until its router is ready, and creates a runtime on it.
///
/// # Errors
/// When the router does not come up, or there is no binary.
pub fn serving(fabric: &Fabric) -> Result<(Host, Runtime)> {
    let mut host = fabric.host("host1")?;
    host.launch(&[])?;
    host.wait_ready()?;
    let runtime = runtime(fabric, &host)?;
    Ok((host, runtime))
}

/// A minimal network configuration that names only the socket of the host's router.
///
/// # Errors
/// Never in practice: the generated list is valid.
pub fn network(host: &Host, version: &str) -> Result<Conflist> {
    network_with(host, version, json!({}))
}

/// As [`network`], with further keys for the plugin.
///
/// # Errors
/// When they are not an object.
pub fn network_with(host: &Host, version: &str, further: Value) -> Result<Conflist> {
    let mut plugin = json!({"type": "weft-net", "socket": host.socket()});
    let keys = plugin.as_object_mut().context("it is an object")?;
    keys.extend(
        further
            .as_object()
            .context("further keys are an object")?
            .clone(),
    );
    Ok(Conflist::of(version, "weft", json!([plugin]))?)
}

/// The resources that pods hold on a host. Two snapshots are equal if nothing leaked between them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holdings {
    /// Addresses in use.
    pub used: u64,
    /// Attachments, by id.
    pub attachments: BTreeSet<String>,
    /// Links in the host's namespace, by name.
    pub links: BTreeSet<String>,
    /// Pending operations that the router has not yet processed.
    pub notes: usize,
}

impl Holdings {
    /// Takes a snapshot.
    ///
    /// # Errors
    /// When no router answers.
    pub fn of(host: &Host) -> Result<Self> {
        let status = host.status()?;
        let attachments = status["attachments"].as_array().into_iter().flatten();
        let links = host.netns().ip("-o link")?;
        let names = links
            .lines()
            .filter_map(|line| line.split_whitespace().nth(1));
        Ok(Self {
            used: status["ipam"]["used"].as_u64().context("no ipam.used")?,
            attachments: attachments
                .filter_map(|one| one["id"].as_str().map(str::to_owned))
                .collect(),
            links: names
                .map(|name| name.trim_end_matches(':').to_owned())
                .collect(),
            notes: std::fs::read_dir(weft_api::pending_directory(&host.socket()))
                .map_or(0, Iterator::count),
        })
    }

    /// Waits until the host's resources match this snapshot again.
    ///
    /// # Errors
    /// When it is not in time; the message shows both.
    pub fn wait_again(&self, host: &Host, limit: Duration) -> Result<Duration> {
        let mut last = None;
        let waited = deadline::until_true("nothing has leaked", limit, || {
            let now = Self::of(host)?;
            let same = now == *self;
            last = Some(now);
            Ok(same)
        });
        waited.with_context(|| format!("before: {self:?}\nnow: {last:?}"))
    }
}
