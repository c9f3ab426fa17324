//! Schedules dials to the configured targets, and to discovered peers at the addresses in their
//! records.
//!
//! ```text
//!  waiting ──dial──► dialling ──session──► idle (while the peer has a session)
//!     ▲                 │ failed              │ lost
//!     └──── backoff ◄───┘                     └──► waiting, and due now
//! ```
//!
//! A candidate is one address. It has its own backoff and at most one dial in progress, and
//! `window.rs` limits the total. While a peer has a session, only its better addresses are dialled
//! (`peers.rs`). `Rank`, in `addresses/cost.rs`, ranks the paths.
//!
//! No address is given up. That stays cheap between sites, because a repeated dial is only a probe
//! ([`DialMode`]). The probes of two gateways also open their NATs for each other.

mod backoff;
mod damping;
mod lookup;
mod peers;
mod window;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crate::addresses::{Cost, is_private};
use crate::error::{ConnectionError, Refusal};
use crate::event::{ConnectionId, DialMode};
use crate::identity::Entropy;
use crate::peer::PeerName;
use crate::target::{Target, TransportKind};
use crate::timers::Timers;
use backoff::{Backoff, Priority};
use lookup::Lookup;
pub(crate) use peers::Path;
use window::Window;

/// The longest time for which a better path is not tried, so that it is in use within ten minutes.
const LONGEST_PAUSE: Duration = Duration::from_secs(8 * 60);
/// Retry interval for a target that is this router itself: its DNS name may later resolve to
/// another host.
const OURSELVES_INTERVAL: Duration = Duration::from_secs(60);
/// The head start of each address over the next one, as in Happy Eyeballs (RFC 8305).
const STAGGER: Duration = Duration::from_millis(250);
/// How long a target must be unreachable before it is reported. When routers start together, the
/// first dials often fail because the remote router is not listening yet.
const REPORT_AFTER: Duration = Duration::from_secs(1);
/// A router with at most this many targets redials a lost one every second. Such a target is
/// usually the first host of the cluster, which lists no peers itself. If it has lost its state,
/// only these dials lead it back to its cluster.
const FEW_TARGETS: usize = 3;
/// Of this many dials to a gateway that has never answered, one also uses a spare port. The NAT may
/// have a stale mapping for the router's own port.
const DIALS_PER_SPARE_PORT: u8 = 16;

/// Identifies a dial candidate: a target, or one address of a discovered peer.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Target(Target),
    Peer(PeerName, Target),
}

impl Key {
    pub(crate) fn target(&self) -> &Target {
        let (Self::Target(target) | Self::Peer(_, target)) = self;
        target
    }

    fn is_quic(&self) -> bool {
        self.target().transport() == TransportKind::Quic
    }

    /// Whether this is a discovered address on the internet.
    fn is_public(&self) -> bool {
        let address = self.target().address();
        matches!(self, Self::Peer(..)) && address.is_some_and(|to| !is_private(to.ip()))
    }
}

/// The dial state of one address.
#[derive(Debug, Default)]
pub(crate) struct Candidate {
    /// Whether the target is a *hint*: an address that comes from a join token, and not from the
    /// operator.
    pub(crate) is_hint: bool,
    /// The estimate for an address of a peer, until a session there shows the real cost.
    cost: Cost,
    /// Whether it has been dialled since this host's addresses last changed.
    was_dialled: bool,
    /// A wrapping count of dials, for [`DIALS_PER_SPARE_PORT`].
    dials: u8,
    /// Whether the current or last dial is a probe.
    is_probe: bool,
    /// Whether the dial in progress counts in `Dialer::attempts`.
    has_slot: bool,
    /// The dial in progress.
    pub(crate) attempt: Option<ConnectionId>,
    /// Whether this router's credentials have changed since the last dial began.
    has_stale_credentials: bool,
    backoff: Backoff,
    pub(crate) error: Option<ConnectionError>,
    /// When the current series of dial attempts began. A successful session ends the series.
    tried_since: Option<Instant>,
    /// The last dial error that was reported to the application. It is cleared when a session is
    /// established.
    pub(crate) reported: Option<ConnectionError>,
    /// The name of the peer behind this candidate, if known.
    pub(crate) peer: Option<PeerName>,
    /// The address that the last dial connected to, since a target may be a host name.
    address: Option<SocketAddr>,
    /// Whether the last dial reached this router itself.
    pub(crate) ourselves: bool,
    /// Whether the peer at this target has left the mesh. The target is still dialled, because a
    /// new router at that address may be unable to dial this one. But its failures are not
    /// reported.
    pub(crate) is_vacant: bool,
    /// The number of handshakes that failed on a cluster secret mismatch. It selects the next
    /// secret to try.
    wrong_secrets: usize,
}

