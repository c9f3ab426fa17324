//! Insecure stand-ins for the cryptographic primitives (feature `sim`), at a thousandth of the
//! cost.
//!
//! They keep the properties that the mesh relies on: both sides of a handshake derive the same
//! keys, other pairs derive different ones, altered or replayed messages fail authentication, and a
//! signature matches one key and one message. The public keys reveal everything. Only
//! `Identity::simulated` uses them, and it cannot talk to real identities.

use snow::types::{Cipher, Dh, Hash, Random};

use crate::identity::SIGNATURE;

/// A fast, non-cryptographic 256-bit hash.
#[derive(Clone, Copy)]
pub(crate) struct Mixer([u64; 4]);

impl Default for Mixer {
    fn default() -> Self {
        Self([
            0x243f_6a88_85a3_08d3,
            0x1319_8a2e_0370_7344,
            0xa409_3822_299f_31d0,
            0x082e_fa98_ec4e_6c89,
        ])
    }
}

impl Mixer {
    fn word(&mut self, word: u64) {
        let [a, b, c, d] = self.0;
        let mixed = (a ^ word)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .rotate_left(29);
        self.0 = [
            b ^ mixed,
            c.wrapping_add(mixed),
            d.rotate_left(17) ^ a,
            mixed ^ (mixed >> 31),
        ];
    }

    pub(crate) fn with(mut self, bytes: &[u8]) -> Self {
        let (words, rest) = bytes.as_chunks::<8>();
        for word in words {
            self.word(u64::from_le_bytes(*word));
        }
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        self.word(u64::from_le_bytes(last));
        self.word(bytes.len() as u64);
        self
    }

    pub(crate) fn finish(mut self) -> [u8; 32] {
        for round in 0..4 {
            self.word(round);
        }
        let mut out = [0; 32];
        for (chunk, word) in out.as_chunks_mut::<8>().0.iter_mut().zip(self.0) {
            *chunk = word.to_le_bytes();
        }
        out
    }
}

/// The signature of a simulated identity.
pub(crate) fn sign(key: &[u8; 32], bytes: &[u8]) -> [u8; SIGNATURE] {
    let mut signature = [0; SIGNATURE];
    signature[..32].copy_from_slice(&Mixer::default().with(key).with(bytes).finish());
    signature
}

/// Stands in for X25519: the shared secret is a hash of both public keys.
#[derive(Default)]
pub(crate) struct Exchange {
    secret: [u8; 32],
    public: [u8; 32],
}

impl Dh for Exchange {
    fn name(&self) -> &'static str {
        "25519"
    }

    fn pub_len(&self) -> usize {
        32
    }

    fn priv_len(&self) -> usize {
        32
    }

    fn set(&mut self, secret: &[u8]) {
        self.secret.copy_from_slice(secret);
        self.public = Mixer::default().with(secret).finish();
    }

    fn generate(&mut self, rng: &mut dyn Random) -> Result<(), snow::Error> {
        let mut secret = [0; 32];
        rng.try_fill_bytes(&mut secret)?;
        self.set(&secret);
        Ok(())
    }

    fn pubkey(&self) -> &[u8] {
        &self.public
    }

    fn privkey(&self) -> &[u8] {
        &self.secret
    }

    fn dh(&self, theirs: &[u8], out: &mut [u8]) -> Result<(), snow::Error> {
        let theirs = theirs.get(..32).ok_or(snow::Error::Dh)?;
        let ours = &self.public[..];
        let (low, high) = if theirs < ours {
            (theirs, ours)
        } else {
            (ours, theirs)
        };
        let shared = Mixer::default().with(low).with(high).finish();
        out.get_mut(..32)
            .ok_or(snow::Error::Dh)?
            .copy_from_slice(&shared);
        Ok(())
    }
}

/// Stands in for BLAKE2s.
#[derive(Default)]
pub(crate) struct Digest(Mixer);

impl Hash for Digest {
    fn name(&self) -> &'static str {
        "BLAKE2s"
    }

    fn block_len(&self) -> usize {
        64
    }

    fn hash_len(&self) -> usize {
        32
    }

    fn reset(&mut self) {
        self.0 = Mixer::default();
    }

    fn input(&mut self, data: &[u8]) {
        self.0 = self.0.with(data);
    }

    fn result(&mut self, out: &mut [u8]) {
        out[..32].copy_from_slice(&self.0.finish());
    }
}

/// Stands in for ChaCha20-Poly1305: the payload stays plaintext, and the tag is a hash.
#[derive(Default)]
pub(crate) struct Tagged([u8; 32]);

impl Tagged {
    fn tag(&self, nonce: u64, authtext: &[u8], text: &[u8]) -> [u8; 32] {
        Mixer::default()
            .with(&self.0)
            .with(&nonce.to_le_bytes())
            .with(authtext)
            .with(text)
            .finish()
    }
}

impl Cipher for Tagged {
    fn name(&self) -> &'static str {
        "ChaChaPoly"
    }

    fn set(&mut self, key: &[u8; 32]) {
        self.0 = *key;
    }

    /// The default rekey encrypts zeros, which would yield an all-zero key with this cipher.
    fn rekey(&mut self) {
        self.0 = Mixer::default().with(&self.0).finish();
    }

    fn encrypt(&self, nonce: u64, authtext: &[u8], plaintext: &[u8], out: &mut [u8]) -> usize {
        let (text, rest) = out.split_at_mut(plaintext.len());
        text.copy_from_slice(plaintext);
        rest[..16].copy_from_slice(&self.tag(nonce, authtext, plaintext)[..16]);
        plaintext.len() + 16
    }

    fn decrypt(
        &self,
        nonce: u64,
        authtext: &[u8],
        ciphertext: &[u8],
        out: &mut [u8],
    ) -> Result<usize, snow::Error> {
        let length = ciphertext
            .len()
            .checked_sub(16)
            .ok_or(snow::Error::Decrypt)?;
        let (text, tag) = ciphertext.split_at(length);
        if self.tag(nonce, authtext, text)[..16] != *tag {
            return Err(snow::Error::Decrypt);
        }
        out[..length].copy_from_slice(text);
        Ok(length)
    }
}
