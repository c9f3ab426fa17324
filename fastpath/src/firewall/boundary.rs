//! The host's boundary, or *source filter*. It restricts who may send VXLAN to this host, and keeps
//! containers away from the mesh ports, on which routers exchange gossip, sleeve and VXLAN traffic.
//!
//! VXLAN has no authentication: the kernel decapsulates any UDP packet on its port. So the filter
//! accepts VXLAN only from the addresses of peers that offer fastpath, and only from privileged
//! source ports, which a peer's unprivileged processes cannot bind. It also drops:
//!
//! - in a cluster with a secret, VXLAN that enters or leaves by an interface without a trusted
//!   address;
//! - container traffic to a mesh port of this or any other host, which masquerade would give a
//!   peer's address;
//! - VXLAN that this host would forward for other senders behind it, such as a masqueraded Docker
//!   container;
//! - what the host's programs send from its SNAT address, which other hosts exempt from policies;
//! - container traffic from or to the host's loopback addresses;
//! - packets that other machines route to containers through this host, or send to this host with a
//!   container's address (see `boundary/inbound.rs`);
//! - packets from other hosts that would leave the overlay here without permission, and connections
//!   to this host while it is not exposed (see `boundary/outbound.rs`).
//!
//! `boundary/rules.rs` has the rules. A packet that they drop is dropped even if iptables, Docker
//! or kube-proxy would accept it. A packet that they accept must still pass the rules of those
//! programs.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_nftables::Table;

mod inbound;
mod outbound;
mod rules;

pub use inbound::Inbound;
pub use outbound::{Hidden, Outbound};

/// The desired state of the source filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Filter {
    /// The TCP mesh ports, which containers may not reach on any host.
    pub mesh_tcp: BTreeSet<u16>,
    /// The UDP mesh ports, which containers may not reach on any host. The table adds
    /// `vxlan_port` if it is missing here.
    pub mesh_udp: BTreeSet<u16>,
    /// The UDP port of our VXLAN devices. `None` if VXLAN is disabled, which leaves the port free
    /// for other programs.
    pub vxlan_port: Option<u16>,
    /// The source addresses from which VXLAN is accepted. A peer is listed if both it and this host
    /// allow fastpath.
    pub sources: BTreeSet<IpAddr>,
    /// The only local address on which VXLAN is accepted. With `None` or an unspecified address,
    /// VXLAN is accepted on all local addresses.
    pub destination: Option<IpAddr>,
    /// The only interfaces by which VXLAN may enter and leave; `None` for all.
    pub interfaces: Option<BTreeSet<String>>,
    /// The UDP ports of the peers' VXLAN devices, by which outgoing VXLAN is recognised.
    pub peer_ports: BTreeSet<u16>,
    /// The addresses on the bridge that only the SNAT of a VIP may give to a packet.
    pub snat_addresses: BTreeSet<IpAddr>,
    /// What this host may forward into the bridge.
    pub inbound: Inbound,
    /// What may leave the bridge here.
    pub outbound: Outbound,
}

impl Filter {
    /// Returns a filter without peers, whose only mesh port is the VXLAN port.
    pub fn new(vxlan_port: u16) -> Self {
        Self {
            mesh_tcp: BTreeSet::new(),
            mesh_udp: BTreeSet::from([vxlan_port]),
            vxlan_port: Some(vxlan_port),
            sources: BTreeSet::new(),
            destination: None,
            interfaces: None,
            peer_ports: BTreeSet::new(),
            snat_addresses: BTreeSet::new(),
            inbound: Inbound::default(),
            outbound: Outbound::default(),
        }
    }

    /// Builds its part of the ruleset.
    pub fn table(&self) -> Table {
        rules::table(self)
    }
}

#[cfg(test)]
mod tests;
