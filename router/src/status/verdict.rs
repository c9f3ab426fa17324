//! `weft policy test`: resolves the names in the question, follows each connection, and sums up the
//! outcomes.

mod hosts;
mod path;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use weft_api::{ApiError, PolicyVerdict};
use weft_policy::{Connection, Protocol};

use super::Overview;
use crate::policy::Workloads;
use path::Tracer;

/// The most pairs of containers that one question evaluates, because the control plane waits for
/// it.
const PAIR_LIMIT: usize = 1024;

/// Says whether a connection is allowed. If a name or a VIP has several containers, it must be
/// allowed for all of them. Also returns the addresses whose hosts enforce the verdict, so that the
/// caller can check that they have the current policies.
pub(crate) fn evaluate(
    overview: &Overview<'_>,
    from: &str,
    to: &str,
    port: &str,
) -> Result<(PolicyVerdict, Vec<IpAddr>), ApiError> {
    let port = parse(port)?;
    let tracer = Tracer::new(overview);
    let mut outcomes = Vec::new();
    for (client, server) in pairs(overview, from, to)? {
        let dialled = Connection {
            client,
            server,
            port,
        };
        for outcome in tracer.follow(dialled)? {
            outcomes.push((dialled, outcome));
        }
        check_count(outcomes.len())?;
    }

    let denied: Vec<_> = outcomes
        .iter()
        .filter(|(_, outcome)| outcome.denial.is_some())
        .collect();
    // One outcome is explained: the first denial, if there is any.
    let Some((dialled, example)) = denied.first().copied().or(outcomes.first()) else {
        return Err(ApiError::usage(format!(
            "{from} and {to} have no addresses of the same IP version"
        )));
    };
    let connection = example.connection;
    let Connection { client, server, .. } = connection;
    let reason = example.denial.as_deref().unwrap_or("allowed");

    let mut lines = Vec::new();
    if !denied.is_empty() && denied.len() < outcomes.len() {
        lines.push(format!(
            "denied for {} of {} pairs of containers",
            denied.len(),
            outcomes.len()
        ));
        lines.push(format!("{client} to {server}: {reason}"));
    } else {
        lines.push(reason.to_owned());
        if connection != *dialled {
            let translated = destination(connection);
            lines.push(format!("the policies see {client} to {translated}"));
        }
    }
    if !denied.is_empty() {
        let ends = [client, server].map(|end| overview.names.at(end));
        for container in ends.into_iter().flatten() {
            lines.extend(overview.policies.image_label_notes(container));
        }
    }
    if tracer.may_be_external_service(connection) {
        lines.push(format!(
            "if {to} is the external IP of a service, test one of its pods instead"
        ));
    }

    let verdict = PolicyVerdict {
        allowed: denied.is_empty(),
        reason: lines.join("\n"),
        lagging: Vec::new(),
    };
    let deciding: BTreeSet<IpAddr> = outcomes
        .into_iter()
        .flat_map(|(_, outcome)| outcome.deciding)
        .collect();
    Ok((verdict, deciding.into_iter().collect()))
}

/// Returns the addresses of each client and server that the two words stand for.
fn pairs(overview: &Overview<'_>, from: &str, to: &str) -> Result<Vec<(IpAddr, IpAddr)>, ApiError> {
    let resolved = overview.policies.resolved();
    let pods = overview.policies.pods();
    let workloads = Workloads::new(
        overview.snapshot,
        overview.names,
        overview.others,
        overview.settings,
    );
    let clients = resolved.addresses_called(from, &workloads, pods)?;
    let servers = resolved.addresses_called(to, &workloads, pods)?;
    check_count(clients.len() * servers.len())?;
    for address in clients.iter().chain(&servers).flatten() {
        if let Some(pod) = pods.unleased_pod(*address)
            && workloads.is_outside(*address)
        {
            return Err(ApiError::failed(format!(
                "no verdict: the pod {pod} is on another network, where Weft enforces no policy; \
                 see `weft status` on its node"
            )));
        }
    }

    let mut pairs = Vec::new();
    for client in &clients {
        for server in &servers {
            pairs.extend(same_family(client, server));
        }
    }
    let mut pairs = one_for_each_container(pairs, overview);
    if pairs.len() > 1 {
        // If both names cover the same replicas, skip each one's connection to itself.
        pairs.retain(|(client, server)| client != server);
    }
    Ok(pairs)
}

/// Keeps one pair for two containers with several networks: the client's first address, and the
/// server's first that the networks let it reach.
fn one_for_each_container(
    pairs: Vec<(IpAddr, IpAddr)>,
    overview: &Overview<'_>,
) -> Vec<(IpAddr, IpAddr)> {
    let identify = |address| {
        let named = overview.names.at(address).map(|one| &one.named);
        let id = named.and_then(|named| Some((named.peer, named.registration.container.as_ref()?)));
        let position = named.map(|named| named.registration.position());
        (id.ok_or(address), position)
    };
    let mut best = BTreeMap::new();
    for (client, server) in pairs {
        let [(from, client_position), (to, server_position)] = [client, server].map(identify);
        let connection = Connection {
            client,
            server,
            port: None,
        };
        let is_denied = overview
            .policies
            .resolved()
            .between_networks(connection)
            .is_some();
        let candidate = (
            (is_denied, client_position, server_position),
            (client, server),
        );
        let known = best.entry((from, to)).or_insert(candidate);
        *known = candidate.min(*known);
    }
    best.into_values().map(|(_, pair)| pair).collect()
}

fn check_count(pairs: usize) -> Result<(), ApiError> {
    if pairs > PAIR_LIMIT {
        return Err(ApiError::usage(
            "these are too many containers; specify the IP address of one",
        ));
    }
    Ok(())
}

/// Returns the server's address, with the port if there is one.
fn destination(Connection { server, port, .. }: Connection) -> String {
    match port {
        Some((_, port)) => SocketAddr::new(server, port).to_string(),
        None => server.to_string(),
    }
}

/// Returns the first address of a client for which the server has one of the same IP version, and
/// that address.
fn same_family(client: &BTreeSet<IpAddr>, server: &BTreeSet<IpAddr>) -> Option<(IpAddr, IpAddr)> {
    client.iter().find_map(|from| {
        let to = server.iter().find(|to| to.is_ipv4() == from.is_ipv4())?;
        Some((*from, *to))
    })
}

/// Parses `80`, `53/udp` or `icmp`. The last has no port, and is `None`.
fn parse(text: &str) -> Result<Option<(Protocol, u16)>, ApiError> {
    if text.eq_ignore_ascii_case("icmp") {
        return Ok(None);
    }
    let (port, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = Protocol::ALL
        .into_iter()
        .find(|known| known.as_str().eq_ignore_ascii_case(protocol));
    let port = port.parse().ok().filter(|port| *port != 0);
    let both = protocol.zip(port).map(Some);
    both.ok_or_else(|| {
        ApiError::usage(format!(
            "invalid port {text}; expected a value such as 80, 53/udp, 9/sctp or icmp"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_may_name_its_protocol() {
        assert_eq!(parse("80").unwrap(), Some((Protocol::Tcp, 80)));
        assert_eq!(parse("53/UDP").unwrap(), Some((Protocol::Udp, 53)));
        assert_eq!(parse("icmp").unwrap(), None);
        for wrong in ["", "0", "http", "80/", "80/icmp", "65536", "-1"] {
            assert!(
                parse(wrong).unwrap_err().message.contains("53/udp"),
                "{wrong}"
            );
        }
    }
}
