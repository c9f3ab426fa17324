//! Finds the published ports that would overlap after a change, which may have thousands.

use std::collections::BTreeMap;

use weft_gossip::PeerName;

use super::entries::Published;
use super::ports::{Place, Ports};

/// What has one set of ports. A peer may have entries under a former nickname too.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Owner<'a> {
    Place(&'a Place),
    Peer(PeerName),
}

/// Returns, for ports that `change` publishes, others that they would overlap. It is empty only if
/// there is no such overlap. `None` in `change` removes ports.
pub(super) fn find(
    existing: &BTreeMap<Ports, Published>,
    change: &BTreeMap<Ports, Option<Published>>,
) -> BTreeMap<Ports, Ports> {
    let kept = existing
        .iter()
        .filter(|(ports, _)| !change.contains_key(ports));
    let new = change
        .iter()
        .filter_map(|(ports, to)| Some((ports, to.as_ref()?)));
    let mut all = Vec::new();
    for (ports, to) in kept.chain(new) {
        all.push((Owner::Place(&ports.at), ports));
        all.extend(to.peer.map(|peer| (Owner::Peer(peer), ports)));
    }
    all.sort_by_key(|(owner, ports)| (*owner, ports.protocol, ports.first));

    let mut overlaps = BTreeMap::new();
    let same_owner = all.chunk_by(|(left, left_ports), (right, right_ports)| {
        left == right && left_ports.protocol == right_ports.protocol
    });
    for group in same_owner {
        // Of the ranges so far, this one reaches furthest.
        let mut furthest = group[0].1;
        for &(_, ports) in &group[1..] {
            if furthest.shares_a_port_with(ports) {
                // An entry that is in force is the last to be blamed.
                let mut pairs = [(ports, furthest), (furthest, ports)];
                pairs.sort_by_key(|(blamed, _)| existing.contains_key(*blamed));
                let mut pairs = pairs.into_iter();
                let pair = pairs.find(|(blamed, _)| change.contains_key(*blamed));
                overlaps.extend(pair.map(|(blamed, other)| (blamed.clone(), other.clone())));
            }
            if ports.last > furthest.last {
                furthest = ports;
            }
        }
    }
    overlaps
}
