//! Subnet routes: which host forwards the packets for each subnet of machines without a router.
//!
//! ```text
//!  records ──► announcements ──► admission ──► the nearest announcer of each subnet ──► `SubnetRoutes` ──► reconciler
//!  approvals of the CA ──────────────┘                     ▲ datapaths, RTTs
//! ```

mod admission;
pub mod entries;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use weft_api::{Code, Installation, Problem};
use weft_fastpath::vip::Nics;
use weft_fastpath::{MacAddr, SecondaryInterface, SubnetRoutes};
use weft_gossip::{Mesh, PeerName, Record};

use crate::config::Settings;
use crate::peers::network::Network;
use crate::vip::PlanContext;
use admission::Objection;
use entries::{RouteApproval, RoutedSubnet, id_of, subnet_of};

/// How often the RTTs of announcers are compared again. A failure does not wait for that.
const REVIEW_INTERVAL: Duration = Duration::from_secs(5);
/// Traffic leaves a working announcer only for one whose RTT is lower by a third and by this much.
const RTT_MARGIN: Duration = Duration::from_millis(5);
/// The most refused announcements that `weft status` reports.
const REPORT_LIMIT: usize = 10;

/// How far away an announcer is. The nearest is the least.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Distance {
    is_down: bool,
    is_remote: bool,
    is_in_other_site: bool,
    round_trip: Duration,
}

impl Distance {
    fn to(peer: PeerName, network: &Network) -> Self {
        let is_remote = peer != network.mesh.name();
        let path = network.forwarding.datapaths.peer(peer);
        let has_datapath = path.is_some_and(|path| path.choice().datapath.is_some());
        let is_up = has_datapath && network.mesh.reaches(peer) || network.is_reached_by_kernel(peer);
        Self {
            is_down: is_remote && !is_up,
            is_remote,
            is_in_other_site: network.is_in_other_site(peer),
            round_trip: path.and_then(|path| path.round_trip()).unwrap_or(Duration::MAX),
        }
    }

    /// Returns the distance with the advantage of the announcer in use.
    fn in_use(self) -> Self {
        Self { round_trip: (self.round_trip / 3 * 2).saturating_sub(RTT_MARGIN), ..self }
    }
}

/// What the plan depends on about a peer, apart from its subnets and its RTT. Its containers do not matter.
#[derive(PartialEq, Eq)]
struct PeerInputs {
    distance: Distance,
    is_gateway: bool,
    is_admin: bool,
    advertised: Vec<SocketAddr>,
    underlay: Option<IpAddr>,
    bridge: BTreeSet<IpAddr>,
}

impl PeerInputs {
    fn of(peer: PeerName, network: &Network) -> Option<Self> {
        let record = network.mesh.record(peer)?;
        Some(Self {
            distance: Distance { round_trip: Duration::ZERO, ..Distance::to(peer, network) },
            is_gateway: record.gateway.is_some(),
            is_admin: network.mesh.is_admin(peer),
            advertised: record.addresses(),
            underlay: network.forwarding.datapaths.peer(peer).and_then(|path| path.profile().address),
            bridge: network.endpoint(peer, bridge_mac(peer)).unwrap_or_default().addresses,
        })
    }
}

/// The announcements of all routers, and the routes that this host derives from them.
pub(crate) struct Routes {
    settings: Arc<Settings>,
    /// The subnets of each router that announces any, including this one.
    announced: BTreeMap<PeerName, BTreeMap<IpNet, RoutedSubnet>>,
    inputs: BTreeMap<PeerName, PeerInputs>,
    /// The subnets of this host in which one of its NICs has had an address since the start.
    on_link: BTreeSet<IpNet>,
    /// The announcer in use for each subnet.
    chosen: BTreeMap<IpNet, PeerName>,
    refused: Vec<(PeerName, IpNet, Objection)>,
    plan: SubnetRoutes,
    needs_plan: bool,
    review_at: Instant,
}

impl Routes {
    /// Announces this host's subnets, and reads the saved records.
    pub(crate) fn new(settings: Arc<Settings>, network: &mut Network, now: Instant) -> Self {
        let entry = RoutedSubnet { is_cut_off: false };
        let own = settings.kernel.routed_subnets.iter().map(|subnet| (id_of(*subnet), entry));
        network.mesh.set_all(own, now);
        let all = network.mesh.records().map(|record| record.name).chain([settings.me]).collect();
        let mut routes = Self {
            settings,
            announced: BTreeMap::new(),
            inputs: BTreeMap::new(),
            on_link: BTreeSet::new(),
            chosen: BTreeMap::new(),
            refused: Vec::new(),
            plan: SubnetRoutes::default(),
            needs_plan: true,
            review_at: now,
        };
        routes.peers_changed(&all, network, now);
        routes
    }

