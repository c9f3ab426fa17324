//! Reads a host's kernel state: links by ifindex, and the FDBs of its bridge and VXLAN device.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::netns::Netns;
use crate::{Container, deadline, frames};

/// Kernel state that must not change while a router is stopped. The ifindexes reveal links that
/// were recreated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Kernel {
    /// The index of every link.
    pub links: BTreeMap<String, u32>,
    /// The FDB entries that a router wrote, as `bridge fdb` shows them. Excludes those learned on
    /// container ports.
    pub written: BTreeSet<String>,
}

impl Kernel {
    /// Takes a snapshot of a namespace.
    ///
    /// # Errors
    /// When `ip` or `bridge` fails.
    pub fn look(netns: &Netns) -> Result<Self> {
        let by_a_router =
            |entry: &String| entry.contains("permanent") || entry.contains(" dev weft-");
        let written = forwarding(netns)?.into_iter().filter(by_a_router);
        // Multicast addresses that a device listens to come and go with sockets.
        let written =
            written.filter(|entry| !entry.starts_with("33:33:") && !entry.starts_with("01:00:5e:"));
        Ok(Self {
            links: links(netns)?,
            written: written.collect(),
        })
    }
}

/// The index of every link.
///
/// # Errors
/// When `ip` fails.
pub fn links(netns: &Netns) -> Result<BTreeMap<String, u32>> {
    let listed = netns.ip("-o link")?;
    let entry = |line: &str| -> Option<(String, u32)> {
        let mut parts = line.split(": ");
        let index = parts.next()?.trim().parse().ok()?;
        Some((parts.next()?.split('@').next()?.to_owned(), index))
    };
    listed
        .lines()
        .map(|line| entry(line).with_context(|| format!("ip said: {line}")))
        .collect()
}

/// Every FDB entry, as `bridge fdb` shows it.
///
/// # Errors
/// When `bridge` fails.
pub fn forwarding(netns: &Netns) -> Result<Vec<String>> {
    let mut bridge = Command::new("bridge");
    let shown = netns.execute(bridge.args(["fdb", "show"]), "", Duration::from_secs(10))?;
    let shown = shown.success("bridge fdb show")?;
    Ok(shown
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect())
}

/// Waits until the FDBs of a host's bridge and VXLAN device both have a remote container. A ping
/// does not show that, because frames to an unknown address are flooded.
///
/// # Errors
/// When the entries are missing after five seconds.
pub fn wait_for_fdb(host: &Netns, remote: &Container) -> Result<()> {
    let mac = frames::mac_of(remote.netns(), "eth0")?;
    let start = mac.map(|byte| format!("{byte:02x}")).join(":") + " dev weft-vx ";
    deadline::until_true("the FDBs have a container", Duration::from_secs(5), || {
        let mut entries = forwarding(host)?;
        entries.retain(|entry| entry.starts_with(&start));
        Ok(entries.len() == 2)
    })
    .map(drop)
}

/// Runs `bridge` with space-separated arguments, to change state without the router's knowledge.
///
/// # Errors
/// When `bridge` fails.
pub fn bridge(netns: &Netns, words: &str) -> Result<()> {
    let mut bridge = Command::new("bridge");
    let bridge = bridge.args(words.split_whitespace());
    netns
        .execute(bridge, "", Duration::from_secs(10))?
        .success(&format!("bridge {words}"))
        .map(drop)
}

/// Loads nftables rules into the namespace, as an administrator would.
///
/// # Errors
/// When `nft` fails.
pub fn nft(netns: &Netns, rules: &str) -> Result<String> {
    let mut nft = Command::new("nft");
    netns
        .execute(nft.args(["-f", "-"]), rules, Duration::from_secs(10))?
        .success("nft")
}

/// Checks that `nft` names the fields of all rules, and that a host which has just booted can load
/// what it prints.
///
/// # Errors
/// When a rule has an unexpected offset, or `nft` fails.
pub fn check_saved_ruleset(netns: &Netns) -> Result<()> {
    // Six fields for which `nft` has no name, and three matches that come before the protocol's
    // because they are cheaper.
    const UNNAMED: [&str; 9] = [
        "@th,64,128",
        "@th,208,48",
        "@th,64,8",
        "@th,96,104",
        "@th,64,32",
        "@nh,368,8",
        "@nh,0,32",
        "@nh,96,8",
        "@nh,128,8",
    ];
    let saved = nft(netns, "list ruleset\n")?;
    let is_offset =
        |word: &str| word.starts_with('@') && word.contains(',') && !UNNAMED.contains(&word);
    let illegible: Vec<_> = saved
        .lines()
        .filter(|line| line.split_whitespace().any(is_offset))
        .collect();
    ensure!(
        illegible.is_empty(),
        "these rules must match the protocol first: {illegible:#?}"
    );
    let mut boot = Command::new("unshare");
    let boot = boot.args(["--net", "nft", "-f", "-"]);
    netns
        .execute(boot, &saved, Duration::from_secs(10))?
        .success("nft")
        .map(drop)
}

/// Drops incoming packets that match an nftables expression, in a table that Weft does not own.
///
/// # Errors
/// When `nft` fails.
pub fn drop_arriving(netns: &Netns, expression: &str) -> Result<()> {
    let rules = format!(
        "table inet administrator {{\n\
         chain input {{\n\
         type filter hook input priority 0;\n\
         {expression} drop\n\
         }}\n\
         }}\n"
    );
    nft(netns, &rules).map(drop)
}

/// The network identifier of a VXLAN device.
///
/// # Errors
/// When there is no such device.
pub fn vni(netns: &Netns, device: &str) -> Result<u32> {
    let shown = netns.ip(&format!("-d link show dev {device}"))?;
    let words: Vec<&str> = shown.split_whitespace().collect();
    let at = words.windows(3).find(|three| three[..2] == ["vxlan", "id"]);
    at.with_context(|| format!("not a VXLAN device: {shown}"))?[2]
        .parse()
        .context("VNI")
}

/// The packets dropped by Weft's bridge rules, by rule comment.
///
/// # Errors
/// When `nft` fails.
pub fn port_drops(netns: &Netns) -> Result<BTreeMap<String, u64>> {
    let shown = nft(netns, "list table bridge weft_latch-weft\n")?;
    let mut dropped = BTreeMap::new();
    for line in shown.lines() {
        let packets = line
            .split_once("counter packets ")
            .and_then(|(_, rest)| rest.split(' ').next());
        let reason = line
            .split_once("comment \"")
            .and_then(|(_, rest)| rest.strip_suffix('"'));
        if let (Some(packets), Some(reason)) = (packets, reason) {
            *dropped.entry(reason.to_owned()).or_insert(0) += packets.parse::<u64>()?;
        }
    }
    Ok(dropped)
}

/// Tells the later routers of a host that the kernel is Linux 6.1. They then lock no table, so
/// another program can change or flush their rules.
pub fn pretend_old_kernel(host: &mut crate::Host) -> Result<()> {
    let file = host.state_dir().with_file_name("osrelease");
    std::fs::write(&file, "6.1.0\n")?;
    let mount = "mount --bind \"$0\" /proc/sys/kernel/osrelease && exec \"$@\"";
    let file = file.to_string_lossy();
    host.set_under(&["unshare", "--mount", "sh", "-c", mount, &file]);
    Ok(())
}
