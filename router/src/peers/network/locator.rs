//! Finds the peer behind each MAC address, from the leases and endpoints in all records.
//!
//! ```text
//!  record ──► Arbiter: who keeps an IP address ──► Locations: each MAC address's owner
//!  local containers ──► Endpoints ──► our own record
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Instant;

use weft_fastpath::MacAddr;
use weft_gossip::{CatchUp, Mesh, PeerName};
use weft_ipam::arbiter::{Arbiter, Presence};

use super::endpoints::Endpoints;
use super::locations::{Locations, claims};
use crate::peers::entries::Endpoint;

/// The endpoints of all routers, including this one.
#[derive(Debug, Default)]
pub(super) struct Locator {
    pub(super) arbiter: Arbiter,
    pub(super) locations: Locations,
    endpoints: Endpoints,
    /// The peers whose records come from the previous run, and that have not been heard in this
    /// one.
    cached: BTreeSet<PeerName>,
    /// The duplicate addresses whose winners have been announced to the local containers, to
    /// correct their ARP caches.
    announced_winners: BTreeMap<Ipv4Addr, MacAddr>,
    /// The routers that have gained or lost a MAC address since [`Self::take_changed`] was last
    /// called.
    changed: BTreeSet<PeerName>,
}

impl Locator {
    /// Creates the locator for a mesh that has only the records of the previous run.
    pub(super) fn new(mesh: &Mesh) -> Self {
        Self {
            cached: mesh.records().map(|record| record.name).collect(),
            ..Self::default()
        }
    }

    /// Confirms the cached records of the reachable peers, once this router has caught up. Until
    /// then, a peer may seem reachable only because a cached record says so.
    pub(super) fn confirm_cached(&mut self, mesh: &mut Mesh, now: Instant) {
        if mesh.startup().catch_up != CatchUp::Done {
            return;
        }
        let heard: Vec<_> = self
            .cached
            .extract_if(.., |peer| mesh.reaches(*peer))
            .collect();
        for peer in heard {
            self.arbitrate(peer, mesh, now);
        }
    }

    /// Passes the leases in a router's record to the arbiter, and locates the endpoints that its
    /// verdicts concern.
    pub(super) fn arbitrate(&mut self, peer: PeerName, mesh: &mut Mesh, now: Instant) {
        let entries = mesh
            .record_entries(peer)
            .filter(|_| !mesh.is_of_other_cluster(peer));
        let leases = entries
            .map(|entries| entries.readable().collect())
            .unwrap_or_default();
        // Cached leases may have ended long ago. They rank like those of an unreachable peer, but
        // are not reported as rivals of the winner. An address that only they list stays free, and
        // is allocated as a last resort (`router/ipam/src/allocator/listed.rs`).
        let presence = if self.cached.contains(&peer) {
            Presence::Cached
        } else {
            Presence::of(is_heard(peer, mesh))
        };
        let affected = self.arbiter.set(peer, presence, leases);
        for concerned in affected.into_iter().chain([peer]) {
            self.locate(concerned, mesh, now);
        }
    }

    /// Reads the MAC addresses that `peer` claims. Also forgets learned MAC addresses that have
    /// moved to another peer.
    fn locate(&mut self, peer: PeerName, mesh: &mut Mesh, now: Instant) {
        let endpoints = mesh
            .record_entries(peer)
            .into_iter()
            .flat_map(|entries| entries.readable());
        let announced = claims(peer, is_heard(peer, mesh), endpoints, &self.arbiter);
        let affected = self.locations.replace(peer, announced);
        if affected.contains(&mesh.name()) {
            self.endpoints.drop_moved_away(&self.locations, mesh.name());
            self.publish(mesh, now);
        }
        self.changed.extend(affected);
    }

    /// Sets the endpoints of our containers and of the host itself.
    pub(super) fn set_attached(
        &mut self,
        attached: BTreeMap<MacAddr, Endpoint>,
        mesh: &mut Mesh,
        now: Instant,
    ) {
        self.endpoints.attached = attached;
        self.changed.insert(mesh.name());
        self.publish(mesh, now);
    }

    /// Handles the MAC addresses that the bridge has learned on local ports (true) or has
    /// forgotten. With `is_complete`, all that are not listed are forgotten too.
    pub(super) fn learn(
        &mut self,
        macs: &BTreeMap<MacAddr, bool>,
        is_complete: bool,
        mesh: &mut Mesh,
        now: Instant,
    ) {
        if self.endpoints.learn(macs, is_complete) {
            self.publish(mesh, now);
        }
    }

    /// Writes the local endpoints to this router's record, and updates its own claims.
    fn publish(&mut self, mesh: &mut Mesh, now: Instant) {
        let me = mesh.name();
        let all = self
            .endpoints
            .announce(&mesh.own_record().entries, me, &self.locations);
        let is_reachable = true;
        let announced = claims(me, is_reachable, all.clone(), &self.arbiter);
        let affected = self.locations.replace(me, announced);
        self.changed.extend(affected);
        mesh.set_all(all, now);
    }

    /// Returns the routers that have gained or lost a MAC address since the last call.
    pub(super) fn take_changed(&mut self) -> BTreeSet<PeerName> {
        std::mem::take(&mut self.changed)
    }

    /// Returns the duplicate addresses whose losing host has stopped using them (has *yielded*)
    /// since the last call, each with the winner's MAC address.
    pub(super) fn take_new_winners(&mut self, mesh: &Mesh) -> Vec<(Ipv4Addr, MacAddr)> {
        let winner = |address: Ipv4Addr| {
            let has_yielded = self
                .arbiter
                .claims(address)
                .any(|claim| claim.lease.has_yielded);
            if !has_yielded {
                return None;
            }
            let mut endpoints = mesh
                .record_entries(self.arbiter.winner(address)?)?
                .readable::<Endpoint>();
            let (mac, _) =
                endpoints.find(|(_, endpoint)| endpoint.addresses.contains(&address.into()))?;
            Some((address, mac))
        };
        let winners: BTreeMap<_, _> = self.arbiter.contested().filter_map(winner).collect();
        let before = std::mem::replace(&mut self.announced_winners, winners.clone());
        winners
            .into_iter()
            .filter(|(address, mac)| before.get(address) != Some(mac))
            .collect()
    }
}

fn is_heard(peer: PeerName, mesh: &Mesh) -> bool {
    peer == mesh.name() || mesh.reaches(peer)
}
