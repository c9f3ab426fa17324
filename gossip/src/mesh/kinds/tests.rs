//! Reads the golden files of the mesh's own entries, and of every message of a session.

use super::*;
use crate::cluster_entries::{Author, ClusterEntries, ClusterEntry, EntryBatch};
use crate::codec::{self, Blob};
use crate::directory::{Directory, Entry, Removal, Signed, Stamp};
use crate::error::{Party, Refusal};
use crate::golden::{Golden, UNKNOWN_FIELD};
use crate::hello::{Introduction, SessionRefusal};
use crate::identity::{Identity, Psk, Scheme};
use crate::peer::{Incarnation, PeerName};
use crate::record::Record;
use crate::record_entries::EntryKey;
use crate::schema;
use crate::startup::Evidence;
use crate::wire::{Content, Gossip, Hashes, Message, Relayed, Update};

const CLUSTER: ClusterId = ClusterId::from_bytes([0xc1; 16]);
const PEER: PeerName = PeerName::from_u64(0x0102_0304_0506_0708);

fn record() -> Record {
    let mut record = crate::script::record(&Identity::from_secret([1; 32]));
    record.gateway = Some(6783);
    record.entries.set(&(), Some(&CLUSTER));
    record
}

fn authorization() -> ClusterEntry {
    Membership::Authorized.of(&record().signing_key, &Identity::from_secret([2; 32]), CLUSTER)
}

/// Returns a replica after a renewal and two writes, so that it has an epoch, a history and a tombstone.
fn cluster_entries() -> EntryBatch {
    let mut entries =
        ClusterEntries::new(Scheme::Real, Psk::derive("secret"), None, Some(CLUSTER), EntryBatch::default());
    let author = Author::of(&record());
    entries.note(Evidence::Founded);
    entries.renew(&ClusterEntry::renewal([], entries.next_version()), 5, &author).unwrap();
    for value in [Some(&NoSession), None] {
        entries.set_all(vec![ClusterEntry::new(&PEER, value, 0)], &author).unwrap();
    }
    entries.snapshot()
}

#[test]
fn the_entries_of_version_0_1_keep_their_meaning() {
    let mut golden = Golden::parse(include_str!("../../../../tests/golden/0.1/entries/mesh.txt"));
    let addresses = vec!["192.0.2.1:6783".parse().unwrap(), "[2001:db8::1]:6783".parse().unwrap()];
    golden.entry("mesh-addresses", &(), &MeshAddresses(addresses));
    golden.entry("no-session", &PEER, &NoSession);
    golden.entry("authorized", &[7; 32], &Membership::Authorized);
    golden.entry("revoked", &[7; 32], &Membership::Revoked);
    golden.entry("checkpoint", &(), &Checkpoint(vec![EntryKey::new::<NoSession>(&PEER)]));
    golden.entry("secret-proofs", &(), &SecretProofs(vec![[1; 32], [2; 32]]));
    golden.entry("stage-new", &(), &Stage::New);
    golden.entry("stage-provisional", &(), &Stage::Provisional);
    golden.entry("stage-joining", &(), &Stage::Joining);
    golden.entry("stage-member", &(), &Stage::Member);
    golden.entry("recovering", &(), &Recovering);
    golden.entry("cluster-id", &(), &CLUSTER);
    golden.finish();
}

