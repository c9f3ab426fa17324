//! Containers that flood a host with connections do not fill its conntrack table.
//!
//! ```text
//!   near ─┬─ host1 ──── host2 ── far        near and far flood host1; user connects to it
//!   user ─┘                                 near also has a port on another bridge, as with Docker
//! ```

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::host::{attach_each, first_address, mesh};
use weft_tests::problems::in_status;
use weft_tests::traffic::wait_reaches;
use weft_tests::{Container, Netns, deadline, kernel, scenario};

use super::conntrack::{LARGEST, setting};

const SOON: Duration = Duration::from_secs(60);
/// How many connections one flood opens, and how many of them a container may keep when the table
/// is nearly full.
const FLOOD: u16 = 20_000;
const SHARE: usize = 8192;

fn flood(from: &Container, to: IpAddr) -> Result<()> {
    let any: IpAddr = if to.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = from.netns().run(|| Ok(UdpSocket::bind((any, 0))?))?;
    Ok((10_000..10_000 + FLOOD).try_for_each(|port| socket.send_to(&[], (to, port)).map(drop))?)
}

/// Connects a container to another bridge of its host, and returns the address of the host there.
fn second_bridge(host: &Netns, container: &Netns) -> Result<IpAddr> {
    host.ip("link add second up type bridge")?;
    host.ip("address add 172.18.0.1/16 dev second")?;
    host.ip(&format!(
        "link add port up master second type veth peer name eth1 netns {}",
        container.name()
    ))?;
    container.ip("address add 172.18.0.2/16 dev eth1")?;
    container.ip("link set eth1 up")?;
    Ok(Ipv4Addr::new(172, 18, 0, 1).into())
}

#[test]
fn a_container_that_opens_connections_without_end_costs_only_itself() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        mesh(&mut hosts, &["--ipv6-prefix", "fd00:32::/96"])?;
        let (host, four) = (
            hosts[0].netns(),
            first_address(&hosts[0].expect(&["expose"])?)?,
        );
        let six: IpAddr = format!("fd00:32::{four}").parse()?;
        let (greedy, mut user) = (attach_each(fabric, &hosts)?, fabric.container("user")?);
        let (near, far) = (&greedy[0], &greedy[1]);
        hosts[0].attach(&mut user)?;
        wait_reaches(far.netns(), four, SOON)?;
        let second = second_bridge(host, near.netns())?;
        let entries = setting(host, "max")?;
        ensure!(
            entries <= LARGEST,
            "lower nf_conntrack_max from {entries} to run this test"
        );
        host.run(|| {
            Ok(std::fs::write(
                "/proc/sys/net/netfilter/nf_conntrack_udp_timeout",
                "600",
            )?)
        })?;
        let rules = || kernel::nft(host, "list set inet weft_latch-weft limits/others4\n");
        ensure!(
            rules().is_err(),
            "containers are limited although there is room"
        );

        deadline::until_true("half of the table is in use", SOON, || {
            flood(near, four.into())?;
            Ok(setting(host, "count")? > entries / 2)
        })?;
        deadline::until_true("the router warns", SOON, || {
            Ok(in_status(&hosts[0])?
                .iter()
                .any(|problem| problem.subject == "net.netfilter.nf_conntrack_max"))
        })?;
        deadline::until_true("the other port is known", SOON, || {
            Ok(rules()?.contains("172.18.0.2"))
        })?;
        for (from, to) in [
            (near, four.into()),
            (near, six),
            (near, second),
            (far, four.into()),
        ] {
            let before = setting(host, "count")?;
            flood(from, to)?;
            deadline::pause(Duration::from_secs(4)); // Now the limit on the rate allows 2,000 more.
            flood(from, to)?;
            let taken = setting(host, "count")?.saturating_sub(before);
            ensure!(
                taken < SHARE + 1500,
                "{} to {to} has taken {taken} entries:\n{}",
                from.name(),
                host.filters()?
            );
        }

        let server = host.run(|| Ok(TcpListener::bind((four, 80))?))?;
        let connect = |from: &Container, limit| {
            from.netns()
                .run(|| Ok(TcpStream::connect_timeout(&(four, 80).into(), limit)?))
        };
        for _ in 0..100 {
            let _both_ends = (connect(&user, SOON)?, server.accept()?);
        }
        ensure!(
            connect(far, Duration::from_millis(200)).is_err(),
            "far gets more than its share"
        );
        kernel::check_saved_ruleset(host)
    })
}
