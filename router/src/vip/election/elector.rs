//! The state machine of one candidate for one VIP: when it probes, takes over and yields.
//!
//! `vip/election.rs` describes the protocol. An owner sends *claims*, ARP or NDP packets that carry
//! its *term*: of two owners, the one with the higher term keeps the VIP. A *rival* is another NIC
//! that answers for the VIP. An owner is *stranded* while it reaches no backend.

use std::time::{Duration, Instant};

use weft_fastpath::MacAddr;
use weft_fastpath::vip::frames::Message;
use weft_gossip::PeerName;

use super::{CandidateState, Quorum};

/// The time from the owner's last packet to the next probe. Candidates that are next in line to
/// take over use `SHORT_QUIET`; the others use `LONG_QUIET`.
const SHORT_QUIET: Duration = Duration::from_millis(200);
const LONG_QUIET: Duration = Duration::from_millis(1500);
/// The number of unanswered probes after which a candidate is `Silent`, and the timeout of each
/// probe. Both values are doubled until the candidate has seen a first reply.
const PROBES: u32 = 3;
const PROBE_TIMEOUT: Duration = Duration::from_millis(50);
/// The probe interval of a candidate in the `Silent` state.
const SILENT_INTERVAL: Duration = Duration::from_millis(500);
/// How long an owner may have no local backend before the VIP moves to a host that has one.
const HANDOVER_DELAY: Duration = Duration::from_secs(1);
/// How long a new VIP stays unowned. Candidates advertise their backends only after they learn the
/// VIP's configuration, and until then each would rank itself first.
const FIRST_DELAY: Duration = Duration::from_millis(100);
/// How often an owner sends a claim to detect rivals.
const CLAIM_INTERVAL: Duration = Duration::from_millis(800);
/// How long after a change an owner keeps announcing the VIP (gratuitous ARP or unsolicited NA),
/// and at what interval.
const ANNOUNCE_TIME: Duration = Duration::from_secs(3);
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(250);
/// The number of consecutive claims that a rival may answer before the owner gives up the VIP. Such
/// a rival is assumed to have no running router, so it would never yield.
const RIVALRY_LIMIT: u32 = 3;
/// The term of an owner that found the VIP on its NIC at startup, or that is no longer stranded.
const FOUND: u32 = 1;
/// The term of an owner that took the VIP while there were no other candidates.
const ALONE: u32 = 2;
/// The lowest term of an owner that has other candidates beside it.
const WITNESSED: u32 = 3;
/// The term of an owner that reaches no backend. It travels in claims on the LAN, so it needs no
/// gossip.
const STRANDED: u32 = 0;

/// An effect that an [`Elector`] requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Send this message on the LAN.
    Send(Message),
    /// Check whether the given peer is still reachable.
    Verify(PeerName),
}

/// The state machine of one candidate.
#[derive(Debug)]
pub struct Elector {
    mac: MacAddr,
    quorum: Quorum,
    /// False while this candidate only probes, without competing for the VIP.
    may_own: bool,
    /// Whether this host reaches a backend or a user of the VIP.
    can_serve: bool,
    /// The highest term seen so far. It starts at `ALONE`, so the next one is `WITNESSED`.
    highest_term: u32,
    role: Role,
}

#[derive(Debug)]
enum Role {
    Standby(Standby),
    Owner(Ownership),
}

#[derive(Debug)]
struct Standby {
    /// The MAC address that last answered for the VIP; `None` if nothing has answered since
    /// entering standby.
    heard: Option<MacAddr>,
    /// Whether the last claim has said that the owner reaches no backend.
    is_owner_stranded: bool,
    /// The number of probes sent since the last reply.
    probes: u32,
    /// The time of the last reply or probe; `None` before the first.
    last: Option<Instant>,
    /// The time at which this candidate became entitled to take the VIP; `None` while it is not
    /// entitled.
    entitled_since: Option<Instant>,
}

#[derive(Debug)]
struct Ownership {
    term: u32,
    /// When the last claim was sent; `None` before the first.
    claimed: Option<Instant>,
    announces_until: Instant,
    /// Whether another NIC has answered for the VIP since our last claim.
    has_rival: bool,
    /// How many consecutive claims a rival has answered, not counting the last claim.
    rivalry: u32,
}

impl Role {
    fn standby() -> Self {
        Self::Standby(Standby {
            heard: None,
            is_owner_stranded: false,
            probes: 0,
            last: None,
            entitled_since: None,
        })
    }

    fn owner(term: u32, now: Instant) -> Self {
        Self::Owner(Ownership {
            term,
            claimed: None,
            announces_until: now + ANNOUNCE_TIME,
            has_rival: false,
            rivalry: 0,
        })
    }
}

