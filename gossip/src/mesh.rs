//! The mesh: what a router drives, and asks about its peers.
//!
//! Feed it each [`Input`] (and each inbound connection through [`Mesh::accept`]), call [`Mesh::handle_timeout`] when
//! [`Mesh::poll_timeout`] says so, and after every call take all of [`Mesh::poll_output`]. It reads no clock, opens no
//! socket and never calls back.
//!
//! | part | what it knows |
//! |---|---|
//! | `Connections`, `Connector` | the session with each peer; whom to dial, and the handshakes in progress |
//! | `Directory`, `Statements` | the newest record of each router, and what is stated about the whole cluster |
//! | `OwnRecord` | our own facts, and when they are published |
//! | `Reachability` | who can be reached, and through whom |
//! | `Repair` | when to compare with whom, and what is still to be fetched |
//!
//! The owner of a record sends each change to every peer of its site: directly if there is a session, otherwise in two copies
//! through others. Gateways pass it on to other sites. So each change costs each peer one message. A record arrives whole
//! (`take_record`) or as an update (`take_update`), directly or relayed. If the directory keeps it, `record_changed` follows.
//!
//! This file has first what drives the mesh, in the order in which news travels, and then what the application asks and tells it.

mod config;

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

pub use config::{Counters, MeshConfig};

use crate::connections::{ConnectionView, Connections, Connector, Event, SessionHandle};
use crate::directory::{Directory, Entry, Merge, Signed, Stamp};
use crate::event::{Connected, ConnectionId, Input, Output};
use crate::facts::{Fact, Facts};
use crate::hello::{Cluster, Hello, Introduction};
use crate::identity::Entropy;
use crate::load::Load;
use crate::own_record::OwnRecord;
use crate::peer::PeerName;
use crate::reachability::Reachability;
use crate::record::Record;
use crate::repair::{Known, Repair, give};
use crate::session::Credentials;
use crate::statements::{Statement, Statements};
use crate::target::Target;
use crate::wire::{Content, Hashes, Message, News, Relayed, Update};

/// A peer known only from its record is given this long to get a session before it is asked through others.
const DIAL_TIME: Duration = Duration::from_secs(3);

/// The mesh as one router sees it.
pub struct Mesh {
    me: PeerName,
    connections: Connections,
    directory: Directory,
    statements: Statements,
    own: OwnRecord,
    reachability: Reachability,
    repair: Repair,
    load: Load,
    outputs: VecDeque<Output>,
}

impl Mesh {
    /// Makes the mesh of one router; it begins to dial its targets with the first output.
    pub fn new(config: MeshConfig, entropy: Entropy, now: Instant) -> Self {
        Self::speaking(Hello::OURS, config, entropy, now)
    }

    /// A mesh that speaks other versions of the protocol than this build usually does.
    pub(crate) fn speaking(hello: Hello, config: MeshConfig, entropy: Entropy, now: Instant) -> Self {
        let mut directory = Directory::new(config.identity.scheme());
        directory.load(&config.directory);
        let own = OwnRecord::new(&config, &mut directory);
        let introduction = Introduction::new(&config.identity, &own.record, config.listen_port);
        let statements = Statements::new(config.identity.scheme(), config.operator, config.statements);
        let credentials = Credentials { identity: config.identity, psk: config.psk, hello, introduction };
        let mut mesh = Self {
            me: own.record.name,
            connections: Connections::new(Connector::new(credentials, config.discovery, entropy)),
            directory,
            statements,
            reachability: Reachability::new(&own.record),
            own,
            repair: Repair::new(now),
            load: Load::default(),
            outputs: VecDeque::new(),
        };
        mesh.obey_operator(now);
        for peer in mesh.records().map(|record| record.name).collect::<Vec<_>>() {
            mesh.reachability.mark(peer);
            mesh.seek_session(peer, false, now);
        }
        mesh.add_targets(config.targets, now);
        mesh
    }

    /// Takes an inbound connection, or none if there are too many that have not proved who they are.
    pub fn accept(&mut self, connected: Connected, now: Instant) -> Option<ConnectionId> {
        let connection = if self.has_left() { None } else { self.connections.accept(connected, now) };
        self.advance(now);
        connection
    }

