//! Network policies, resolved for the containers of this host.
//!
//! ```text
//!  weft-kube, leases ──► Kubernetes ───────┐          ┌──► nftables rules ──► reconciler
//!  cluster entries ────► AppliedPolicies ──┼─ update ─┤
//!  attachments, names ─► Workloads ────────┘          └──► Resolved ──► CLI, DNS server, Denials
//! ```
//!
//! *Applied* policies are those of `weft policy apply`, as opposed to those of Kubernetes.
//!
//! The rules depend on the policies, and on the kinds of containers that exist. A change of these
//! sets a flag, and `PolicyEngine::update` compiles them once, before the next kernel update. A
//! further container, on this host or on another, only changes set elements (`compilation`).
//!
//! A router enforces the last policies that it had, however stale; `lagging` names the hosts that
//! are behind. It fails closed only where it lacks the policies or a container's identity: a
//! container has no network until `permits` has admitted it.
//!
//! Docker's private networks are enforced by the same rules and permits (`networks`). They are not
//! among the resolved policies, so they count towards no limit of those.
//!
//! Containers that no policy can tell apart share an *identity*. An *endpoint* here is what a
//! policy selects, such as an identity or a local pod, given as an index into
//! `Policies::endpoints`. A *backend* is a container on another host to which this host forwards
//! the clients of a VIP (`exemptions`).

mod admitted;
mod applied;
mod compilation;
mod denials;
mod dns_clients;
mod docker;
pub mod entries;
mod exemptions;
pub(crate) mod host_ports;
mod journal;
mod kubernetes;
mod lagging;
mod leases;
pub(crate) mod networks;
mod nodes;
mod others;
mod permits;
mod population;
mod reference;
mod report;
mod resolved;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use ipnet::IpNet;
use weft_api::{ApiError, PodName, PolicyUpdate};
use weft_fastpath::{BridgeName, Enforcement, Marks, SecondaryInterfaces};
use weft_gossip::{CatchUp, ClusterEntries, Mesh, PeerName};
use weft_policy::{Direction, Node, PodIndex, Policies};

use crate::config::Settings;
use crate::containers::attachments::LinkKey;
use crate::containers::index::{Difference, NameIndex};
use crate::containers::snapshot::{Change, LocalContainer, Snapshot};
use crate::peers::network::Network;
use admitted::Admitted;
use applied::{AppliedPolicies, Fallbacks};
use compilation::{Changes, Compilation, Context};
pub(crate) use denials::Denials;
pub(crate) use dns_clients::DnsClients;
use entries::{AppliedPolicy, PolicyHash, PolicyState};
pub(crate) use exemptions::{Exemption, Exemptions};
pub use journal::JournalWrite;
use kubernetes::Kubernetes;
pub(crate) use lagging::Lagging;
use networks::NetworkTracker;
pub(crate) use permits::Wait;
use permits::{Admission, Demand, Endpoints};
pub(crate) use resolved::Outcome;
use resolved::Resolved;

/// After this many changes of addresses and of set elements, the rules are recomputed, which checks
/// their size limits.
const MOVE_LIMIT: usize = 2000;

