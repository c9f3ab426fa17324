//! Changes the keys of a running router.
//!
//! ```text
//!  old ──► new, old ──► new
//!                   └ the first admin that drops the old key signs the cluster entries again,
//!                     and so retires it everywhere
//! ```
//!
//! Session keys come from a key exchange, so a session stays safe after its pre-shared key is
//! retired. It ends only if the remaining key does not admit the peer.

use std::time::{Duration, Instant};

use super::{Mesh, Source};
use crate::cluster_entries::Author;
use crate::event::Output;
use crate::identity::{Identity, Psk, Scheme};
use crate::keyring::{self, Authority, Keyring, PublicKey};
use crate::membership::Credentials;
use crate::record::Record;

/// How long an admin whose secret was replaced in one step waits for a peer that has signed the
/// entries already. Without the wait, it would sign its own copies, which may be stale.
const ADOPTION_DELAY: Duration = Duration::from_secs(2);

/// The error for a secret that is not the cluster's current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this is not the current secret of the cluster")]
pub struct WrongSecret;

impl Mesh {
    pub(super) fn scheme(&self) -> Scheme {
        self.own.identity.scheme()
    }

    /// The pre-shared keys that this router accepts.
    pub fn psk(&self) -> &Psk {
        self.connections.connector.psk()
    }

    /// The public keys that this router trusts, the current one first.
    pub fn trusted_keys(&self) -> Vec<PublicKey> {
        self.cluster_entries
            .authorities()
            .iter()
            .map(|authority| authority.key)
            .collect()
    }

    /// Whether the keyring still has a secret that the cluster has retired.
    pub fn has_retired_secret(&self) -> bool {
        self.cluster_entries
            .retired()
            .iter()
            .any(|authority| authority.signer.is_some())
    }

    /// Returns the admins that have started a rotation to a key that this router lacks.
    pub fn admins_with_newer_key(&self) -> impl Iterator<Item = &Record> {
        self.records().filter(|record| {
            let credentials = Credentials::of(record);
            let is_unknown = credentials
                .secrets()
                .next()
                .is_some_and(|ca| self.membership.ledger(ca).is_none());
            is_unknown && self.is_admin(record.name)
        })
    }

    /// Whether this router has the current secret, or has borrowed it.
    pub fn can_sign(&self) -> bool {
        self.cluster_entries
            .authorities()
            .first()
            .is_some_and(|current| self.signer(current).is_some())
    }

    /// The private key of a CA, from the keyring or borrowed.
    pub(super) fn signer<'a>(&'a self, authority: &'a Authority) -> Option<&'a Identity> {
        authority.signer.as_ref().or_else(|| {
            self.borrowed
                .iter()
                .find(|key| *key.signing_key() == authority.key)
        })
    }

    /// Lets this router sign with these secrets until [`Self::return_secrets`], without making it
    /// an admin.
    ///
    /// # Errors
    /// The current secret is not among them.
    pub fn borrow_secrets(&mut self, keyring: Keyring) -> Result<(), WrongSecret> {
        let secrets: Vec<_> = keyring
            .authorities(self.scheme())
            .into_iter()
            .filter_map(|key| key.signer)
            .collect();
        let current = &self.membership.current().ca;
        if !secrets.iter().any(|secret| secret.signing_key() == current) {
            return Err(WrongSecret);
        }
        self.borrowed = secrets;
        Ok(())
    }

    /// Forgets the borrowed secrets.
    pub fn return_secrets(&mut self) {
        self.borrowed = Vec::new();
    }

    /// Replaces the keys, and suspends the peers that none of them admits.
    pub fn set_keyring(&mut self, keyring: Keyring, now: Instant) {
        self.cluster_entries.set_keyring(keyring);
        self.follow_keys(now);
        self.outputs.push_back(Output::KeysChanged);

        // The peers have decisions of the new key, which this router has ignored so far.
        let sessions: Vec<_> = self
            .connections
            .sessions()
            .map(|session| session.peer)
            .collect();
        let admin = sessions.iter().find(|peer| self.is_admin(**peer));
        if let Some(peer) = admin.or(sessions.first()) {
            self.anti_entropy.prefer(*peer, now);
        }
        self.advance(now);
    }

    /// Applies the trusted keys to handshakes, to this router's credentials and to the members.
    pub(super) fn follow_keys(&mut self, now: Instant) {
        let authorities = self.cluster_entries.authorities();
        self.connections
            .connector
            .set_psk(keyring::psk(authorities));
        self.membership.trust(authorities);
        self.publish_credentials(now);

        let skipped_overlap =
            self.cluster_entries.is_inherited() && !self.cluster_entries.had_overlap();
        self.adoption_wait = skipped_overlap.then_some(now + ADOPTION_DELAY);
    }

    /// On an admin, signs the entries that only an earlier key has signed.
    pub(super) fn adopt_entries(&mut self, now: Instant) {
        if self.adoption_wait.is_some_and(|until| until <= now) {
            self.adoption_wait = None;
        }
        if !self.cluster_entries.is_inherited()
            || self.adoption_wait.is_some()
            || self.catch_up.is_waiting()
        {
            return;
        }

        // If the keyring has two keys, the older one signs: a checkpoint by the newer would retire
        // it, and so end a rotation that is still in progress.
        let Some(signer) = self.signers().pop() else {
            return;
        };
        let author = Author::of(&self.own.record);
        self.cluster_entries
            .adopt(&signer, &author, self.membership.unix_time(now));
        self.pass_on_cluster_entries(self.cluster_entries.snapshot(), Source::Local, now);
    }
}
