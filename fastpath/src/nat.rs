//! Destination NAT for the ports that containers publish on their host, and protection of the
//! router's own ports.
//!
//! `port` has the types, `rules` builds the table, and `stale` finds the conntrack entries that
//! contradict the table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::{IpNet, Ipv4Net};
use weft_nftables::{Table, Translation};

pub(crate) mod ephemeral;
mod port;
pub(crate) mod rules;
mod stale;

pub use port::{HostPort, Protocol, PublishedPort};
pub(crate) use stale::Stale;

/// The loopback addresses of IPv4.
pub(crate) const LOOPBACK: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8));

/// The desired DNAT state of this host.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Nat {
    /// The ports of the router.
    pub reserved: Reserved,
    /// All containers of this host, by host veth. Removing a container also deletes its conntrack
    /// entries.
    pub containers: BTreeMap<String, NatTarget>,
}

/// The ports of the router, which are protected from all DNAT on this host.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Reserved {
    /// The ports on which routers talk to each other. They are also exempt from DNAT when this host
    /// connects to them on another host.
    pub mesh: Vec<HostPort>,
    /// The ports that only this host and its containers use: DNS and metrics.
    pub local: Vec<HostPort>,
}

/// A container that can be the target of DNAT.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NatTarget {
    /// The container's addresses. Published ports are translated to the lowest address of each IP
    /// version.
    pub addresses: BTreeSet<IpAddr>,
    /// The ports that the container publishes. No other container may publish the same host port.
    pub ports: Vec<PublishedPort>,
}

impl Nat {
    /// Whether any container publishes a port.
    pub fn publishes(&self) -> bool {
        self.containers
            .values()
            .any(|container| !container.ports.is_empty())
    }

    /// Whether a container publishes a port that other hosts can reach.
    pub fn is_public(&self) -> bool {
        self.translations()
            .any(|one| one.address.is_none_or(|address| !address.is_loopback()))
    }

    /// Whether a container publishes a port at a loopback address of the host. Only IPv4 counts,
    /// because Linux cannot forward `::1` to a container.
    pub fn uses_loopback(&self) -> bool {
        self.translations()
            .any(|one| one.to.is_ipv4() && one.address.is_none_or(|address| address.is_loopback()))
    }

    /// Builds its part of the ruleset.
    pub(crate) fn table(&self) -> Option<Table> {
        (*self != Self::default()).then(|| rules::table(self))
    }

    fn translations(&self) -> impl Iterator<Item = Translation> {
        let publishing = self.containers.values().filter(|one| !one.ports.is_empty());
        publishing.flat_map(NatTarget::translations)
    }
}

impl NatTarget {
    fn translations(&self) -> impl Iterator<Item = Translation> {
        let ipv4 = self.addresses.iter().find(|address| address.is_ipv4());
        let ipv6 = self.addresses.iter().find(|address| address.is_ipv6());
        ipv4.into_iter().chain(ipv6).flat_map(|own| {
            let ports = self
                .ports
                .iter()
                .filter(|port| port.host.has_version_of(*own));
            ports.map(|PublishedPort { host, container }| Translation {
                protocol: host.protocol as u8,
                port: host.port,
                address: host.single_address(),
                to: SocketAddr::new(*own, *container),
            })
        })
    }
}
