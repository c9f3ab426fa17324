//! Session establishment: dials or accepts a connection and runs the mutually authenticating
//! handshake.
//!
//! ```text
//!  dial ──► handshake ──► introduced ──► accepted: handed to `Connections`
//!  accept ──┘                 └─► held ──┘   or refused
//! ```
//!
//! A peer is *introduced* once it has proved its identity. Its connection is *held* if another run
//! of that identity still has a session, until a ping tells a restart from a cloned machine.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::accept_limiter::AcceptLimiter;
use super::refusals::Refusals;
use super::{Event, Reports};
use crate::addresses::{Cost, LocalNics};
use crate::dialer::{Dialer, Key};
use crate::error::{ConnectionError, Refusal};
use crate::event::{Connected, ConnectionId, Output};
use crate::hello::{Introduction, PathView};
use crate::identity::{Entropy, Psk};
use crate::peer::PeerName;
use crate::record::Record;
use crate::schema::Schema;
use crate::session::{Received, Role, Session, SessionConfig, SessionError};
use crate::target::{Target, TransportKind};
use crate::timers::Timers;
use crate::wire::Message;

/// Timeout for the handshake, and separately for receiving the peer's record after the handshake.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Fallback timeout for a dial. The I/O layer normally reports the result within 5 s, after up to
/// 4 s for DNS.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// A dial whose result the I/O layer has not reported yet.
struct Dial {
    key: Key,
    since: Instant,
}

/// A connection whose remote peer has not been accepted yet.
pub(super) struct PendingConnection {
    pub(super) connected: Connected,
    pub(super) session: Session,
    /// What this router has told the peer about the connection.
    pub(super) path: PathView,
    /// The dial that opened this connection; `None` for an inbound connection.
    dial: Option<Dial>,
    since: Instant,
    /// The peer's introduction, kept while this connection waits for the check for a cloned
    /// identity.
    held: Option<Introduction>,
}

/// All dials and handshakes of a router.
pub(crate) struct Connector {
    config: SessionConfig,
    pub(crate) entropy: Entropy,
    /// Whether to dial peers learned by gossip, in addition to the configured targets.
    pub(crate) discovery: bool,
    pub(crate) nics: LocalNics,
    pub(crate) dialer: Dialer,
    pub(crate) refusals: Refusals,
    limiter: AcceptLimiter,
    dials: BTreeMap<ConnectionId, Dial>,
    handshakes: BTreeMap<ConnectionId, PendingConnection>,
    deadlines: Timers<ConnectionId>,
    /// The ID of the next connection.
    next_id: ConnectionId,
}

impl Connector {
    pub(crate) fn new(config: SessionConfig, discovery: bool, entropy: Entropy) -> Self {
        Self {
            dialer: Dialer::new(config.identity.name()),
            config,
            entropy,
            discovery,
            nics: LocalNics::default(),
            refusals: Refusals::default(),
            limiter: AcceptLimiter::default(),
            dials: BTreeMap::new(),
            handshakes: BTreeMap::new(),
            deadlines: Timers::default(),
            next_id: ConnectionId(1),
        }
    }

    /// The introduction that this router sends in new sessions.
    pub(crate) fn introduction(&self) -> &Introduction {
        &self.config.introduction
    }

    pub(crate) fn introduction_mut(&mut self) -> &mut Introduction {
        &mut self.config.introduction
    }

    pub(super) fn set_alone(&mut self, is_alone: bool) {
        self.config.introduction.is_alone = is_alone;
    }

    pub(crate) fn psk(&self) -> &Psk {
        &self.config.psk
    }

    /// Sets the pre-shared keys of new sessions.
    pub(crate) fn set_psk(&mut self, psk: Psk) {
        self.config.psk = psk;
    }

    /// Registers the addresses in a peer's record for dialling. If the peer has `restarted`, its
    /// backoff is reset. Returns false if the record has no address or discovery is off.
    pub(crate) fn discover(&mut self, record: &Record, restarted: bool, now: Instant) -> bool {
        if !self.discovery {
            return false;
        }
        let mut addresses = record.mesh_addresses();
        if !self.ranks_paths() {
            // The peer's other NICs may be outside the network that the operator has chosen.
            addresses.nics.clear();
        }

        let site = &self.introduction().site;
        let ranked = self.nics.rank(&addresses).into_iter();
        let mut targets: Vec<_> = ranked
            .map(|(address, cost)| (Target::of_router(address, record.location(), site), cost))
            .collect();
        if record.site != *site {
            let mapped = addresses.mapped.into_iter().map(Target::quic);
            targets.extend(mapped.map(|target| (target, Cost::NAT)));
        }
        self.dialer
            .learn(record.name, &targets, restarted, &mut self.entropy, now);
        !targets.is_empty()
    }

