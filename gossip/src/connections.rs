//! All connections of a router: they are dialled or accepted, become sessions, and end. Nothing here knows what messages mean.
//!
//! **Two sessions with one peer** come about when both dial each other at once, or when one end has lost a session that
//! the other still believes in. The newest is used as soon as it has answered a ping, and the peer with the lower name
//! closes the others. So both ends keep the same one, and none of them ever sees the peer lost.

mod admission;
mod door;
mod links;
mod view;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

#[cfg(feature = "io")]
pub(crate) use door::key as source_key;
pub use view::{ConnectionState, ConnectionView};

use crate::dialer::{Dialer, Key};
use crate::event::{Connected, ConnectionId, Input, Output};
use crate::hello::Introduction;
use crate::identity::{Entropy, Identity};
use crate::liveness::{Liveness, Verdict};
use crate::mesh::Counters;
use crate::peer::{BootId, PeerName};
use crate::session::{self, Credentials, Role, Session, SessionError};
use crate::target::Target;
use crate::wire::Message;
use door::Door;
use links::{Link, Links, Phase};

/// A session: who is at its other end, and where an answer goes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sender {
    pub(crate) peer: PeerName,
    pub(crate) connection: ConnectionId,
    /// Whether the peer is in another site.
    pub(crate) elsewhere: bool,
}

/// What the connections have to report, in order.
#[expect(clippy::large_enum_variant, reason = "nearly every event is a message")]
pub(crate) enum Event {
    /// For the shell or the application.
    Output(Output),
    /// The other side has proved who it is. Answer with [`Connections::judge`] or [`Connections::refuse`].
    Introduced(ConnectionId, Box<Introduction>),
    /// A session begins, at this address of ours. The peer needs our record.
    Opened(Sender, Option<SocketAddr>),
    /// The peer at this connection may have missed messages.
    Behind(ConnectionId),
    Message(Sender, Message),
}

/// A peer with at least one session.
struct Peer {
    boot: BootId,
    elsewhere: bool,
    /// Its sessions; the last one is used.
    connections: Vec<ConnectionId>,
    /// Whether its record has arrived.
    is_confirmed: bool,
    /// The session that was reported last.
    reported: Option<ConnectionId>,
}

/// All connections, and the attempts to make some.
pub(crate) struct Connections {
    me: PeerName,
    credentials: Arc<Credentials>,
    entropy: Entropy,
    /// Whether peers are dialled that the user has not named.
    discovery: bool,
    links: Links,
    door: Door,
    dialer: Dialer,
    peers: BTreeMap<PeerName, Peer>,
    /// Connections that use the identity of such a peer and wait for a decision.
    held: BTreeSet<(PeerName, ConnectionId)>,
    events: VecDeque<Event>,
    pub(crate) counters: Counters,
}

impl Connections {
    pub(crate) fn new(credentials: Credentials, discovery: bool, entropy: Entropy) -> Self {
        let me = credentials.identity.name();
        Self {
            me,
            credentials: Arc::new(credentials),
            entropy,
            discovery,
            links: Links::default(),
            door: Door::default(),
            dialer: Dialer::new(me),
            peers: BTreeMap::new(),
            held: BTreeSet::new(),
            events: VecDeque::new(),
            counters: Counters::default(),
        }
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.credentials.identity
    }

    pub(crate) fn entropy(&mut self) -> &mut Entropy {
        &mut self.entropy
    }

    /// What this router says about itself in new sessions.
    pub(crate) fn introduction_mut(&mut self) -> &mut Introduction {
        &mut Arc::make_mut(&mut self.credentials).introduction
    }

    pub(crate) fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    pub(crate) fn due(&self) -> Option<Instant> {
        self.links.due().into_iter().chain(self.dialer.due()).min()
    }

    fn output(&mut self, output: Output) {
        self.events.push_back(Event::Output(output));
    }

    /// The session that is used for each peer.
    pub(crate) fn sessions(&self) -> impl Iterator<Item = Sender> {
        self.peers.keys().filter_map(|peer| self.session(*peer))
    }

