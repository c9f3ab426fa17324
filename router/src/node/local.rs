//! The features that concern this host: containers, names, policies and VIPs, and the glue between
//! them.

mod multicast;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use weft_api::ApiError;
use weft_dns::{Clients, Machines};
use weft_fastpath::drops::Subject;
use weft_fastpath::{ContainerLink, Desired, SecondaryInterfaces};
use weft_gossip::PeerName;

use super::Output;
use crate::api::{Call, Failure};
use crate::config::Settings;
use crate::containers::attachments::{Attachment, LinkKey};
use crate::containers::docker::{DockerPlugin, MemberFeed};
use crate::containers::index::NameIndex;
use crate::containers::machine_names;
use crate::containers::neighbours::Neighbours;
use crate::containers::reservations::Reservations;
use crate::containers::snapshot::{Change, Snapshot};
use crate::containers::{AttachRequest, Containers, HostState};
use crate::discovery::Feed;
use crate::peers::Peers;
use crate::peers::addresses::Addresses;
use crate::peers::network::{ClusterChanges, Network};
use crate::policy::host_ports::HostPorts;
use crate::policy::{Denials, DnsClients, PolicyEngine, PolicyStart, Workloads};
use crate::reconcile::{DesiredHost, UpdateTracker};
use crate::routes::Routes;
use crate::status::counters::Observations;
use crate::status::{Overview, drops};
use crate::store::State;
use crate::vip::{PlanContext, VipController};

/// The longest time that a new pod waits for `weft-kube`. Usually its policies are known before it
/// is attached.
const POLICIES_TIMEOUT: Duration = Duration::from_secs(3);

/// The part of the control plane that manages this host.
pub(super) struct LocalHost {
    pub(super) settings: Arc<Settings>,
    /// The attached containers.
    pub(super) containers: Containers,
    /// Their non-Weft interfaces, as the reconciler has found them.
    pub(super) others: SecondaryInterfaces,
    /// Both, as the policies and the reconciler have last seen them.
    snapshot: Snapshot,
    /// What the Docker plugin has reported.
    pub(super) docker: DockerPlugin,
    /// What it is told of the members of networks.
    pub(super) members: MemberFeed,
    /// What the discovery socket is told of the containers of all hosts.
    pub(super) discovery: Feed,
    /// The static IPs of pods.
    pub(super) reservations: Reservations,
    /// The names of all containers, for the DNS server.
    pub(super) names: NameIndex,
    /// The addresses whose MAC addresses have changed.
    neighbours: Neighbours,
    /// The network policies.
    pub(super) policies: PolicyEngine,
    /// Tracks whether the DNS server has the current local containers and their policies.
    pub(super) dns_clients: DnsClients,
    /// Whether the DNS server has the current names of machines.
    has_sent_machines: bool,
    /// The connections that policies have denied.
    pub(super) denials: Denials,
    /// The VIPs for ingress and egress.
    pub(super) vips: VipController,
    /// The routes to the subnets that hosts announce.
    pub(super) routes: Routes,
    /// Whether the router follows the multicast groups of its containers.
    is_snooping: bool,
}

impl LocalHost {
    /// Restores this host's part of the saved state.
    pub(super) fn new(
        settings: Arc<Settings>,
        state: State,
        policies: PolicyStart,
        seed: u64,
        peers: &mut Peers,
        now: Instant,
    ) -> Self {
        let routes = Routes::new(Arc::clone(&settings), state.routes, &mut peers.network, now);
        let mesh = &peers.network.mesh;
        let addresses = &mut peers.addresses;
        let is_encrypted = !mesh.psk().is_open();
        let shared = || Arc::clone(&settings);
        Self {
            policies: PolicyEngine::new(state.policies, mesh, policies, seed),
            dns_clients: DnsClients::default(),
            has_sent_machines: false,
            denials: Denials::default(),
            routes,
            is_snooping: false,
            others: SecondaryInterfaces::default(),
            snapshot: Snapshot::default(),
            docker: DockerPlugin::new(now),
            members: MemberFeed::new(seed),
            discovery: Feed::new(now),
            vips: VipController::new(shared(), state.vips, mesh),
            reservations: Reservations::new(settings.range, mesh, addresses, now),
            containers: Containers::new(
                shared(),
                state.attachments,
                state.host,
                is_encrypted,
                addresses,
                now,
            ),
            names: NameIndex::new(settings.me),
            neighbours: Neighbours::default(),
            settings,
        }
    }

