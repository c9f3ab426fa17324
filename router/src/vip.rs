//! Virtual IPs (VIPs): addresses in the hosts' LAN that give containers ingress and egress, with
//! failover.
//!
//! ```text
//!  cluster entries, Kubernetes ──► VipConfig
//!                                      │
//!                                      ▼
//!  Advertisements ──► one Elector per VIP in a local subnet ◄──► ARP and NDP on the LAN
//!  of other routers                    ├──► entries in our record
//!                                      └──► Plan (`desired.rs`) ──► reconciler, policies
//! ```
//!
//! A *candidate* is a host in a VIP's subnet, and its *vote* is the `Candidate` entry in its record
//! (`vip/election.rs`). A *backend* is a container that gets a VIP's clients, and a *user* is one
//! whose external traffic has the VIP as its source. A host can stand in for a VIP with its own
//! addresses (`vip/fixed.rs`).

mod advertisements;
pub mod binding;
mod clients;
mod config;
mod desired;
pub mod election;
pub mod entries;
mod fixed;
mod host_egress;
mod hosts;
mod lookup;
mod overlaps;
pub mod ports;
mod view;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::{IpNet, Ipv4Net};
use weft_api::Vips;
use weft_fastpath::vip::frames::AddressClaim;
use weft_fastpath::vip::{ExternalAddress, IpVersion, LanNic, Nics};
use weft_fastpath::{Listener, MacAddr, SecondaryInterfaces};
use weft_gossip::{Mesh, PeerName, Timers};

use crate::config::Settings;
use crate::containers::Containers;
use crate::containers::attachments::Attachment;
use crate::containers::index::Difference;
use advertisements::Advertisements;
use config::VipConfig;
pub(crate) use desired::{Plan, PlanContext};
use election::{Action, Candidate, CandidateState, Elector, Quorum};
use entries::{EgressUsers, HostNetworks, Inquiry, Published};
use fixed::{FixedOwners, PortInquiries};
use hosts::RemoteHosts;

/// How long an inquiry stays in our record after the last retry of its API call. An inquiry asks
/// other hosts to probe whether an address is in use.
const INQUIRY_LIFETIME: Duration = Duration::from_secs(1);

/// An effect that [`VipController`] asks for.
#[derive(Debug)]
pub(crate) enum Output {
    /// Listen for ARP and NDP packets about these addresses, and no others.
    Listen(BTreeSet<Listener>),
    /// Send a frame on the NIC of a listener.
    Frame(Listener, Vec<u8>),
}

/// The NIC through which this host is attached to a VIP's subnet.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Binding {
    /// The name, ifindex and MAC address of the NIC.
    name: String,
    nic: u32,
    mac: MacAddr,
    /// The host's own address in that subnet.
    own: IpAddr,
}

impl Binding {
    fn listener(&self, address: IpAddr) -> Listener {
        Listener {
            nic: self.nic,
            address,
        }
    }
}

/// The derived state whose inputs have changed.
#[derive(Debug, Default)]
struct Outdated {
    /// The set of VIPs has changed, or this host itself.
    everything: bool,
    /// The VIPs on which a vote has changed.
    elections: BTreeSet<IpAddr>,
    /// The VIPs that may have another owner than in the plan.
    owners: BTreeSet<IpAddr>,
    /// Another input of the plan has changed.
    plan: bool,
    /// A record or an entry has changed, so an unbound entry may have a host now.
    bindings: bool,
}

/// Sets or removes the value of a peer. Returns whether it differs from the previous one.
fn replace_entry<T: PartialEq>(
    map: &mut BTreeMap<PeerName, T>,
    peer: PeerName,
    value: Option<T>,
) -> bool {
    let has_changed = map.get(&peer) != value.as_ref();
    match value {
        Some(value) => map.insert(peer, value),
        None => map.remove(&peer),
    };
    has_changed
}

