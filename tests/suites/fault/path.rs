//! The underlay's MTU changes under running TCP: D3 of the catalogue (`tests/faults.md`).
//!
//! ```text
//!   silent:  host1 (c1) ──┬── host2 (c2)   fastpath
//!                         └── host3 (c3)   sleeve
//!
//!   ICMP:    host1 ── seg0 ── router ── seg1 ── host2, host3
//!            the router says "fragmentation needed"
//! ```
//!
//! The links carry no GSO packets (see `fabric.rs`), so a packet of 1300 bytes has that size on the
//! wire.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::host::{attach_each, connection, settle};
use weft_tests::traffic::{TcpFlow, wait_reaches};
use weft_tests::{Container, Fabric, Host, deadline, ensure_in_time, scenario};

/// The reduced path MTU, in bytes.
const NARROW: u16 = 1300;
/// The time limit for a stream to resume.
const STANDSTILL: Duration = Duration::from_secs(5);
/// How long the path MTU stays reduced.
const LASTING: Duration = Duration::from_secs(7);
/// The time limit for returning to fastpath. (Sleeve probes for a larger path MTU once a minute;
/// its unit tests cover that in virtual time.)
const RETURNS: Duration = Duration::from_secs(20);
/// Between two chunks of 16 KiB: 3 MB/s.
const PACE: Duration = Duration::from_millis(5);

struct Stage {
    hosts: Vec<Host>,
    containers: Vec<Container>,
}

/// Launches the hosts, the third without fastpath, and gives each a container.
fn stage(fabric: &Fabric, mut hosts: Vec<Host>) -> Result<Stage> {
    let addresses: Vec<String> = hosts
        .iter()
        .map(|host| host.address().to_string())
        .collect();
    for (number, host) in hosts.iter_mut().enumerate() {
        let mut words: Vec<&str> = addresses.iter().map(String::as_str).collect();
        words.remove(number);
        if number == 2 {
            words.push("--no-fastpath");
        }
        host.launch(&words)?;
    }
    settle(&mut hosts)?;
    let containers = attach_each(fabric, &hosts)?;
    let soon = Duration::from_secs(15);
    hosts[0].wait_datapath(&hosts[1], "fastpath", soon)?;
    hosts[1].wait_datapath(&hosts[0], "fastpath", soon)?;
    for (from, to) in [(0, 1), (0, 2)] {
        wait_reaches(
            containers[from].netns(),
            containers[to].address(),
            Duration::from_secs(5),
        )?;
    }
    Ok(Stage { hosts, containers })
}

/// The path MTU to a peer, as a host reports it.
fn path_mtu(from: &Host, to: &Host) -> Result<u64> {
    let status = from.status()?;
    let connection = connection(&status, to.name()).context("no connection")?;
    connection["mtu"]
        .as_u64()
        .with_context(|| format!("no mtu: {connection}"))
}

/// The effects of a reduced path MTU.
#[derive(Debug)]
struct Felt {
    /// The longest stall of each stream, by its endpoints.
    gaps: Vec<(usize, usize, Duration)>,
    /// The final path MTU of the last stream.
    narrow: u64,
}

/// Reduces the path MTU under running streams.
fn narrowed(
    stage: &Stage,
    streams: &[(usize, usize)],
    narrow: impl FnOnce() -> Result<()>,
) -> Result<Felt> {
    let Stage { hosts, containers } = stage;
    let last = *streams.last().context("no streams")?;
    let mtu = || path_mtu(&hosts[last.0], &hosts[last.1]);
    deadline::until_true("the path is measured", Duration::from_secs(20), || {
        Ok(mtu()? > 1400)
    })?;
    let start =
        |(from, to): &(usize, usize)| TcpFlow::start(&containers[*from], &containers[*to], PACE);
    let running = streams.iter().map(start).collect::<Result<Vec<_>>>()?;
    deadline::pause(Duration::from_secs(2));
    let begin = deadline::now();
    narrow()?;
    deadline::pause(LASTING);
    let end = deadline::now();
    let mut gaps = Vec::new();
    for ((from, to), flow) in streams.iter().zip(running) {
        let carried = flow
            .finish()
            .with_context(|| format!("from c{} to c{}", from + 1, to + 1))?;
        gaps.push((from + 1, to + 1, carried.longest_gap(begin, end)));
    }
    Ok(Felt {
        gaps,
        narrow: mtu()?,
    })
}

impl Felt {
    /// Checks that the streams resumed and that the new path MTU was detected.
    fn verify(&self) -> Result<()> {
        for (from, to, gap) in &self.gaps {
            ensure_in_time!(
                *gap < STANDSTILL,
                "from c{from} to c{to} TCP stood still for {gap:.1?}: {self:?}"
            );
        }
        ensure!(
            self.narrow <= u64::from(NARROW),
            "the smaller MTU was not detected: {self:?}"
        );
        Ok(())
    }
}

#[test]
fn an_mtu_black_hole_stalls_no_sleeve_stream_for_five_seconds() -> Result<()> {
    scenario(|fabric| {
        let stage = stage(fabric, fabric.hosts(3)?)?;
        let felt = narrowed(&stage, &[(0, 2), (2, 0)], || fabric.limit_packet(NARROW))?;
        felt.verify()?;
        println!("silent: {felt:.1?}");
        stage.hosts[0].wait_datapath(&stage.hosts[1], "sleeve", RETURNS)?;
        fabric.heal()?;
        stage.hosts[0]
            .wait_datapath(&stage.hosts[1], "fastpath", RETURNS)
            .map(drop)
    })
}

#[test]
fn an_mtu_black_hole_stalls_no_fastpath_stream_for_five_seconds() -> Result<()> {
    scenario(|fabric| {
        let stage = stage(fabric, fabric.hosts(3)?)?;
        let felt = narrowed(&stage, &[(0, 1)], || fabric.limit_packet(NARROW))?;
        println!("silent, fastpath: {felt:.1?}");
        felt.verify()
    })
}

#[test]
fn a_router_that_says_fragmentation_needed_holds_no_stream_for_five_seconds() -> Result<()> {
    scenario(|fabric| {
        let hosts = vec![
            fabric.host_on("host1", &[0])?,
            fabric.host_on("host2", &[1])?,
            fabric.host_on("host3", &[1])?,
        ];
        fabric.route(&hosts)?;
        let stage = stage(fabric, hosts)?;
        let mtu = |mtu: u16| -> Result<()> {
            for segment in [0, 1] {
                fabric
                    .netns()
                    .ip(&format!("link set dev seg{segment} mtu {mtu}"))?;
            }
            Ok(())
        };
        let felt = narrowed(&stage, &[(0, 1), (0, 2), (2, 0)], || mtu(NARROW))?;
        println!("told: {felt:.1?}");
        felt.verify()
    })
}

#[test]
fn hosts_whose_own_interfaces_get_a_smaller_mtu_hold_no_stream_for_five_seconds() -> Result<()> {
    scenario(|fabric| {
        let stage = stage(fabric, fabric.hosts(3)?)?;
        let felt = narrowed(&stage, &[(0, 1), (0, 2), (2, 0)], || {
            let mut all = stage.hosts.iter();
            all.try_for_each(|host| {
                host.netns()
                    .ip(&format!("link set dev eth0 mtu {NARROW}"))
                    .map(drop)
            })
        })?;
        println!("own interfaces: {felt:.1?}");
        felt.verify()
    })
}
