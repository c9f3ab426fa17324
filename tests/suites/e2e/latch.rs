//! `nft flush ruleset` opens nothing, even where no table is locked. Nor does an offloaded
//! checksum change a port after a policy has judged it.
//!
//! ```text
//!   web, near, jailed ── host1 ──┬── host2 ── front, far
//!                                └── lan, with a route to the containers through host1
//! ```

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sys::socket::{MsgFlags, send};
use weft_tests::cni::{Attachment, addresses, network, runtime};
use weft_tests::frames::{self, checksum, mac_of};
use weft_tests::kernel::{nft, pretend_old_kernel};
use weft_tests::policies::file::apply;
use weft_tests::problems::{Code, wait_problem};
use weft_tests::traffic::{Background, Stream, TcpFlow, bind_udp, reaches, wait_reaches};
use weft_tests::{Container, Fabric, Host, Netns, deadline, host, scenario};

use super::policy_gaps::{JAIL, hears, shell, udp};
use super::policy_limits::launch;

const SOON: Duration = Duration::from_secs(30);
const PORT: u16 = 5432;

/// `web` admits only `front`, and `jailed` may send nothing.
const POLICIES: &str = "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {matchLabels: {name: web}}
  ingress: [{from: [{podSelector: {matchLabels: {name: front}}}]}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: jailed}
spec: {podSelector: {matchLabels: {name: jailed}}, policyTypes: [Egress]}
";

/// Returns two hosts, of which the first is exposed and locks no table, and a machine beside them.
fn site(fabric: &Fabric) -> Result<(Vec<Host>, Host)> {
    let (mut hosts, lan) = (fabric.hosts(2)?, fabric.host("lan")?);
    pretend_old_kernel(&mut hosts[0])?;
    host::mesh(&mut hosts, &[])?;
    hosts[0].expect(&["expose"])?;
    let via = hosts[0].address();
    lan.netns()
        .ip(&format!("route add 10.32.0.0/12 via {via}"))?;
    Ok((hosts, lan))
}

fn attach(fabric: &Fabric, host: &Host, name: &str) -> Result<Container> {
    let mut container = fabric.container(name)?;
    host.attach_with(&mut container, &["--name", name])?;
    Ok(container)
}

fn server(netns: &Netns) -> Result<UdpSocket> {
    let socket = netns.run(|| bind_udp([0, 0, 0, 0], PORT))?;
    socket.set_read_timeout(Some(Duration::from_millis(200)))?;
    Ok(socket)
}

/// Sends from each namespace to its address, until the result is finished.
fn flood(flows: &[(&Netns, Ipv4Addr)]) -> Result<Background<()>> {
    let mut sockets = Vec::new();
    for (from, to) in flows {
        let socket = from.run(|| bind_udp([0, 0, 0, 0], 0))?;
        socket.set_nonblocking(true)?;
        sockets.push((socket, *to));
    }
    Ok(Background::start(|stop| {
        std::thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                for (socket, to) in &sockets {
                    let _ = socket.send_to(b"?", (*to, PORT));
                }
            }
            Ok(())
        })
    }))
}

/// Flushes at varying intervals, so that some flushes hit each step of the router's repair.
fn flush_during_repairs(host: &Host) -> Result<()> {
    for number in 0..150 {
        nft(host.netns(), "flush ruleset\n")?;
        deadline::pause(Duration::from_millis(number * 7 % 40));
    }
    Ok(())
}