    pub(crate) fn session(&self, name: PeerName) -> Option<Sender> {
        let peer = self.peers.get(&name)?;
        Some(Sender { peer: name, connection: *peer.connections.last()?, elsewhere: peer.elsewhere })
    }

    fn all_sessions(&self, peer: PeerName) -> Vec<ConnectionId> {
        self.peers.get(&peer).map(|peer| peer.connections.clone()).unwrap_or_default()
    }

    /// The remote address of the session with a peer.
    pub(crate) fn address(&self, peer: PeerName) -> Option<SocketAddr> {
        self.links.get(self.session(peer)?.connection)?.remote()
    }

    /// When something last arrived in the session with a peer.
    pub(crate) fn heard(&self, peer: PeerName) -> Option<Instant> {
        Some(self.links.get(self.session(peer)?.connection)?.live()?.liveness.last_heard())
    }

    pub(crate) fn is_open(&self, connection: ConnectionId) -> bool {
        self.links.get(connection).is_some()
    }

    pub(crate) fn views(&self) -> impl Iterator<Item = ConnectionView> {
        view::all(&self.links, &self.dialer)
    }

    pub(crate) fn targets(&self) -> Vec<Target> {
        self.dialer.targets()
    }

    pub(crate) fn add_target(&mut self, target: Target, now: Instant) {
        self.dialer.add_target(target, now);
    }

    pub(crate) fn forget_target(&mut self, target: &Target, now: Instant) {
        if let Some(attempt) = self.dialer.drop_target(target) {
            self.end(attempt, "forgotten", now);
        }
    }

    /// Learns where a peer takes connections. Returns whether it will be dialled there.
    pub(crate) fn discover(
        &mut self,
        peer: PeerName,
        places: &[Target],
        restarted: bool,
        now: Instant,
    ) -> bool {
        if self.discovery {
            self.dialer.learn(peer, places, restarted, &mut self.entropy, now);
        }
        self.discovery && !places.is_empty()
    }

    /// Ends the sessions with a removed peer, and drops the targets that lead to it.
    pub(crate) fn forget_peer(&mut self, peer: PeerName, places: &[Target], now: Instant) {
        let reason = "removed from the mesh";
        for connection in self.all_sessions(peer) {
            self.end(connection, reason, now);
        }
        for attempt in self.dialer.forget_peer(peer, places) {
            self.end(attempt, reason, now);
        }
    }

    pub(crate) fn close_all(&mut self, reason: &str, now: Instant) {
        let all: Vec<_> = self.links.iter().map(|(connection, _)| connection).collect();
        all.into_iter().for_each(|connection| self.end(connection, reason, now));
    }

    /// Begins the dials that are due.
    pub(crate) fn dial(&mut self, now: Instant) {
        while let Some((key, target)) = self.dialer.next_dial(now) {
            let connection = self.links.insert(Link::dialing(key.clone(), now));
            self.dialer.started(&key, connection, now);
            self.output(Output::Dial { connection, target });
        }
    }

    /// Asks a peer for a sign of life, which may be late by `patience`.
    pub(crate) fn verify(&mut self, peer: PeerName, patience: Duration, now: Instant) {
        for connection in self.all_sessions(peer) {
            // Only the answer to the last question counts, and a slow peer would never catch up with new ones.
            if self.links.live_mut(connection).is_some_and(|live| !live.liveness.is_doubted()) {
                self.ask(connection, |liveness| liveness.verify(patience, now));
            }
        }
    }

    pub(crate) fn handle_input(&mut self, input: Input, now: Instant) {
        match input {
            Input::Received { connection, bytes } => self.received(connection, &bytes, now),
            Input::Dialed { connection, connected } => self.dialed(connection, connected, now),
            Input::DialFailed { connection, error } => self.dial_failed(connection, &error, now),
            Input::Closed { connection, error } => self.closed(connection, error.as_deref(), now),
            Input::Writable { connection, queued } => self.writable(connection, queued),
        }
    }

    fn received(&mut self, connection: ConnectionId, bytes: &[u8], now: Instant) {
        let Some(link) = self.links.get_mut(connection) else { return };
        if let Some(live) = link.live_mut() {
            live.liveness.heard(now);
        }
        let Some(result) = link.session_mut().map(|session| session.handle_bytes(bytes)) else { return };
        self.drain(connection, result, now);
    }

