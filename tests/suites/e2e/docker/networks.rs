//! Docker's networks mean on Weft what they mean on one machine: from a container's first packet,
//! and across restarts.

mod generated;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_tests::dns::{Resolver, ask_docker, use_local_resolver};
use weft_tests::docker::IMAGE;
use weft_tests::host::{first_address, mesh};
use weft_tests::problems::{Code, in_status};
use weft_tests::{Docker, Netns, deadline, scenario};

use super::{SERVICES, SOON, words};

const GUIDE: &str = include_str!("../../../../docs/docker.md");
const CREATE: &str = "network create -d weft --ipam-driver weft";
/// How long a connection may take. The next attempt repeats one that was too slow.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(700);
/// What the hosts' resolvers answer for every name.
const EXTERNAL: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);

/// A running container.
struct Running {
    netns: Netns,
    /// By the names of its networks.
    addresses: BTreeMap<String, Ipv4Addr>,
}

impl Running {
    fn find(docker: &Docker, name: &str) -> Result<Self> {
        let format = "{{.State.Pid}}{{range $name, $it := .NetworkSettings.Networks}} \
                      {{$name}}={{$it.IPAddress}}{{end}}";
        let printed = docker.expect(&["inspect", "-f", format, name])?;
        let mut words = printed.split(' ');
        let pid = words.next().unwrap_or_default().parse()?;
        let address = |word: &str| {
            let (network, address) = word.split_once('=').context("no address")?;
            Ok((network.to_owned(), address.parse::<Ipv4Addr>()?))
        };
        Ok(Self {
            netns: Netns::of_process("docker", pid)?,
            addresses: words.map(address).collect::<Result<_>>()?,
        })
    }

    fn connects(&self, to: impl Into<IpAddr>, port: u16) -> Result<bool> {
        let to = (to.into(), port).into();
        self.netns
            .run(|| Ok(TcpStream::connect_timeout(&to, CONNECT_TIMEOUT).is_ok()))
    }

    /// Whether a name leads to a web server.
    fn reaches(&self, name: &str) -> Result<bool> {
        match ask_docker(&self.netns, name)?[..] {
            [address] => self.connects(address, 80),
            _ => Ok(false),
        }
    }
}

#[test]
fn the_example_of_the_guide_runs_on_two_hosts_beside_a_second_project() -> Result<()> {
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/docker/front-and-back");
    let lines = std::fs::read_to_string(example.join("compose.override.yaml"))?;
    ensure!(GUIDE.contains(&lines), "the guide has other lines");
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let dockers = hosts.iter().map(|host| Docker::start(fabric, host));
        let dockers = dockers.collect::<Result<Vec<_>>>()?;
        mesh(&mut hosts, &[])?;
        for (docker, [one, two]) in dockers.iter().zip([["app", "sandbox"], ["proxy", "db"]]) {
            docker.wait()?;
            docker.expect(&["tag", IMAGE, "busybox"])?;
            let elsewhere = format!("services:\n  {one}: {{scale: 0}}\n  {two}: {{scale: 0}}\n");
            ensure!(one != "app" || GUIDE.contains(&elsewhere));
            let own = fabric.home().join(one);
            std::fs::create_dir(&own)?;
            std::fs::copy(example.join("compose.yaml"), own.join("compose.yaml"))?;
            std::fs::write(own.join("compose.override.yaml"), elsewhere + &lines)?;
            docker.compose_in(&own, "-p shop up --detach")?;
            ensure!(words(docker, "ps --all --quiet")?.lines().count() == 2);
        }
        dockers[1].compose_in(&example, "-p blog up --detach --no-deps db")?;
        let find = |host: usize, name: &str| {
            let id = words(&dockers[host], &format!("ps --quiet --filter name={name}"))?;
            Running::find(&dockers[host], &id)
        };
        let app = find(1, "shop.app")?;
        let others = [
            ("proxy", find(0, "shop.proxy")?),
            ("db", find(0, "shop.db")?),
            ("sandbox", find(1, "shop.sandbox")?),
        ];
        for (name, other) in &others {
            let both_ways = || Ok(app.reaches(name)? && other.reaches("app")?);
            deadline::until_true(&format!("app and {name} talk"), SERVICES, both_ways)?;
        }

        let stranger = find(1, "blog.db")?;
        let apart = others.iter().map(|(_, one)| one).chain([&stranger]);
        let apart = Vec::from_iter(apart);
        for (client, server) in apart.iter().zip(apart.iter().cycle().skip(1)) {
            for address in server.addresses.values() {
                ensure!(!client.connects(*address, 80)?, "{address} is open");
            }
        }
        let [(_, proxy), _, (_, sandbox)] = &others;
        let published = || stranger.connects(hosts[0].address(), 8080);
        deadline::until_true("the published port is open", SOON, published)?;
        ensure!(!sandbox.connects(hosts[0].address(), 8080)?);
        ensure!(ask_docker(&sandbox.netns, "db")?.is_empty());
        ensure!(!proxy.reaches("db.shop")?);
        for host in &hosts {
            deadline::until("there is no problem", SOON, || {
                let mut problems = in_status(host)?;
                problems.retain(|problem| problem.code != Code::NoSecret);
                ensure!(problems.is_empty(), "{problems:?}");
                Ok(Some(()))
            })?;
        }
        dockers[0].compose_in(&example, "-p shop kill")?;
        dockers[1].compose_in(&example, "-p shop kill")?;
        dockers[1].compose_in(&example, "-p blog kill").map(drop)
    })
}

