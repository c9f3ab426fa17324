//! The baseline carries the discovery socket's listings on, and reads what `weft apply` writes.

use anyhow::{Result, ensure};
use weft_tests::discovery::{OPT_IN, wait_listed};
use weft_tests::{deadline, host, scenario};

use crate::SOON;
use crate::builds::Builds;

const CONFIGURATION: &str = "{apiVersion: weft.dev/v1, kind: Cluster, names: {nas: 192.0.2.1}, \
                             publish: {'host3:25': 'smtp:25'}, egress: {smtp: host3}}";

#[test]
fn listings_and_applied_files_pass_through_a_host_of_the_baseline() -> Result<()> {
    scenario(|fabric| {
        let Builds {
            running: old,
            other: new,
        } = &Builds::find(fabric)?;
        let mut hosts = fabric.hosts(3)?;
        fabric.cut(&hosts[0], &hosts[2])?;
        hosts[1].set_binary(&old.weft);
        let middle = hosts[1].address().to_string();
        let to_middle = [middle.as_str()];
        for (host, targets) in hosts.iter_mut().zip([&to_middle[..], &[], &to_middle[..]]) {
            host.set_secret("listings");
            host.launch(targets)?;
        }
        host::settle(&mut hosts)?;

        let mut web = fabric.container("web")?;
        hosts[0].attach_with(&mut web, &OPT_IN)?;
        wait_listed(&hosts[2], &["host1 Up"])?;
        let file = fabric.home().join("weft.yaml");
        std::fs::write(&file, CONFIGURATION)?;
        hosts[0].expect(&["apply", &file.to_string_lossy()])?;
        let entries = hosts[0].expect(&["entries"])?;
        deadline::until_true("the baseline reads all entries", SOON, || {
            Ok(hosts[1].expect(&["entries"])? == entries)
        })?;
        let problems = hosts[1].status()?["problems"].to_string();
        ensure!(!problems.contains("unreadable"), "{problems}");

        // After a rollback, the container stays, and is listed again after the next upgrade.
        hosts[0].terminate()?;
        hosts[0].set_binary(&old.weft);
        hosts[0].launch(&to_middle)?;
        hosts[0].wait_ready()?;
        wait_listed(&hosts[2], &[])?;
        ensure!(hosts[0].status()?["attachments"].as_array().map(Vec::len) == Some(1));

        hosts[0].terminate()?;
        hosts[0].set_binary(&new.weft);
        hosts[0].launch(&to_middle)?;
        wait_listed(&hosts[2], &["host1 Up"]).map(drop)
    })
}
