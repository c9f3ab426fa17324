//! Subnet routes: which host forwards the packets for each subnet of machines without a router.
//!
//! ```text
//!  announcements in records ──► admission ◄── approvals, withdrawals
//!                                   ▼
//!                 the nearest announcer of each subnet ◄── datapaths, RTTs, the known subnets
//!                                   ▼
//!                            `SubnetRoutes` ──► reconciler
//! ```
//!
//! An *announcer* is a router that lists a subnet in its record. The announcement is *admitted* if
//! it passes `routes/admission.rs`, and comes from an admin or has an admin's approval. The subnet
//! is then *known*, and saved, until it is withdrawn: while it has no announcer, its packets are
//! dropped instead of leaving unencrypted by the default route. The *plan* is the desired kernel
//! state.

mod admission;
pub mod entries;
mod known;
mod problems;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use weft_api::Installation;
use weft_fastpath::nat::{HostPort, Protocol};
use weft_fastpath::{MacAddr, NextHop, OwnSubnet, Reach, SecondaryInterface, SubnetRoutes};
use weft_gossip::{Mesh, PeerName, Record, TransportKind};

use crate::config::Settings;
use crate::peers::network::Network;
use crate::policy::host_ports::HostPorts;
use crate::vip::PlanContext;
use admission::Objection;
pub use admission::check_announced;
use entries::{RouteApproval, RouteWithdrawal, RoutedSubnet, SubnetId, id_of, subnet_of};
pub(crate) use known::Announcer;
pub use known::SavedRoutes;

/// How long a restarted router waits for the announcers that it used before, because a change ends
/// connections.
const START_GRACE: Duration = Duration::from_secs(5);

/// The bridge addresses of announcers, at most one of each IP version.
type Hops = BTreeMap<PeerName, Vec<IpAddr>>;

/// How far away an announcer is. The fields are compared in this order, and the least is nearest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Distance {
    is_down: bool,
    reach: Reach,
    is_remote: bool,
    /// Whether this is not the current announcer. It ranks before the RTT, because a switch would
    /// break the connections that the current one masquerades.
    is_unused: bool,
    round_trip: Duration,
}

impl Distance {
    /// Leaves placeholders in `reach` and `is_unused`, which depend on the subnet. `Routes::choose`
    /// sets them.
    fn to(peer: PeerName, network: &Network) -> Self {
        let is_remote = peer != network.mesh.name();
        let path = network.forwarding.datapaths.peer(peer);
        let has_datapath = path.is_some_and(|path| path.choice().datapath.is_some());
        // On a kernel datapath, an announcer keeps forwarding while its router is stopped.
        let is_up =
            (has_datapath && network.mesh.reaches(peer)) || network.is_reached_by_kernel(peer);
        Self {
            is_down: is_remote && !is_up,
            reach: Reach::Route,
            is_remote,
            is_unused: true,
            round_trip: path
                .and_then(|path| path.round_trip())
                .unwrap_or(Duration::MAX),
        }
    }
}

/// What the plan depends on about a peer, apart from its subnets and its RTT. Its containers do not
/// matter.
#[derive(Clone, PartialEq, Eq)]
struct PeerInputs {
    announcer: Announcer,
    is_down: bool,
    is_gateway: bool,
    is_admin: bool,
    session: Option<IpAddr>,
    advertised: Vec<SocketAddr>,
    nics: BTreeSet<IpNet>,
    bridge: BTreeSet<IpAddr>,
}

impl PeerInputs {
    fn of(peer: PeerName, network: &Network) -> Option<Self> {
        let record = network.mesh.record(peer)?;
        Some(Self {
            announcer: Announcer::of(record),
            is_down: Distance::to(peer, network).is_down,
            is_gateway: record.gateway.is_some(),
            is_admin: network.mesh.is_admin(peer),
            session: network
                .mesh
                .session_address(peer)
                .map(|address| address.ip()),
            advertised: record.addresses(),
            nics: record
                .entries
                .get::<HostPorts>(&())
                .readable()
                .unwrap_or_default()
                .addresses,
            bridge: network.bridge(peer).unwrap_or_default().addresses,
        })
    }
}

