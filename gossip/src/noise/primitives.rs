//! Adapters that give snow its primitives: ChaCha20-Poly1305, X25519 and BLAKE2s (Noise
//! specification, section 12).
//!
//! snow's default resolver cannot be built without a cipher crate of its own, which would be a
//! second, older copy of `chacha20poly1305`.
//!
//! snow boxes each adapter, and a new key overwrites the old one in place. So no key outlives its
//! use on the heap, given an allocator that wipes freed memory, as the router's does.

use blake2::{Blake2s256, Digest as _};
use chacha20poly1305::{AeadInOut as _, ChaCha20Poly1305, KeyInit as _, Nonce};
use curve25519_dalek::MontgomeryPoint;
use snow::types::{Cipher, Dh, Hash, Random};

use super::TAG;

/// The length of a key, a shared secret or a digest, in bytes.
const LENGTH: usize = 32;

/// ChaCha20-Poly1305 (RFC 8439).
pub(super) struct ChaChaPoly(ChaCha20Poly1305);

impl Default for ChaChaPoly {
    /// Creates the cipher with a placeholder key. `snow` sets the real key before it encrypts.
    fn default() -> Self {
        Self(ChaCha20Poly1305::new(&[0; LENGTH].into()))
    }
}

/// Encodes a Noise nonce: 32 zero bits, then the counter in little endian.
fn nonce(counter: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&counter.to_le_bytes());
    nonce.into()
}

impl Cipher for ChaChaPoly {
    fn name(&self) -> &'static str {
        "ChaChaPoly"
    }

    fn set(&mut self, key: &[u8; LENGTH]) {
        self.0 = ChaCha20Poly1305::new(key.into());
    }

    fn encrypt(&self, counter: u64, associated: &[u8], plaintext: &[u8], out: &mut [u8]) -> usize {
        let (body, rest) = out.split_at_mut(plaintext.len());
        body.copy_from_slice(plaintext);
        let tag = self
            .0
            .encrypt_inout_detached(&nonce(counter), associated, body.into());
        rest[..TAG]
            .copy_from_slice(&tag.expect("a Noise message is far below the cipher's length limit"));
        plaintext.len() + TAG
    }

    fn decrypt(
        &self,
        counter: u64,
        associated: &[u8],
        ciphertext: &[u8],
        out: &mut [u8],
    ) -> Result<usize, snow::Error> {
        let (body, tag) = ciphertext
            .split_last_chunk::<TAG>()
            .ok_or(snow::Error::Decrypt)?;
        let out = out.get_mut(..body.len()).ok_or(snow::Error::Decrypt)?;
        out.copy_from_slice(body);
        self.0
            .decrypt_inout_detached(&nonce(counter), associated, out.into(), tag.into())
            .map_err(|_| snow::Error::Decrypt)?;
        Ok(body.len())
    }
}

/// An X25519 key pair (RFC 7748).
#[derive(Default)]
pub(super) struct X25519 {
    secret: [u8; LENGTH],
    public: [u8; LENGTH],
}

impl X25519 {
    fn derive_public(&mut self) {
        self.public = MontgomeryPoint::mul_base_clamped(self.secret).to_bytes();
    }
}

impl Dh for X25519 {
    fn name(&self) -> &'static str {
        "25519"
    }

    fn pub_len(&self) -> usize {
        LENGTH
    }

    fn priv_len(&self) -> usize {
        LENGTH
    }

    fn set(&mut self, secret: &[u8]) {
        self.secret.copy_from_slice(secret);
        self.derive_public();
    }

    fn generate(&mut self, rng: &mut dyn Random) -> Result<(), snow::Error> {
        rng.try_fill_bytes(&mut self.secret)?;
        self.derive_public();
        Ok(())
    }

    fn pubkey(&self) -> &[u8] {
        &self.public
    }

    fn privkey(&self) -> &[u8] {
        &self.secret
    }

    /// Computes the Diffie-Hellman secret. `snow` passes oversized buffers, so only their first 32
    /// bytes are used.
    fn dh(&self, theirs: &[u8], out: &mut [u8]) -> Result<(), snow::Error> {
        let theirs = MontgomeryPoint(*theirs.first_chunk().ok_or(snow::Error::Dh)?);
        *out.first_chunk_mut().ok_or(snow::Error::Dh)? = theirs.mul_clamped(self.secret).to_bytes();
        Ok(())
    }
}

/// BLAKE2s-256 (RFC 7693).
#[derive(Default)]
pub(super) struct Blake2s(Blake2s256);

impl Hash for Blake2s {
    fn name(&self) -> &'static str {
        "BLAKE2s"
    }

    fn block_len(&self) -> usize {
        64
    }

    fn hash_len(&self) -> usize {
        LENGTH
    }

    fn reset(&mut self) {
        self.0 = Blake2s256::new();
    }

    fn input(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    fn result(&mut self, out: &mut [u8]) {
        out[..LENGTH].copy_from_slice(&self.0.finalize_reset());
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use ring::aead::{self, Aad, CHACHA20_POLY1305, LessSafeKey, UnboundKey};

    use super::*;

    proptest! {
        #[test]
        fn the_cipher_matches_ring_and_rejects_a_flipped_bit(
            (key, counter, flipped) in any::<([u8; LENGTH], u64, usize)>(),
            associated in vec(any::<u8>(), 0..40),
            plaintext in vec(any::<u8>(), 0..1_000),
        ) {
            let ring = LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &key).unwrap());
            let ring_nonce = [&[0; 4][..], &counter.to_le_bytes()].concat();
            let ring_nonce = aead::Nonce::try_assume_unique_for_key(&ring_nonce).unwrap();
            let mut expected = plaintext.clone();
            ring.seal_in_place_append_tag(ring_nonce, Aad::from(&associated), &mut expected)
                .unwrap();

            let mut cipher = ChaChaPoly::default();
            cipher.set(&key);
            let (mut sealed, mut opened) = (vec![0; expected.len()], vec![0; plaintext.len()]);
            prop_assert_eq!(
                cipher.encrypt(counter, &associated, &plaintext, &mut sealed),
                expected.len()
            );
            prop_assert_eq!(&sealed, &expected);
            prop_assert_eq!(
                cipher.decrypt(counter, &associated, &sealed, &mut opened),
                Ok(plaintext.len())
            );
            prop_assert_eq!(&opened, &plaintext);

            sealed[flipped / 8 % expected.len()] ^= 1 << (flipped % 8);
            prop_assert!(
                cipher
                    .decrypt(counter, &associated, &sealed, &mut opened)
                    .is_err()
            );
        }
    }
}
