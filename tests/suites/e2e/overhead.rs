//! What a container's start costs the other hosts, and what a busy host costs sleeve.

use std::net::{Ipv4Addr, UdpSocket};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::socket::{setsockopt, sockopt::UdpGsoSegment};
use weft_fastpath::MacAddr;
use weft_tests::counters::Counters;
use weft_tests::host::{attach_each, cluster, wait_all_on};
use weft_tests::problems::{Code, wait_ended, wait_problem};
use weft_tests::process::Process;
use weft_tests::sniff::Sniffer;
use weft_tests::timing::Mode;
use weft_tests::traffic::{Background, carry, pattern, wait_reaches};
use weft_tests::{Fabric, Host, Netns, deadline, scenario};

const LIMIT: Duration = Duration::from_secs(20);
/// Longer than Linux takes to announce a new interface.
const ANNOUNCEMENTS: Duration = Duration::from_secs(4);
const REALTIME: &str = "weft_sleeve_realtime_seconds_total";
const POLLING: &str = "weft_sleeve_polling_seconds_total";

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
    hosts[0].set_under(&[
        "prlimit",
        "--rtprio=0",
        "setpriv",
        "--bounding-set=-sys_nice",
        "--inh-caps=-sys_nice",
    ]);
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
        ensure!(Counters::of(&hosts[0])?.sum(REALTIME) == 0.0);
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

pub(crate) fn conversation(fabric: &Fabric) -> Result<()> {
    let mut hosts = fabric.hosts(2)?;
    cluster(&mut hosts, &[])?;
    wait_all_on(&hosts, "sleeve")?;
    let containers = attach_each(fabric, &hosts)?;
    let server = containers[1].address();
    wait_reaches(containers[0].netns(), server, LIMIT)?;
    let seconds_polled_for = |pings: &str| {
        let before = Counters::of(&hosts[0])?.sum(POLLING);
        let mut ping = Command::new("ping");
        ping.args(pings.split(' ')).arg(server.to_string());
        let outcome = containers[0].netns().execute(&mut ping, "", LIMIT)?;
        outcome.success("ping")?;
        anyhow::Ok(Counters::of(&hosts[0])?.sum(POLLING) - before)
    };

    let sparse = seconds_polled_for("-q -i 0.02 -c 20")?;
    ensure!(sparse == 0.0, "sparse pings have caused polling");
    // Each ping is sent as soon as the last is answered. A busy machine rightly does not poll.
    let eager = seconds_polled_for("-q -f -c 2000")?;
    Mode::current().check(eager > 0.0, &format!("polled for {eager} s"))
}

/// Sends small datagrams that look like sleeve's, as fast as possible.
fn flood(from: &Netns, to: (Ipv4Addr, u16)) -> Background<()> {
    Background::start(|stop| {
        from.spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                // Each source port may go to another worker.
                let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
                setsockopt(&socket, UdpGsoSegment, &100)?;
                for _ in 0..100 {
                    socket.send_to(&[0x24; 6400], to)?;
                }
            }
            Ok(())
        })
    })
}

fn has_realtime_thread(host: &Host) -> Result<bool> {
    let pid = host.running()?.pid().to_string();
    let listed = Command::new("chrt")
        .args(["--all-tasks", "--pid", &pid])
        .output()?;
    ensure!(listed.status.success(), "{listed:?}");
    Ok(String::from_utf8(listed.stdout)?.contains("SCHED_RR"))
}

/// The first host has one CPU, on which a busy program outweighs the router.
pub(crate) fn flooded_router(fabric: &Fabric, threads: &str) -> Result<()> {
    let is_permitted = Command::new("chrt")
        .args(["--rr", "1", "true"])
        .output()?
        .status
        .success();
    let cpu = nix::sched::sched_getcpu()?.to_string();
    let mut hosts = fabric.hosts(2)?;
    hosts[0].set_under(&["taskset", "--cpu-list", &cpu]);
    cluster(&mut hosts, &["--threads", threads])?;
    let containers = attach_each(fabric, &hosts)?;
    wait_reaches(containers[0].netns(), containers[1].address(), LIMIT)?;

    renice(&hosts[0], "12")?;
    let mut spin = Command::new("taskset");
    spin.args(["--cpu-list", &cpu, "sha256sum", "/dev/zero"]);
    let busy = Process::start(hosts[0].netns(), spin, &fabric.home().join("busy.log"))?;
    for (from, to) in [
        (hosts[1].netns(), (hosts[0].address(), 6783)),
        (containers[0].netns(), (containers[1].address(), 9)),
    ] {
        let flood = flood(from, to);
        deadline::until_true("the router takes SCHED_RR if it may", LIMIT, || {
            Ok(has_realtime_thread(&hosts[0])? == is_permitted)
        })?;
        let start = deadline::now();
        let before = hosts[0].running()?.cpu_time()?;
        deadline::pause(Duration::from_secs(3));
        let used = hosts[0].running()?.cpu_time()? - before;
        let share = used.div_duration_f64(start.elapsed());
        ensure!(
            share < 0.6,
            "{threads} threads take {share:.2} CPUs in a flood to {to:?}"
        );
        flood.finish()?;
    }

    drop(busy);
    renice(&hosts[0], "-20")?;
    ensure!((Counters::of(&hosts[0])?.sum(REALTIME) > 0.0) == is_permitted);
    deadline::until_true("the router gives SCHED_RR back", LIMIT, || {
        Ok(!has_realtime_thread(&hosts[0])?)
    })?;
    Ok(())
}
