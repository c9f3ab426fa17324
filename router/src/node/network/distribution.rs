//! Tells the kernel and the data half how to reach each peer, whenever that changes.
//!
//! ```text
//!  record ─────┐
//!  carrier ────┼──► Remote: address, forwarding entries ──► kernel
//!  locations ──┘    address, MAC addresses, flooding    ──► data half
//! ```
//!
//! The data half is told first, so it is ready when the kernel begins to send it the frames for a peer.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use weft_fastpath::{MacAddr, Remote, Uplink};
use weft_gossip::{Mesh, PeerName};

use super::locations::Locations;
use crate::carrier::Carriers;
use crate::dataplane::Command;
use crate::facts::Endpoint;
use crate::node::Output;
use crate::node::wishes::Wishes;

/// What the data half knows already, and which peers have changed.
#[derive(Debug, Default)]
pub(super) struct Distribution {
    /// Peers that may have changed since the last flush.
    changed: BTreeSet<PeerName>,
    /// Where the data half sends the datagrams for each peer.
    addresses: BTreeMap<PeerName, SocketAddr>,
    /// The ports at which QUIC reaches other gateways. Behind NAT, these are not the ports that they offer.
    quic_ports: BTreeMap<PeerName, u16>,
    /// Peers whose MAC addresses the data half knows.
    located: BTreeSet<PeerName>,
    /// Peers to which the data half sends broadcasts.
    flooded: BTreeSet<PeerName>,
}

impl Distribution {
    /// Notes the port of a peer's latest session if that runs over QUIC.
    pub(super) fn set_quic_port(&mut self, peer: PeerName, port: Option<u16>) {
        self.quic_ports.remove(&peer);
        self.quic_ports.extend(port.map(|port| (peer, port)));
    }

    /// Notes that a peer may have changed.
    pub(super) fn mark_changed(&mut self, peer: PeerName) {
        self.changed.insert(peer);
    }

    /// Returns the peers that may have changed since the last flush.
    pub(super) fn changed(&self) -> impl Iterator<Item = PeerName> + '_ {
        self.changed.iter().copied()
    }

    /// Tells the kernel and the data half about all changed peers; returns false if there are none.
    pub(super) fn flush(
        &mut self,
        mesh: &Mesh,
        carriers: &Carriers,
        locations: &Locations,
        wishes: &mut Wishes,
        outputs: &mut VecDeque<Output>,
    ) -> bool {
        if self.changed.is_empty() {
            return false;
        }
        let mut flooded = self.flooded.clone();
        for peer in std::mem::take(&mut self.changed) {
            let remote = Self::remote(peer, mesh, carriers, locations);
            let by_sleeve =
                remote.as_ref().is_some_and(|r| r.carrier == Some(Uplink::Sleeve) && !r.endpoints.is_empty());
            if by_sleeve {
                flooded.insert(peer)
            } else {
                flooded.remove(&peer)
            };
            self.update_data_half(peer, remote.as_ref(), carriers, outputs);
            wishes.change_remote(peer, remote);
        }
        if flooded != self.flooded {
            outputs.push_back(Output::Data(Command::Flood { peers: flooded.clone() }));
        }
        self.flooded = flooded;
        true
    }

    /// Returns what the kernel must know of a peer; `None` if the peer is gone or belongs to another cluster.
    pub(super) fn remote(
        name: PeerName,
        mesh: &Mesh,
        carriers: &Carriers,
        locations: &Locations,
    ) -> Option<Remote> {
        let (record, peer) =
            mesh.record(name).zip(carriers.peer(name)).filter(|(_, peer)| !peer.is_other_cluster())?;
        let port = carriers.permitted_port(name);
        let endpoints = locations.behind(name).map(|mac| {
            let endpoint = record.facts.get::<Endpoint>(&mac);
            (mac, endpoint.map(|endpoint| endpoint.addresses).unwrap_or_default())
        });
        Some(Remote {
            address: peer.profile().address.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
            port: port.unwrap_or_default(),
            probed: port.is_some(),
            carrier: carriers.uplink(name),
            direct: carriers.hop(name),
            endpoints: endpoints.collect(),
        })
    }

    fn update_data_half(
        &mut self,
        peer: PeerName,
        remote: Option<&Remote>,
        carriers: &Carriers,
        outputs: &mut VecDeque<Output>,
    ) {
        let known = carriers.peer(peer).filter(|_| remote.is_some());
        let address = known.and_then(|known| {
            let profile = known.profile();
            let offered = profile.offer.as_ref().and_then(|offer| offer.sleeve)?;
            let port = self.quic_ports.get(&peer).copied().unwrap_or(offered);
            Some(SocketAddr::new(profile.address?, port))
        });
        if self.addresses.get(&peer).copied() != address {
            match address {
                Some(address) => self.addresses.insert(peer, address),
                None => self.addresses.remove(&peer),
            };
            outputs.push_back(Output::Data(Command::Address { peer, address }));
        }
        let located = known.is_some_and(|peer| peer.has_sleeve());
        let macs = remote.filter(|_| located).map(|remote| remote.endpoints.keys().copied().collect());
        let macs: BTreeSet<MacAddr> = macs.unwrap_or_default();
        let was_located =
            if macs.is_empty() { self.located.remove(&peer) } else { !self.located.insert(peer) };
        if was_located || !macs.is_empty() {
            outputs.push_back(Output::Data(Command::Endpoints { peer, macs }));
        }
    }
}
