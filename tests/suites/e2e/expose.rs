//! `weft expose` and `weft hide`: a host has an address on its bridge only while it is exposed.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::sniff::Sniffer;
use weft_tests::traffic::{Echo, reaches, udp_round_trip, wait_reaches};
use weft_tests::{Host, deadline, host, scenario};

use crate::interference::shell;

#[test]
fn a_host_always_reaches_containers_and_accepts_them_only_while_exposed() -> Result<()> {
    exposed_and_hidden(&["--no-fastpath"], "sleeve")
}

#[test]
fn a_host_on_fastpath_always_reaches_containers_and_accepts_them_only_while_exposed() -> Result<()>
{
    exposed_and_hidden(&[], "fastpath")
}

fn exposed_and_hidden(arguments: &[&str], datapath: &str) -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, arguments)?;
        host::wait_all_on(&hosts, datapath)?;
        let mut near = fabric.container("near")?;
        let mut far = fabric.container("far")?;
        hosts[0].attach(&mut near)?;
        hosts[1].attach(&mut far)?;
        wait_reaches(near.netns(), far.address(), Duration::from_secs(5))?;
        wait_reaches(hosts[0].netns(), far.address(), Duration::from_secs(5))?;

        let printed = hosts[0].expect(&["expose"])?;
        let address = host::first_address(&printed)?;
        ensure!(
            hosts[0].expect(&["expose"])? == printed,
            "expose is not idempotent"
        );
        ensure!(
            hosts[0]
                .netns()
                .ip("-o addr show dev weft")?
                .contains(&format!("{address}/12"))
        );
        wait_reaches(hosts[0].netns(), near.address(), Duration::from_secs(3))?;
        wait_reaches(hosts[0].netns(), far.address(), Duration::from_secs(3))?;
        wait_reaches(far.netns(), address, Duration::from_secs(3))?;

        // The address survives a kill of the router, and is not allocated to a container meanwhile.
        hosts[0].kill()?;
        let peer = hosts[1].address().to_string();
        hosts[0].launch(&[arguments, &[&peer]].concat())?;
        hosts[0].wait_ready()?;
        let mut late = fabric.container("late")?;
        ensure!(
            hosts[0].attach(&mut late)? != address,
            "the host's own address was given away"
        );
        wait_reaches(hosts[0].netns(), near.address(), Duration::from_secs(5))?;

        hosts[0].expect(&["hide"])?;
        hosts[0].expect(&["hide"])?;
        ensure!(
            !reaches(near.netns(), address)? && !reaches(far.netns(), address)?,
            "a hidden host answers"
        );
        wait_reaches(hosts[0].netns(), near.address(), Duration::from_secs(5)).map(drop)
    })
}

#[test]
fn a_host_can_be_exposed_at_an_address_of_its_choice() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        host.launch(&[])?;
        host.wait_ready()?;
        let mut container = fabric.container("c1")?;
        host.attach(&mut container)?;
        let printed = host.expect(&["expose", "10.40.0.7/12"])?;
        ensure!(printed.trim() == "10.40.0.7/12", "{printed}");
        wait_reaches(
            container.netns(),
            Ipv4Addr::new(10, 40, 0, 7),
            Duration::from_secs(3),
        )
        .map(drop)
    })
}

#[test]
fn a_container_has_a_default_route_only_if_there_is_a_gateway() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        host.launch(&[])?;
        host.wait_ready()?;
        let mut container = fabric.container("c1")?;
        host.attach(&mut container)?;
        let routes = container.netns().ip("route show")?;
        ensure!(!routes.contains("default"), "it leads nowhere:\n{routes}");
        ensure!(
            routes.contains("224.0.0.0/4") && routes.contains("255.255.255.255"),
            "{routes}"
        );
        let gateway = host::first_address(&host.expect(&["expose"])?)?;
        let routes = container.netns().ip("route show")?;
        ensure!(
            routes.contains(&format!("default via {gateway}")),
            "{routes}"
        );
        Ok(())
    })
}