/// The VIPs of the cluster, and this host's part in electing their owners and forwarding their
/// traffic.
pub(crate) struct VipController {
    settings: Arc<Settings>,
    config: VipConfig,
    /// The addresses that local API calls are probing for conflicts, each with the time at which
    /// its inquiry expires.
    inquiries: BTreeMap<IpAddr, Instant>,
    port_inquiries: PortInquiries,
    /// The first port that a socket has, for each inquiry about this host's ports.
    bound_ports: BTreeMap<u64, Option<u16>>,
    /// The subnets that any host announces.
    routed_subnets: BTreeSet<IpNet>,
    advertisements: Advertisements,
    fixed: FixedOwners,
    hosts: RemoteHosts,
    /// What the other routers say of their hosts' networks. Those of 0.3.0 are missing.
    networks: BTreeMap<PeerName, HostNetworks>,
    /// The host's NICs, as reported by the reconciler; `None` if no VIP needs them.
    nics: Option<Nics>,
    /// The error from writing the VIP rules to the kernel, if any.
    failure: Option<String>,
    /// The addresses whose ingress rules are in the kernel.
    written: BTreeSet<ExternalAddress>,
    /// Whether this host has usable policies. The hosts of remote backends rely on a VIP's owner to
    /// enforce them.
    has_policies: bool,
    /// Whether this host was removed from the cluster.
    is_locked_out: bool,
    /// Whether records of peers may still be missing after a start.
    is_catching_up: bool,
    /// The VIPs of which this host reaches no backend and no user.
    unserved: BTreeSet<IpAddr>,
    /// One elector for each VIP or inquired address that this host could own.
    electors: BTreeMap<IpAddr, (Binding, Elector)>,
    /// The owner of each VIP, as it was last logged.
    logged_owners: BTreeMap<IpAddr, PeerName>,
    listeners: BTreeSet<Listener>,
    /// When each elector is due.
    timers: Timers<IpAddr>,
    outdated: Outdated,
    plan: Plan,
    outputs: VecDeque<Output>,
}

impl VipController {
    pub(crate) fn new(settings: Arc<Settings>, kubernetes: Vips, mesh: &Mesh) -> Self {
        let mut controller = Self {
            config: VipConfig::new(mesh.cluster_entries(), kubernetes, &settings),
            settings,
            inquiries: BTreeMap::new(),
            port_inquiries: PortInquiries::default(),
            bound_ports: BTreeMap::new(),
            routed_subnets: BTreeSet::new(),
            fixed: FixedOwners::default(),
            advertisements: Advertisements::default(),
            hosts: RemoteHosts::default(),
            networks: BTreeMap::new(),
            nics: None,
            failure: None,
            written: BTreeSet::new(),
            has_policies: false,
            is_locked_out: false,
            is_catching_up: true,
            unserved: BTreeSet::new(),
            electors: BTreeMap::new(),
            logged_owners: BTreeMap::new(),
            listeners: BTreeSet::new(),
            timers: Timers::default(),
            outdated: Outdated::default(),
            plan: Plan::default(),
            outputs: VecDeque::new(),
        };
        controller.read_everything(mesh);
        controller
    }

    fn read_everything(&mut self, mesh: &Mesh) {
        let peers = mesh.records().map(|record| record.name);
        self.peers_changed(peers.chain([mesh.name()]), mesh);
        self.outdated.everything = true;
    }

    /// Returns the VIPs that Kubernetes requests.
    pub(crate) fn kubernetes(&self) -> &Vips {
        &self.config.kubernetes
    }

    /// Reloads the VIPs from the cluster entries, and sets those that Kubernetes requests.
    pub(crate) fn set_config(&mut self, kubernetes: Vips, mesh: &Mesh) {
        let config = VipConfig::new(mesh.cluster_entries(), kubernetes, &self.settings);
        self.outdated.everything |= config != self.config;
        self.config = config;
    }

    /// Notes that the records of these peers, or their reachability, have changed.
    pub(crate) fn peers_changed(&mut self, peers: impl Iterator<Item = PeerName>, mesh: &Mesh) {
        for peer in peers {
            self.advertisements.read(peer, mesh, &mut self.outdated);
            self.fixed.read(peer, mesh, &mut self.outdated);
            let record = mesh.record(peer).filter(|_| peer != mesh.name());
            let networks = record.and_then(|record| record.entries.get(&()).readable());
            self.outdated.plan |= replace_entry(&mut self.networks, peer, networks);
            self.hosts.peer_changed(peer);
        }
    }

    /// Notes that the local containers have changed.
    pub(crate) fn host_changed(&mut self) {
        self.outdated.everything = true;
        self.outdated.plan = true;
    }

    /// Notes that containers on another host have changed.
    pub(crate) fn remote_containers_changed(&mut self, Difference { added, removed }: &Difference) {
        let mut names = added
            .iter()
            .chain(removed)
            .flat_map(|container| &container.named.names);
        self.outdated.plan |= names.any(|name| self.config.publishes(name));
    }

    /// Notes that the endpoints of these hosts, or the datapaths to them, have changed.
    pub(crate) fn endpoints_changed(&mut self, peers: &BTreeSet<PeerName>) {
        for peer in peers {
            self.hosts.peer_changed(*peer);
        }
    }

