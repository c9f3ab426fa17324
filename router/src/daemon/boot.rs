//! Keeps a booting host from sending the overlay's packets by its default route, unencrypted.
//!
//! The network is not up yet, so the host's own routes are unknown. The guard routes therefore go
//! into the main table with a high metric, where every equal or narrower route beats them. The
//! router removes those of subnets once it has written its own.

use std::collections::BTreeSet;

use ipnet::IpNet;
use weft_fastpath::Fastpath;

use crate::config::Config;
use crate::store::State;
use crate::store::io::{self as store, Condition};

/// Makes the range and the saved remote subnets unreachable. Does nothing on a host whose router
/// has never run, or has run since the boot.
///
/// # Errors
/// Fails if the state directory cannot be read, or if the kernel rejects a route.
pub fn guard(config: &Config) -> anyhow::Result<()> {
    let dir = &config.state_dir;
    let has_bridge = nix::net::if_::if_nametoindex(config.bridge.as_str()).is_ok();
    if has_bridge || store::inspect(dir)? == Condition::Empty {
        return Ok(());
    }
    // With a damaged state, only the range is known.
    let state = store::load(dir).and_then(|loaded| loaded.state(dir));
    let prefixes = prefixes(config, &state.unwrap_or_default());
    super::runtime()?.block_on(async {
        let fastpath = Fastpath::new(config.bridge.as_str().parse()?)?;
        Ok(fastpath.prerequisites.guard_until_launch(&prefixes).await?)
    })
}

fn prefixes(config: &Config, state: &State) -> BTreeSet<IpNet> {
    let mut prefixes = BTreeSet::from_iter(state.routes.remote());
    prefixes.retain(|subnet| !config.routed_subnets.contains(subnet));
    match &state.ipam {
        // The router may yet refuse the new range.
        Some(saved) if Some(saved.range) != config.range => _ = prefixes.insert(saved.range.into()),
        _ => prefixes.extend(config.ranges()),
    }
    prefixes
}
