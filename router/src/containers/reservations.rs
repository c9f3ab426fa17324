//! Static IPs: a pod keeps the address of the pod that it replaces, even if that pod ran on another
//! node.
//!
//! When the first pod with a given name is attached, its router publishes a [`Reservation`]. From
//! then on no allocator hands out that address. The router of a replacement pod claims the address
//! from the peer that owns it, like any explicitly requested address, so the address is never in
//! use twice.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use weft_api::{FixedAddress, PodAddresses};
use weft_gossip::{ClusterEntry, Mesh, RecordEntry};
use weft_ipam::IpamError;

use super::entries::Reservation;
use crate::api::Failure;
use crate::peers::addresses::Addresses;

/// How long a pod waits for its reserved address before it gets a new one, since its predecessor
/// may not end. A pod with a strict reservation waits indefinitely.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(30);
/// The same while the router that has the address is unreachable. Its node may be dead, and then
/// the wait prolongs a failover, so this only covers the restart of a router.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before a rejected claim is retried. Each claim is gossiped to all routers.
const CLAIM_RETRY_DELAY: Duration = Duration::from_secs(1);
/// A reservation expires after this long without a pod.
const LIFETIME: Duration = Duration::from_hours(24);
/// The maximum number of reservations. They are also limited to a quarter of the range.
const LIMIT: usize = 10_000;

/// The state of a pod that is waiting for its address.
struct Wait {
    since: Instant,
    /// Since when the router that has the address has been found unreachable.
    unreachable_since: Option<Instant>,
    /// When the peer that owns the address last rejected the claim, and why.
    refused: Option<(Instant, IpamError)>,
}

/// The reserved addresses, and the pods that they are for.
pub(crate) struct Reservations {
    range: Option<Ipv4Net>,
    all: BTreeMap<Ipv4Addr, Reservation>,
    /// The id of the Kubernetes cluster and the pods that want a static IP, as last reported by
    /// `weft-kube`.
    cluster: String,
    pods: BTreeMap<String, FixedAddress>,
    /// The local pods that are waiting for their address, by the name of the reservation.
    waits: BTreeMap<String, Wait>,
    /// Since when each reservation has had no pod, by its name.
    unused: BTreeMap<String, Instant>,
}

impl Reservations {
    pub(crate) fn new(
        range: Option<Ipv4Net>,
        mesh: &Mesh,
        addresses: &mut Addresses,
        now: Instant,
    ) -> Self {
        let mut reservations = Self {
            range,
            all: BTreeMap::new(),
            cluster: String::new(),
            pods: BTreeMap::new(),
            waits: BTreeMap::new(),
            unused: BTreeMap::new(),
        };
        reservations.read(mesh, addresses, now);
        reservations
    }

    /// Reloads the reservations from the cluster entries, ignoring those outside the range.
    pub(crate) fn read(&mut self, mesh: &Mesh, addresses: &mut Addresses, now: Instant) {
        let (Some(range), Some(allocator)) = (self.range, &mut addresses.allocator) else {
            return;
        };
        let entries = mesh.cluster_entries();
        self.all = entries
            .readable()
            .filter(|(address, _)| range.contains(address))
            .collect();
        // The address is the entry's key, so it stays reserved even if this version cannot decode
        // the value.
        let written = entries
            .of_kind(Reservation::KIND)
            .filter(|entry| !entry.is_tombstone());
        let reserved = written.filter_map(ClusterEntry::id::<Reservation>);
        allocator.set_reserved(reserved.filter(|address| range.contains(address)), now);
    }

    /// Stores the pod list that `weft-kube` sends at least once a minute, and deletes expired
    /// reservations.
    pub(crate) fn set_pods(&mut self, pods: &PodAddresses, mesh: &mut Mesh, now: Instant) {
        self.cluster.clone_from(&pods.cluster);
        self.pods.clone_from(&pods.fixed);
        let used: BTreeSet<&String> = pods.fixed.values().map(|fixed| &fixed.name).collect();
        self.waits.retain(|name, _| used.contains(name));

        let before = std::mem::take(&mut self.unused);
        // A list of only this node's pods cannot show that a reservation is unused.
        if pods.only_local {
            return;
        }
        for (address, Reservation { cluster, name }) in &self.all {
            if *cluster != self.cluster || used.contains(name) {
                continue;
            }
            let since = before.get(name).copied().unwrap_or(now);
            self.unused.insert(name.clone(), since);
            if now >= since + LIFETIME {
                set_reservation(*address, None, mesh, now);
            }
        }
    }