    /// Does what a session reported, then ends it if it failed.
    fn drain(&mut self, connection: ConnectionId, result: Result<(), SessionError>, now: Instant) {
        self.flush(connection);
        while let Some(event) = self.links.session_mut(connection).and_then(Session::poll_event) {
            match event {
                session::Event::Message(Message::Ping(nonce)) => self.send(connection, &Message::Pong(nonce)),
                session::Event::Message(Message::Pong(nonce)) => self.answered(connection, nonce, now),
                session::Event::Message(message) => self.report_message(connection, message),
                session::Event::Introduced(who) => self.introduced(connection, who, now),
                session::Event::Refused(refusal) => self.refused(connection, &refusal, now),
                session::Event::Unreadable => self.counters.unreadable += 1,
            }
        }
        if let Err(error) = result {
            self.session_failed(connection, &error, now);
        }
    }

    /// Passes a message on to the mesh, with the peer that sent it.
    fn report_message(&mut self, connection: ConnectionId, message: Message) {
        let Some(peer) = self.links.live_mut(connection).map(|live| live.peer) else { return };
        let Some(session) = self.session(peer) else { return };
        self.counters.messages += 1;
        self.counters.changes += u64::from(message.is_change());
        self.events.push_back(Event::Message(Sender { connection, ..session }, message));
    }

    fn introduced(&mut self, connection: ConnectionId, introduction: Introduction, now: Instant) {
        self.handshake_ended(connection, now);
        self.events.push_back(Event::Introduced(connection, Box::new(introduction)));
    }

    fn closed(&mut self, connection: ConnectionId, error: Option<&str>, now: Instant) {
        self.end(connection, error.unwrap_or("closed by the other side"), now);
    }

    fn writable(&mut self, connection: ConnectionId, queued: usize) {
        if self.links.get_mut(connection).is_some_and(|link| link.drained_to(queued)) {
            self.events.push_back(Event::Behind(connection));
        }
    }

    /// Takes an inbound connection, or none if there are too many that have not proved who they are.
    pub(crate) fn accept(&mut self, connected: Connected, now: Instant) -> Option<ConnectionId> {
        let source = connected.remote.ip();
        if !self.door.admits(source, now) {
            self.counters.half_open_refused += 1;
            return None;
        }
        let credentials = Arc::clone(&self.credentials);
        let session = Session::new(Role::Responder, credentials, connected.binding, self.entropy.bytes());
        let connection = self.links.insert(Link::accepted(connected, session, now));
        if let Some(oldest) = self.door.enter(source, connection, now) {
            self.counters.half_open_refused += 1;
            self.end(oldest, "too many connections are in their handshake", now);
        }
        Some(connection)
    }

    /// A dial succeeded.
    fn dialed(&mut self, connection: ConnectionId, connected: Connected, now: Instant) {
        let key = self.links.get_mut(connection).and_then(|link| link.key.as_ref());
        let turn = key.map_or(0, |key| self.dialer.secret_turn(key));
        let mut credentials = Arc::clone(&self.credentials);
        if turn > 0 {
            let credentials = Arc::make_mut(&mut credentials);
            credentials.psk = credentials.psk.turned(turn);
        }
        let session = Session::new(Role::Initiator, credentials, connected.binding, self.entropy.bytes());
        match self.links.get_mut(connection) {
            Some(link) if matches!(link.phase, Phase::Dialing) => {
                link.dialed(connected, session, now);
                if let Some(key) = &link.key {
                    self.dialer.answered(key, connected.remote);
                }
                self.links.plan(connection);
                self.flush(connection);
            }
            Some(_) => {}
            None => self.output(Output::Close { connection }), // abandoned meanwhile
        }
    }

    fn dial_failed(&mut self, connection: ConnectionId, error: &str, now: Instant) {
        self.dialer.unanswered();
        self.end(connection, error, now);
    }

