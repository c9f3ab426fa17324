//! What people read about cluster entries of any kind: their names, the log of their changes, and their conflicts.

use std::collections::BTreeSet;

use weft_api::{Code, Finding};
use weft_gossip::{ClusterEntries, ClusterEntry, EntryChange, Membership, PeerName};

use crate::containers::entries::Reservation;
use crate::policy::entries::PolicySet;
use crate::vip::entries::{Egress, Published};

/// The most conflicts that `weft status` describes. The log has all.
const CONFLICT_LIMIT: usize = 10;

/// Returns the name of an entry or a tombstone, as `KIND/ID`.
#[must_use]
pub fn name(entry: &ClusterEntry) -> String {
    if let Some(id) = entry.id::<PolicySet>() {
        format!("policy/{}", id.escape_debug())
    } else if let Some((at, protocol)) = entry.id::<Published>() {
        format!("publish/{at}/{}", protocol.name().to_lowercase())
    } else if let Some((name, is_ipv6)) = entry.id::<Egress>() {
        format!("egress/{}/{}", name.escape_debug(), if is_ipv6 { "ipv6" } else { "ipv4" })
    } else if let Some(address) = entry.id::<Reservation>() {
        format!("static-ip/{address}")
    } else if let Some((router, membership)) = entry.read::<Membership>() {
        let kind = if membership == Some(Membership::Authorized) { "authorization" } else { "revocation" };
        format!("{kind}/{}", PeerName::of_key(&router))
    } else if entry.is_checkpoint() {
        "checkpoint".to_owned()
    } else {
        format!("unknown/{}", entry.kind())
    }
}

/// Returns the nickname of the host on which an entry was written.
pub(crate) fn author(entry: &ClusterEntry) -> String {
    entry.author().map_or_else(|| "an unknown host".to_owned(), |one| one.nickname.escape_debug().to_string())
}

/// Describes the concurrent writes that lost against an entry; `None` if there are none.
pub(crate) fn conflict(entry: &ClusterEntry) -> Option<String> {
    let losers: BTreeSet<_> = entry.discarded().map(|one| one.nickname.escape_debug().to_string()).collect();
    let winner = if entry.is_tombstone() { "removal" } else { "change" };
    (!losers.is_empty()).then(|| {
        format!(
            "conflicting changes of {}: the {winner} made on {} is in force, and the change made on {} was discarded",
            name(entry),
            author(entry),
            Vec::from_iter(losers).join(", ")
        )
    })
}

/// Returns a warning for each entry whose last write has discarded a concurrent one.
pub(crate) fn conflict_lines(entries: &ClusterEntries) -> impl Iterator<Item = Finding> {
    let advice = "apply or remove it again on any host, as it should be; `weft entries renew` accepts all entries as they are";
    let conflicts = entries.in_force().filter_map(conflict).take(CONFLICT_LIMIT);
    conflicts.map(move |text| Finding::warning(Code::Other, "entries", text, advice))
}

/// Logs a change, with the host that made it.
pub(crate) fn log(change: &EntryChange, nickname: impl Fn(PeerName) -> String) {
    match change {
        EntryChange::Written(entry) => tracing::info!(
            entry = name(entry),
            nickname = author(entry),
            peer = entry.author().map(|one| tracing::field::display(one.name)),
            "cluster entry {}",
            if entry.is_tombstone() { "removed" } else { "written" }
        ),
        EntryChange::Conflict(entry) => tracing::warn!("{}", conflict(entry).unwrap_or_default()),
        EntryChange::Voided { entry, by } => tracing::info!(
            entry = name(entry),
            nickname = by.map(&nickname),
            peer = by.map(tracing::field::display),
            "cluster entry discarded by a renewal"
        ),
    }
}
