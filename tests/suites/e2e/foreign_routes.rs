//! A stranger on the LAN gives a host routes to a container, and must read nothing.
//!
//! ```text
//!   app ── host1 ── br0 ──┬── host2 ── db
//!           vm ─────┘     └── stranger
//! ```

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::host::{first_address, mesh};
use weft_tests::problems::{Code, follow_remedy, in_status, wait_ended, wait_problem};
use weft_tests::{Machine, deadline, scenario};

use super::policy_gaps::shell;

const LIMIT: Duration = Duration::from_secs(40);
const SERVICE: &str = "10.96.0.10";
const LAN: &str = "set -e; ip address flush eth0
    ip link add br0 address 02:00:00:00:00:01 up type bridge nf_call_iptables 1
    ip link set eth0 master br0
    ip address add 192.0.2.1/24 dev br0; ip address add fd99::1/64 dev br0 nodad";

/// Returns a command that sends one datagram to the stranger's port.
fn send(text: &str, to: impl std::fmt::Display) -> String {
    format!("bash -c 'printf {text} >/dev/udp/{to}/5432'")
}

/// Runs `line` until the stranger has read `last`, and fails if it reads a secret.
fn expect_only(last: &str, stranger: &UdpSocket, host: &Machine, line: &str) -> Result<()> {
    let mut read = Vec::new();
    deadline::until_true(&format!("the stranger reads {last}"), LIMIT, || {
        host.run(line, "")?;
        let mut buffer = [0; 32];
        while let Ok(length) = stranger.recv(&mut buffer) {
            read.push(String::from_utf8_lossy(&buffer[..length]).into_owned());
        }
        Ok(read.iter().any(|text| text == last))
    })?;
    ensure!(!read.concat().contains("secret"), "{last}: {read:?}");
    Ok(())
}

#[test]
fn a_foreign_route_takes_no_packet_out_of_the_overlay() -> Result<()> {
    scenario(|fabric| {
        let machines = Machine::several(fabric, 3)?;
        let [host, peer, stranger] = [0, 1, 2].map(|at| &machines[at]);
        host.shell(LAN)?;
        host.shell("./weft init --ipv6-prefix fd00:32::/96 && ./weft expose")?;
        host.shell("ip netns add app && ./weft attach app")?;
        peer.shell("ssh host1 weft token | ./weft join -")?;
        stranger.shell(
            "ip address add fd99::3/64 dev eth0 nodad; ip route add default via 192.0.2.1
            ip route add local 10.37.0.0/16 dev lo; ip route add local fd00:32::/96 dev lo",
        )?;
        let socket = stranger
            .host()
            .netns()
            .run(|| Ok(UdpSocket::bind("[::]:5432")?))?;
        socket.set_nonblocking(true)?;

        // The route is harmless until a container appears behind it.
        host.shell("ip route add 10.37.0.0/16 via 192.0.2.3")?;
        let problem = wait_problem(host.host(), Code::RouteOverlap)?;
        ensure!(!problem.is_error(), "{problem:?}");
        expect_only("unused", &socket, host, &send("unused", "10.37.1.1"))?;
        let db =
            first_address(&peer.shell("ip netns add db; ./weft attach db --address 10.37.1.1")?)?;
        deadline::until_true("the overlap is an error", LIMIT, || {
            let mut all = in_status(host.host())?.into_iter();
            Ok(all.any(|one| one.code == Code::RouteOverlap && one.is_error()))
        })?;

        let db6: IpAddr = format!("fd00:32::{db}").parse()?;
        let divert = format!(
            "set -e; ip route replace 10.37.0.0/16 via 192.0.2.3; ip route add {db6} via fd99::3
            nft 'table ip services {{
                chain in {{ type nat hook prerouting priority -100
                    ip daddr {SERVICE} dnat {db}; ip daddr 10.96.0.11 dnat 10.37.2.1
                }}
            }}'"
        );
        host.shell(&divert)?;
        let expect_no_leak = |stage: &str| {
            for control in ["10.37.2.1", "fd99::3"] {
                let text = format!("{stage}-{control}");
                let lines = [
                    send("secret4", db),
                    send("secret6", db6),
                    format!("ip netns exec app {}", send("secret-dnat", SERVICE)),
                    send(&text, control),
                ];
                expect_only(&text, &socket, host, &lines.join("; "))?;
            }
            anyhow::Ok(())
        };
        let translated = format!("ip netns exec app {}", send("translated", "10.96.0.11"));
        expect_only("translated", &socket, host, &translated)?;
        expect_no_leak("running")?;

        // A virtual machine on the LAN chooses its own routes.
        host.shell(
            "ip netns add vm; ip link add vnet0 up master br0 type veth peer eth0 netns vm
            ip -n vm address add 192.0.2.9/24 dev eth0; ip -n vm link set eth0 up
            ip -n vm route add default via 192.0.2.3",
        )?;
        let bridged = format!("ip netns exec vm {}", send("bridged", db));
        expect_only("bridged", &socket, host, &bridged)?;

        // Another plugin's container is not on the overlay, even next to one that is.
        host.shell("./weft ipam claim --id other 10.37.1.2")?;
        expect_only("external", &socket, host, &send("external", "10.37.1.2"))?;
        expect_no_leak("beside")?;

        host.shell("kill -KILL $(cat /var/lib/weft/lock); flock /var/lib/weft/lock true")?;
        host.shell("nft flush ruleset")?;
        expect_no_leak("flushed")?;

        host.power_off()?;
        host.shell("for ip in -4 -4 -6 -6; do ip $ip rule del priority 32765; done")?;
        host.shell(&format!("set -e; ./weft launch --guard; {LAN}; {divert}"))?;
        expect_no_leak("booting")?;
        host.shell("nft flush ruleset")?;
        expect_no_leak("booting-and-flushed")?;
        host.shell("./weft init")?;
        expect_no_leak("rebooted")?;

        wait_problem(host.host(), Code::RouteOverlap)?;
        host.shell(&format!("ip route del 10.37.0.0/16; ip route del {db6}"))?;
        wait_ended(host.host(), Code::RouteOverlap)?;
        let ping = format!("ping -c 1 -W 1 {db}");
        deadline::until("db answers", LIMIT, || host.shell(&ping).map(Some)).map(drop)
    })
}

