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
use std::net::SocketAddr;

use weft_fastpath::{MacAddr, Remote, Uplink};
use weft_gossip::{Mesh, PeerName};

use super::locations::Locations;
use crate::carrier::{Carriers, Peer};
use crate::dataplane::Command;
use crate::facts::Endpoint;
use crate::node::Output;
use crate::node::wishes::Wishes;

/// What the data half knows already, and which peers have changed.
#[derive(Debug, Default)]
pub(super) struct Distribution {
    /// Peers that may have changed since the last flush.
    changed: BTreeSet<PeerName>,
    /// The ports at which QUIC reaches other gateways. Behind NAT, these are not the ports that they offer.
    quic_ports: BTreeMap<PeerName, u16>,
    /// The address of each peer and the MAC addresses behind it, as the data half knows them.
    told: BTreeMap<PeerName, (Option<SocketAddr>, BTreeSet<MacAddr>)>,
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

    /// Tells the kernel and the data half about all changed peers, and returns these.
    pub(super) fn flush(
        &mut self,
        mesh: &Mesh,
        carriers: &Carriers,
        locations: &Locations,
        wishes: &mut Wishes,
        outputs: &mut VecDeque<Output>,
    ) -> BTreeSet<PeerName> {
        let (changed, mut floods_others) = (std::mem::take(&mut self.changed), false);
        for peer in changed.iter().copied().filter(|peer| *peer != mesh.name()) {
            let remote = Self::remote(peer, mesh, carriers, locations);
            let by_sleeve =
                |remote: &Remote| remote.carrier == Some(Uplink::Sleeve) && !remote.endpoints.is_empty();
            let is_flooded = remote.as_ref().is_some_and(by_sleeve);
            floods_others |= if is_flooded { self.flooded.insert(peer) } else { self.flooded.remove(&peer) };
            self.update_data_half(peer, carriers.peer(peer).zip(remote.as_ref()), outputs);
            wishes.change_remote(peer, remote);
        }
        if floods_others {
            outputs.push_back(Output::Data(Command::Flood { peers: self.flooded.clone() }));
        }
        changed
    }

    /// Returns what the kernel must know of a peer; `None` if the peer is gone or belongs to another cluster.
    pub(super) fn remote(
        name: PeerName,
        mesh: &Mesh,
        carriers: &Carriers,
        locations: &Locations,
    ) -> Option<Remote> {
        let (record, mut remote) = (mesh.record(name)?, carriers.remote(name)?);
        for mac in locations.behind(name) {
            remote.endpoints.insert(mac, record.facts.get::<Endpoint>(&mac).unwrap_or_default().addresses);
        }
        Some(remote)
    }

    fn update_data_half(
        &mut self,
        peer: PeerName,
        known: Option<(&Peer, &Remote)>,
        outputs: &mut VecDeque<Output>,
    ) {
        let address = known.and_then(|(known, _)| {
            let offered = known.profile().offer.as_ref()?.sleeve?;
            Some(SocketAddr::new(
                known.profile().address?,
                self.quic_ports.get(&peer).copied().unwrap_or(offered),
            ))
        });
        let by_sleeve = known.filter(|(known, _)| known.has_sleeve()).into_iter();
        let macs: BTreeSet<MacAddr> =
            by_sleeve.flat_map(|(_, remote)| remote.endpoints.keys().copied()).collect();
        let (told_address, told_macs) = self.told.remove(&peer).unwrap_or_default();
        if address != told_address {
            outputs.push_back(Output::Data(Command::Address { peer, address }));
        }
        if !macs.is_empty() || !told_macs.is_empty() {
            outputs.push_back(Output::Data(Command::Endpoints { peer, macs: macs.clone() }));
        }
        self.told.extend(known.map(|_| (peer, (address, macs))));
    }
}
