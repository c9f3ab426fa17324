//! Finds the ports that Docker publishes in vain.
//!
//! Docker forwards a published port to the container's interface on `docker_gwbridge`. The host
//! name resolves to its address on Weft, so a server that listens on that name gets nothing.

use std::net::IpAddr;

use weft_api::{Attachment, Client, Code, Finding, Request, Response, Status};

use super::docker::inside;

/// The states in `/proc/net/tcp` and `/proc/net/udp` of a socket that waits for clients.
const LISTENING: [&str; 2] = ["0A", "07"];

/// Reports each published port whose server listens only where Docker does not forward it.
pub(super) fn missed_ports(client: &Client, status: &Status) -> Vec<Finding> {
    let answers =
        [Request::DockerPorts, Request::DockerNamespaces].map(|request| client.call(&request));
    let [
        Ok(Response::DockerPorts(ports)),
        Ok(Response::DockerNamespaces(namespaces)),
    ] = answers
    else {
        return Vec::new();
    };
    let mut findings = Vec::new();
    for attachment in &status.attachments {
        let Some((ports, paths)) = ports
            .get(&attachment.id)
            .zip(namespaces.get(&attachment.id))
        else {
            continue;
        };
        let check = |_| Some(check_ports(attachment, ports));
        findings.extend(
            paths
                .iter()
                .find_map(|path| inside(path, attachment, check))
                .into_iter()
                .flatten(),
        );
    }
    findings
}

/// Runs in the container's network namespace. A port is
/// `ADDRESS:HOST_PORT:CONTAINER_PORT/PROTOCOL`.
fn check_ports(attachment: &Attachment, ports: &[String]) -> Vec<Finding> {
    let tables = ["tcp", "udp"].map(|protocol| {
        let read =
            |suffix| std::fs::read_to_string(format!("/proc/thread-self/net/{protocol}{suffix}"));
        (
            protocol,
            listeners(
                &[read(""), read("6")]
                    .map(Result::unwrap_or_default)
                    .concat(),
            ),
        )
    });
    let is_missed = |address: &IpAddr| {
        address.is_loopback()
            || attachment
                .addresses
                .iter()
                .any(|net| net.addr() == *address)
    };
    let check = |inner: &str| {
        let (port, protocol) = inner.split_once('/')?;
        let (_, all) = tables.iter().find(|(known, _)| *known == protocol)?;
        let port: u16 = port.parse().ok()?;
        let mut bound = all
            .iter()
            .filter(|(_, other)| *other == port)
            .map(|(address, _)| address);
        let first = bound.clone().next().filter(|_| bound.all(is_missed))?;
        let name = attachment.display_name();
        let message = format!(
            "the published port {inner} of {name} misses its server, which listens only on {first}"
        );
        let remedy = "let the server listen on 0.0.0.0; for Next.js, set HOSTNAME=0.0.0.0";
        Some(Finding::warning(
            Code::PublishedPortMissed,
            name,
            message,
            remedy,
        ))
    };
    // Docker lists a port once for each IP version.
    let inner: std::collections::BTreeSet<&str> = ports
        .iter()
        .filter_map(|port| port.rsplit(':').next())
        .collect();
    inner.into_iter().filter_map(check).collect()
}

/// Returns the address and the port of each listening socket in the kernel's tables.
fn listeners(tables: &str) -> Vec<(IpAddr, u16)> {
    let parse = |line: &str| {
        let [_, local, _, state, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            return None;
        };
        let (address, port) = local
            .split_once(':')
            .filter(|_| LISTENING.contains(&state))?;
        // The kernel prints an address as 32-bit words in the host's byte order.
        let mut octets = Vec::new();
        for word in address.as_bytes().chunks(8) {
            octets.extend(
                u32::from_str_radix(str::from_utf8(word).ok()?, 16)
                    .ok()?
                    .to_ne_bytes(),
            );
        }
        let address = match <[u8; 4]>::try_from(&octets[..]) {
            Ok(four) => IpAddr::from(four),
            Err(_) => IpAddr::from(<[u8; 16]>::try_from(&octets[..]).ok()?).to_canonical(),
        };
        Some((address, u16::from_str_radix(port, 16).ok()?))
    };
    tables.lines().filter_map(parse).collect()
}
