//! Tests of two connected sessions, with intact, fragmented, corrupted and hostile input.

use proptest::prelude::*;

use super::*;
use crate::peer::BootId;
use crate::record::Record;
use crate::record::tests::record;

/// A message of about this length.
fn state(length: u32) -> Message {
    Message::Want(
        (0..length / 8)
            .map(|n| crate::PeerName::from_u64(n.into()))
            .collect(),
    )
}

fn say(session: &mut Session, message: &Message) -> bool {
    session.send(&message.encode())
}

fn introduction(secret: u8) -> Introduction {
    let identity = Identity::from_secret([secret; 32]);
    Introduction::new(
        &identity,
        &Record {
            boot: BootId(secret.into()),
            ..record(&identity)
        },
        6783,
    )
}

fn session(role: Role, secret: u8, psk: Psk) -> Session {
    session_with(role, secret, psk, Hello::OURS)
}

fn session_with(role: Role, secret: u8, psk: Psk, hello: Hello) -> Session {
    Session::new(role, config(secret, psk, hello), None, [secret + 100; 32])
}

fn config(secret: u8, psk: Psk, hello: Hello) -> Arc<SessionConfig> {
    let identity = Identity::from_secret([secret; 32]);
    Arc::new(SessionConfig {
        identity,
        psk,
        hello,
        introduction: introduction(secret),
    })
}

fn pair() -> (Session, Session) {
    (
        session(Role::Initiator, 1, Psk::open()),
        session(Role::Responder, 2, Psk::open()),
    )
}

/// Moves bytes in both directions until neither side has output. Both sides accept any
/// introduction.
fn settle(one: &mut Session, two: &mut Session) -> (Vec<Received>, Vec<Received>) {
    let (mut left, mut right) = (Vec::new(), Vec::new());
    loop {
        let mut moved = false;
        for direction in 0..2 {
            let (from, to) = if direction == 0 {
                (&mut *one, &mut *two)
            } else {
                (&mut *two, &mut *one)
            };
            let events = if direction == 0 {
                &mut right
            } else {
                &mut left
            };
            if let Some(bytes) = from.take_output() {
                moved = true;
                let _ = to.handle_bytes(&bytes);
            }
            while let Some(event) = to.poll_received() {
                if matches!(event, Received::Introduced(_)) {
                    to.accept();
                    to.handle_bytes(&[]).unwrap();
                }
                events.push(event);
            }
        }
        if !moved {
            return (left, right);
        }
    }
}

fn established() -> (Session, Session) {
    let (mut one, mut two) = pair();
    settle(&mut one, &mut two);
    (one, two)
}

#[test]
fn two_sessions_introduce_themselves_and_agree_on_the_number() {
    let (mut one, mut two) = pair();
    let (left, right) = settle(&mut one, &mut two);
    assert_eq!(left, [Received::Introduced(introduction(2))]);
    assert_eq!(right, [Received::Introduced(introduction(1))]);
    assert_eq!(one.id, two.id);
    assert_ne!(one.id, 0);
}

#[test]
fn a_long_message_is_chunked_and_reassembled() {
    let (mut one, mut two) = established();
    let long = state(300_000);
    assert!(say(&mut one, &long) && say(&mut one, &Message::Ping(1)));
    let (_, right) = settle(&mut one, &mut two);
    assert_eq!(
        right,
        [Received::Message(long), Received::Message(Message::Ping(1))]
    );
}

#[test]
fn another_secret_is_refused_and_both_ends_say_so() {
    let mut one = session(Role::Initiator, 1, Psk::derive("this"));
    let mut two = session(Role::Responder, 2, Psk::open());
    two.handle_bytes(&one.take_output().unwrap()).unwrap();
    for _ in 0..2 {
        one.handle_bytes(&two.take_output().unwrap()).unwrap();
        let answer = two.handle_bytes(&one.take_output().unwrap());
        if answer.is_err() {
            assert_eq!(answer, Err(SessionError::Secret));
        }
    }
    assert_eq!(
        one.handle_bytes(&two.take_output().unwrap()),
        Err(SessionError::Secret)
    );
    assert!(one.poll_received().is_none() && two.poll_received().is_none());
}

