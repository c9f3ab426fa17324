//! The control half of a router: it knows the peers, who owns which address, how each peer is reached, and which
//! container is where.
//!
//! There is one [`Node`] per router. It owns the parts below, gives them the events that the daemon reports, and passes on what
//! they have to say until there is nothing left (`parts.rs`).
//!
//! | part | what it is responsible for |
//! |---|---|
//! | `Network` | the other routers: which containers are behind each of them, and how frames get there |
//! | `Containers` | the containers of this host: attached, detached, and in step with the kernel |
//! | `Addresses` | what the allocator was asked for, and why |
//! | `names::Directory` | the names of all containers |
//! | `PolicyKeeper` | network policies: which connections are allowed |
//! | `Wishes` | what the kernel must look like, and which calls wait for that |
//! | `Durability` | what waits until the state is on disk |

mod addresses;
mod arguments;
pub mod attachments;
mod calls;
mod config;
pub mod containers;
mod counters;
mod desired;
mod doctor;
mod durability;
mod lookup;
mod names;
mod network;
mod output;
mod parts;
mod ping;
mod policies;
mod state;
mod status;
mod votes;
mod wishes;

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use weft_api::{ApiError, Response};
use weft_fastpath::{MacAddr, OtherInterfaces, ProbeEvent, Remote};
use weft_gossip::{ChannelName, Connected, ConnectionId, Input, Mesh, PeerName};

pub use config::{KernelConfig, NodeConfig};
pub use desired::{Changed, DesiredHost, DesiredKernel, Tunnel};
pub use output::{CallId, Inspection, KernelReport, Output};
pub use state::State;
pub(crate) use status::{SPLIT_ADVICE, without_secret};
pub use wishes::{Outcome, Wish};

use crate::carrier::{Carriers, ProbeCarrier};
use crate::dataplane::{Counters, Event};
use crate::ipam::Allocator;
use crate::sleeve::handshake::{HandshakeConfig, Handshakes};
use addresses::Addresses;
use attachments::LinkKey;
use config::Settings;
use containers::Containers;
use durability::Durability;
use lookup::Lookups;
use network::Network;
use ping::Pings;
use policies::PolicyKeeper;
use votes::Votes;
use wishes::Wishes;

/// The gossip channel for the ownership of addresses.
const ADDRESSES: ChannelName = ChannelName::new("ipam");

/// What waits until the state that it depends on is on disk. `Attached` is the answer to a call that has attached this container.
/// If the state cannot be written, the container is disconnected again and the call is refused.
#[derive(Debug)]
enum Deferred {
    Reply(CallId, Result<Response, ApiError>),
    Attached(CallId, LinkKey, Response),
    Leave(CallId),
    Publish { delta: Option<Vec<u8>>, state: Vec<u8> },
    Unicast { to: PeerName, bytes: Vec<u8> },
}

/// The control half of a router.
pub struct Node {
    settings: Arc<Settings>,
    network: Network,
    addresses: Addresses,
    containers: Containers,
    names: names::Directory,
    policies: PolicyKeeper,
    wishes: Wishes,
    durability: Durability<Deferred>,
    lookups: Lookups,
    votes: Votes,
    pings: Pings,
    /// Calls that wait for the counters of the data half.
    counting: Vec<(CallId, status::CountersUse)>,
    counters: Counters,
    counted: counters::Counted,
    /// How often this router has started, as the state says. Peers may know a higher number.
    incarnation: u64,
    /// Whether the name server answers, or why not; `None` until it has tried, and with `--no-dns`.
    name_server: Option<Result<(), String>>,
    /// The saved files that this run does not use, because two starts failed with them.
    left_out: Vec<PathBuf>,
    /// The problems that `weft-kube` has found.
    told_problems: Vec<weft_api::DoctorLine>,
    /// Whether the log already says "ready". It says so only once.
    logged_ready: bool,
    /// This router is leaving the cluster and accepts no more connections.
    leaving: bool,
    outputs: VecDeque<Output>,
}

