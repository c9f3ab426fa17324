//! Virtual IPs (VIPs): addresses in the hosts' LAN that give containers ingress and egress, with failover.
//!
//! ```text
//!  cluster entries, Kubernetes ──► VipConfig ──► one Elector per VIP in a local subnet ◄──► ARP and NDP on the LAN
//!                                                 ▲ │
//!               Advertisements of other routers ──┘ ├──► entries in our record
//!                                                   └──► Plan (`desired.rs`) ──► reconciler, policies
//! ```

mod advertisements;
mod config;
mod desired;
pub mod election;
pub mod entries;
mod view;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use weft_api::Vips;
use weft_fastpath::vip::frames::AddressClaim;
use weft_fastpath::vip::{LanNic, Nics};
use weft_fastpath::{Listener, MacAddr};
use weft_gossip::{Mesh, PeerName};

use crate::config::Settings;
use crate::containers::Containers;
use crate::containers::attachments::Attachment;
use advertisements::Advertisements;
use config::VipConfig;
pub(crate) use desired::{Plan, PlanContext};
use election::{Action, Candidate, CandidateState, Elector, Quorum};
use entries::{EgressUsers, Inquiry};

/// How long an inquiry stays in our record after the last retry of its API call. An inquiry asks other hosts to probe
/// whether an address is in use.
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

/// The VIPs of the cluster, and this host's part in electing their owners and forwarding their traffic.
pub(crate) struct VipController {
    settings: Arc<Settings>,
    config: VipConfig,
    /// The addresses that local API calls are probing for conflicts, each with the time at which its inquiry expires.
    inquiries: BTreeMap<IpAddr, Instant>,
    advertisements: Advertisements,
    /// The host's NICs, as reported by the reconciler; `None` if no VIP needs them.
    nics: Option<Nics>,
    /// The error from writing the VIP rules to the kernel, if any.
    failure: Option<String>,
    /// Whether this host has usable policies. The hosts of remote backends rely on a VIP's owner to enforce them.
    has_policies: bool,
    electors: BTreeMap<IpAddr, (Binding, Elector)>,
    listeners: BTreeSet<Listener>,
    /// `is_changed` marks the electors and this router's record entries as outdated; `needs_plan` marks the plan.
    is_changed: bool,
    needs_plan: bool,
    plan: Plan,
    outputs: VecDeque<Output>,
}

impl VipController {
    pub(crate) fn new(settings: Arc<Settings>, kubernetes: Vips, mesh: &Mesh) -> Self {
        let mut controller = Self {
            settings,
            config: VipConfig::new(mesh.cluster_entries(), kubernetes),
            inquiries: BTreeMap::new(),
            advertisements: Advertisements::default(),
            nics: None,
            failure: None,
            has_policies: false,
            electors: BTreeMap::new(),
            listeners: BTreeSet::new(),
            is_changed: true,
            needs_plan: true,
            plan: Plan::default(),
            outputs: VecDeque::new(),
        };
        controller.peers_changed(mesh.records().map(|record| record.name), mesh);
        controller
    }

    /// Returns the VIPs that Kubernetes requests.
    pub(crate) fn kubernetes(&self) -> &Vips {
        &self.config.kubernetes
    }

    /// Reloads the VIPs from the cluster entries, and sets those that Kubernetes requests.
    pub(crate) fn set_config(&mut self, kubernetes: Vips, mesh: &Mesh) {
        self.config = VipConfig::new(mesh.cluster_entries(), kubernetes);
        self.is_changed = true;
    }

    pub(crate) fn peers_changed(&mut self, peers: impl Iterator<Item = PeerName>, mesh: &Mesh) {
        for peer in peers {
            self.is_changed |= self.advertisements.read(peer, mesh);
        }
    }

    /// Notes that the local containers have changed.
    pub(crate) fn host_changed(&mut self) {
        (self.is_changed, self.needs_plan) = (true, true);
    }

    /// Notes that the containers of any host, or the datapaths to them, have changed.
    pub(crate) fn containers_changed(&mut self) {
        self.needs_plan = true;
    }

    /// Stores the NICs that the reconciler has read, and the error, if any, from writing the VIP rules to the kernel.
    pub(crate) fn set_nics(&mut self, nics: Option<Nics>, failure: Option<String>) {
        self.is_changed |= nics != self.nics || failure != self.failure;
        (self.nics, self.failure) = (nics, failure);
    }

    /// Sets whether this host has usable policies. Without them it owns no VIP.
    pub(crate) fn set_has_policies(&mut self, has_policies: bool) {
        self.is_changed |= self.has_policies != has_policies;
        self.has_policies = has_policies;
    }

    /// Asks the hosts in an address's subnet to probe whether it is in use.
    fn inquire(&mut self, address: IpAddr, now: Instant) {
        self.is_changed |= self.inquiries.insert(address, now + INQUIRY_LIFETIME).is_none();
    }

    /// Whether this host must act as the containers' gateway, because it is a candidate to own a VIP or has containers
    /// that use an egress VIP.
    pub(crate) fn needs_gateway(&self, containers: &Containers) -> bool {
        let is_candidate = self.electors.keys().any(|address| self.config.has(*address));
        is_candidate || !self.config.egress_users(containers).is_empty()
    }

    /// Whether a container has an egress VIP.
    pub(crate) fn has_egress_for(&self, container: &Attachment) -> bool {
        self.config.egress.iter().any(|(name, _)| container.names.contains(name))
    }

