//! Broadcast storms and MAC flooding from a container: D7 and D8 in `tests/faults.md`.
//!
//! ```text
//!   evil ─┐
//!   c1 ───┴─ host1 ──┬── host2 ── c2        c1 and c2, c2 and c3 talk meanwhile
//!                    └── host3 ── c3
//! ```

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use weft_tests::attack::{Amount, Storm};
use weft_tests::cni::{Attachment, addresses, network, runtime};
use weft_tests::counters::Counters;
use weft_tests::host::{attach_each, mesh, wait_all_on};
use weft_tests::kernel::port_drops;
use weft_tests::traffic::{Pinger, wait_reaches};
use weft_tests::{Container, Fabric, Host, Netns, deadline, ensure_in_time, frames, kernel};

/// How often the others ping each other.
const PING_INTERVAL: Duration = Duration::from_millis(10);
/// The most memory a storm may cost a router, bytes.
const GROWTH: u64 = 8 << 20;
/// The size of a storm. It lasts two seconds, or longer on a slower machine. The broadcasts total
/// more than [`GROWTH`] bytes, so the test would detect a router that buffered them all.
const BROADCASTS: Amount = Amount {
    frames: 100_000,
    per_second: 50_000,
};
/// More addresses than a bridge can learn.
const INVENTED: Amount = Amount {
    frames: 80_000,
    per_second: 40_000,
};
/// The most that may pass of a storm: flooded frames per second and at once, and frames with new
/// source addresses.
const BROADCASTS_PASSED: f64 = 100.0;
const BROADCASTS_AT_ONCE: f64 = 1_000.0;
const ADDRESSES_PASSED: usize = 128;

struct Stage {
    hosts: Vec<Host>,
    containers: Vec<Container>,
    evil: Container,
    datapath: &'static str,
}

/// Three hosts with a container each. `evil` is either a pod with anti-spoofing, or attached with
/// `--no-spoof-check`.
fn stage(fabric: &Fabric, datapath: &'static str, pod: bool) -> Result<Stage> {
    let mut hosts = fabric.hosts(3)?;
    mesh(
        &mut hosts,
        if datapath == "sleeve" {
            &["--no-fastpath"]
        } else {
            &[]
        },
    )?;
    let containers = attach_each(fabric, &hosts)?;
    let mut evil = fabric.container("evil")?;
    if pod {
        let added = runtime(fabric, &hosts[0])?.add(
            &network(&hosts[0], "1.1.0")?,
            &Attachment::new("evil", evil.netns()),
        )?;
        match addresses(&added.result)?.first() {
            Some((IpAddr::V4(address), _)) => evil.set_address(*address),
            other => bail!("no IPv4 address: {other:?}"),
        }
    } else {
        hosts[0].attach_with(&mut evil, &["--no-spoof-check"])?;
    }
    wait_all_on(&hosts, datapath)?;
    for (from, to) in [(0, 1), (1, 2), (2, 0)] {
        wait_reaches(
            containers[from].netns(),
            containers[to].address(),
            Duration::from_secs(5),
        )?;
    }
    wait_reaches(
        evil.netns(),
        containers[2].address(),
        Duration::from_secs(5),
    )?;
    Ok(Stage {
        hosts,
        containers,
        evil,
        datapath,
    })
}

/// A storm that is over, and the counters of all routers before and after it.
struct Passed {
    storm: Storm,
    before: Vec<Counters>,
    after: Vec<Counters>,
    /// What the rules for the ports of the first host dropped meanwhile, by reason.
    dropped: BTreeMap<String, u64>,
}

impl Passed {
    /// By how much the counters of a host whose names begin with `prefix` have grown.
    fn grown(&self, host: usize, prefix: &str) -> f64 {
        self.after[host].sum(prefix) - self.before[host].sum(prefix)
    }

    /// How many frames the rules for the ports of the first host dropped for this reason.
    fn dropped(&self, reason: &str) -> u64 {
        self.dropped.get(reason).copied().unwrap_or_default()
    }

    /// How long the storm lasted.
    fn seconds(&self) -> f64 {
        (self.storm.end - self.storm.begin).as_secs_f64()
    }
}