/// The announcements of all routers, and the routes that this host derives from them.
#[derive(Clone)]
pub(crate) struct Routes {
    settings: Arc<Settings>,
    /// The subnets of each router that announces any, including this one.
    announced: BTreeMap<PeerName, BTreeMap<IpNet, RoutedSubnet>>,
    inputs: BTreeMap<PeerName, PeerInputs>,
    /// The announcers that may be used for each subnet.
    admitted: BTreeMap<IpNet, Vec<PeerName>>,
    saved: SavedRoutes,
    is_unsaved: bool,
    /// The announcements that are not followed, each with the reason.
    refused: Vec<(PeerName, IpNet, Objection)>,
    plan: SubnetRoutes,
    needs_plan: bool,
    /// The end of [`START_GRACE`]; `None` once it has passed.
    starting_until: Option<Instant>,
}

impl Routes {
    /// Announces this host's subnets, and reads the saved records.
    pub(crate) fn new(
        settings: Arc<Settings>,
        mut saved: SavedRoutes,
        network: &mut Network,
        now: Instant,
    ) -> Self {
        let own = &settings.kernel.routed_subnets;
        saved.linked.retain(|subnet| own.contains(subnet));
        let own = own.iter().map(|subnet| {
            // A guess from the previous run, until `follow_reach` has the kernel's routes.
            let reach = if saved.linked.contains(subnet) {
                Reach::Route
            } else {
                Reach::DefaultRoute
            };
            (id_of(*subnet), announcement(reach, &settings))
        });
        network.mesh.set_all(own, now);

        let all = network
            .mesh
            .records()
            .map(|record| record.name)
            .chain([settings.me])
            .collect();
        let mut routes = Self {
            settings,
            announced: BTreeMap::new(),
            inputs: BTreeMap::new(),
            admitted: BTreeMap::new(),
            starting_until: (!saved.known.is_empty()).then(|| now + START_GRACE),
            saved,
            is_unsaved: false,
            refused: Vec::new(),
            plan: SubnetRoutes::default(),
            needs_plan: true,
        };
        routes.peers_changed(&all, network, now);
        routes
    }

    /// Tells the peers how this host reaches its subnets.
    pub(crate) fn follow_reach(
        &mut self,
        all: &BTreeMap<IpNet, Reach>,
        network: &mut Network,
        now: Instant,
    ) {
        for (subnet, reach) in all {
            // Remember a specific route: if it disappears, the default route is no substitute.
            if *reach == Reach::Route && self.saved.linked.insert(*subnet) {
                self.is_unsaved = true;
                self.needs_plan = true;
            }
            let entry = announcement(*reach, &self.settings);
            network.mesh.set(&id_of(*subnet), Some(&entry), now);
        }
        if !all.is_empty() {
            self.peers_changed(&[self.settings.me].into(), network, now);
        }
    }

    /// Saves which subnets the host reaches without the overlay, for its next boot.
    pub(crate) fn set_on_link(&mut self, subnets: &BTreeSet<IpNet>) {
        self.is_unsaved |= self.saved.on_link != *subnets;
        self.saved.on_link.clone_from(subnets);
    }

    /// Returns how a router reaches a subnet; `None` if it does not announce it.
    fn reach(&self, peer: PeerName, subnet: &IpNet) -> Option<Reach> {
        Some(self.announced.get(&peer)?.get(subnet)?.reach)
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.starting_until
    }

    /// Returns the subnets of this host and of all others.
    pub(crate) fn subnets(&self) -> BTreeSet<IpNet> {
        let own = self.plan().own.keys();
        self.saved.known.keys().chain(own).copied().collect()
    }

    pub(crate) fn saved(&self) -> &SavedRoutes {
        &self.saved
    }

    /// Returns whether [`Self::saved`] has changed since the last call.
    pub(crate) fn take_unsaved(&mut self) -> bool {
        std::mem::take(&mut self.is_unsaved)
    }

