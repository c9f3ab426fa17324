//! A host whose conntrack table is full: D6 in `tests/faults.md`.
//!
//! ```text
//!   c1 ── host1 ────┬──── host2 ── c2       traffic that must go on
//!                   │
//!               stranger                    datagrams from many sources, one conntrack entry each
//! ```
//!
//! The table size (`nf_conntrack_max`) is global and cannot be changed from a namespace, but it
//! applies to each namespace separately. So the test fills the table instead of shrinking it. It
//! uses unreplied UDP entries, which the kernel evicts for a new connection if it finds one in a
//! nearby bucket (early drop). A table full of assured connections is not tested.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use weft_tests::attack::{Datagram, forge};
use weft_tests::host::{attach_each, mesh, wait_all_on};
use weft_tests::traffic::{Echo, Pinger, tcp_round_trip, wait_reaches};
use weft_tests::{Fabric, Host, Netns, deadline, kernel, scenario};

const BEAT: Duration = Duration::from_millis(20);
/// A closed port.
const DISCARD: u16 = 9;
/// The largest table that the test fills: each entry takes 300 bytes of kernel memory.
pub(super) const LARGEST: usize = 300_000;
/// New connections between containers while the table is full.
const CONNECTIONS: usize = 30;
/// A stateful firewall that accepts new connections, and so enables conntrack.
const KEEPS_RECORDS: &str = "table inet administrator {
  chain input {
    type filter hook input priority 0
    ct state new counter accept
  }
}\n";

/// Reads a conntrack value from the kernel.
pub(super) fn setting(host: &Netns, name: &str) -> Result<usize> {
    let path = format!("/proc/sys/net/netfilter/nf_conntrack_{name}");
    let text =
        host.run(|| std::fs::read_to_string(&path).context("the kernel keeps no records"))?;
    Ok(text.trim().parse()?)
}

/// How many entries were evicted for new ones.
fn given_up(host: &Netns) -> Result<u64> {
    let shown = host.run(|| {
        Ok(std::fs::read_to_string(
            "/proc/thread-self/net/stat/nf_conntrack",
        )?)
    })?;
    let mut lines = shown
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>());
    let column = lines
        .next()
        .and_then(|names| names.iter().position(|name| *name == "early_drop"));
    let column = column.context("no early_drop")?;
    lines
        .map(|numbers| {
            Ok(u64::from_str_radix(
                numbers.get(column).context("cut")?,
                16,
            )?)
        })
        .sum()
}

/// A datagram from each of the sources with these numbers.
fn from_everywhere(to: Ipv4Addr, sources: Range<usize>) -> Vec<Datagram> {
    let to = SocketAddrV4::new(to, DISCARD);
    let source = |number: usize| {
        let [_, a, b, c] = u32::try_from(number)
            .unwrap_or(u32::MAX)
            .wrapping_mul(2_654_435_761)
            .to_be_bytes();
        SocketAddrV4::new(
            Ipv4Addr::new(11, a, b, c),
            1024 + u16::try_from(number % 60_000).unwrap_or_default(),
        )
    };
    sources
        .map(|number| Datagram {
            from: source(number),
            to,
            payload: Vec::new(),
        })
        .collect()
}

/// Sends datagrams until the table is full, and a quarter as many again. Returns the number of
/// entries.
fn fill(stranger: &Netns, host: &Host, most: usize) -> Result<usize> {
    const BATCH: usize = 4096;
    // Entries expire after 30 s, and a busy machine takes longer to create them all. This sysctl is
    // per namespace.
    host.netns().run(|| {
        Ok(std::fs::write(
            "/proc/sys/net/netfilter/nf_conntrack_udp_timeout",
            "3600",
        )?)
    })?;
    for sent in (0..5 * most).step_by(BATCH) {
        let kept = setting(host.netns(), "count")?;
        if sent > most + most / 4 && kept + most / 50 > most && given_up(host.netns())? > 0 {
            return Ok(kept);
        }
        forge(
            stranger,
            &from_everywhere(host.address(), sent..sent + BATCH),
        )?;
    }
    bail!(
        "the table does not fill: {} of {most} records",
        setting(host.netns(), "count")?
    )
}

fn full(fabric: &Fabric, datapath: &str) -> Result<()> {
    let stranger = fabric.host("stranger")?;
    let mut hosts = fabric.hosts(2)?;
    let host = hosts[0].netns().clone();
    kernel::nft(&host, KEEPS_RECORDS)?;
    mesh(
        &mut hosts,
        if datapath == "sleeve" {
            &["--no-fastpath"]
        } else {
            &[]
        },
    )?;
    let containers = attach_each(fabric, &hosts)?;
    wait_all_on(&hosts, datapath)?;
    let _echo = Echo::start(containers[1].netns())?;
    wait_reaches(
        containers[0].netns(),
        containers[1].address(),
        Duration::from_secs(5),
    )?;
    let most = setting(&host, "max")?;
    ensure!(
        most <= LARGEST,
        "this machine keeps {most} records: lower nf_conntrack_max to run this test"
    );
    let traffic = Pinger::start(containers[0].netns(), containers[1].address(), BEAT)?;

    let kept = fill(stranger.netns(), &hosts[0], most)?;
    let begin = deadline::now();
    for _ in 0..CONNECTIONS {
        let answer = tcp_round_trip(
            containers[0].netns(),
            containers[1].address(),
            b"is there room?",
        )?;
        ensure!(answer == b"is there room?", "something else answers");
    }
    let took = begin.elapsed();
    wait_all_on(&hosts, datapath)?;
    let (traffic, given_up) = (traffic.finish()?, given_up(&host)?);
    println!(
        "{datapath}: {kept} of {most} records, {given_up} given up; {CONNECTIONS} connections \
         in {took:.1?}; {traffic}"
    );
    ensure!(
        traffic.lost() == 0 && traffic.doubled() == 0,
        "between containers: {traffic}"
    );
    Ok(())
}

#[test]
fn a_conntrack_table_full_of_udp_entries_drops_no_frame_by_fastpath() -> Result<()> {
    scenario(|fabric| full(fabric, "fastpath"))
}

#[test]
fn a_conntrack_table_full_of_udp_entries_drops_no_frame_by_sleeve() -> Result<()> {
    scenario(|fabric| full(fabric, "sleeve"))
}