/// `WEFT_FLUSHES` sets their number.
#[test]
fn flushes_under_a_flood_let_nothing_pass_and_break_no_connection() -> Result<()> {
    scenario(|fabric| {
        let (mut hosts, lan) = site(fabric)?;
        let [web, near, jailed] =
            ["web", "near", "jailed"].map(|name| attach(fabric, &hosts[0], name));
        let [front, far] = ["front", "far"].map(|name| attach(fabric, &hosts[1], name));
        let (web, near, jailed, front, far) = (web?, near?, jailed?, front?, far?);
        wait_reaches(far.netns(), web.address(), SOON)?;
        wait_reaches(jailed.netns(), lan.address(), SOON)?;
        apply(fabric, &hosts[0], POLICIES)?;

        let servers = [web.netns(), far.netns(), hosts[0].netns(), lan.netns()].map(server);
        let servers = servers.into_iter().collect::<Result<Vec<_>>>()?;
        let flood = flood(&[
            (near.netns(), web.address()),
            (far.netns(), web.address()),
            (jailed.netns(), far.address()),
            (jailed.netns(), hosts[0].address()),
            (jailed.netns(), lan.address()),
            (lan.netns(), far.address()),
        ])?;
        let datagrams = Stream::start(&front, &web, Duration::from_millis(2))?;
        let connection = TcpFlow::start(&front, &web, Duration::from_millis(5))?;
        let flushes = std::env::var("WEFT_FLUSHES").map_or(Ok(5), |text| text.parse())?;
        for _ in 0..flushes {
            nft(hosts[0].netns(), "flush ruleset\n")?;
            wait_reaches(front.netns(), web.address(), SOON)?;
        }
        connection.finish()?;
        let pause = datagrams.finish()?.longest_gap();
        println!("allowed datagrams paused for at most {pause:?}");

        flush_during_repairs(&hosts[0])?;
        wait_reaches(front.netns(), web.address(), SOON)?;

        hosts[0].kill()?;
        nft(hosts[0].netns(), "flush ruleset\n")?;
        ensure!(!reaches(near.netns(), web.address())?);
        hosts[0].launch(&[])?;
        wait_reaches(front.netns(), web.address(), SOON)?;
        flood.finish()?;
        for (number, server) in servers.iter().enumerate() {
            let source = server.recv_from(&mut [0]).map(|(_, source)| source);
            ensure!(source.is_err(), "server {number} hears {source:?}");
        }
        Ok(())
    })
}

/// Routes and egress IPs mark packets before the tc filters see them.
#[test]
fn flushes_under_a_flood_let_nothing_out_by_a_route_or_an_egress_ip() -> Result<()> {
    scenario(|fabric| {
        let (mut host, lan) = (fabric.host("host1")?, fabric.host("lan")?);
        let [routed, external] = [[198, 51, 100, 2], [203, 0, 113, 2]].map(Ipv4Addr::from);
        let name = lan.netns().name();
        let back = format!("link add back up type veth peer back netns {name}");
        host.netns().ip(&back)?;
        host.netns().ip("address add 198.51.100.1/24 dev back")?;
        let via = lan.address();
        host.netns()
            .ip(&format!("route add {external} via {via}"))?;
        lan.netns().ip("link set back up")?;
        lan.netns()
            .ip(&format!("address add {routed}/24 dev back"))?;
        lan.netns().ip(&format!("address add {external} dev lo"))?;

        pretend_old_kernel(&mut host)?;
        host.launch(&["--routed-subnets=198.51.100.0/24"])?;
        host.wait_ready()?;
        host.expect(&["expose"])?;
        let [free, jailed] = ["free", "jailed"].map(|name| attach(fabric, &host, name));
        let (free, jailed) = (free?, jailed?);
        let egress_ip = lan.address().to_bits() + 50;
        let egress_ip = Ipv4Addr::from_bits(egress_ip);
        for name in ["free", "jailed"] {
            host.expect(&["egress", name, &egress_ip.to_string()])?;
        }
        for address in [routed, external] {
            wait_reaches(jailed.netns(), address, SOON)?;
        }
        apply(fabric, &host, POLICIES)?;

        let server = server(lan.netns())?;
        let flood = flood(&[(jailed.netns(), routed), (jailed.netns(), external)])?;
        let allowed = lan.netns().run(|| bind_udp([0, 0, 0, 0], PORT + 1))?;
        allowed.set_read_timeout(Some(Duration::from_millis(1)))?;
        let client = free.netns().run(|| bind_udp([0, 0, 0, 0], 0))?;
        let sources = Background::start(|stop| {
            std::thread::spawn(move || {
                let mut sources = BTreeSet::new();
                while !stop.load(Ordering::Relaxed) {
                    let _ = client.send_to(b"?", (external, PORT + 1));
                    sources.extend(allowed.recv_from(&mut [0]).map(|(_, from)| from.ip()));
                }
                Ok(sources)
            })
        });
        flush_during_repairs(&host)?;
        wait_reaches(free.netns(), routed, SOON)?;
        wait_reaches(free.netns(), external, SOON)?;
        flood.finish()?;
        let sources = sources.finish()?;
        ensure!(sources == [egress_ip.into()].into(), "{sources:?}");
        let source = server.recv_from(&mut [0]).map(|(_, source)| source);
        ensure!(source.is_err(), "the LAN hears {source:?}");
        Ok(())
    })
}

