//! Lets backends see their clients' addresses (`vip/return_path.rs` in `weft-fastpath`).
//!
//! An *entrance* is a host that may forward a published port: a VIP's candidate, or a fixed owner.
//! A backend's host routes the replies back to each entrance of its ports. Every router that does
//! so has a `HostNetworks` entry, from which an entrance knows that it need not translate.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use ipnet::IpNet;
use weft_api::{Code, DNS_ADDRESS, Problem, Remedy, ReplyRoute};
use weft_fastpath::nat::Protocol;
use weft_fastpath::vip::{DesiredVips, IpVersion, Senders, Source, VipOwner};
use weft_fastpath::{MacAddr, SecondaryInterfaces};
use weft_gossip::{Mesh, PeerName};

use super::config::addresses_at;
use super::desired::{of_version, other_ports};
use super::entries::{HostNetworks, Published};
use super::ports::{Place, Ports};
use super::{PlanContext, VipController};
use crate::containers::Containers;
use crate::containers::attachments::Attachment;

/// The most VIP candidates to which a host keeps a return path, apart from the owners. Each costs
/// every route lookup of the host a routing rule.
pub(super) const STANDBY_LIMIT: usize = 32;

/// A published port with its backends on this host, also those that are out of rotation.
pub(super) struct LocalPort<'a> {
    pub(super) ports: &'a Ports,
    pub(super) to: &'a Published,
    pub(super) backends: Vec<&'a Attachment>,
}

impl VipController {
    /// Whether a port is published to a container.
    pub(crate) fn is_backend(&self, container: &Attachment) -> bool {
        let mut names = container.names.iter();
        names.any(|name| self.config.publishes(name))
    }

    /// Returns the published ports that have a backend on this host.
    pub(super) fn local_ports<'a>(&'a self, containers: &'a Containers) -> Vec<LocalPort<'a>> {
        if self.config.published.is_empty() {
            return Vec::new();
        }
        let mut by_name = BTreeMap::<&str, Vec<_>>::new();
        for container in containers.connected() {
            for name in &container.names {
                by_name.entry(name.as_str()).or_default().push(container);
            }
        }
        let published = self.config.published.iter();
        let local = published.filter_map(|(ports, to)| {
            let backends = by_name.get(to.name.as_str())?.clone();
            Some(LocalPort {
                ports,
                to,
                backends,
            })
        });
        local.collect()
    }

    /// Publishes what entrances and the containers of an egress host must know of this host.
    pub(super) fn publish_networks(
        &self,
        containers: &Containers,
        others: &SecondaryInterfaces,
        mesh: &mut Mesh,
        now: Instant,
    ) {
        let mut entry = HostNetworks::default();
        if !self.local_ports(containers).is_empty() {
            entry.local = local_networks(others);
        }
        if self.is_fixed_owner() {
            let of_containers = &bridge_networks(others) | &others.plain_networks;
            let links = others.host_addresses.iter().map(IpNet::trunc);
            entry.links = links.filter(|net| !of_containers.contains(net)).collect();
        }
        mesh.set(&(), Some(&entry), now);
    }

    /// Whether a local backend has a route to every client in one IP version. `weft-docker` gives
    /// its containers what they lack for that.
    fn has_route(&self, ip: IpVersion, backend: &Attachment, others: &SecondaryInterfaces) -> bool {
        // A container on another bridge has its default route there, and the host's `rp_filter`.
        let is_loose = self.nics.as_ref().is_some_and(|all| !all.has_strict_filter);
        let mut ports = other_ports(others, backend.key.host_veth(&self.settings));
        backend.has_gateway
            || backend.is_docker()
            || (ip == IpVersion::V4 && is_loose && ports.next().is_some())
    }

    /// Whether a local backend's replies reach any external client, if need be by the translation
    /// for backends without a route.
    pub(super) fn can_answer(
        &self,
        ip: IpVersion,
        backend: &Attachment,
        others: &SecondaryInterfaces,
    ) -> bool {
        self.has_route(ip, backend, others) || (ip == IpVersion::V4 && self.settings.kernel.dns)
    }

