//! The configured VIPs, and the local containers that use them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use weft_api::Vips;
use weft_fastpath::nat::Protocol;
use weft_gossip::ClusterEntries;

use super::entries::{Egress, Published};
use crate::containers::Containers;
use crate::containers::attachments::Attachment;

/// The VIPs that cluster entries and Kubernetes request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct VipConfig {
    pub(super) ingress: BTreeMap<(SocketAddr, Protocol), Published>,
    /// Container names, each with its egress VIP.
    pub(super) egress: BTreeSet<(String, IpAddr)>,
    pub(super) kubernetes: Vips,
    /// The addresses of all configured VIPs: ingress, egress and Kubernetes services.
    addresses: BTreeSet<IpAddr>,
}

impl VipConfig {
    pub(super) fn new(cluster_entries: &ClusterEntries, kubernetes: Vips) -> Self {
        let egress = cluster_entries
            .readable()
            .map(|((name, _), Egress(address))| (name, address))
            .collect();
        let mut config = Self {
            ingress: cluster_entries.readable().collect(),
            egress,
            kubernetes,
            addresses: BTreeSet::new(),
        };
        let services = config
            .kubernetes
            .services
            .iter()
            .map(|service| service.address);
        config.addresses = config
            .published()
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
        self.ingress.values().any(|to| to.name == name)
    }

    /// The ingress VIPs from `weft publish`.
    fn published(&self) -> impl Iterator<Item = IpAddr> {
        self.ingress.keys().map(|(address, _)| address.ip())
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
            .filter(move |((port, _), _)| port.ip() == address)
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
            let further = if self.egress.is_empty() {
                Box::default()
            } else {
                containers.sibling_names(container).further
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
