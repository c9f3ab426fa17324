//! The configured VIPs, and the local containers that use them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use weft_api::Vips;
use weft_fastpath::nat::Protocol;
use weft_fastpath::vip::{ExternalAddress, Frontend, IpVersion};
use weft_gossip::{ClusterEntries, RecordEntry as _};

use super::binding::FixedHost;
use super::entries::{Egress, HostEgress, Published, PublishedPorts};
use super::ports::{Place, Ports};
use crate::config::Settings;
use crate::containers::Containers;
use crate::containers::attachments::Attachment;
use crate::containers::names::one_off_service;

/// The VIPs that cluster entries and Kubernetes request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct VipConfig {
    /// All that `weft publish` has published. No two of them overlap.
    pub(super) published: BTreeMap<Ports, Published>,
    /// Those of them that this host may forward: the ports of VIPs, and its own.
    pub(super) ingress: BTreeMap<Frontend, Published>,
    /// Container names, each with its egress VIP.
    pub(super) egress: BTreeSet<(String, IpAddr)>,
    /// Container names, each with its egress host.
    pub(super) host_egress: BTreeMap<String, FixedHost>,
    /// The hosts that stand in for a VIP.
    pub(super) hosts: BTreeSet<FixedHost>,
    pub(super) kubernetes: Vips,
    /// The addresses of all configured VIPs: ingress, egress and Kubernetes services.
    addresses: BTreeSet<IpAddr>,
}

impl VipConfig {
    pub(super) fn new(
        cluster_entries: &ClusterEntries,
        kubernetes: Vips,
        settings: &Settings,
    ) -> Self {
        let egress = cluster_entries
            .readable()
            .map(|((name, _), Egress(address))| (name, address))
            .collect();
        let published = read_published(cluster_entries);
        let mut ingress = BTreeMap::new();
        let mut own: Vec<&Ports> = Vec::new();
        for (ports, to) in &published {
            if let Some(host) = ports.at.host(to.peer) {
                // Entries under a former nickname may overlap those under the present one.
                let mut renamed = own.iter().take_while(|other| other.at != ports.at);
                if !host.means(settings.me, &settings.nickname)
                    || renamed.any(|other| other.shares_a_port_with(ports))
                {
                    continue;
                }
                own.push(ports);
            }
            let addresses = addresses_at(&ports.at, settings).into_iter();
            ingress.extend(addresses.map(|address| (ports.frontend(address), to.clone())));
        }
        let mut config = Self {
            published,
            ingress,
            egress,
            host_egress: cluster_entries
                .readable()
                .map(|(name, HostEgress(host))| (name, host))
                .collect(),
            hosts: BTreeSet::new(),
            kubernetes,
            addresses: BTreeSet::new(),
        };
        let published = config.published.iter();
        config.hosts = published
            .filter_map(|(ports, to)| ports.at.host(to.peer))
            .chain(config.host_egress.values().cloned())
            .collect();
        let services = config
            .kubernetes
            .services
            .iter()
            .map(|service| service.address);
        config.addresses = config
            .ingress_addresses()
            .chain(config.egress_addresses())
            .chain(services)
            .collect();
        config
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().copied()
    }

    pub(super) fn has(&self, address: IpAddr) -> bool {
        self.addresses.contains(&address)
    }

    /// Whether a port is published to the containers with this name.
    pub(super) fn publishes(&self, name: &str) -> bool {
        self.published.values().any(|to| to.name == name)
    }

