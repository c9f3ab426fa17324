//! Derives the kernel state and the policy exemptions for VIPs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use weft_fastpath::vip::{Backend, DesiredVips, Egress, OwnedVip, VipOwner};
use weft_fastpath::{BridgePort, SecondaryInterface, SecondaryInterfaces};
use weft_gossip::PeerName;

use super::VipController;
use super::entries::Published;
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
}

/// Returns the addresses of the containers in `users`, filtered to the IP version of `like`.
pub(super) fn addresses_of(
    like: IpAddr,
    users: &[&Attachment],
    containers: &Containers,
) -> BTreeSet<IpAddr> {
    users
        .iter()
        .flat_map(|user| of_version(like, containers.all_addresses(user)))
        .collect()
}

fn of_version(
    like: IpAddr,
    addresses: impl IntoIterator<Item = IpAddr>,
) -> impl Iterator<Item = IpAddr> {
    addresses
        .into_iter()
        .filter(move |address| address.is_ipv4() == like.is_ipv4())
}

/// Logs the VIPs that this host has acquired or released.
fn log_moves(before: &DesiredVips, after: &DesiredVips) {
    for address in after
        .owned
        .keys()
        .filter(|address| !before.owned.contains_key(address))
    {
        tracing::info!(%address, "this host now owns the VIP");
    }
    for address in before
        .owned
        .keys()
        .filter(|address| !after.owned.contains_key(address))
    {
        tracing::info!(%address, "this host has released the VIP");
    }
}

impl PlanContext<'_> {
    /// Returns a container's ports on non-Weft bridges. The container is identified by its Weft
    /// host veth.
    fn other_ports(&self, host_veth: Option<String>) -> impl Iterator<Item = &BridgePort> {
        let interfaces = host_veth
            .and_then(|end| self.others.containers.get(&end))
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
}

impl VipController {
    pub(crate) fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Recomputes the plan if its inputs have changed. Returns the previous one if that differs.
    pub(crate) fn update_plan(&mut self, context: &PlanContext<'_>) -> Option<Plan> {
        self.outdated.plan |= self.hosts.update(context.network);
        self.outdated.plan |= self.is_catching_up != context.network.is_catching_up();
        self.is_catching_up = context.network.is_catching_up();
        let elected = std::mem::take(&mut self.outdated.owners);
        if tracing::enabled!(tracing::Level::DEBUG) {
            elected
                .iter()
                .for_each(|address| self.log_owner(*address, context.network));
        }
        self.outdated.plan |= elected
            .iter()
            .any(|address| self.has_moved(*address, context.network));
        if !std::mem::take(&mut self.outdated.plan) {
            return None;
        }
        // Until the peers' records have arrived, backends only seem to be missing.
        let judged = self.config.addresses().filter(|_| !self.is_catching_up);
        let unserved: BTreeSet<IpAddr> = judged
            .filter(|vip| !self.can_serve(*vip, context))
            .collect();
        self.outdated
            .elections
            .extend(unserved.symmetric_difference(&self.unserved));
        self.unserved = unserved;
        let plan = self.compute_plan(context);
        log_moves(&self.plan.kernel, &plan.kernel);
        let previous = std::mem::replace(&mut self.plan, plan);
        (previous != self.plan).then_some(previous)
    }

    /// Computes the plan from the elections and the containers of all hosts.
    pub(crate) fn compute_plan(&self, context: &PlanContext<'_>) -> Plan {
        Plan {
            kernel: if self.is_watched() {
                self.kernel(context)
            } else {
                DesiredVips::default()
            },
            has_egress_users: !self.config.egress_users(context.containers).is_empty(),
            exemptions: self.exemptions(context),
        }
    }

    /// Whether frames from this host reach a backend or an egress user of a VIP.
    fn can_serve(&self, vip: IpAddr, context: &PlanContext<'_>) -> bool {
        let reaches_backend = |to: &Published| {
            let mut elsewhere = context.names.called_elsewhere(&to.name);
            context.containers.serving(&to.name).next().is_some()
                || !to.is_local
                    && elsewhere.any(|(peer, one)| {
                        one.is_backend() && !context.network.lacks_datapath(peer)
                    })
        };
        let reaches =
            |peer| context.network.mesh.reaches(peer) || context.network.is_reached_by_kernel(peer);
        // Only kube-proxy knows the pods of a service.
        self.config
            .kubernetes
            .services
            .iter()
            .any(|service| service.address == vip)
            || self.config.ports(vip).any(reaches_backend)
            || self
                .advertisements
                .egress_users(vip)
                .any(|(peer, _)| reaches(peer))
            || self
                .config
                .egress_users(context.containers)
                .contains_key(&vip)
    }

    /// Logs the owner of a VIP, if it has changed.
    fn log_owner(&mut self, address: IpAddr, network: &Network) {
        let owner = self.advertisements.owner(address, network);
        let before = self.logged_owners.remove(&address);
        self.logged_owners
            .extend(owner.map(|owner| (address, owner)));
        if owner != before {
            let [from, to] = [before, owner].map(|peer| peer.map(tracing::field::display));
            tracing::debug!(%address, from, to, "VIP owner changed");
        }
    }

