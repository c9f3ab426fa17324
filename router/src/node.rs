//! The sans-IO control plane of a router.
//!
//! There is one [`Node`] per router. It passes the daemon's events to the features, propagates
//! changes between them, and decides when an API call is answered.
//!
//! | field | responsibility |
//! |---|---|
//! | `Peers` | the other routers: gossip, datapaths, IPAM and membership |
//! | `LocalHost` | this host: containers, names, policies and VIPs |
//! | `UpdateTracker` | updates for the reconciler, and the calls that wait for them |
//! | `Durability` | the outputs that wait until the state is on disk |
//!
//! A `handle_*` method passes its input to the feature concerned. After a batch of inputs, a
//! *reconcile pass* (not the *reconciler*, which writes to the kernel) updates all features in this
//! order, and repeats until nothing changes:
//!
//! ```text
//!  network ──► removals, IPAM ──► waiting calls ──► containers ──► VIPs ──► our record
//! ```
//!
//! Names and policies are then recomputed, and the results go to the reconciler and to the state
//! file. After an API call that does more than read, or a new kernel status, this host's desired
//! state is computed and compared, so their handlers need not mark what they change. Gossip stays
//! incremental, and so do the calls by which containers start and stop: `Containers` marks what
//! they change, and those that arrive together share one pass.

mod calls;
mod config;
mod directory;
mod discovery;
mod entries;
mod local;
mod name_server;
mod output;
mod reload;
mod returning;
mod startup;
mod views;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Instant;

use weft_api::{ApiError, Request, Response};
use weft_fastpath::vip::frames::AddressClaim;
use weft_fastpath::{Component, ProbeEvent, Remote, SecondaryInterfaces};
use weft_gossip::{Connected, ConnectionId, Input, MeshConfig, PeerName};
use weft_ipam::Allocator;
use weft_sleeve::dataplane::{Counters, Event};

use crate::api::{CALL_LIMIT, Call, CallId, Failure, Group, RETRY_INTERVAL, Reply, done};
use crate::containers::attachments::LinkKey;
use crate::containers::{AttachReply, AttachRequest, budget, names};
use crate::peers::network::{ClusterChanges, Network};
use crate::peers::{Peers, PeersConfig};
use crate::reconcile::{
    DesiredHost, Inspection, KernelReport, KernelStatus, Pending, UpdateTracker,
};
use crate::status::counters::{Document, Observations};
use crate::status::readiness::{Applicant, Blocker};
use crate::status::reporter::Reporter;
use crate::store::{DirectoryPacer, Durability, State};
use calls::{Attempt, Calls, Success};
pub use config::NodeConfig;
use local::LocalHost;
pub use output::Output;
use returning::HeldPeers;

/// The maximum number of reconcile passes after one batch. The limit keeps a bug from blocking the
/// event loop.
const MAX_PASSES: usize = 16;

/// An output that is held back until the state is on disk.
struct Deferred {
    output: Output,
    /// What to take back if the write fails.
    grant: Option<Grant>,
}

/// What a call has newly given out. A client that gets an error will not return it.
enum Grant {
    Container(LinkKey),
    /// An allocation ID and its new address.
    Address(String, Ipv4Addr),
}

/// The control plane of a router.
pub struct Node {
    peers: Peers,
    local: LocalHost,
    updates: UpdateTracker,
    held: HeldPeers,
    /// The calls that cannot complete yet, oldest first, each with the deadline of its next retry.
    /// Every reconcile pass retries them all, so the deadline only wakes an idle node.
    waiting: Vec<(Call, Instant)>,
    durability: Durability<Deferred>,
    directory_pacer: DirectoryPacer,
    /// Counters and reports from other components, for status and metrics.
    observed: Observations,
    /// Decides when this host's problems are checked and gossiped.
    reporter: Reporter,
    outputs: VecDeque<Output>,
    /// The time of the latest input that no reconcile pass has seen.
    last_input: Option<Instant>,
    /// The same for the calls of one group, which need no pass between them.
    last_in_group: Option<(Group, Instant)>,
    /// The links to create once the reconciler has the rules of their containers.
    connects: Vec<Output>,
    has_converged: bool,
}

