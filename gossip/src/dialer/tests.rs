//! Tests of dial scheduling, in virtual time.

use super::peers::{HIGHER_NAME_DELAY, SPREAD};
use super::*;

const SECOND: Duration = Duration::from_secs(1);

#[expect(clippy::disallowed_methods, reason = "an origin for virtual time")]
fn origin() -> Instant {
    Instant::now()
}

fn target() -> Target {
    "host2".parse().unwrap()
}

fn lower() -> PeerName {
    PeerName::from_u64(1)
}

fn higher() -> PeerName {
    PeerName::from_u64(2)
}

fn entropy() -> Entropy {
    Entropy::seeded(5)
}

fn address(host: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host], 6783))
}

fn dial_target(host: u8) -> Target {
    Target::tcp(address(host))
}

fn listed(host: u8) -> (Target, Cost) {
    (dial_target(host), Cost::NAT)
}

fn path() -> Path {
    Path {
        address: address(2).ip(),
        seen_as: None,
        cost: Cost::NAT,
        is_named: false,
        boot: crate::BootId(1),
        yields_to_relay: false,
        is_cross_site: true,
        is_from_spare_port: false,
    }
}

fn within_site() -> Path {
    Path {
        is_cross_site: false,
        ..path()
    }
}

/// Starts the next dial, which must be due.
fn dial(dialer: &mut Dialer, now: Instant) -> (Key, Target) {
    let (key, _) = dialer
        .start_next(ConnectionId(1), now)
        .expect("a dial is due");
    let target = key.target().clone();
    (key, target)
}

/// Fails each dial immediately and returns the delays between them.
fn waits(dialer: &mut Dialer, count: usize, mut now: Instant) -> Vec<Duration> {
    let mut entropy = entropy();
    let mut waits = Vec::new();
    for _ in 0..count {
        let due = dialer.due().unwrap();
        waits.push(due.saturating_duration_since(now));
        now = due.max(now);
        let (key, _) = dial(dialer, now);
        dialer.failed(&key, "refused".into(), &mut entropy, now);
    }
    waits
}

#[test]
fn a_refusal_counts_only_if_its_dial_had_the_current_credentials() {
    let now = origin();
    let refusal = ConnectionError::Refused(Refusal::NotAuthorized(lower()));
    let mut dialer = Dialer::new(lower());
    dialer.add_target(target(), now);
    let (key, _) = dial(&mut dialer, now);
    dialer.retry_refused(now);
    dialer.failed(&key, refusal.clone(), &mut entropy(), now);
    assert_eq!(dialer.candidates[&key].error, None);

    dial(&mut dialer, now);
    dialer.failed(&key, refusal.clone(), &mut entropy(), now);
    assert_eq!(dialer.candidates[&key].error, Some(refusal));
    assert!(dialer.due() > Some(now));
}

#[test]
fn a_target_is_dialled_at_once_and_then_with_backoff() {
    let start = origin();
    let mut dialer = Dialer::new(lower());
    dialer.add_target(target(), start);
    let waits = waits(&mut dialer, 16, start);
    assert_eq!(waits[0], Duration::ZERO);
    assert!(waits[1] >= SECOND.mul_f64(0.75) && waits[1] <= SECOND.mul_f64(1.25));
    assert!(waits.iter().all(|wait| *wait <= 60 * SECOND));
    assert!(waits[15] > 40 * SECOND);
}

#[test]
fn a_target_that_was_connected_today_is_dialled_every_second_and_a_discovered_peer_every_five() {
    let start = origin();
    let mut dialer = Dialer::new(lower());
    dialer.add_target(target(), start);
    let (key, _) = dial(&mut dialer, start);
    dialer.succeeded(&key, higher(), Cost::NAT, start);
    dialer.peer_connected(higher(), within_site(), &mut entropy(), start);
    assert_eq!(dialer.due(), None, "no dial while there is a session");
    dialer.peer_lost(higher(), false, &mut entropy(), start + SECOND);
    assert!(
        waits(&mut dialer, 16, start + SECOND)
            .iter()
            .all(|wait| *wait <= SECOND)
    );

    dialer.drop_target(&target());
    dialer.set_last_used(higher(), dial_target(2));
    dialer.learn(higher(), &[listed(2)], false, &mut entropy(), start);
    dialer.peer_connected(higher(), within_site(), &mut entropy(), start);
    dialer.peer_lost(higher(), false, &mut entropy(), start + SECOND);
    let waits = waits(&mut dialer, 16, start + SECOND);
    assert!(waits.iter().all(|wait| *wait <= 5 * SECOND) && waits[15] > 3 * SECOND);
}