    /// Stores the NICs that the reconciler has read, and the error, if any, from writing the VIP
    /// rules to the kernel.
    pub(crate) fn set_nics(&mut self, nics: Option<Nics>, failure: Option<String>) {
        self.outdated.everything |= nics != self.nics || failure != self.failure;
        self.nics = nics;
        self.failure = failure;
    }

    /// Stores for which addresses the reconciler has written the rules.
    pub(crate) fn set_written(&mut self, written: &BTreeSet<ExternalAddress>) {
        for &address in written.symmetric_difference(&self.written) {
            match address {
                ExternalAddress::Host(_) => self.outdated.everything = true,
                ExternalAddress::Vip(vip) => {
                    self.outdated.elections.insert(vip);
                }
            }
        }
        self.written.clone_from(written);
    }

    /// Sets whether this host has usable policies. Without them it owns no VIP.
    pub(crate) fn set_has_policies(&mut self, has_policies: bool) {
        self.outdated.everything |= self.has_policies != has_policies;
        self.has_policies = has_policies;
    }

    /// Asks the hosts in an address's subnet to probe whether it is in use.
    fn inquire(&mut self, address: IpAddr, now: Instant) {
        let previous = self.inquiries.insert(address, now + INQUIRY_LIFETIME);
        self.outdated.everything |= previous.is_none();
    }

    /// Whether this host has the ingress rules for an address: as a candidate for that VIP, or as
    /// the fixed owner of its own addresses.
    fn forwards(&self, address: ExternalAddress) -> bool {
        match address {
            ExternalAddress::Host(_) => self.obstacle().is_none(),
            ExternalAddress::Vip(vip) => self.electors.contains_key(&vip),
        }
    }

    /// Whether this host must act as the containers' gateway, because it may own a VIP, stands in
    /// for one, or has containers that use an egress VIP.
    pub(crate) fn needs_gateway(&self, containers: &Containers) -> bool {
        let is_candidate = self
            .electors
            .keys()
            .any(|address| self.config.has(*address));
        is_candidate || self.is_fixed_owner() || self.config.has_egress_users(containers)
    }

    /// Returns the published ports of this host, and of the VIPs on its LANs.
    pub(crate) fn ports_on_lans(&self) -> impl Iterator<Item = &Published> {
        let is_on_lan = |vip| {
            self.advertisements
                .candidate(vip, self.settings.me)
                .is_some()
        };
        let ports = self.config.ingress.iter();
        ports.filter_map(move |(port, to)| port.address.vip().is_none_or(is_on_lan).then_some(to))
    }

    /// Returns this host's SNAT address in each IP version.
    pub(crate) fn snat_addresses(
        &self,
        containers: &Containers,
    ) -> impl Iterator<Item = IpAddr> + use<> {
        let address = containers.snat.address().map(Ipv4Net::from);
        let all = self.settings.with_ipv6(address.as_slice());
        all.into_iter().map(|net| net.addr())
    }

    /// Whether a container has an egress VIP or an egress host.
    pub(crate) fn has_egress_for(&self, container: &Attachment) -> bool {
        let of_vips = self.config.egress.iter().map(|(name, _)| name);
        let mut names = of_vips.chain(self.config.host_egress.keys());
        names.any(|name| container.names.contains(name))
    }

    /// Handles an ARP or NDP packet that claims an address, received on the NIC with this ifindex.
    pub(crate) fn handle_address_claim(&mut self, nic: u32, claim: AddressClaim, now: Instant) {
        // A host with two NICs in one LAN answers on both, so ignore our own MAC addresses.
        let mut own_nics = self.nics.iter().flat_map(|nics| nics.all.values());
        if own_nics.any(|own| own.mac == claim.mac) {
            return;
        }
        let Some((binding, elector)) = self.electors.get_mut(&claim.address) else {
            return;
        };
        if binding.nic != nic {
            return;
        }

        let before = elector.state();
        elector.handle_address_claim(claim.mac, claim.term, now);
        let due = elector.due().unwrap_or(now);
        self.timers.set(claim.address, Some(due));
        if elector.state() != before {
            self.outdated.elections.insert(claim.address);
        }
    }

    /// Whether `advance` must run again, as when `update_plan` has found that this host has gained
    /// or lost its path to a VIP's backends.
    pub(crate) fn needs_pass(&self) -> bool {
        !self.outdated.elections.is_empty() || self.outdated.plan
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let expiries = self.inquiries.values().copied();
        let expiries = expiries.chain(self.port_inquiries.expiries());
        expiries.chain(self.timers.next()).min()
    }

