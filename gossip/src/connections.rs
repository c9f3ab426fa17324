//! Peer sessions: sends and receives messages, and closes sessions that time out. It does not
//! interpret gossip messages. `connector.rs` owns each connection until the remote peer is
//! authenticated and accepted.
//!
//! **Duplicate sessions** occur when two peers dial each other at once, when one side holds a
//! half-open session, and when one has found another path. `paths.rs` chooses among them.
//!
//! **A new boot ID under a known identity** means a restarted router or a cloned machine. The new
//! connection is held while the old session is pinged. If the old session answers, the new one is
//! refused as a clone. Otherwise the new one replaces it.
//!
//! A session is *open* once the peer is accepted, and *established* once the record of the peer's
//! current run is stored too. The application hears only of established ones. Of several sessions
//! with a peer, the *active* one carries the gossip.

mod accept_limiter;
mod clones;
mod connector;
mod paths;
mod refusals;
mod view;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

#[cfg(feature = "io")]
pub(crate) use accept_limiter::key as source_key;
pub(crate) use connector::Connector;
pub use view::{ConnectionState, ConnectionView};

use crate::addresses::Cost;
use crate::dialer::Key;
use crate::error::{ConnectionError, Refusal};
use crate::event::{Connected, ConnectionId, Input, Output};
use crate::hello::Introduction;
use crate::liveness::{Liveness, VERIFY_TIMEOUT, Verdict};
use crate::membership::SignedDecision;
use crate::mesh::Counters;
use crate::peer::{BootId, PeerName};
use crate::session::{Received, Session};
use crate::target::Target;
use crate::timers::Timers;
use crate::wire::{Message, Relayed};
use clones::Clones;
use connector::{HANDSHAKE_TIMEOUT, PendingConnection};

/// High watermark of a send queue, in bytes. Above it, the peer is marked slow and gets no more
/// updates.
const SLOW_AT: usize = 512 << 10;
/// Low watermark, in bytes, below which updates resume. It must exceed
/// [`crate::WRITE_REPORT_BYTES`], because up to that many written bytes go unreported and still
/// count as queued.
const DRAINED_AT: usize = 64 << 10;

/// Identifies a session: the remote peer, and the connection on which to reply.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SessionHandle {
    pub(crate) peer: PeerName,
    pub(crate) connection: ConnectionId,
    /// Whether the peer is in another site.
    pub(crate) is_cross_site: bool,
}

/// An event that [`Connections`] reports to the mesh.
pub(crate) enum Event {
    /// An output for the I/O layer or the application.
    Output(Output),
    /// The remote peer is authenticated. The mesh must call [`Connections::evaluate`] to accept or
    /// refuse it.
    Introduced(ConnectionId, Box<Introduction>),
    /// A session has opened, with the given local address. The mesh must send this router's record
    /// to the peer.
    Opened(SessionHandle, Option<SocketAddr>),
    /// A peer says that it sees this router at this address, and its QUIC port at this port.
    Observed(PeerName, IpAddr, Option<u16>),
    /// A refusal has come with this decision, whose signature is not checked yet.
    Revocation(Box<SignedDecision>),
    /// The router with this Noise key has refused this one as a clone. The mesh must still check
    /// that it is a member (`Mesh::called_clone`).
    CalledClone([u8; 32]),
    /// The first session with this peer has been established.
    Gained(PeerName),
    /// The last session with an established peer has ended.
    Lost(PeerName),
    /// The peer on this connection may have missed messages.
    NeedsResync(SessionHandle),
    Message(SessionHandle, Message),
}

/// The events that the mesh has not handled yet, and the counters since startup.
#[derive(Default)]
pub(crate) struct Reports {
    pub(crate) events: VecDeque<Event>,
    pub(crate) counters: Counters,
}

impl Reports {
    pub(crate) fn output(&mut self, output: Output) {
        self.events.push_back(Event::Output(output));
    }

