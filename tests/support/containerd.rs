//! A real container runtime on a fabric host: Debian's containerd, with all its files in the test's
//! directory.
//!
//! ```text
//!   host1 (namespace)                     host2
//!   containerd ── CRI ── test ── CRI ── containerd
//!     pod  pod                             pod
//!
//!   Each host has its own root, state, socket, images and CNI directories.
//!   Pods are started by runc, and connected by what /cni/net.d says.
//! ```
//!
//! Each instance acts as one node. Dropping a [`Containerd`] removes its shims, mounts and cgroups.
//! The next test run removes the leftovers of a killed one.

mod cri;
mod image;
pub(crate) mod leftovers;
mod messages;
mod pod;

pub use cri::Cri;
pub(crate) use image::box_dir;
pub use image::{BOX, import};
pub use pod::{ContainerSpec, Pod, PodSpec};

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Once;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::cni::Conflist;
use crate::fabric::Fabric;
use crate::netns::Netns;
use crate::process::Process;
use crate::{command, deadline};

/// How long containerd may take until it answers.
const START: Duration = Duration::from_secs(20);
/// Where Debian keeps the reference plugins.
const REFERENCE: &str = "/usr/lib/cni";

static SWEPT: Once = Once::new();

/// A running containerd.
#[derive(Debug)]
pub struct Containerd {
    process: Process,
    cri: Cri,
    home: PathBuf,
    cgroup: String,
}

impl Containerd {
    /// Starts one in a host's namespace. Its plugins are the reference ones; there is no network
    /// until [`Self::set_network`].
    ///
    /// # Errors
    /// When a program is missing, or containerd does not come up.
    pub fn start(fabric: &Fabric, name: &str, netns: &Netns) -> Result<Self> {
        check_prerequisites()?;
        SWEPT.call_once(leftovers::sweep);
        let home = fabric.home().join(format!("{name}-cd"));
        for dir in ["cni/bin", "cni/net.d", "root", "state", "pods"] {
            std::fs::create_dir_all(home.join(dir))?;
        }
        for plugin in std::fs::read_dir(REFERENCE)
            .context("no reference plugins")?
            .flatten()
        {
            let name = plugin.file_name();
            // `weft cni install` may have been tried on this machine.
            if !name.to_string_lossy().starts_with("weft") {
                std::os::unix::fs::symlink(plugin.path(), home.join("cni/bin").join(name))?;
            }
        }
        std::fs::write(home.join("config.toml"), configuration(&home))?;
        let mut containerd = Command::new("containerd");
        containerd.arg("--config").arg(home.join("config.toml"));
        let log = fabric.home().join(format!("{name}-containerd.log"));
        let process = Process::start(netns, containerd, &log)?;
        let socket = home.join("c.sock");
        let connected = deadline::until("containerd answers", START, || {
            let cri = Cri::connect(&socket)?;
            cri.conditions()?;
            Ok(Some(cri))
        });
        let (cri, _) = connected?;
        let run = home
            .parent()
            .and_then(Path::file_name)
            .unwrap_or_default()
            .to_string_lossy();
        let cgroup = format!("/{run}-{name}");
        let this = Self {
            process,
            cri,
            home,
            cgroup,
        };
        image::import_box(&this)?;
        Ok(this)
    }

    /// The directory that holds all its files.
    pub fn home(&self) -> &Path {
        &self.home
    }

    /// Where it looks for plugins.
    pub fn plugins(&self) -> PathBuf {
        self.home.join("cni/bin")
    }

    /// Where it looks for network configurations.
    pub fn networks(&self) -> PathBuf {
        self.home.join("cni/net.d")
    }

    /// Creates a directory private to this host, in place of its `/run` or `/var/lib`.
    ///
    /// # Errors
    /// When it cannot be made.
    pub fn dir(&self, name: &str) -> Result<PathBuf> {
        let dir = self.home.join(name);
        std::fs::create_dir_all(&dir)?;
        Ok(dir)
    }

    /// The CRI client.
    pub fn cri(&self) -> &Cri {
        &self.cri
    }

    /// The parent of all its pods' cgroups.
    pub(crate) fn cgroup(&self) -> String {
        self.cgroup.clone()
    }

    /// Sets the network configuration for later pods, and waits until containerd has loaded it.
    ///
    /// # Errors
    /// When containerd does not take it.
    pub fn set_network(&self, list: &Conflist) -> Result<()> {
        list.write(&self.networks().join("10-test.conflist"))?;
        self.wait_network(Duration::from_secs(10))
    }