#[test]
fn old_and_new_containers_reach_external_hosts_and_a_hidden_gateway_is_not_reallocated()
-> Result<()> {
    scenario(|fabric| {
        let (mut host, outside) = (fabric.host("host1")?, fabric.host("outside")?);
        host.launch(&[])?;
        host.wait_ready()?;
        let [mut early, mut routeless, mut late] = [
            fabric.container("early")?,
            fabric.container("routeless")?,
            fabric.container("late")?,
        ];
        host.attach_with(
            &mut early,
            &["--no-spoof-check", "--id", "mine", "--name", "web"],
        )?;
        host.attach_with(&mut routeless, &["--no-default-route"])?;
        let before = host.status()?["attachments"].clone();
        let gateway = host::first_address(&host.expect(&["expose"])?)?;
        ensure!(
            host.status()?["attachments"] == before,
            "containers have lost their names or options"
        );
        wait_reaches(early.netns(), outside.address(), Duration::from_secs(5))?;
        ensure!(!routeless.netns().ip("route show")?.contains("default"));

        ensure!(host.expect(&["hide"])?.contains("no external access"));
        host.kill()?;
        host.launch(&[])?;
        host.wait_ready()?;
        ensure!(
            host.attach_with(&mut late, &["--address", &format!("{gateway}/12")])
                .is_err(),
            "it has got the gateway"
        );
        ensure!(host.attach(&mut late)? != gateway);
        ensure!(host::first_address(&host.expect(&["expose"])?)? == gateway);
        wait_reaches(early.netns(), outside.address(), Duration::from_secs(5))?;
        wait_reaches(late.netns(), outside.address(), Duration::from_secs(5)).map(drop)
    })
}

#[test]
fn a_hidden_host_that_gives_external_access_is_closed_at_every_address_of_its_bridge() -> Result<()>
{
    const SOON: Duration = Duration::from_secs(10);
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        host.launch(&[])?;
        host.wait_ready()?;
        let mut web = fabric.container("web")?;
        host.attach_with(&mut web, &["--name", "web"])?;
        // A VIP gives the host an address on the bridge, and its containers external access.
        host.expect(&["publish", "10.99.0.50:80", "web:80"])?;
        wait_reaches(web.netns(), host.address(), SOON)?;
        let closed = [weft_api::DNS_ADDRESS, weft_fastpath::PROBE_ADDRESS];
        for address in closed {
            web.netns()
                .ip(&format!("route replace {address} dev eth0"))?;
            ensure!(!reaches(web.netns(), address)?, "at {address}");
        }
        host.expect(&["expose"])?;
        wait_reaches(web.netns(), closed[0], SOON).map(drop)
    })
}

#[test]
fn containers_with_static_addresses_reach_external_hosts_too() -> Result<()> {
    scenario(|fabric| {
        let (mut host, outside) = (fabric.host("host1")?, fabric.host("outside")?);
        host.launch(&["--range", "none"])?;
        host.wait_ready()?;
        host.expect(&["expose", "192.0.2.1/24"])?;
        let mut container = fabric.container("c1")?;
        host.attach_with(&mut container, &["--address", "192.0.2.2/24"])?;
        wait_reaches(container.netns(), outside.address(), Duration::from_secs(5)).map(drop)
    })
}

