//! Attempts to bypass a policy: a window without rules, a connection older than the rules, VLAN
//! tags, ICMP errors, and packets whose ports, flags, types or addresses are chosen to look exempt.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Ipv6Addr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::socket::{
    self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn,
};
use socket2::{Domain, Protocol, Socket, Type};
use weft_tests::frames::{BROADCAST, checksum, datagram, mac_of, send_frame};
use weft_tests::policies::file::{WEB, apply};
use weft_tests::sniff::Sniffer;
use weft_tests::traffic::{bind_udp, wait_reaches};
use weft_tests::{Container, Host, deadline, scenario};

use super::inbound::both;
use super::policy_limits::launch;

const LIMIT: Duration = Duration::from_secs(10);
/// How long we listen for what must not arrive.
const SILENCE: Duration = Duration::from_millis(200);

/// `web` may have no connection at all.
pub(super) const JAIL: &str = "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: jail}
spec: {podSelector: {matchLabels: {name: web}}, policyTypes: [Ingress, Egress]}
";

pub(super) fn shell(host: &Host, script: &str) -> Result<String> {
    host.netns()
        .execute(Command::new("sh").args(["-ec", script]), "", LIMIT)?
        .success(script)
}

pub(super) fn udp(container: &Container, port: u16) -> Result<UdpSocket> {
    let socket = container.netns().run(|| bind_udp([0, 0, 0, 0], port))?;
    socket.set_read_timeout(Some(SILENCE))?;
    Ok(socket)
}

pub(super) fn hears(socket: &UdpSocket) -> bool {
    socket.recv(&mut [0; 16]).is_ok()
}

#[test]
fn a_flow_that_damaged_rules_let_in_ends_when_they_are_restored() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let [web, _front, other] = launch(fabric, &mut host)?;
        apply(fabric, &host, WEB)?;
        for (port, damage) in (9000..).zip([
            "flush map inet weft_latch-weft ingress-4-to",
            "flush chain inet weft_latch-weft evaluate",
            "insert rule inet weft_latch-weft evaluate return",
        ]) {
            let (server, client) = (udp(&web, port)?, udp(&other, 0)?);
            let arrives = || {
                Ok(client
                    .send_to(b"?", (web.address(), port))
                    .map(|_| hears(&server))?)
            };
            // While the router runs, nothing else can change its rules.
            host.kill()?;
            shell(&host, &format!("nft {damage}"))?;
            deadline::until_true("the flow gets in", LIMIT, arrives)?;
            host.launch(&[])?;
            host.wait_ready()?;
            let repaired = || Ok(!host.expect(&["doctor", "--plan"])?.contains("rules for"));
            deadline::until_true("the rules are back", LIMIT, repaired)?;
            // A late answer must not make the server look like the client.
            server.send_to(b"!", (other.address(), client.local_addr()?.port()))?;
            ensure!(!arrives()?, "after {damage}");
        }
        Ok(())
    })
}

#[test]
fn a_flush_of_the_ruleset_opens_nothing_also_after_a_restart() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let [web, front, other] = launch(fabric, &mut host)?;
        let [at_web, at_front, at_other] = [udp(&web, 9)?, udp(&front, 9)?, udp(&other, 9)?];
        let arrives = |from: &UdpSocket, to: &Container, at| {
            Ok(from.send_to(b"?", (to.address(), 9)).map(|_| hears(at))?)
        };
        deadline::until_true("web is open", LIMIT, || arrives(&at_other, &web, &at_web))?;
        while hears(&at_web) {}
        apply(fabric, &host, JAIL)?;
        let [source, target] = [&web, &front].map(|one| SocketAddrV4::new(one.address(), 9));
        let forged = datagram(
            mac_of(front.netns(), "eth0")?,
            mac_of(other.netns(), "eth0")?,
            source,
            target,
            b"?",
        );
        let owned = |host: &Host| {
            Ok::<_, anyhow::Error>(
                shell(host, "nft list ruleset")?
                    .matches("flags owner")
                    .count(),
            )
        };
        for damage in [
            "nft flush ruleset",
            "! nft delete table inet weft_latch-weft",
        ] {
            let is_written = || {
                Ok(owned(&host)? >= 2 && host.expect(&["doctor", "--plan"])?.contains("nothing"))
            };
            deadline::until_true("all tables are written", LIMIT, is_written)?;
            host.freeze()?;
            shell(&host, damage)?;
            ensure!(
                !arrives(&at_other, &web, &at_web)?,
                "ingress after {damage}"
            );
            ensure!(
                !arrives(&at_web, &front, &at_front)?,
                "egress after {damage}"
            );
            send_frame(other.netns(), "eth0", &forged)?;
            ensure!(!hears(&at_front), "spoofing after {damage}");
            deadline::until_true("others still talk", LIMIT, || {
                arrives(&at_other, &front, &at_front)
            })?;
            while hears(&at_front) {}
            host.thaw()?;
            let is_repaired = || Ok(host.expect(&["doctor", "--plan"])?.contains("nothing"));
            deadline::until_true("the tables are back", LIMIT, is_repaired)?;
            host.kill()?;
            deadline::until_true("the tables have no owner", LIMIT, || Ok(owned(&host)? == 0))?;
            ensure!(!arrives(&at_other, &web, &at_web)?, "without a router");
            host.launch(&[])?;
            host.wait_ready()?;
        }
        apply(fabric, &host, "")?;
        ensure!(owned(&host)? >= 2, "the locks end with the last policy");
        apply(fabric, &host, JAIL)?;
        host.expect(&["reset", "--force"])?;
        ensure!(
            shell(&host, "nft list tables")?.is_empty(),
            "a reset leaves tables"
        );
        Ok(())
    })
}