    /// Reads the records of the `changed` routers. Every reconcile pass calls this.
    pub(crate) fn peers_changed(
        &mut self,
        changed: &BTreeSet<PeerName>,
        network: &Network,
        now: Instant,
    ) {
        for peer in changed {
            let entries = network
                .mesh
                .record_entries(*peer)
                .filter(|_| !network.is_other_cluster(*peer));
            let ids = entries
                .into_iter()
                .flat_map(|entries| entries.readable::<RoutedSubnet>());
            // One more than the limit, so that the excess is reported.
            let subnets: BTreeMap<_, _> = ids
                .filter_map(|(id, entry)| Some((subnet_of(id)?, entry)))
                .take(admission::LIMIT + 1)
                .collect();
            let before = self.announced.remove(peer).unwrap_or_default();
            self.needs_plan |= before != subnets;
            if !subnets.is_empty() {
                self.announced.insert(*peer, subnets);
            }
        }
        self.follow_peers(changed, network);
        if self.starting_until.is_some_and(|end| end <= now) {
            self.starting_until = None;
            self.needs_plan = true;
        }
    }

    /// Asks for a new plan, which visits every host, if the `changed` routers differ in a way that
    /// matters to it.
    pub(crate) fn follow_peers(&mut self, changed: &BTreeSet<PeerName>, network: &Network) {
        for peer in changed {
            let inputs = PeerInputs::of(*peer, network);
            self.needs_plan |= self.inputs.get(peer) != inputs.as_ref();
            match inputs {
                Some(inputs) => self.inputs.insert(*peer, inputs),
                None => self.inputs.remove(peer),
            };
        }
    }

    /// Notes that local containers, approvals or targets have changed.
    pub(crate) fn inputs_changed(&mut self) {
        self.needs_plan = true;
    }

    pub(crate) fn plan(&self) -> &SubnetRoutes {
        &self.plan
    }

    /// Keeps the routes off the Kubernetes API server, without which no new router would start.
    pub(crate) fn set_api_servers(&mut self, addresses: BTreeSet<SocketAddr>) {
        if self.saved.api_servers != addresses {
            self.saved.api_servers = addresses;
            self.is_unsaved = true;
            self.needs_plan = true;
        }
    }

    /// Recomputes the plan if its inputs have changed. Returns whether the result differs.
    pub(crate) fn update_plan(&mut self, context: &PlanContext<'_>) -> bool {
        if !std::mem::take(&mut self.needs_plan) {
            return false;
        }
        let network = context.network;
        let ranges = self.container_ranges(context);

        let withdrawals = network.mesh.cluster_entries().readable::<RouteWithdrawal>();
        let withdrawn = withdrawals
            .filter_map(|((peer, id), _)| Some((peer, subnet_of(id)?)))
            .collect();
        self.admit(&ranges, &withdrawn, &network.mesh);
        self.forget(&ranges, &withdrawn, &network.mesh);

        let announcers: BTreeSet<PeerName> = self.admitted.values().flatten().copied().collect();
        let mut hops: Hops = announcers
            .into_iter()
            .map(|peer| (peer, self.bridge_addresses(peer, &ranges, context)))
            .collect();
        self.choose(&hops, network);
        self.update_served(&network.mesh);
        self.limit_hops(&mut hops, network);

        let is_idle = self.saved.known.is_empty() && self.settings.kernel.routed_subnets.is_empty();
        let plan = if is_idle {
            SubnetRoutes::default()
        } else {
            self.kernel(hops, ranges, context)
        };
        let has_changed = plan != self.plan;
        self.plan = plan;
        has_changed
    }

    /// Returns the IPAM range and the subnets of the bridge, in both IP versions.
    fn container_ranges(&self, context: &PlanContext<'_>) -> Vec<IpNet> {
        let mut ipv4 = Vec::from_iter(self.settings.range);
        ipv4.extend(&context.containers.host().exposed);
        let all = self.settings.with_ipv6(&ipv4);
        IpNet::aggregate(&all.iter().map(IpNet::trunc).collect())
    }

    fn update_served(&mut self, mesh: &Mesh) {
        let known = self.saved.known.keys().copied();
        let served = known
            .filter(|subnet| self.is_served(subnet, mesh))
            .collect();
        self.is_unsaved |= served != self.saved.served;
        self.saved.served = served;
    }

    /// Keeps only the remote announcers that [`next_hops`] selects.
    fn limit_hops(&self, hops: &mut Hops, network: &Network) {
        let used = self
            .saved
            .known
            .values()
            .map(|announcer| announcer.peer)
            .collect();
        hops.retain(|peer, addresses| *peer != self.settings.me && !addresses.is_empty());
        let is_up = |peer: &PeerName| {
            let has_link = self.announced[peer]
                .values()
                .any(|entry| entry.reach != Reach::CutOff);
            has_link && !Distance::to(*peer, network).is_down
        };
        let is_gateway = |peer| {
            network
                .mesh
                .record(peer)
                .is_some_and(|record| record.gateway.is_some())
        };
        let up = hops.keys().copied().filter(is_up).collect();
        let kept = next_hops(used, up, is_gateway);
        hops.retain(|peer, _| kept.contains(peer));
    }

