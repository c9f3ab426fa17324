//! Demo: the README's story, in its commands. Hosts and containers are namespaces on this machine.
//!
//! ```text
//!   app web    db web     job web
//!    host1      host2      host3      laptop
//!   ───┴──────────┴──────────┴──────────┴───      the LAN, 192.0.2.0/24
//! ```
//!
//! Every step checks its result, and the first failure ends the demo.

use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use weft_examples::{
    CONVERGENCE, Terminal, VIP, install, quick_start, start_containers, wait_healthy,
};
use weft_testbed::host::first_address;
use weft_testbed::sniff::Sniffer;
use weft_testbed::{Fabric, Machine};

const APPLY_POLICY: &str = "weft policy apply - <<EOF
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: db},
 spec: {podSelector: {matchLabels: {name: db}},
        ingress: [{from: [{podSelector: {matchLabels: {name: app}}}]}]}}
EOF";

fn main() -> ExitCode {
    weft_examples::run(demo)
}

fn demo(fabric: &Fabric, terminal: &mut Terminal) -> Result<()> {
    let hosts = Machine::several(fabric, 3)?;
    install(&hosts)?;

    terminal.step("Three hosts form a cluster")?;
    quick_start(&hosts, terminal)?;
    terminal.check(&hosts[2], "weft status", "is healthy")?;

    terminal.step("Containers reach each other by name; host2 captures through pcap")?;
    terminal.run(&hosts[1], "weft init --capture pcap")?;
    start_containers("app", &hosts[..1], terminal)?;
    start_containers("db", &hosts[1..2], terminal)?;
    terminal.check(&hosts[1], "ip netns exec db ping -c 1 app", "bytes from")?;

    terminal.step("A capture on the LAN shows only ciphertext")?;
    capture(fabric, &hosts[0], terminal)?;

    terminal.step("Two hosts trust their LAN, and use kernel VXLAN while it works")?;
    datapaths(fabric, &hosts, terminal)?;

    terminal.step("A policy lets only app reach db")?;
    start_containers("web", &hosts, terminal)?;
    terminal.run(&hosts[0], APPLY_POLICY)?;
    terminal.check(
        &hosts[0],
        "ip netns exec web ping -c 1 -W 1 db",
        "100% packet loss",
    )?;
    terminal.check(
        &hosts[0],
        "ip netns exec app ping -c 1 -W 1 db",
        "1 received",
    )?;

    terminal.step("A virtual IP survives a dead host")?;
    fail_over(fabric, &hosts, terminal)?;

    terminal.step("Both sides of a partition keep working, and it heals by itself")?;
    partition(fabric, &hosts, terminal)?;

    terminal.step("A host is locked out")?;
    lock_out(&hosts, terminal)?;

    terminal.line("\nTo type these commands yourself, run `make playground`.")
}

fn capture(fabric: &Fabric, host: &Machine, terminal: &Terminal) -> Result<()> {
    const WORDS: &str = "hello from db";
    let lan = Sniffer::start(fabric.netns(), WORDS.as_bytes())?;
    let container = Sniffer::start(&host.netns("app")?, WORDS.as_bytes())?;
    terminal.check(host, "ip netns exec app curl -m 2 db", WORDS)?;
    let lan = lan.finish()?;
    let container = container.finish()?;
    ensure!(
        container.marked > 0 && lan.udp.contains_key(&6783),
        "a capture missed the reply"
    );
    ensure!(lan.marked == 0, "the reply is readable on the LAN");
    terminal.note(&format!(
        "frames with these words: {} of {} in app, {} of {} on the LAN",
        container.marked, container.frames, lan.marked, lan.frames
    ))
}

fn datapaths(fabric: &Fabric, hosts: &[Machine], terminal: &Terminal) -> Result<()> {
    const LIST: &str = "weft peer list | grep host2";
    const REQUEST: &str = "ip netns exec app curl -m 2 db";
    terminal.check(&hosts[0], LIST, " sleeve ")?;
    // Some kernels forbid these payload writes in a user namespace.
    let trial = "nft --check 'table ip trial { chain trial { ip ttl set 1; }; }'";
    if hosts[0].run(trial, "")?.code != 0 {
        return terminal.note("skipped: on this kernel, fastpath needs root or sudo");
    }
    for host in &hosts[..2] {
        terminal.run(host, "weft init --trusted-subnets 192.0.2.0/24")?;
    }
    terminal.check(&hosts[0], LIST, " fastpath ")?;
    terminal.check(&hosts[0], REQUEST, "hello from db")?;

    terminal.note("the LAN blocks VXLAN's port")?;
    fabric.block_udp(&[6784])?;
    terminal.check(&hosts[0], REQUEST, "hello from db")?;
    terminal.check(&hosts[0], LIST, " sleeve ")?;

    terminal.note("the port opens again")?;
    fabric.heal()
}

fn fail_over(fabric: &Fabric, hosts: &[Machine], terminal: &Terminal) -> Result<()> {
    let laptop = Machine::numbered(fabric, fabric.host("laptop")?, 100)?;
    let published = terminal.show(&hosts[0], &format!("weft publish {VIP}:80 web:80"))?;
    let owner = hosts
        .iter()
        .find(|host| published.ends_with(host.host().name()))
        .context("the VIP has no owner")?;

    terminal.note(&format!("{} dies", owner.host().name()))?;
    fabric.set_port(owner.host(), 0, "down")?;
    // The lock file holds the router's process ID.
    owner.shell("kill -KILL $(cat /var/lib/weft/lock)")?;
    terminal.check(&laptop, &format!("curl -m 1 {VIP}"), "hello from web")?;

    terminal.note(&format!("{} comes back", owner.host().name()))?;
    fabric.set_port(owner.host(), 0, "up")?;
    // These hosts have no systemd that would start the router.
    owner.shell("weft init")?;
    wait_healthy(hosts)
}

fn partition(fabric: &Fabric, hosts: &[Machine], terminal: &Terminal) -> Result<()> {
    terminal.note("host3 is cut off")?;
    fabric.partition(&[hosts[0].host(), hosts[1].host()], &[hosts[2].host()])?;
    hosts[2].host().wait_reaches(&[], CONVERGENCE)?;
    start_containers("cache", &hosts[..1], terminal)?;
    start_containers("job", &hosts[2..], terminal)?;

    terminal.note("the link returns")?;
    fabric.heal()?;
    terminal.check(
        &hosts[2],
        "ip netns exec job curl -m 2 cache",
        "hello from cache",
    )?;
    wait_healthy(hosts)
}

fn lock_out(hosts: &[Machine], terminal: &Terminal) -> Result<()> {
    // The ping uses app's address, because its name will no longer resolve on host3. Attaching a
    // container again only prints that address.
    let app = first_address(&hosts[0].shell("weft attach app")?)?;
    let ping = format!("ip netns exec job ping -c 1 -W 1 {app}");
    terminal.check(&hosts[2], &ping, "1 received")?;
    terminal.show(&hosts[0], "weft peer remove --force host3")?;
    hosts[2].host().wait_reaches(&[], CONVERGENCE)?;
    terminal.check(&hosts[2], &ping, "100% packet loss")?;
    Ok(())
}
