//! The wire format of the three handshake messages. All integers are big-endian. `2│1` is one byte
//! with the version and the kind (`packet.rs`). The other numbers are sizes in bytes.
//!
//! ```text
//! initiation, 158 bytes
//!   2│1 · sender index 4 · Noise message 121 · mac1 16 · mac2 16
//!   Noise payload: incarnation 8 · boot ID 8 · tag of the secret in use 4 · counter 4 · suites 1
//!
//! response, 90 bytes
//!   2│2 · sender index 4 · receiver index 4 · Noise message 49 · mac1 16 · mac2 16
//!   Noise payload: suite 1
//!
//! cookie, 61 bytes
//!   2│3 · receiver index 4 · nonce 24 · encrypted cookie 32
//! ```
//!
//! A later version may append an extension to either payload: protobuf fields, up to a message size
//! of [`LONGEST`]. It is encrypted and authenticated with the rest, and skipped by a router that
//! does not know it. So a feature is used only if the initiation offers it and the response
//! confirms it. A response must never be longer than its initiation, or a forged source address
//! would amplify traffic.
//!
//! The sender index is the key index that the other end must put in its data datagrams. `mac1`
//! proves that the sender knows the cluster secret and the receiver's public key. `mac2` proves
//! that the sender has received a cookie at its source address.

use crate::packet::Kind;
use crate::suite::Suites;
use std::collections::VecDeque;

use blake2::{
    Blake2s256, Blake2sMac, Digest as _,
    digest::{KeyInit, Mac as _, consts::U16},
};
use weft_gossip::{BootId, Incarnation, Psk};

/// A 128-bit message authentication code.
pub(super) type Mac = [u8; 16];

const INDEX: usize = 4;
/// The combined size of `mac1` and `mac2`, in bytes.
const MACS: usize = 32;
/// The size of the fixed part of the initiation's encrypted payload, in bytes.
const OFFER: usize = 25;
/// The sizes of the messages without an extension, in bytes. Noise adds an ephemeral key (32), the
/// initiator's encrypted static key (48) and the payload's tag (16).
const INITIATION: usize = 1 + INDEX + 32 + 48 + OFFER + 16 + MACS;
const RESPONSE: usize = 1 + 2 * INDEX + 32 + 1 + 16 + MACS;
/// The maximum size of an initiation or response, in bytes. With the longest relay header, it fits
/// IPv6's minimum MTU.
pub(super) const LONGEST: usize = 1024;
/// The size of a cookie's nonce, in bytes.
pub(super) const NONCE: usize = 24;
const COOKIE: usize = 1 + INDEX + NONCE + 32;

/// The encrypted payload of an initiation.
#[derive(Clone, Copy)]
pub(super) struct Offer {
    pub(super) incarnation: Incarnation,
    pub(super) boot: BootId,
    /// Identifies the cluster secret that the initiator uses (`Psk::tag`). Several are valid during
    /// a rotation.
    pub(super) secret: u32,
    /// Counts the sender's initiations. With the incarnation, it detects replays.
    pub(super) counter: u32,
    pub(super) suites: Suites,
}

impl Offer {
    pub(super) fn write(&self) -> [u8; OFFER] {
        let mut bytes = [0; OFFER];
        bytes[..8].copy_from_slice(&self.incarnation.0.to_be_bytes());
        bytes[8..16].copy_from_slice(&self.boot.0.to_be_bytes());
        bytes[16..20].copy_from_slice(&self.secret.to_be_bytes());
        bytes[20..24].copy_from_slice(&self.counter.to_be_bytes());
        bytes[24] = self.suites.bits();
        bytes
    }

    pub(super) fn read(bytes: &[u8]) -> Option<Self> {
        let (incarnation, rest) = bytes.split_first_chunk()?;
        let (boot, rest) = rest.split_first_chunk()?;
        let (secret, rest) = rest.split_first_chunk()?;
        let (counter, rest) = rest.split_first_chunk()?;
        Some(Self {
            incarnation: Incarnation(u64::from_be_bytes(*incarnation)),
            boot: BootId(u64::from_be_bytes(*boot)),
            secret: u32::from_be_bytes(*secret),
            counter: u32::from_be_bytes(*counter),
            suites: Suites::from_bits(*rest.first()?),
        })
    }
}

/// The number of recent initiations for which a cookie reply is accepted.
const EXPECTED: usize = 256;

