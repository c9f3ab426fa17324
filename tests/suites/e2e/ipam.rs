//! IPAM: address reuse, claims, resets, range changes and persistence.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use weft_tests::host::leases;
use weft_tests::traffic::wait_reaches;
use weft_tests::{Host, deadline, ensure_in_time, host, scenario};

#[test]
fn an_address_is_reachable_at_once_when_another_container_takes_it_over() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &["--no-fastpath"])?;
        let mut asker = fabric.container("asker")?;
        hosts[0].attach(&mut asker)?;
        let mut old = fabric.container("old")?;
        let address = hosts[1].attach(&mut old)?;
        wait_reaches(asker.netns(), address, Duration::from_secs(5))?;
        hosts[1].expect(&["detach", old.netns().name()])?;
        let mut new = fabric.container("new")?;
        let fixed = format!("{address}/12");
        ensure!(hosts[1].attach_with(&mut new, &["--address", &fixed])? == address);
        let took = wait_reaches(asker.netns(), address, Duration::from_secs(5))?;
        ensure_in_time!(took < Duration::from_millis(1500), "it took {took:?}");
        Ok(())
    })
}

#[test]
fn the_lowest_free_address_is_given_and_never_the_network_or_the_broadcast() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        host.launch(&["--range", "10.32.5.0/29"])?;
        host.wait_ready()?;
        let last = |n: u8| Ipv4Addr::new(10, 32, 5, n);
        // The bridge has the first.
        for number in 2..=6 {
            ensure!(host.allocated(&format!("id{number}"))? == last(number));
        }
        ensure!(
            host.allocated("id3")? == last(3),
            "the same id, another address"
        );
        let full = host.allocate("one-too-many")?;
        ensure!(
            [1, 4].contains(&full.code) && full.stderr.contains("no free address"),
            "{full:?}"
        );
        host.expect(&["ipam", "release", "--id", "id2"])?;
        host.expect(&["ipam", "release", "--id", "id2"])?;
        ensure!(host.lookup("id2")?.is_none());
        ensure!(host.allocated("again")? == last(2));
        Ok(())
    })
}

#[test]
fn a_claim_is_kept_or_refused_and_reaches_across_hosts() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &["--range", "10.32.0.0/24"])?;
        let claim = |host: &Host, id: &str, cidr: &str| {
            host.weft(&["ipam", "claim", "--timeout", "3s", "--id", id, cidr])
        };
        hosts[0].expect(&["found"])?;
        // host2 gets its first block from the upper half, so host1 has to grant a claim in the
        // lower one.
        let has_block = |status: &Value| status["ipam"]["owned"].as_u64() > Some(0);
        hosts[1].wait_status("it has a block", Duration::from_secs(10), has_block)?;
        ensure!(claim(&hosts[1], "mine", "10.32.0.77/24")?.code == 0);
        ensure!(
            claim(&hosts[1], "mine", "10.32.0.77/24")?.code == 0,
            "claiming again what one has is no error"
        );
        ensure!(
            claim(&hosts[1], "other", "10.32.0.77/24")?.code == 1,
            "another container has it"
        );
        ensure!(
            claim(&hosts[0], "there", "10.32.0.77/24")?.code == 1,
            "another container has it on the other host"
        );
        ensure!(
            claim(&hosts[0], "outside", "192.168.7.1/24")?.code != 4,
            "out of our range: nothing to wait for"
        );
        ensure!(hosts[1].lookup("mine")? == Some(Ipv4Addr::new(10, 32, 0, 77)));

        // While the owner is offline, a claim in its space times out. When the owner is back, the
        // claim is granted.
        fabric.silence(&hosts[0])?;
        hosts[1].wait_reaches(&[], Duration::from_secs(5))?;
        ensure!(
            claim(&hosts[1], "late", "10.32.0.3/24")?.code == 4,
            "no peer could have granted this"
        );
        fabric.heal()?;
        hosts[1].wait_reaches(&["host1"], Duration::from_secs(15))?;
        ensure!(claim(&hosts[1], "late", "10.32.0.3/24")?.code == 0);
        Ok(())
    })
}

#[test]
fn a_rolling_reset_leaves_a_cluster_that_gives_out_addresses() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &["--range", "10.32.0.0/25"])?;
        hosts[0].allocated("a")?;
        hosts[1].allocated("b")?;
        for (index, other) in [(0, 1), (1, 0)] {
            hosts[index].expect(&["reset", "--yes"])?;
            hosts[index].process()?.wait(Duration::from_secs(10))?;
            let peer = hosts[other].address().to_string();
            hosts[index].launch(&["--range", "10.32.0.0/25", &peer])?;
            hosts[index].wait_ready()?;
            host::settle(&mut hosts)?;
            let asked = deadline::now();
            hosts[index].allocated(&format!("after-reset-{index}"))?;
            let took = asked.elapsed();
            ensure_in_time!(took < Duration::from_secs(10), "it took {took:?}");
        }
        let status = hosts[0].status()?;
        let owners = status["ipam"]["owners"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let sum: u64 = owners
            .iter()
            .filter_map(|owner| owner["addresses"].as_u64())
            .sum();
        ensure!(sum == 128, "space was lost: {:#}", status["ipam"]);
        Ok(())
    })
}