impl Candidate {
    /// Returns whether this candidate leads to `peer`. The name that has answered there decides.
    /// If none has, the address is compared with `dial_targets`, those in the peer's record.
    fn refers_to(&self, key: &Key, peer: PeerName, dial_targets: &[Target]) -> bool {
        if let Some(answered) = self.peer {
            return answered == peer;
        }
        let known = [self.address, key.target().address()];
        dial_targets
            .iter()
            .filter_map(Target::address)
            .any(|address| known.contains(&Some(address)))
    }

    /// The IP address, unless this is a host name that has never answered.
    fn ip(&self, key: &Key) -> Option<IpAddr> {
        let address = key.target().address().or(self.address)?;
        Some(address.ip().to_canonical())
    }

    pub(crate) fn is_refused(&self) -> bool {
        self.error.as_ref().is_some_and(is_refusal)
    }
}

fn is_refusal(error: &ConnectionError) -> bool {
    matches!(error, ConnectionError::Secret | ConnectionError::Refused(_))
}

fn passes_only_probes(error: &ConnectionError) -> bool {
    matches!(
        error,
        ConnectionError::PathTooSmall(_) | ConnectionError::OnlyProbesPass
    )
}

/// The dial scheduler of one router.
#[derive(Debug)]
pub(crate) struct Dialer {
    me: PeerName,
    candidates: BTreeMap<Key, Candidate>,
    /// The candidates waiting for their next dial, and when it is due.
    waiting: Timers<Key>,
    /// The number of dials in progress, without probes, which would crowd the others out.
    attempts: usize,
    /// When the unanswered dials to host names give up their slots, since they may wait for DNS.
    resolving: Timers<Key>,
    pub(crate) window: Window,
    /// Whether no dial may start, because the router is waiting for its join token.
    pub(crate) is_paused: bool,
    peers: BTreeMap<PeerName, peers::Peer>,
    /// Whether the router has yet to learn the address that its NAT gives it.
    pub(crate) seeks_own_address: bool,
    /// Whether the path of a session may have changed since this was last reset.
    pub(crate) has_new_path: bool,
    /// `None` unless the host is behind NAT.
    lookup: Option<Lookup>,
}

impl Dialer {
    pub(crate) fn new(me: PeerName) -> Self {
        Self {
            me,
            candidates: BTreeMap::new(),
            waiting: Timers::default(),
            attempts: 0,
            resolving: Timers::default(),
            window: Window::default(),
            is_paused: false,
            peers: BTreeMap::new(),
            seeks_own_address: false,
            has_new_path: false,
            lookup: None,
        }
    }

    /// The configured targets.
    pub(crate) fn targets(&self) -> Vec<Target> {
        self.targets_where(|candidate| !candidate.is_hint)
    }

    /// The targets and hints for which `is_chosen` holds.
    pub(crate) fn targets_where(&self, is_chosen: impl Fn(&Candidate) -> bool) -> Vec<Target> {
        // Target keys sort before peer keys.
        let targets = self
            .candidates
            .iter()
            .take_while(|(key, _)| matches!(key, Key::Target(_)));
        targets
            .filter(|(_, candidate)| is_chosen(candidate))
            .map(|(key, _)| key.target().clone())
            .collect()
    }

    pub(crate) fn candidates(&self) -> impl Iterator<Item = (&Key, &Candidate)> {
        self.candidates.iter()
    }

    /// Adds a target and dials it now. For an existing target, resets the backoff.
    pub(crate) fn add_target(&mut self, target: Target, now: Instant) {
        let key = Key::Target(target);
        let candidate = self.candidates.entry(key.clone()).or_default();
        candidate.backoff.reset();
        candidate.ourselves = false;
        candidate.is_vacant = false;
        candidate.is_hint = false;
        self.schedule(&key, now);
    }

    /// Adds addresses for the first contact, and dials them in order.
    pub(crate) fn add_hints(&mut self, hints: &[Target], now: Instant) {
        for (position, hint) in (0..).zip(hints) {
            let key = Key::Target(hint.clone());
            let new = || Candidate {
                is_hint: true,
                ..Candidate::default()
            };
            let candidate = self.candidates.entry(key.clone()).or_insert_with(new);
            candidate.backoff.reset();
            self.schedule(&key, now + STAGGER * position);
        }
    }