    /// Passes a session's pending output to the I/O layer. Returns the number of bytes.
    fn flush(&mut self, connection: ConnectionId, session: &mut Session) -> usize {
        let Some(bytes) = session.take_output() else {
            return 0;
        };
        let length = bytes.len();
        self.output(Output::Send { connection, bytes });
        length
    }
}

/// An open connection, with its session and its failure detector.
struct Link {
    handle: SessionHandle,
    connected: Connected,
    /// The dial candidate; `None` for an inbound connection.
    key: Option<Key>,
    session: Session,
    liveness: Liveness,
    /// The deadline for receiving the peer's record; `None` once the session is established.
    deadline: Option<Instant>,
    /// Estimated bytes in the send queue, corrected by each `Input::Writable`.
    queued: usize,
    /// Whether updates were dropped because the peer reads too slowly.
    is_slow: bool,
    /// The port at which the peer can be dialled on this path; 0 if there is none.
    dial_port: u16,
    cost: Cost,
    /// Whether it joins two sites at a named address.
    is_named: bool,
    /// The address that the peer sees of this end.
    seen_as: Option<IpAddr>,
    frames: paths::Frames,
    probation: Option<paths::Probation>,
    /// When the session has passed its probation.
    returned: Option<Instant>,
}

impl Link {
    /// Accepts the peer `who` on a connection that has completed its handshake.
    fn open(
        handle: SessionHandle,
        mut pending: PendingConnection,
        key: Option<Key>,
        who: &Introduction,
        now: Instant,
    ) -> Self {
        pending.session.accept();
        let liveness = if handle.is_cross_site {
            Liveness::between_sites(now)
        } else {
            Liveness::new(now)
        };
        let dial_port = if key.is_some() {
            // A NAT may forward another port to the one on which the peer listens.
            pending.connected.remote.port()
        } else if handle.is_cross_site {
            who.gateway.unwrap_or(who.listen_port)
        } else {
            who.listen_port
        };
        Self {
            handle,
            connected: pending.connected,
            key,
            session: pending.session,
            liveness,
            deadline: Some(now + HANDSHAKE_TIMEOUT),
            queued: 0,
            is_slow: false,
            dial_port,
            cost: pending.path.cost_with(who.path),
            is_named: handle.is_cross_site && (pending.path.is_named || who.path.is_named),
            seen_as: who.path.observed,
            frames: paths::Frames::Pass,
            probation: None,
            returned: None,
        }
    }

    /// The event that tells the application that this is the peer's active session.
    fn established(&self) -> Output {
        Output::Established {
            peer: self.handle.peer,
            connected: self.connected,
            outbound: self.key.is_some(),
        }
    }
}

/// The open sessions with one peer; there is always at least one.
struct PeerSessions {
    boot: BootId,
    /// The connections to the peer. The last element carries the active session.
    connections: Vec<ConnectionId>,
    /// The connection last reported in `Output::Established`; `None` until the peer's record has
    /// arrived.
    reported: Option<ConnectionId>,
}

/// All sessions, and the connector that establishes new ones.
pub(crate) struct Connections {
    me: PeerName,
    pub(crate) connector: Connector,
    links: BTreeMap<ConnectionId, Link>,
    /// The next timeout check of each connection. A timer may fire early, and is then rescheduled.
    timers: Timers<ConnectionId>,
    peers: BTreeMap<PeerName, PeerSessions>,
    clones: Clones,
    /// Whether this router was refused as a clone, and no peer has accepted it since.
    pub(crate) is_refused_as_clone: bool,
    pub(crate) reports: Reports,
}

impl Connections {
    pub(crate) fn new(connector: Connector) -> Self {
        Self {
            me: connector.introduction().name(),
            connector,
            links: BTreeMap::new(),
            timers: Timers::default(),
            peers: BTreeMap::new(),
            clones: Clones::default(),
            is_refused_as_clone: false,
            reports: Reports::default(),
        }
    }

    pub(crate) fn handle_input(&mut self, input: Input, now: Instant) {
        match input {
            Input::Received { connection, bytes } => self.receive(connection, &bytes, now),
            Input::Writable { connection, queued } => self.writable(connection, queued),
            Input::Migrated { connection, remote } => self.migrated(connection, remote, now),
            Input::Closed { connection, error } => self.closed(connection, error, now),
            Input::Dialed {
                connection,
                connected,
            } => self.dialed(connection, connected, now),
            Input::DialFailed { connection, error } => self.dial_failed(connection, &error, now),
        }
    }