    /// Tells the peers which of this host's subnets it has lost its link to.
    pub(crate) fn follow_nics(&mut self, nics: &Nics, network: &mut Network, now: Instant) {
        for subnet in &self.settings.kernel.routed_subnets {
            let mut links = nics
                .all
                .values()
                .filter(|nic| nic.addresses.iter().any(|own| own.contains(subnet)))
                .peekable();
            self.on_link.extend(links.peek().map(|_| *subnet));
            // A network manager removes the addresses of a NIC without carrier.
            let is_cut_off = self.on_link.contains(subnet) && !links.any(|nic| nic.has_carrier);
            network.mesh.set(&id_of(*subnet), Some(&RoutedSubnet { is_cut_off }), now);
        }
        self.peers_changed(&[self.settings.me].into(), network, now);
    }

    fn is_cut_off(&self, peer: PeerName, subnet: &IpNet) -> bool {
        self.announced.get(&peer).and_then(|subnets| subnets.get(subnet)).is_some_and(|one| one.is_cut_off)
    }

    /// Reads the records of the `changed` routers. Every reconcile pass calls this, so the review needs no timer.
    pub(crate) fn peers_changed(&mut self, changed: &BTreeSet<PeerName>, network: &Network, now: Instant) {
        for peer in changed {
            let entries = network.mesh.record_entries(*peer).filter(|_| !network.is_other_cluster(*peer));
            let ids = entries.into_iter().flat_map(|entries| entries.readable::<RoutedSubnet>());
            // One more than the limit, so that the excess is reported.
            let subnets: BTreeMap<_, _> = ids
                .filter_map(|(id, entry)| Some((subnet_of(id)?, entry)))
                .take(admission::LIMIT + 1)
                .collect();
            self.needs_plan |= self.announced.remove(peer).unwrap_or_default() != subnets;
            if !subnets.is_empty() {
                self.announced.insert(*peer, subnets);
            }
        }
        self.follow_peers(changed, network);
        if self.review_at <= now {
            self.review_at = now + REVIEW_INTERVAL;
            self.needs_plan = true;
        }
    }

    /// Asks for a new plan, which visits every host, if the `changed` routers differ in a way that matters to it.
    pub(crate) fn follow_peers(&mut self, changed: &BTreeSet<PeerName>, network: &Network) {
        for peer in changed {
            let inputs = PeerInputs::of(*peer, network);
            self.needs_plan |= self.inputs.remove(peer) != inputs;
            self.inputs.extend(inputs.map(|inputs| (*peer, inputs)));
        }
    }

    /// Notes that local containers or approvals have changed.
    pub(crate) fn inputs_changed(&mut self) {
        self.needs_plan = true;
    }

    pub(crate) fn plan(&self) -> &SubnetRoutes {
        &self.plan
    }

    /// Whether this host is the announcer of a subnet.
    pub(crate) fn is_announcer(&self) -> bool {
        self.plan.routes.values().any(Option::is_none)
    }

    /// Recomputes the plan if its inputs have changed. Returns whether the result differs.
    pub(crate) fn update_plan(&mut self, context: &PlanContext<'_>) -> bool {
        if !std::mem::take(&mut self.needs_plan) {
            return false;
        }
        let network = context.network;
        let ranges: Vec<_> =
            self.settings.range.iter().chain(&context.containers.host().exposed).copied().collect();
        let ranges = IpNet::aggregate(&self.settings.with_ipv6(&ranges).iter().map(IpNet::trunc).collect());
        let admitted = self.admit(&ranges, network);
        let announcers: BTreeSet<PeerName> = admitted.values().flatten().copied().collect();
        let mut hops: BTreeMap<_, _> = announcers
            .into_iter()
            .map(|peer| (peer, self.bridge_addresses(peer, &ranges, context)))
            .collect();
        self.choose(&admitted, &hops, network);

        let used: BTreeSet<PeerName> = self.chosen.values().copied().collect();
        hops.remove(&self.settings.me);
        let is_up = |peer: &PeerName| !hops[peer].is_empty() && !Distance::to(*peer, network).is_down;
        let is_gateway = |peer| network.mesh.record(peer).is_some_and(|record| record.gateway.is_some());
        let kept = next_hops(used, hops.keys().copied().filter(is_up).collect(), is_gateway);
        hops.retain(|peer, _| kept.contains(peer));
        let plan =
            if self.chosen.is_empty() { SubnetRoutes::default() } else { self.kernel(hops, ranges, context) };
        std::mem::replace(&mut self.plan, plan) != self.plan
    }