    /// Whether a pod wants a static IP.
    pub(crate) fn is_for(&self, pod: &str) -> bool {
        self.pods.contains_key(pod)
    }

    /// Returns the addresses reserved under `name`. There can be several if a pod with that name
    /// ran on both sides of a network partition.
    fn named(&self, name: &str) -> impl Iterator<Item = Ipv4Addr> {
        let all = self.all.iter();
        all.filter(move |(_, one)| one.name == name && one.cluster == self.cluster)
            .map(|(address, _)| *address)
    }

    /// Claims a pod's reserved address under the allocation `id`. Returns `None` if the pod should
    /// get a new address.
    pub(crate) fn claim(
        &mut self,
        pod: &str,
        id: &str,
        addresses: &mut Addresses,
        now: Instant,
    ) -> Result<Option<Ipv4Addr>, Failure> {
        let Some(fixed) = self.pods.get(pod) else {
            return Ok(None);
        };
        let Some(address) = self.named(&fixed.name).next() else {
            return Ok(None);
        };

        let wait = self.waits.entry(fixed.name.clone()).or_insert(Wait {
            since: now,
            unreachable_since: None,
            refused: None,
        });
        let error = match &wait.refused {
            Some((at, error)) if now < *at + CLAIM_RETRY_DELAY => error.clone(),
            _ => {
                let Err(error) = addresses.allocator()?.claim(id, &[address], now) else {
                    return Ok(Some(address));
                };
                wait.refused = matches!(error, IpamError::Refused(_)).then(|| (now, error.clone()));
                error
            }
        };

        let is_unreachable = addresses.allocator()?.is_out_of_reach(address);
        wait.unreachable_since = is_unreachable.then(|| wait.unreachable_since.unwrap_or(now));
        let is_hopeless = wait
            .unreachable_since
            .is_some_and(|since| since + UNREACHABLE_TIMEOUT <= now);
        if fixed.strict || (now < wait.since + CLAIM_TIMEOUT && !is_hopeless) {
            return Err(Failure::NotYet(format!(
                "the static IP {address} of pod {pod} is not free: {error}"
            )));
        }
        tracing::warn!(
            pod,
            %address,
            %error,
            "the pod's static IP is still unavailable; allocating a new address"
        );
        Ok(None)
    }

    /// Reserves the address of a pod that wants a static IP, and deletes its other reservations.
    pub(crate) fn reserve(&mut self, pod: &str, address: Ipv4Addr, mesh: &mut Mesh, now: Instant) {
        let Some((range, FixedAddress { name, .. })) = self.range.zip(self.pods.get(pod)) else {
            return;
        };
        self.waits.remove(name);
        for other in self.named(name).filter(|other| *other != address) {
            set_reservation(other, None, mesh, now);
        }
        if self.all.contains_key(&address) {
            return;
        }
        if self.all.len() >= LIMIT.min(range.hosts().count() / 4) {
            tracing::warn!(
                pod,
                "static IP reservation limit reached; this pod will not keep its address"
            );
            return;
        }

        let reservation = Reservation {
            cluster: self.cluster.clone(),
            name: name.clone(),
        };
        set_reservation(address, Some(&reservation), mesh, now);
    }
}

fn set_reservation(
    address: Ipv4Addr,
    reservation: Option<&Reservation>,
    mesh: &mut Mesh,
    now: Instant,
) {
    if let Err(reason) = mesh.set_cluster_entry(ClusterEntry::new(&address, reservation), now) {
        tracing::warn!(%address, %reason, "failed to update a static IP reservation");
    }
}