    /// Returns the next effect that [`Self::advance`] has queued.
    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Processes pending changes and expired timers. Returns whether anything has changed.
    pub(crate) fn advance(
        &mut self,
        containers: &Containers,
        others: &SecondaryInterfaces,
        mesh: &mut Mesh,
        now: Instant,
    ) -> bool {
        let inquiry_count = self.inquiries.len();
        self.inquiries.retain(|_, expiry| now < *expiry);
        self.outdated.everything |= self.inquiries.len() != inquiry_count;
        self.outdated.everything |= self.port_inquiries.expire(now);
        self.outdated.everything |= self.is_locked_out != mesh.is_locked_out();
        self.is_locked_out = mesh.is_locked_out();

        let is_everything = std::mem::take(&mut self.outdated.everything);
        let mut elections = std::mem::take(&mut self.outdated.elections);
        if is_everything {
            self.publish_requests(containers, mesh, now);
            self.publish_host_egress_users(containers, others, mesh, now);
            self.publish_networks(containers, others, mesh, now);
            self.publish_fixed(containers, mesh, now);
            self.fixed.read(self.settings.me, mesh, &mut self.outdated);
            elections.extend(self.config.addresses().chain(self.inquired()));
            // Our record may still advertise former VIPs, which must be withdrawn.
            let advertised = mesh.own_record().entries.readable::<Candidate>();
            elections.extend(advertised.map(|(address, _)| address));
        }
        for &address in &elections {
            let candidate = self.sync_elector(address, containers, now);
            mesh.set(&address, candidate.as_ref(), now);
            let elector = self.electors.get(&address);
            let due = elector.map(|(_, elector)| elector.due().unwrap_or(now));
            self.timers.set(address, due);
        }
        if is_everything {
            self.update_listeners();
            self.outdated.plan = true;
        }

        let has_changed = is_everything || !elections.is_empty();
        if has_changed {
            // Read back the votes that were just written to our own record.
            self.advertisements
                .read(self.settings.me, mesh, &mut self.outdated);
            self.outdated.owners.extend(elections);
        }
        self.handle_timers(mesh, now);
        let has_bound = self.bind_served(mesh, now);
        has_changed || has_bound || !self.outdated.elections.is_empty()
    }

    /// Publishes what this host asks of the candidates: its inquiries, and its users of egress
    /// VIPs.
    fn publish_requests(&self, containers: &Containers, mesh: &mut Mesh, now: Instant) {
        let inquiries = self.inquiries.keys().map(|address| (*address, Inquiry));
        mesh.set_all(inquiries, now);

        let users = self.config.egress_users(containers);
        let users = users.into_iter().map(|(vip, users)| {
            let addresses = desired::addresses_of(IpVersion::of(vip), &users, containers);
            (vip, EgressUsers(addresses))
        });
        mesh.set_all(users, now);
    }

    fn update_listeners(&mut self) {
        let listeners: BTreeSet<Listener> = self
            .electors
            .iter()
            .map(|(address, (binding, _))| binding.listener(*address))
            .collect();
        if listeners != self.listeners {
            self.listeners = listeners;
            self.outputs
                .push_back(Output::Listen(self.listeners.clone()));
        }
    }

    fn handle_timers(&mut self, mesh: &mut Mesh, now: Instant) {
        while let Some(address) = self.timers.take_due(now) {
            let Some((binding, elector)) = self.electors.get_mut(&address) else {
                continue;
            };
            let before = elector.state();
            for action in elector.advance(now) {
                match action {
                    Action::Verify(peer) => mesh.verify(peer, now),
                    Action::Send(message) => {
                        let frame = message.frame(address, binding.mac, Some(binding.own));
                        let listener = binding.listener(address);
                        self.outputs.push_back(Output::Frame(listener, frame));
                    }
                }
            }
            self.timers.set(address, elector.due());
            if elector.state() != before {
                self.outdated.elections.insert(address);
            }
        }
    }

