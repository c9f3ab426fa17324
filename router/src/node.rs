//! The control half of a router: it knows the peers, who owns which address, how each peer is reached, and which
//! container is where.
//!
//! There is one [`Node`] per router. It gives its parts the events that the daemon reports, and decides when a call is answered.
//!
//! | part | what it knows |
//! |---|---|
//! | `Peers` | the other routers: how they are reached, which addresses they own, and who has left |
//! | `LocalHost` | the containers of this host, their names and policies, the LAN, and what the kernel must look like |
//! | `Waiting` | the calls that cannot be carried out yet |
//! | `Durability` | what waits until the state is on disk |
//!
//! After each event, every part follows what has changed in the others. That is the end of a *turn*:
//!
//! ```text
//!  network ──► removals, allocator ──► waiting calls ──► containers ──► LAN ──► our record, names, policies ──► kernel, disk
//! ```

mod addresses;
mod arguments;
pub mod attachments;
mod calls;
mod config;
pub mod containers;
mod counters;
mod durability;
mod lan;
mod local;
mod names;
mod network;
mod output;
mod overview;
mod peers;
mod ping;
mod policies;
mod removals;
mod reservations;
mod state;
mod waiting;
mod wishes;

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use weft_api::{ApiError, Request, Response, Status};
use weft_fastpath::lan::Cards;
use weft_fastpath::lan::frames::Sign;
use weft_fastpath::{OtherInterfaces, Part, ProbeEvent, Remote};
use weft_gossip::{Connected, ConnectionId, Input, PeerName, Target};

pub use config::{KernelConfig, NodeConfig};
pub use output::{CallId, Inspection, KernelReport, Output};
pub(crate) use overview::{SPLIT_ADVICE, without_secret};
pub use state::{Launch, State};
pub use wishes::{Changed, DesiredHost, DesiredKernel, Outcome, Tunnel, Wish};

use crate::dataplane::Event;
use crate::ipam::Allocator;
use attachments::LinkKey;
use calls::{Answer, Calls};
use config::Settings;
use containers::Wanted;
use counters::Observed;
use durability::Durability;
use local::LocalHost;
use output::done;
use overview::Overview;
use peers::Peers;
use waiting::{Call, Failure, Waiting};
use wishes::Pending;

/// An output that waits until the state that it depends on is on disk.
#[derive(Debug)]
struct Deferred {
    output: Output,
    /// The container that the call has attached. If the state cannot be written, it is disconnected again.
    attached: Option<LinkKey>,
}

/// The control half of a router.
pub struct Node {
    peers: Peers,
    local: LocalHost,
    waiting: Waiting,
    durability: Durability<Deferred>,
    observed: Observed,
    outputs: VecDeque<Output>,
}

impl Node {
    /// Makes the control half from its configuration and the state of the last run. Nothing happens until [`Self::start`].
    #[must_use]
    pub fn new(config: NodeConfig, mut state: State, now: Instant) -> Self {
        let settings = Arc::new(Settings::new(&config));
        let observed = Observed::new(state.launch.incarnation, config.left_out.clone());
        let (leaves_out_policies, seed) = (config.leaves_out_policies, config.seed);
        let mut peers = Peers::new(Arc::clone(&settings), config, &mut state, now);
        let local = LocalHost::new(settings, state, leaves_out_policies, seed, &mut peers, now);
        Self {
            peers,
            local,
            waiting: Waiting::default(),
            durability: Durability::default(),
            observed,
            outputs: VecDeque::new(),
        }
    }

    /// Finds out which address of ours each peer sees, before there is a session that shows it: some permit frames in clear only
    /// from certain networks, and the kernel goes on with these frames after a restart.
    pub fn find_own_addresses(&mut self, towards: impl Fn(IpAddr) -> Option<IpAddr>, now: Instant) {
        self.peers.network.find_own_addresses(towards, now);
    }

