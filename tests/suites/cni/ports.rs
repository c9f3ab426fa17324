//! Published ports, and the limits of the access that they grant.
//!
//! ```text
//!   pods ── bridge "weft" ── host1 fd99::1 ── underlay ── fd99::9 outside
//! ```

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use serde_json::{Value, json};
use weft_tests::cni::{Attachment, Conflist, Runtime, addresses, network, network_with, runtime};
use weft_tests::deadline::until_true;
use weft_tests::problems::{Code, find, follow_remedy};
use weft_tests::{Container, Fabric, Host, Netns, frames, kernel, scenario, stray};

const SOON: Duration = Duration::from_secs(20);
/// How long to wait for a packet that must not arrive.
const BRIEFLY: Duration = Duration::from_millis(300);
/// Keeps idle UDP flows from expiring during a test.
const KEEP_FLOWS: &str = "echo 600 >/proc/sys/net/netfilter/nf_conntrack_udp_timeout";

/// A host with a router and a runtime, and another host without either.
struct Node<'a> {
    fabric: &'a Fabric,
    host: Host,
    outside: Host,
    runtime: Runtime,
    list: Conflist,
}

/// A pod that listens at TCP and UDP port 80.
struct Pod {
    container: Container,
    attachment: Attachment,
    tcp: TcpListener,
    udp: UdpSocket,
}

impl<'a> Node<'a> {
    fn new(fabric: &'a Fabric) -> Result<Self> {
        let (mut host, outside) = (fabric.host("host1")?, fabric.host("outside")?);
        shell(
            host.netns(),
            "ip addr add fd99::1/64 dev eth0 nodad; echo 1 >/proc/sys/net/ipv6/conf/all/forwarding",
        )?;
        outside.netns().ip("addr add fd99::9/64 dev eth0 nodad")?;
        launch(&mut host)?;
        let list = network_with(
            &host,
            "1.0.0",
            json!({"capabilities": {"portMappings": true, "ips": true}}),
        )?;
        Ok(Self {
            fabric,
            runtime: runtime(fabric, &host)?,
            host,
            outside,
            list,
        })
    }

    fn pod(&self, name: &str, ports: &[Value]) -> Result<Pod> {
        self.pod_with(name, "portMappings", json!(ports))
    }

    fn pod_with(&self, name: &str, capability: &str, value: Value) -> Result<Pod> {
        let mut container = self.fabric.container(name)?;
        let (tcp, udp) = container
            .netns()
            .run(|| Ok((TcpListener::bind("[::]:80")?, UdpSocket::bind("[::]:80")?)))?;
        tcp.set_nonblocking(true)?;
        let attachment = Attachment::new(name, container.netns()).capability(capability, value);
        let given = addresses(&self.runtime.add(&self.list, &attachment)?.result)?;
        container.set_address(given[0].0.to_string().parse()?);
        Ok(Pod {
            container,
            attachment,
            tcp,
            udp,
        })
    }

    fn at(&self, port: u16) -> SocketAddr {
        (self.host.address(), port).into()
    }
}

impl Pod {
    /// Connects, and returns the address that the pod sees.
    fn client(&self, from: &Netns, to: SocketAddr) -> Result<IpAddr> {
        let _stream = from
            .run(|| Ok(TcpStream::connect_timeout(&to, SOON)?))
            .with_context(|| format!("from {} to {to}", from.name()))?;
        let (client, _) = weft_tests::deadline::until("the pod accepts", SOON, || {
            Ok(Some(self.tcp.accept()?.1))
        })?;
        Ok(client.ip().to_canonical())
    }
}

fn launch(host: &mut Host) -> Result<()> {
    host.launch(&[
        "--ipv6-prefix",
        "fd00:32::/96",
        "--metrics",
        "127.0.0.1:6782",
    ])?;
    host.wait_ready().map(drop)
}

fn port(protocol: &str, number: u16) -> Value {
    port_at("", protocol, number)
}

fn port_at(address: &str, protocol: &str, number: u16) -> Value {
    json!({"hostIP": address, "hostPort": number, "containerPort": 80, "protocol": protocol})
}

fn shell(netns: &Netns, script: &str) -> Result<()> {
    netns
        .execute(Command::new("sh").args(["-ec", script]), "", SOON)?
        .success(script)
        .map(drop)
}

fn connects(from: &Netns, to: SocketAddr) -> Result<bool> {
    from.run(|| Ok(TcpStream::connect_timeout(&to, BRIEFLY).is_ok()))
}