/// With `br_netfilter`, another program marks packets before the tc filters see them.
#[test]
fn another_programs_mark_routes_a_packet_but_passes_no_flush() -> Result<()> {
    const RELOAD: &str = "flush ruleset
    table ip other {
        chain early { type filter hook prerouting priority -150
            udp dport 5432-5433 meta mark set 1 meta priority set 0x10002
        }
        chain input { type filter hook input priority 0
            meta mark 1 meta priority != 0x10002 drop
        }
    }\n";
    scenario(|fabric| {
        let (mut hosts, lan) = site(fabric)?;
        let host = &mut hosts[0];
        let external = Ipv4Addr::new(203, 0, 113, 2);
        lan.netns().ip(&format!("address add {external} dev lo"))?;
        let via = lan.address();
        let route = format!("route add {external} via {via} table 9");
        shell(host, &format!("ip {route}; ip rule add fwmark 1 table 9"))?;
        let [free, jailed] = ["free", "jailed"].map(|name| attach(fabric, host, name));
        let (free, jailed) = (free?, jailed?);
        wait_reaches(jailed.netns(), via, SOON)?;
        apply(fabric, host, POLICIES)?;

        let servers = [server(lan.netns())?, server(host.netns())?];
        let flows = [external, host.address()].map(|to| (jailed.netns(), to));
        let flood = flood(&flows)?;
        for number in 0..100 {
            nft(host.netns(), RELOAD)?;
            deadline::pause(Duration::from_millis(number * 7 % 40));
        }
        host.kill()?;
        nft(host.netns(), RELOAD)?;
        ensure!(!reaches(free.netns(), via)?);
        host.launch(&[])?;

        let client = udp(&free, 0)?;
        for (netns, address) in [(lan.netns(), external), (host.netns(), host.address())] {
            let allowed = netns.run(|| bind_udp([0, 0, 0, 0], PORT + 1))?;
            allowed.set_read_timeout(Some(Duration::from_millis(200)))?;
            deadline::until_true("a marked packet arrives", SOON, || {
                client.send_to(b"?", (address, PORT + 1))?;
                Ok(hears(&allowed))
            })?;
        }
        flood.finish()?;
        ensure!(!servers.iter().any(hears), "a forbidden packet arrives");
        Ok(())
    })
}

#[test]
fn a_host_hears_its_own_multicast_and_broadcast_on_the_bridge() -> Result<()> {
    const GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 2, 3);
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let _containers = launch(fabric, &mut host)?;
        let own = host::first_address(&host.expect(&["expose"])?)?;
        apply(fabric, &host, JAIL)?;
        let server = server(host.netns())?;
        server.join_multicast_v4(&GROUP, &own)?;
        // The source address selects the interface.
        let client = host.netns().run(|| bind_udp(own, 0))?;
        client.set_broadcast(true)?;
        for address in [GROUP, Ipv4Addr::BROADCAST] {
            client.send_to(b"?", (address, PORT))?;
            ensure!(hears(&server), "{address} does not return");
        }
        Ok(())
    })
}