    /// Waits until containerd says that its network is ready.
    ///
    /// # Errors
    /// When it does not in time.
    pub fn wait_network(&self, limit: Duration) -> Result<()> {
        let mut last = Vec::new();
        let waited = deadline::until_true("NetworkReady", limit, || {
            last = self.cri.conditions()?;
            Ok(last
                .iter()
                .any(|(name, holds, _)| name == "NetworkReady" && *holds))
        });
        waited.map(drop).with_context(|| format!("{last:?}"))
    }

    /// Runs a pod's sandbox, which runs ADD.
    ///
    /// # Errors
    /// When containerd refuses, for instance because ADD failed.
    pub fn pod(&self, spec: &PodSpec) -> Result<Pod<'_>> {
        Pod::run(self, spec)
    }

    /// Runs a pod with one container of the harness' own image that runs this script.
    ///
    /// # Errors
    /// As [`Self::pod`].
    pub fn shell(&self, spec: &PodSpec, script: &str) -> Result<(Pod<'_>, String)> {
        let pod = self.pod(spec)?;
        let container = pod.start(&ContainerSpec::shell(script))?;
        Ok((pod, container))
    }

    /// Runs `ctr` against it.
    pub(crate) fn ctr(&self, words: &[&str]) -> Result<String> {
        let mut ctr = Command::new("ctr");
        ctr.arg("--address")
            .arg(self.home.join("c.sock"))
            .args(["-n", "k8s.io"])
            .args(words);
        command::run(&mut ctr, "", Duration::from_secs(60))?
            .success(&format!("ctr {}", words.join(" ")))
    }
}

impl Drop for Containerd {
    fn drop(&mut self) {
        for pod in self.cri.pods().unwrap_or_default() {
            let _ = self.cri.remove_pod(&pod);
        }
        self.process.kill();
        leftovers::remove(&self.home, &self.cgroup);
    }
}

/// Checks the prerequisites, so that a missing one gives a clear error.
fn check_prerequisites() -> Result<()> {
    for tool in [
        "containerd",
        "ctr",
        "runc",
        "busybox",
        "iptables",
        "tar",
        "sha256sum",
    ] {
        let dirs = [
            "/usr/local/bin",
            "/usr/local/sbin",
            "/usr/bin",
            "/usr/sbin",
            "/bin",
            "/sbin",
        ];
        let found = dirs.iter().any(|dir| Path::new(dir).join(tool).exists());
        ensure!(
            found,
            "no {tool}: tests/scripts/setup.sh installs what the tests need"
        );
    }
    ensure!(
        Path::new(REFERENCE).join("portmap").exists(),
        "no {REFERENCE}/portmap: run tests/scripts/setup.sh"
    );
    let map = std::fs::read_to_string("/proc/self/uid_map")?;
    ensure!(
        map.split_whitespace().eq(["0", "0", "4294967295"]),
        "containerd needs the machine's own root, not that of a user namespace"
    );
    Ok(())
}

/// Keeps all paths under the test's directory and listens only on the Unix socket. Uses the native
/// snapshotter, because overlayfs cannot be stacked on overlayfs.
fn configuration(home: &Path) -> String {
    let home = home.display();
    let cri = "plugins.\"io.containerd.grpc.v1.cri\"";
    format!(
        "version = 2\n\
         root = \"{home}/root\"\n\
         state = \"{home}/state\"\n\
         oom_score = 0\n\
         [grpc]\n\
         address = \"{home}/c.sock\"\n\
         [plugins.\"io.containerd.internal.v1.opt\"]\n\
         path = \"{home}/opt\"\n\
         [{cri}]\n\
         sandbox_image = \"{BOX}\"\n\
         restrict_oom_score_adj = true\n\
         disable_tcp_service = true\n\
         netns_mounts_under_state_dir = true\n\
         [{cri}.cni]\n\
         bin_dir = \"{home}/cni/bin\"\n\
         conf_dir = \"{home}/cni/net.d\"\n\
         max_conf_num = 1\n\
         [{cri}.containerd]\n\
         snapshotter = \"native\"\n\
         default_runtime_name = \"runc\"\n\
         [{cri}.containerd.runtimes.runc]\n\
         runtime_type = \"io.containerd.runc.v2\"\n"
    )
}