    /// Takes what has happened on a connection.
    pub fn handle_input(&mut self, input: Input, now: Instant) {
        self.connections.handle_input(input, now);
        self.advance(now);
    }

    /// Does what is due.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.connections.handle_timeout(now);
        self.reachability.question_peers(&self.directory, &mut self.connections, now);
        self.repair.handle_timeout(self.hashes(), &mut self.connections, now);
        self.advance(now);
    }

    /// When `handle_timeout` wants to be called.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let repair = self.connections.sessions().next().map(|_| self.repair.due());
        let due = [self.connections.due(), self.own.due(), self.reachability.relayed.due(), repair];
        due.into_iter().flatten().min().filter(|_| !self.has_left())
    }

    /// The next thing the mesh wants done or has to report.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Ends each call from outside: handles what the connections report, publishes our record, and dials whom it is time to dial.
    fn advance(&mut self, now: Instant) {
        self.handle_events(now);
        if self.has_left() {
            return;
        }
        self.reachability.update(&self.directory, &mut self.outputs, now);
        self.publish_record(now);
        self.connections.dial(now);
        self.handle_events(now); // What was sent and dialled just now becomes outputs.
    }

    fn handle_events(&mut self, now: Instant) {
        while let Some(event) = self.connections.reports.events.pop_front() {
            match event {
                Event::Message(from, _) if !self.connections.is_open(from.connection) => {}
                Event::Message(from, Message::News(news)) => self.take_news(from, news, now),
                Event::Message(from, Message::Relayed(relayed)) => self.take_relayed(from, relayed, now),
                Event::Message(from, message) => self.take_repair_message(from, message, now),
                Event::Introduced(connection, who) => self.introduced(connection, *who, now),
                Event::Opened(session, local) => self.opened(session, local, now),
                Event::Behind(connection) => self.help_to_catch_up(connection),
                Event::Gained(peer) => self.session_began(peer, now),
                Event::Lost(peer) => self.reachability.session_ended(&self.directory, peer, now),
                Event::Output(output) => self.outputs.push_back(output),
            }
        }
    }

    /// A relayed message has arrived: to be passed on, or for us.
    fn take_relayed(&mut self, from: SessionHandle, relayed: Relayed, now: Instant) {
        match relayed.content {
            _ if !relayed.is_hop(from.peer, self.me) => self.connections.reports.counters.unroutable += 1,
            _ if usize::from(relayed.at) + 1 < relayed.path.len() => self.connections.forward(relayed),
            Content::News(news) => self.take_news(from, news, now),
            Content::Question => self.connections.forward(relayed.answer()),
            Content::Answer => {
                self.reachability.take_answer(&self.directory, relayed.path[0], &mut self.connections, now)
            }
        }
    }

    fn take_news(&mut self, from: SessionHandle, news: News, now: Instant) {
        match news {
            News::Entries(entries) => self.take_entries(from, entries, now),
            News::Update(update) => self.take_update(from, update, now),
            News::Statements(statements) => self.take_statements(statements, false, now),
        }
    }

    /// Takes whole records and removals. A repair may have asked for them.
    fn take_entries(&mut self, from: SessionHandle, entries: Vec<Entry>, now: Instant) {
        let names: Vec<_> = entries.iter().map(Entry::name).collect();
        let before = self.hashes();
        for entry in entries {
            match entry {
                _ if !self.is_new(entry.name(), entry.stamp()) => self.notice_lost_state(from, &entry, now),
                Entry::Record(signed) => self.take_record(from, signed, now),
                Entry::Removed(_) => self.take_removal(from, entry, now),
            }
        }
        self.repair.handle_entries(from, &names, [before, self.hashes()], &mut self.connections, now);
    }

    /// Takes a new record that has come whole. Its owner may be new here, or may have restarted.
    fn take_record(&mut self, from: SessionHandle, signed: Signed, now: Instant) {
        let Record { name, incarnation, boot, .. } = signed.record;
        let restarted = self.directory.stamp(name).is_none_or(|known| known.incarnation < incarnation);
        if self.keep_entry(Entry::Record(signed.clone())) {
            self.record_changed(from, name, News::Entries(vec![Entry::Record(signed)]), now);
            self.connections.confirm(name, boot);
            self.seek_session(name, restarted, now);
        }
    }

    /// Makes the whole record from an update. If the version before is missing or the signature is wrong, the sender is asked for
    /// the whole. That does not count as a refused record, because the update may only have the wrong base.
    fn take_update(&mut self, from: SessionHandle, update: Update, now: Instant) {
        let owner = update.owner;
        if !self.is_new(owner, Stamp::of_record(update.incarnation, update.version)) {
            return;
        }
        match self.directory.apply(&update).map(|signed| self.merge(Entry::Record(signed))) {
            Some(Merge::Newer) => self.record_changed(from, owner, News::Update(update), now),
            Some(_) | None => self.connections.send(from.connection, &Message::Want(vec![owner])),
        }
    }

    fn is_new(&self, peer: PeerName, stamp: Stamp) -> bool {
        peer != self.me && self.directory.lacks(peer, stamp)
    }

    /// Offers an entry that has come whole to the directory, and returns whether it was kept.
    fn keep_entry(&mut self, entry: Entry) -> bool {
        let merged = self.merge(entry);
        self.connections.reports.counters.records_refused += u64::from(merged == Merge::Refused);
        merged == Merge::Newer
    }

    /// Keeps an entry if its owner is admitted and has signed it.
    fn merge(&mut self, entry: Entry) -> Merge {
        if self.statements.admits(entry.signing_key()) { self.directory.merge(entry) } else { Merge::Refused }
    }

    /// Reports that the directory has a new record of a peer. A gateway passes on the news that has brought it.
    fn record_changed(&mut self, from: SessionHandle, peer: PeerName, news: News, now: Instant) {
        self.reachability.mark(peer);
        self.outputs.push_back(Output::RecordChanged { peer });
        if self.is_gateway() {
            self.pass_on(peer, from.elsewhere, news, now);
        }
    }

    /// Sends news of `origin` to the sites that get it from this router, and with `to_our_site` to all peers here.
    fn pass_on(&mut self, origin: PeerName, to_our_site: bool, news: News, now: Instant) {
        let gateways = self.reachability.next_gateways(&self.directory, origin, now);
        if to_our_site {
            self.reachability.relay_to_all(&self.directory, &news, &mut self.connections);
        }
        let chosen =
            |to: &SessionHandle| if to.elsewhere { gateways.contains(&to.peer) } else { to_our_site };
        self.connections.send_to_all(&Message::News(news), chosen);
    }

    /// Looks for a peer whose record is known: it is dialled, and asked through others if it gets no session.
    fn seek_session(&mut self, peer: PeerName, restarted: bool, now: Instant) {
        let Some(record) = self.reachability.lacking_session(&self.directory, peer) else { return };
        let has_connected = self.connections.session(peer).is_some();
        if restarted && !has_connected {
            self.load.count(now);
        }
        let is_dialled = has_connected || self.connections.connector.discover(record, restarted, now);
        self.reachability.relayed.watch(peer, if is_dialled { now + DIAL_TIME } else { now });
    }

    /// Takes a new removal, unless the peer runs and must not be removed by others. A later repair then brings it again.
    fn take_removal(&mut self, from: SessionHandle, removal: Entry, now: Instant) {
        let (name, origin, places) = (removal.name(), removal.origin(), self.places(removal.name()));
        let is_allowed =
            origin == name || self.directory.record(name).is_none() || self.may_be_removed(name, now);
        if is_allowed && self.keep_entry(removal.clone()) {
            if self.is_gateway() {
                self.pass_on(origin, from.elsewhere, News::Entries(vec![removal]), now);
            }
            self.forget_peer(name, &places, now);
        }
    }

    /// An entry that is not new may show that this router or the sender has lost its state, and must raise its incarnation.
    fn notice_lost_state(&mut self, from: SessionHandle, entry: &Entry, now: Instant) {
        if entry.name() == self.me {
            self.own.outdo(entry, &self.directory, &mut self.connections.reports.counters, now);
        } else if entry.name() == from.peer && self.directory.entry(from.peer) != Some(entry) {
            give(&self.directory, &[from.peer], from.connection, &mut self.connections);
        }
    }

    fn places(&self, peer: PeerName) -> Vec<Target> {
        self.directory.record(peer).map(|record| record.places(&self.own.record.site)).unwrap_or_default()
    }

    /// Drops everything that belongs to a removed peer, which could be dialled at these places.
    fn forget_peer(&mut self, peer: PeerName, places: &[Target], now: Instant) {
        self.connections.forget_peer(peer, places, now);
        self.reachability.stop_questioning(peer);
        self.outputs.push_back(Output::Removed { peer });
    }

    fn take_statements(&mut self, statements: Vec<Statement>, is_first: bool, now: Instant) {
        let (new, was_refused) = self.statements.merge_all(statements);
        self.connections.reports.counters.records_refused += u64::from(was_refused);
        if !new.is_empty() {
            self.repair.note_change();
            self.pass_on_statements(new, is_first, now);
        }
    }

    /// Obeys new statements. The first router that has them tells its site, and every gateway tells all its peers.
    fn pass_on_statements(&mut self, new: Vec<Statement>, is_first: bool, now: Instant) {
        if is_first || self.is_gateway() {
            let news = News::Statements(new);
            self.reachability.relay_to_all(&self.directory, &news, &mut self.connections);
            self.connections.send_to_all(&Message::News(news), |_| true);
        }
        self.obey_operator(now);
        self.outputs.push_back(Output::StatementsChanged);
    }

    /// Forgets the routers that the operator has not admitted, and shows our own admission to the others.
    fn obey_operator(&mut self, now: Instant) {
        self.connections.connector.introduction_mut().admission =
            self.statements.admission(&self.own.record.signing_key);
        let strangers = self.directory.entries().filter(|entry| !self.statements.admits(entry.signing_key()));
        for peer in strangers.map(Entry::name).filter(|peer| *peer != self.me).collect::<Vec<_>>() {
            let places = self.places(peer);
            self.directory.forget(peer);
            self.forget_peer(peer, &places, now);
        }
    }

    /// Publishes what has changed in our record, if it is time to.
    fn publish_record(&mut self, now: Instant) {
        let Some(news) = self.own.publish(&mut self.directory, &mut self.reachability.relayed, now) else {
            return;
        };
        // A new version of our record waits a moment after the last that was sent. Without a session none is sent, so none waits.
        if self.connections.sessions().next().is_some() {
            self.own.sent(now);
            self.pass_on(self.me, true, news, now);
        }
    }

    /// A router has proved who it is. It may bring the statement that admits it.
    fn introduced(&mut self, connection: ConnectionId, mut who: Introduction, now: Instant) {
        self.take_statements(who.admission.take().into_iter().collect(), true, now);
        let objection = self.statements.objection(who.signing_key());
        self.connections.judge(connection, who, objection, now);
    }

    /// Each end of a new session sends its own record first.
    fn opened(&mut self, session: SessionHandle, local: Option<SocketAddr>, now: Instant) {
        if let Some(local) = local {
            self.own.seen_at(local, now);
        }
        self.publish_record(now);
        give(&self.directory, &[self.me], session.connection, &mut self.connections);
        if let Some(record) = self.directory.record(session.peer) {
            self.connections.confirm(session.peer, record.boot);
        }
    }

    /// A peer that had no session has one now. It may know what we lack, so the next repair compares with it.
    fn session_began(&mut self, peer: PeerName, now: Instant) {
        self.reachability.session_began(peer);
        self.load.count(now);
        self.repair.prefer(peer, now);
    }

    /// A peer may have missed messages: it gets our record, and our hashes to compare with.
    fn help_to_catch_up(&mut self, connection: ConnectionId) {
        give(&self.directory, &[self.me], connection, &mut self.connections);
        self.connections.send(connection, &Message::Repaired(self.hashes()));
    }

    fn take_repair_message(&mut self, from: SessionHandle, message: Message, now: Instant) {
        let known = Known { directory: &self.directory, statements: &self.statements };
        self.repair.handle_message(from, message, known, &mut self.connections, now);
    }

    fn hashes(&self) -> Hashes {
        Known { directory: &self.directory, statements: &self.statements }.hashes()
    }

    fn is_gateway(&self) -> bool {
        self.own.record.gateway.is_some()
    }

    /// Adds targets and dials them now; those that are there already are dialled now instead of later.
    pub fn add_targets(&mut self, targets: Vec<Target>, now: Instant) {
        targets.into_iter().for_each(|target| self.connections.connector.dialer.add_target(target, now));
        self.advance(now);
    }

    /// Drops targets; sessions stay until they end.
    pub fn forget_targets(&mut self, targets: &[Target], now: Instant) {
        targets.iter().for_each(|target| self.connections.forget_target(target, now));
        self.advance(now);
    }

    /// The list of targets.
    pub fn targets(&self) -> Vec<Target> {
        self.connections.connector.dialer.targets()
    }

    /// All sessions, and everything that is being dialled or waits to be dialled.
    pub fn connections(&self) -> impl Iterator<Item = ConnectionView> {
        self.connections.views()
    }

    /// Our own name.
    pub fn name(&self) -> PeerName {
        self.me
    }

    /// Our own record, with the facts that were set last. Its incarnation is higher than that of the configuration if others remembered
    /// a higher one, after lost state or a removal. It should then be stored.
    pub fn own_record(&self) -> &Record {
        &self.own.record
    }

    /// What happened so far.
    pub fn counters(&self) -> &Counters {
        &self.connections.reports.counters
    }

    /// Tells all routers a fact about this one; `None` withdraws it. Facts that are set together are sent together, by
    /// [`Self::send_facts`] or the next timeout. All of them must stay below 1 MiB, or other routers refuse the record.
    pub fn set<F: Fact>(&mut self, id: &F::Id, fact: Option<&F>, now: Instant) {
        if self.own.record.facts.set(id, fact) {
            self.own.changed(now);
        }
    }

    /// Replaces all our facts of one kind.
    pub fn set_all<F: Fact>(&mut self, facts: impl IntoIterator<Item = (F::Id, F)>, now: Instant) {
        if self.own.record.facts.set_all(facts) {
            self.own.changed(now);
        }
    }

    /// Sends the facts that were set, unless others were sent a moment ago. Returns whether there are outputs to be polled.
    pub fn send_facts(&mut self, now: Instant) -> bool {
        self.advance(now);
        !self.outputs.is_empty()
    }

    /// The facts of a router, which may be this one.
    pub fn facts(&self, peer: PeerName) -> Option<&Facts> {
        let record = if peer == self.me { &self.own.record } else { self.directory.record(peer)? };
        Some(&record.facts)
    }

    /// The record of another router.
    pub fn record(&self, peer: PeerName) -> Option<&Record> {
        self.directory.record(peer).filter(|_| peer != self.me)
    }

    /// The records of all other routers.
    pub fn records(&self) -> impl Iterator<Item = &Record> + Clone {
        self.directory.records().filter(|record| record.name != self.me)
    }

    /// All records and removals, to be kept on disk. Losing them costs only a repair.
    pub fn directory(&self) -> Vec<u8> {
        self.directory.encode()
    }

    /// What is stated about the whole cluster.
    pub fn statements(&self) -> &Statements {
        &self.statements
    }

    /// Takes a statement about the cluster, and tells everybody.
    ///
    /// # Errors
    /// Why it has no effect, as a text for people.
    pub fn state(&mut self, statement: Statement, now: Instant) -> Result<(), &'static str> {
        if let Some(new) = self.statements.state(statement)? {
            self.pass_on_statements(vec![new], true, now);
        }
        self.advance(now);
        Ok(())
    }

    /// Sets the cluster of this router, once that has given out addresses. Routers of clusters that cannot be joined are
    /// refused from now on; sessions that exist stay.
    pub fn set_cluster(&mut self, cluster: Option<Cluster>) {
        self.connections.connector.introduction_mut().cluster = cluster;
    }

    /// Says whether a peer has a session with us or can be reached through others.
    pub fn reaches(&self, peer: PeerName) -> bool {
        self.reachability.reaches(peer)
    }

    /// Since when a peer cannot be reached; none if it can, or was not reached since the start.
    pub fn lost_since(&self, peer: PeerName) -> Option<Instant> {
        self.reachability.lost_since(peer)
    }

    /// How long a peer has not been reached, at most since its record has arrived.
    pub fn silent_for(&self, peer: PeerName, now: Instant) -> Duration {
        self.reachability.silent_for(peer, now)
    }

    /// Says whether two routers have a session with each other, as far as their records tell. One of them may be this one.
    pub fn connected(&self, one: PeerName, two: PeerName) -> bool {
        self.reachability.connected(&self.directory, one, two)
    }

    /// Says whether a peer has a session with us.
    pub fn has_session(&self, peer: PeerName) -> bool {
        self.reachability.has_session(peer)
    }

    /// The remote address of the session with a peer.
    pub fn session_address(&self, peer: PeerName) -> Option<SocketAddr> {
        self.connections.address(peer)
    }

    /// When something last arrived in the session with a peer.
    pub fn last_heard(&self, peer: PeerName) -> Option<Instant> {
        self.connections.heard(peer)
    }

    /// The peers that forward messages between this one and us; empty if it has a session with us, or cannot be reached.
    pub fn relays(&self, peer: PeerName) -> Vec<PeerName> {
        if self.has_session(peer) || !self.reaches(peer) {
            return Vec::new();
        }
        self.reachability.message_paths(&self.directory, peer, 0).next().unwrap_or_default()
    }

    /// Paths for frames through relays, the best first, over pairs of neighbours that are `usable`. No relay is in `avoid`, and none
    /// occurs twice.
    pub fn relay_paths(
        &self,
        to: PeerName,
        avoid: BTreeSet<PeerName>,
        usable: impl Fn(PeerName, PeerName) -> bool,
    ) -> impl Iterator<Item = Vec<PeerName>> {
        self.reachability.frame_paths(&self.directory, to, avoid, usable)
    }

    /// Asks a peer for a sign of life: if it does not answer soon, its session ends.
    pub fn verify(&mut self, peer: PeerName, now: Instant) {
        self.connections.verify(peer, self.patience(now), now);
        self.advance(now);
    }

    /// Notes that the router handles a timer now that was `due` then.
    pub fn note_delay(&mut self, due: Instant, now: Instant) {
        self.load.count_delay(due, now);
    }

    /// How much longer than usual peers may take to answer, because there is much to do. Mostly it is zero.
    pub fn patience(&self, now: Instant) -> Duration {
        self.load.patience(now)
    }

    /// Removes a peer from the mesh, for everybody. It can return only with a higher incarnation. Where there is an operator, this
    /// does nothing unless the peer has been silent for half a minute and most routers can be reached.
    pub fn remove(&mut self, peer: PeerName, now: Instant) {
        if peer == self.me || !self.may_be_removed(peer, now) {
            return;
        }
        let places = self.places(peer);
        if let Some(removal) = self.directory.remove(peer, &self.own.identity) {
            self.pass_on(self.me, true, News::Entries(vec![removal]), now);
            self.forget_peer(peer, &places, now);
        }
        self.advance(now);
    }

    /// Whether this router agrees that a peer is removed by another one. Without an operator, everybody who knows the secret is
    /// trusted. With one, neither a single router nor the smaller part of a divided cluster can remove a peer that runs.
    fn may_be_removed(&self, peer: PeerName, now: Instant) -> bool {
        !self.statements.has_operator() || self.reachability.is_lost_to_majority(&self.directory, peer, now)
    }

    /// The router that has removed a peer; the peer itself if it has left.
    pub fn remover(&self, peer: PeerName) -> Option<PeerName> {
        self.directory.entry(peer).filter(|entry| matches!(entry, Entry::Removed(_))).map(Entry::origin)
    }

    /// Leaves the mesh for good: tells everybody, and closes all connections. Nobody dials us afterwards.
    pub fn leave(&mut self, now: Instant) {
        if let Some(removal) = self.directory.remove(self.me, &self.own.identity) {
            self.pass_on(self.me, true, News::Entries(vec![removal]), now);
        }
        self.connections.close_all("this router left the mesh", now);
        self.advance(now);
    }

    fn has_left(&self) -> bool {
        self.directory.record(self.me).is_none()
    }
}

#[cfg(test)]
mod tests;