    /// Handles an ARP or NDP packet that claims an address, received on the NIC with this ifindex.
    pub(crate) fn handle_address_claim(&mut self, nic: u32, claim: AddressClaim, now: Instant) {
        // A host with two NICs in one LAN answers on both, so ignore our own MAC addresses.
        let is_own = self.nics.iter().flat_map(|nics| nics.all.values()).any(|own| own.mac == claim.mac);
        if let Some((_, elector)) =
            self.electors.get_mut(&claim.address).filter(|(binding, _)| binding.nic == nic && !is_own)
        {
            let before = elector.state();
            elector.handle_address_claim(claim.mac, claim.term, now);
            self.is_changed |= elector.state() != before;
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let electors = self.electors.values().filter_map(|(_, elector)| elector.due());
        electors.chain(self.inquiries.values().copied()).min()
    }

    /// Returns the next effect that [`Self::advance`] has queued.
    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Processes pending changes and expired timers. Returns whether anything has changed.
    pub(crate) fn advance(&mut self, containers: &Containers, mesh: &mut Mesh, now: Instant) -> bool {
        self.is_changed |= self.inquiries.extract_if(.., |_, until| *until <= now).count() > 0;
        let was_changed = std::mem::take(&mut self.is_changed);
        if was_changed {
            self.sync_electors(containers, mesh, now);
            let listeners: BTreeSet<Listener> = self
                .electors
                .iter()
                .map(|(address, (binding, _))| Listener { nic: binding.nic, address: *address })
                .collect();
            if std::mem::replace(&mut self.listeners, listeners) != self.listeners {
                self.outputs.push_back(Output::Listen(self.listeners.clone()));
            }
        }
        for (address, (binding, elector)) in &mut self.electors {
            let before = elector.state();
            for action in elector.advance(now) {
                match action {
                    Action::Verify(peer) => mesh.verify(peer, now),
                    Action::Send(message) => self.outputs.push_back(Output::Frame(
                        Listener { nic: binding.nic, address: *address },
                        message.frame(*address, binding.mac, Some(binding.own)),
                    )),
                }
            }
            self.is_changed |= elector.state() != before;
        }
        self.needs_plan |= was_changed;
        was_changed || self.is_changed
    }

    /// Keeps an elector for each address that this host could own, and publishes their states in our record.
    fn sync_electors(&mut self, containers: &Containers, mesh: &mut Mesh, now: Instant) {
        let asked = self.inquiries.keys().copied();
        mesh.set_all(asked.clone().map(|address| (address, Inquiry)), now);
        let addresses: BTreeSet<IpAddr> =
            self.config.addresses().chain(asked).chain(self.advertisements.inquiries()).collect();
        let (mut before, mut candidates) = (std::mem::take(&mut self.electors), Vec::new());
        for address in addresses {
            let Some((name, nic, net)) = self.nics.as_ref().and_then(|nics| nics.towards(address)) else {
                continue;
            };
            // A move breaks all established connections. An owner that has had a backend therefore keeps the VIP while
            // that backend is replaced, unless it cannot forward to other hosts meanwhile.
            let keeps = !self.config.has_local_port(address)
                && before.get(&address).is_some_and(|(_, elector)| elector.is_owner())
                && self
                    .advertisements
                    .candidates(address)
                    .any(|(peer, was)| peer == self.settings.me && was.has_container);
            let mut own = Candidate {
                mac: nic.mac,
                state: CandidateState::Probing,
                has_container: keeps || self.config.is_served(address, containers),
            };
            if let Some(state) = self.ineligible_state(address, (name, nic, net)) {
                candidates.push((address, Candidate { state, ..own }));
                continue;
            }
            let binding = Binding { name: name.to_owned(), nic: nic.index, mac: nic.mac, own: net.addr() };
            let known =
                before.remove(&address).filter(|(known, _)| *known == binding).map(|(_, elector)| elector);
            let mut elector =
                known.unwrap_or_else(|| Elector::new(nic.mac, nic.vips.contains(&address), now));
            let quorum = Quorum::of(address, &own, &self.advertisements.voters(address));
            elector.set_quorum(quorum, self.config.has(address) && containers.host().is_gateway(), now);
            own.state = elector.state();
            candidates.push((address, own));
            self.electors.insert(address, (binding, elector));
        }
        mesh.set_all(candidates, now);
        let users = self.config.egress_users(containers).into_iter();
        mesh.set_all(
            users.map(|(address, users)| {
                (address, EgressUsers(desired::addresses_of(address, &users, containers)))
            }),
            now,
        );
        self.advertisements.read(self.settings.me, mesh);
    }

    /// Returns the `Ineligible` state to advertise if this host is in the subnet of `address` but cannot own it.
    fn ineligible_state(
        &self,
        address: IpAddr,
        (name, nic, net): (&str, &LanNic, IpNet),
    ) -> Option<CandidateState> {
        let nics = self.nics.as_ref()?;
        if nics.all.values().flat_map(|nic| &nic.addresses).any(|own| own.addr() == address) {
            return Some(CandidateState::InUse(nic.mac));
        }
        let reason = if address == net.network() || address.is_ipv4() && address == net.broadcast() {
            format!("it is the network or broadcast address of {}", net.trunc())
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
            self.failure.clone()?
        };
        Some(CandidateState::Ineligible(reason))
    }

    /// Whether any VIP or inquiry exists, in which case the reconciler must read the host's NICs.
    fn is_watched(&self) -> bool {
        let is_asked = !self.inquiries.is_empty() || self.advertisements.inquiries().next().is_some();
        is_asked || self.config.addresses().next().is_some()
    }
}