/// Collects the policies from all sources, and compiles them into rules for the kernel.
#[derive(Debug, Default)]
pub(crate) struct PolicyEngine {
    kubernetes: Kubernetes,
    applied: AppliedPolicies,
    /// The hash of `applied`.
    hash: PolicyHash,
    /// What the router waits for if it lacks the applied policies.
    missing_applied: Option<Wait>,
    /// Whether the cluster has ever had a policy. From then on, every container needs a permit.
    had_policy: bool,
    exemptions: Exemptions,
    networks: NetworkTracker,
    /// Whether this run has seen a private network, in the cluster or in the previous run's rules.
    had_network: bool,
    /// The local containers that have changed, until the rules follow; `None` while nothing about
    /// this host has.
    changed_local: Option<BTreeMap<LinkKey, Option<Arc<LocalContainer>>>>,
    /// The addresses on other bridges that more than one port claims.
    disputed: BTreeSet<IpAddr>,
    /// The addresses that have become or ceased to be backends, until the rules follow.
    changed_backends: BTreeSet<IpAddr>,
    /// Whether the kernel has the rules for the saved policies, and gossip has yet to deliver the
    /// remote containers that they name. Rules computed without those would interrupt allowed
    /// connections.
    may_inherit: bool,
    /// The addresses whose ingress those rules evaluate.
    inherited: BTreeSet<IpAddr>,
    /// The entry in our record.
    published: PolicyState,
    /// Whether the rules must be compiled again.
    changed: bool,
    /// How many addresses and set elements have changed since they last were.
    moves: usize,
    /// Counts the changes that can affect what a local container may connect to.
    egress_version: u64,
    /// The result of the last [`Self::update`].
    compiled: Compilation,
    /// The conntrack marks that identify allowed connections.
    marks: Marks,
    /// The cached encoding of the Kubernetes policies for the state file.
    encoded: OnceCell<Arc<[u8]>>,
}

/// The policy state that gossip cannot restore.
#[derive(Clone, Debug, Default)]
pub struct SavedPolicies {
    /// The policies of Kubernetes, as JSON.
    pub(crate) kubernetes: Option<Arc<[u8]>>,
    /// The nodes that came with them.
    pub(crate) nodes: Vec<Node>,
    pub(crate) fallbacks: Fallbacks,
    /// The policies that only keep containers isolated while an entry is unreadable, as JSON.
    pub(crate) isolation: Option<String>,
    pub(crate) had_policy: bool,
}

/// The circumstances of a router's start that affect network policies.
#[derive(Clone, Debug, Default)]
pub struct PolicyStart {
    /// Whether pods wait until `weft-kube` has confirmed their policies.
    pub awaits_kubernetes: bool,
    /// The upper half of the policy hash, which the previous run left in the kernel with its
    /// permits.
    pub stamp: Option<u32>,
    /// Whether the previous run has left rules too, and not only permits.
    pub has_rules: bool,
    /// The addresses whose ingress those rules evaluate.
    pub isolated: BTreeSet<IpAddr>,
    /// The addresses that they keep on private networks.
    pub private: BTreeSet<IpAddr>,
}

/// All containers that policies can select.
pub(crate) struct Workloads<'a> {
    /// The connected containers of this host.
    here: Vec<&'a Arc<LocalContainer>>,
    /// The containers on all hosts, except Kubernetes pods, which `weft-kube` reports with the
    /// policies.
    names: &'a NameIndex,
    /// The networks from which containers get their addresses.
    ranges: Vec<IpNet>,
    /// Whether a Docker container is attached, or is being attached.
    has_docker: bool,
    /// The containers' non-Weft interfaces.
    others: &'a SecondaryInterfaces,
}

impl<'a> Workloads<'a> {
    pub(crate) fn new(
        containers: &'a Snapshot,
        names: &'a NameIndex,
        others: &'a SecondaryInterfaces,
        settings: &Settings,
    ) -> Self {
        Self {
            has_docker: containers.iter().any(|one| one.attachment.is_docker()),
            here: containers.iter().filter(|one| one.is_connected()).collect(),
            names,
            others,
            ranges: settings
                .with_ipv6(settings.range.as_slice())
                .into_iter()
                .collect(),
        }
    }

    /// Whether an address is outside the range, and not that of a local container from a former
    /// range.
    pub(crate) fn is_outside(&self, address: IpAddr) -> bool {
        let is_local = self
            .here
            .iter()
            .any(|container| container.addresses.contains(&address));
        !is_local
            && !self.ranges.is_empty()
            && !self.ranges.iter().any(|range| range.contains(&address))
    }
}

