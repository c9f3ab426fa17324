//! Key material: the router's own keys, the cluster's pre-shared key, and the source of randomness.
//!
//! `Debug` never prints a secret. Keys and randomness are passed into the state machines, which
//! make no system calls.

use std::fmt;
use std::sync::Arc;

use blake2::{Blake2s256, Digest};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};

use crate::noise;
use crate::peer::PeerName;

/// The length of a signature, in bytes.
pub(crate) const SIGNATURE: usize = 64;

/// The cryptographic primitives of an identity. The two schemes do not interoperate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scheme {
    /// Ed25519, X25519, ChaCha20-Poly1305, BLAKE2s.
    Real,
    /// Cheap, insecure hashes, so that one process can simulate a thousand routers.
    #[cfg(feature = "sim")]
    Simulated,
}

impl Scheme {
    /// Derives the keys of this scheme from 32 secret bytes.
    pub(crate) fn identity(self, secret: [u8; 32]) -> Identity {
        match self {
            Self::Real => Identity::from_secret(secret),
            #[cfg(feature = "sim")]
            Self::Simulated => Identity::simulated(secret),
        }
    }

    /// Verifies a signature over `bytes` with the public `key`.
    pub(crate) fn verify(self, key: &[u8; 32], bytes: &[u8], signature: &[u8]) -> bool {
        match self {
            Self::Real => UnparsedPublicKey::new(&ED25519, key)
                .verify(bytes, signature)
                .is_ok(),
            #[cfg(feature = "sim")]
            Self::Simulated => crate::simulated::sign(key, bytes) == signature,
        }
    }
}

/// The keys of one router, all derived from 32 secret bytes that it keeps on disk.
#[derive(Clone)]
pub struct Identity {
    secret: [u8; 32],
    scheme: Scheme,
    signer: Option<Arc<Ed25519KeyPair>>,
    signing_key: [u8; 32],
    noise_secret: [u8; 32],
    noise_key: [u8; 32],
}

impl Identity {
    /// Derives the signing key (Ed25519) and the key for encrypted sessions (X25519).
    pub fn from_secret(secret: [u8; 32]) -> Self {
        let signer = Ed25519KeyPair::from_seed_unchecked(&derive(&secret, b"weft signing key"))
            .expect("any 32-byte value is a valid Ed25519 seed");
        let mut signing_key = [0; 32];
        signing_key.copy_from_slice(signer.public_key().as_ref());
        Self::assemble(secret, Scheme::Real, Some(Arc::new(signer)), signing_key)
    }

    /// Creates an identity for simulations, with cheap and insecure handshakes and signatures.
    ///
    /// It interoperates only with other simulated identities.
    #[cfg(feature = "sim")]
    pub fn simulated(secret: [u8; 32]) -> Self {
        let signing_key = derive(&secret, b"simulated signing key");
        Self::assemble(secret, Scheme::Simulated, None, signing_key)
    }

    fn assemble(
        secret: [u8; 32],
        scheme: Scheme,
        signer: Option<Arc<Ed25519KeyPair>>,
        signing_key: [u8; 32],
    ) -> Self {
        let noise_secret = derive(&secret, b"weft noise key");
        let noise_key = noise::public_key(scheme, &noise_secret);
        Self {
            secret,
            scheme,
            signer,
            signing_key,
            noise_secret,
            noise_key,
        }
    }

    /// The 32-byte secret from which all keys are derived. The caller persists it.
    pub fn secret(&self) -> &[u8; 32] {
        &self.secret
    }

    /// The public key that verifies this router's signatures.
    pub fn signing_key(&self) -> &[u8; 32] {
        &self.signing_key
    }

    /// The public key that identifies this router in Noise handshakes.
    pub fn noise_key(&self) -> &[u8; 32] {
        &self.noise_key
    }

    /// The peer name, derived from the signing key.
    pub fn name(&self) -> PeerName {
        PeerName::of_key(&self.signing_key)
    }

