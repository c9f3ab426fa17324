//! The policy matrix for Docker's published ports, and the other ways around a policy that Docker
//! opens: its gateway bridge and its resolver.
//!
//! ```text
//!   friend ───┬── host ─┬─ weft, docker_gwbridge ── web, open, jail
//!   stranger ─┘         └─ docker0 ──────────────── plain
//! ```

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{
    IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket,
};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_tests::dns::{Resolver, use_local_resolver};
use weft_tests::docker::IMAGE;
use weft_tests::frames::{BROADCAST, datagram, mac_of, send_frame};
use weft_tests::host::mesh;
use weft_tests::netns::Netns;
use weft_tests::policies::file::apply;
use weft_tests::problems::{Code, find, wait_problem};
use weft_tests::{Docker, Fabric, Host, deadline, scenario};

const SOON: Duration = Duration::from_secs(60);
/// How long we listen for what must not arrive.
const SILENCE: Duration = Duration::from_millis(400);
const CREATE: &str = "network create -d weft --ipam-driver weft --subnet 10.32.0.0/12";
const DNS: &str = "--dns 169.254.32.53";
const HOST6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);

/// `jail` may have no connection at all.
const JAIL: &str = "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: jail}
spec: {podSelector: {matchLabels: {name: jail}}, policyTypes: [Ingress, Egress]}
";

/// A host with Docker and the Weft network `net`. Its resolver is on its loopback address.
struct Site {
    docker: Docker,
    host: Host,
}

impl Site {
    fn new(fabric: &Fabric) -> Result<Self> {
        let mut host = fabric.host("host1")?;
        let resolver = use_local_resolver(fabric, &mut host)?;
        let docker = Docker::start_with_resolver(fabric, &host, &resolver)?;
        mesh(
            std::slice::from_mut(&mut host),
            &["--ipv6-prefix", "fd00:32::/96"],
        )?;
        docker.wait()?;
        let site = Self { docker, host };
        site.docker(&format!("{CREATE} net"))?;
        Ok(site)
    }

    fn docker(&self, words: &str) -> Result<String> {
        self.docker
            .expect(&Vec::from_iter(words.split_whitespace()))
    }

    fn run(&self, name: &str, options: &str) -> Result<Netns> {
        self.docker(&format!(
            "run -d --stop-timeout 0 --name {name} {options} {IMAGE} /bin/sleep 1000"
        ))?;
        Netns::of_process(
            name,
            self.docker(&format!("inspect -f {{{{.State.Pid}}}} {name}"))?
                .parse()?,
        )
    }

    /// Waits until the router has the name of a container.
    fn wait_named(&self, name: &str) -> Result<()> {
        let is_named = || Ok(self.host.expect(&["status", "names"])?.contains(name));
        deadline::until_true("the container has its name", SOON, is_named).map(drop)
    }
}

/// A container's interface on `docker_gwbridge`.
struct Gateway {
    interface: String,
    address: Ipv4Addr,
    router: Ipv4Addr,
    mac: [u8; 6],
}

impl Gateway {
    fn of(container: &Netns) -> Result<Self> {
        let route = container.ip("route get 192.0.2.1")?;
        let after = |key| {
            route
                .split_whitespace()
                .skip_while(|word| *word != key)
                .nth(1)
                .context("no route")
        };
        let interface = after("dev")?.to_owned();
        let mac = mac_of(container, &interface)?;
        Ok(Self {
            interface,
            address: after("src")?.parse()?,
            router: after("via")?.parse()?,
            mac,
        })
    }
}

/// Listens on port 80 for TCP and UDP.
struct Server(TcpListener, UdpSocket);

impl Server {
    fn start(netns: &Netns) -> Result<Self> {
        let server = netns.run(|| {
            Ok(Self(
                TcpListener::bind("[::]:80")?,
                UdpSocket::bind("[::]:80")?,
            ))
        })?;
        server.0.set_nonblocking(true)?;
        server.1.set_nonblocking(true)?;
        Ok(server)
    }

    /// Returns the messages that have arrived.
    fn heard(&self) -> Result<Vec<String>> {
        let mut messages = Vec::new();
        let mut buffer = [0; 100];
        while let Ok((mut stream, _)) = self.0.accept() {
            stream.set_read_timeout(Some(SILENCE))?;
            let length = stream.read(&mut buffer).unwrap_or_default();
            messages.push(String::from_utf8_lossy(&buffer[..length]).into_owned());
        }
        while let Ok(length) = self.1.recv(&mut buffer) {
            messages.push(String::from_utf8_lossy(&buffer[..length]).into_owned());
        }
        Ok(messages)
    }
}