    /// Decrypts received bytes and queues the resulting messages as events. Pings are answered
    /// without an event.
    fn receive(&mut self, connection: ConnectionId, bytes: &[u8], now: Instant) {
        let Some(link) = self.links.get_mut(&connection) else {
            return self
                .connector
                .receive(connection, bytes, &mut self.reports, now);
        };
        link.liveness.heard(now);
        let from = link.handle;
        let result = link.session.handle_bytes(bytes);

        // Messages ahead of an error still count. Any of them may end the session, so the link is
        // looked up again each time.
        while let Some(link) = self.links.get_mut(&connection) {
            let Some(next) = link.session.poll_received() else {
                break;
            };
            match next {
                Received::Message(Message::Ping(nonce)) => {
                    self.send(connection, &Message::Pong(nonce))
                }
                Received::Message(Message::Pong(nonce)) => self.answered(from, nonce, now),
                Received::Message(Message::Refused(refusal)) => {
                    self.refused(connection, &refusal, now)
                }
                Received::Message(Message::Observed(seen)) if link.is_quic_client() => {
                    link.seen_as = Some(seen.ip().to_canonical());
                    self.observed(connection, seen.ip(), Some(seen.port()))
                }
                Received::Message(Message::Unnamed) => self.rank_as_discovered(connection, now),
                Received::Message(message) => self.report_message(from, message),
                Received::Unreadable => self.reports.counters.unreadable += 1,
                Received::Introduced(_) => {} // Occurs only during the handshake.
            }
        }
        if let Err(error) = result {
            self.end(connection, &error.into(), now);
        }
    }

    fn report_message(&mut self, from: SessionHandle, message: Message) {
        self.reports.counters.messages += 1;
        self.reports.counters.changes += u64::from(message.is_change());
        self.reports.events.push_back(Event::Message(from, message));
    }

    /// Handles a refusal that the peer sends after this router has already accepted the session.
    fn refused(&mut self, connection: ConnectionId, refusal: &Refusal, now: Instant) {
        let Some(link) = self.links.get(&connection) else {
            return;
        };
        self.connector
            .note_refusal(link.connected.remote, refusal, &mut self.reports, now);
        self.end(connection, &refusal.error(), now);
        if refusal.is_of_clone() {
            self.refused_as_clone();
        }
    }

    fn writable(&mut self, connection: ConnectionId, queued: usize) {
        let Some(link) = self.links.get_mut(&connection) else {
            return;
        };
        link.queued = queued;
        if queued < DRAINED_AT && link.is_slow {
            link.is_slow = false;
            self.reports
                .events
                .push_back(Event::NeedsResync(link.handle));
        }
    }

    fn migrated(&mut self, connection: ConnectionId, remote: SocketAddr, now: Instant) {
        let Some(link) = self.links.get_mut(&connection) else {
            return;
        };
        link.connected.remote = remote;

        let peer = link.handle.peer;
        if let Some(sessions) = self.peers.get(&peer)
            && sessions.reported == Some(connection)
        {
            let established = link.established();
            self.follow_active(peer, now);
            self.reports.output(established);
        }
        self.send(connection, &Message::Observed(remote));
    }

    /// Handles a peer's report of where it sees this end of a connection.
    fn observed(&mut self, connection: ConnectionId, seen: IpAddr, port: Option<u16>) {
        let Some(link) = self.links.get(&connection) else {
            return;
        };
        // Ignore a report of our local address, which shows no NAT, and one of the peer's own
        // address: if we advertised that, other routers would dial us through this peer.
        let seen = seen.to_canonical();
        if Some(seen) == link.connected.local_ip() || seen == link.remote_ip() {
            return;
        }
        let port = port.filter(|_| !self.is_from_spare_port(link));
        let event = Event::Observed(link.handle.peer, seen, port);
        self.reports.events.push_back(event);
    }