impl Node {
    /// Creates the control plane from its configuration and the saved state. It is idle until
    /// [`Self::start`].
    #[must_use]
    pub fn new(config: NodeConfig, mut state: State, now: Instant) -> Self {
        let settings = Arc::new(config.settings());
        let mut observed = Observations::new(state.launch.incarnation);
        observed.kube_updated = config.policies.awaits_kubernetes.then_some(now);
        if let Some(saved) = &state.ipam {
            state.host.note_range(saved.range, &settings);
        }

        let peers = PeersConfig {
            mesh: MeshConfig {
                cluster_entries: std::mem::take(&mut state.cluster_entries),
                membership: std::mem::take(&mut state.membership),
                ..config.mesh
            },
            mesh_entropy: config.mesh_entropy,
            datapaths: config.datapaths,
            sleeve_entropy: config.sleeve_entropy,
            ipam: config.ipam,
            saved_ipam: state.ipam.take(),
            remove_after: config.remove_after,
            link_rates: config.link_rates,
            launch: std::mem::take(&mut state.launch),
            seed: config.seed,
        };
        let mut peers = Peers::new(Arc::clone(&settings), peers, now);
        let used = std::mem::take(&mut state.used_prefixes);
        peers.network.used.inherit(used);

        let local = LocalHost::new(
            settings,
            state,
            config.policies,
            config.seed,
            &mut peers,
            now,
        );
        Self {
            held: HeldPeers::new(&peers.network, &local.policies, now),
            peers,
            local,
            updates: UpdateTracker::default(),
            waiting: Vec::new(),
            durability: Durability::new(),
            directory_pacer: DirectoryPacer::default(),
            observed,
            reporter: Reporter::new(now),
            outputs: VecDeque::new(),
            last_input: None,
            last_in_group: None,
            connects: Vec::new(),
            has_converged: true,
        }
    }

    /// Runs the first reconcile pass. Returns the initial desired kernel state for this host and
    /// for every peer.
    pub fn start(&mut self, now: Instant) -> (DesiredHost, BTreeMap<PeerName, Remote>) {
        self.last_input = Some(now);
        self.reconcile();

        // The result is the whole desired state, so it includes these incremental updates.
        self.outputs
            .retain(|output| !matches!(output, Output::KernelUpdate(_)));
        // Probes wait until the kernel has the entries for their peer. They can be released
        // already, because the caller applies the result before it handles a timer.
        self.peers
            .network
            .forwarding
            .datapaths
            .handle_applied(self.updates.next_generation(), now);
        (self.desired_host(), self.peers.network.remotes())
    }

    /// Handles an inbound connection. The caller must close it if the result is `None`.
    pub fn accept(&mut self, connected: Connected, now: Instant) -> Option<ConnectionId> {
        let connection = self.peers.network.mesh.accept(connected, now);
        self.last_input = Some(now);
        connection
    }

    /// Handles the result of [`Output::FindRoute`].
    pub fn handle_route(
        &mut self,
        peer: PeerName,
        source: IpAddr,
        interface: Option<String>,
        now: Instant,
    ) {
        if self
            .peers
            .network
            .handle_route(peer, source, interface, now)
        {
            self.last_input = Some(now);
        }
    }

    /// Handles an event on a gossip connection.
    pub fn handle_transport(&mut self, input: Input, now: Instant) {
        if let Input::Received { .. } = input {
            self.observed.last_contact = Some(now);
        }
        self.peers.network.handle_transport(input, now);
        self.last_input = Some(now);
    }

    /// See [`weft_gossip::Mesh::is_unproven_dial`].
    pub(crate) fn is_unproven_dial(&self, connection: ConnectionId) -> bool {
        self.peers.network.mesh.is_unproven_dial(connection)
    }

    /// Handles an event from the data plane.
    pub fn handle_data(&mut self, event: Event, now: Instant) {
        let Network {
            forwarding, mesh, ..
        } = &mut self.peers.network;
        match event {
            Event::Handshake { reply_to, bytes } => {
                let accepted = forwarding.handle_handshake(reply_to, &bytes, mesh, now);
                self.observed.handshakes_rejected += u64::from(!accepted);
            }
            Event::KeysWanted { peer } => forwarding.keys_wanted(peer, mesh, now),
            Event::Path { peer, path, state } => {
                forwarding.datapaths.handle_path(peer, path, state, now)
            }
            Event::Link { peer, sample } => forwarding.handle_link(peer, sample, mesh, now),
            Event::Congested(congestion) => forwarding.congestion = Some((congestion, now)),
            Event::CpuWait(percent) => self.observed.starvation.handle_wait(percent, now),
            Event::Pong { peer, round_trip } => {
                let Peers { network, pings, .. } = &mut self.peers;
                let answers = pings.heartbeat_answered(peer, round_trip, network);
                self.reply_all(answers);
            }
            Event::Counters(counters) => self.answer_with_counters(*counters, now),
        }
        self.last_input = Some(now);
    }

    /// Answers the calls that were waiting for the data plane's counters.
    fn answer_with_counters(&mut self, counters: Counters, now: Instant) {
        self.observed.data = counters;
        for (call, document) in std::mem::take(&mut self.observed.counting) {
            let overview = self.overview(now);
            let output = match document {
                Document::Metrics => {
                    let metrics = Box::new(overview.metrics());
                    Output::Reply(call, Ok(Response::Metrics(metrics)))
                }
                Document::Health => {
                    let reasons = Vec::from_iter(overview.unready_reason());
                    Output::Reply(call, Ok(Response::Done(reasons)))
                }
                Document::Report => {
                    let report = Box::new(overview.report());
                    Output::Inspect(call, Inspection::Report(report))
                }
            };
            self.outputs.push_back(output);
        }
    }

