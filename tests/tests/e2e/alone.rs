//! Tests that need the machine for themselves, because they measure how long something takes or what it costs.
//!
//! They are here because tests start in the order of their names, and one that must be alone waits until all others that have started
//! are done.

use anyhow::Result;
use weft_tests::{scenario_alone, scenarios_alone};

use crate::lan::{egress, publish};
use crate::{carrier, liveness, policy, policy_cluster, sites, terminal};

#[test]
fn the_routers_do_not_work_more_when_gigabytes_pass_by_fastpath() -> Result<()> {
    scenario_alone(carrier::gigabytes_by_fastpath)
}

#[test]
fn policies_for_thousands_of_containers_are_in_force_at_once() -> Result<()> {
    scenario_alone(policy::thousands_of_containers)
}

#[test]
fn a_killed_router_is_reported_everywhere_within_250_milliseconds() -> Result<()> {
    scenario_alone(liveness::killed_router)
}

#[test]
fn a_killed_gateway_is_left_within_two_seconds_and_no_stream_breaks() -> Result<()> {
    scenario_alone(sites::killed_gateway)
}

#[test]
fn a_policy_is_in_force_on_thirty_other_hosts_within_200_ms() -> Result<()> {
    scenario_alone(policy_cluster::thirty_other_hosts)
}

#[test]
fn a_client_gets_answers_again_within_a_second_after_the_holder_has_lost_its_power() -> Result<()> {
    scenarios_alone(&[
        |fabric| publish::power_loss(fabric, 3, None),
        |fabric| publish::power_loss(fabric, 3, Some("words")),
        |fabric| publish::power_loss(fabric, 2, None),
    ])
}

#[test]
fn within_two_seconds_the_way_out_is_open_again_and_no_cut_leaves_two_holders() -> Result<()> {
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
fn lasting_faults_between_three_sites_are_over_within_fifteen_seconds_of_each_repair() -> Result<()> {
    scenario_alone(sites::chaos::random_faults)
}
