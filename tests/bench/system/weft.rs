//! This build, launched and attached as its users do it.

use anyhow::{Context, Result, ensure};
use weft_tests::host::{connection, mesh, settle, wait_all_on};

use crate::stage::Stage;

pub(crate) const SECRET: &str = "a secret of the bench, as good as any";

/// Routers without a secret, which must select this datapath.
pub(super) fn clear(stage: &mut Stage, arguments: &[&str], datapath: &str) -> Result<()> {
    mesh(&mut stage.hosts, arguments)?;
    attach(stage, datapath)
}

/// Routers with a secret.
pub(crate) fn encrypted(stage: &mut Stage, arguments: &[&str]) -> Result<()> {
    stage
        .hosts
        .iter_mut()
        .for_each(|host| host.set_secret(SECRET));
    mesh(&mut stage.hosts, arguments)?;
    attach(stage, "sleeve")
}

/// Sites with one gateway in each. Their session and their frames share one UDP port.
pub(super) fn gateways(stage: &mut Stage) -> Result<()> {
    let rate = stage
        .uplink_megabits
        .map(|megabits| format!("--uplink-rate={megabits}mbit"));
    let east: Vec<&str> = ["--gateway", "--site", "east"]
        .into_iter()
        .chain(rate.as_deref())
        .collect();
    let first = format!("quic://{}", stage.hosts[0].address());
    stage
        .hosts
        .iter_mut()
        .for_each(|host| host.set_secret(SECRET));
    stage.hosts[0].launch(&east)?;
    let rate = stage
        .downlink_megabits
        .map(|megabits| format!("--downlink-rate={megabits}mbit"));
    stage.hosts[1].launch(&Vec::from_iter(
        ["--gateway", "--site", "west", &first]
            .into_iter()
            .chain(rate.as_deref()),
    ))?;
    let second = format!("quic://{}", stage.hosts[1].address());
    if let Some(shop) = stage.hosts.get_mut(2) {
        shop.launch(&["--gateway", "--site", "shop", &first, &second])?;
    }
    settle(&mut stage.hosts)?;
    attach(stage, "sleeve")
}

fn attach(stage: &mut Stage, datapath: &str) -> Result<()> {
    for (host, container) in stage.hosts.iter().zip(&mut stage.containers) {
        host.attach(container)?;
    }
    wait_all_on(&stage.hosts, datapath)
}

/// Fails unless both routers use this datapath.
pub(super) fn is_on(stage: &Stage, datapath: &str) -> Result<()> {
    for (near, far) in [(0, 1), (1, 0)] {
        let status = stage.hosts[near].status()?;
        let found =
            connection(&status, stage.hosts[far].name()).context("the routers have no session")?;
        ensure!(
            found["datapath"] == datapath,
            "the datapath is {}, because: {}",
            found["datapath"],
            found["reason"]
        );
    }
    Ok(())
}

/// The cipher that sleeve selects on this CPU.
pub(crate) fn cipher() -> &'static str {
    use weft_sleeve::suite::Suite;
    if weft_sleeve::io::dataplane::accepted_suites().contains(Suite::Aes) {
        "AES-256-GCM"
    } else {
        "ChaCha20-Poly1305"
    }
}