    /// After a change of this router's keys or credentials, redials the candidates that have
    /// refused the old ones. A dial in progress still uses those, so `failed` repeats it if it is
    /// refused.
    pub(crate) fn retry_refused(&mut self, now: Instant) {
        for (key, candidate) in &mut self.candidates {
            if candidate.ourselves {
                continue;
            }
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
        let attempt = self.candidates.get(key)?.attempt;
        self.end_attempt(key);
        self.candidates.remove(key);
        attempt
    }

    /// The configured targets whose peer has left the mesh.
    pub(crate) fn vacant_targets(&self) -> Vec<Target> {
        self.targets_where(|candidate| candidate.is_vacant)
    }

    /// Marks a configured target as vacant.
    pub(crate) fn vacate(&mut self, target: Target) {
        if let Some(candidate) = self.candidates.get_mut(&Key::Target(target)) {
            candidate.is_vacant = true;
        }
    }

    /// When the next dial is due, or a slot of a full window is freed; `None` while paused.
    pub(crate) fn due(&self) -> Option<Instant> {
        if self.is_paused {
            return None;
        }
        if self.attempts >= self.window.size() {
            return self.resolving.next();
        }
        let lookup = self.lookup.as_ref().map(|lookup| lookup.due);
        self.waiting.next().into_iter().chain(lookup).min()
    }

    /// When a candidate is dialled next.
    pub(crate) fn due_of(&self, key: &Key) -> Option<Instant> {
        self.waiting.get(key)
    }

    /// Starts the most overdue dial, if any, and assigns it the connection ID `id`.
    pub(crate) fn start_next(&mut self, id: ConnectionId, now: Instant) -> Option<(Key, DialMode)> {
        while let Some(key) = self.resolving.take_due(now) {
            self.free_slot(&key);
        }
        self.due().filter(|due| *due <= now)?;
        self.plan_lookup(now);
        let mut key = self.waiting.take_due(now)?;
        // The search for better paths leaves half of the window to the peers that have none.
        while self.session_cost(&key).is_some() && 2 * self.attempts >= self.window.size() {
            self.waiting.set(key, Some(now + backoff::FIRST));
            key = self.waiting.take_due(now)?;
        }

        let mode = self.mode(&key, self.candidates.get(&key)?);
        let candidate = self.candidates.get_mut(&key)?;
        candidate.is_probe = mode != DialMode::Handshake;
        candidate.was_dialled = true;
        candidate.dials = candidate.dials.wrapping_add(1);
        candidate.attempt = Some(id);
        candidate.has_stale_credentials = false;
        candidate.tried_since.get_or_insert(now);
        candidate.has_slot = !candidate.is_probe;
        self.attempts += usize::from(candidate.has_slot);
        if key.target().address().is_none() {
            self.resolving.set(key.clone(), Some(now + STAGGER));
        }
        Some((key, mode))
    }

    /// A handshake is risked on the first dial, and by a gateway that seeks its first link.
    ///
    /// The first row that applies decides:
    ///
    /// | The dial | Mode |
    /// |---|---|
    /// | is over TCP | `Handshake` |
    /// | is a repeated one that [awaits the line](Self::awaits_line) | `FastProbe` |
    /// | goes to the address in use | `ProbeWithoutSparePort` |
    /// | has no session, is [expected](Self::is_expected), and is first or cut off | `Handshake` |
    /// | has no session, is first, and crosses no NAT | `Handshake` |
    /// | is first, is expected, or has once succeeded | `Probe` |
    /// | is one in [`DIALS_PER_SPARE_PORT`] | `Probe` |
    /// | is any other | `ProbeWithoutSparePort` |
    fn mode(&self, key: &Key, candidate: &Candidate) -> DialMode {
        if !key.is_quic() {
            return DialMode::Handshake;
        }
        let is_first = candidate.tried_since.is_none();
        let is_expected = self.is_expected(key);
        if !is_first && self.awaits_line(key, candidate) {
            return DialMode::FastProbe;
        }
        let spares_no_cost = if is_expected {
            is_first || self.is_cut_off()
        } else {
            is_first && candidate.cost != Cost::NAT
        };
        // Each spare port takes a mapping in the NAT. The address in use is dialled only for a
        // lookup, which is about the router's own port.
        let is_promising = is_first || is_expected || candidate.backoff.has_succeeded();
        let needs_spare = is_promising || candidate.dials.is_multiple_of(DIALS_PER_SPARE_PORT);
        if spares_no_cost && self.session(key).is_none() {
            DialMode::Handshake
        } else if needs_spare && !self.is_in_use(key) {
            DialMode::Probe
        } else {
            DialMode::ProbeWithoutSparePort
        }
    }

    /// Whether this router has no link to another site.
    fn is_cut_off(&self) -> bool {
        let mut sessions = self.peers.values().filter_map(peers::Peer::session);
        !sessions.any(|path| path.is_cross_site)
    }

    /// Whether this gateway has lost all its links, and the candidate was one of them.
    fn awaits_line(&self, key: &Key, candidate: &Candidate) -> bool {
        let was_link = key.is_quic() && self.is_expected(key) && candidate.backoff.has_succeeded();
        was_link && self.session(key).is_none() && self.is_cut_off()
    }

    /// Whether a candidate should answer. A gateway that was only discovered may never do so.
    fn is_expected(&self, key: &Key) -> bool {
        matches!(key, Key::Target(_)) || !key.is_quic() || self.is_last_used(key)
    }

    /// Decides how soon a candidate is dialled again after `error`.
    ///
    /// It is *needed* if it is [expected](Self::is_expected) and its peer has no session. The first
    /// row that applies decides:
    ///
    /// | The candidate | The failure | Priority |
    /// |---|---|---|
    /// | [awaits the line](Self::awaits_line) | only the probe has passed | `Normal` |
    /// | any | only the probe has passed | `Speculative` |
    /// | is not needed | a wrong secret | `Speculative` |
    /// | is needed, is one of [`FEW_TARGETS`], and has a known peer | any | `Urgent` |
    /// | awaits the line | silence | `Urgent` |
    /// | is needed | a refusal, or any without a probe | `Normal` |
    /// | is needed, opens a NAT, or has once succeeded | any | `Probe` |
    /// | any | any | `Speculative` |
    fn priority(&self, key: &Key, candidate: &Candidate, error: &ConnectionError) -> Priority {
        let is_target = matches!(key, Key::Target(_));
        let is_needed = self.session(key).is_none() && self.is_expected(key);
        let awaits_line = self.awaits_line(key, candidate);
        let is_costly = candidate.is_probe && passes_only_probes(error);
        if is_costly && awaits_line {
            return Priority::Normal;
        }
        if is_costly || (!is_needed && *error == ConnectionError::Secret) {
            return Priority::Speculative;
        }

        // Target keys sort first, so this key is a target only if there are more than a few.
        let beyond_few = self.candidates.keys().nth(FEW_TARGETS);
        let has_few_targets = !matches!(beyond_few, Some(Key::Target(_)));
        let opens_nat = key.is_quic() && (key.is_public() || candidate.cost == Cost::NAT);
        let is_main_target = is_needed && is_target && has_few_targets && candidate.peer.is_some();
        let is_silent = matches!(error, ConnectionError::Other(_));
        if is_main_target || (is_silent && awaits_line) {
            Priority::Urgent
        } else if is_needed && (!candidate.is_probe || is_refusal(error)) {
            Priority::Normal
        } else if is_needed || opens_nat || candidate.backoff.has_succeeded() {
            Priority::Probe
        } else {
            Priority::Speculative
        }
    }

    /// Records the address that a dial has connected to. The peer's name is known only after the
    /// handshake.
    pub(crate) fn answered(&mut self, key: &Key, address: SocketAddr) {
        self.resolving.set(key.clone(), None);
        if let Some(candidate) = self.candidates.get_mut(key) {
            candidate.address = Some(address);
        }
    }

    /// Schedules a retry after a failed dial or handshake. Returns whether the failure should be
    /// reported.
    pub(crate) fn failed(
        &mut self,
        key: &Key,
        error: ConnectionError,
        entropy: &mut Entropy,
        now: Instant,
    ) -> bool {
        let Some(candidate) = self.candidates.get(key) else {
            return false;
        };
        let priority = self.priority(key, candidate, &error);
        let is_unproven_link = key.is_quic() && !self.has_had_session(key);
        let has_session = self.session(key).is_some();
        if let Some(lookup) = &mut self.lookup
            && (passes_only_probes(&error) || is_refusal(&error))
        {
            lookup.answered(key, now);
        }
        let Some(candidate) = self.end_attempt(key) else {
            return false;
        };

        // The peer has refused credentials that are already replaced, so no backoff applies.
        if candidate.has_stale_credentials && is_refusal(&error) {
            self.schedule(key, now);
            return false;
        }

        let has_lasted = candidate
            .tried_since
            .is_some_and(|since| now >= since + REPORT_AFTER);
        let is_missed = matches!(key, Key::Target(_)) && !candidate.is_vacant && !has_session;
        let is_reportable = has_lasted && is_missed && candidate.reported.as_ref() != Some(&error);
        if is_reportable {
            candidate.reported = Some(error.clone());
        }
        // The line is up, so there is nothing left to await after a restart.
        if is_unproven_link && error == ConnectionError::Secret {
            candidate.backoff.expect_nothing();
        }
        candidate.error = Some(error);

        let retry = now + candidate.backoff.next(priority, now, entropy);
        self.schedule(key, retry);
        is_reportable
    }

    /// Schedules another dial, if it is needed, to a candidate whose connection was dropped in
    /// favour of another session with the same peer.
    pub(crate) fn retry(&mut self, key: &Key, entropy: &mut Entropy, now: Instant) {
        let Some(candidate) = self.candidates.get_mut(key) else {
            return;
        };
        // Another router has answered there; see `address_moved`.
        if candidate.cost == Cost::Broken {
            return;
        }
        let delay = candidate.backoff.next(Priority::Probe, now, entropy);
        self.schedule(key, now + delay);
    }

    /// Schedules a candidate's next dial, no sooner than `time`, if it needs one. Returns whether
    /// it does.
    fn schedule(&mut self, key: &Key, time: Instant) -> bool {
        let due = self.next_dial(key, time);
        self.waiting.set(key.clone(), due);
        due.is_some()
    }

    /// Records that a handshake failed with a cluster secret mismatch, so that the next dial tries
    /// the next secret.
    pub(crate) fn wrong_secret(&mut self, key: &Key) {
        if let Some(candidate) = self.candidates.get_mut(key) {
            candidate.wrong_secrets += 1;
        }
    }

    /// Selects the cluster secret for a candidate's next dial, as an offset into the list of valid
    /// secrets.
    pub(crate) fn secret_offset(&self, key: &Key) -> usize {
        self.candidates
            .get(key)
            .map_or(0, |candidate| candidate.wrong_secrets)
    }

    /// Keeps a candidate's backoff short after a refusal that an administrator may lift at any
    /// moment, by authorizing or resetting a router.
    pub(crate) fn expect_soon(&mut self, key: &Key, now: Instant) {
        if let Some(candidate) = self.candidates.get_mut(key) {
            candidate.backoff.expect_soon(now);
        }
    }

    /// After a restart, treats the links of the previous run as just lost, because the host may
    /// have booted before its line. A hint outlives the first session only if it has answered.
    pub(crate) fn expect_former_links(&mut self, now: Instant) {
        let links = self.candidates.iter().filter(|(key, candidate)| {
            let has_answered = candidate.peer.is_some() || candidate.is_hint;
            key.is_quic() && self.is_expected(key) && has_answered
        });
        for key in links.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.expect_soon(&key, now);
        }
    }