fn udp(netns: &Netns, address: &str) -> Result<UdpSocket> {
    netns.run(|| Ok(UdpSocket::bind(address)?))
}

/// Whether the server gets a datagram. It does not count those that were sent before.
fn arrives(client: &UdpSocket, to: SocketAddr, server: &UdpSocket) -> Result<bool> {
    let (sent, mut got) = (rand::random::<[u8; 8]>(), [0; 8]);
    client.send_to(&sent, to)?;
    server.set_read_timeout(Some(BRIEFLY))?;
    while got != sent && server.recv(&mut got).is_ok() {}
    Ok(got == sent)
}

#[test]
fn a_port_is_open_to_all_clients_when_add_returns_even_behind_a_chain_that_drops() -> Result<()> {
    scenario(|fabric| {
        let node = Node::new(fabric)?;
        let (host, outside) = (node.host.netns(), node.outside.netns());
        shell(host, "iptables -P FORWARD DROP; ip6tables -P FORWARD DROP")?;
        let beside = node.pod("beside", &[])?;
        let web = node.pod("web", &[port("tcp", 8080)])?;
        web.client(host, "127.0.0.1:8080".parse()?)?;
        ensure!(web.client(outside, node.at(8080))? == node.outside.address());
        for bridged in [0, 1] {
            shell(
                host,
                &format!(
                    "for f in /proc/sys/net/bridge/*-ip*tables; do [ ! -e $f ] || echo {bridged} \
                     >$f; done"
                ),
            )?;
            for from in [
                outside,
                host,
                beside.container.netns(),
                web.container.netns(),
            ] {
                web.client(from, node.at(8080))?;
                web.client(from, "[fd99::1]:8080".parse()?)?;
            }
        }
        let direct = (web.container.address(), 80).into();
        ensure!(web.client(beside.container.netns(), direct)? == beside.container.address());
        outside.ip(&format!(
            "route add 10.32.0.0/12 via {}",
            node.host.address()
        ))?;
        ensure!(
            !connects(outside, direct)?,
            "the chain lets in more than the published port"
        );
        ensure!(
            !connects(host, "127.0.0.53:8080".parse()?)?,
            "a pod can replace systemd-resolved"
        );
        let plan = node.host.expect(&["doctor", "--plan"])?;
        ensure!(
            !plan.contains("rules for packets"),
            "the table is not read as it was written: {plan}"
        );
        kernel::check_saved_ruleset(host)
    })
}

#[test]
fn a_chain_that_closes_published_ports_is_named_with_the_command_that_opens_them() -> Result<()> {
    scenario(|fabric| {
        let node = Node::new(fabric)?;
        let (host, outside) = (node.host.netns(), node.outside.netns());
        host.ip(&format!(
            "route replace default via {}",
            node.outside.address()
        ))?;
        let web = node.pod("web", &[port("tcp", 8080)])?;
        let chain = "type filter hook forward priority 0; policy drop; iifname weft accept; ct \
                     state established accept;";
        shell(
            host,
            &format!(
                "iptables -P FORWARD DROP; nft 'table inet mine {{ chain passing {{ {chain} }}; }}'"
            ),
        )?;
        ensure!(!connects(outside, node.at(8080))?);
        // The router opens the chain of iptables by itself.
        until_true("only the chain that it cannot open is named", SOON, || {
            Ok(find(&node.host, Code::FirewallDrops)?
                .is_some_and(|one| one.subject.ends_with("inet mine")))
        })?;
        ensure!(!follow_remedy(&node.host, Code::FirewallDrops)?.is_error());
        web.client(outside, node.at(8080)).map(drop)
    })
}