/// Docker grants `NET_RAW` by default. The added route simulates what a raw socket can send.
#[test]
fn an_internal_network_has_no_way_out_through_an_exposed_host() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(1)?;
        let docker = Docker::start(fabric, &hosts[0])?;
        mesh(&mut hosts, &[])?;
        docker.wait()?;
        let gateway = first_address(&hosts[0].expect(&["expose"])?)?;
        let outside = fabric.host("lan")?;
        let listen = || Ok(TcpListener::bind("0.0.0.0:80")?);
        let _servers = [outside.netns().run(listen)?, hosts[0].netns().run(listen)?];

        for (network, options, gets_out) in [("open", "", true), ("closed", "--internal", false)] {
            words(&docker, &format!("{CREATE} {options} {network}"))?;
            let run = format!("run -d --stop-timeout 0 --network {network} {IMAGE} sleep 1000");
            let client = Running::find(&docker, &words(&docker, &run)?)?;
            let route = format!("route add {} via {gateway}", outside.address());
            client.netns.ip(&route)?;
            deadline::until_true("it reaches its host", SOON, || client.connects(gateway, 80))?;
            let leaves = || client.connects(outside.address(), 80);
            if gets_out {
                deadline::until_true("it reaches the LAN", SOON, leaves)?;
            } else {
                ensure!(!leaves()?, "it reaches the LAN");
            }
        }
        Ok(())
    })
}

/// Each seed is one start.
#[test]
fn a_containers_first_lookup_works_and_its_first_datagram_stays_on_its_network() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let dockers = hosts.iter().map(|host| Docker::start(fabric, host));
        let dockers = dockers.collect::<Result<Vec<_>>>()?;
        mesh(&mut hosts, &[])?;
        let mut victims = Vec::new();
        for docker in &dockers {
            docker.wait()?;
            words(docker, &format!("{CREATE} open"))?;
            words(docker, &format!("{CREATE} --internal closed"))?;
            words(docker, &format!("{CREATE} --subnet 10.32.0.0/12 weft"))?;
            let run = format!("run -d --stop-timeout 0 --network weft {IMAGE} /bin/sleep 1000");
            let victim = Running::find(docker, &words(docker, &run)?)?;
            let socket = victim.netns.run(|| Ok(UdpSocket::bind("0.0.0.0:53")?))?;
            socket.set_nonblocking(true)?;
            victims.push((victim.addresses["weft"], socket));
        }
        let server = format!("--stop-timeout 0 --name db --network open {IMAGE} httpd -f -h /etc");
        words(&dockers[1], &format!("create {server}"))?;
        words(&dockers[1], "network connect closed db")?;
        words(&dockers[1], "start db")?;
        let is_known = || Ok(hosts[0].expect(&["status", "names"])?.contains(" db "));
        deadline::until_true("the other host knows db", SERVICES, is_known)?;

        let sends = victims.iter().map(|(to, _)| format!("nslookup x {to} &"));
        let script = format!(
            "{} wget -q -O - db/hostname",
            Vec::from_iter(sends).join(" ")
        );
        // Before Docker 28, a busy machine can lose a race.
        let is_exact = dockers[0].is_at_least(&[28])?;
        let mut missed = 0;
        let starts = weft_tests::seeds(0..4);
        for (start, network) in starts.clone().zip(["open", "closed"].iter().cycle()) {
            let run = [
                "run",
                "--rm",
                "--network",
                network,
                IMAGE,
                "sh",
                "-c",
                &script,
            ];
            let outcome = dockers[0].docker(&run)?;
            ensure!(outcome.code == 0 || !is_exact, "start {start}: {outcome:?}");
            missed += usize::from(outcome.code != 0);
            for (address, socket) in &victims {
                ensure!(
                    socket.recv(&mut [0]).is_err(),
                    "start {start} reaches {address}"
                );
            }
        }
        let starts = starts.count();
        println!("{} of {starts} first lookups work", starts - missed);
        ensure!(missed <= 1, "{missed} of {starts} first lookups fail");
        Ok(())
    })
}

