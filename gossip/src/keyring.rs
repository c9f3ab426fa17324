//! The keys of a cluster. The cluster secret is the private key of its CA, which signs tokens,
//! decisions about members and cluster entries. An admin has the secret, and a member only the
//! public key.

use std::fmt;

use crate::identity::{Identity, Psk, Scheme};

/// The most CA keys that are trusted at once: the old and the new one of a rotation.
pub(crate) const ROTATION_KEYS: usize = 2;

/// A public signing key.
pub type PublicKey = [u8; 32];

/// What a router has of one CA key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ClusterKey {
    /// The cluster secret.
    Secret([u8; 32]),
    /// Only the public key.
    Public(PublicKey),
}

impl ClusterKey {
    /// The key of a cluster without a secret. Every router has it, so every router is an admin.
    pub const OPEN: Self = Self::Secret([0; 32]);

    /// Returns the CA's public key.
    pub fn public_key(self) -> PublicKey {
        Authority::new(Scheme::Real, self).key
    }
}

impl fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Secret(_) => f.write_str("Secret(..)"),
            Self::Public(_) => f.write_str("Public(..)"),
        }
    }
}

/// The keys with which a router is configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keyring {
    /// The key in use.
    pub current: ClusterKey,
    /// The key that a rotation replaces. It is accepted until an admin drops it and signs the
    /// cluster entries with the new key alone, which retires it on all routers (`mesh/keys.rs`).
    pub previous: Option<ClusterKey>,
}

impl Keyring {
    /// The keyring of a cluster without a secret.
    pub const OPEN: Self = Self::new(ClusterKey::OPEN);

    /// Creates a keyring with one key.
    pub const fn new(current: ClusterKey) -> Self {
        Self {
            current,
            previous: None,
        }
    }

    /// Returns the keys, the current one first.
    pub fn keys(self) -> impl Iterator<Item = ClusterKey> {
        [self.current].into_iter().chain(self.previous)
    }

    pub(crate) fn authorities(self, scheme: Scheme) -> Vec<Authority> {
        self.keys().map(|key| Authority::new(scheme, key)).collect()
    }
}

/// A CA key that a router trusts.
#[derive(Clone, Debug)]
pub(crate) struct Authority {
    pub(crate) key: PublicKey,
    /// The private key; `None` on a member.
    pub(crate) signer: Option<Identity>,
}

impl Authority {
    pub(crate) fn new(scheme: Scheme, key: ClusterKey) -> Self {
        match key {
            ClusterKey::Public(key) => Self { key, signer: None },
            ClusterKey::Secret(secret) => {
                let signer = scheme.identity(secret);
                Self {
                    key: *signer.signing_key(),
                    signer: Some(signer),
                }
            }
        }
    }

    /// Derives the pre-shared key from the public key, which is all that a member has.
    ///
    /// The public key travels only in tokens and encrypted sessions, so this keeps strangers from
    /// completing a handshake.
    fn psk(&self) -> Psk {
        let secret = self
            .signer
            .as_ref()
            .map(|signer| ClusterKey::Secret(*signer.secret()));
        if secret == Some(ClusterKey::OPEN) {
            Psk::open()
        } else {
            Psk::derive(self.key)
        }
    }
}

/// Returns the pre-shared keys of a router that trusts these CA keys.
pub(crate) fn psk(authorities: &[Authority]) -> Psk {
    authorities
        .iter()
        .map(Authority::psk)
        .reduce(Psk::accepting)
        .expect("a keyring has a key")
}