#[test]
fn a_session_does_not_pass_from_one_connection_to_another() {
    let begin = |role, secret, binding| {
        Session::new(
            role,
            config(secret, Psk::open(), Hello::OURS),
            binding,
            [secret; 32],
        )
    };
    for (near, far) in [
        (None, None),
        (Some([1; 32]), Some([1; 32])),
        (Some([1; 32]), Some([2; 32])),
        (Some([1; 32]), None),
        (None, Some([1; 32])),
    ] {
        let (mut one, mut two) = (
            begin(Role::Initiator, 1, near),
            begin(Role::Responder, 2, far),
        );
        let (left, right) = settle(&mut one, &mut two);
        let met = left.len() + right.len() == 2;
        assert_eq!(met, near == far, "{near:?} {far:?}: {left:?} {right:?}");
    }
}

#[test]
fn a_refusal_arrives_with_its_reason() {
    let (mut one, mut two) = pair();
    let refusal = Refusal::Clone(crate::PeerName::from_u64(1));
    for _ in 0..3 {
        if let Some(bytes) = one.take_output() {
            two.handle_bytes(&bytes).unwrap();
        }
        if two.poll_received().is_some() {
            two.refuse(refusal.clone());
        }
        if let Some(bytes) = two.take_output() {
            one.handle_bytes(&bytes).unwrap();
        }
    }
    assert_eq!(
        one.poll_received(),
        Some(Received::Message(Message::Refused(refusal)))
    );
    assert_eq!(two.handle_bytes(b"more"), Ok(()));
    assert!(two.poll_received().is_none());
}

#[test]
fn a_tampered_hello_breaks_the_handshake() {
    let mut one = session_with(
        Role::Initiator,
        1,
        Psk::open(),
        Hello {
            features: 1,
            ..Hello::OURS
        },
    );
    let mut two = session(Role::Responder, 2, Psk::open());
    let mut hello = one.take_output().unwrap();
    hello[11] = 0; // an attacker strips the feature
    two.handle_bytes(&hello).unwrap();
    one.handle_bytes(&two.take_output().unwrap()).unwrap();
    assert_eq!(
        two.handle_bytes(&one.take_output().unwrap()),
        Err(SessionError::Secret)
    );
}

#[test]
fn an_old_protocol_version_is_refused_and_both_ends_learn_why() {
    let mut old = session_with(
        Role::Initiator,
        1,
        Psk::open(),
        Hello {
            lowest: 1,
            highest: 1,
            features: 0,
        },
    );
    let mut new = session(Role::Responder, 2, Psk::open());
    let error = new
        .handle_bytes(&old.take_output().unwrap())
        .unwrap_err()
        .to_string();
    assert!(error.contains("older"), "{error}");
    let error = old
        .handle_bytes(&new.take_output().unwrap())
        .unwrap_err()
        .to_string();
    assert!(error.contains("newer"), "{error}");
}

#[test]
fn foreign_protocols_are_dropped_at_their_first_bytes() {
    for words in [&b"GET / HTTP/1.1\r\n"[..], &[0x16, 3, 1, 2], &[0; 64]] {
        let (_, mut two) = pair();
        assert_eq!(
            two.handle_bytes(words),
            Err(SessionError::Hello(HelloError::Magic))
        );
        assert!(
            two.take_output().is_none(),
            "no reply to a foreign protocol"
        );
    }
}

#[test]
fn an_unreadable_message_is_skipped_and_the_session_goes_on() {
    let (mut one, mut two) = established();
    for message in [&[11, 255][..], &[222, 255], &[]] {
        one.send(message); // a truncated message, an unknown kind, and an empty message
    }
    let (_, heard) = settle(&mut one, &mut two);
    assert_eq!(heard, [Received::Unreadable, Received::Unreadable]);
    say(&mut one, &Message::Ping(7));
    assert_eq!(
        settle(&mut one, &mut two).1,
        [Received::Message(Message::Ping(7))]
    );
}