    /// Whether the plan has another owner for a VIP than its election.
    fn has_moved(&self, address: IpAddr, network: &Network) -> bool {
        let DesiredVips { owned, egress, .. } = &self.plan.kernel;
        let is_owner = self
            .electors
            .get(&address)
            .is_some_and(|(_, elector)| elector.is_owner());
        owned.contains_key(&address) != is_owner
            || egress
                .get(&address)
                .is_some_and(|egress| egress.owner != self.egress_owner(address, network))
    }

    fn egress_owner(&self, address: IpAddr, network: &Network) -> VipOwner {
        match self.advertisements.owner(address, network) {
            Some(peer) if peer == self.settings.me => VipOwner::Here,
            peer => peer
                .and_then(|peer| self.hosts.bridge_address(peer, address))
                .map_or(VipOwner::None, VipOwner::At),
        }
    }

    fn kernel(&self, context: &PlanContext<'_>) -> DesiredVips {
        let is_candidate = |address: &IpAddr| self.electors.contains_key(address);
        let ingress = self
            .config
            .ingress
            .iter()
            .filter(|((address, _), _)| is_candidate(&address.ip()));
        let mut lan = DesiredVips {
            is_watched: true,
            closed: self.config.addresses().filter(is_candidate).collect(),
            open: self
                .config
                .service_ports()
                .filter(|(port, _)| is_candidate(&port.ip()))
                .collect(),
            ingress: ingress
                .map(|(port, to)| (*port, self.backends(port.0.ip(), to, context)))
                .collect(),
            egress: self.desired_egress(context),
            ..DesiredVips::default()
        };
        for (address, (binding, elector)) in self
            .electors
            .iter()
            .filter(|(address, _)| self.config.has(**address))
        {
            if elector.is_owner() {
                lan.owned.insert(
                    *address,
                    OwnedVip {
                        nic: binding.nic,
                        needs_router: self.needs_router(*address, &lan, context.network),
                    },
                );
            }
            lan.forwarding6
                .extend(address.is_ipv6().then(|| binding.name.clone()));
        }
        // Without a backend for a `--local` port, this host and its containers are clients of the
        // owner like any other.
        let via_owner = lan.ingress.extract_if(.., |port, backends| {
            backends.is_empty()
                && self.config.ingress[port].is_local
                && !lan.owned.contains_key(&port.0.ip())
        });
        lan.via_owner = via_owner.map(|(port, _)| port).collect();
        if !lan.forwarding6.is_empty() || lan.egress.keys().any(IpAddr::is_ipv6) {
            lan.forwarding6
                .insert(self.settings.kernel.bridge.to_string());
        }
        if !lan.egress.is_empty() {
            let ports = context
                .others
                .containers
                .keys()
                .flat_map(|end| context.other_ports(Some(end.clone())));
            lan.other_bridges = ports.map(|port| port.bridge.clone()).collect();
        }
        lan
    }

    /// Whether a VIP's traffic is forwarded over sleeve, and would therefore be interrupted if this
    /// router stopped.
    fn needs_router(&self, address: IpAddr, lan: &DesiredVips, network: &Network) -> bool {
        let mut ports = lan
            .ingress
            .iter()
            .filter(|((port, _), _)| port.ip() == address);
        let mut services = self
            .config
            .kubernetes
            .services
            .iter()
            .filter(|service| service.address == address);
        let by_sleeve =
            |peer: PeerName| network.mesh.reaches(peer) && !network.is_reached_by_kernel(peer);
        ports.any(|(_, backends)| {
            !backends.is_empty() && backends.iter().all(|backend| backend.needs_router)
        }) || self
            .advertisements
            .egress_users(address)
            .any(|(peer, _)| by_sleeve(peer))
            || services.any(|service| !service.is_local) && self.hosts.any_needs_router()
    }

    /// Whether a local backend's replies return through this host, so that it can see the addresses
    /// of a VIP's clients.
    pub(super) fn sees_client(
        &self,
        vip: IpAddr,
        backend: &Attachment,
        context: &PlanContext<'_>,
    ) -> bool {
        // A Docker container replies through Docker's own bridge. Strict reverse-path filtering
        // blocks that asymmetric path.
        let allows_asymmetric_path = vip.is_ipv4()
            && self
                .nics
                .as_ref()
                .is_some_and(|nics| !nics.has_strict_filter);
        let has_other_bridge = context
            .other_ports(backend.key.host_veth(&self.settings))
            .next()
            .is_some();
        backend.has_gateway || has_other_bridge && allows_asymmetric_path
    }