#[test]
fn a_full_range_is_widened_one_host_at_a_time() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::cluster(&mut hosts, &["--range", "10.32.0.8/29"])?;
        let mut addresses = BTreeSet::new();
        for number in 0..4 {
            addresses.insert(hosts[1].allocated(&format!("old{number}"))?);
        }
        for host in hosts.iter_mut().rev() {
            host.terminate()?;
            host.launch(&["--range", "10.32.0.0/27"])?;
            host.wait_ready()?;
        }
        for number in 0..20 {
            ensure!(
                addresses.insert(hosts[number % 2].allocated(&format!("new{number}"))?),
                "a duplicate"
            );
        }
        hosts[0].expect(&["status", "--wait=30s"]).map(drop)
    })
}

#[test]
fn another_range_is_refused_until_the_former_one_is_named_and_keeps_what_is_in_use_on_record()
-> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        host.launch(&["--range", "10.32.0.0/24"])?;
        host.wait_ready()?;
        let old = host.allocated("old")?;
        host.terminate()?;
        let state = host.state_dir().display().to_string();
        for range in ["10.50.0.0/24", "10.32.0.0/25", "none"] {
            let refused = host.launch_refused(&["--state-dir", &state, "--range", range])?;
            ensure!(
                refused.code == 2 && refused.stderr.contains("`former-range`"),
                "{refused:?}"
            );
        }
        host.launch(&["--range", "10.50.0.0/24", "--former-range", "10.32.0.0/24"])?;
        let status = host.wait_ready()?;
        ensure!(
            status["ipam"]["range"] == "10.50.0.0/24",
            "{:#}",
            status["ipam"]
        );
        host.wait_status(
            "only the bridge has a new address",
            Duration::from_secs(10),
            |status| {
                status["ipam"]["used"] == 1 && status["peer"]["bridge_addresses"][0] == "10.50.0.1"
            },
        )?;
        ensure!(
            host.lookup("old")? == Some(old),
            "the container that uses {old} is no longer found"
        );
        ensure!(host.allocated("new")? == Ipv4Addr::new(10, 50, 0, 2));
        ensure!(
            host.log()?.contains("10.32.0.0/24"),
            "the log does not say which range was given up"
        );
        Ok(())
    })
}

#[test]
fn the_bridge_address_follows_the_range_once_no_container_needs_it() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let wait_for_routes = |host: &Host, wanted: &[&str]| {
            deadline::until("the routes follow", Duration::from_secs(10), || {
                let routes = host
                    .netns()
                    .ip("route show dev weft scope link root 10.0.0.0/8")?;
                let found =
                    Vec::from_iter(routes.lines().filter_map(|line| line.split(' ').next()));
                ensure!(found == wanted, "{routes}");
                Ok(Some(()))
            })
        };
        host.launch(&["--range", "10.32.0.0/24"])?;
        host.wait_ready()?;
        let mut old = fabric.container("old")?;
        host.attach(&mut old)?;
        host.expect(&["expose"])?;
        host.expect(&["expose", "10.77.0.1/24"])?;

        host.terminate()?;
        host.launch(&["--range", "10.32.0.0/23"])?;
        wait_for_routes(&host, &["10.32.0.0/23", "10.77.0.0/24"])?;

        // The second launch no longer sees the former range in the saved ring.
        for _ in 0..2 {
            host.terminate()?;
            host.launch(&["--range", "10.50.0.0/24", "--former-range", "10.32.0.0/23"])?;
            host.wait_ready()?;
            wait_for_routes(&host, &["10.32.0.0/23", "10.50.0.0/24", "10.77.0.0/24"])?;
        }
        host.expect(&["detach", old.netns().name()])?;
        wait_for_routes(&host, &["10.50.0.0/24", "10.77.0.0/24"]).map(drop)
    })
}

#[test]
fn ring_and_allocations_survive_the_end_of_the_whole_cluster() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &["--range", "10.32.0.0/24"])?;
        let mut given = BTreeSet::new();
        for number in 0..5 {
            for host in &hosts {
                given.insert((
                    host.name().to_owned(),
                    format!("id{number}"),
                    host.allocated(&format!("id{number}"))?,
                ));
            }
        }
        let addresses: BTreeSet<Ipv4Addr> = given.iter().map(|(_, _, address)| *address).collect();
        ensure!(
            addresses.len() == 10,
            "an address was given twice: {given:?}"
        );
        for host in &mut hosts {
            host.kill()?;
        }
        host::mesh(&mut hosts, &["--range", "10.32.0.0/24"])?;
        for (name, id, address) in &given {
            let host = hosts.iter().find(|host| host.name() == name);
            ensure!(
                host.is_some_and(|host| host.lookup(id).is_ok_and(|found| found == Some(*address))),
                "{name} {id}"
            );
        }
        for host in &hosts {
            ensure!(
                !addresses.contains(&host.allocated("fresh")?),
                "a kept address was given again"
            );
        }
        Ok(())
    })
}

