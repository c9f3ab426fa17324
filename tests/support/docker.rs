//! A real Docker on a host of the fabric, with our plugin beside it.
//!
//! ```text
//!   host1 (namespace)                         host2
//!   dockerd ── weft-docker ── weft            weft ── weft-docker ── dockerd       each with a
//!     containers                                                       containers  /run of its own
//! ```
//!
//! All its files are in the test's directory. Dropping the [`Docker`] removes its shims, mounts and
//! cgroups.

mod installed;

pub use installed::InstalledDocker;

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::Signal;

use crate::command::Outcome;
use crate::containerd::{box_dir, leftovers};
use crate::fabric::Fabric;
use crate::host::{self, Host};
use crate::netns::Netns;
use crate::process::Process;
use crate::{command, deadline};

/// The timeouts for Docker to start and to stop.
const START: Duration = Duration::from_secs(60);
const END: Duration = Duration::from_secs(15);
/// How long a command may take.
const COMMAND: Duration = Duration::from_secs(60);

/// The image that every [`Docker`] has: busybox.
pub const IMAGE: &str = "box:1";

/// Runs a program with this host's own `/run`, where Docker looks for plugins, and without the
/// machine's settings for Docker.
const OWN_RUN: &str = "mount --make-rprivate / && mount --bind \"$1/resolv.conf\" /etc/resolv.conf \
                       && mount --bind \"$1\" /run && mount -t tmpfs tmpfs /etc/docker && shift && \
                       exec \"$@\"";

/// A running Docker.
#[derive(Debug)]
pub struct Docker {
    daemon: Process,
    plugin: Process,
    netns: Netns,
    router: PathBuf,
    home: PathBuf,
    log: PathBuf,
    cgroup: String,
    flags: &'static [&'static str],
    /// The daemon's mount namespace, in which a restart with `live-restore` finds its containers.
    mounts: Option<File>,
}

impl Docker {
    /// Starts Docker and the plugin on a host. [`Self::wait`] waits until they answer.
    ///
    /// # Errors
    /// When a program is missing.
    pub fn start(fabric: &Fabric, host: &Host) -> Result<Self> {
        Self::start_with_resolver(fabric, host, Path::new("/etc/resolv.conf"))
    }

    /// Like [`Self::start`], with this file as Docker's `/etc/resolv.conf`.
    ///
    /// # Errors
    /// When a program is missing.
    pub fn start_with_resolver(fabric: &Fabric, host: &Host, resolver: &Path) -> Result<Self> {
        Self::start_with(fabric, host, resolver, &[])
    }

