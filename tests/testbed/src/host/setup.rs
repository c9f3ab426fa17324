//! Sets hosts up as users do: with `weft init`, `weft token` and `weft join`.
//!
//! Each host has its config file in the test's directory, so these commands install nothing on
//! this machine. The test then acts as the service manager: the router is its child, and
//! [`Host::launch`] starts it again from that file.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};

use super::{CLIENT_LIMIT, Host, settle};

/// Runs a command, and stops the router that it has detached. `$0` is the router's lock file.
const THEN_STOP: &str = r#""$@" && kill "$(cat "$0")" && flock "$0" true"#;

/// Makes an encrypted cluster whose only admin is the first host. Every host gets the `flags`.
///
/// # Errors
/// When a command fails, or the mesh does not come up in time.
pub fn cluster(hosts: &mut [Host], flags: &[&str]) -> Result<()> {
    let (admin, members) = hosts.split_first_mut().context("a cluster needs a host")?;
    admin.init(flags)?;
    for member in members {
        member.join(admin, flags)?;
    }
    settle(hosts)
}

impl Host {
    /// Founds a cluster with `weft init`, and waits until the router is ready.
    ///
    /// # Errors
    /// When the command fails, or on timeout.
    pub fn init(&mut self, flags: &[&str]) -> Result<()> {
        self.set_up(&["init"], flags, "")
    }

    /// Joins as a member, with a new token of `admin`.
    ///
    /// # Errors
    /// When a command fails, or on timeout.
    pub fn join(&mut self, admin: &Self, flags: &[&str]) -> Result<()> {
        self.join_with(&admin.expect(&["token"])?, flags)
    }

    /// Runs `weft join` with this token, and waits until the router is ready.
    ///
    /// # Errors
    /// When the command fails, or on timeout.
    pub fn join_with(&mut self, token: &str, flags: &[&str]) -> Result<()> {
        self.set_up(&["join", "-"], flags, token)
    }

    /// The directory that stands for `/etc/weft`.
    pub fn config_dir(&self) -> PathBuf {
        self.home.join("etc")
    }

    /// Whether `weft init` or `weft join` has written a config file.
    pub fn is_set_up(&self) -> bool {
        self.config().exists()
    }

    pub(super) fn config(&self) -> PathBuf {
        self.config_dir().join("weft.toml")
    }

    fn set_up(&mut self, command: &[&str], flags: &[&str], input: &str) -> Result<()> {
        // In a PID namespace, the detached router cannot outlive the command.
        let mut weft = Command::new("unshare");
        weft.args([
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
            "sh",
            "-c",
            THEN_STOP,
        ]);
        weft.arg(self.state_dir().join("lock"))
            .arg(self.binary()?)
            .args(command);
        weft.arg("--config").arg(self.config());
        weft.arg("--socket").arg(self.socket());
        weft.arg("--state-dir").arg(self.state_dir());
        weft.args(["--nickname", &self.name]).args(flags);
        let outcome = self.netns.execute(&mut weft, input, CLIENT_LIMIT)?;
        outcome.success(&format!("weft {} on {}", command[0], self.name))?;
        self.launch(&[])?;
        self.wait_ready().map(drop)
    }
}