#[test]
fn a_port_at_one_address_is_closed_at_all_others() -> Result<()> {
    scenario(|fabric| {
        let node = Node::new(fabric)?;
        let (host, outside) = (node.host.netns(), node.outside.netns());
        let local = node.pod(
            "local",
            &[
                port_at("127.0.0.1", "tcp", 81),
                port_at("127.0.0.1", "udp", 81),
            ],
        )?;
        let six = node.pod(
            "six",
            &[port_at("fd99::1", "tcp", 81), port_at("fd99::9", "tcp", 81)],
        )?;
        local.client(host, "127.0.0.1:81".parse()?)?;
        six.client(outside, "[fd99::1]:81".parse()?)?;
        ensure!(!connects(outside, node.at(81))?);
        ensure!(
            !connects(host, "[fd99::9]:81".parse()?)?,
            "a pod has taken a port of another host"
        );
        let (to, from) = (
            frames::mac_of(host, "eth0")?,
            frames::mac_of(outside, "eth0")?,
        );
        let source = format!("{}:9", node.outside.address()).parse()?;
        frames::send_frame(
            outside,
            "eth0",
            &frames::datagram(to, from, source, "127.0.0.1:81".parse()?, b"x"),
        )?;
        local.udp.set_read_timeout(Some(BRIEFLY))?;
        ensure!(
            local.udp.recv(&mut [0]).is_err(),
            "a neighbour reaches a port at 127.0.0.1"
        );
        Ok(())
    })
}

#[test]
fn ports_that_are_taken_or_too_many_are_refused() -> Result<()> {
    scenario(|fabric| {
        let node = Node::new(fabric)?;
        let many = |count: u16| {
            (0..count)
                .map(|number| port("tcp", 10_000 + number))
                .collect::<Vec<_>>()
        };
        let first = node.pod("first", &many(2048))?;
        for (ports, why) in [
            (many(1), "published by first"),
            (many(2049), "may have 2048"),
            (vec![port("udp", 6784)], "the router uses it"),
            (vec![port("icmp", 1)], "tcp, udp or sctp"),
        ] {
            let error = node.pod("second", &ports).err().context(why)?;
            ensure!(format!("{error:#}").contains(why), "{error:#}");
        }
        first
            .client(node.outside.netns(), node.at(12_047))
            .map(drop)
    })
}

#[test]
fn a_client_that_keeps_sending_gets_through_after_reloads_and_restarts() -> Result<()> {
    scenario(|fabric| {
        let mut node = Node::new(fabric)?;
        node.host.kill()?;
        kernel::pretend_old_kernel(&mut node.host)?;
        launch(&mut node.host)?;
        let web = node.pod("web", &[port("udp", 5353)])?;
        let (to, client) = (node.at(5353), udp(node.outside.netns(), "0.0.0.0:0")?);
        for reload in [
            "nft flush ruleset",
            "nft flush map inet weft_latch-weft hostports/all-addresses4",
            "nft flush table inet weft_latch-weft",
        ] {
            shell(node.host.netns(), reload)?;
            let client = udp(node.outside.netns(), "0.0.0.0:0")?;
            until_true(reload, SOON, || arrives(&client, to, &web.udp))?;
        }
        node.host.kill()?;
        shell(node.host.netns(), "nft delete table inet weft_latch-weft")?;
        ensure!(!arrives(&client, to, &web.udp)?);
        launch(&mut node.host)?;
        until_true("the port is open again", SOON, || {
            arrives(&client, to, &web.udp)
        })
        .map(drop)
    })
}

/// Whether the host has a conntrack entry from this UDP port.
fn is_tracked(host: &Netns, client: &UdpSocket) -> Result<bool> {
    let port = client.local_addr()?.port().to_string();
    let mut list = Command::new("conntrack");
    list.args(["-L", "-p", "udp", "--sport", &port]);
    let entries = host.execute(&mut list, "", SOON)?.success("conntrack")?;
    Ok(!entries.is_empty())
}

/// The kernel is the model: an old flow must move if and only if a new one reaches the pod.
#[test]
fn a_new_port_takes_over_exactly_the_flows_that_it_covers() -> Result<()> {
    const FORMER_OWNER: &str = "table inet former { chain out { type nat hook output priority \
                                -100; udp dport 500-599 redirect to :9; }; }\n";
    const MAPPED: [&str; 6] = ["", "0.0.0.0", "::", "10.99.0.1", "fd99::1", "127.0.0.53"];
    const DIALLED: [&str; 7] = [
        "10.99.0.1",
        "10.99.0.2",
        "10.99.0.77",
        "127.0.0.1",
        "127.0.0.53",
        "fd99::1",
        "::1",
    ];
    scenario(|fabric| {
        let node = Node::new(fabric)?;
        let host = node.host.netns();
        host.ip("addr add 10.99.0.77/24 dev eth0")?;
        let _first = node.pod("first", &[port("udp", 600)])?;
        kernel::nft(host, FORMER_OWNER)?;
        shell(host, KEEP_FLOWS)?;
        let former = udp(host, "[::]:9")?;
        let steady = udp(host, "[::]:7")?;
        let mut ports = Vec::new();
        let mut destinations = Vec::new();
        for (number, mapped) in (500..).zip(MAPPED) {
            ports.push(port_at(mapped, "udp", number));
            for address in DIALLED {
                let to = SocketAddr::new(address.parse()?, number);
                until_true(&to.to_string(), SOON, || arrives(&steady, to, &former))?;
                destinations.push(to);
            }
        }
        shell(host, "nft delete table inet former")?;

        let web = node.pod("web", &ports)?;
        let fresh = udp(host, "[::]:8")?;
        until_true("the pod has IPv6", SOON, || {
            arrives(&fresh, "[fd99::1]:500".parse()?, &web.udp)
        })?;
        for to in destinations {
            until_true(
                &format!("the flow to {to} has the right server"),
                SOON,
                || {
                    let is_covered = arrives(&fresh, to, &web.udp)?;
                    arrives(&steady, to, if is_covered { &web.udp } else { &former })
                },
            )?;
        }
        Ok(())
    })
}

