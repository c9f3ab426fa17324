//! Every host shows the problems of all hosts, and `weft status --wait` gates on them.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weft_tests::problems::{Code, wait_problem};
use weft_tests::{deadline, host, scenario};

const SOON: Duration = Duration::from_secs(40);

fn problems_of(status: &Value, nickname: &str) -> Value {
    host::peer(status, nickname).map_or(Value::Null, |peer| peer["problems"].clone())
}

#[test]
fn the_error_of_a_peer_stops_a_rollout_and_its_death_adds_no_code_to_other_hosts() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        host::mesh(&mut hosts, &[])?;
        hosts[0].expect(&["status", "--wait=20s"])?;
        let before = problems_of(&hosts[0].status()?, "host2");

        hosts[2].weft(&["peer", "add", &format!("{}:9", hosts[1].address())])?;
        let error = json!({"code": "target-unreachable", "severity": "error"});
        hosts[0].wait_status("the error of host3", SOON, |status| {
            problems_of(status, "host3")[0] == error
        })?;
        ensure!(
            hosts[0]
                .expect(&["status"])?
                .contains("target-unreachable on host3")
        );
        ensure!(
            hosts[0]
                .expect(&["peer", "list"])?
                .contains("target-unreachable")
        );
        let gate = hosts[0].weft(&["status", "--wait=1s"])?;
        ensure!(
            gate.code == 1 && gate.stderr.contains("host3 has target-unreachable"),
            "{gate:?}"
        );

        hosts[2].kill()?;
        wait_problem(&hosts[1], Code::PeerUnreachable)?;
        deadline::pause(Duration::from_secs(8));
        let status = hosts[0].status()?;
        ensure!(
            problems_of(&status, "host2") == before && problems_of(&status, "host3") == json!([]),
            "{status:#}"
        );
        Ok(())
    })
}

#[test]
fn the_wait_outlasts_a_restart_and_ends_only_when_the_peers_answer() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &[])?;
        hosts[0].freeze()?;
        hosts[1].kill()?;
        let gate = hosts[1].weft(&["status", "--wait=1s"])?;
        ensure!(gate.code == 1, "{gate:?}");
        let target = hosts[0].address().to_string();
        hosts[1].launch(&[&target])?;
        let gate = hosts[1].weft(&["status", "--wait=5s"])?;
        ensure!(
            gate.code == 1 && gate.stderr.contains("not healthy"),
            "{gate:?}"
        );
        hosts[0].thaw()?;
        hosts[1].expect(&["status", "--wait=20s"]).map(drop)
    })
}