impl Node {
    /// Makes the control half from its configuration and the state of the last run.
    #[must_use]
    pub fn new(config: NodeConfig, state: State, now: Instant) -> Self {
        let incarnation = config.mesh.incarnation;
        let mut carriers = Carriers::new(config.carriers);
        // What the last run left in the kernel stays in use, so the first record already offers it. If VXLAN is impossible,
        // that is found out before anybody hears of us.
        carriers.handle_kernel(Ok(()), now);
        let handshakes = HandshakeConfig {
            identity: config.mesh.identity.clone(),
            psk: config.mesh.psk.clone(),
            incarnation,
            suites: config.suites,
        };
        let handshakes = Handshakes::new(handshakes, config.sleeve_entropy);
        let mut mesh = config.mesh;
        mesh.channels.insert(lookup::CHANNEL);
        mesh.channels.extend(config.ipam.is_some().then_some(ADDRESSES));
        let settings = Arc::new(Settings {
            kernel: config.kernel,
            ipv6: config.ipv6,
            range: config.ipam.as_ref().map(|ipam| ipam.range),
            version: config.version,
            described: config.described,
            me: mesh.identity.name(),
            nickname: mesh.nickname.clone(),
            site: mesh.site.clone(),
            psk: mesh.psk.clone(),
            gateway: mesh.gateway.is_some(),
        });
        let allocator = config.ipam.map(|ipam| {
            let nickname = settings.nickname.clone();
            Allocator::new(ipam, settings.me, nickname, incarnation.0, state.ipam, config.seed, now)
        });
        if let Some(reason) = allocator.as_ref().and_then(|ipam| ipam.status().discarded) {
            tracing::warn!(reason, "a part of the saved state is not used");
        }
        let mesh = Mesh::new(mesh, config.mesh_entropy, now);
        let shared = || Arc::clone(&settings);
        let journal = (state.incarnation > 1, state.attachments);
        let mut node = Self {
            network: Network::new(shared(), mesh, carriers, handshakes, state.launched_with, now),
            addresses: Addresses::new(allocator),
            containers: Containers::new(shared(), journal, state.exposed, state.cni, now),
            names: names::Directory::new(shared()),
            settings,
            policies: PolicyKeeper::new(config.seed),
            durability: Durability::default(),
            lookups: Lookups::default(),
            votes: Votes::default(),
            pings: Pings::default(),
            counting: Vec::new(),
            counters: Counters::default(),
            counted: counters::Counted::default(),
            incarnation: incarnation.0,
            name_server: None,
            wishes: Wishes::default(),
            left_out: Vec::new(),
            told_problems: Vec::new(),
            logged_ready: false,
            leaving: false,
            outputs: VecDeque::new(),
        };
        node.follow_operator();
        node.addresses.peers_changed(&node.network, now);
        node.durability.change();
        node.announce(now);
        node.settle(now);
        node
    }

    /// Finds out which address of ours each peer sees, before there is a session that shows it: some permit frames in clear only
    /// from certain networks, and the kernel goes on with these frames after a restart.
    pub fn find_own_addresses(&mut self, towards: impl Fn(IpAddr) -> Option<IpAddr>, now: Instant) {
        self.network.find_own_addresses(towards, now);
        self.settle(now);
    }

    /// Handles a connection that a peer has made. If the result is `None`, it must be closed.
    pub fn accept(&mut self, connected: Connected, now: Instant) -> Option<ConnectionId> {
        let connection = (!self.leaving).then(|| self.network.mesh.accept(connected, now)).flatten();
        self.settle(now);
        connection
    }

    /// Handles an event of a connection.
    pub fn handle_transport(&mut self, input: Input, now: Instant) {
        if let Input::Received { .. } = input {
            self.counted.last_contact = Some(now);
        }
        self.network.handle_transport(input, now);
        self.settle(now);
    }

    /// Handles an event of the data half.
    pub fn handle_data(&mut self, event: Event, now: Instant) {
        self.network.handle_data(&event, now);
        match event {
            Event::Handshake { reply_to, bytes } => {
                let accepted = self.network.handle_handshake(reply_to, &bytes, now);
                self.counted.handshakes_refused += u64::from(!accepted);
            }
            Event::KeysWanted { peer } => self.network.keys_wanted(peer, now),
            Event::Path { .. } => {}
            Event::Answered { peer, round_trip } => {
                let answers = self.pings.heartbeat_answered(peer, round_trip, &self.network);
                self.reply_all(answers, now);
            }
            Event::Counters(counters) => {
                self.counters = *counters;
                self.answer_with_counters(now);
            }
        }
        self.settle(now);
    }

