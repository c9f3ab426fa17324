//! What the VIP plan, the desired state that `desired.rs` computes, needs to know about each other
//! host. A change that alters none of it causes no new plan.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_fastpath::vip::IpVersion;
use weft_gossip::PeerName;

use super::replace_entry;
use crate::peers::network::Network;

#[derive(Debug, PartialEq, Eq)]
struct Host {
    bridge: BTreeSet<IpAddr>,
    is_reachable: bool,
    lacks_datapath: bool,
    is_reached_by_kernel: bool,
}

/// The other hosts, as the plan last saw them.
#[derive(Debug, Default)]
pub(super) struct RemoteHosts {
    hosts: BTreeMap<PeerName, Host>,
    /// The peers that [`Self::update`] must read again.
    outdated: BTreeSet<PeerName>,
}

impl RemoteHosts {
    pub(super) fn peer_changed(&mut self, peer: PeerName) {
        self.outdated.insert(peer);
    }

    /// Reads the peers that have changed. Returns whether anything differs.
    pub(super) fn update(&mut self, network: &Network) -> bool {
        let mut has_changed = false;
        for peer in std::mem::take(&mut self.outdated) {
            let bridge = network.bridge(peer);
            let host = network.mesh.record(peer).map(|_| Host {
                bridge: bridge.map(|bridge| bridge.addresses).unwrap_or_default(),
                is_reachable: network.mesh.reaches(peer),
                lacks_datapath: network.lacks_datapath(peer),
                is_reached_by_kernel: network.is_reached_by_kernel(peer),
            });
            has_changed |= replace_entry(&mut self.hosts, peer, host);
        }
        has_changed
    }

    /// Returns the bridge address of `peer` in one IP version.
    pub(super) fn bridge_address(&self, peer: PeerName, ip: IpVersion) -> Option<IpAddr> {
        self.hosts
            .get(&peer)?
            .bridge
            .iter()
            .copied()
            .find(|address| IpVersion::of(*address) == ip)
    }

    /// Whether the frames to any reachable peer need a running router.
    pub(super) fn any_needs_router(&self) -> bool {
        self.hosts
            .values()
            .any(|host| host.is_reachable && !host.is_reached_by_kernel)
    }
}
