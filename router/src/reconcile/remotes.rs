//! The peers in the desired state, with an index of their FDB and neighbour entries.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use weft_fastpath::{ChangedRemotes, Fdb, MacAddr, Remote, RemoteId, Underlay, Uplink};
use weft_gossip::PeerName;

/// The peers that have FDB entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remotes {
    /// The MAC address of our bridge.
    own: MacAddr,
    peers: BTreeMap<RemoteId, Remote>,
    entries: Fdb,
}

impl Remotes {
    /// Indexes the peers of the router whose bridge has the MAC address `own`.
    #[must_use]
    pub fn new(peers: BTreeMap<PeerName, Remote>, own: MacAddr) -> Self {
        let peers: BTreeMap<_, _> = peers
            .into_iter()
            .map(|(peer, remote)| (RemoteId(peer.as_u64()), remote))
            .collect();
        let entries = Fdb::of(peers.iter().map(|(id, remote)| (*id, remote)), Some(own));
        Self {
            own,
            peers,
            entries,
        }
    }

    /// Replaces or removes peers, all at once, because an address may move between them. Returns
    /// those that differ.
    pub(super) fn update(&mut self, peers: BTreeMap<PeerName, Option<Remote>>) -> ChangedRemotes {
        let mut changed = ChangedRemotes::new();
        for (peer, after) in peers {
            let id = RemoteId(peer.as_u64());
            if self.peers.get(&id) != after.as_ref() {
                let before = self.peers.remove(&id);
                if let Some(remote) = &after {
                    self.peers.insert(id, remote.clone());
                }
                changed.insert(id, (before, after));
            }
        }
        self.entries.apply(&Fdb::changes_for(&changed, self.own));
        // A flood entry, which copies broadcasts to a VTEP, is shared by peers with the same
        // address, as when a host returns under a new name. So a removal rebuilds the set.
        let has_removed_flood = changed.values().any(|(before, after)| {
            let old = before.as_ref().and_then(flood);
            old.is_some() && old != after.as_ref().and_then(flood)
        });
        if has_removed_flood {
            self.entries.floods = self.peers.values().filter_map(flood).collect();
        }
        changed
    }

    pub(super) fn peers(&self) -> &BTreeMap<RemoteId, Remote> {
        &self.peers
    }

    /// Returns the entries of all peers.
    #[must_use]
    pub fn entries(&self) -> &Fdb {
        &self.entries
    }

    /// Returns the entries of some peers.
    pub(super) fn entries_of(&self, peers: &[RemoteId]) -> Fdb {
        let known = peers
            .iter()
            .filter_map(|id| Some((*id, self.peers.get(id)?)));
        Fdb::of(known, Some(self.own))
    }

    /// Whether a VXLAN device needs an entry from `mac` to `vtep`. The flood entries have the
    /// all-zero address.
    pub(super) fn needs_vtep(&self, mac: MacAddr, vtep: IpAddr) -> bool {
        let wanted = if mac == MacAddr::ZERO {
            // The entries are sorted by address, so this finds the VTEP with any port.
            self.entries.floods.range(SocketAddr::new(vtep, 0)..).next()
        } else {
            self.entries.hosts.get(&(Underlay::of(vtep), mac))
        };
        wanted.is_some_and(|wanted| wanted.ip() == vtep)
    }
}

/// Returns the VTEP in a peer's flood entry, if it has one.
fn flood(remote: &Remote) -> Option<SocketAddr> {
    remote
        .socket()
        .filter(|_| remote.is_flooded_by(Uplink::Fastpath))
}
