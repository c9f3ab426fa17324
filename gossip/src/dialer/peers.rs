//! Which addresses of a peer are dialled, and in which order.
//!
//! Without a session, all are: first the one that was last in use, then the others by their cost.
//! With a session, only the cheaper ones are, so that traffic returns to a path that has recovered.

use std::time::{Duration, Instant};

use super::{Candidate, Dialer, Key, STAGGER, backoff};
use crate::addresses::{Cost, is_private};
use crate::event::ConnectionId;
use crate::identity::Entropy;
use crate::peer::PeerName;
use crate::target::Target;

/// Jitter for the first dial, so that routers that discover a peer together do not all dial it at
/// once.
pub(super) const SPREAD: Duration = Duration::from_millis(50);
/// The router with the higher name dials this much later, so that simultaneous dials are rare.
pub(super) const HIGHER_NAME_DELAY: Duration = Duration::from_millis(400);
/// How long a broken path is avoided. Each return to a path that is still broken loses frames for
/// some seconds, so the time grows quickly.
const FIRST_AVOIDANCE: Duration = Duration::from_secs(60);
const AVOIDANCE_GROWTH: u32 = 8;
const LONGEST_AVOIDANCE: Duration = Duration::from_hours(24);

/// What the dialer knows of one peer.
#[derive(Debug, Default)]
pub(super) struct Peer {
    /// The addresses in its record.
    listed: Vec<Target>,
    /// The address of the current or last session. It stays a candidate even if the record does not
    /// list it, as with an address beyond a NAT.
    last_used: Option<Target>,
    /// The cost of the current session.
    session: Option<Cost>,
}

impl Peer {
    /// The keys of the peer's candidates: the listed addresses, and the one last in use.
    fn keys(&self, name: PeerName) -> Vec<Key> {
        let unlisted = self
            .last_used
            .iter()
            .filter(|last| !self.listed.contains(last));
        self.listed
            .iter()
            .chain(unlisted)
            .map(|target| Key::Peer(name, target.clone()))
            .collect()
    }
}

impl Dialer {
    /// Sets the addresses of a peer. If it has `restarted` or they have changed, they are dialled
    /// soon.
    pub(crate) fn learn(
        &mut self,
        peer: PeerName,
        addresses: &[(Target, Cost)],
        restarted: bool,
        entropy: &mut Entropy,
        now: Instant,
    ) {
        let listed = addresses.iter().map(|(target, _)| target.clone()).collect();
        let mut has_changed = self.edit(peer, |known| known.listed = listed);
        for (target, cost) in addresses {
            if let Some(candidate) = self.candidates.get_mut(&Key::Peer(peer, target.clone())) {
                has_changed |= candidate.cost != *cost;
                candidate.cost = *cost;
            }
        }
        if has_changed || restarted {
            self.dial_in_order(peer, true, now + self.first_delay(peer, entropy));
        }
    }

    /// Sets the address of the current or last session with a peer.
    pub(crate) fn set_last_used(&mut self, peer: PeerName, target: Target) {
        self.edit(peer, |known| known.last_used = Some(target));
    }

    /// Restores which peer has answered at a target.
    pub(crate) fn set_peer_at(&mut self, target: Target, peer: PeerName) {
        if let Some(candidate) = self.candidates.get_mut(&Key::Target(target)) {
            candidate.peer = Some(peer);
        }
    }

    /// Changes the addresses of a peer, and its candidates with them. Returns whether one is new.
    fn edit(&mut self, peer: PeerName, change: impl FnOnce(&mut Peer)) -> bool {
        let known = self.peers.entry(peer).or_default();
        let before = known.keys(peer);
        change(known);
        let after = known.keys(peer);

        for key in before.iter().filter(|key| !after.contains(key)) {
            self.drop_key(key); // A dial in progress ends by itself.
        }
        let mut has_new = false;
        for key in after.into_iter().filter(|key| !before.contains(key)) {
            let new = Candidate {
                peer: Some(peer),
                cost: Cost::LAST_RESORT,
                ..Candidate::default()
            };
            self.candidates.insert(key, new);
            has_new = true;
        }
        has_new
    }

    /// Forgets a peer that left the mesh. Its configured targets become vacant, unless another peer
    /// has answered there since. Returns the dials that the caller must cancel.
    pub(crate) fn forget_peer(
        &mut self,
        peer: PeerName,
        dial_targets: &[Target],
        now: Instant,
    ) -> Vec<ConnectionId> {
        let targets = self
            .candidates
            .iter_mut()
            .take_while(|(key, _)| matches!(key, Key::Target(_)));
        for (key, candidate) in targets {
            if candidate.refers_to(key, peer, dial_targets) {
                candidate.peer = None;
                candidate.is_vacant = true;
                if candidate.attempt.is_none() {
                    self.waiting.set(key.clone(), Some(now + backoff::FIRST));
                }
            }
        }

        let mut attempts = Vec::new();
        for key in self.peers.remove(&peer).unwrap_or_default().keys(peer) {
            attempts.extend(self.drop_key(&key));
        }
        attempts
    }

    /// Records that another router has answered at an address of a peer, as happens where two
    /// clouds use the same private range. No retry is scheduled: the address waits for the next
    /// `dial_in_order`, in which its cost puts it behind the others.
    pub(crate) fn address_moved(&mut self, key: &Key) {
        if let Some(candidate) = self.end_attempt(key) {
            candidate.cost = Cost::BROKEN;
        }
    }