    /// From now on, a pod of Kubernetes is attached only when `weft-kube` has told its policies.
    pub fn wait_for_policies(&mut self) {
        self.local.policies.wait_for_confirmation();
    }

    /// Takes the first turn. Returns what the kernel must have at the start, for this host and for every peer.
    pub fn start(&mut self, now: Instant) -> (DesiredHost, BTreeMap<PeerName, Remote>) {
        self.end_turn(now);
        self.outputs.retain(|output| !matches!(output, Output::Wish(_)));
        (self.desired_host(), self.peers.network.remotes())
    }

    /// Handles a connection that a peer has made. If the result is `None`, it must be closed.
    pub fn accept(&mut self, connected: Connected, now: Instant) -> Option<ConnectionId> {
        let connection = self.peers.network.mesh.accept(connected, now);
        self.end_turn(now);
        connection
    }

    /// Handles an event of a connection.
    pub fn handle_transport(&mut self, input: Input, now: Instant) {
        if let Input::Received { .. } = input {
            self.observed.last_contact = Some(now);
        }
        self.peers.network.handle_transport(input, now);
        self.end_turn(now);
    }

    /// Handles an event of the data half.
    pub fn handle_data(&mut self, event: Event, now: Instant) {
        match event {
            Event::Handshake { reply_to, bytes } => {
                let accepted = self.peers.network.handle_handshake(reply_to, &bytes, now);
                self.observed.handshakes_refused += u64::from(!accepted);
            }
            Event::KeysWanted { peer } => self.peers.network.keys_wanted(peer, now),
            Event::Path { peer, path, state } => self.peers.network.handle_path(peer, path, state, now),
            Event::Answered { peer, round_trip } => {
                let answers = self.peers.pings.heartbeat_answered(peer, round_trip, &self.peers.network);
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
        self.peers.network.carriers.handle_probe(probe, now);
        let answers = self.peers.pings.handle_probe(probe, &self.peers.network, now);
        self.reply_all(answers);
        self.end_turn(now);
    }

    /// Handles signs that somebody has an address in the LAN, each with the index of the card on which it has arrived.
    pub fn handle_signs(&mut self, signs: Vec<(u32, Sign)>, now: Instant) {
        for (card, sign) in signs {
            self.local.lan.handle_sign(card, sign, &self.peers.network.mesh, now);
        }
        self.end_turn(now);
    }

    /// Handles the network cards as they are before the start. The floating addresses on them stay.
    pub fn handle_cards(&mut self, cards: Cards) {
        self.local.lan.set_cards(Some(cards), None);
    }

    /// Carries out one call. The reply comes as an [`Output::Reply`].
    pub fn handle_call(&mut self, id: CallId, request: Request, now: Instant) {
        self.outputs.extend(self.waiting.cancel_undone_by(&request));
        self.attempt(Call { id, request, since: now }, now);
        self.end_turn(now);
    }

    /// Tries to carry out a call. It is answered, or waits for another attempt.
    #[expect(clippy::wildcard_enum_match_arm, reason = "`Calls` looks at every other kind of request")]
    fn attempt(&mut self, call: Call, now: Instant) {
        let settings = &self.local.settings;
        let result = match &call.request {
            Request::Attach(attach) => self.attach(&call, Wanted::container(attach, settings), now),
            Request::CniAdd(add) => self.attach(&call, Wanted::pod(add, settings), now),
            _ => self.carry_out(&call, now),
        };
        if let Err(failure) = result {
            self.keep_or_refuse(call, failure, now);
        }
    }

    /// Has the kernel task connect a container. The call is answered in [`Self::attached`].
    fn attach(&mut self, call: &Call, wanted: Result<Wanted, ApiError>, now: Instant) -> Result<(), Failure> {
        let link = self.local.attach(call, wanted?, &mut self.peers, &mut self.outputs, now)?;
        // The kernel locks and isolates a container before it is connected.
        self.follow_changes(now);
        self.local.wish(&self.peers.network, &mut self.outputs);
        self.outputs.push_back(Output::Connect(call.id, Box::new(link)));
        Ok(())
    }

    /// Carries out a call that attaches no container, and answers it when its [`Answer`] says so.
    fn carry_out(&mut self, call: &Call, now: Instant) -> Result<(), Failure> {
        let Self { peers, local, observed, durability, .. } = self;
        let mut calls = Calls { peers, local, observed, durability };
        match calls.carry_out(call, now)? {
            Answer::Now(response) => self.outputs.push_back(Output::Reply(call.id, Ok(response))),
            Answer::Saved(response) => self.reply(call.id, Ok(response), now),
            Answer::Applied(pending) => self.local.wishes.answer_when_applied(call.id, pending),
            Answer::PassedOn(output) => self.outputs.push_back(output),
            Answer::Stop => self.outputs.extend([Output::Reply(call.id, Ok(done())), Output::Stop]),
            Answer::Leave => self.defer(Output::Leave(call.id), None, now),
        }
        Ok(())
    }

    /// Keeps a call that may succeed later, unless its time is up, and refuses any other.
    fn keep_or_refuse(&mut self, call: Call, failure: Failure, now: Instant) {
        let id = call.id;
        match failure {
            Failure::Refused(error) => self.reply(id, Err(self.local.containers.with_namespaces(error)), now),
            // A runtime tries again, and succeeds once another pod has released its address.
            Failure::Exhausted(text) if matches!(call.request, Request::CniAdd(_) | Request::CniLease(_)) => {
                self.reply(id, Err(ApiError::not_now(text)), now);
            }
            Failure::Exhausted(text) => self.reply(id, Err(ApiError::failed(text)), now),
            Failure::NotYet(text) => {
                if !self.waiting.keep(call, now) {
                    self.reply(id, Err(ApiError::not_now(text)), now);
                }
            }
            Failure::Undivided(reason) => {
                if !self.waiting.keep(call, now) {
                    let text = format!("no addresses yet: {}", self.overview(now).waiting_reason(reason));
                    self.reply(id, Err(ApiError::not_now(text)), now);
                }
            }
        }
    }

    /// Handles a report of the kernel task.
    pub fn handle_kernel(&mut self, report: KernelReport, now: Instant) {
        match report {
            KernelReport::Applied(outcome) => self.handle_outcome(outcome, now),
            KernelReport::Attached(call, result) => self.attached(call, result, now),
            KernelReport::Dropped(more) => self.local.refusals.count_dropped(more),
            KernelReport::Refused { time, connections } => self.local.note_refused(&time, connections),
            KernelReport::Learned { mac, there } => self.peers.network.learned(mac, there, now),
        }
        self.end_turn(now);
    }

    /// Answers a call for which the kernel task has made a link, or has failed to.
    fn attached(&mut self, call: CallId, result: Result<(), String>, now: Instant) {
        if result.is_err() {
            self.observed.kernel_failure("attach");
        }
        match self.local.containers.attached(call, result, &mut self.peers.addresses, now) {
            Ok((answer, Some(key))) => {
                // The answer need not wait until the disk knows that it is connected: a restart reads that from the kernel.
                self.durability.note(now);
                self.defer(Output::Reply(call, Ok(answer)), Some(key), now);
            }
            answer => self.reply(call, answer.map(|(answer, _)| answer), now),
        }
    }

    /// Tells each part what concerns it of the kernel's state.
    fn handle_outcome(&mut self, mut outcome: Outcome, now: Instant) {
        for (part, problem) in outcome.problems.iter().filter(|(part, _)| part.is_ours()) {
            // Whenever the links are read, what has failed was tried again.
            if outcome.links.is_some() || !self.local.wishes.knows(problem) {
                self.observed.kernel_failure(part.name());
            }
        }
        if let Some(ready) = outcome.fastpath() {
            self.peers.network.carriers.handle_kernel(ready, now);
        }
        if let Some(card) = outcome.direct() {
            self.peers.network.carriers.handle_direct(card, now);
        }
        self.handle_other_interfaces(&outcome.others);
        self.local.lan.set_cards(outcome.cards.take(), outcome.problems.check(Part::Floating).err());
        let links = outcome.links.take();
        for (call, answer) in self.local.wishes.applied(outcome, || self.local.policies.resolved().caveats())
        {
            self.reply(call, answer, now);
        }
        if let Some(links) = links {
            self.local.containers.handle_links(&links, &mut self.peers.addresses, now);
        }
        self.log_ready(now);
    }

    /// Handles the interfaces that containers have besides ours. Policies are not in force until they hold there, too.
    pub fn handle_other_interfaces(&mut self, others: &OtherInterfaces) {
        self.local.set_other_interfaces(others);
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
                self.peers.addresses.end_saving(&mut self.peers.network.mesh, now);
                self.outputs.extend(self.durability.written().into_iter().map(|deferred| deferred.output));
            }
            Err(error) => self.refuse_unsaved(&error, now),
        }
        self.end_turn(now);
    }