#[test]
fn a_target_that_cannot_be_reached_is_reported_once_until_the_reason_changes() {
    let (start, mut random) = (origin(), entropy());
    let mut dialer = Dialer::new(lower());
    dialer.add_target(target(), start);
    let mut fail = |dialer: &mut Dialer, error: &str| {
        let now = dialer.due().unwrap();
        let (key, _) = dial(dialer, now);
        dialer.failed(&key, error.into(), &mut random, now)
    };
    assert!(
        !fail(&mut dialer, "refused"),
        "routers that are started together miss each other at first"
    );
    dialer.add_target(target(), start + SECOND);
    assert!(fail(&mut dialer, "refused") && !fail(&mut dialer, "refused"));
    assert!(fail(&mut dialer, "no answer") && !fail(&mut dialer, "no answer"));
    let mut dialer = Dialer::new(lower());
    dialer.learn(higher(), &[listed(9)], false, &mut entropy(), start);
    assert!(
        (0..5).all(|_| !fail(&mut dialer, "refused")),
        "only configured targets are reported"
    );
}

#[test]
fn adding_a_target_again_dials_it_now() {
    let start = origin();
    let mut dialer = Dialer::new(lower());
    dialer.add_target(target(), start);
    waits(&mut dialer, 12, start);
    let now = start + SECOND;
    dialer.add_target(target(), now);
    assert_eq!(
        dialer.start_next(ConnectionId(1), now),
        Some((Key::Target(target()), DialMode::Handshake))
    );
}

#[test]
fn a_target_of_a_connected_peer_is_dialled_only_if_it_is_cheaper() {
    let start = origin();
    let mut dialer = Dialer::new(lower());
    for target in [target(), "10.0.0.2".parse().unwrap()] {
        dialer.add_target(target, start);
        let (key, _) = dial(&mut dialer, start);
        dialer.succeeded(&key, higher(), Cost::NAT, start);
        dialer.peer_connected(higher(), within_site(), &mut entropy(), start);
    }
    assert_eq!(dialer.due(), None);
    dialer.peer_lost(higher(), false, &mut entropy(), start);
    assert!(dialer.due().is_some());
    dialer.peer_connected(higher(), within_site(), &mut entropy(), start);
    assert_eq!(dialer.due(), None, "the peer has dialled us");

    let worse = Path {
        address: address(3).ip(),
        cost: Cost::LastResort,
        ..within_site()
    };
    dialer.peer_connected(higher(), worse, &mut entropy(), start);
    assert!(dialer.due_of(&Key::Target(target())).is_some());
}

#[test]
fn when_two_learn_of_each_other_the_lower_name_dials_first() {
    let start = origin();
    let (mut first, mut second) = (Dialer::new(lower()), Dialer::new(higher()));
    first.learn(higher(), &[listed(9)], false, &mut entropy(), start);
    second.learn(lower(), &[listed(9)], false, &mut entropy(), start);
    assert!(first.due().unwrap() <= start + SPREAD);
    assert!(second.due().unwrap() >= start + HIGHER_NAME_DELAY);
}

#[test]
fn the_last_used_address_goes_first_and_a_silent_one_holds_up_no_other() {
    let start = origin();
    let mut dialer = Dialer::new(lower());
    dialer.set_last_used(higher(), dial_target(7));
    dialer.learn(
        higher(),
        &[listed(8), (dial_target(9), Cost::LOWEST)],
        false,
        &mut entropy(),
        start,
    );
    for host in [7, 9, 8] {
        assert_eq!(dial(&mut dialer, start + SECOND).1, dial_target(host));
    }
}

#[test]
fn a_restarted_peer_is_dialled_soon_whatever_the_wait_was() {
    let start = origin();
    let mut dialer = Dialer::new(lower());
    dialer.learn(higher(), &[listed(9)], false, &mut entropy(), start);
    waits(&mut dialer, 12, start);
    let now = start + 100 * SECOND;
    dialer.learn(higher(), &[listed(9)], false, &mut entropy(), now);
    assert!(dialer.due().unwrap() > now + SECOND, "nothing changed");
    dialer.learn(higher(), &[listed(9)], true, &mut entropy(), now);
    assert!(dialer.due().unwrap() <= now + SPREAD);
}

#[test]
fn the_number_of_dials_in_progress_is_limited() {
    let start = origin();
    let mut dialer = Dialer::new(lower());
    for number in 1..100u16 {
        dialer.add_target(format!("10.0.0.1:{number}").parse().unwrap(), start);
    }
    let mut started = 0;
    while dialer.start_next(ConnectionId(1), start).is_some() {
        started += 1;
    }
    assert_eq!(started, Window::default().size());
    assert_eq!(dialer.due(), None);
    dialer.window.widen();
    assert!(
        dialer.start_next(ConnectionId(1), start).is_some(),
        "a failed dial grows the window"
    );
}