/// A client, and an address of the host.
struct Way<'a> {
    name: &'static str,
    client: &'a Netns,
    to: IpAddr,
}

impl Way<'_> {
    fn send(&self, port: u16, protocol: &str, message: &str) -> Result<()> {
        let to = SocketAddr::new(self.to, port);
        self.client.run(|| {
            if protocol == "udp" {
                let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
                // A local drop is an error.
                let _ = UdpSocket::bind(any)?.send_to(message.as_bytes(), to);
            } else if let Ok(mut stream) = TcpStream::connect_timeout(&to, SILENCE) {
                let _ = stream.write_all(message.as_bytes());
            }
            Ok(())
        })
    }
}

/// Every way to every published port, with TCP and UDP.
struct Matrix<'a> {
    ways: Vec<Way<'a>>,
    servers: Vec<(&'static str, u16, Server)>,
}

impl Matrix<'_> {
    /// Sends until all cells have arrived that `is_allowed` by way and server. No other may arrive.
    fn check(&self, moment: &str, is_allowed: impl Fn(&str, &str) -> bool) -> Result<()> {
        let mut cells = Vec::new();
        for way in &self.ways {
            for (server, port, _) in &self.servers {
                for protocol in ["tcp", "udp"] {
                    let message = format!("{moment}: {} to {server} by {protocol}", way.name);
                    cells.push((way, *port, protocol, message, is_allowed(way.name, server)));
                }
            }
        }
        let mut missing: BTreeSet<&String> = cells
            .iter()
            .filter(|cell| cell.4)
            .map(|cell| &cell.3)
            .collect();
        let all_arrive = deadline::until_true("the allowed cells arrive", SOON, || {
            std::thread::scope(|scope| {
                let send = cells.iter().map(|(way, port, protocol, message, _)| {
                    scope.spawn(|| way.send(*port, protocol, message))
                });
                Vec::from_iter(send).into_iter().try_for_each(|sent| {
                    sent.join()
                        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
                })
            })?;
            deadline::pause(SILENCE);
            for (_, _, server) in &self.servers {
                for heard in server.heard()? {
                    ensure!(
                        cells.iter().all(|cell| cell.4 || cell.3 != heard),
                        "forbidden: {heard}"
                    );
                    missing.remove(&heard);
                }
            }
            Ok(missing.is_empty())
        });
        all_arrive
            .map(drop)
            .with_context(|| format!("missing: {missing:#?}"))
    }
}

/// Returns [`JAIL`], and a policy by which `web` admits only this address.
fn admitting(client: Ipv4Addr) -> String {
    format!(
        "{JAIL}---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{name: web}}
spec: {{podSelector: {{matchLabels: {{name: web}}}},
  ingress: [{{from: [{{ipBlock: {{cidr: {client}/32}}}}]}}]}}
"
    )
}

