//! WireGuard, in the kernel and in user space. The hosts route through it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use weft_tests::deadline;
use weft_tests::process::Process;

use super::peer_program;
use crate::stage::{Stage, run};

const PORT: u16 = 51820;
const MTU: u16 = 1420;

pub(super) fn in_kernel(stage: &mut Stage) -> Result<()> {
    for host in &stage.hosts {
        host.netns()
            .ip("link add name wg0 type wireguard")
            .context("this kernel has no WireGuard")?;
    }
    configure(stage, ["wg0", "wg0"])
}

pub(super) fn in_user_space(stage: &mut Stage) -> Result<()> {
    let program = peer_program("wireguard-go")?;
    let names = interfaces();
    for (host, name) in stage.hosts.iter().zip(&names) {
        let mut daemon = Command::new(&program);
        daemon.args(["-f", name]).env("LOG_LEVEL", "error");
        let log = host.state_dir().with_file_name("wireguard.log");
        stage
            .daemons
            .push(Process::start(host.netns(), daemon, &log)?);
        deadline::until_true("wireguard-go listens", Duration::from_secs(30), || {
            Ok(socket(name).exists())
        })?;
    }
    configure(stage, [&names[0], &names[1]])
}

fn configure(stage: &mut Stage, interfaces: [&str; 2]) -> Result<()> {
    stage.route_containers(MTU)?;
    let private = [
        run(&stage.hosts[0], "wg genkey", "")?,
        run(&stage.hosts[1], "wg genkey", "")?,
    ];
    for (near, far) in [(0, 1), (1, 0)] {
        let (host, interface, subnet) = (&stage.hosts[near], interfaces[near], Stage::subnet(far));
        let public = run(host, "wg pubkey", &private[far])?;
        let peer = format!(
            "peer {public} allowed-ips {subnet} endpoint {}:{PORT}",
            stage.hosts[far].address()
        );
        run(
            host,
            &format!("wg set {interface} listen-port {PORT} private-key /dev/stdin {peer}"),
            &private[near],
        )?;
        host.netns()
            .ip(&format!("link set dev {interface} mtu {MTU} up"))?;
        host.netns()
            .ip(&format!("route add {subnet} dev {interface}"))?;
    }
    Ok(())
}

/// The interfaces of wireguard-go. Their names are also those of files, so they contain our pid.
fn interfaces() -> [String; 2] {
    ['a', 'b'].map(|letter| format!("wb{}{letter}", std::process::id()))
}

fn socket(interface: &str) -> PathBuf {
    Path::new("/var/run/wireguard").join(format!("{interface}.sock"))
}

/// Removes the files that wireguard-go leaves when it is killed.
pub(crate) fn remove_sockets() {
    for interface in interfaces() {
        let _ = std::fs::remove_file(socket(&interface));
    }
}
