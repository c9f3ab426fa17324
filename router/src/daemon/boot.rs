//! Keeps a booting host from sending the overlay's packets by its default route, unencrypted.
//!
//! The network is not up yet, so the host's own routes are unknown. The guard routes therefore go
//! into the main table with a high metric, where every equal or narrower route beats them. The
//! router removes those of subnets once it has written its own. The leak filter and its routing
//! rules keep the packets for containers off those narrower routes.

use std::collections::BTreeSet;

use ipnet::IpNet;
use weft_fastpath::{Fastpath, LeakFilter, leak_part};

use crate::config::Config;
use crate::store::State;
use crate::store::io::{self as store, Condition};

/// Makes the range and the saved remote subnets unreachable. Does nothing on a host whose router
/// has never run, or has run since the boot.
///
/// # Errors
/// Fails if the state directory cannot be read, or if the kernel rejects a route or the table.
pub fn guard(config: &Config) -> anyhow::Result<()> {
    let dir = &config.state_dir;
    let has_bridge = nix::net::if_::if_nametoindex(config.bridge.as_str()).is_ok();
    if has_bridge || store::inspect(dir)? == Condition::Empty {
        return Ok(());
    }
    // With a damaged state, only the range is known.
    let state = store::load(dir).and_then(|loaded| loaded.state(dir));
    let state = state.unwrap_or_default();
    let prefixes = prefixes(config, &state);
    let leaks = LeakFilter {
        ranges: ranges(config, &state),
        used: state.used_prefixes.into(),
    };
    super::runtime()?.block_on(async {
        let mut fastpath = Fastpath::new(config.bridge.as_str().parse()?)?;
        fastpath.prerequisites.guard_until_launch(&prefixes).await?;
        if !leaks.used.is_empty() {
            fastpath.firewall.converge(&[leak_part(&leaks)])?;
            fastpath.prerequisites.guard_leaks(&leaks).await?;
        }
        Ok(())
    })
}

fn prefixes(config: &Config, state: &State) -> BTreeSet<IpNet> {
    let mut prefixes = BTreeSet::from_iter(state.routes.remote());
    prefixes.retain(|subnet| !config.routed_subnets.contains(subnet));
    prefixes.extend(ranges(config, state));
    prefixes
}

fn ranges(config: &Config, state: &State) -> Vec<IpNet> {
    match &state.ipam {
        // The router may yet refuse the new range.
        Some(saved) if Some(saved.range) != config.range => vec![saved.range.into()],
        _ => config.ranges().collect(),
    }
}
