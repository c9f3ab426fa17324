//! Noise handshakes for gossip sessions and for sleeve, the encrypted datapath.
//!
//! | pattern | used by | messages |
//! |---|---|---|
//! | `XXpsk3` | sessions: neither side knows the other's static key yet | 3 |
//! | `IKpsk2` | sleeve: the initiator knows the responder's static key from its record | 2 |
//!
//! After a session's handshake, a [`Sealer`] encrypts its chunks. All encryption here is done by
//! the `chacha20poly1305` crate (`primitives.rs`).

mod primitives;

use snow::params::{CipherChoice, DHChoice, HashChoice};
use snow::resolvers::CryptoResolver;
use snow::types::{Cipher, Dh, Hash, Random};
use snow::{Builder, HandshakeState};

use crate::identity::{Identity, Psk, Scheme};
pub use crate::session::Sealer;
#[cfg(feature = "sim")]
use crate::simulated;
use primitives::{Blake2s, ChaChaPoly, X25519};

/// The maximum length of a Noise message, in bytes.
pub const MESSAGE_LIMIT: usize = 65_535;
/// The length of the authentication tag, in bytes.
pub const TAG: usize = 16;
/// Upper bound on what a handshake message adds to its payload, in bytes: two keys and two tags
/// take 96.
const HANDSHAKE_OVERHEAD: usize = 128;

/// The Noise handshake pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pattern {
    /// Three messages between two routers that learn each other's keys (`XXpsk3`).
    Session,
    /// The two-message sleeve handshake (`IKpsk2`). The initiator must know the responder's public
    /// key in advance.
    Sleeve {
        /// The responder's public key; `None` on the responder's side.
        remote_key: Option<[u8; 32]>,
    },
}

/// A message failed authentication: it was altered, or the two sides have different secrets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("decryption failed: the message was altered, or the cluster secrets differ")]
pub struct DecryptError;

/// The two keys of a finished handshake, each for one direction.
pub struct SplitKeys {
    /// The key for messages from the initiator.
    pub initiator: [u8; 32],
    /// The key for messages from the responder.
    pub responder: [u8; 32],
}

/// Provides the `snow` crate with the cryptographic primitives of a scheme, and with the
/// handshake's ephemeral key. Both handshake patterns use the same primitives, so the algorithm
/// that `snow` requests is ignored.
struct Resolver {
    scheme: Scheme,
    seed: [u8; 32],
}

/// A one-shot random source that yields the ephemeral key.
struct Once(Option<[u8; 32]>);

impl Random for Once {
    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), snow::Error> {
        let seed = self
            .0
            .take()
            .filter(|seed| seed.len() == bytes.len())
            .ok_or(snow::Error::Input)?;
        bytes.copy_from_slice(&seed);
        Ok(())
    }
}

impl CryptoResolver for Resolver {
    fn resolve_rng(&self) -> Option<Box<dyn Random>> {
        Some(Box::new(Once(Some(self.seed))))
    }

    fn resolve_dh(&self, _: &DHChoice) -> Option<Box<dyn Dh>> {
        match self.scheme {
            Scheme::Real => Some(Box::<X25519>::default()),
            #[cfg(feature = "sim")]
            Scheme::Simulated => Some(Box::<simulated::Exchange>::default()),
        }
    }

    fn resolve_hash(&self, _: &HashChoice) -> Option<Box<dyn Hash>> {
        match self.scheme {
            Scheme::Real => Some(Box::<Blake2s>::default()),
            #[cfg(feature = "sim")]
            Scheme::Simulated => Some(Box::<simulated::Digest>::default()),
        }
    }

    fn resolve_cipher(&self, _: &CipherChoice) -> Option<Box<dyn Cipher>> {
        match self.scheme {
            Scheme::Real => Some(Box::<ChaChaPoly>::default()),
            #[cfg(feature = "sim")]
            Scheme::Simulated => Some(Box::<simulated::Tagged>::default()),
        }
    }
}

