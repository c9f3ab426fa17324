//! Tests of two handshake state machines that exchange messages.

mod golden;

use super::{
    flood::COOKIE_LIFE,
    message::{LONGEST, Message},
    *,
};
use crate::packet::Kind;

const MILLI: Duration = Duration::from_millis(1);

fn identity(end: usize) -> Identity {
    Identity::from_secret([u8::try_from(end + 1).unwrap(); 32])
}

/// Ends are numbered by the order of their names: end 0 has the lower one.
fn ends() -> [usize; 2] {
    if identity(0).name() < identity(1).name() {
        [0, 1]
    } else {
        [1, 0]
    }
}

fn machine(end: usize, psk: Psk, suites: Suites) -> Handshakes {
    let config = HandshakeConfig {
        identity: identity(end),
        psk,
        incarnation: Incarnation(1),
        boot: BootId(1),
        suites,
    };
    Handshakes::new(config, Entropy::seeded(end as u64))
}

fn pair() -> ([Handshakes; 2], Instant) {
    let machines = ends().map(|end| machine(end, Psk::derive("secret"), Suites::accepted(true)));
    #[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
    let now = Instant::now();
    (machines, now)
}

fn known(key: &[u8; 32]) -> Option<KnownPeer> {
    (0..2)
        .map(identity)
        .find(|identity| identity.noise_key() == key)
        .map(|identity| identity.name().into())
}

fn want(machine: &mut Handshakes, other: usize, paths: &[Path], now: Instant) {
    let identity = identity(ends()[other]);
    machine.want(identity.name(), *identity.noise_key(), paths.to_vec(), now);
    machine.handle_timeout(now);
}

fn from(end: u8) -> Destination {
    Destination::Address(([10, 0, 0, end], 6783).into())
}

/// Drains a machine's output into the messages to send and the keys to install.
fn outputs(machine: &mut Handshakes) -> (Vec<Vec<u8>>, Vec<SessionKeys>) {
    let (mut messages, mut keys) = (Vec::new(), Vec::new());
    while let Some(command) = machine.poll_output() {
        if let Command::Handshake { bytes, .. } = command {
            messages.push(bytes);
        } else if let Command::Install {
            keys: installed, ..
        } = command
        {
            keys.push(installed);
        }
    }
    (messages, keys)
}

fn deliver(
    machine: &mut Handshakes,
    messages: &[Vec<u8>],
    now: Instant,
) -> Vec<Result<(), HandshakeError>> {
    let check = Mac1Check::new(machine.config.identity.noise_key(), &machine.config.psk);
    let passes = |message: &Vec<u8>| Kind::of(message) == Ok(Kind::Cookie) || check.passes(message);
    assert!(messages.iter().all(passes));
    messages
        .iter()
        .map(|message| machine.handle_message(from(1), message, &known, now))
        .collect()
}

fn match_up(initiator: &SessionKeys, responder: &SessionKeys) {
    assert!(initiator.initiator && !responder.initiator);
    assert_eq!(
        (&initiator.send, &initiator.receive),
        (&responder.receive, &responder.send)
    );
    assert_eq!(
        (initiator.send_index, initiator.receive_index),
        (responder.receive_index, responder.send_index)
    );
    assert_eq!(initiator.suite, responder.suite);
    assert_ne!(initiator.send, initiator.receive);
}

#[test]
fn two_messages_give_both_ends_the_same_keys() {
    let ([mut one, mut two], now) = pair();
    want(&mut one, 1, &[Path::DIRECT], now);
    let (initiation, _) = outputs(&mut one);
    assert_eq!(deliver(&mut two, &initiation, now), [Ok(())]);
    let (response, responder) = outputs(&mut two);
    assert_eq!(deliver(&mut one, &response, now), [Ok(())]);
    match_up(&outputs(&mut one).1[0], &responder[0]);
    assert_eq!(one.poll_timeout(), None);
    assert_eq!(
        deliver(&mut one, &response, now),
        [Err(HandshakeError::Unexpected)]
    );
    assert_eq!(
        deliver(&mut two, &initiation, now),
        [Err(HandshakeError::Replayed)]
    );
}

