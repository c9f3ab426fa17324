//! Every container resolves the names of Weft and those of Docker, whatever its options, and
//! whichever part of Weft is away.

use std::io::ErrorKind::WouldBlock;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_tests::dns::{Resolver, ask_docker, query, use_local_resolver};
use weft_tests::docker::IMAGE;
use weft_tests::host::{first_address, mesh};
use weft_tests::{Docker, Netns, deadline, scenario};

use super::{CREATE, SERVICES, SOON, enter, words};

/// How long a query waits for the router or the plugin, less the time that a shutdown may take.
const WAIT: Duration = Duration::from_secs(1);
const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const STUB: (Ipv4Addr, u16) = (RESOLVER, 53);
/// What the host's resolver, and the one in the LAN, answer for every name.
const BY_HOST: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
const BY_LAN: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 2);
/// As ufw has it.
const FIREWALL: &str = "iptables -A INPUT -i lo -j ACCEPT && iptables -A INPUT -i eth+ -j ACCEPT \
                        && iptables -P INPUT DROP";

fn run(docker: &Docker, name: &str, options: &str) -> Result<Netns> {
    let run = format!("run -d --stop-timeout 0 --name {name} {options} {IMAGE} /bin/sleep 1000");
    words(docker, &run)?;
    let pid = words(docker, &format!("inspect -f {{{{.State.Pid}}}} {name}"))?;
    Netns::of_process("docker", pid.parse()?)
}

fn shell(netns: &Netns, script: &str) -> Result<()> {
    let status = netns.run(|| Ok(Command::new("sh").args(["-c", script]).status()?))?;
    ensure!(status.success(), "{script}");
    Ok(())
}

fn wait_answer(client: &Netns, name: &str, expected: Ipv4Addr) -> Result<()> {
    let answers = || {
        let found = ask_docker(client, name)?;
        ensure!(found == [expected], "{found:?}");
        Ok(true)
    };
    deadline::until_true(&format!("{name} is {expected}"), SERVICES, answers).map(drop)
}

/// Whether the response on a socket that stays open ends with this address.
fn ends_with(socket: &UdpSocket, name: &str, address: Ipv4Addr) -> Result<bool> {
    socket.send_to(&query(name), STUB)?;
    let mut response = [0; 512];
    let length = socket.recv(&mut response).context("no response")?;
    Ok(response[..length].ends_with(&address.octets()))
}

