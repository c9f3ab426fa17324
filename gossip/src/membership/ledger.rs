//! The decisions that one CA key has signed about tokens and hosts: a grow-only set.
//!
//! Order and partitions do not matter, so admins need no quorum. A decision is dropped only when
//! another implies it:
//!
//! - Any decision about a token, by a `Spent` range with that token.
//! - `Authorized` and `Revoked`, by a `Closed` of the token that does not list the host, or by an
//!   `Excluded` that does.
//! - `Authorized`, by a `Lapsed` that lists the host.
//! - `Closed` and `Spent`, by a stricter one of their kind.
//! - `Excluded`, by a `Closed` that lists none of its hosts.
//! - `Lapsed`, by a later one of the token.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::token::{TokenId, TokenRefusal, TokenTerms};
use crate::cluster_id::ClusterId;
use crate::codec;
use crate::identity::{Identity, Scheme};
use crate::keyring::PublicKey;
use crate::peer::PeerName;
use crate::record::Signature;

/// The ledger size at which admins stop adding tokens and hosts, in bytes: about 10,000 hosts with
/// a token each.
pub(super) const SIZE_LIMIT: usize = 3 << 20;
/// The size at which a ledger takes no more decisions, in bytes. The room above `SIZE_LIMIT` is
/// reserved for revocations. A full ledger still fits into one message of 8 MiB.
const HARD_LIMIT: usize = 7 << 20;
/// How many of the latest revocations are kept at least. A host that was revoked earlier still
/// cannot use its old token, but a new token would admit its key.
const KEPT_REVOCATIONS: u64 = 128;
/// How many of the latest unused tokens are kept at least, so that an admin whose clock runs ahead
/// does not mark valid ones as `Spent`.
const KEPT_UNUSED: usize = 256;
/// The fewest hosts of an open token that lapse together. Each lapse makes every router rebuild its
/// ledger.
const LAPSE_BATCH: usize = 128;

/// What an admin has decided. The encoding is frozen.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Decision {
    /// The tokens of one series, from `first` to the serial number `last`, admit no host, not even
    /// those that have joined with them.
    Spent { first: TokenId, last: u32 },
    /// The token admits only these hosts.
    Closed {
        token: TokenId,
        hosts: BTreeSet<PublicKey>,
    },
    /// The host is locked out, whatever else admits it. `number` orders the revocations.
    Revoked {
        token: TokenId,
        host: PublicKey,
        number: u64,
    },
    /// The host stays a member after the token has expired. This also uses up a single-use token.
    Authorized {
        terms: TokenTerms,
        host: PublicKey,
        nickname: String,
    },
    /// The token exists.
    Issued(TokenTerms),
    /// The token never admits these hosts again. This replaces their revocations, at 9 bytes each.
    Excluded {
        token: TokenId,
        hosts: BTreeSet<PeerName>,
    },
    /// These hosts are long gone, and need another token until a lapse with a higher `number`
    /// replaces this one.
    Lapsed {
        token: TokenId,
        number: u64,
        hosts: BTreeSet<PeerName>,
    },
}

/// A decision with the signature of a CA key, which counts in one cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SignedDecision {
    pub(crate) ca: PublicKey,
    pub(crate) decision: Decision,
    signature: Signature,
}

crate::schema::frozen!(SignedDecision);

impl Decision {
    pub(crate) fn sign(self, ca: &Identity, cluster: ClusterId) -> SignedDecision {
        let signature = Signature::new(ca, &self.signed_bytes(cluster));
        SignedDecision {
            ca: *ca.signing_key(),
            decision: self,
            signature,
        }
    }

    fn signed_bytes(&self, cluster: ClusterId) -> Vec<u8> {
        codec::encode(&("weft decision", cluster, self))
    }
}

impl SignedDecision {
    pub(crate) fn is_genuine(&self, scheme: Scheme, cluster: ClusterId) -> bool {
        self.signature
            .verifies(scheme, &self.ca, &self.decision.signed_bytes(cluster))
    }

    pub(crate) fn authorizes(&self, router: &PublicKey) -> bool {
        matches!(&self.decision, Decision::Authorized { host, .. } if host == router)
    }
}

