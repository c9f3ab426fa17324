//! How news travels: ours is published, that of others arrives, and a repair fetches what was missed.
//!
//! The owner of a record sends each change to every peer of its site: directly if there is a session, otherwise in two copies
//! through others. Gateways pass it on to other sites. So each change costs each peer one message.
//!
//! The source of a relayed message writes the whole path into it. Relays decide nothing, so there can be no loops.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::Mesh;
use crate::connections::{Event, Sender};
use crate::directory::{Entry, Merge, Signed, Stamp};
use crate::event::{Connected, ConnectionId, Input, Output};
use crate::hello::{Introduction, RefusalCode};
use crate::peer::PeerName;
use crate::reachability::{RELAY_LIMIT, SILENT_AFTER, Step, needs_session};
use crate::record::NoSession;
use crate::repair::{BATCH, Progress};
use crate::statements::Statement;
use crate::target::Target;
use crate::wire::{Content, Hashes, Message, News, Relayed, Update};

/// Changes of the list of peers without a session often come in groups, and nobody waits for them.
const LIST_DELAY: Duration = Duration::from_secs(1);
/// A peer known only from its record is given this long to get a session before it is asked through others.
const DIAL_TIME: Duration = Duration::from_secs(3);
/// How many peers are told that a repair has changed something here.
const REPAIR_FANOUT: usize = 3;
/// A message with records is sent once they have about this many bytes.
const ENTRIES_SIZE: usize = 1 << 20;
/// What must not get lost is sent through this many relays at once.
const COPIES: usize = 2;

impl Mesh {
    /// Takes an inbound connection, or none if there are too many that have not proved who they are.
    pub fn accept(&mut self, connected: Connected, now: Instant) -> Option<ConnectionId> {
        let connection = if self.has_left() { None } else { self.connections.accept(connected, now) };
        self.advance(now);
        connection
    }

    /// Takes what the shell has to say.
    pub fn handle_input(&mut self, input: Input, now: Instant) {
        self.connections.handle_input(input, now);
        self.advance(now);
    }

    /// Does what is due.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.connections.handle_timeout(now);
        self.question_peers(now);
        self.begin_repair(now);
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
    pub(super) fn advance(&mut self, now: Instant) {
        self.handle_events(now);
        if self.has_left() {
            return;
        }
        let changed = self.reachability.update(&self.directory, now);
        self.outputs.extend(changed.into_iter().map(|peer| Output::ReachabilityChanged { peer }));
        self.publish_record(now);
        self.connections.dial(now);
        self.handle_events(now);
    }

    fn handle_events(&mut self, now: Instant) {
        while let Some(event) = self.connections.poll_event() {
            match event {
                Event::Message(from, _) if !self.connections.is_open(from.connection) => {}
                Event::Message(from, message) => self.take_message(from, message, now),
                Event::Introduced(connection, who) => self.introduced(connection, *who, now),
                Event::Opened(session, local) => self.opened(session, local, now),
                Event::Behind(connection) => self.help_to_catch_up(connection),
                Event::Output(output) => self.report(output, now),
            }
        }
    }

    fn take_message(&mut self, from: Sender, message: Message, now: Instant) {
        match message {
            Message::News(news) => self.take_news(from, news, now),
            Message::Relayed(relayed) => self.take_relayed(from, relayed, now),
            Message::Want(names) => self.give(from.connection, &names),
            Message::Compare(theirs) => self.compare(from, theirs, now),
            Message::Summary(summary) => self.take_summary(from, summary, now),
            Message::Repaired(theirs) if theirs != self.hashes() => self.repair.prefer(from.peer, now),
            Message::Repaired(_) | Message::Ping(_) | Message::Pong(_) => {}
            Message::Introduction(_) | Message::Refused(_) => self.connections.counters.unreadable += 1,
        }
    }

    fn take_news(&mut self, from: Sender, news: News, now: Instant) {
        match news {
            News::Entries(entries) => self.take_entries(from, entries, now),
            News::Update(update) => self.take_update(from, update, now),
            News::Statements(statements) => self.take_statements(statements, false, now),
        }
    }

