//! What an admin does: it issues and closes tokens, authorizes the hosts that have joined, and
//! locks hosts out.
//!
//! An admin is a router with the cluster secret. Each of these acts is a signed *decision* in the
//! *ledger* of a CA key. `membership.rs` has the rules, and defines tickets and closures.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::members::needs_ticket;
use super::{Mesh, Source};
use crate::cluster_id::ClusterId;
use crate::identity::Identity;
use crate::keyring::PublicKey;
use crate::membership::{Credentials, Decision, Ledger, TokenId, TokenKey, TokenTerms};
use crate::peer::PeerName;

/// How long an unused token is remembered after it has expired, in seconds.
const UNUSED_LIFETIME: u64 = 24 * 3_600;
/// How many of the hosts that have departed last keep their authorizations when room is short.
const KEPT_DEPARTURES: usize = 1024;

/// Why a router takes no decision about members. Nothing is changed then.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AdminError {
    /// The router lacks the current secret.
    #[error("this host is not an admin")]
    NotAdmin,
    /// The router has no cluster ID.
    #[error("this router belongs to no cluster yet")]
    NoCluster,
    /// The router has just started, or has never had the cluster's state.
    #[error("the router has not synced with the cluster yet")]
    NotSynced,
    /// The router knows no such token.
    #[error("no token has the ID {0}")]
    UnknownToken(TokenId),
    /// The size limit is reached.
    #[error("the cluster has too many tokens and hosts")]
    Full,
}

/// What a new token allows.
#[derive(Debug, Clone, Copy)]
pub struct TokenOptions {
    /// How long it is valid, rounded up to seconds.
    pub ttl: Duration,
    /// Whether it admits more than one host.
    pub is_reusable: bool,
    /// Whether it is handed over together with the secret.
    pub is_admin: bool,
}

/// A token that the cluster knows.
#[derive(Debug, Clone)]
pub struct TokenView {
    /// What it allows.
    pub terms: TokenTerms,
    /// Whether it was for one host, which has joined.
    pub is_used_up: bool,
    /// Whether it is used up or revoked.
    pub is_closed: bool,
    /// Whether this router has seen it expire while it was open.
    pub is_expired: bool,
    /// The members that have joined with it, each with its nickname at that time.
    pub hosts: Vec<(PeerName, String)>,
}

impl Mesh {
    /// Returns the secrets with which this router signs; none unless it has the current one.
    pub(super) fn signers(&self) -> Vec<Identity> {
        if !self.can_sign() {
            return Vec::new();
        }
        let authorities = self.cluster_entries.authorities().iter();
        authorities
            .filter_map(|authority| self.signer(authority))
            .cloned()
            .collect()
    }

    /// Checks that this router may sign decisions, and returns the cluster in which they count.
    ///
    /// An admin without the cluster's decisions could authorize a second host for a token, which
    /// shuts out the first.
    pub(super) fn check_can_decide(&self) -> Result<ClusterId, AdminError> {
        if !self.can_sign() {
            return Err(AdminError::NotAdmin);
        }
        let cluster = self.cluster_id().ok_or(AdminError::NoCluster)?;
        let is_synced = self.cluster_entries.stage().has_entries() && !self.catch_up.is_waiting();
        if is_synced {
            Ok(cluster)
        } else {
            Err(AdminError::NotSynced)
        }
    }

    /// Signs and gossips decisions with each secret.
    fn decide(&mut self, decisions: impl Fn(&Self, &Ledger) -> Vec<Decision>) {
        for signer in self.signers() {
            let ledger = self.membership.ledger(signer.signing_key());
            let Some((ledger, cluster)) = ledger.zip(self.cluster_id()) else {
                continue;
            };
            let signed = decisions(self, ledger)
                .into_iter()
                .map(|decision| decision.sign(&signer, cluster));
            self.take_decisions(&Vec::from_iter(signed), Source::Local);
        }
    }

