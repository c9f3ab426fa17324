//! Installs the netavark plugin, and creates and removes Weft's networks with the `podman` command.
//!
//! The plugin is a script that runs `weft-net`, so an upgrade leaves no stale copy.

use std::path::Path;

use anyhow::{Result, ensure};

use super::docker::NETWORK;
use super::files::Installed;
use super::systemd::run;

/// Where netavark looks for the driver `weft`.
const PLUGIN: &str = "/usr/local/libexec/netavark/weft";
const BINARIES: [&str; 2] = ["/usr/bin/podman", "/usr/local/bin/podman"];

pub(super) fn is_installed() -> bool {
    BINARIES.iter().any(|path| Path::new(path).is_file())
}

/// Installs the plugin and creates the network, and adds a line to `changes` for each that was
/// missing.
pub(super) fn set_up(
    binary: &Path,
    socket: &Path,
    installed: &mut Installed,
    changes: &mut Vec<String>,
) -> Result<String> {
    let version = podman(&["--version"])?;
    let major = version
        .split([' ', '.'])
        .find_map(|word| word.parse::<u32>().ok());
    if major.is_none_or(|major| major < 5) {
        return Ok(
            "Podman is not set up: before version 5, it needs `weft cni install`".to_owned(),
        );
    }
    ensure!(
        binary.exists(),
        "{} is missing; copy it from the archive",
        binary.display()
    );

    let script = format!(
        "#!/bin/sh\nexec {} netavark {} \"$@\"\n",
        quoted(binary),
        quoted(socket)
    );
    if installed.put(Path::new(PLUGIN), script.as_bytes(), 0o755)? {
        changes.push("installed the Podman plugin".to_owned());
    }
    installed.commit()?;
    if !networks()?.lines().any(|name| name == NETWORK) {
        podman(&["network", "create", "--driver", "weft", NETWORK])?;
        changes.push(format!("created the Podman network '{NETWORK}'"));
    }
    Ok(format!("Podman can use the network '{NETWORK}'"))
}

/// Removes the networks that use the plugin, and returns a line for each. Their containers keep
/// running.
pub(super) fn remove_networks(installed: &Installed) -> Result<Vec<String>> {
    if !is_installed() || !installed.contains(Path::new(PLUGIN)) {
        return Ok(Vec::new());
    }

    let mut lines = Vec::new();
    for network in networks()?.lines() {
        let filter = format!("--filter=network={network}");
        for container in podman(&["ps", "--all", "--quiet", &filter])?.lines() {
            // The error is ignored, because this fails for the members of a pod. If a container
            // stays connected, `network rm` fails and names it.
            let _ = podman(&["network", "disconnect", "--force", network, container]);
        }
        podman(&["network", "rm", network])?;
        lines.push(format!("removed the Podman network '{network}'"));
    }
    Ok(lines)
}

/// Returns the names of the networks that use the plugin, one per line.
fn networks() -> Result<String> {
    podman(&["network", "ls", "--quiet", "--filter=driver=weft"])
}

/// Runs this host's Podman, whatever connection the user has selected. It runs under `timeout`,
/// because Podman waits for its locks without a limit.
fn podman(words: &[&str]) -> Result<String> {
    let mut argv = vec!["timeout", "--kill-after=10", "90"];
    argv.extend(["podman", "--remote=false"]);
    argv.extend(words);
    run(&argv)
}

/// Quotes a path for a POSIX shell.
fn quoted(path: &Path) -> String {
    format!("'{}'", path.display().to_string().replace('\'', r"'\''"))
}