#[test]
fn flows_to_a_pod_a_vip_and_a_service_outlive_new_ports_and_a_restart() -> Result<()> {
    const SERVICE: &str = "table ip service { chain in { type nat hook prerouting priority -100; \
                           udp sport 8 redirect to :9; }; }\n";
    scenario(|fabric| {
        let mut node = Node::new(fabric)?;
        shell(node.host.netns(), KEEP_FLOWS)?;
        let client = udp(node.outside.netns(), "0.0.0.0:7")?;
        let mut backend = fabric.container("backend")?;
        let server = udp(backend.netns(), "[::]:80")?;
        node.host
            .attach_with(&mut backend, &["--name", "backend"])?;
        node.host
            .expect(&["publish", "10.99.0.50:514/udp", "backend:80"])?;
        let vip = "10.99.0.50:514".parse()?;
        until_true("the VIP works", SOON, || arrives(&client, vip, &server))?;
        let web = node.pod("web", &[port("udp", 514)])?;
        ensure!(is_tracked(node.host.netns(), &client)?);

        kernel::nft(node.host.netns(), SERVICE)?;
        let service = udp(node.host.netns(), "0.0.0.0:9")?;
        let of_service = udp(node.outside.netns(), "0.0.0.0:8")?;
        let of_pod = udp(node.outside.netns(), "0.0.0.0:9")?;
        until_true("the port and the service work", SOON, || {
            Ok(arrives(&of_pod, node.at(514), &web.udp)?
                && arrives(&of_service, node.at(514), &service)?)
        })?;
        let _second = node.pod("second", &[port("udp", 515)])?;
        node.host.kill()?;
        launch(&mut node.host)?;
        let _third = node.pod("third", &[port("udp", 516)])?;
        for client in [&client, &of_service, &of_pod] {
            ensure!(is_tracked(node.host.netns(), client)?, "{client:?}");
        }

        node.host.kill()?;
        shell(node.host.netns(), "nft delete table inet weft_latch-weft")?;
        launch(&mut node.host)?;
        let _fourth = node.pod("fourth", &[port("udp", 517)])?;
        ensure!(is_tracked(node.host.netns(), &of_pod)?);
        Ok(())
    })
}

/// A new host writes its NAT rules before its bridge has an address.
#[test]
fn a_packet_for_a_published_port_or_a_vip_never_takes_the_default_route() -> Result<()> {
    const TAP: &str = "table inet tap { chain tap { type filter hook prerouting priority -300; \
                       meta l4proto udp th dport 80 counter; }; }\n";
    scenario(|fabric| {
        let mut node = Node::new(fabric)?;
        shell(node.host.netns(), "sysctl -w net.ipv4.ip_forward=1")?;
        let web = node.pod("web", &[port("udp", 5353)])?;
        let (host, outside) = (&mut node.host, node.outside.netns());
        let mut backend = fabric.container("backend")?;
        let server = udp(backend.netns(), "[::]:80")?;
        host.attach_with(&mut backend, &["--name", "backend"])?;
        let mut ports: Vec<(SocketAddr, _)> = vec![
            ((host.address(), 5353).into(), &web.udp),
            ("[fd99::1]:5353".parse()?, &web.udp),
        ];
        for vip in ["10.99.0.50:443", "[fd99::50]:443"] {
            host.expect(&["publish", &format!("{vip}/udp"), "backend:80"])?;
            ports.push((vip.parse()?, &server));
        }
        let all_work = || {
            ports.iter().try_for_each(|(to, server)| {
                let client = udp(outside, "[::]:0")?;
                until_true(&to.to_string(), SOON, || arrives(&client, *to, server)).map(drop)
            })
        };
        host.netns()
            .ip(&format!("route add default via {}", node.outside.address()))?;
        host.netns().ip("route add default via fd99::9")?;
        all_work()?;
        kernel::nft(outside, TAP)?;

        host.freeze()?;
        host.netns().ip("addr flush dev weft scope global")?;
        for (to, server) in &ports {
            arrives(&udp(outside, "[::]:0")?, *to, server)?;
            let has_leaked = !kernel::nft(outside, "list table inet tap\n")?.contains("packets 0");
            ensure!(!has_leaked, "the packet for {to} took the default route");
        }
        host.thaw()?;
        all_work()
    })
}

