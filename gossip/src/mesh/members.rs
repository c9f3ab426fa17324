//! Keeps sessions and records only of the routers that belong to the cluster, and gossips the
//! admins' decisions.
//!
//! A router that no longer belongs to it, but is not revoked, is *suspended*: it gets no frames and
//! its record is not gossiped, but it keeps its addresses and is still dialled. A new token or the
//! new secret brings it back.
//!
//! `membership.rs` has the rules of admission, and defines tickets, decisions and ledgers.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::{Mesh, Source};
use crate::connections::SessionHandle;
use crate::directory::Signed;
use crate::error::{ConnectionError, Refusal};
use crate::event::Output;
use crate::hello::Introduction;
use crate::keyring::PublicKey;
use crate::membership::{
    Admission, Credentials, Ledger, SavedMembership, SignedDecision, TokenKey, TokenRefusal,
    TokenTerms,
};
use crate::peer::PeerName;
use crate::record::Record;
use crate::wire::{Gossip, Message};

/// When the records are next checked against the decisions.
#[derive(Debug, Default)]
pub(super) struct Review {
    pub(super) is_due: bool,
    /// When the next token expires, in seconds since the Unix epoch.
    expiry: Option<u64>,
    /// Whether this router could sign at the last review.
    could_sign: bool,
}

impl Mesh {
    /// Sets the Unix time, by which tokens expire. Call it again to follow a step of the clock.
    pub fn set_clock(&mut self, unix_time: Duration, now: Instant) {
        self.membership.clock = (unix_time, now);
    }

    /// The time since the Unix epoch.
    pub fn unix_time(&self, now: Instant) -> Duration {
        self.membership.unix_time(now)
    }

    /// What the caller persists after [`Output::MembershipChanged`].
    pub fn saved_membership(&self) -> SavedMembership {
        self.membership.saved()
    }

    /// Evaluates a router, which may be this one, by the current key alone.
    ///
    /// # Errors
    /// That key does not admit the router. During a rotation, the previous one may.
    pub fn admission(&self, record: &Record, now: Instant) -> Result<Admission, Refusal> {
        self.membership.admission_by(
            self.membership.current(),
            &record.signing_key,
            &Credentials::of(record),
            now,
        )
    }

    /// Whether a router, which may be this one, has a secret that this router trusts.
    pub fn is_admin(&self, peer: PeerName) -> bool {
        let credentials = self
            .record_entries(peer)
            .and_then(|entries| entries.get::<Credentials>(&()).readable());
        credentials.is_some_and(|all| all.secrets().any(|ca| self.membership.ledger(ca).is_some()))
    }

    /// Whether a router has credentials, but neither the secret nor a ticket of the current CA key.
    /// An authorization does not count: it proves only that the router once had that key.
    pub fn lacks_current_key(&self, record: &Record) -> bool {
        let credentials = Credentials::of(record);
        let ca = &self.membership.current().ca;
        let has_secret = credentials.secrets().any(|secret| secret == ca);
        !credentials.is_empty()
            && !has_secret
            && credentials.ticket(ca, self.cluster_id()).is_none()
    }

    /// The last records of the suspended routers.
    pub fn suspended(&self) -> impl Iterator<Item = &Record> {
        self.directory
            .suspended
            .values()
            .map(|signed| &signed.record)
    }

    /// Signs this router's key with a token, unless it needs none. The router keeps only that
    /// ticket. Repeating the call shows whether an admin has authorized the router since.
    ///
    /// # Errors
    /// As far as this router knows, it is revoked or the token does not admit it.
    pub fn join(&mut self, token: &TokenKey, now: Instant) -> Result<Admission, Refusal> {
        let key = self.own.record.signing_key;
        let ticket = token.ticket(self.scheme(), &key);
        let cluster = ticket.certificate.cluster;
        let is_ours = self.cluster_id().is_none_or(|id| id == cluster)
            && ticket.is_genuine(self.scheme(), &key);
        let ledger = match self.membership.ledger(&token.ca()) {
            Some(ledger) if is_ours => ledger,
            _ => return Err(Refusal::NotAuthorized(self.me)),
        };
        if ledger.is_revoked(&key) {
            return Err(Refusal::Revoked(self.me, Vec::new()));
        }

        let terms = token.terms();
        let is_needed = needs_ticket(ledger, &key, &terms);
        match self.membership.check_ticket(ledger, &key, &terms, now) {
            Ok(()) => {}
            Err(refusal) if is_needed => return Err(Refusal::Token(refusal)),
            // An authorized router does not depend on this token.
            Err(_) => return Ok(Admission::Authorized),
        }

        // A router that seems authorized still takes the ticket if it has no session: it may have
        // missed that its earlier token no longer admits it.
        let is_useful = is_needed || self.is_alone() || self.lacks_current_key(&self.own.record);
        if is_useful && !self.membership.tickets().contains(&ticket) {
            self.join_cluster(cluster, now);
            self.membership.set_ticket(ticket);
            self.publish_credentials(now);
            self.outputs.push_back(Output::MembershipChanged);
            self.advance(now);
        }

        if is_needed {
            Ok(Admission::Pending(terms))
        } else {
            Ok(Admission::Authorized)
        }
    }