#[test]
fn when_both_begin_the_lower_name_wins() {
    let ([mut one, mut two], now) = pair();
    want(&mut one, 1, &[Path::DIRECT], now);
    want(&mut two, 0, &[Path::DIRECT], now);
    let (from_one, from_two) = (outputs(&mut one).0, outputs(&mut two).0);
    deliver(&mut one, &from_two, now);
    deliver(&mut two, &from_one, now);
    let (back_to_two, _) = outputs(&mut one);
    let (back_to_one, responder) = outputs(&mut two);
    assert_eq!(
        deliver(&mut two, &back_to_two, now),
        [Err(HandshakeError::Unexpected)]
    );
    assert_eq!(deliver(&mut one, &back_to_one, now), [Ok(())]);
    match_up(&outputs(&mut one).1[0], &responder[0]);
    assert_eq!((one.poll_timeout(), two.poll_timeout()), (None, None));
}

#[test]
fn retries_rotate_through_the_paths_with_backoff() {
    let ([mut one, _], now) = pair();
    let relayed = Path::through(&[PeerName::from_u64(9)]).unwrap();
    want(&mut one, 1, &[Path::DIRECT, relayed], now);
    let (mut tried, mut at) = (Vec::new(), now);
    while tried.len() < 9 {
        while let Some(Command::Handshake {
            to: Destination::Peer(_, path),
            ..
        }) = one.poll_output()
        {
            tried.push((at - now, path));
        }
        at = one.poll_timeout().unwrap();
        one.handle_timeout(at);
    }
    let times = [0, 100, 300, 700, 1500, 3100, 6300, 11_300, 16_300];
    let paths = [Path::DIRECT, relayed].into_iter().cycle();
    assert_eq!(
        tried,
        times
            .into_iter()
            .map(|time| MILLI * time)
            .zip(paths)
            .collect::<Vec<_>>()
    );
    one.forget(identity(ends()[1]).name());
    assert_eq!(one.poll_timeout(), None);
}

#[test]
fn a_burst_leaves_room_for_the_next_after_a_response_or_a_timeout() {
    let ([mut one, mut two], now) = pair();
    want(&mut one, 1, &[Path::DIRECT], now);
    let (initiation, _) = outputs(&mut one);
    for peer in (2..=BURST).map(identity) {
        one.want(peer.name(), *peer.noise_key(), vec![Path::DIRECT], now);
    }
    assert!(one.has_room(now), "only one has been sent");
    one.handle_timeout(now);
    assert!(!one.has_room(now));
    assert!(one.has_room(now + FIRST_RETRY_DELAY));

    assert_eq!(deliver(&mut two, &initiation, now), [Ok(())]);
    assert_eq!(deliver(&mut one, &outputs(&mut two).0, now), [Ok(())]);
    assert!(one.has_room(now));
}

#[test]
fn a_handshake_that_is_under_way_takes_a_new_path_at_once() {
    let ([mut one, _], now) = pair();
    let (peer, relayed) = (
        identity(ends()[1]).name(),
        Path::through(&[PeerName::from_u64(9)]).unwrap(),
    );
    one.set_paths(peer, vec![Path::DIRECT, relayed], now);
    assert_eq!(one.poll_timeout(), None, "no handshake is wanted");
    want(&mut one, 1, &[Path::DIRECT], now);
    outputs(&mut one);
    one.set_paths(peer, vec![Path::DIRECT, relayed], now);
    one.handle_timeout(now);
    let Some(Command::Handshake { to, .. }) = one.poll_output() else {
        panic!("an initiation")
    };
    assert_eq!(to, Destination::Peer(peer, relayed));
    one.set_paths(peer, vec![Path::DIRECT, relayed], now);
    assert_ne!(one.poll_timeout(), Some(now), "nothing has changed");
}

#[test]
fn a_clone_gets_no_keys_while_the_original_runs_and_never_locks_it_out() {
    let ([mut original, mut responder], now) = pair();
    let config = HandshakeConfig {
        incarnation: Incarnation(9),
        boot: BootId(2),
        ..original.config.clone()
    };
    let mut clone = Handshakes::new(config, Entropy::seeded(9));
    let [genuine, cloned] = [&mut original, &mut clone].map(|machine| {
        want(machine, 1, &[Path::DIRECT], now);
        outputs(machine).0.remove(0)
    });
    let running = |key: &[u8; 32]| {
        known(key).map(|peer| KnownPeer {
            boot: Some(BootId(1)),
            ..peer
        })
    };
    assert_eq!(
        responder.handle_message(from(1), &cloned, &running, now),
        Err(HandshakeError::OtherBoot)
    );
    // While the original is unreachable, the clone looks like a restart of it.
    assert_eq!(
        responder.handle_message(from(1), &cloned, &known, now),
        Ok(())
    );
    assert_eq!(
        responder.handle_message(from(1), &genuine, &running, now),
        Ok(())
    );
    assert_eq!(
        responder.handle_message(from(1), &genuine, &running, now),
        Err(HandshakeError::Replayed)
    );
}

