//! The directory that only the containers of one pod share. During a rollout a node has two pods,
//! and neither may be probed through the other's router, or configure it.
//!
//! ```text
//! probe.sock   answers the readiness probe
//! synced       `kube` has read the cluster from the API server
//! weft.sock    a link to the router's socket while that router is this pod's; `kube` uses no other
//! serving      this pod's router has been able to attach pods, so `plugin` installs the CNI plugin
//! giving-way   the node has no room for the next pod, so this one reports unready (`room.rs`)
//! ```
//!
//! `kube` and `plugin` are containers of the pod, beside the one that runs the router. If
//! `plugin` fails, it leaves the reason in `serving.error`.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use weft_api::{Code, Problem, install_error_file};

const SYNCED: &str = "synced";
const SERVING: &str = "serving";
const GIVING_WAY: &str = "giving-way";

/// The directory of this pod.
#[derive(Clone, Debug)]
pub(crate) struct PodDirectory(pub(crate) PathBuf);

impl PodDirectory {
    pub(crate) fn probe_socket(&self) -> PathBuf {
        self.0.join("probe.sock")
    }

    pub(crate) fn router_socket(&self) -> PathBuf {
        self.0.join("weft.sock")
    }

    pub(crate) fn is_synced(&self) -> bool {
        self.0.join(SYNCED).exists()
    }

    pub(crate) fn mark_synced(&self) -> Result<()> {
        self.mark(SYNCED)
    }

    pub(crate) fn mark_serving(&self) -> Result<()> {
        self.mark(SERVING)
    }

    pub(crate) fn is_giving_way(&self) -> bool {
        self.0.join(GIVING_WAY).exists()
    }

    pub(crate) fn set_giving_way(&self, gives_way: bool) -> Result<()> {
        if gives_way {
            self.mark(GIVING_WAY)
        } else {
            self.remove(&self.0.join(GIVING_WAY))
        }
    }

    /// Reports the error of the container `plugin`, if its last attempt has failed.
    pub(crate) fn install_problem(&self) -> Option<Problem> {
        let error = fs::read_to_string(install_error_file(&self.0.join(SERVING))).ok()?;
        Some(Problem::error(
            Code::CniInstallFailed,
            "plugin",
            format!("the CNI plugin's installation has failed, so pods may not start: {error}"),
            "make that path writable on the node, or correct the DaemonSet's CNI directories; the \
             container `plugin` tries again within five minutes",
        ))
    }

    /// Gives the other containers the router on `socket`.
    pub(crate) fn link_router(&self, socket: &Path) -> Result<()> {
        let target = std::path::absolute(socket)?;
        std::os::unix::fs::symlink(target, self.router_socket()).with_context(|| self.failure())
    }

    /// Takes the router away from the other containers.
    pub(crate) fn unlink_router(&self) -> Result<()> {
        self.remove(&self.router_socket())?;
        self.remove(&self.0.join(SERVING))
    }

    fn remove(&self, path: &Path) -> Result<()> {
        match fs::remove_file(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| self.failure()),
        }
    }

    fn mark(&self, name: &str) -> Result<()> {
        let path = self.0.join(name);
        if path.exists() {
            return Ok(());
        }
        fs::write(path, "").with_context(|| self.failure())
    }

    fn failure(&self) -> String {
        format!("cannot write to {}", self.0.display())
    }
}

#[cfg(test)]
mod tests {
    use weft_testbed::assert_problem;

    use super::*;

    #[test]
    fn the_error_of_the_installer_is_a_problem() {
        let name = format!("weft-kube-pod-{}", std::process::id());
        let pod = PodDirectory(std::env::temp_dir().join(name));
        fs::create_dir(&pod.0).unwrap();
        assert_eq!(pod.install_problem(), None);
        fs::write(pod.0.join("serving.error"), "no space").unwrap();
        let problem = assert_problem(pod.install_problem(), Code::CniInstallFailed);
        assert!(problem.is_error() && problem.message.ends_with("no space"));
        fs::remove_dir_all(&pod.0).unwrap();
    }
}
