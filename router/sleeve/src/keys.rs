//! Session keys: their rotation, nonce uniqueness and replay protection.
//!
//! Every handshake derives a fresh key pair, one key per direction. The send counters exist only in
//! the pair that [`Keys::install`] creates, which is never copied or persisted. So a (key, counter)
//! combination cannot repeat, even across restarts.
//!
//! ```text
//!             initiator                          responder
//!  installs   on receiving the response          before sending the response
//!  sends      with the new pair from then on     with the old pair, until the peer uses the new
//!  receives   under every pair that it holds     under every pair that it holds
//! ```
//!
//! A superseded pair is dropped once it has received nothing for [`GRACE`]. So neither datagrams in
//! flight nor simultaneous handshakes cause frame loss.
//!
//! No pair outlives [`KeyLimits::life`], even if the peer is offline and rekeying fails. An
//! attacker who compromises a host therefore finds no key in memory that decrypts traffic recorded
//! more than five minutes earlier.

use super::{
    RejectReason,
    packet::{Header, LANES},
    suite::Suite,
};
use ring::aead::{AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use std::{
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

/// The size of the authentication tag, in bytes.
pub const TAG: usize = 16;
/// How long a superseded key pair is kept after it last decrypted a datagram. This exceeds the
/// heartbeat interval of an idle session.
pub const GRACE: Duration = Duration::from_secs(90);
/// How long a key pair stays usable past [`KeyLimits::age`] while rekeying has not completed.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum number of key pairs per session.
const PAIRS: usize = 4;
/// Extra delay before the responder starts rekeying, so that the initiator normally goes first.
const RESPONDER_DELAY: Duration = Duration::from_secs(20);
/// The size of the replay window's bitmap: the number of words, and the bits per word.
const WORDS: usize = 256;
const BITS: u64 = 64;
/// The size of the replay window: how far a datagram's counter may lag behind the highest counter
/// seen.
const WINDOW: u64 = (WORDS as u64 - 1) * BITS;

/// A 256-bit key for one direction. It is boxed so that moves leave no copies in memory; the
/// router's allocator wipes the box when it is freed.
pub type Key = Box<[u8; 32]>;

/// The result of a handshake: one end's keys for a session.
#[derive(Clone, PartialEq, Eq)]
pub struct SessionKeys {
    /// Identifies the receive key in datagrams from the peer.
    pub receive_index: u32,
    /// Identifies the send key in datagrams to the peer.
    pub send_index: u32,
    /// The negotiated cipher suite.
    pub suite: Suite,
    /// Encrypts outgoing datagrams.
    pub send: Key,
    /// Decrypts incoming datagrams.
    pub receive: Key,
    /// Whether this end initiated the handshake.
    pub initiator: bool,
}

impl fmt::Debug for SessionKeys {
    /// Omits the keys.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            receive_index,
            send_index,
            suite,
            initiator,
            ..
        } = self;
        write!(
            f,
            "SessionKeys({receive_index:x}, {send_index:x}, {suite:?}, initiator: {initiator})"
        )
    }
}

/// The thresholds for rekeying.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyLimits {
    /// Rekey when the key pair reaches this age.
    pub age: Duration,
    /// Rekey when this many datagrams have been sent or received under the key pair.
    pub datagrams: u64,
}

impl Default for KeyLimits {
    /// Rekeys after two minutes or 2²⁷ datagrams. With 1,500-byte packets, AES-GCM keeps an
    /// attacker's advantage below 2⁻⁶⁰ for about 2²⁸ datagrams (draft-irtf-cfrg-aead-limits,
    /// section 5.1.1). ChaCha20-Poly1305 allows far more.
    fn default() -> Self {
        Self {
            age: Duration::from_secs(120),
            datagrams: 1 << 27,
        }
    }
}

impl KeyLimits {
    /// Returns the maximum lifetime of a key pair.
    pub fn life(&self) -> Duration {
        self.age + RENEWAL_TIMEOUT
    }
}

/// The state of the key pair from one handshake. The receive key itself is in
/// [`super::packet::Opener`].
struct KeyPair {
    receive_index: u32,
    send_index: u32,
    suite: Suite,
    sealer: Cipher,
    /// The number of datagrams sent, per lane (UDP source port). The top bits of a counter are its
    /// lane, so two lanes never share a nonce.
    sent: [u64; LANES as usize],
    /// The replay window of each lane that the peer has used.
    replay: [Option<ReplayWindow>; LANES as usize],
    /// The number of datagrams sent and accepted, over all lanes.
    total_sent: u64,
    total_received: u64,
    initiator: bool,
    /// Whether the peer is known to have installed this key pair too.
    confirmed: bool,
    installed: Instant,
    /// When the pair last accepted a datagram, or else when it was installed.
    received: Instant,
}