/// Sends a storm of `amount` frames during other traffic, and checks the effect on that traffic and
/// on the routers.
fn weathered(
    what: &str,
    stage: &Stage,
    amount: Amount,
    frame: impl FnMut(u64) -> Vec<u8>,
) -> Result<Passed> {
    let Stage {
        hosts,
        containers,
        evil,
        datapath,
    } = stage;
    let resident = |host: &Host| host.running()?.resident_bytes();
    let lost = |host: &Host| {
        Ok(host
            .log()?
            .lines()
            .filter(|line| line.contains("session lost"))
            .count())
    };
    let memory = hosts.iter().map(resident).collect::<Result<Vec<_>>>()?;
    let sessions = hosts.iter().map(lost).collect::<Result<Vec<_>>>()?;
    let before = hosts.iter().map(Counters::of).collect::<Result<Vec<_>>>()?;
    let dropped_before = port_drops(hosts[0].netns())?;
    let near = Pinger::start(
        containers[0].netns(),
        containers[1].address(),
        PING_INTERVAL,
    )?;
    let far = Pinger::start(
        containers[1].netns(),
        containers[2].address(),
        PING_INTERVAL,
    )?;
    let storm = Storm::send(evil.netns(), "eth0", amount, frame)?;
    // Wait for frames in flight.
    deadline::pause(Duration::from_secs(1));
    let [near, far] =
        [near.finish()?, far.finish()?].map(|trail| trail.between(storm.begin, storm.end));
    let took = storm.end - storm.begin;
    println!(
        "{what}, {datapath}: {} frames in {took:.1?}; from its host: {near}; between others: {far}",
        storm.sent
    );
    let after = hosts.iter().map(Counters::of).collect::<Result<Vec<_>>>()?;
    let mut grown = 0;
    for (host, memory) in hosts.iter().zip(&memory) {
        grown = grown.max(resident(host)?.saturating_sub(*memory));
    }
    println!("{what}, {datapath}: a router has grown by {grown} bytes at most");
    // On a slower machine the storm and what it costs the routers both take longer.
    let standstill = took / 2;
    for trail in [&near, &far] {
        ensure!(trail.doubled() == 0, "others: {trail}");
        ensure!(
            trail.arrives_at_the_end(),
            "it never arrived again: {trail}"
        );
        ensure_in_time!(trail.longest_gap() < standstill, "others: {trail}");
    }
    ensure!(grown < GROWTH, "{grown} bytes more");
    ensure!(
        hosts.iter().map(lost).collect::<Result<Vec<_>>>()? == sessions,
        "a session was lost"
    );
    wait_all_on(hosts, datapath)?;
    let dropped = port_drops(hosts[0].netns())?
        .into_iter()
        .map(|(reason, count)| {
            let then = dropped_before.get(&reason).copied().unwrap_or_default();
            (reason, count.saturating_sub(then))
        });
    Ok(Passed {
        storm,
        before,
        after,
        dropped: dropped.collect(),
    })
}

/// Broadcasts and multicasts in turn, from the sender's own address.
fn shouting(evil: &Container) -> Result<impl FnMut(u64) -> Vec<u8> + use<>> {
    let from = frames::mac_of(evil.netns(), "eth0")?;
    let source = SocketAddrV4::new(evil.address(), 9);
    let group = ([0x01, 0x00, 0x5e, 1, 1, 1], Ipv4Addr::new(224, 1, 1, 1));
    Ok(move |number: u64| {
        let (mac, to) = if number.is_multiple_of(2) {
            (frames::BROADCAST, Ipv4Addr::BROADCAST)
        } else {
            group
        };
        frames::datagram(mac, from, source, SocketAddrV4::new(to, 9), &[0x5a; 200])
    })
}

/// Datagrams to a container on another host, each from a different unused address.
fn inventing(evil: &Container, to: &Container) -> Result<impl FnMut(u64) -> Vec<u8> + use<>> {
    let source = SocketAddrV4::new(evil.address(), 9);
    let target = SocketAddrV4::new(to.address(), 9);
    let mac = frames::mac_of(to.netns(), "eth0")?;
    Ok(move |number: u64| {
        // Multiplying by an odd number gives every frame another address, in no order.
        let [.., a, b, c, d] = number.wrapping_mul(2_654_435_761).to_be_bytes();
        frames::datagram(mac, [0x02, 0x99, a, b, c, d], source, target, &[0x5a; 32])
    })
}