    /// Finds the announcers that may be used for each subnet, and notes why the others may not.
    fn admit(&mut self, ranges: &[IpNet], withdrawn: &BTreeSet<(PeerName, IpNet)>, mesh: &Mesh) {
        let approvals = approvals(mesh);
        let before: BTreeMap<_, _> = self
            .refused
            .drain(..)
            .map(|(peer, subnet, objection)| ((peer, subnet), objection))
            .collect();
        self.admitted.clear();

        for (peer, subnets) in &self.announced {
            let is_admin = mesh.is_admin(*peer);
            for (index, subnet) in subnets.keys().enumerate() {
                let objection = match admission::check(*subnet, ranges) {
                    Err(objection) => objection,
                    Ok(()) if index >= admission::LIMIT => Objection::TooMany,
                    Ok(()) if withdrawn.contains(&(*peer, *subnet)) => Objection::Withdrawn,
                    Ok(()) if !is_admin && !approvals.contains(&(*peer, id_of(*subnet))) => {
                        Objection::Unapproved
                    }
                    Ok(()) => {
                        self.admitted.entry(*subnet).or_default().push(*peer);
                        continue;
                    }
                };
                if before.get(&(*peer, *subnet)) != Some(&objection) {
                    tracing::debug!(%subnet, %peer, ?objection, "route refused");
                }
                self.refused.push((*peer, *subnet, objection));
            }
        }
    }

    /// Forgets the subnets that their announcer or an admin has withdrawn. A host that is gone has
    /// withdrawn nothing.
    fn forget(&mut self, ranges: &[IpNet], withdrawn: &BTreeSet<(PeerName, IpNet)>, mesh: &Mesh) {
        for (subnet, last) in std::mem::take(&mut self.saved.known) {
            // The subnets of a router change only at a restart, so only a later incarnation can
            // withdraw one by omitting it.
            let has_restarted = last.peer == self.settings.me
                || mesh
                    .record(last.peer)
                    .is_some_and(|record| record.incarnation.0 > last.incarnation);
            let is_withdrawn = withdrawn.contains(&(last.peer, subnet))
                || (has_restarted && self.reach(last.peer, &subnet).is_none())
                || admission::check(subnet, ranges).is_err();
            // If another host of the same site announces the subnet, keep the entry, so that
            // `choose` stays with that site.
            if is_withdrawn
                && !self
                    .announcers(&subnet, mesh)
                    .any(|record| record.site == last.site)
            {
                tracing::info!(%subnet, peer = %last.peer, "route withdrawn");
                self.is_unsaved = true;
            } else {
                self.saved.known.insert(subnet, last);
            }
        }
    }