    /// Keeps an elector for `address` if this host could own it, and counts the votes. Returns what
    /// to advertise.
    fn sync_elector(
        &mut self,
        address: IpAddr,
        containers: &Containers,
        now: Instant,
    ) -> Option<Candidate> {
        // Every early return drops the elector, and so gives up the VIP.
        let before = self.electors.remove(&address);
        if !self.config.has(address) && !self.inquired().any(|inquired| inquired == address) {
            return None;
        }
        let (name, nic, net) = self.nics.as_ref()?.towards(address)?;

        // A move breaks all established connections. An owner that has had a backend therefore
        // keeps the VIP while that backend is replaced, unless a port is `--local`, which it cannot
        // forward to other hosts meanwhile.
        let was_owner = before
            .as_ref()
            .is_some_and(|(_, elector)| elector.is_owner());
        let advertised = self.advertisements.candidate(address, self.settings.me);
        let had_backend = advertised.is_some_and(|own| own.has_container);
        let keeps_vip = was_owner && had_backend && !self.config.has_local_port(address);
        let own = Candidate {
            mac: nic.mac,
            state: CandidateState::Probing,
            has_container: keeps_vip || self.config.is_served(address, containers),
            lacks_rules: !self.written.contains(&ExternalAddress::Vip(address)),
            snat_address: self
                .snat_addresses(containers)
                .find(|own| own.is_ipv4() == address.is_ipv4()),
        };
        if let Some(state) = self.ineligible_state(address, name, nic, net) {
            return Some(Candidate { state, ..own });
        }

        let binding = Binding {
            name: name.to_owned(),
            nic: nic.index,
            mac: nic.mac,
            own: net.addr(),
        };
        let mut elector = match before {
            Some((known, elector)) if known == binding => elector,
            _ => Elector::new(nic.mac, nic.vips.contains(&address), now),
        };
        let quorum = Quorum::of(address, &own, self.advertisements.voters(address));
        // The address of an inquiry is only probed.
        let may_own = self.config.has(address) && containers.host().is_gateway();
        elector.set_quorum(quorum, may_own, now);
        elector.set_can_serve(!self.unserved.contains(&address), now);
        let state = elector.state();
        self.electors.insert(address, (binding, elector));
        Some(Candidate { state, ..own })
    }

    /// Returns the state to advertise if this host is in the subnet of `address` but
    /// cannot own it.
    fn ineligible_state(
        &self,
        address: IpAddr,
        name: &str,
        nic: &LanNic,
        net: IpNet,
    ) -> Option<CandidateState> {
        let nics = self.nics.as_ref()?;
        let mut own_addresses = nics.all.values().flat_map(|nic| &nic.addresses);
        // The address is the host's own. Peers recognize that by `InUse` with the candidate's MAC.
        if own_addresses.any(|own| own.addr() == address) {
            return Some(CandidateState::InUse(nic.mac));
        }

        let is_broadcast = address.is_ipv4() && address == net.broadcast();
        let reason = if address == net.network() || is_broadcast {
            format!("it is the network or broadcast address of {}", net.trunc())
        } else if self.is_locked_out {
            "the host was removed from the cluster".to_owned()
        } else if !nic.has_carrier {
            format!("{name} has no link")
        } else if address.is_ipv6() && self.settings.ipv6.is_none() {
            "containers have no IPv6 addresses (--ipv6-prefix)".to_owned()
        } else if address.is_ipv6() && !nics.can_forward6 {
            "the setting net.ipv6.conf.all.forwarding is 0".to_owned()
        } else if !self.has_policies && self.config.has(address) {
            "the network policies are not known".to_owned()
        } else if self.config.lacks_pods(address) {
            "the service has no ready local pod".to_owned()
        } else {
            // The host is eligible, unless its VIP rules could not be written.
            self.failure.clone()?
        };
        Some(CandidateState::Ineligible(reason))
    }

    /// Whether any VIP or inquiry exists, in which case the reconciler must read the host's NICs.
    fn is_watched(&self) -> bool {
        let mut addresses = self.config.addresses().chain(self.inquired());
        addresses.next().is_some()
            || self.is_fixed_owner()
            || !self.config.published.is_empty()
            || !self.config.host_egress.is_empty()
            || !self.fixed.probes().is_empty()
    }

    /// The addresses that any router wants probed for conflicts.
    fn inquired(&self) -> impl Iterator<Item = IpAddr> {
        self.inquiries
            .keys()
            .copied()
            .chain(self.advertisements.inquiries())
    }
}

#[cfg(test)]
impl VipController {
    pub(crate) fn derived_state(&self) -> String {
        format!(
            "{:?}",
            (
                &self.advertisements,
                &self.hosts,
                &self.electors,
                &self.timers,
                &self.plan
            )
        )
    }

    /// Makes the next reconcile pass compute everything from the records.
    pub(crate) fn forget_derived_state(&mut self, mesh: &Mesh) {
        self.advertisements = Advertisements::default();
        self.fixed = FixedOwners::default();
        self.networks.clear();
        self.hosts = RemoteHosts::default();
        self.read_everything(mesh);
    }
}