    /// Returns the announcers that may be used for each subnet, and notes why the others may not.
    fn admit(&mut self, ranges: &[IpNet], network: &Network) -> BTreeMap<IpNet, Vec<PeerName>> {
        let mesh = &network.mesh;
        let approvals: BTreeSet<_> =
            mesh.cluster_entries().readable::<RouteApproval>().map(|(id, _)| id).collect();
        let has_other_sites = self.announced.keys().any(|peer| network.is_in_other_site(*peer));
        let neighbours = if has_other_sites { site_addresses(mesh) } else { Vec::new() };
        let mut admitted = BTreeMap::<IpNet, Vec<PeerName>>::new();
        let before: BTreeMap<_, _> =
            self.refused.drain(..).map(|(peer, subnet, objection)| ((peer, subnet), objection)).collect();
        for (peer, subnets) in &self.announced {
            // A LAN usually holds hosts of its own site. The kernel exempts their addresses from the route.
            let neighbours = if network.is_in_other_site(*peer) { &neighbours[..] } else { &[] };
            for (index, (subnet, entry)) in subnets.iter().enumerate() {
                let is_approved = mesh.is_admin(*peer) || approvals.contains(&(*peer, id_of(*subnet)));
                match admission::check(*subnet, ranges, neighbours) {
                    Err(objection) => self.refused.push((*peer, *subnet, objection)),
                    Ok(()) if index >= admission::LIMIT => {
                        self.refused.push((*peer, *subnet, Objection::TooMany))
                    }
                    Ok(()) if !is_approved => self.refused.push((*peer, *subnet, Objection::Unapproved)),
                    Ok(()) => {
                        // It remains the last resort.
                        self.refused.extend(entry.is_cut_off.then_some((*peer, *subnet, Objection::CutOff)));
                        admitted.entry(*subnet).or_default().push(*peer);
                    }
                }
            }
        }
        for (peer, subnet, objection) in &self.refused {
            if before.get(&(*peer, *subnet)) != Some(objection) {
                tracing::debug!(%subnet, %peer, ?objection, "route refused");
            }
        }
        admitted
    }

    /// Returns a peer's first usable bridge address of each IP version.
    fn bridge_addresses(&self, peer: PeerName, ranges: &[IpNet], context: &PlanContext<'_>) -> Vec<IpAddr> {
        let own = self.settings.with_ipv6(&context.containers.host().exposed);
        let is_usable = |address: &IpAddr| {
            let is_inside = |range: &IpNet| range.network() < *address && *address < range.broadcast();
            ranges.iter().any(is_inside) && own.iter().all(|own| own.addr() != *address)
        };
        let endpoint = context.network.endpoint(peer, bridge_mac(peer)).unwrap_or_default();
        let mut addresses: Vec<IpAddr> = endpoint.addresses.into_iter().filter(is_usable).collect();
        addresses.dedup_by_key(|address| address.is_ipv4());
        addresses
    }

    /// Selects the nearest announcer of each subnet. If all are down, the route stays, so that the packets do not leave
    /// by the default route.
    fn choose(
        &mut self,
        admitted: &BTreeMap<IpNet, Vec<PeerName>>,
        hops: &BTreeMap<PeerName, Vec<IpAddr>>,
        network: &Network,
    ) {
        let before = std::mem::take(&mut self.chosen);
        for (subnet, peers) in admitted {
            let has_hop = |peer: &PeerName| {
                let mut addresses = hops.get(peer).into_iter().flatten();
                *peer == self.settings.me
                    || addresses.any(|address| address.is_ipv4() == subnet.addr().is_ipv4())
            };
            let distance = |peer: &PeerName| {
                let mut distance = Distance::to(*peer, network);
                distance.is_down |= self.is_cut_off(*peer, subnet);
                if before.get(subnet) == Some(peer) { distance.in_use() } else { distance }
            };
            let Some(peer) = peers.iter().copied().filter(has_hop).min_by_key(distance) else { continue };
            if before.get(subnet) != Some(&peer) {
                tracing::info!(%subnet, %peer, nickname = network.nickname(peer), "subnet routed through a host");
            }
            self.chosen.insert(*subnet, peer);
        }
        for (subnet, peer) in before.iter().filter(|(subnet, _)| !self.chosen.contains_key(subnet)) {
            tracing::debug!(%subnet, %peer, "route withdrawn");
        }
    }