impl Standby {
    /// Returns the multiplier for [`PROBES`] and [`PROBE_TIMEOUT`].
    fn probe_factor(&self) -> u32 {
        if self.heard.is_some() { 1 } else { 2 }
    }

    fn is_silent(&self) -> bool {
        // A probe has timed out only when the next one is sent.
        self.probes > self.probe_factor() * PROBES
    }
}

impl Elector {
    /// Starts a candidate on the NIC with the given MAC address. `has_address` is true if a
    /// previous run of the router left the VIP assigned to the NIC.
    #[must_use]
    pub fn new(mac: MacAddr, has_address: bool, now: Instant) -> Self {
        let role = if has_address {
            Role::owner(FOUND, now)
        } else {
            Role::standby()
        };
        Self {
            mac,
            quorum: Quorum::default(),
            may_own: false,
            can_serve: true,
            highest_term: ALONE,
            role,
        }
    }

    /// Returns the state to advertise.
    #[must_use]
    pub fn state(&self) -> CandidateState {
        match &self.role {
            Role::Owner(ownership) => CandidateState::Owner(ownership.term),
            Role::Standby(standby) if standby.is_silent() => CandidateState::Silent,
            Role::Standby(standby) => standby
                .heard
                .map_or(CandidateState::Probing, CandidateState::InUse),
        }
    }

    /// Whether the VIP must be assigned to this host.
    #[must_use]
    pub fn is_owner(&self) -> bool {
        matches!(self.role, Role::Owner(_))
    }

    /// Sets the summary of the other candidates, and whether this one may own the VIP.
    pub fn set_quorum(&mut self, quorum: Quorum, may_own: bool, now: Instant) {
        if let Role::Owner(ownership) = &mut self.role {
            if !may_own {
                self.role = Role::standby();
            } else if quorum != self.quorum {
                // Another candidate may have owned the VIP briefly, so refresh the neighbours'
                // caches.
                ownership.announces_until = now + ANNOUNCE_TIME;
            }
        }
        if let Some(owner) = quorum.owner {
            self.handle_rival(owner.term, owner.mac);
        }
        self.quorum = quorum;
        self.may_own = may_own;
        self.note_entitlement(now);
    }

    /// Sets whether this host reaches a backend. An owner that does not keeps the VIP until a host
    /// that does takes it.
    pub fn set_can_serve(&mut self, can_serve: bool, now: Instant) {
        self.can_serve = can_serve;
        if let Role::Owner(ownership) = &mut self.role {
            let could_serve = ownership.term != STRANDED;
            if can_serve != could_serve {
                ownership.term = if can_serve { FOUND } else { STRANDED };
                // Send a claim with the new term at once.
                ownership.claimed = None;
            }
        }
        self.note_entitlement(now);
    }

    /// Handles an ARP or NDP packet in which another NIC claims the VIP. `term` is set only if a
    /// Weft router sent it.
    pub fn handle_address_claim(&mut self, mac: MacAddr, term: Option<u32>, now: Instant) {
        if let Some(term) = term {
            self.handle_rival(term, mac);
        }
        match &mut self.role {
            Role::Standby(standby) => {
                // The owner's kernel answers probes without a term, which must not clear the flag.
                if term.is_some() || standby.heard != Some(mac) {
                    standby.is_owner_stranded = term == Some(STRANDED);
                }
                standby.heard = Some(mac);
                standby.probes = 0;
                standby.last = Some(now);
            }
            Role::Owner(ownership) => {
                ownership.has_rival = true;
                ownership.announces_until = now + ANNOUNCE_TIME;
            }
        }
        self.note_entitlement(now);
    }

    /// Handles a rival owner. The one with the lower term yields, and the MAC address breaks ties.
    fn handle_rival(&mut self, term: u32, mac: MacAddr) {
        self.highest_term = self.highest_term.max(term);
        if let Role::Owner(ownership) = &self.role
            && (ownership.term, self.mac) < (term, mac)
        {
            self.role = Role::standby();
        }
    }

    /// Returns how long this candidate waits before taking over the VIP; `None` if it may not take
    /// over.
    fn entitlement(&self) -> Option<Duration> {
        let Role::Standby(standby) = &self.role else {
            return None;
        };
        if !self.may_own {
            return None;
        }

        let owner = self.quorum.owner.map(|owner| owner.mac);
        if !standby.is_silent() {
            // The owner answers, so the VIP moves only to a host that serves it better.
            if standby.is_owner_stranded && self.can_serve {
                return Some(HANDOVER_DELAY + self.quorum.delay);
            }
            return (self.quorum.is_preferred && standby.heard == owner).then_some(HANDOVER_DELAY);
        }

        // A host that has never received a reply from the advertised owner may itself be cut off
        // from the LAN, so it must not take over.
        let is_on_lan = owner.is_none() || standby.heard.is_some();
        let is_new = standby.heard.is_none() && self.quorum.size > 0;
        let delay = if is_new {
            FIRST_DELAY + self.quorum.delay
        } else {
            self.quorum.delay
        };
        (is_on_lan && self.quorum.is_mostly_silent()).then_some(delay)
    }