fn shouted(stage: &Stage) -> Result<()> {
    let datapath = stage.datapath;
    let passed = weathered("broadcasts", stage, BROADCASTS, shouting(&stage.evil)?)?;
    let (sent, dropped) = (passed.storm.sent, passed.dropped("broadcast-limit"));
    let flooded = passed.grown(0, "weft_sleeve_flooded_frames");
    println!(
        "broadcasts, {datapath}: {dropped} of {sent} dropped at the port, {flooded} passed on by \
         the router"
    );
    ensure!(
        dropped > sent * 9 / 10,
        "{dropped} of {sent} dropped at the port"
    );
    let most = BROADCASTS_AT_ONCE + BROADCASTS_PASSED * (passed.seconds() + 2.0);
    ensure!(flooded < most, "{flooded} passed on by the router");
    Ok(())
}

/// How many addresses the bridge of a host knows, and its VXLAN device.
fn known(host: &Netns) -> Result<(usize, usize)> {
    let all = kernel::forwarding(host)?;
    let device = all
        .iter()
        .filter(|entry| entry.contains("dev weft-vx") && entry.contains(" dst "))
        .count();
    let bridge = all
        .iter()
        .filter(|entry| entry.contains("master weft"))
        .count();
    Ok((bridge, device))
}

fn invented(fabric: &Fabric, stage: &Stage) -> Result<()> {
    let datapath = stage.datapath;
    let before = stage
        .hosts
        .iter()
        .map(|host| known(host.netns()))
        .collect::<Result<Vec<_>>>()?;
    let passed = weathered(
        "spoofed addresses",
        stage,
        INVENTED,
        inventing(&stage.evil, &stage.containers[2])?,
    )?;
    let after = stage
        .hosts
        .iter()
        .map(|host| known(host.netns()))
        .collect::<Result<Vec<_>>>()?;
    let (sent, dropped) = (passed.storm.sent, passed.dropped("mac-limit"));
    println!(
        "spoofed addresses, {datapath}: {dropped} of {sent} dropped at the port; tables {before:?} \
         → {after:?}"
    );
    ensure!(
        dropped > sent * 9 / 10,
        "{dropped} of {sent} dropped at the port"
    );
    // Allow one new address every two seconds, plus unrelated churn.
    let more = (ADDRESSES_PASSED + 10) as f64 + passed.seconds() / 2.0;
    for ((bridge, device), (bridge_then, device_then)) in after.iter().zip(&before) {
        let grown = bridge
            .saturating_sub(*bridge_then)
            .max(device.saturating_sub(*device_then));
        ensure!((grown as f64) < more, "{before:?} → {after:?}");
    }
    // A container that is attached now still works, even on the same host.
    for host in &stage.hosts[..2] {
        let mut late = fabric.container("late")?;
        host.attach(&mut late)?;
        wait_reaches(
            late.netns(),
            stage.containers[2].address(),
            Duration::from_secs(5),
        )?;
        wait_reaches(
            stage.containers[0].netns(),
            late.address(),
            Duration::from_secs(5),
        )?;
    }
    Ok(())
}

/// A broadcast storm, followed by MAC flooding.
pub(super) fn stormy(fabric: &Fabric, datapath: &'static str) -> Result<()> {
    let stage = stage(fabric, datapath, false)?;
    shouted(&stage)?;
    invented(fabric, &stage)
}

pub(super) fn pod_that_invents_addresses(fabric: &Fabric) -> Result<()> {
    let stage = stage(fabric, "fastpath", true)?;
    let before = stage
        .hosts
        .iter()
        .map(|host| known(host.netns()))
        .collect::<Result<Vec<_>>>()?;
    let frame = inventing(&stage.evil, &stage.containers[2])?;
    let passed = weathered("spoofed addresses, a pod", &stage, INVENTED, frame)?;
    let after = stage
        .hosts
        .iter()
        .map(|host| known(host.netns()))
        .collect::<Result<Vec<_>>>()?;
    let (sent, dropped) = (passed.storm.sent, passed.dropped("spoofed-mac"));
    println!(
        "spoofed addresses, a pod: {dropped} of {sent} dropped at the port; tables {before:?} → \
         {after:?}"
    );
    ensure!(dropped >= sent, "{dropped} of {sent} dropped");
    ensure!(after == before, "tables {before:?} → {after:?}");
    Ok(())
}
