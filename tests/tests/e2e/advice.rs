//! The advice about a datapath names the real cause, and a port only if that is blocked.

use std::time::Duration;

use anyhow::Result;
use weft_tests::host::settle;
use weft_tests::{Host, scenario};

/// Waits until the problem about `peer` has this advice.
fn wait_advice(host: &Host, peer: &str, advice: &str) -> Result<()> {
    let is_it =
        |line: &serde_json::Value| line["message"].to_string().contains(peer) && line["advice"] == advice;
    let has_it =
        |status: &serde_json::Value| status["problems"].as_array().is_some_and(|all| all.iter().any(is_it));
    host.wait_status(advice, Duration::from_secs(60), has_it).map(drop)
}

#[test]
fn settings_that_do_not_match_are_not_blamed_on_a_firewall() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(4)?;
        let first = hosts[0].address().to_string();
        for (host, flag) in hosts.iter_mut().zip(["--vni=6784", "--vni=7", "--no-sleeve", "--no-fastpath"]) {
            host.launch(&[flag, &first])?;
        }
        wait_advice(&hosts[0], "host2", "launch all routers with the same --vni")?;
        wait_advice(&hosts[3], "host3", "launch both routers without --no-sleeve")
    })
}

#[test]
fn a_blocked_port_is_named_with_its_host_and_direction() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        let first = hosts[0].address().to_string();
        for (host, port) in hosts.iter_mut().zip(["6783", "7000", "6783"]) {
            host.launch(&["--no-fastpath", "--port", port, &first])?;
        }
        settle(&mut hosts)?;
        fabric.block_udp_one_way(&hosts[0], &hosts[1], 7000)?;
        let outbound = "open UDP 7000 from this host to host2";
        wait_advice(&hosts[0], "host2", outbound)?;
        fabric.block_udp_one_way(&hosts[1], &hosts[0], 6783)?;
        wait_advice(&hosts[0], "host2", &format!("{outbound}, and UDP 6783 in the other direction"))
    })
}
