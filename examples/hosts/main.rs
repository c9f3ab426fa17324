//! Demo: from first launch to a healed partition, with each host and container a network namespace on this machine.
//!
//! ```text
//!   c1         c2         c3         c4
//!    │          │          │          │          one Ethernet, made by weft
//!   host1 ──── host2 ──── host3 ──── host4       the underlay, 10.99.0.1 … 10.99.0.4
//! ```
//!
//! Every step verifies its result, and the first failure ends the demo with an error. It cleans up after itself.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_examples::{Narrator, OUTAGE, ensure_healthy};
use weft_testbed::traffic::{Echo, Flow, carry, pattern, ping, wait_reaches};
use weft_testbed::{Container, Fabric, Host, deadline, host};

/// How long a ping may take to be answered when a link has just come up.
const PING_TIMEOUT: Duration = Duration::from_secs(10);

fn main() -> ExitCode {
    weft_examples::run(demo)
}

fn demo(fabric: &Fabric, narrator: &mut Narrator) -> Result<()> {
    let begin = deadline::now();
    narrator.line("Weft: a layer 2 overlay for containers on several hosts, without a datastore.")?;
    let mut hosts = fabric.hosts(3)?;
    let mut containers = Vec::new();
    launch(&mut hosts, narrator)?;
    attach(fabric, &hosts, &mut containers, narrator)?;
    reach(&containers, narrator)?;
    copy_a_file(fabric, &containers, narrator)?;
    show_status(&hosts, narrator)?;
    join_a_fourth(fabric, &mut hosts, &mut containers, narrator)?;
    kill_and_restart(&mut hosts, &mut containers, narrator)?;
    partition_and_heal(fabric, &hosts, &containers, narrator)?;
    let took = begin.elapsed().as_secs();
    narrator.close(&format!(
        "Done in {took} s: an encrypted gossip mesh, IPAM without a datastore, a host added at runtime, \
         recovery from a router crash, and a partition healed without duplicate addresses."
    ))
}

fn launch(hosts: &mut [Host], narrator: &mut Narrator) -> Result<()> {
    narrator.step("Found a cluster on one host, and join two more")?;
    narrator.command("host1", "(umask 077; weft secret generate > /etc/weft/secret)  # copy it to all")?;
    let secret = hosts[0].expect(&["secret", "generate"])?;
    hosts.iter_mut().for_each(|host| host.set_secret(secret.trim()));
    let (founder, others) = hosts.split_first_mut().context("there are no hosts")?;
    let launched = deadline::now();
    narrator.command("host1", "weft launch --secret-file /etc/weft/secret")?;
    founder.launch(&[])?;
    narrator.command("host1", "weft found")?;
    let status = founder.found()?;
    let cluster = status["cluster_id"].as_str().context("host1 has no cluster ID")?;
    let address = founder.address().to_string();
    let arguments = ["--cluster-id", cluster, &address];
    for host in others {
        let command = format!("weft launch --secret-file /etc/weft/secret {}", arguments.join(" "));
        narrator.command(host.name(), &command)?;
        host.launch(&arguments)?;
    }
    narrator.line("   On real hosts, `weft init` and `weft join` do all this, and install a service.")?;
    host::settle(hosts)?;
    narrator.outcome(&format!(
        "the mesh is ready {:.1} s after the first launch",
        launched.elapsed().as_secs_f64()
    ))
}

fn attach(
    fabric: &Fabric,
    hosts: &[Host],
    containers: &mut Vec<Container>,
    narrator: &mut Narrator,
) -> Result<()> {
    narrator.step("Attach a container on each host; the routers allocate the addresses")?;
    for (number, host) in (1..).zip(hosts) {
        containers.push(attach_one(fabric, host, &format!("c{number}"), narrator)?);
    }
    let distinct: std::collections::BTreeSet<_> = containers.iter().map(Container::address).collect();
    ensure!(distinct.len() == containers.len(), "an address was allocated twice");
    narrator.outcome("three unique addresses, without a central allocator")
}

fn attach_one(fabric: &Fabric, host: &Host, name: &str, narrator: &Narrator) -> Result<Container> {
    let mut container = fabric.container(name)?;
    narrator.command(host.name(), &format!("weft attach {name}"))?;
    let address = host.attach(&mut container)?;
    narrator.answer(&format!("{address}/12"))?;
    Ok(container)
}

fn reach(containers: &[Container], narrator: &mut Narrator) -> Result<()> {
    narrator.step("Ping between all containers")?;
    for from in containers {
        for to in containers.iter().filter(|to| to.name() != from.name()) {
            wait_reaches(from.netns(), to.address(), PING_TIMEOUT)?;
        }
    }
    let (from, to) = (&containers[0], &containers[2]);
    narrator.command("c1", &format!("ping -c 3 -s 10000 {}", to.address()))?;
    let pings = ping(from.netns(), to.address(), 3, 10_000)?;
    ensure!(pings.received == 3, "{pings:?}");
    narrator.answer("3 packets transmitted, 3 received")?;
    narrator.outcome("all six paths between the three containers work, and pings of 10,000 bytes pass")
}

