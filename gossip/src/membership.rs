//! Who belongs to the cluster.
//!
//! A router belongs to it if it is not revoked, and one of these holds:
//!
//! - It proves that it has the secret, and is an *admin*.
//! - An admin has authorized it, and every closure of its token lists it. That lapses only when
//!   room is short, and the router has long been gone.
//! - It has a ticket that has not expired, and every closure of its token lists it. So joining
//!   needs no admin.
//!
//! A *ticket* is a join token's signature on the router's key (`token.rs`). A *decision* is what an
//! admin signs about a token or a host, and a *closure* is one that limits a token to the hosts
//! that it lists. Each CA key has its own *ledger* of decisions (`ledger.rs`), and none carries
//! over to the next key: a thief with the old secret could have authorized hosts of its own.

mod ledger;
mod token;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

pub(crate) use ledger::{Decision, Ledger, SignedDecision};
pub(crate) use token::{Credentials, Ticket};
pub use token::{TokenId, TokenIdError, TokenKey, TokenRefusal, TokenTerms, span};

use crate::cluster_id::ClusterId;
use crate::error::Refusal;
use crate::identity::Scheme;
use crate::keyring::{Authority, PublicKey};
use crate::peer::PeerName;
use crate::schema::{Schema, Unreadable, messages as wire};

/// The most CA keys whose decisions and tickets are kept. That is one more than a rotation needs,
/// so that a start with a wrong secret does not erase those of the right keys.
const KEY_LIMIT: usize = 3;

/// Why a router belongs to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// It has the secret.
    Admin,
    /// An admin has authorized it.
    Authorized,
    /// It has a ticket of this token, which no admin has seen yet.
    Pending(TokenTerms),
}

/// What a router saves about membership. The default is the state of a new router.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SavedMembership {
    decisions: Vec<SignedDecision>,
    tickets: Vec<Ticket>,
    expired: BTreeSet<TokenId>,
}

impl SavedMembership {
    /// Whether this CA key has signed one of the decisions.
    pub fn knows(&self, ca: &PublicKey) -> bool {
        self.decisions.iter().any(|decision| decision.ca == *ca)
    }
}

impl Schema for SavedMembership {
    type Wire = wire::SavedMembership;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            decisions: self.decisions.to_wire(),
            tickets: self.tickets.to_wire(),
            expired: self.expired.to_wire(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self {
            decisions: Schema::from_wire(wire.decisions)?,
            tickets: Schema::from_wire(wire.tickets)?,
            expired: Schema::from_wire(wire.expired)?,
        })
    }
}

/// The result of [`Membership::expire`].
pub(crate) struct Expiry {
    /// Whether a token has expired since the last call.
    pub(crate) has_newly_expired: bool,
    /// When the next open token expires, in seconds since the Unix epoch.
    pub(crate) next: Option<u64>,
}

/// One router's view of who belongs to the cluster.
#[derive(Debug)]
pub(crate) struct Membership {
    scheme: Scheme,
    pub(crate) cluster: Option<ClusterId>,
    /// One for each trusted key in their order, followed by those of earlier keys.
    ledgers: Vec<Ledger>,
    /// How many of the `ledgers` belong to trusted keys.
    trusted: usize,
    /// This router's latest ticket for each key.
    tickets: Vec<Ticket>,
    /// The tokens that this router has seen expire. They stay expired if its clock is set back.
    pub(crate) expired: BTreeSet<TokenId>,
    /// The Unix time at some instant.
    pub(crate) clock: (Duration, Instant),
}

impl Membership {
    /// Restores the saved state. It trusts no key until [`Self::trust`].
    pub(crate) fn new(scheme: Scheme, saved: SavedMembership, clock: (Duration, Instant)) -> Self {
        let SavedMembership {
            decisions,
            tickets,
            expired,
        } = saved;
        let mut ledgers = Vec::new();
        for of_key in decisions.chunk_by(|one, next| one.ca == next.ca) {
            let mut ledger = Ledger::new(of_key[0].ca);
            // The signatures were verified before the decisions were saved.
            ledger.merge(of_key, |_| true);
            ledgers.push(ledger);
        }
        Self {
            scheme,
            cluster: None,
            ledgers,
            trusted: 0,
            tickets,
            expired,
            clock,
        }
    }

    pub(crate) fn saved(&self) -> SavedMembership {
        SavedMembership {
            decisions: self.ledgers.iter().flat_map(Ledger::iter).collect(),
            tickets: self.tickets.clone(),
            expired: self.expired.clone(),
        }
    }

    /// Sets the trusted keys, by moving their ledgers to the front.
    pub(crate) fn trust(&mut self, authorities: &[Authority]) {
        self.ledgers.retain(|ledger| ledger.size > 0);
        for authority in authorities.iter().rev() {
            let ca = authority.key;
            let ledger = match self.ledgers.iter().position(|ledger| ledger.ca == ca) {
                Some(index) => self.ledgers.remove(index),
                None => Ledger::new(ca),
            };
            self.ledgers.insert(0, ledger);
        }
        self.ledgers.truncate(KEY_LIMIT);
        self.trusted = authorities.len();
    }

    /// The decisions of the trusted keys, those of the current one first.
    pub(crate) fn ledgers(&self) -> &[Ledger] {
        &self.ledgers[..self.trusted]
    }

    pub(crate) fn ledger(&self, ca: &PublicKey) -> Option<&Ledger> {
        self.ledgers().iter().find(|ledger| ledger.ca == *ca)
    }

