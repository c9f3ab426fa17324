//! Containers offload checksums and segmentation to their interface, for many protocols. All of
//! them must cross sleeve.
//!
//! Some kernels are built without GRE, IPIP, Geneve or SCTP; what a kernel lacks is left out.
//! `make e2e-kernel` sets `WEFT_ALL_PROTOCOLS`, and then nothing may be left out.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, Socket, Type};
use weft_tests::counters::Counters;
use weft_tests::host::{attach_each, cluster, wait_all_on};
use weft_tests::sniff::Sniffer;
use weft_tests::traffic::{pattern, wait_reaches};
use weft_tests::{Container, Host, Netns, deadline, frames, scenario};

const LIMIT: Duration = Duration::from_secs(30);
/// The segment size of a UDP GSO send, in bytes.
const SEGMENT: u16 = 1200;

/// Runs `body` with a container on each of two encrypting hosts, and checks that no router loses
/// its capture.
fn on_sleeve(body: impl Fn(&mut [Host], &Container, &Container) -> Result<()>) -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        for host in &mut hosts {
            host.set_capture("vnet");
        }
        cluster(&mut hosts, &[])?;
        let containers = attach_each(fabric, &hosts)?;
        wait_all_on(&hosts, "sleeve")?;
        wait_reaches(containers[0].netns(), containers[1].address(), LIMIT)?;
        let lost =
            |host: &Host| anyhow::Ok(host.log()?.matches("the capture interface is gone").count());
        let before = lost(&hosts[0])? + lost(&hosts[1])?;
        body(&mut hosts, &containers[0], &containers[1])?;
        ensure!(
            lost(&hosts[0])? + lost(&hosts[1])? == before,
            "a router has lost its capture"
        );
        Ok(())
    })
}

/// Whether the kernel supports a protocol, found by trying to use it.
pub(crate) fn is_supported<T>(attempt: Result<T>) -> Result<bool> {
    if std::env::var_os("WEFT_ALL_PROTOCOLS").is_some() {
        attempt.map(|_| true)
    } else {
        Ok(attempt.is_ok())
    }
}

fn ethtool(netns: &Netns, words: &str) -> Result<()> {
    let outcome = netns.execute(Command::new("ethtool").args(words.split(' ')), "", LIMIT)?;
    ensure!(outcome.code == 0, "ethtool {words}: {outcome:?}");
    Ok(())
}

/// Sends four megabytes over a connection. The sender's router must be able to use every frame, and
/// the receiver's kernel too.
fn stream(
    hosts: &[Host],
    [from, to]: [&Container; 2],
    address: IpAddr,
    protocol: Protocol,
) -> Result<()> {
    let address = SocketAddr::new(address, 0);
    let open = || {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(protocol))?;
        socket.set_read_timeout(Some(LIMIT))?;
        socket.set_write_timeout(Some(LIMIT))?;
        Ok(socket)
    };
    let (listener, sender) = (to.netns().run(open)?, from.netns().run(open)?);
    listener.bind(&address.into())?;
    listener.listen(1)?;
    sender
        .connect_timeout(&listener.local_addr()?, LIMIT)
        .context("connect")?;
    let (mut receiver, _) = TcpListener::from(listener).accept()?;
    receiver.set_read_timeout(Some(LIMIT))?;
    let before = hosts.iter().map(Counters::of).collect::<Result<Vec<_>>>()?;
    let (sent, mut sender) = (pattern(4 << 20), TcpStream::from(sender));
    let mut arrived = vec![0; sent.len()];
    let message = if protocol == Protocol::TCP {
        sent.len()
    } else {
        32 << 10
    };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            sent.chunks(message)
                .try_for_each(|chunk| sender.write_all(chunk))
        });
        receiver
            .read_exact(&mut arrived)
            .context("the stream stands still")
    })?;
    ensure!(arrived == sent, "other bytes have arrived");
    for (host, before) in hosts.iter().zip(&before) {
        let mut counted = Counters::of(host)?.since(before);
        counted.retain(|name, _| {
            ["malformed", "oversized", "bad-offload", "inject-failed"]
                .iter()
                .any(|why| name.contains(why))
        });
        ensure!(
            counted.is_empty(),
            "{} has dropped frames: {counted:?}",
            host.name()
        );
    }
    Ok(())
}

/// A socket that sends with UDP GSO (`UDP_SEGMENT`), and the socket that it sends to.
fn udp_pair(from: &Container, to: &Container, address: IpAddr) -> Result<(UdpSocket, UdpSocket)> {
    let receiver = to.netns().run(|| Ok(UdpSocket::bind((address, 0))?))?;
    receiver.set_read_timeout(Some(LIMIT))?;
    let sender = from
        .netns()
        .run(|| Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?))?;
    setsockopt(&sender, sockopt::UdpGsoSegment, &SEGMENT.into())?;
    sender.connect(receiver.local_addr()?)?;
    Ok((sender, receiver))
}

fn udp_in_large_chunks(from: &Container, to: &Container, address: IpAddr) -> Result<()> {
    let (sender, receiver) = udp_pair(from, to, address)?;
    let (chunk, mut buffer) = (pattern(12_345), [0; 2000]);
    for _ in 0..20 {
        sender.send(&chunk)?;
        for datagram in chunk.chunks(SEGMENT.into()) {
            let length = receiver
                .recv(&mut buffer)
                .context("a datagram is missing")?;
            ensure!(
                buffer[..length] == *datagram,
                "another datagram has arrived"
            );
        }
    }
    Ok(())
}

