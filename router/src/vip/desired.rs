//! Derives the kernel state and the policy exemptions for VIPs.
//!
//! A *candidate* is a host in a VIP's subnet. An external client that it forwards to another host
//! keeps its address (`clients.rs`), but a container gets the candidate's *SNAT address*, so that
//! host cannot apply policies to it. Instead the candidate evaluates the policies, and the
//! backend's host *exempts* the connections from that address. The candidate's bridge address is
//! not exempt.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use weft_api::ReplyRoute;
use weft_fastpath::vip::{
    Backend, DesiredVips, Egress, ExternalAddress, Frontend, IpVersion, OwnedVip, Site, Source,
    VipOwner, stand_in,
};
use weft_fastpath::{BridgePort, SecondaryInterface, SecondaryInterfaces};
use weft_gossip::PeerName;

use super::VipController;
use super::binding::FixedHost;
use super::clients::STANDBY_LIMIT;
use super::config::addresses_at;
use super::entries::Published;
use super::ports::Place;
use crate::containers::Containers;
use crate::containers::attachments::Attachment;
use crate::containers::index::{Listed, NameIndex};
use crate::peers::network::Network;
use crate::policy::{Exemption, Exemptions};

/// The state of other features that the VIP plan depends on.
pub(crate) struct PlanContext<'a> {
    pub(crate) network: &'a Network,
    pub(crate) containers: &'a Containers,
    pub(crate) names: &'a NameIndex,
    pub(crate) others: &'a SecondaryInterfaces,
}

/// The kernel state and policy exemptions that this host needs for the VIPs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) kernel: DesiredVips,
    /// Whether a local container has an egress VIP.
    pub(crate) has_egress_users: bool,
    pub(crate) exemptions: Exemptions,
    /// What `weft-docker` must set up in the local backends.
    pub(crate) reply_routes: BTreeMap<IpAddr, ReplyRoute>,
}

/// A backend on another host.
pub(super) struct RemoteBackend {
    pub(super) peer: PeerName,
    pub(super) address: SocketAddr,
    /// Whether this host's SNAT address is in its network.
    uses_snat_address: bool,
}

/// Returns the addresses of the containers in `users`, in one IP version.
pub(super) fn addresses_of(
    ip: IpVersion,
    users: &[&Attachment],
    containers: &Containers,
) -> BTreeSet<IpAddr> {
    users
        .iter()
        .flat_map(|user| of_version(ip, containers.all_addresses(user)))
        .collect()
}

pub(super) fn of_version(
    ip: IpVersion,
    addresses: impl IntoIterator<Item = IpAddr>,
) -> impl Iterator<Item = IpAddr> {
    addresses
        .into_iter()
        .filter(move |address| IpVersion::of(*address) == ip)
}

/// Returns the address at which a remote container gets the clients of `published`.
fn backend_address(published: ExternalAddress, container: &Listed) -> Option<IpAddr> {
    of_version(
        published.version(),
        container.named.addresses.iter().copied(),
    )
    .min()
}

/// How far away the host of a backend is. The fields are compared in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Distance {
    lacks_datapath: bool,
    is_in_other_site: bool,
}

impl Distance {
    const THIS_SITE: Self = Self {
        lacks_datapath: false,
        is_in_other_site: false,
    };

    fn to(peer: PeerName, network: &Network) -> Self {
        Self {
            lacks_datapath: network.lacks_datapath(peer),
            is_in_other_site: network.is_in_other_site(peer),
        }
    }
}

/// Logs the VIPs that this host has acquired or released.
fn log_moves(before: &DesiredVips, after: &DesiredVips) {
    for address in after.owned.keys() {
        if !before.owned.contains_key(address) {
            tracing::info!(%address, "this host now owns the VIP");
        }
    }
    for address in before.owned.keys() {
        if !after.owned.contains_key(address) {
            tracing::info!(%address, "this host has released the VIP");
        }
    }
}

/// Returns a container's ports on non-Weft bridges. The container is identified by its Weft host
/// veth.
pub(super) fn other_ports(
    others: &SecondaryInterfaces,
    host_veth: Option<String>,
) -> impl Iterator<Item = &BridgePort> {
    let interfaces = host_veth
        .and_then(|veth| others.containers.get(&veth))
        .into_iter()
        .flatten();
    interfaces.filter_map(|one| {
        if let SecondaryInterface::Bridged(port) = one {
            Some(port)
        } else {
            None
        }
    })
}

