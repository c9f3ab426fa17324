//! Determines which conntrack entries must be deleted after a change.
//!
//! A conntrack entry keeps its NAT translation for as long as the client keeps sending, even if the
//! rules have changed. Three kinds of entries are harmful:
//!
//! 1. Those of a container that has exited. The next container with its address would receive their
//!    packets.
//! 2. Those created before a port was published. They still go to the host, or to the port's former
//!    owner, and would never reach the container.
//! 3. Those that another program DNATed away from a router port while our table was missing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use weft_nftables::Flow;

use super::{HostPort, Nat, Protocol, Reserved};

/// An IP protocol and a host port. An unspecified address stands for all of its IP version.
type Port = (u8, SocketAddr);

/// A predicate for stale conntrack entries.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Stale {
    /// The addresses of containers that have exited.
    ended: BTreeSet<IpAddr>,
    /// The published ports whose rules may have been missing.
    restored: BTreeSet<Port>,
    /// Those of them that are newly published, each with its container's address and port.
    opened: BTreeMap<Port, SocketAddr>,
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
            let known = ports(before);
            stale.opened = ports(after);
            stale.restored = stale.opened.keys().copied().collect();
            stale
                .opened
                .retain(|port, to| known.get(port) != Some(&*to));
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

    /// Removes and returns the `chosen` addresses of containers that have exited.
    pub(crate) fn take_ended(&mut self, chosen: impl FnMut(&IpAddr) -> bool) -> BTreeSet<IpAddr> {
        self.ended.extract_if(.., chosen).collect()
    }

    /// Whether [`Self::contains`] needs the host's IP addresses.
    pub(crate) fn needs_host_addresses(&self) -> bool {
        !self.restored.is_empty() || self.reserved != Reserved::default()
    }

    /// Whether the conntrack entry `flow` is stale. `host` holds the addresses of this host, and
    /// `vips` those at which host ports are closed.
    pub(crate) fn contains(
        &self,
        flow: &Flow,
        host: &BTreeSet<IpAddr>,
        vips: &BTreeSet<IpAddr>,
    ) -> bool {
        if self.ended.contains(&flow.client.ip()) || self.ended.contains(&flow.server.ip()) {
            return true;
        }

        let address = flow.destination.ip();
        let port = flow.destination.port();
        let to_host = address.is_loopback() || host.contains(&address);
        let is_open = to_host && !vips.contains(&address);
        let published = self.port_of(flow).filter(|_| is_open);
        if flow.server == flow.destination {
            // The entry has no DNAT, so it is stale if its port has been published since.
            return published.is_some();
        }
        // A port takes over only once. Another DNAT that applies after that has precedence, as a
        // Kubernetes service at the node's address does.
        let container = published.and_then(|port| self.opened.get(&port));
        if container.is_some_and(|container| *container != flow.server) {
            return true;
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

    /// Returns the port that the chain `published` matches for a flow to this host.
    fn port_of(&self, flow: &Flow) -> Option<Port> {
        let address = flow.destination.ip();
        let at = |address| {
            let port = (
                flow.protocol,
                SocketAddr::new(address, flow.destination.port()),
            );
            self.restored.get(&port).copied()
        };
        if address.is_loopback() && address != Ipv4Addr::LOCALHOST {
            return at(address);
        }
        at(address).or_else(|| at(unspecified(address)))
    }
}

/// Returns the target of each published port, except for TCP: a refused client retries with a new
/// connection, and established connections to the former owner may continue.
fn ports(nat: &Nat) -> BTreeMap<Port, SocketAddr> {
    nat.translations()
        .filter(|one| one.protocol != Protocol::Tcp as u8)
        .map(|one| {
            let address = one.address.unwrap_or(unspecified(one.to.ip()));
            ((one.protocol, SocketAddr::new(address, one.port)), one.to)
        })
        .collect()
}

/// Returns the unspecified address of the same IP version.
fn unspecified(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}