    fn kernel(
        &self,
        hops: BTreeMap<PeerName, Vec<IpAddr>>,
        ranges: Vec<IpNet>,
        context: &PlanContext<'_>,
    ) -> SubnetRoutes {
        let PlanContext { network, containers, others, .. } = context;
        let via = |peer: &PeerName| (*peer != self.settings.me).then(|| bridge_mac(*peer));
        let paths =
            network.mesh.records().filter_map(|record| network.forwarding.datapaths.peer(record.name));
        let peers = paths.filter_map(|path| path.profile().address).chain(site_addresses(&network.mesh));
        let mut plan = SubnetRoutes {
            routes: self.chosen.iter().map(|(subnet, peer)| (*subnet, via(peer))).collect(),
            announcers: hops.into_iter().map(|(peer, addresses)| (bridge_mac(peer), addresses)).collect(),
            ranges,
            peers: peers
                .filter(|address| self.chosen.keys().any(|subnet| subnet.contains(address)))
                .collect(),
            // Pods without `ipMasq` reach external networks with their own addresses.
            is_confined: !containers.host().outward && containers.iter().all(|one| one.pod.is_none()),
            // Every node announces the same subnets, so a reply could arrive at a node that has not seen the request.
            // kube-proxy would drop it there as invalid.
            masquerades_own: containers.host().outward
                && matches!(self.settings.host.installation, Installation::DaemonSet { .. }),
            ..SubnetRoutes::default()
        };
        for container in containers.connected() {
            let own = containers.all_addresses(container);
            let interfaces =
                container.key.host_veth(&self.settings).and_then(|veth| others.containers.get(&veth));
            for interface in interfaces.into_iter().flatten() {
                let SecondaryInterface::Bridged(port) = interface else { continue };
                let like = |other: &IpAddr| {
                    Some((*other, *own.iter().find(|own| own.is_ipv4() == other.is_ipv4())?))
                };
                plan.other_bridges.insert(port.bridge.clone());
                plan.clients.extend(port.addresses.iter().filter_map(like));
                plan.clients.extend(own.iter().map(|own| (*own, *own)));
            }
        }
        plan
    }

    /// Returns the routes in use, for `weft status`.
    pub(crate) fn list(&self, network: &Network) -> Vec<weft_api::Route> {
        let route = |(subnet, peer): (&IpNet, &PeerName)| weft_api::Route {
            subnet: *subnet,
            host: network.nickname(*peer),
        };
        self.chosen.iter().map(route).collect()
    }

    /// Reports the announcements that this router does not follow, its own first.
    pub(crate) fn problems(&self, network: &Network) -> Vec<Problem> {
        let mut refused = Vec::from_iter(&self.refused);
        refused.sort_by_key(|(peer, ..)| *peer != self.settings.me);
        let problems = refused.into_iter().take(REPORT_LIMIT).map(|(peer, subnet, objection)| {
            let name = network.nickname(*peer);
            let setting = match *peer == self.settings.me {
                true => self.settings.host.setting("routed-subnets"),
                false => "the setting `routed-subnets`".to_owned(),
            };
            let remedy = match objection {
                Objection::Unapproved => {
                    format!("if {name} should get the traffic for this subnet, run `weft route {subnet} {peer}` on an admin")
                }
                Objection::CutOff => {
                    format!("check the cable and the address of that NIC on {name}; if the subnet has moved, restart its router")
                }
                Objection::OtherVersion => {
                    format!("give containers such addresses, or remove the subnet from {setting} on {name}")
                }
                Objection::TooWide | Objection::Special(_) | Objection::Range(_) | Objection::Neighbour(_) | Objection::TooMany => {
                    format!("list only the subnets of the machines themselves in {setting} on {name}")
                }
            };
            let text = format!("{subnet} is not routed through {name}: {objection}");
            Problem::warning(Code::RouteRefused, subnet, text, remedy)
        });
        problems.collect()
    }
}

fn bridge_mac(peer: PeerName) -> MacAddr {
    MacAddr::from_peer(peer.as_u64())
}

/// Returns the underlay addresses of the hosts of this site, including this one.
fn site_addresses(mesh: &Mesh) -> Vec<IpAddr> {
    let own = mesh.own_record();
    let records = mesh.records().filter(|record| record.site == own.site).chain([own]);
    records.flat_map(Record::addresses).map(|address: SocketAddr| address.ip()).collect()
}

/// Returns the announcers that packets may be sent to: those in use, and for replies as many `others` as the kernel can
/// tell apart. Gateways come first, so that an administrator can choose among more announcers than that.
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
        let all: Vec<PeerName> =
            (1..=500_u64).map(|number| format!("{number:016x}").parse().unwrap()).collect();
        let kept = next_hops([all[300]].into(), all.clone(), |peer| peer == all[400]);
        assert!(kept.contains(&all[300]) && kept.contains(&all[400]));
        assert_eq!(kept.len(), usize::from(SubnetRoutes::SYMMETRIC));
    }
}
