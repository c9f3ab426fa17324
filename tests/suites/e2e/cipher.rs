//! `--cipher` pins sleeve's cipher. Hosts without a common cipher exchange no frames, and report
//! why.

use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::host::{attach_each, peer, settle};
use weft_tests::traffic::{carry, pattern, wait_reaches};
use weft_tests::{Host, scenario};

const LIMIT: Duration = Duration::from_secs(10);
const AES: &str = "aes-256-gcm";
const CHACHA: &str = "chacha20-poly1305";

/// Waits until each of the two hosts reports this cipher for the other.
fn wait_cipher(hosts: &[Host], cipher: &str) -> Result<()> {
    for (host, other) in [(&hosts[0], &hosts[1]), (&hosts[1], &hosts[0])] {
        host.wait_status(cipher, LIMIT, |status| {
            peer(status, other.name()).is_some_and(|peer| peer["cipher"] == cipher)
        })?;
    }
    Ok(())
}

/// Restarts the router of one of the two hosts with this `--cipher`.
fn relaunch(hosts: &mut [Host], index: usize, cipher: &str) -> Result<()> {
    let other = hosts[1 - index].address().to_string();
    hosts[index].terminate()?;
    hosts[index].launch(&["--cipher", cipher, &other])?;
    settle(hosts)
}

#[test]
fn hosts_use_the_pinned_cipher_and_report_a_mismatch() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        hosts
            .iter_mut()
            .for_each(|host| host.set_secret("a secret of some length"));
        let first = hosts[0].address().to_string();
        hosts[0].launch(&[])?;
        hosts[1].launch(&["--cipher", CHACHA, &first])?;
        settle(&mut hosts)?;
        let containers = attach_each(fabric, &hosts)?;
        let transfer = || -> Result<()> {
            wait_reaches(containers[0].netns(), containers[1].address(), LIMIT)?;
            let file = pattern(200_000);
            ensure!(
                carry(&containers[0], &containers[1], &file)? == file,
                "the TCP stream was corrupted"
            );
            Ok(())
        };
        wait_cipher(&hosts, CHACHA)?;
        transfer()?;

        relaunch(&mut hosts, 0, AES)?;
        for (host, other, here, there) in [(0, 1, AES, CHACHA), (1, 0, CHACHA, AES)] {
            let reason = format!("no common cipher: {here} here, {there} at the peer (--cipher)");
            hosts[host].wait_status(&reason, LIMIT, |status| {
                peer(status, hosts[other].name()).is_some_and(|peer| {
                    peer["datapath"].is_null() && peer["reason"] == reason.as_str()
                })
            })?;
        }

        relaunch(&mut hosts, 1, AES)?;
        wait_cipher(&hosts, AES)?;
        transfer()
    })
}