impl PolicyEngine {
    /// Restores the saved policies. `version` is a random initial version for the conntrack marks.
    pub(crate) fn new(
        saved: Option<SavedPolicies>,
        mesh: &Mesh,
        start: PolicyStart,
        version: u64,
    ) -> Self {
        let SavedPolicies {
            kubernetes,
            nodes,
            fallbacks,
            isolation,
            had_policy,
        } = saved.unwrap_or_default();
        let kubernetes = Kubernetes::restore(kubernetes, nodes);
        let applied =
            AppliedPolicies::restore(fallbacks, isolation.as_deref(), mesh.cluster_entries());
        let mut engine = Self {
            had_network: !start.private.is_empty(),
            networks: NetworkTracker::new(start.private),
            // Permits in the kernel prove a policy even if the state file was lost.
            had_policy: had_policy || start.stamp.is_some() || kubernetes.unreadable.is_some(),
            kubernetes,
            hash: applied.hash(),
            applied,
            marks: Marks::new(version),
            changed: true,
            inherited: start.isolated,
            ..Self::default()
        };
        if start.awaits_kubernetes {
            engine.wait_for_confirmation();
        }
        engine.follow_startup(mesh);
        // A host without rules has nothing to keep.
        engine.may_inherit = start.has_rules
            && engine.missing_applied.is_none()
            && start.stamp == engine.stamp()
            && !engine.kubernetes.is_in_use();
        engine
    }

    /// Whether there are no policies at the moment.
    pub(crate) fn is_empty(&self) -> bool {
        self.applied.is_empty() && self.kubernetes.is_empty()
    }

    /// Returns the part of the hash that is kept in the kernel, by which the next run recognizes
    /// the rules of its saved policies. `None` if the cluster has never had a policy.
    fn stamp(&self) -> Option<u32> {
        let stamp = u32::try_from(self.hash >> 32).expect("32 bits");
        self.had_policy.then_some(stamp)
    }

    /// Returns the policy state to write to the state file.
    pub(crate) fn saved(&self) -> SavedPolicies {
        let encode = |policies| {
            serde_json::to_vec(policies)
                .expect("all maps have string keys")
                .into()
        };
        let readable = self.kubernetes.policies.as_ref();
        let readable = readable.map(|policies| self.encoded.get_or_init(|| encode(policies)));
        SavedPolicies {
            kubernetes: readable.or(self.kubernetes.unreadable.as_ref()).cloned(),
            nodes: self.kubernetes.nodes.clone(),
            fallbacks: self.applied.fallbacks(),
            isolation: self.applied.saved_isolation(),
            had_policy: self.had_policy,
        }
    }

    /// Decides whether this router has the cluster's applied policies. Returns whether the state
    /// file must be rewritten.
    pub(crate) fn follow_startup(&mut self, mesh: &Mesh) -> bool {
        let startup = mesh.startup();
        let had_applied = mesh.cluster_entries().has_had::<AppliedPolicy>();
        // Even a deleted policy leaves a tombstone. So if this host has had a policy and the
        // cluster entries show no trace of one, they are presumed lost. That is refuted if a peer
        // that knows the cluster's policies has the same hash.
        let are_lost = self.had_policy && !had_applied && !self.kubernetes.is_in_use();
        let is_refuted = are_lost && startup.catch_up == CatchUp::Done && self.is_confirmed(mesh);
        let had_policy = had_applied || (self.had_policy && !is_refuted);
        let missing_applied = if !startup.stage.has_entries() {
            Some(Wait::Peer)
        } else if are_lost && !is_refuted {
            Some(Wait::LostPolicies)
        } else {
            None
        };

        let must_save = self.had_policy != had_policy;
        self.changed |= must_save || self.missing_applied != missing_applied;
        self.had_policy = had_policy;
        self.missing_applied = missing_applied;
        must_save
    }

    /// Whether a connected peer knows the cluster's policies, and has the same ones.
    fn is_confirmed(&self, mesh: &Mesh) -> bool {
        mesh.records().any(|peer| {
            mesh.has_session(peer.name) && PolicyState::of(peer).known == Some(self.hash)
        })
    }

