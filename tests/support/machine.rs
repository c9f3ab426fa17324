//! A host with its own hostname and system directories, so that Weft runs there with all default paths and flags.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::command::Outcome;
use crate::containerd::{box_dir, leftovers};
use crate::deadline;
use crate::fabric::Fabric;
use crate::host::{self, Host};
use crate::process::Process;

/// How long a command may take.
const LIMIT: Duration = Duration::from_secs(60);

/// Sets the hostname, and mounts private copies of the directories that a user's commands write to. The copy of
/// `/etc` omits the files of other tests, and of a Weft that is installed on this machine. Podman is hidden, because
/// `weft init` would install its plugin into the real `/usr/local/libexec`.
const SETUP: &str = "set -e
hostname \"$1\"
mount -t tmpfs tmpfs /run
mkdir /run/netns /run/etc
cp -a /etc/. /run/etc 2>/dev/null || true
find /run/etc -name '*weft*' -prune -exec rm -rf {} +
mount --bind /run/etc /etc
for dir in /usr/local/bin /var/lib /var/log /root; do mount -t tmpfs tmpfs $dir; done
[ ! -e /usr/bin/podman ] || mount --bind /dev/null /usr/bin/podman
exec sleep infinity";

/// Starts Docker with the cgroup `$cgroup`. Debian has Compose only as a separate program, hence the wrapper.
const START_DOCKER: &str = r#"set -e
rm -f /etc/docker/daemon.json
dockerd --storage-driver vfs --cgroup-parent "$cgroup" &> /var/log/docker.log &
docker=$(command -v docker)
cat > /usr/local/bin/docker <<END
#!/bin/sh
if [ "\$1" = compose ]; then shift; exec docker-compose "\$@"; fi
exec $docker "\$@"
END
chmod +x /usr/local/bin/docker"#;

/// A host on which commands are typed.
#[derive(Debug)]
pub struct Machine {
    host: Host,
    /// PID 1 of the machine. All its other processes die with it.
    _first: Process,
    inside: String,
    /// The cgroup of Docker's containers, which would outlive the machine.
    _cgroup: Option<Cgroup>,
}

#[derive(Debug)]
struct Cgroup {
    home: PathBuf,
    name: String,
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        leftovers::remove(&self.home, &self.name);
    }
}

impl Machine {
    /// Makes this many machines, `host1` and so on, with the addresses 192.0.2.1 and so on.
    ///
    /// # Errors
    /// When the kernel refuses something.
    pub fn several(fabric: &Fabric, count: usize) -> Result<Vec<Self>> {
        (1..).zip(fabric.hosts(count)?).map(|(number, host)| Self::numbered(fabric, host, number)).collect()
    }

    /// Makes a machine with the address 192.0.2.`number`.
    ///
    /// # Errors
    /// When the kernel refuses something.
    pub fn numbered(fabric: &Fabric, host: Host, number: u8) -> Result<Self> {
        host.netns().ip("addr flush dev eth0")?;
        host.netns().ip(&format!("addr add 192.0.2.{number}/24 dev eth0"))?;
        Self::start(fabric, host)
    }

    /// Gives a host its own mount, UTS and PID namespaces.
    ///
    /// # Errors
    /// When the kernel refuses something.
    pub fn start(fabric: &Fabric, host: Host) -> Result<Self> {
        let mut first = Command::new("unshare");
        first.args(["--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]);
        first.args(["sh", "-c", SETUP, "sh", host.name()]);
        let log = fabric.home().join(format!("{}-machine.log", host.name()));
        let first = Process::start(host.netns(), first, &log)?;
        let pid = first.pid();
        let children = PathBuf::from(format!("/proc/{pid}/task/{pid}/children"));
        let ready = || {
            let child = std::fs::read_to_string(&children)?.trim().to_owned();
            let runs = std::fs::read_to_string(format!("/proc/{child}/comm"))?;
            Ok((runs.trim() == "sleep").then_some(child))
        };
        let (inside, _) = deadline::until("the machine is set up", LIMIT, ready)?;
        Ok(Self { host, _first: first, inside, _cgroup: None })
    }

    /// Starts Docker with its default paths and without Weft's plugin, and gives it the image `busybox`.
    ///
    /// # Errors
    /// When Docker does not answer in time.
    pub fn with_docker(self, fabric: &Fabric) -> Result<Self> {
        let home = fabric.home().join(format!("{}-docker", self.host.name()));
        box_dir(&home)?;
        let run = fabric.home().file_name().unwrap_or_default().to_string_lossy();
        let name = format!("/{run}-{}-docker", self.host.name());
        let start = format!("cgroup={name}; {START_DOCKER}");
        let import = format!("tar -C {} -c . | docker import - busybox", home.display());
        let machine = Self { _cgroup: Some(Cgroup { home, name }), ..self };
        machine.run(&start, "")?.success("starting Docker")?;
        deadline::until_true("Docker answers", LIMIT, || Ok(machine.run("docker version", "")?.code == 0))?;
        machine.run(&import, "")?.success("importing the image")?;
        Ok(machine)
    }

    /// The underlying fabric host.
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// Runs a shell command in the directory of Weft's binaries.
    ///
    /// # Errors
    /// When it does not end in time.
    pub fn run(&self, command: &str, input: &str) -> Result<Outcome> {
        let programs = host::binary()?.parent().context("the binary has no parent directory")?.to_path_buf();
        let mut shell = Command::new("nsenter");
        shell.args(["--target", &self.inside, "--mount", "--uts", "--pid"]);
        shell.arg(format!("--wd={}", programs.display())).args(["bash", "-c", command]).env("NO_COLOR", "1");
        for outside in ["DOCKER_HOST", "http_proxy", "ALL_PROXY", "all_proxy"] {
            shell.env_remove(outside);
        }
        self.host.netns().execute(&mut shell, input, LIMIT)
    }
}