    /// Issues a token. It has one key for each secret of this router.
    ///
    /// # Errors
    /// The router cannot decide now, or the cluster has no room for another token.
    pub fn issue_token(
        &mut self,
        options: TokenOptions,
        now: Instant,
    ) -> Result<Vec<TokenKey>, AdminError> {
        let cluster = self.check_can_decide()?;
        self.compact(now);
        if self.percent_of_member_limit() >= 100 {
            return Err(AdminError::Full);
        }

        let entropy = &mut self.connections.connector.entropy;
        let id = self.last_token.get_or_insert_with(|| TokenId {
            series: entropy.bytes(),
            serial: 0,
        });
        id.serial += 1;
        let secret = entropy.bytes();
        let clock = self.membership.unix_time(now);
        let terms = TokenTerms {
            id: *id,
            issued: clock.as_secs(),
            // Rounded up, so that the token is valid for at least its TTL.
            expires: clock
                .saturating_add(options.ttl)
                .as_secs()
                .saturating_add(1),
            is_reusable: options.is_reusable,
            is_admin: options.is_admin,
        };
        self.decide(|_, _| vec![Decision::Issued(terms)]);
        self.advance(now);

        let signers = self.signers();
        let keys = signers
            .iter()
            .map(|signer| TokenKey::new(signer, cluster, terms, secret));
        Ok(keys.collect())
    }

    /// Closes a token. The hosts that this router has seen join with it stay.
    ///
    /// # Errors
    /// The router cannot decide now, or does not know the token.
    pub fn revoke_token(&mut self, id: TokenId, now: Instant) -> Result<(), AdminError> {
        self.check_can_decide()?;
        let ledger = self
            .membership
            .ledgers()
            .iter()
            .find(|ledger| ledger.token(id).is_some());
        let ca = ledger.ok_or(AdminError::UnknownToken(id))?.ca;

        // During a rotation, the token may belong to a key whose secret this router lacks.
        let signers = self.signers();
        if !signers.iter().any(|signer| *signer.signing_key() == ca) {
            return Err(AdminError::NotAdmin);
        }
        self.decide(|_, ledger| match ledger.token(id) {
            Some(_) => Vec::from_iter(ledger.closure(id, None)),
            None => Vec::new(),
        });
        self.advance(now);
        Ok(())
    }

    /// Authorizes the hosts with a valid ticket, and returns them. An admin does that by itself.
    ///
    /// # Errors
    /// The router cannot decide now.
    pub fn authorize_pending(&mut self, now: Instant) -> Result<Vec<PeerName>, AdminError> {
        self.check_can_decide()?;
        let authorized = self.authorize_tickets(now);
        self.advance(now);
        Ok(authorized)
    }

    pub(super) fn authorize_tickets(&mut self, now: Instant) -> Vec<PeerName> {
        // Otherwise only issuing a token or locking a host out compacts the ledger, and a fleet
        // with one reusable token may never do either.
        if self.membership.current().is_short_of_room() {
            self.compact(now);
        }

        let ledgers = self.membership.ledgers();
        let mut pending: Vec<_> = self.directory.records().map(|record| record.name).collect();
        pending.retain(|peer| {
            ledgers
                .iter()
                .any(|ledger| self.authorization_of(*peer, ledger, now).is_some())
        });

        // One at a time, because each may use up the token of the next.
        let mut authorized = Vec::new();
        for peer in pending {
            let before = self.membership.hash();
            self.decide(|mesh, ledger| Vec::from_iter(mesh.authorization_of(peer, ledger, now)));
            if self.membership.hash() != before {
                tracing::debug!(%peer, "peer authorized");
                authorized.push(peer);
            }
        }
        authorized
    }

    /// Returns the decision that a router's ticket asks for; `None` if it needs none, or the ticket
    /// is not valid.
    fn authorization_of(&self, peer: PeerName, ledger: &Ledger, now: Instant) -> Option<Decision> {
        let record = self.own_or_peer_record(peer)?;
        let host = record.signing_key;
        let terms = Credentials::of(record).ticket(&ledger.ca, self.cluster_id())?;
        let is_valid = !ledger.is_revoked(&host)
            && self
                .membership
                .check_ticket(ledger, &host, &terms, now)
                .is_ok();
        let has_room = self.percent_of_member_limit() < 100;
        if !is_valid || !needs_ticket(ledger, &host, &terms) || !has_room {
            return None;
        }
        Some(Decision::Authorized {
            terms,
            host,
            nickname: record.nickname.clone(),
        })
    }

