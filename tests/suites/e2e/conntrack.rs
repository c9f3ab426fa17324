//! The host's connection tracking: its timeouts, the ports of masqueraded connections, and the
//! entries of stopped containers.

use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::traffic::{bind_udp, wait_reaches};
use weft_tests::{Host, deadline, scenario};

use crate::policy_gaps::{shell, udp};

const SOON: Duration = Duration::from_secs(20);
const CLOSE_WAIT: &str = "net.netfilter.nf_conntrack_tcp_timeout_close_wait";

fn close_wait(host: &Host) -> Result<u32> {
    Ok(shell(host, &format!("sysctl -n {CLOSE_WAIT}"))?
        .trim()
        .parse()?)
}

#[test]
fn a_half_closed_connection_is_tracked_for_an_hour_until_a_reset() -> Result<()> {
    scenario(|fabric| {
        for (before, during) in [(90, 3600), (3600, 3600), (7200, 7200)] {
            let mut host = fabric.host(&format!("host{before}"))?;
            shell(&host, &format!("sysctl -w {CLOSE_WAIT}={before}"))?;
            host.launch(&[])?;
            host.wait_ready()?;
            ensure!(close_wait(&host)? == during, "from {before}");
            // The former value must outlive the router that has replaced it.
            host.kill()?;
            host.launch(&[])?;
            host.wait_ready()?;
            host.expect(&["reset", "--yes"])?;
            ensure!(close_wait(&host)? == before, "back to {before}");
        }
        Ok(())
    })
}

#[test]
fn masquerade_takes_the_ephemeral_ports_of_the_host() -> Result<()> {
    scenario(|fabric| {
        let (mut host, lan) = (fabric.host("host1")?, fabric.host("lan")?);
        host.launch(&[])?;
        host.wait_ready()?;
        host.expect(&["expose"])?;
        let mut client = fabric.container("client")?;
        host.attach(&mut client)?;
        wait_reaches(client.netns(), lan.address(), SOON)?;
        let server = lan.netns().run(|| bind_udp([0, 0, 0, 0], 9))?;
        server.set_read_timeout(Some(SOON))?;
        let seen_from = |port: u16| -> Result<u16> {
            udp(&client, port)?.send_to(b"?", (lan.address(), 9))?;
            Ok(server.recv_from(&mut [0; 1])?.1.port())
        };

        for port in 2000..2040 {
            ensure!((32_768..=60_999).contains(&seen_from(port)?));
        }
        ensure!(seen_from(700)? < 1024, "NFS needs a privileged port");

        // One socket keeps one port for all its peers, except for DNS servers.
        let mut of_queries = std::collections::BTreeSet::new();
        let dns = lan.netns().run(|| bind_udp([0, 0, 0, 0], 53))?;
        for port in [41_641, 2100, 2101, 2102] {
            let socket = udp(&client, port)?;
            let seen_at = |server: &std::net::UdpSocket| -> Result<u16> {
                server.set_read_timeout(Some(SOON))?;
                socket.send_to(b"?", (lan.address(), server.local_addr()?.port()))?;
                Ok(server.recv_from(&mut [0; 1])?.1.port())
            };
            let first = seen_at(&server)?;
            for _ in 0..3 {
                let peer = lan.netns().run(|| bind_udp([0, 0, 0, 0], 0))?;
                ensure!(seen_at(&peer)? == first, "from port {port}");
            }
            of_queries.insert(seen_at(&dns)? == first);
        }
        ensure!(
            of_queries.contains(&false),
            "queries keep the socket's port"
        );

        shell(
            &host,
            "sysctl -w net.ipv4.ip_local_port_range='20000 20999'",
        )?;
        deadline::until_true("the rules follow the sysctl", SOON, || {
            Ok(shell(&host, "nft list ruleset")?.contains(":20000-20999"))
        })?;
        for port in 3000..3040 {
            ensure!((20_000..=20_999).contains(&seen_from(port)?));
        }
        Ok(())
    })
}

#[test]
fn a_large_table_loses_a_stopped_containers_entries_before_its_address_returns() -> Result<()> {
    const OTHERS: u16 = 5000;
    const TRACK: &str = "echo 600 >/proc/sys/net/netfilter/nf_conntrack_udp_timeout
        nft 'table inet own { chain out { type filter hook output priority 0; ct state new; }; }'";
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        host.launch(&[])?;
        host.wait_ready()?;
        shell(&host, TRACK)?;
        let socket = host.netns().run(|| bind_udp([127, 0, 0, 1], 0))?;
        for port in 10_000..10_000 + OTHERS {
            socket.send_to(b"", ("127.0.0.1", port))?;
        }
        let count = |address: &str| -> Result<usize> {
            let script = format!("conntrack -L -p udp | grep -c '={address} ' || true");
            Ok(shell(&host, &script)?.trim().parse()?)
        };

        // Each takes the address of the one before, while the last sweep is still recent.
        let address = "10.32.0.77";
        for number in 0..3 {
            let id = format!("c{number}");
            let mut container = fabric.container(&id)?;
            host.attach_with(&mut container, &["--address", &format!("{address}/12")])?;
            ensure!(count(address)? == 0, "{id} has inherited entries");
            let insert = "conntrack -I -p udp -t 600 --sport 7 --dport 7";
            let as_client_and_as_server = format!(
                "{insert} -s {address} -d 192.0.2.1
                 {insert} -s 192.0.2.2 -d 192.0.2.3 -r {address} -q 192.0.2.2 \
                   --reply-port-src 7 --reply-port-dst 7"
            );
            shell(&host, &as_client_and_as_server)?;
            ensure!(count(address)? == 2);
            host.expect(&["detach", container.netns().name()])?;
        }
        deadline::until_true("the entries go", SOON, || Ok(count(address)? == 0))?;
        ensure!(count("127.0.0.1")? >= usize::from(OTHERS));
        Ok(())
    })
}
