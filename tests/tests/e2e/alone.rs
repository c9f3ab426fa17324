//! Tests that need the machine for themselves, because they measure how long something takes or what it costs.
//!
//! They are here because tests start in the order of their names, and one that must be alone waits until all others that have started
//! are done.

use anyhow::Result;
use weft_tests::scenario_alone;

use crate::{carrier, liveness, policy, sites, terminal};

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
fn the_terminal_shows_two_sites() -> Result<()> {
    scenario_alone(terminal::two_sites)
}

#[test]
fn lasting_faults_between_three_sites_are_over_within_fifteen_seconds_of_each_repair() -> Result<()> {
    scenario_alone(sites::chaos::random_faults)
}