    /// The ledger of the current key. `trust` must have been called, as `Mesh::new` does.
    pub(crate) fn current(&self) -> &Ledger {
        &self.ledgers[0]
    }

    /// The hash that anti-entropy compares.
    pub(crate) fn hash(&self) -> u128 {
        self.ledgers()
            .iter()
            .fold(0, |hash, ledger| hash ^ ledger.hash)
    }

    /// How much of the room for tokens and hosts is used, in percent.
    pub(crate) fn percent_full(&self) -> usize {
        self.current().size * 100 / ledger::SIZE_LIMIT
    }

    /// Stores the decisions that a trusted key has signed. Returns the new ones, and whether one
    /// was forged.
    pub(crate) fn merge(&mut self, decisions: &[SignedDecision]) -> (Vec<SignedDecision>, bool) {
        let mut new = Vec::new();
        let mut is_forged = false;
        // The signatures cover the cluster ID, so none can be verified without it.
        let Some(cluster) = self.cluster else {
            return (new, is_forged);
        };
        // The first forgery ends the merge for all keys, because each one costs CPU time.
        for ledger in &mut self.ledgers[..self.trusted] {
            new.extend(ledger.merge(decisions, |decision| {
                is_forged |= !decision.is_genuine(self.scheme, cluster);
                !is_forged
            }));
        }
        (new, is_forged)
    }

    pub(crate) fn tickets(&self) -> &[Ticket] {
        &self.tickets
    }

    /// Drops the saved tickets that are for another key than `router`, as after the loss of its
    /// identity. Peers would take them for forgeries, and refuse even an admin.
    pub(crate) fn keep_tickets_of(&mut self, router: &PublicKey) {
        self.tickets
            .retain(|ticket| ticket.is_genuine(self.scheme, router));
    }

    pub(crate) fn set_ticket(&mut self, ticket: Ticket) {
        self.tickets
            .retain(|other| other.certificate.ca != ticket.certificate.ca);
        self.tickets.insert(0, ticket);
        self.tickets.truncate(KEY_LIMIT);
    }

    pub(crate) fn unix_time(&self, now: Instant) -> Duration {
        let (unix_time, read_at) = self.clock;
        unix_time + now.saturating_duration_since(read_at)
    }

    /// Returns when the clock shows this many seconds since the Unix epoch.
    pub(crate) fn instant_of(&self, seconds: u64) -> Option<Instant> {
        let (unix_time, read_at) = self.clock;
        read_at.checked_add(Duration::from_secs(seconds).saturating_sub(unix_time))
    }

    /// Notes the open tokens that have expired.
    pub(crate) fn expire(&mut self, now: Instant) -> Expiry {
        let clock = self.unix_time(now).as_secs();
        let open = self
            .ledgers()
            .iter()
            .flat_map(Ledger::tokens)
            .filter(|(_, state)| !state.is_closed());
        let (expired, valid): (Vec<_>, Vec<_>) = open
            .map(|(terms, _)| terms)
            .partition(|terms| terms.expires <= clock || self.expired.contains(&terms.id));
        let has_newly_expired = expired
            .iter()
            .any(|terms| !self.expired.contains(&terms.id));
        self.expired = expired.iter().map(|terms| terms.id).collect();
        Expiry {
            has_newly_expired,
            next: valid.iter().map(|terms| terms.expires).min(),
        }
    }

    /// Evaluates a router whose credentials the caller must verify (`Credentials::are_genuine`).
    /// The first key that admits or has revoked it decides.
    pub(crate) fn admission(
        &self,
        router: &PublicKey,
        credentials: &Credentials,
        now: Instant,
    ) -> Result<Admission, Refusal> {
        let mut reason = Refusal::NotAuthorized(PeerName::of_key(router));
        for ledger in self.ledgers() {
            match self.admission_by(ledger, router, credentials, now) {
                Err(Refusal::NotAuthorized(_)) => {}
                Err(refusal @ Refusal::Token(_)) => reason = refusal,
                verdict => return verdict,
            }
        }
        Err(reason)
    }

    /// Evaluates a router by one key alone.
    pub(crate) fn admission_by(
        &self,
        ledger: &Ledger,
        router: &PublicKey,
        credentials: &Credentials,
        now: Instant,
    ) -> Result<Admission, Refusal> {
        if ledger.is_revoked(router) {
            let proof = ledger.revocation(router).to_wire().unwrap_or_default();
            return Err(Refusal::Revoked(PeerName::of_key(router), proof));
        }
        if credentials.secrets().any(|ca| *ca == ledger.ca) {
            return Ok(Admission::Admin);
        }
        if ledger.authorizing_token(router).is_some() {
            return Ok(Admission::Authorized);
        }
        let ticket = credentials.ticket(&ledger.ca, self.cluster);
        let terms = ticket.ok_or_else(|| Refusal::NotAuthorized(PeerName::of_key(router)))?;
        self.check_ticket(ledger, router, &terms, now)
            .map_err(Refusal::Token)?;
        Ok(Admission::Pending(terms))
    }

    /// Checks that a token is open to this router, and valid now.
    pub(crate) fn check_ticket(
        &self,
        ledger: &Ledger,
        router: &PublicKey,
        terms: &TokenTerms,
        now: Instant,
    ) -> Result<(), TokenRefusal> {
        ledger.admits(terms.id, router)?;
        let mut clock = self.unix_time(now).as_secs();
        // Setting the clock back must not revive a token.
        if self.expired.contains(&terms.id) {
            clock = clock.max(terms.expires);
        }
        terms.check(clock)
    }
}

#[cfg(test)]
mod tests;
