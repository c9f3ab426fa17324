//! Determines which conntrack entries must be deleted after a change.
//!
//! A conntrack entry keeps its NAT translation for as long as the client keeps sending, even if the
//! rules have changed. Three kinds of entries are harmful:
//!
//! 1. Those of a container that has exited. The next container with its address would receive their
//!    packets.
//! 2. Those created before a port was published. They would never reach the container.
//! 3. Those that another program DNATed away from a router port while our table was missing.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_nftables::Flow;

use super::{HostPort, Nat, Protocol, Reserved};

/// A predicate for stale conntrack entries.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Stale {
    /// The addresses of containers that have exited.
    ended: BTreeSet<IpAddr>,
    /// The protocol, port and address of each port that may have been newly published.
    opened: BTreeSet<(u8, u16, Option<IpAddr>)>,
    /// The router's ports, if they may have been unprotected (the third kind); otherwise empty.
    reserved: Reserved,
}

impl Stale {
    /// Returns the predicate for a change from `before` to `after`, or `None` if no conntrack entry
    /// can be stale. `rewritten` means that the NAT table was extended, so existing conntrack
    /// entries may predate its rules.
    pub(crate) fn between(before: &Nat, after: &Nat, rewritten: bool) -> Option<Self> {
        let mut stale = Self::default();
        for (name, container) in &before.containers {
            let kept = after.containers.get(name).map(|now| &now.addresses);
            let gone = |address: &&IpAddr| kept.is_none_or(|kept| !kept.contains(address));
            stale.ended.extend(container.addresses.iter().filter(gone));
        }
        if rewritten {
            // TCP entries need no deletion when a port is published: a refused client retries with
            // a new connection, and established connections to the host itself may continue.
            let opened = after
                .translations()
                .filter(|one| one.protocol != Protocol::Tcp as u8);
            stale.opened = opened
                .map(|one| (one.protocol, one.port, one.address))
                .collect();
            stale.reserved = after.reserved.clone();
        }
        (stale != Self::default()).then_some(stale)
    }

    /// Treats the conntrack entries of all containers in `nat` as stale, as if the containers had
    /// exited.
    pub(crate) fn add_all_containers(&mut self, nat: &Nat) {
        self.ended.extend(
            nat.containers
                .values()
                .flat_map(|container| &container.addresses),
        );
    }

    /// Whether [`Self::contains`] needs the host's IP addresses.
    pub(crate) fn needs_host_addresses(&self) -> bool {
        !self.opened.is_empty() || self.reserved != Reserved::default()
    }

    /// Whether the conntrack entry `flow` is stale. `host` holds the addresses of this host.
    pub(crate) fn contains(&self, flow: &Flow, host: &BTreeSet<IpAddr>) -> bool {
        if self.ended.contains(&flow.client.ip()) || self.ended.contains(&flow.server.ip()) {
            return true;
        }

        let address = flow.destination.ip();
        let port = flow.destination.port();
        let to_host = address.is_loopback() || host.contains(&address);
        if flow.server == flow.destination {
            // The entry has no DNAT, so it is stale if its port has been published since.
            let is_opened_at = |at| self.opened.contains(&(flow.protocol, port, at));
            return to_host && (is_opened_at(None) || is_opened_at(Some(address)));
        }

        // The entry has DNAT, which must not divert a port of the router.
        let Reserved { mesh, local } = &self.reserved;
        let has_port = |own: &HostPort| (own.protocol as u8, own.port) == (flow.protocol, port);
        let to_router = to_host
            && mesh
                .iter()
                .chain(local)
                .any(|own| has_port(own) && own.is_at(address));
        let to_peer = host.contains(&flow.client.ip()) && mesh.iter().any(has_port);
        to_router || to_peer
    }
}
