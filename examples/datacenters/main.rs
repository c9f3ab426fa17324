//! Demo: one overlay across two data centres, simulated on this machine with a network namespace per host.
//!
//! ```text
//!   c1       c2                                 c3       c4         one Ethernet, made by weft
//!   east1    east2                              west1    west2
//!   gateway ─┴──────── 20 ms, only UDP 6783 ── NAT ─┴─ gateway
//! ```
//!
//! Every step verifies its result, and the first failure ends the demo with an error. It cleans up after itself.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_examples::{Narrator, OUTAGE, ensure_healthy};
use weft_testbed::traffic::{TcpFlow, carry, pattern, ping, wait_reaches};
use weft_testbed::wan::{Sites, two_sites};
use weft_testbed::{Fabric, deadline};

/// How long a first ping may take.
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// The one-way latency between the sites.
const LATENCY: Duration = Duration::from_millis(20);

fn main() -> ExitCode {
    weft_examples::run(demo)
}

fn demo(fabric: &Fabric, narrator: &mut Narrator) -> Result<()> {
    narrator.line("Weft: one layer 2 overlay across two data centres.")?;
    narrator.step("Launch one gateway per site; west is behind NAT, so it dials east")?;
    narrator.command("east1", "weft launch --secret-file S --site east --gateway east2")?;
    narrator.command("east2", "weft launch --secret-file S --site east east1")?;
    narrator.command("west1", "weft launch --secret-file S --site west --gateway west2 quic://east1")?;
    narrator.command("west2", "weft launch --secret-file S --site west west1")?;
    let sites = Sites { hosts: 2, gateways: 1, udp: &[6783], distance: LATENCY };
    let (hosts, wan) = two_sites(fabric, "a secret for the demo", sites)?;
    narrator.outcome("four routers form a mesh, through a firewall that allows only UDP 6783")?;

    narrator.step("Attach a container on each host, and ping all pairs")?;
    let mut containers = Vec::new();
    for (number, host) in (1..).zip(&hosts) {
        let mut container = fabric.container(&format!("c{number}"))?;
        narrator.command(host.name(), &format!("weft attach c{number}"))?;
        narrator.answer(&format!("{}/12", host.attach(&mut container)?))?;
        containers.push(container);
    }
    for from in &containers {
        for to in containers.iter().filter(|to| to.name() != from.name()) {
            wait_reaches(from.netns(), to.address(), PING_TIMEOUT)?;
        }
    }
    let (near, far) = (&containers[1], &containers[3]);
    ensure!(ping(near.netns(), far.address(), 3, 10_000)?.received == 3, "large pings are lost");
    let file = pattern(4 << 20);
    ensure!(carry(near, far, &file)? == file, "the copy differs");
    narrator.outcome("pings of 10,000 bytes pass, and a 4 MiB file arrives intact")?;

    narrator.step("Show the paths to the other site")?;
    narrator.command("east2", "weft status peers")?;
    narrator.answer(&hosts[1].expect(&["status", "peers"])?)?;
    ensure_healthy(&hosts, &[])?;

    narrator.step("Change west's public address while traffic flows")?;
    let stream = TcpFlow::start(near, far, Duration::from_millis(10))?;
    deadline::pause(Duration::from_secs(1));
    let moved = deadline::now();
    wan.move_public_address(1)?;
    wan.restart_nat(1)?;
    deadline::pause(Duration::from_secs(6));
    let end = deadline::now();
    let pause = stream.finish()?.longest_gap(moved, end);
    ensure!(pause < Duration::from_secs(5), "nothing arrived for {pause:?}");
    ensure_healthy(&hosts, OUTAGE)?;
    narrator.outcome(&format!(
        "the TCP connection between c2 and c4 survives, after a pause of {} ms",
        pause.as_millis()
    ))?;
    narrator.close("Done: two sites on one encrypted overlay, over a single UDP port and through NAT.")
}
