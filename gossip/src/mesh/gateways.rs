//! The addresses of other sites' gateways, which must outlive a restart.
//!
//! The record of a gateway behind 1:1 NAT lists only private addresses. Its public address is known from its sessions
//! alone, and a gateway that restarts with a new address needs it, because the other site dials the old one.

use std::net::SocketAddr;
use std::time::Instant;

use super::Mesh;
use crate::peer::PeerName;

impl Mesh {
    /// The addresses at which this router would dial the gateways of other sites. The caller persists them.
    pub fn gateway_addresses(&self) -> Vec<(PeerName, SocketAddr)> {
        self.connections.connector.dialer.gateways().collect()
    }

    /// Adds addresses at which to dial gateways, such as the [`Self::gateway_addresses`] of the previous run. Does
    /// nothing without discovery, or on a router that is no gateway.
    pub fn recall_gateways(&mut self, addresses: &[(PeerName, SocketAddr)], now: Instant) {
        for (gateway, address) in addresses.iter().rev() {
            self.connections.connector.recall(*gateway, *address, now);
        }
        self.advance(now);
    }
}
