//! Schedules dials to the configured targets, and to discovered peers at the addresses in their records.
//!
//! ```text
//!  waiting ──dial──► dialling ──session──► idle (while the peer has a session)
//!     ▲                 │ failed              │ lost
//!     └──── backoff ◄───┘                     └──► waiting, and due now
//! ```
//!
//! Each candidate has at most one dial in progress, and `window.rs` limits the total. A target known to belong to a
//! peer is idle while that peer has any session. When two peers discover each other, the one with the lower name dials
//! at once and the other a little later, so that simultaneous dials are rare.

mod backoff;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::error::{ConnectionError, Refusal};
use crate::event::ConnectionId;
use crate::identity::Entropy;
use crate::peer::PeerName;
use crate::record::ADDRESS_LIMIT;
use crate::target::{Target, TransportKind};
use crate::timers::Timers;
use backoff::{Backoff, Priority};
use window::Window;

/// Retry interval for a target that is this router itself: its DNS name may later resolve to another host.
const OURSELVES_INTERVAL: Duration = Duration::from_secs(60);
/// Jitter for the first dial, so that routers that discover a peer together do not all dial it at once.
const SPREAD: Duration = Duration::from_millis(50);
/// How long a target must be unreachable before it is reported. When routers start together, the first dials often
/// fail because the remote router is not listening yet.
const REPORT_AFTER: Duration = Duration::from_secs(1);
/// When two peers discover each other, the one with the higher name delays its dial by this long, so that they do not
/// dial simultaneously.
const HIGHER_NAME_DELAY: Duration = Duration::from_millis(400);
/// A router with at most this many targets redials a lost one every second. Such a target is usually the first host of
/// the cluster, which lists no peers itself. If it has lost its state, only these dials lead it back to its cluster.
const FEW_TARGETS: usize = 3;

/// Identifies a dial candidate: a configured target or a discovered peer.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Target(Target),
    Peer(PeerName),
}

/// The dial state of one target or peer.
#[derive(Debug, Default)]
pub(crate) struct Candidate {
    /// The addresses to dial: one for a target, and any number for a peer, tried round robin.
    dial_targets: Vec<Target>,
    target_index: usize,
    pub(crate) attempt: Option<ConnectionId>,
    /// Whether this router's credentials have changed since the last dial began.
    has_stale_credentials: bool,
    backoff: Backoff,
    pub(crate) error: Option<ConnectionError>,
    /// When the current series of dial attempts began. A successful session ends the series.
    tried_since: Option<Instant>,
    /// The last dial error that was reported to the application. It is cleared when a session is established.
    pub(crate) reported: Option<ConnectionError>,
    /// The name of the peer behind this candidate, if known.
    pub(crate) peer: Option<PeerName>,
    address: Option<SocketAddr>,
    pub(crate) ourselves: bool,
    /// Whether the peer at this target has left the mesh. The target is still dialled, because a successor may be
    /// unable to dial this router, but nobody waits for it and its silence is not reported.
    pub(crate) is_vacant: bool,
    /// The number of handshakes that failed on a cluster secret mismatch. It selects the next secret to try.
    wrong_secrets: usize,
}

impl Candidate {
    /// The address of the current or next dial.
    pub(crate) fn dial_target(&self) -> Option<&Target> {
        self.dial_targets.get(self.target_index % self.dial_targets.len().max(1))
    }

    /// Returns whether this candidate is known to refer to `peer`, by name or by one of the peer's addresses.
    fn refers_to(&self, peer: PeerName, dial_targets: &[Target]) -> bool {
        let known = |address: SocketAddr| {
            dial_targets.iter().filter_map(Target::address).any(|dial_target| dial_target == address)
        };
        let mut addresses =
            self.address.into_iter().chain(self.dial_targets.iter().filter_map(Target::address));
        self.peer.map_or_else(|| addresses.any(known), |answered| answered == peer)
    }
}

fn is_refusal(error: &ConnectionError) -> bool {
    matches!(error, ConnectionError::Secret | ConnectionError::Refused(_))
}

/// The dial scheduler of one router.
#[derive(Debug)]
pub(crate) struct Dialer {
    me: PeerName,
    candidates: BTreeMap<Key, Candidate>,
    /// The candidates waiting for their next dial, and when it is due.
    waiting: Timers<Key>,
    /// The number of dials in progress.
    attempts: usize,
    pub(crate) window: Window,
    /// Whether no dial may start.
    pub(crate) is_paused: bool,
    /// Peers that have a session.
    connected: BTreeSet<PeerName>,
}