    /// Locks a member out for good, and makes this router the heir of its addresses. Returns the
    /// tokens that it has had.
    ///
    /// # Errors
    /// The router cannot decide now.
    pub fn lock_out(&mut self, peer: PeerName, now: Instant) -> Result<Vec<TokenId>, AdminError> {
        self.check_can_decide()?;
        let record = self
            .directory
            .last_record(peer)
            .map(|signed| &signed.record);
        let credentials = record.map(Credentials::of).unwrap_or_default();
        let Some(host) = record
            .map(|record| record.signing_key)
            .or_else(|| self.authorized_key(peer))
        else {
            return Ok(Vec::new());
        };

        // Its ticket counts too, because the host may not be authorized with it yet.
        let mut tokens = Vec::new();
        for ledger in self.membership.ledgers() {
            let authorized_with = ledger.tokens_of(&host);
            tokens.extend(authorized_with.filter_map(|id| ledger.token(id)?.terms));
            tokens.extend(credentials.ticket(&ledger.ca, self.cluster_id()));
        }

        // The tombstone is made from the record, so write it before `review_members` drops that.
        self.write_tombstone(peer, now);
        self.decide(|_, ledger| ledger.lockout(&host, &tokens));
        self.compact(now);
        self.advance(now);
        Ok(tokens.iter().map(|terms| terms.id).collect())
    }

    /// Finds the key of a host whose record is gone among the authorizations.
    fn authorized_key(&self, peer: PeerName) -> Option<PublicKey> {
        let tokens = self.membership.ledgers().iter().flat_map(Ledger::tokens);
        tokens
            .flat_map(|(_, state)| state.hosts.keys())
            .find(|key| PeerName::of_key(key) == peer)
            .copied()
    }

    /// Frees room in the ledgers by replacing old decisions with shorter ones that imply them.
    fn compact(&mut self, now: Instant) {
        // An admin that is offline may have authorized a host with a token that looks unused here.
        // In that case no token counts as expired, and no host as gone.
        let reaches_all_admins = self
            .records()
            .all(|peer| self.reaches(peer.name) || !self.is_admin(peer.name));
        let clock = self.unix_time(now).as_secs();
        let expired_before = if reaches_all_admins {
            clock.saturating_sub(UNUSED_LIFETIME)
        } else {
            0
        };

        self.decide(|mesh, ledger| {
            let recent = LazyCell::new(|| {
                BTreeSet::from_iter(mesh.directory.latest_removals().take(KEPT_DEPARTURES))
            });
            let is_gone = |host: &PublicKey| {
                let name = PeerName::of_key(host);
                reaches_all_admins
                    && mesh.directory.last_record(name).is_none()
                    && !recent.contains(&name)
            };
            ledger.compaction(expired_before, is_gone)
        });
    }

    /// The tokens that the cluster knows, oldest first.
    pub fn tokens(&self) -> Vec<TokenView> {
        let mut views = Vec::new();
        for ledger in self.membership.ledgers() {
            for (terms, state) in ledger.tokens() {
                let is_member =
                    |key: &PublicKey| !self.is_revoked(key) && ledger.admits(terms.id, key).is_ok();
                let members = state.hosts.iter().filter(|(key, _)| is_member(key));
                let hosts = members
                    .map(|(key, nickname)| (PeerName::of_key(key), nickname.clone()))
                    .collect();
                views.push(TokenView {
                    terms,
                    is_used_up: state.is_used_up(),
                    is_closed: state.is_closed(),
                    is_expired: self.membership.expired.contains(&terms.id),
                    hosts,
                });
            }
        }
        views.sort_by_key(|view| (view.terms.issued, view.terms.id));
        // During a rotation, a token is in the ledgers of both keys.
        views.dedup_by_key(|view| view.terms.id);
        views
    }

    /// Whether this router has an admin's signature on its own removal.
    pub fn is_locked_out(&self) -> bool {
        self.membership
            .current()
            .is_revoked(&self.own.record.signing_key)
    }

    fn is_revoked(&self, key: &PublicKey) -> bool {
        self.membership
            .ledgers()
            .iter()
            .any(|ledger| ledger.is_revoked(key))
    }

    /// How much of the room for tokens and hosts is used, in percent.
    pub fn percent_of_member_limit(&self) -> usize {
        self.membership.percent_full()
    }
}
