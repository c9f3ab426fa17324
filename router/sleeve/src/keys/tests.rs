//! Tests of key rotation, the ciphers and the replay window.

#![expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]

use super::*;
use crate::packet::HEADER;
use chacha20poly1305::{AeadInOut as _, ChaCha20Poly1305, KeyInit as _};
use proptest::prelude::*;
use std::collections::BTreeSet;

const LIMITS: KeyLimits = KeyLimits {
    age: Duration::from_secs(120),
    datagrams: 100,
};

/// Returns the initiator's and the responder's keys of handshake `number`.
fn handshake(number: u8) -> (SessionKeys, SessionKeys) {
    let (send, receive, suite) = (
        Box::new([number; 32]),
        Box::new([number + 100; 32]),
        Suite::Aes,
    );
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
        SessionKeys {
            receive_index: one,
            send_index: two,
            suite,
            send,
            receive,
            initiator: true,
        },
        responder,
    )
}

fn seal(keys: &mut Keys, body: &[u8]) -> Option<Vec<u8>> {
    let (header, cipher) = keys.reserve(0, 1)?;
    let mut sealed = [body, &[0; TAG]].concat();
    cipher.seal(header.counter, &header.bytes(), &mut sealed);
    Some([&header.bytes()[..], &sealed].concat())
}

/// Derives the key from the header: in [`handshake`], every byte of a receive key equals the other
/// end's index.
fn open(keys: &mut Keys, datagram: &[u8], now: Instant) -> Result<Vec<u8>, RejectReason> {
    let (header, mut sealed) = (Header::parse(datagram)?, datagram[HEADER..].to_vec());
    let key = [u8::try_from((header.index + 100) % 200).unwrap(); 32];
    let body =
        Cipher::new(Suite::Aes, &key).open(header.counter, &datagram[..HEADER], &mut sealed)?;
    keys.accept(header, now)?;
    Ok(body.to_vec())
}

fn pair(now: Instant) -> (Keys, Keys) {
    let (mut one, mut two, (initiator, responder)) =
        (Keys::new(LIMITS), Keys::new(LIMITS), handshake(1));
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
    assert_eq!(open(&mut two, &changed, now), Err(RejectReason::Forged));
    assert_eq!(open(&mut two, &datagram, now).unwrap(), b"frame");
    assert_eq!(open(&mut two, &datagram, now), Err(RejectReason::Replayed));
    assert_eq!(
        open(&mut one, &datagram, now),
        Err(RejectReason::UnknownIndex),
        "it cannot be sent back"
    );
}

#[test]
fn a_lane_that_is_held_up_does_not_fall_out_of_the_replay_window() {
    let now = Instant::now();
    let (mut one, mut two) = pair(now);
    let (late, _) = one.reserve(3, 1).unwrap();
    for lane in [0, 5] {
        two.accept(
            Header {
                counter: Header::first_counter(lane) + 1_000_000,
                ..late
            },
            now,
        )
        .unwrap();
    }
    assert!(
        two.is_newest(late)
            && !two.is_newest(Header {
                counter: 999_999,
                ..late
            })
    );
    assert!(two.accept(late, now).is_ok());
    assert!(
        !two.is_newest(late),
        "a replayed datagram must not move the address of its sender"
    );
    assert_eq!(two.accept(late, now), Err(RejectReason::Replayed));
}