#[test]
fn unknown_peers_other_secrets_and_other_suites_are_rejected() {
    let ([mut one, mut two], now) = pair();
    want(&mut one, 1, &[Path::DIRECT], now);
    let (initiation, _) = outputs(&mut one);
    let no_peer = |_: &[u8; 32]| None;
    let rejected = two.handle_message(from(1), &initiation[0], &no_peer, now);
    assert_eq!(rejected, Err(HandshakeError::UnknownPeer));
    let mut other = machine(ends()[1], Psk::derive("other"), Suites::accepted(true));
    assert_eq!(
        other.handle_message(from(1), &initiation[0], &known, now),
        Err(HandshakeError::DecryptionFailed)
    );
    assert!(other.poll_output().is_none());
    let mut modern = machine(ends()[1], Psk::derive("secret"), Suites::from_bits(0x80));
    assert_eq!(
        deliver(&mut modern, &initiation, now),
        [Err(HandshakeError::NoCommonSuite)]
    );
    assert_eq!(
        deliver(&mut two, &initiation, now),
        [Ok(())],
        "and the handshake is still good"
    );
    let (response, _) = outputs(&mut two);
    assert_eq!(deliver(&mut one, &response, now), [Ok(())]);
}

#[test]
fn a_peer_that_lacks_the_active_secret_is_reached_with_an_accepted_one() {
    let ([_, mut two], now) = pair();
    let rotating = Psk::derive("new").accepting(Psk::derive("secret"));
    let mut one = machine(ends()[0], rotating, Suites::accepted(true));
    want(&mut one, 1, &[Path::DIRECT], now);
    let (first, _) = outputs(&mut one);
    assert!(!Mac1Check::new(two.config.identity.noise_key(), &two.config.psk).passes(&first[0]));
    one.handle_timeout(now + FIRST_RETRY_DELAY);
    assert_eq!(deliver(&mut two, &outputs(&mut one).0, now), [Ok(())]);
    assert_eq!(deliver(&mut one, &outputs(&mut two).0, now), [Ok(())]);
}

#[test]
fn under_a_flood_initiations_need_a_cookie_and_are_rate_limited() {
    let ([mut one, mut two], now) = pair();
    let peer = identity(ends()[1]).name();
    let mut answers = Vec::new();
    for _ in 0..150 {
        one.forget(peer);
        want(&mut one, 1, &[Path::DIRECT], now);
        deliver(&mut two, &outputs(&mut one).0, now);
        answers.extend(outputs(&mut two).0);
    }
    let cookies: Vec<_> = answers
        .into_iter()
        .filter(|answer| Kind::of(answer) == Ok(Kind::Cookie))
        .collect();
    assert_eq!(cookies.len(), 50);
    // Only the last cookie matches the initiation in progress; the others reply to older ones.
    assert_eq!(
        deliver(&mut one, &cookies[..1], now),
        [Err(HandshakeError::Unexpected)]
    );
    let mut forged = cookies[49].clone();
    forged[40] ^= 1;
    assert_eq!(
        deliver(&mut one, &[forged], now),
        [Err(HandshakeError::DecryptionFailed)]
    );
    assert_eq!(deliver(&mut one, &cookies[49..], now), [Ok(())]);
    assert_eq!(one.poll_timeout(), Some(now));
    one.handle_timeout(now);
    let (proven, _) = outputs(&mut one);
    let elsewhere = two.handle_message(from(7), &proven[0], &known, now);
    assert!(
        elsewhere.is_ok() && outputs(&mut two).1.is_empty(),
        "a cookie is good at one address"
    );
    assert_eq!(deliver(&mut two, &proven, now), [Ok(())]);
    let (response, keys) = outputs(&mut two);
    assert_eq!(
        (Kind::of(&response[0]), keys.len()),
        (Ok(Kind::Response), 1)
    );
    let again: Vec<_> = (0..12)
        .flat_map(|_| deliver(&mut two, &proven, now))
        .collect();
    assert_eq!(
        again
            .iter()
            .filter(|result| **result == Err(HandshakeError::RateLimited))
            .count(),
        3
    );
    let later = now + COOKIE_LIFE;
    assert_eq!(
        deliver(&mut two, &proven, later),
        [Err(HandshakeError::Replayed)],
        "the flood is over"
    );
}

