//! Tests that need the machine for themselves, because they saturate the CPUs or their routers must
//! not be starved.
//!
//! They are in this module because tests start in name order, and an exclusive test waits for all
//! running tests to finish.

use anyhow::Result;
use weft_tests::scenario_alone;

use crate::{containerd, storm};

#[test]
fn a_host_port_and_a_bandwidth_limit_of_the_reference_plugins_work_behind_ours() -> Result<()> {
    scenario_alone(containerd::host_port_and_bandwidth)
}

#[test]
fn a_restart_of_the_router_costs_pods_neither_address_nor_connection() -> Result<()> {
    scenario_alone(containerd::restart)
}

#[test]
fn two_hundred_pods_come_and_go_at_once_and_nothing_stays() -> Result<()> {
    scenario_alone(storm::two_hundred_pods)
}

#[test]
fn a_sandbox_made_anew_over_and_over_costs_nothing() -> Result<()> {
    scenario_alone(storm::a_sandbox_made_anew)
}