/// All decisions about one token.
#[derive(Debug, Clone, Default)]
pub(crate) struct TokenState {
    pub(crate) terms: Option<TokenTerms>,
    /// The nickname of each host that an admin has authorized.
    pub(crate) hosts: BTreeMap<PublicKey, String>,
    /// The hosts of each `Closed`. Several admins may have closed the token concurrently.
    closures: Vec<BTreeSet<PublicKey>>,
    excluded: BTreeSet<PeerName>,
    lapsed: BTreeSet<PeerName>,
    /// The highest number of a lapse.
    last_lapse: u64,
}

impl TokenState {
    pub(crate) fn is_used_up(&self) -> bool {
        self.terms.is_some_and(|terms| !terms.is_reusable) && !self.hosts.is_empty()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_used_up() || !self.closures.is_empty()
    }

    /// Returns the hosts that an `Authorized` or a `Closed` of the token names, with duplicates.
    fn known(&self) -> impl Iterator<Item = &PublicKey> {
        self.hosts.keys().chain(self.closures.iter().flatten())
    }

    /// Whether every closure lists the host, and it is not excluded.
    fn lists(&self, host: &PublicKey) -> bool {
        self.closures.iter().all(|hosts| hosts.contains(host)) && !has_key(&self.excluded, host)
    }

    fn has_lapsed(&self, host: &PublicKey) -> bool {
        has_key(&self.lapsed, host)
    }

    fn admits(&self, host: &PublicKey) -> Result<(), TokenRefusal> {
        // If two admins have authorized different hosts with a single-use token, either host may
        // have stolen it, so both are refused.
        match self.hosts.iter().find(|(other, _)| *other != host) {
            Some((_, nickname)) if self.is_used_up() => Err(TokenRefusal::Used {
                by: nickname.clone(),
            }),
            _ if self.lists(host) && !self.has_lapsed(host) => Ok(()),
            _ => Err(TokenRefusal::Revoked),
        }
    }
}

fn has_key(names: &BTreeSet<PeerName>, host: &PublicKey) -> bool {
    // Most lists are empty, and the first test then saves hashing the key into a name.
    !names.is_empty() && names.contains(&PeerName::of_key(host))
}

/// The decisions of one CA key. The fields after `decisions` are derived from it.
#[derive(Debug, Clone)]
pub(crate) struct Ledger {
    pub(crate) ca: PublicKey,
    decisions: BTreeMap<Decision, Signature>,
    /// XOR of the hashes of all decisions.
    pub(super) hash: u128,
    pub(super) size: usize,
    tokens: BTreeMap<TokenId, TokenState>,
    /// The tokens with which each host was authorized.
    hosts: BTreeMap<PublicKey, BTreeSet<TokenId>>,
    /// The number of each host's revocation.
    revoked: BTreeMap<PublicKey, u64>,
    /// The first token and the last serial number of each spent range.
    spent: BTreeSet<(TokenId, u32)>,
}