#[test]
fn containers_resolve_with_any_options_behind_a_firewall_and_through_restarts() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let settings = use_local_resolver(fabric, &mut hosts[0])?;
        let of_host = Resolver::start(&hosts[0], Ipv4Addr::LOCALHOST, BY_HOST)?;
        let lan = hosts[1].address();
        let of_lan = Resolver::start(&hosts[1], lan, BY_LAN)?;
        let mut here = Docker::start_with_resolver(fabric, &hosts[0], &settings)?;
        let there = Docker::start(fabric, &hosts[1])?;
        mesh(&mut hosts, &[])?;
        for docker in [&here, &there] {
            docker.wait()?;
            docker.expect(&CREATE)?;
        }
        shell(hosts[0].netns(), FIREWALL)?;
        let exposed = first_address(&hosts[1].expect(&["expose"])?)?;

        run(
            &there,
            "remote",
            "--network mynet --network-alias *.apps.example",
        )?;
        let (_, remote) = enter(&there, "remote")?;
        words(&here, "network create local")?;
        run(&here, "bridged", "--network local")?;
        let (_, bridged) = enter(&here, "bridged")?;
        let plain = run(&here, "plain", "--network mynet")?;
        let (_, neighbour) = enter(&here, "plain")?;
        let is_known = || Ok(hosts[0].expect(&["status", "names"])?.contains(" remote "));
        deadline::until_true("this host knows remote", SERVICES, is_known)?;
        let own = run(&here, "own", &format!("--network mynet --dns {lan}"))?;
        let by_flag = run(&here, "flag", "--network mynet --dns 169.254.32.53")?;
        let mixed = run(&here, "mixed", "--network local")?;
        words(&here, "network connect --link plain:sql mynet mixed")?;

        for (client, external) in [
            (&plain, BY_HOST),
            (&own, BY_LAN),
            (&by_flag, BY_HOST),
            (&mixed, BY_HOST),
        ] {
            wait_answer(client, "remote", remote)?;
            wait_answer(client, hosts[1].name(), exposed)?;
            wait_answer(client, "wiki.apps.example", remote)?;
            wait_answer(client, "example.org", external)?;
        }
        wait_answer(&mixed, "bridged", bridged)?;
        wait_answer(&mixed, "sql", neighbour)?;
        let mut stream = mixed.run(|| Ok(TcpStream::connect(STUB)?))?;
        stream.set_read_timeout(Some(SOON))?;
        for (name, address) in [("remote", remote), ("bridged", bridged)] {
            let query = query(name);
            stream.write_all(&[&u16::try_from(query.len())?.to_be_bytes(), &*query].concat())?;
            let mut length = [0; 2];
            stream.read_exact(&mut length)?;
            let mut response = vec![0; u16::from_be_bytes(length).into()];
            stream.read_exact(&mut response)?;
            ensure!(response.ends_with(&address.octets()), "{name} over TCP");
        }
        // The container's own server can have the port.
        plain.run(|| Ok(UdpSocket::bind("0.0.0.0:53")?))?;
        // Each has a new port, which must not meet a conntrack entry of the stub's own queries.
        for (name, expected) in [("example.org", BY_HOST), ("remote", remote)] {
            for _ in 0..600 {
                ensure!(ask_docker(&plain, name)? == [expected], "{name}");
            }
        }
        ensure!(of_host.heard("remote") + of_lan.heard("remote") == 0);

        let reserved = "--network mynet --mac-address 06:77:c1:5e:09:b4";
        let refusal = run(&here, "reserved", reserved).err();
        ensure!(
            format!("{refusal:?}").contains("is reserved"),
            "{refusal:?}"
        );

        // The resolver's address is an ordinary one of the loopback interface.
        for address in ["0.0.0.0:50051", "127.0.0.11:8080"] {
            let server = plain.run(|| Ok(TcpListener::bind(address)?))?;
            let to = (RESOLVER, server.local_addr()?.port()).into();
            plain.run(|| Ok(TcpStream::connect_timeout(&to, SOON)?))?;
        }
        words(&here, "exec plain ping -c 1 -W 10 127.0.0.11")?;

        // A new query waits for a router that restarts.
        hosts[0].terminate()?;
        let asked = deadline::now();
        let waiting = thread::scope(|scope| {
            let waiting = scope.spawn(|| (ask_docker(&own, "own.weft.internal"), asked.elapsed()));
            hosts[0].launch(&[]).map(|_| waiting.join())
        })?;
        let (answer, took) = waiting.ok().context("the query has panicked")?;
        ensure!(
            answer?.len() == 1 || took >= WAIT,
            "it gave up after {took:?}"
        );
        hosts[0].wait_ready()?;
        wait_answer(&own, "remote.mynet", remote)?;

        // Without the router, a name of Weft gets its last answer, Docker's own, or none.
        hosts[0].terminate()?;
        ensure!(ask_docker(&plain, "remote")? == [remote]);
        ensure!(ask_docker(&own, "plain")? == [neighbour]);
        for name in ["remote.mynet", "new.apps.example", "remote.weft.internal"] {
            ensure!(ask_docker(&plain, name)?.is_empty(), "{name}");
        }
        ensure!(ask_docker(&plain, "example.net")? == [BY_HOST]);
        hosts[0].launch(&[])?;
        hosts[0].wait_ready()?;
        wait_answer(&plain, "remote.mynet", remote)?;
        ensure!(of_host.heard("remote") + of_host.heard("apps") == 0);

        let socket = mixed.run(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
        socket.set_read_timeout(Some(SOON / 5))?;
        let follows = || ends_with(&socket, "remote", remote);
        deadline::until_true("the socket resolves", SERVICES, follows)?;

        // A plugin that stops may be restarting, so a query gets no wrong answer, and is repeated.
        let stopped = deadline::now();
        here.stop_plugin()?;
        socket.send_to(&query("remote"), STUB)?;
        let answer = socket.recv(&mut [0; 512]);
        let has_timed_out = answer
            .as_ref()
            .is_err_and(|error| error.kind() == WouldBlock);
        ensure!(has_timed_out || stopped.elapsed() >= WAIT, "{answer:?}");
        let is_dockers = || ends_with(&socket, "plain", neighbour);
        deadline::until_true("Docker answers", SOON, is_dockers)?;
        here.restart_plugin()?;
        deadline::until_true("the socket resolves again", SERVICES, follows)?;

        // So it is after a crash, from the first query on.
        here.kill_plugin();
        let first = mixed.run(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
        first.set_read_timeout(Some(WAIT))?;
        ensure!(ends_with(&first, "remote", BY_HOST).is_err());
        for (name, address) in [("plain", neighbour), ("example.org", BY_HOST)] {
            deadline::until_true(name, SOON, || ends_with(&first, name, address))?;
        }
        here.restart_plugin()?;
        deadline::until_true("the socket follows the new plugin", SERVICES, follows)?;
        wait_answer(&mixed, "bridged", bridged)?;

        words(&here, "network disconnect mynet mixed")?;
        wait_answer(&mixed, "bridged", bridged)?;
        let has_ended = || Ok(shell(&mixed, "! nft list tables | grep -q weftstub").is_ok());
        deadline::until_true("the stub ends", SOON, has_ended).map(drop)
    })
}