    /// Derives a key for the purpose that `context` names. It is the same after a restart.
    pub fn subkey(&self, context: &[u8]) -> [u8; 32] {
        derive(&self.secret, context)
    }

    pub(crate) fn noise_secret(&self) -> &[u8; 32] {
        &self.noise_secret
    }

    pub(crate) fn scheme(&self) -> Scheme {
        self.scheme
    }

    pub(crate) fn sign(&self, bytes: &[u8]) -> Vec<u8> {
        match &self.signer {
            Some(signer) => signer.sign(bytes).as_ref().to_vec(),
            #[cfg(feature = "sim")]
            None => crate::simulated::sign(&self.signing_key, bytes).to_vec(),
            #[cfg(not(feature = "sim"))]
            None => Vec::new(), // every identity has a signer unless it is simulated
        }
    }
}

fn derive(secret: &[u8; 32], label: &[u8]) -> [u8; 32] {
    Blake2s256::new()
        .chain_update(label)
        .chain_update(secret)
        .finalize()
        .into()
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({})", self.name())
    }
}

/// The pre-shared key (PSK) of a cluster. During key rotation, further keys are accepted besides
/// the active one.
#[derive(Clone, PartialEq, Eq)]
pub struct Psk(Vec<[u8; 32]>);

impl Psk {
    /// Derives the key from bytes with high entropy. The mesh passes the CA's public key
    /// (`keyring.rs`), so the PSK keeps strangers out but does not prove membership. The derivation
    /// is a plain hash and does not slow down brute force.
    pub fn derive(secret: impl AsRef<[u8]>) -> Self {
        let hash = Blake2s256::new()
            .chain_update(b"weft cluster secret")
            .chain_update(secret);
        Self(vec![hash.finalize().into()])
    }

    /// The key of a cluster without a secret: sessions are encrypted, but any router may join.
    pub fn open() -> Self {
        Self(vec![[0; 32]])
    }

    /// Adds the keys of `other` as accepted keys, for key rotation. The active key does not change.
    #[must_use]
    pub fn accepting(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self
    }

    /// Returns whether routers without a secret are accepted.
    pub fn is_open(&self) -> bool {
        self.0.contains(&[0; 32])
    }

    /// Returns whether several keys are valid, as during key rotation.
    pub fn is_rotating(&self) -> bool {
        self.0.len() > 1
    }

    /// Returns the same keys, rotated so that the key at this offset is the active one.
    pub(crate) fn rotated(&self, offset: usize) -> Self {
        let mut keys = self.0.clone();
        keys.rotate_left(offset % self.0.len().max(1));
        Self(keys)
    }

    pub(crate) fn keys(&self) -> &[[u8; 32]] {
        &self.0
    }

    /// Derives a key for the purpose that `context` names from each valid key, starting with the
    /// active one.
    pub fn subkeys(&self, context: &[u8]) -> Vec<[u8; 32]> {
        self.0.iter().map(|key| derive(key, context)).collect()
    }

    /// A short hash of the active pre-shared key, which lets a peer select the same key.
    pub fn tag(&self) -> u32 {
        self.0.first().map_or(0, tag)
    }

    /// The index of the pre-shared key that has the given tag (see [`Self::tag`]).
    pub(crate) fn position(&self, wanted: u32) -> Option<usize> {
        self.0.iter().position(|key| tag(key) == wanted)
    }
}

fn tag(key: &[u8; 32]) -> u32 {
    let [a, b, c, d, ..] = derive(key, b"weft secret tag");
    u32::from_be_bytes([a, b, c, d])
}

impl fmt::Debug for Psk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_open() {
            "Psk(open)"
        } else {
            "Psk(secret)"
        })
    }
}

/// The source of random bytes: the operating system in production, a seeded generator in
/// simulations.
///
/// Every ephemeral key is drawn directly from it. No generator state is kept in production, so a
/// memory dump of the process does not reveal earlier keys.
pub struct Entropy(Box<Fill>);

