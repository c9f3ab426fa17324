//! The keys of one session, how long they live, and why no counter is ever used twice.
//!
//! Every handshake makes a new pair: one key for each direction. Both are drawn for this pair of peers and
//! this handshake alone, and the counter of the sending key lives in the one pair that [`Keys::install`] made, which
//! is never copied or stored. So (key, counter) cannot repeat, whatever restarts.
//!
//! ```text
//!             initiator                                  responder
//!  installs   when the response has come                 before it sends the response
//!  sends      with the new pair from then on             with the old pair, until data under the new one has come
//!  receives   under every pair it still has              the same
//! ```
//!
//! A pair that is no longer sent with is dropped when nothing has come under it for [`GRACE`]. So neither a datagram
//! that is still under way nor two handshakes at the same time lose a frame.
//!
//! No pair lives longer than [`KeyLimits::life`], also when the peer is gone and there is no other. So whoever takes a host
//! finds no key in its memory that opens what was recorded more than five minutes before.

use super::{
    Refusal,
    packet::{Header, LANES},
    replay::ReplayWindow,
    seal::{Cipher, Key, Suite},
};
use std::{
    fmt,
    time::{Duration, Instant},
};

/// How long a pair that is no longer sent with is kept after the last datagram under it. Longer than the pause between
/// the heartbeats of an idle session.
pub const GRACE: Duration = Duration::from_secs(90);
/// How long a pair is used beyond its time while there is no new one.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(120);
/// The most pairs that are kept.
const PAIRS: usize = 4;
/// The initiator asks for new keys first; the responder only if nothing has come of that.
const RESPONDER_WAITS: Duration = Duration::from_secs(20);

/// What a handshake results in: the keys of one session, as one end sees them.
#[derive(Clone, PartialEq, Eq)]
pub struct SessionKeys {
    /// Names the receiving key in the datagrams of the peer.
    pub receive_index: u32,
    /// Names the sending key in the datagrams to the peer.
    pub send_index: u32,
    /// How datagrams are encrypted.
    pub suite: Suite,
    /// Encrypts what is sent.
    pub send: Key,
    /// Decrypts what is received.
    pub receive: Key,
    /// Whether this end began the handshake.
    pub initiator: bool,
}

impl fmt::Debug for SessionKeys {
    /// Leaves the keys out.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { receive_index, send_index, suite, initiator, .. } = self;
        write!(f, "SessionKeys({receive_index:x}, {send_index:x}, {suite:?}, initiator: {initiator})")
    }
}

/// When keys are replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyLimits {
    /// After this time.
    pub age: Duration,
    /// After this many datagrams. Eight times as many can be sent; then nothing more is sent with the key.
    pub datagrams: u64,
}

impl Default for KeyLimits {
    /// Two minutes, or 2²⁷ datagrams: AES-GCM with 1,500-byte packets keeps an attacker's advantage below 2⁻⁶⁰ for
    /// about 2²⁸ of them (draft-irtf-cfrg-aead-limits, section 5.1.1); ChaCha20-Poly1305 allows far more.
    fn default() -> Self {
        Self { age: Duration::from_secs(120), datagrams: 1 << 27 }
    }
}

impl KeyLimits {
    /// How long a pair lives at most.
    pub fn life(&self) -> Duration {
        self.age + RENEWAL_TIMEOUT
    }
}

/// The two keys of one handshake. The one that decrypts is kept by [`super::open::Opener`].
struct KeyPair {
    receive_index: u32,
    send_index: u32,
    suite: Suite,
    sealer: Cipher,
    /// For each lane, how many datagrams were sent on it.
    sent: [u64; LANES as usize],
    /// For each lane that the peer has used, which counters have come.
    replay: [Option<ReplayWindow>; LANES as usize],
    /// How many datagrams were sent on all lanes, and how many were taken.
    total_sent: u64,
    total_taken: u64,
    initiator: bool,
    /// The peer is known to have this pair too.
    confirmed: bool,
    installed: Instant,
    received: Instant,
}

/// A datagram that was taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Accepted {
    /// It came from the peer's own port, which is lane 0, and nothing newer has come from there yet.
    pub newest: bool,
    /// It is the first under this pair, which is sent with from now on.
    pub confirms: bool,
}

/// The keys of one session, the newest last.
pub struct Keys {
    limits: KeyLimits,
    pairs: Vec<KeyPair>,
}

impl Keys {
    /// No keys yet.
    pub fn new(limits: KeyLimits) -> Self {
        Self { limits, pairs: Vec::new() }
    }

