//! A cluster has one MTU. Hosts and containers that differ are reported by name.

use std::time::Duration;

use anyhow::{Result, ensure};
use weft_api::Diagnosis;
use weft_tests::problems::{Code, wait_ended, wait_problem};
use weft_tests::traffic::ping;
use weft_tests::{Host, deadline, host, scenario};

/// Checks that `weft doctor` names these containers, and passes the check of the MTU only if there
/// are none.
fn doctor_names(host: &Host, containers: Option<&str>) -> Result<()> {
    let found: Diagnosis = serde_json::from_str(&host.weft(&["doctor", "-o", "json"])?.stdout)?;
    let problem = found
        .problems
        .iter()
        .find(|problem| problem.code == Code::ContainerMtu);
    ensure!(
        problem.map(|problem| problem.subject.as_str()) == containers,
        "{found:#?}"
    );
    ensure!(
        found.checks.iter().any(|check| check.check == "mtu") == containers.is_none(),
        "{found:#?}"
    );
    Ok(())
}

#[test]
fn containers_with_another_mtu_are_named_whichever_side_has_changed() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        host.launch(&["--mtu", "1400"])?;
        host.wait_ready()?;
        let (mut db, mut web) = (fabric.container("db")?, fabric.container("web")?);
        host.attach_with(&mut db, &["--name", "db"])?;
        host.attach_with(&mut web, &["--name", "web"])?;
        for mtu in ["1300", "1450"] {
            host.terminate()?;
            host.launch(&["--mtu", mtu])?;
            host.wait_ready()?;
            ensure!(wait_problem(&host, Code::ContainerMtu)?.subject == "db, web");
        }
        host.attach_with(&mut db, &["--name", "db"])?;
        doctor_names(&host, Some("web"))?;
        host.attach_with(&mut web, &["--name", "web"])?;
        wait_ended(&host, Code::ContainerMtu)?;
        doctor_names(&host, None)?;
        db.netns().ip("link set eth0 mtu 9000")?;
        doctor_names(&host, Some("db"))
    })
}

#[test]
fn a_host_with_a_smaller_underlay_inherits_the_jumbo_frames_of_the_founder() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let founder = hosts[0].address().to_string();
        hosts[0].netns().ip("link set eth0 mtu 9000")?;
        hosts[0].netns().ip("route add default dev eth0")?;
        fabric.set_port(&hosts[0], 0, "mtu 9000")?;
        hosts[0].launch(&[])?;
        hosts[0].found()?;
        // This capture is opened for one frame size.
        hosts[1].set_capture("pcap");
        hosts[1].launch(&[&founder])?;
        host::settle(&mut hosts)?;
        let containers = host::attach_each(fabric, &hosts)?;
        for (from, to) in [(0, 1), (1, 0)] {
            ensure!(
                containers[from]
                    .netns()
                    .ip("link show eth0")?
                    .contains("mtu 8950")
            );
            let passes = || {
                Ok(ping(
                    containers[from].netns(),
                    containers[to].address(),
                    1,
                    20_000,
                )?
                .received
                    == 1)
            };
            deadline::until_true("a large ping is answered", Duration::from_secs(30), passes)?;
        }

        hosts[1].terminate()?;
        hosts[1].launch(&["--mtu", "1400", &founder])?;
        let problem = wait_problem(&hosts[0], Code::ContainerMtu)?;
        ensure!(
            problem.is_error() && problem.subject == "host2",
            "{problem:?}"
        );
        Ok(())
    })
}
