//! Protection against handshake floods, as in WireGuard.
//!
//! An initiation costs the responder four Diffie-Hellman operations. Above [`WITHOUT_COOKIE`]
//! initiations per second, each sender must first prove that it owns its source address: it
//! receives a *cookie* there, and must use it in its next initiation. A per-address rate limit then
//! applies. The responder keeps no state for unverified senders.

use super::message::{Mac, Message, NONCE, has_cookie, labelled, mac, mac1};
use crate::packet::Destination;
use chacha20poly1305::{AeadInOut, KeyInit, XChaCha20Poly1305};
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};
use weft_gossip::Entropy;

/// Initiations per second that are accepted without a cookie.
const WITHOUT_COOKIE: u32 = 100;
/// Initiations per second that are accepted from one verified address.
const PER_ADDRESS: u32 = 10;
/// The maximum number of verified addresses tracked per second; further addresses are rejected.
const ADDRESSES: usize = 4096;
const SECOND: Duration = Duration::from_secs(1);
/// How long a cookie can be used.
pub(super) const COOKIE_LIFE: Duration = Duration::from_secs(120);

/// The verdict on an initiation.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Process the initiation.
    Accept,
    /// Reply with this cookie message instead of processing the initiation.
    Challenge(Vec<u8>),
    /// Drop the initiation.
    Reject,
}

/// Rate limits initiations, and issues cookies under load.
pub(super) struct FloodGuard {
    /// The key that encrypts the cookies issued by this router.
    key: [u8; 32],
    /// The key from which cookies are derived; rotated every two minutes.
    secret: [u8; 32],
    /// When `secret` was drawn; `None` until the first flood.
    rotated_at: Option<Instant>,
    /// The start of the second that the counts below cover.
    window_start: Option<Instant>,
    /// The initiations from all senders.
    count: u32,
    /// The initiations from each verified address.
    addresses: BTreeMap<Destination, u32>,
}

impl FloodGuard {
    pub(super) fn new(noise_key: &[u8; 32]) -> Self {
        Self {
            key: cookie_key(noise_key),
            secret: [0; 32],
            rotated_at: None,
            window_start: None,
            count: 0,
            addresses: BTreeMap::new(),
        }
    }

    /// Returns the verdict on an initiation; `sender` is its sender index.
    pub(super) fn admit(
        &mut self,
        from: &Destination,
        sender: u32,
        message: &[u8],
        entropy: &mut Entropy,
        now: Instant,
    ) -> Verdict {
        if self.window_start.is_none_or(|start| now >= start + SECOND) {
            self.window_start = Some(now);
            self.count = 0;
            self.addresses.clear();
        }

        self.count = self.count.saturating_add(1);
        if self.count <= WITHOUT_COOKIE {
            return Verdict::Accept;
        }
        if self.rotated_at.is_none_or(|at| now >= at + COOKIE_LIFE) {
            self.secret = entropy.bytes();
            self.rotated_at = Some(now);
        }

        // The cookie is a MAC of the source. Any encoding works, as long as it is unique per
        // address and path.
        let cookie = mac(&self.secret, format!("{from:?}").as_bytes());
        if !has_cookie(message, &cookie) {
            return seal(&self.key, sender, message, cookie, entropy)
                .map_or(Verdict::Reject, Verdict::Challenge);
        }

        let address = without_port(*from);
        if self.addresses.len() >= ADDRESSES && !self.addresses.contains_key(&address) {
            return Verdict::Reject;
        }
        let count = self.addresses.entry(address).or_default();
        *count += 1;
        if *count > PER_ADDRESS {
            Verdict::Reject
        } else {
            Verdict::Accept
        }
    }
}

/// Derives a router's cookie encryption key from its public key. Decryption also needs the
/// initiation's `mac1`.
fn cookie_key(noise_key: &[u8; 32]) -> [u8; 32] {
    labelled(b"weft sleeve cookie", noise_key)
}

/// Clears the port, so that the rate limit applies per IP address.
fn without_port(from: Destination) -> Destination {
    match from {
        Destination::Address(mut address) => {
            address.set_port(0);
            Destination::Address(address)
        }
        peer @ Destination::Peer(..) => peer,
    }
}

/// Builds the cookie reply to the initiation `message`, whose `mac1` is the associated data.
fn seal(
    key: &[u8; 32],
    sender: u32,
    message: &[u8],
    cookie: Mac,
    entropy: &mut Entropy,
) -> Option<Vec<u8>> {
    let nonce: [u8; NONCE] = entropy.bytes();
    let mut sealed = [0; 32];
    let (body, tag) = sealed.split_at_mut(16);
    body.copy_from_slice(&cookie);
    let cipher = XChaCha20Poly1305::new(key.into());
    let made = cipher
        .encrypt_inout_detached(&nonce.into(), mac1(message)?, (&mut *body).into())
        .ok()?;
    tag.copy_from_slice(&made);
    let reply = Message::Cookie {
        receiver: sender,
        nonce: &nonce,
        sealed: &sealed,
    };
    Some(reply.write())
}

/// Decrypts a cookie issued by the peer whose public key is `noise_key`. `initiation_mac1` is the
/// `mac1` of the initiation that triggered the cookie reply.
pub(super) fn open(
    noise_key: &[u8; 32],
    nonce: &[u8; NONCE],
    sealed: &[u8; 32],
    initiation_mac1: &Mac,
) -> Option<Mac> {
    let cipher = XChaCha20Poly1305::new((&cookie_key(noise_key)).into());
    let (body, tag) = sealed.split_first_chunk::<16>()?;
    let mut cookie = *body;
    let tag: Mac = tag.try_into().ok()?;
    cipher
        .decrypt_inout_detached(
            nonce.into(),
            initiation_mac1,
            (&mut cookie[..]).into(),
            (&tag).into(),
        )
        .ok()?;
    Some(cookie)
}