    /// Handles the answer to a probe of ours, or a probe of a peer.
    pub fn handle_probe(&mut self, probe: ProbeEvent, now: Instant) {
        match probe {
            ProbeEvent::Answer(mac) => self.probe_answered(mac, ProbeCarrier::Vxlan, now),
            ProbeEvent::Returned(mac) => self.probe_answered(mac, ProbeCarrier::Direct, now),
            ProbeEvent::Request(mac) => self.network.carriers.handle_heard(mac, now),
        }
        self.settle(now);
    }

    fn probe_answered(&mut self, device: MacAddr, way: ProbeCarrier, now: Instant) {
        self.network.carriers.handle_answer(device, way, now);
        let answers = self.pings.probe_answered(device, &self.network, now);
        self.reply_all(answers, now);
    }

    /// Handles a report of the kernel task.
    pub fn handle_kernel(&mut self, report: KernelReport, now: Instant) {
        match report {
            KernelReport::Applied(outcome) => self.handle_outcome(outcome, now),
            KernelReport::Attached(call, result) => {
                if result.is_err() {
                    self.counted.kernel_failure("attach");
                }
                self.containers.attached(call, result);
            }
            KernelReport::Dropped(more) => self.policies.count_dropped(more),
            KernelReport::Learned { mac, there } => self.network.learned(mac, there, now),
        }
        self.settle(now);
    }

    /// Tells each part what concerns it of the kernel's state.
    fn handle_outcome(&mut self, mut outcome: Outcome, now: Instant) {
        for (part, problem) in outcome.problems.iter().filter(|(part, _)| part.is_ours()) {
            // Whenever the links are read, what has failed was tried again.
            if outcome.links.is_some() || !self.wishes.knows(problem) {
                self.counted.kernel_failure(part.name());
            }
        }
        let before = self.wishes.outcome();
        if let Some(ready) = outcome.fastpath()
            && before.and_then(Outcome::fastpath).as_ref() != Some(&ready)
        {
            self.network.carriers.handle_kernel(ready, now);
        }
        if let Some(card) = outcome.direct()
            && before.and_then(Outcome::direct).as_ref() != Some(&card)
        {
            self.network.carriers.handle_direct(card, now);
        }
        self.handle_other_interfaces(&outcome.others);
        let links = outcome.links.take();
        for (call, answer) in self.wishes.applied(outcome, || self.policies.caveats()) {
            match answer {
                // A refusal does not wait for the disk, which may be its reason.
                Err(_) if self.durability.is_failing() => self.outputs.push_back(Output::Reply(call, answer)),
                answer => self.reply(call, answer, now),
            }
        }
        if let Some(links) = links {
            self.containers.handle_links(&links, now);
        }
        self.log_ready();
    }

    /// Handles the interfaces that containers have besides ours. Policies are not in force until they hold there, too.
    pub fn handle_other_interfaces(&mut self, others: &OtherInterfaces) {
        if self.policies.set_others(others) {
            self.wishes.postpone_policies();
        }
    }

    /// Handles that the name server begins to answer, or cannot do so any more.
    pub fn handle_name_server(&mut self, result: Result<(), String>) {
        if let Err(error) = &result {
            tracing::warn!(error, "containers cannot ask for names");
        }
        self.name_server = Some(result);
    }

    /// Handles the result of writing the state.
    pub fn handle_persisted(&mut self, result: Result<(), String>, now: Instant) {
        match result {
            Ok(()) => {
                for deferred in self.durability.written() {
                    self.release(deferred, now);
                }
            }
            Err(error) => {
                tracing::error!(%error, "the state cannot be written: new containers are refused");
                let answers =
                    |deferred: &Deferred| matches!(deferred, Deferred::Reply(..) | Deferred::Attached(..));
                for deferred in self.durability.failed(now, answers) {
                    self.refuse_unsaved(deferred, &error);
                }
            }
        }
        self.settle(now);
    }

    /// Refuses a call that needed a change of the state which could not be written.
    fn refuse_unsaved(&mut self, deferred: Deferred, error: &str) {
        let refusal = ApiError::not_now(format!("the state cannot be written: {error}"));
        match deferred {
            Deferred::Reply(call, _) => self.outputs.push_back(Output::Reply(call, Err(refusal))),
            Deferred::Attached(call, key, _) => self.containers.undo_attached(call, &key, refusal),
            Deferred::Leave(_) | Deferred::Publish { .. } | Deferred::Unicast { .. } => {}
        }
    }

