//! Finds the ports that Docker publishes, but whose traffic does not reach the server.
//!
//! A server that listens only on a loopback address gets nothing.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use weft_api::{Attachment, Client, Code, Finding, Request, Response, Status};

use super::docker::inside;

/// The states in `/proc/net/tcp` and `/proc/net/udp` of a socket that waits for clients:
/// `TCP_LISTEN`, and `TCP_CLOSE` for an unconnected UDP socket.
const LISTENING: [&str; 2] = ["0A", "07"];

/// Reports each published port whose server listens only where Docker does not forward it.
pub(super) fn missed_ports(client: &Client, status: &Status) -> Vec<Finding> {
    let ports = client.call(&Request::DockerPorts);
    let namespaces = client.call(&Request::DockerNamespaces);
    let (Ok(Response::DockerPorts(ports)), Ok(Response::DockerNamespaces(namespaces))) =
        (ports, namespaces)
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
        for path in paths {
            if let Some(missed) = inside(path, attachment, |_| Some(check_ports(attachment, ports)))
            {
                findings.extend(missed);
                break;
            }
        }
    }
    findings
}

/// Runs in the container's network namespace. A port is
/// `ADDRESS:HOST_PORT:CONTAINER_PORT/PROTOCOL`.
fn check_ports(attachment: &Attachment, ports: &[String]) -> Vec<Finding> {
    let tcp = listeners("tcp");
    let udp = listeners("udp");
    // Docker lists a port once for each IP version.
    let container_ports: BTreeSet<&str> = ports
        .iter()
        .filter_map(|port| port.rsplit(':').next())
        .collect();

    let mut findings = Vec::new();
    for inner in container_ports {
        let (port, listeners) = match inner.split_once('/') {
            Some((port, "tcp")) => (port, &tcp),
            Some((port, "udp")) => (port, &udp),
            _ => continue,
        };
        let bound: Vec<IpAddr> = listeners
            .iter()
            .filter(|listener| port.parse() == Ok(listener.port()))
            .map(SocketAddr::ip)
            .collect();
        if let Some(first) = bound.first()
            && bound.iter().all(IpAddr::is_loopback)
        {
            findings.push(missed_port(attachment, inner, *first));
        }
    }
    findings
}

fn missed_port(attachment: &Attachment, port: &str, bound: IpAddr) -> Finding {
    let name = attachment.display_name();
    let message = format!(
        "the published port {port} of {name} misses its server, which listens only on {bound}"
    );
    let remedy = "let the server listen on 0.0.0.0";
    Finding::warning(Code::PublishedPortMissed, name, message, remedy)
}

/// Returns the listening IPv4 and IPv6 sockets of a protocol in this thread's network namespace.
fn listeners(protocol: &str) -> Vec<SocketAddr> {
    let mut listeners = Vec::new();
    for suffix in ["", "6"] {
        let path = format!("/proc/thread-self/net/{protocol}{suffix}");
        let table = std::fs::read_to_string(path).unwrap_or_default();
        listeners.extend(table.lines().filter_map(parse_listener));
    }
    listeners
}

/// Parses a row of a socket table; `None` unless the socket listens.
fn parse_listener(line: &str) -> Option<SocketAddr> {
    let [_, local, _, state, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else {
        return None;
    };
    if !LISTENING.contains(&state) {
        return None;
    }
    crate::ports::parse_address(local)
}
