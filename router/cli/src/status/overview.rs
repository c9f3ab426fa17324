//! The default output of `weft status`: a health summary, problems with advice, and the peers.

use std::collections::{BTreeMap, BTreeSet};

use anstyle::{AnsiColor, Style};
use weft_api::{Datapath, IpamState, Peer, Status};

use super::health;
use super::text::{NOTHING, notes, or_nothing, relay_notes, relays, rtt_column};
use crate::table::{Table, printable, spaced};

/// A peer heard from within this many milliseconds is shown as last seen "now". The value must
/// exceed the ten-second keepalive interval of idle connections.
const NOW_MS: u64 = 20_000;
/// Maximum number of lines in each of the overview's VIP lists (published services and egress IPs).
/// `weft publish` and `weft egress` print the full lists.
const VIP_LINES: usize = 8;
/// Maximum number of lines for per-container drop counters.
const DROP_LINES: usize = 8;
/// Maximum number of peers that get a line each.
const PEER_LINES: usize = 16;

/// Whether the cluster is so large that the overview must summarize to fit one screen.
fn is_brief(status: &Status) -> bool {
    status.peers.len() > PEER_LINES
}

/// Formats the overview.
pub(super) fn overview(status: &Status) -> String {
    let mut text = headline(status);
    let own = if is_brief(status) {
        health::worst_problems(&status.problems)
    } else {
        crate::problems::text(&status.problems)
    };
    let of_peers = health::problems_of_peers(status);
    // The errors of peers come before the warnings of this host.
    let has_error = status.problems.iter().any(weft_api::Problem::is_error);
    let problems = if failing_peers(status) > 0 && !has_error {
        of_peers + &own
    } else {
        own + &of_peers
    };

    if !problems.is_empty() {
        text.push('\n');
        text.push_str(&problems);
    }
    if !status.peers.is_empty() && !is_brief(status) {
        text.push('\n');
        text.push_str(&peers(status));
    }
    text.push('\n');
    text.push_str(&host(status));
    text
}

/// Counts the peers that report an error.
fn failing_peers(status: &Status) -> usize {
    status.peers.iter().filter_map(health::first_error).count()
}

/// Returns the colour and the words of the verdict, such as `is healthy, with 1 warning`.
fn verdict(status: &Status) -> (AnsiColor, String) {
    let errors = status
        .problems
        .iter()
        .filter(|problem| problem.is_error())
        .count();
    let warnings = status.problems.len() - errors;
    let error_text = count(errors, "problem");
    let warning_text = count(warnings, "warning");
    let (colour, own) = match (errors, warnings) {
        (0, 0) => (AnsiColor::Green, "is healthy".to_owned()),
        (0, _) => (
            AnsiColor::Yellow,
            format!("is healthy, with {warning_text}"),
        ),
        (_, 0) => (AnsiColor::Red, format!("has {error_text}")),
        (_, _) => (
            AnsiColor::Red,
            format!("has {error_text} and {warning_text}"),
        ),
    };

    let peers = match failing_peers(status) {
        0 => return (colour, own),
        1 => "1 peer has problems".to_owned(),
        failing => format!("{failing} peers have problems"),
    };
    let conjunction = if errors == 0 { "but" } else { "and" };
    (AnsiColor::Red, format!("{own}, {conjunction} {peers}"))
}

/// Formats the first line: the router's health, and the numbers of peers and containers.
fn headline(status: &Status) -> String {
    let (colour, verdict) = verdict(status);
    let reachable = status
        .peers
        .iter()
        .filter(|peer| !health::is_lost(peer))
        .count();
    let peers = match status.peers.len() {
        0 => "no other peers".to_owned(),
        all if all == reachable => format!("{} reachable", count(all, "peer")),
        all => format!("{reachable} of {} reachable", count(all, "peer")),
    };
    let style = Style::new().bold().fg_color(Some(colour.into()));
    let name = printable(&status.peer.nickname);
    // Count distinct IDs, because a container with several interfaces has several attachments.
    let containers = status
        .attachments
        .iter()
        .map(|attachment| &attachment.id)
        .collect::<BTreeSet<_>>();
    let containers = count(containers.len(), "container");
    format!("{style}{name} {verdict}{style:#}: {peers}, {containers} attached\n")
}

/// Formats a count with a singular or plural noun: `1 peer`, `2 peers`.
fn count(number: usize, what: &str) -> String {
    if number == 1 {
        format!("1 {what}")
    } else {
        format!("{number} {what}s")
    }
}

