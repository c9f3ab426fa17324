//! Finds the configurations and states that the router must refuse, before anything on the host is
//! changed.
//!
//! A refusal is a [`ConfigError`]: only an administrator can end it, so the service manager does
//! not try again. Any other error, such as a port in use or a failed system call, may pass by
//! itself.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::unix::fs::FileTypeExt as _;

use ipnet::{IpNet, Ipv4Net};
use weft_api::Host;
use weft_fastpath::{Fastpath, KernelOption, Needs, Overlap};

use super::settings::{installation, next_state};
use crate::config::{Config, ConfigError, Ipv6Addresses};
use crate::store::io::{self as store, StoreError, protection};

/// Checks the configuration against the state and the host. It only reads, so a router may be
/// running.
///
/// # Errors
/// A [`ConfigError`] if the router must refuse to start. Any other error means that the check is
/// incomplete.
pub fn check(config: &Config) -> anyhow::Result<()> {
    protection::check(config)?;
    if let Some(mtu) = config.mtu {
        check_mtu(config, mtu.get().into()).map_err(ConfigError)?;
    }
    if let Ok(file) = config.socket.symlink_metadata()
        && !file.file_type().is_socket()
    {
        let socket = config.socket.display();
        return Err(ConfigError(format!(
            "{socket} exists and is not a socket: correct `socket`"
        ))
        .into());
    }

    store::identity(&config.state_dir).map_err(classify)?;
    let loaded = store::load(&config.state_dir).map_err(classify)?;
    let state = next_state(config, &loaded)?;

    let saved_range = state.ipam.as_ref().map(|saved| saved.range);
    super::runtime()?.block_on(check_range(config, saved_range))?;
    match state.ipam.filter(|saved| !saved.ring.is_empty()) {
        Some(saved) => Ok(check_ring_is_kept(config, saved.range)?),
        None => Ok(()),
    }
}

/// Tries the kernel's options, and returns a line for each that only a feature lacks. A router does
/// not wait for this at its start, but reports what fails.
///
/// # Errors
/// As [`check`].
pub fn check_kernel(config: &Config) -> anyhow::Result<Vec<String>> {
    let missing = super::runtime()?.block_on(async {
        let fastpath = Fastpath::new(config.bridge.as_str().parse()?)?;
        anyhow::Ok(fastpath.inspector().missing_options().await?)
    })?;
    let problems = Vec::from_iter(missing.iter().filter_map(KernelOption::problem));
    let Some(first) = problems.first() else {
        return Ok(missing.iter().map(KernelOption::absence).collect());
    };
    let messages = Vec::from_iter(problems.iter().map(|problem| &*problem.message));
    Err(ConfigError(format!("{}: {}", messages.join("; "), first.remedy)).into())
}

/// Rejects a range that does not contain the `saved` one, unless `former-range` confirms the
/// change: it discards the IPAM ring, the record of which router owns which addresses. In
/// Kubernetes, the DaemonSet changes the range of all nodes, and a rollout compares each new router
/// with the old one (`cni/kube/src/trial.rs`).
fn check_ring_is_kept(config: &Config, saved: Ipv4Net) -> Result<(), ConfigError> {
    let is_kept = config.range.is_some_and(|range| range.contains(&saved));
    if is_kept || config.managed || config.former_range == Some(saved) {
        return Ok(());
    }
    let range = config
        .range
        .map_or_else(|| "none".to_owned(), |range| range.to_string());
    Err(ConfigError(format!(
        "this host allocates from {saved}, which the range {range} does not contain: set `range` \
         to {saved}; to give that range up, set `former-range` to it on every host"
    )))
}

/// Turns the errors that only an administrator can fix into refusals.
fn classify(error: StoreError) -> anyhow::Error {
    match error {
        StoreError::Identity { .. } | StoreError::Version { .. } => {
            ConfigError(error.to_string()).into()
        }
        StoreError::InUse { .. } | StoreError::System { .. } => error.into(),
    }
}

/// Checks that a container MTU, in bytes, is large enough for the configured address families.
pub(super) fn check_mtu(config: &Config, mtu: u32) -> Result<(), String> {
    let smallest = Ipv6Addresses::SMALLEST_MTU;
    if config.ipv6.is_some() && mtu < smallest {
        return Err(format!(
            "--ipv6-prefix needs an MTU of {smallest} bytes or more, but the container MTU is {mtu}"
        ));
    }
    Ok(())
}

/// Rejects a new IPAM range that overlaps a route of the host, because packets would go to the
/// wrong network. A route that covers the range is accepted. So are a wider LAN if the range was
/// forced, and the addresses of `saved`, the range of the previous run. `weft status` reports
/// those two overlaps.
async fn check_range(config: &Config, saved: Option<Ipv4Net>) -> anyhow::Result<()> {
    if saved == config.range {
        return Ok(());
    }
    let fastpath = Fastpath::new(config.bridge.as_str().parse()?)?;
    // Running containers show that the range is in use, even if the state was lost.
    if saved.is_none() && !fastpath.attached_links().await?.is_empty() {
        return Ok(());
    }
    let needs = needs(config, &fastpath, config.ranges().collect());
    let overlaps = fastpath.prerequisites.overlapping_routes(&needs).await?;
    let is_accepted = |overlap: &Overlap| {
        overlap.is_covering
            || (overlap.is_wider_lan && config.forced_range == config.range)
            || config
                .with_ipv6(saved)
                .any(|old| old.contains(&overlap.shared))
    };
    match overlaps.iter().find(|overlap| !is_accepted(overlap)) {
        Some(Overlap { problem, .. }) => {
            Err(ConfigError(format!("{}: {}", problem.message, problem.remedy)).into())
        }
        None => Ok(()),
    }
}

/// Returns the routes of other programs that overlap `range`.
///
/// # Errors
/// Fails if the routes cannot be read.
pub fn overlapping_routes(config: &Config, range: IpNet) -> anyhow::Result<Vec<Overlap>> {
    super::runtime()?.block_on(async {
        let fastpath = Fastpath::new(config.bridge.as_str().parse()?)?;
        let needs = needs(config, &fastpath, [range].into());
        Ok(fastpath.prerequisites.overlapping_routes(&needs).await?)
    })
}

/// Returns the interface in a VRF that the router would need to listen, or to reach `peers`.
///
/// # Errors
/// Fails if the interfaces or the routes cannot be read.
pub fn underlay_in_vrf(config: &Config, peers: &[IpAddr]) -> anyhow::Result<Option<String>> {
    super::runtime()?.block_on(async {
        let fastpath = Fastpath::new(config.bridge.as_str().parse()?)?;
        let listen = config.listen.filter(|address| !address.is_unspecified());
        Ok(fastpath.inspector().underlay_in_vrf(listen, peers).await?)
    })
}

fn needs(config: &Config, fastpath: &Fastpath, ranges: BTreeSet<IpNet>) -> Needs {
    let host = Host {
        nickname: config.nickname.to_string(),
        installation: installation(config),
    };
    Needs::before_launch(host, fastpath.bridge().clone(), ranges)
}
