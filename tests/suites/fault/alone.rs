//! Tests that need the machine for themselves, because they saturate the CPUs or their routers must
//! not be starved.
//!
//! They are in this module because tests start in name order, and an exclusive test waits for all
//! running tests to finish.

use anyhow::Result;
use weft_tests::scenario_alone;

use crate::{control, data, host, many, storm};

#[test]
fn a_flood_of_handshakes_from_one_address_at_most_doubles_the_time_to_attach_a_container()
-> Result<()> {
    scenario_alone(control::attach_in_a_flood)
}

#[test]
fn frames_of_a_pod_with_spoofed_addresses_are_dropped() -> Result<()> {
    scenario_alone(storm::pod_that_invents_addresses)
}

#[test]
fn a_flood_of_random_datagrams_at_the_sleeve_port_are_counted_and_cost_nothing() -> Result<()> {
    scenario_alone(data::flooded_on_sleeve)
}

#[test]
fn a_flood_of_random_datagrams_at_both_ports_of_a_mesh_on_fastpath_cost_nothing() -> Result<()> {
    scenario_alone(data::flooded_on_fastpath)
}

#[test]
fn a_container_that_broadcasts_and_spoofs_addresses_blocks_no_other_by_sleeve() -> Result<()> {
    scenario_alone(|fabric| storm::stormy(fabric, "sleeve"))
}

#[test]
fn a_container_that_broadcasts_and_spoofs_addresses_blocks_no_other_by_fastpath() -> Result<()> {
    scenario_alone(|fabric| storm::stormy(fabric, "fastpath"))
}

#[test]
fn many_routers_are_one_mesh_in_half_a_minute_rest_quietly_and_agree_when_half_of_them_die()
-> Result<()> {
    scenario_alone(many::many_routers)
}

#[test]
fn a_router_that_gets_five_percent_of_a_cpu_loses_no_peer_and_is_lost_by_none() -> Result<()> {
    scenario_alone(host::starved_router)
}
