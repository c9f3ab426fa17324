//! A host with its own hostname and system directories, on which Weft runs with all default paths.
//!
//! Commands are typed into a shell, as the guides give them. A test that has to control the
//! router's process uses [`Host::init`] and [`Host::join`] instead.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::command::{self, Outcome};
use crate::deadline;
use crate::fabric::Fabric;
use crate::host::{self, Host};
use crate::netns::Netns;
use crate::process::Process;

/// How long a command may take.
const LIMIT: Duration = Duration::from_secs(60);
/// The variables that would lead a command out of the machine.
const FOREIGN_VARIABLES: [&str; 7] = [
    "DOCKER_HOST",
    "http_proxy",
    "ALL_PROXY",
    "all_proxy",
    "WEFT_CONFIG",
    "WEFT_SOCKET",
    "WEFT_STATE_DIR",
];
/// A VIP is the only /32 on the NIC.
const POWER_OFF: &str = "lock=/var/lib/weft/lock; flock -n $lock true || kill -KILL $(cat $lock)
    flock $lock true; nft flush ruleset; rm -r /run/weft
    for link in $(ip -brief link | cut -d' ' -f1 | cut -d@ -f1 | grep -vx 'lo\\|eth0'); do
        ip link del $link
    done
    for vip in $(ip -brief address show eth0 | grep -o '[0-9.]*/32'); do
        ip address del $vip dev eth0
    done";

/// A host on which commands are typed.
#[derive(Debug)]
pub struct Machine {
    host: Host,
    /// The parent of the machine's PID 1. All processes of the machine die with it.
    unshare: Process,
    pid: u32,
}

impl Machine {
    /// Makes this many machines, `host1` and so on, with the addresses 192.0.2.1 and so on.
    ///
    /// # Errors
    /// When the kernel refuses something.
    pub fn several(fabric: &Fabric, count: usize) -> Result<Vec<Self>> {
        (1..)
            .zip(fabric.hosts(count)?)
            .map(|(number, host)| Self::numbered(fabric, host, number))
            .collect()
    }

    /// Makes a machine with the address 192.0.2.`number`.
    ///
    /// # Errors
    /// When the kernel refuses something.
    pub fn numbered(fabric: &Fabric, host: Host, number: u8) -> Result<Self> {
        host.netns().ip("addr flush dev eth0")?;
        host.netns()
            .ip(&format!("addr add 192.0.2.{number}/24 dev eth0"))?;
        Self::start(fabric, host)
    }

    /// Gives a host its own mount, UTS and PID namespaces.
    ///
    /// # Errors
    /// When the kernel refuses something.
    pub fn start(fabric: &Fabric, host: Host) -> Result<Self> {
        let shared = shared_directory(fabric)?;
        let mut unshare = in_clean_environment("unshare");
        unshare.args([
            "--mount",
            "--uts",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
        ]);
        unshare
            .args(["bash", "init.sh", host.name()])
            .arg(host::binary()?);
        unshare.current_dir(&shared).env("NO_COLOR", "1");
        let log = fabric.home().join(format!("{}-machine.log", host.name()));
        let mut unshare = Process::start(host.netns(), unshare, &log)?;

        let pipe = shared.join(host.name());
        deadline::until_true("the machine boots", LIMIT, || {
            Ok(pipe.exists() || unshare.ended()?.is_some())
        })?;
        ensure!(
            pipe.exists(),
            "{} does not boot: {}",
            host.name(),
            fs::read_to_string(&log)?
        );
        let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", unshare.pid()))?;
        let machine = Self {
            host,
            unshare,
            pid: children.trim().parse()?,
        };
        symlink(
            machine.path(weft_api::DEFAULT_SOCKET),
            machine.host.socket(),
        )?;
        Ok(machine)
    }

    /// The host on the fabric. Its status is that of the machine's router.
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// The machine's PID 1, as this process sees it.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Returns the namespace that `ip netns add NAME` has made on the machine.
    ///
    /// # Errors
    /// When there is none.
    pub fn netns(&self, name: &str) -> Result<Netns> {
        Netns::of_file(name, &self.path(&format!("/run/netns/{name}")))
    }

    /// Returns a command that runs Bash on the machine, in the directory of Weft's binaries.
    ///
    /// # Errors
    /// When there is no `weft` binary.
    pub fn bash(&self) -> Result<Command> {
        let binary = host::binary()?;
        let directory = binary
            .parent()
            .context("the binary has no parent directory")?;
        let mut bash = in_clean_environment("nsenter");
        bash.args([
            "--target",
            &self.pid.to_string(),
            "--mount",
            "--uts",
            "--pid",
            "--net",
        ]);
        bash.arg(format!("--wd={}", directory.display()))
            .arg("bash");
        Ok(bash)
    }

    /// Runs a line in [`Self::bash`].
    ///
    /// # Errors
    /// When it does not end in time.
    pub fn run(&self, line: &str, input: &str) -> Result<Outcome> {
        command::run(
            self.bash()?.args(["-c", line]).env("NO_COLOR", "1"),
            input,
            LIMIT,
        )
    }

    /// Runs a line that must succeed, and returns its standard output.
    ///
    /// # Errors
    /// When its exit code is not 0.
    pub fn shell(&self, line: &str) -> Result<String> {
        self.run(line, "")?.success(line)
    }

    /// Kills the router, if it runs, and removes what it has in the kernel.
    ///
    /// # Errors
    /// When the shell does not end in time.
    pub fn power_off(&self) -> Result<()> {
        self.run(POWER_OFF, "").map(drop)
    }

    /// Powers the machine off, and erases all that Weft and the user have written.
    ///
    /// # Errors
    /// When the shell fails.
    pub fn lose_disk(&self) -> Result<()> {
        self.power_off()?;
        self.shell("rm -rf /etc/weft /var/lib/weft /usr/local/bin/* /root/*")
            .map(drop)
    }

    /// Translates an absolute path on the machine into one for this process.
    fn path(&self, inside: &str) -> PathBuf {
        format!("/proc/{}/root{inside}", self.pid).into()
    }
}

impl Drop for Machine {
    /// Saves the router's log, which a failed scenario prints.
    fn drop(&mut self) {
        let saved = self
            .unshare
            .log()
            .with_file_name(format!("{}.log", self.host.name()));
        let _ = fs::copy(self.path("/var/log/weft.log"), saved);
    }
}

/// Returns the directory that every machine of a fabric has as `/run/fabric`.
fn shared_directory(fabric: &Fabric) -> Result<PathBuf> {
    let shared = fabric.home().join("machines");
    if !shared.exists() {
        fs::create_dir(&shared)?;
        fs::write(shared.join("init.sh"), include_str!("machine/init.sh"))?;
        fs::write(shared.join("ssh.sh"), include_str!("machine/ssh.sh"))?;
    }
    Ok(shared)
}

fn in_clean_environment(program: &str) -> Command {
    let mut command = Command::new(program);
    let path = std::env::var("PATH").unwrap_or_default();
    command.env("PATH", format!("/run/bin:/usr/local/bin:{path}"));
    for variable in FOREIGN_VARIABLES {
        command.env_remove(variable);
    }
    command
}