    /// Updates our record. `in_kernel` is the hash that the reconciler has reported. It is
    /// published only once the policies are on disk too, so that a crash cannot take them back.
    pub(crate) fn publish(
        &mut self,
        in_kernel: Option<PolicyHash>,
        is_saved: bool,
        mesh: &mut Mesh,
        now: Instant,
    ) {
        // The hash covers unreadable entries too, which the kernel does not enforce.
        let in_kernel = in_kernel.filter(|_| self.applied.are_readable());
        let is_final = in_kernel.is_none_or(|hash| is_saved && hash == self.hash);
        let state = PolicyState {
            known: self.known_hash(),
            enforced: if is_final {
                in_kernel
            } else {
                self.published.enforced
            },
            has_unreadable: !self.applied.are_readable(),
        };
        if self.published != state {
            self.published = state;
            mesh.set(&(), Some(&state), now);
        }
    }

    /// Returns the hash of the applied policies; `None` while this router has yet to receive the
    /// cluster's policies, or has lost them.
    pub(crate) fn known_hash(&self) -> Option<PolicyHash> {
        self.missing_applied.is_none().then_some(self.hash)
    }

    /// Returns what the router waits for if it lacks a policy that may select a container of this
    /// namespace.
    pub(crate) fn missing_applied(&self, namespace: Option<&str>) -> Option<Wait> {
        self.missing_applied.or_else(|| {
            self.applied
                .lacks_policy_for(namespace)
                .then_some(Wait::Readable)
        })
    }

    /// Whether pods get their policies from `weft-kube`, and not from applied policies.
    pub(crate) fn has_kubernetes(&self) -> bool {
        self.kubernetes.is_in_use()
    }

    /// Returns the hosts that do not enforce this router's applied policies.
    pub(crate) fn lagging(&self, network: &Network) -> Lagging {
        if self.had_policy {
            Lagging::behind(self.hash, network)
        } else {
            Lagging::default()
        }
    }

    /// Whether all policies that apply to a pod are known.
    pub(crate) fn knows(&self, pod: &PodName) -> bool {
        self.kubernetes.knows(pod)
    }

    /// Makes new pods wait for a confirmation from `weft-kube`.
    pub(crate) fn wait_for_confirmation(&mut self) {
        self.changed = true;
        self.kubernetes.confirmed = Some(BTreeSet::new());
    }

    /// Whether the policies of a new pod are known, so that it may be attached.
    pub(crate) fn lets_start(&self, pod: &PodName, uid: Option<&str>) -> bool {
        self.kubernetes.lets_start(pod, uid)
    }

    /// Returns all policies, with the addresses of all containers.
    pub(crate) fn resolved(&self) -> &Resolved {
        &self.compiled.resolved
    }

    /// Returns the policies from `weft policy apply`.
    pub(crate) fn applied(&self) -> &AppliedPolicies {
        &self.applied
    }

    /// Follows a change of the containers on this host.
    pub(crate) fn local_containers_changed(&mut self, changes: &[Change]) {
        let is_connected = |one: &&Arc<LocalContainer>| one.is_connected();
        let removed = changes.iter().flat_map(|one| &one.before);
        let removed = removed.filter(is_connected);
        let added = changes.iter().flat_map(|one| &one.after);
        let added = added.filter(is_connected);
        let keyed = |one: &Arc<LocalContainer>| one.attachment.key.clone();
        let changed = self.changed_local.get_or_insert_default();
        changed.extend(removed.clone().map(|one| (keyed(one), None)));
        changed.extend(added.clone().map(|one| (keyed(one), Some(Arc::clone(one)))));

        let (removed, added) = (removed.map(Arc::as_ref), added.map(Arc::as_ref));
        self.kubernetes.follow_local(removed.clone(), added.clone());
        self.applied.population.update(removed, added);
    }

    /// Follows a change of the containers on another host.
    pub(crate) fn remote_containers_changed(&mut self, difference: &Difference) {
        self.networks.remote_containers_changed(difference);
        let Difference { removed, added } = difference;
        let [removed, added] = [removed, added].map(|all| all.iter().map(Arc::as_ref));
        self.applied.population.update(removed, added);
    }

