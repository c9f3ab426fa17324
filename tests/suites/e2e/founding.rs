//! A cluster is founded once: hosts that lose their state join it again, and only a command
//! replaces it.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use weft_tests::problems::{Code, follow_remedy, wait_problem};
use weft_tests::{Host, host, scenario};

const FLAGS: [&str; 2] = ["--range", "10.32.0.0/28"];
const LIMIT: Duration = Duration::from_secs(30);

fn lose_state(host: &mut Host) -> Result<()> {
    host.kill()?;
    Ok(std::fs::remove_dir_all(host.state_dir())?)
}

/// Whether a router has no ring, and founds no cluster by itself.
fn only_joins(status: &Value) -> bool {
    let mut problems = status["problems"].as_array().into_iter().flatten();
    status["ready"] == false && problems.any(|problem| problem["code"] == Code::NoRing.as_str())
}

/// The number of addresses that have an owner.
fn owned(status: &Value) -> u64 {
    status["ipam"]["owners"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|one| one["addresses"].as_u64())
        .sum()
}

#[test]
fn the_first_host_waits_for_its_cluster_after_losing_its_state_in_a_partition() -> Result<()> {
    scenario(|fabric| {
        let [mut first, mut second] = [fabric.host("host1")?, fabric.host("host2")?];
        first.launch(&FLAGS)?;
        let id = first.found()?["cluster_id"].clone();
        ensure!(id.is_string(), "the cluster has no ID");
        second.launch(&[FLAGS[0], FLAGS[1], &first.address().to_string()])?;
        second.wait_ready()?;
        let in_use = second.allocated("old")?;

        // No container runs on the first host, so only its bridge shows that it has been a member.
        fabric.silence(&first)?;
        lose_state(&mut first)?;
        for _restart in 0..2 {
            first.launch(&FLAGS)?;
            first.wait_answers()?;
            let refused = first.allocate("new")?;
            ensure!(
                refused.code == 4 && only_joins(&first.status()?),
                "{refused:?}"
            );
            first.kill()?;
        }
        first.launch(&FLAGS)?;
        fabric.heal()?;
        first.wait_answers()?;
        first.wait_status("it has joined", LIMIT, |status| {
            status["cluster_id"] == id && status["ready"] == true
        })?;
        ensure!(first.allocated("new")? != in_use, "{in_use} twice");
        Ok(())
    })
}

#[test]
fn after_every_host_has_lost_its_state_one_command_founds_the_cluster_around_the_containers()
-> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &FLAGS)?;
        let mut containers = [fabric.container("c1")?, fabric.container("c2")?];
        let mut in_use = BTreeSet::new();
        for (host, container) in hosts.iter().zip(&mut containers) {
            in_use.insert(host.attach(container)?);
        }
        hosts.iter_mut().try_for_each(lose_state)?;
        let first = hosts[0].address().to_string();
        hosts[0].launch(&FLAGS)?;
        hosts[1].launch(&[FLAGS[0], FLAGS[1], &first])?;
        for host in &hosts {
            host.wait_answers()?;
            host.wait_status("it only joins", LIMIT, |status| {
                only_joins(status) && host::reachable(status).len() == 1
            })?;
        }

        hosts[0].expect(&["found"])?;
        // Two containers and two bridges have the others.
        for number in 0..10 {
            let address = hosts[0].allocated(&format!("new{number}"))?;
            ensure!(in_use.insert(address), "{address} twice");
        }
        for host in &hosts {
            host.wait_status("every address has an owner", LIMIT, |status| {
                status["ready"] == true && owned(status) == 16
            })?;
        }
        Ok(())
    })
}

#[test]
fn a_new_host_whose_peer_is_silent_is_not_told_to_found_a_cluster() -> Result<()> {
    scenario(|fabric| {
        let [mut host, silent] = [fabric.host("host1")?, fabric.host("host2")?];
        host.launch(&[
            "--cluster-id",
            &"6e".repeat(16),
            &silent.address().to_string(),
        ])?;
        host.wait_answers()?;
        wait_problem(&host, Code::NoRing)?;
        let said = format!(
            "{} {}",
            host.status()?["problems"],
            host.allocate("new")?.stderr
        );
        ensure!(!said.contains("weft found"), "{said}");
        Ok(())
    })
}

#[test]
fn a_dead_owner_whose_record_is_lost_is_removed_by_its_name() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        host::mesh(&mut hosts, &["--range", "10.32.0.0/24"])?;
        hosts[0].allocated("first")?;
        for host in &hosts {
            host.wait_status("three owners", LIMIT, |status| {
                status["ipam"]["owners"][2].is_object()
            })?;
        }
        for host in &mut hosts {
            host.terminate()?;
            std::fs::remove_file(host.state_dir().join("directory"))?;
        }
        host::mesh(&mut hosts[..2], &["--range", "10.32.0.0/24"])?;
        follow_remedy(&hosts[0], Code::AddressesUnowned)?;
        hosts[1].wait_status("two hosts own everything", LIMIT, |status| {
            owned(status) == 256 && status["ipam"]["owners"][2].is_null()
        })?;
        Ok(())
    })
}