#[test]
fn udp_and_sctp_gso_packets_arrive() -> Result<()> {
    on_sleeve(|hosts, from, to| {
        udp_in_large_chunks(from, to, to.address().into())?;
        let sctp = Protocol::from(libc::IPPROTO_SCTP);
        if is_supported(Socket::new(Domain::IPV4, Type::STREAM, Some(sctp)).context("SCTP"))? {
            stream(hosts, [from, to], to.address().into(), sctp).context("SCTP")?;
        }
        Ok(())
    })
}

#[test]
fn tcp_and_udp_flow_in_tunnels_between_containers() -> Result<()> {
    let tunnels = [
        "vxlan id 7 dstport 4789 udpcsum",
        "vxlan id 8 dstport 8472 noudpcsum",
        "geneve id 9",
        "gre csum",
        "ipip",
    ];
    on_sleeve(|hosts, from, to| {
        for (number, tunnel) in (0..).zip(tunnels) {
            let inner = |end| IpAddr::from([192, 168, number, end]);
            let make = |here: &Container, there: &Container, end| {
                let remote = there.address();
                here.netns().ip(&format!(
                    "link add inner{number} up mtu 1300 type {tunnel} remote {remote}"
                ))?;
                here.netns()
                    .ip(&format!("addr add {}/24 dev inner{number}", inner(end)))
            };
            // Weft itself needs VXLAN, so that is never left out.
            if is_supported(make(from, to, 1))? || tunnel.starts_with("vxlan") {
                make(to, from, 2)?;
                stream(hosts, [from, to], inner(2), Protocol::TCP).context(tunnel)?;
                udp_in_large_chunks(from, to, inner(2)).context(tunnel)?;
            }
        }
        Ok(())
    })
}

/// Linux offloads no checksum of an experimental protocol (RFC 3692). For TCP and UDP, recent
/// kernels correct the header themselves.
#[test]
fn a_forged_offload_is_dropped_and_counted() -> Result<()> {
    const EXPERIMENTAL: u8 = 253;
    on_sleeve(|hosts, from, to| {
        let sniffer = Sniffer::start(to.netns(), b"forged")?;
        let [own, other] = [from, to].map(|end| frames::mac_of(end.netns(), "eth0"));
        let [source, target] = [from, to].map(|end| SocketAddrV4::new(end.address(), 80));
        let mut forged = frames::datagram(other?, own?, source, target, b"forged");
        forged[23..26].copy_from_slice(&[EXPERIMENTAL, 0, 0]);
        let checksum = frames::checksum(&forged[14..34]);
        forged[24..26].copy_from_slice(&checksum);
        let before = Counters::of(&hosts[0])?;
        from.netns().run(|| {
            let socket = frames::open("eth0")?;
            weft_tests::sys::enable_vnet_header(&socket)?;
            let header = [1, 0, 0, 0, 0, 0, 34, 0, 2, 0];
            Ok(nix::unistd::write(
                &socket,
                &[&header, &forged[..]].concat(),
            )?)
        })?;

        deadline::until_true("the drop is counted", LIMIT, || {
            let counted = Counters::of(&hosts[0])?.since(&before);
            Ok(counted.keys().any(|name| name.contains("bad-offload")))
        })?;
        ensure!(sniffer.finish()?.marked == 0);
        Ok(())
    })
}

/// With BIG TCP, a segment may be longer than 64 KiB.
#[test]
fn big_tcp_flows() -> Result<()> {
    on_sleeve(|hosts, from, to| {
        for (end, (host, container)) in (1..).zip(hosts.iter().zip([from, to])) {
            host.expect(&["attach", "--no-spoof-check", container.netns().name()])?;
            container.netns().run(|| {
                Ok(std::fs::write(
                    "/proc/sys/net/ipv6/conf/eth0/disable_ipv6",
                    "0",
                )?)
            })?;
            container
                .netns()
                .ip(&format!("addr add fd00:7::{end}/64 dev eth0 nodad"))?;
        }
        from.netns().ip("link set eth0 gso_max_size 185000")?;
        stream(hosts, [from, to], "fd00:7::2".parse()?, Protocol::TCP)
    })
}

/// Guides for VPN gateways recommend this setting for all interfaces.
#[test]
fn gro_fraglist_packets_arrive() -> Result<()> {
    on_sleeve(|hosts, from, to| {
        let links = weft_tests::kernel::links(hosts[0].netns())?;
        let port = links
            .keys()
            .find(|name| name.starts_with("wv"))
            .context("no port")?;
        ethtool(
            hosts[0].netns(),
            &format!("-K {port} gro on rx-gro-list on rx-udp-gro-forwarding on"),
        )?;
        ethtool(from.netns(), "-K eth0 tso off tx-udp-segmentation off")?;
        udp_in_large_chunks(from, to, to.address().into())?;
        stream(hosts, [from, to], to.address().into(), Protocol::TCP)
    })
}

/// Linux before 6.2 cannot hand these frames to the router.
#[test]
fn an_offload_that_is_switched_on_later_ends_no_capture() -> Result<()> {
    on_sleeve(|hosts, from, to| {
        let (sender, _receiver) = udp_pair(from, to, to.address().into())?;
        // A router that runs would switch it off again.
        hosts[0].freeze()?;
        ethtool(hosts[0].netns(), "-K weft-sl tx-udp-segmentation on")?;
        (0..10).try_for_each(|_| sender.send(&[0; 12_000]).map(drop))?;
        hosts[0].thaw()?;
        wait_reaches(from.netns(), to.address(), LIMIT).map(drop)
    })
}
