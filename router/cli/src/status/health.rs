//! The health of the cluster: the problems of all hosts, and what `weft status --wait` waits for.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use weft_api::{Peer, Problem, Severity, Status};

use crate::problems;
use crate::table::Table;

/// The most hosts that one line names.
const NAMED: usize = 3;
/// The most problems of this host, and commands of each, in the shortened overview of a large
/// cluster.
const BRIEF: usize = 2;
/// The most lines for the problems of peers.
const CODE_LINES: usize = 5;

/// Says why `weft status --wait` must keep waiting; `None` if the cluster is healthy. An
/// unreachable peer counts, because its errors are unknown.
pub(super) fn obstacle(status: &Status) -> Option<String> {
    if let Some(problem) = status.problems.iter().find(|problem| problem.is_error()) {
        return Some(format!("{} has {}", status.peer.nickname, problem.code));
    }
    for peer in &status.peers {
        if let Some(code) = first_error(peer) {
            return Some(format!("{} has {code}", peer.nickname));
        }
        if is_lost(peer) {
            return Some(format!("{} is unreachable", peer.nickname));
        }
    }
    let host = match status.starting.first() {
        Some(host) => host,
        None if !status.ready => &status.peer.nickname,
        None => return None,
    };
    Some(format!("{host} is still starting"))
}

/// Returns the code of a peer's first error.
pub(super) fn first_error(peer: &Peer) -> Option<&str> {
    peer.problems
        .iter()
        .find(|problem| problem.severity == Severity::Error)
        .map(|problem| problem.code.as_str())
}

/// Whether gossip or frames do not reach a peer.
pub(super) fn is_lost(peer: &Peer) -> bool {
    !peer.reachable || peer.datapath.is_none()
}

/// Formats the worst problems of this host, one of each code.
pub(super) fn worst_problems(all: &[Problem]) -> String {
    let mut shown = all.to_vec();
    shown.sort_by_key(|problem| Reverse(problem.severity));
    // The router orders problems by code and the sort is stable, so repeats are adjacent.
    shown.dedup_by_key(|problem| problem.code);
    shown.truncate(BRIEF);
    for problem in &mut shown {
        if problem.remedy.commands.len() > BRIEF {
            problem.remedy.commands.clear();
            problem.remedy.text += "; `weft doctor` has the commands";
        }
    }

    let text = problems::text(&shown);
    match all.len() - shown.len() {
        0 => text,
        more => format!(
            "{text}{}and {more} more in `weft doctor`\n",
            problems::MARGIN
        ),
    }
}

/// Formats one line for each code that peers report, errors first.
pub(super) fn problems_of_peers(status: &Status) -> String {
    let mut hosts: BTreeMap<_, BTreeSet<&str>> = BTreeMap::new();
    for peer in &status.peers {
        for problem in &peer.problems {
            hosts
                .entry((Reverse(problem.severity), &problem.code))
                .or_default()
                .insert(&peer.nickname);
        }
    }
    if hosts.is_empty() {
        return String::new();
    }

    let mut table = Table::list();
    for ((Reverse(severity), code), hosts) in hosts.iter().take(CODE_LINES) {
        table.row([
            severity.as_str().to_owned(),
            format!("{code} on {}", some_of(hosts)),
        ]);
    }
    let more = match hosts.len().saturating_sub(CODE_LINES) {
        0 => String::new(),
        more => format!("; `weft peer list` has {more} more"),
    };
    // The blanks align the table with the problems of this host.
    table.row([
        " ".repeat(Severity::Warning.as_str().len()),
        format!("→ run `weft status` there{more}"),
    ]);
    table.render(&[])
}

/// Formats a short list, such as `host1, host2, host3 and 4 more`.
pub(super) fn some_of(hosts: &BTreeSet<&str>) -> String {
    let named = Vec::from_iter(hosts.iter().copied().take(NAMED)).join(", ");
    match hosts.len().saturating_sub(NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}