/// Formats one line per peer, sorted by site (local first) and nickname.
fn peers(status: &Status) -> String {
    let mut peers: Vec<&Peer> = status.peers.iter().collect();
    peers.sort_by_key(|peer| (peer.site != status.peer.site, &peer.site, &peer.nickname));
    let mut table = Table::new([
        "PEER",
        "DATAPATH",
        "RTT",
        "SENT",
        "RECEIVED",
        "LAST CONTACT",
    ]);
    for peer in peers {
        let name = if peer.site == status.peer.site {
            peer.nickname.clone()
        } else {
            format!("{} ({})", peer.nickname, peer.site)
        };
        table.row([
            name,
            datapath(status, peer),
            or_nothing(peer.rtt_us.map(rtt_column)),
            or_nothing(peer.sent_bytes.map(in_column)),
            or_nothing(peer.received_bytes.map(in_column)),
            last_contact(peer),
        ]);
    }
    if status.peers.iter().all(|peer| peer.sent_bytes.is_none()) {
        table.hide(&["SENT", "RECEIVED"]); // The kernel has no per-peer counters for fastpath.
    }
    table.render(&["RTT", "SENT", "RECEIVED"]) + &notes(relay_notes(status))
}

/// Counts the peers by datapath, and names those that are unreachable.
fn peer_summary(status: &Status) -> String {
    let mut lost = BTreeSet::new();
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for peer in &status.peers {
        if health::is_lost(peer) {
            lost.insert(peer.nickname.as_str());
        } else {
            *counts.entry(or_nothing(peer.datapath)).or_default() += 1;
        }
    }

    let mut parts = Vec::new();
    if !lost.is_empty() {
        parts.push(format!("{} unreachable", health::some_of(&lost)));
    }
    for (datapath, number) in counts {
        parts.push(format!("{number} on {datapath}"));
    }
    parts.join("; ")
}

/// Returns the working datapath to a peer, if any. Kernel datapaths can keep forwarding while the
/// peer's router is unreachable; the others cannot.
fn working_datapath(peer: &Peer) -> Option<Datapath> {
    peer.datapath
        .filter(|datapath| peer.reachable || datapath.is_kernel())
}

/// Formats the datapath to a peer with its address or its relays, or `none` if no datapath works.
fn datapath(status: &Status, peer: &Peer) -> String {
    let Some(datapath) = working_datapath(peer) else {
        return "none".to_owned();
    };
    let relays = relays(status, peer);
    // Only a direct path has an address.
    match peer.address {
        Some(address) => format!("{datapath} to {address}"),
        None if relays.is_empty() => datapath.to_string(),
        None => format!("{datapath} via {}", relays.join(", ")),
    }
}

fn last_contact(peer: &Peer) -> String {
    match peer.last_contact_ms {
        None => NOTHING.to_owned(),
        Some(age) if peer.reachable && age < NOW_MS => "now".to_owned(),
        Some(age) => format!("{} ago", duration(age / 1000)),
    }
}

/// Formats the details of this host, and pointers to other commands.
fn host(status: &Status) -> String {
    let mut table = Table::list();
    let mut row = |name: &str, value: String| table.row([name.to_owned(), value]);
    let peer = &status.peer;
    if is_brief(status) {
        row("Peers", peer_summary(status));
    }
    row(
        "Router",
        format!(
            "{}, {}, site {}, weft {}",
            peer.name, peer.role, peer.site, status.version
        ),
    );
    if let Some(id) = &status.cluster_id {
        row("Cluster", id.clone());
    }
    row("Addresses", addresses(status));
    if !status.exposed.is_empty() {
        row("This host", spaced(&status.exposed));
    } else if !peer.bridge_addresses.is_empty() {
        row(
            "This host",
            format!("{}, not exposed", spaced(&peer.bridge_addresses)),
        );
    }
    if !peer.snat_addresses.is_empty() {
        let addresses = spaced(&peer.snat_addresses);
        row(
            "SNAT",
            format!("{addresses}, as which remote backends see containers"),
        );
    }

    let vips = [
        ("Published", "publish", published_lines(status)),
        ("Egress", "egress", egress_lines(status)),
    ];
    for (title, command, lines) in vips {
        if is_brief(status) && lines.len() > 1 {
            row(title, format!("{}; see `weft {command}`", lines.len()));
            continue;
        }
        let more = lines.len().saturating_sub(VIP_LINES);
        for (index, line) in lines.into_iter().take(VIP_LINES).enumerate() {
            row(if index == 0 { title } else { "" }, line);
        }
        if more > 0 {
            row("", format!("and {more} more"));
        }
    }

    if !status.drops.is_empty() {
        let drops: Vec<String> = status
            .drops
            .iter()
            .map(|(reason, count)| format!("{reason} {count}"))
            .collect();
        let total: u64 = status.drops.values().sum();
        row("Dropped", format!("{total} frames: {}", drops.join(", ")));
        if !is_brief(status) {
            for line in container_drops(status) {
                row("", line);
            }
        }
    }
    if let Some(cache) = &status.flow_cache {
        let off = cache.reason.as_ref().map(|reason| format!("off: {reason}"));
        row("Cache", off.unwrap_or_else(|| "on".to_owned()));
    }
    row(
        "More",
        "weft status peers|connections|ipam|attachments, weft doctor".to_owned(),
    );
    table.render(&[])
}