    /// Follows a change of the host's other interfaces. A container whose own have changed is
    /// reported to [`Self::local_containers_changed`].
    pub(crate) fn interfaces_changed(
        &mut self,
        before: &SecondaryInterfaces,
        after: &SecondaryInterfaces,
    ) {
        let disputed = std::mem::replace(&mut self.disputed, after.disputed_addresses());
        self.changed |= disputed != self.disputed
            || before.host_addresses != after.host_addresses
            || before.plain_networks != after.plain_networks;
        self.changed_local.get_or_insert_default();
    }

    /// Whether the cluster had a private network at the last update.
    fn has_networks(&self) -> bool {
        self.compiled.has_networks()
    }

    /// Notes that the records of these peers, or their reachability, have changed.
    pub(crate) fn peers_changed(&mut self, changed: &BTreeSet<PeerName>) {
        self.kubernetes.peers_changed(changed);
        self.networks.peers_changed(changed);
        self.applied.nodes.peers_changed(changed);
    }

    /// Applies an update from `weft-kube`, whose `policies` are readable. Returns whether the state
    /// file must be rewritten.
    pub(crate) fn update_cluster(
        &mut self,
        policies: Option<&Policies>,
        update: &PolicyUpdate,
    ) -> Result<bool, ApiError> {
        let is_new = self.kubernetes.update(policies, update)?;
        if is_new {
            self.encoded = OnceCell::new();
            self.policies_changed();
        }
        Ok(is_new)
    }

    /// Returns the pods of all nodes.
    pub(crate) fn pods(&self) -> &PodIndex {
        &self.kubernetes.pods
    }

    /// Restores the pods of other nodes from the records of their journal.
    pub(crate) fn restore_pods(&mut self, records: &[Vec<u8>]) {
        journal::replay(records, &mut self.kubernetes.pods);
    }

    /// Returns the pending writes to that journal.
    pub(crate) fn take_journal(&mut self) -> Vec<JournalWrite> {
        std::mem::take(&mut self.kubernetes.journal.writes)
    }

    /// Notes that `weft-kube` has sent this JSON, which is unreadable. Returns whether the state
    /// file must be rewritten.
    pub(crate) fn set_unreadable(&mut self, json: Vec<u8>) -> bool {
        let before = self.kubernetes.unreadable.replace(json.into());
        let closes_pods = before.is_none() && self.kubernetes.policies.is_none();
        if closes_pods {
            self.policies_changed();
        }
        closes_pods
    }

    /// Reloads the applied policies from the cluster entries.
    pub(crate) fn cluster_entries_changed(&mut self, cluster_entries: &ClusterEntries) {
        if self.applied.read(cluster_entries) {
            self.hash = self.applied.hash();
            self.policies_changed();
        }
    }

    /// Sets the routed subnets, whose machines reach no private network.
    pub(crate) fn set_subnets(&mut self, subnets: BTreeSet<IpNet>) {
        self.changed |= self.had_network && self.networks.subnets != subnets;
        self.networks.subnets = subnets;
    }

    /// Sets the exemptions for traffic that arrives through VIPs.
    pub(crate) fn set_exemptions(&mut self, exemptions: &Exemptions) {
        let before = std::mem::replace(&mut self.exemptions, exemptions.clone());
        self.changed |= before.has_egress != exemptions.has_egress;
        self.changed |= before.is_published != exemptions.is_published;
        self.changed |=
            before.trusted != exemptions.trusted && (self.had_policy || self.had_network);
        if self.may_inherit {
            self.changed |= before.backends != exemptions.backends;
        } else if self.had_policy {
            self.changed_backends
                .extend(before.backends.symmetric_difference(&exemptions.backends));
        }
    }

    fn policies_changed(&mut self) {
        self.had_policy |= !self.is_empty();
        self.may_inherit = false;
        self.changed = true;
    }