/// Verifies `mac1`, which proves that the sender of a handshake message is a member of the cluster.
/// It costs one short hash, so the data plane runs it before passing a message to the control
/// plane.
///
/// WireGuard derives the key from the receiver's public key alone. Here that would prove nothing,
/// because the gossip handshake reveals that key to anyone who connects.
pub struct Mac1Check {
    /// One key for each valid cluster secret, starting with the active one.
    keys: Vec<[u8; 32]>,
    /// The sender indices of recent initiations. A cookie message has no `mac1`, so it must match
    /// one of these.
    initiations: VecDeque<[u8; INDEX]>,
}

impl Mac1Check {
    /// Creates the check for messages addressed to the owner of `noise_key`.
    pub fn new(noise_key: &[u8; 32], psk: &Psk) -> Self {
        let keys = psk.subkeys(&labelled(b"weft sleeve first check", noise_key));
        Self {
            keys,
            initiations: VecDeque::new(),
        }
    }

    /// Records the sender index of an outgoing initiation, so that a cookie reply is accepted.
    /// Ignores other messages.
    pub fn record_sent(&mut self, message: &[u8]) {
        if Kind::of(message) == Ok(Kind::Initiation) {
            self.initiations.truncate(EXPECTED - 1);
            if let Some(index) = message[1..].first_chunk() {
                self.initiations.push_front(*index);
            }
        }
    }

    /// Whether the message has a valid length for its kind and a valid `mac1`. A cookie reply has
    /// no `mac1`, and must match a recent initiation instead.
    pub fn passes(&self, message: &[u8]) -> bool {
        match (Kind::of(message), message.len()) {
            (Ok(Kind::Initiation), INITIATION..=LONGEST)
            | (Ok(Kind::Response), RESPONSE..=LONGEST) => self.secret_of(message).is_some(),
            (Ok(Kind::Cookie), COOKIE) => message[1..]
                .first_chunk()
                .is_some_and(|index| self.initiations.contains(index)),
            _ => false,
        }
    }

    /// Returns the index of the cluster secret with which the message's `mac1` was made.
    pub(super) fn secret_of(&self, message: &[u8]) -> Option<usize> {
        let (signed, macs) = message.split_at(message.len().checked_sub(MACS)?);
        self.keys
            .iter()
            .position(|key| keyed_hash(key, signed).verify_slice(&macs[..16]).is_ok())
    }

    /// Appends `mac1` and `mac2`, and returns `mac1`. `secret` is the index of a cluster secret,
    /// and wraps around. Without a cookie, `mac2` is zero.
    pub(super) fn sign(&self, message: &mut Vec<u8>, secret: usize, cookie: Option<&Mac>) -> Mac {
        let first = mac(&self.keys[secret % self.keys.len()], message);
        message.extend(first);
        let second = cookie.map_or([0; 16], |cookie| mac(cookie, message));
        message.extend(second);
        first
    }
}

/// A parsed handshake message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Message<'a> {
    Initiation {
        sender: u32,
        noise: &'a [u8],
    },
    Response {
        sender: u32,
        receiver: u32,
        noise: &'a [u8],
    },
    Cookie {
        receiver: u32,
        nonce: &'a [u8; NONCE],
        sealed: &'a [u8; 32],
    },
}

impl<'a> Message<'a> {
    /// Parses a message that has passed the `mac1` check.
    pub(super) fn parse(message: &'a [u8]) -> Option<Self> {
        let kind = Kind::of(message).ok()?;
        let rest = message.get(1..)?;
        match (kind, message.len()) {
            (Kind::Initiation, INITIATION..=LONGEST) => {
                let (sender, rest) = rest.split_first_chunk()?;
                let noise = &rest[..rest.len() - MACS];
                Some(Self::Initiation {
                    sender: u32::from_be_bytes(*sender),
                    noise,
                })
            }
            (Kind::Response, RESPONSE..=LONGEST) => {
                let (sender, rest) = rest.split_first_chunk()?;
                let (receiver, rest) = rest.split_first_chunk()?;
                let [sender, receiver] = [sender, receiver].map(|index| u32::from_be_bytes(*index));
                Some(Self::Response {
                    sender,
                    receiver,
                    noise: &rest[..rest.len() - MACS],
                })
            }
            (Kind::Cookie, COOKIE) => {
                let (receiver, rest) = rest.split_first_chunk()?;
                let (nonce, rest) = rest.split_first_chunk()?;
                let receiver = u32::from_be_bytes(*receiver);
                Some(Self::Cookie {
                    receiver,
                    nonce,
                    sealed: rest.first_chunk()?,
                })
            }
            _ => None,
        }
    }