#[test]
fn the_first_policy_ends_forbidden_connections_whatever_their_ports() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let [web, _front, other] = launch(fabric, &mut host)?;
        let mut connections = Vec::new();
        for (from, to) in [
            (20_000, 50_051),
            (80, 50_000),
            (40_000, 50_002),
            (700, 2049),
        ] {
            let listener = web
                .netns()
                .run(|| Ok(TcpListener::bind(("0.0.0.0", to))?))?;
            let client = other.netns().run(|| {
                Ok(socket::socket(
                    AddressFamily::Inet,
                    SockType::Stream,
                    SockFlag::SOCK_CLOEXEC,
                    None,
                )?)
            })?;
            socket::bind(client.as_raw_fd(), &SockaddrIn::new(0, 0, 0, 0, from))?;
            socket::connect(
                client.as_raw_fd(),
                &SockaddrIn::from(SocketAddrV4::new(web.address(), to)),
            )?;
            connections.push([listener.accept()?.0, TcpStream::from(client)]);
        }
        shell(&host, "conntrack -F")?;
        apply(fabric, &host, WEB)?;
        for ends in &connections {
            ends.iter().try_for_each(|mut end| end.write_all(b"?"))?;
            for mut end in ends {
                end.set_read_timeout(Some(SILENCE))?;
                ensure!(end.read(&mut [0]).is_err(), "{end:?} goes on");
            }
        }
        Ok(())
    })
}

#[test]
fn tagged_frames_neither_reach_nor_leave_an_isolated_container() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        host.launch(&[])?;
        host.wait_ready()?;
        let [mut web, mut other] = [fabric.container("web")?, fabric.container("other")?];
        host.attach_with(&mut web, &["--name", "web", "--no-spoof-check"])?;
        host.attach_with(&mut other, &["--no-spoof-check"])?;
        for (port, policies) in [(9000, ""), (9001, JAIL)] {
            apply(fabric, &host, policies)?;
            for (from, to) in [(&other, &web), (&web, &other)] {
                let server = udp(to, port)?;
                let [source, target] = [from, to].map(|one| SocketAddrV4::new(one.address(), port));
                let frame = datagram(
                    mac_of(to.netns(), "eth0")?,
                    mac_of(from.netns(), "eth0")?,
                    source,
                    target,
                    b"?",
                );
                for tags in [
                    &[0x81, 0, 0, 0][..],
                    &[0x88, 0xa8, 0xe0, 0],
                    &[0x88, 0xa8, 0, 0, 0x81, 0, 0, 0],
                ] {
                    send_frame(
                        from.netns(),
                        "eth0",
                        &[&frame[..12], tags, &frame[12..]].concat(),
                    )?;
                    ensure!(
                        hears(&server) == policies.is_empty(),
                        "{tags:x?} to {target}"
                    );
                }
            }
        }
        Ok(())
    })
}

#[test]
fn only_the_other_end_of_a_connection_can_say_that_its_port_is_closed() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let [web, front, other] = launch(fabric, &mut host)?;
        apply(fabric, &host, WEB)?;
        let (source, target) = (
            SocketAddrV4::new(web.address(), 40_000),
            SocketAddrV4::new(front.address(), 9000),
        );
        let (client, server) = (udp(&web, source.port())?, udp(&front, target.port())?);
        client.connect(target)?;
        client.send(b"?")?;
        ensure!(hears(&server));
        let mut error = [
            &[3, 3, 0, 0, 0, 0, 0, 0],
            &datagram([0; 6], [0; 6], source, target, b"")[14..],
        ]
        .concat();
        let sum = checksum(&error);
        error[2..4].copy_from_slice(&sum);
        for (sender, believed) in [(&other, false), (&front, true), (&other, false)] {
            let raw = sender.netns().run(|| {
                Ok(socket::socket(
                    AddressFamily::Inet,
                    SockType::Raw,
                    SockFlag::SOCK_CLOEXEC,
                    SockProtocol::Icmp,
                )?)
            })?;
            socket::sendto(
                raw.as_raw_fd(),
                &error,
                &SockaddrIn::from(source),
                MsgFlags::empty(),
            )?;
            let refused = client
                .recv(&mut [0])
                .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused);
            ensure!(refused == believed, "from {}", sender.name());
        }
        Ok(())
    })
}