#[test]
fn a_forged_response_does_not_abort_the_handshake() {
    let ([mut one, mut two], now) = pair();
    want(&mut one, 1, &[Path::DIRECT], now);
    let (initiation, _) = outputs(&mut one);
    let Some(Message::Initiation { sender, .. }) = Message::parse(&initiation[0]) else {
        panic!("an initiation")
    };
    let mut forged = Message::Response {
        sender: 1,
        receiver: sender,
        noise: &[7; 49],
    }
    .write();
    Mac1Check::new(one.config.identity.noise_key(), &one.config.psk).sign(&mut forged, 0, None);
    assert_eq!(
        deliver(&mut one, &[forged], now),
        [Err(HandshakeError::DecryptionFailed)]
    );
    deliver(&mut two, &initiation, now);
    let (response, _) = outputs(&mut two);
    assert_eq!(deliver(&mut one, &response, now), [Ok(())]);
}

/// Starts the Noise handshake of a later version, which the test plays by hand.
fn later_version(end: usize, responder: Option<usize>) -> Handshake {
    let remote_key = responder.map(|other| *identity(ends()[other]).noise_key());
    let psk = Psk::derive("secret");
    Handshake::new(
        Pattern::Sleeve { remote_key },
        &identity(ends()[end]),
        &psk,
        PROLOGUE,
        responder.is_some(),
        [9; 32],
    )
}

fn mac1_check(machine: &Handshakes) -> Mac1Check {
    Mac1Check::new(machine.config.identity.noise_key(), &machine.config.psk)
}

#[test]
fn an_extended_initiation_is_answered_up_to_the_size_limit_and_never_amplified() {
    for (size, is_accepted) in [
        (158, true),
        (159, true),
        (LONGEST, true),
        (LONGEST + 1, false),
    ] {
        let ([one, mut two], now) = pair();
        let HandshakeConfig {
            incarnation,
            boot,
            suites,
            psk,
            ..
        } = one.config;
        let mut payload = Offer {
            incarnation,
            boot,
            secret: psk.tag(),
            counter: 1,
            suites,
        }
        .write()
        .to_vec();
        payload.resize(payload.len() + size - 158, 0xee);
        let mut later = later_version(0, Some(1));
        let mut initiation = Message::Initiation {
            sender: 1,
            noise: &later.write(&payload),
        }
        .write();
        mac1_check(&two).sign(&mut initiation, 0, None);
        assert_eq!(initiation.len(), size);
        assert_eq!(mac1_check(&two).passes(&initiation), is_accepted, "{size}");
        assert_eq!(
            two.handle_message(from(1), &initiation, &known, now)
                .is_ok(),
            is_accepted,
            "{size}"
        );
        if is_accepted {
            let (response, keys) = outputs(&mut two);
            assert!(response[0].len() <= size);
            let Some(Message::Response { noise, .. }) = Message::parse(&response[0]) else {
                panic!("a response")
            };
            later.read(noise).unwrap();
            assert_eq!(later.split().initiator, *keys[0].receive);
        }
    }
}

#[test]
fn an_extended_response_completes_the_handshake() {
    let ([mut one, _], now) = pair();
    want(&mut one, 1, &[Path::DIRECT], now);
    let (initiation, _) = outputs(&mut one);
    let Some(Message::Initiation { sender, noise }) = Message::parse(&initiation[0]) else {
        panic!("an initiation")
    };
    let mut later = later_version(1, None);
    later.read(noise).unwrap();
    let noise = later.write(&[Suite::ChaCha as u8, 0x08, 0x01]);
    let mut response = Message::Response {
        sender: 1,
        receiver: sender,
        noise: &noise,
    }
    .write();
    mac1_check(&one).sign(&mut response, 0, None);
    assert_eq!(deliver(&mut one, &[response], now), [Ok(())]);
    assert_eq!(later.split().initiator, *outputs(&mut one).1[0].send);
}
