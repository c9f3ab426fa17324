//! The control half of a router: it knows the peers, who owns which address, how each peer is reached, and which
//! container is where.
//!
//! There is one [`Node`] per router. It owns the parts below, gives them the events that the daemon reports, and then lets each
//! follow what has changed in the others (`turn.rs`). `calls.rs` carries out the calls of the local API.
//!
//! | part | what it is responsible for |
//! |---|---|
//! | `Network` | the other routers: which containers are behind each of them, and how frames get there |
//! | `Containers` | the containers of this host: attached, detached, and in step with the kernel |
//! | `Addresses` | the allocator, and its facts |
//! | `Removals` | which silent peers a majority agrees to remove |
//! | `names::Directory` | the names of all containers, for the name server |
//! | `PolicyKeeper` | network policies: which connections are allowed |
//! | `Refusals` | which connections the policies have refused |
//! | `LanAccess` | addresses of the LAN that lead in and out, and attached cards |
//! | `Wishes` | what the kernel must look like, and which calls wait for that |
//! | `Waiting` | the calls that cannot be carried out yet |
//! | `Durability` | what waits until the state is on disk |

mod addresses;
mod arguments;
pub mod attachments;
mod calls;
mod config;
pub mod containers;
mod counters;
mod durability;
mod lan;
mod names;
mod network;
mod output;
mod overview;
mod ping;
mod policies;
mod removals;
mod reservations;
mod state;
mod turn;
mod waiting;
mod wishes;

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use weft_api::{ApiError, Response, Status};
use weft_fastpath::lan::Cards;
use weft_fastpath::lan::frames::Sign;
use weft_fastpath::{Desired, OtherInterfaces, Part, ProbeEvent, Remote};
use weft_gossip::{Connected, ConnectionId, Input, Mesh, MeshConfig, PeerName, Target};

pub use config::{KernelConfig, NodeConfig};
pub use output::{CallId, Inspection, KernelReport, Output};
pub(crate) use overview::{SPLIT_ADVICE, without_secret};
pub use state::{Launch, State};
pub use wishes::{Changed, DesiredHost, DesiredKernel, Outcome, Tunnel, Wish};

use crate::carrier::Carriers;
use crate::dataplane::Event;
use crate::facts::RemoveAfter;
use crate::ipam::Allocator;
use crate::sleeve::handshake::{HandshakeConfig, Handshakes};
use addresses::Addresses;
use attachments::LinkKey;
use config::Settings;
use containers::Containers;
use counters::Observed;
use durability::Durability;
use lan::LanAccess;
use network::Network;
use overview::Overview;
use ping::Pings;
use policies::{Everybody, PolicyKeeper, Refusals};
use removals::Removals;
use reservations::Reservations;
use waiting::Waiting;
use wishes::{Pending, Wishes};

/// What waits until the state that it depends on is on disk.
#[derive(Debug)]
enum Deferred {
    Reply(CallId, Response),
    /// The answer to a call that has attached this container. If the state cannot be written, it is disconnected again.
    Attached(CallId, LinkKey, Response),
    Leave(CallId),
}

/// The control half of a router.
pub struct Node {
    settings: Arc<Settings>,
    network: Network,
    addresses: Addresses,
    reservations: Reservations,
    removals: Removals,
    containers: Containers,
    names: names::Directory,
    policies: PolicyKeeper,
    refusals: Refusals,
    lan: LanAccess,
    wishes: Wishes,
    waiting: Waiting,
    durability: Durability<Deferred>,
    pings: Pings,
    observed: Observed,
    outputs: VecDeque<Output>,
}