impl VipController {
    pub(crate) fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Recomputes the plan if its inputs have changed. Returns whether it differs.
    pub(crate) fn update_plan(&mut self, context: &PlanContext<'_>) -> bool {
        self.outdated.plan |= self.hosts.update(context.network);
        self.outdated.plan |= self.is_catching_up != context.network.is_catching_up();
        self.is_catching_up = context.network.is_catching_up();

        let elected = std::mem::take(&mut self.outdated.owners);
        if tracing::enabled!(tracing::Level::DEBUG) {
            for address in &elected {
                self.log_owner(*address, context.network);
            }
        }
        self.outdated.plan |= elected
            .iter()
            .any(|address| self.has_moved(*address, context.network));
        if !std::mem::take(&mut self.outdated.plan) {
            return false;
        }

        // Until the peers' records have arrived, backends only seem to be missing.
        let mut unserved = BTreeSet::new();
        if !self.is_catching_up {
            let vips = self.config.addresses();
            unserved.extend(vips.filter(|vip| !self.can_serve(*vip, context)));
        }
        self.outdated
            .elections
            .extend(unserved.symmetric_difference(&self.unserved));
        self.unserved = unserved;

        let plan = self.compute_plan(context);
        log_moves(&self.plan.kernel, &plan.kernel);
        // The first backend needs another pass, which gives the containers a default route.
        let [had, has] = [&self.plan, &plan].map(|of| of.kernel.return_path.has_backends());
        self.outdated.plan |= had != has;
        std::mem::replace(&mut self.plan, plan) != self.plan
    }

    /// Computes the plan from the elections and the containers of all hosts.
    pub(crate) fn compute_plan(&self, context: &PlanContext<'_>) -> Plan {
        let mut kernel = if self.is_watched() {
            self.kernel(context)
        } else {
            DesiredVips::default()
        };
        let exemptions = self.exemptions(context);
        let trusted = exemptions.trusted.iter();
        kernel.return_path.shared_sources = trusted.flat_map(|of| of.hosts.clone()).collect();
        kernel.return_path.is_confined = self.is_confined(&kernel, context.containers);
        kernel.snat_addresses = self.snat_addresses(context.containers).collect();
        Plan {
            reply_routes: self.reply_routes(&kernel, context.containers),
            has_egress_users: self.config.has_egress_users(context.containers),
            kernel,
            exemptions,
        }
    }

    /// Whether frames from this host reach a backend or an egress user of a VIP.
    fn can_serve(&self, vip: IpAddr, context: &PlanContext<'_>) -> bool {
        // Only kube-proxy knows the pods of a service.
        let services = &self.config.kubernetes.services;
        if services.iter().any(|service| service.address == vip) {
            return true;
        }
        let network = context.network;
        for (port, to) in self
            .config
            .ingress
            .iter()
            .filter(|(port, _)| port.address.vip() == Some(vip))
        {
            let mut remote = self.remote_backends(*port, to, context);
            if context.containers.serving(&to.name).next().is_some()
                || remote.any(|backend| !network.lacks_datapath(backend.peer))
            {
                return true;
            }
        }

        for (peer, _) in self.advertisements.egress_users(vip) {
            if network.mesh.reaches(peer) || network.is_reached_by_kernel(peer) {
                return true;
            }
        }
        let local_users = self.config.egress_users(context.containers);
        local_users.contains_key(&vip)
    }

    /// Logs the owner of a VIP, if it has changed.
    fn log_owner(&mut self, address: IpAddr, network: &Network) {
        let owner = self.advertisements.owner(address, network);
        let before = match owner {
            Some(owner) => self.logged_owners.insert(address, owner),
            None => self.logged_owners.remove(&address),
        };
        if owner != before {
            let [from, to] = [before, owner].map(|peer| peer.map(tracing::field::display));
            tracing::debug!(%address, from, to, "VIP owner changed");
        }
    }

