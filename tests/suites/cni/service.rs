//! Services as kube-proxy implements them: a cluster IP that is on no interface, with DNAT on the
//! client's host.
//!
//! ```text
//!   host1 ── 10.96.0.10, which is c2 ── underlay ── host2 ── c2
//! ```

use std::net::IpAddr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::cni::{Attachment, addresses, network, runtime};
use weft_tests::sniff::Sniffer;
use weft_tests::traffic::{Echo, udp_round_trip, wait_reaches};
use weft_tests::{Netns, host, scenario};

const MARKER: &[u8] = b"FOR-NOBODY-ELSE";

fn run(netns: &Netns, words: &str) -> Result<String> {
    let mut words = words.split(' ');
    let mut command = Command::new(words.next().context("a program")?);
    netns
        .execute(command.args(words), "", Duration::from_secs(10))?
        .success("a command on a host")
}

#[test]
fn a_host_reaches_a_service_on_another_host_within_the_mesh_and_with_strict_source_checks()
-> Result<()> {
    reaches_a_service("10.96.0.10".parse()?, "iptables")
}

#[test]
fn a_host_reaches_a_service_over_ipv6_within_the_mesh() -> Result<()> {
    reaches_a_service("fd96::10".parse()?, "ip6tables")
}

fn reaches_a_service(service: IpAddr, iptables: &str) -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        for (number, host) in (1..).zip(&mut hosts) {
            host.netns()
                .ip(&format!("addr add fd99::{number}/64 dev eth0 nodad"))?;
        }
        host::cluster(&mut hosts, &["--ipv6-prefix", "fd00:32::/96"])?;
        let containers = [fabric.container("c1")?, fabric.container("c2")?];
        let mut pods = Vec::new();
        for (host, container) in hosts.iter().zip(&containers) {
            let attachment = Attachment::new("pod", container.netns());
            let added = runtime(fabric, host)?.add(&network(host, "1.0.0")?, &attachment)?;
            let mut given = addresses(&added.result)?
                .into_iter()
                .map(|(address, _)| address);
            pods.push(
                given
                    .find(|address| address.is_ipv4() == service.is_ipv4())
                    .context("no address")?,
            );
        }
        for host in &hosts {
            host.netns()
                .run(|| Ok(std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")?))?;
            host.netns().run(|| {
                Ok(std::fs::write(
                    "/proc/sys/net/ipv4/conf/all/rp_filter",
                    "1",
                )?)
            })?;
        }
        let caller = hosts[0].netns();
        let next: IpAddr = if service.is_ipv4() {
            hosts[1].address().into()
        } else {
            "fd99::2".parse()?
        };
        run(caller, &format!("ip route add {service} via {next}"))?;
        run(
            caller,
            &format!(
                "{iptables} -t nat -A OUTPUT -d {service} -j DNAT --to-destination {}",
                pods[1]
            ),
        )?;
        wait_reaches(caller, pods[1], Duration::from_secs(10))?;
        let _server = Echo::start_at(containers[1].netns(), pods[1])?;
        let sniffer = Sniffer::start(fabric.netns(), MARKER)?;
        ensure!(
            udp_round_trip(caller, service, MARKER)?,
            "the service does not answer"
        );
        let seen = sniffer.finish()?;
        ensure!(
            seen.frames > 0 && seen.marked == 0,
            "read on the wire: {seen:?}"
        );
        Ok(())
    })
}