fn copy_a_file(fabric: &Fabric, containers: &[Container], narrator: &mut Narrator) -> Result<()> {
    narrator.step("Copy a file from c1 to c2")?;
    let here = fabric.home().join("original");
    let there = fabric.home().join("copy");
    std::fs::write(&here, pattern(32 << 20))?;
    let begin = deadline::now();
    let arrived = carry(&containers[0], &containers[1], &std::fs::read(&here)?)?;
    let took = begin.elapsed();
    std::fs::write(&there, arrived)?;
    let mut hashes = Vec::new();
    for (name, path) in [("c1", &here), ("c2", &there)] {
        narrator.command(name, "sha256sum file")?;
        let printed = Command::new("sha256sum").arg(path).output()?;
        let hash =
            String::from_utf8(printed.stdout)?.split_whitespace().next().context("no hash")?.to_owned();
        narrator.answer(&hash)?;
        hashes.push(hash);
    }
    ensure!(hashes[0] == hashes[1], "the copy differs");
    narrator
        .outcome(&format!("32 MiB in {:.1} s, encrypted on the wire, checksums match", took.as_secs_f64()))
}

fn show_status(hosts: &[Host], narrator: &mut Narrator) -> Result<()> {
    narrator.step("Show each router's status")?;
    for host in hosts {
        narrator.command(host.name(), "weft status")?;
        narrator.answer(&host.expect(&["status"])?)?;
        let status = host.status()?;
        ensure!(status["encryption"] == true && status["ready"] == true, "{status:#}");
    }
    ensure_healthy(hosts, &[])?;
    narrator.outcome("ready, encrypted, all peers reachable")
}

fn join_a_fourth(
    fabric: &Fabric,
    hosts: &mut Vec<Host>,
    containers: &mut Vec<Container>,
    narrator: &mut Narrator,
) -> Result<()> {
    narrator.step("Add a fourth host to the running cluster")?;
    let mut fourth = fabric.host("host4")?;
    fourth.set_secret(&hosts[0].secret());
    narrator.command("host4", "weft launch --secret-file /etc/weft/secret")?;
    fourth.launch(&[])?;
    fourth.wait_ready()?;
    narrator.command("host4", &format!("weft peer add {}", hosts[0].address()))?;
    fourth.peer_add(&hosts[0])?;
    hosts.push(fourth);
    host::settle(hosts)?;
    let fourth = hosts.last().context("it was pushed")?;
    let container = attach_one(fabric, fourth, "c4", narrator)?;
    for other in containers.iter() {
        wait_reaches(container.netns(), other.address(), PING_TIMEOUT)?;
    }
    containers.push(container);
    ensure_healthy(hosts, &[])?;
    narrator.outcome("given one peer, host4 discovered the other two, and c4 reaches all containers")
}

fn kill_and_restart(hosts: &mut [Host], containers: &mut [Container], narrator: &mut Narrator) -> Result<()> {
    narrator.step("Kill and restart one router")?;
    let _echo = Echo::start(containers[1].netns())?;
    let before = containers[1].address();
    let flow = Flow::start(containers[0].netns(), before, Duration::from_millis(10))?;
    deadline::pause(Duration::from_millis(300));
    narrator.command("host2", "kill -9 $(pidof weft)")?;
    hosts[1].kill()?;
    deadline::pause(Duration::from_millis(400));
    narrator.command("host2", "weft launch --secret-file /etc/weft/secret")?;
    let peers: Vec<String> = hosts.iter().map(|host| host.address().to_string()).collect();
    let launched = deadline::now();
    hosts[1].launch(&[&peers[0], &peers[2]])?;
    host::settle(hosts)?;
    deadline::pause(Duration::from_millis(1500));
    let report = flow.finish()?;
    let back = report.first_answer_after(launched).context("traffic never came back")? - launched;
    narrator.command("host2", "weft attach c2    # again: idempotent")?;
    ensure!(hosts[1].attach(&mut containers[1])? == before, "c2 was given another address");
    narrator.answer(&format!("{before}/12"))?;
    ensure_healthy(hosts, OUTAGE)?;
    narrator.outcome(&format!("c2 kept {before}; traffic was back {} ms after the launch", back.as_millis()))
}

fn partition_and_heal(
    fabric: &Fabric,
    hosts: &[Host],
    containers: &[Container],
    narrator: &mut Narrator,
) -> Result<()> {
    narrator.step("Partition the network; both sides keep allocating addresses")?;
    let [one, two, three, four] = hosts else { anyhow::bail!("four hosts were launched") };
    fabric.partition(&[one, two], &[three, four])?;
    one.wait_reaches(&["host2"], PING_TIMEOUT)?;
    four.wait_reaches(&["host3"], PING_TIMEOUT)?;
    narrator.line("   host1 host2  ╳  host3 host4")?;
    let mut given: BTreeMap<Ipv4Addr, String> = BTreeMap::new();
    for container in containers {
        given.insert(container.address(), container.name().to_owned());
    }
    for host in [one, four] {
        for number in 1..=3 {
            let id = format!("{}-{number}", host.name());
            let address = host.allocated(&id)?;
            narrator.command(host.name(), &format!("weft ipam allocate --id {id}"))?;
            narrator.answer(&address.to_string())?;
            let other = given.insert(address, id);
            ensure!(other.is_none(), "{address} was already allocated to {other:?}");
        }
    }
    fabric.heal()?;
    one.wait_reaches(&["host2", "host3", "host4"], Duration::from_secs(15))?;
    four.wait_reaches(&["host1", "host2", "host3"], Duration::from_secs(15))?;
    for host in hosts {
        ensure!(
            host.status()?["ipam"]["state"] == "ready",
            "{} is not ready after the partition healed",
            host.name()
        );
    }
    let (from, to) = (&containers[0], &containers[3]);
    wait_reaches(from.netns(), to.address(), PING_TIMEOUT)?;
    ensure_healthy(hosts, OUTAGE)?;
    narrator.outcome(&format!("healed: {} addresses, no duplicates, c1 reaches c4 again", given.len()))
}
