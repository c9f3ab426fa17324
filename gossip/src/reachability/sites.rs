//! The topology of sites, and the forwarding of updates between them.
//!
//! A site is a full mesh; between sites, only gateways have sessions. An update enters each other
//! site once, over one pair of gateways, and the receiving gateway broadcasts it within its site:
//!
//! ```text
//!   origin ──► all peers in its site
//!                └─ gateway ══ once ══► gateway of another site ──► all peers there
//!                                         └─ on to sites that have no link to the origin's site
//! ```
//!
//! All gateways compute the same pairs from the same records. They may disagree while the topology
//! converges. During that time each gateway forwards every update itself, and the receivers drop
//! duplicates.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::peer::PeerName;

/// Which gateways of different sites have a session with each other.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Sites {
    /// The gateway pairs that have a session: source site → destination site → (source gateway,
    /// destination gateway).
    links: BTreeMap<String, BTreeMap<String, Vec<(PeerName, PeerName)>>>,
}

impl Sites {
    /// Builds the site topology from each gateway's name and site. `connected` returns whether two
    /// gateways have a session.
    pub(crate) fn new(
        gateways: &[(PeerName, &str)],
        connected: impl Fn(PeerName, PeerName) -> bool,
    ) -> Self {
        let mut links: BTreeMap<String, BTreeMap<String, Vec<_>>> = BTreeMap::new();
        for (one, here) in gateways {
            for (two, there) in gateways.iter().filter(|(_, there)| there != here) {
                if connected(*one, *two) {
                    let towards = links.entry((*here).to_owned()).or_default();
                    towards
                        .entry((*there).to_owned())
                        .or_default()
                        .push((*one, *two));
                }
            }
        }
        Self { links }
    }

    /// The remote gateways to which the gateway `me` forwards an update from the site `origin`.
    /// `here` is the site of `me`. `key` is the name of the update's author, so the load is spread
    /// over the gateway pairs while one router's updates keep to one path.
    pub(crate) fn next(&self, me: PeerName, here: &str, origin: &str, key: u64) -> Vec<PeerName> {
        let parents = self.tree(origin);
        let mut gateways = Vec::new();
        for (site, pairs) in self.links.get(here).into_iter().flatten() {
            if parents.get(site.as_str()) != Some(&here) {
                continue;
            }
            // Every gateway of this site chooses the same pair, and only the one in it forwards.
            if let Some((from, to)) = pairs.iter().min_by_key(|pair| rank(**pair, key))
                && *from == me
            {
                gateways.push(*to);
            }
        }
        gateways
    }

    /// The remote gateways to which the gateway `me` floods an update while the topology is
    /// converging. Returns one gateway per directly connected site, skipping the update's `origin`
    /// site.
    pub(crate) fn all(&self, me: PeerName, here: &str, origin: &str, key: u64) -> Vec<PeerName> {
        let mut gateways = Vec::new();
        for (site, pairs) in self.links.get(here).into_iter().flatten() {
            if site == origin {
                continue;
            }
            let own = pairs.iter().filter(|(from, _)| *from == me);
            if let Some((_, to)) = own.min_by_key(|pair| rank(**pair, key)) {
                gateways.push(*to);
            }
        }
        gateways
    }

    /// For each remote site that is reachable from the site `here`, its gateways that have a
    /// session with any other site.
    pub(crate) fn ingress(&self, here: &str) -> BTreeMap<String, BTreeSet<PeerName>> {
        let mut ingress = BTreeMap::new();
        for site in self.tree(here).into_keys() {
            if let Some(links) = self.links.get(site) {
                let gateways = links.values().flatten().map(|(gateway, _)| *gateway);
                ingress.insert(site.to_owned(), gateways.collect());
            }
        }
        ingress
    }

    /// The shortest-path tree from `root`: the parent of each reachable site.
    fn tree<'a>(&'a self, root: &'a str) -> BTreeMap<&'a str, &'a str> {
        let mut parents: BTreeMap<&str, &str> = BTreeMap::new();
        let mut queue = VecDeque::from([root]);
        while let Some(site) = queue.pop_front() {
            for next in self.links.get(site).into_iter().flat_map(BTreeMap::keys) {
                if next != root && !parents.contains_key(next.as_str()) {
                    parents.insert(next, site);
                    queue.push_back(next);
                }
            }
        }
        parents
    }
}

/// The sort key of a gateway pair. It depends on `key`, which spreads updates over the pairs.
fn rank((one, two): (PeerName, PeerName), key: u64) -> (u64, PeerName, PeerName) {
    let mixed =
        (one.as_u64() ^ two.as_u64().rotate_left(32) ^ key).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ (mixed >> 32), one, two)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: [&str; 4] = ["a", "b", "c", "d"];

    /// Gateway 10·n + k is the k-th of site n.
    fn sites(connected: impl Fn(u64, u64) -> bool) -> Sites {
        let all = (0..4u64).flat_map(|site| [site * 10, site * 10 + 1]);
        let gateways: Vec<_> = all
            .map(|name| {
                (
                    PeerName::from_u64(name),
                    NAMES[usize::try_from(name / 10).unwrap()],
                )
            })
            .collect();
        Sites::new(&gateways, |one, two| connected(one.as_u64(), two.as_u64()))
    }

    /// Follows a change from the first site to all others; returns how often each site got it.
    fn follow(sites: &Sites, key: u64) -> [usize; 4] {
        let mut arrived = [0; 4];
        let mut reached = vec![0u64];
        while let Some(site) = reached.pop() {
            for me in [site * 10, site * 10 + 1] {
                let here = NAMES[usize::try_from(site).unwrap()];
                for next in sites.next(PeerName::from_u64(me), here, NAMES[0], key) {
                    let to = next.as_u64() / 10;
                    arrived[usize::try_from(to).unwrap()] += 1;
                    reached.push(to);
                }
            }
        }
        arrived
    }

    #[test]
    fn a_change_reaches_every_other_site_once_and_all_gateways_share_the_work() {
        let full = sites(|_, _| true);
        let chain = sites(|one, two| (one / 10).abs_diff(two / 10) == 1);
        let mut busy = BTreeSet::new();
        for key in 0..64 {
            assert_eq!(follow(&full, key), [0, 1, 1, 1]);
            assert_eq!(follow(&chain, key), [0, 1, 1, 1]);
            for me in [0, 1] {
                let next = full.next(PeerName::from_u64(me), "a", "a", key);
                busy.extend(next.into_iter().map(|next| (me, next)));
            }
        }
        assert_eq!(
            busy.len(),
            12,
            "both gateways send to both gateways of three sites"
        );
    }

    #[test]
    fn a_site_is_entered_through_gateways_that_have_a_session_with_another_site() {
        let sites =
            sites(|one, two| one % 10 == 0 && two % 10 == 0 && (one / 10).abs_diff(two / 10) == 1);
        let all = sites.ingress("a");
        let first = |name: u64| BTreeSet::from([PeerName::from_u64(name)]);
        assert_eq!(
            all,
            [("b", 10), ("c", 20), ("d", 30)]
                .map(|(site, name)| (site.to_owned(), first(name)))
                .into()
        );
    }
}