#[test]
fn policies_hold_on_every_way_to_a_published_port() -> Result<()> {
    scenario(|fabric| {
        let mut site = Site::new(fabric)?;
        let host = site.host.netns().clone();
        let friend = fabric.host("friend")?;
        let stranger = fabric.host("stranger")?;
        for (last, netns) in (1..).zip([&host, friend.netns(), stranger.netns()]) {
            netns.ip(&format!("addr add 2001:db8::{last}/64 dev eth0 nodad"))?;
        }
        let exposed = site.host.expect(&["expose"])?;
        let exposed: Ipv4Addr = exposed.split('/').next().context("no address")?.parse()?;
        let exposed6 = Ipv6Addr::from_bits(0xfd00_0032 << 96 | u128::from(exposed.to_bits()));
        let publish = |port| format!("-p {port}:80 -p {port}:80/udp");
        let web = site.run("web", &format!("--network net {DNS} {}", publish(8080)))?;
        let open = site.run("open", &format!("--network net {DNS} {}", publish(8081)))?;
        let plain = site.run("plain", &publish(8082))?;
        let jail = site.run("jail", &format!("--network net {DNS}"))?;
        site.wait_named("jail")?;
        let four = IpAddr::from(site.host.address());
        let six = IpAddr::from(HOST6);
        let way = |name, client, to| Way { name, client, to };
        let matrix = Matrix {
            ways: vec![
                way("friend", friend.netns(), four),
                way("friend, IPv6", friend.netns(), six),
                way("stranger", stranger.netns(), four),
                way("stranger, IPv6", stranger.netns(), six),
                way("host", &host, four),
                way("host, loopback", &host, Ipv4Addr::LOCALHOST.into()),
                way("host, IPv6", &host, six),
                way("neighbour", &open, four),
                way("neighbour, IPv6", &open, exposed6.into()),
                way("other network", &plain, four),
                way("jail", &jail, four),
                way("jail, gateway", &jail, Gateway::of(&jail)?.router.into()),
                way("jail, IPv6", &jail, exposed6.into()),
            ],
            servers: vec![
                ("web", 8080, Server::start(&web)?),
                ("open", 8081, Server::start(&open)?),
                ("plain", 8082, Server::start(&plain)?),
            ],
        };
        matrix.check("no policy", |_, _| true)?;

        apply(fabric, &site.host, &admitting(friend.address()))?;
        let only_friend = |way: &str, server: &str| {
            !way.starts_with("jail") && (server != "web" || way == "friend")
        };
        matrix.check("steady", only_friend)?;
        for (client, to, code) in [
            (stranger.address().to_string(), four, 1),
            (friend.address().to_string(), four, 0),
            ("2001:db8::2".to_owned(), six, 1),
            ("open".to_owned(), four, 1),
        ] {
            let agrees = || {
                Ok(site
                    .host
                    .weft(&["policy", "test", &client, &to.to_string(), "8080"])?
                    .code
                    == code)
            };
            deadline::until_true(
                &format!("`policy test` follows {client} to web"),
                SOON,
                agrees,
            )?;
        }
        ensure!(
            site.docker("port web")?.contains(":8080")
                && site.docker("ps")?.contains(":8080->80/tcp")
        );
        ensure!(find(&site.host, Code::PolicyBypassed)?.is_none());
        site.host.kill()?;
        matrix.check("router killed", only_friend)?;
        site.host.launch(&["--ipv6-prefix", "fd00:32::/96"])?;
        matrix.check("router starting", only_friend)?;
        site.host.wait_ready()?;

        // The proxy's address is a client like any other.
        apply(fabric, &site.host, &admitting(Gateway::of(&web)?.router))?;
        let by_proxy = |way: &str| way.contains(',') || way == "neighbour";
        matrix.check("proxy admitted", |way, server| {
            !way.starts_with("jail") && (server != "web" || by_proxy(way) || way == "other network")
        })
    })
}

#[test]
fn doctor_notices_that_docker_has_lost_its_nat() -> Result<()> {
    scenario(|fabric| {
        let mut site = Site::new(fabric)?;
        let lan = fabric.host("lan")?;
        site.run("web", &format!("--network net {DNS} --restart always"))?;
        let doctor_says = |host: &Host, words: &str| {
            let says = || {
                Ok(host
                    .weft(&[
                        "doctor",
                        "-o",
                        "json",
                        "--outside",
                        &lan.address().to_string(),
                    ])?
                    .stdout
                    .contains(words))
            };
            deadline::until_true(words, SOON, says).map(drop)
        };
        doctor_says(&site.host, "the Docker container web can ping")?;
        super::policy_gaps::shell(&site.host, "iptables -t nat -F")?;
        doctor_says(&site.host, "restart Docker")?;
        site.docker.restart()?;
        doctor_says(&site.host, "the Docker container web can ping")
    })
}

/// Claims the IP address and the MAC address of `victim` in every way, from an interface of
/// `thief`.
fn impersonate(thief: &Netns, own: &Gateway, victim: &Gateway) -> Result<()> {
    let request = [0x08, 0x06, 0, 1, 8, 0, 6, 4, 0, 1];
    let addresses = [
        &own.mac[..],
        &victim.address.octets(),
        &[0; 6],
        &own.router.octets(),
    ]
    .concat();
    let [from, to] = [own.address, own.router].map(|address| SocketAddrV4::new(address, 9));
    let frames = [
        [&BROADCAST[..], &own.mac, &request, &addresses].concat(),
        [
            &BROADCAST[..],
            &own.mac,
            &[0x81, 0, 0, 0],
            &request,
            &addresses,
        ]
        .concat(),
        datagram(BROADCAST, victim.mac, from, to, b"?"),
        datagram([0x01, 0x80, 0xc2, 0, 0, 0x0e], victim.mac, from, to, b"?"),
    ];
    frames
        .iter()
        .try_for_each(|frame| send_frame(thief, &own.interface, frame))
}

