//! The cipher suites: how the body of a datagram is encrypted and authenticated.
//!
//! Both come from `ring`. AES-256-GCM costs a quarter of ChaCha20-Poly1305, but only where both processors have it in
//! hardware, so the two ends choose in their handshake.
//!
//! The nonce is the datagram's counter, big-endian, behind four zero bytes. A key is used in one direction by one
//! sender, so a counter that never repeats is a nonce that never repeats (`keys.rs`).

use super::Refusal;
use ring::aead::{AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use std::sync::Arc;

/// Bytes of the authentication tag.
pub const TAG: usize = 16;

/// The key of one direction: 256 bits for every suite. It has a place of its own in memory, so that moving what contains it
/// leaves no copy behind; what is released is wiped (`io::WipedMemory`).
pub type Key = Box<[u8; 32]>;

/// How datagrams are encrypted; the numbers travel in the handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
#[repr(u8)]
pub enum Suite {
    /// ChaCha20-Poly1305 (RFC 8439).
    #[serde(rename = "chacha20-poly1305")]
    ChaCha = 1,
    /// AES-256-GCM.
    #[serde(rename = "aes-256-gcm")]
    Aes = 2,
}

impl Suite {
    /// The suite with this number.
    pub fn from_number(number: u8) -> Option<Self> {
        match number {
            1 => Some(Self::ChaCha),
            2 => Some(Self::Aes),
            _ => None,
        }
    }
}

/// The suites that one end accepts, as a set of bits (bit *n* is suite number *n*).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Suites(u8);

impl Suites {
    /// What a router accepts: AES only where its processor has it in hardware.
    pub fn accepted(hardware_aes: bool) -> Self {
        let aes = if hardware_aes { 1 << Suite::Aes as u8 } else { 0 };
        Self(1 << Suite::ChaCha as u8 | aes)
    }

    /// The set with these bits; suites that this router does not know may be among them.
    pub fn from_bits(bits: u8) -> Self {
        Self(bits)
    }

    /// The set as bits.
    pub fn bits(self) -> u8 {
        self.0
    }

    /// Whether the suite is in the set.
    pub fn contains(self, suite: Suite) -> bool {
        self.0 & (1 << suite as u8) != 0
    }

    /// The cheapest suite that both ends accept.
    pub fn common(self, other: Self) -> Option<Suite> {
        [Suite::Aes, Suite::ChaCha].into_iter().find(|suite| self.contains(*suite) && other.contains(*suite))
    }
}

/// Encrypts or decrypts the datagrams of one direction, in place. It has a place of its own, too; copies share it.
#[derive(Clone)]
pub struct Cipher(Arc<LessSafeKey>);

impl Cipher {
    /// Takes the key.
    pub fn new(suite: Suite, key: &[u8; 32]) -> Self {
        let algorithm = match suite {
            Suite::Aes => &AES_256_GCM,
            Suite::ChaCha => &CHACHA20_POLY1305,
        };
        let key = UnboundKey::new(algorithm, key).expect("both algorithms take 32 bytes");
        Self(Arc::new(LessSafeKey::new(key)))
    }

    /// Encrypts `body`, whose last [`TAG`] bytes get the tag over the others and `header`.
    pub fn seal(&self, counter: u64, header: &[u8], body: &mut [u8]) {
        let (plain, room) = body.split_at_mut(body.len() - TAG);
        let tag = self.0.seal_in_place_separate_tag(nonce(counter), Aad::from(header), plain);
        room.copy_from_slice(tag.expect("a datagram is far below the limit of either cipher").as_ref());
    }

    /// Checks and decrypts `body`, whose last bytes are the tag. Returns the others.
    ///
    /// # Errors
    /// When it is too short or not authentic; what `body` holds then means nothing.
    pub fn open<'a>(&self, counter: u64, header: &[u8], body: &'a mut [u8]) -> Result<&'a [u8], Refusal> {
        let refusal = if body.len() < TAG { Refusal::Truncated } else { Refusal::Forged };
        Ok(self.0.open_in_place(nonce(counter), Aad::from(header), body).map_err(|_| refusal)?)
    }
}

fn nonce(counter: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

#[cfg(test)]
mod tests {
    use super::*;
    use chacha20poly1305::{AeadInOut as _, ChaCha20Poly1305, KeyInit as _};
    use proptest::prelude::*;

    proptest! {
        /// The `chacha20poly1305` crate is the other implementation.
        #[test]
        fn chacha_is_what_another_implementation_makes_of_it(
            key: [u8; 32], counter: u64, header: [u8; 13], body in proptest::collection::vec(any::<u8>(), 0..2000),
        ) {
            let (ours, mut one, mut two) = (Cipher::new(Suite::ChaCha, &key), [&body[..], &[0; TAG]].concat(), body.clone());
            ours.seal(counter, &header, &mut one);
            let mut nonce = [0; 12];
            nonce[4..].copy_from_slice(&counter.to_be_bytes());
            let theirs = ChaCha20Poly1305::new(&key.into());
            let other = theirs.encrypt_inout_detached(&nonce.into(), &header, (&mut two[..]).into()).unwrap();
            prop_assert_eq!(&one, &[&two[..], &other[..]].concat());
            prop_assert_eq!(ours.open(counter, &header, &mut one), Ok(&body[..]));
        }

        #[test]
        fn any_flipped_bit_is_seen(
            key: [u8; 32], counter: u64, body in proptest::collection::vec(any::<u8>(), 1..200),
            at: prop::sample::Index, bit in 0_u8..8, aes: bool,
        ) {
            let cipher = Cipher::new(if aes { Suite::Aes } else { Suite::ChaCha }, &key);
            let mut packet = [vec![7; 13], body, vec![0; TAG]].concat();
            let (header, sealed) = packet.split_at_mut(13);
            cipher.seal(counter, header, sealed);
            let at = at.index(packet.len());
            packet[at] ^= 1 << bit;
            let (header, sealed) = packet.split_at_mut(13);
            prop_assert_eq!(cipher.open(counter, header, sealed), Err(Refusal::Forged));
        }
    }

    #[test]
    fn the_cheapest_common_suite_is_chosen() {
        let (with, without) = (Suites::accepted(true), Suites::accepted(false));
        assert_eq!(with.common(with), Some(Suite::Aes));
        assert_eq!(with.common(without), Some(Suite::ChaCha));
        assert_eq!(without.common(with), Some(Suite::ChaCha));
        assert_eq!(with.common(Suites::from_bits(1 << 5)), None);
    }
}