    /// Takes whole records and removals. A repair may have asked for them.
    fn take_entries(&mut self, from: Sender, entries: Vec<Entry>, now: Instant) {
        let names: Vec<_> = entries.iter().map(Entry::name).collect();
        let mut changed = false;
        for entry in entries {
            changed |= self.take_entry(from, entry, now);
        }
        let progress = self.repair.entries(from.peer, &names, changed, self.connections.entropy(), now);
        self.go_on_with_repair(from, progress);
    }

    /// Keeps a record or a removal if it is new and its signature is good. Returns whether it was kept.
    fn take_entry(&mut self, from: Sender, entry: Entry, now: Instant) -> bool {
        if self.objects_to(from, &entry, now) {
            return false;
        }
        let (name, origin, incarnation) = (entry.name(), entry.origin(), entry.stamp().incarnation);
        let restarted = self.directory.stamp(name).is_none_or(|known| known.incarnation < incarnation);
        let (places, copy) = (self.places(name), self.is_gateway().then(|| entry.clone()));
        let merged = self.directory.merge(entry);
        self.connections.counters.records_refused += u64::from(merged == Merge::Refused);
        if merged != Merge::Newer {
            return false;
        }
        if let Some(entry) = copy {
            self.pass_on(origin, from.elsewhere, News::Entries(vec![entry]), now);
        }
        match self.directory.record(name) {
            Some(record) => {
                self.outputs.push_back(Output::RecordChanged { peer: name });
                self.connections.confirm(name, record.boot);
                self.seek_session(name, restarted, now);
            }
            None => self.forget_peer(name, &places, now),
        }
        true
    }

    /// Whether an entry must not be kept, whoever has signed it: it is about ourselves, removes a peer that runs, is older than its
    /// sender should know, or belongs to a router that the operator has not admitted. Does what is needed in each case.
    fn objects_to(&mut self, from: Sender, entry: &Entry, now: Instant) -> bool {
        let name = entry.name();
        if name == self.me {
            self.raise_incarnation(entry, now);
            return true;
        }
        if entry.origin() != name && self.directory.record(name).is_some() && !self.may_be_removed(name, now)
        {
            return true; // A later repair brings the removal again.
        }
        let known = self.directory.entry(name);
        if name == from.peer && known.is_some_and(|known| known != entry && known.stamp() >= entry.stamp()) {
            self.give(from.connection, &[name]); // Its owner has forgotten something, and must raise its incarnation.
            return true;
        }
        let is_stranger = !self.statements.admits(entry.signing_key());
        self.connections.counters.records_refused += u64::from(is_stranger);
        is_stranger
    }

    /// Applies changes to a record. If the result is not what its owner has signed, the whole record is asked for.
    fn take_update(&mut self, from: Sender, update: Update, now: Instant) {
        let owner = update.owner;
        let stamp = Stamp { incarnation: update.incarnation, removed: false, version: update.version };
        if owner == self.me || self.directory.stamp(owner) >= Some(stamp) {
            return;
        }
        let base = self.directory.record(owner).filter(|record| record.version == update.base);
        let changed = base.cloned().map(|mut record| {
            update.changes.iter().for_each(|(key, value)| record.facts.change(key.clone(), value.clone()));
            record.version = update.version;
            Entry::Record(Signed { record, signature: update.signature })
        });
        if changed.is_none_or(|entry| self.directory.merge(entry) != Merge::Newer) {
            return self.connections.send(from.connection, &Message::Want(vec![owner]));
        }
        self.reachability.mark(owner);
        self.outputs.push_back(Output::RecordChanged { peer: owner });
        if self.is_gateway() {
            self.pass_on(owner, from.elsewhere, News::Update(update), now);
        }
    }

    /// Lets a router in, unless the operator objects.
    fn introduced(&mut self, connection: ConnectionId, mut introduction: Introduction, now: Instant) {
        self.take_statements(introduction.admission.take().into_iter().collect(), true, now);
        match self.statements.objection(introduction.signing_key()) {
            Some(text) if introduction.name() != self.me => {
                self.connections.refuse(connection, RefusalCode::NotAdmitted, text, now);
            }
            Some(_) | None => self.connections.judge(connection, introduction, now),
        }
    }