#[test]
fn a_message_that_never_ends_is_cut_off_at_the_limit() {
    let (mut one, mut two) = established();
    for _ in 0..200 {
        let mut out = Vec::new();
        if let State::Open { sealer } = &mut one.state {
            sealer.seal(&[MORE; CHUNK], &mut out);
        }
        if two.handle_bytes(&out).is_err() {
            assert!(two.partial.len() <= MESSAGE_LIMIT);
            return;
        }
    }
    panic!("200 records of a never-ending message were taken");
}

#[test]
fn bytes_before_the_decision_wait_up_to_a_bound() {
    let (mut one, mut two) = pair();
    two.handle_bytes(&one.take_output().unwrap()).unwrap();
    one.handle_bytes(&two.take_output().unwrap()).unwrap();
    two.handle_bytes(&one.take_output().unwrap()).unwrap();
    one.handle_bytes(&two.take_output().unwrap()).unwrap();
    two.handle_bytes(&one.take_output().unwrap()).unwrap();
    assert!(matches!(two.poll_received(), Some(Received::Introduced(_))));
    two.handle_bytes(&[0; 1000]).unwrap();
    assert!(two.poll_received().is_none());
    assert!(two.handle_bytes(&vec![0; WAITING_LIMIT]).is_err());
}

/// Runs a whole session with every write passed through `alter`: an introduction and a message in
/// each direction. Returns how many of the four arrived.
fn conversation(mut alter: impl FnMut(usize, Vec<u8>) -> Vec<Vec<u8>>) -> usize {
    let (mut one, mut two) = pair();
    let (mut count, mut arrived, mut said) = (0, 0, false);
    loop {
        let mut moved = false;
        for direction in 0..2 {
            let (from, to) = if direction == 0 {
                (&mut one, &mut two)
            } else {
                (&mut two, &mut one)
            };
            let Some(bytes) = from.take_output() else {
                continue;
            };
            moved = true;
            let length = bytes.len();
            for chunk in alter(count, bytes) {
                if to.handle_bytes(&chunk).is_err() {
                    return arrived;
                }
                while let Some(event) = to.poll_received() {
                    arrived += 1;
                    if matches!(event, Received::Introduced(_)) {
                        to.accept();
                    }
                    if to.handle_bytes(&[]).is_err() {
                        return arrived;
                    }
                }
            }
            count += length;
        }
        if !moved && !said {
            said = true;
            moved = say(&mut one, &state(100)) | say(&mut two, &Message::Ping(3));
        }
        if !moved {
            return arrived;
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn the_read_size_does_not_affect_a_session(size in 1usize..40) {
        prop_assert_eq!(
            conversation(|_, bytes| bytes.chunks(size).map(<[u8]>::to_vec).collect()),
            4
        );
    }

    #[test]
    fn a_flipped_bit_anywhere_ends_or_stalls_the_session(at in 0usize..10_000, bit in 0u8..8) {
        let mut length = 0;
        conversation(|count, bytes| {
            length = count + bytes.len();
            vec![bytes]
        });
        let (at, mut flipped) = (at % length, false);
        let arrived = conversation(|count, mut bytes| {
            if let Some(byte) = at.checked_sub(count).and_then(|at| bytes.get_mut(at)) {
                *byte ^= 1 << bit;
                flipped = true;
            }
            vec![bytes]
        });
        // A corrupted length may leave one side waiting for bytes forever; the mesh's timeout
        // handles that.
        prop_assert!(flipped && arrived < 4);
    }

    #[test]
    fn garbage_after_the_hello_never_panics(
        bytes in proptest::collection::vec(any::<u8>(), 0..400),
    ) {
        let (mut one, mut two) = pair();
        let hello = one.take_output().unwrap();
        let _ = two.handle_bytes(&hello);
        let _ = two.handle_bytes(&bytes);
        prop_assert!(two.poll_received().is_none());
    }

    #[test]
    fn garbage_in_an_open_session_closes_it(
        bytes in proptest::collection::vec(any::<u8>(), 64..200),
    ) {
        let (_, mut two) = established();
        let mut record = u16::try_from(bytes.len()).unwrap().to_be_bytes().to_vec();
        record.extend_from_slice(&bytes);
        prop_assert_eq!(
            two.handle_bytes(&record),
            Err(SessionError::Framing("a chunk failed authentication"))
        );
    }
}