#[test]
fn the_gateway_bridge_is_closed_and_checked_before_the_router_sees_a_port() -> Result<()> {
    scenario(|fabric| {
        let mut site = Site::new(fabric)?;
        let lan = fabric.host("lan")?;
        let outside = Server::start(lan.netns())?;
        let web = site.run("web", &format!("--network net {DNS} -p 8080:80/udp"))?;
        let victim = Gateway::of(&web)?;
        let server = Server::start(&web)?;
        let host = site.host.netns().clone();
        let inbound = Way {
            name: "LAN",
            client: lan.netns(),
            to: site.host.address().into(),
        };
        let arrives = |way: &Way<'_>, port, server: &Server| {
            way.send(port, "udp", way.name)?;
            deadline::pause(SILENCE);
            Ok(server.heard()?.iter().any(|heard| heard == way.name))
        };
        let cannot_steal = |thief: &Netns| -> Result<()> {
            deadline::until_true("web is served", SOON, || arrives(&inbound, 8080, &server))?;
            impersonate(thief, &Gateway::of(thief)?, &victim)?;
            ensure!(
                arrives(&inbound, 8080, &server)?,
                "web has lost its traffic"
            );
            Ok(())
        };
        let thief = site.run("thief", &format!("--network net {DNS}"))?;
        let is_checked = || {
            Ok(host
                .filters()?
                .contains(&Gateway::of(&thief)?.address.to_string()))
        };
        deadline::until_true("the port has a spoof check", SOON, is_checked)?;
        cannot_steal(&thief).context("without policies")?;

        // Docker gives a container a gateway interface when it loses its bridge network, and asks
        // no plugin.
        apply(fabric, &site.host, JAIL)?;
        let jail = site.run("jail", DNS)?;
        site.docker("network connect net jail")?;
        site.wait_named("jail")?;
        site.host.freeze()?;
        let plain = site.run("plain", "")?;
        site.docker("network disconnect bridge jail")?;
        let outbound = |name, client| Way {
            name,
            client,
            to: lan.address().into(),
        };
        ensure!(
            arrives(&outbound("thief", &thief), 80, &outside)?,
            "a known port is closed"
        );
        ensure!(
            !arrives(&outbound("jail", &jail), 80, &outside)?,
            "an unknown port is open"
        );
        cannot_steal(&jail).context("from an unknown port")?;
        deadline::until_true("other networks work", SOON, || {
            arrives(&outbound("plain", &plain), 80, &outside)
        })?;
        site.host.thaw()?;

        let guest = site.run("guest", "--network docker_gwbridge")?;
        deadline::until_true("a guest works", SOON, || {
            arrives(&outbound("guest", &guest), 80, &outside)
        })?;
        let gap = wait_problem(&site.host, Code::PolicyBypassed)?;
        ensure!(
            gap.subject == "jail" && gap.message.contains("shares that bridge"),
            "{gap:?}"
        );
        ensure!(
            !arrives(&outbound("jail", &jail), 80, &outside)?,
            "a shared bridge opens a known port"
        );
        Ok(())
    })
}

#[test]
fn the_first_packet_of_a_container_leaves_only_if_its_policies_allow_it() -> Result<()> {
    scenario(|fabric| {
        let site = Site::new(fabric)?;
        let lan = fabric.host("lan")?;
        let outside = Server::start(lan.netns())?;
        apply(fabric, &site.host, JAIL)?;
        // The first of these containers makes Docker create the bridge.
        for name in ["jail", "free", "jail", "free"] {
            let ask = format!(
                "/bin/nslookup -type=a -retry=1 -timeout=2 -port=80 {name} {}",
                lan.address()
            );
            let run = format!("run --rm --name {name} --network net {DNS} {IMAGE} {ask}");
            site.docker
                .docker(&Vec::from_iter(run.split_whitespace()))?; // Nobody answers.
            let heard = outside.heard()?;
            ensure!(
                heard.len() == usize::from(name == "free"),
                "from {name}: {heard:?}"
            );
        }
        Ok(())
    })
}