    /// Whether the elected owner of a VIP differs from the one in the current plan.
    fn has_moved(&self, address: IpAddr, network: &Network) -> bool {
        let DesiredVips { owned, egress, .. } = &self.plan.kernel;
        let is_owner = self
            .electors
            .get(&address)
            .is_some_and(|(_, elector)| elector.is_owner());
        // Among so many candidates, the new owner may have no return path yet.
        let mut candidates = self.advertisements.candidates(address);
        let may_be_unknown =
            self.plan.kernel.return_path.has_backends() && candidates.nth(STANDBY_LIMIT).is_some();
        owned.contains_key(&address) != is_owner
            || may_be_unknown
            || egress
                .get(&Source::Vip(address))
                .is_some_and(|egress| egress.owner != self.egress_owner(address, network))
    }

    fn egress_owner(&self, address: IpAddr, network: &Network) -> VipOwner {
        match self.advertisements.owner(address, network) {
            Some(peer) if peer == self.settings.me => VipOwner::Here,
            peer => peer
                .and_then(|peer| self.hosts.bridge_address(peer, IpVersion::of(address)))
                .map_or(VipOwner::None, VipOwner::At),
        }
    }

    /// Returns the desired kernel state. Every candidate has the rules of a VIP, so that they are
    /// in place when it becomes the owner.
    fn kernel(&self, context: &PlanContext<'_>) -> DesiredVips {
        let is_candidate = |address: &IpAddr| self.electors.contains_key(address);
        let ingress = self
            .config
            .ingress
            .iter()
            .filter(|(port, _)| self.forwards(port.address));
        let mut desired = DesiredVips {
            is_watched: true,
            is_catching_up: self.is_catching_up,
            ranges: self.egress_ranges(context).into_iter().collect(),
            closed: self.config.addresses().filter(is_candidate).collect(),
            open: self
                .config
                .service_ports()
                .filter(|(port, _)| is_candidate(&port.ip()))
                .collect(),
            ingress: ingress
                .map(|(port, to)| (*port, self.backends(*port, to, context)))
                .collect(),
            probes: self.probes(),
            egress: self.desired_egress(context),
            ..DesiredVips::default()
        };

        for (&address, (binding, elector)) in &self.electors {
            // Inquiries have electors too.
            if !self.config.has(address) {
                continue;
            }
            if elector.is_owner() {
                let owned = OwnedVip {
                    nic: binding.nic,
                    needs_router: self.needs_router(address, &desired, context.network),
                };
                desired.owned.insert(address, owned);
            }
            if address.is_ipv6() {
                desired.forwarding6.insert(binding.name.clone());
            }
        }

        self.add_egress_hosts(&mut desired, context);
        self.add_own_egress(&mut desired, context);
        let own6 = ExternalAddress::Host(IpVersion::V6);
        if desired.ingress.keys().any(|port| port.address == own6) {
            desired.forwarding6.extend(self.nics_with_ipv6());
        }

        // Without a backend for a `--local` port, this host and its containers are clients of the
        // owner like any other.
        let via_owner = desired.ingress.extract_if(.., |port, backends| {
            backends.is_empty()
                && self.config.ingress[port].is_local
                && port
                    .address
                    .vip()
                    .is_some_and(|vip| !desired.owned.contains_key(&vip))
        });
        desired.via_owner = via_owner.map(|(port, _)| port).collect();

        self.add_return_path(&mut desired, context);
        self.add_transparent(&mut desired, context);
        self.add_senders(&mut desired, context);
        self.add_confined(&mut desired, context);

        let mut sources = desired.egress.keys();
        let has_egress6 = sources.any(|source| source.version() == IpVersion::V6);
        if !desired.forwarding6.is_empty() || has_egress6 {
            desired
                .forwarding6
                .insert(self.settings.kernel.bridge.to_string());
        }
        if !desired.egress.is_empty() || desired.return_path.has_backends() {
            let ports = context
                .others
                .containers
                .keys()
                .flat_map(|veth| other_ports(context.others, Some(veth.clone())));
            desired.other_bridges = ports.map(|port| port.bridge.clone()).collect();
        }
        desired
    }

    pub(super) fn nics_with_ipv6(&self) -> impl Iterator<Item = String> {
        let nics = self.nics.iter().flat_map(|nics| &nics.all);
        nics.filter(|(_, nic)| nic.addresses.iter().any(|net| net.addr().is_ipv6()))
            .map(|(name, _)| name.clone())
    }

