//! The Debian programs for tests of a LAN, which `setup.sh` has unpacked: OpenSSH,
//! keepalived, dnsmasq, Avahi and Cyclone DDS.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::process::Process;
use crate::{Container, Fabric};

const ROOT: &str = "/opt/weft-tests/lan";

/// Returns the shell command after which the programs are found.
///
/// # Errors
/// When they were not unpacked.
pub fn environment() -> Result<String> {
    ensure!(
        Path::new(ROOT).exists(),
        "{ROOT} is missing: run `tests/scripts/setup.sh test-all`"
    );
    let libraries = format!("{ROOT}/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    Ok(format!(
        "export PATH={ROOT}/usr/sbin:{ROOT}/usr/bin:$PATH LD_LIBRARY_PATH={libraries}"
    ))
}

/// Starts a shell script in a container, with an empty `/run`. All its processes end when the
/// result is dropped.
///
/// # Errors
/// When the programs were not unpacked, or the shell cannot be started.
pub fn start(fabric: &Fabric, container: &Container, script: &str) -> Result<Process> {
    let mut shell = Command::new("unshare");
    shell.args([
        "--mount",
        "--pid",
        "--fork",
        "--kill-child",
        "--mount-proc",
        "sh",
        "-ec",
    ]);
    // The shell stays, because a server that changes its credentials would no longer die with its
    // parent.
    shell.arg(format!(
        "{}; mount -n -t tmpfs tmpfs /run\n{script}\nexit",
        environment()?
    ));
    Process::start(
        container.netns(),
        shell,
        &fabric.home().join(format!("{}.log", container.name())),
    )
}