#[test]
fn without_a_policy_a_flush_closes_only_the_way_through_the_host() -> Result<()> {
    scenario(|fabric| {
        let (mut hosts, lan) = site(fabric)?;
        let [web, far] = [
            attach(fabric, &hosts[0], "web")?,
            attach(fabric, &hosts[1], "far")?,
        ];
        // The ports lose their filters with the last policy.
        apply(fabric, &hosts[0], JAIL)?;
        apply(fabric, &hosts[0], "")?;
        wait_reaches(web.netns(), far.address(), SOON)?;
        hosts[0].wait_status("it uses fastpath", SOON, |status| {
            status["peers"].to_string().contains("fastpath")
        })?;
        hosts[0].kill()?;
        nft(hosts[0].netns(), "flush ruleset\n")?;

        let servers = [server(web.netns())?, server(far.netns())?];
        let flood = flood(&[(lan.netns(), web.address()), (lan.netns(), far.address())])?;
        wait_reaches(web.netns(), far.address(), SOON)?;
        ensure!(reaches(hosts[0].netns(), lan.address())?);
        ensure!(!servers.iter().any(hears), "the LAN reaches a container");
        flood.finish()
    })
}

#[test]
fn other_marks_and_filters_stay_and_a_reset_leaves_none_of_ours() -> Result<()> {
    const MARKS: &str = "table ip other {
        chain early { type filter hook prerouting priority -150
            udp dport 1 meta mark 0 meta mark set 0x40000
            udp dport 2 meta mark != 0 drop
        }
        chain input { type filter hook input priority 0; udp dport 1 meta mark != 0x40000 drop; }
        chain late { type filter hook postrouting priority 0; udp dport 3 meta mark set 0x4000; }
    }";
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let state = "ip -br link; tc qdisc; nft list tables; ip rule";
        nft(host.netns(), MARKS)?;
        let before = shell(&host, state)?;
        let [_web, front, other] = launch(fabric, &mut host)?;
        host.expect(&["expose"])?;
        wait_reaches(front.netns(), host.address(), SOON)?;
        for policies in ["", JAIL] {
            if !policies.is_empty() {
                apply(fabric, &host, policies)?;
            }
            let client = udp(&front, 0)?;
            for (netns, address, port) in [
                (host.netns(), host.address(), 1),
                (host.netns(), host.address(), 2),
                (other.netns(), other.address(), 3),
            ] {
                let server = netns.run(|| bind_udp([0, 0, 0, 0], port))?;
                server.set_read_timeout(Some(SOON))?;
                client.send_to(b"?", (address, port))?;
                ensure!(hears(&server), "at port {port}, under {policies:?}");
            }
        }
        shell(&host, "tc filter add dev weft ingress u32 match u32 0 0")?;
        host.expect(&["reset", "--force"])?;
        let after = shell(&host, state)?;
        ensure!(after == before, "{after}");
        Ok(())
    })
}

#[test]
fn the_first_datagram_to_a_service_arrives_and_another_programs_port_works() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let [_web, front, other] = launch(fabric, &mut host)?;
        host.expect(&["expose"])?;
        apply(fabric, &host, JAIL)?;
        wait_reaches(front.netns(), host.address(), SOON)?;
        let service = Ipv4Addr::new(10, 96, 0, 10);
        let dnat = format!(
            "table ip services {{ chain early {{ type nat hook prerouting priority -100
                ip daddr {service} dnat {}
            }}; }}\n",
            other.address()
        );
        nft(host.netns(), &dnat)?;
        let server = udp(&other, PORT)?;
        server.set_read_timeout(Some(SOON))?;
        udp(&front, 0)?.send_to(b"?", (service, PORT))?;
        ensure!(hears(&server), "the first datagram is lost");

        let guest = fabric.container("guest")?;
        let name = guest.netns().name();
        host.netns().ip(&format!(
            "link add tap0 up master weft type veth peer eth0 netns {name}"
        ))?;
        guest.netns().ip("address add 10.47.0.9/12 dev eth0")?;
        guest.netns().ip("link set eth0 up")?;
        apply(fabric, &host, "")?;
        let exposed = host::first_address(&host.expect(&["expose"])?)?;
        wait_reaches(guest.netns(), exposed, SOON).map(drop)
    })
}