    /// Puts this router's credentials into its record and its introduction, and tries them on the
    /// peers that refuse it.
    pub(super) fn publish_credentials(&mut self, now: Instant) {
        let trusted = self.cluster_entries.authorities();
        let credentials = Credentials::new(
            &self.own.record.signing_key,
            trusted,
            self.membership.tickets(),
        );
        self.set(&(), Some(&credentials), now);
        self.expedite_record(now);
        self.connections.connector.introduction_mut().credentials = credentials;
        self.connections.connector.dialer.retry_refused(now);
        self.review.is_due = true;
    }

    /// Evaluates the router at the other end of a new connection, after storing the authorizations
    /// that it presents.
    pub(super) fn admit(&mut self, who: &Introduction, now: Instant) -> Result<(), Refusal> {
        let key = who.signing_key();
        if !who.credentials.are_genuine(self.scheme(), key) {
            return Err(Refusal::NotAuthorized(who.name()));
        }

        self.follow_member(who, now);
        if who.cluster_id == self.cluster_id() {
            // `Local`, because a handshake reaches only this router, which must spread them.
            self.take_decisions(&who.authorizations, Source::Local);
        }
        let admission = self.membership.admission(key, &who.credentials, now)?;

        // Until an admin decides, a token for one host belongs to the first that this router has
        // seen with it.
        if let Admission::Pending(terms) = admission
            && !terms.is_reusable
            && self.directory.record(who.name()).is_none()
            && let Some(first) = self
                .directory
                .records()
                .find(|other| self.evaluate(other, now) == Ok(admission))
        {
            return Err(Refusal::Token(TokenRefusal::Used {
                by: first.nickname.clone(),
            }));
        }
        tracing::debug!(peer = %who.name(), ?admission, "peer admitted");
        Ok(())
    }

    /// Handles a refusal as a clone. That stops this router's address allocations, so it counts
    /// only from a current member: a former one can complete a handshake too. A router that has
    /// never known a peer cannot check this, and believes any.
    pub(crate) fn called_clone(&mut self, noise_key: &[u8; 32]) {
        let knows_none = self
            .directory
            .entries()
            .all(|entry| entry.name() == self.me);
        let is_member = self
            .directory
            .records()
            .any(|record| record.noise_key == *noise_key);
        if knows_none || is_member {
            self.connections.refused_as_clone();
        }
    }

    /// Joins the cluster of a member, if this router has none: tickets and authorizations count
    /// only in their cluster.
    fn follow_member(&mut self, who: &Introduction, now: Instant) {
        if self.cluster_id().is_some() {
            return;
        }
        let Some(id) = who.cluster_id else { return };

        let is_proof = |proof: &&SignedDecision| {
            proof.authorizes(who.signing_key()) && proof.is_genuine(self.scheme(), id)
        };
        let authorizations = who
            .authorizations
            .iter()
            .filter(is_proof)
            .map(|proof| &proof.ca);
        let tickets = who
            .credentials
            .tickets()
            .filter(|ticket| ticket.cluster == id)
            .map(|ticket| &ticket.ca);
        let mut signers = authorizations.chain(tickets);
        if signers.any(|ca| self.membership.ledger(ca).is_some()) {
            self.join_cluster(id, now);
        }
    }

    /// Evaluates a record with genuine credentials, by all trusted keys.
    fn evaluate(&self, record: &Record, now: Instant) -> Result<Admission, Refusal> {
        self.membership
            .admission(&record.signing_key, &Credentials::of(record), now)
    }

    /// Returns whether the owner of a received record belongs to the cluster. A new ticket in the
    /// record schedules a review, in which an admin authorizes it.
    pub(super) fn admit_record(&mut self, record: &Record, now: Instant) -> bool {
        let credentials = Credentials::of(record);
        let key = &record.signing_key;
        if self.membership.admission(key, &credentials, now).is_err() {
            return false;
        }

        // Most updates leave the credentials as they were, and those were verified already.
        let stored = self
            .directory
            .record(record.name)
            .filter(|stored| stored.signing_key == record.signing_key);
        if stored.is_some_and(|stored| Credentials::of(stored) == credentials) {
            return true;
        }
        self.review.is_due |= credentials.tickets().next().is_some();
        credentials.are_genuine(self.scheme(), &record.signing_key)
    }

    /// Stores decisions, and broadcasts the new ones if this router is a gateway or their source.
    pub(super) fn take_decisions(&mut self, decisions: &[SignedDecision], source: Source) {
        let (new, is_forged) = self.membership.merge(decisions);
        self.connections.reports.counters.records_refused += u64::from(is_forged);
        if new.is_empty() {
            return;
        }

        if source == Source::Local || self.is_gateway() {
            self.broadcast(Gossip::Decisions(new));
        }
        self.anti_entropy.note_change();
        self.review.is_due = true;
        self.outputs.push_back(Output::MembershipChanged);
    }