/// The key pairs of one session, oldest first.
pub struct Keys {
    limits: KeyLimits,
    pairs: Vec<KeyPair>,
}

impl Keys {
    /// Creates an empty key set.
    pub fn new(limits: KeyLimits) -> Self {
        Self {
            limits,
            pairs: Vec::new(),
        }
    }

    /// Installs the result of a handshake. Returns the receive indices of the key pairs evicted to
    /// make room.
    pub fn install(&mut self, keys: &SessionKeys, now: Instant) -> Vec<u32> {
        let SessionKeys {
            receive_index,
            send_index,
            suite,
            initiator,
            ..
        } = *keys;
        let mut dropped = Vec::new();
        while self.pairs.len() >= PAIRS {
            // Evict the oldest pair, or the next one if the oldest is still used for sending.
            let at = usize::from(self.sending() == Some(0));
            dropped.push(self.pairs.remove(at).receive_index);
        }

        self.pairs.push(KeyPair {
            receive_index,
            send_index,
            suite,
            sealer: Cipher::new(suite, &keys.send),
            sent: Default::default(),
            replay: Default::default(),
            total_sent: 0,
            total_received: 0,
            initiator,
            // The initiator has received a response, which proves that the responder holds the
            // keys. The responder has received only an initiation, which may be a replay.
            confirmed: initiator,
            installed: now,
            received: now,
        });
        dropped
    }

    /// Returns the cipher suite of the key pair used for sending, or `None` if no pair is
    /// confirmed.
    pub fn suite(&self) -> Option<Suite> {
        self.sending().map(|at| self.pairs[at].suite)
    }

    /// Returns when the key pair used for sending was installed, or `None` if no pair is confirmed.
    pub fn installed(&self) -> Option<Instant> {
        self.sending().map(|at| self.pairs[at].installed)
    }

    /// Whether the key pair used for sending has reached one of the [`KeyLimits`].
    pub fn need_rekey(&self, now: Instant) -> bool {
        let Some(pair) = self.sending().map(|at| &self.pairs[at]) else {
            return false;
        };
        let mut age = self.limits.age;
        if !pair.initiator {
            age += RESPONDER_DELAY;
        }
        now >= pair.installed + age
            || pair.total_sent.max(pair.total_received) >= self.limits.datagrams
    }

    /// Reserves `count` consecutive counters on a lane. Returns the first datagram's header and the
    /// cipher to use. Returns `None` if there is no key pair for sending, or if its counters are
    /// exhausted.
    pub fn reserve(&mut self, lane: u8, count: u64) -> Option<(Header, Cipher)> {
        let pair = self.pairs.iter_mut().rfind(|pair| pair.confirmed)?;
        let sent = &mut pair.sent[usize::from(lane)];
        let header = Header {
            index: pair.send_index,
            counter: Header::first_counter(lane) + *sent,
        };
        *sent += count;
        pair.total_sent += count;
        // Rekeying starts at `limits.datagrams`. This is the hard limit if it does not complete.
        if pair.total_sent > self.limits.datagrams.saturating_mul(8) {
            return None;
        }
        Some((header, pair.sealer.clone()))
    }

    /// Runs the replay check on an authenticated datagram. Returns `true` if the datagram confirms
    /// a previously unconfirmed key pair, which can then be used for sending.
    ///
    /// # Errors
    /// If the key index is unknown or the counter fails the replay check. The state is then
    /// unchanged.
    pub fn accept(&mut self, header: Header, now: Instant) -> Result<bool, RejectReason> {
        let found = self
            .pairs
            .iter_mut()
            .find(|pair| pair.receive_index == header.index);
        let pair = found.ok_or(RejectReason::UnknownIndex)?;
        let window = pair.replay[usize::from(header.lane())].get_or_insert_default();
        if !window.accept(header.counter) {
            return Err(RejectReason::Replayed);
        }
        pair.total_received += 1;
        pair.received = now;
        let was_confirmed = std::mem::replace(&mut pair.confirmed, true);
        Ok(!was_confirmed)
    }

    /// Whether a datagram is the newest on its lane: it has the highest counter so far, and the
    /// peer has used no later key pair. The pair that this end sends with is irrelevant, because
    /// after simultaneous handshakes the two ends may send with different pairs.
    pub fn is_newest(&self, header: Header) -> bool {
        let receiving = self.pairs.iter().rposition(|pair| pair.total_received > 0);
        let mut current = self.pairs.iter().skip(receiving.unwrap_or(0));
        let Some(pair) = current.find(|pair| pair.receive_index == header.index) else {
            return false;
        };
        pair.replay[usize::from(header.lane())]
            .as_ref()
            .is_none_or(|window| header.counter >= window.next)
    }