/// Derives the public key of a Noise private key.
pub(crate) fn public_key(scheme: Scheme, secret: &[u8; 32]) -> [u8; 32] {
    let resolver = Resolver {
        scheme,
        seed: [0; 32],
    };
    let mut pair = resolver
        .resolve_dh(&DHChoice::Curve25519)
        .expect("every scheme has a key exchange");
    pair.set(secret);
    let mut public = [0; 32];
    public.copy_from_slice(pair.pubkey());
    public
}

/// A handshake in progress. During key rotation it keeps one state per valid pre-shared key, until
/// a message shows which key the peer uses.
pub struct Handshake(Vec<HandshakeState>);

impl Handshake {
    /// Starts a handshake. Both sides must pass the same `prologue`. `seed` becomes the ephemeral
    /// key, so it must be random and never reused.
    pub fn new(
        pattern: Pattern,
        identity: &Identity,
        psk: &Psk,
        prologue: &[u8],
        initiator: bool,
        seed: [u8; 32],
    ) -> Self {
        let (name, psk_position, remote_key) = match pattern {
            Pattern::Session => ("Noise_XXpsk3_25519_ChaChaPoly_BLAKE2s", 3, None),
            Pattern::Sleeve { remote_key } => {
                ("Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s", 2, remote_key)
            }
        };
        let build = |key: &[u8; 32]| {
            let resolver = Resolver {
                scheme: identity.scheme(),
                seed,
            };
            let mut builder = Builder::with_resolver(name.parse()?, Box::new(resolver))
                .local_private_key(identity.noise_secret())?
                .psk(psk_position, key)?
                .prologue(prologue)?;
            if initiator && let Some(key) = &remote_key {
                builder = builder.remote_public_key(key)?;
            }
            if initiator {
                builder.build_initiator()
            } else {
                builder.build_responder()
            }
        };

        let states = psk
            .keys()
            .iter()
            .map(build)
            .collect::<Result<_, snow::Error>>();
        Self(
            states
                .expect("an initiator of IKpsk2 names the responder's key; all lengths are fixed"),
        )
    }

    /// Selects the pre-shared key whose [`Psk::tag`] the peer has sent. If no key has that tag,
    /// falls back to our active key, and the handshake succeeds only if the peer accepts it. `psk`
    /// must be the one passed to `new`, because the states are in the order of its keys.
    pub fn prefer(&mut self, psk: &Psk, tag: u32) {
        if let Some(key) = psk.position(tag).filter(|key| *key < self.0.len()) {
            self.0.swap(0, key);
        }
    }

    /// Writes the next message. The payload may have up to 65,000 bytes.
    pub fn write(&mut self, payload: &[u8]) -> Vec<u8> {
        // All states write the same bytes until the pre-shared key is mixed in. From then on, only
        // the first state, whose message is sent, can continue.
        let (first, others) = self.0.split_at_mut(1);
        let message = write_message(&mut first[0], payload);
        let mut is_viable = vec![true];
        for state in others {
            let alternative = write_message(state, payload);
            is_viable.push(alternative == message);
        }
        self.keep_states(&is_viable);
        message
    }

    /// Reads the peer's next message and returns its payload.
    ///
    /// # Errors
    /// [`DecryptError`]; the handshake must then be abandoned.
    pub fn read(&mut self, message: &[u8]) -> Result<Vec<u8>, DecryptError> {
        let mut first_payload = None;
        let mut is_viable = Vec::new();
        for state in &mut self.0 {
            let payload = read_message(state, message);
            is_viable.push(payload.is_some());
            first_payload = first_payload.or(payload);
        }

        // Fail before dropping any state, so that one always remains.
        let payload = first_payload.ok_or(DecryptError)?;
        self.keep_states(&is_viable);
        Ok(payload)
    }

    /// Drops the states whose pre-shared key a message has ruled out.
    fn keep_states(&mut self, is_viable: &[bool]) {
        for (index, is_viable) in is_viable.iter().enumerate().rev() {
            if !is_viable {
                self.0.remove(index);
            }
        }
    }

    fn state(&self) -> &HandshakeState {
        self.0
            .first()
            .expect("at least one handshake state always remains")
    }

    /// The peer's static public key, once it is known.
    pub fn remote_key(&self) -> Option<[u8; 32]> {
        self.state()
            .get_remote_static()
            .and_then(|key| key.try_into().ok())
    }

