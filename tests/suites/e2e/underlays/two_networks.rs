//! Hosts that share a LAN and a management VPN. The VPN comes first in the kernel's list.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_api::Code;
use weft_tests::host::{attach_each, cluster, mesh, wait_all_on};
use weft_tests::traffic::{Pinger, carry, pattern, wait_reaches};
use weft_tests::{Container, Fabric, Host, deadline, problems, scenario};

use super::{LIMIT, shell, wait_direct};

const VPN: u8 = 0;
const LAN: u8 = 1;

fn hosts(fabric: &Fabric, count: usize) -> Result<Vec<Host>> {
    let host = |number| {
        let host = fabric.host_on(&format!("host{number}"), &[VPN, LAN])?;
        host.netns().ip(&format!("link set eth{VPN} mtu 1280"))?;
        Ok(host)
    };
    (1..=count).map(host).collect()
}

fn wait_all_use(hosts: &[Host], network: u8) -> Result<()> {
    for from in hosts {
        for to in hosts.iter().filter(|to| to.name() != from.name()) {
            wait_direct(from, to, |address| {
                address == to.addresses()[usize::from(network)]
            })?;
        }
    }
    Ok(())
}

/// Drops what matches on the LAN. The links stay up, as behind a failed switch.
fn block(hosts: &[Host], matching: &str) -> Result<()> {
    let chain = format!(
        "chain in {{ type filter hook input priority -10; iifname eth{LAN} {matching} drop; }}"
    );
    hosts.iter().try_for_each(|host| {
        shell(host, &format!("nft 'table inet fault {{ {chain}; }}'")).map(drop)
    })
}

fn check_bytes_take_the_lan(hosts: &[Host], containers: &[Container]) -> Result<()> {
    let sent = |network| -> Result<u64> {
        let of = |host: &Host| {
            let link: serde_json::Value = host
                .netns()
                .ip(&format!("-j -s link show eth{network}"))?
                .parse()?;
            link[0]["stats64"]["tx"]["bytes"]
                .as_u64()
                .context("no counter")
        };
        hosts.iter().map(of).sum()
    };
    let before = [sent(VPN)?, sent(LAN)?];
    for (from, to) in containers.iter().zip(containers.iter().cycle().skip(1)) {
        carry(from, to, &pattern(300_000))?;
    }
    let [vpn, lan] = [sent(VPN)? - before[0], sent(LAN)? - before[1]];
    ensure!(
        vpn * 100 < vpn + lan,
        "the VPN has carried {vpn} bytes, and the LAN {lan}"
    );
    Ok(())
}

#[test]
fn traffic_takes_the_lan_moves_to_the_vpn_when_that_fails_and_returns() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = hosts(fabric, 3)?;
        cluster(&mut hosts, &[])?;
        let containers = attach_each(fabric, &hosts)?;
        wait_all_use(&hosts, LAN)?;
        check_bytes_take_the_lan(&hosts, &containers)?;

        let pinger = Pinger::start(
            containers[1].netns(),
            containers[2].address(),
            Duration::from_millis(50),
        )?;
        block(&hosts, "")?;
        wait_all_use(&hosts, VPN)?;
        wait_reaches(containers[1].netns(), containers[2].address(), LIMIT)?;
        hosts
            .iter()
            .try_for_each(|host| shell(host, "nft delete table inet fault").map(drop))?;
        wait_all_use(&hosts, LAN)?;
        let pause = pinger.finish()?.longest_gap();
        println!("traffic paused for {pause:?}");
        ensure!(
            pause < Duration::from_secs(10),
            "traffic paused for {pause:?}"
        );
        check_bytes_take_the_lan(&hosts, &containers)
    })
}

/// The same happens to a session that a lying peer has drawn to its proxy.
#[test]
fn a_path_that_carries_the_session_but_no_frames_is_left() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = hosts(fabric, 2)?;
        block(&hosts, "meta l4proto udp")?;
        cluster(&mut hosts, &[])?;
        let containers = attach_each(fabric, &hosts)?;
        wait_all_use(&hosts, VPN)?;
        wait_reaches(containers[0].netns(), containers[1].address(), LIMIT).map(drop)
    })
}

#[test]
fn the_operator_keeps_traffic_on_the_vpn_by_listen_by_trust_or_without_a_secret() -> Result<()> {
    scenario(|fabric| {
        let mut all = hosts(fabric, 6)?;
        let [bound, trusting, open] = all.get_disjoint_mut([0..2, 2..4, 4..6])?;
        bound[0].init(&[])?;
        let token = bound[0].expect(&["token"])?;
        bound[1].join_with(&token, &["--listen", &bound[1].address().to_string()])?;
        cluster(trusting, &["--trusted-subnets=10.99.0.0/24", "--mtu=1200"])?;
        mesh(open, &[])?;
        deadline::pause(Duration::from_secs(3));
        all.chunks(2).try_for_each(|pair| wait_all_use(pair, VPN))
    })
}

#[test]
fn a_typed_address_is_no_error_while_its_renumbered_host_is_reachable() -> Result<()> {
    scenario(|fabric| {
        let mut first = fabric.host("host1")?;
        let mut second = fabric.host("host2")?;
        first.init(&[])?;
        // An earlier version of `weft join` wrote the same config file from a token.
        second.join(&first, &[&first.address().to_string()])?;
        second.terminate()?;
        shell(
            &first,
            "ip -4 address flush eth0; ip address add 10.99.0.77/24 dev eth0",
        )?;
        second.launch(&[])?;
        second.wait_reaches(&["host1"], LIMIT)?;
        let is_quiet = || Ok(problems::find(&second, Code::TargetUnreachable)?.is_none());
        deadline::throughout(
            "the old address is no problem",
            Duration::from_secs(7),
            is_quiet,
        )
    })
}

#[test]
fn the_doctor_finds_a_nic_that_spoils_tcp_inside_vxlan_and_sleeve_helps() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = [
            fabric.host_on("host1", &[LAN])?,
            fabric.host_on("host2", &[LAN])?,
        ];
        cluster(&mut hosts, &["--trusted-subnets=10.99.1.0/24"])?;
        let containers = attach_each(fabric, &hosts)?;
        wait_all_on(&hosts, "fastpath")?;
        block(&hosts, "udp dport 6784 @th,224,16 0x0800 @th,312,8 6")?;
        let lost = |host: &Host| -> Result<_> {
            Ok(problems::in_doctor(host)?
                .into_iter()
                .find(|one| one.code == Code::TestPacketsLost))
        };
        let (problem, _) = deadline::until("the doctor fails", LIMIT, || lost(&hosts[0]))?;
        ensure!(problem.remedy.text.contains("no-fastpath"), "{problem:?}");
        hosts[1].terminate()?;
        hosts[1].launch(&["--no-fastpath"])?;
        wait_all_on(&hosts, "sleeve")?;
        carry(&containers[0], &containers[1], &pattern(10_000)).map(drop)
    })
}