    /// Drops idle and expired key pairs, and returns their receive indices.
    pub fn expire(&mut self, now: Instant) -> Vec<u32> {
        let sending = self.sending().map(|at| self.pairs[at].receive_index);
        let life = self.limits.life();
        let ends = |pair: &mut KeyPair| {
            let idle = Some(pair.receive_index) != sending && now >= pair.received + GRACE;
            idle || now >= pair.installed + life
        };
        self.pairs
            .extract_if(.., ends)
            .map(|pair| pair.receive_index)
            .collect()
    }

    /// Returns when the oldest key pair expires.
    pub fn end(&self) -> Option<Instant> {
        self.pairs
            .iter()
            .map(|pair| pair.installed + self.limits.life())
            .min()
    }

    /// Returns the index of the key pair used for sending, which is the newest confirmed pair.
    pub fn sending(&self) -> Option<usize> {
        self.pairs.iter().rposition(|pair| pair.confirmed)
    }
}

/// The AEAD for one direction; works in place. The key is on the heap, so a move or clone leaves no
/// copy of it.
#[derive(Clone)]
pub struct Cipher(Arc<LessSafeKey>);

impl Cipher {
    /// Initialises the cipher with a key.
    pub fn new(suite: Suite, key: &[u8; 32]) -> Self {
        let algorithm = match suite {
            Suite::Aes => &AES_256_GCM,
            Suite::ChaCha => &CHACHA20_POLY1305,
        };
        let key = UnboundKey::new(algorithm, key).expect("both algorithms take 32 bytes");
        Self(Arc::new(LessSafeKey::new(key)))
    }

    /// Encrypts `body` except for its last [`TAG`] bytes, which receive the tag. `header` is the
    /// associated data.
    pub fn seal(&self, counter: u64, header: &[u8], body: &mut [u8]) {
        let (plain, room) = body.split_at_mut(body.len() - TAG);
        let tag = self
            .0
            .seal_in_place_separate_tag(nonce(counter), Aad::from(header), plain)
            .expect("a datagram is far below the limit of either cipher");
        room.copy_from_slice(tag.as_ref());
    }

    /// Verifies and decrypts `body`, which ends with the tag. Returns the plaintext.
    ///
    /// # Errors
    /// If `body` is shorter than a tag or fails authentication. Its contents are then unspecified.
    pub fn open<'a>(
        &self,
        counter: u64,
        header: &[u8],
        body: &'a mut [u8],
    ) -> Result<&'a [u8], RejectReason> {
        let reason = if body.len() < TAG {
            RejectReason::Truncated
        } else {
            RejectReason::Forged
        };
        Ok(self
            .0
            .open_in_place(nonce(counter), Aad::from(header), body)
            .map_err(|_| reason)?)
    }
}

/// Builds the nonce: four zero bytes, then the datagram's counter in big-endian order. Each key has
/// a single sender, so unique counters give unique nonces.
fn nonce(counter: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

/// A sliding anti-replay window (RFC 6479). It accepts each counter once, in any order, unless the
/// counter is too old.
///
/// The window covers 16,320 counters in 2 KiB. It is this large because threads whose lanes are
/// blocked all send on lane 0, which reorders datagrams by thousands.
struct ReplayWindow {
    /// The highest counter seen plus one; 0 before the first datagram.
    next: u64,
    seen: Box<[u64; WORDS]>,
}

impl Default for ReplayWindow {
    fn default() -> Self {
        Self {
            next: 0,
            seen: Box::new([0; WORDS]),
        }
    }
}

impl ReplayWindow {
    /// Marks the counter of an authenticated datagram as seen. Returns `false` for a duplicate or
    /// one below the window.
    fn accept(&mut self, counter: u64) -> bool {
        let highest = self.next.saturating_sub(1);
        if counter == u64::MAX || highest.saturating_sub(counter) >= WINDOW {
            return false;
        }
        // The bitmap is a ring, so the words that the window advances into still hold old bits.
        for passed in (highest / BITS + 1..=counter / BITS).take(WORDS) {
            self.seen[word(passed * BITS)] = 0;
        }
        self.next = self.next.max(counter + 1);
        let seen = &mut self.seen[word(counter)];
        let bit = 1 << (counter % BITS);
        let is_new = *seen & bit == 0;
        *seen |= bit;
        is_new
    }
}

fn word(counter: u64) -> usize {
    usize::try_from((counter / BITS) % WORDS as u64).expect("below WORDS")
}

#[cfg(test)]
mod tests;