    fn closed(&mut self, connection: ConnectionId, error: Option<String>, now: Instant) {
        let reason = error.map_or(ConnectionError::Closed, ConnectionError::Other);
        self.end(connection, &reason, now);
    }

    fn dialed(&mut self, connection: ConnectionId, connected: Connected, now: Instant) {
        self.connector
            .dialed(connection, connected, &mut self.reports, now);
    }

    fn dial_failed(&mut self, connection: ConnectionId, error: &ConnectionError, now: Instant) {
        self.connector.dialer.window.widen(); // A failed dial costs no handshake CPU time.
        self.end(connection, error, now);
    }

    /// Sends a message on one connection, if there is a session on it.
    pub(crate) fn send(&mut self, connection: ConnectionId, message: &Message) {
        self.send_encoded(connection, &message.encode());
    }

    /// Sends a message on all active sessions that match `chosen`. Slow peers are skipped, and
    /// reported as [`Event::NeedsResync`] once their send queue has drained.
    pub(crate) fn send_to_all(
        &mut self,
        message: &Message,
        chosen: impl Fn(&SessionHandle) -> bool,
    ) {
        let bytes = message.encode();
        for session in self.sessions().filter(chosen).collect::<Vec<_>>() {
            match self.links.get_mut(&session.connection) {
                Some(link) if link.is_slow || link.queued > SLOW_AT => {
                    link.is_slow = true;
                    self.reports.counters.slow_peer_drops += 1;
                }
                Some(_) | None => self.send_encoded(session.connection, &bytes),
            }
        }
    }

    /// Sends a message that no resync can repeat. The peer may just have closed the session that is
    /// active here, so it goes out on all of them, also on slow ones.
    pub(crate) fn send_last(&mut self, message: &Message) {
        let bytes = message.encode();
        for connection in Vec::from_iter(self.links.keys().copied()) {
            self.send_encoded(connection, &bytes);
        }
    }

    /// Sends a relayed message to the next peer on its path.
    pub(crate) fn forward(&mut self, mut relayed: Relayed) {
        relayed.at += 1;
        let next_hop = relayed.path.get(usize::from(relayed.at));
        match next_hop.and_then(|peer| self.session(*peer)) {
            Some(next) => self.send(next.connection, &Message::Relayed(relayed)),
            None => self.reports.counters.unroutable += 1,
        }
    }

    fn send_encoded(&mut self, connection: ConnectionId, bytes: &[u8]) {
        let Some(link) = self.links.get_mut(&connection) else {
            return;
        };
        if !link.session.send(bytes) {
            self.reports.counters.oversized += 1;
        }
        link.queued += self.reports.flush(connection, &mut link.session);
    }

    /// The active session of each peer.
    pub(crate) fn sessions(&self) -> impl Iterator<Item = SessionHandle> {
        self.peers.keys().filter_map(|peer| self.session(*peer))
    }

    pub(crate) fn session(&self, peer: PeerName) -> Option<SessionHandle> {
        self.link(peer).map(|link| link.handle)
    }

    /// The remote address of the session with a peer.
    pub(crate) fn address(&self, peer: PeerName) -> Option<SocketAddr> {
        self.link(peer).map(|link| link.connected.remote)
    }

    /// When bytes were last received on the active session with a peer.
    pub(crate) fn heard(&self, peer: PeerName) -> Option<Instant> {
        self.link(peer).map(|link| link.liveness.last_heard())
    }

    fn link(&self, peer: PeerName) -> Option<&Link> {
        self.links.get(self.peers.get(&peer)?.connections.last()?)
    }

    fn all_sessions(&self, peer: PeerName) -> Vec<ConnectionId> {
        self.peers
            .get(&peer)
            .map(|peer| peer.connections.clone())
            .unwrap_or_default()
    }

    /// Handles a refusal as a clone. A router that other peers accept is the original, and ignores
    /// it.
    pub(crate) fn refused_as_clone(&mut self) {
        self.is_refused_as_clone |= self.peers.values().all(|peer| peer.reported.is_none());
    }

