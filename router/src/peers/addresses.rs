//! Connects IPAM to gossip: feeds peer records to the allocator, and publishes its record entries
//! once they are saved.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use weft_api::ApiError;
use weft_gossip::{ClusterId, Mesh, PeerName, RecordEntries};
use weft_ipam::{Allocator, AllocatorEntries, IpamError, Member};

use super::network::Network;
use crate::api::Failure;

/// Membership changes are batched for this long per known peer. Without batching, the allocator
/// would scan all peers a thousand times when a thousand peers start together.
const DELAY_PER_PEER: Duration = Duration::from_micros(100);
/// How long the addresses of a departed router may take to pass to its heir before that is
/// reported. Each router must first save the change, which can take seconds on a busy host.
const INHERITANCE_TIME: Duration = Duration::from_secs(10);

/// Why a cloned router allocates no addresses, and the cure.
pub(crate) const CLONE_REASON: &str = "cloned machine: another running router has this identity";
pub(crate) const CLONE_ADVICE: &str =
    "run `weft reset --force` on this host, and start the router again";

impl From<IpamError> for Failure {
    fn from(error: IpamError) -> Self {
        match error {
            IpamError::NotReady(obstacle) => Self::IpamNotReady(obstacle),
            IpamError::InUseHere(address, id) => Self::InUseHere(address, id),
            IpamError::Waiting(_) => Self::NotYet(error.to_string()),
            IpamError::Exhausted(_) => Self::Exhausted(error.to_string()),
            IpamError::Refused(_) => ApiError::failed(error.to_string()).into(),
        }
    }
}

/// The IPAM allocator, with its pending membership changes and its unpublished record entries.
pub(crate) struct Addresses {
    /// The IPAM allocator; `None` with `--range none`.
    pub(crate) allocator: Option<Allocator>,
    /// The peers that have changed. They are passed to the allocator at `update_at`.
    changed_peers: BTreeSet<PeerName>,
    update_at: Option<Instant>,
    /// The cluster ID that the allocator was last given.
    cluster: Option<ClusterId>,
    /// Whether the peers refuse this router as a clone. Its addresses then belong to the original.
    is_clone: bool,
    published: AllocatorEntries,
    /// Whether the allocator's current record entries may differ from `published`.
    has_unpublished: bool,
    /// The allocator's record entries that are being written to disk. They are published when the
    /// write completes.
    being_saved: Option<AllocatorEntries>,
    /// Since when addresses of departed routers have been on the way to their heirs.
    inheriting_since: Option<Instant>,
}

impl Addresses {
    /// Wraps the allocator and publishes its restored entries, so that the first record gossiped
    /// contains them.
    pub(crate) fn new(allocator: Option<Allocator>, network: &mut Network, now: Instant) -> Self {
        let known = network.mesh.records().map(|record| record.name);
        let mut addresses = Self {
            allocator,
            changed_peers: known
                .chain(network.mesh.departed().map(|(peer, _)| peer))
                .collect(),
            update_at: None,
            cluster: None,
            is_clone: false,
            published: AllocatorEntries::default(),
            has_unpublished: true,
            being_saved: None,
            inheriting_since: None,
        };
        addresses.update_members(network, now);
        addresses.publish_saved(&mut network.mesh, now);
        addresses
    }

    /// Returns the allocator, or an API error if IPAM is disabled or this router is a clone.
    pub(crate) fn allocator(&mut self) -> Result<&mut Allocator, ApiError> {
        if self.is_clone {
            return Err(ApiError::failed(format!("{CLONE_REASON}; {CLONE_ADVICE}")));
        }
        self.allocator
            .as_mut()
            .ok_or_else(|| ApiError::failed("address allocation is off (--range none)"))
    }

    /// Returns the allocator's leases, with their ids.
    pub(crate) fn leases(&self) -> impl Iterator<Item = (&str, Ipv4Addr)> {
        self.allocator.iter().flat_map(Allocator::leases)
    }