    /// Each end of a new session sends its own record first.
    fn opened(&mut self, session: Sender, local: Option<SocketAddr>, now: Instant) {
        if let Some(local) = local {
            self.own.seen_at(local, now);
        }
        self.publish_record(now);
        self.give(session.connection, &[self.me]);
        if let Some(record) = self.directory.record(session.peer) {
            self.connections.confirm(session.peer, record.boot);
        }
    }

    /// Passes on an output of the connections, and notes which peers have a session.
    fn report(&mut self, output: Output, now: Instant) {
        if let Output::Established { peer, .. } = output {
            self.established(peer, now);
        } else if let Output::Lost { peer, .. } = output {
            self.lost(peer, now);
        }
        self.outputs.push_back(output);
    }

    fn established(&mut self, peer: PeerName, now: Instant) {
        if self.reachability.set_session(peer, true) {
            self.stop_questioning(peer, now);
            self.load.count(now);
            self.repair.prefer(peer, now);
        }
    }

    fn lost(&mut self, peer: PeerName, now: Instant) {
        self.reachability.set_session(peer, false);
        if self.directory.record(peer).is_some() {
            self.reachability.relayed.watch(peer, now);
        }
    }

    /// A peer may have missed messages: it gets our record, and our hashes to compare with.
    fn help_to_catch_up(&mut self, connection: ConnectionId) {
        self.give(connection, &[self.me]);
        self.connections.send(connection, &Message::Repaired(self.hashes()));
    }

    /// Looks for a peer whose record is known: it is dialled, and asked through others if it gets no session.
    pub(super) fn seek_session(&mut self, peer: PeerName, restarted: bool, now: Instant) {
        self.reachability.mark(peer);
        if !needs_session(&self.directory, self.me, peer) || self.has_session(peer) {
            return;
        }
        let has_connected = self.connections.session(peer).is_some();
        if restarted && !has_connected {
            self.load.count(now);
        }
        let is_dialled = has_connected || self.connections.discover(peer, &self.places(peer), restarted, now);
        self.reachability.relayed.watch(peer, if is_dialled { now + DIAL_TIME } else { now });
    }

    /// Where a peer can be dialled from here: over TCP in our own site, and over QUIC in another.
    pub(super) fn places(&self, peer: PeerName) -> Vec<Target> {
        let Some(record) = self.directory.record(peer) else { return Vec::new() };
        let place = |address: SocketAddr| match record.gateway {
            Some(port) if record.site != self.own.record.site => {
                Target::quic(SocketAddr::new(address.ip(), port))
            }
            Some(_) | None => Target::tcp(address),
        };
        record.addresses().into_iter().map(place).collect()
    }

    /// Drops everything that belongs to a removed peer.
    pub(super) fn forget_peer(&mut self, peer: PeerName, places: &[Target], now: Instant) {
        self.connections.forget_peer(peer, places, now);
        self.stop_questioning(peer, now);
        self.reachability.mark(peer);
        self.outputs.push_back(Output::Removed { peer });
    }

    /// Somebody remembers a newer record of ours, or our removal. Only we can have signed it, so we raise our incarnation.
    fn raise_incarnation(&mut self, entry: &Entry, now: Instant) {
        let (ours, theirs) = (self.directory.entry(self.me), entry.stamp());
        let is_newer = ours.is_some_and(|ours| ours != entry && ours.stamp() <= theirs);
        if is_newer && theirs.incarnation >= self.own.record.incarnation && self.directory.is_valid(entry) {
            // Only a copy of this machine would use our key again so soon.
            self.connections.counters.clones += u64::from(self.own.raise_above(theirs.incarnation, now));
            self.connections.counters.incarnation_raised += 1;
        }
    }

    /// Keeps the statements that are new.
    fn take_statements(&mut self, statements: Vec<Statement>, is_first: bool, now: Instant) {
        let mut new = Vec::new();
        for statement in statements {
            match self.statements.merge(&statement) {
                Merge::Newer => new.push(statement),
                Merge::Known => {}
                Merge::Refused => {
                    self.connections.counters.records_refused += 1;
                    break; // Each signature costs time, and who sends a forged one sends more.
                }
            }
        }
        if !new.is_empty() {
            self.repair.note_change();
            self.pass_on_statements(new, is_first, now);
        }
    }

