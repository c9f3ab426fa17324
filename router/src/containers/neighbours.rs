//! Finds the addresses that return with another MAC address, as they do at each start of a Docker
//! container.
//!
//! The local containers may have cached the old one. The gratuitous ARP of the new container stays
//! on its own host, and for IPv6 it sends nothing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;

use weft_fastpath::MacAddr;
use weft_gossip::PeerName;

use super::index::{Difference, Listed};
use crate::peers::network::Network;

/// The most addresses that are remembered. For an older one, a client's cache corrects itself
/// within seconds.
const LIMIT: usize = 1024;

/// The MAC addresses that the local containers may still have cached, although they are stale.
#[derive(Debug, Default)]
pub(crate) struct Neighbours {
    /// The bridge addresses of each host.
    bridges: BTreeMap<PeerName, BTreeSet<IpAddr>>,
    /// The addresses of the containers and bridges that have gone, oldest first.
    gone: VecDeque<(IpAddr, MacAddr)>,
    corrections: Vec<(IpAddr, MacAddr)>,
}

impl Neighbours {
    /// Follows a change on any host.
    pub(crate) fn handle_difference(&mut self, difference: &Difference) {
        for container in &difference.removed {
            self.gone.extend(entries(container));
        }
        for container in &difference.added {
            for (address, mac) in entries(container) {
                self.handle_return(address, mac);
            }
        }
    }

    /// Follows the endpoints of a host that a [`Difference`] leaves out: its bridge and its pods.
    pub(crate) fn follow_unnamed(&mut self, peer: PeerName, network: &Network) {
        let bridge = MacAddr::from_peer(peer.as_u64());
        let before = self.bridges.remove(&peer).unwrap_or_default();
        let after = network.bridge(peer).unwrap_or_default().addresses;
        self.gone
            .extend(before.difference(&after).map(|address| (*address, bridge)));
        if !after.is_empty() {
            self.bridges.insert(peer, after);
        }

        // The MAC address of a pod follows from its IPv4 address. So one lookup per vanished
        // address shows whether a pod of this peer has taken it.
        let derived = self.gone.iter().filter_map(|(address, old)| match address {
            IpAddr::V4(address) => Some(MacAddr::from_ip(*address)).filter(|mac| mac != old),
            IpAddr::V6(_) => None,
        });
        let pods: Vec<_> = derived
            .filter_map(|mac| Some((mac, network.endpoint(peer, mac)?)))
            .collect();
        for (mac, pod) in pods {
            for address in pod.addresses {
                self.handle_return(address, mac);
            }
        }
    }

    /// Notes that an address is in use, and queues a correction if it had another MAC address.
    fn handle_return(&mut self, address: IpAddr, mac: MacAddr) {
        let has_moved = self
            .gone
            .iter()
            .any(|(gone, old)| *gone == address && *old != mac);
        if has_moved {
            self.corrections.push((address, mac));
        }
        self.gone.retain(|(gone, _)| *gone != address);
    }

    /// Returns what to announce to the local containers.
    pub(crate) fn take_corrections(&mut self) -> Vec<(IpAddr, MacAddr)> {
        self.gone.drain(..self.gone.len().saturating_sub(LIMIT));
        std::mem::take(&mut self.corrections)
    }
}

fn entries(container: &Listed) -> impl Iterator<Item = (IpAddr, MacAddr)> {
    container
        .named
        .addresses
        .iter()
        .map(|address| (*address, container.mac))
}