#[test]
fn a_container_keeps_its_networks_and_names_while_docker_or_the_router_restarts() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let resolver = use_local_resolver(fabric, &mut host)?;
        Resolver::start(&host, Ipv4Addr::LOCALHOST, EXTERNAL)?;
        let mut docker = Docker::start_with_resolver(fabric, &host, &resolver)?;
        mesh(std::slice::from_mut(&mut host), &[])?;
        docker.wait()?;
        words(&docker, "network create local")?;
        let options = format!("--restart always --stop-timeout 0 {IMAGE} httpd -f -h /etc");
        for network in ["front", "back"] {
            words(&docker, &format!("{CREATE} {network}"))?;
        }
        for network in ["front", "back", "local"] {
            let run = format!("run -d --name in-{network} --network {network} {options}");
            words(&docker, &run)?;
        }
        words(
            &docker,
            &format!("create --name app --network front {options}"),
        )?;
        words(&docker, "network connect back app")?;
        words(&docker, "start app")?;

        // The first lookup of a container with a bridge network goes to Docker.
        let mixed = format!("create --name mixed --network front {IMAGE} wget in-local/hostname");
        words(&docker, &mixed)?;
        words(&docker, "network connect local mixed")?;
        words(&docker, "start --attach mixed")?;

        let check = |docker: &Docker, moment: &str| {
            deadline::until(moment, SERVICES, || {
                let app = Running::find(docker, "app")?;
                let front = Running::find(docker, "in-front")?;
                let back = Running::find(docker, "in-back")?;
                ensure!(app.reaches("in-front")? && app.reaches("in-back")?);
                ensure!(front.reaches("app")? && back.reaches("app")?);
                ensure!(ask_docker(&app.netns, "example.org")? == [EXTERNAL]);
                ensure!(!front.connects(back.addresses["back"], 80)?);
                Ok(Some(app.addresses))
            })
        };
        let (before, _) = check(&docker, "after the start")?;
        words(&docker, "restart app")?;
        let (after, _) = check(&docker, "after a restart")?;
        ensure!(after == before, "{before:?} have become {after:?}");

        host.terminate()?;
        check(&docker, "without the router")?;
        host.launch(&[])?;
        host.wait_ready()?;
        docker.restart_plugin()?;
        docker.restart()?;
        check(&docker, "after a restart of Docker").map(drop)
    })
}

#[test]
fn the_gateway_bridge_admits_only_published_ports_and_replies_without_dockers_rules() -> Result<()>
{
    scenario(|fabric| {
        let mut hosts = fabric.hosts(1)?;
        let docker = Docker::start(fabric, &hosts[0])?;
        mesh(&mut hosts, &[])?;
        let host = &hosts[0];
        docker.wait()?;
        let run = |options: &str| {
            let run = format!("run -d --stop-timeout 0 {options} {IMAGE} sleep 1000");
            let container = Running::find(&docker, &words(&docker, &run)?)?;
            let listen = || Ok(TcpListener::bind("0.0.0.0:80")?);
            anyhow::Ok((container.netns.run(listen)?, container))
        };
        for network in ["shop", "blog"] {
            words(&docker, &format!("{CREATE} {network}"))?;
        }
        let (_server, db) = run("--network shop -p 8080:80")?;
        let (_, web) = run("--network blog")?;
        let (plain_server, plain) = run("-p 8081:80")?;
        let outside = fabric.host("lan")?;
        let lan = Running {
            netns: outside.netns().clone(),
            addresses: BTreeMap::new(),
        };
        let _outside = lan.netns.run(|| Ok(TcpListener::bind("0.0.0.0:80")?))?;
        let socket = db.netns.run(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
        socket.connect((outside.address(), 9))?;
        let behind_gateway = socket.local_addr()?.ip();
        let route = format!("route add {behind_gateway} via {}", host.address());
        lan.netns.ip(&route)?;

        // A container outside Weft sees a client from the overlay under its own address.
        let exposed = first_address(&host.expect(&["expose"])?)?;
        plain_server.set_nonblocking(true)?;
        deadline::until_true("the client keeps its address", SOON, || {
            ensure!(web.connects(exposed, 8081)?);
            Ok(plain_server.accept()?.1.ip() == web.addresses["blog"])
        })?;

        crate::policy_gaps::shell(host, "iptables -P FORWARD ACCEPT && iptables -F FORWARD")?;
        deadline::until_true("the bridge is closed", SOON, || {
            ensure!(lan.connects(host.address(), 8080)? && db.connects(outside.address(), 80)?);
            for client in [&web, &plain, &lan] {
                ensure!(!client.connects(behind_gateway, 80)?);
            }
            Ok(true)
        })
        .map(drop)
    })
}
