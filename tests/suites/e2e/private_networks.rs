//! The router keeps Docker's private networks apart. These tests take the plugin's place, and give
//! each interface of a container a network namespace of its own, so that every address is a sender.

mod generated;

use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_api::{Client, ContainerLabels, Registration, Request};
use weft_tests::policies::file::{WEB, apply};
use weft_tests::problems::{Code, wait_ended, wait_problem};
use weft_tests::traffic::{reaches, wait_reaches};
use weft_tests::{Container, Fabric, Host, deadline, host, scenario};

use super::policy_permits::lose_state;

const SOON: Duration = Duration::from_secs(20);

fn private(network: &str) -> Registration {
    Registration {
        network: Some(network.to_owned()),
        is_private: true,
        ..Registration::default()
    }
}

fn register(host: &Host, container: &Container, registration: Registration) -> Result<()> {
    let id = container.name().to_owned();
    let request = Request::Register { id, registration };
    Ok(Client::new(host.socket()).call(&request).map(drop)?)
}

/// Attaches a container whose id and name are `name`.
fn start(fabric: &Fabric, host: &Host, name: &str, network: Registration) -> Result<Container> {
    let mut container = fabric.container(name)?;
    host.attach_with(&mut container, &["--id", name, "--name", name])?;
    register(host, &container, network)?;
    Ok(container)
}

fn connects(from: &Container, to: impl Into<SocketAddr>) -> Result<bool> {
    let to = to.into();
    let limit = Duration::from_millis(500);
    from.netns()
        .run(|| Ok(TcpStream::connect_timeout(&to, limit).is_ok()))
}

fn verdict(host: &Host, from: &str, to: &str) -> Result<String> {
    Ok(host.weft(&["policy", "test", from, to, "80"])?.stdout)
}

fn wait_verdict(host: &Host, from: &str, to: &str, expected: &str) -> Result<()> {
    let says = || {
        let said = verdict(host, from, to)?;
        ensure!(said.contains(expected), "{said}");
        Ok(Some(()))
    };
    deadline::until(expected, SOON, says).map(drop)
}

#[test]
fn a_network_is_named_where_it_denies_and_leaves_vips_and_hosts_alone() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &[])?;
        let web = start(fabric, &hosts[0], "web", private("back"))?;
        let near = start(fabric, &hosts[0], "near", private("blog"))?;
        let far = start(fabric, &hosts[1], "far", private("blog"))?;
        let shared = start(fabric, &hosts[1], "shared", Registration::default())?;
        let _server = web.netns().run(|| Ok(TcpListener::bind("0.0.0.0:80")?))?;

        wait_verdict(
            &hosts[1],
            "shared",
            "web",
            "denied by network back (ingress)",
        )?;
        wait_verdict(&hosts[0], "far", "web", "denied by network blog (egress)")?;
        ensure!(!connects(&shared, (web.address(), 80))?);
        deadline::until_true("the drop names the network", SOON, || {
            Ok(hosts[1]
                .expect(&["policy", "drops"])?
                .contains("network back"))
        })?;

        for host in &hosts {
            host.expect(&["expose"])?;
        }
        for host in &hosts {
            wait_reaches(host.netns(), web.address(), SOON)?;
        }
        hosts[0].expect(&["publish", "10.99.0.50:80", "web:80"])?;
        for client in [&near, &far, &shared] {
            let reaches_vip = || connects(client, ([10, 99, 0, 50], 80));
            deadline::until_true(client.name(), SOON, reaches_vip)?;
            ensure!(!connects(client, (web.address(), 80))?);
        }
        wait_verdict(&hosts[1], "far", "10.99.0.50", "allowed")?;

        register(
            &hosts[1],
            &far,
            Registration {
                is_private: false,
                ..private("blog")
            },
        )?;
        wait_problem(&hosts[0], Code::NetworkConflict)?;
        register(&hosts[1], &far, private("blog"))?;
        wait_ended(&hosts[0], Code::NetworkConflict)
    })
}

