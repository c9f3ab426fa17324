//! Which addresses of a peer are dialled, and in which order.
//!
//! Without a session, all are: first the one that was last in use, then the others by their rank.
//! With a session, only the better ones are, so that traffic returns to a path that has recovered.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::damping::Damping;
use super::{Candidate, Dialer, Key, STAGGER, backoff};
use crate::addresses::{Cost, Rank};
use crate::event::ConnectionId;
use crate::identity::Entropy;
use crate::peer::{BootId, PeerName};
use crate::target::Target;

/// Jitter for the first dial, so that routers that discover a peer together do not all dial it at
/// once.
pub(super) const SPREAD: Duration = Duration::from_millis(50);
/// The router with the higher name dials this much later, so that simultaneous dials are rare.
pub(super) const HIGHER_NAME_DELAY: Duration = Duration::from_millis(400);
/// Delay before other paths are dialled after the active path's target is removed. If the peer has
/// a target on the same path, it redials within this time.
const UNNAMED_GRACE: Duration = Duration::from_secs(5);

/// The path of a peer's active session.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Path {
    pub(crate) address: IpAddr,
    /// The address that the peer sees of this router.
    pub(crate) seen_as: Option<IpAddr>,
    pub(crate) cost: Cost,
    /// Whether either end has dialled it at a named address. Names count only between sites.
    pub(crate) is_named: bool,
    /// Whether it takes a tunnel that is neither named nor trusted.
    pub(crate) yields_to_relay: bool,
    pub(crate) boot: BootId,
    pub(crate) is_cross_site: bool,
    /// Whether this router has dialled from a spare port, whose NAT mapping is of no use to others.
    pub(crate) is_from_spare_port: bool,
}

impl Path {
    fn rank(self) -> Rank {
        Rank::new(self.cost, self.is_named)
    }

    /// Whether this path is named, and no discovered one can replace it.
    pub(super) fn outranks_discovered(self) -> bool {
        self.rank() < Rank::new(Cost::LOWEST, false)
    }
}

/// What the dialer knows of one peer.
#[derive(Debug, Default)]
pub(super) struct Peer {
    /// The end of the last [`UNNAMED_GRACE`].
    stays_until: Option<Instant>,
    /// The addresses in its record.
    listed: Vec<Target>,
    /// The address of the current or last session. It stays a candidate even if the record does not
    /// list it, as with an address beyond a NAT.
    last_used: Option<Target>,
    /// The path of the current or last session.
    path: Option<Path>,
    has_session: bool,
    /// Whether a relay goes before its discovered addresses on tunnels (`mesh/tunnels.rs`).
    prefers_relay: bool,
    damping: Damping,
}

impl Peer {
    pub(super) fn session(&self) -> Option<Path> {
        self.path.filter(|_| self.has_session)
    }

    /// Whether a path through the NAT would help. A silent neighbour is most likely off.
    pub(super) fn could_use_nat(&self) -> bool {
        match self.path {
            Some(path) if self.has_session => path.cost > Cost::NAT,
            Some(path) => path.is_cross_site || path.cost >= Cost::NAT,
            None => true,
        }
    }