    /// Whether a VIP's traffic is forwarded over sleeve, and would therefore be interrupted if this
    /// router stopped.
    fn needs_router(&self, address: IpAddr, desired: &DesiredVips, network: &Network) -> bool {
        for (port, backends) in &desired.ingress {
            if port.address.vip() == Some(address)
                && !backends.is_empty()
                && backends.iter().all(|backend| backend.needs_router)
            {
                return true;
            }
        }
        for (peer, _) in self.advertisements.egress_users(address) {
            if network.mesh.reaches(peer) && !network.is_reached_by_kernel(peer) {
                return true;
            }
        }

        // kube-proxy may forward the clients of a service to any host.
        let mut services = self.config.kubernetes.services.iter();
        services.any(|service| service.address == address && !service.is_local)
            && self.hosts.any_needs_router()
    }

    /// Returns the backends of a published port. Those in other sites, and after them those on
    /// unreachable hosts, are included only if there are no others.
    fn backends(&self, port: Frontend, to: &Published, context: &PlanContext<'_>) -> Vec<Backend> {
        let ip = port.address.version();
        let mut backends = Vec::new();
        for container in context.containers.serving(&to.name) {
            let addresses = context.containers.all_addresses(container);
            if let Some(address) = of_version(ip, addresses).next() {
                backends.push(Backend {
                    address: SocketAddr::new(address, to.port),
                    is_local: true,
                    uses_snat_address: false,
                    needs_router: false,
                });
            }
        }

        let network = context.network;
        let remote = Vec::from_iter(self.remote_backends(port, to, context));
        let distance = |backend: &RemoteBackend| Distance::to(backend.peer, network);
        let nearest = if backends.is_empty() {
            remote.iter().map(distance).min()
        } else {
            Some(Distance::THIS_SITE)
        };
        for backend in remote {
            if Some(distance(&backend)) == nearest {
                backends.push(Backend {
                    address: backend.address,
                    is_local: false,
                    uses_snat_address: backend.uses_snat_address,
                    needs_router: !network.is_reached_by_kernel(backend.peer),
                });
            }
        }
        backends
    }

    /// Returns the backends of a published port on other hosts.
    pub(super) fn remote_backends(
        &self,
        frontend: Frontend,
        to: &Published,
        context: &PlanContext<'_>,
    ) -> impl Iterator<Item = RemoteBackend> {
        let bridge = self.settings.with_ipv6(&context.containers.host().exposed);
        let snat = Vec::from_iter(self.snat_addresses(context.containers));
        let replicas = context.names.called_elsewhere(&to.name);
        replicas.filter_map(move |(peer, replica)| {
            let server = backend_address(frontend.address, replica)?;
            if to.is_local || !replica.is_backend() {
                return None;
            }
            // The backend replies only to an address in its own network.
            let shared = bridge.iter().filter(|net| net.contains(&server));
            let any = || {
                bridge
                    .iter()
                    .find(|net| net.addr().is_ipv4() == server.is_ipv4())
            };
            let own = shared.max_by_key(|net| net.prefix_len()).or_else(any);
            Some(RemoteBackend {
                peer,
                address: SocketAddr::new(server, to.port),
                uses_snat_address: own.is_none_or(|net| snat.iter().any(|at| net.contains(at))),
            })
        })
    }

    /// Returns the containers' range in each IP version. Without IPAM, the subnet of the bridge
    /// address stands in for it.
    pub(super) fn egress_ranges(&self, context: &PlanContext<'_>) -> Vec<IpNet> {
        let bridge = context.containers.host().exposed.first();
        let range = self.settings.range.or(bridge.map(ipnet::Ipv4Net::trunc));
        let ranges = self.settings.with_ipv6(range.as_slice());
        ranges.iter().map(IpNet::trunc).collect()
    }

    /// Maps each source address of local containers, in one IP version, to its container's Weft
    /// address.
    pub(super) fn local_clients(
        &self,
        ip: IpVersion,
        users: &[&Attachment],
        context: &PlanContext<'_>,
    ) -> BTreeMap<IpAddr, IpAddr> {
        let mut clients = BTreeMap::new();
        for user in users {
            let own = addresses_of(ip, &[user], context.containers);
            let others = other_ports(context.others, user.key.host_veth(&self.settings))
                .flat_map(|port| port.addresses.iter().copied());
            if let Some(&first) = own.first() {
                clients.extend(of_version(ip, others).map(|other| (other, first)));
            }
            clients.extend(own.iter().map(|own| (*own, *own)));
        }
        clients
    }

