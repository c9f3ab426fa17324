//! A peer knows a host by another address than the one from which the host's kernel sends.

use std::time::Duration;

use anyhow::Result;
use weft_tests::host::{attach_each, settle, wait_all_on};
use weft_tests::kernel::{drop_arriving, nft};
use weft_tests::traffic::wait_reaches;
use weft_tests::{Container, Host, deadline, scenario};

const SOON: Duration = Duration::from_secs(30);
const VIP: &str = "10.99.0.200";

/// Launches the hosts, which all dial the first one at `target`.
fn launch(hosts: &mut [Host], target: &str, flags: &[&str]) -> Result<()> {
    hosts[0].launch(&[flags, &["--no-discovery"]].concat())?;
    hosts[1..]
        .iter_mut()
        .try_for_each(|host| host.launch(&[flags, &[target]].concat()))?;
    settle(hosts)
}

fn talk(containers: &[Container]) -> Result<()> {
    wait_reaches(containers[1].netns(), containers[0].address(), SOON).map(drop)
}

#[test]
fn sleeve_answers_from_the_dialled_address_until_the_host_loses_it() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        hosts[0].netns().ip(&format!("addr add {VIP}/32 dev lo"))?;
        drop_arriving(hosts[1].netns(), "iif eth0 ct state new")?;
        launch(&mut hosts, VIP, &["--no-fastpath"])?;
        let containers = attach_each(fabric, &hosts)?;
        talk(&containers)?;
        hosts[0].netns().ip(&format!("addr del {VIP}/32 dev lo"))?;
        talk(&containers)
    })
}

#[test]
fn fastpath_follows_a_dialled_vip_to_another_host() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        hosts[0]
            .netns()
            .ip(&format!("addr add {VIP}/24 dev eth0"))?;
        launch(&mut hosts, VIP, &[])?;
        let containers = attach_each(fabric, &hosts)?;
        wait_all_on(&hosts, "fastpath")?;
        hosts[0]
            .netns()
            .ip(&format!("addr del {VIP}/24 dev eth0"))?;
        hosts[2]
            .netns()
            .ip(&format!("addr add {VIP}/24 dev eth0"))?;
        hosts[1].netns().flush_neighbours()?;
        talk(&containers)?;
        deadline::until("all are back on fastpath", SOON, || {
            wait_all_on(&hosts, "fastpath").map(Some)
        })
        .map(drop)
    })
}

#[test]
fn fastpath_follows_a_new_ipv6_source_address() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        for (host, number) in hosts.iter().zip(1..) {
            host.netns()
                .ip(&format!("addr add fd99::{number}/64 dev eth0 nodad"))?;
        }
        launch(
            &mut hosts,
            "[fd99::1]:6783",
            &["--no-sleeve", "--mtu", "1400"],
        )?;
        let containers = attach_each(fabric, &hosts)?;
        talk(&containers)?;
        // As when a temporary address is replaced: the session keeps the old one, and the kernel
        // prefers the new one.
        hosts[1].netns().ip("addr add fd99::22/64 dev eth0 nodad")?;
        hosts[1]
            .netns()
            .ip("addr change fd99::2/64 dev eth0 nodad preferred_lft 0")?;
        // VXLAN caches the source until a route changes.
        hosts[1].netns().ip("route add fd99::1/128 dev eth0")?;
        deadline::until_true("the peer accepts the new source", SOON, || {
            Ok(nft(hosts[0].netns(), "list ruleset")?.contains("fd99::22"))
        })?;
        talk(&containers)
    })
}