#[test]
fn a_reset_of_the_hosts_firewall_reaches_a_container() -> Result<()> {
    const REJECT: &str = "table inet own { chain forward { type filter hook forward priority 0
        tcp dport 25 reject with tcp reset
    }; }\n";
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        host.launch(&["--ipv6-prefix", "fd00:32::/96"])?;
        host.wait_ready()?;
        let [_web, client, server] =
            ["web", "client", "server"].map(|name| attach(fabric, &host, name));
        let (client, server) = (client?, server?);
        let _listener = server
            .netns()
            .run(|| Ok(std::net::TcpListener::bind("[::]:25")?))?;
        apply(fabric, &host, JAIL)?;
        nft(host.netns(), REJECT)?;
        for address in super::inbound::both(server.address()) {
            wait_reaches(client.netns(), address, SOON)?;
            let to = (address, 25).into();
            let result = client
                .netns()
                .run(|| Ok(std::net::TcpStream::connect_timeout(&to, SOON)))?;
            let kind = result.err().map(|error| error.kind());
            ensure!(
                kind == Some(std::io::ErrorKind::ConnectionRefused),
                "{to}: {kind:?}"
            );
        }
        Ok(())
    })
}

#[test]
fn status_names_a_port_that_cannot_have_the_filters() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        // For its filters, the router would restore the qdisc at once.
        host.set_environment("WEFT_FLOW_CACHE", "false");
        let [_web, front, other] = launch(fabric, &mut host)?;
        let port = "$(ip -o link show master weft | grep -o 'wv[0-9a-z]*' | head -1)";
        let replace = format!("tc qdisc del dev {port} clsact; tc qdisc add dev {port} ingress");
        shell(&host, &replace)?;
        apply(fabric, &host, JAIL)?;
        let problem = wait_problem(&host, Code::KernelFailed)?;
        ensure!(
            !problem.is_error() && problem.message.contains("NET_RAW"),
            "{problem:?}"
        );
        wait_reaches(front.netns(), other.address(), SOON).map(drop)
    })
}

/// The offset of the UDP header in a frame.
const UDP: usize = 14 + 20;
/// `struct virtio_net_hdr`, little-endian, with a checksum that starts at the destination port.
const FORGED: [u8; 10] = [1, 0, 0, 0, 0, 0, 36, 0, 0, 0];
const HONEST: [u8; 10] = [0; 10];

/// Returns a datagram to port 80, which the checksum of [`FORGED`] turns into [`PORT`].
fn turning(from: &Container, to: &Container) -> Result<Vec<u8>> {
    let [source, target] = [from, to].map(|one| SocketAddrV4::new(one.address(), 80));
    let [from, to] = [mac_of(from.netns(), "eth0")?, mac_of(to.netns(), "eth0")?];
    let mut whole = frames::datagram(to, from, source, target, &[0; 56]);
    let sum = u16::from_be_bytes(checksum(&whole[UDP + 2..]));
    whole[UDP + 8..UDP + 10].copy_from_slice(&(sum - PORT).to_be_bytes());
    Ok(whole)
}

/// Returns its two fragments.
fn fragments(from: &Container, to: &Container, id: u8) -> Result<Vec<Vec<u8>>> {
    let whole = turning(from, to)?;
    let (headers, datagram) = whole.split_at(UDP);
    // The flag for more fragments, and then an offset of 32 bytes.
    let parts = datagram.chunks(32).zip([[0x20, 0], [0, 4]]);
    let frames = parts.map(|(part, field)| {
        let mut frame = [headers, part].concat();
        frame[16..22].copy_from_slice(&[0, 20 + 32, 0, id, field[0], field[1]]);
        frame[24..26].fill(0);
        let sum = checksum(&frame[14..UDP]);
        frame[24..26].copy_from_slice(&sum);
        frame
    });
    Ok(frames.collect())
}

