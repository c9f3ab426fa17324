//! Reads from the records which pod or bridge uses each address, for the policies of Kubernetes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use weft_gossip::PeerName;
use weft_ipam::arbiter::{self, Lease};
use weft_policy::{Leases, Lessee};

use crate::config::Settings;
use crate::containers::entries::Naming;
use crate::peers::network::Network;

/// The leases of all routers.
#[derive(Debug, Default)]
pub(super) struct LeaseIndex {
    /// The leases by peer name. Of this router's own, only the bridge addresses.
    pub(super) by_peer: BTreeMap<String, Leases>,
    /// Whether all records have been read once.
    is_complete: bool,
}

impl LeaseIndex {
    /// Reads the records of the `changed` routers, or all at the first call. Returns whether a lease has changed.
    pub(super) fn update(
        &mut self,
        changed: &BTreeSet<PeerName>,
        network: &Network,
        settings: &Settings,
    ) -> bool {
        let mut peers = changed.clone();
        if !self.is_complete {
            peers.extend(network.mesh.records().map(|record| record.name).chain([settings.me]));
            self.is_complete = true;
        }
        let mut has_changed = false;
        for peer in peers {
            let name = peer.to_string();
            let leases = read(peer, network, settings);
            has_changed |= self.by_peer.remove(&name) != leases;
            self.by_peer.extend(leases.map(|leases| (name, leases)));
        }
        has_changed
    }
}

/// Returns the leases that a router has won. IPv6 addresses are derived from those, because the record could list any.
fn read(peer: PeerName, network: &Network, settings: &Settings) -> Option<Leases> {
    let entries = network.mesh.record_entries(peer)?;
    let is_local = peer == settings.me;
    let mut pods = BTreeMap::<Ipv4Addr, String>::new();
    for (_, Naming { addresses, pod, .. }) in entries.readable::<Naming>() {
        let Some(name) = pod.and_then(|pod| pod.name) else { continue };
        pods.extend(addresses.iter().map(|net| (net.addr(), name.to_string())));
    }
    let mut addresses = BTreeMap::new();
    let won =
        entries.readable::<Lease>().filter(|(address, _)| network.arbiter().winner(*address) == Some(peer));
    for (address, lease) in won {
        let lessee = match lease.lessee {
            arbiter::Lessee::Bridge => Lessee::Bridge,
            arbiter::Lessee::Container | arbiter::Lessee::External(_) if is_local => continue,
            arbiter::Lessee::Container => pods.remove(&address).map_or(Lessee::Unnamed, Lessee::Pod),
            arbiter::Lessee::External(_) => Lessee::Unnamed,
        };
        addresses
            .extend(settings.with_ipv6(&[address.into()]).iter().map(|net| (net.addr(), lessee.clone())));
    }
    (!addresses.is_empty()).then(|| Leases { is_current: is_local || network.mesh.reaches(peer), addresses })
}