    /// Obeys new statements. The first router that has them tells its site, and every gateway tells all its peers.
    pub(super) fn pass_on_statements(&mut self, new: Vec<Statement>, is_first: bool, now: Instant) {
        if is_first || self.is_gateway() {
            self.send_news(News::Statements(new), |_| true, true);
        }
        self.obey_operator(now);
        self.outputs.push_back(Output::StatementsChanged);
    }

    /// Forgets the routers that the operator has not admitted, and shows our own admission to the others.
    pub(super) fn obey_operator(&mut self, now: Instant) {
        self.connections.introduction_mut().admission =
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
        if self.own.due().is_none_or(|due| due > now) {
            return;
        }
        self.own
            .record
            .facts
            .set_all(self.reachability.relayed.listed().into_iter().map(|peer| (peer, NoSession)));
        let Some(news) = self.own.publish(&mut self.directory, self.connections.identity()) else { return };
        // The pause between records begins only when a peer gets one. So the first that anybody gets after a start is complete.
        if self.connections.sessions().next().is_some() {
            self.own.sent(now);
            self.pass_on(self.me, true, news, now);
        }
    }

    fn is_gateway(&self) -> bool {
        self.own.record.gateway.is_some()
    }

    /// Sends news of `origin` to the sites that get it from this router, and with `to_our_site` to all peers here.
    pub(super) fn pass_on(&mut self, origin: PeerName, to_our_site: bool, news: News, now: Instant) {
        let gateways = self.reachability.next_gateways(&self.directory, origin, now);
        let chosen = |to: &Sender| if to.elsewhere { gateways.contains(&to.peer) } else { to_our_site };
        self.send_news(news, chosen, to_our_site);
    }

    fn send_news(&mut self, news: News, chosen: impl Fn(&Sender) -> bool, also_relayed: bool) {
        if also_relayed {
            for peer in self.reachability.relayed.answering() {
                self.relay(peer, &Content::News(news.clone()), COPIES, 0);
            }
        }
        self.connections.send_to_all(&Message::News(news), chosen);
    }

    /// Sends what is known of some routers.
    fn give(&mut self, connection: ConnectionId, names: &[PeerName]) {
        let (mut entries, mut size) = (Vec::new(), 0);
        for entry in names.iter().take(BATCH).filter_map(|name| self.directory.entry(*name)) {
            size += entry.size();
            entries.push(entry.clone());
            if size > ENTRIES_SIZE {
                self.connections
                    .send(connection, &Message::News(News::Entries(std::mem::take(&mut entries))));
                size = 0;
            }
        }
        self.connections.send(connection, &Message::News(News::Entries(entries)));
    }

    fn hashes(&self) -> Hashes {
        Hashes { directory: self.directory.hash(), statements: self.statements.hash() }
    }

    /// Begins a repair if one is due.
    fn begin_repair(&mut self, now: Instant) {
        if now < self.repair.due() {
            return;
        }
        let sessions: Vec<Sender> = self.connections.sessions().collect();
        if let Some(session) = self.repair.begin(&sessions, self.connections.entropy(), now) {
            self.connections.send(session.connection, &Message::Compare(self.hashes()));
        }
    }

    /// A peer begins a repair with us.
    fn compare(&mut self, from: Sender, theirs: Hashes, now: Instant) {
        let ours = self.hashes();
        if theirs != ours {
            self.repair.prefer_in_return(from.peer, theirs, now);
        }
        if theirs.statements != ours.statements {
            let all = self.statements.iter().cloned().collect();
            self.connections.send(from.connection, &Message::News(News::Statements(all)));
        }
        let summary = if theirs.directory == ours.directory { Vec::new() } else { self.directory.summary() };
        self.connections.send(from.connection, &Message::Summary(summary));
    }

    /// A peer has answered our repair with all that it has.
    fn take_summary(&mut self, from: Sender, summary: Vec<(PeerName, Stamp)>, now: Instant) {
        let outdated = self.directory.outdated(summary);
        let progress = self.repair.summary(from.peer, outdated, self.connections.entropy(), now);
        self.go_on_with_repair(from, progress);
    }

