//! A container whose MTU differs from the router's is reported by name, until it is attached again.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use weft_tests::{Host, scenario};

const SOON: Duration = Duration::from_secs(20);

/// Checks that `weft doctor` has exactly one line about the MTU, with these words.
fn doctor_says(host: &Host, words: &str) -> Result<()> {
    let mut lines: Vec<Value> = serde_json::from_str(&host.weft(&["doctor", "-o", "json"])?.stdout)?;
    lines.retain(|line| line["check"] == "mtu");
    ensure!(matches!(&lines[..], [line] if line.to_string().contains(words)), "{lines:?}");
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
            let words = format!("MTU 1400 instead of {mtu} on eth0 of db, web:");
            host.wait_status(&words, SOON, |status| status.to_string().contains(&words))?;
        }
        host.attach_with(&mut db, &["--name", "db"])?;
        doctor_says(&host, "of web:")?;
        host.attach_with(&mut web, &["--name", "web"])?;
        host.wait_status("has no warning", SOON, |status| !status.to_string().contains("MTU 1400"))?;
        doctor_says(&host, "1450 bytes in containers")?;
        db.netns().ip("link set eth0 mtu 9000")?;
        doctor_says(&host, "MTU 9000 instead of 1450 on eth0 of db:")
    })
}