    /// Whether the record of `peer` claims an address that has since passed to another router.
    pub(crate) fn has_outdated_claim(&self, peer: PeerName, address: Ipv4Addr) -> bool {
        self.allocator
            .as_ref()
            .is_some_and(|allocator| allocator.has_outdated_claim(peer, address))
    }

    /// Passes the start-up state and the changed leases of all routers to the allocator. Unlike
    /// membership changes, they are never delayed.
    pub(crate) fn follow_leases(&mut self, network: &mut Network, now: Instant) {
        let startup = network.mesh.startup();
        if self
            .allocator
            .as_ref()
            .is_some_and(|allocator| allocator.startup() != startup)
        {
            self.update_members(network, now);
        }
        let changed = network.take_changed_leases();
        if let Some(allocator) = &mut self.allocator {
            allocator.follow_leases(network.arbiter(), changed, now);
        }
    }

    /// Tells the allocator which addresses an earlier run of this router granted to peers,
    /// according to that run's record. A lost or older state file lacks these grants.
    pub(crate) fn recall(&mut self, former: &RecordEntries, mesh: &Mesh, now: Instant) {
        let former = AllocatorEntries::read(former)
            .filter(|former| former.summary.cluster == mesh.cluster_id());
        if let Some(allocator) = &mut self.allocator
            && let Some(former) = former
        {
            allocator.recall(former, now);
        }
    }

    /// Notes the addresses that removed hosts used, which are allocated last.
    pub(crate) fn abandon(&mut self, addresses: &[Ipv4Addr], now: Instant) {
        if let Some(allocator) = &mut self.allocator {
            allocator.abandon(addresses, now);
        }
    }

    /// Marks as allocated an address that a running container already uses.
    pub(crate) fn adopt(&mut self, id: &str, address: Ipv4Addr, now: Instant) {
        if let Some(allocator) = &mut self.allocator {
            allocator.adopt(id, address, now);
        }
    }

    /// Releases `address`, or all addresses allocated to `id` if `address` is `None`.
    pub(crate) fn release(&mut self, id: &str, address: Option<Ipv4Addr>, now: Instant) {
        if let Some(allocator) = &mut self.allocator {
            allocator.release(id, address, now);
        }
    }

    /// Makes this router the owner of every address that has none. Returns their number.
    pub(crate) fn found(&mut self, cluster: ClusterId, network: &Network, now: Instant) -> u64 {
        self.update_members(network, now);
        match &mut self.allocator {
            Some(allocator) => allocator.found(cluster, now),
            None => 0,
        }
    }

    /// Claims the addresses of a peer that this router has removed.
    pub(crate) fn inherit(&mut self, peer: PeerName, now: Instant) {
        if let Some(allocator) = &mut self.allocator {
            allocator.inherit(peer, now);
        }
    }