    /// Handles all timers that have expired.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.network.handle_timeout(now);
        self.addresses.handle_timeout(now);
        self.containers.handle_timeout(now);
        self.policies.handle_timeout(now);
        for found in self.lookups.expired(now) {
            self.found(found, now);
        }
        self.end_votes(now);
        let unanswered = self.pings.expired(&self.network, now);
        self.reply_all(unanswered, now);
        self.settle(now);
    }

    /// Returns when [`Self::handle_timeout`] must be called.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let parts = [
            self.network.poll_timeout(),
            self.addresses.poll_timeout(),
            self.containers.poll_timeout(),
            self.policies.poll_timeout(),
            self.durability.poll_timeout(),
            self.lookups.poll_timeout(),
            self.votes.poll_timeout(),
            self.pings.poll_timeout(),
        ];
        parts.into_iter().flatten().min()
    }

    /// Returns the next thing that the daemon has to do.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns the state to write when [`Output::Persist`] asks for it.
    #[must_use]
    pub fn state(&self) -> State {
        State {
            incarnation: self.incarnation,
            launched_with: self.network.launched_with().to_vec(),
            targets: self.network.mesh.targets().iter().map(ToString::to_string).collect(),
            ipam: self.addresses.allocator.as_ref().map(Allocator::snapshot),
            attachments: self.containers.iter().cloned().collect(),
            exposed: self.containers.exposed().cloned(),
            cni: self.containers.pods().clone(),
        }
    }

    /// Takes over the names of pods from the last run.
    pub fn load_pod_names(&mut self, bytes: &[u8]) {
        self.containers.load_pod_names(bytes);
    }

    /// Returns the names of pods for the next start, if they have changed since the last call.
    pub fn changed_pod_names(&mut self) -> Option<Vec<u8>> {
        self.containers.changed_pod_names()
    }

    /// Takes over the names of our containers from the last run.
    pub fn load_names(&mut self, bytes: &[u8], now: Instant) {
        self.names.load(bytes, &self.containers, &mut self.network.mesh, now);
        self.settle(now);
    }

    /// Returns the names of our containers for the next start, if they have changed since the last call.
    pub fn changed_names(&mut self) -> Option<Vec<u8>> {
        self.names.save()
    }

    /// Takes over the network policies of the last run.
    ///
    /// # Errors
    /// When the bytes are no policies.
    pub fn load_policies(&mut self, bytes: &[u8], now: Instant) -> Result<(), serde_json::Error> {
        self.policies.load(bytes, now)?;
        self.wishes.change_host();
        self.settle(now);
        Ok(())
    }

    /// From now on, a pod of Kubernetes is attached only when `weft-kube` has told its policies.
    pub fn wait_for_policies(&mut self) {
        self.policies.wait_for_confirmation();
    }

    /// Notes which saved files were left out because two starts failed with them. That of the policies is given apart.
    pub fn started_without(&mut self, files: Vec<PathBuf>, policies: Option<PathBuf>) {
        self.left_out = files;
        if let Some(file) = policies {
            self.policies.leave_out(file);
        }
    }

    /// Returns the network policies for the next start, if they have changed since the last call.
    pub fn changed_policies(&mut self) -> Option<Vec<u8>> {
        self.policies.save()
    }

    /// Returns what the kernel must have at start, for this host and for every peer. This replaces the wishes so far: those from
    /// before the saved policies were loaded must never be applied.
    pub fn first_wish(&mut self) -> (DesiredHost, BTreeMap<PeerName, Remote>) {
        self.outputs.retain(|output| !matches!(output, Output::Wish(_)));
        (self.desired_host(), self.network.remotes())
    }

    /// Returns the records of all peers, for the next start. If they are lost, the peers send them again.
    #[must_use]
    pub fn directory(&self) -> Vec<u8> {
        self.network.mesh.directory()
    }

    /// Returns the desired links and firewall of this host.
    #[must_use]
    pub fn desired_host(&self) -> DesiredHost {
        DesiredHost {
            links: self.containers.desired_links(),
            rules: self.containers.firewall(self.policies.other_interfaces()),
            isolation: self.policies.isolation(),
        }
    }
}

#[cfg(test)]
mod tests;