    /// Adds a container. Returns the link for the reconciler to create.
    pub(super) fn add_container(
        &mut self,
        call: &Call,
        request: AttachRequest,
        peers: &mut Peers,
        outputs: &mut VecDeque<Output>,
        now: Instant,
    ) -> Result<ContainerLink, Failure> {
        self.check_pod_is_confirmed(&request, now - call.since)?;
        if self.vips.has_egress_for(&request.attachment) {
            self.become_gateway(&mut peers.addresses, outputs, now)?;
        }
        // A service manager's router could not add a backend's default route later.
        if self.vips.is_backend(&request.attachment) && self.containers.set_next_hop(true) {
            self.add_default_routes(outputs);
        }
        match self.pod_with_fixed_address(&request) {
            Some(pod) => self.add_at_fixed_address(call, &pod, request, peers, now),
            None => self
                .containers
                .add(call.id, request, &mut peers.addresses, now),
        }
    }

    /// Checks that `weft-kube` has sent a pod's policies, so that it can talk once it is attached.
    /// If not, the router retries the call, and the runtime gets the error after
    /// `POLICIES_TIMEOUT`.
    fn check_pod_is_confirmed(
        &self,
        request: &AttachRequest,
        waited: Duration,
    ) -> Result<(), Failure> {
        let may_wait = waited < POLICIES_TIMEOUT;
        if let Some(pod) = request.attachment.pod_name()
            && !self.policies.lets_start(pod, request.pod_uid.as_deref())
        {
            let text = format!(
                "the network policies of pod {pod} are not known yet; if this lasts, read the log \
                 of weft-kube on this node"
            );
            return Err(if may_wait {
                Failure::NotYet(text)
            } else {
                ApiError::not_now(text).into()
            });
        }
        Ok(())
    }

    /// Returns the name of a new pod that wants a static IP and has not asked for a particular
    /// address or subnet.
    fn pod_with_fixed_address(&self, request: &AttachRequest) -> Option<String> {
        let pod = request.attachment.pod_name()?.to_string();
        if !self.reservations.is_for(&pod) || !request.takes_any_address() {
            return None;
        }
        let key = &request.attachment.key;
        let is_new = self.containers.iter().all(|known| known.key != *key);
        is_new.then_some(pod)
    }

    /// Gives a pod its reserved address. If it has none, allocates one and reserves it.
    fn add_at_fixed_address(
        &mut self,
        call: &Call,
        pod: &str,
        mut request: AttachRequest,
        peers: &mut Peers,
        now: Instant,
    ) -> Result<ContainerLink, Failure> {
        let id = request.attachment.key.allocation_id();
        let fixed = self
            .reservations
            .claim(pod, &id, &mut peers.addresses, now)?;
        request.attachment.addresses = self.settings.with_length(fixed.as_slice());
        let link = self
            .containers
            .add(call.id, request, &mut peers.addresses, now)?;
        if let Some(IpNet::V4(net)) = link.addresses.first() {
            self.reservations
                .reserve(pod, net.addr(), &mut peers.network.mesh, now);
        }
        Ok(link)
    }

    /// Makes this host its containers' gateway to external networks (not a site's gateway), which
    /// VIPs need. Unlike `weft expose`, it does not open the host to connections from containers.
    fn become_gateway(
        &mut self,
        addresses: &mut Addresses,
        outputs: &mut VecDeque<Output>,
        now: Instant,
    ) -> Result<(), Failure> {
        if self.containers.host().is_gateway() {
            return Ok(());
        }
        let stays_hidden = self.containers.is_hidden();
        self.containers
            .edit_host(|host| host.expose(None, addresses, &self.settings, now))?;
        self.containers
            .edit_host(|host| host.is_hidden = stays_hidden);
        self.add_default_routes(outputs);
        Ok(())
    }