#[test]
fn connections_end_with_their_container_and_go_to_the_next_that_publishes_the_port() -> Result<()> {
    scenario(|fabric| {
        let mut node = Node::new(fabric)?;
        let client = udp(node.outside.netns(), "[::]:7")?;
        for router_is_away in [false, true] {
            let old = node.pod("old", &[port("udp", 5353)])?;
            // The third kind of inbound traffic is the reply on a connection that the pod opened.
            old.udp.send_to(b"x", (node.outside.address(), 7))?;
            client.set_read_timeout(Some(SOON))?;
            let ways = [
                node.at(5353),
                "[fd99::1]:5353".parse()?,
                client.recv_from(&mut [0])?.1,
            ];
            for to in ways {
                until_true(&format!("{to} is forwarded to the pod"), SOON, || {
                    arrives(&client, to, &old.udp)
                })?;
            }
            if router_is_away {
                node.host.kill()?;
            }
            node.runtime.del(&node.list, &old.attachment)?;
            if router_is_away {
                launch(&mut node.host)?;
                until_true("the pod is gone", SOON, || {
                    Ok(node.host.lookup("old")?.is_none())
                })?;
            }
            let stranger = node.pod_with("stranger", "ips", json!([old.container.address()]))?;
            for to in ways {
                ensure!(
                    !arrives(&client, to, &stranger.udp)?,
                    "{to} is forwarded to another pod"
                );
            }
            node.runtime.del(&node.list, &stranger.attachment)?;
        }
        Ok(())
    })
}

#[test]
fn the_plugin_portmap_still_works_but_takes_no_port_of_the_router() -> Result<()> {
    scenario(|fabric| {
        let mut node = Node::new(fabric)?;
        node.list = network(&node.host, "1.0.0")?;
        node.list.plugins.push(serde_json::from_value(
            json!({"type": "portmap", "capabilities": {"portMappings": true}}),
        )?);
        let thief = node.pod("thief", &[53, 6782, 6783].map(|number| port("tcp", number)))?;
        let user = node.pod("user", &[])?;
        thief.client(node.outside.netns(), node.at(53))?;
        thief.client(node.host.netns(), "127.0.0.1:53".parse()?)?;
        for (from, to) in [
            (node.outside.netns(), node.at(6783)),
            (node.outside.netns(), "[fd99::1]:6783".parse()?),
            (node.host.netns(), "127.0.0.1:6782".parse()?),
            (user.container.netns(), (weft_api::DNS_ADDRESS, 53).into()),
        ] {
            until_true(&format!("{to} answers"), SOON, || connects(from, to))?;
            ensure!(thief.tcp.accept().is_err(), "a pod has taken {to}");
        }
        Ok(())
    })
}

/// The rules are those that kube-proxy writes for a service with the addresses of nodes as its
/// `externalIPs`.
#[test]
fn connections_are_tracked_only_beside_other_nat_which_cannot_divert_the_mesh() -> Result<()> {
    scenario(|fabric| {
        let mut node = Node::new(fabric)?;
        ensure!(connects(node.outside.netns(), node.at(6783))?);
        shell(
            node.host.netns(),
            "! grep -sv '^0$' /proc/sys/net/netfilter/nf_conntrack_count",
        )?;
        let (ours, peer) = (
            udp(node.host.netns(), "0.0.0.0:0")?,
            udp(node.outside.netns(), "0.0.0.0:6783")?,
        );
        let to_peer = (node.outside.address(), 6783).into();
        node.host.freeze()?;
        for rule in ["PREROUTING -p tcp", "OUTPUT -p udp"] {
            shell(
                node.host.netns(),
                &format!("iptables -t nat -A {rule} --dport 6783 -j DNAT --to-destination :9"),
            )?;
        }
        ensure!(
            !arrives(&ours, to_peer, &peer)? && !connects(node.outside.netns(), node.at(6783))?
        );
        node.host.thaw()?;
        until_true("the peer is reached", SOON, || {
            arrives(&ours, to_peer, &peer)
        })?;
        until_true("the router is reached", SOON, || {
            connects(node.outside.netns(), node.at(6783))
        })
        .map(drop)
    })
}