impl Node {
    /// Makes the control half from its configuration and the state of the last run. Nothing happens until [`Self::start`].
    #[must_use]
    pub fn new(config: NodeConfig, state: State, now: Instant) -> Self {
        let mut carriers = Carriers::new(config.carriers);
        // What the last run left in the kernel stays in use, so the first record already offers it. If VXLAN is impossible,
        // that is found out before anybody hears of us.
        carriers.handle_kernel(Ok(()), now);
        let handshakes = HandshakeConfig {
            identity: config.mesh.identity.clone(),
            psk: config.mesh.psk.clone(),
            incarnation: config.mesh.incarnation,
            suites: config.suites,
        };
        let handshakes = Handshakes::new(handshakes, config.sleeve_entropy);
        let settings = Arc::new(Settings {
            kernel: config.kernel,
            ipv6: config.ipv6,
            range: config.ipam.as_ref().map(|ipam| ipam.range),
            version: config.version,
            described: config.described,
            me: config.mesh.identity.name(),
            nickname: config.mesh.nickname.clone(),
            site: config.mesh.site.clone(),
            psk: config.mesh.psk.clone(),
            gateway: config.mesh.gateway.is_some(),
        });
        let mut mesh =
            Mesh::new(MeshConfig { statements: state.statements, ..config.mesh }, config.mesh_entropy, now);
        mesh.set(&(), config.ipam.as_ref().and_then(|ipam| ipam.remove_after).map(RemoveAfter).as_ref(), now);
        let mut allocator = config
            .ipam
            .map(|ipam| Allocator::new(ipam, settings.me, settings.nickname.clone(), config.seed, now));
        if let Some(Err(reason)) =
            allocator.as_mut().zip(state.ipam).map(|(allocator, saved)| allocator.restore(saved, now))
        {
            tracing::warn!(reason, "a part of the saved state is not used");
        }
        let shared = || Arc::clone(&settings);
        let mut network = Network::new(shared(), mesh, carriers, handshakes, state.launch.launched_with, now);
        let mut addresses = Addresses::new(allocator, &mut network, now);
        let has_state = state.launch.incarnation > 1;
        let statements = network.mesh.statements();
        Self {
            policies: PolicyKeeper::new(state.policies, statements, config.leaves_out_policies, config.seed),
            refusals: Refusals::default(),
            lan: LanAccess::new(shared(), state.floating, &network.mesh),
            reservations: Reservations::new(settings.range, &network.mesh, &mut addresses, now),
            network,
            containers: Containers::new(
                shared(),
                (state.attachments, state.host),
                has_state,
                &mut addresses,
                now,
            ),
            addresses,
            removals: Removals::new(config.seed),
            names: names::Directory::new(shared()),
            settings,
            wishes: Wishes::default(),
            waiting: Waiting::default(),
            durability: Durability::default(),
            pings: Pings::default(),
            observed: Observed::new(state.launch.incarnation, config.left_out),
            outputs: VecDeque::new(),
        }
    }

    /// Finds out which address of ours each peer sees, before there is a session that shows it: some permit frames in clear only
    /// from certain networks, and the kernel goes on with these frames after a restart.
    pub fn find_own_addresses(&mut self, towards: impl Fn(IpAddr) -> Option<IpAddr>, now: Instant) {
        self.network.find_own_addresses(towards, now);
    }

    /// From now on, a pod of Kubernetes is attached only when `weft-kube` has told its policies.
    pub fn wait_for_policies(&mut self) {
        self.policies.wait_for_confirmation();
    }

    /// Takes the first turn. Returns what the kernel must have at the start, for this host and for every peer.
    pub fn start(&mut self, now: Instant) -> (DesiredHost, BTreeMap<PeerName, Remote>) {
        self.end_turn(now);
        self.outputs.retain(|output| !matches!(output, Output::Wish(_)));
        (self.desired_host(), self.network.remotes())
    }

    /// Handles a connection that a peer has made. If the result is `None`, it must be closed.
    pub fn accept(&mut self, connected: Connected, now: Instant) -> Option<ConnectionId> {
        let connection = self.network.mesh.accept(connected, now);
        self.end_turn(now);
        connection
    }

    /// Handles an event of a connection.
    pub fn handle_transport(&mut self, input: Input, now: Instant) {
        if let Input::Received { .. } = input {
            self.observed.last_contact = Some(now);
        }
        self.network.handle_transport(input, now);
        self.end_turn(now);
    }

