//! Peer removal: another peer takes over a dead owner's address space, and the removed peer may
//! return.

use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::disk::Disk;
use weft_tests::problems::{Code, wait_ended, wait_problem};
use weft_tests::traffic::wait_reaches;
use weft_tests::{deadline, ensure_in_time, host, scenario};

const RANGE: &str = "10.32.0.0/24";

#[test]
fn removing_a_dead_owner_frees_its_space_everywhere_within_five_seconds() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        host::mesh(&mut hosts, &["--range", RANGE])?;
        // host1 keeps the lowest addresses, and grants the others a block each.
        hosts[0].expect(&["found"])?;
        hosts[1].wait_status(
            "every host owns addresses",
            Duration::from_secs(10),
            |status| {
                status["ipam"]["owners"]
                    .as_array()
                    .is_some_and(|owners| owners.len() == 3)
            },
        )?;
        hosts[0].kill()?;
        for host in &hosts[1..] {
            host.wait_status("host1 is unreachable", Duration::from_secs(5), |status| {
                host::peer(status, "host1").is_some_and(|peer| peer["reachable"] == false)
            })?;
        }
        let claim = |at: usize, address: &str| {
            hosts[at].weft(&["ipam", "claim", "--timeout", "5s", "--id", "a", address])
        };
        let waiting = claim(1, "10.32.0.1")?;
        ensure!(
            waiting.code == 4,
            "the dead owner cannot have granted this: {waiting:?}"
        );
        let removed = deadline::now();
        let said = hosts[1].expect(&["peer", "remove", "host1"])?;
        ensure!(said.starts_with("removed host1 ("), "{said}");
        claim(1, "10.32.0.1")?.success("a claim on host2")?;
        claim(2, "10.32.0.2")?.success("a claim on host3")?;
        let passed = removed.elapsed();
        ensure_in_time!(passed < Duration::from_secs(5), "it took {passed:?}");
        for host in &hosts[1..] {
            host.wait_status("host1 owns nothing", Duration::from_secs(5), |status| {
                let owners = status["ipam"]["owners"]
                    .as_array()
                    .cloned()
                    .unwrap_or_default();
                owners
                    .iter()
                    .all(|owner| owner["nickname"] != "host1" || owner["addresses"] == 0)
            })?;
        }
        Ok(())
    })
}

#[test]
fn a_removed_peer_that_returns_claims_again_the_addresses_of_its_containers() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &["--range", RANGE])?;
        let mut taken = fabric.container("taken")?;
        let mut free = fabric.container("free")?;
        hosts[0].attach(&mut taken)?;
        hosts[0].attach(&mut free)?;
        hosts[1].wait_status("host1's space is known", Duration::from_secs(5), |status| {
            status["ipam"]["owners"]
                .as_array()
                .is_some_and(|owners| !owners.is_empty())
        })?;
        // This returns when host2 has the cluster's entries. It takes no space, because the address
        // is outside the range.
        hosts[1].attach_with(
            &mut fabric.container("outside")?,
            &["--address", "10.200.0.1/24"],
        )?;
        hosts[0].kill()?;
        hosts[1].wait_reaches(&[], Duration::from_secs(5))?;
        let printed = hosts[1].expect(&["peer", "remove", "--force", "host1", "-o", "json"])?;
        ensure!(
            printed.contains(r#""locked_out": false"#),
            "an admin can come back: {printed}"
        );
        // host2 now owns the space, and allocates one of the two addresses again.
        let address = format!("{}/24", taken.address());
        let mut usurper = fabric.container("usurper")?;
        hosts[1].attach_with(&mut usurper, &["--address", &address])?;
        ensure!(usurper.address() == taken.address());

        let peer = hosts[1].address().to_string();
        hosts[0].launch(&["--range", RANGE, &peer])?;
        hosts[0].wait_ready()?;
        hosts[0].wait_reaches(&["host2"], Duration::from_secs(10))?;
        let state = |status: &serde_json::Value, address: String| -> Option<String> {
            let all = status["attachments"].as_array()?;
            let one = all.iter().find(|one| {
                one["addresses"]
                    .to_string()
                    .contains(&format!("\"{address}/"))
            })?;
            Some(one["state"].as_str()?.to_owned())
        };
        hosts[1].wait_status(
            "the younger lease has lost",
            Duration::from_secs(15),
            |status| state(status, taken.address().to_string()).as_deref() == Some("conflict"),
        )?;
        let status = hosts[0].wait_status(
            "its containers are connected",
            Duration::from_secs(15),
            |status| {
                let is_ok = |address: String| state(status, address).as_deref() == Some("ok");
                status["ipam"]["owned"]
                    .as_u64()
                    .is_some_and(|owned| owned < 256)
                    && is_ok(taken.address().to_string())
                    && is_ok(free.address().to_string())
            },
        )?;
        ensure!(status["ipam"]["state"] == "ready", "{:#}", status["ipam"]);
        let mut client = fabric.container("client")?;
        hosts[1].attach(&mut client)?;
        for container in [&taken, &free] {
            wait_reaches(client.netns(), container.address(), Duration::from_secs(10))?;
        }
        // Neither side allocates an address that is already in use.
        let (one, two) = (
            hosts[0].allocated("new-on-host1")?,
            hosts[1].allocated("new-on-host2")?,
        );
        ensure!(
            one != two
                && ![one, two].contains(&taken.address())
                && ![one, two].contains(&free.address())
        );
        Ok(())
    })
}