#[test]
fn the_targets_of_a_departed_peer_are_vacant_until_a_successor_answers() {
    let start = origin();
    let mut dialer = Dialer::new(lower());
    // Three candidates for one peer: a DNS name that resolved to its address, that address, and its
    // record.
    dialer.add_target(target(), start);
    let (key, _) = dial(&mut dialer, start);
    dialer.answered(&key, address(2));
    dialer.failed(&key, "closed".into(), &mut entropy(), start);
    dialer.add_target(dial_target(2), start);
    dialer.learn(higher(), &[listed(2)], false, &mut entropy(), start);
    dialer.add_target(dial_target(3), start);
    dialer.forget_peer(higher(), &[dial_target(2)], start);
    assert_eq!(
        dialer.candidates().count(),
        3,
        "only the candidate from its record is dropped"
    );
    assert_eq!(dialer.vacant_targets().len(), 2);
    assert!(dialer.due_of(&key).is_some());

    dialer.succeeded(
        &Key::Target(dial_target(2)),
        PeerName::from_u64(77),
        Cost::NAT,
        start,
    );
    assert_eq!(dialer.vacant_targets(), [target()]);
    dialer.forget_peer(higher(), &[dial_target(2)], start);
    assert_eq!(
        dialer.vacant_targets(),
        [target()],
        "the address belongs to the successor"
    );
}

#[test]
fn an_address_that_has_moved_to_another_router_is_dropped_and_the_next_is_tried() {
    let (mut dialer, mut now) = (Dialer::new(lower()), origin());
    dialer.learn(
        higher(),
        &[listed(2), listed(3)],
        false,
        &mut entropy(),
        now,
    );
    for host in [2, 3] {
        now += SECOND;
        assert_eq!(dial(&mut dialer, now).1, dial_target(host));
        dialer.address_moved(&Key::Peer(higher(), dial_target(host)));
    }
    assert_eq!(dialer.due(), None);
}

#[test]
fn a_silent_gateway_is_only_probed_unless_it_is_the_target_of_a_site_that_is_cut_off() {
    let start = origin();
    let settle = |dialer: &mut Dialer| {
        let longest = waits(dialer, 40, start).into_iter().max().unwrap();
        let (_, mode) = dialer
            .start_next(ConnectionId(1), dialer.due().unwrap())
            .unwrap();
        (longest.as_secs(), mode)
    };
    for (gateway, pause) in [("quic://192.0.2.1", 20), ("quic://10.0.0.1", 480)] {
        let mut dialer = Dialer::new(lower());
        let addresses = [(gateway.parse().unwrap(), Cost::LOWEST)];
        dialer.learn(higher(), &addresses, false, &mut entropy(), start);
        assert_eq!(
            settle(&mut dialer),
            (pause, DialMode::ProbeWithoutSparePort)
        );
    }
    for (has_link, expected) in [
        (false, (60, DialMode::Handshake)),
        (true, (20, DialMode::Probe)),
    ] {
        let mut dialer = Dialer::new(lower());
        dialer.add_target("quic://192.0.2.1".parse().unwrap(), start);
        if has_link {
            dialer.peer_connected(higher(), path(), &mut entropy(), start);
        }
        assert_eq!(settle(&mut dialer), expected);
    }
}

/// Returns the dialer of a gateway that has just lost its only link, after a week.
fn cut_off_gateway() -> (Dialer, Key, Instant) {
    let start = origin();
    let mut dialer = Dialer::new(lower());
    dialer.add_target("quic://192.0.2.1".parse().unwrap(), start);
    let (key, _) = dial(&mut dialer, start);
    dialer.succeeded(&key, higher(), Cost::NAT, start);
    dialer.peer_connected(higher(), path(), &mut entropy(), start);
    let now = start + Duration::from_hours(7 * 24);
    dialer.peer_lost(higher(), true, &mut entropy(), now);
    (dialer, key, now)
}

#[test]
fn a_gateway_that_has_lost_all_links_probes_them_without_backoff() {
    let (mut dialer, key, start) = cut_off_gateway();
    assert!(
        waits(&mut dialer, 20, start)
            .iter()
            .all(|wait| *wait <= SECOND)
    );
    let next = dialer.start_next(ConnectionId(1), dialer.due().unwrap());
    assert_eq!(next, Some((key, DialMode::FastProbe)));
}