    /// Handles a probe reply, or a probe from a peer.
    pub fn handle_probe(&mut self, probe: ProbeEvent, now: Instant) {
        let Peers { network, pings, .. } = &mut self.peers;
        network.forwarding.datapaths.handle_probe(probe, now);
        let answers = pings.handle_probe(probe, network, now);
        self.reply_all(answers);
        self.last_input = Some(now);
    }

    /// Handles ARP and NDP packets that claim a VIP, each with the ifindex it arrived on.
    pub fn handle_address_claims(&mut self, claims: Vec<(u32, AddressClaim)>, now: Instant) {
        for (nic, claim) in claims {
            self.local.vips.handle_address_claim(nic, claim, now);
        }
        self.last_input = Some(now);
    }

    /// Executes an API call. The reply is emitted as an [`Output::Reply`].
    pub fn handle_call(&mut self, id: CallId, request: Request, now: Instant) {
        let call = Call {
            id,
            request,
            since: now,
        };
        // A call may allocate an address or admit a container, so it needs the effects of all
        // earlier inputs but those of its own group.
        let group = call.group();
        let is_other_group = self
            .last_in_group
            .is_some_and(|(last, _)| group != Some(last));
        if self.last_input.is_some() || is_other_group {
            self.reconcile();
        }
        self.cancel_calls_undone_by(&call.request);
        if matches!(
            call.request,
            Request::PeerAdd { .. } | Request::PeerForget { .. }
        ) {
            self.reporter.inputs_changed(now);
        }

        self.attempt(call, now);
        match group {
            Some(group) => self.last_in_group = Some((group, now)),
            None => self.last_input = Some(now),
        }
    }

    /// Makes one attempt to execute a call, then schedules its reply, queues it for a retry, or
    /// rejects it.
    fn attempt(&mut self, call: Call, now: Instant) {
        let held_before = self.addresses_of(&call.request);
        let is_repeat = matches!(&call.request, Request::DockerHeartbeat(heartbeat)
            if self.local.docker.has_had(heartbeat));
        let attempt = self.execute(&call, now);
        // `Containers` marks what the calls of a group change.
        if call.group().is_none() && !call.only_reads() && !is_repeat {
            self.updates.compare_host();
        }
        match attempt {
            Ok(Success::Now(response)) => self.reply_now(call.id, Ok(response)),
            Ok(Success::Saved(response)) => {
                let mut held = self.addresses_of(&call.request).into_iter();
                let new = held.find(|one| !held_before.contains(one));
                let grant = new.map(|(id, address)| Grant::Address(id.to_owned(), address));
                self.defer(Output::Reply(call.id, Ok(response)), grant, now);
            }
            Ok(Success::Applied(pending)) => self.updates.answer_when_applied(call.id, pending),
            Ok(Success::PassedOn(output @ Output::Connect(..))) => self.connects.push(output),
            Ok(Success::PassedOn(output)) => self.outputs.push_back(output),
            Ok(Success::Stop) => {
                self.reply_now(call.id, Ok(done()));
                self.outputs.push_back(Output::Stop);
            }
            Ok(Success::Leave) => self.defer(Output::Leave(call.id), None, now),
            Err(failure) => self.retry_or_reject(call, failure, now),
        }
    }

