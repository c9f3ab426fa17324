//! Decides which of a node's Weft pods runs the router, without the API server.
//!
//! The pods share these files beside the router's socket. They may differ in version, so the names
//! must not change. The kernel releases the locks of a pod that dies.
//!
//! ```text
//! router.lock        held by the pod whose router runs
//! successor.lock     held by a new pod that asks for the node
//! standby.lock       held by an old pod that would take the node back
//! predecessor.json   how well the last router worked, until another has matched that
//! ```
//!
//! To have the node is to run its router. A new pod's router is on trial until it has worked as
//! well as the previous one (`trial.rs`). `supervisor.rs` moves a pod between the roles.

use std::fs::{self, File, TryLockError};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use weft_kube::trial::Predecessor;

use super::pod_directory::PodDirectory;

const ROUTER: &str = "router.lock";
const SUCCESSOR: &str = "successor.lock";
const STANDBY: &str = "standby.lock";
const PREDECESSOR: &str = "predecessor.json";
/// The polling interval of a pod that is next in line. It adds to the time for which the node has
/// no router.
const QUICK_POLL: Duration = Duration::from_millis(5);
/// The polling interval of a pod that may wait for days.
const SLOW_POLL: Duration = Duration::from_millis(100);

/// Why a pod waits for the node, by descending priority.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Role {
    /// It is new, and asks for the node once it has read the cluster from the API server.
    Successor,
    /// Its router has worked here.
    Standby,
    /// Its router has not passed its trial, but is better than none.
    LastResort,
}

/// The files that the pods of a node share.
pub(crate) struct Handover(PathBuf);

impl Handover {
    pub(crate) fn beside(socket: &Path) -> Self {
        Self(socket.with_file_name(""))
    }

    /// Waits until this pod may run the router. It may until it closes the returned file.
    pub(crate) async fn acquire(&self, role: Role, pod: &PodDirectory) -> Result<File> {
        // Holding the lock of its role is how a pod shows the others that it is waiting.
        let mut role_lock = None;
        loop {
            if role_lock.is_none() {
                role_lock = match role {
                    Role::Successor if pod.is_synced() => self.try_lock(SUCCESSOR)?,
                    Role::Standby => self.try_lock(STANDBY)?,
                    Role::Successor | Role::LastResort => None,
                };
            }
            let is_next = match role {
                Role::Successor if role_lock.is_some() => true,
                Role::Standby => !self.has_successor(),
                // A successor without its lock, as while the API server is down, displaces no
                // router, but takes a node that no other pod wants.
                Role::Successor | Role::LastResort => !self.has_successor() && !self.has_standby(),
            };
            if is_next && let Some(lock) = self.try_lock(ROUTER)? {
                return Ok(lock);
            }
            let interval = if role_lock.is_some() {
                QUICK_POLL
            } else {
                SLOW_POLL
            };
            tokio::time::sleep(interval).await;
        }
    }

    pub(crate) fn has_successor(&self) -> bool {
        self.is_locked(SUCCESSOR)
    }

    pub(crate) fn has_standby(&self) -> bool {
        self.is_locked(STANDBY)
    }

    pub(crate) fn predecessor(&self) -> Option<Predecessor> {
        serde_json::from_slice(&fs::read(self.0.join(PREDECESSOR)).ok()?).ok()
    }

    pub(crate) fn save_predecessor(&self, predecessor: &Predecessor) {
        let path = self.0.join(PREDECESSOR);
        if let Err(error) = fs::write(&path, serde_json::json!(predecessor).to_string()) {
            let path = path.display();
            tracing::warn!(%error, "cannot write {path}, so the next router has no trial");
        }
    }

    pub(crate) fn forget_predecessor(&self) {
        let _ = fs::remove_file(self.0.join(PREDECESSOR)); // There may be none.
    }

    fn try_lock(&self, name: &str) -> Result<Option<File>> {
        let path = self.0.join(name);
        let failure = || format!("cannot lock {}", path.display());
        // The mode is private, because any user who can open a file can lock it.
        let file = File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(&path)
            .with_context(failure)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error).with_context(failure),
        }
    }

    /// Tests with a shared lock, so that two tests do not see each other.
    fn is_locked(&self, name: &str) -> bool {
        let Ok(file) = File::open(self.0.join(name)) else {
            return false;
        };
        matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock))
    }
}