    /// Whether sessions may move to a cheaper path.
    ///
    /// Without a secret, frames are unencrypted, so they must stay on the network that the operator
    /// has chosen, which may be a VPN.
    fn ranks_paths(&self) -> bool {
        !self.config.psk.is_open()
    }

    /// Starts a handshake: as the initiator if there was a `dial`.
    fn begin_handshake(
        &mut self,
        connected: Connected,
        dial: Option<Dial>,
        now: Instant,
    ) -> PendingConnection {
        let key = dial.as_ref().map(|dial| &dial.key);
        let is_quic = connected.transport() == TransportKind::Quic;
        let path = PathView {
            local: connected.local_ip(),
            observed: Some(connected.remote.ip().to_canonical()),
            observed_port: is_quic.then_some(connected.remote.port()),
            cost: if self.ranks_paths() {
                self.nics.cost_of(&connected)
            } else {
                Cost::Unranked
            },
            replaces_broken: key.and_then(|key| self.dialer.session_cost(key))
                == Some(Cost::Broken),
            is_named: key.is_some_and(|key| self.dialer.is_named(key)),
        };

        let mut config = self.config.clone();
        config.introduction.path = path;
        // During a rotation the peer may have either secret, so a mismatch moves on to the next.
        let offset = key.map_or(0, |key| self.dialer.secret_offset(key));
        config.psk = config.psk.rotated(offset);

        let role = if dial.is_some() {
            Role::Initiator
        } else {
            Role::Responder
        };
        let seed = self.entropy.bytes();
        let session = Session::new(role, Arc::new(config), connected.binding, seed);
        PendingConnection {
            connected,
            session,
            path,
            dial,
            since: now,
            held: None,
        }
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = ConnectionId> {
        self.dials.keys().chain(self.handshakes.keys()).copied()
    }

    /// Allocates a connection ID and sets its deadline.
    fn new_connection(&mut self, deadline: Instant) -> ConnectionId {
        let id = self.next_id;
        self.next_id.0 += 1;
        self.deadlines.set(id, Some(deadline));
        id
    }

    /// Starts the dials that are due.
    pub(super) fn dial(&mut self, out: &mut Reports, now: Instant) {
        while let Some((key, mode)) = self.dialer.start_next(self.next_id, now) {
            let target = key.target().clone();
            let id = self.new_connection(now + DIAL_TIMEOUT);
            self.dials.insert(id, Dial { key, since: now });
            out.output(Output::Dial {
                connection: id,
                target,
                mode,
            });
        }
    }

    /// Whether a dial in progress goes to an [unproven](Dialer::is_unproven) address.
    pub(crate) fn is_unproven(&self, id: ConnectionId) -> bool {
        let dial = self.dials.get(&id);
        dial.is_some_and(|dial| self.dialer.is_unproven(&dial.key))
    }

    /// Starts the handshake on a successfully dialled connection.
    pub(super) fn dialed(
        &mut self,
        id: ConnectionId,
        connected: Connected,
        out: &mut Reports,
        now: Instant,
    ) {
        let Some(dial) = self.dials.remove(&id) else {
            return out.output(Output::Close { connection: id }); // The dial was cancelled.
        };
        self.dialer.answered(&dial.key, connected.remote);
        let mut pending = self.begin_handshake(connected, Some(dial), now);
        out.flush(id, &mut pending.session);
        self.handshakes.insert(id, pending);
        self.deadlines.set(id, Some(now + HANDSHAKE_TIMEOUT));
    }

    /// Accepts an inbound connection; `None` if the accept limiter rejects it.
    pub(super) fn accept(
        &mut self,
        connected: Connected,
        out: &mut Reports,
        now: Instant,
    ) -> Option<ConnectionId> {
        let source = connected.remote.ip();
        if !self.limiter.allows(source, now) {
            out.counters.half_open_refused += 1;
            return None;
        }

        let pending = self.begin_handshake(connected, None, now);
        let id = self.new_connection(now + HANDSHAKE_TIMEOUT);
        self.handshakes.insert(id, pending);
        if let Some(oldest) = self.limiter.enter(source, id, now) {
            out.counters.half_open_refused += 1;
            self.end(oldest, &"too many handshakes in progress".into(), out, now);
        }
        Some(id)
    }

    /// Handles handshake bytes. The handshake ends with the peer's introduction or refusal.
    pub(super) fn receive(
        &mut self,
        id: ConnectionId,
        bytes: &[u8],
        out: &mut Reports,
        now: Instant,
    ) {
        let Some(pending) = self.handshakes.get_mut(&id) else {
            return;
        };
        let result = pending.session.handle_bytes(bytes);
        // Also after an error: the output then tells the peer of a version or secret mismatch.
        out.flush(id, &mut pending.session);
        match pending.session.poll_received() {
            Some(Received::Introduced(who)) => {
                self.handshake_ended(id, now);
                out.events.push_back(Event::Introduced(id, Box::new(who)));
            }
            Some(Received::Message(Message::Refused(refusal))) => {
                if refusal.is_of_clone()
                    && let Some(refuser) = pending.session.refuser
                {
                    out.events.push_back(Event::CalledClone(refuser));
                }
                self.handshake_ended(id, now);
                self.end_refused(id, &refusal, out, now);
            }
            Some(Received::Message(_) | Received::Unreadable) | None => {}
        }
        if let Err(error) = result {
            self.handshake_failed(id, &error, out, now);
        }
    }

    /// Whether this router has dialled a connection that is still in its handshake.
    pub(super) fn is_outbound(&self, id: ConnectionId) -> bool {
        self.handshakes
            .get(&id)
            .is_some_and(|pending| pending.dial.is_some())
    }

    /// Reports the duration of an outbound handshake to the dial window, the limit on concurrent
    /// dials. Slow handshakes shrink it.
    fn handshake_ended(&mut self, id: ConnectionId, now: Instant) {
        if let Some(pending) = self.handshakes.get(&id)
            && let Some(dial) = &pending.dial
        {
            let handshake = now - pending.since;
            let connect = pending.since - dial.since;
            self.dialer.window.handshake_took(handshake, connect, now);
        }
    }

    fn handshake_failed(
        &mut self,
        id: ConnectionId,
        error: &SessionError,
        out: &mut Reports,
        now: Instant,
    ) {
        let Some(pending) = self.handshakes.get(&id) else {
            return;
        };
        if *error == SessionError::Secret {
            out.counters.secret_mismatches += 1;
            if let Some(dial) = &pending.dial {
                self.dialer.wrong_secret(&dial.key);
            }
        } else {
            out.counters.handshakes_failed += 1;
        }

        // A failed dial is reported by `end` if the failure lasts. An inbound failure, or a wrong
        // protocol or version, is reported at once.
        if pending.dial.is_none() || matches!(error, SessionError::Hello(_)) {
            self.report(pending.connected.remote, error.clone().into(), out, now);
        }
        self.end(id, &error.clone().into(), out, now);
    }

    /// Keeps a connection pending while an older session with the same identity is pinged. If the
    /// connection is still pending at `until`, it is refused as a clone.
    pub(super) fn hold(&mut self, id: ConnectionId, who: Introduction, until: Instant) {
        if let Some(pending) = self.handshakes.get_mut(&id) {
            pending.held = Some(who);
            self.deadlines.set(id, Some(until));
        }
    }

    /// The pending connections from this peer name that are waiting for the check for a cloned
    /// identity.
    pub(super) fn held(&self, name: PeerName) -> Vec<(ConnectionId, Introduction)> {
        let held = self
            .handshakes
            .iter()
            .filter_map(|(id, pending)| Some((*id, pending.held.clone()?)));
        held.filter(|(_, who)| who.name() == name).collect()
    }

    /// Removes an accepted connection from the pending handshakes and returns it, with its dial key
    /// if it is outbound.
    pub(super) fn promote(
        &mut self,
        id: ConnectionId,
        who: &Introduction,
        now: Instant,
    ) -> Option<(PendingConnection, Option<Key>)> {
        let mut pending = self.handshakes.remove(&id)?;
        let peer = who.name();
        let ip = pending.connected.remote.ip();
        let key = pending.dial.take().map(|dial| dial.key);
        self.deadlines.set(id, None);
        match &key {
            // Another router has answered. Its session is kept, but `wanted` was not reached.
            Some(key @ Key::Peer(wanted, _)) if *wanted != peer => self.dialer.address_moved(key),
            Some(key) => self
                .dialer
                .succeeded(key, peer, pending.path.cost_with(who.path), now),
            None => self.limiter.leave(ip, id, true),
        }
        self.refusals.remove(ip);
        Some((pending, key))
    }

    /// The remote address of a connection that is in its handshake, or held.
    pub(super) fn remote_ip(&self, id: ConnectionId) -> Option<IpAddr> {
        Some(self.handshakes.get(&id)?.connected.remote.ip())
    }

    /// Sends the reason for a refusal, and closes the connection.
    pub(super) fn refuse(
        &mut self,
        id: ConnectionId,
        refusal: &Refusal,
        out: &mut Reports,
        now: Instant,
    ) {
        let Some(pending) = self.handshakes.get_mut(&id) else {
            return;
        };
        pending.session.refuse(refusal.clone());
        out.flush(id, &mut pending.session);
        self.end_refused(id, refusal, out, now);
    }

    /// Closes a connection after either side has refused the other.
    fn end_refused(
        &mut self,
        id: ConnectionId,
        refusal: &Refusal,
        out: &mut Reports,
        now: Instant,
    ) {
        let Some(pending) = self.handshakes.get_mut(&id) else {
            return;
        };
        let remote = pending.connected.remote;
        if *refusal == Refusal::Ourselves {
            // Taking the dial keeps `end` from scheduling an ordinary retry.
            if let Some(dial) = pending.dial.take() {
                out.counters.ourselves += 1;
                self.dialer.ourselves(&dial.key, now);
            }
        }
        // An administrator can lift most refusals at any moment, so the backoff stays short.
        let is_curable = !matches!(refusal, Refusal::Ourselves | Refusal::Clone(_));
        if is_curable && let Some(dial) = &pending.dial {
            self.dialer.expect_soon(&dial.key, now);
        }

        self.note_refusal(remote, refusal, out, now);
        self.end(id, &refusal.error(), out, now);
    }

    /// Counts and reports a refused session. Both routers report it, because an administrator may
    /// read either log.
    pub(super) fn note_refusal(
        &mut self,
        remote: SocketAddr,
        refusal: &Refusal,
        out: &mut Reports,
        now: Instant,
    ) {
        out.counters.clones += u64::from(refusal.is_of_clone());
        if matches!(refusal, Refusal::OtherCluster(..) | Refusal::OtherSite(..)) {
            self.refusals.insert(remote.ip(), refusal.clone(), now);
        }
        if let Refusal::Revoked(_, proof) = refusal
            && let Ok(decision) = Schema::from_wire(proof.clone())
        {
            out.events.push_back(Event::Revocation(Box::new(decision)));
        }
        if *refusal != Refusal::Ourselves {
            self.report(remote, refusal.error(), out, now);
        }
    }

    /// Reports a refusal, unless the same source was reported recently.
    fn report(
        &mut self,
        remote: SocketAddr,
        reason: ConnectionError,
        out: &mut Reports,
        now: Instant,
    ) {
        if self.limiter.should_report(remote.ip(), now) {
            out.output(Output::Refused { remote, reason });
        }
    }

    /// Aborts a dial or a handshake. If its target has been failing for a while, emits
    /// `Output::TargetUnreachable`.
    pub(super) fn end(
        &mut self,
        id: ConnectionId,
        reason: &ConnectionError,
        out: &mut Reports,
        now: Instant,
    ) {
        let (dial, source) = match (self.dials.remove(&id), self.handshakes.remove(&id)) {
            (Some(dial), _) => (Some(dial), None),
            (_, Some(pending)) => (pending.dial, Some(pending.connected.remote.ip())),
            (None, None) => return,
        };
        self.deadlines.set(id, None);
        out.output(Output::Close { connection: id });
        if let Some(source) = source {
            self.limiter.leave(source, id, false);
        }

        let Some(Dial { key, .. }) = dial else { return };
        let entropy = &mut self.entropy;
        let is_reportable = self.dialer.failed(&key, reason.clone(), entropy, now);
        let Key::Target(target) = key else { return };
        if !is_reportable {
            return;
        }
        // A failed handshake may just have been reported as a refusal.
        let is_due = match source {
            Some(source) => self.limiter.should_report(source, now),
            None => true,
        };
        if is_due {
            let reason = reason.clone();
            out.output(Output::TargetUnreachable { target, reason });
        }
    }

    pub(super) fn due(&self) -> Option<Instant> {
        [
            self.deadlines.next(),
            self.dialer.due(),
            self.refusals.due(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Aborts the dials and handshakes that have timed out.
    pub(super) fn handle_timeout(&mut self, out: &mut Reports, now: Instant) {
        self.refusals.handle_timeout(now);
        while let Some(id) = self.deadlines.take_due(now) {
            let Some(pending) = self.handshakes.get(&id) else {
                self.end(id, &"the dial timed out".into(), out, now);
                continue;
            };
            match &pending.held {
                None => {
                    out.counters.handshakes_failed += 1;
                    self.handshake_ended(id, now);
                    self.end(id, &"handshake timed out after 5 s".into(), out, now);
                }
                // The older session with this identity was not closed by its ping timeout, so that
                // router is still running.
                Some(who) => self.refuse(id, &Refusal::Clone(who.name()), out, now),
            }
        }
    }
}
