//! Connections become sessions, and sessions end.
//!
//! **Two sessions with one peer** come about when both dial each other at once, or when one end has lost a session that
//! the other still believes in. The newest is used as soon as it has answered a ping, and the peer with the lower name
//! closes the others. So both ends keep the same one, and none of them ever sees the peer lost.
//!
//! **Another boot under the same identity** is a restarted router, or a copied machine. The new connection is held while
//! the older session must show a sign of life: if it does, the new one is refused as a copy; if not, it takes its place.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Mesh;
use super::links::{HANDSHAKE_TIMEOUT, Link, Live, Phase};
use crate::dialer::Key;
use crate::event::{Connected, ConnectionId, Output};
use crate::hello::{Introduction, Refusal, RefusalCode};
use crate::liveness::{Liveness, VERIFY_TIMEOUT, Verdict};
use crate::peer::{BootId, PeerName};
use crate::record::keep_session;
use crate::session::{Event, Role, Session, SessionError};
use crate::target::{Target, TransportKind};
use crate::wire::Message;

/// A peer with at least one session.
pub(super) struct Peer {
    boot: BootId,
    /// It is in another site.
    pub(super) elsewhere: bool,
    /// Its sessions; the last one is used.
    connections: Vec<ConnectionId>,
    /// The one that was reported. None: its record has not arrived.
    reported: Option<ConnectionId>,
}

impl Peer {
    pub(super) fn current(&self) -> ConnectionId {
        self.connections.last().copied().unwrap_or(ConnectionId(0))
    }

    pub(super) fn connections(&self) -> Vec<ConnectionId> {
        self.connections.clone()
    }

    pub(super) fn is_established(&self) -> bool {
        self.reported.is_some()
    }
}

impl Mesh {
    /// Takes an inbound connection, or none if there are too many that have not proved who they are.
    pub fn accept(&mut self, connected: Connected, now: Instant) -> Option<ConnectionId> {
        if self.left {
            return None;
        }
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
    pub(super) fn dialed(&mut self, connection: ConnectionId, connected: Connected, now: Instant) {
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
            None => self.outputs.push_back(Output::Close { connection }), // abandoned meanwhile
        }
    }

