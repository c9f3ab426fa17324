//! `--log debug` shows each decision of the control plane, when it changes.

use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::host::settle;
use weft_tests::policies::file::{WEB, apply};
use weft_tests::{Host, deadline, scenario};

const SOON: Duration = Duration::from_secs(30);

/// Waits until a line of the log has all these words, and returns the number of such lines.
fn logged(host: &Host, words: &[&str]) -> Result<usize> {
    let has_words = |line: &&str| words.iter().all(|word| line.contains(word));
    let count = || host.log().map(|log| log.lines().filter(has_words).count());
    deadline::until_true(&words.join(" "), SOON, || Ok(count()? > 0))?;
    count()
}

#[test]
fn each_decision_is_logged_once_with_its_fields() -> Result<()> {
    scenario(|fabric| {
        // Only host1 is on the LAN of the VIP, so it becomes the owner.
        let mut hosts = [fabric.host_on("host1", &[0, 1])?, fabric.host("host2")?];
        let [first, second] = [0, 1].map(|at| hosts[at].address().to_string());
        hosts[0].launch(&["--routed-subnets=10.99.1.0/24", &second])?;
        hosts[1].launch(&["--log=debug", &first])?;
        settle(&mut hosts)?;
        let [other, host] = &mut hosts;
        let name = other.peer_name()?;
        apply(fabric, host, WEB)?;
        let mut web = fabric.container("web")?;
        let mut older = fabric.container("older")?;
        host.attach_with(&mut web, &["--name", "web"])?;
        let address = other.attach(&mut older)?;
        host.expect(&["egress", "web", "10.99.1.51"])?;
        logged(host, &["peer admitted", &name])?;
        logged(host, &["datapath chosen", &name, "Fastpath"])?;

        // Another container makes the router decide everything again, with the same results.
        for container in ["c1", "c2"] {
            host.attach(&mut fabric.container(container)?)?;
            for words in [
                ["stage changed", "from=New"],
                ["permit granted", "container=\"web\""],
                ["VIP owner changed address=10.99.1.51", &name],
                ["subnet routed through a host subnet=10.99.1.0/24", &name],
            ] {
                ensure!(
                    logged(host, &words)? == 1,
                    "{words:?} is repeated:\n{}",
                    host.log()?
                );
            }
        }
        ensure!(
            !host.log()?.contains("lease verdict"),
            "no address was contested"
        );

        other.kill()?;
        host.wait_reaches(&[], SOON)?;
        host.expect(&["peer", "remove", "--force", "host1"])?;
        host.expect(&["route", "10.99.1.0/24", &name, "--remove"])?;
        logged(host, &["route withdrawn subnet=10.99.1.0/24"])?;
        let mut younger = fabric.container("younger")?;
        host.attach_with(&mut younger, &["--address", &format!("{address}/12")])?;
        other.launch(&[&second])?;
        logged(
            host,
            &[&format!(
                "lease verdict address={address} winner={name} claims=2"
            )],
        )
        .map(drop)
    })
}