    fn announcers<'a>(
        &'a self,
        subnet: &IpNet,
        mesh: &'a Mesh,
    ) -> impl Iterator<Item = &'a Record> + use<'a> {
        self.admitted
            .get(subnet)
            .into_iter()
            .flatten()
            .filter_map(|peer| record_of(*peer, mesh))
    }

    fn is_admitted(&self, peer: PeerName, subnet: &IpNet) -> bool {
        self.admitted
            .get(subnet)
            .is_some_and(|peers| peers.contains(&peer))
    }

    /// Returns a peer's first usable bridge address of each IP version.
    fn bridge_addresses(
        &self,
        peer: PeerName,
        ranges: &[IpNet],
        context: &PlanContext<'_>,
    ) -> Vec<IpAddr> {
        let own = self.settings.with_ipv6(&context.containers.host().exposed);
        let is_usable = |address: &IpAddr| {
            let is_inside =
                |range: &IpNet| range.network() < *address && *address < range.broadcast();
            ranges.iter().any(is_inside) && own.iter().all(|own| own.addr() != *address)
        };
        let endpoint = context.network.bridge(peer).unwrap_or_default();
        let mut addresses: Vec<IpAddr> = endpoint.addresses.into_iter().filter(is_usable).collect();
        // They are sorted, so those of one IP version are adjacent.
        addresses.dedup_by_key(|address| address.is_ipv4());
        addresses
    }

    /// Selects the nearest announcer of each subnet. Equal prefixes in two sites are two networks,
    /// so a subnet stays with its site, unless this site announces it.
    fn choose(&mut self, hops: &Hops, network: &Network) {
        let mesh = &network.mesh;
        for subnet in self.admitted.keys() {
            let last = self.saved.known.get(subnet);
            let is_used = |record: &Record| last.is_some_and(|last| last.peer == record.name);
            let is_in_this_site = |record: &Record| record.site == mesh.own_record().site;
            let is_eligible = |record: &&Record| {
                is_in_this_site(record)
                    || is_used(record)
                    || last.is_none_or(|last| last.site == record.site)
            };
            let rank = |record: &&Record| {
                let mut distance = Distance::to(record.name, network);
                distance.is_unused = !is_used(record);
                if is_used(record) && self.starting_until.is_some() {
                    distance.is_down = false;
                }
                distance.is_down |= self.next_hop(record.name, subnet, hops) == NextHop::Nowhere;
                distance.reach = self.reach(record.name, subnet).unwrap_or(Reach::CutOff);
                (!is_in_this_site(record), distance)
            };

            let eligible = self.announcers(subnet, mesh).filter(is_eligible);
            let Some(record) = eligible.min_by_key(rank) else {
                continue;
            };
            if !is_used(record) {
                tracing::info!(
                    %subnet,
                    peer = %record.name,
                    nickname = record.nickname,
                    "subnet routed through a host"
                );
            }
            let announcer = Announcer::of(record);
            self.is_unsaved |= last != Some(&announcer);
            self.saved.known.insert(*subnet, announcer);
        }
    }

    /// Whether the underlay of this site reaches a known subnet without the overlay. That is
    /// assumed if the site's announcers have only their default route to it, or if this router's
    /// gossip session with one of them goes to an address in the subnet.
    fn is_served(&self, subnet: &IpNet, mesh: &Mesh) -> bool {
        let site = &mesh.own_record().site;
        if self.saved.known[subnet].site != *site {
            return false;
        }
        let near = || {
            self.announcers(subnet, mesh)
                .filter(|record| record.site == *site)
                .map(|record| record.name)
        };
        let sessions: Vec<_> = near()
            .filter_map(|peer| mesh.session_address(peer))
            .collect();
        let best = near().filter_map(|peer| self.reach(peer, subnet)).min();
        // The answer matters most while the announcers are down, so a saved "served" holds then.
        let was_served = sessions.is_empty() && self.saved.served.contains(subnet);
        was_served
            || best == Some(Reach::DefaultRoute)
            || sessions
                .iter()
                .any(|address| subnet.contains(&address.ip()))
    }

    /// Returns the TCP servers that bypass the subnet routes because the router needs them to
    /// start: the Kubernetes API servers, and the dial targets on a port other than our mesh port.
    fn bypass(&self, mesh: &Mesh) -> Vec<HostPort> {
        let tcp = |address: Option<SocketAddr>, port| HostPort {
            protocol: Protocol::Tcp,
            address: address.map(|address| address.ip()),
            port,
        };
        let is_mesh_port = |port| {
            self.settings
                .kernel
                .reserved
                .mesh
                .iter()
                .any(|own| own.protocol == Protocol::Tcp && own.port == port)
        };
        let mut peers = mesh.targets();
        peers.retain(|peer| peer.transport() == TransportKind::Tcp && !is_mesh_port(peer.port()));
        let peers = peers.iter().map(|peer| tcp(peer.address(), peer.port()));
        let api_servers = self
            .saved
            .api_servers
            .iter()
            .map(|server| tcp(Some(*server), server.port()));
        peers.chain(api_servers).collect()
    }

    fn next_hop(&self, peer: PeerName, subnet: &IpNet, hops: &Hops) -> NextHop {
        let mut addresses = hops.get(&peer).into_iter().flatten();
        if !self.is_admitted(peer, subnet) {
            NextHop::Nowhere
        } else if peer == self.settings.me {
            NextHop::Here
        } else if addresses.any(|address| address.is_ipv4() == subnet.addr().is_ipv4()) {
            NextHop::Announcer(bridge_mac(peer))
        } else {
            NextHop::Nowhere
        }
    }

    /// Returns the desired kernel state for the chosen announcers.
    fn kernel(&self, hops: Hops, ranges: Vec<IpNet>, context: &PlanContext<'_>) -> SubnetRoutes {
        let mesh = &context.network.mesh;
        let me = self.settings.me;
        let known = &self.saved.known;
        let own = &self.settings.kernel.routed_subnets;
        let approvals = approvals(mesh);
        let state = |subnet: &IpNet| OwnSubnet {
            is_approved: (mesh.is_admin(me) || approvals.contains(&(me, id_of(*subnet))))
                && !self.refused.contains(&(me, *subnet, Objection::Withdrawn)),
            is_admitted: self.is_admitted(me, subnet),
            had_route: self.saved.linked.contains(subnet),
        };
        let in_other_sites: Vec<IpNet> = known
            .iter()
            .filter(|(_, last)| last.site != mesh.own_record().site)
            .map(|(subnet, _)| *subnet)
            .collect();

        let mut plan = SubnetRoutes {
            routes: known
                .iter()
                .map(|(subnet, last)| (*subnet, self.next_hop(last.peer, subnet, &hops)))
                .collect(),
            own: own.iter().map(|subnet| (*subnet, state(subnet))).collect(),
            announcers: hops
                .into_iter()
                .map(|(peer, addresses)| (bridge_mac(peer), addresses))
                .collect(),
            ranges,
            // These addresses bypass the overlay. Only our own and those of admins count, because
            // any other member could advertise an address in order to divert its traffic.
            neighbours: site_addresses(mesh, &in_other_sites, |peer| {
                peer == me || mesh.is_admin(peer)
            }),
            peers: if self.settings.kernel.route_masquerade {
                BTreeSet::new()
            } else {
                self.peer_addresses(mesh)
            },
            in_other_sites: in_other_sites.into_iter().collect(),
            served: self.saved.served.clone(),
            bypass: self.bypass(mesh),
            is_confined: context.containers.are_confined(),
            masquerades: self.settings.kernel.route_masquerade,
            is_uniform: is_uniform(&self.settings),
            ..SubnetRoutes::default()
        };
        self.add_clients(&mut plan, context);
        plan
    }

    /// Adds the containers that also have a port on another program's bridge, and maps each of
    /// their source addresses to the Weft address of the same IP version.
    fn add_clients(&self, plan: &mut SubnetRoutes, context: &PlanContext<'_>) {
        let PlanContext {
            containers, others, ..
        } = context;
        for container in containers.connected() {
            let own = containers.all_addresses(container);
            let interfaces = container
                .key
                .host_veth(&self.settings)
                .and_then(|veth| others.containers.get(&veth));
            for interface in interfaces.into_iter().flatten() {
                let SecondaryInterface::Bridged(port) = interface else {
                    continue;
                };
                plan.other_bridges.insert(port.bridge.clone());
                for other in &port.addresses {
                    if let Some(own) = own.iter().find(|own| own.is_ipv4() == other.is_ipv4()) {
                        plan.clients.insert(*other, *own);
                    }
                }
                plan.clients.extend(own.iter().map(|own| (*own, *own)));
            }
        }
        let bridges = others.bridges.values().flatten();
        plan.unenforced_bridges = bridges
            .filter(|bridge| !plan.other_bridges.contains(*bridge))
            .cloned()
            .collect();
    }

    /// Returns the addresses that the hosts of this site have in this host's subnets.
    fn peer_addresses(&self, mesh: &Mesh) -> BTreeSet<IpAddr> {
        let own = &self.settings.kernel.routed_subnets;
        let peers = self
            .inputs
            .values()
            .filter(|peer| peer.announcer.site == mesh.own_record().site);
        let addresses = peers.flat_map(|peer| {
            peer.advertised
                .iter()
                .map(SocketAddr::ip)
                .chain(peer.nics.iter().map(IpNet::addr))
        });
        addresses
            .filter(|address| own.iter().any(|subnet| subnet.contains(address)))
            .collect()
    }

    /// Returns the routes in use, for `weft status`.
    pub(crate) fn list(&self) -> Vec<weft_api::Route> {
        let in_use = self
            .saved
            .known
            .iter()
            .filter(|(subnet, _)| self.plan.routes.get(subnet) != Some(&NextHop::Nowhere));
        in_use
            .map(|(subnet, used)| weft_api::Route {
                subnet: *subnet,
                host: used.nickname.clone(),
                peer: used.peer.to_string(),
            })
            .collect()
    }

    /// Returns the announcers of the longest subnet that covers an address.
    pub(crate) fn announcers_for(&self, address: IpAddr) -> &[PeerName] {
        // A subnet sorts after the subnets that contain it.
        self.admitted
            .iter()
            .rfind(|(subnet, _)| subnet.contains(&address))
            .map_or(&[], |(_, peers)| peers)
    }

    /// Returns the announcer that had this nickname, if there is exactly one, and no host has the
    /// nickname now.
    pub(crate) fn former_announcer(&self, nickname: &str, network: &Network) -> Option<PeerName> {
        let mesh = &network.mesh;
        let is_taken = mesh
            .records()
            .chain([mesh.own_record()])
            .any(|record| record.nickname == nickname);
        let mut peers = self
            .saved
            .known
            .values()
            .filter(|last| last.nickname == nickname)
            .map(|last| last.peer);
        let first = peers.next()?;
        (!is_taken && peers.all(|peer| peer == first)).then_some(first)
    }
}

