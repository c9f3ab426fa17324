//! Describes cluster entries of any kind for the CLI and the log: their names, their changes and
//! their conflicts.
//!
//! Cluster entries are the signed, last-writer-wins map of cluster-wide configuration. A *conflict*
//! is a concurrent write that has lost. Only an *admin*, a host with the cluster secret, can sign.

pub mod arguments;
pub(crate) mod check;
mod cluster_kind;
pub mod configuration;
pub mod kinds;
pub mod places;

use std::collections::BTreeSet;

use weft_api::{Code, Problem, Remedy};
use weft_gossip::{ClusterEntry, EntryChange, PeerName};

use crate::peers::network::Network;
use crate::vip::binding::FixedHost;
pub use cluster_kind::Origin;
use kinds::cluster_kind;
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
    let name = cluster_kind(entry.kind()).and_then(|kind| kind.name(entry));
    name.unwrap_or_else(|| format!("unknown/{}", entry.kind()))
}

/// Returns the value of an entry for people; `None` if this version cannot read it.
#[must_use]
pub fn describe(entry: &ClusterEntry) -> Option<String> {
    cluster_kind(entry.kind())?.describe(entry)
}

/// Returns where an entry comes from; `None` for an unknown kind.
#[must_use]
pub fn origin(entry: &ClusterEntry) -> Option<Origin> {
    Some(cluster_kind(entry.kind())?.origin())
}

/// Returns the host that an entry names by its nickname, if it names one.
#[must_use]
pub fn host(entry: &ClusterEntry) -> Option<FixedHost> {
    cluster_kind(entry.kind())?.host(entry)
}

/// Returns the tombstone that deletes an entry; `None` if this version cannot read its ID.
#[must_use]
pub fn tombstone(entry: &ClusterEntry) -> Option<ClusterEntry> {
    cluster_kind(entry.kind())?.tombstone(entry)
}

/// Returns the tombstones of the entries that cannot be in force together with this one.
#[must_use]
pub fn excluded_by(entry: &ClusterEntry) -> Vec<ClusterEntry> {
    let tombstones = cluster_kind(entry.kind()).and_then(|kind| kind.excludes(entry));
    tombstones.unwrap_or_default()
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
