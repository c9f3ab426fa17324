//! Upgrades a cluster from the baseline to this build and rolls it back, under traffic.
//!
//! ```text
//!   outside ── VIP ── banned
//!               │
//!   east2 ═══ east1 ── NAT ── west1       east1 and west1 are gateways, and east1 relays for east2
//! ```
//!
//! Every host has a `web`, a `client` that a policy admits to each `web`, and a `stranger` that it
//! does not admit (`cluster.rs`). Traffic runs from the first step to the last (`traffic.rs`).
//! After each step, everything must still work (`checks.rs`), and every host must take changes
//! (`changes.rs`).
//!
//! `stored.rs` has everything else that a user can store, `observations.rs` Docker's containers,
//! `runtimes.rs` the others, `commands.rs` the baseline's documented commands, and `edge.rs` the
//! published ports and egresses of rented servers.
//! `tests/package/units.sh` upgrades its package and its units.
//!
//! `WEFT_BASELINE_BIN` is the directory of the baseline's binaries. `make e2e-upgrade` builds them
//! and sets it.

mod builds;
mod changes;
mod checks;
mod cluster;
mod commands;
mod edge;
mod listings;
mod observations;
mod runtimes;
mod stored;
mod traffic;

use std::time::Duration;

use anyhow::{Context as _, Result};
use weft_tests::{Fabric, Founding, scenario};

use builds::Builds;
use changes::Changes;
use cluster::{Cluster, EAST1, EAST2, WEST1};
use traffic::Traffic;

const SOON: Duration = Duration::from_secs(20);

/// Starts the baseline on all hosts. Each step then replaces the build of the listed hosts with the
/// other one, and the last step must leave all of them on the baseline again.
fn switch_versions(
    fabric: &Fabric,
    founding: Founding,
    datapath_in_east: &'static str,
    steps: &[&[usize]],
) -> Result<()> {
    let mut cluster = Cluster::start(fabric, Builds::find(fabric)?, founding, datapath_in_east)?;
    checks::all(&cluster).context("with the baseline on all hosts")?;
    let tables = checks::tables(&cluster)?;
    let mut traffic = Traffic::start(&cluster)?;
    let mut changes = Changes::default();
    for (number, step) in (1..).zip(steps) {
        take_step(&mut cluster, &mut traffic, &mut changes, step)
            .with_context(|| format!("in step {number}, with {}", cluster.describe()))?;
    }
    traffic.finish()?;
    checks::wait_tables(&cluster, &tables).context("after the rollback")?;
    checks::no_leftovers(&cluster).context("after the rollback")
}

fn take_step(
    cluster: &mut Cluster<'_>,
    traffic: &mut Traffic,
    changes: &mut Changes,
    step: &[usize],
) -> Result<()> {
    let pod = changes.add_pod(cluster, step[0])?;
    let before = checks::inventory(cluster)?;
    cluster.switch(step)?;
    checks::wait_inventory(cluster, &before)?;
    checks::all(cluster)?;
    traffic.check_vip_connections()?;
    changes.replace_pod(cluster, pod)?;
    changes.admit_visitors(cluster, step[0])
}

/// In this order, every pair of hosts has each of the two builds on each side.
#[test]
fn hosts_on_fastpath_are_upgraded_and_rolled_back_one_at_a_time() -> Result<()> {
    scenario(|fabric| {
        switch_versions(
            fabric,
            Founding::OneHost,
            "fastpath",
            &[&[EAST1], &[EAST2], &[WEST1], &[EAST1], &[EAST2], &[WEST1]],
        )
    })
}

#[test]
fn hosts_on_sleeve_are_upgraded_and_rolled_back_one_at_a_time() -> Result<()> {
    scenario(|fabric| {
        switch_versions(
            fabric,
            Founding::OneHost,
            "sleeve",
            &[&[WEST1], &[EAST2], &[EAST1], &[WEST1], &[EAST2], &[EAST1]],
        )
    })
}

/// No peer is left to return what a router fails to read from its state.
#[test]
fn each_build_starts_from_the_state_of_the_other_when_all_hosts_change_at_once() -> Result<()> {
    scenario(|fabric| {
        switch_versions(
            fabric,
            Founding::OneHost,
            "fastpath",
            &[&[EAST1, EAST2, WEST1], &[EAST1, EAST2, WEST1]],
        )
    })
}

#[test]
fn a_cluster_that_began_with_an_election_is_upgraded_and_rolled_back() -> Result<()> {
    scenario(|fabric| {
        switch_versions(
            fabric,
            Founding::Election,
            "fastpath",
            &[&[EAST1], &[EAST2, WEST1], &[EAST1, EAST2, WEST1]],
        )
    })
}