/// host1 forwards a port to a container on host2, for local processes and for an external client.
#[test]
fn a_container_answers_what_another_host_forwards_and_nothing_leaves_unencrypted() -> Result<()> {
    const MARKER: &[u8] = b"must not be readable on the wire";
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let client = fabric.host("client")?;
        host::cluster(&mut hosts, &[])?;
        hosts
            .iter()
            .try_for_each(|host| host.expect(&["expose"]).map(drop))?;
        let mut web = fabric.container("web")?;
        let target = hosts[1].attach(&mut web)?;
        let _echo = Echo::start(web.netns())?;
        for chain in ["PREROUTING", "OUTPUT"] {
            shell(
                hosts[0].netns(),
                &format!("iptables -t nat -A {chain} -p udp --dport 7007 -j DNAT --to {target}"),
            )?;
        }
        shell(
            hosts[1].netns(),
            "iptables -t mangle -A POSTROUTING -o eth0 -p udp --sport 7007",
        )?;
        for from in [&hosts[0], &client] {
            let wire = Sniffer::start(fabric.netns(), MARKER)?;
            deadline::until_true("an answer", Duration::from_secs(8), || {
                udp_round_trip(from.netns(), hosts[0].address(), MARKER)
            })?;
            let is_plaintext = wire.finish()?.marked > 0;
            ensure!(
                is_plaintext == (from.name() == "client"),
                "only what the client sends and gets is on the wire"
            );
        }
        let counted = shell(hosts[1].netns(), "iptables-save -c -t mangle")?;
        ensure!(
            counted.contains("[0:0] -A POSTROUTING"),
            "answers have left host2 unencrypted: {counted}"
        );
        Ok(())
    })
}

#[test]
fn two_hidden_hosts_punch_no_hole_but_keep_an_open_flow() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &[])?;
        let _containers = host::attach_each(fabric, &hosts)?;
        let mut addresses = Vec::new();
        for host in &hosts {
            addresses.push(host::first_address(&host.expect(&["expose"])?)?);
        }
        let bind = |port: u16| {
            let on = |host: &Host| {
                let socket = host
                    .netns()
                    .run(|| Ok(UdpSocket::bind(("0.0.0.0", port))?))?;
                socket.set_read_timeout(Some(Duration::from_millis(200)))?;
                anyhow::Ok(socket)
            };
            anyhow::Ok((port, [on(&hosts[0])?, on(&hosts[1])?]))
        };
        // Both ends send from the same port, as a mesh VPN does. The sender's filter may refuse.
        let exchanges = |(port, ends): &(u16, [UdpSocket; 2])| {
            let sent =
                [(0, 1), (1, 0)].map(|(from, to)| ends[from].send_to(b"?", (addresses[to], *port)));
            let received = [0, 1].map(|at| ends[at].recv(&mut [0]));
            sent.iter()
                .chain(&received)
                .filter(|result| result.is_ok())
                .count()
        };
        let limit = Duration::from_secs(20);
        let [early, late] = [bind(4242)?, bind(4243)?];
        deadline::until_true("exposed hosts talk", limit, || Ok(exchanges(&early) == 4))?;
        hosts[0].expect(&["hide"])?;
        deadline::until_true("one of them still dials", limit, || {
            Ok(exchanges(&late) == 4)
        })?;
        hosts[1].expect(&["hide"])?;
        let mut port = 5000;
        deadline::until_true("hidden hosts do not", limit, || {
            port += 1;
            Ok(exchanges(&bind(port)?) == 0)
        })?;
        for flow in [&early, &late] {
            deadline::until_true("an open flow goes on", limit, || Ok(exchanges(flow) == 4))?;
        }
        Ok(())
    })
}

#[test]
fn a_container_with_a_narrow_prefix_reaches_its_gateway_and_is_reached() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &["--ipv6-prefix=fd00:32::/96"])?;
        let others = host::attach_each(fabric, &hosts)?;
        let gateway = host::first_address(&hosts[0].expect(&["expose"])?)?;
        let mut narrow = fabric.container("narrow")?;
        let address = hosts[0].attach_with(&mut narrow, &["--address", "10.32.0.5/24"])?;
        let limit = Duration::from_secs(20);
        for to in [gateway, hosts[0].address()] {
            wait_reaches(narrow.netns(), to, limit)?;
        }
        for other in &others {
            wait_reaches(other.netns(), address, limit)?;
        }
        let route = narrow.netns().ip("route get 2001:db8::1")?;
        ensure!(route.contains("via fd00:32::"), "{route}");
        Ok(())
    })
}