    pub(crate) fn is_open(&self, connection: ConnectionId) -> bool {
        self.links.contains_key(&connection)
    }

    /// The sessions that are not on probation, and all dials in progress or scheduled.
    pub(crate) fn views(&self) -> impl Iterator<Item = ConnectionView> {
        self.links
            .values()
            .filter(|link| link.probation.is_none())
            .map(view::of_session)
            .chain(view::of_candidates(&self.connector.dialer))
    }

    /// Starts the dials that are due.
    pub(crate) fn dial(&mut self, now: Instant) {
        self.connector.dial(&mut self.reports, now);
    }

    /// Accepts an inbound connection; `None` if the accept limiter rejects it.
    pub(crate) fn accept(&mut self, connected: Connected, now: Instant) -> Option<ConnectionId> {
        self.connector.accept(connected, &mut self.reports, now)
    }

    /// Accepts or refuses an authenticated peer, or defers the decision while checking for a cloned
    /// identity. `denial_reason` is set if the peer is no member.
    pub(crate) fn evaluate(
        &mut self,
        id: ConnectionId,
        who: Introduction,
        denial_reason: Option<Refusal>,
        now: Instant,
    ) {
        let ours = self.connector.introduction();
        if let Some(refusal) = ours.refusal_of(&who, denial_reason) {
            // Of two machines with one identity that meet directly, the one that has dialled is the
            // newcomer.
            if refusal.is_of_clone() && self.connector.is_outbound(id) {
                self.refused_as_clone();
            }
            return self.connector.refuse(id, &refusal, &mut self.reports, now);
        }

        self.clones.expire(now);
        if self.clones.contains(who.name(), who.boot) {
            let refusal = Refusal::Clone(who.name());
            return self.connector.refuse(id, &refusal, &mut self.reports, now);
        }

        match self.peers.get(&who.name()) {
            Some(peer) if peer.boot != who.boot => self.check_for_clone(id, who, now),
            Some(_) | None => self.open_session(id, &who, now),
        }
    }

    /// Holds a connection with a new boot ID, and pings the sessions of the peer's previous run.
    fn check_for_clone(&mut self, id: ConnectionId, who: Introduction, now: Instant) {
        let older = self.all_sessions(who.name());
        let ping_timeout = older
            .iter()
            .filter_map(|older| Some(self.links.get(older)?.liveness.timeout()))
            .max()
            .unwrap_or(VERIFY_TIMEOUT);
        // The hold must outlast the pings: a connection that is still held at `until` is refused as
        // a clone.
        let until = now + ping_timeout + VERIFY_TIMEOUT;
        self.connector.hold(id, who, until);

        for connection in older {
            let link = self.links.get(&connection);
            let old_ip = link.map(|link| link.connected.remote.ip());
            // A new run at the same address is most likely a restart.
            if old_ip == self.connector.remote_ip(id) {
                self.ping(connection, |liveness| liveness.verify_after_restart(now));
            } else {
                self.ping(connection, |liveness| liveness.verify(Duration::ZERO, now));
            }
        }
    }

    /// Opens the session with an accepted peer. Each side then sends its own record.
    fn open_session(&mut self, connection: ConnectionId, who: &Introduction, now: Instant) {
        let Some((pending, key)) = self.connector.promote(connection, who, now) else {
            return;
        };
        let local = pending.connected.local;
        let handle = SessionHandle {
            peer: who.name(),
            connection,
            is_cross_site: who.site != self.connector.introduction().site,
        };
        let link = Link::open(handle, pending, key, who, now);
        self.links.insert(connection, link);
        self.clones.session_opened(handle.peer);

        let fresh = PeerSessions {
            boot: who.boot,
            connections: Vec::new(),
            reported: None,
        };
        // Insert at the front: an older session stays active until this one has answered a ping.
        self.peers
            .entry(handle.peer)
            .or_insert(fresh)
            .connections
            .insert(0, connection);
        self.connector.set_alone(false);
        self.compare_with_active(handle, who.path.replaces_broken, now);

        if let Some(seen) = who.path.observed {
            self.observed(connection, seen, who.path.observed_port);
        }
        self.reports.events.push_back(Event::Opened(handle, local));
        self.ping(connection, |liveness| liveness.measure(now));
        self.check_name(connection, now);
        self.receive(connection, &[], now); // Process bytes buffered before the accept.
    }