    /// Records that a dial has reached this router itself.
    pub(crate) fn ourselves(&mut self, key: &Key, now: Instant) {
        let Some(candidate) = self.end_attempt(key) else {
            return;
        };
        // Both hosts have this address, each in its own network.
        if matches!(key, Key::Peer(..)) {
            return self.address_moved(key);
        }
        candidate.ourselves = true;
        candidate.error = Some(ConnectionError::Refused(Refusal::Ourselves));
        self.waiting
            .set(key.clone(), Some(now + OURSELVES_INTERVAL));
    }

    /// Records that a dial succeeded and that the candidate is `peer`.
    pub(crate) fn succeeded(&mut self, key: &Key, peer: PeerName, cost: Cost, now: Instant) {
        if let Some(lookup) = &mut self.lookup {
            lookup.answered(key, now);
        }
        if let Some(candidate) = self.end_attempt(key) {
            candidate.cost = cost;
            candidate.ourselves = false;
            candidate.is_vacant = false;
            candidate.peer = Some(peer);
        }
    }

    fn end_attempt(&mut self, key: &Key) -> Option<&mut Candidate> {
        self.free_slot(key);
        let candidate = self.candidates.get_mut(key)?;
        candidate.attempt = None;
        Some(candidate)
    }

    fn free_slot(&mut self, key: &Key) {
        self.resolving.set(key.clone(), None);
        if let Some(candidate) = self.candidates.get_mut(key) {
            self.attempts -= usize::from(candidate.has_slot);
            candidate.has_slot = false;
        }
    }
}

#[cfg(test)]
mod tests;