    /// Returns the other hosts that may forward a published port.
    pub(super) fn entrances(
        &self,
        port: &LocalPort<'_>,
        context: &PlanContext<'_>,
    ) -> Vec<PeerName> {
        let mut peers = Vec::new();
        if let Place::Vip(vip) = port.ports.at {
            let candidates = self.advertisements.candidates(vip).take(STANDBY_LIMIT);
            peers.extend(candidates.map(|(peer, _)| peer));
            peers.extend(self.advertisements.owner(vip, context.network));
        } else if let Some(host) = port.ports.at.host(port.to.peer) {
            peers.extend(self.fixed.called(&host).map(|(peer, _)| peer));
        }
        peers.retain(|peer| *peer != self.settings.me);
        peers
    }

    /// Adds what this host does for its own backends.
    pub(super) fn add_return_path(&self, desired: &mut DesiredVips, context: &PlanContext<'_>) {
        let path = &mut desired.return_path;
        for port in self.local_ports(context.containers) {
            let service = path.services.entry(port.to.name.clone()).or_default();
            let last = port.ports.last_of(port.to).unwrap_or(port.to.port);
            service
                .ports
                .insert((port.ports.protocol, port.to.port, last));
            for backend in &port.backends {
                let own = self.settings.with_ipv6(&backend.addresses);
                desired.ranges.extend(own.iter().map(IpNet::trunc));
                let own = own.iter().map(IpNet::addr);
                service.addresses.extend(own.clone());
                let ip = IpVersion::V4;
                if !self.has_route(ip, backend, context.others) && self.settings.kernel.dns {
                    path.routeless.extend(of_version(ip, own));
                }
            }
            for peer in self.entrances(&port, context) {
                let six = self.settings.ipv6.map(|_| IpVersion::V6);
                let versions = [IpVersion::V4].into_iter().chain(six);
                let addresses = versions.filter_map(|ip| self.hosts.bridge_address(peer, ip));
                let mac = MacAddr::from_peer(peer.as_u64());
                path.entrances.insert(mac, addresses.collect());
            }
        }
        if self.settings.ipv6.is_some() && desired.has_entrances() {
            if self.nics.as_ref().is_some_and(|nics| !nics.can_forward6) {
                desired.return_path.bridges_ipv6 = true;
            } else {
                let bridge = self.settings.kernel.bridge.to_string();
                desired.forwarding6.insert(bridge);
            }
        }
    }

    /// Whether containers must be kept from using their default route for anything but replies.
    /// They keep that route after the last backend has gone. Routed subnets have such a rule too.
    pub(super) fn is_confined(&self, desired: &DesiredVips, containers: &Containers) -> bool {
        let has_routes = desired.return_path.has_backends()
            || containers.iter().any(|container| container.has_gateway);
        has_routes && self.routed_subnets.is_empty() && containers.are_confined()
    }

    /// Returns what `weft-docker` must set up in the backends of this host.
    pub(super) fn reply_routes(
        &self,
        desired: &DesiredVips,
        containers: &Containers,
    ) -> BTreeMap<IpAddr, ReplyRoute> {
        let bridge = self.settings.with_ipv6(&containers.host().exposed);
        let mut routes = BTreeMap::new();
        for container in containers.connected().filter(|known| known.is_docker()) {
            let names = container.names.iter();
            let services = names.filter_map(|name| desired.return_path.services.get(name));
            let ports = services.flat_map(|service| &service.ports);
            let ports = ports.map(|&(protocol, first, last)| (protocol as u8, first, last));
            let ports = BTreeSet::from_iter(ports);
            if ports.is_empty() {
                continue;
            }
            for address in containers.all_addresses(container) {
                let own = bridge.iter().map(IpNet::addr);
                if let Some(gateway) = of_version(IpVersion::of(address), own).next() {
                    let ports = ports.clone();
                    routes.insert(address, ReplyRoute { gateway, ports });
                }
            }
        }
        routes
    }