    /// Returns the backends of a published port. Those in other sites, and after them those on
    /// unreachable hosts, are included only if there are no others.
    fn backends(
        &self,
        published: IpAddr,
        to: &Published,
        context: &PlanContext<'_>,
    ) -> Vec<Backend> {
        let at = |addresses: BTreeSet<IpAddr>| {
            Some(SocketAddr::new(
                of_version(published, addresses).next()?,
                to.port,
            ))
        };
        let local = |one: &Attachment| {
            Some(Backend {
                address: at(context.containers.all_addresses(one))?,
                is_local: true,
                sees_client: self.sees_client(published, one, context),
                needs_router: false,
            })
        };
        let mut backends: Vec<Backend> = context
            .containers
            .serving(&to.name)
            .filter_map(local)
            .collect();
        if to.is_local {
            return backends;
        }
        let elsewhere = context
            .names
            .called_elsewhere(&to.name)
            .filter(|(_, one)| one.is_backend());
        let elsewhere = elsewhere
            .filter(|(_, one)| at(one.named.addresses.iter().copied().collect()).is_some());
        let rank = |(peer, _): &(PeerName, &Listed)| {
            (
                context.network.lacks_datapath(*peer),
                context.network.is_in_other_site(*peer),
            )
        };
        let here = (!backends.is_empty()).then_some((false, false));
        let best = here.or_else(|| elsewhere.clone().map(|backend| rank(&backend)).min());
        for (peer, one) in elsewhere.filter(|backend| Some(rank(backend)) == best) {
            let needs_router = !context.network.is_reached_by_kernel(peer);
            backends.extend(
                at(one.named.addresses.iter().copied().collect()).map(|address| Backend {
                    address,
                    is_local: false,
                    sees_client: false,
                    needs_router,
                }),
            );
        }
        backends
    }

    /// Returns the egress VIPs that this host could own or that its containers use.
    fn desired_egress(&self, context: &PlanContext<'_>) -> BTreeMap<IpAddr, Egress> {
        let (mut egress, users) = (
            BTreeMap::new(),
            self.config.egress_users(context.containers),
        );
        let range = self.settings.range.or(context
            .containers
            .host()
            .exposed
            .first()
            .map(ipnet::Ipv4Net::trunc));
        let ranges = self.settings.with_ipv6(range.as_slice());
        for address in self.config.egress_addresses() {
            let (takes_others, users) = (self.electors.contains_key(&address), users.get(&address));
            let range = ranges
                .iter()
                .find(|range| range.addr().is_ipv4() == address.is_ipv4())
                .map(IpNet::trunc);
            let Some(range) = range.filter(|_| takes_others || users.is_some()) else {
                continue;
            };
            let mut clients = BTreeMap::new();
            for user in self
                .advertisements
                .egress_users(address)
                .filter(|_| takes_others)
                .flat_map(|(_, users)| users)
            {
                clients.extend(range.contains(user).then_some((*user, *user)));
            }
            for user in users.into_iter().flatten() {
                let own = addresses_of(address, &[user], context.containers);
                let others = context
                    .other_ports(user.key.host_veth(&self.settings))
                    .flat_map(|port| port.addresses.iter().copied());
                clients.extend(
                    of_version(address, others).filter_map(|other| Some((other, *own.first()?))),
                );
                clients.extend(own.iter().map(|own| (*own, *own)));
            }
            let owner = self.egress_owner(address, context.network);
            egress.insert(
                address,
                Egress {
                    range,
                    clients,
                    owner,
                },
            );
        }
        egress
    }

    /// Returns the backends to which this host may forward clients, and the hosts that forward
    /// clients here.
    fn exemptions(&self, context: &PlanContext<'_>) -> Exemptions {
        // A container's host trusts every candidate, so each evaluates all replicas, also those out
        // of its rotation.
        let ports = self
            .config
            .ingress
            .iter()
            .filter(|((vip, _), _)| self.electors.contains_key(&vip.ip()));
        let backends = ports.flat_map(|((vip, _), to)| {
            let replicas = context.names.called_elsewhere(&to.name);
            replicas.filter_map(|(_, replica)| {
                of_version(vip.ip(), replica.named.addresses.iter().copied()).min()
            })
        });
        let mut exemptions = Exemptions {
            is_published: !self.config.ingress.is_empty(),
            backends: backends.collect(),
            trusted: Vec::new(),
        };
        // This includes `--local` ports, which may still have connections from before they became
        // local.
        for ((published, protocol), to) in &self.config.ingress {
            let here: Vec<&Attachment> = context
                .containers
                .connected()
                .filter(|one| one.names.contains(&to.name))
                .collect();
            if here.is_empty() {
                continue;
            }
            let forwarding = self
                .advertisements
                .candidates(published.ip())
                .filter(|(_, host)| host.forwards_clients());
            let others = forwarding.filter(|(peer, _)| *peer != self.settings.me);
            let hosts: BTreeSet<IpAddr> = others
                .filter_map(|(peer, _)| self.hosts.bridge_address(peer, published.ip()))
                .collect();
            if !hosts.is_empty() {
                // Other hosts forward only to a container's first address, and evaluate policies
                // only for that address.
                let first = |one: &&Attachment| {
                    of_version(published.ip(), context.containers.all_addresses(one)).next()
                };
                let containers = here.iter().filter_map(first).collect();
                exemptions.trusted.push(Exemption {
                    hosts,
                    containers,
                    protocol: *protocol as u8,
                    port: to.port,
                });
            }
        }
        exemptions
    }
}
