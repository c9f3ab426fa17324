//! Resolves the peer arguments of commands. Any host can choose any nickname, so an ambiguous one
//! is refused.

use std::collections::BTreeSet;

use weft_api::ApiError;
use weft_gossip::{Mesh, PeerName};

/// Finds a router by its peer name, or else by its nickname.
pub(crate) fn resolve(mesh: &Mesh, name: &str) -> Result<PeerName, ApiError> {
    unique_match(mesh, name, &find_matches(mesh, name, &[]))
}

/// Finds the router that `weft peer remove` means. `others` have no record, but a nickname.
///
/// A reinstalled host has the nickname of its former self. So a router with a record goes first,
/// because `weft peer list` shows it, and an unreachable one before one that runs. With
/// `force`, either may be meant, so the nickname is ambiguous.
pub(crate) fn resolve_departed(
    mesh: &Mesh,
    name: &str,
    others: &[(PeerName, String)],
    force: bool,
) -> Result<PeerName, ApiError> {
    let mut found = find_matches(mesh, name, others);
    let rank = |peer: &PeerName| {
        let is_unlisted = mesh.record(*peer).is_none();
        let is_running = mesh.reaches(*peer) || *peer == mesh.name();
        (is_unlisted, is_running)
    };
    let best = found.iter().map(rank).min();
    found.retain(|peer| force || Some(rank(peer)) == best);
    unique_match(mesh, name, &found)
}

fn find_matches(mesh: &Mesh, name: &str, others: &[(PeerName, String)]) -> BTreeSet<PeerName> {
    let records = mesh
        .records()
        .chain([mesh.own_record()])
        .map(|record| (record.name, &record.nickname));
    let known = records.chain(others.iter().map(|(peer, nickname)| (*peer, nickname)));
    let by_name = name.parse::<PeerName>().ok();
    // A peer name never matches a nickname: a host could name itself after one that is gone.
    let is_meant = |(peer, nickname): &(PeerName, &String)| {
        by_name.map_or(*nickname == name, |wanted| wanted == *peer)
    };
    known.filter(is_meant).map(|(peer, _)| peer).collect()
}

fn unique_match(mesh: &Mesh, name: &str, found: &BTreeSet<PeerName>) -> Result<PeerName, ApiError> {
    if found.len() > 1 {
        let all: Vec<String> = found
            .iter()
            .map(|peer| format!("{peer} ({})", whereabouts(mesh, *peer)))
            .collect();
        return Err(ApiError::failed(format!(
            "ambiguous peer nickname {name}; specify one of {}",
            all.join(", ")
        )));
    }
    found
        .first()
        .copied()
        .ok_or_else(|| ApiError::failed(format!("no peer is called {name}")))
}

fn whereabouts(mesh: &Mesh, peer: PeerName) -> String {
    match mesh.session_address(peer) {
        _ if peer == mesh.name() => "this host".to_owned(),
        Some(address) => format!("running at {}", address.ip().to_canonical()),
        None if mesh.reaches(peer) => "running".to_owned(),
        None => "unreachable".to_owned(),
    }
}