#[test]
fn only_a_majority_removes_a_dead_host_and_its_addresses_wait_for_the_host_that_is_cut_off()
-> Result<()> {
    scenario(|fabric| {
        let limit = Duration::from_secs(60);
        let mut hosts = fabric.hosts(5)?;
        host::mesh(&mut hosts, &["--range", RANGE])?;
        let address = format!("{}/24", hosts[4].allocated("last")?);
        for host in &hosts {
            host.wait_status("five owners", limit, |status| {
                status["ipam"]["owners"]
                    .as_array()
                    .is_some_and(|owners| owners.len() == 5)
            })?;
        }
        hosts[4].kill()?;
        fabric.silence(&hosts[3])?;
        hosts[3].wait_reaches(&[], limit)?;
        let problem = wait_problem(&hosts[3], Code::PeerUnreachable)?;
        ensure!(
            problem.remedy.commands[0]
                .argv
                .contains(&"--force".to_owned()),
            "{problem:?}"
        );
        let refused = hosts[3].weft(&["peer", "remove", "host5"])?;
        ensure!(
            refused.code == 4 && refused.stderr.contains("--force"),
            "{refused:?}"
        );
        hosts[3].allocated("cut-off")?;

        for host in &hosts[..3] {
            host.wait_status("host4 is lost", limit, |status| {
                host::peer(status, "host4").is_some_and(|peer| peer["reachable"] == false)
            })?;
        }
        deadline::until_true("host5 is removed", limit, || {
            Ok(hosts[0].weft(&["peer", "remove", "host5"])?.code == 0)
        })?;
        ensure!(wait_problem(&hosts[0], Code::AddressesStranded)?.subject == "host4");
        let claim = |timeout| {
            hosts[0].weft(&[
                "ipam",
                "claim",
                "--id",
                "heir",
                "--timeout",
                timeout,
                &address,
            ])
        };
        ensure!(
            claim("1s")?.code == 4,
            "{address} was reused without host4's acknowledgement"
        );
        fabric.heal()?;
        deadline::until_true("the address is free", limit, || Ok(claim("5s")?.code == 0)).map(drop)
    })
}

#[test]
fn a_full_disk_that_holds_up_inherited_addresses_is_reported_on_the_other_hosts() -> Result<()> {
    scenario(|fabric| {
        let limit = Duration::from_secs(30);
        let mut hosts = fabric.hosts(3)?;
        let disk = Disk::mount(&hosts[1].state_dir(), 256)?;
        host::mesh(&mut hosts, &["--range", RANGE])?;
        hosts[2].allocated("last")?;
        for host in &hosts {
            host.wait_status("three owners", limit, |status| {
                status["ipam"]["owners"][2].is_object()
            })?;
        }
        hosts[1].freeze()?;
        for file in std::fs::read_dir(hosts[1].state_dir())? {
            let path = file?.path();
            if path.extension().is_some_and(|extension| extension == "new") {
                std::fs::remove_file(path)?;
            }
        }
        disk.fill()?;
        hosts[1].thaw()?;
        hosts[2].kill()?;
        hosts[0].wait_reaches(&["host2"], limit)?;
        hosts[0].expect(&["peer", "remove", "--force", "host3"])?;
        ensure!(wait_problem(&hosts[0], Code::AddressesStranded)?.subject == "host2");
        disk.free()?;
        wait_ended(&hosts[0], Code::AddressesStranded)?;
        hosts[1].kill()
    })
}