    /// Handles an event of the data half.
    pub fn handle_data(&mut self, event: Event, now: Instant) {
        match event {
            Event::Handshake { reply_to, bytes } => {
                let accepted = self.network.handle_handshake(reply_to, &bytes, now);
                self.observed.handshakes_refused += u64::from(!accepted);
            }
            Event::KeysWanted { peer } => self.network.keys_wanted(peer, now),
            Event::Path { peer, path, state } => self.network.handle_path(peer, path, state, now),
            Event::Answered { peer, round_trip } => {
                let answers = self.pings.heartbeat_answered(peer, round_trip, &self.network);
                self.reply_all(answers);
            }
            Event::Counters(counters) => {
                self.observed.data = *counters;
                for (call, document) in std::mem::take(&mut self.observed.counting) {
                    self.outputs.push_back(self.overview(now).with_counters(call, document));
                }
            }
        }
        self.end_turn(now);
    }

    /// Handles the answer to a probe of ours, or a probe of a peer.
    pub fn handle_probe(&mut self, probe: ProbeEvent, now: Instant) {
        self.network.carriers.handle_probe(probe, now);
        let answers = self.pings.handle_probe(probe, &self.network, now);
        self.reply_all(answers);
        self.end_turn(now);
    }

    /// Handles signs that somebody has an address in the LAN, each with the index of the card on which it has arrived.
    pub fn handle_signs(&mut self, signs: Vec<(u32, Sign)>, now: Instant) {
        for (card, sign) in signs {
            self.lan.handle_sign(card, sign, &self.network.mesh, now);
        }
        self.end_turn(now);
    }

    /// Handles the network cards as they are before the start. The floating addresses on them stay.
    pub fn handle_cards(&mut self, cards: Cards) {
        self.lan.set_cards(Some(cards), None);
    }

    /// Handles a report of the kernel task.
    pub fn handle_kernel(&mut self, report: KernelReport, now: Instant) {
        match report {
            KernelReport::Applied(outcome) => self.handle_outcome(outcome, now),
            KernelReport::Attached(call, result) => self.attached(call, result, now),
            KernelReport::Dropped(more) => self.refusals.count_dropped(more),
            KernelReport::Refused { time, connections } => {
                let everybody = Everybody::new(&self.containers, &self.names, &self.settings);
                for one in connections {
                    self.refusals.add(one, (&time, &self.settings.nickname), &self.policies, &everybody);
                }
            }
            KernelReport::Learned { mac, there } => self.network.learned(mac, there, now),
        }
        self.end_turn(now);
    }

    /// Answers a call for which the kernel task has made a link, or has failed to.
    fn attached(&mut self, call: CallId, result: Result<(), String>, now: Instant) {
        if result.is_err() {
            self.observed.kernel_failure("attach");
        }
        match self.containers.attached(call, result, &mut self.addresses, now) {
            Ok((answer, Some(key))) => {
                // Nothing waits until the disk knows that it is connected: after a restart, the kernel says so.
                self.durability.note(now);
                self.defer(Deferred::Attached(call, key, answer), now);
            }
            answer => self.reply(call, answer.map(|(answer, _)| answer), now),
        }
    }

    /// Tells each part what concerns it of the kernel's state.
    fn handle_outcome(&mut self, mut outcome: Outcome, now: Instant) {
        for (part, problem) in outcome.problems.iter().filter(|(part, _)| part.is_ours()) {
            // Whenever the links are read, what has failed was tried again.
            if outcome.links.is_some() || !self.wishes.knows(problem) {
                self.observed.kernel_failure(part.name());
            }
        }
        if let Some(ready) = outcome.fastpath() {
            self.network.carriers.handle_kernel(ready, now);
        }
        if let Some(card) = outcome.direct() {
            self.network.carriers.handle_direct(card, now);
        }
        self.handle_other_interfaces(&outcome.others);
        self.lan.set_cards(outcome.cards.take(), outcome.problems.check(Part::Floating).err());
        let links = outcome.links.take();
        for (call, answer) in self.wishes.applied(outcome, || self.policies.resolved().caveats()) {
            self.reply(call, answer, now);
        }
        if let Some(links) = links {
            self.containers.handle_links(&links, &mut self.addresses, now);
        }
        self.log_ready(now);
    }

    /// Handles the interfaces that containers have besides ours. Policies are not in force until they hold there, too.
    pub fn handle_other_interfaces(&mut self, others: &OtherInterfaces) {
        if self.policies.set_others(others) {
            self.wishes.postpone_policies();
            self.lan.containers_changed();
        }
    }