    /// Gives the host its bridge address, as soon as the IPAM ring, which divides the range among
    /// the routers, is known.
    pub(super) fn take_bridge_address(
        &mut self,
        peers: &mut Peers,
        outputs: &mut VecDeque<Output>,
        now: Instant,
    ) {
        let has_routes = self.has_routes();
        let has_ring = peers
            .addresses
            .allocator
            .as_ref()
            .is_some_and(|ipam| ipam.cluster().is_some());
        let host = self.containers.host();
        let has_new_range = !host.outdated.is_empty();
        let lacks_address =
            host.lacks_address_in_range(&self.settings) && host.to_replace.is_empty();
        // Without a ring, an allocation starts an election. That is done only for a new range, and
        // for subnet routes, which need the address as their next hop. Routes do not count on a
        // router that is still alone, which would found a cluster of its own.
        let may_allocate = has_ring
            || has_new_range
            || (has_routes && peers.network.mesh.records().next().is_some());
        if may_allocate && lacks_address && !peers.network.is_catching_up() {
            // A later pass tries again. Meanwhile `weft status` reports the problem `range-full` or
            // `no-ring`.
            let allocate = |host: &mut HostState| {
                host.get_address_in_range(&mut peers.addresses, &self.settings, now)
            };
            let _ = self.containers.edit_host(allocate);
        }
        if has_new_range {
            let local = self.containers.iter().flat_map(|one| &one.addresses);
            let local = Vec::from_iter(local.copied());
            self.containers.edit_host(|host| {
                host.follow_range(&local, &mut peers.addresses, &self.settings, now)
            });
        }

        let has_backends = self.vips.plan().kernel.return_path.has_backends();
        let became_next_hop = self.containers.set_next_hop(has_routes || has_backends);
        if became_next_hop {
            self.add_default_routes(outputs);
        }
    }

    pub(super) fn has_routes(&self) -> bool {
        !self.routes.plan().routes.is_empty()
    }

    /// Gives a default route to the containers that were attached before this host was a gateway.
    fn add_default_routes(&self, outputs: &mut VecDeque<Output>) {
        let lacking = self
            .containers
            .connected()
            .filter(|attachment| attachment.lacks_default_route());
        outputs.extend(lacking.map(|attachment| Output::AttachAgain(attachment.key.clone())));
    }

    /// Tells the allocator which addresses the records list. This precedes every retry of a call
    /// that allocates.
    pub(super) fn follow_leases(
        &mut self,
        changes: &ClusterChanges,
        peers: &mut Peers,
        now: Instant,
    ) {
        if let Some(former) = &changes.former_leases {
            self.containers
                .recover_leases(former, &mut peers.addresses, now);
        }
        for former in &changes.earlier_records {
            peers.addresses.recall(former, &peers.network.mesh, now);
        }
        self.recover_names(changes, peers, now);
        peers.addresses.follow_leases(&mut peers.network, now);
        peers.addresses.abandon(&changes.abandoned, now);
    }

    /// Gives the containers the names that former records have and the saved state lacks.
    fn recover_names(&mut self, changes: &ClusterChanges, peers: &mut Peers, now: Instant) {
        let mesh = &mut peers.network.mesh;
        for former in &changes.earlier_records {
            self.containers
                .recover_names(former, &mut peers.addresses, now);
        }
        self.containers.recover_names_of_former_peer(
            &changes.peers,
            mesh,
            &mut peers.addresses,
            now,
        );
        // The peers keep our former records for as long as our record says that we are recovering.
        if mesh.is_recovering() {
            mesh.set_recovering(self.containers.lacks_names(), now);
        }
    }

    /// Logs the changed cluster entries, and reloads reservations, VIPs and applied policies from
    /// them.
    pub(super) fn reload_cluster_entries(
        &mut self,
        changes: &ClusterChanges,
        peers: &mut Peers,
        now: Instant,
    ) {
        for change in &changes.changed_entries {
            crate::entries::log(change, |peer| peers.network.nickname(peer));
        }
        let mesh = &peers.network.mesh;
        self.has_sent_machines = false;
        self.reservations.read(mesh, &mut peers.addresses, now);
        self.routes.inputs_changed();
        self.vips.set_config(self.vips.kubernetes().clone(), mesh);
        self.policies
            .cluster_entries_changed(mesh.cluster_entries());
    }

    /// Advances the VIP elections. Returns whether anything has changed.
    pub(super) fn advance_vips(
        &mut self,
        peers: &mut Peers,
        outputs: &mut VecDeque<Output>,
        now: Instant,
    ) -> bool {
        // A host owns no VIP until it knows the cluster's policies, even if there are none.
        self.vips
            .set_has_policies(self.policies.known_hash().is_some());
        let mesh = &mut peers.network.mesh;
        let mut has_changed = self.vips.advance(&self.containers, &self.others, mesh, now);
        // A `--local` port needs no address, but may still have connections that use one.
        let is_needed = self.vips.ports_on_lans().any(|port| !port.is_local);
        if is_needed {
            let has_policies = !self.policies.is_empty();
            has_changed |=
                self.containers
                    .take_snat_address(has_policies, &mut peers.addresses, now);
        } else if self.vips.ports_on_lans().next().is_none() && !peers.network.is_catching_up() {
            has_changed |= self
                .containers
                .release_snat_address(&mut peers.addresses, now);
        }
        while let Some(output) = self.vips.poll_output() {
            outputs.push_back(output.into());
        }

        if self.containers.host().is_gateway() || !self.vips.needs_gateway(&self.containers) {
            return has_changed;
        }
        match self.become_gateway(&mut peers.addresses, outputs, now) {
            Ok(()) => true,
            // If no address is free locally, the allocator requests space from a peer, and a later
            // pass tries again.
            Err(_) => has_changed,
        }
    }