    /// Takes the result of a handshake. Returns the receive indices of pairs that had to make room.
    pub fn install(&mut self, keys: &SessionKeys, now: Instant) -> Vec<u32> {
        let SessionKeys { receive_index, send_index, suite, initiator, .. } = *keys;
        let mut dropped = Vec::new();
        while self.pairs.len() >= PAIRS {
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
            total_taken: 0,
            initiator,
            // The response proves that the responder has the keys; an initiation may be a recorded one.
            confirmed: initiator,
            installed: now,
            received: now,
        });
        dropped
    }

    /// How datagrams are encrypted; `None` while nothing can be sent.
    pub fn suite(&self) -> Option<Suite> {
        self.sending().map(|at| self.pairs[at].suite)
    }

    /// When the pair that is sent with was made; `None` while there is none.
    pub fn installed(&self) -> Option<Instant> {
        self.sending().map(|at| self.pairs[at].installed)
    }

    /// Whether the pair that is sent with has served long enough.
    pub fn are_worn(&self, now: Instant) -> bool {
        let Some(pair) = self.sending().map(|at| &self.pairs[at]) else { return false };
        let age = self.limits.age + if pair.initiator { Duration::ZERO } else { RESPONDER_WAITS };
        now >= pair.installed + age || pair.total_sent.max(pair.total_taken) >= self.limits.datagrams
    }

    /// Takes counters of a lane for this many datagrams. Returns the header of the first, and the key to encrypt them with. `None`
    /// when there is no key or it is used up; nothing may be sent then.
    pub fn reserve(&mut self, lane: u8, count: u64) -> Option<(Header, Cipher)> {
        let pair = self.pairs.iter_mut().rfind(|pair| pair.confirmed)?;
        let sent = &mut pair.sent[usize::from(lane)];
        let header = Header { index: pair.send_index, counter: Header::first_counter(lane) + *sent };
        *sent += count;
        pair.total_sent += count;
        (pair.total_sent <= self.limits.datagrams.saturating_mul(8)).then(|| (header, pair.sealer.clone()))
    }

    /// Takes a datagram that the key of its index has decrypted.
    ///
    /// # Errors
    /// Why it is not taken; nothing has changed then.
    pub fn accept(&mut self, header: Header, now: Instant) -> Result<Accepted, Refusal> {
        let found = self.pairs.iter().position(|pair| pair.receive_index == header.index);
        let at = found.ok_or(Refusal::UnknownIndex)?;
        let newest = self.sending().is_none_or(|sending| at >= sending);
        let pair = &mut self.pairs[at];
        let window = pair.replay[usize::from(header.lane())].get_or_insert_default();
        let newest = newest && header.lane() == 0 && header.counter >= window.next();
        if !window.accept(header.counter) {
            return Err(Refusal::Replayed);
        }
        pair.total_taken += 1;
        pair.received = now;
        Ok(Accepted { newest, confirms: !std::mem::replace(&mut pair.confirmed, true) })
    }

    /// Drops pairs that are no longer needed and returns their receive indices.
    pub fn expire(&mut self, now: Instant) -> Vec<u32> {
        let (sending, life) = (self.sending().map(|at| self.pairs[at].receive_index), self.limits.life());
        let ends = |pair: &mut KeyPair| {
            let idle = Some(pair.receive_index) != sending && now >= pair.received + GRACE;
            idle || now >= pair.installed + life
        };
        self.pairs.extract_if(.., ends).map(|pair| pair.receive_index).collect()
    }

    /// When the oldest pair must be dropped.
    pub fn end(&self) -> Option<Instant> {
        self.pairs.iter().map(|pair| pair.installed + self.limits.life()).min()
    }

    /// The newest pair that the peer is known to have.
    fn sending(&self) -> Option<usize> {
        self.pairs.iter().rposition(|pair| pair.confirmed)
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
mod tests {
    use super::*;
    use crate::sleeve::{packet::HEADER, seal::TAG};

    const LIMITS: KeyLimits = KeyLimits { age: Duration::from_secs(120), datagrams: 100 };

    /// Both ends of a handshake; `number` tells it from others.
    fn handshake(number: u8) -> (SessionKeys, SessionKeys) {
        let (send, receive, suite) = (Box::new([number; 32]), Box::new([number + 100; 32]), Suite::Aes);
        let [one, two] = [u32::from(number), u32::from(number) + 100];
        let responder = SessionKeys {
            receive_index: two,
            send_index: one,
            suite,
            send: receive.clone(),
            receive: send.clone(),
            initiator: false,
        };
        (
            SessionKeys { receive_index: one, send_index: two, suite, send, receive, initiator: true },
            responder,
        )
    }

    fn seal(keys: &mut Keys, body: &[u8]) -> Option<Vec<u8>> {
        let (header, cipher) = keys.reserve(0, 1)?;
        let mut sealed = [body, &[0; TAG]].concat();
        cipher.seal(header.counter, &header.bytes(), &mut sealed);
        Some([&header.bytes()[..], &sealed].concat())
    }

    /// In [`handshake`], each byte of the key for an index is the index of the other end.
    fn open(keys: &mut Keys, datagram: &[u8], now: Instant) -> Result<Vec<u8>, Refusal> {
        let (header, mut sealed) = (Header::parse(datagram)?, datagram[HEADER..].to_vec());
        let key = [u8::try_from((header.index + 100) % 200).unwrap(); 32];
        let body = Cipher::new(Suite::Aes, &key).open(header.counter, &datagram[..HEADER], &mut sealed)?;
        keys.accept(header, now)?;
        Ok(body.to_vec())
    }

    fn pair(now: Instant) -> (Keys, Keys) {
        let (mut one, mut two, (initiator, responder)) = (Keys::new(LIMITS), Keys::new(LIMITS), handshake(1));
        two.install(&responder, now);
        one.install(&initiator, now);
        (one, two)
    }

    #[test]
    fn a_datagram_opens_once_and_only_unchanged() {
        let now = Instant::now();
        let (mut one, mut two) = pair(now);
        let datagram = seal(&mut one, b"frame").unwrap();
        let mut changed = datagram.clone();
        changed[HEADER + 2] ^= 1;
        assert_eq!(open(&mut two, &changed, now), Err(Refusal::Forged));
        assert_eq!(open(&mut two, &datagram, now).unwrap(), b"frame");
        assert_eq!(open(&mut two, &datagram, now), Err(Refusal::Replayed));
        assert_eq!(open(&mut one, &datagram, now), Err(Refusal::UnknownIndex), "it cannot be sent back");
    }

    #[test]
    fn a_lane_that_is_held_up_does_not_fall_out_of_the_replay_window() {
        let now = Instant::now();
        let (mut one, mut two) = pair(now);
        let (late, _) = one.reserve(3, 1).unwrap();
        for lane in [0, 5] {
            two.accept(Header { counter: Header::first_counter(lane) + 1_000_000, ..late }, now).unwrap();
        }
        assert!(two.accept(late, now).is_ok());
        assert_eq!(two.accept(late, now), Err(Refusal::Replayed));
    }

    #[test]
    fn a_responder_sends_only_when_the_new_keys_have_been_used() {
        let now = Instant::now();
        let (mut one, mut two) = pair(now);
        assert_eq!((seal(&mut two, b"too early"), two.suite()), (None, None));
        let first = seal(&mut one, b"first").unwrap();
        open(&mut two, &first, now).unwrap();
        let back = seal(&mut two, b"back").unwrap();
        assert_eq!(open(&mut one, &back, now).unwrap(), b"back");
    }

    #[test]
    fn both_pairs_open_until_nothing_has_come_under_the_old_one_for_a_while() {
        let now = Instant::now();
        let (mut one, mut two) = pair(now);
        open(&mut two, &seal(&mut one, b"a").unwrap(), now).unwrap();
        let late = seal(&mut one, b"late").unwrap();
        let (initiator, responder) = handshake(2);
        two.install(&responder, now);
        assert_eq!(seal(&mut two, b"b").unwrap()[1..5], [0, 0, 0, 1], "still under the old pair");
        one.install(&initiator, now);
        open(&mut two, &seal(&mut one, b"c").unwrap(), now).unwrap();
        assert_eq!(seal(&mut two, b"d").unwrap()[1..5], [0, 0, 0, 2]);
        let then = now + GRACE / 2;
        open(&mut two, &late, then).unwrap();
        assert!(two.expire(now + GRACE).is_empty());
        assert_eq!(two.expire(then + GRACE), [101]);
        assert_eq!(two.pairs.len(), 1);
    }

    #[test]
    fn no_pair_outlives_its_time_even_if_there_is_no_other() {
        let now = Instant::now();
        let (mut one, mut two) = pair(now);
        open(&mut two, &seal(&mut one, b"a").unwrap(), now).unwrap();
        let end = now + LIMITS.life();
        assert_eq!((one.end(), two.end()), (Some(end), Some(end)));
        assert!(end <= now + Duration::from_secs(300));
        assert!(one.expire(end - Duration::from_secs(1)).is_empty());
        assert_eq!((one.expire(end), two.expire(end)), (vec![1], vec![101]));
        assert_eq!((seal(&mut one, b"b"), one.suite(), one.end()), (None, None, None));
    }

    #[test]
    fn many_handshakes_never_push_out_the_pair_in_use() {
        let now = Instant::now();
        let (mut one, mut two) = pair(now);
        open(&mut two, &seal(&mut one, b"a").unwrap(), now).unwrap();
        let dropped: Vec<_> = (2..20).flat_map(|number| two.install(&handshake(number).1, now)).collect();
        assert_eq!((dropped.len(), dropped.contains(&101)), (15, false));
        open(&mut two, &seal(&mut one, b"b").unwrap(), now).unwrap();
    }

    #[test]
    fn the_initiator_asks_for_new_keys_first_and_a_used_up_key_sends_nothing() {
        let now = Instant::now();
        let (mut one, mut two) = pair(now);
        open(&mut two, &seal(&mut one, b"a").unwrap(), now).unwrap();
        let later = now + LIMITS.age;
        assert!(!one.are_worn(now) && one.are_worn(later));
        assert!(!two.are_worn(later) && two.are_worn(later + RESPONDER_WAITS));
        let sent = (1..1000).filter(|_| seal(&mut one, b"").is_some()).count();
        assert_eq!(sent, 799);
        assert!(one.are_worn(now));
    }
}