    fn session_failed(&mut self, connection: ConnectionId, error: &SessionError, now: Instant) {
        let Some(link) = self.links.get(connection) else { return };
        let (remote, outbound) = (link.remote(), link.outbound());
        if link.live().is_none() {
            let secret = *error == SessionError::Secret;
            self.counters.secret_mismatches += u64::from(secret);
            self.counters.handshakes_failed += u64::from(!secret);
            if let Some(key) = link.key.as_ref().filter(|_| secret) {
                self.dialer.wrong_secret(key);
            }
            if !outbound || matches!(error, SessionError::Hello(_)) {
                self.report(remote, error.to_string(), now);
            }
        }
        self.end(connection, &error.to_string(), now);
    }

    /// Reports a refusal, unless the same source was reported recently.
    fn report(&mut self, remote: Option<SocketAddr>, reason: String, now: Instant) {
        if let Some(remote) = remote.filter(|remote| self.door.reports(remote.ip(), now)) {
            self.output(Output::Refused { remote, reason });
        }
    }

    /// Tells the dialler how long the handshake of a dial took.
    fn handshake_ended(&mut self, connection: ConnectionId, now: Instant) {
        if let Some(link) = self.links.get(connection).filter(|link| link.outbound()) {
            self.dialer.handshake_took(now.saturating_duration_since(link.since), link.connect, now);
        }
    }

    /// The record of this boot of a peer is known, so its session counts as established.
    pub(crate) fn confirm(&mut self, name: PeerName, boot: BootId) {
        let Some(peer) = self.peers.get_mut(&name).filter(|peer| peer.boot == boot) else { return };
        self.counters.sessions += u64::from(!peer.is_confirmed);
        peer.is_confirmed = true;
        self.report_established(name);
    }

    /// Reports the session that is used for a confirmed peer, unless that was done before.
    fn report_established(&mut self, name: PeerName) {
        let Some(peer) = self.peers.get_mut(&name).filter(|peer| peer.is_confirmed) else { return };
        let current = peer.connections.last().copied();
        if std::mem::replace(&mut peer.reported, current) == current {
            return;
        }
        let Some(link) = current.and_then(|current| self.links.get_mut(current)) else { return };
        link.deadline = None;
        if let Some(connected @ Connected { remote, local, .. }) = link.connected {
            let (transport, outbound) = (connected.transport(), link.outbound());
            self.output(Output::Established { peer: name, transport, remote, local, outbound });
        }
    }

    /// A session answered a ping: it can be used, and what waited for this is decided.
    fn answered(&mut self, connection: ConnectionId, nonce: u64, now: Instant) {
        let Some(live) = self.links.live_mut(connection) else { return };
        if !live.liveness.pong(nonce, now) {
            return;
        }
        let name = live.peer;
        let Some(peer) = self.peers.get_mut(&name) else { return };
        let newest = peer.connections.iter().max().copied().unwrap_or(connection);
        // The newest session may have answered already, while the handshake of an older one was still under way.
        let usable =
            self.links.get(newest).and_then(Link::live).is_some_and(|live| live.liveness.rtt().is_some());
        if usable && peer.connections.len() > 1 {
            peer.connections.sort_unstable();
            let older = peer.connections.clone().into_iter().filter(|other| *other != newest);
            self.report_established(name);
            if self.me < name {
                older.for_each(|other| self.end(other, "another session with the same peer is used", now));
            }
        }
        for (held, _) in self.held(name) {
            self.refuse_copy(held, name, now);
        }
    }

    /// Ends a connection, whatever its state.
    fn end(&mut self, connection: ConnectionId, reason: &str, now: Instant) {
        let Some(link) = self.links.remove(connection) else { return };
        self.output(Output::Close { connection });
        let remote = link.remote();
        if let Some(remote) = remote.filter(|_| !link.outbound()) {
            self.door.leave(remote.ip(), connection, false);
        }
        if let Phase::Held { introduction, .. } = &link.phase {
            self.held.remove(&(introduction.name(), connection));
        }
        match (link.phase, link.key) {
            (Phase::Live(live), _) => self.session_ended(connection, live.peer, reason, now),
            (_, Some(key)) => {
                let news = self.dialer.failed(&key, reason.to_owned(), &mut self.entropy, now);
                if let (true, Key::Target(target)) = (news, key) {
                    self.report_unreached(target, remote, reason, now);
                }
            }
            (_, None) => {}
        }
    }

