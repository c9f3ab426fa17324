//! Launches several hosts as a full mesh and waits for it to converge.

use anyhow::{Context, Result};

use super::{Host, READY_LIMIT, peer};
use crate::{Container, Fabric};

/// Launches every host with all the others as peers, as a DaemonSet does, and waits for the mesh.
/// For hosts like those of the README, use [`super::cluster`].
///
/// # Errors
/// When the mesh does not come up in time.
pub fn mesh(hosts: &mut [Host], arguments: &[&str]) -> Result<()> {
    let addresses: Vec<(String, String)> = hosts
        .iter()
        .map(|host| (host.name.clone(), host.address().to_string()))
        .collect();
    for host in hosts.iter_mut() {
        let others = addresses
            .iter()
            .filter(|(name, _)| *name != host.name)
            .map(|(_, address)| address.as_str());
        let words: Vec<&str> = arguments.iter().copied().chain(others).collect();
        host.launch(&words)?;
    }
    settle(hosts)
}

/// Waits until every host is ready and reaches all the others.
///
/// # Errors
/// On timeout.
pub fn settle(hosts: &mut [Host]) -> Result<()> {
    for host in hosts.iter_mut() {
        host.wait_ready()?;
    }
    for host in hosts.iter() {
        let others: Vec<&str> = hosts
            .iter()
            .filter(|other| other.name != host.name)
            .map(|other| other.name.as_str())
            .collect();
        host.wait_reaches(&others, READY_LIMIT)?;
    }
    Ok(())
}

/// Waits until every host has the IPAM ring. The host that founds a cluster answers its first
/// request before the others have heard of the ring, so a test calls this before it cuts that host
/// off.
///
/// # Errors
/// On timeout.
pub fn wait_ring(hosts: &[Host]) -> Result<()> {
    let has_ring = |status: &serde_json::Value| status["ipam"]["owners"][0].is_object();
    hosts.iter().try_for_each(|host| {
        host.wait_status("it has the ring", READY_LIMIT, has_ring)
            .map(drop)
    })
}

/// Gives every host a container: `c1`, `c2` and so on.
///
/// # Errors
/// When a namespace cannot be made, or a router refuses.
pub fn attach_each(fabric: &Fabric, hosts: &[Host]) -> Result<Vec<Container>> {
    let attached = (1..).zip(hosts).map(|(number, host)| {
        let mut container = fabric.container(&format!("c{number}"))?;
        host.attach(&mut container)?;
        Ok(container)
    });
    attached.collect()
}

/// The nicknames of the relays on the path from one host to another, nearest first.
///
/// # Errors
/// When `from` does not answer, or has no path to `to`.
pub fn relays(from: &Host, to: &Host) -> Result<Vec<String>> {
    let status = from.status()?;
    let entry = peer(&status, to.name()).with_context(|| format!("{} is unknown", to.name()))?;
    let names = entry["path"]
        .as_array()
        .with_context(|| format!("no path: {entry:#}"))?;
    let nickname = |name: &serde_json::Value| {
        let peers = status["peers"].as_array().into_iter().flatten();
        let named = peers.into_iter().find(|peer| peer["name"] == *name);
        named
            .and_then(|peer| peer["nickname"].as_str())
            .unwrap_or("?")
            .to_owned()
    };
    Ok(names.iter().map(nickname).collect())
}