    pub(super) fn received(&mut self, connection: ConnectionId, bytes: &[u8], now: Instant) {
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
        while let Some(event) =
            self.links.get_mut(connection).and_then(Link::session_mut).and_then(Session::poll_event)
        {
            match event {
                Event::Introduced(introduction) => {
                    self.handshake_ended(connection, now);
                    self.judge(connection, introduction, now);
                }
                Event::Refused(refusal) => self.refused(connection, &refusal, now),
                Event::Message(message) => self.handle_message(connection, message, now),
                Event::Unreadable => self.counters.unreadable += 1,
            }
        }
        if let Err(error) = result {
            self.session_failed(connection, &error, now);
        }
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
            self.outputs.push_back(Output::Refused { remote, reason });
        }
    }

    /// Tells the dialler how long the handshake of a dial took.
    fn handshake_ended(&mut self, connection: ConnectionId, now: Instant) {
        if let Some(link) = self.links.get(connection).filter(|link| link.outbound()) {
            self.dialer.handshake_took(now.saturating_duration_since(link.since), link.connect, now);
        }
    }

    /// Decides about a connection whose other side has proved who it is.
    fn judge(&mut self, connection: ConnectionId, introduction: Introduction, now: Instant) {
        let (name, boot) = (introduction.name(), introduction.boot);
        if name == self.me && boot == self.credentials.introduction.boot {
            let text = "this is the router itself".to_owned();
            return self.refuse(connection, RefusalCode::Ourselves, text, now);
        }
        if name == self.me {
            return self.refuse_copy(connection, name, now);
        }
        self.take_statements(introduction.admission.into_iter().collect(), now);
        if let Some(text) = self.directory.members.objection(introduction.signing_key()) {
            return self.refuse(connection, RefusalCode::NotAdmitted, text, now);
        }
        if !keep_session(introduction.place(), self.publisher.record.place()) {
            let (one, two) = (&self.publisher.record.site, &introduction.site);
            let text = format!(
                "the sites {one:?} and {two:?} are joined only by gateways: launch one router of each site with \
                 --gateway, and one of these with quic:// and the address of the other"
            );
            return self.refuse(connection, RefusalCode::OtherSite, text, now);
        }
        let ours = &self.credentials.introduction.cluster;
        let clusters = ours.as_ref().zip(introduction.cluster.as_ref());
        if let Some(text) = clusters.and_then(|(ours, theirs)| ours.conflict(theirs)) {
            return self.refuse(connection, RefusalCode::OtherCluster, text, now);
        }
        let older = self.peers.get(&name).filter(|peer| peer.boot != boot).map(Peer::connections);
        let Some(older) = older else { return self.admit(connection, &introduction, now) };
        let timeouts =
            older.iter().filter_map(|older| Some(self.links.get(*older)?.live()?.liveness.timeout()));
        let until = now + timeouts.max().unwrap_or(VERIFY_TIMEOUT) + VERIFY_TIMEOUT;
        if let Some(link) = self.links.get_mut(connection) {
            link.deadline = Some(until);
            link.phase = match std::mem::replace(&mut link.phase, Phase::Dialing) {
                Phase::Handshake(session) | Phase::Held { session, .. } => {
                    Phase::Held { session, introduction: Box::new(introduction) }
                }
                other @ (Phase::Dialing | Phase::Live(_)) => other,
            };
            self.links.plan(connection);
            self.held.insert((name, connection));
        }
        for older in older {
            self.ask(older, |liveness| liveness.verify(Duration::ZERO, now));
        }
    }

    /// The connections that are held under a name.
    fn held(&self, name: PeerName) -> Vec<(ConnectionId, Introduction)> {
        let named = self.held.range((name, ConnectionId(0))..=(name, ConnectionId(u64::MAX)));
        let introduction = |connection| match &self.links.get(connection)?.phase {
            Phase::Held { introduction, .. } => Some((connection, Introduction::clone(introduction))),
            Phase::Dialing | Phase::Handshake(_) | Phase::Live(_) => None,
        };
        named.filter_map(|(_, connection)| introduction(*connection)).collect()
    }

    fn refuse_copy(&mut self, connection: ConnectionId, name: PeerName, now: Instant) {
        let nickname = self.directory.record(name).map_or("?", |record| &record.nickname);
        let text = format!(
            "cloned machine: the identity {name} is in use by a router that is alive ({nickname}); \
             give one of them a new state directory"
        );
        self.counters.clones += 1;
        self.refuse(connection, RefusalCode::Clone, text, now);
    }

    fn refuse(&mut self, connection: ConnectionId, code: RefusalCode, text: String, now: Instant) {
        let Some(link) = self.links.get_mut(connection) else { return };
        if let Some(session) = link.session_mut() {
            session.refuse(Refusal { code, text: text.clone() });
        }
        if code != RefusalCode::Ourselves {
            let remote = link.remote();
            self.report(remote, text.clone(), now);
        }
        self.flush(connection);
        self.end_refused(connection, code, &text, now);
    }

    /// The other side refused us.
    fn refused(&mut self, connection: ConnectionId, refusal: &Refusal, now: Instant) {
        self.handshake_ended(connection, now);
        self.counters.clones += u64::from(refusal.code == RefusalCode::Clone);
        if refusal.code != RefusalCode::Ourselves {
            let remote = self.links.get(connection).and_then(Link::remote);
            self.report(remote, refusal.text.clone(), now); // this router must change, and its log is where people look
        }
        self.end_refused(connection, refusal.code, &refusal.text, now);
    }

    fn end_refused(&mut self, connection: ConnectionId, code: RefusalCode, text: &str, now: Instant) {
        if code == RefusalCode::Ourselves
            && let Some(key) = self.links.get_mut(connection).and_then(|link| link.key.take())
        {
            self.counters.ourselves += 1;
            self.dialer.ourselves(&key, now);
        }
        if code == RefusalCode::NotAdmitted
            && let Some(key) = self.links.get(connection).and_then(|link| link.key.as_ref())
        {
            self.dialer.awaits_admission(key, now);
        }
        self.end(connection, &format!("refused: {text}"), now);
    }

    /// Begins to use a session. Each side then sends its own record.
    fn admit(&mut self, connection: ConnectionId, introduction: &Introduction, now: Instant) {
        let Some(link) = self.links.get_mut(connection) else { return };
        let mut session = match std::mem::replace(&mut link.phase, Phase::Dialing) {
            Phase::Handshake(session) | Phase::Held { session, .. } => session,
            other @ (Phase::Dialing | Phase::Live(_)) => return link.phase = other,
        };
        let peer = introduction.name();
        self.held.remove(&(peer, connection));
        let result = session.accept();
        let elsewhere = introduction.site != self.publisher.record.site;
        let liveness = if elsewhere { Liveness::between_sites(now) } else { Liveness::new(now) };
        link.phase = Phase::Live(Live { session, peer, liveness });
        link.deadline = Some(now + HANDSHAKE_TIMEOUT);
        let (remote, local, key) = (link.remote(), link.local(), link.key.clone());
        if let Some(remote) = remote.filter(|_| key.is_none()) {
            self.door.leave(remote.ip(), connection, true);
        }
        if let Some(key) = key {
            self.dialer.succeeded(&key, peer);
        }
        self.dialer.peer_connected(peer, now);
        if let Some(remote) = remote.filter(|_| self.discovery) {
            let at = |port| SocketAddr::new(remote.ip().to_canonical(), port);
            let place = match introduction.gateway {
                Some(port) if elsewhere => Some(Target::quic(at(port))),
                Some(_) | None => {
                    Some(introduction.listen_port).filter(|port| *port != 0).map(|port| Target::tcp(at(port)))
                }
            };
            self.dialer.learn(peer, place.as_slice(), false, &mut self.entropy, now);
        }
        let fresh = || Peer { boot: introduction.boot, elsewhere, connections: Vec::new(), reported: None };
        // In front: the older sessions are used until this one has answered.
        self.peers.entry(peer).or_insert_with(fresh).connections.insert(0, connection);
        self.publisher.seen_at(local, now);
        self.publish_record(now);
        self.send_own_record(connection);
        self.ask(connection, |liveness| liveness.measure(now));
        self.report_established(peer, now);
        self.drain(connection, result, now);
    }

    /// Reports a peer once its record is known, and again when another session is used.
    pub(super) fn report_established(&mut self, name: PeerName, now: Instant) {
        let Some(peer) = self.peers.get_mut(&name) else { return };
        let current = peer.current();
        let known = self.directory.record(name).is_some_and(|record| record.boot == peer.boot);
        if peer.reported == Some(current) || !known {
            return;
        }
        let first = peer.reported.replace(current).is_none();
        let Some(link) = self.links.get_mut(current) else { return };
        link.deadline = None;
        if let Some(Connected { remote, local, binding }) = link.connected {
            let transport = if binding.is_some() { TransportKind::Quic } else { TransportKind::Tcp };
            let outbound = link.outbound();
            self.outputs.push_back(Output::Established { peer: name, transport, remote, local, outbound });
        }
        if !first {
            return;
        }
        self.counters.sessions += 1;
        self.load.count(now);
        if !self.reach.answers(name) {
            self.reachability_changed(name, now);
        }
        if self.reach.forget(name) {
            self.publisher.lists_changed(now);
        }
        self.repair.prefer(name, now);
    }

    /// A session answered a ping: it can be used, and what waited for this is decided.
    pub(super) fn answered(&mut self, connection: ConnectionId, name: PeerName, now: Instant) {
        let Some(peer) = self.peers.get_mut(&name) else { return };
        let newest = peer.connections.iter().max().copied().unwrap_or(connection);
        // The newest session may have answered already, while the handshake of an older one was still under way.
        let usable =
            self.links.get(newest).and_then(Link::live).is_some_and(|live| live.liveness.rtt().is_some());
        if usable && peer.connections.len() > 1 {
            peer.connections.sort_unstable();
            let older = peer.connections.clone().into_iter().filter(|other| *other != newest);
            self.report_established(name, now);
            if self.me < name {
                older.for_each(|other| self.end(other, "another session with the same peer is used", now));
            }
        }
        for (held, _) in self.held(name) {
            self.refuse_copy(held, name, now);
        }
    }

    /// Ends a connection, whatever its state.
    pub(super) fn end(&mut self, connection: ConnectionId, reason: &str, now: Instant) {
        let Some(link) = self.links.remove(connection) else { return };
        self.outputs.push_back(Output::Close { connection });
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
            self.outputs.push_back(Output::Unreached { target, reason: reason.to_owned() });
        }
    }

    fn session_ended(&mut self, connection: ConnectionId, name: PeerName, reason: &str, now: Instant) {
        let Some(peer) = self.peers.get_mut(&name) else { return };
        peer.connections.retain(|other| *other != connection);
        if !peer.connections.is_empty() {
            let current = peer.current();
            self.report_established(name, now);
            return self.catch_up(current); // what was under way is lost
        }
        let reported = peer.is_established();
        self.peers.remove(&name);
        self.dialer.peer_lost(name, &mut self.entropy, now);
        if reported {
            self.counters.sessions_lost += 1;
            self.outputs.push_back(Output::Lost { peer: name, reason: reason.to_owned() });
            self.reachability_changed(name, now);
        }
        if self.directory.record(name).is_some() {
            self.reach.watch(name, now);
        }
        for (held, introduction) in self.held(name) {
            self.judge(held, introduction, now);
        }
    }

    /// Sends a message on one connection; false if there is no session on it.
    pub(super) fn send(&mut self, connection: ConnectionId, message: &Message) -> bool {
        let Some(live) = self.links.live_mut(connection) else { return false };
        let bytes = message.encode(live.session.version());
        self.send_encoded(connection, &bytes)
    }

    pub(super) fn send_encoded(&mut self, connection: ConnectionId, bytes: &[u8]) -> bool {
        let Some(live) = self.links.live_mut(connection) else { return false };
        let sent = live.session.send(bytes);
        self.counters.oversized += u64::from(!sent);
        self.flush(connection);
        sent
    }

    fn flush(&mut self, connection: ConnectionId) {
        let Some(link) = self.links.get_mut(connection) else { return };
        if let Some(bytes) = link.take_output() {
            self.outputs.push_back(Output::Send { connection, bytes });
        }
    }

    /// Sends a question of the liveness machine.
    pub(super) fn ask(&mut self, connection: ConnectionId, ask: impl FnOnce(&mut Liveness) -> u64) {
        if let Some(live) = self.links.live_mut(connection) {
            let nonce = ask(&mut live.liveness);
            self.links.plan(connection);
            self.send(connection, &Message::Ping(nonce));
        }
    }

    /// Looks at every connection about which something is due.
    pub(super) fn check_links(&mut self, now: Instant) {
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
                Verdict::Ping(nonce) => drop(self.send(connection, &Message::Ping(nonce))),
                Verdict::Silent => {
                    self.counters.sessions_silent += 1;
                    self.end(connection, "silent", now);
                }
            },
        }
    }
}