    /// Encodes the message, without `mac1` and `mac2`.
    pub(super) fn write(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(INITIATION);
        match *self {
            Self::Initiation { sender, noise } => {
                out.push(Kind::Initiation.byte());
                out.extend(sender.to_be_bytes());
                out.extend(noise);
            }
            Self::Response {
                sender,
                receiver,
                noise,
            } => {
                out.push(Kind::Response.byte());
                out.extend(sender.to_be_bytes());
                out.extend(receiver.to_be_bytes());
                out.extend(noise);
            }
            Self::Cookie {
                receiver,
                nonce,
                sealed,
            } => {
                out.push(Kind::Cookie.byte());
                out.extend(receiver.to_be_bytes());
                out.extend(nonce);
                out.extend(sealed);
            }
        }
        out
    }
}

/// Returns the `mac1` of an initiation or response.
pub(super) fn mac1(message: &[u8]) -> Option<&Mac> {
    message
        .get(message.len().checked_sub(MACS)?..)?
        .first_chunk()
}

/// Whether the message's `mac2` was computed with this cookie.
pub(super) fn has_cookie(message: &[u8], cookie: &Mac) -> bool {
    message
        .split_last_chunk::<16>()
        .is_some_and(|(signed, second)| keyed_hash(cookie, signed).verify_slice(second).is_ok())
}

/// Computes the keyed BLAKE2s MAC of `bytes`.
pub(super) fn mac(key: &[u8], bytes: &[u8]) -> Mac {
    keyed_hash(key, bytes).finalize().into_bytes().into()
}

/// Derives a key from a public key, using `label` for domain separation.
pub(super) fn labelled(label: &[u8], noise_key: &[u8; 32]) -> [u8; 32] {
    Blake2s256::new()
        .chain_update(label)
        .chain_update(noise_key)
        .finalize()
        .into()
}

fn keyed_hash(key: &[u8], bytes: &[u8]) -> Blake2sMac<U16> {
    let mac = <Blake2sMac<U16> as KeyInit>::new_from_slice(key);
    mac.expect("BLAKE2s takes keys of 16 and of 32 bytes")
        .chain_update(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_messages_are_laid_out_as_drawn() {
        let psk = Psk::derive("secret");
        let mut check = Mac1Check::new(&[7; 32], &psk);
        let mut initiation = Message::Initiation {
            sender: 0x0102_0304,
            noise: &[5; 121],
        }
        .write();
        check.sign(&mut initiation, 0, None);
        assert_eq!(initiation.len(), INITIATION);
        assert_eq!(initiation[..6], [0x21, 1, 2, 3, 4, 5]);
        assert_eq!(initiation[142..], [0; 16]);
        let mut response = Message::Response {
            sender: 1,
            receiver: 2,
            noise: &[5; 49],
        }
        .write();
        check.sign(&mut response, 0, Some(&[1; 16]));
        assert_eq!(response.len(), RESPONSE);
        assert_eq!(response[..10], [0x22, 0, 0, 0, 1, 0, 0, 0, 2, 5]);
        let cookie = Message::Cookie {
            receiver: 3,
            nonce: &[6; NONCE],
            sealed: &[7; 32],
        }
        .write();
        assert_eq!(cookie.len(), COOKIE);
        assert_eq!(cookie[..6], [0x23, 0, 0, 0, 3, 6]);
        assert!(check.passes(&initiation) && check.passes(&response) && !check.passes(&cookie));
        check.record_sent(
            &Message::Initiation {
                sender: 3,
                noise: &[5; 113],
            }
            .write(),
        );
        assert!(check.passes(&cookie), "it matches a sent initiation");
        assert!(!Mac1Check::new(&[8; 32], &psk).passes(&initiation));
        assert!(!Mac1Check::new(&[7; 32], &Psk::open()).passes(&initiation));
        assert!(has_cookie(&response, &[1; 16]) && !has_cookie(&initiation, &[1; 16]));
    }

    proptest! {
        #[test]
        fn no_bytes_panic_the_reader(
            kind in 0x20_u8..0x26,
            length in prop_oneof![0_usize..200, Just(INITIATION), Just(RESPONSE), Just(COOKIE)],
        ) {
            let message = vec![kind; length];
            let check = Mac1Check::new(&[0; 32], &Psk::open());
            let _ = (check.passes(&message), mac1(&message), has_cookie(&message, &[0; 16]));
            if let Some(read) = Message::parse(&message) {
                prop_assert!(message.starts_with(&read.write()));
            }
        }
    }
}
