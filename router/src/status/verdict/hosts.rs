//! Finds the host or the container that has an address.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use weft_fastpath::MacAddr;
use weft_gossip::{PeerName, Record};

use crate::policy::host_ports::HostPorts;
use crate::status::Overview;

/// A host of the cluster.
pub(super) struct Host<'a> {
    pub(super) record: &'a Record,
    /// Its addresses on the Weft bridge.
    pub(super) bridge: BTreeSet<IpAddr>,
    pub(super) ports: HostPorts,
}

impl<'a> Host<'a> {
    fn read(record: &'a Record, overview: &Overview<'_>) -> Self {
        let mut ports = if record.name == overview.settings.me {
            HostPorts::new(
                overview.containers,
                overview.docker,
                overview.others,
                overview.settings,
            )
        } else {
            // Routers gossip their ports only while there are policies. A missing entry then means
            // that the ports are unknown. Without policies, no verdict depends on them.
            let is_truncated = !overview.policies.resolved().policies().policies.is_empty();
            record.entries.get(&()).readable().unwrap_or(HostPorts {
                is_truncated,
                ..HostPorts::default()
            })
        };
        if ports.addresses.is_empty() {
            for address in record.addresses() {
                ports.addresses.insert(IpNet::from(address.ip()));
            }
        }
        let bridge = overview
            .network
            .endpoint(record.name, MacAddr::from_peer(record.name.as_u64()));
        Self {
            record,
            bridge: bridge.map(|bridge| bridge.addresses).unwrap_or_default(),
            ports,
        }
    }

    pub(super) fn name(&self) -> PeerName {
        self.record.name
    }

    fn has(&self, address: IpAddr) -> bool {
        address.is_loopback()
            || self.bridge.contains(&address)
            || self.ports.addresses.iter().any(|own| own.addr() == address)
    }
}

/// Where an address is.
#[derive(Clone, Copy)]
pub(super) enum Place<'a> {
    /// In a container on the given host.
    Container(&'a Host<'a>),
    /// On the given host itself.
    Host(&'a Host<'a>),
    External,
}

impl<'a> Place<'a> {
    pub(super) fn host(self) -> Option<&'a Host<'a>> {
        match self {
            Self::Container(host) | Self::Host(host) => Some(host),
            Self::External => None,
        }
    }

    pub(super) fn is_on(self, name: PeerName) -> bool {
        self.host().is_some_and(|host| host.name() == name)
    }
}

/// All hosts, this one first.
pub(super) struct Hosts<'a> {
    overview: &'a Overview<'a>,
    all: Vec<Host<'a>>,
}

impl<'a> Hosts<'a> {
    pub(super) fn new(overview: &'a Overview<'a>) -> Self {
        let mesh = &overview.network.mesh;
        let records = [mesh.own_record()].into_iter().chain(mesh.records());
        Self {
            overview,
            all: records.map(|record| Host::read(record, overview)).collect(),
        }
    }

    pub(super) fn get(&self, name: PeerName) -> Option<&Host<'a>> {
        self.all.iter().find(|host| host.name() == name)
    }

    /// Finds an address. Several hosts can have it, as with Docker's 172.18.0.1. The one nearest to
    /// `other`, the connection's other end, is then meant.
    pub(super) fn locate(&self, address: IpAddr, other: Place<'_>) -> Place<'_> {
        if let Some(host) = self.lease_holder(address).and_then(|name| self.get(name)) {
            return if host.has(address) {
                Place::Host(host)
            } else {
                Place::Container(host)
            };
        }

        let distance = |host: &&Host<'_>| {
            let other = other.host()?;
            let is_other_site = other.record.site != host.record.site;
            let is_other_host = other.name() != host.name();
            Some((is_other_site, is_other_host))
        };
        let hosts = self.all.iter().filter(|host| host.has(address));
        hosts
            .min_by_key(distance)
            .map_or(Place::External, Place::Host)
    }

    /// Returns the router that has leased an address of the overlay.
    fn lease_holder(&self, address: IpAddr) -> Option<PeerName> {
        // An IPv6 address has no lease of its own: it is the prefix plus a leased IPv4 address.
        let leased = match address {
            IpAddr::V4(four) => four,
            IpAddr::V6(six) => Ipv4Addr::from(*six.octets().last_chunk::<4>()?),
        };
        let derived = self.overview.settings.with_ipv6(&[leased.into()]);
        let is_derived = derived.iter().any(|net| net.addr() == address);
        if !is_derived {
            return None;
        }
        self.overview.network.arbiter().winner(leased)
    }
}