    /// Records the cost of a peer's active session, inbound or outbound.
    pub(crate) fn peer_connected(
        &mut self,
        peer: PeerName,
        cost: Cost,
        entropy: &mut Entropy,
        now: Instant,
    ) {
        self.peers.entry(peer).or_default().session = Some(cost);
        for key in self.candidates_of(peer) {
            let has_worked = matches!(key, Key::Target(_)) || self.is_last_used(&key);
            let Some(candidate) = self.candidates.get_mut(&key) else {
                continue;
            };
            candidate.error = None;
            candidate.tried_since = None;
            candidate.reported = None;
            // Only a proven address earns the short backoff, for when this session ends.
            if has_worked {
                candidate.backoff.expect_soon(now);
            }
        }
        // With a session, this cancels the planned dials that are of no use now (`next_dial`).
        self.dial_in_order(peer, true, now + self.first_delay(peer, entropy));
    }

    /// Resumes dialling a peer that has lost its last session. After a timeout, the path may be at
    /// fault, so the others go first.
    pub(crate) fn peer_lost(
        &mut self,
        peer: PeerName,
        has_timed_out: bool,
        entropy: &mut Entropy,
        now: Instant,
    ) {
        if let Some(known) = self.peers.get_mut(&peer) {
            known.session = None;
        }
        self.dial_in_order(peer, !has_timed_out, now + self.first_delay(peer, entropy));
    }

    /// Keeps sessions from moving back to the address now in use, because it has lost frames. The
    /// ban is temporary, and does not apply while the peer has no session.
    pub(crate) fn avoid_last_used(&mut self, peer: PeerName, now: Instant) {
        let Some(target) = self.last_used(peer).cloned() else {
            return;
        };
        let Some(candidate) = self.candidates.get_mut(&Key::Peer(peer, target)) else {
            return;
        };
        let time = candidate
            .avoided
            .map_or(FIRST_AVOIDANCE, |(_, last)| last * AVOIDANCE_GROWTH);
        let time = time.min(LONGEST_AVOIDANCE);
        candidate.avoided = Some((now + time, time));
    }

    /// Schedules staggered dials to a peer's addresses from `due` on, the cheapest first. The
    /// address that was last in use goes first if `prefers_last_used`, and otherwise last.
    fn dial_in_order(&mut self, peer: PeerName, prefers_last_used: bool, mut due: Instant) {
        let mut keys = self.candidates_of(peer);
        keys.sort_by_key(|key| {
            let goes_later = self.is_last_used(key) != prefers_last_used;
            (goes_later, self.candidates[key].cost)
        });
        for key in keys {
            if let Some(candidate) = self.candidates.get_mut(&key) {
                candidate.backoff.reset();
            }
            let time = self
                .waiting
                .get(&key)
                .map_or(due, |planned| planned.min(due));
            if self.schedule(&key, time) {
                due += STAGGER;
            }
        }
    }

    /// Returns when a candidate should be dialled, no sooner than `time`; `None` if that is of no
    /// use.
    pub(super) fn next_dial(&self, key: &Key, time: Instant) -> Option<Instant> {
        let candidate = self
            .candidates
            .get(key)
            .filter(|candidate| candidate.attempt.is_none())?;
        let Some(session) = self.session_cost(key) else {
            return Some(time);
        };

        // The peer has a session, so only another of its own addresses can offer a better path.
        // An unranked session must stay on its network (`Connector::ranks_paths`).
        if matches!(key, Key::Target(_)) || self.is_last_used(key) || session == Cost::UNRANKED {
            return None;
        }

        // A host that reaches all peers without its NAT would never hear of its public address. So
        // it dials each public address once, and the peer reports the source that it sees.
        let is_public = key
            .target()
            .address()
            .is_some_and(|to| to.is_ipv4() && !is_private(to.ip()));
        let shows_own_address =
            self.seeks_own_address && is_public && session < Cost::NAT && !candidate.was_dialled;
        let time = candidate.avoided.map_or(time, |(until, _)| until.max(time));
        (candidate.cost < session || shows_own_address).then_some(time)
    }

    /// Allows one more dial to each public address, from which this router learns its own. Call it
    /// when the host's addresses have changed.
    pub(crate) fn forget_dials(&mut self) {
        for candidate in self.candidates.values_mut() {
            candidate.was_dialled = false;
        }
    }

    /// The cost of the session with a candidate's peer; `None` without one.
    pub(crate) fn session_cost(&self, key: &Key) -> Option<Cost> {
        self.peers.get(&self.candidates.get(key)?.peer?)?.session
    }

    pub(crate) fn last_used(&self, peer: PeerName) -> Option<&Target> {
        self.peers.get(&peer)?.last_used.as_ref()
    }

    pub(crate) fn is_last_used(&self, key: &Key) -> bool {
        matches!(key, Key::Peer(peer, target) if self.last_used(*peer) == Some(target))
    }

    /// The discovered addresses of a peer whose last dial has failed.
    pub(crate) fn failed_addresses(&self, peer: PeerName) -> Vec<Target> {
        let keys = self
            .peers
            .get(&peer)
            .into_iter()
            .flat_map(|known| known.keys(peer));
        keys.filter(|key| self.candidates[key].error.is_some())
            .map(|key| key.target().clone())
            .collect()
    }

    /// The targets at which a peer has answered, and its discovered addresses.
    fn candidates_of(&self, peer: PeerName) -> Vec<Key> {
        let targets = self.targets_where(|candidate| candidate.peer == Some(peer));
        let discovered = self
            .peers
            .get(&peer)
            .into_iter()
            .flat_map(|known| known.keys(peer));
        targets
            .into_iter()
            .map(Key::Target)
            .chain(discovered)
            .collect()
    }

    fn first_delay(&self, peer: PeerName, entropy: &mut Entropy) -> Duration {
        let jitter = SPREAD.mul_f64(entropy.fraction());
        if self.me < peer {
            jitter
        } else {
            HIGHER_NAME_DELAY + 4 * jitter
        }
    }
}