    /// Whether the kernel has rules that follow what the peers gossip. The policies of Kubernetes
    /// do not come from the peers.
    pub(crate) fn depends_on_peers(&self) -> bool {
        !self.has_kubernetes() && (!self.is_empty() || self.has_networks() || self.may_inherit)
    }

    /// Whether the kernel may still keep the previous run's rules.
    pub(crate) fn may_inherit(&self) -> bool {
        self.may_inherit
    }

    /// Stops keeping the previous run's rules, because gossip has delivered the remote containers
    /// or has timed out.
    pub(crate) fn end_inheritance(&mut self) {
        self.changed |= self.may_inherit;
        self.may_inherit = false;
    }

    /// Returns the rules for the kernel.
    pub(crate) fn enforcement(&self) -> Arc<Enforcement> {
        // Empty rules need not wait for gossip, unless a VIP port is published: they may then be
        // empty only because its remote backends are still unknown.
        let may_lack_backends = self.exemptions.is_published && !self.applied.is_empty();
        let enforcement = &self.compiled.enforcement;
        if !self.may_inherit {
            Arc::clone(enforcement)
        } else if !enforcement.is_empty() || may_lack_backends {
            Arc::new(Enforcement::inherited())
        } else {
            Arc::new(Enforcement::clone(enforcement).with_inherited_frames())
        }
    }

    /// Whether the next [`Self::update`] compiles the rules.
    pub(crate) fn is_changed(&self) -> bool {
        self.changed
    }

    #[cfg(test)]
    pub(crate) fn forget_rules(&mut self) {
        self.changed = true;
    }

    /// Brings the rules up to date with the containers on all hosts. Returns whether they, or the
    /// permits, may have changed.
    pub(crate) fn update(
        &mut self,
        containers: &Snapshot,
        (names, others): (&NameIndex, &SecondaryInterfaces),
        network: &Network,
        settings: &Settings,
    ) -> bool {
        self.changed |= self.networks.follow_hosts(network) && self.has_networks();
        self.changed |= self.kubernetes.follow_leases(network, settings);
        self.changed |= self.applied.nodes.follow(network);
        self.changed |= self.applied.population.identities.is_changed();
        let changes = self.take_changes(names);
        let is_local = changes.local.is_some();
        if !self.changed && !is_local && changes.addresses.is_empty() && changes.networks.is_empty()
        {
            return false;
        }

        let workloads = Workloads::new(containers, names, others, settings);
        match self.change_elements(changes, &workloads) {
            Some(0) if !is_local => return false,
            Some(_) if !is_local && !self.resolved().restricts_egress => return true,
            Some(_) => {}
            None => self.recompile(&settings.kernel.bridge, &workloads),
        }
        self.egress_version += 1;
        true
    }

    /// Returns the changes since the last call that can be applied incrementally.
    fn take_changes(&mut self, names: &NameIndex) -> Changes {
        let mut addresses = std::mem::take(&mut self.changed_backends);
        let sources = [
            &self.kubernetes.pods.addresses,
            &self.applied.population.addresses,
        ];
        let moved = sources.into_iter().flat_map(|source| source.changes());
        let moved = Vec::from_iter(moved.take(MOVE_LIMIT));
        self.moves += moved.len() + addresses.len();
        addresses.extend(moved);

        let networks = self.networks.take_moves(names);
        self.changed |= self.has_networks() && networks.len() >= MOVE_LIMIT;

        let local = self.changed_local.take();
        // Near a size limit, each local container may be the one that reaches it.
        let policies = self.resolved().policies();
        let is_tight = !policies.too_large.is_empty() || !policies.near_limit.is_empty();
        self.changed |= self.moves >= MOVE_LIMIT || (is_tight && local.is_some());
        let admit = |(key, container): (_, Option<Arc<LocalContainer>>)| {
            let admitted = container.and_then(|one| self.admit(&one, self.endpoints(&one)));
            (key, admitted)
        };
        let local = local.filter(|_| !self.changed);
        Changes {
            local: local.map(|all| all.into_iter().map(admit).collect()),
            addresses,
            networks,
        }
    }