    /// Marks a peer's session as established if the boot ID in its record (`boot`) matches the
    /// session's boot ID.
    pub(crate) fn confirm(&mut self, name: PeerName, boot: BootId) {
        if self.peers.get(&name).is_some_and(|peer| peer.boot == boot) {
            self.report_established(name);
        }
    }

    /// Reports a peer's active session as established, once per session.
    fn report_established(&mut self, name: PeerName) {
        let Some(peer) = self.peers.get_mut(&name) else {
            return;
        };
        let active = peer.connections.last();
        let Some(link) = active.and_then(|active| self.links.get_mut(active)) else {
            return;
        };

        let before = peer.reported.replace(link.handle.connection);
        if before.is_none() {
            self.is_refused_as_clone = false;
            self.reports.counters.sessions += 1;
            self.reports.events.push_back(Event::Gained(name));
        }
        if before != peer.reported {
            link.deadline = None;
            self.reports.output(link.established());
        }
    }

    /// Pings every session of a peer, and closes those that do not reply within their timeout plus
    /// `extra_timeout`.
    pub(crate) fn verify(&mut self, peer: PeerName, extra_timeout: Duration, now: Instant) {
        for connection in self.all_sessions(peer) {
            // Skip sessions already being verified: a new ping would invalidate a slow peer's
            // pending pong.
            if let Some(link) = self.links.get(&connection)
                && !link.liveness.is_suspect()
            {
                self.ping(connection, |liveness| liveness.verify(extra_timeout, now));
            }
        }
    }

    /// Sends a ping. `register` notes it in the session's failure detector, and returns its nonce.
    fn ping(&mut self, connection: ConnectionId, register: impl FnOnce(&mut Liveness) -> u64) {
        if let Some(link) = self.links.get_mut(&connection) {
            let nonce = register(&mut link.liveness);
            self.reschedule(connection);
            self.send(connection, &Message::Ping(nonce));
        }
    }

    /// Handles a pong: resolves duplicate sessions with the peer. The pong proves that the peer is
    /// still running, so pending connections that use its identity with another boot ID are refused
    /// as clones.
    fn answered(&mut self, from: SessionHandle, nonce: u64, now: Instant) {
        let Some(link) = self.links.get_mut(&from.connection) else {
            return;
        };
        let is_latest = link.liveness.pong(nonce, now);
        if !is_latest {
            return;
        }

        if link.probation.is_some_and(|one| one.until <= now) {
            link.probation = None;
            link.returned = Some(now);
        }
        self.choose_session(from.peer, now);
        for (held, who) in self.connector.held(from.peer) {
            self.clones.insert(from.peer, who.boot);
            self.connector
                .refuse(held, &Refusal::Clone(from.peer), &mut self.reports, now);
        }
    }

    pub(crate) fn due(&self) -> Option<Instant> {
        let timers = [self.timers.next(), self.connector.due()];
        timers.into_iter().flatten().min()
    }

    /// Reschedules a link's timer. Must be called whenever one of its deadlines moves earlier.
    fn reschedule(&mut self, connection: ConnectionId) {
        let Some(link) = self.links.get(&connection) else {
            return;
        };
        let deadlines = [
            link.deadline,
            link.frames.deadline(),
            link.probation.map(|probation| probation.next_ping),
            Some(link.liveness.due()),
        ];
        let next = deadlines.into_iter().flatten().min();
        self.timers.set(connection, next);
    }