/// Whether all hosts have the same settings.
fn is_uniform(settings: &Settings) -> bool {
    matches!(settings.host.installation, Installation::DaemonSet { .. })
}

/// Returns the entry for a subnet of this host. If all hosts announce it, a default route is
/// advertised as a specific one, so that a host does not prefer a remote announcer to itself.
fn announcement(reach: Reach, settings: &Settings) -> RoutedSubnet {
    let is_as_good = reach == Reach::DefaultRoute && is_uniform(settings);
    RoutedSubnet {
        reach: if is_as_good { Reach::Route } else { reach },
    }
}

/// Returns the announcements that an admin has approved.
fn approvals(mesh: &Mesh) -> BTreeSet<(PeerName, SubnetId)> {
    let entries = mesh.cluster_entries().readable::<RouteApproval>();
    entries.map(|(id, _)| id).collect()
}

fn record_of(peer: PeerName, mesh: &Mesh) -> Option<&Record> {
    if peer == mesh.name() {
        Some(mesh.own_record())
    } else {
        mesh.record(peer)
    }
}

fn bridge_mac(peer: PeerName) -> MacAddr {
    MacAddr::from_peer(peer.as_u64())
}

/// Returns the underlay addresses in `subnets` of the `chosen` hosts of this site, which may
/// include this one.
fn site_addresses(
    mesh: &Mesh,
    subnets: &[IpNet],
    chosen: impl Fn(PeerName) -> bool,
) -> BTreeSet<IpAddr> {
    let own = mesh.own_record();
    let mut found = BTreeSet::new();
    let peers = mesh.records().filter(|record| record.site == own.site);
    for record in peers.chain([own]) {
        let addresses = record.addresses().into_iter().map(|address| address.ip());
        found.extend(addresses.filter(|address| {
            subnets.iter().any(|subnet| subnet.contains(address)) && chosen(record.name)
        }));
    }
    found
}

/// Returns the announcers that packets may be sent to: those in use, and for replies as many
/// `others` as there are conntrack labels for. Gateways come first, so that an administrator can
/// choose among more announcers than that.
fn next_hops(
    mut used: BTreeSet<PeerName>,
    mut others: Vec<PeerName>,
    is_gateway: impl Fn(PeerName) -> bool,
) -> BTreeSet<PeerName> {
    others.retain(|peer| !used.contains(peer));
    others.sort_by_key(|peer| !is_gateway(*peer));
    others.truncate(usize::from(SubnetRoutes::SYMMETRIC).saturating_sub(used.len()));
    used.extend(others);
    used
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_gets_its_replies_among_any_number_of_announcers() {
        let all: Vec<PeerName> = (1..=500_u64)
            .map(|number| format!("{number:016x}").parse().unwrap())
            .collect();
        let kept = next_hops([all[300]].into(), all.clone(), |peer| peer == all[400]);
        assert!(kept.contains(&all[300]) && kept.contains(&all[400]));
        assert_eq!(kept.len(), usize::from(SubnetRoutes::SYMMETRIC));
    }
}