    /// Reports that nobody can be reached at a target, unless somebody there was reported recently.
    fn report_unreached(&mut self, target: Target, remote: Option<SocketAddr>, reason: &str, now: Instant) {
        if remote.is_none_or(|remote| self.door.reports(remote.ip(), now)) {
            self.output(Output::Unreached { target, reason: reason.to_owned() });
        }
    }

    fn session_ended(&mut self, connection: ConnectionId, name: PeerName, reason: &str, now: Instant) {
        let Some(peer) = self.peers.get_mut(&name) else { return };
        peer.connections.retain(|other| *other != connection);
        if !peer.connections.is_empty() {
            self.events.extend(peer.connections.last().copied().map(Event::Behind)); // what was under way is lost
            return self.report_established(name);
        }
        let reported = peer.reported.is_some();
        self.peers.remove(&name);
        self.dialer.peer_lost(name, &mut self.entropy, now);
        if reported {
            self.counters.sessions_lost += 1;
            self.output(Output::Lost { peer: name, reason: reason.to_owned() });
        }
        for (held, introduction) in self.held(name) {
            self.events.push_back(Event::Introduced(held, Box::new(introduction)));
        }
    }

    /// Sends a message on one connection, if there is a session on it.
    pub(crate) fn send(&mut self, connection: ConnectionId, message: &Message) {
        self.send_encoded(connection, &message.encode());
    }

    /// Sends a message to the peers whose session is `chosen`, except to those that read too slowly. These are reported as
    /// [`Event::Behind`] when they have caught up.
    pub(crate) fn send_to_all(&mut self, message: &Message, chosen: impl Fn(&Sender) -> bool) {
        let bytes = message.encode();
        for session in self.sessions().filter(chosen).collect::<Vec<_>>() {
            if self.links.get_mut(session.connection).is_some_and(Link::is_slow) {
                self.counters.slow_peer_drops += 1;
            } else {
                self.send_encoded(session.connection, &bytes);
            }
        }
    }

    fn send_encoded(&mut self, connection: ConnectionId, bytes: &[u8]) {
        let Some(live) = self.links.live_mut(connection) else { return };
        self.counters.oversized += u64::from(!live.session.send(bytes));
        self.flush(connection);
    }

    fn flush(&mut self, connection: ConnectionId) {
        let Some(link) = self.links.get_mut(connection) else { return };
        if let Some(bytes) = link.take_output() {
            self.output(Output::Send { connection, bytes });
        }
    }

    /// Sends a question of the liveness machine.
    fn ask(&mut self, connection: ConnectionId, ask: impl FnOnce(&mut Liveness) -> u64) {
        if let Some(live) = self.links.live_mut(connection) {
            let nonce = ask(&mut live.liveness);
            self.links.plan(connection);
            self.send(connection, &Message::Ping(nonce));
        }
    }

    /// Looks at every connection about which something is due.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        while let Some(connection) = self.links.next_due(now) {
            self.check_link(connection, now);
            self.links.plan(connection);
        }
    }

    fn check_link(&mut self, connection: ConnectionId, now: Instant) {
        let Some(link) = self.links.get_mut(connection) else { return };
        let expired = link.deadline.is_some_and(|deadline| deadline <= now);
        match &mut link.phase {
            Phase::Dialing => self.end(connection, "the dial was not answered", now),
            Phase::Handshake(_) => {
                self.counters.handshakes_failed += 1;
                self.handshake_ended(connection, now);
                self.end(connection, "the handshake took more than 5 s", now);
            }
            Phase::Held { introduction, .. } => {
                let name = introduction.name();
                self.refuse_copy(connection, name, now);
            }
            Phase::Live(_) if expired => self.end(connection, "it has sent no valid record", now),
            Phase::Live(live) => match live.liveness.handle_timeout(now) {
                Verdict::Fine => {}
                Verdict::Ping(nonce) => self.send(connection, &Message::Ping(nonce)),
                Verdict::Silent => {
                    self.counters.sessions_silent += 1;
                    self.end(connection, "silent", now);
                }
            },
        }
    }
}
