//! `weft capture`: captures container traffic before encryption and after decryption.
//!
//! Every frame crosses the local bridge, whichever datapath it takes, so the CLI captures on the
//! bridge itself, or on the host veth of one container. No frame comes through the router, which
//! only supplies the names of the bridge, the containers and the peers.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::Context as _;
use etherparse::{
    ArpOperation, EtherType, Icmpv4Type, LaxPacketHeaders, LinkHeader, NetHeaders, TcpHeader,
    TransportHeader,
};
use weft_api::{ApiError, Attachment, Request, Response, Status};
use weft_fastpath::{BridgeName, PortId};

use super::{Context, args::Capture, error::CliError, status};
use crate::{
    exit_code::ExitCode,
    io::sniffer::{self, Sniffer},
};

/// A pcap filter that excludes the ARP probes with which routers test their VXLAN paths. Their
/// target is the dummy address of RFC 7600 (`PROBE_ADDRESS` in `weft-fastpath`).
const NO_PROBES: &str = "not arp host 192.0.0.8";

pub(super) fn run(context: &mut Context<'_>, arguments: &Capture) -> Result<ExitCode, CliError> {
    let given = arguments.filter.join(" ");
    if !given.is_empty() {
        sniffer::check(&given)
            .map_err(|error| CliError::Usage(format!("invalid filter '{given}': {error}")))?;
    }

    let status = status::get(context)?;
    let interface = match &arguments.container {
        None => status.bridge,
        Some(name) => host_veth(&status, name)?,
    };
    let mut filter = format!("({NO_PROBES})");
    if let Some(peer) = &arguments.peer {
        filter.push_str(&format!(" and ({})", peer_filter(context, peer)?));
    }
    if !given.is_empty() {
        filter.push_str(&format!(" and ({given})"));
    }

    let mut sniffer = Sniffer::open(&interface, &filter)
        .with_context(|| format!("cannot capture on {interface}"))?;
    let limit = arguments.count.unwrap_or(u64::MAX);
    if limit == u64::MAX {
        context
            .output
            .progress(&format!("Capturing on {interface}; press Ctrl-C to stop"));
    }
    match &arguments.write {
        Some(file) => {
            let saved = sniffer
                .save(file, limit)
                .with_context(|| format!("cannot write {}", file.display()))?;
            // With `-`, stdout carries the pcap stream, which a summary would corrupt.
            if file.as_os_str() != "-" {
                context
                    .output
                    .text(&format!("{saved} frames written to {}\n", file.display()))?;
            }
        }
        None => {
            let output = &mut context.output;
            let mut result = Ok(());
            sniffer
                .read(limit, &mut |age, frame, length| {
                    result = output.text(&line(age, frame, length));
                    result.is_ok() && !output.is_closed()
                })
                .context("capture failed")?;
            result?;
        }
    }
    Ok(ExitCode::Done)
}

/// Finds the container with this name, ID, network namespace or IP address. A pod's name may lack
/// its namespace.
fn find<'a>(attachments: &'a [Attachment], name: &str) -> Result<&'a Attachment, CliError> {
    let path_suffix = format!("/{name}");
    let is_named = |one: &&Attachment| {
        let has_address = one
            .addresses
            .iter()
            .any(|address| name.parse() == Ok(address.addr()));
        let has_name = one.names.iter().any(|own| own == name);
        has_name
            || one.id == name
            || one.netns == name
            || one.netns.ends_with(&path_suffix)
            || has_address
            || one.pod.as_ref().is_some_and(|pod| pod.to_string() == name)
    };
    if let Some(found) = attachments.iter().find(is_named) {
        return Ok(found);
    }

    let mut pods = attachments.iter().filter_map(|one| {
        let pod = one.pod.as_ref().filter(|pod| pod.name == name)?;
        Some((pod, one))
    });
    let Some((pod, found)) = pods.next() else {
        let text = format!("no local container named {name}; see `weft status attachments`");
        return Err(ApiError::failed(text).into());
    };
    if let Some((other, _)) = pods.find(|(other, _)| *other != pod) {
        return Err(CliError::Usage(format!(
            "several local pods are named {name}; specify one, such as {pod} or {other}"
        )));
    }
    Ok(found)
}

/// Returns the host veth of the container that [`find`] finds.
fn host_veth(status: &Status, name: &str) -> Result<String, CliError> {
    let found = find(&status.attachments, name)?;
    let bridge: BridgeName = status
        .bridge
        .parse()
        .context("the router reported an invalid bridge name")?;
    let port = PortId::new(&found.id, &found.interface)
        .context("the router reported an invalid attachment")?;
    Ok(bridge.host_veth(&port))
}

/// Returns a pcap filter that matches the MAC addresses of all containers on a peer.
fn peer_filter(context: &Context<'_>, peer: &str) -> Result<String, CliError> {
    let Response::Endpoints(endpoints) = context.call(&Request::Endpoints)? else {
        return Err(CliError::Unexpected);
    };
    let request = Request::PeerResolve {
        name: peer.to_owned(),
    };
    let Response::PeerName(name) = context.call(&request)? else {
        return Err(CliError::Unexpected);
    };
    let behind = endpoints.into_iter().filter(|one| one.peer == name);
    let macs: Vec<String> = behind
        .map(|one| format!("ether host {}", one.mac))
        .collect();
    if macs.is_empty() {
        return Err(ApiError::failed(format!("no containers are known on peer {peer}")).into());
    }
    Ok(macs.join(" or "))
}

/// Formats a frame as one line: relative time, source, destination, protocol and length.
fn line(age: Duration, frame: &[u8], length: u32) -> String {
    format!(
        "{:>11.6}  {}, {length} bytes\n",
        age.as_secs_f64(),
        describe(frame)
    )
}

