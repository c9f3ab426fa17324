//! Computes relay paths to peers that cannot be reached directly.
//!
//! Each record lists the peers with which its owner has no session. Two peers are connected if
//! neither lists the other. A hash breaks ties between paths of equal length, which spreads the
//! load over the relays.

use std::collections::VecDeque;

use crate::peer::PeerName;

/// Maximum number of relays on a path.
pub(crate) const RELAY_LIMIT: usize = 4;

/// Ranks a relay for a pair of peers (rendezvous hashing). A different `salt` gives a different
/// order.
fn rank(one: PeerName, two: PeerName, relay: PeerName, salt: u64) -> u64 {
    // XOR makes the rank symmetric. The constants are from SplitMix64.
    let ends = one.as_u64() ^ two.as_u64();
    let mixed = (ends ^ relay.as_u64().rotate_left(32) ^ salt).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ (mixed >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed ^ (mixed >> 32)
}

/// Finds a shortest path from `from` to `to` through at least one relay, and returns its relays.
/// `connected` returns whether a hop can be used, and must return false for unusable peers.
pub(crate) fn find(
    from: PeerName,
    to: PeerName,
    peers: impl Iterator<Item = PeerName> + Clone,
    salt: u64,
    connected: impl Fn(PeerName, PeerName) -> bool,
) -> Option<Vec<PeerName>> {
    let rank = |relay: PeerName| rank(from, to, relay, salt);

    // Try single-relay paths first; one nearly always exists. Compare ranks before the costlier
    // `connected` check.
    let mut best: Option<(u64, PeerName)> = None;
    for relay in peers.clone().filter(|relay| *relay != from && *relay != to) {
        let better = best.is_none_or(|(lowest, _)| rank(relay) < lowest);
        if better && connected(from, relay) && connected(relay, to) {
            best = Some((rank(relay), relay));
        }
    }
    if let Some((_, relay)) = best {
        return Some(vec![relay]);
    }

    let mut relays: Vec<_> = peers
        .filter(|relay| *relay != from && *relay != to)
        .collect();
    relays.sort_by_key(|relay| rank(*relay));
    search(from, to, relays, connected)
}

/// Finds a shortest path of at most `RELAY_LIMIT` relays by breadth-first search.
fn search(
    from: PeerName,
    to: PeerName,
    mut relays: Vec<PeerName>,
    connected: impl Fn(PeerName, PeerName) -> bool,
) -> Option<Vec<PeerName>> {
    // The path to each visited relay, shortest first.
    let mut found = VecDeque::from([Vec::new()]);
    while let Some(path) = found.pop_front() {
        let at = path.last().copied().unwrap_or(from);
        if at != from && connected(at, to) {
            return Some(path);
        }
        if path.len() < RELAY_LIMIT {
            let reached = relays.extract_if(.., |relay| connected(at, *relay));
            found.extend(reached.map(|relay| [path.as_slice(), &[relay]].concat()));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(number: u64) -> PeerName {
        PeerName::from_u64(number)
    }

    fn names(numbers: impl IntoIterator<Item = u64>) -> Vec<PeerName> {
        numbers.into_iter().map(name).collect()
    }

    #[test]
    fn in_a_chain_every_intermediate_peer_is_a_relay() {
        let chain = |one: PeerName, two: PeerName| one.as_u64().abs_diff(two.as_u64()) == 1;
        assert_eq!(
            find(name(1), name(4), names(2..4).into_iter(), 0, chain),
            Some(names([2, 3]))
        );
        assert_eq!(
            find(name(4), name(1), names(2..4).into_iter(), 0, chain),
            Some(names([3, 2]))
        );
        assert_eq!(
            find(name(1), name(6), names(2..6).into_iter(), 0, chain),
            Some(names(2..6))
        );
        assert_eq!(
            find(name(1), name(7), names(2..7).into_iter(), 0, chain),
            None,
            "too many relays"
        );
        assert_eq!(
            find(name(1), name(4), names([2]).into_iter(), 0, chain),
            None
        );
    }

    #[test]
    fn relays_share_the_work() {
        let mut chosen = std::collections::BTreeSet::new();
        for to in 100..200 {
            let direct = |one: PeerName, two: PeerName| {
                one.as_u64() < 100 && two.as_u64() < 100 || one != name(1)
            };
            chosen.extend(find(name(1), name(to), names(2..12).into_iter(), 0, direct).unwrap());
        }
        assert_eq!(chosen.len(), 10);
    }
}