#[test]
fn a_container_that_vanished_while_the_router_was_down_gives_its_address_back() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        host.launch(&["--range", "10.32.0.0/24"])?;
        host.wait_ready()?;
        let mut stays = fabric.container("stays")?;
        let mut goes = fabric.container("goes")?;
        host.attach(&mut stays)?;
        host.attach(&mut goes)?;
        host.kill()?;
        drop(goes);
        host.launch(&["--range", "10.32.0.0/24"])?;
        host.wait_status("one address is used", Duration::from_secs(10), |status| {
            status["ready"] == true && leases(status) == Some(1)
        })?;
        ensure!(host.attach(&mut stays)? == stays.address());
        Ok(())
    })
}

#[test]
fn without_a_range_there_are_no_addresses_but_given_ones_work() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &["--range", "none", "--no-fastpath"])?;
        let status = hosts[0].status()?;
        ensure!(
            status["ipam"]["state"] == "off" && status["ready"] == true,
            "{:#}",
            status["ipam"]
        );
        ensure!(
            hosts[0].allocate("x")?.code == 1,
            "there is nothing to wait for"
        );
        let mut c1 = fabric.container("c1")?;
        let mut c2 = fabric.container("c2")?;
        hosts[0].attach_with(&mut c1, &["--address", "192.168.50.1/24"])?;
        hosts[1].attach_with(&mut c2, &["--address", "192.168.50.2/24"])?;
        wait_reaches(c1.netns(), c2.address(), Duration::from_secs(5)).map(drop)
    })
}

#[test]
fn a_single_host_allocates_when_its_list_of_peers_is_empty_or_names_only_itself() -> Result<()> {
    scenario(|fabric| {
        for own in [true, false] {
            let mut host = fabric.host(if own { "itself" } else { "nobody" })?;
            let peers = if own {
                host.address().to_string()
            } else {
                String::new()
            };
            host.set_environment("WEFT_PEERS", &peers);
            host.launch(&[])?;
            host.wait_ready()?;
            host.allocated("first")?;
            let problems = weft_tests::problems::in_status(&host)?;
            ensure!(
                problems
                    .iter()
                    .all(|problem| !problem.subject.contains(&host.address().to_string())),
                "{problems:?}"
            );
        }
        Ok(())
    })
}

/// The nicknames of the routers that own addresses, as one host knows them.
fn owners(status: &Value) -> BTreeSet<&str> {
    let owners = status["ipam"]["owners"].as_array().into_iter().flatten();
    owners
        .filter_map(|owner| owner["nickname"].as_str())
        .collect()
}

#[test]
fn status_counts_the_addresses_of_silent_hosts_and_one_command_removes_them() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(4)?;
        host::mesh(&mut hosts, &["--range", "10.32.0.0/24"])?;
        hosts[0].allocated("first")?;
        hosts[0].wait_status("four owners", Duration::from_secs(5), |status| {
            owners(status).len() == 4
        })?;
        Host::kill_all(&mut hosts[2..])?;
        hosts[0].wait_reaches(&["host2"], Duration::from_secs(5))?;
        let problem =
            weft_tests::problems::wait_problem(&hosts[0], weft_api::Code::AddressesStranded)?;
        ensure!(problem.peers.len() == 2, "{problem:?}");
        let refused = hosts[0].weft(&["peer", "remove", "--unreachable"])?;
        ensure!(
            refused.code == 4 && refused.stderr.contains("2 of 4 routers"),
            "{refused:?}"
        );
        hosts[0].expect(&["peer", "remove", "--unreachable", "--force"])?;
        ensure!(
            hosts[0].weft(&["peer", "remove", "--unreachable"])?.code == 1,
            "nothing is left to remove"
        );
        let living = BTreeSet::from(["host1", "host2"]);
        hosts[1]
            .wait_status("two owners", Duration::from_secs(5), |status| {
                owners(status) == living
            })
            .map(drop)
    })
}

#[test]
fn with_remove_after_a_host_that_is_cut_off_is_removed_and_goes_on_allocating() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        host::mesh(
            &mut hosts,
            &["--range", "10.32.0.0/24", "--remove-after", "6s"],
        )?;
        let mut container = fabric.container("c3")?;
        let kept = hosts[2].attach(&mut container)?;
        host::wait_ring(&hosts)?;
        fabric.silence(&hosts[2])?;
        let limit = Duration::from_secs(40);
        hosts[0].wait_status("host3 is removed", limit, |status| {
            owners(status) == ["host1", "host2"].into()
        })?;
        hosts[2].allocated("cut-off")?;
        fabric.heal()?;
        hosts[0].wait_status("host3 is back", limit, |status| owners(status).len() == 3)?;
        hosts[2].allocated("late")?;
        let claimed = hosts[0].weft(&["ipam", "claim", "--id", "thief", &format!("{kept}/24")])?;
        ensure!(
            claimed.code == 1,
            "its container has kept {kept}: {claimed:?}"
        );
        Ok(())
    })
}