/// Formats the largest drop counters of containers.
fn container_drops(status: &Status) -> Vec<String> {
    let mut all: Vec<_> = status.container_drops.iter().collect();
    all.sort_by_key(|drops| std::cmp::Reverse(drops.frames));
    let largest = all.iter().take(DROP_LINES);
    let mut lines: Vec<String> = largest
        .map(|drops| format!("{}: {} {}", drops.container, drops.reason, drops.frames))
        .collect();
    let more = all.len() - lines.len();
    if more > 0 {
        lines.push(format!("and {more} more in `weft status -o json`"));
    }
    lines
}

fn vip_owner(host: Option<&str>) -> String {
    match host {
        Some(host) => format!("on {host}"),
        None => "no owner".to_owned(),
    }
}

fn published_lines(status: &Status) -> Vec<String> {
    let lines = status.published.iter().map(|line| {
        let idle = match line.out_of_rotation.len() {
            0 => String::new(),
            idle => format!(", {} out of rotation", count(idle, "backend")),
        };
        format!(
            "{} → {}{}, {}{idle}",
            line.ports(),
            line.to,
            crate::vip::local_mark(line.is_local),
            vip_owner(line.host.as_deref())
        )
    });
    lines.collect()
}

fn egress_lines(status: &Status) -> Vec<String> {
    let lines = status.egress.iter().map(|egress| {
        let owner = vip_owner(egress.host.as_deref());
        format!("{} as {}, {owner}", egress.name, egress.source())
    });
    lines.collect()
}

fn addresses(status: &Status) -> String {
    let ipam = &status.ipam;
    match (ipam.state, &ipam.range) {
        (IpamState::Off, _) | (_, None) => "IPAM disabled (--range none)".to_owned(),
        (IpamState::Ready, Some(range)) => {
            let unreachable = ipam.owners.iter().filter(|owner| !owner.reachable);
            match unreachable.map(|owner| owner.addresses).sum::<u64>() {
                0 => format!("{} allocated on this host from {range}", ipam.used),
                stranded => format!(
                    "{} allocated on this host from {range}; unreachable peers own {stranded}",
                    ipam.used
                ),
            }
        }
        (state @ (IpamState::Waiting | IpamState::Split | IpamState::Unknown), Some(range)) => {
            format!("{state}; {} allocated on this host from {range}", ipam.used)
        }
    }
}

/// Formats a byte count at a fixed width, so that columns do not shift in `weft status -w`.
fn in_column(number: u64) -> String {
    format!("{:>6}", bytes(number))
}

/// Formats a byte count with up to three digits: `812 B`, `1.2 kB`, `34 MB`.
fn bytes(number: u64) -> String {
    const UNITS: [&str; 5] = ["kB", "MB", "GB", "TB", "PB"];
    let mut scaled = number;
    let mut unit = "B";
    let mut tenths = number.saturating_mul(10);
    for next in UNITS {
        if scaled < 1000 {
            break;
        }
        unit = next;
        tenths = scaled / 100;
        scaled /= 1000;
    }
    if unit == "B" || tenths >= 100 {
        format!("{scaled} {unit}")
    } else {
        format!("{scaled}.{} {unit}", tenths % 10)
    }
}

/// Formats a duration in the largest unit that fits: `12 s`, `3 min`, `5 h`, `2 days`.
fn duration(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3_600 => format!("{} min", seconds / 60),
        3_600..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests;
