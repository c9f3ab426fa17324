//! New hosts wait for the cluster of their targets instead of bootstrapping their own ring, however
//! many they are.

use weft_tests::wan::{Edge, Impairment, Scope};

use super::*;

/// Checks that a host allocates no address, and reports that `waiter` waits for `target`.
fn waits(fabric: &Fabric, host: &Host, waiter: &str, target: &str) -> Result<()> {
    let advice = match host.name() == waiter {
        true => format!("peer forget {target}`"),
        false => format!("see the status of {waiter}"),
    };
    let names_both = |line: &String| line.contains(target) && line.contains(&advice);
    wait_problem(host, Code::NoQuorum)?;
    wait_problems(host, |lines| lines.iter().any(names_both))?;
    let early = fabric.container("early")?;
    let refused = host.weft(&["attach", "--timeout", "1s", early.netns().name()])?;
    ensure!(refused.stderr.contains(target), "{refused:?}");
    Ok(())
}

/// Requests an address while `repair` ends the fault, and checks that all hosts form one cluster
/// afterwards.
fn joins_after(hosts: &mut [Host], repair: impl FnOnce() -> Result<()>) -> Result<()> {
    let last = hosts.last().context("no hosts")?;
    let allocate = || {
        deadline::until_true("an address", 60 * SECOND, || {
            last.allocated("new").map(|_| true)
        })
    };
    std::thread::scope(|scope| {
        let waiting = scope.spawn(allocate);
        repair()?;
        waiting
            .join()
            .map_err(|_| anyhow::anyhow!("the thread has panicked"))?
    })?;
    settle(hosts)?;
    let count = hosts.len();
    let owners = |status: &serde_json::Value| {
        status["ipam"]["owners"]
            .as_array()
            .is_some_and(|owners| owners.len() == count)
    };
    hosts[0]
        .wait_status("the newcomer has a part of this range", 10 * SECOND, owners)
        .map(drop)
}

#[test]
fn two_new_sites_that_reach_each_other_wait_for_the_one_in_use() -> Result<()> {
    scenario(|fabric| {
        let (mut hosts, wan) = build(fabric, &[("east", 1), ("west", 1), ("north", 2)])?;
        wan.set_edge(1, Edge::OneToOne)?;
        wan.set_distance(Duration::from_millis(125), 0);
        let all = targets(&wan, &hosts);
        launch(&mut hosts[..1], 1, &[])?;
        hosts[0].wait_ready()?;
        hosts[0].allocated("old")?;
        wan.disturb(Scope::Site(0), Impairment::cut());
        launch(&mut hosts[1..2], 1, &all[..1])?;
        launch(&mut hosts[2..], 1, &all[1..2])?;
        waits(fabric, &hosts[3], "west1", &all[0])?;
        joins_after(&mut hosts, || {
            wan.repair();
            Ok(())
        })
    })
}

#[test]
fn a_new_rack_waits_for_the_target_of_one_of_its_hosts() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(4)?;
        let targets: Vec<String> = hosts
            .iter()
            .map(|host| format!("{}:6783", host.address()))
            .collect();
        hosts[0].launch(&[])?;
        hosts[0].wait_ready()?;
        hosts[0].allocated("old")?;
        fabric.silence(&hosts[0])?;
        for (host, target) in hosts[1..].iter_mut().zip(&targets) {
            host.launch(&[target])?;
        }
        waits(fabric, &hosts[3], "host2", &targets[0])?;
        joins_after(&mut hosts, || fabric.heal())
    })
}

#[test]
fn a_site_waits_even_while_its_gateway_is_down_and_goes_on_alone_on_request() -> Result<()> {
    scenario(|fabric| {
        let (mut hosts, wan) = build(fabric, &[("east", 1), ("west", 3)])?;
        let east = targets(&wan, &hosts[..1]);
        launch(&mut hosts[1..], 1, &east)?;
        hosts[3].wait_reaches(&["west1", "west2"], 20 * SECOND)?;
        hosts[1].terminate()?;
        waits(fabric, &hosts[3], "west1", &east[0])?;
        launch(&mut hosts[1..2], 1, &east)?;
        hosts[1].wait_reaches(&["west2", "west3"], 20 * SECOND)?;
        hosts[1].expect(&["peer", "forget", &east[0]])?;
        hosts[3].wait_ready()?;
        hosts[3].allocated("alone").map(drop)
    })
}
