//! Decides whether a router that has proved who it is gets a session.
//!
//! Another boot under the same identity is a restarted router, or a copied machine. The new connection is held while the older session
//! must show a sign of life: if it does, the new one is refused as a copy; if not, it takes its place.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::links::{HANDSHAKE_TIMEOUT, Link, Live, Phase};
use super::{Connections, Event, Peer, Sender};
use crate::event::ConnectionId;
use crate::hello::{Introduction, Refusal, RefusalCode};
use crate::liveness::{Liveness, VERIFY_TIMEOUT};
use crate::peer::PeerName;
use crate::record::keep_session;
use crate::target::Target;

impl Connections {
    /// Decides about a connection whose other side has proved who it is.
    pub(crate) fn judge(&mut self, connection: ConnectionId, introduction: Introduction, now: Instant) {
        let (name, boot) = (introduction.name(), introduction.boot);
        if name == self.me && boot == self.credentials.introduction.boot {
            let text = "this is the router itself".to_owned();
            return self.refuse(connection, RefusalCode::Ourselves, text, now);
        }
        if name == self.me {
            return self.refuse_copy(connection, name, now);
        }
        let ours = &self.credentials.introduction;
        if !keep_session(introduction.place(), ours.place()) {
            let (one, two) = (&ours.site, &introduction.site);
            let text = format!(
                "the sites {one:?} and {two:?} are joined only by gateways: launch one router of each site with \
                 --gateway, and one of these with quic:// and the address of the other"
            );
            return self.refuse(connection, RefusalCode::OtherSite, text, now);
        }
        let clusters = ours.cluster.as_ref().zip(introduction.cluster.as_ref());
        if let Some(text) = clusters.and_then(|(ours, theirs)| ours.conflict(theirs)) {
            return self.refuse(connection, RefusalCode::OtherCluster, text, now);
        }
        if self.peers.get(&name).is_none_or(|peer| peer.boot == boot) {
            return self.admit(connection, &introduction, now);
        }
        let older = self.all_sessions(name);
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
    pub(super) fn held(&self, name: PeerName) -> Vec<(ConnectionId, Introduction)> {
        let named = self.held.range((name, ConnectionId(0))..=(name, ConnectionId(u64::MAX)));
        let introduction = |connection| match &self.links.get(connection)?.phase {
            Phase::Held { introduction, .. } => Some((connection, Introduction::clone(introduction))),
            Phase::Dialing | Phase::Handshake(_) | Phase::Live(_) => None,
        };
        named.filter_map(|(_, connection)| introduction(*connection)).collect()
    }

    pub(super) fn refuse_copy(&mut self, connection: ConnectionId, name: PeerName, now: Instant) {
        let text = format!(
            "cloned machine: the identity {name} is in use by a router that is alive; \
             give one of them a new state directory"
        );
        self.counters.clones += 1;
        self.refuse(connection, RefusalCode::Clone, text, now);
    }

    pub(crate) fn refuse(&mut self, connection: ConnectionId, code: RefusalCode, text: String, now: Instant) {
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
    pub(super) fn refused(&mut self, connection: ConnectionId, refusal: &Refusal, now: Instant) {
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
        let elsewhere = introduction.site != self.credentials.introduction.site;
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
        if let Some(remote) = remote {
            let at = |port| SocketAddr::new(remote.ip().to_canonical(), port);
            let place = match introduction.gateway {
                Some(port) if elsewhere => Some(Target::quic(at(port))),
                Some(_) | None => {
                    Some(introduction.listen_port).filter(|port| *port != 0).map(|port| Target::tcp(at(port)))
                }
            };
            self.discover(peer, place.as_slice(), false, now);
        }
        let fresh = || Peer {
            boot: introduction.boot,
            elsewhere,
            connections: Vec::new(),
            is_confirmed: false,
            reported: None,
        };
        // In front: the older sessions are used until this one has answered.
        self.peers.entry(peer).or_insert_with(fresh).connections.insert(0, connection);
        self.events.push_back(Event::Opened(Sender { peer, connection, elsewhere }, local));
        self.ask(connection, |liveness| liveness.measure(now));
        self.drain(connection, result, now);
    }
}