    /// Notes the path of the active session. If it is worse than the last, that one has failed.
    /// Both routers see this, whichever has detected the failure.
    fn take_path(&mut self, peer: PeerName, new: Path, now: Instant) {
        let had_session = std::mem::replace(&mut self.has_session, true);
        let old = self.path.replace(new);
        let Some(old) = old.filter(|old| old.boot == new.boot) else {
            self.damping = Damping::default();
            let reason = "it has answered first";
            tracing::debug!(%peer, address = %new.address, kind = %new.cost, reason, "path taken");
            return;
        };

        // A path that has only lost its name has not failed.
        let is_same = (new.address, new.seen_as, new.cost) == (old.address, old.seen_as, old.cost);
        let is_worse = new.rank() > old.rank() && !is_same;
        if !is_same {
            self.stays_until = None;
        } else if new.rank() > old.rank() {
            self.stays_until = Some(now + UNNAMED_GRACE);
        }
        if is_worse {
            let loses_only_frames = new.cost == Cost::Broken;
            let hold_down = self.damping.fail(old.address, loses_only_frames, now);
            let hold_down_secs = hold_down.as_secs();
            let reason = if loses_only_frames {
                "it carries no frames"
            } else {
                "its session has ended"
            };
            tracing::info!(%peer, address = %old.address, reason, hold_down_secs, "path failed");
        }
        if new.address != old.address {
            let reason = if !had_session || is_worse || old.cost == Cost::Broken {
                "the previous path has failed"
            } else if new.outranks_discovered() && !old.outranks_discovered() {
                "its address was named"
            } else if new.rank() < old.rank() {
                "it is better than the previous path"
            } else {
                "it is as good as the previous path, whose session has ended"
            };
            tracing::info!(%peer, address = %new.address, kind = %new.cost, reason, "path taken");
        }
    }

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
                cost: Cost::LastResort,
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
            candidate.cost = Cost::Broken;
        }
    }

    /// Records the path of a peer's active session, inbound or outbound.
    pub(crate) fn peer_connected(
        &mut self,
        peer: PeerName,
        path: Path,
        entropy: &mut Entropy,
        now: Instant,
    ) {
        self.peers
            .entry(peer)
            .or_default()
            .take_path(peer, path, now);
        self.has_new_path = true;
        for key in self.candidates_of(peer) {
            let Some(candidate) = self.candidates.get_mut(&key) else {
                continue;
            };
            candidate.error = None;
            candidate.tried_since = None;
            candidate.reported = None;
        }
        self.expect_proven_soon(peer, now);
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
            known.has_session = false;
        }
        if let Some(lookup) = &mut self.lookup {
            lookup.end_pause(now);
        }
        self.expect_proven_soon(peer, now);
        self.dial_in_order(peer, !has_timed_out, now + self.first_delay(peer, entropy));
    }

    /// Stops or resumes the dials to a peer's discovered addresses on tunnels.
    pub(crate) fn prefer_relay(&mut self, peer: PeerName, prefers_relay: bool, now: Instant) {
        let known = self.peers.entry(peer).or_default();
        if std::mem::replace(&mut known.prefers_relay, prefers_relay) == prefers_relay {
            return;
        }
        for key in self.candidates_of(peer) {
            if self.candidates[&key].cost.is_untrusted_tunnel() {
                self.schedule(&key, now);
            }
        }
    }

    /// Whether the last session with a peer took a tunnel, and a relay has replaced it.
    pub(crate) fn has_left_tunnel(&self, peer: PeerName) -> bool {
        let known = self.peers.get(&peer);
        let relayed = known.filter(|known| known.prefers_relay && !known.has_session);
        relayed.is_some_and(|known| known.path.is_some_and(|path| path.yields_to_relay))
    }

    /// The path of the session with a peer; `None` without one.
    pub(crate) fn path(&self, peer: PeerName) -> Option<Path> {
        self.peers.get(&peer)?.session()
    }

    /// Keeps the backoff short at the addresses where a peer has answered.
    fn expect_proven_soon(&mut self, peer: PeerName, now: Instant) {
        for key in self.candidates_of(peer) {
            if matches!(key, Key::Target(_)) || self.is_last_used(&key) {
                self.expect_soon(&key, now);
            }
        }
    }

    /// The end of the last hold-down of a path; `None` unless the path has failed.
    pub(crate) fn held_until(&self, peer: PeerName, address: IpAddr) -> Option<Instant> {
        self.peers.get(&peer)?.damping.held_until(address)
    }

    /// Schedules staggered dials to a peer's addresses from `due` on, the best first. The
    /// address that was last in use goes first if `prefers_last_used`, and otherwise last.
    fn dial_in_order(&mut self, peer: PeerName, prefers_last_used: bool, mut due: Instant) {
        let mut keys = self.candidates_of(peer);
        keys.sort_by_key(|key| {
            let goes_later = self.is_last_used(key) != prefers_last_used;
            let is_named = key.is_quic() && self.is_named(key);
            (goes_later, Rank::new(self.candidates[key].cost, is_named))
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
        let peer = candidate.peer.and_then(|peer| self.peers.get(&peer));
        // Only links between sites give way. The peer may since have moved to this site.
        let prefers_relay = key.is_quic() && peer.is_some_and(|peer| peer.prefers_relay);
        if prefers_relay && candidate.cost.is_untrusted_tunnel() && !self.is_named(key) {
            return None;
        }
        let Some(session) = self.session(key) else {
            return Some(time);
        };

        let is_target = matches!(key, Key::Target(_));
        let is_named = is_target && session.is_cross_site && self.is_named(key);
        // The address in use is dialled only to tell the peer that it is named.
        let adds_name = is_named && !session.is_named;
        // An unranked session must stay on its network (`Connector::ranks_paths`).
        if (self.is_in_use(key) && !adds_name) || session.cost == Cost::Unranked {
            return None;
        }

        // A host that reaches all peers without its NAT would never hear of its public address. So
        // it dials each public address once, and the peer reports the source that it sees.
        let shows_own_address = self.seeks_own_address
            && !candidate.was_dialled
            && !session.outranks_discovered()
            && self.can_show_own_address(key);
        let path = candidate.peer.zip(candidate.ip(key));
        let held_until = path.and_then(|(peer, address)| self.held_until(peer, address));
        let stays_until = self.peers.get(&candidate.peer?)?.stays_until;
        let earliest = held_until.max(stays_until.filter(|_| !self.is_in_use(key)));
        let time = earliest.map_or(time, |until| until.max(time));
        let is_better = Rank::new(candidate.cost, is_named) < session.rank();
        (is_better || shows_own_address).then_some(time)
    }

    /// Whether a candidate's address is a configured target, or the resolved address of one.
    pub(crate) fn is_named(&self, key: &Key) -> bool {
        let address = key.target().address();
        self.candidates
            .iter()
            .take_while(|(typed, _)| matches!(typed, Key::Target(_)))
            .filter(|(typed, candidate)| !candidate.is_hint && typed.is_quic() == key.is_quic())
            .any(|(typed, candidate)| {
                typed.target() == key.target()
                    || (address.is_some() && candidate.address == address)
            })
    }

    /// Whether a candidate's address was only heard of: the operator has not named it, and its peer
    /// has had no session there since this router started.
    pub(crate) fn is_unproven(&self, key: &Key) -> bool {
        let Some(candidate) = self.candidates.get(key) else {
            return false;
        };
        let last_path = candidate.peer.and_then(|peer| self.peers.get(&peer)?.path);
        let has_worked = last_path.is_some_and(|path| candidate.ip(key) == Some(path.address));
        !has_worked && !self.is_named(key)
    }

    /// Whether a candidate's peer has had a session since this router started.
    pub(super) fn has_had_session(&self, key: &Key) -> bool {
        let name = self.candidates.get(key).and_then(|one| one.peer);
        let peer = name.and_then(|name| self.peers.get(&name));
        peer.is_some_and(|peer| peer.path.is_some())
    }

    /// The path of the session with a candidate's peer; `None` without one.
    pub(super) fn session(&self, key: &Key) -> Option<Path> {
        self.path(self.candidates.get(key)?.peer?)
    }

    pub(crate) fn session_cost(&self, key: &Key) -> Option<Cost> {
        Some(self.session(key)?.cost)
    }

    /// Whether the session with a candidate's peer has its IP address.
    pub(super) fn is_in_use(&self, key: &Key) -> bool {
        self.session(key)
            .is_some_and(|path| self.candidates[key].ip(key) == Some(path.address))
    }

    /// Whether the record of a peer has this address.
    pub(crate) fn is_listed(&self, peer: PeerName, target: &Target) -> bool {
        self.peers
            .get(&peer)
            .is_some_and(|known| known.listed.contains(target))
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