    /// Returns the addresses of the ID for which a call of `weft ipam` asks one, each with that ID.
    fn addresses_of<'a>(&self, request: &'a Request) -> Vec<(&'a str, Ipv4Addr)> {
        let (Request::IpamAllocate { id, .. } | Request::IpamClaim { id, .. }) = request else {
            return Vec::new();
        };
        let allocator = self.peers.addresses.allocator.iter();
        let held = allocator.flat_map(|allocator| allocator.lookup(id));
        held.map(|address| (id.as_str(), address)).collect()
    }

    /// Passes a call to its handler.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "`Calls` looks at every other kind of request"
    )]
    fn execute(&mut self, call: &Call, now: Instant) -> Attempt {
        // A removed host must not allocate, because another router has taken over its part of the
        // range.
        if call.takes_an_address() && self.peers.network.mesh.is_locked_out() {
            let text = "this host was removed from the cluster; see `weft status`";
            return Err(ApiError::failed(text).into());
        }

        if call.takes_an_address()
            && let Err(full) = budget::check_room_for_address(&self.peers.network.mesh)
            && !self
                .local
                .containers
                .is_repeat(&call.request, &self.peers.addresses)
        {
            return Err(full.into());
        }

        match &call.request {
            Request::Attach(attach) => {
                let request = AttachRequest::container(attach, &self.local.settings)?;
                self.begin_attach(call, request, now)
            }
            Request::DockerAttach(attach) => {
                let request = AttachRequest::docker(attach, &self.local.settings)?;
                self.begin_attach(call, request, now)
            }
            Request::CniAdd(add) => {
                let request =
                    AttachRequest::pod(add, self.local.containers.mtu(), &self.local.settings)?;
                self.begin_attach(call, request, now)
            }
            Request::Batch { sequences } => self.execute_batch(call, sequences, now),
            request => self.calls(call, now).execute(request),
        }
    }

    fn calls<'a>(&'a mut self, call: &'a Call, now: Instant) -> Calls<'a> {
        Calls {
            peers: &mut self.peers,
            local: &mut self.local,
            updates: &self.updates,
            observed: &mut self.observed,
            durability: &mut self.durability,
            call,
            now,
        }
    }

    /// Executes each sequence up to its first failure. Names need not wait until the kernel has
    /// the networks before them, because the reconciler opens a port only behind its rules.
    fn execute_batch(&mut self, call: &Call, sequences: &[Vec<Request>], now: Instant) -> Attempt {
        let fits = |request: &Request| {
            matches!(
                request,
                Request::Register { .. } | Request::SetNames { .. } | Request::SetListing { .. }
            )
        };
        if !sequences.iter().flatten().all(fits) {
            let text = "a batch may hold only `register`, `set_names` and `set_listing`: send \
                        other requests alone";
            return Err(ApiError::usage(text).into());
        }
        let mut errors = Vec::new();
        for sequence in sequences {
            let mut calls = self.calls(call, now);
            let failure = sequence.iter().find_map(|one| calls.execute(one).err());
            errors.push(failure.map(|failure| self.explain(call, failure, now)));
        }
        Ok(Success::Saved(Response::Batch(errors)))
    }

    /// Asks the reconciler to connect a container. [`Self::reconcile`] saves the new attachment in
    /// parallel, and [`Self::finish_attach`] answers the call.
    fn begin_attach(&mut self, call: &Call, request: AttachRequest, now: Instant) -> Attempt {
        self.wait_for_blockers(&request, now)?;
        let link =
            self.local
                .add_container(call, request, &mut self.peers, &mut self.outputs, now)?;
        Ok(Success::PassedOn(Output::Connect(call.id, Box::new(link))))
    }

    /// Fails with a transient error while the container would get no network.
    fn wait_for_blockers(&mut self, request: &AttachRequest, now: Instant) -> Result<(), Failure> {
        let applicant = Applicant {
            is_pod: request.attachment.pod_name().is_some(),
            namespace: names::namespace(&request.attachment.names),
            checks_addresses: false, // The allocation is that check.
        };
        let blockers = self.overview(now).blockers(applicant);
        for blocker in blockers {
            match blocker {
                // The attach tries the bridge and the disk again, and fails with their own error.
                Blocker::Problem(_) | Blocker::Bridge => {}
                Blocker::Policies(wait) => {
                    // If there is no IPAM ring yet, `prime` may start the election that creates it.
                    // Its error is also the more useful one: it names the missing peers.
                    if let Some(allocator) = &mut self.peers.addresses.allocator {
                        allocator.prime(now)?;
                    }
                    let reason = wait.reason();
                    let advice = wait.advice(&self.peers.network);
                    return Err(Failure::NotYet(format!("{reason}; {advice}")));
                }
                Blocker::Sync => return Err(Failure::not_synced()),
            }
        }
        Ok(())
    }

    /// Queues a call for a retry if its failure is transient and its deadline has not passed.
    /// Otherwise rejects it.
    fn retry_or_reject(&mut self, call: Call, failure: Failure, now: Instant) {
        let is_transient = matches!(failure, Failure::NotYet(_) | Failure::IpamNotReady(_));
        let deadline = call.since + call.request.timeout();
        if is_transient && now < deadline && self.waiting.len() < CALL_LIMIT {
            let retry_at = if call.is_watch() {
                deadline
            } else {
                deadline.min(now + RETRY_INTERVAL)
            };
            self.waiting.push((call, retry_at));
        } else {
            let error = self.explain(&call, failure, now);
            self.reply_now(call.id, Err(error));
        }
    }

    /// Returns the error for a failure. Its code says whether the caller should retry.
    fn explain(&self, call: &Call, failure: Failure, now: Instant) -> ApiError {
        let is_for_pod = matches!(call.request, Request::CniAdd(_) | Request::CniLease(_));
        match failure {
            Failure::Refused(error) => error,
            Failure::InUseHere(address, id) => self.local.containers.in_use(address, id),
            // The container runtime will retry, and succeeds once another pod has released its
            // address.
            Failure::Exhausted(text) if is_for_pod => ApiError::not_now(text),
            Failure::Exhausted(text) => ApiError::failed(text),
            Failure::NotYet(text) => ApiError::not_now(text),
            Failure::IpamNotReady(obstacle) => ApiError::not_now(format!(
                "no addresses yet: {}",
                self.overview(now).waiting_advice(&obstacle)
            )),
        }
    }

    /// Rejects waiting calls that `request` supersedes (e.g. an attach followed by a detach), so no
    /// address leaks.
    fn cancel_calls_undone_by(&mut self, request: &Request) {
        let undone = self
            .waiting
            .extract_if(.., |(call, _)| call.is_undone_by(request));
        for (call, _) in undone {
            let rejection = ApiError::not_now("request cancelled by a later detach or release");
            self.outputs
                .push_back(Output::Reply(call.id, Err(rejection)));
        }
    }

    /// Handles a report from the reconciler.
    pub fn handle_kernel(&mut self, report: KernelReport, now: Instant) {
        self.updates.handle_report(&report);
        match report {
            KernelReport::Applied(status) => self.handle_kernel_status(status, now),
            KernelReport::Attached(call, result) => self.finish_attach(call, result, now),
            KernelReport::Dropped(more) => {
                self.observed
                    .drops
                    .note_not_routed(&more, &self.local.settings, now);
                self.observed
                    .drops
                    .add(more, &self.local.drop_subjects(), now)
            }
            KernelReport::Leaked => self.observed.drops.leaked = Some(now),
            KernelReport::Denied { time, connections } => {
                self.local.record_denials(&time, connections)
            }
            KernelReport::Learned { macs, is_complete } => {
                self.peers.network.learned(&macs, is_complete, now)
            }
        }
        self.last_input = Some(now);
    }

    /// Answers an attach call after the reconciler has created the link, or has failed to.
    fn finish_attach(&mut self, call: CallId, result: Result<(), ApiError>, now: Instant) {
        if result.is_err() {
            self.observed.kernel_failure("attach");
        }
        self.local.repeat_disconnected(&mut self.updates);
        let containers = &mut self.local.containers;
        match containers.handle_attached(call, result, &mut self.peers.addresses, now) {
            Ok(AttachReply::New(key, answer)) => {
                // Reply as soon as the new attachment is on disk. `is_connected` can be saved
                // later, because a restarted router recovers it from the kernel.
                self.durability.note(now);
                let grant = Some(Grant::Container(key));
                self.defer(Output::Reply(call, Ok(answer)), grant, now);
            }
            Ok(AttachReply::Existing(answer)) => self.reply(call, Ok(answer), now),
            Err(error) => self.reply(call, Err(error), now),
        }
    }

    /// Passes the reconciler's status to the features that depend on it.
    fn handle_kernel_status(&mut self, mut status: KernelStatus, now: Instant) {
        for (part, problem) in status.problems.iter().filter(|(part, _)| part.is_ours()) {
            // Count a failure if it is new, or if a full resync (the only status with `links`) hit
            // it again.
            if status.links.is_some() || !self.updates.knows(problem) {
                self.observed.kernel_failure(part.name());
            }
        }

        let datapaths = &mut self.peers.network.forwarding.datapaths;
        datapaths.handle_applied(status.applied, now);
        if let Some(ready) = status.fastpath() {
            datapaths.handle_kernel(ready, now);
        }
        if let Some(nic) = status.native() {
            datapaths.handle_native(nic, now);
        }
        if let Some(underlay) = &status.underlay {
            self.handle_underlay(underlay, now);
        }
        self.handle_trusted_interfaces(status.trusted_interfaces.clone());

        // This may postpone waiting policy calls, so it precedes the replies below.
        self.handle_other_interfaces(&status.others);
        let LocalHost { routes, vips, .. } = &mut self.local;
        routes.follow_reach(&status.reach, &mut self.peers.network, now);
        routes.set_on_link(&status.on_link);
        vips.set_nics(status.nics.clone(), status.check(Component::VipRules).err());
        vips.set_written(&status.vips);
        vips.set_bound_ports(&status.bound_ports);

        let links = status.links.take();
        let caveats = || self.local.policies.resolved().caveats();
        for (call, answer) in self.updates.applied(status, caveats) {
            self.reply(call, answer, now);
        }
        if let Some(links) = links {
            self.local.containers.handle_links(
                &links,
                self.peers.network.mesh.startup().stage,
                &mut self.peers.addresses,
                now,
            );
        }
        self.log_ready(now);
    }

    /// Updates the containers' non-Weft interfaces. Pending policy calls wait until these
    /// interfaces have rules.
    pub(crate) fn handle_other_interfaces(&mut self, others: &SecondaryInterfaces) {
        if self.local.others != *others {
            let before = std::mem::replace(&mut self.local.others, others.clone());
            self.local.policies.interfaces_changed(&before, others);
            self.updates.compare_host();
            self.updates.postpone_policies();
            self.local.dns_clients.containers_changed();
            self.local.vips.host_changed();
            self.local.routes.inputs_changed();
        }
    }

    /// Handles the result of writing the state.
    pub fn handle_persisted(&mut self, result: io::Result<()>, now: Instant) {
        match result {
            Ok(()) => {
                self.peers
                    .addresses
                    .end_saving(&mut self.peers.network.mesh, now);
                for deferred in self.durability.written() {
                    self.outputs.push_back(deferred.output);
                }
            }
            Err(error) => self.reject_unsaved(&error, now),
        }
        self.last_input = Some(now);
    }

    /// Rejects the calls whose state change could not be written.
    fn reject_unsaved(&mut self, error: &io::Error, now: Instant) {
        self.observed.save_error = error.to_string();
        // A held `Output::Leave` is not rejected: it waits for the next attempt to write.
        let is_reply = |deferred: &Deferred| matches!(deferred.output, Output::Reply(..));
        for deferred in self.durability.failed(is_reply, now) {
            let Output::Reply(call, _) = deferred.output else {
                continue;
            };
            let rejection = Err(ApiError::not_now(format!(
                "the state cannot be written: {error}"
            )));
            if let Some(Grant::Address(id, address)) = &deferred.grant
                && !self.local.containers.uses(id)
            {
                self.peers.addresses.release(id, Some(*address), now);
            }
            if let Some(Grant::Container(key)) = deferred.grant {
                self.local
                    .containers
                    .detach(|one| one.key == key, &mut self.peers.addresses, now);
                // The caller gets the error once the link is gone again.
                self.updates
                    .answer_when_applied(call, Pending::Answer(rejection));
            } else {
                self.reply_now(call, rejection);
            }
        }
    }

    /// Gossips this router's tombstone. Call this once [`Output::Leave`] has disconnected every
    /// container.
    pub fn leave(&mut self, now: Instant) {
        self.peers.leave(now);
        self.last_input = Some(now);
    }

    /// Handles all timers that have expired.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.peers.network.handle_timeout(now);
        let unanswered = self.peers.pings.expired(&self.peers.network, now);
        self.reply_all(unanswered);
        self.last_input = Some(now);
    }

    /// Propagates changes between the features, then queues the outputs for the data plane, DNS,
    /// kernel and disk. Does nothing without a new input. [`Self::poll_output`] calls it, so call
    /// it directly only to read the node's state before polling.
    pub fn reconcile(&mut self) {
        let in_group = self.last_in_group.take().map(|(_, at)| at);
        let Some(now) = self.last_input.take().max(in_group) else {
            return;
        };

        self.has_converged = false;
        for _ in 0..MAX_PASSES {
            let needs_another = self.pass(now);
            if !needs_another {
                self.has_converged = true;
                break;
            }
        }
        if !self.has_converged {
            tracing::error!(
                "the control plane did not settle and will resume at the next event; please report \
                 this bug"
            );
            // The last pass may have returned before this step.
            self.update_names_and_rules(now);
        }

        for (call, _) in Vec::from_iter(self.waiting.extract_if(.., |(call, _)| call.is_watch())) {
            self.attempt(call, now);
        }
        self.send_update();
        self.outputs.extend(self.connects.drain(..));
        let network = &self.peers.network;
        self.held
            .advance(network, &self.local.policies, &self.updates, now);
        // A hold goes ahead of the keys that would let frames in.
        for command in self.held.take_commands().into_iter().rev() {
            self.outputs.push_front(Output::Data(command));
        }
        if let Some(machines) = self.local.changed_machines(&self.peers.network) {
            self.outputs.push_back(Output::Machines(machines));
        }
        if let Some(clients) = self.local.changed_dns_clients() {
            self.outputs.push_back(Output::DnsClients(clients));
        }
        self.request_writes(now);
    }

    /// Queues the writes to the journal of other nodes' pods (`policy/journal.rs`), and a write of
    /// the state file if one is due.
    fn request_writes(&mut self, now: Instant) {
        for write in self.local.policies.take_journal() {
            self.outputs.push_back(Output::SavePods(write));
        }
        if self.local.routes.take_unsaved() {
            self.durability.change();
        }
        if self.durability.poll_write(now) {
            self.peers.addresses.begin_saving();
            self.outputs.push_back(Output::Persist);
        }
    }

    /// Recomputes names and policies. Returns whether another pass is needed, because a container's
    /// port was opened or closed, the host has gained its first subnet route or lost its last, or a
    /// VIP election has new input.
    fn update_names_and_rules(&mut self, now: Instant) -> bool {
        let had_routes = self.local.has_routes();
        let changed = self.peers.network.distribute(&mut self.updates);
        self.take_peer_outputs();
        self.held
            .peers_changed(&changed, &self.peers.network, &self.local.policies, now);
        for peer in &changed {
            let network = &self.peers.network;
            self.local.discovery.host_changed(*peer, network, now);
        }
        self.local
            .update_names(changed, &self.peers.network, &mut self.outputs);
        self.local
            .update_rules(&self.peers.network, &mut self.updates);

        self.local.containers.has_serving_changed()
            || had_routes != self.local.has_routes()
            || self.local.vips.needs_pass()
    }

    /// Updates each feature once, in dependency order. Returns whether another pass is needed.
    ///
    /// Four results require another pass: the allocator gained addresses, which unblocks waiting
    /// calls; a VIP election gave the host an address; our record changed, so the mesh has messages
    /// to send; or `update_names_and_rules` changed an input of an earlier step.
    fn pass(&mut self, now: Instant) -> bool {
        let changes = self.peers.network.advance(now);
        self.take_peer_outputs();
        self.propagate_cluster_changes(&changes, now);

        // This precedes the waiting calls, so that their containers get a gateway.
        self.local
            .take_bridge_address(&mut self.peers, &mut self.outputs, now);
        for (call, _) in std::mem::take(&mut self.waiting) {
            self.attempt(call, now);
        }

        let allocator_advanced = self.peers.addresses.advance(&self.peers.network, now);
        self.propagate_local_changes(now);
        let vips_changed = self
            .local
            .advance_vips(&mut self.peers, &mut self.outputs, now);
        if allocator_advanced || vips_changed {
            self.log_ready(now);
            return true;
        }

        // Addresses and VIPs have settled. The steps below wait for that, and for each other, so
        // that they do not work on a state that the next pass would replace.
        if self.send_record(now) {
            return true;
        }
        if self.update_names_and_rules(now) {
            return true;
        }
        self.report_problems(now)
    }

    /// Gossips the codes of this host's problems. Returns whether the mesh has new outputs.
    fn report_problems(&mut self, now: Instant) -> bool {
        if !self.reporter.is_due(now) {
            return false;
        }
        let cannot_save = self.durability.is_failing();
        let overview =
            self.local
                .overview(&self.peers, &self.updates, &self.observed, cannot_save, now);
        let Some(problems) = self.reporter.check(&overview) else {
            return false;
        };
        self.peers.network.mesh.set(&(), Some(&problems), now);
        self.peers.network.mesh.send_record_entries(now)
    }

    /// Whether the reconcile passes converged after the last batch. `false` indicates a bug; the
    /// simulator checks it.
    #[must_use]
    pub fn has_converged(&self) -> bool {
        self.has_converged
    }

    fn take_peer_outputs(&mut self) {
        while let Some(output) = self.peers.network.poll_output() {
            self.outputs.push_back(output.into());
        }
    }

    /// Passes changes of membership and of cluster entries to IPAM, VIPs, policies and peer
    /// removal.
    fn propagate_cluster_changes(&mut self, changes: &ClusterChanges, now: Instant) {
        if !changes.peers.is_empty() || changes.targets {
            self.reporter.inputs_changed(now);
            self.peers
                .addresses
                .peers_changed(&changes.peers, &self.peers.network.mesh, now);
        }
        if changes.targets {
            self.local.routes.inputs_changed();
        }
        if changes.sessions {
            self.save_addresses(now);
        }
        if changes.keys {
            let is_encrypted = !self.peers.network.mesh.psk().is_open();
            self.local.containers.set_encrypted(is_encrypted);
        }

        self.local
            .containers
            .follow_mtu(&changes.peers, &mut self.peers.network, now);
        self.local.follow_leases(changes, &mut self.peers, now);
        self.local.policies.peers_changed(&changes.peers);
        let mesh = &self.peers.network.mesh;
        self.local
            .vips
            .peers_changed(changes.peers.iter().copied(), mesh);
        self.local
            .routes
            .peers_changed(&changes.peers, &self.peers.network, now);
        if changes.cluster_entries {
            self.reporter.inputs_changed(now);
            self.local
                .reload_cluster_entries(changes, &mut self.peers, now);
        }

        // Persist our incarnation when it changes. Peers may force it up after we lost our state or
        // were removed.
        let incarnation = self.peers.network.mesh.own_record().incarnation.0;
        let must_save_policies = self.local.policies.follow_startup(&self.peers.network.mesh);
        if self.observed.incarnation != incarnation || changes.must_be_saved() || must_save_policies
        {
            self.observed.incarnation = incarnation;
            self.durability.change();
        }
        let network = &self.peers.network;
        self.held
            .peers_changed(&changes.peers, network, &self.local.policies, now);
        self.peers.remove_overdue(&changes.peers, now);
    }

    /// Propagates changes of addresses and containers to the state file, the kernel, the policies
    /// and our record.
    fn propagate_local_changes(&mut self, now: Instant) {
        let LocalHost {
            containers,
            vips,
            routes,
            ..
        } = &mut self.local;
        let allocator = self.peers.addresses.allocator.as_mut();
        let ipam = allocator.map(Allocator::take_changes).unwrap_or_default();
        containers.update_leases(ipam.must_save, &mut self.peers, now);
        let has_other_prefixes = std::mem::take(&mut self.peers.network.used.has_changed);
        if has_other_prefixes {
            self.updates.compare_host();
            self.durability.note(now);
        }

        let changes = containers.take_changes();
        for ended in &changes.ended {
            self.observed.drops.forget(&ended.key);
        }
        for port in changes.gone_links {
            self.updates.remove_link(port);
        }
        if changes.any {
            self.updates.compare_host();
            routes.inputs_changed();
        }
        if changes.any || changes.serving || changes.gateways {
            self.reporter.inputs_changed(now);
            vips.host_changed();
        }
        if changes.any || changes.serving {
            self.peers.network.announce(containers.announced(), now);
            containers.publish(&mut self.peers.network.mesh, now);
        }

        if changes.any || changes.gateways || ipam.must_save {
            self.durability.change();
        } else if ipam.may_save {
            self.durability.note(now);
        }
        self.save_members(now);

        for attachment in &changes.ended {
            self.outputs.push_back(self.local.detached(attachment));
        }
        self.outputs
            .extend(changes.need_route.into_iter().map(Output::AttachAgain));
    }

    /// Gossips our record, holding back IPAM changes until they are on disk. Returns whether the
    /// mesh has new outputs.
    fn send_record(&mut self, now: Instant) -> bool {
        if self.updates.needs_host() || self.local.policies.is_changed() {
            let ports = self.local.host_ports();
            self.peers.network.mesh.set(&(), ports.as_ref(), now);
        }
        let mesh = &mut self.peers.network.mesh;
        let hash_in_kernel = self.updates.policy_hash();
        let is_saved = self.durability.is_saved();

        self.local.denials.publish(mesh, now);
        let policies = &mut self.local.policies;
        policies.publish(hash_in_kernel, is_saved, mesh, now);
        if is_saved {
            self.peers.addresses.publish_saved(mesh, now);
        }
        mesh.send_record_entries(now)
    }

    /// Sends the reconciler what has changed since the last update: peers, and this host's links
    /// and rules.
    fn send_update(&mut self) {
        self.local
            .update_rules(&self.peers.network, &mut self.updates);
        let host = self
            .updates
            .needs_host()
            .then(|| self.local.skeleton(&self.peers.network));
        if let Some(update) = self.updates.finish_next(host) {
            self.outputs.push_back(Output::KernelUpdate(update));
        }
    }

    /// Returns the desired links and firewall of this host.
    fn desired_host(&self) -> DesiredHost {
        self.local.desired(&self.peers.network)
    }

    /// Answers a call. A success waits until the state is on disk; an error is sent immediately.
    fn reply(&mut self, call: CallId, result: Result<Response, ApiError>, now: Instant) {
        match result {
            Ok(response) => self.defer(Output::Reply(call, Ok(response)), None, now),
            Err(error) => self.reply_now(call, Err(error)),
        }
    }

    /// Answers a call that does not depend on the state being written to disk.
    fn reply_now(&mut self, call: CallId, result: Result<Response, ApiError>) {
        self.outputs.push_back(Output::Reply(call, result));
    }

    fn reply_all(&mut self, answers: Vec<Reply>) {
        for (call, answer) in answers {
            self.reply_now(call, answer);
        }
    }

    /// Emits an output once all changes so far are on disk. If the write fails, `grant` is taken
    /// back.
    fn defer(&mut self, output: Output, grant: Option<Grant>, now: Instant) {
        // `durability` must first learn of the changes that this output depends on.
        self.propagate_local_changes(now);
        let deferred = Deferred { output, grant };
        if let Some(ready) = self.durability.pass(deferred) {
            self.outputs.push_back(ready.output);
        }
    }

    /// Logs once that containers can be attached.
    fn log_ready(&mut self, now: Instant) {
        if !self.observed.logged_ready && self.overview(now).is_ready() {
            self.observed.logged_ready = true;
            let nickname = &self.local.settings.nickname;
            let bridge = &self.local.settings.kernel.bridge;
            tracing::info!(nickname, %bridge, "ready");
        }
    }

    /// Returns when [`Self::handle_timeout`] must be called. Until [`Self::poll_output`] has
    /// returned `None`, the result omits the timers of inputs that are not reconciled yet.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let deadlines = [
            self.peers.network.poll_timeout(),
            self.peers.addresses.poll_timeout(),
            self.waiting.iter().map(|(_, retry_at)| *retry_at).min(),
            self.durability.poll_timeout(),
            self.held.poll_timeout(),
            self.peers.removals.poll_timeout(),
            self.peers.pings.poll_timeout(),
            self.local.containers.poll_timeout(),
            self.local.denials.poll_timeout(),
            self.local.vips.poll_timeout(),
            self.local.routes.poll_timeout(),
            self.local.discovery.poll_timeout(),
            self.reporter.poll_timeout(&self.peers.network.mesh),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the next effect for the daemon to execute.
    pub fn poll_output(&mut self) -> Option<Output> {
        if self.outputs.is_empty() {
            self.reconcile();
        }
        self.outputs.pop_front()
    }
}

#[cfg(test)]
mod tests;