    /// Handles the expired timers of all connections.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        while let Some(connection) = self.timers.take_due(now) {
            self.check_link(connection, now);
            self.check_frames(connection, now);
            self.check_probation(connection, now);
            self.reschedule(connection);
        }
        self.connector.handle_timeout(&mut self.reports, now);
    }

    fn check_link(&mut self, connection: ConnectionId, now: Instant) {
        let Some(link) = self.links.get_mut(&connection) else {
            return;
        };
        if link.deadline.is_some_and(|deadline| deadline <= now) {
            let reason = "timed out waiting for the peer's record".into();
            return self.end(connection, &reason, now);
        }
        match link.liveness.handle_timeout(now) {
            Verdict::Fine => {}
            Verdict::Ping(nonce) => self.send(connection, &Message::Ping(nonce)),
            Verdict::Silent => {
                self.reports.counters.sessions_silent += 1;
                self.end(connection, &"ping timed out".into(), now);
            }
        }
    }

    pub(crate) fn forget_target(&mut self, target: &Target, now: Instant) {
        if let Some(attempt) = self.connector.dialer.drop_target(target) {
            self.end(attempt, &"the target was removed".into(), now);
        }
        for connection in self.links.keys().copied().collect::<Vec<_>>() {
            self.check_name(connection, now);
        }
    }

    /// Closes the sessions with a removed peer, and drops its dial targets.
    pub(crate) fn forget_peer(&mut self, peer: PeerName, dial_targets: &[Target], now: Instant) {
        self.close_sessions(peer, &ConnectionError::Removed, now);
        for attempt in self.connector.dialer.forget_peer(peer, dial_targets, now) {
            self.end(attempt, &ConnectionError::Removed, now);
        }
    }

    pub(crate) fn close_sessions(
        &mut self,
        peer: PeerName,
        reason: &ConnectionError,
        now: Instant,
    ) {
        for connection in self.all_sessions(peer) {
            self.end(connection, reason, now);
        }
    }

    pub(crate) fn close_all(&mut self, reason: &str, now: Instant) {
        let all: Vec<_> = self
            .links
            .keys()
            .copied()
            .chain(self.connector.ids())
            .collect();
        for connection in all {
            self.end(connection, &reason.into(), now);
        }
    }

    /// Closes a connection in any state.
    fn end(&mut self, connection: ConnectionId, reason: &ConnectionError, now: Instant) {
        let Some(link) = self.links.remove(&connection) else {
            return self
                .connector
                .end(connection, reason, &mut self.reports, now);
        };
        self.reports.output(Output::Close { connection });

        let name = link.handle.peer;
        let Some(peer) = self.peers.get_mut(&name) else {
            return;
        };
        let was_active = peer.connections.last() == Some(&connection);
        peer.connections.retain(|other| *other != connection);
        if was_active {
            // The best takes over, because a move to a worse one counts as a failure of the path.
            peer.connections
                .sort_by_key(|id| Reverse(self.links[id].rank()));
        }
        let was_reported = peer.reported.is_some();

        let remaining = peer.connections.last();
        if let Some(other) = remaining.and_then(|other| self.links.get(other)) {
            // The messages in flight on the closed session are lost.
            let resync = Event::NeedsResync(other.handle);
            self.reports.events.push_back(resync);
            if was_active {
                self.follow_active(name, now);
            } else if let Some(key) = &link.key {
                // The address may have been dialled for a better path, which is then still wanted.
                self.connector
                    .dialer
                    .retry(key, &mut self.connector.entropy, now);
            }
            if was_reported {
                self.report_established(name);
            }
            return;
        }

        self.peers.remove(&name);
        self.connector.set_alone(self.peers.is_empty());
        self.clones.last_session_ended(name, now);
        let has_timed_out = link.liveness.due() <= now;
        self.connector
            .dialer
            .peer_lost(name, has_timed_out, &mut self.connector.entropy, now);
        if was_reported {
            self.reports.counters.sessions_lost += 1;
            self.reports.events.push_back(Event::Lost(name));
            self.reports.output(Output::Lost {
                peer: name,
                reason: reason.clone(),
            });
        }

        // The previous run is gone, so a held connection is no clone. The mesh evaluates it again.
        for (held, who) in self.connector.held(name) {
            self.reports
                .events
                .push_back(Event::Introduced(held, Box::new(who)));
        }
    }
}