#[test]
fn a_server_cannot_connect_from_the_port_that_it_serves() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let [web, front, _other] = launch(fabric, &mut host)?;
        for (port, policies) in [
            (50_000, String::new()),
            (50_001, JAIL.replace("]}", "], ingress: [{}]}")),
        ] {
            apply(fabric, &host, &policies)?;
            let (source, target) = (
                SocketAddrV4::new(web.address(), 80),
                SocketAddrV4::new(front.address(), port),
            );
            let server = front
                .netns()
                .run(|| Ok(Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::TCP))?))?;
            server.set_read_timeout(Some(if policies.is_empty() { LIMIT } else { SILENCE }))?;
            let raw = web
                .netns()
                .run(|| Ok(Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::TCP))?))?;
            // Conntrack takes a bare ACK for the middle of a connection, which may have been opened
            // from either end.
            let ports = [source.port().to_be_bytes(), target.port().to_be_bytes()].concat();
            let mut ack = [
                &ports[..],
                &[0, 0, 0, 1, 0, 0, 0, 1, 0x50, 0x10, 0xff, 0xff, 0, 0, 0, 0],
            ]
            .concat();
            let sum = checksum(
                &[
                    &source.ip().octets()[..],
                    &target.ip().octets(),
                    &[0, 6, 0, 20],
                    &ack,
                ]
                .concat(),
            );
            ack[16..18].copy_from_slice(&sum);
            raw.send_to(&ack, &target.into())?;
            ensure!(
                (&server).read(&mut [0; 64]).is_ok() == policies.is_empty(),
                "with {policies:?}"
            );
        }
        Ok(())
    })
}

const SECRET: &[u8] = b"smuggled past the policies";

/// Returns frames that carry [`SECRET`] in the kinds of packets that policies might exempt, each
/// with its description.
fn disguises(from: &Container, to: &Container) -> Result<Vec<(String, Vec<u8>)>> {
    let (sender, receiver) = (mac_of(from.netns(), "eth0")?, mac_of(to.netns(), "eth0")?);
    let six = |container: &Container| both(container.address())[1].to_string().parse::<Ipv6Addr>();
    let all_nodes = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
    let mut frames = Vec::new();
    for (source, target, kinds) in [
        (six(from)?, six(to)?, &[131, 132, 133, 143][..]),
        (six(from)?, all_nodes, &[133, 143]),
        (Ipv6Addr::UNSPECIFIED, all_nodes, &[131, 135, 143]),
    ] {
        for kind in kinds {
            let mut message = [&[*kind][..], &[0; 23], SECRET].concat();
            let (addresses, length) = (
                [source.octets(), target.octets()].concat(),
                u8::try_from(message.len())?,
            );
            let sum = checksum(&[&addresses[..], &[0, length, 0, 58], &message].concat());
            message[2..4].copy_from_slice(&sum);
            let header = [0x86, 0xdd, 0x60, 0, 0, 0, 0, length, 58, 255];
            let frame = [&receiver[..], &sender, &header, &addresses, &message].concat();
            frames.push((
                format!("ICMPv6 type {kind} from {source} to {target}"),
                frame,
            ));
        }
    }
    let request = [
        &[8, 6, 0, 1, 8, 0, 6, 4, 0, 1][..],
        &sender,
        &from.address().octets(),
        &[0; 6],
        &[10, 40, 0, 9],
    ];
    frames.push((
        "ARP".to_owned(),
        [&BROADCAST[..], &sender, &request.concat(), SECRET].concat(),
    ));
    let own = SocketAddrV4::new(from.address(), 9000);
    frames.push((
        "UDP to the sender's own address".to_owned(),
        datagram(receiver, sender, own, own, SECRET),
    ));
    Ok(frames)
}

#[test]
fn no_kind_of_packet_carries_data_to_or_from_an_isolated_container() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        host.launch(&["--ipv6-prefix", "fd00:32::/96"])?;
        host.wait_ready()?;
        let [mut web, mut other] = [fabric.container("web")?, fabric.container("other")?];
        host.attach_with(&mut web, &["--name", "web"])?;
        host.attach(&mut other)?;
        for policies in ["", JAIL] {
            apply(fabric, &host, policies)?;
            for (from, to) in [(&web, &other), (&other, &web)] {
                for (what, frame) in disguises(from, to)? {
                    let sniffer = Sniffer::start(to.netns(), SECRET)?;
                    send_frame(from.netns(), "eth0", &frame)?;
                    let arrives = sniffer.finish()?.marked > 0;
                    ensure!(
                        arrives == policies.is_empty(),
                        "{what}, sent by {}, with {policies:?}",
                        from.name()
                    );
                }
            }
        }
        // Neighbour discovery still works, in both directions.
        apply(fabric, &host, &JAIL.replace("]}", "], ingress: [{}]}"))?;
        [&web, &other]
            .iter()
            .try_for_each(|one| one.netns().flush_neighbours())?;
        wait_reaches(other.netns(), both(web.address())[1], LIMIT).map(drop)
    })
}