type Fill = dyn FnMut(&mut [u8]) + Send;

impl Entropy {
    /// Creates a source from a function that fills a buffer with random bytes.
    pub fn new(fill: impl FnMut(&mut [u8]) + Send + 'static) -> Self {
        Self(Box::new(fill))
    }

    /// Creates a deterministic source, for simulations and tests.
    pub fn seeded(seed: u64) -> Self {
        let mut generator = StdRng::seed_from_u64(seed);
        Self::new(move |bytes| generator.fill_bytes(bytes))
    }

    /// Returns `N` random bytes.
    pub fn bytes<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        (self.0)(&mut bytes);
        bytes
    }

    /// Returns a random number in [0, 1).
    pub(crate) fn fraction(&mut self) -> f64 {
        f64::from(u32::from_le_bytes(self.bytes())) / (f64::from(u32::MAX) + 1.0)
    }

    /// Picks a random element; `None` if `values` is empty.
    pub(crate) fn pick<T: Copy>(&mut self, values: &[T]) -> Option<T> {
        let drawn = u64::from_le_bytes(self.bytes());
        let index = drawn.checked_rem(values.len() as u64)?;
        values.get(usize::try_from(index).ok()?).copied()
    }
}

impl fmt::Debug for Entropy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Entropy(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_a_router_follow_from_its_secret_and_differ_from_each_other() {
        let (one, again) = (
            Identity::from_secret([7; 32]),
            Identity::from_secret([7; 32]),
        );
        assert_eq!(
            (one.signing_key(), one.noise_key()),
            (again.signing_key(), again.noise_key())
        );
        assert_ne!(one.signing_key(), one.noise_key());
        assert_ne!(one.name(), Identity::from_secret([8; 32]).name());
        assert!(!format!("{one:?}").contains("7, 7"));
    }

    #[test]
    fn only_the_owner_of_a_key_signs_for_it() {
        for make in [Identity::from_secret, Identity::simulated] {
            let (one, two) = (make([1; 32]), make([2; 32]));
            let signature = one.sign(b"words");
            assert_eq!(signature.len(), SIGNATURE);
            assert!(one.scheme().verify(one.signing_key(), b"words", &signature));
            assert!(!one.scheme().verify(two.signing_key(), b"words", &signature));
            assert!(
                !one.scheme()
                    .verify(one.signing_key(), b"swords", &signature)
            );
        }
    }

    #[test]
    fn a_cluster_secret_gives_one_key_that_does_not_print_itself() {
        let key = Psk::derive("a secret");
        assert_eq!(key, Psk::derive("a secret"));
        assert_ne!(key, Psk::derive("another secret"));
        assert!(!key.is_open() && Psk::open().is_open());
        assert_eq!(format!("{key:?}"), "Psk(secret)");
    }

    #[test]
    fn the_key_in_use_is_found_among_those_that_are_valid() {
        let [old, new, none] = [Psk::derive("old"), Psk::derive("new"), Psk::open()];
        let both = new.clone().accepting(old.clone());
        assert_eq!(
            (both.position(old.tag()), both.position(new.tag())),
            (Some(1), Some(0))
        );
        assert_eq!(
            (both.position(none.tag()), old.position(both.tag())),
            (None, None)
        );
        assert_eq!(both.rotated(1), old.accepting(new.clone()));
        assert!(new.accepting(none).is_open());
    }

    #[test]
    fn seeded_entropy_repeats_itself_and_picks_from_all_values() {
        let (mut one, mut two) = (Entropy::seeded(3), Entropy::seeded(3));
        assert_eq!(one.bytes::<32>(), two.bytes::<32>());
        let drawn: std::collections::BTreeSet<_> =
            (0..100).filter_map(|_| one.pick(&[1, 2, 3])).collect();
        assert_eq!(drawn, [1, 2, 3].into());
        assert_eq!(one.pick::<u8>(&[]), None);
        assert!((0..100).all(|_| (0.0..1.0).contains(&one.fraction())));
    }
}
