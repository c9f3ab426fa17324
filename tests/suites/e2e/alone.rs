//! Tests that need the machine for themselves: they saturate the CPUs, their routers must not be
//! starved, or they use shared files.
//!
//! They are in this module because tests start in name order, and an exclusive test waits for all
//! running tests to finish.

pub(crate) mod names;

use anyhow::Result;
use weft_tests::{scenario_alone, scenarios_alone};

use crate::endpoints::{Third, floods_once};
use crate::lan::{egress, publish};
use crate::{datapath, frag, multicast, overhead, policy_cluster, terminal};

#[test]
fn a_starved_router_warns_until_it_gets_a_larger_share_of_the_cpus() -> Result<()> {
    scenario_alone(overhead::starved_router)
}

#[test]
fn a_flooded_router_takes_sched_rr_within_its_budget_and_gives_it_back() -> Result<()> {
    scenario_alone(|fabric| overhead::flooded_router(fabric, "1"))?;
    scenario_alone(|fabric| overhead::flooded_router(fabric, "4"))
}

#[test]
fn sleeve_polls_only_during_a_conversation() -> Result<()> {
    scenario_alone(overhead::conversation)
}

#[test]
fn the_routers_do_not_work_more_when_gigabytes_pass_by_fastpath() -> Result<()> {
    scenario_alone(datapath::gigabytes_by_fastpath)
}

/// Loss makes routers ping each other. A starved one cannot answer within the 400 ms.
#[test]
fn one_packet_in_fifty_lost_ends_no_session_and_moves_no_peer_off_fastpath() -> Result<()> {
    scenarios_alone(&[datapath::lossy_fastpath, frag::lossy_sleeve])
}

/// A router that is starved for half a second misses its heartbeats, and its peers drop frames.
#[test]
fn a_flooded_frame_arrives_everywhere_once_on_any_mix_of_datapaths() -> Result<()> {
    scenarios_alone(&[
        |fabric| floods_once(fabric, Third::Fast),
        |fabric| floods_once(fabric, Third::Blocked),
        |fabric| floods_once(fabric, Third::Unwilling),
    ])
}

#[test]
fn a_policy_is_in_force_on_thirty_other_hosts_within_500_ms() -> Result<()> {
    scenario_alone(policy_cluster::thirty_other_hosts)
}

#[test]
fn a_client_gets_answers_again_within_a_second_after_the_owner_has_lost_its_power() -> Result<()> {
    scenarios_alone(&[
        |fabric| publish::power_loss(fabric, 3, None),
        |fabric| publish::power_loss(fabric, 3, Some("words")),
        |fabric| publish::power_loss(fabric, 2, None),
    ])
}

#[test]
fn egress_fails_over_within_two_seconds_and_no_partition_leaves_two_owners() -> Result<()> {
    scenarios_alone(&[
        |fabric| egress::power_loss(fabric, None),
        |fabric| egress::power_loss(fabric, Some("words")),
        publish::cuts,
    ])
}

#[test]
fn the_terminal_shows_two_sites() -> Result<()> {
    scenario_alone(terminal::two_sites)
}

#[test]
fn multicast_of_100_mbit_reaches_three_other_hosts_on_fastpath() -> Result<()> {
    scenario_alone(|fabric| multicast::video(fabric, "fastpath"))
}

#[test]
fn multicast_of_100_mbit_reaches_three_other_hosts_on_sleeve() -> Result<()> {
    scenario_alone(|fabric| multicast::video(fabric, "sleeve"))
}