#[test]
fn a_stopped_router_leaves_nothing_that_drops_other_traffic() -> Result<()> {
    scenario(|fabric| {
        let mut site = Site::new(fabric)?;
        let lan = fabric.host("lan")?;
        let outside = Server::start(lan.netns())?;
        let to = SocketAddr::from((lan.address(), 80));
        let gets_out = |what: &str, client: &Netns| {
            // The port of a DHCP server, which may not send on Weft's own bridge.
            let socket = client.run(|| Ok(UdpSocket::bind("0.0.0.0:67")?))?;
            deadline::until_true(what, SOON, || {
                socket.send_to(what.as_bytes(), to)?;
                Ok(outside.heard()?.iter().any(|heard| heard == what))
            })
        };
        apply(fabric, &site.host, JAIL)?;
        let web = site.run("web", &format!("--network net {DNS}"))?;
        let Gateway {
            address, router, ..
        } = Gateway::of(&web)?;
        gets_out("web sends", &web)?;
        weft_tests::kernel::check_saved_ruleset(site.host.netns())?;
        site.host.kill()?;
        gets_out("web sends without the router", &web)?;

        // Another network gets the addresses of the gateway bridge.
        site.docker("rm -f web")?;
        site.docker("network rm docker_gwbridge")?;
        let subnet = Ipv4Addr::from_bits(router.to_bits() & 0xffff_0000);
        site.docker(&format!("network create --subnet {subnet}/16 other"))?;
        let heir = site.run("heir", &format!("--network other --ip {address}"))?;
        gets_out("the heir sends", &heir).map(drop)
    })
}

#[test]
fn no_resolver_forwards_for_an_isolated_or_internal_container() -> Result<()> {
    scenario(|fabric| {
        let site = Site::new(fabric)?;
        let resolver = Resolver::start(
            &site.host,
            Ipv4Addr::LOCALHOST,
            Ipv4Addr::new(192, 0, 2, 80),
        )?;
        let ask = |client: &str, name: &str| {
            Ok::<_, anyhow::Error>(
                site.docker
                    .docker(&["exec", client, "/bin/nslookup", "-type=a", name])?
                    .stdout,
            )
        };
        let is_answered = |client| Ok(ask(client, "public.example.org")?.contains("192.0.2.80"));
        let stays_inside = |client| -> Result<()> {
            deadline::until_true(&format!("{client} resolves a container"), SOON, || {
                Ok(ask(client, "jail")?.contains("Address: 10."))
            })?;
            deadline::until_true("forwarding ends", SOON, || {
                // Docker 26 passes a refusal on as SERVFAIL.
                let answer = ask(client, "late.example.org")?;
                Ok(answer.contains("REFUSED") || answer.contains("SERVFAIL"))
            })?;
            ask(client, "secret.example.org")?;
            ensure!(
                resolver.heard("secret") == 0,
                "a query of {client} has left"
            );
            ensure!(
                ask(client, "jail")?.contains("Address: 10."),
                "{client} resolves no container"
            );
            Ok(())
        };
        let jail = site.run("jail", "--network net --link other:alias")?;
        site.wait_named("jail")?;
        deadline::until_true("Docker forwards", SOON, || is_answered("jail"))?;
        apply(fabric, &site.host, JAIL)?;
        stays_inside("jail")?;
        // The resolver's real port is no way around the redirection.
        let sockets = jail.run(|| Ok(std::fs::read_to_string("/proc/thread-self/net/udp")?))?;
        let port = sockets
            .split("0B00007F:")
            .nth(1)
            .and_then(|rest| rest.get(..4))
            .context("no resolver")?;
        let real = ("127.0.0.11", u16::from_str_radix(port, 16)?);
        jail.run(|| {
            Ok(UdpSocket::bind("0.0.0.0:0")?
                .send_to(&weft_tests::dns::query("secret.example.org"), real)?)
        })?;

        site.docker(&format!("{CREATE} --internal back"))?;
        let first = format!(
            "run --rm --network back {DNS} {IMAGE} /bin/nslookup -type=a secret.example.org"
        );
        ensure!(
            site.docker(&first).is_err(),
            "the first query of an internal container is answered"
        );
        site.run("inner", &format!("--network back {DNS}"))?;
        site.run("linked", &format!("--network back {DNS} --link inner:sql"))?;
        site.wait_named("linked")?;
        site.run("bare", "--network back")?;
        stays_inside("inner")?;
        stays_inside("bare")?;
        deadline::until_true("Docker answers for a link", SOON, || {
            Ok(ask("linked", "sql")?.contains("Address: 10."))
        })?;
        site.docker("network connect bridge inner")?;
        deadline::until_true("an external network ends the restriction", SOON, || {
            is_answered("inner")
        })?;
        apply(fabric, &site.host, "")?;
        deadline::until_true("Docker forwards again", SOON, || is_answered("jail")).map(drop)
    })
}