#[test]
fn only_a_routing_rule_takes_the_whole_range_from_a_host_without_a_bridge_address() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = [fabric.host("host1")?];
        hosts[0].netns().ip("route add 10.32.0.0/12 dev eth0")?;
        mesh(&mut hosts, &[])?;
        let [host] = &hosts;
        let netns = host.netns();
        deadline::until_true("the bridge wins", LIMIT, || {
            Ok(netns.ip("route get 10.40.0.1")?.contains("dev weft"))
        })?;
        wait_ended(host, Code::RouteOverlap)?;

        netns.ip("rule add to 10.32.0.0/12 lookup 52")?;
        netns.ip("route add 10.0.0.0/8 dev eth0 table 52")?;
        follow_remedy(host, Code::RouteDiverted).map(drop)
    })
}

/// The router's dump of routes ends early in the main table. The kernel lists a few tables after
/// that one, and a cached path MTU right after the default route.
#[test]
fn an_overlap_is_found_in_every_table_beside_routes_beyond_the_range() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = [fabric.host("host1")?];
        let gateway = fabric.host("gateway")?;
        shell(
            &gateway,
            "sysctl -w net.ipv4.ip_forward=1
            ip route add 198.51.100.0/24 dev eth0 mtu 1300",
        )?;
        mesh(&mut hosts, &[])?;
        let [host] = &hosts;
        let netns = host.netns();
        netns.ip("route add 203.0.113.0/24 dev eth0")?;
        netns.ip(&format!("route replace default via {}", gateway.address()))?;
        deadline::until_true("the path MTU is cached", LIMIT, || {
            shell(host, "ping -c 1 -W 1 -s 1400 -M do 198.51.100.1 || true")?;
            Ok(netns.ip("route show cache")?.contains("198.51.100.1"))
        })?;
        for table in [100, 254, 510, 511, 65_535] {
            let route = format!("10.47.255.0/24 dev eth0 table {table}");
            netns.ip(&format!("rule add fwmark 7 lookup {table}"))?;
            netns.ip(&format!("route add {route}"))?;
            deadline::until_true(&route, LIMIT, || {
                let mut all = in_status(host)?.into_iter();
                Ok(all.any(|one| one.code == Code::RouteOverlap))
            })?;
            netns.ip(&format!("route del {route}"))?;
            netns.ip(&format!("rule del fwmark 7 lookup {table}"))?;
            wait_ended(host, Code::RouteOverlap)?;
        }
        Ok(())
    })
}

#[test]
fn a_rule_that_no_lookup_shows_is_an_error_while_it_costs_packets() -> Result<()> {
    scenario(|fabric| {
        let machines = Machine::several(fabric, 1)?;
        let host = &machines[0];
        host.shell("./weft init && ./weft expose")?;
        let app = first_address(&host.shell("ip netns add app && ./weft attach app")?)?;
        host.shell("ip route add default via 192.0.2.9 table 50; ip rule add fwmark 7 lookup 50")?;
        let ping = format!("ping -m 7 -c 1 -W 1 {app}");
        deadline::until_true("the drops are an error", LIMIT, || {
            ensure!(host.shell(&ping).is_err(), "the rule has no effect");
            let mut all = in_status(host.host())?.into_iter();
            Ok(all.any(|one| one.code == Code::RouteOverlap && one.is_error()))
        })?;
        host.shell(&format!(
            "ip route add throw 10.32.0.0/12 table 50 && {ping}"
        ))
        .map(drop)
    })
}

#[test]
fn status_answers_for_the_route_that_was_added_just_before() -> Result<()> {
    scenario(|fabric| {
        let machines = Machine::several(fabric, 1)?;
        let host = &machines[0];
        host.shell("./weft init && ./weft expose")?;
        let app = first_address(&host.shell("ip netns add app && ./weft attach app")?)?;
        host.shell("./weft status --wait")?;
        for _ in 0..5 {
            for (verb, is_healthy) in [("add", false), ("del", true)] {
                let line = format!("ip route {verb} {app} via 192.0.2.9 && ./weft status");
                let begin = deadline::now();
                let shown = host.run(&line, "")?.stdout;
                // A starved router answers from its last report after a second.
                let is_late = begin.elapsed() >= Duration::from_secs(1);
                ensure!(
                    is_late || shown.contains("is healthy") == is_healthy,
                    "{line}: {shown}"
                );
            }
        }
        Ok(())
    })
}
