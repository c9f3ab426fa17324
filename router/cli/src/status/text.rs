//! The sections of `weft status` as text tables.

use std::collections::BTreeMap;

use weft_api::{Attachment, Connection, Datapath, Direction, Duplicate, Endpoint, Peer, Status};

use crate::table::{Table, spaced};

/// The placeholder for an empty cell.
pub(super) const NOTHING: &str = "-";

/// Formats name-value pairs, one per line.
fn list<T: ToString>(pairs: impl IntoIterator<Item = (T, String)>) -> String {
    let mut list = Table::list();
    for (name, value) in pairs {
        list.row([name.to_string(), value]);
    }
    list.render(&[])
}

/// Formats table footnotes from (row name, note) pairs. Rows with the same note share a line.
pub(super) fn notes(notes: impl Iterator<Item = (String, String)>) -> String {
    let mut names: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, note) in notes {
        names.entry(note).or_default().push(name);
    }
    if names.is_empty() {
        return String::new();
    }
    let rows = names
        .into_iter()
        .map(|(note, names)| (names.join(", "), note));
    format!("\n{}", list(rows))
}

/// Returns a footnote for each peer that should have a direct path, but is relayed.
pub(super) fn relay_notes(status: &Status) -> impl Iterator<Item = (String, String)> {
    status.peers.iter().filter_map(|peer| {
        let reason = peer.relay_reason.as_ref()?;
        Some((peer.nickname.clone(), format!("relayed: {reason}")))
    })
}

/// Formats the table of connections, with footnotes that explain each connection's datapath or
/// failure.
pub(super) fn connections(status: &Status) -> String {
    if status.connections.is_empty() {
        return none("connections");
    }
    let mut connections: Vec<&Connection> = status.connections.iter().collect();
    connections.sort_by_key(|connection| (connection.nickname.is_none(), &connection.nickname));
    let mut table = Table::new(["PEER", "ADDRESS", "STATE", "DATAPATH", "PATH MTU", "RTT"]);
    for connection in &connections {
        let arrow = match connection.direction {
            Direction::Outbound => "→",
            Direction::Inbound => "←",
            Direction::Unknown => "?",
        };
        // A target may be a host name, so add the IP address that the session uses.
        let address = match &connection.remote {
            Some(remote) if !connection.address.ends_with(remote) => {
                format!("{} ({remote})", connection.address)
            }
            Some(_) | None => connection.address.clone(),
        };
        table.row([
            or_nothing(connection.nickname.as_ref()),
            format!("{arrow} {address}"),
            connection.state.to_string(),
            or_nothing(connection.datapath),
            or_nothing(connection.mtu),
            or_nothing(connection.rtt_us.map(rtt_column)),
        ]);
    }

    let reasons = connections.into_iter().filter_map(|connection| {
        let name = connection.nickname.as_ref().unwrap_or(&connection.address);
        Some((name.clone(), reason(connection)?))
    });
    table.render(&["PATH MTU", "RTT"]) + &notes(reasons)
}

