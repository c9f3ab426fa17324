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
//! The rules depend on the policies, the local containers and the identities of all other
//! containers. A change of one of these sets a flag, and `PolicyEngine::update` recomputes them
//! once, before the next kernel update. Any other change on another host only moves an address into
//! sets or out of them (`PolicyEngine::move_addresses`).
//!
//! A router enforces the last policies that it had, however stale; `lagging` names the hosts that
//! are behind. It fails closed only where it lacks the policies or a container's identity: a
//! container has no network until `permits` has admitted it.
//!
//! Docker's private networks are enforced by the same rules and permits (`networks`). They are not
//! among the resolved policies, so they count towards no limit of those.
//!
//! Containers that no policy can tell apart share an *identity*. An *endpoint* here is what a
//! policy selects, such as a local container or an identity, given as an index into
//! `Policies::endpoints`. A *backend* is a container on another host to which this host forwards
//! the clients of a VIP (`exemptions`).

mod applied;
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
mod reference;
mod remote;
mod report;
mod resolved;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use ipnet::IpNet;
use weft_api::{ApiError, ContainerLabels, PodName, PolicyUpdate};
use weft_fastpath::{
    BridgeName, Enforcement, HostNetworks, Marks, Member, Permits, SecondaryInterfaces,
};
use weft_gossip::{CatchUp, ClusterEntries, Mesh, PeerName};
use weft_ipam::arbiter::Timestamp;
use weft_policy::{Direction, Membership, Node, PodIndex, Policies, fit_into_kernel};

