//! Tests of one mesh against a scripted peer: what it accepts, and how it treats a slow or
//! malicious peer.

use std::time::Duration;

use super::*;
use crate::connections::ConnectionState;
use crate::fuzz::Harness;
use crate::identity::Identity;
use crate::peer::Incarnation;

fn record(identity: &Identity) -> Record {
    let mut record = crate::record::tests::record(identity);
    crate::script::make_admin(&mut record, identity, crate::Keyring::OPEN);
    record
}

fn entry(record: Record, signer: &Identity) -> Gossip {
    Gossip::Entries(vec![Entry::Record(Signed::new(record, signer))])
}

#[expect(clippy::disallowed_methods, reason = "an origin for virtual time")]
fn origin() -> Instant {
    Instant::now()
}

fn identity(who: u8) -> Identity {
    Identity::simulated([who; 32])
}

fn publish(harness: &mut Harness, id: u64) {
    harness
        .mesh
        .set(&id, Some(&crate::SampleEntry(0)), harness.now);
    harness.mesh.handle_timeout(harness.now);
}

#[test]
fn without_configured_addresses_those_of_the_sessions_are_advertised() {
    let config = MeshConfig {
        addresses: Vec::new(),
        ..Harness::config()
    };
    let harness = Harness::with(config, origin());
    let own = harness.mesh.directory.record(harness.mesh.me).unwrap();
    assert_eq!(own.addresses(), ["10.0.0.2:6783".parse().unwrap()]);
}

#[test]
fn a_peer_is_reported_once_its_record_is_known() {
    let harness = Harness::new(origin());
    let reports = harness
        .reports
        .iter()
        .filter(|report| !matches!(report, Output::ClusterEntriesChanged(_)));
    let order: Vec<_> = reports.map(|report| format!("{report:?}")).collect();
    assert!(
        order[0].starts_with("RecordChanged") && order[1].starts_with("Established"),
        "{order:?}"
    );
    assert!(harness.mesh.has_session(identity(1).name()));
}

#[test]
fn a_record_without_credentials_of_its_own_is_refused() {
    let mut harness = Harness::new(origin());
    let bare = crate::record::tests::record(&identity(5));
    let copied = Record {
        entries: record(&identity(1)).entries,
        ..bare.clone()
    };
    for stranger in [bare, copied] {
        harness.say(&Message::Gossip(entry(stranger, &identity(5))));
        assert!(harness.mesh.record(identity(5).name()).is_none());
    }
}

#[test]
fn what_its_owner_did_not_sign_is_refused() {
    let mut harness = Harness::new(origin());
    let stranger = record(&identity(5));
    harness.say(&Message::Gossip(entry(stranger.clone(), &identity(1))));
    assert!(harness.mesh.record(stranger.name).is_none());
    assert_eq!(harness.mesh.counters().records_refused, 1);
    harness.say(&Message::Gossip(entry(stranger.clone(), &identity(5))));
    assert!(harness.mesh.record(stranger.name).is_some());
}

#[test]
fn an_update_is_applied_only_if_its_result_matches_the_signature() {
    let mut harness = Harness::new(origin());
    let (owner, old) = (identity(5), record(&identity(5)));
    harness.say(&Message::Gossip(entry(old.clone(), &owner)));
    let mut new = Record {
        version: 2,
        ..old.clone()
    };
    new.entries.set(&1, Some(&crate::SampleEntry(7)));
    let update = Update {
        owner: old.name,
        incarnation: old.incarnation,
        base: 1,
        version: 2,
        changes: new.entries.changes_since(&old.entries),
        signature: Signed::new(new.clone(), &owner).signature,
    };
    let other_base = Update {
        base: 0,
        ..update.clone()
    };
    let other_changes = Update {
        changes: old.entries.changes_since(&new.entries),
        ..update
    };
    for wrong in [other_base, other_changes] {
        harness.peer.heard.clear();
        harness.say(&Message::Gossip(Gossip::Update(wrong)));
        assert_eq!(harness.peer.heard, [Message::Want(vec![old.name]).encode()]);
        assert_eq!(harness.mesh.record(old.name), Some(&old));
    }
    harness.say(&Message::Gossip(Gossip::Update(update)));
    assert_eq!(
        (
            harness.mesh.record(old.name),
            harness.mesh.counters().records_refused
        ),
        (Some(&new), 0)
    );
}

#[test]
fn a_forged_record_cannot_raise_the_incarnation_of_a_router() {
    let mut harness = Harness::new(origin());
    let me = identity(2);
    let forged = Record {
        incarnation: Incarnation(1 << 61),
        ..record(&me)
    };
    harness.say(&Message::Gossip(entry(forged, &identity(1))));
    assert_eq!(harness.mesh.own_record().incarnation, Incarnation(1));
    // A record that the router itself signed in an earlier incarnation does count.
    let remembered = Record {
        incarnation: Incarnation(6),
        ..record(&me)
    };
    harness.say(&Message::Gossip(entry(remembered, &me)));
    assert_eq!(harness.mesh.own_record().incarnation, Incarnation(7));
}