    /// Like [`Self::start_with_resolver`], with these further flags for `dockerd`.
    ///
    /// # Errors
    /// When a program is missing.
    pub fn start_with(
        fabric: &Fabric,
        host: &Host,
        resolver: &Path,
        flags: &'static [&'static str],
    ) -> Result<Self> {
        let home = fabric.home().join(format!("{}-docker", host.name()));
        std::fs::create_dir_all(home.join("run"))?;
        std::fs::copy(resolver, home.join("run/resolv.conf"))?;
        let run = fabric
            .home()
            .file_name()
            .unwrap_or_default()
            .to_string_lossy();
        let cgroup = format!("/{run}-{}-docker", host.name());
        let daemon = start_daemon(host.netns(), &home, &cgroup, flags, None)?;
        let log = home.with_file_name(format!("{}-weft-docker.log", host.name()));
        let (netns, router) = (host.netns().clone(), host.socket());
        let plugin = start_plugin(&netns, &home, &router, &log)?;
        Ok(Self {
            daemon,
            plugin,
            netns,
            router,
            home,
            log,
            cgroup,
            flags,
            mounts: None,
        })
    }

    /// Waits until Docker answers, and gives it [`IMAGE`].
    ///
    /// # Errors
    /// When it does not answer in time.
    pub fn wait(&self) -> Result<()> {
        deadline::until_true("Docker answers", START, || {
            Ok(self.docker(&["version"])?.code == 0)
        })?;
        let (dir, tar) = (self.home.join("box"), self.home.join("box.tar"));
        box_dir(&dir)?;
        let mut archive = Command::new("tar");
        archive.arg("-C").arg(&dir).arg("-cf").arg(&tar).arg(".");
        command::run(&mut archive, "", COMMAND)?.success("tar")?;
        self.expect(&[
            "import",
            tar.to_str().context("a path that is not text")?,
            IMAGE,
        ])
        .map(drop)
    }

    /// The address of Docker's API, as in `DOCKER_HOST`.
    pub fn url(&self) -> String {
        format!("unix://{}/run/docker.sock", self.home.display())
    }

    /// Runs a command of Docker's client.
    ///
    /// # Errors
    /// When it times out. A non-zero exit code is part of the [`Outcome`], not an error.
    pub fn docker(&self, words: &[&str]) -> Result<Outcome> {
        let mut docker = Command::new("docker");
        docker.arg("--host").arg(self.url()).args(words);
        command::run(&mut docker, "", COMMAND)
    }

    /// Runs `docker-compose` with this file.
    ///
    /// # Errors
    /// When it fails, or does not end in time.
    pub fn compose(&self, file: &Path, words: &[&str]) -> Result<String> {
        let mut compose = Command::new("docker-compose");
        compose.arg("--host").arg(self.url());
        compose
            .arg("--file")
            .arg(file)
            .args(["--project-name", "shop"])
            .args(words);
        command::run(&mut compose, "", COMMAND)?
            .success(&format!("docker-compose {}", words.join(" ")))
    }

    /// Runs `docker-compose` with the files in this directory.
    ///
    /// # Errors
    /// When it fails, or does not end in time.
    pub fn compose_in(&self, directory: &Path, words: &str) -> Result<String> {
        let mut compose = Command::new("docker-compose");
        compose.current_dir(directory).arg("--host").arg(self.url());
        compose.args(words.split_whitespace());
        command::run(&mut compose, "", COMMAND)?.success(&format!("docker-compose {words}"))
    }

    /// Whether the daemon has at least this version.
    ///
    /// # Errors
    /// When it does not answer.
    pub fn is_at_least(&self, version: &[u32]) -> Result<bool> {
        let own = self.expect(&["version", "--format", "{{.Server.Version}}"])?;
        let numbers = own.split(['.', '+', '-']);
        let numbers = numbers.map_while(|part| part.parse::<u32>().ok());
        Ok(numbers.ge(version.iter().copied()))
    }

    /// Runs a command of Docker's client that must succeed, and returns what it printed.
    ///
    /// # Errors
    /// When its exit code is not 0.
    pub fn expect(&self, words: &[&str]) -> Result<String> {
        let printed = self
            .docker(words)?
            .success(&format!("docker {}", words.join(" ")))?;
        Ok(printed.trim_end().to_owned())
    }

    /// Stops Docker and starts it again, without waiting until it answers.
    ///
    /// # Errors
    /// When it does not stop in time.
    pub fn restart(&mut self) -> Result<()> {
        if self.flags.contains(&"--live-restore") {
            self.mounts = Some(File::open(format!("/proc/{}/ns/mnt", self.daemon.pid()))?);
        }
        self.daemon.signal(Signal::SIGTERM)?;
        self.daemon.wait(START)?;
        let mounts = self.mounts.as_ref();
        self.daemon = start_daemon(&self.netns, &self.home, &self.cgroup, self.flags, mounts)?;
        Ok(())
    }

    /// Kills the plugin with SIGKILL.
    pub fn kill_plugin(&mut self) {
        self.plugin.kill();
    }

    /// Stops the plugin with SIGTERM, as systemd does.
    ///
    /// # Errors
    /// When it does not end.
    pub fn stop_plugin(&mut self) -> Result<()> {
        self.plugin.signal(Signal::SIGTERM)?;
        self.plugin.wait(Duration::from_secs(30)).map(drop)
    }

    /// Kills the plugin with SIGKILL and starts it again.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn restart_plugin(&mut self) -> Result<()> {
        self.plugin.kill();
        self.plugin = start_plugin(&self.netns, &self.home, &self.router, &self.log)?;
        Ok(())
    }
}

fn with_own_run(home: &Path, program: &Path) -> Command {
    let mut command = Command::new("unshare");
    command
        .args(["--mount", "sh", "-c", OWN_RUN, "sh"])
        .arg(home.join("run"))
        .arg(program);
    command
}

fn start_daemon(
    netns: &Netns,
    home: &Path,
    cgroup: &str,
    flags: &[&str],
    mounts: Option<&File>,
) -> Result<Process> {
    let mut dockerd = with_own_run(home, Path::new("dockerd"));
    if let Some(mounts) = mounts {
        let path = format!("/proc/{}/fd/{}", std::process::id(), mounts.as_raw_fd());
        dockerd = Command::new("nsenter");
        dockerd.arg(format!("--mount={path}")).arg("dockerd");
    }
    dockerd.args([
        "--host",
        "unix:///run/docker.sock",
        "--pidfile",
        "/run/docker.pid",
    ]);
    dockerd.args(["--storage-driver", "vfs", "--cgroup-parent", cgroup]);
    dockerd.args(flags);
    dockerd
        .arg("--data-root")
        .arg(home.join("data"))
        .arg("--exec-root")
        .arg(home.join("exec"));
    Process::start(netns, dockerd, &home.with_extension("log"))
}

/// Starts `weft-docker`: `WEFT_DOCKER_BIN`, or the one beside `weft`.
fn start_plugin(netns: &Netns, home: &Path, router: &Path, log: &Path) -> Result<Process> {
    let named = std::env::var_os("WEFT_DOCKER_BIN").map(PathBuf::from);
    let program = named.map_or_else(
        || Ok(host::binary()?.with_file_name("weft-docker")),
        anyhow::Ok,
    )?;
    let mut plugin = with_own_run(home, &program);
    plugin.arg("--socket").arg(router);
    Process::start(netns, plugin, log)
}

impl Drop for Docker {
    fn drop(&mut self) {
        if self.daemon.signal(Signal::SIGTERM).is_ok() {
            let _ = self.daemon.wait(END);
        }
        self.daemon.kill();
        leftovers::remove(&self.home, &self.cgroup);
    }
}
