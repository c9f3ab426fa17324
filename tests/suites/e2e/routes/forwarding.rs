//! A host forwards only what it was asked to.
//!
//! ```text
//!   stranger ── segment 0 ── host1 ──┬── segment 1 ── machine
//!                                    └── segment 2 ── other machine
//! ```

use anyhow::{Result, ensure};
use weft_tests::host::{first_address, settle};
use weft_tests::problems::{Code, follow_remedy};
use weft_tests::traffic::{bind_udp, reaches, wait_reaches};
use weft_tests::{Container, Host, deadline, kernel, scenario};

use super::{SOON, machine};
use crate::policy_gaps::{hears, shell, udp};

/// Sends until the host counts a drop for `reason`, and checks that nothing arrives.
fn is_dropped(host: &Host, from: &Container, to: &Container, reason: &str) -> Result<()> {
    let client = udp(from, 0)?;
    let server = udp(to, 0)?;
    let count = || host.status().map(|status| status["drops"][reason].as_u64());
    let before = count()?;
    deadline::until_true(reason, SOON, || {
        client.send_to(b"?", (to.address(), server.local_addr()?.port()))?;
        ensure!(!hears(&server), "a datagram has passed");
        Ok(count()? > before)
    })
    .map(drop)
}

#[test]
fn an_announcer_routes_for_no_stranger_until_it_is_made_a_router() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host_on("host1", &[0, 1, 2])?;
        let stranger = machine(fabric, 0, host.addresses()[0])?;
        let other = machine(fabric, 2, host.addresses()[2])?;
        let machine = machine(fabric, 1, host.addresses()[1])?;
        let flags = ["--routed-subnets", "10.99.1.0/24,10.99.2.0/24"];
        host.launch(&flags)?;
        host.found()?;
        let mut app = fabric.container("app")?;
        host.attach(&mut app)?;
        wait_reaches(app.netns(), machine.address(), SOON)?;
        wait_reaches(other.netns(), machine.address(), SOON)?;
        is_dropped(&host, &stranger, &machine, "not-a-router")?;

        stranger.netns().ip("addr add 10.99.1.9 dev lo")?;
        stranger.netns().ip(&format!(
            "route add 10.32.0.0/12 via {} src 10.99.1.9",
            host.address()
        ))?;
        is_dropped(&host, &stranger, &app, "wrong-interface")?;

        host.kill()?;
        shell(&host, "nft flush ruleset")?;
        host.launch(&flags)?;
        host.wait_ready()?;
        is_dropped(&host, &stranger, &machine, "not-a-router")?;

        shell(&host, "sysctl -w net.ipv4.ip_forward=1")?;
        wait_reaches(stranger.netns(), machine.address(), SOON)?;
        shell(&host, "iptables-nft -P FORWARD DROP")?;
        wait_reaches(machine.netns(), app.address(), SOON)?;
        shell(&host, "iptables-nft -P FORWARD ACCEPT")?;
        let wall = "table ip wall { chain forward { type filter hook forward priority 0; iifname \
                    eth1 ct state new drop; }; }\n";
        kernel::nft(host.netns(), wall)?;
        ensure!(
            follow_remedy(&host, Code::FirewallDrops)?
                .message
                .contains("from routed subnets")
        );
        wait_reaches(machine.netns(), app.address(), SOON)?;
        host.expect(&["reset", "--force"])?;
        wait_reaches(stranger.netns(), machine.address(), SOON).map(drop)
    })
}

/// An announcer that has just joined gets such packets, because its peers know its subnet before it
/// knows theirs.
#[test]
fn a_reply_to_an_unknown_subnet_does_not_take_the_default_route() -> Result<()> {
    const UNKNOWN: &str = "10.99.7.1";
    scenario(|fabric| {
        let mut hosts = [fabric.host_on("host1", &[0, 1])?, fabric.host("host2")?];
        let [uplink, lan] = [0, 1].map(|nic| hosts[0].addresses()[nic]);
        hosts[0].launch(&["--routed-subnets", "10.99.1.0/24"])?;
        hosts[1].launch(&[&uplink.to_string()])?;
        settle(&mut hosts)?;
        let [announcer, other] = &hosts;
        let machine = machine(fabric, 1, lan)?;
        let internet = super::machine(fabric, 0, uplink)?;
        let tap = format!(
            "table ip tap {{ chain tap {{ type filter hook prerouting priority -300; ip daddr \
             {UNKNOWN} counter; }}; }}\n"
        );
        kernel::nft(internet.netns(), &tap)?;
        announcer
            .netns()
            .ip(&format!("route add default via {}", internet.address()))?;
        other.netns().ip(&format!("addr add {UNKNOWN} dev lo"))?;
        let back = first_address(&other.expect(&["expose"])?)?;
        let forge = format!(
            "type nat hook postrouting priority 0; ip daddr 10.99.1.0/24 snat to {UNKNOWN};"
        );
        kernel::nft(
            other.netns(),
            &format!("table ip forge {{ chain forge {{ {forge} }}; }}\n"),
        )?;
        deadline::until_true("host2 has the route", SOON, || {
            Ok(other.netns().ip(&format!("route get {lan}")).is_ok())
        })?;

        let drops = || {
            announcer
                .status()
                .map(|status| status["drops"]["wrong-interface"].as_u64())
        };
        let client = other.netns().run(|| bind_udp([0, 0, 0, 0], 0))?;
        for server in [lan, machine.address()] {
            let before = drops()?;
            deadline::until_true("the ICMP error is dropped", SOON, || {
                client.send_to(b"?", (server, 9))?;
                let has_leaked =
                    !kernel::nft(internet.netns(), "list table ip tap\n")?.contains("packets 0");
                ensure!(!has_leaked, "the reply of {server} took the default route");
                Ok(drops()? > before)
            })?;
        }

        // A route of the administrator's own still leads back through the overlay.
        announcer
            .netns()
            .ip(&format!("route add {UNKNOWN} via {back}"))?;
        [lan, machine.address()]
            .into_iter()
            .try_for_each(|to| wait_reaches(other.netns(), to, SOON).map(drop))
    })
}

#[test]
fn an_exposed_host_still_bridges_and_forwards_nothing_after_a_reset() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host_on("host1", &[0, 1])?;
        let stranger = machine(fabric, 0, host.addresses()[0])?;
        let machine = machine(fabric, 1, host.addresses()[1])?;
        let guest = fabric.container("guest")?;
        for step in [
            "link add br0 up type bridge nf_call_iptables 1",
            "addr flush dev eth1",
            "link set eth1 master br0",
            &format!("addr add {}/24 dev br0", host.addresses()[1]),
            &format!(
                "link add guest0 up master br0 type veth peer name eth0 netns {}",
                guest.netns().name()
            ),
        ] {
            host.netns().ip(step)?;
        }
        guest.netns().ip("link set eth0 up")?;
        guest.netns().ip("addr add 10.99.1.201/24 dev eth0")?;
        host.launch(&[])?;
        host.wait_ready()?;
        host.expect(&["expose"])?;
        is_dropped(&host, &machine, &stranger, "not-a-router")?;
        wait_reaches(guest.netns(), machine.address(), SOON)?;
        host.expect(&["reset", "--force"])?;
        ensure!(!reaches(stranger.netns(), machine.address())?);
        shell(
            &host,
            "cd /proc/sys/net/ipv4/conf; ! grep -v '^0' */forwarding */tag",
        )
        .map(drop)
    })
}