impl Dialer {
    pub(crate) fn new(me: PeerName) -> Self {
        Self {
            me,
            candidates: BTreeMap::new(),
            waiting: Timers::default(),
            attempts: 0,
            window: Window::default(),
            is_paused: false,
            connected: BTreeSet::new(),
        }
    }

    /// The configured targets.
    pub(crate) fn targets(&self) -> Vec<Target> {
        let target = |key: &Key| if let Key::Target(target) = key { Some(target.clone()) } else { None };
        self.candidates.keys().map_while(target).collect() // Target keys sort before peer keys.
    }

    pub(crate) fn candidates(&self) -> impl Iterator<Item = (&Key, &Candidate)> {
        self.candidates.iter()
    }

    /// Adds a target and dials it now. For an existing target, resets the backoff.
    pub(crate) fn add_target(&mut self, target: Target, now: Instant) {
        let key = Key::Target(target.clone());
        let candidate = self.candidates.entry(key.clone()).or_default();
        candidate.dial_targets = vec![target];
        candidate.backoff.reset();
        candidate.ourselves = false;
        candidate.is_vacant = false;
        let rests = candidate.peer.is_some_and(|peer| self.connected.contains(&peer));
        if candidate.attempt.is_none() && !rests {
            self.waiting.set(key, Some(now));
        }
    }

    /// Dials the candidates again that have refused this router's former keys or credentials, or are about to.
    pub(crate) fn retry_refused(&mut self, now: Instant) {
        for (key, candidate) in self.candidates.iter_mut().filter(|(_, candidate)| !candidate.ourselves) {
            candidate.has_stale_credentials = true;
            let refusal = candidate.error.take_if(|error| is_refusal(error));
            if refusal.is_some() && self.waiting.get(key).is_some() {
                candidate.backoff.reset();
                self.waiting.set(key.clone(), Some(now));
            }
        }
    }

    /// Drops a target. Returns its dial in progress, which the caller must cancel.
    pub(crate) fn drop_target(&mut self, target: &Target) -> Option<ConnectionId> {
        self.drop_key(&Key::Target(target.clone()))
    }

    fn drop_key(&mut self, key: &Key) -> Option<ConnectionId> {
        self.waiting.set(key.clone(), None);
        let attempt = self.candidates.remove(key)?.attempt;
        self.attempts -= usize::from(attempt.is_some());
        attempt
    }

    /// Records a peer's listen addresses. If the peer has `restarted` or has a new address, its backoff is reset.
    pub(crate) fn learn(
        &mut self,
        peer: PeerName,
        dial_targets: &[Target],
        restarted: bool,
        entropy: &mut Entropy,
        now: Instant,
    ) {
        if dial_targets.is_empty() || peer == self.me {
            return;
        }
        let key = Key::Peer(peer);
        let candidate = self.candidates.entry(key.clone()).or_default();
        let mut changed = restarted || candidate.peer.is_none();
        candidate.peer = Some(peer);
        for dial_target in dial_targets.iter().rev() {
            if !candidate.dial_targets.contains(dial_target) {
                candidate.dial_targets.insert(0, dial_target.clone());
                changed = true;
            }
        }
        candidate.dial_targets.truncate(ADDRESS_LIMIT);
        if changed && candidate.attempt.is_none() && !self.connected.contains(&peer) {
            candidate.backoff.reset();
            self.waiting.set_no_later(key, now + self.first_delay(peer, entropy));
        }
    }

    /// Forgets a peer that left the mesh. Its configured targets become vacant, unless another peer has answered there
    /// since. Returns the dial that the caller must cancel.
    pub(crate) fn forget_peer(
        &mut self,
        peer: PeerName,
        dial_targets: &[Target],
        now: Instant,
    ) -> Option<ConnectionId> {
        self.connected.remove(&peer);
        for (key, candidate) in self.candidates.range_mut(..Key::Peer(PeerName::from_u64(0))) {
            if candidate.refers_to(peer, dial_targets) {
                candidate.peer = None;
                candidate.is_vacant = true;
                if candidate.attempt.is_none() {
                    self.waiting.set(key.clone(), Some(now + backoff::FIRST));
                }
            }
        }
        self.drop_key(&Key::Peer(peer))
    }