    /// Returns the link of each port and address for which drops are counted.
    pub(super) fn drop_subjects(&self) -> BTreeMap<Subject, &LinkKey> {
        drops::subjects(&self.containers, &self.others, &self.settings)
    }

    /// Records the connections that policies denied at `time`, with the policy that denied each.
    /// A connection is its IP protocol number, its source and its destination.
    pub(super) fn record_denials(
        &mut self,
        time: &str,
        connections: Vec<(u8, SocketAddr, SocketAddr)>,
    ) {
        let workloads = Workloads::new(&self.snapshot, &self.names, &self.others, &self.settings);
        for one in connections {
            self.denials.add(
                one,
                (time, &self.settings.nickname),
                &self.policies,
                &workloads,
            );
        }
    }

    /// Updates DNS, policies and VIPs for the routers whose containers have `changed`, possibly
    /// including this one.
    pub(super) fn update_names(
        &mut self,
        changed: BTreeSet<PeerName>,
        network: &Network,
        outputs: &mut VecDeque<Output>,
    ) {
        self.vips.endpoints_changed(&changed);
        self.routes.follow_peers(&changed, network);
        if changed.contains(&self.settings.me) {
            self.dns_clients.containers_changed();
        }
        self.update_receivers(&changed, network, outputs);
        self.policies.peers_changed(&changed);

        for peer in changed {
            outputs.push_back(Output::Reachable(peer, !network.lacks_datapath(peer)));
            self.neighbours.follow_unnamed(peer, network);
            let Some(difference) = self.names.update(peer, network) else {
                continue;
            };
            self.neighbours.handle_difference(&difference);
            self.members
                .handle_difference(&difference, peer == self.settings.me);
            outputs.push_back(Output::Names(peer, self.names.for_dns(peer)));
            if peer != self.settings.me {
                self.policies.remote_containers_changed(&difference);
                self.vips.remote_containers_changed(&difference);
            }
        }

        // What the previous run has left in the kernel is kept until gossip has caught up. One
        // exchange brings all records, even to a router that goes on waiting for other peers.
        if !network.is_catching_up() || network.mesh.exchanges() > 0 {
            self.policies.end_inheritance();
            self.members.handle_caught_up();
        }
    }

    /// Returns the names of machines if the cluster entries have changed.
    pub(super) fn changed_machines(&mut self, network: &Network) -> Option<Machines> {
        let was_sent = std::mem::replace(&mut self.has_sent_machines, true);
        let is_due = self.settings.kernel.dns && !was_sent;
        is_due.then(|| machine_names::read(network.mesh.cluster_entries()))
    }

    /// Returns the DNS server's list of clients if it has changed.
    pub(super) fn changed_dns_clients(&mut self) -> Option<Clients> {
        if !self.settings.kernel.dns {
            return None;
        }
        self.dns_clients.poll_update(&self.snapshot, &self.policies)
    }

    /// Recomputes the routes, the VIP plan and the policies if their inputs have changed.
    pub(super) fn update_rules(&mut self, network: &Network, updates: &mut UpdateTracker) {
        for (address, mac) in self.neighbours.take_corrections() {
            updates.announce_neighbour(address, mac);
        }
        if updates.needs_host() {
            self.follow_containers(updates);
        }

        let context = PlanContext {
            network,
            containers: &self.containers,
            names: &self.names,
            others: &self.others,
        };
        let routes_have_changed = self.routes.update_plan(&context);
        if routes_have_changed {
            let subnets = self.routes.plan().routes.keys();
            self.vips.set_routed_subnets(subnets.copied().collect());
        }
        if self.vips.update_plan(&context) {
            self.policies.set_exemptions(&self.vips.plan().exemptions);
            self.members.set_published(&self.vips.plan().reply_routes);
            updates.compare_host();
        }
        if routes_have_changed {
            self.policies.set_subnets(self.routes.subnets());
            updates.compare_host();
        }

        // The policies come last, because they depend on the exemptions of the VIPs.
        let known = (&self.names, &self.others);
        if self
            .policies
            .update(&self.snapshot, known, network, &self.settings)
        {
            self.containers
                .set_closed(self.policies.resolved().closed_ports());
            updates.compare_host();
        }
    }