#[test]
fn an_offloaded_checksum_turns_no_fragment_to_a_denied_port() -> Result<()> {
    const ONLY_80: &str = "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {matchLabels: {name: web}}
  ingress: [{ports: [{port: 80, protocol: UDP}]}]
";
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let [web, earlier, _other] = launch(fabric, &mut host)?;
        apply(fabric, &host, ONLY_80)?;
        let later = attach(fabric, &host, "later")?;
        let (allowed, denied) = (udp(&web, 80)?, udp(&web, PORT)?);
        allowed.set_read_timeout(Some(SOON))?;
        // A pod's port has no tc filters in its first seconds.
        let mut pod = fabric.container("pod")?;
        let attachment = Attachment::new("pod", pod.netns());
        let added = runtime(fabric, &host)?.add(&network(&host, "1.0.0")?, &attachment)?;
        pod.set_address(addresses(&added.result)?[0].0.to_string().parse()?);
        for client in [&pod, &earlier, &later] {
            let socket = client.netns().run(|| frames::open("eth0"))?;
            weft_tests::sys::enable_vnet_header(&socket)?;
            for (id, header) in [(1, FORGED), (2, HONEST)] {
                for frame in fragments(client, &web, id)? {
                    let frame = [&header[..], &frame].concat();
                    send(socket.as_raw_fd(), &frame, MsgFlags::empty())?;
                }
            }
            ensure!(hears(&allowed), "honest fragments are lost");
            ensure!(!hears(&denied), "the denied port is reached");
        }
        Ok(())
    })
}

/// Linux 7.3 ignores the forged offset, so only the detour shows the guard there.
#[test]
fn an_offloaded_checksum_turns_no_whole_packet_past_an_egress_policy() -> Result<()> {
    const ONLY_80: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy,
      metadata: {name: out}, spec: {podSelector: {matchExpressions: [{key: name, operator: NotIn,
      values: [web]}]}, policyTypes: [Egress], egress: [{ports: [{port: 80, protocol: UDP}]}]}}";
    const COUNT: u64 = 20;
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &[])?;
        host::wait_all_on(&hosts, "fastpath")?;
        // Otherwise a veth leaves the checksum incomplete, which a NIC does not.
        shell(&hosts[0], "ethtool -K eth0 tx off")?;
        let web = attach(fabric, &hosts[1], "web")?;
        let earlier = attach(fabric, &hosts[0], "earlier")?;
        apply(fabric, &hosts[0], ONLY_80)?;
        let later = attach(fabric, &hosts[0], "later")?;
        let (allowed, denied) = (udp(&web, 80)?, udp(&web, PORT)?);
        let mut pod = fabric.container("pod")?;
        let attachment = Attachment::new("pod", pod.netns());
        let added = runtime(fabric, &hosts[0])?.add(&network(&hosts[0], "1.0.0")?, &attachment)?;
        pod.set_address(addresses(&added.result)?[0].0.to_string().parse()?);

        let detoured = || {
            let shown = shell(&hosts[0], "ip -j -s link show weft-fb")?;
            let links: serde_json::Value = shown.parse()?;
            let packets = links[0]["stats64"]["tx"]["packets"].as_u64();
            packets.context("no counter")
        };
        for client in [&pod, &earlier, &later] {
            let socket = client.netns().run(|| frames::open("eth0"))?;
            weft_tests::sys::enable_vnet_header(&socket)?;
            let frame = turning(client, &web)?;
            let before = detoured()?;
            deadline::until_true("an honest datagram arrives", SOON, || {
                for header in (0..COUNT).map(|_| FORGED).chain([HONEST]) {
                    let frame = [&header[..], &frame].concat();
                    send(socket.as_raw_fd(), &frame, MsgFlags::empty())?;
                }
                Ok(hears(&allowed))
            })?;
            ensure!(!hears(&denied), "{} reaches the port", client.name());
            ensure!(detoured()? >= before + COUNT, "{}", client.name());
            while hears(&allowed) {}
        }

        let socket = udp(&earlier, 80)?;
        let before = detoured()?;
        for _ in 0..10 * COUNT {
            socket.send_to(&[0], (web.address(), 80))?;
        }
        ensure!(
            detoured()? < before + 5 * COUNT,
            "UDP has lost its offloads"
        );
        Ok(())
    })
}