#[test]
fn a_flush_under_a_stopped_router_joins_no_networks() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(1)?;
        host::mesh(&mut hosts, &[])?;
        let web = start(fabric, &hosts[0], "web", private("back"))?;
        let member = start(fabric, &hosts[0], "member", private("back"))?;
        let stranger = start(fabric, &hosts[0], "stranger", private("blog"))?;
        let _server = web.netns().run(|| Ok(TcpListener::bind("0.0.0.0:80")?))?;
        let server = (web.address(), 80);
        wait_verdict(&hosts[0], "stranger", "web", "denied")?;
        deadline::until_true("a member connects", SOON, || connects(&member, server))?;

        hosts[0].terminate()?;
        weft_tests::kernel::nft(hosts[0].netns(), "flush ruleset\n")?;
        ensure!(!connects(&stranger, server)?, "without a router");
        hosts[0].launch(&[])?;
        let mut has_leaked = false;
        deadline::until_true("a member connects again", SOON, || {
            has_leaked |= connects(&stranger, server)?;
            connects(&member, server)
        })?;
        ensure!(!has_leaked, "while the router starts");
        Ok(())
    })
}

#[test]
fn a_policy_only_narrows_a_network_and_trusts_no_label_of_an_image() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &[])?;
        let web = start(fabric, &hosts[0], "web", private("back"))?;
        let front = start(fabric, &hosts[1], "front", private("blog"))?;
        let tool = start(fabric, &hosts[1], "tool", private("back"))?;
        let _server = web.netns().run(|| Ok(TcpListener::bind("0.0.0.0:80")?))?;
        let server = (web.address(), 80);
        deadline::until_true("a member connects", SOON, || connects(&tool, server))?;

        Client::new(hosts[1].socket()).call(&Request::SetNames {
            id: "tool".into(),
            names: vec!["tool".into()],
            labels: ContainerLabels::from([("name".into(), "front".into())]),
            image_labels: ["name".into()].into(),
        })?;
        apply(fabric, &hosts[0], WEB)?;
        wait_verdict(
            &hosts[0],
            "tool",
            "web",
            "name=front of tool comes from its image",
        )?;
        ensure!(!connects(&tool, server)? && !connects(&front, server)?);

        // `front` is an alias on one network, and its container connects from the other.
        for (interface, network) in [(&front, "blog"), (&tool, "back")] {
            let registration = Registration {
                networks: vec!["back".into(), "blog".into()],
                container: Some("one".into()),
                ..private(network)
            };
            register(&hosts[1], interface, registration)?;
        }
        for interface in [&tool, &front] {
            deadline::until_true("both connect", SOON, || connects(interface, server))?;
        }
        Ok(())
    })
}

#[test]
fn a_private_container_reaches_no_other_address_of_a_shared_one() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(1)?;
        host::mesh(&mut hosts, &[])?;
        let sandbox = start(fabric, &hosts[0], "sandbox", private("jail"))?;
        let neighbour = start(fabric, &hosts[0], "neighbour", Registration::default())?;
        let shared = start(fabric, &hosts[0], "shared", Registration::default())?;
        shared.netns().ip("address add 172.30.0.2/32 dev lo")?;
        let server = shared.netns().run(|| Ok(UdpSocket::bind("0.0.0.0:53")?))?;
        server.set_read_timeout(Some(SOON))?;
        wait_verdict(&hosts[0], "sandbox", "shared", "denied")?;
        // This is answered once the kernel has all earlier changes.
        hosts[0].expect(&["expose"])?;

        for client in [&sandbox, &neighbour] {
            let netns = client.netns();
            wait_reaches(hosts[0].netns(), client.address(), SOON)?;
            netns.ip(&format!("route add 172.30.0.2 via {}", shared.address()))?;
            netns.run(|| Ok(UdpSocket::bind("0.0.0.0:0")?.send_to(b"?", "172.30.0.2:53")?))?;
        }
        let (_, first) = server.recv_from(&mut [0])?;
        ensure!(first.ip() == neighbour.address(), "{first} got through");
        Ok(())
    })
}

#[test]
fn a_router_that_has_lost_its_state_opens_no_private_container() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(1)?;
        host::mesh(&mut hosts, &[])?;
        let host = &mut hosts[0];
        let db = start(fabric, host, "db", private("back"))?;
        let one = start(fabric, host, "one", Registration::default())?;
        let other = start(fabric, host, "other", Registration::default())?;
        wait_reaches(one.netns(), other.address(), SOON)?;

        lose_state(host)?;
        for _ in 0..2 {
            host.launch(&[])?;
            wait_problem(host, Code::ContainerClosed)?;
            wait_reaches(one.netns(), other.address(), SOON)?;
            ensure!(!reaches(one.netns(), db.address())?);
            host.terminate()?;
        }
        Ok(())
    })
}
