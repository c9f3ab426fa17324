//! What a container's start costs the other hosts, and what a busy host costs sleeve.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_fastpath::MacAddr;
use weft_tests::host::{attach_each, cluster, wait_all_on};
use weft_tests::problems::{Code, wait_ended, wait_problem};
use weft_tests::sniff::Sniffer;
use weft_tests::traffic::{carry, pattern, wait_reaches};
use weft_tests::{Fabric, Host, deadline, scenario};

const LIMIT: Duration = Duration::from_secs(20);
/// Longer than Linux takes to announce a new interface.
const ANNOUNCEMENTS: Duration = Duration::from_secs(4);

#[test]
fn only_a_container_without_a_spoof_check_announces_its_start_to_other_hosts() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        cluster(&mut hosts, &["--ipv6-prefix", "fd00:32::/64"])?;
        wait_all_on(&hosts, "sleeve")?;
        let running = attach_each(fabric, &hosts)?;
        wait_reaches(running[0].netns(), running[1].address(), LIMIT)?;

        let sniffer = Sniffer::start_at(running[1].netns(), "eth0")?;
        let mut checked = fabric.container("checked")?;
        let mut unchecked = fabric.container("unchecked")?;
        hosts[0].attach(&mut checked)?;
        hosts[0].attach_with(&mut unchecked, &["--no-spoof-check"])?;
        deadline::pause(ANNOUNCEMENTS);
        let senders = sniffer.finish()?.sources;
        ensure!(senders.contains(&MacAddr::from_ip(unchecked.address()).octets()));
        ensure!(!senders.contains(&MacAddr::from_ip(checked.address()).octets()));
        wait_reaches(running[1].netns(), checked.address(), LIMIT)?;
        Ok(())
    })
}

#[test]
fn caches_follow_an_address_from_a_removed_hosts_bridge_to_a_container() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        cluster(&mut hosts, &[])?;
        let address = weft_tests::host::address_in(&hosts[2].expect(&["expose"])?)?;
        let mut client = fabric.container("client")?;
        hosts[0].attach(&mut client)?;
        deadline::pause(ANNOUNCEMENTS);
        // Unlike an ordinary entry, this one is safe from the garbage collector.
        let old = MacAddr::from_peer(
            hosts[2]
                .peer_name()?
                .parse::<weft_gossip::PeerName>()?
                .as_u64(),
        );
        client.netns().ip(&format!(
            "neigh replace {address} lladdr {old} dev eth0 nud stale extern_learn"
        ))?;
        hosts[2].expect(&["reset", "--force"])?;

        let mut heir = fabric.container("heir")?;
        let cidr = format!("{address}/12");
        deadline::until("the address is free", LIMIT, || {
            Ok(hosts[1].attach_with(&mut heir, &["--address", &cidr]).ok())
        })?;
        deadline::until_true("the client has the new MAC address", LIMIT, || {
            let entry = client.netns().ip(&format!("neigh show {address}"))?;
            Ok(entry.contains(&MacAddr::from_ip(address).to_string()))
        })?;
        Ok(())
    })
}

/// Sets the nice value of all threads of a router.
fn renice(host: &Host, value: &str) -> Result<()> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", host.running()?.pid()))?;
    let mut renice = Command::new("renice");
    renice
        .args([value, "-p"])
        .args(threads.flatten().map(|thread| thread.file_name()));
    // The status is an error if a short-lived thread has ended meanwhile.
    renice.output()?;
    Ok(())
}

pub(crate) fn starved_router(fabric: &Fabric) -> Result<()> {
    let mut hosts = fabric.hosts(2)?;
    cluster(&mut hosts, &[])?;
    let containers = attach_each(fabric, &hosts)?;
    wait_reaches(containers[1].netns(), containers[0].address(), LIMIT)?;
    let is_over = AtomicBool::new(false);
    let follow_the_remedy = || {
        renice(&hosts[0], "12")?;
        let problem = wait_problem(&hosts[0], Code::CpuStarved)?;
        ensure!(
            problem.remedy.to_string().contains("CPUWeight"),
            "{problem:?}"
        );
        renice(&hosts[0], "-20")?;
        wait_ended(&hosts[0], Code::CpuStarved)
    };
    let cpus = std::thread::available_parallelism()?.get();
    std::thread::scope(|scope| {
        for _ in 0..cpus {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        let traffic = scope.spawn(|| {
            let file = pattern(5_000_000);
            while !is_over.load(Ordering::Relaxed) {
                carry(&containers[1], &containers[0], &file)?;
            }
            Ok(())
        });
        let result = follow_the_remedy();
        is_over.store(true, Ordering::Relaxed);
        result.and(traffic.join().expect("a transfer does not panic"))
    })
}
