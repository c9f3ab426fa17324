//! The guides for moving from Weave and Flannel, on two hosts with the programs of `tests/stand-ins`.
//!
//! Every command is typed twice. After each, the containers must reach each other: so a reader can stop anywhere.

use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_router::config::Token;
use weft_tests::{Machine, deadline, scenario};

use super::page::{self, ROOT, shell};

const LIMIT: Duration = Duration::from_secs(20);

/// Gives a machine our programs, the stand-ins and the manifest. The repository itself may be hidden in there.
fn install(machine: &Machine) -> Result<()> {
    machine.run("install weft weft-net /usr/local/bin", "")?.success("installing")?;
    let copy = |from: &str, to: &str| {
        let content = std::fs::read_to_string(format!("{ROOT}/{from}"))?;
        machine.run(&format!("install -D <(cat) {to}"), &content)?.success(from)
    };
    for name in ["docker", "flanneld", "kubectl", "old-network", "systemctl", "weave"] {
        copy(&format!("tests/stand-ins/{name}"), &format!("/usr/local/bin/{name}"))?;
    }
    copy("examples/daemonset/weft.yaml", "/root/examples/daemonset/weft.yaml").map(drop)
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

/// The address of a node's pod; `None` while the node is drained.
fn pod_address(machine: &Machine) -> Result<Option<String>> {
    let printed = shell(machine, "[ ! -e /run/netns/pod ] || ip netns exec pod hostname -I")?;
    Ok(printed.split_whitespace().next().map(str::to_owned))
}

/// Follows a guide for Kubernetes, beginning with one pod of the old network on each node.
fn move_nodes(nodes: &[Machine], page: &str, heading: &str) -> Result<()> {
    // The stand-in cannot carry a secret from one node to the other.
    let secret = Token::Secret.write(&[1; 32]);
    for node in nodes {
        shell(
            node,
            &format!("mkdir -p /etc/weft; echo {secret} > /etc/weft/secret; kubectl uncordon $HOSTNAME"),
        )?;
    }
    for step in page::section(page, heading)? {
        step.follow(nodes)?;
        step.follow(nodes)?;
        if let (Some(first), Some(second)) = (pod_address(&nodes[0])?, pod_address(&nodes[1])?) {
            ping(&nodes[0], "pod", &second).with_context(|| format!("after {}", step.command))?;
            ping(&nodes[1], "pod", &first).with_context(|| format!("after {}", step.command))?;
        }
    }
    for node in nodes {
        let address = pod_address(node)?.context("a node is still drained")?;
        ensure!(shell(node, "weft status attachments")?.contains(&address), "{address} is not Weft's");
        ensure!(shell(node, "ls /etc/cni/net.d")?.trim() == "10-weft.conflist");
    }
    Ok(())
}

#[test]
fn containers_move_from_weave() -> Result<()> {
    scenario(|fabric| {
        let hosts = Machine::several(fabric, 2)?;
        let _ports = (launch_weave(&hosts[0])?, launch_weave(&hosts[1])?);
        shell(&hosts[0], "docker run web && weave attach web")?;
        shell(&hosts[1], "docker run db && weave attach db")?;
        let mut db = "10.32.2.2";
        for step in page::section("docs/from-weave.md", "## Move a running cluster")? {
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

#[test]
fn pods_move_from_weave() -> Result<()> {
    scenario(|fabric| {
        let nodes = Machine::several(fabric, 2)?;
        let _ports = (launch_weave(&nodes[0])?, launch_weave(&nodes[1])?);
        move_nodes(&nodes, "docs/from-weave.md", "## Move Kubernetes")
    })
}

#[test]
fn pods_move_from_flannel() -> Result<()> {
    scenario(|fabric| {
        let nodes = Machine::several(fabric, 2)?;
        for node in &nodes {
            install(node)?;
            shell(node, "flanneld")?;
        }
        move_nodes(&nodes, "docs/from-flannel.md", "## Move a running cluster")
    })
}