    /// The configured targets whose peer has left the mesh.
    pub(crate) fn vacant_targets(&self) -> Vec<Target> {
        let mut targets = self.targets();
        targets.retain(|target| self.candidates[&Key::Target(target.clone())].is_vacant);
        targets
    }

    /// The QUIC addresses of the discovered gateways, the latest of each first.
    pub(crate) fn gateways(&self) -> impl Iterator<Item = (PeerName, SocketAddr)> {
        let peers = self.candidates.range(Key::Peer(PeerName::from_u64(0))..);
        peers.flat_map(|(_, candidate)| {
            let quic = candidate.dial_targets.iter().filter(|to| to.transport() == TransportKind::Quic);
            quic.filter_map(|to| candidate.peer.zip(to.address()))
        })
    }

    /// Marks a configured target as vacant.
    pub(crate) fn vacate(&mut self, target: Target) {
        if let Some(candidate) = self.candidates.get_mut(&Key::Target(target)) {
            candidate.is_vacant = true;
        }
    }

    /// When the next dial is due; `None` while the dial window is full.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.waiting.next().filter(|_| !self.is_paused && self.attempts < self.window.size())
    }

    /// When a candidate is dialled next.
    pub(crate) fn due_of(&self, key: &Key) -> Option<Instant> {
        self.waiting.get(key)
    }

    /// Starts the most overdue dial, if any, and assigns it the connection ID `id`.
    pub(crate) fn start_next(&mut self, id: ConnectionId, now: Instant) -> Option<(Key, Target)> {
        self.due()?;
        let key = self.waiting.take_due(now)?;
        let candidate = self.candidates.get_mut(&key)?;
        let target = candidate.dial_target()?.clone();
        candidate.attempt = Some(id);
        candidate.has_stale_credentials = false;
        candidate.tried_since.get_or_insert(now);
        self.attempts += 1;
        Some((key, target))
    }

    /// Records the address that a dial has connected to. The peer's name is known only after the handshake.
    pub(crate) fn answered(&mut self, key: &Key, address: SocketAddr) {
        if let Some(candidate) = self.candidates.get_mut(key) {
            candidate.address = Some(address);
        }
    }

    /// Schedules a retry after a failed dial or handshake. Returns whether the failure should be reported.
    pub(crate) fn failed(
        &mut self,
        key: &Key,
        error: ConnectionError,
        entropy: &mut Entropy,
        now: Instant,
    ) -> bool {
        let has_few_targets = !matches!(self.candidates.keys().nth(FEW_TARGETS), Some(Key::Target(_)));
        let Some(candidate) = self.end_attempt(key) else { return false };
        if candidate.has_stale_credentials && is_refusal(&error) {
            self.schedule(key, now);
            return false;
        }
        let is_quic = candidate.dial_target().is_some_and(|target| target.transport() == TransportKind::Quic);
        let priority = match key {
            Key::Target(_) if has_few_targets && candidate.peer.is_some() => Priority::Urgent,
            Key::Peer(_) if is_quic => Priority::Speculative,
            Key::Target(_) | Key::Peer(_) => Priority::Normal,
        };
        let lasts = candidate.tried_since.is_some_and(|since| now >= since + REPORT_AFTER);
        let is_expected = matches!(key, Key::Target(_)) && !candidate.is_vacant;
        let is_reportable = lasts && is_expected && candidate.reported.as_ref() != Some(&error);
        if is_reportable {
            candidate.reported = Some(error.clone());
        }
        candidate.error = Some(error);
        candidate.target_index = candidate.target_index.wrapping_add(1);
        let retry = now + candidate.backoff.next(priority, now, entropy);
        let is_scheduled = self.schedule(key, retry);
        is_reportable && is_scheduled
    }

    /// Schedules a candidate's next dial, unless its peer has a session. Returns whether it did.
    fn schedule(&mut self, key: &Key, time: Instant) -> bool {
        let peer = self.candidates.get(key).and_then(|candidate| candidate.peer);
        let is_needed = peer.is_none_or(|peer| !self.connected.contains(&peer));
        self.waiting.set(key.clone(), is_needed.then_some(time));
        is_needed
    }

    /// Records that a handshake failed with a cluster secret mismatch, so that the next dial tries the next secret.
    pub(crate) fn wrong_secret(&mut self, key: &Key) {
        if let Some(candidate) = self.candidates.get_mut(key) {
            candidate.wrong_secrets += 1;
        }
    }

    /// Selects the cluster secret for a candidate's next dial, as an offset into the list of valid secrets.
    pub(crate) fn secret_offset(&self, key: &Key) -> usize {
        self.candidates.get(key).map_or(0, |candidate| candidate.wrong_secrets)
    }

    /// Keeps a candidate's backoff short after a refusal that an administrator may lift at any moment, by authorizing
    /// or resetting a router.
    pub(crate) fn expect_soon(&mut self, key: &Key, now: Instant) {
        if let Some(candidate) = self.candidates.get_mut(key) {
            candidate.backoff.expect_soon(now);
        }
    }

    /// Records that a dial has reached this router itself.
    pub(crate) fn ourselves(&mut self, key: &Key, now: Instant) {
        let Some(candidate) = self.end_attempt(key) else { return };
        if let (Key::Peer(peer), Some(address), 2..) = (key, candidate.address, candidate.dial_targets.len())
        {
            return self.address_moved(*peer, address, now);
        }
        candidate.ourselves = true;
        candidate.error = Some(ConnectionError::Refused(Refusal::Ourselves));
        self.waiting.set(key.clone(), Some(now + OURSELVES_INTERVAL));
    }

    /// Records that a dial to `peer` has reached another router, which now has that address. Tries the next address.
    pub(crate) fn address_moved(&mut self, peer: PeerName, address: SocketAddr, now: Instant) {
        let key = Key::Peer(peer);
        let Some(candidate) = self.end_attempt(&key) else { return };
        candidate.dial_targets.retain(|target| target.address() != Some(address));
        if !candidate.dial_targets.is_empty() && !self.connected.contains(&peer) {
            self.waiting.set(key, Some(now + SPREAD));
        }
    }

    /// Records that a dial succeeded and that the candidate is `peer`.
    pub(crate) fn succeeded(&mut self, key: &Key, peer: PeerName) {
        if let Some(candidate) = self.end_attempt(key) {
            candidate.ourselves = false;
            candidate.is_vacant = false;
            candidate.peer = Some(peer);
        }
    }

    fn end_attempt(&mut self, key: &Key) -> Option<&mut Candidate> {
        let candidate = self.candidates.get_mut(key)?;
        self.attempts -= usize::from(candidate.attempt.take().is_some());
        Some(candidate)
    }

    /// Stops dialling all candidates of a peer that now has a session, inbound or outbound.
    pub(crate) fn peer_connected(&mut self, peer: PeerName, now: Instant) {
        self.connected.insert(peer);
        for key in self.candidates_of(peer) {
            self.waiting.set(key.clone(), None);
            if let Some(candidate) = self.candidates.get_mut(&key) {
                candidate.error = None;
                (candidate.tried_since, candidate.reported) = (None, None);
                candidate.backoff.reset();
                candidate.backoff.expect_soon(now);
            }
        }
    }

    /// Resumes dialling all candidates of a peer that has lost its last session.
    pub(crate) fn peer_lost(&mut self, peer: PeerName, entropy: &mut Entropy, now: Instant) {
        self.connected.remove(&peer);
        let due = now + self.first_delay(peer, entropy);
        for key in self.candidates_of(peer) {
            let Some(candidate) = self.candidates.get_mut(&key) else { continue };
            candidate.backoff.reset();
            if candidate.attempt.is_none() {
                self.waiting.set(key, Some(due));
            }
        }
    }

    fn candidates_of(&self, peer: PeerName) -> Vec<Key> {
        let targets = self.candidates.range(..Key::Peer(PeerName::from_u64(0)));
        let targets = targets.filter(|(_, candidate)| candidate.peer == Some(peer));
        targets.map(|(key, _)| key.clone()).chain([Key::Peer(peer)]).collect()
    }

    fn first_delay(&self, peer: PeerName, entropy: &mut Entropy) -> Duration {
        let jitter = SPREAD.mul_f64(entropy.fraction());
        if self.me < peer { jitter } else { HIGHER_NAME_DELAY + 4 * jitter }
    }
}

#[cfg(test)]
mod tests;
