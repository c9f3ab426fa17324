//! Describes cluster entries of any kind for the CLI and the log: their names, their changes and
//! their conflicts.
//!
//! Cluster entries are the signed, last-writer-wins map of cluster-wide configuration. A *conflict*
//! is a concurrent write that has lost. Only an *admin*, a host with the cluster secret, can sign.

pub mod kinds;

use std::collections::BTreeSet;

use weft_api::{Code, Problem, Remedy};
use weft_gossip::{ClusterEntry, EntryChange, PeerName};

use crate::containers::entries::Reservation;
use crate::containers::machine_names::MachineName;
use crate::peers::network::Network;
use crate::policy::entries::AppliedPolicy;
use crate::routes::entries::{RouteApproval, RouteWithdrawal};
use crate::vip::entries::{Egress, HostEgress};
use crate::vip::ports::Ports;
pub(crate) use kinds::unreadable_cluster_entries;

/// The most conflicts that `weft status` describes. The log has all.
const CONFLICT_LIMIT: usize = 10;
/// The share of the size limit from which the entries count as nearly full, in percent.
const NEARLY_FULL: usize = 90;
/// A removed entry leaves a tombstone, which takes room until a renewal discards it.
const RENEW: &str = "`weft entries renew` on an admin";

/// Returns the name of an entry or a tombstone, as `KIND/ID`.
#[must_use]
pub fn name(entry: &ClusterEntry) -> String {
    if let Some(id) = entry.id::<AppliedPolicy>() {
        format!("policy/{}", id.escape_debug())
    } else if let Some((ports, _)) = Ports::read(entry) {
        let protocol = ports.protocol.name().to_lowercase();
        format!("publish/{}/{protocol}", ports.socket().escape_debug())
    } else if let Some((name, is_ipv6)) = entry.id::<Egress>() {
        format!(
            "egress/{}/{}",
            name.escape_debug(),
            if is_ipv6 { "ipv6" } else { "ipv4" }
        )
    } else if let Some(name) = entry.id::<HostEgress>() {
        format!("egress/{}/host", name.escape_debug())
    } else if let Some((peer, (address, length))) = entry.id::<RouteApproval>() {
        format!("route/{address}/{length}/{peer}")
    } else if let Some((peer, (address, length))) = entry.id::<RouteWithdrawal>() {
        format!("withdrawn-route/{address}/{length}/{peer}")
    } else if let Some(name) = entry.id::<MachineName>() {
        format!("name/{}", name.escape_debug())
    } else if let Some(address) = entry.id::<Reservation>() {
        format!("static-ip/{address}")
    } else {
        format!("unknown/{}", entry.kind())
    }
}

/// Returns the nickname of the host on which an entry was written.
pub(crate) fn author(entry: &ClusterEntry) -> String {
    entry.author().map_or_else(
        || "an unknown host".to_owned(),
        |one| one.nickname.escape_debug().to_string(),
    )
}

/// Describes the concurrent writes that lost against an entry; `None` if there are none.
pub(crate) fn conflict(entry: &ClusterEntry) -> Option<String> {
    let losers: BTreeSet<_> = entry
        .discarded()
        .map(|one| one.nickname.escape_debug().to_string())
        .collect();
    if losers.is_empty() {
        return None;
    }

    let winner = if entry.is_tombstone() {
        "removal"
    } else {
        "change"
    };
    Some(format!(
        "conflicting changes of {}: the {winner} made on {} is in force, and the change made on {} \
         was discarded",
        name(entry),
        author(entry),
        Vec::from_iter(losers).join(", ")
    ))
}

/// Reports entries that are unreadable or lack the current secret's signature, a map that is nearly
/// full, and conflicts.
pub(crate) fn problems(network: &Network) -> impl Iterator<Item = Problem> {
    let entries = network.mesh.cluster_entries();
    let conflicts = entries
        .in_force()
        .filter_map(|entry| conflict_problem(entry, network));
    kinds::problems(network)
        .chain(unsigned_problem(network))
        .chain(size_problem(network))
        .chain(conflicts.take(CONFLICT_LIMIT))
}

fn unsigned_problem(network: &Network) -> Option<Problem> {
    let entries = network.mesh.cluster_entries();
    let unsigned = entries
        .in_force()
        .filter(|entry| !entry.is_tombstone() && !entries.is_trusted(entry));
    let text = match unsigned.count() {
        0 => return None,
        1 => "1 cluster entry is in force, but only an earlier secret has signed it".to_owned(),
        count => format!(
            "{count} cluster entries are in force, but only an earlier secret has signed them"
        ),
    };
    let advice = format!(
        "start an admin. If that does not help, apply again what `{}` lists, and run {RENEW}",
        network.host().weft(["entries"])
    );
    Some(Problem::warning(
        Code::EntriesUnsigned,
        "entries",
        text,
        advice,
    ))
}

fn size_problem(network: &Network) -> Option<Problem> {
    let percent = network.mesh.cluster_entries().percent_full().min(100);
    if percent < NEARLY_FULL {
        return None;
    }
    let text = format!("the cluster entries use {percent} % of their size limit");
    let advice =
        format!("remove the policies and VIPs that are not needed; {RENEW} then frees their room");
    Some(Problem::warning(Code::EntriesFull, "entries", text, advice))
}

fn conflict_problem(entry: &ClusterEntry, network: &Network) -> Option<Problem> {
    let text = conflict(entry)?;
    let name = name(entry);
    // Another host may have chosen the name, so only a plain one goes into a command.
    let is_plain = name
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_./:[]".contains(c));

    let remedy = if let Some(peer) = unreachable_peer(network) {
        Remedy::new(format!(
            "{peer} may have a later change, so solve the problem about it first"
        ))
    } else if !network.mesh.can_sign() {
        Remedy::new("see the status of an admin")
    } else if is_plain {
        Remedy::new("repeat the discarded change, or keep the one in force")
            .with(network.host().weft(["entries", "keep", &name]))
    } else {
        Remedy::new("repeat the discarded change, or remove the entry")
    };
    Some(Problem::warning(Code::EntryConflict, name, text, remedy))
}

/// Names a peer whose changes this router may lack.
pub(crate) fn unreachable_peer(network: &Network) -> Option<&str> {
    let mesh = &network.mesh;
    mesh.records()
        .find(|record| !mesh.reaches(record.name))
        .map(|record| record.nickname.as_str())
}

/// Logs a change, with the host that made it.
pub(crate) fn log(change: &EntryChange, nickname: impl Fn(PeerName) -> String) {
    match change {
        EntryChange::Written(entry) => tracing::info!(
            entry = name(entry),
            nickname = author(entry),
            peer = entry.author().map(|one| tracing::field::display(one.name)),
            "cluster entry {}",
            if entry.is_tombstone() {
                "removed"
            } else {
                "written"
            }
        ),
        EntryChange::Conflict(entry) => tracing::info!("{}", conflict(entry).unwrap_or_default()),
        EntryChange::Voided { entry, by } => tracing::info!(
            entry = name(entry),
            nickname = nickname(*by),
            peer = %by,
            "cluster entry discarded by a renewal or a new secret"
        ),
    }
}