    /// Adds the backends on other hosts whose external clients keep their addresses.
    pub(super) fn add_transparent(&self, desired: &mut DesiredVips, context: &PlanContext<'_>) {
        let forwarded = self.config.ingress.iter();
        let forwarded = forwarded.filter(|(port, _)| self.forwards(port.address));
        let is_egress_host = self.is_egress_host(context.network);
        for name in BTreeSet::from_iter(forwarded.map(|(_, to)| to.name.as_str())) {
            // A replica that gets no new clients may still have connections.
            for (peer, replica) in context.names.called_elsewhere(name) {
                let addresses = replica.named.addresses.iter();
                if let Some(networks) = self.networks.get(&peer) {
                    desired.transparent.extend(addresses);
                    desired.opaque.extend(&networks.local);
                    let vips = self.config.egress_addresses();
                    let may_own = vips.filter(|vip| self.is_candidate(*vip, peer));
                    desired.opaque.extend(may_own.map(IpNet::from));
                } else if let Some(users) = self.fixed.users.get(&peer).filter(|_| is_egress_host) {
                    // A host of 0.3.0 has a return path only to a container's egress host.
                    let returning = addresses.filter(|own| users.returning.contains(*own));
                    desired.transparent.extend(returning);
                    desired.opaque.extend(&users.networks);
                    desired.opaque.extend(&self.routed_subnets);
                }
            }
        }
        if !desired.ingress.is_empty() {
            desired.neighbours = context.others.addresses();
        }
    }

    /// Adds the backends of UDP ports whose external traffic leaves with the port's address.
    pub(super) fn add_senders(&self, desired: &mut DesiredVips, context: &PlanContext<'_>) {
        for (frontend, backends) in &desired.ingress {
            let Some(to) = self.config.ingress.get(frontend) else {
                continue;
            };
            // The SNAT to a VIP keeps a port by itself.
            let vip = frontend.address.vip();
            if frontend.protocol != Protocol::Udp || (vip.is_some() && to.port == frontend.first) {
                continue;
            }
            let ip = frontend.address.version();
            let local = context.containers.serving(&to.name);
            let local = local.map(|backend| self.local_clients(ip, &[backend], context));
            let mut sources = Vec::from_iter(local.map(|all| Vec::from_iter(all.into_keys())));
            let leaves_here = |address: &IpAddr| {
                let mut all = desired.egress.values();
                all.any(|own| own.owner == VipOwner::Here && own.clients.contains_key(address))
            };
            let remote = backends.iter().filter(|backend| !backend.is_local);
            let remote = remote.map(|backend| backend.address.ip());
            sources.extend(remote.filter(leaves_here).map(|address| vec![address]));
            if let Some(vip) = vip {
                let egress = desired.egress.get(&Source::Vip(vip));
                let uses_it =
                    |own: IpAddr| egress.is_some_and(|egress| egress.clients.contains_key(&own));
                sources.retain(|addresses| addresses.iter().any(|own| uses_it(*own)));
            }
            // A second replica could not send to the same peer from the same shifted port.
            if to.port != frontend.first {
                sources.truncate(1);
            }
            if !sources.is_empty() {
                let senders = Senders {
                    port: to.port,
                    addresses: sources.into_iter().flatten().collect(),
                };
                desired.senders.insert(*frontend, senders);
            }
        }
    }

