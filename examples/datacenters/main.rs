//! Demo: the README's two data centres. Hosts and containers are namespaces on this machine.
//!
//! ```text
//!     db                                      app
//!   paris1 ──── 20 ms, only UDP 6783 ── NAT ── office1
//! ```
//!
//! Every step checks its result, and the first failure ends the demo.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use weft_examples::{Terminal, install, start_containers, wait_healthy};
use weft_testbed::{Fabric, Machine, Wan};

/// The one-way latency between the sites.
const LATENCY: Duration = Duration::from_millis(20);
/// The segments of the fabric. `Wan` puts all but the first behind NAT.
const PARIS: u8 = 0;
const OFFICE: u8 = 1;
const FETCH: &str = "ip netns exec app curl -m 2 db";

fn main() -> ExitCode {
    weft_examples::run(demo)
}

fn demo(fabric: &Fabric, terminal: &mut Terminal) -> Result<()> {
    let hosts = [
        fabric.host_on("paris1", &[PARIS])?,
        fabric.host_on("office1", &[OFFICE])?,
    ];
    let wan = Wan::new(fabric, &hosts)?;
    wan.allow_only(&[6783])?;
    wan.set_distance(LATENCY, 0);
    let [paris, office] = hosts;
    let hosts = [
        Machine::start(fabric, paris)?,
        Machine::start(fabric, office)?,
    ];
    let [paris, office] = &hosts;
    install(&hosts)?;

    terminal.step("Two sites form a cluster")?;
    terminal.note("Paris has only UDP 6783 open, and the office is behind NAT, 20 ms away")?;
    terminal.show(paris, "weft init --site paris --gateway")?;
    terminal.show(
        office,
        "ssh paris1 weft token | weft join - --site office --gateway",
    )?;
    wait_healthy(&hosts)?;
    terminal.check(office, "weft ping paris1", "replies")?;

    terminal.step("Containers reach each other by name")?;
    start_containers("db", &hosts[..1], terminal)?;
    start_containers("app", &hosts[1..], terminal)?;
    terminal.check(office, FETCH, "hello from db")?;

    terminal.step("The link survives a new public address")?;
    let before = wan.public_address(office.host());
    wan.move_public_address(OFFICE)?;
    wan.restart_nat(OFFICE)?;
    let after = wan.public_address(office.host());
    terminal.note(&format!(
        "the office's NAT restarts, and moves from {before} to {after}"
    ))?;
    terminal.check(office, FETCH, "hello from db")?;
    terminal.check(paris, "weft status", "is healthy")?;
    wait_healthy(&hosts)
}
