//! The advice about a peer or a datapath names the real cause, and a port only if that is blocked.

use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::host::settle;
use weft_tests::problems::{Code, Problem, find, follow_remedy, in_status, wait_problem};
use weft_tests::{Host, deadline, scenario};

/// Waits until the problem about `peer` has this code, and a remedy that names these settings or
/// ports.
fn wait_advice(host: &Host, peer: &str, code: Code, names: &str) -> Result<()> {
    let is_it =
        |one: &Problem| one.code == code && one.subject == peer && one.remedy.text.ends_with(names);
    deadline::until_true(names, Duration::from_secs(60), || {
        Ok(in_status(host)?.iter().any(is_it))
    })
    .map(drop)
}

#[test]
fn settings_that_do_not_match_are_not_blamed_on_a_firewall() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(4)?;
        let first = hosts[0].address().to_string();
        for (host, flag) in
            hosts
                .iter_mut()
                .zip(["--vni=6784", "--vni=7", "--no-sleeve", "--no-fastpath"])
        {
            host.launch(&[flag, &first])?;
        }
        wait_advice(&hosts[0], "host2", Code::SettingMismatch, "--vni")?;
        wait_advice(
            &hosts[3],
            "host3",
            Code::SettingMismatch,
            "--no-sleeve on both hosts",
        )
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
        wait_advice(&hosts[0], "host2", Code::DatapathFailed, outbound)?;
        wait_problem(&hosts[0], Code::DatapathFailed)?;
        fabric.block_udp_one_way(&hosts[1], &hosts[0], 6783)?;
        wait_advice(
            &hosts[0],
            "host2",
            Code::DatapathFailed,
            &format!("{outbound}, and UDP 6783 in the other direction"),
        )
    })
}

#[test]
fn a_dead_host_is_one_problem_after_a_boot_and_its_remedy_works_without_a_majority() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let first = hosts[0].address().to_string();
        hosts[0].launch(&[])?;
        hosts[1].launch(&[&first])?;
        settle(&mut hosts)?;
        hosts[1].allocated("one")?;
        hosts[0].kill()?;
        hosts[1].terminate()?;
        hosts[1].launch(&[&first])?;
        let problem = wait_problem(&hosts[1], Code::PeerUnreachable)?;
        ensure!(
            problem.subject == "host1" && problem.message.contains(&first),
            "{problem:?}"
        );
        ensure!(find(&hosts[1], Code::TargetUnreachable)?.is_none());
        follow_remedy(&hosts[1], Code::PeerUnreachable)?;
        ensure!(find(&hosts[1], Code::TargetUnreachable)?.is_none());

        // Nothing listens on this port.
        hosts[1].weft(&["peer", "add", &format!("{first}:7000")])?;
        follow_remedy(&hosts[1], Code::TargetUnreachable).map(drop)
    })
}

#[test]
fn the_remedy_for_a_reinstalled_host_removes_only_its_old_identity() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let first = hosts[0].address().to_string();
        hosts[0].launch(&[])?;
        hosts[1].launch(&[&first])?;
        settle(&mut hosts)?;
        let old = hosts[1].peer_name()?;
        hosts[1].kill()?;
        std::fs::remove_dir_all(hosts[1].state_dir())?;
        hosts[1].launch(&[&first])?;
        hosts[1].wait_reaches(&["host1"], Duration::from_secs(20))?;
        let problem = follow_remedy(&hosts[0], Code::PeerUnreachable)?;
        ensure!(problem.peers == [old], "{problem:?}");
        hosts[0]
            .wait_reaches(&["host2"], Duration::from_secs(20))
            .map(drop)
    })
}

#[test]
fn both_routers_report_that_their_sites_lack_a_gateway() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let first = hosts[0].address().to_string();
        hosts[0].launch(&[])?;
        hosts[1].launch(&["--site", "office", "--gateway", &first])?;
        hosts
            .iter()
            .try_for_each(|host| wait_problem(host, Code::NoGateway).map(drop))
    })
}