    /// Handles that the name server begins to answer, or cannot do so any more.
    pub fn handle_name_server(&mut self, result: Result<(), String>) {
        if let Err(error) = &result {
            tracing::warn!(error, "containers cannot ask for names");
        }
        self.observed.name_server = Some(result);
    }

    /// Handles the result of writing the state.
    pub fn handle_persisted(&mut self, result: Result<(), String>, now: Instant) {
        match result {
            Ok(()) => {
                self.addresses.end_saving(&mut self.network.mesh, now);
                for deferred in self.durability.written() {
                    self.release(deferred);
                }
            }
            Err(error) => {
                tracing::error!(%error, "the state cannot be written: new containers are refused");
                let answers =
                    |deferred: &Deferred| matches!(deferred, Deferred::Reply(..) | Deferred::Attached(..));
                for deferred in self.durability.failed(now, answers) {
                    self.refuse_unsaved(deferred, &error, now);
                }
            }
        }
        self.end_turn(now);
    }

    /// Refuses a call that needed a change of the state which could not be written.
    fn refuse_unsaved(&mut self, deferred: Deferred, error: &str, now: Instant) {
        let refusal = ApiError::not_now(format!("the state cannot be written: {error}"));
        match deferred {
            Deferred::Reply(call, _) => self.outputs.push_back(Output::Reply(call, Err(refusal))),
            Deferred::Attached(call, key, _) => {
                self.containers.detach(|attachment| attachment.key == key, &mut self.addresses, now);
                self.wishes.answer_when_applied(call, Pending::Answer(Err(refusal)));
            }
            Deferred::Leave(_) => {}
        }
    }

    /// Handles all timers that have expired.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.network.handle_timeout(now);
        let unanswered = self.pings.expired(&self.network, now);
        self.reply_all(unanswered);
        self.end_turn(now);
    }

    /// Returns when [`Self::handle_timeout`] must be called.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let parts = [
            self.network.poll_timeout(),
            self.addresses.poll_timeout(),
            self.waiting.poll_timeout(),
            self.durability.poll_timeout(),
            self.removals.poll_timeout(),
            self.pings.poll_timeout(),
            self.refusals.poll_timeout(),
            self.lan.poll_timeout(),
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
        let launch = Launch {
            incarnation: self.observed.incarnation,
            launched_with: self.network.joining.launched_with.clone(),
            targets: self.targets().iter().map(ToString::to_string).collect(),
        };
        State {
            launch,
            ipam: self.addresses.allocator.as_ref().map(Allocator::snapshot),
            attachments: self.containers.iter().cloned().collect(),
            host: self.containers.host().clone(),
            statements: self.network.mesh.statements().iter().cloned().collect(),
            policies: Some(self.policies.saved()),
            floating: self.lan.kubernetes().clone(),
        }
    }

    /// Returns what this router was told to dial.
    #[must_use]
    pub fn targets(&self) -> Vec<Target> {
        self.network.mesh.targets()
    }

    /// Returns the document of `weft status`.
    #[must_use]
    pub fn status(&self, now: Instant) -> Status {
        self.overview(now).status()
    }

    fn overview(&self, now: Instant) -> Overview<'_> {
        let Self {
            settings,
            network,
            addresses,
            containers,
            names,
            policies,
            refusals,
            lan,
            wishes,
            observed,
            ..
        } = self;
        let (allocator, cannot_save) = (addresses.allocator.as_ref(), self.durability.is_failing());
        Overview {
            settings,
            network,
            allocator,
            containers,
            names,
            policies,
            refusals,
            lan,
            wishes,
            observed,
            cannot_save,
            now,
        }
    }

    /// Returns the records of all peers, for the next start. If they are lost, the peers send them again.
    #[must_use]
    pub fn directory(&self) -> Vec<u8> {
        self.network.mesh.directory()
    }

    /// Returns the desired links and firewall of this host.
    #[must_use]
    pub fn desired_host(&self) -> DesiredHost {
        let lan = self.lan.plan().kernel.clone();
        DesiredHost {
            links: Desired { has_exits: self.lan.plan().has_exit_users, ..self.containers.desired_links() },
            rules: self.containers.firewall(self.policies.other_interfaces(), lan),
            isolation: self.policies.isolation(),
        }
    }
}

#[cfg(test)]
mod tests;
