//! Whole clusters in virtual time under all kinds of faults (`tests/support/world.rs`).
//!
//! `WEFT_SEED` and `WEFT_SEEDS` choose other worlds. A single seed prints everything that happens.
//! `make test-all` leaves the tests whose names begin with `at_scale_` to `make sim-worlds`.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use rayon::prelude::*;
use weft_tests::seeds;
use weft_tests::world::{
    Policies, Sabotage, Shape, blocked_udp, booted_alone, deleted_node_and_partition,
    detour_appears_late, lossy_link_stays_unused, partition_beyond_remove_after,
    relays_fail_in_turn, removed_while_running, replaced_machines, replaced_plain_hosts,
    restarted_with_stale_records, rolled_back_beside_one_member, run, sites_apart_for_minutes,
    thin_line_returns,
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A few hosts.
const SMALL: Shape = Shape {
    least: 3,
    most: 8,
    troubled: Duration::from_secs(40),
    sites: false,
    lying_disks: false,
    policies: Policies::Never,
    verbose: false,
};
/// A few hosts in two or three sites.
const SITES: Shape = Shape {
    least: 4,
    most: 10,
    sites: true,
    ..SMALL
};
/// From a few to fifty hosts, biased towards small clusters.
const MIXED: Shape = Shape { most: 50, ..SMALL };

#[expect(clippy::disallowed_methods, reason = "how fast the simulation is")]
fn clock() -> Instant {
    Instant::now()
}

/// Runs the simulations, and prints their results.
fn simulate(worlds: impl Iterator<Item = (u64, Shape)>) -> Result<()> {
    let (began, mut failed, mut outcomes) = (clock(), Vec::new(), Vec::new());
    let worlds: Vec<_> = worlds.collect();
    let verbose = worlds.len() == 1;
    let ended: Vec<_> = worlds
        .into_par_iter()
        .map(|(seed, shape)| (seed, run(seed, Shape { verbose, ..shape })))
        .collect();
    for (seed, result) in ended {
        match result {
            Ok(outcome) => outcomes.push(outcome),
            Err(failure) => {
                eprintln!("{failure}");
                failed.push(seed);
            }
        }
    }
    outcomes.sort_by_key(|outcome| outcome.recovered);
    println!(
        "{} worlds held and {} failed in {:?}: {} hosts, {} packets, {} events; recovered after \
         {:?} in the middle and {:?} at most; {} messages arrived more than once, and {} were \
         routed natively",
        outcomes.len(),
        failed.len(),
        began.elapsed(),
        outcomes.iter().map(|outcome| outcome.hosts).sum::<usize>(),
        outcomes.iter().map(|outcome| outcome.packets).sum::<u64>(),
        outcomes.iter().map(|outcome| outcome.steps).sum::<u64>(),
        outcomes
            .get(outcomes.len() / 2)
            .map(|outcome| outcome.recovered),
        outcomes.last().map(|outcome| outcome.recovered),
        outcomes.iter().map(|outcome| outcome.doubled).sum::<u64>(),
        outcomes.iter().map(|outcome| outcome.native).sum::<u64>(),
    );
    ensure!(
        failed.is_empty(),
        "these seeds fail: {failed:?}; WEFT_SEED=N replays one"
    );
    Ok(())
}

#[test]
fn small_clusters_survive_every_fault_and_recover() -> Result<()> {
    simulate(seeds(0..20).map(|seed| (seed, SMALL)))
}

#[test]
fn sites_behind_nat_survive_every_fault_and_recover() -> Result<()> {
    simulate(seeds(0..8).map(|seed| (seed, SITES)))
}

#[test]
fn at_scale_clusters_of_up_to_fifty_hosts_survive_every_fault_and_recover() -> Result<()> {
    simulate(seeds(0..2).map(|seed| (seed, MIXED)))
}

#[test]
fn regression_the_search_for_a_relay_returns_to_those_that_have_failed() -> Result<()> {
    relays_fail_in_turn().map_err(|error| anyhow!(error))
}

#[test]
fn regression_idle_hosts_of_two_sites_find_each_other_after_a_long_partition() -> Result<()> {
    sites_apart_for_minutes().map_err(|error| anyhow!(error))
}

#[test]
fn regression_a_gateway_leaves_its_lossy_link_for_a_detour_that_appears_later() -> Result<()> {
    detour_appears_late().map_err(|error| anyhow!(error))
}

/// Each seed has its own queue and length of the outage.
fn thin_lines(sites: usize, kbits: u16, seeds: impl Iterator<Item = u64>) -> Result<()> {
    let failure = |seed| {
        let queue = Duration::from_millis(match seed % 3 {
            0 => 1000,
            1 => 8000,
            _ => 200,
        });
        let outage = Duration::from_secs(2 + (18 + seed * 37) % 100);
        let error = thin_line_returns(sites, kbits, queue, outage).err()?;
        Some(format!("seed {seed}: {error}"))
    };
    let failures: Vec<_> = seeds.filter_map(failure).collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

#[test]
fn a_thin_line_among_five_sites_works_soon_after_an_outage() -> Result<()> {
    thin_lines(5, 128, seeds(0..3))
}

#[test]
fn regression_path_changes_do_not_fill_a_thin_line_with_mtu_probes() -> Result<()> {
    thin_lines(5, 128, [11, 80, 224].into_iter())
}

#[test]
fn at_scale_a_thin_line_among_twenty_sites_works_soon_after_an_outage() -> Result<()> {
    // A seed takes minutes, and three cover every queue.
    thin_lines(20, 1000, seeds(0..1).take(3))
}

#[test]
fn a_lossy_link_that_was_left_stays_unused_and_costs_little() -> Result<()> {
    lossy_link_stays_unused().map_err(|error| anyhow!(error))
}

#[test]
fn no_container_is_less_restricted_than_the_policies_that_its_router_has_saved() -> Result<()> {
    simulate(seeds(0..16).map(|seed| {
        (
            seed,
            Shape {
                policies: Policies::Changing,
                ..SMALL
            },
        )
    }))
}

#[test]
fn private_networks_stay_apart_under_every_fault_and_admit_their_members() -> Result<()> {
    let shape = Shape {
        policies: Policies::Networks,
        ..SMALL
    };
    simulate(seeds(0..8).map(|seed| (seed, shape)))
}

#[test]
fn a_kernel_that_loses_its_policies_is_detected() -> Result<()> {
    let shape = Shape {
        policies: Policies::LostWithTheRouter,
        ..SMALL
    };
    let failure = (0..16).find_map(|seed| run(seed, shape).err());
    ensure!(
        failure
            .as_ref()
            .is_some_and(|failure| failure.what.contains("is open")),
        "{failure:?}"
    );
    Ok(())
}

#[test]
fn a_host_that_restarts_and_boots_alone_keeps_its_containers_open() -> Result<()> {
    booted_alone(None).map_err(|error| anyhow!(error))
}

#[test]
fn a_host_that_causes_its_own_outage_is_detected() -> Result<()> {
    for (sabotage, words) in [
        (
            Sabotage::ClosedAfterRestart,
            "has policies and knows its identity",
        ),
        (
            Sabotage::ClosedAfterBoot,
            "although its attach has succeeded",
        ),
        (
            Sabotage::ForgetsPolicies,
            "has policies and addresses, but refuses",
        ),
    ] {
        let failure = booted_alone(Some(sabotage)).err();
        ensure!(
            failure.as_ref().is_some_and(|what| what.contains(words)),
            "{sabotage:?}: {failure:?}"
        );
    }
    Ok(())
}

#[test]
fn duplicates_are_settled_for_the_older_lease_within_five_seconds_of_contact() -> Result<()> {
    seeds(0..12).try_for_each(|seed| {
        removed_while_running(seed).map_err(|error| anyhow!("seed {seed}: {error}"))
    })
}

#[test]
fn a_cached_lease_that_has_ended_costs_no_container_its_address() -> Result<()> {
    restarted_with_stale_records().map_err(|error| anyhow!(error))
}

#[test]
fn an_admin_that_is_rolled_back_learns_what_it_has_granted_to_its_only_member() -> Result<()> {
    rolled_back_beside_one_member().map_err(|error| anyhow!(error))
}

#[test]
fn a_seed_replays_exactly() -> Result<()> {
    let twice =
        [run(3, SITES), run(3, SITES)].map(|result| result.map_err(|failure| failure.to_string()));
    ensure!(twice[0] == twice[1], "{twice:?}");
    Ok(())
}

#[test]
fn a_disk_that_lies_is_detected() -> Result<()> {
    let failure = run(
        3,
        Shape {
            lying_disks: true,
            ..SMALL
        },
    )
    .err();
    let found =
        |what: &str| what.contains("before it was persisted") || what.contains("is used twice");
    ensure!(
        failure.as_ref().is_some_and(|failure| found(&failure.what)),
        "{failure:?}"
    );
    Ok(())
}

#[test]
fn at_scale_traffic_takes_another_path_soon_when_udp_is_blocked_among_100_hosts() -> Result<()> {
    // Among 100 hosts, the next probe of fastpath is due in up to 0.8 s. Three retries and the
    // relay take another second.
    for (secret, limit) in [(false, 1800), (true, 1500)] {
        let lost = blocked_udp(100, secret).map_err(|error| anyhow!(error))?;
        ensure!(
            lost <= Duration::from_millis(limit),
            "with a secret: {secret}; nothing arrived for {lost:?}"
        );
    }
    Ok(())
}

#[test]
fn at_scale_after_sixty_replaced_kubernetes_nodes_no_address_is_lost() -> Result<()> {
    let longest = replaced_machines(60).map_err(|error| anyhow!(error))?;
    ensure!(
        longest <= Duration::from_secs(8),
        "the addresses of a deleted node were free after {longest:?}"
    );
    Ok(())
}

#[test]
fn at_scale_beside_one_host_that_stays_200_are_replaced_and_the_living_own_most() -> Result<()> {
    let shares = replaced_plain_hosts(200, 3, 1, None).map_err(|error| anyhow!(error))?;
    let least = shares.into_iter().fold(1.0, f64::min);
    ensure!(
        least > 0.5,
        "the living have owned only {least} of all addresses"
    );
    Ok(())
}

#[test]
fn at_scale_with_remove_after_200_hosts_are_replaced_and_the_living_own_most() -> Result<()> {
    let shares = replaced_plain_hosts(200, 6, 0, Some(Duration::from_secs(90)))
        .map_err(|error| anyhow!(error))?;
    // The addresses of a host that has just died are stranded until it is removed, but none stay
    // so.
    ensure!(
        shares.last().is_some_and(|share| *share >= 1.0),
        "the living have owned {shares:?}"
    );
    Ok(())
}

#[test]
fn with_remove_after_both_sides_of_a_long_partition_allocate() -> Result<()> {
    partition_beyond_remove_after().map_err(|error| anyhow!(error))
}

#[test]
fn at_most_one_side_of_a_partition_takes_over_a_deleted_node() -> Result<()> {
    // The partition begins before, while and after the others notice that the machine is gone.
    for delay in [0, 1_000, 2_000, 3_000, 4_000, 5_000].map(Duration::from_millis) {
        for (nodes, side) in [(4, 2), (4, 3), (5, 2), (6, 2)] {
            let taken = deleted_node_and_partition(nodes, side, delay).map_err(|error| {
                anyhow!("{side} of {nodes} nodes apart after {delay:?}: {error}")
            })?;
            // The deleted node counts, so the larger side needs more than half of `nodes + 1`.
            let has_majority = 2 * side.max(nodes - side) > nodes + 1;
            ensure!(
                taken || !has_majority,
                "{side} of {nodes} after {delay:?}: no peer took them over"
            );
        }
    }
    Ok(())
}