/// Signatures are deterministic, so the samples also pin the bytes that are signed.
fn messages() -> Vec<(&'static str, Message)> {
    let identity = Identity::from_secret([1; 32]);
    let signed = Signed::new(record(), &identity);
    let mut introduction = Introduction::new(&identity, &record(), 6783);
    introduction.authorizations = vec![authorization()];
    introduction.cluster_id = Some(CLUSTER);
    let refused = |reason| Message::Refused(SessionRefusal { reason, cluster_id: Some(CLUSTER) });
    let party = |nickname: &str, is_alone| Party { nickname: nickname.into(), name: PEER, is_alone };
    let changes = [
        (EntryKey::new::<NoSession>(&PEER), Some(Blob::default())),
        (EntryKey::new::<Recovering>(&()), None),
    ];
    let update = Update {
        owner: PEER,
        incarnation: Incarnation(1),
        base: 2,
        version: 3,
        changes: changes.into(),
        signature: signed.signature,
    };
    let removal = Removal::new(&signed, &Identity::from_secret([2; 32]), PEER, 4);
    let relayed = |content| Message::Relayed(Relayed { path: vec![PEER, identity.name()], at: 1, content });
    let hashes = Hashes { directory: 1 << 100, cluster_entries: 2 };
    vec![
        ("introduction", Message::Introduction(introduction)),
        ("refused-ourselves", refused(Refusal::Ourselves)),
        ("refused-clone", refused(Refusal::Clone(PEER))),
        ("refused-other-site", refused(Refusal::OtherSite("paris".into(), "oslo".into()))),
        ("refused-other-cluster", refused(Refusal::OtherCluster(party("one", true), party("two", false)))),
        ("refused-not-authorized", refused(Refusal::NotAuthorized([7; 32]))),
        ("refused-revoked", refused(Refusal::Revoked(PEER))),
        ("ping", Message::Ping(300)),
        ("pong", Message::Pong(300)),
        ("records", Message::Gossip(Gossip::Entries(vec![Entry::Record(signed), Entry::Removed(removal)]))),
        ("update", Message::Gossip(Gossip::Update(update.clone()))),
        ("cluster-entries", Message::Gossip(Gossip::ClusterEntries(cluster_entries()))),
        ("compare", Message::Compare(hashes)),
        ("summary", Message::Summary(vec![(PEER, Stamp::of_record(Incarnation(1), 2))])),
        ("want", Message::Want(vec![PEER])),
        ("synced", Message::Synced(hashes)),
        ("relayed-probe", relayed(Content::Probe)),
        ("relayed-probe-reply", relayed(Content::ProbeReply)),
        ("relayed-update", relayed(Content::Gossip(Gossip::Update(update)))),
    ]
}

#[test]
fn the_messages_of_version_0_1_keep_their_meaning() {
    let mut golden = Golden::parse(include_str!("../../../../tests/golden/0.1/entries/messages.txt"));
    for (name, message) in messages() {
        if let Some(fields) = golden.take(name, &[&message.encode()]) {
            assert_eq!(Message::decode(&fields[0]), Some(message), "{name}");
        }
    }
    // Routers of different versions must agree on these, or they would exchange their state for ever.
    let mut directory = Directory::new(Scheme::Real);
    directory.merge(Entry::Record(Signed::new(record(), &Identity::from_secret([1; 32]))));
    let replica =
        ClusterEntries::new(Scheme::Real, Psk::derive("secret"), None, Some(CLUSTER), cluster_entries());
    let frozen = [
        ("signed-entry", authorization().encode()),
        ("hashes", codec::encode(&(directory.hash(), replica.hash()))),
    ];
    for (name, bytes) in frozen {
        if let Some(fields) = golden.take(name, &[&bytes]) {
            assert_eq!(fields, [bytes], "{name}");
        }
    }
    golden.finish();
}

#[test]
fn an_introduction_with_an_unknown_field_is_read() {
    let introduction = Introduction::new(&Identity::from_secret([1; 32]), &record(), 6783);
    let body = Blob([schema::encode(&introduction), UNKNOWN_FIELD.to_vec()].concat());
    let message = [vec![0], codec::encode(&body)].concat();
    assert_eq!(Message::decode(&message), Some(Message::Introduction(introduction)));
}

#[test]
fn a_refusal_for_an_unknown_reason_is_shown_in_its_own_words() {
    let known = SessionRefusal { reason: Refusal::Unknown("the token has expired".into()), cluster_id: None };
    let bytes = [schema::encode(&known), UNKNOWN_FIELD.to_vec()].concat();
    let refusal: SessionRefusal = schema::decode(&bytes, bytes.len()).unwrap();
    assert_eq!(refusal.error().to_string(), "refused: the token has expired");
}
