//! Resolves the peer arguments of commands. Any host can choose any nickname, so an ambiguous one is refused.

use std::collections::BTreeSet;

use weft_api::ApiError;
use weft_gossip::{Mesh, PeerName};

/// Finds a router by its peer name, or else by its nickname. `others` are those without a record, with their nicknames.
pub(crate) fn resolve(mesh: &Mesh, name: &str, others: &[(PeerName, String)]) -> Result<PeerName, ApiError> {
    let records = mesh.records().chain([mesh.own_record()]).map(|record| (record.name, &record.nickname));
    let known = records.chain(others.iter().map(|(peer, nickname)| (*peer, nickname)));
    let by_name = name.parse::<PeerName>().ok();
    // A host could call itself by the peer name of one that is gone.
    let is_meant =
        |(peer, nickname): &(PeerName, &String)| by_name.map_or(*nickname == name, |wanted| wanted == *peer);
    let found: BTreeSet<PeerName> = known.filter(is_meant).map(|(peer, _)| peer).collect();
    if found.len() > 1 {
        let all: Vec<String> =
            found.iter().map(|peer| format!("{peer} ({})", whereabouts(mesh, *peer))).collect();
        return Err(ApiError::failed(format!(
            "ambiguous peer nickname {name}; specify one of {}",
            all.join(", ")
        )));
    }
    found.first().copied().ok_or_else(|| ApiError::failed(format!("no peer is called {name}")))
}

fn whereabouts(mesh: &Mesh, peer: PeerName) -> String {
    match mesh.session_address(peer) {
        _ if peer == mesh.name() => "this host".to_owned(),
        Some(address) => format!("running at {}", address.ip().to_canonical()),
        None if mesh.reaches(peer) => "running".to_owned(),
        None => "unreachable".to_owned(),
    }
}
