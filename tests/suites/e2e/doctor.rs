//! `weft doctor` reports "ok" only for paths that it has probed.
//!
//! ```text
//!  c1 ── host1 ──┬── host2 ── c2
//!             gateway (external)
//! ```

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_api::Diagnosis;
use weft_tests::problems::{Code, wait_problem};
use weft_tests::process::Process;
use weft_tests::{Fabric, Host, deadline, host, kernel, scenario, traffic};

const SOON: Duration = Duration::from_secs(20);
const CHECKS: [&str; 5] = ["to host", "to container", "to peers", "to outside", "names"];

/// Expects these results, in the order of [`CHECKS`].
fn expect(host: &Host, wanted: [&str; 5]) -> Result<()> {
    let outcome = host.weft(&["doctor", "-o", "json"])?;
    let Diagnosis { problems, checks } = serde_json::from_str(&outcome.stdout)?;
    let found = CHECKS.map(|name| {
        let problem = problems.iter().find(|problem| match name {
            "to peers" => {
                problem.subject == "host2"
                    && [Code::NoPingReply, Code::TestPacketsLost].contains(&problem.code)
            }
            _ => problem.code == Code::TestPacketsLost && problem.subject == name,
        });
        let check = checks.iter().find(|check| check.check == name);
        let verdict = check.map(|check| if check.skipped { "skipped" } else { "ok" });
        problem.map(|problem| problem.severity.as_str()).or(verdict)
    });
    ensure!(
        found == wanted.map(Some),
        "{found:?}, not {wanted:?}: {}",
        outcome.stdout
    );
    ensure!(
        outcome.code == i32::from(wanted.contains(&"error")),
        "{}",
        outcome.stdout
    );
    Ok(())
}

fn with_cluster(body: impl Fn(&Fabric, &[Host]) -> Result<()>) -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let gateway = fabric.host("gateway")?;
        hosts[0]
            .netns()
            .ip(&format!("route add default via {}", gateway.address()))?;
        host::mesh(&mut hosts, &[])?;
        hosts[0].expect(&["expose"])?;
        let containers = host::attach_each(fabric, &hosts)?;
        traffic::wait_reaches(containers[0].netns(), containers[1].address(), SOON)?;
        traffic::wait_reaches(containers[0].netns(), gateway.address(), SOON)?;
        // The doctor tests only the containers that its router has heard of.
        kernel::wait_for_fdb(hosts[0].netns(), &containers[1])?;
        kernel::wait_for_fdb(hosts[1].netns(), &containers[0])?;
        body(fabric, &hosts)
    })
}

/// Drops packets with a rule that only a probe can detect, not an inspection of the ruleset.
fn drop_at(host: &Host, hook: &str, condition: &str) -> Result<()> {
    let chain = format!("type filter hook {hook} priority 0; {condition} meta length > 0 drop;");
    let rules =
        format!("add table ip t\ndelete table ip t\ntable ip t {{\n chain c {{ {chain} }}\n}}\n");
    kernel::nft(host.netns(), &rules).map(drop)
}

#[test]
fn each_broken_path_is_found_and_no_other() -> Result<()> {
    with_cluster(|_, hosts| {
        expect(&hosts[0], ["ok"; 5])?;
        expect(&hosts[1], ["ok", "ok", "ok", "skipped", "ok"])?;
        for (hook, condition, wanted) in [
            (
                "input",
                "iifname weft",
                ["error", "ok", "ok", "ok", "error"],
            ),
            (
                "forward",
                "ip protocol tcp",
                ["ok", "error", "error", "ok", "ok"],
            ),
            (
                "forward",
                "ip protocol icmp",
                ["ok", "ok", "warning", "error", "ok"],
            ),
            (
                "postrouting",
                "oifname eth0 ip protocol icmp",
                ["ok", "ok", "ok", "skipped", "ok"],
            ),
        ] {
            drop_at(&hosts[0], hook, condition)?;
            expect(&hosts[0], wanted)?;
        }
        drop_at(&hosts[0], "forward", "")?;
        wait_problem(&hosts[0], Code::TestPacketsLost)?;
        wait_problem(&hosts[0], Code::NoPingReply).map(drop)
    })
}

#[test]
fn what_a_policy_forbids_is_neither_ok_nor_an_error() -> Result<()> {
    with_cluster(|fabric, hosts| {
        let file = fabric.home().join("policy.yaml");
        let policy = "apiVersion: networking.k8s.io/v1\n\
             kind: NetworkPolicy\n\
             metadata: {name: closed}\n\
             spec: {podSelector: {}, policyTypes: [Ingress, Egress]}\n";
        std::fs::write(&file, policy)?;
        hosts[0].expect(&["policy", "apply", &file.to_string_lossy()])?;
        expect(
            &hosts[0],
            ["skipped", "skipped", "skipped", "skipped", "ok"],
        )
    })
}

#[test]
fn a_doctor_that_is_killed_leaves_nothing() -> Result<()> {
    with_cluster(|fabric, hosts| {
        let host = &hosts[0];
        let look = || -> Result<_> {
            let status = host.status()?;
            Ok((
                kernel::links(host.netns())?,
                status["attachments"].clone(),
                status["ipam"]["used"].clone(),
            ))
        };
        let before = look()?;
        drop_at(host, "forward", "")?;
        let mut doctor = Command::new(host::binary()?);
        doctor.arg("doctor").env("WEFT_SOCKET", host.socket());
        let mut doctor = Process::start(host.netns(), doctor, &fabric.home().join("doctor.log"))?;
        host.wait_status("has the doctor's containers", SOON, |status| {
            !status["attachments"][2].is_null()
        })?;
        doctor.kill();
        deadline::until_true("all is as before", SOON, || Ok(look()? == before)).map(drop)
    })
}

#[test]
fn doctor_does_not_bootstrap_the_ring() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(1)?;
        hosts[0].launch(&[])?;
        hosts[0].wait_ready()?;
        let said = hosts[0].expect(&["doctor"])?;
        ensure!(
            said.contains("skipped  packets") && !said.contains(" names "),
            "{said}"
        );
        ensure!(hosts[0].status()?["ipam"]["owners"][0].is_null());
        Ok(())
    })
}
