//! Gateways: sessions between sites over QUIC, and what a router without `--gateway` says about
//! them.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::host::{connection, settle};
use weft_tests::{deadline, scenario};

#[test]
fn two_gateways_have_a_session_over_quic_and_detect_a_shutdown_at_once() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        hosts
            .iter_mut()
            .for_each(|host| host.set_secret("between the sites"));
        let target = format!("quic://{}", hosts[0].address());
        hosts[0].launch(&["--site", "east", "--gateway"])?;
        hosts[1].launch(&["--site", "west", "--gateway", &target])?;
        settle(&mut hosts)?;
        for (host, other) in [(0, 1), (1, 0)] {
            let status = hosts[host].status()?;
            let session = connection(&status, hosts[other].name()).context("no session")?;
            ensure!(session["transport"] == "quic", "{session:#}");
            let checks = hosts[host].weft(&["doctor"])?.stdout;
            ensure!(
                checks.contains("UDP 6783 is used by this router"),
                "{checks}"
            );
        }
        let status = hosts[1].status()?;
        ensure!(
            status["targets"][0] == format!("{target}:6783"),
            "{}",
            status["targets"]
        );
        hosts[0].terminate()?;
        let lost = |host: &str| {
            Ok(connection(&hosts[1].status()?, host)
                .is_none()
                .then_some(()))
        };
        deadline::until("the session has ended", Duration::from_secs(2), || {
            lost(hosts[0].name())
        })?;
        Ok(())
    })
}

#[test]
fn a_router_that_is_no_gateway_says_so() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.hosts(1)?.pop().context("a host")?;
        let refused = host.launch_refused(&["quic://10.99.0.20"])?;
        ensure!(
            refused.code == 2 && refused.stderr.contains("require --gateway"),
            "{refused:?}"
        );
        host.launch(&[])?;
        host.wait_ready()?;
        let refused = host.weft(&["peer", "add", "quic://10.99.0.20"])?;
        ensure!(
            refused.code == 1 && refused.stderr.contains("set --gateway"),
            "{refused:?}"
        );
        ensure!(host.status()?["targets"] == serde_json::json!([]));
        Ok(())
    })
}
