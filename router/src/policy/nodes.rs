//! The addresses of all hosts, for the peer `nodes` of a `ClusterNetworkPolicy` on plain hosts.
//!
//! A host has the addresses of all its interfaces, and those at which its peers see it beyond a
//! NAT. No host is tracked while no policy has such a peer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use weft_gossip::PeerName;
use weft_policy::{Object, Objects, Pod};

use super::Workloads;
use super::host_ports::HostPorts;
use crate::peers::network::Network;

/// The hosts of the cluster, as their records describe them.
#[derive(Debug, Default)]
pub(super) struct Nodes {
    is_needed: bool,
    /// This host; `None` until all records have been read.
    own: Option<Pod>,
    others: BTreeMap<PeerName, Pod>,
    changed_peers: BTreeSet<PeerName>,
}

impl Nodes {
    pub(super) fn set_policies<'a>(&mut self, mut policies: impl Iterator<Item = &'a Object>) {
        let is_needed = policies.any(Object::refers_to_nodes);
        if is_needed != self.is_needed {
            *self = Self {
                is_needed,
                ..Self::default()
            };
        }
    }

    pub(super) fn peers_changed(&mut self, changed: &BTreeSet<PeerName>) {
        if self.is_needed {
            self.changed_peers.extend(changed);
        }
    }

    /// Reads the records that have changed. Returns whether any host differs.
    pub(super) fn follow(&mut self, network: &Network) -> bool {
        if !self.is_needed || (self.own.is_some() && self.changed_peers.is_empty()) {
            return false;
        }
        let mesh = &network.mesh;
        if self.own.is_none() {
            let all = mesh.records().map(|record| record.name);
            self.changed_peers.extend(all);
        }
        let own = mesh.own_record();
        let own = Some(Pod::host(&own.nickname, ips(&own.contacts()).collect()));
        let mut has_changed = own != self.own;
        self.own = own;

        for peer in std::mem::take(&mut self.changed_peers) {
            let before = self.others.remove(&peer);
            self.others
                .extend(read(peer, network).map(|host| (peer, host)));
            has_changed |= before.as_ref() != self.others.get(&peer);
        }
        has_changed
    }

    /// Adds all hosts. This one is first, so that it is named for an address that several have.
    pub(super) fn add_to(&self, objects: &mut Objects, workloads: &Workloads<'_>) {
        if let Some(mut own) = self.own.clone() {
            let interfaces = workloads.others.host_addresses.iter();
            own.addresses.extend(interfaces.map(IpNet::addr));
            let networks = workloads.others.plain_networks.clone();
            objects.node_networks.insert(own.name.clone(), networks);
            objects.nodes.push(own);
        }
        objects.nodes.extend(self.others.values().cloned());
    }
}

fn ips(sockets: &[SocketAddr]) -> impl Iterator<Item = IpAddr> {
    sockets.iter().map(SocketAddr::ip)
}

/// Describes another host of this cluster.
fn read(peer: PeerName, network: &Network) -> Option<Pod> {
    let record = network.mesh.record(peer)?;
    if peer == network.mesh.name() || network.is_other_cluster(peer) {
        return None;
    }
    let ports: HostPorts = record.entries.get(&()).readable().unwrap_or_default();
    let mut addresses = network.bridge(peer).unwrap_or_default().addresses;
    addresses.extend(ports.addresses.iter().map(IpNet::addr));
    addresses.extend(ips(&record.contacts()));
    Some(Pod::host(&record.nickname, addresses))
}