    /// Refuses the calls that needed a change of the state which could not be written.
    fn refuse_unsaved(&mut self, error: &str, now: Instant) {
        tracing::error!(%error, "the state cannot be written: new containers are refused");
        let is_reply = |deferred: &Deferred| matches!(deferred.output, Output::Reply(..));
        for deferred in self.durability.failed(now, is_reply) {
            let Output::Reply(call, _) = deferred.output else { continue };
            let refusal = Err(ApiError::not_now(format!("the state cannot be written: {error}")));
            match deferred.attached {
                Some(key) => {
                    self.local.containers.detach(
                        |attachment| attachment.key == key,
                        &mut self.peers.addresses,
                        now,
                    );
                    self.local.wishes.answer_when_applied(call, Pending::Answer(refusal));
                }
                None => self.outputs.push_back(Output::Reply(call, refusal)),
            }
        }
    }

    /// Handles all timers that have expired.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.peers.network.handle_timeout(now);
        let unanswered = self.peers.pings.expired(&self.peers.network, now);
        self.reply_all(unanswered);
        self.end_turn(now);
    }

    /// Goes round until nothing changes any more. Then the daemon hears what kernel, name server and disk must have.
    fn end_turn(&mut self, now: Instant) {
        loop {
            self.follow_network(now);
            for call in self.waiting.take() {
                self.attempt(call, now);
            }
            let has_advanced = self.peers.addresses.advance(&mut self.peers.network, now);
            self.follow_changes(now);
            if self.local.follow_lan(&mut self.peers, &mut self.outputs, now) || has_advanced {
                self.log_ready(now);
                continue;
            }
            self.local.refusals.tell(&mut self.peers.network.mesh, now);
            if self.durability.is_saved() {
                self.peers.addresses.publish_saved(&mut self.peers.network.mesh, now);
            }
            if !self.peers.network.mesh.send_facts(now) {
                break;
            }
        }
        self.local.distribute(&mut self.peers.network, &mut self.outputs);
        if self.durability.poll_write(now) {
            self.peers.addresses.begin_saving();
            self.outputs.push_back(Output::Persist);
        }
    }

    /// Tells the parts what has changed about the other routers.
    fn follow_network(&mut self, now: Instant) {
        let news = self.peers.network.advance(&mut self.outputs, now);
        if !news.peers.is_empty() || news.targets || news.caught_up {
            self.peers.addresses.peers_changed(&news.peers, news.caught_up, &self.peers.network.mesh, now);
        }
        self.local.lan.peers_changed(news.peers.iter().copied(), &self.peers.network.mesh);
        if news.statements {
            self.local.follow_statements(&mut self.peers, now);
        }
        // Peers may remember a higher incarnation than ours, if our state was lost or we were removed.
        let incarnation = self.peers.network.mesh.own_record().incarnation.0;
        if std::mem::replace(&mut self.observed.incarnation, incarnation) != incarnation || news.statements {
            self.durability.change();
        }
        self.peers.remove_overdue(&news.peers, now);
    }

    /// Tells disk, kernel, policies and the other routers what has changed about addresses and containers.
    fn follow_changes(&mut self, now: Instant) {
        let addresses =
            self.peers.addresses.allocator.as_mut().map(Allocator::take_changes).unwrap_or_default();
        self.local.containers.cut_off(addresses.conflicts);
        let has_changed = self.local.follow_containers(&mut self.peers.network, &mut self.outputs, now);
        if has_changed || addresses.must_save {
            self.durability.change();
        } else if addresses.may_save {
            self.durability.note(now);
        }
    }

    /// Answers a call: a success when the state that it depends on is on disk, and a refusal at once.
    fn reply(&mut self, call: CallId, result: Result<Response, ApiError>, now: Instant) {
        match result {
            Ok(response) => self.defer(Output::Reply(call, Ok(response)), None, now),
            Err(error) => self.outputs.push_back(Output::Reply(call, Err(error))),
        }
    }

    /// Answers calls that do not depend on the state.
    fn reply_all(&mut self, answers: Vec<(CallId, Result<Response, ApiError>)>) {
        self.outputs.extend(answers.into_iter().map(|(call, answer)| Output::Reply(call, answer)));
    }

    /// Releases an output when all changes so far are on disk.
    fn defer(&mut self, output: Output, attached: Option<LinkKey>, now: Instant) {
        self.follow_changes(now);
        if let Some(deferred) = self.durability.pass(Deferred { output, attached }) {
            self.outputs.push_back(deferred.output);
        }
    }

    /// Logs once that containers can be attached.
    fn log_ready(&mut self, now: Instant) {
        if !self.observed.logged_ready && self.overview(now).is_ready() {
            self.observed.logged_ready = true;
            let (nickname, bridge) = (&self.local.settings.nickname, &self.local.settings.kernel.bridge);
            tracing::info!(nickname, %bridge, "ready");
        }
    }

    /// Returns when [`Self::handle_timeout`] must be called.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let parts = [
            self.peers.network.poll_timeout(),
            self.peers.addresses.poll_timeout(),
            self.waiting.poll_timeout(),
            self.durability.poll_timeout(),
            self.peers.removals.poll_timeout(),
            self.peers.pings.poll_timeout(),
            self.local.refusals.poll_timeout(),
            self.local.lan.poll_timeout(),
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
            launched_with: self.peers.network.joining.launched_with.clone(),
            targets: self.targets().iter().map(ToString::to_string).collect(),
        };
        State {
            launch,
            ipam: self.peers.addresses.allocator.as_ref().map(Allocator::snapshot),
            attachments: self.local.containers.iter().cloned().collect(),
            host: self.local.containers.host().clone(),
            statements: self.peers.network.mesh.statements().iter().cloned().collect(),
            policies: Some(self.local.policies.saved()),
            floating: self.local.lan.kubernetes().clone(),
        }
    }

    /// Returns what this router was told to dial.
    #[must_use]
    pub fn targets(&self) -> Vec<Target> {
        self.peers.network.mesh.targets()
    }

    /// Returns the document of `weft status`.
    #[must_use]
    pub fn status(&self, now: Instant) -> Status {
        self.overview(now).status()
    }

    fn overview(&self, now: Instant) -> Overview<'_> {
        Overview::new(&self.peers, &self.local, &self.observed, self.durability.is_failing(), now)
    }

    /// Returns the records of all peers, for the next start. If they are lost, the peers send them again.
    #[must_use]
    pub fn directory(&self) -> Vec<u8> {
        self.peers.network.mesh.directory()
    }

    /// Returns the desired links and firewall of this host.
    #[must_use]
    pub fn desired_host(&self) -> DesiredHost {
        self.local.desired_host()
    }
}

#[cfg(test)]
mod tests;