#[test]
fn no_container_sends_to_or_from_a_loopback_address_of_its_host() -> Result<()> {
    scenario(|fabric| {
        let node = Node::new(fabric)?;
        let _web = node.pod("web", &[port("tcp", 8080)])?;
        let mut evil = fabric.container("evil")?;
        let own = node.host.attach_with(&mut evil, &["--no-spoof-check"])?;
        shell(
            node.host.netns(),
            "echo 1 >/proc/sys/net/ipv4/conf/all/accept_local",
        )?;
        let service = udp(node.host.netns(), "0.0.0.0:5000")?;
        let (bridge, mac) = (
            frames::mac_of(node.host.netns(), "weft")?,
            frames::mac_of(evil.netns(), "eth0")?,
        );
        let frame = |from: Ipv4Addr, to: Ipv4Addr, text: &str| {
            frames::datagram(
                bridge,
                mac,
                SocketAddrV4::new(from, 9),
                SocketAddrV4::new(to, 5000),
                text.as_bytes(),
            )
        };
        let (host, resolver) = (node.host.address(), Ipv4Addr::new(127, 0, 0, 53));
        let plain = frame(own, Ipv4Addr::LOCALHOST, "to 127.0.0.1");
        let tagged = [&plain[..12], &[0x81, 0, 0, 0], &plain[12..]].concat();
        for frame in [
            plain,
            tagged,
            frame(own, resolver, "to 127.0.0.53"),
            frame(resolver, host, "from 127.0.0.53"),
            frame(own, host, "honest"),
        ] {
            frames::send_frame(evil.netns(), "eth0", &frame)?;
        }
        let mut first = [0; 16];
        service.set_read_timeout(Some(SOON))?;
        service.recv(&mut first)?;
        ensure!(
            first.starts_with(b"honest"),
            "{}",
            String::from_utf8_lossy(&first)
        );
        Ok(())
    })
}

/// Many kernels have no SCTP sockets, so the first packet of an association is sent and received as
/// plain IP.
#[test]
fn an_sctp_port_is_published() -> Result<()> {
    scenario(|fabric| {
        let node = Node::new(fabric)?;
        let web = node.pod("web", &[port("sctp", 99)])?;
        shell(
            node.host.netns(),
            "echo 0 >/proc/sys/net/netfilter/nf_conntrack_checksum",
        )?;
        let raw = |netns: &Netns| {
            netns.run(|| {
                Ok(UdpSocket::from(socket(
                    AddressFamily::Inet,
                    SockType::Raw,
                    SockFlag::SOCK_CLOEXEC,
                    SockProtocol::Sctp,
                )?))
            })
        };
        let (client, server) = (raw(node.outside.netns())?, raw(web.container.netns())?);
        let header = [0, 9, 0, 99, 0, 0, 0, 0, 0, 0, 0, 0];
        let init = [1, 0, 0, 20, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1];
        client.send_to(&[&header[..], &init].concat(), node.at(0))?;
        let mut packet = [0; 24];
        server.set_read_timeout(Some(SOON))?;
        server.recv(&mut packet)?;
        ensure!(packet.ends_with(&[0, 9, 0, 80]), "{packet:?}");
        Ok(())
    })
}

#[test]
fn a_host_port_survives_invalid_segments() -> Result<()> {
    scenario(|fabric| {
        let node = Node::new(fabric)?;
        let (web, other) = (
            node.pod("web", &[port("tcp", 8080)])?,
            node.pod("other", &[])?,
        );
        for client in [node.outside.netns(), other.container.netns()] {
            for to in [node.at(8080), "[fd99::1]:8080".parse()?] {
                stray::is_harmless(client, to, web.container.netns(), &web.tcp)?;
            }
        }
        Ok(())
    })
}