/// Describes why the datapath was chosen, the last error, and the time of the next retry.
fn reason(connection: &Connection) -> Option<String> {
    let retry = connection
        .retry_in_ms
        .map(|retry| format!("retry in {}.{} s", retry / 1000, retry % 1000 / 100));
    let parts: Vec<String> = [connection.reason.clone(), connection.error.clone(), retry]
        .into_iter()
        .flatten()
        .collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// Returns the nickname of a peer, or its peer name if it is unknown.
fn nickname<'a>(status: &'a Status, name: &'a str) -> &'a str {
    let peer = status.peers.iter().find(|peer| peer.name == name);
    peer.map_or(name, |peer| &peer.nickname)
}

/// Returns the nicknames of the relays on the path to a peer.
pub(crate) fn relays(status: &Status, peer: &Peer) -> Vec<String> {
    peer.path
        .iter()
        .map(|name| nickname(status, name).to_owned())
        .collect()
}

/// Formats the table of all hosts, with the datapath or the relay to each. This host comes first,
/// and then the peers with the worst problems.
pub(super) fn peers(status: &Status) -> String {
    let mut peers: Vec<_> = status.peers.iter().collect();
    let worst = |peer: &Peer| peer.problems.iter().map(|problem| problem.severity).max();
    peers.sort_by_key(|peer| (std::cmp::Reverse(worst(peer)), &peer.nickname));
    let mut table = Table::new([
        "NICKNAME", "ID", "ADDRESS", "ROLE", "SITE", "PATH", "VERSION",
    ]);
    let mut legend = "";
    let mut address = |all: &[std::net::IpAddr], is_exposed: bool| match all.first() {
        Some(address) if !is_exposed => {
            legend =
                "\n  An address in parentheses is not exposed, and accepts no new connections.\n";
            format!("({address})")
        }
        first => or_nothing(first),
    };
    let own = &status.peer;
    table.row([
        own.nickname.clone(),
        own.name.clone(),
        address(&own.bridge_addresses, !status.exposed.is_empty()),
        own.role.to_string(),
        own.site.clone(),
        "local".to_owned(),
        status.version.clone(),
    ]);
    for peer in &peers {
        let path = match &peer.via {
            _ if !peer.reachable => "none".to_owned(),
            Some(relay) => format!("via {}", nickname(status, relay)),
            None => or_nothing(peer.datapath),
        };
        table.row([
            peer.nickname.clone(),
            peer.name.clone(),
            address(&peer.bridge_addresses, peer.exposed),
            peer.role.to_string(),
            peer.site.clone(),
            path,
            or_nothing(peer.version.as_ref()),
        ]);
    }
    if peers.iter().all(|peer| peer.site == own.site) {
        table.hide(&["SITE"]);
    }
    table.render(&[]) + legend + &peer_notes(status, &peers) + &remote_sites(status, &peers)
}

/// Formats the footnotes of the table of peers.
fn peer_notes(status: &Status, peers: &[&Peer]) -> String {
    let mut footnotes = Vec::from_iter(relay_notes(status));
    for peer in peers {
        if !peer.problems.is_empty() {
            let codes = Vec::from_iter(peer.problems.iter().map(|problem| problem.code.as_str()));
            let note = format!("reports {}", codes.join(", "));
            footnotes.push((peer.nickname.clone(), note));
        }
        if !peer.reachable && peer.datapath.is_some_and(Datapath::is_kernel) {
            let note = "its router is unreachable; the kernel datapath to its host is still up";
            footnotes.push((peer.nickname.clone(), note.to_owned()));
        }
    }
    notes(footnotes.into_iter())
}

/// Formats the paths to peers in other sites, with their gateways and link quality.
fn remote_sites(status: &Status, peers: &[&Peer]) -> String {
    let mut peers = peers
        .iter()
        .filter(|peer| peer.site != status.peer.site && peer.datapath.is_some())
        .peekable();
    if peers.peek().is_none() {
        return String::new();
    }
    let mut table = Table::new([
        "OTHER SITES",
        "DATAPATH",
        "GATEWAYS",
        "PATH MTU",
        "LOSS",
        "RTT",
    ]);
    for peer in peers {
        table.row([
            peer.nickname.clone(),
            or_nothing(peer.datapath),
            cell(relays(status, peer).join(", ")),
            or_nothing(peer.mtu),
            or_nothing(peer.loss.map(|share| format!("{:.0} %", share * 100.0))),
            or_nothing(peer.rtt_us.map(rtt_column)),
        ]);
    }
    format!("\n{}", table.render(&["PATH MTU", "LOSS", "RTT"]))
}

/// Formats the IPAM state and the number of addresses that each peer owns.
pub(super) fn ipam(status: &Status) -> String {
    let ipam = &status.ipam;
    let mut lines = vec![("State", ipam.state.to_string())];
    if let Some(reason) = &ipam.reason {
        lines.push(("Reason", reason.clone()));
    }
    if let Some(range) = &ipam.range {
        lines.push(("Range", range.to_string()));
        lines.push(("Owned here", ipam.owned.to_string()));
        lines.push(("Used here", ipam.used.to_string()));
        if ipam.unowned > 0 {
            lines.push(("Without owner", ipam.unowned.to_string()));
        }
    }
    let mut text = list(lines);
    if !ipam.owners.is_empty() {
        text.push('\n');
        text.push_str(&owners(status));
    }
    if !ipam.duplicates.is_empty() {
        text.push('\n');
        text.push_str(&duplicates(&ipam.duplicates));
    }
    text
}

fn duplicates(duplicates: &[Duplicate]) -> String {
    let mut table = Table::new(["DUPLICATE", "KEPT BY", "LOST BY", "SETTLEMENT", "ENDED"]);
    for duplicate in duplicates {
        table.row([
            duplicate.address.to_string(),
            duplicate.winner.clone(),
            duplicate.loser.clone(),
            duplicate.settlement.as_str().to_owned(),
            yes(duplicate.ended).to_owned(),
        ]);
    }
    table.render(&[])
}

fn owners(status: &Status) -> String {
    let mut owners: Vec<_> = status.ipam.owners.iter().collect();
    owners.sort_by_key(|owner| &owner.nickname);
    let all: u64 = owners.iter().map(|owner| owner.addresses).sum();
    let mut table = Table::new(["NICKNAME", "ID", "ADDRESSES", "SHARE", "REACHABLE"]);
    for owner in owners {
        let per_mille = u128::from(owner.addresses) * 1000 / u128::from(all.max(1));
        table.row([
            cell(owner.nickname.clone()),
            owner.peer.clone(),
            owner.addresses.to_string(),
            format!("{}.{} %", per_mille / 10, per_mille % 10),
            yes(owner.reachable).to_owned(),
        ]);
    }
    table.render(&["ADDRESSES", "SHARE"])
}

/// Formats the addresses that the router dials, one per line.
pub(super) fn targets(status: &Status) -> String {
    if status.targets.is_empty() {
        return none("targets");
    }
    status
        .targets
        .iter()
        .map(|target| format!("  {target}\n"))
        .collect()
}

/// Formats the network namespaces attached on this host.
pub(super) fn attachments(status: &Status) -> String {
    if status.attachments.is_empty() {
        return none("attachments");
    }
    let (pods, others): (Vec<_>, Vec<_>) = status
        .attachments
        .iter()
        .partition(|attachment| attachment.pod.is_some());
    let (in_docker, namespaces): (Vec<&Attachment>, Vec<_>) =
        others.iter().copied().partition(|one| one.is_docker());

    let mut tables = Vec::new();
    if !namespaces.is_empty() {
        let mut table = Table::new(["ID", "NAMESPACE", "INTERFACE", "NAMES", "ADDRESS", "STATE"]);
        for attachment in namespaces {
            table.row([
                attachment.id.clone(),
                attachment.netns.clone(),
                attachment.interface.clone(),
                cell(attachment.names.join(" ")),
                or_none(&spaced(&attachment.addresses)),
                attachment.state.to_string(),
            ]);
        }
        tables.push(table.render(&[]));
    }
    if !in_docker.is_empty() {
        tables.push(docker_table(in_docker));
    }
    if others
        .iter()
        .any(|attachment| !attachment.labels.is_empty())
    {
        tables.push(label_table(&others));
    }
    if !pods.is_empty() {
        tables.push(pod_table(pods));
    }
    tables.join("\n")
}

/// Formats Docker's containers. Their attachment IDs and namespaces are placeholders, which mean
/// nothing to Docker.
fn docker_table(mut containers: Vec<&Attachment>) -> String {
    containers.sort_by_key(|container| &container.names);
    let mut table = Table::new([
        "DOCKER CONTAINER",
        "NETWORK",
        "ADDRESS",
        "STATE",
        "OTHER NAMES",
    ]);
    for container in containers {
        let kind = if container.is_private {
            " (private)"
        } else {
            ""
        };
        table.row([
            container.display_name(),
            or_nothing(
                container
                    .network
                    .as_ref()
                    .map(|name| format!("{name}{kind}")),
            ),
            or_none(&spaced(&container.addresses)),
            container.state.to_string(),
            // The first name is the display name.
            or_nothing(container.names.get(1..).map(|others| others.join(" "))),
        ]);
    }
    table.render(&[])
}

/// Formats one row per label.
fn label_table(attachments: &[&Attachment]) -> String {
    let mut table = Table::new(["CONTAINER", "LABEL"]);
    for attachment in attachments {
        for (key, value) in &attachment.labels {
            table.row([attachment.display_name(), format!("{key}={value}")]);
        }
    }
    table.render(&[])
}

/// Formats the named containers and their hosts. One that is out of rotation cannot serve, so DNS
/// and VIPs avoid it.
pub(super) fn names(containers: &[Endpoint]) -> String {
    if containers.is_empty() {
        return none("named containers");
    }
    let mut table = Table::new(["NAMES", "ADDRESS", "HOST", "OUT OF ROTATION"]);
    for container in containers {
        table.row([
            container.names.join(" "),
            spaced(&container.addresses),
            container.nickname.clone(),
            or_nothing(container.out_of_rotation),
        ]);
    }
    if containers
        .iter()
        .all(|container| container.out_of_rotation.is_none())
    {
        table.hide(&["OUT OF ROTATION"]);
    }
    table.render(&[])
}

/// Formats the table of Kubernetes pods. Sandbox IDs are shortened to 12 digits, a form that
/// runtime tools accept.
fn pod_table(mut pods: Vec<&Attachment>) -> String {
    let name = |attachment: &Attachment| {
        attachment
            .pod
            .as_ref()
            .map(|pod| (pod.namespace.clone(), pod.name.clone()))
            .unwrap_or_default()
    };
    pods.sort_by_key(|pod| name(pod));
    let mut table = Table::new(["POD NAMESPACE", "POD", "ADDRESS", "STATE", "SANDBOX"]);
    for pod in pods {
        let (namespace, pod_name) = name(pod);
        table.row([
            namespace,
            pod_name,
            or_none(&spaced(&pod.addresses)),
            pod.state.to_string(),
            pod.id.chars().take(12).collect(),
        ]);
    }
    table.render(&[])
}

/// Formats an RTT at a fixed width, so that columns do not shift in `weft status -w`.
pub(super) fn rtt_column(microseconds: u64) -> String {
    format!("{:>7}", round_trip(microseconds))
}

/// Formats an RTT: `0.21 ms`, `3.4 ms`, `120 ms`.
pub(crate) fn round_trip(microseconds: u64) -> String {
    match microseconds {
        0..1_000 => format!("0.{:02} ms", microseconds / 10),
        1_000..10_000 => format!("{}.{} ms", microseconds / 1_000, microseconds % 1_000 / 100),
        _ => format!("{} ms", microseconds / 1_000),
    }
}

fn yes(value: bool) -> &'static str {
    if value { "yes" } else { "no" }
}

pub(crate) fn or_nothing(value: Option<impl ToString>) -> String {
    value.map_or_else(|| NOTHING.to_owned(), |value| value.to_string())
}

/// Returns the text, or the placeholder if it is empty.
fn cell(text: String) -> String {
    if text.is_empty() {
        NOTHING.to_owned()
    } else {
        text
    }
}

fn or_none(text: &str) -> String {
    if text.is_empty() {
        "none".to_owned()
    } else {
        text.to_owned()
    }
}

fn none(what: &str) -> String {
    format!("  no {what}\n")
}

#[cfg(test)]
pub(super) mod tests;