    /// Merges a peer's whole ledger of one CA key, and replies with the decisions that it lacks.
    /// They are pushed because the peer runs one anti-entropy exchange at a time: a revoked host
    /// could occupy that, and keep the peer from fetching the revocation.
    pub(super) fn take_ledger(
        &mut self,
        from: SessionHandle,
        ca: &PublicKey,
        decisions: &[SignedDecision],
    ) {
        self.take_decisions(decisions, Source::Peer);

        let theirs: BTreeSet<_> = decisions.iter().map(|signed| &signed.decision).collect();
        let ours = self
            .membership
            .ledger(ca)
            .into_iter()
            .flat_map(Ledger::iter);
        let missing: Vec<_> = ours
            .filter(|signed| !theirs.contains(&signed.decision))
            .collect();
        if !missing.is_empty() {
            let reply = Message::Gossip(Gossip::Decisions(missing));
            self.connections.send(from.connection, &reply);
        }
    }

    pub(super) fn next_expiry(&self) -> Option<Instant> {
        self.membership.instant_of(self.review.expiry?)
    }

    /// Authorizes new hosts and checks all records, if a decision, a key or a ticket has changed or
    /// a token has expired, or if this router has gained or lost the ability to sign.
    pub(super) fn review_members(&mut self, now: Instant) {
        // A borrowed secret signs only what its command asks for.
        let can_sign = self.borrowed.is_empty() && self.check_can_decide().is_ok();
        let has_expiry = self.next_expiry().is_some_and(|at| at <= now);
        if !self.review.is_due && !has_expiry && can_sign == self.review.could_sign {
            return;
        }

        if can_sign {
            self.authorize_tickets(now);
        }
        let tokens = self.membership.expire(now);
        if tokens.has_newly_expired {
            self.outputs.push_back(Output::MembershipChanged);
        }
        let next_ticket = self.check_records(now);
        let expiry = [next_ticket, tokens.next].into_iter().flatten().min();
        self.review = Review {
            is_due: false,
            expiry,
            could_sign: can_sign,
        };

        // A peer that has been offline may not know yet that this router was authorized.
        let key = &self.own.record.signing_key;
        self.connections.connector.introduction_mut().authorizations = self
            .membership
            .ledgers()
            .iter()
            .filter_map(|ledger| ledger.authorization(key))
            .collect();
    }

    /// Drops, suspends and restores records. Returns when the first ticket expires on which a
    /// router depends.
    fn check_records(&mut self, now: Instant) -> Option<u64> {
        let records = self.records().chain(self.suspended());
        let verdicts: Vec<_> = records
            .map(|record| (record.name, self.evaluate(record, now)))
            .collect();

        let mut expiries = Vec::new();
        for (peer, verdict) in verdicts {
            if let Ok(Admission::Pending(terms)) = verdict {
                expiries.push(terms.expires);
            }
            match verdict {
                Ok(_) => self.restore(peer, now),
                Err(Refusal::Revoked(..)) => {
                    tracing::debug!(%peer, "peer revoked");
                    let last_known = self.last_known(peer);
                    // No tombstone is needed here: the revocation keeps the record out.
                    self.directory.forget(peer);
                    self.forget_peer(peer, last_known, now);
                }
                Err(reason) => self.suspend(peer, reason, now),
            }
        }
        expiries.into_iter().min()
    }

    fn suspend(&mut self, peer: PeerName, reason: Refusal, now: Instant) {
        let Some(Signed { record, .. }) = self.directory.suspend(peer) else {
            return;
        };
        tracing::debug!(%peer, %reason, "peer suspended");
        // Keep dialling the peer: it comes back by presenting new credentials in a handshake.
        if record.site == self.own.record.site {
            self.connections.connector.discover(record, false, now);
        }
        self.outputs.push_back(Output::Removed {
            peer,
            nickname: Some(record.nickname.clone()),
        });
        self.connections
            .close_sessions(peer, &ConnectionError::Refused(reason), now);
        self.reachability.stop_probing(peer);
    }

    fn restore(&mut self, peer: PeerName, now: Instant) {
        if self.directory.restore(peer) {
            tracing::debug!(%peer, "peer admitted again");
            self.reachability.mark(peer);
            self.outputs.push_back(Output::RecordChanged { peer });
            self.seek_session(peer, true, now);
        }
    }
}

/// Whether a host has yet to be authorized with a token. A member does not use up another one,
/// unless that token makes it an admin.
pub(super) fn needs_ticket(ledger: &Ledger, host: &PublicKey, terms: &TokenTerms) -> bool {
    ledger.authorizing_token(host).is_none()
        || terms.is_admin && ledger.tokens_of(host).all(|token| token != terms.id)
}