    fn go_on_with_repair(&mut self, with: Sender, progress: Progress) {
        match progress {
            Progress::Wait => {}
            Progress::Fetch(names) => self.connections.send(with.connection, &Message::Want(names)),
            Progress::Done { changed, is_first } => {
                self.outputs.extend(is_first.then_some(Output::CaughtUp));
                if changed {
                    self.announce_repair();
                }
            }
        }
    }

    /// Tells some peers that a repair changed something here, so that they need not wait for their own.
    fn announce_repair(&mut self) {
        let mut peers: Vec<_> = self.connections.sessions().map(|session| session.connection).collect();
        for _ in 0..REPAIR_FANOUT {
            let Some(connection) = self.connections.entropy().pick(&peers) else { return };
            peers.retain(|other| *other != connection);
            self.connections.send(connection, &Message::Repaired(self.hashes()));
        }
    }

    /// Asks peers without a session whether they answer through others.
    fn question_peers(&mut self, now: Instant) {
        while let Some(step) = self.reachability.relayed.next_step(now) {
            match step {
                Step::Ask { peer, attempt } => {
                    if attempt == SILENT_AFTER {
                        self.own.publish_at(now + LIST_DELAY); // A gateway lists it now.
                    }
                    let copies = if self.reachability.relayed.answers(peer) { 1 } else { COPIES };
                    self.relay(peer, &Content::Question, copies, attempt.into());
                }
                Step::Gone(peer) => {
                    self.own.publish_at(now + LIST_DELAY);
                    self.reachability.mark(peer);
                }
            }
        }
    }

    fn stop_questioning(&mut self, peer: PeerName, now: Instant) {
        if self.reachability.relayed.forget(peer) {
            self.own.publish_at(now + LIST_DELAY);
        }
    }

    /// A peer without a session has answered.
    fn take_answer(&mut self, peer: PeerName, now: Instant) {
        match self.reachability.relayed.answered(peer, now) {
            Some(1) => {
                self.reachability.mark(peer);
                let own = self.directory.entry(self.me).cloned().into_iter().collect();
                self.relay(peer, &Content::News(News::Entries(own)), COPIES, 0); // It may have missed a change.
            }
            Some(2) => self.own.publish_at(now + LIST_DELAY),
            Some(_) | None => {}
        }
    }

    /// Sends copies of something to a peer without a session, each through other relays.
    fn relay(&mut self, to: PeerName, content: &Content, copies: usize, salt: u64) {
        let paths = self.reachability.message_paths(&self.directory, to, salt).take(copies);
        for relays in paths.collect::<Vec<_>>() {
            let path = [&[self.me], relays.as_slice(), &[to]].concat();
            self.forward(Relayed { path, at: 0, content: content.clone() });
        }
    }

    /// Sends a relayed message to the next peer on its path.
    fn forward(&mut self, mut relayed: Relayed) {
        relayed.at += 1;
        match relayed.path.get(usize::from(relayed.at)).and_then(|next| self.connections.session(*next)) {
            Some(next) => self.connections.send(next.connection, &Message::Relayed(relayed)),
            None => self.connections.counters.unroutable += 1,
        }
    }

    /// A relayed message has arrived: for us, or to be passed on.
    fn take_relayed(&mut self, from: Sender, relayed: Relayed, now: Instant) {
        let (path, at) = (&relayed.path, usize::from(relayed.at));
        let is_honest = at.checked_sub(1).and_then(|before| path.get(before)) == Some(&from.peer);
        if path.len() > RELAY_LIMIT + 2 || path.get(at) != Some(&self.me) || !is_honest {
            self.connections.counters.unroutable += 1;
            return;
        }
        if at + 1 < path.len() {
            return self.forward(relayed);
        }
        match relayed.content {
            Content::Question => {
                let path = path.iter().rev().copied().collect();
                self.forward(Relayed { path, at: 0, content: Content::Answer });
            }
            Content::Answer => self.take_answer(path[0], now),
            Content::News(news) => self.take_news(from, news, now),
        }
    }
}
