//! The guide for migrating from Weave, on two hosts with the fakes in `tests/stand-ins`.
//! `tests/kubernetes` covers pods.
//!
//! Every command is typed twice. After each, the containers must reach each other: so a reader can
//! stop anywhere.

use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result};
use weft_tests::{Machine, deadline, scenario};

use super::page::{self, ROOT, shell};

const LIMIT: Duration = Duration::from_secs(20);

/// Installs our binaries and the fakes on a machine. The repository itself may be hidden by its
/// mounts.
fn install(machine: &Machine) -> Result<()> {
    machine
        .run("install weft /usr/local/bin", "")?
        .success("installing")?;
    let copy = |from: &str, to: &str| {
        let content = std::fs::read_to_string(format!("{ROOT}/{from}"))?;
        machine
            .run(&format!("install -D <(cat) {to}"), &content)?
            .success(from)
    };
    for name in ["docker", "systemctl", "weave"] {
        copy(
            &format!("tests/stand-ins/{name}"),
            &format!("/usr/local/bin/{name}"),
        )?;
    }
    Ok(())
}

/// Starts the stand-in for Weave. The ports of its router are taken until the result is dropped.
fn launch_weave(machine: &Machine) -> Result<(TcpListener, TcpListener, UdpSocket)> {
    install(machine)?;
    shell(machine, "weave launch")?;
    machine.host().netns().run(|| {
        Ok((
            TcpListener::bind("127.0.0.1:6782")?,
            TcpListener::bind("0.0.0.0:6783")?,
            UdpSocket::bind("0.0.0.0:6783")?,
        ))
    })
}

fn ping(machine: &Machine, container: &str, to: &str) -> Result<()> {
    let command = format!("ip netns exec {container} ping -c 1 -W 1 {to}");
    deadline::until_true(&command, LIMIT, || shell(machine, &command).map(|_| true)).map(drop)
}

#[test]
fn containers_move_from_weave() -> Result<()> {
    scenario(|fabric| {
        let hosts = Machine::several(fabric, 2)?;
        let _ports = (launch_weave(&hosts[0])?, launch_weave(&hosts[1])?);
        shell(&hosts[0], "docker run web && weave attach web")?;
        shell(&hosts[1], "docker run db && weave attach db")?;
        let mut db = "10.32.2.2";
        for step in page::section("docs/migration.md", "## Migrate plain hosts from Weave Net")? {
            step.follow(&hosts)?;
            step.follow(&hosts)?;
            if step.command == "weave reset" {
                db = "db";
            }
            ping(&hosts[0], "web", db).with_context(|| format!("after {}", step.command))?;
        }
        Ok(())
    })
}
