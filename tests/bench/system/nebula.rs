//! Nebula, with its offloads on and a firewall that admits everything. The hosts route through it.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use weft_tests::process::Process;

use super::peer_program;
use crate::stage::Stage;

const PORT: u16 = 4242;
const MTU: u16 = 1440;
const SOCKET_BUFFER: usize = 8 << 20;

/// Returns the version of the binary.
pub(crate) fn version() -> Result<String> {
    let output = Command::new(peer_program("nebula")?)
        .arg("-version")
        .output()?;
    ensure!(output.status.success(), "nebula -version has failed");
    let printed = String::from_utf8(output.stdout)?;
    Ok(printed.trim_start_matches("Version:").trim().to_owned())
}

pub(super) fn connect(stage: &mut Stage) -> Result<()> {
    stage.route_containers(MTU)?;
    certify(stage, "ca -name bench")?;
    for (near, far) in [(0, 1), (1, 0)] {
        let (host, address) = (&stage.hosts[near], address(near));
        let subnet = Stage::subnet(near);
        certify(
            stage,
            &format!("sign -name {near} -ip {address}/24 -subnets {subnet}"),
        )?;
        let mut daemon = Command::new(peer_program("nebula")?);
        daemon.arg("-config").arg(write_config(stage, near, far)?);
        let log = host.state_dir().with_file_name("nebula.log");
        stage
            .daemons
            .push(Process::start(host.netns(), daemon, &log)?);
    }
    Ok(())
}

/// The address of a host in Nebula's own network.
fn address(host: usize) -> String {
    format!("10.78.0.{}", host + 1)
}

/// Runs `nebula-cert`, which keeps its files in the current directory.
fn certify(stage: &Stage, words: &str) -> Result<String> {
    let mut command = Command::new(peer_program("nebula-cert")?);
    command
        .args(words.split(' '))
        .current_dir(stage.fabric.home());
    let netns = stage.fabric.netns();
    netns
        .execute(&mut command, "", Duration::from_secs(20))?
        .success(words)
}

fn write_config(stage: &Stage, near: usize, far: usize) -> Result<PathBuf> {
    let file = |name: &str| stage.fabric.home().join(name);
    let everything = json!([
        {"port": "any", "proto": "any", "host": "any", "local_cidr": "0.0.0.0/0"}
    ]);
    let config = json!({
        "pki": {
            "ca": file("ca.crt"),
            "cert": file(&format!("{near}.crt")),
            "key": file(&format!("{near}.key")),
        },
        "static_host_map": {address(far): [format!("{}:{PORT}", stage.hosts[far].address())]},
        "listen": {
            "host": stage.hosts[near].address(),
            "port": PORT,
            "udp_offloads": true,
            "read_buffer": SOCKET_BUFFER,
            "write_buffer": SOCKET_BUFFER,
        },
        "tun": {
            "mtu": MTU,
            "use_offloads": true,
            "unsafe_routes": [{"route": Stage::subnet(far), "via": address(far)}],
        },
        "firewall": {"inbound": everything, "outbound": everything},
    });
    let path = file(&format!("{near}.yml"));
    std::fs::write(&path, config.to_string())?;
    Ok(path)
}