fn describe(frame: &[u8]) -> String {
    let Ok(headers) = LaxPacketHeaders::from_ethernet(frame) else {
        return "not an Ethernet frame".to_owned();
    };
    let (source, target) = match &headers.net {
        Some(NetHeaders::Arp(arp)) => {
            let Ok(arp) = arp.try_eth_ipv4() else {
                return "ARP, not for IPv4 over Ethernet".to_owned();
            };
            let sender = arp.sender_ipv4_addr();
            let target = arp.target_ipv4_addr();
            return match arp.operation {
                ArpOperation::REQUEST => format!("ARP: who has {target}, tell {sender}"),
                _ => format!("ARP: {sender} is at {}", mac(arp.sender_mac)),
            };
        }
        Some(NetHeaders::Ipv4(ip, _)) => (IpAddr::from(ip.source), IpAddr::from(ip.destination)),
        Some(NetHeaders::Ipv6(ip, _)) => (IpAddr::from(ip.source), IpAddr::from(ip.destination)),
        None => {
            let Some(LinkHeader::Ethernet2(link)) = &headers.link else {
                return "no Ethernet header".to_owned();
            };
            let EtherType(kind) = link.ether_type;
            return format!(
                "{} > {}: type 0x{kind:04x}",
                mac(link.source),
                mac(link.destination)
            );
        }
    };

    let ports = |from: u16, to: u16, what: String| {
        let from = SocketAddr::new(source, from);
        let to = SocketAddr::new(target, to);
        format!("{from} > {to}: {what}")
    };
    match &headers.transport {
        Some(TransportHeader::Udp(udp)) => {
            ports(udp.source_port, udp.destination_port, "UDP".to_owned())
        }
        Some(TransportHeader::Tcp(tcp)) => ports(
            tcp.source_port,
            tcp.destination_port,
            format!("TCP{}", flags(tcp)),
        ),
        Some(TransportHeader::Icmpv4(icmp)) => {
            let kind = if let Icmpv4Type::EchoRequest(_) = icmp.icmp_type {
                " echo request"
            } else if let Icmpv4Type::EchoReply(_) = icmp.icmp_type {
                " echo reply"
            } else {
                ""
            };
            format!("{source} > {target}: ICMP{kind}")
        }
        Some(TransportHeader::Icmpv6(_)) => format!("{source} > {target}: ICMPv6"),
        Some(TransportHeader::Igmp(_)) => format!("{source} > {target}: IGMP"),
        None => format!("{source} > {target}: IP"),
    }
}

fn flags(tcp: &TcpHeader) -> String {
    let flags = [
        (tcp.syn, " SYN"),
        (tcp.ack, " ACK"),
        (tcp.fin, " FIN"),
        (tcp.rst, " RST"),
        (tcp.psh, " PSH"),
    ];
    flags
        .into_iter()
        .filter(|(set, _)| *set)
        .map(|(_, word)| word)
        .collect()
}

fn mac(octets: [u8; 6]) -> String {
    octets.map(|octet| format!("{octet:02x}")).join(":")
}

#[cfg(test)]
mod tests {
    use etherparse::PacketBuilder;

    use super::*;

    #[test]
    fn a_pod_needs_its_namespace_only_if_its_name_is_ambiguous() {
        let pods = [("shop", "db"), ("shop", "web"), ("blog", "db")].map(|(namespace, name)| {
            let pod = serde_json::json!({
                "id": format!("{namespace}-{name}"), "pod": {"namespace": namespace, "name": name},
                "netns": "", "interface": "eth0", "mac": "", "addresses": [], "state": "ok",
            });
            serde_json::from_value::<Attachment>(pod).unwrap()
        });
        let id = |name| find(&pods, name).map(|found| found.id.as_str());
        assert_eq!(id("web").unwrap(), "shop-web");
        assert_eq!(id("blog/db").unwrap(), "blog-db");
        assert!(matches!(id("db"), Err(CliError::Usage(text)) if text.contains("shop/db")));
        assert!(id("blog/web").is_err());
    }

    #[test]
    fn an_ipv6_address_before_a_port_is_in_brackets() {
        let link = PacketBuilder::ethernet2([2; 6], [4; 6]);
        let packet = link.ipv6(1_u128.to_be_bytes(), 2_u128.to_be_bytes(), 64);
        let mut frame = Vec::new();
        packet.udp(4_000, 53).write(&mut frame, &[]).unwrap();
        assert_eq!(describe(&frame), "[::1]:4000 > [::2]:53: UDP");
    }

    #[test]
    fn even_a_truncated_frame_is_described_in_one_line() {
        let link = PacketBuilder::ethernet2([2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 2]);
        let packet = link
            .ipv4([10, 32, 0, 1], [10, 40, 0, 1], 64)
            .tcp(40_000, 80, 1, 1_000)
            .syn();
        let mut frame = Vec::new();
        packet.write(&mut frame, &[]).unwrap();
        let expected = "   1.500000  10.32.0.1:40000 > 10.40.0.1:80: TCP SYN, 54 bytes\n";
        assert_eq!(line(Duration::from_millis(1_500), &frame, 54), expected);
        assert_eq!(describe(&frame[..34]), "10.32.0.1 > 10.40.0.1: IP");
        assert_eq!(
            describe(&frame[..14]),
            "02:00:00:00:00:01 > 02:00:00:00:00:02: type 0x0800"
        );
        assert!((0..frame.len()).all(|end| !describe(&frame[..end]).is_empty()));
    }
}
