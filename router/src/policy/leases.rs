//! Reads from the records which pod or bridge uses each address, for the policies of Kubernetes.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use weft_gossip::PeerName;
use weft_ipam::arbiter::{self, Lease};
use weft_policy::{Leases, Lessee};

use crate::config::Settings;
use crate::containers::entries::{Container, Naming};
use crate::peers::network::Network;

/// Returns a router's leases, except those whose address the arbiter has given to another router.
/// IPv6 addresses are derived from the leased IPv4 ones, because nothing verifies those in a
/// record. Of this router's own leases, only the bridge addresses count: local pods get theirs from
/// the attachments.
pub(super) fn read(peer: PeerName, network: &Network, settings: &Settings) -> Option<Leases> {
    let entries = network.mesh.record_entries(peer)?;
    let is_local = peer == settings.me;
    let mut pods = BTreeMap::<Ipv4Addr, String>::new();
    for (_, container) in entries.readable::<Container>() {
        let Some(Naming { addresses, pod, .. }) = container.naming else {
            continue;
        };
        let Some(name) = pod.and_then(|pod| pod.name) else {
            continue;
        };
        pods.extend(addresses.iter().map(|net| (net.addr(), name.to_string())));
    }

    let mut addresses = BTreeMap::new();
    let won = entries
        .readable::<Lease>()
        .filter(|(address, _)| network.arbiter().winner(*address) == Some(peer));
    for (address, lease) in won {
        let lessee = match lease.lessee {
            arbiter::Lessee::Bridge => Lessee::Bridge,
            arbiter::Lessee::Container | arbiter::Lessee::External(_) if is_local => continue,
            arbiter::Lessee::Container => {
                pods.remove(&address).map_or(Lessee::Unnamed, Lessee::Pod)
            }
            arbiter::Lessee::External(_) => Lessee::Unnamed,
        };
        for net in settings.with_ipv6(&[address.into()]) {
            addresses.insert(net.addr(), lessee.clone());
        }
    }
    Some(Leases {
        is_current: is_local || network.mesh.reaches(peer),
        addresses,
    })
}