#[test]
fn the_only_link_is_redialled_soon_while_it_passes_only_small_packets() {
    let (mut dialer, key, _) = cut_off_gateway();
    for _ in 0..20 {
        let now = dialer.due().unwrap();
        dial(&mut dialer, now);
        dialer.failed(
            &key,
            ConnectionError::PathTooSmall(1228),
            &mut entropy(),
            now,
        );
        assert!(dialer.due().unwrap() <= now + 5 * SECOND);
    }
}

#[test]
fn a_gateway_that_never_answered_is_probed_from_a_spare_port_now_and_then() {
    let start = origin();
    let mut dialer = Dialer::new(lower());
    let addresses = [("quic://192.0.2.1".parse().unwrap(), Cost::NAT)];
    dialer.learn(higher(), &addresses, false, &mut entropy(), start);
    waits(&mut dialer, 20, start);

    let end = dialer.due().unwrap() + 600 * SECOND;
    let mut spare_ports = 0;
    while let Some(now) = dialer.due().filter(|due| *due < end) {
        let (key, mode) = dialer.start_next(ConnectionId(1), now).unwrap();
        dialer.failed(&key, "silent".into(), &mut entropy(), now);
        spare_ports += usize::from(mode == DialMode::Probe);
    }
    assert!((1..=3).contains(&spare_ports), "{spare_ports}");
}

#[test]
fn peers_behind_one_nat_do_not_delay_a_lookup() {
    let start = origin();
    let mut dialer = Dialer::new(lower());
    let outside = PeerName::from_u64(52);
    let private_path = Path {
        cost: Cost::from_wire(110),
        ..path()
    };
    for peer in (2..=52).map(PeerName::from_u64) {
        let public = if peer == outside {
            "192.0.2.2"
        } else {
            "192.0.2.1"
        };
        let addresses = [(public.parse().unwrap(), Cost::NAT)];
        dialer.learn(peer, &addresses, false, &mut entropy(), start);
        dialer.peer_connected(peer, private_path, &mut entropy(), start);
    }
    let unreached = PeerName::from_u64(99);
    dialer.learn(unreached, &[], false, &mut entropy(), start);
    dialer.set_behind_nat(true, start);
    dialer.seeks_own_address = false;

    waits(&mut dialer, 4, start);
    assert_eq!(dialer.failed_addresses(outside).len(), 1);
}

#[test]
fn names_that_wait_for_dns_do_not_fill_the_window() {
    let start = origin();
    let mut dialer = Dialer::new(lower());
    for number in 0..Window::default().size() {
        dialer.add_target(format!("host{number}").parse().unwrap(), start);
        dial(&mut dialer, start);
    }
    dialer.add_target(dial_target(2), start);
    assert_eq!(dialer.due(), Some(start + STAGGER));
    assert_eq!(dial(&mut dialer, start + STAGGER).1, dial_target(2));
}

#[test]
fn a_host_name_names_the_address_at_which_it_has_answered() {
    let now = origin();
    let mut dialer = Dialer::new(lower());
    let name: Target = "quic://hub".parse().unwrap();
    let discovered = |host| Key::Peer(higher(), Target::quic(address(host)));
    dialer.add_target(name.clone(), now);
    let (key, _) = dial(&mut dialer, now);
    dialer.answered(&key, address(2));
    assert!(dialer.is_named(&discovered(2)));
    assert!(!dialer.is_named(&discovered(3)));
    dialer.drop_target(&name);
    assert!(!dialer.is_named(&discovered(2)));
}

#[test]
fn a_restarted_gateway_awaits_a_silent_line_but_backs_off_with_a_wrong_secret() {
    let last_wait = |error: ConnectionError| {
        let mut now = origin();
        let mut dialer = Dialer::new(lower());
        let hub = Target::quic(address(2));
        dialer.add_target(hub.clone(), now);
        dialer.set_peer_at(hub, higher());
        dialer.expect_former_links(now);
        for _ in 0..15 {
            now = dialer.due().unwrap();
            let (key, _) = dial(&mut dialer, now);
            dialer.failed(&key, error.clone(), &mut entropy(), now);
        }
        dialer.due().unwrap() - now
    };
    assert!(last_wait("timed out".into()) <= SECOND);
    assert!(last_wait(ConnectionError::Secret) > 40 * SECOND);
}

#[test]
fn a_relayed_gateway_that_moves_to_this_site_is_dialled_over_the_tunnel() {
    let now = origin();
    let tunnel = Cost::from_wire(160);
    assert!(tunnel.is_untrusted_tunnel());
    let mut dialer = Dialer::new(lower());
    dialer.prefer_relay(higher(), true, now);
    for (target, is_dialled) in [(Target::quic(address(2)), false), (dial_target(2), true)] {
        dialer.learn(higher(), &[(target, tunnel)], true, &mut entropy(), now);
        assert_eq!(dialer.due().is_some(), is_dialled);
    }
}