    /// Adds the sources on other bridges that a flush of the rules must silence: the Weft addresses
    /// of backends, and all addresses of the containers that have an egress.
    pub(super) fn add_confined(&self, desired: &mut DesiredVips, context: &PlanContext<'_>) {
        let backends = BTreeSet::from_iter(desired.return_path.backends().copied());
        if backends.is_empty() && desired.egress.is_empty() {
            return;
        }
        for container in context.containers.connected() {
            let own = context.containers.all_addresses(container);
            let mut all = desired.egress.values();
            let has_egress = all.any(|egress| own.iter().any(|at| egress.clients.contains_key(at)));
            if !has_egress && own.is_disjoint(&backends) {
                continue;
            }
            for port in other_ports(context.others, container.key.host_veth(&self.settings)) {
                let sources = desired.confined.entry(port.bridge.clone()).or_default();
                sources.extend(&own);
                sources.extend(port.addresses.iter().filter(|_| has_egress));
            }
        }
    }

    /// Reports the backends that do not see their external clients' addresses: those of this host,
    /// and those on hosts of 0.3.0 to which it forwards.
    pub(super) fn hidden_client_problems(&self, context: &PlanContext<'_>) -> Vec<Problem> {
        let mut problems = BTreeMap::new();
        for port in self.local_ports(context.containers) {
            let addresses = addresses_at(&port.ports.at, &self.settings).into_iter();
            for ip in addresses.map(|address| address.version()) {
                for backend in &port.backends {
                    let problem = self.route_problem(ip, backend, context.others);
                    problems.extend(problem.map(|problem| ((backend.name(), ip), problem)));
                }
            }
        }
        let mut problems = Vec::from_iter(problems.into_values());

        let kernel = &self.plan.kernel;
        let mut old = BTreeMap::<PeerName, BTreeSet<&str>>::new();
        let forwarded = self.config.ingress.iter();
        for (frontend, to) in forwarded.filter(|(port, _)| kernel.ingress.contains_key(*port)) {
            for backend in self.remote_backends(*frontend, to, context) {
                if !kernel.transparent.contains(&backend.address.ip()) {
                    old.entry(backend.peer).or_default().insert(&to.name);
                }
            }
        }
        for (peer, names) in old {
            let host = context.network.nickname(peer);
            let text = format!(
                "external clients of {} on {host} appear with an address of the overlay, which \
                 the containers may trust: that host's version of Weft cannot return their replies",
                Vec::from_iter(names).join(", ")
            );
            let remedy = format!("upgrade Weft on {host}");
            problems.push(Problem::warning(Code::VipHidesClient, host, text, remedy));
        }
        problems
    }

    /// Reports a local backend that has no route to its clients in one IP version.
    fn route_problem(
        &self,
        ip: IpVersion,
        backend: &Attachment,
        others: &SecondaryInterfaces,
    ) -> Option<Problem> {
        if self.has_route(ip, backend, others) {
            return None;
        }
        let name = backend.name();
        let remedy = if backend.lacks_default_route() {
            Remedy::new("run `weft expose` on this host, which gives its containers default routes")
        } else {
            Remedy::new("attach it again with a default route through this host")
        };
        let code = Code::VipHidesClient;
        Some(if self.can_answer(ip, backend, others) {
            let text = format!(
                "{name} has no default route, so it sees {DNS_ADDRESS} in place of its external \
                 clients"
            );
            Problem::warning(code, name, text, remedy)
        } else {
            let version = if ip == IpVersion::V4 { 4 } else { 6 };
            let text = format!(
                "{name} has no default route, so it cannot answer external clients over IPv{version}"
            );
            Problem::error(code, name, text, remedy)
        })
    }
}

/// Returns the clients whose replies would end on this host: its own addresses, and the networks of
/// its containers' other interfaces.
pub(super) fn local_networks(others: &SecondaryInterfaces) -> BTreeSet<IpNet> {
    let own = others.host_addresses.iter().map(|own| own.addr().into());
    own.chain(bridge_networks(others)).collect()
}

/// Returns the networks of the other bridges on which this host's containers have ports.
fn bridge_networks(others: &SecondaryInterfaces) -> BTreeSet<IpNet> {
    let addresses = others.addresses();
    let networks = others.host_addresses.iter().map(IpNet::trunc);
    networks
        .filter(|network| addresses.iter().any(|address| network.contains(address)))
        .collect()
}