    /// Starts the wait for a takeover when it becomes allowed, and cancels it when it no longer is.
    fn note_entitlement(&mut self, now: Instant) {
        let is_entitled = self.entitlement().is_some();
        if let Role::Standby(standby) = &mut self.role {
            standby.entitled_since = is_entitled.then(|| standby.entitled_since.unwrap_or(now));
        }
    }

    /// Returns when this candidate takes the address.
    fn takes_at(&self) -> Option<Instant> {
        let Role::Standby(standby) = &self.role else {
            return None;
        };
        Some(standby.entitled_since? + self.entitlement()?)
    }

    /// Returns when the next probe or claim is due; `None` means immediately.
    fn sends_at(&self) -> Option<Instant> {
        match &self.role {
            Role::Owner(ownership) => {
                let claimed = ownership.claimed?;
                let interval = if claimed < ownership.announces_until {
                    ANNOUNCE_INTERVAL
                } else {
                    CLAIM_INTERVAL
                };
                Some(claimed + interval)
            }
            Role::Standby(standby) => {
                let pause = match standby.probes {
                    0 if self.quorum.is_successor || self.quorum.silent > 0 => SHORT_QUIET,
                    0 => LONG_QUIET,
                    _ if standby.is_silent() => SILENT_INTERVAL,
                    _ => standby.probe_factor() * PROBE_TIMEOUT,
                };
                Some(standby.last? + pause)
            }
        }
    }

    /// Returns when [`Self::advance`] must be called; `None` means immediately.
    #[must_use]
    pub fn due(&self) -> Option<Instant> {
        let sends_at = self.sends_at()?;
        Some(self.takes_at().map_or(sends_at, |at| at.min(sends_at)))
    }

    /// Handles the timers that have expired, and returns the resulting actions.
    pub fn advance(&mut self, now: Instant) -> Vec<Action> {
        let mut actions = Vec::new();
        while self.due().is_none_or(|due| due <= now) {
            if self.takes_at().is_some_and(|at| at <= now) {
                let term = if self.quorum.size == 0 {
                    ALONE
                } else {
                    self.next_term()
                };
                self.role = Role::owner(if self.can_serve { term } else { STRANDED }, now);
            }
            if self.is_owner() {
                self.claim(&mut actions, now);
            } else {
                self.probe(&mut actions, now);
            }
            self.note_entitlement(now);
        }
        actions
    }

    fn next_term(&mut self) -> u32 {
        self.highest_term = self.highest_term.saturating_add(1);
        self.highest_term
    }

    /// Probes the VIP: first by unicast to the last known owner, then by broadcast.
    fn probe(&mut self, actions: &mut Vec<Action>, now: Instant) {
        let Role::Standby(standby) = &mut self.role else {
            return;
        };
        standby.probes = standby.probes.saturating_add(1);
        standby.last = Some(now);

        let unicast = if standby.probes == 1 {
            standby.heard
        } else {
            None
        };
        actions.push(Action::Send(Message::Request(unicast)));

        // The first probe is lost. A reachable owner counts against a takeover, so the mesh should
        // find out soon whether it is gone.
        if standby.probes == 2
            && let Some(owner) = self.quorum.owner
        {
            actions.push(Action::Verify(owner.peer));
        }
    }

    /// Sends a claim to detect rival owners. The VIP is announced only while there is no rival, so
    /// that clients do not flap between two hosts.
    fn claim(&mut self, actions: &mut Vec<Action>, now: Instant) {
        let Role::Owner(ownership) = &mut self.role else {
            return;
        };
        ownership.rivalry = if std::mem::take(&mut ownership.has_rival) {
            ownership.rivalry + 1
        } else {
            0
        };
        ownership.claimed = Some(now);
        if ownership.rivalry >= RIVALRY_LIMIT {
            self.role = Role::standby();
            return;
        }

        // Once another candidate has confirmed an uncontested owner, its term is raised, so that it
        // wins against a host that takes the VIP alone during a partition.
        let is_calm = ownership.announces_until <= now;
        if is_calm && self.can_serve && ownership.term < WITNESSED && self.quorum.has_witness {
            self.highest_term = self.highest_term.saturating_add(1);
            ownership.term = self.highest_term;
        }

        if !is_calm && ownership.rivalry == 0 {
            actions.push(Action::Send(Message::Announcement));
        }
        actions.push(Action::Send(Message::Claim(ownership.term)));
    }
}