    /// Returns the routers that own addresses.
    pub(crate) fn owners(&self) -> impl Iterator<Item = PeerName> + '_ {
        self.allocator
            .iter()
            .flat_map(|allocator| allocator.owners().into_keys())
    }

    /// Notes that peers or dial targets have changed, and schedules a batched update of the
    /// allocator.
    pub(crate) fn peers_changed(&mut self, peers: &BTreeSet<PeerName>, mesh: &Mesh, now: Instant) {
        self.changed_peers.extend(peers);
        if self.update_at.is_none() {
            let count = u32::try_from(mesh.records().count()).unwrap_or(u32::MAX);
            self.update_at = Some(now + DELAY_PER_PEER.saturating_mul(count));
        }
    }

    /// Passes the pending membership changes to the allocator.
    fn update_members(&mut self, network: &Network, now: Instant) {
        let changed = std::mem::take(&mut self.changed_peers);
        let Some(allocator) = &mut self.allocator else {
            return;
        };
        // A peer without a record may have just departed, and a departed one may have come back.
        let affects_departures = changed
            .iter()
            .any(|peer| network.mesh.record(*peer).is_none() || allocator.has_departed(*peer));
        if affects_departures {
            allocator.set_departed(network.mesh.departed().collect(), now);
        }
        if let Some(cluster) = network.mesh.cluster_id() {
            allocator.set_cluster(cluster, now);
        }

        for peer in changed {
            allocator.set_member(peer, member(&network.mesh, peer, now), now);
        }
        // Only ring bootstrap waits for dial targets.
        if allocator.cluster().is_none() {
            let joining = &network.joining;
            let mesh = &network.mesh;
            allocator.set_expectations(
                joining.expected_targets(mesh).len(),
                joining.awaited_targets(mesh),
                now,
            );
        }
        allocator.set_startup(network.mesh.startup(), now);
    }

    /// Advances the allocator. Returns whether it made progress.
    pub(crate) fn advance(&mut self, network: &Network, now: Instant) -> bool {
        self.is_clone = network.mesh.is_refused_as_clone();
        let cluster = network.mesh.cluster_id();
        let has_joined = self.cluster != cluster;
        self.cluster = cluster;
        let is_due = self.update_at.is_some_and(|at| at <= now);
        if is_due {
            self.update_at = None;
        }
        if is_due || has_joined {
            self.update_members(network, now);
        }

        let Some(allocator) = self.allocator.as_mut() else {
            return false;
        };
        if !allocator.advance(now) {
            return false;
        }
        if allocator.is_inheriting() {
            self.inheriting_since.get_or_insert(now);
        } else {
            self.inheriting_since = None;
        }
        self.has_unpublished = true;
        true
    }

    /// Whether an inheritance has taken longer than healthy routers need to save and acknowledge
    /// it.
    pub(crate) fn is_inheritance_overdue(&self, now: Instant) -> bool {
        self.inheriting_since
            .is_some_and(|since| since + INHERITANCE_TIME <= now)
    }

    /// Snapshots the allocator's record entries when a state write starts, to publish them once the
    /// write completes.
    pub(crate) fn begin_saving(&mut self) {
        self.being_saved = match &self.allocator {
            Some(allocator) if self.has_unpublished => Some(allocator.published()),
            _ => None,
        };
    }

    /// Publishes the record entries captured by `begin_saving`, now that they are on disk.
    pub(crate) fn end_saving(&mut self, mesh: &mut Mesh, now: Instant) {
        // `has_unpublished` stays set: the allocator may have changed during the write.
        if let Some(entries) = self.being_saved.take() {
            self.publish(entries, mesh, now);
        }
    }

    /// Publishes the allocator's current record entries. Call this only when all state changes are
    /// on disk.
    pub(crate) fn publish_saved(&mut self, mesh: &mut Mesh, now: Instant) {
        if let Some(allocator) = &self.allocator
            && self.has_unpublished
        {
            self.has_unpublished = false;
            self.publish(allocator.published(), mesh, now);
        }
    }

    fn publish(&mut self, entries: AllocatorEntries, mesh: &mut Mesh, now: Instant) {
        // Ring bootstrap also chooses the cluster ID. The mesh gets it only once the ring is on
        // disk, or a crash could leave peers with the ID of a cluster that has no ring.
        if let Some(cluster) = entries.summary.cluster {
            mesh.found_cluster_as(cluster, now);
        }
        if !entries.is_similar_to(&self.published) {
            self.published = entries.clone();
            entries.write(mesh, now);
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        [
            self.allocator.as_ref().map(Allocator::poll_timeout),
            self.update_at,
        ]
        .into_iter()
        .flatten()
        .min()
    }
}

/// Describes a peer to the allocator; `None` unless it takes part in this cluster's IPAM.
fn member(mesh: &Mesh, peer: PeerName, now: Instant) -> Option<Member> {
    let record = mesh
        .record(peer)
        .filter(|_| !mesh.is_of_other_cluster(peer))?;
    Some(Member {
        is_admin: mesh.is_admin(record.name),
        nickname: record.nickname.clone(),
        // The allocator keeps the earlier time if the peer was reachable already.
        reachable_since: mesh.reaches(peer).then_some(now),
        entries: AllocatorEntries::read(&record.entries)?,
    })
}