use crate::config::Settings;
use crate::containers::Containers;
use crate::containers::attachments::Attachment;
use crate::containers::index::{Difference, Listed, NameIndex};
use crate::peers::network::Network;
use applied::{AppliedPolicies, Fallbacks};
pub(crate) use denials::Denials;
pub(crate) use dns_clients::DnsClients;
use entries::{AppliedPolicy, PolicyHash, PolicyState};
pub(crate) use exemptions::{Exemption, Exemptions};
pub use journal::JournalWrite;
use kubernetes::Kubernetes;
pub(crate) use lagging::Lagging;
use networks::NetworkTracker;
pub(crate) use permits::Wait;
use permits::{Admission, Endpoints, Identification};
pub(crate) use resolved::Outcome;
use resolved::{Closed, Resolved};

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
    /// Whether a local container may have joined a private network since the last update.
    may_have_joined: bool,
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
    /// Whether something has changed since the last [`Self::update`].
    changed: bool,
    /// How many addresses and set elements have changed since then.
    moves: usize,
    /// Counts the changes that can affect what a local container may connect to.
    egress_version: u64,
    /// The results of the last [`Self::update`]: the resolved policies, and the rules for the
    /// kernel.
    resolved: Resolved,
    enforcement: Arc<Enforcement>,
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
    here: Vec<LocalContainer<'a>>,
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
        containers: &'a Containers,
        names: &'a NameIndex,
        others: &'a SecondaryInterfaces,
        settings: &Settings,
    ) -> Self {
        let local = |attachment: &'a Attachment| LocalContainer {
            id: &attachment.key.id,
            names: &attachment.names,
            further_names: containers.sibling_names(attachment).further,
            labels: &attachment.labels,
            image_labels: &attachment.image_labels,
            membership: networks::membership(&attachment.registration),
            pod: attachment.pod_name(),
            host_veth: attachment.key.host_veth(settings),
            addresses: containers.all_addresses(attachment),
            link_local: attachment.mac.link_local().into(),
            since: attachment.since,
            is_docker: attachment.is_docker(),
            identity: if attachment.is_adopted() {
                Identification::Lost {
                    has_all_addresses: attachment.spoof_check,
                }
            } else if attachment.awaits_docker() {
                Identification::Pending
            } else {
                Identification::Final
            },
        };
        Self {
            has_docker: containers.iter().any(Attachment::is_docker),
            here: containers.connected().map(local).collect(),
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

/// A container of this host.
#[derive(Debug)]
struct LocalContainer<'a> {
    id: &'a str,
    names: &'a BTreeSet<String>,
    /// The names that it has only on its other networks.
    further_names: Box<[String]>,
    labels: &'a ContainerLabels,
    /// The keys of those that come from its image.
    image_labels: &'a BTreeSet<String>,
    membership: Option<Arc<Membership>>,
    /// The container's Kubernetes pod name, if it is a pod.
    pod: Option<&'a PodName>,
    /// The name of the container's host veth.
    host_veth: Option<String>,
    addresses: BTreeSet<IpAddr>,
    /// The container's autoconfigured IPv6 link-local address.
    link_local: IpAddr,
    identity: Identification,
    is_docker: bool,
    /// When the container was attached.
    since: Timestamp,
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
            knows_networks: true,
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
        self.kubernetes.confirmed = Some(BTreeSet::new());
    }

    /// Whether the policies of a new pod are known, so that it may be attached.
    pub(crate) fn lets_start(&self, pod: &PodName, uid: Option<&str>) -> bool {
        self.kubernetes.lets_start(pod, uid)
    }

    /// Returns all policies, with the addresses of all containers.
    pub(crate) fn resolved(&self) -> &Resolved {
        &self.resolved
    }

    /// Returns the policies from `weft policy apply`.
    pub(crate) fn applied(&self) -> &AppliedPolicies {
        &self.applied
    }

    /// Notes that local containers, their interfaces or their resolvers have changed.
    pub(crate) fn containers_changed(&mut self) {
        self.changed |= self.had_policy || self.exemptions.has_egress || self.had_network;
        self.may_have_joined = true;
    }

    /// Whether the cluster had a private network at the last update.
    fn has_networks(&self) -> bool {
        !self.resolved.networks.members.is_empty()
    }

    /// Follows a change of the containers on another host.
    pub(crate) fn remote_containers_changed(&mut self, difference: &Difference) {
        self.networks.remote_containers_changed(difference);
        self.applied.remote.update(difference);
        self.changed |= self.applied.remote.identities.is_changed();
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
        if before.is_published != exemptions.is_published || before.trusted != exemptions.trusted {
            self.containers_changed();
        } else if self.may_inherit {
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
        if !self.may_inherit {
            self.enforcement.clone()
        } else if !self.enforcement.is_empty() || may_lack_backends {
            Arc::new(Enforcement::inherited())
        } else {
            Arc::new(Enforcement::clone(&self.enforcement).with_inherited_frames())
        }
    }

    /// Whether an input has changed since the last [`Self::update`].
    pub(crate) fn is_changed(&self) -> bool {
        self.changed
    }

    /// Brings the members of networks up to date, unless that needs an [`Self::update`]. Returns
    /// whether a set in the kernel has changed.
    pub(crate) fn move_members(
        &mut self,
        containers: &Containers,
        names: &NameIndex,
        network: &Network,
    ) -> bool {
        let hosts_have_changed = self.networks.follow_hosts(network);
        let moves = self.networks.take_moves(names);
        let may_have_joined = std::mem::take(&mut self.may_have_joined);
        if !self.has_networks() {
            let mut local = containers.iter().map(|one| &one.registration);
            self.changed |= moves.values().flatten().any(|member| member.is_private)
                || (may_have_joined && local.any(|one| one.private_network().is_some()));
            return false;
        }
        let local = &self.resolved.local;
        self.changed |= hosts_have_changed || moves.keys().any(|address| local.contains(address));
        if self.changed || moves.is_empty() {
            return false;
        }

        let mut elements = 0;
        let members = &mut self.resolved.networks.members;
        for (address, after) in moves {
            let before = members.remove(&address);
            elements += self
                .enforcement
                .move_member(address, before.as_deref(), after.as_deref());
            members.extend(after.map(|after| (address, after)));
        }
        self.changed = !self.resolved.networks.has_private();
        elements > 0
    }

    /// Brings the addresses of remote containers up to date, unless that needs an [`Self::update`].
    /// Returns whether a set in the kernel has changed.
    pub(crate) fn move_addresses(&mut self, network: &Network, settings: &Settings) -> bool {
        self.changed |= self.kubernetes.follow_leases(network, settings);
        self.changed |= self.applied.nodes.follow(network);
        let sources = [
            &mut self.kubernetes.pods.addresses,
            &mut self.applied.remote.addresses,
        ];
        let mut moved = std::mem::take(&mut self.changed_backends);
        moved.extend(
            sources
                .iter()
                .flat_map(|source| source.changes())
                .take(MOVE_LIMIT),
        );
        if moved.is_empty() {
            return false;
        }

        self.moves += moved.len();
        self.changed |= self.moves >= MOVE_LIMIT
            || moved
                .iter()
                .any(|address| self.resolved.has_rules_for(*address));
        if self.changed {
            return false;
        }

        let policies = Arc::make_mut(&mut self.resolved.policies);
        for source in sources {
            source.apply_changes(policies);
        }
        let mut elements = 0;
        for address in moved {
            let endpoints = self.resolved.policies.at(address);
            elements += self.enforcement.move_address(address, &endpoints);
            let Some(more) = self.move_backend(address, endpoints) else {
                self.changed = true;
                return false;
            };
            elements += more;
        }

        self.moves += elements;
        self.changed = self.moves >= MOVE_LIMIT;
        if elements > 0 && self.resolved.restricts_egress {
            self.egress_version += 1;
        }
        elements > 0
    }

    /// Follows an address that is or was a backend, and returns how many sets have changed.
    /// Backends with the same endpoints and IP version share nftables chains. Returns `None` for
    /// the first or last of those, because only a full update adds or removes chains.
    fn move_backend(&mut self, address: IpAddr, endpoints: Vec<u32>) -> Option<usize> {
        let mut changed = 0;
        if let Some(before) = self.resolved.backends.remove(&address) {
            // The chains can stay only if another backend still uses them.
            self.resolved.replica(address, &before)?;
            changed += self.enforcement.remove_backend(address);
        }
        if self.exemptions.backends.contains(&address) {
            let replica = self.resolved.replica(address, &endpoints)?;
            changed += self.enforcement.add_backend(address, replica);
            self.resolved.backends.insert(address, endpoints);
        }
        Some(changed)
    }

    /// Recomputes the rules for these containers.
    pub(crate) fn update(&mut self, bridge: &BridgeName, workloads: &Workloads<'_>) {
        let (mut policies, pods) = self.kubernetes.with_containers(&workloads.here);
        let first = self
            .applied
            .add_to(&mut policies, workloads, self.kubernetes.is_in_use());
        tracing::debug!(
            policies = policies.policies.len(),
            endpoints = policies.endpoints.len(),
            "compiling the policies"
        );
        let (enforcement, resolved) = self.compile(policies, pods, first, bridge, workloads);
        // A VIP must not forward to a backend whose policies the previous run's rules lack.
        self.may_inherit &= resolved.backends.iter().all(|(address, endpoints)| {
            let policies = resolved.policies.about(endpoints, Direction::Ingress);
            policies.is_empty() || self.inherited.contains(address)
        });
        self.enforcement = Arc::new(enforcement);
        self.resolved = resolved;
        self.had_network |= self.has_networks();
        self.egress_version += 1;
        self.moves = 0;
        self.changed = false;
    }

    /// Builds the rules for the kernel. A local container can have one endpoint per source: for the
    /// `n`th, `pods[n]` in the policies of Kubernetes, and `first + n` in the applied ones.
    fn compile(
        &self,
        mut policies: Policies,
        pods: Vec<Option<u32>>,
        first: Option<u32>,
        bridge: &BridgeName,
        workloads: &Workloads<'_>,
    ) -> (Enforcement, Resolved) {
        // Collect the containers for which this host enforces policies.
        let endpoints = (0..).zip(pods).map(|(at, kubernetes)| Endpoints {
            kubernetes,
            applied: first.map(|first: u32| first.saturating_add(at)),
        });
        let (mut members, closed) = self.admit(workloads.here.iter().zip(endpoints));
        // Containers may also be on a Docker network.
        others::add_ports(&mut members, workloads.others);
        let backends = self.exemptions.backends(&policies, &members);

        // Build the kernel rules, omitting the rules of policies that exceed the size limits.
        let enforced = members.values().chain(&backends);
        fit_into_kernel(&mut policies, enforced.flat_map(|one| &one.endpoints));
        let aliases = others::aliases(&workloads.here, &members);
        let proxies = docker::proxies(workloads);
        let networks = self.networks.collect(workloads, &self.exemptions);
        // Only the kernel's copy of the policies gets the VIP exemptions, the proxies and the
        // aliases.
        let mut open = self.exemptions.open(&policies);
        if !proxies.is_empty() {
            open.to_mut().hide_proxies(&proxies);
        }
        if !aliases.is_empty() {
            open.to_mut().add_aliases(&aliases);
        }
        let enforcement =
            Enforcement::new(bridge, &networks, &open, &members, &backends, &self.marks);

        // Collect the results that the CLI and `weft doctor` report.
        let restricted_dns = docker::restricted_dns(&workloads.here, &policies, &members);
        let gaps = others::gaps(&workloads.here, &enforcement, workloads.others);
        let restricts_egress = members.values().any(|member| {
            !policies
                .about(&member.endpoints, Direction::Egress)
                .is_empty()
        });
        let local = workloads
            .here
            .iter()
            .flat_map(|container| &container.addresses);
        let backends = backends
            .into_iter()
            .filter_map(|backend| Some((*backend.addresses.first()?, backend.endpoints)));
        let permitted = members.keys().cloned().collect();
        let HostNetworks {
            cluster, private, ..
        } = networks;
        let needs_permits = self.had_policy
            || !private.is_empty()
            || (self.exemptions.has_egress && workloads.has_docker);
        let permits = needs_permits.then(|| self.permits(members, &closed, workloads));
        // `nft flush ruleset` must close the ports even if no container here is isolated, because
        // the policies on other hosts rely on this host's anti-spoofing.
        let is_protected =
            cluster.has_private() || (self.had_policy && !(self.is_empty() && closed.is_empty()));
        let resolved = Resolved {
            policies: Arc::new(policies),
            networks: cluster,
            private: private.len(),
            proxies,
            aliases,
            local: local.copied().collect(),
            backends: backends.collect(),
            restricts_egress,
            gaps,
            permitted,
            closed,
            restricted_dns,
        };
        let enforcement = enforcement
            .with_permits(permits)
            .with_protection(is_protected);
        (enforcement, resolved)
    }

    /// Sorts the local containers into those with a permit, by host veth, and those without.
    fn admit<'a>(
        &self,
        containers: impl Iterator<Item = (&'a LocalContainer<'a>, Endpoints)>,
    ) -> (BTreeMap<String, Member>, Vec<Closed>) {
        let admission = Admission {
            missing_applied: self.missing_applied,
            had_policy: self.had_policy,
            kubernetes: &self.kubernetes,
            applied: &self.applied,
            has_policies: !self.is_empty(),
            has_egress: self.exemptions.has_egress,
            networks: &self.networks,
        };
        let mut members = BTreeMap::new();
        let mut closed = Vec::new();
        for (one, endpoints) in containers {
            let Some(host_veth) = one.host_veth.clone() else {
                continue;
            };
            let verdict = admission.admit(one, endpoints);
            self.resolved
                .log_permit(one, &host_veth, verdict.as_ref().err().copied());
            match verdict {
                Ok(member) => _ = members.insert(host_veth, member),
                Err(wait) => closed.push(Closed {
                    name: one.shown(),
                    host_veth,
                    addresses: one.addresses.clone(),
                    wait,
                    since: one.since,
                }),
            }
        }
        (members, closed)
    }

    /// Returns the permits for the kernel.
    fn permits(
        &self,
        members: BTreeMap<String, Member>,
        closed: &[Closed],
        workloads: &Workloads<'_>,
    ) -> Permits {
        // Networks restrict nothing on other bridges, so a container's ports there stay open.
        let mut closed = closed.iter().filter(|one| one.wait != Wait::Networks);
        // So do they while a running container joins a further network.
        let open = members.values().flat_map(|member| &member.other_ports);
        let open: BTreeSet<&String> = open.map(|port| &port.host_veth).collect();
        let closed_elsewhere = closed
            .clone()
            .flat_map(|one| others::ports(workloads.others, &one.host_veth))
            .filter(|port| !open.contains(port))
            .collect();
        let may_restrict = !self.is_empty()
            || self.exemptions.has_egress
            || (self.had_policy && self.missing_applied.is_some())
            || closed.next().is_some();
        // Closing a shared gateway bridge would cut off containers that are not on a Weft network.
        let closes_gateway =
            workloads.has_docker && may_restrict && !workloads.others.gateway_bridge.is_shared;
        let gateway = closes_gateway.then(|| docker::gateway_permits(&members, workloads.others));
        Permits {
            ports: members.into_keys().collect(),
            gateway,
            closed_elsewhere,
            stamp: self.stamp(),
        }
    }
}