    /// Tells the policies and the reconciler which local containers have changed.
    fn follow_containers(&mut self, updates: &mut UpdateTracker) {
        let changes = self.snapshot.update(&self.containers, &self.others);
        if changes.is_empty() {
            return;
        }
        self.policies.local_containers_changed(&changes);
        for Change { before, after } in changes {
            match [before, after].map(|one| one?.desired()) {
                [before, after] if before == after => {}
                [_, Some((id, after))] => updates.change_container(id, Some(after)),
                [Some((id, _)), None] => updates.change_container(id, None),
                [None, None] => {}
            }
        }
    }

    /// Sends the ports that must be down again, because the reconciler creates every link up.
    pub(super) fn repeat_disconnected(&self, updates: &mut UpdateTracker) {
        let down = self.snapshot.iter().filter(|one| !one.is_connected());
        for (id, desired) in down.filter_map(|one| one.desired()) {
            updates.change_container(id, Some(desired));
        }
    }

    /// Returns the record entry with the host's addresses while there are policies or subnet
    /// routes, and with its ports while there are policies.
    pub(super) fn host_ports(&self) -> Option<HostPorts> {
        let all = if !self.policies.is_empty() {
            HostPorts::new(&self.containers, &self.docker, &self.others, &self.settings)
        } else if self.has_routes() {
            HostPorts {
                addresses: self.others.host_addresses.clone(),
                ..HostPorts::default()
            }
        } else {
            return None;
        };
        Some(all.truncated())
    }

    /// Computes the desired links and firewall of this host, with all containers.
    pub(super) fn desired(&self, network: &Network) -> DesiredHost {
        let containers = Snapshot::new(&self.containers, &self.others);
        let containers = containers.iter().filter_map(|one| one.desired());
        self.skeleton(network).with_containers(containers)
    }

    /// Returns the same without containers.
    pub(super) fn skeleton(&self, network: &Network) -> DesiredHost {
        let Self {
            containers,
            policies,
            vips,
            ..
        } = self;
        let mut rules = containers.firewall(
            &self.others,
            vips.plan().kernel.clone(),
            self.routes.plan().clone(),
            network.leak_filter(),
            network.forwarding.vxlan_interfaces().cloned(),
        );
        let enforcement = policies.enforcement();
        if enforcement.is_empty() {
            // There is no policy to escape.
            rules.subnets.unenforced_bridges.clear();
        }
        let mut links = Desired {
            // Policies see the packets between containers only if the bridge passes them to the
            // firewall. So does kube-proxy, which must translate the replies of a service's pods.
            netfilter: !enforcement.is_empty() || policies.has_kubernetes(),
            has_egress: vips.plan().has_egress_users
                || rules.vips.has_entrances()
                || !rules.subnets.announcers.is_empty(),
            ..containers.desired_links()
        };
        let snat_addresses = rules.vips.snat_addresses.iter().copied();
        links.addresses.extend(snat_addresses.map(IpNet::from));
        DesiredHost {
            host: self.settings.host.clone(),
            links,
            container_mtu: containers.mtu(),
            own_addresses: containers.own_addresses(),
            containers: BTreeMap::new(),
            rules,
            enforcement,
            policy_hash: policies.known_hash(),
        }
    }

    /// Returns the output that reports a detached container.
    pub(super) fn detached(&self, ended: &Attachment) -> Output {
        let was_last = self
            .containers
            .iter()
            .all(|other| other.netns != ended.netns);
        Output::Detached {
            attachment: Box::new(ended.shown(&self.settings)),
            was_last,
        }
    }

    /// Returns a read-only view of all features, for status, doctor and metrics.
    pub(super) fn overview<'a>(
        &'a self,
        peers: &'a Peers,
        updates: &'a UpdateTracker,
        observed: &'a Observations,
        cannot_save: bool,
        now: Instant,
    ) -> Overview<'a> {
        Overview {
            settings: &self.settings,
            network: &peers.network,
            allocator: peers.addresses.allocator.as_ref(),
            containers: &self.containers,
            snapshot: &self.snapshot,
            others: &self.others,
            docker: &self.docker,
            routes: &self.routes,
            names: &self.names,
            policies: &self.policies,
            denials: &self.denials,
            vips: &self.vips,
            updates,
            observed,
            cannot_save,
            is_inheritance_overdue: peers.addresses.is_inheritance_overdue(now),
            now,
        }
    }

    pub(super) fn workloads(&self) -> Workloads<'_> {
        Workloads::new(&self.snapshot, &self.names, &self.others, &self.settings)
    }
}