#[test]
fn a_relayed_message_counts_only_if_it_comes_from_the_peer_before_us_on_its_path() {
    let mut harness = Harness::new(origin());
    let (sender, other, me) = (identity(1).name(), identity(5).name(), harness.mesh.me);
    let mut relay = |path: Vec<PeerName>, at| {
        let content = Content::Gossip(entry(record(&identity(5)), &identity(5)));
        harness.say(&Message::Relayed(Relayed { path, at, content }));
        harness.mesh.record(other).is_some()
    };
    assert!(!relay(vec![other, me], 1), "the sender spoofs another peer");
    assert!(!relay(vec![sender, me], 0) && !relay(vec![sender, me], 9) && !relay(vec![], 0));
    assert!(relay(vec![other, sender, me], 2));
}

#[test]
fn a_slow_peer_gets_no_updates_and_is_resynced_once_drained() {
    let mut harness = Harness::new(origin());
    let (connection, now) = (harness.connection.unwrap(), harness.now);
    harness.mesh.handle_input(
        Input::Writable {
            connection,
            queued: 1 << 20,
        },
        now,
    );
    let heard = harness.peer.changes();
    publish(&mut harness, 1);
    harness.carry();
    assert_eq!(
        (
            harness.peer.changes(),
            harness.mesh.counters().slow_peer_drops
        ),
        (heard, 1)
    );
    harness.peer.heard.clear();
    harness.mesh.handle_input(
        Input::Writable {
            connection,
            queued: 0,
        },
        now,
    );
    harness.carry();
    assert_eq!(
        harness.peer.heard.len(),
        2,
        "our record, and the hash of everything"
    );
    harness.wait(Duration::from_secs(1));
    publish(&mut harness, 2);
    harness.carry();
    assert_eq!(harness.peer.changes(), heard + 1);
}

#[test]
fn changes_that_follow_each_other_quickly_are_published_together() {
    let mut harness = Harness::new(origin());
    for last in 0..100 {
        publish(&mut harness, last);
        harness.wait(Duration::from_millis(1));
    }
    harness.wait(Duration::from_millis(100));
    assert!(
        (2..5).contains(&harness.peer.changes()),
        "{}",
        harness.peer.changes()
    );
}

#[test]
fn an_overfull_record_keeps_its_entries_and_still_gossips_their_changes() {
    use crate::SampleEntry;
    use std::collections::BTreeMap;

    let mut harness = Harness::new(origin());
    harness.wait(Duration::from_millis(100));
    let mut set = |wanted: &BTreeMap<u64, u64>| {
        let version = harness.mesh.own_record().version;
        let entries = wanted.iter().map(|(id, value)| (*id, SampleEntry(*value)));
        harness.mesh.set_all(entries, harness.now);
        harness.wait(Duration::from_millis(100));
        let mesh = &harness.mesh;
        let record = mesh.directory.record(mesh.name()).unwrap();
        assert_eq!(record.version, version + 1);
        let signed = record
            .entries
            .readable()
            .map(|(id, SampleEntry(value))| (id, value));
        let signed: BTreeMap<u64, u64> = signed.collect();
        assert!(
            signed
                .iter()
                .all(|(id, value)| wanted.get(id) == Some(value))
        );
        assert_eq!(mesh.record_room().is_some(), signed == *wanted);
        signed
    };

    // The newcomers sort before these.
    let old = |number: u64| u64::MAX - number;
    let mut wanted: BTreeMap<u64, u64> = (0..100).map(|number| (old(number), 1)).collect();
    set(&wanted);
    wanted.extend((1 << 40..).take(36_000).map(|id| (id, u64::MAX)));
    let full = set(&wanted);
    assert!((25_000..wanted.len()).contains(&full.len()));

    wanted.remove(&old(0));
    wanted.insert(old(1), u64::MAX);
    let changed = set(&wanted);
    let lost = Vec::from_iter(full.keys().filter(|id| !changed.contains_key(id)));
    assert_eq!(lost, [&old(0)]);

    wanted.retain(|id, _| !full.contains_key(id));
    assert_eq!(set(&wanted), wanted);
}

#[test]
fn a_dial_that_was_abandoned_or_never_answered_leaves_nothing_behind() {
    let (now, target) = (origin(), Target::tcp(SocketAddr::from(([10, 0, 0, 3], 1))));
    let mut mesh = Mesh::new(Harness::config(), Entropy::seeded(1), now);
    while mesh.poll_output().is_some() {}
    mesh.add_targets(vec![target.clone()], now);
    let Some(Output::Dial { connection, .. }) = mesh.poll_output() else {
        panic!("it is dialled at once")
    };
    mesh.forget_targets(std::slice::from_ref(&target), now);
    assert!(matches!(mesh.poll_output(), Some(Output::Close { .. })));
    let connected = Connected::tcp(target.address().unwrap(), None);
    mesh.handle_input(
        Input::Dialed {
            connection,
            connected,
        },
        now,
    );
    assert!(
        matches!(mesh.poll_output(), Some(Output::Close { .. })),
        "it is closed when it succeeds later"
    );
    mesh.add_targets(vec![target], now);
    let due = mesh.poll_timeout().unwrap();
    mesh.handle_timeout(due);
    let view = mesh.connections().next().unwrap();
    assert_eq!(view.error, Some("the dial timed out".into()));
    assert_eq!(view.state, ConnectionState::Retrying);
}