#[test]
fn a_peer_can_roam_after_handshakes_that_have_crossed() {
    let now = Instant::now();
    let (mut one, mut two) = pair(now);
    let (initiator, responder) = handshake(2);
    two.install(&initiator, now);
    let (old, _) = one.reserve(0, 1).unwrap();
    assert!(two.is_newest(old));

    two.accept(
        Header {
            index: responder.send_index,
            ..old
        },
        now,
    )
    .unwrap();
    assert!(
        !two.is_newest(old),
        "the peer has gone on to the later pair"
    );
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
fn the_old_key_pair_is_kept_for_the_grace_period() {
    let now = Instant::now();
    let (mut one, mut two) = pair(now);
    open(&mut two, &seal(&mut one, b"a").unwrap(), now).unwrap();
    let late = seal(&mut one, b"late").unwrap();
    let (initiator, responder) = handshake(2);
    two.install(&responder, now);
    assert_eq!(
        seal(&mut two, b"b").unwrap()[1..5],
        [0, 0, 0, 1],
        "still under the old pair"
    );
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
    assert_eq!(
        (seal(&mut one, b"b"), one.suite(), one.end()),
        (None, None, None)
    );
}

#[test]
fn many_handshakes_never_push_out_the_pair_in_use() {
    let now = Instant::now();
    let (mut one, mut two) = pair(now);
    open(&mut two, &seal(&mut one, b"a").unwrap(), now).unwrap();
    let dropped: Vec<_> = (2..20)
        .flat_map(|number| two.install(&handshake(number).1, now))
        .collect();
    assert_eq!((dropped.len(), dropped.contains(&101)), (15, false));
    open(&mut two, &seal(&mut one, b"b").unwrap(), now).unwrap();
}

#[test]
fn the_initiator_asks_for_new_keys_first_and_a_used_up_key_sends_nothing() {
    let now = Instant::now();
    let (mut one, mut two) = pair(now);
    open(&mut two, &seal(&mut one, b"a").unwrap(), now).unwrap();
    let later = now + LIMITS.age;
    assert!(!one.need_rekey(now) && one.need_rekey(later));
    assert!(!two.need_rekey(later) && two.need_rekey(later + RESPONDER_DELAY));
    let sent = (1..1000).filter(|_| seal(&mut one, b"").is_some()).count();
    assert_eq!(sent, 799);
    assert!(one.need_rekey(now));
}

proptest! {
    /// Uses the `chacha20poly1305` crate as the reference implementation.
    #[test]
    fn chacha_matches_an_independent_implementation(
        key: [u8; 32],
        counter: u64,
        header: [u8; 13],
        body in proptest::collection::vec(any::<u8>(), 0..2000),
    ) {
        let ours = Cipher::new(Suite::ChaCha, &key);
        let mut one = [&body[..], &[0; TAG]].concat();
        let mut two = body.clone();
        ours.seal(counter, &header, &mut one);
        let mut nonce = [0; 12];
        nonce[4..].copy_from_slice(&counter.to_be_bytes());
        let theirs = ChaCha20Poly1305::new(&key.into());
        let other = theirs
            .encrypt_inout_detached(&nonce.into(), &header, (&mut two[..]).into())
            .unwrap();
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
        prop_assert_eq!(cipher.open(counter, header, sealed), Err(RejectReason::Forged));
    }
}

/// A naive model of the replay window: the set of all counters seen.
#[derive(Default)]
struct Model {
    seen: BTreeSet<u64>,
}

impl Model {
    fn accept(&mut self, counter: u64) -> bool {
        let old = self
            .seen
            .last()
            .is_some_and(|highest| *highest > counter && highest - counter >= WINDOW);
        counter != u64::MAX && !old && self.seen.insert(counter)
    }
}

proptest! {
    #[test]
    fn the_window_agrees_with_a_set_of_everything_seen(
        start in prop_oneof![Just(0_u64), 0..1_000_000_u64, Just(u64::MAX - 60_000)],
        steps in proptest::collection::vec(
            prop_oneof![
                4 => -300_i64..300,
                1 => -20_000_i64..20_000,
                1 => 16_300_i64..16_340,
                1 => -16_340_i64..-16_300,
            ],
            1..600),
    ) {
        let (mut window, mut model) = (ReplayWindow::default(), Model::default());
        let mut at = start;
        for step in steps {
            at = at.saturating_add_signed(step);
            prop_assert_eq!(window.accept(at), model.accept(at));
            prop_assert!(!window.accept(at));
        }
    }
}

#[test]
fn eight_thousand_packets_may_arrive_in_reverse_order() {
    assert_ne!(WINDOW, WINDOW.min(8191));
    let mut window = ReplayWindow::default();
    assert!((0..8192).rev().all(|counter| window.accept(counter)));
    assert!(!(0..8192).any(|counter| window.accept(counter)));
}

#[test]
fn the_last_counter_is_refused_so_that_nothing_wraps() {
    let mut window = ReplayWindow::default();
    assert!(window.accept(u64::MAX - 1));
    assert!(!window.accept(u64::MAX));
    assert!(!window.accept(0));
}