    /// The ingress VIPs from `weft publish`.
    fn ingress_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let frontends = self.ingress.keys();
        frontends.filter_map(|frontend| frontend.address.vip())
    }

    /// Returns a container's egress host. That goes before any egress VIP.
    fn egress_host(&self, container: &Attachment, containers: &Containers) -> Option<&FixedHost> {
        if self.host_egress.is_empty() {
            return None;
        }
        let further = further_names(container, containers);
        let mut all = self.host_egress.iter();
        all.find(|(name, _)| container.names.contains(*name) || further.contains(*name))
            .map(|(_, host)| host)
    }

    /// Returns the local containers that leave through each host.
    pub(super) fn host_egress_users<'a>(
        &self,
        containers: &'a Containers,
    ) -> BTreeMap<&FixedHost, Vec<&'a Attachment>> {
        let mut users = BTreeMap::<_, Vec<_>>::new();
        for container in containers.connected() {
            if let Some(host) = self.egress_host(container, containers) {
                users.entry(host).or_default().push(container);
            }
        }
        users
    }

    /// Whether a local container has an egress VIP or an egress host.
    pub(super) fn has_egress_users(&self, containers: &Containers) -> bool {
        !self.egress_users(containers).is_empty() || !self.host_egress_users(containers).is_empty()
    }

    /// The egress VIPs.
    pub(super) fn egress_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let of_pods = self.kubernetes.egress.iter().map(|egress| egress.address);
        self.egress
            .iter()
            .map(|(_, address)| *address)
            .chain(of_pods)
    }

    /// The VIP, port and protocol of every Kubernetes service port.
    pub(super) fn service_ports(&self) -> impl Iterator<Item = (SocketAddr, Protocol)> {
        self.kubernetes.services.iter().flat_map(|service| {
            let read = |(port, protocol): &(u16, String)| {
                let protocol = Protocol::ALL
                    .into_iter()
                    .find(|known| known.name().eq_ignore_ascii_case(protocol))?;
                Some((SocketAddr::new(service.address, *port), protocol))
            };
            service.ports.iter().filter_map(read)
        })
    }

    /// Whether the VIP belongs to a service with `externalTrafficPolicy: Local` that has no ready
    /// pod on this node.
    pub(super) fn lacks_pods(&self, address: IpAddr) -> bool {
        self.kubernetes
            .services
            .iter()
            .any(|service| service.address == address && service.is_local && !service.has_pods)
    }

    /// Whether this host has the backends that the VIP's owner should have: one for each of its
    /// `--local` ports, or one for any port if it has no such port.
    pub(super) fn is_served(&self, address: IpAddr, containers: &Containers) -> bool {
        let is_here = |to: &Published| containers.serving(&to.name).next().is_some();
        if self.has_local_port(address) {
            self.ports(address).filter(|to| to.is_local).all(is_here)
        } else {
            self.ports(address).any(is_here)
        }
    }

    /// Whether a port of the VIP was published with `--local`.
    pub(super) fn has_local_port(&self, address: IpAddr) -> bool {
        self.ports(address).any(|to| to.is_local)
    }

    fn ports(&self, address: IpAddr) -> impl Iterator<Item = &Published> {
        self.ingress
            .iter()
            .filter(move |(frontend, _)| frontend.address.vip() == Some(address))
            .map(|(_, to)| to)
    }

    /// Returns the local containers that use each egress VIP. If several VIPs match a container, it
    /// uses only the first of each IP version.
    pub(super) fn egress_users<'a>(
        &self,
        containers: &'a Containers,
    ) -> BTreeMap<IpAddr, Vec<&'a Attachment>> {
        let mut users: BTreeMap<IpAddr, Vec<&Attachment>> = BTreeMap::new();
        for container in containers.connected() {
            if self.egress_host(container, containers).is_some() {
                continue;
            }
            let further = if self.egress.is_empty() {
                Vec::new()
            } else {
                further_names(container, containers)
            };
            let by_name = self
                .egress
                .iter()
                .filter(|(name, _)| container.names.contains(name) || further.contains(name))
                .map(|(_, address)| *address);
            let is_listed = |pods: &BTreeSet<String>| {
                container
                    .pod_name()
                    .is_some_and(|pod| pods.contains(&pod.to_string()))
            };
            let as_pod = self
                .kubernetes
                .egress
                .iter()
                .filter(|egress| is_listed(&egress.pods))
                .map(|egress| egress.address);

            let mut vips = by_name.chain(as_pod);
            let ipv4 = vips.clone().find(IpAddr::is_ipv4);
            let ipv6 = vips.find(IpAddr::is_ipv6);
            for address in [ipv4, ipv6].into_iter().flatten() {
                users.entry(address).or_default().push(container);
            }
        }
        users
    }
}

/// Returns the names by which an egress selects a container, besides its own.
fn further_names(container: &Attachment, containers: &Containers) -> Vec<String> {
    let service = one_off_service(&container.names, &container.labels, &container.image_labels);
    let of_siblings = containers.sibling_names(container).further;
    of_siblings.into_iter().chain(service).collect()
}

/// Reads the entries of `weft publish`. Two hosts may have written overlapping ones at the same
/// time, and every router then keeps the same of these.
fn read_published(cluster_entries: &ClusterEntries) -> BTreeMap<Ports, Published> {
    let kinds = [Published::KIND, PublishedPorts::KIND].into_iter();
    let entries = kinds.flat_map(|kind| cluster_entries.of_kind(kind));
    let all: BTreeMap<Ports, Published> = entries
        .filter_map(Ports::read)
        .filter_map(|(ports, to)| Some((ports, to.ok()??)))
        .collect();
    let mut kept = BTreeMap::<Ports, Published>::new();
    for (ports, to) in all {
        let previous = kept.keys().next_back();
        if ports.last_of(&to).is_some() && !previous.is_some_and(|one| one.overlaps(&ports)) {
            kept.insert(ports, to);
        }
    }
    kept
}

/// Returns the VIP of a place, or a host's own addresses in each IP version that containers have.
pub(super) fn addresses_at(place: &Place, settings: &Settings) -> Vec<ExternalAddress> {
    match place {
        Place::Vip(vip) => vec![ExternalAddress::Vip(*vip)],
        Place::Host(_) => {
            let six = settings.ipv6.map(|_| IpVersion::V6);
            let versions = [IpVersion::V4].into_iter().chain(six);
            versions.map(ExternalAddress::Host).collect()
        }
    }
}
