//! Each data plane thread sends from its own source port, unless a firewall allows only the
//! router's port.

use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::host::{attach_each, mesh, wait_all_on};
use weft_tests::traffic::{carry, pattern, wait_reaches};
use weft_tests::{Fabric, kernel, scenario};

/// Sends on enough connections to use every thread. `rules` filter the UDP that arrives at the
/// second host, and may add ports to `@seen`. Returns the size of that set.
fn ports_seen(fabric: &Fabric, rules: &str) -> Result<usize> {
    let mut hosts = fabric.hosts(2)?;
    hosts
        .iter_mut()
        .for_each(|host| host.set_secret("a secret of some length"));
    let set = "set seen { type inet_service; flags dynamic; }";
    let chain = format!("chain input {{ type filter hook input priority 0; {rules}; }}");
    kernel::nft(
        hosts[1].netns(),
        &format!("table ip test {{\n{set}\n{chain}\n}}\n"),
    )?;
    mesh(&mut hosts, &["--threads", "4", "--capture", "vnet"])?;
    wait_all_on(&hosts, "sleeve")?;
    let containers = attach_each(fabric, &hosts)?;
    wait_reaches(
        containers[0].netns(),
        containers[1].address(),
        Duration::from_secs(10),
    )?;
    let file = pattern(200_000);
    for _ in 0..60 {
        ensure!(
            carry(&containers[0], &containers[1], &file)? == file,
            "TCP garbled"
        );
    }
    let seen = kernel::nft(hosts[1].netns(), "list set ip test seen\n")?;
    Ok(seen
        .split_once("elements")
        .map_or(0, |(_, ports)| ports.split(',').count()))
}

#[test]
fn four_threads_send_from_four_ports() -> Result<()> {
    scenario(|fabric| {
        let ports = ports_seen(fabric, "udp dport 6783 add @seen { udp sport }")?;
        ensure!(ports == 4, "{ports} ports");
        Ok(())
    })
}

#[test]
fn every_connection_works_where_only_the_port_of_the_router_gets_through() -> Result<()> {
    scenario(|fabric| {
        let dropped = ports_seen(
            fabric,
            "udp dport 6783 udp sport != 6783 add @seen { udp sport } drop",
        )?;
        ensure!(dropped == 3, "the probes of {dropped} lanes were dropped");
        Ok(())
    })
}