impl Ledger {
    pub(super) fn new(ca: PublicKey) -> Self {
        Self {
            ca,
            decisions: BTreeMap::new(),
            hash: 0,
            size: 0,
            tokens: BTreeMap::new(),
            hosts: BTreeMap::new(),
            revoked: BTreeMap::new(),
            spent: BTreeSet::new(),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = SignedDecision> {
        self.decisions
            .iter()
            .map(|(decision, signature)| SignedDecision {
                ca: self.ca,
                decision: decision.clone(),
                signature: *signature,
            })
    }

    /// Stores the new decisions of this key, and returns them. Stops at the first that fails
    /// `is_genuine`, or when the ledger is full.
    pub(super) fn merge(
        &mut self,
        decisions: &[SignedDecision],
        mut is_genuine: impl FnMut(&SignedDecision) -> bool,
    ) -> Vec<SignedDecision> {
        let mut new = Vec::new();
        let mut may_imply_others = false;
        for signed in decisions {
            let decision = &signed.decision;
            if signed.ca != self.ca
                || self.decisions.contains_key(decision)
                || self.implies(decision)
            {
                continue;
            }
            if self.size >= HARD_LIMIT || !is_genuine(signed) {
                break;
            }
            may_imply_others |= !matches!(
                decision,
                Decision::Issued(_) | Decision::Authorized { .. } | Decision::Revoked { .. }
            );
            self.insert(decision.clone(), signed.signature);
            new.push(signed.clone());
        }

        if may_imply_others {
            self.drop_implied();
        }
        new
    }

    /// Drops the decisions that others imply. The indexes only grow, so the ledger is rebuilt.
    fn drop_implied(&mut self) {
        if !self.decisions.keys().any(|decision| self.implies(decision)) {
            return;
        }
        let old = std::mem::replace(self, Self::new(self.ca));
        for (decision, signature) in &old.decisions {
            if !old.implies(decision) {
                self.insert(decision.clone(), *signature);
            }
        }
    }

    fn insert(&mut self, decision: Decision, signature: Signature) {
        match &decision {
            Decision::Spent { first, last } => {
                self.spent.insert((*first, *last));
            }
            Decision::Closed { token, hosts } => {
                let token = self.tokens.entry(*token).or_default();
                token.closures.push(hosts.clone());
            }
            Decision::Revoked { host, number, .. } => {
                self.revoked.insert(*host, *number);
            }
            Decision::Authorized {
                terms,
                host,
                nickname,
            } => {
                let token = self.tokens.entry(terms.id).or_default();
                token.terms = Some(*terms);
                token.hosts.insert(*host, nickname.clone());
                self.hosts.entry(*host).or_default().insert(terms.id);
            }
            Decision::Issued(terms) => {
                self.tokens.entry(terms.id).or_default().terms = Some(*terms)
            }
            Decision::Excluded { token, hosts } => {
                let token = self.tokens.entry(*token).or_default();
                token.excluded.extend(hosts);
            }
            Decision::Lapsed {
                token,
                number,
                hosts,
            } => {
                let token = self.tokens.entry(*token).or_default();
                token.lapsed.extend(hosts);
                token.last_lapse = token.last_lapse.max(*number);
            }
        }

        let bytes = codec::encode(&(self.ca, &decision));
        self.hash ^= codec::hash(&bytes);
        self.size += bytes.len() + size_of::<Signature>();
        self.decisions.insert(decision, signature);
    }

    /// Whether another decision implies this one.
    fn implies(&self, decision: &Decision) -> bool {
        match decision {
            Decision::Spent { first, last } => self
                .ranges_from_before(*first)
                .any(|(start, end)| (start, end) != (*first, *last) && end >= *last),
            Decision::Closed { token, hosts } => {
                let is_stricter =
                    |other: &BTreeSet<_>| other.len() < hosts.len() && other.is_subset(hosts);
                self.is_spent_or(*token, |state| state.closures.iter().any(is_stricter))
            }
            Decision::Revoked { token, host, .. } => {
                self.is_spent_or(*token, |state| !state.lists(host))
            }
            Decision::Authorized { terms, host, .. } => self.is_spent_or(terms.id, |state| {
                !state.lists(host) || state.has_lapsed(host)
            }),
            Decision::Issued(terms) => self.is_spent(terms.id),
            Decision::Excluded { token, hosts } => self.is_spent_or(*token, |state| {
                state
                    .closures
                    .iter()
                    .any(|listed| !listed.iter().any(|key| has_key(hosts, key)))
            }),
            Decision::Lapsed { token, number, .. } => {
                self.is_spent_or(*token, |state| *number < state.last_lapse)
            }
        }
    }

    fn is_spent_or(&self, token: TokenId, holds: impl FnOnce(&TokenState) -> bool) -> bool {
        self.is_spent(token) || self.tokens.get(&token).is_some_and(holds)
    }

    /// Returns the spent ranges of a token's series that begin no later than it, the nearest first.
    fn ranges_from_before(&self, token: TokenId) -> impl Iterator<Item = (TokenId, u32)> {
        self.spent
            .range((TokenId { serial: 0, ..token }, 0)..=(token, u32::MAX))
            .rev()
            .copied()
    }

    fn is_spent(&self, token: TokenId) -> bool {
        self.ranges_from_before(token)
            .any(|(_, last)| last >= token.serial)
    }

    pub(crate) fn token(&self, id: TokenId) -> Option<&TokenState> {
        self.tokens.get(&id)
    }

    pub(crate) fn tokens(&self) -> impl Iterator<Item = (TokenTerms, &TokenState)> {
        self.tokens
            .values()
            .filter_map(|state| Some((state.terms?, state)))
    }

    /// Returns the tokens with which a host was authorized.
    pub(crate) fn tokens_of(&self, host: &PublicKey) -> impl Iterator<Item = TokenId> + use<'_> {
        self.hosts.get(host).into_iter().flatten().copied()
    }

    pub(crate) fn is_revoked(&self, host: &PublicKey) -> bool {
        self.revoked.contains_key(host)
    }

    /// Returns the decision that has locked a host out.
    pub(crate) fn revocation(&self, key: &PublicKey) -> Option<SignedDecision> {
        let revokes_key =
            |decision: &Decision| matches!(decision, Decision::Revoked { host, .. } if host == key);
        let (decision, signature) = self
            .decisions
            .iter()
            .find(|(decision, _)| revokes_key(decision))?;
        Some(SignedDecision {
            ca: self.ca,
            decision: decision.clone(),
            signature: *signature,
        })
    }

    pub(crate) fn revoked(&self) -> impl Iterator<Item = &PublicKey> {
        self.revoked.keys()
    }

    /// Checks that no decision has closed a token to this host.
    pub(crate) fn admits(&self, token: TokenId, host: &PublicKey) -> Result<(), TokenRefusal> {
        match self.tokens.get(&token) {
            Some(state) => state.admits(host),
            None if self.is_spent(token) => Err(TokenRefusal::Revoked),
            // The token's `Issued` may not have arrived yet. Its ticket proves that it exists.
            None => Ok(()),
        }
    }

    /// Returns a token with which the host was authorized, and that still admits it.
    pub(crate) fn authorizing_token(&self, host: &PublicKey) -> Option<TokenId> {
        self.tokens_of(host)
            .find(|token| !self.is_revoked(host) && self.admits(*token, host).is_ok())
    }

    /// Returns the decision that a host presents to peers that may lack it.
    pub(crate) fn authorization(&self, host: &PublicKey) -> Option<SignedDecision> {
        let state = self.tokens.get(&self.authorizing_token(host)?)?;
        let nickname = state.hosts.get(host)?.clone();
        let decision = Decision::Authorized {
            terms: state.terms?,
            host: *host,
            nickname,
        };
        Some(SignedDecision {
            ca: self.ca,
            signature: *self.decisions.get(&decision)?,
            decision,
        })
    }

    /// Returns the decision that closes a token to all but the hosts that have joined, and `also`;
    /// `None` if it is closed.
    pub(crate) fn closure(&self, token: TokenId, also: Option<&PublicKey>) -> Option<Decision> {
        let state = self.tokens.get(&token);
        if state.is_some_and(TokenState::is_closed) {
            return None;
        }
        let hosts = state
            .iter()
            .flat_map(|state| state.hosts.keys())
            .chain(also)
            .copied();
        Some(Decision::Closed {
            token,
            hosts: hosts.collect(),
        })
    }

    /// Returns the decisions that lock a host out. Of the `tokens` that it has had, the reusable
    /// ones stay open, because a fleet depends on them.
    pub(crate) fn lockout(&self, host: &PublicKey, tokens: &[TokenTerms]) -> Vec<Decision> {
        let number = self.last_revocation().saturating_add(1);
        let mut decisions = Vec::new();
        for terms in tokens {
            let token = terms.id;
            if !terms.is_reusable {
                // The closure lists the host, or it would imply the `Revoked` below. That would be
                // dropped, and another token could admit the host.
                decisions.extend(self.closure(token, Some(host)));
            }
            decisions.push(Decision::Revoked {
                token,
                host: *host,
                number,
            });
        }
        decisions
    }

    fn last_revocation(&self) -> u64 {
        self.revoked.values().copied().max().unwrap_or(0)
    }

    /// Returns the decisions that replace old revocations, and the unused tokens that expired
    /// before `expired_before`. When room is short, the hosts that are gone lose their
    /// authorizations too.
    pub(crate) fn compaction(
        &self,
        expired_before: u64,
        is_gone: impl Fn(&PublicKey) -> bool,
    ) -> Vec<Decision> {
        // Revocations up to this number are old. It advances in whole steps, because each step
        // rewrites the lists of the reusable tokens.
        let horizon =
            (self.last_revocation() / KEPT_REVOCATIONS).saturating_sub(1) * KEPT_REVOCATIONS;
        let is_old = |host: &PublicKey| match self.revoked.get(host) {
            Some(number) => *number <= horizon,
            None => self.is_short_of_room() && is_gone(host),
        };

        let mut decisions = Vec::new();
        let mut spent = self.spent.clone();
        for token in self.outdated_unused_tokens(expired_before) {
            spent.insert((token, token.serial));
        }
        for (token, state) in &self.tokens {
            let has_expired = state
                .terms
                .is_some_and(|terms| terms.expires < expired_before);
            if !state.is_closed() && !has_expired {
                decisions.extend(self.compact_open_token(*token, state, is_old));
                continue;
            }

            // No new host can join, so one closure can replace the old hosts and the exclusions.
            let has_exclusions = !state.excluded.is_empty() && !state.is_closed();
            if !state.known().any(is_old) && !has_exclusions {
                continue;
            }
            let hosts: BTreeSet<_> = state
                .known()
                .filter(|host| state.admits(host).is_ok() && !is_old(host))
                .copied()
                .collect();
            if hosts.is_empty() {
                spent.insert((*token, token.serial));
            } else {
                decisions.push(Decision::Closed {
                    token: *token,
                    hosts,
                });
            }
        }

        let new = join_ranges(spent)
            .into_iter()
            .filter(|range| !self.spent.contains(range));
        decisions.extend(new.map(|(first, last)| Decision::Spent { first, last }));
        decisions
    }

    /// Returns the expired tokens that no host has used, except for the [`KEPT_UNUSED`] latest.
    fn outdated_unused_tokens(&self, expired_before: u64) -> impl Iterator<Item = TokenId> {
        let mut unused: Vec<_> = self
            .tokens()
            .filter(|(_, state)| state.known().next().is_none())
            .map(|(terms, _)| terms)
            .collect();
        unused.sort_unstable_by_key(|terms| std::cmp::Reverse(terms.expires));
        unused
            .into_iter()
            .skip(KEPT_UNUSED)
            .filter(move |terms| terms.expires < expired_before)
            .map(|terms| terms.id)
    }

    /// Returns the decisions that drop the old hosts of a token, and leave it open for new ones.
    fn compact_open_token(
        &self,
        token: TokenId,
        state: &TokenState,
        is_old: impl Fn(&PublicKey) -> bool,
    ) -> Vec<Decision> {
        let mut excluded = BTreeSet::new();
        let mut lapsed = BTreeSet::new();
        for host in state.hosts.keys().filter(|host| is_old(host)) {
            let names = if self.is_revoked(host) {
                &mut excluded
            } else {
                &mut lapsed
            };
            names.insert(PeerName::of_key(host));
        }

        let mut decisions = Vec::new();
        if !excluded.is_empty() {
            decisions.push(Decision::Excluded {
                token,
                hosts: excluded,
            });
        }
        if lapsed.len() >= LAPSE_BATCH {
            decisions.push(Decision::Lapsed {
                token,
                number: state.last_lapse.saturating_add(1),
                hosts: lapsed,
            });
        }
        decisions
    }

    /// Whether the authorizations of the hosts that are gone should lapse.
    pub(crate) fn is_short_of_room(&self) -> bool {
        self.size > SIZE_LIMIT / 2
    }
}

/// Joins the ranges that touch or overlap.
fn join_ranges(ranges: BTreeSet<(TokenId, u32)>) -> Vec<(TokenId, u32)> {
    let mut joined: Vec<(TokenId, u32)> = Vec::new();
    for (first, last) in ranges {
        match joined.last_mut() {
            Some((start, end))
                if start.series == first.series && first.serial <= end.saturating_add(1) =>
            {
                *end = last.max(*end);
            }
            _ => joined.push((first, last)),
        }
    }
    joined
}