    /// Finishes a session handshake. Returns the cipher and the session ID, which is the same on
    /// both sides.
    ///
    /// # Panics
    /// If the handshake is incomplete.
    pub fn finish(self) -> (Sealer, u64) {
        let mut head = [0; 8];
        head.copy_from_slice(&self.state().get_handshake_hash()[..8]);
        let transport = self
            .0
            .into_iter()
            .next()
            .map(HandshakeState::into_transport_mode);
        let transport = transport
            .and_then(Result::ok)
            .expect("the handshake is complete");
        (Sealer(Box::new(transport)), u64::from_be_bytes(head))
    }

    /// Finishes a complete handshake and returns its raw keys, for a caller that does its own
    /// encryption.
    pub fn split(mut self) -> SplitKeys {
        let (initiator, responder) = self.0[0].dangerously_get_raw_split();
        SplitKeys {
            initiator,
            responder,
        }
    }
}

fn write_message(state: &mut HandshakeState, payload: &[u8]) -> Vec<u8> {
    let mut message = vec![0; payload.len() + HANDSHAKE_OVERHEAD];
    let length = state
        .write_message(payload, &mut message)
        .expect("this side writes next and the payload fits");
    message.truncate(length);
    message
}

fn read_message(state: &mut HandshakeState, message: &[u8]) -> Option<Vec<u8>> {
    let mut payload = vec![0; message.len()];
    let length = state.read_message(message, &mut payload).ok()?;
    payload.truncate(length);
    Some(payload)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin(identity: &Identity, psk: &Psk, pattern: Pattern, initiator: bool) -> Handshake {
        Handshake::new(
            pattern,
            identity,
            psk,
            b"hellos",
            initiator,
            [3 + u8::from(initiator); 32],
        )
    }

    fn pair(left: &Psk, right: &Psk) -> (Handshake, Handshake) {
        let (one, two) = (
            Identity::from_secret([1; 32]),
            Identity::from_secret([2; 32]),
        );
        (
            begin(&one, left, Pattern::Session, true),
            begin(&two, right, Pattern::Session, false),
        )
    }

    #[test]
    fn both_ends_learn_the_other_key_and_one_session_number() {
        let (mut one, mut two) = pair(&Psk::open(), &Psk::open());
        two.read(&one.write(b"")).unwrap();
        one.read(&two.write(b"")).unwrap();
        assert_eq!(two.read(&one.write(b"I am one")).unwrap(), b"I am one");
        assert_eq!(
            two.remote_key(),
            Some(*Identity::from_secret([1; 32]).noise_key())
        );
        assert_eq!(
            one.remote_key(),
            Some(*Identity::from_secret([2; 32]).noise_key())
        );
        let ((mut one, left), (mut two, right)) = (one.finish(), two.finish());
        assert_eq!(left, right);
        let mut record = Vec::new();
        one.seal(b"sealed", &mut record);
        assert_eq!(two.open(&record[2..]).unwrap(), b"sealed");
        assert_eq!(
            two.open(&record[2..]),
            Err(DecryptError),
            "a replayed record does not open"
        );
        one.seal(b"back to sender", &mut record);
        assert_eq!(
            one.open(&record[24..]),
            Err(DecryptError),
            "a reflected record does not open"
        );
    }

    /// The expected values come from an independent Noise implementation, Python's `noiseprotocol`.
    /// The session ID is a prefix of the handshake hash, so it covers every byte of the handshake.
    /// The second chunk follows a rekey.
    #[test]
    fn a_session_matches_a_known_transcript() {
        let psk = Psk::derive("secret");
        let (mut one, mut two) = pair(&psk, &psk);
        two.read(&one.write(b"")).unwrap();
        one.read(&two.write(b"")).unwrap();
        two.read(&one.write(b"I am one")).unwrap();
        let ((mut one, id), (mut two, _)) = (one.finish(), two.finish());
        assert_eq!(id, 0xe950_8b27_8ed2_030f);
        for (plain, expected) in [
            ("first", "00158033b7a44d4f672d5b02d6ebb551f22943a9cb1e54"),
            ("second", "00166c19ccfd998c0e6f278143f78613fa400c2683d5630d"),
        ] {
            let mut chunk = Vec::new();
            one.seal(plain.as_bytes(), &mut chunk);
            assert_eq!(hex::encode(&chunk), expected);
            assert_eq!(two.open(&chunk[2..]).unwrap(), plain.as_bytes());
        }
    }

    #[test]
    fn while_a_secret_is_changed_old_and_new_routers_understand_each_other() {
        let [old, new, none] = [Psk::derive("old"), Psk::derive("new"), Psk::open()];
        let changing = new.clone().accepting(old.clone());
        for (left, right, understood) in [
            (&old, &changing, true),
            (&new, &changing, true),
            (&none, &changing, false),
            (&changing, &old, false),
        ] {
            let (mut one, mut two) = pair(left, right);
            two.read(&one.write(b"")).unwrap();
            one.read(&two.write(b"")).unwrap();
            assert_eq!(
                two.read(&one.write(b"")).is_ok(),
                understood,
                "{left:?} {right:?}"
            );
        }
        let (one, two) = (
            Identity::from_secret([1; 32]),
            Identity::from_secret([2; 32]),
        );
        for (left, right) in [
            (&old, &changing),
            (&changing, &old),
            (&changing, &new),
            (&new, &changing),
        ] {
            let towards = Pattern::Sleeve {
                remote_key: Some(*two.noise_key()),
            };
            let (mut initiator, mut responder) = (
                begin(&one, left, towards, true),
                begin(&two, right, Pattern::Sleeve { remote_key: None }, false),
            );
            responder.read(&initiator.write(b"")).unwrap();
            responder.prefer(right, left.tag());
            initiator.read(&responder.write(b"")).unwrap();
            assert_eq!(initiator.split().initiator, responder.split().initiator);
        }
    }

    #[test]
    fn a_sleeve_handshake_gives_both_ends_the_same_two_keys() {
        for make in [Identity::from_secret, Identity::simulated] {
            let (one, two) = (make([1; 32]), make([2; 32]));
            let towards = Pattern::Sleeve {
                remote_key: Some(*two.noise_key()),
            };
            let mut initiator = begin(&one, &Psk::open(), towards, true);
            let mut responder = begin(
                &two,
                &Psk::open(),
                Pattern::Sleeve { remote_key: None },
                false,
            );
            assert_eq!(
                responder.read(&initiator.write(b"first")).unwrap(),
                b"first"
            );
            assert_eq!(responder.remote_key(), Some(*one.noise_key()));
            assert_eq!(
                initiator.read(&responder.write(b"second")).unwrap(),
                b"second"
            );
            let (left, right) = (initiator.split(), responder.split());
            assert_eq!(
                (left.initiator, left.responder),
                (right.initiator, right.responder)
            );
            assert_ne!(left.initiator, left.responder);
        }
    }

    #[test]
    fn a_simulated_identity_does_not_understand_a_real_one() {
        let mut simulated = begin(
            &Identity::simulated([1; 32]),
            &Psk::open(),
            Pattern::Session,
            true,
        );
        let mut same = begin(
            &Identity::simulated([2; 32]),
            &Psk::open(),
            Pattern::Session,
            false,
        );
        let mut real = begin(
            &Identity::from_secret([2; 32]),
            &Psk::open(),
            Pattern::Session,
            false,
        );
        let first = simulated.write(b"");
        assert_eq!(real.read(&first), Err(DecryptError));
        same.read(&first).unwrap();
        simulated.read(&same.write(b"")).unwrap();
        assert_eq!(
            same.read(&simulated.write(b"I am one")).unwrap(),
            b"I am one"
        );
    }

    #[test]
    fn different_secrets_fail_at_the_last_message() {
        let (mut one, mut two) = pair(&Psk::open(), &Psk::derive("other"));
        two.read(&one.write(b"")).unwrap();
        one.read(&two.write(b"")).unwrap();
        assert_eq!(two.read(&one.write(b"I am one")), Err(DecryptError));
    }
}