    /// Returns the egress VIPs that this host could own or that its containers use.
    fn desired_egress(&self, context: &PlanContext<'_>) -> BTreeMap<Source, Egress> {
        let local_users = self.config.egress_users(context.containers);
        let ranges = self.egress_ranges(context);

        let mut egress = BTreeMap::new();
        for address in self.config.egress_addresses() {
            let is_candidate = self.electors.contains_key(&address);
            let users = local_users.get(&address);
            if !is_candidate && users.is_none() {
                continue;
            }
            let range = ranges
                .iter()
                .find(|range| range.addr().is_ipv4() == address.is_ipv4());
            let Some(&range) = range else {
                continue;
            };

            let mut clients = BTreeMap::new();
            if is_candidate {
                for (_, remote_users) in self.advertisements.egress_users(address) {
                    let in_range = remote_users.iter().filter(|user| range.contains(*user));
                    clients.extend(in_range.map(|user| (*user, *user)));
                }
            }
            if let Some(users) = users {
                clients.extend(self.local_clients(IpVersion::of(address), users, context));
            }

            let owner = self.egress_owner(address, context.network);
            egress.insert(
                Source::Vip(address),
                Egress {
                    range,
                    clients,
                    owner,
                    site: Site::Same,
                    direct: BTreeSet::new(),
                },
            );
        }
        egress
    }

    /// Returns the backends to which this host may forward clients, and the hosts that forward
    /// clients here.
    fn exemptions(&self, context: &PlanContext<'_>) -> Exemptions {
        // A replica that gets no new clients may still have connections.
        let ports = self
            .config
            .ingress
            .iter()
            .filter(|(port, _)| self.forwards(port.address));
        let backends = ports.flat_map(|(port, to)| {
            let replicas = context.names.called_elsewhere(&to.name);
            replicas.filter_map(|(_, replica)| backend_address(port.address, replica))
        });
        let mut exemptions = Exemptions {
            is_published: !self.config.published.is_empty(),
            has_egress: !self.config.egress.is_empty() || !self.config.host_egress.is_empty(),
            backends: backends.collect(),
            trusted: Vec::new(),
        };

        // This includes `--local` ports, which may still have connections from before they became
        // local.
        for port in self.local_ports(context.containers) {
            let (ports, to) = (port.ports, port.to);
            if self.entrances(&port, context).is_empty() {
                continue;
            }
            for address in addresses_at(&ports.at, &self.settings) {
                let ip = address.version();
                let mut hosts = self.trusted_addresses(&ports.at, to, ip);
                hosts.insert(stand_in(ip));
                // Other hosts forward only to a container's first address, and evaluate policies
                // only for that address.
                let first = |one: &&Attachment| {
                    of_version(ip, context.containers.all_addresses(one)).next()
                };
                exemptions.trust(Exemption {
                    hosts,
                    containers: port.backends.iter().filter_map(first).collect(),
                    protocol: ports.protocol as u8,
                    ports: [(to.port, ports.last_of(to).unwrap_or(to.port))].into(),
                });
            }
        }
        exemptions
    }

    /// Returns the SNAT addresses from which other hosts may forward the clients of a place, in one
    /// IP version.
    fn trusted_addresses(&self, place: &Place, to: &Published, ip: IpVersion) -> BTreeSet<IpAddr> {
        let me = self.settings.me;
        match place {
            Place::Vip(vip) => {
                let candidates = self.advertisements.candidates(*vip);
                let others = candidates.filter(|(peer, _)| *peer != me);
                others
                    .filter_map(|(_, one)| one.trusted_address())
                    .collect()
            }
            Place::Host(nickname) => {
                let host = FixedHost {
                    nickname: nickname.clone(),
                    peer: to.peer,
                };
                let others = self.fixed.called(&host).filter(|(peer, _)| *peer != me);
                let first = others.filter_map(|(_, one)| {
                    of_version(ip, one.entry.snat_addresses.iter().copied()).next()
                });
                first.collect()
            }
        }
    }
}
