//! A container whose MTU differs from the router's is reported by name, until it is attached again.

use anyhow::{Result, ensure};
use weft_api::Diagnosis;
use weft_tests::problems::{Code, wait_ended, wait_problem};
use weft_tests::{Host, scenario};

/// Checks that `weft doctor` names these containers, and passes the check of the MTU only if there are none.
fn doctor_names(host: &Host, containers: Option<&str>) -> Result<()> {
    let found: Diagnosis = serde_json::from_str(&host.weft(&["doctor", "-o", "json"])?.stdout)?;
    let problem = found.problems.iter().find(|problem| problem.code == Code::ContainerMtu);
    ensure!(problem.map(|problem| problem.subject.as_str()) == containers, "{found:#?}");
    ensure!(found.checks.iter().any(|check| check.check == "mtu") == containers.is_none(), "{found:#?}");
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