    /// Returns how many set elements were touched; `None` if the rules must be compiled instead.
    fn change_elements(&mut self, changes: Changes, workloads: &Workloads<'_>) -> Option<usize> {
        if self.changed {
            return None;
        }
        let context = Context {
            workloads,
            exemptions: &self.exemptions,
            demand: self.demand(),
        };
        let sources = [
            &mut self.kubernetes.pods.addresses,
            &mut self.applied.population.addresses,
        ];
        let elements = self.compiled.update(changes, sources, context)?;
        if !self.is_empty() {
            self.moves += elements;
        }
        (self.moves < MOVE_LIMIT).then_some(elements)
    }

    fn recompile(&mut self, bridge: &BridgeName, workloads: &Workloads<'_>) {
        let mut policies = self.kubernetes.with_addresses(workloads);
        self.applied
            .add_to(&mut policies, workloads, self.kubernetes.is_in_use());
        tracing::debug!(
            policies = policies.policies.len(),
            endpoints = policies.endpoints.len(),
            "compiling the policies"
        );
        let endpoints = workloads.here.iter().map(|one| self.endpoints(one));
        let compiled = self.compile(policies, endpoints, bridge, workloads);
        for (key, one) in &compiled.here {
            one.log(self.compiled.here.get(key));
        }
        // A VIP must not forward to a backend whose policies the previous run's rules lack.
        self.may_inherit &= compiled.backends.iter().all(|(address, backend)| {
            let policies = compiled.resolved.policies();
            let policies = policies.about(&backend.endpoints, Direction::Ingress);
            policies.is_empty() || self.inherited.contains(address)
        });
        self.compiled = compiled;
        self.had_network |= self.has_networks();
        self.moves = 0;
        self.changed = false;
    }

    /// Builds the rules for the kernel. `endpoints` are those of the local containers, in order.
    fn compile(
        &self,
        policies: Policies,
        endpoints: impl Iterator<Item = Endpoints>,
        bridge: &BridgeName,
        workloads: &Workloads<'_>,
    ) -> Compilation {
        let local = workloads.here.iter().zip(endpoints);
        let here = BTreeMap::from_iter(local.filter_map(|(one, endpoints)| {
            Some((one.attachment.key.clone(), self.admit(one, endpoints)?))
        }));
        let is_private = here.values().any(Admitted::is_private);
        let networks = self
            .networks
            .collect(is_private, workloads, &self.exemptions);
        let context = Context {
            workloads,
            exemptions: &self.exemptions,
            demand: self.demand(),
        };
        Compilation::new(policies, networks, here, (bridge, &self.marks), context)
    }

    fn endpoints(&self, container: &LocalContainer) -> Endpoints {
        Endpoints {
            kubernetes: self.kubernetes.endpoint(container),
            applied: self.applied.population.endpoint(container),
        }
    }

    fn demand(&self) -> Demand {
        Demand {
            missing_applied: self.missing_applied,
            had_policy: self.had_policy,
            has_policies: !self.is_empty(),
            has_egress: self.exemptions.has_egress,
            stamp: self.stamp(),
        }
    }

    /// Decides about the permit of a local container. `None` if it cannot have a link.
    fn admit(&self, container: &Arc<LocalContainer>, endpoints: Endpoints) -> Option<Admitted> {
        let admission = Admission {
            demand: self.demand(),
            kubernetes: &self.kubernetes,
            applied: &self.applied,
            networks: &self.networks,
        };
        let mut permit = admission.admit(container, endpoints);
        // The container may also be on a Docker network.
        if let Ok(member) = &mut permit {
            others::add_ports(member, container, &self.disputed);
        }
        Some(Admitted {
            container: Arc::clone(container),
            host_veth: container.host_veth.clone()?,
            permit,
            membership: self.networks.membership(container),
            restricts_egress: false,
            restricts_dns: false,
        })
    }
}
