//! Tests of the replica: changes of the key, renewals, and members that forge entries.

use std::time::Duration;

use super::*;
use crate::SampleEntry;
use crate::identity::Identity;
use crate::keyring::ClusterKey;
use crate::peer::BootId;

mod conflicts;

const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);
const OLD: u8 = 1;
const NEW: u8 = 2;

fn key(who: u8) -> Identity {
    Identity::simulated([who; 32])
}

fn start(keys: &[u8], saved: EntryBatch) -> ClusterEntries {
    let mut keys = keys.iter().map(|who| ClusterKey::Secret([*who; 32]));
    let keyring = Keyring {
        current: keys.next().unwrap(),
        previous: keys.next(),
    };
    ClusterEntries::new(Scheme::Simulated, keyring, Some(CLUSTER), saved)
}

fn founder() -> ClusterEntries {
    start(
        &[OLD],
        EntryBatch {
            stage: Stage::Member,
            ..EntryBatch::default()
        },
    )
}

fn restarted(entries: &ClusterEntries, keys: &[u8]) -> ClusterEntries {
    start(keys, entries.snapshot())
}

fn host(number: u64) -> Author {
    Author {
        name: PeerName::from_u64(number),
        nickname: format!("host{number}"),
        boot: BootId(number),
    }
}

fn sample(id: u64, value: Option<u64>) -> ClusterEntry {
    ClusterEntry::new(&id, value.map(SampleEntry).as_ref())
}

fn signed(id: u64, value: Option<u64>, version: u64, who: u8) -> ClusterEntry {
    ClusterEntry {
        version,
        ..sample(id, value)
    }
    .signed(&[key(who)], Some(CLUSTER))
}

fn write(entries: &mut ClusterEntries, id: u64, value: Option<u64>) -> Result<(), EntryError> {
    let signers: Vec<_> = entries
        .authorities()
        .iter()
        .filter_map(|key| key.signer.clone())
        .collect();
    entries
        .set_all(vec![sample(id, value)], &signers, &host(0))
        .map(drop)
}

fn adopted(entries: &ClusterEntries, time: u64) -> ClusterEntries {
    let mut entries = restarted(entries, &[NEW]);
    entries.adopt(&key(NEW), &host(time), Duration::from_secs(time));
    entries
}

fn values(entries: &ClusterEntries) -> Vec<u64> {
    entries
        .readable::<SampleEntry>()
        .map(|(_, value)| value.0)
        .collect()
}

fn sync(one: &mut ClusterEntries, two: &mut ClusterEntries) {
    two.merge_batch(&one.snapshot());
    one.merge_batch(&two.snapshot());
}

/// Gossips entries as a modified router would, and returns whether one was refused.
fn inject(entries: &mut ClusterEntries, forged: Vec<ClusterEntry>) -> bool {
    entries
        .merge_batch(&EntryBatch {
            is_complete: true,
            ..entries.batch(forged)
        })
        .1
}

/// Fills the map with tombstones.
fn fill(entries: &mut ClusterEntries) {
    assert!(inject(
        entries,
        (1_000..40_000).map(|id| signed(id, None, 1, OLD)).collect()
    ));
    assert_eq!(write(entries, 999, Some(u64::MAX)), Err(EntryError::Full));
}

#[test]
fn only_an_unchanged_entry_of_a_trusted_key_and_this_cluster_is_accepted() {
    let genuine = signed(1, Some(1), 1, OLD);
    let foreign = genuine
        .clone()
        .signed(&[key(OLD)], Some(ClusterId::from_bytes([2; 16])));
    let mut relabelled = signed(1, Some(1), 1, NEW);
    relabelled.signatures[0].0 = *key(OLD).signing_key();
    let mut stripped = genuine.clone().signed(&[key(OLD), key(NEW)], Some(CLUSTER));
    stripped.signatures.pop();
    let forgeries = [
        sample(1, Some(1)),
        signed(1, Some(1), 1, NEW),
        relabelled,
        stripped,
        ClusterEntry {
            cluster: None,
            ..foreign.clone()
        },
        foreign,
        ClusterEntry {
            version: 9,
            ..genuine.clone()
        },
        ClusterEntry {
            value: None,
            ..genuine.clone()
        },
        ClusterEntry {
            history: history::History::new(&host(6)),
            ..genuine.clone()
        },
    ];
    for mut entries in [founder(), start(&[OLD], EntryBatch::default())] {
        for forged in &forgeries {
            inject(&mut entries, vec![forged.clone()]);
            assert_eq!(entries.in_force().count(), 0, "{forged:?}");
        }
        inject(&mut entries, vec![genuine.clone()]);
        assert_eq!(values(&entries), [1]);
    }
}

#[test]
fn inherited_entries_stay_in_force_and_a_new_router_waits_for_their_signature() {
    let mut old = founder();
    write(&mut old, 1, Some(10)).unwrap();
    let mut member = restarted(&old, &[NEW]);
    let mut joiner = start(&[NEW], EntryBatch::lost());
    inject(&mut member, vec![signed(1, None, 9, OLD)]);
    sync(&mut member, &mut joiner);
    assert_eq!(
        (values(&member), joiner.stage()),
        (vec![10], Stage::Joining)
    );
    sync(&mut adopted(&old, 1), &mut member);
    sync(&mut member, &mut joiner);
    assert_eq!((values(&joiner), joiner.hash()), (vec![10], member.hash()));
}

#[test]
fn a_checkpoint_takes_effect_only_with_all_its_entries() {
    let mut old = founder();
    (1..=3).for_each(|id| write(&mut old, id, Some(id)).unwrap());
    let mut member = restarted(&old, &[NEW, OLD]);
    let mut partial = adopted(&old, 1).snapshot();
    partial.entries.pop();
    member.merge_batch(&partial);
    assert_eq!(
        (values(&member), member.authorities().len()),
        (vec![1, 2, 3], 2)
    );
    member.merge_batch(&adopted(&old, 1).snapshot());
    assert_eq!(
        (values(&member), member.authorities().len()),
        (vec![1, 2, 3], 1)
    );
}

#[test]
fn the_first_adoption_wins_and_no_write_with_the_new_key_is_lost() {
    let mut old = restarted(&founder(), &[NEW, OLD]);
    inject(&mut old, vec![signed(1, Some(1), 1, OLD)]);
    let mut first = adopted(&old, 1);
    inject(
        &mut old,
        vec![signed(1, Some(66), 5, OLD), signed(4, Some(66), 5, OLD)],
    );
    write(&mut old, 2, Some(2)).unwrap();
    let mut late = adopted(&old, 2);
    write(&mut late, 3, Some(3)).unwrap();
    sync(&mut late, &mut first);
    assert_eq!((values(&first), first.hash()), (vec![1, 2, 3], late.hash()));
}

#[test]
fn a_new_key_overrides_forged_versions_in_a_full_map() {
    let mut stolen = founder();
    inject(&mut stolen, vec![signed(1, Some(66), u64::MAX, OLD)]);
    assert_eq!(
        write(&mut stolen, 1, None),
        Err(EntryError::VersionsExhausted)
    );
    fill(&mut stolen);
    let mut entries = adopted(&stolen, 1);
    assert!(codec::encode(&entries.snapshot()).len() < crate::wire::MESSAGE_LIMIT);
    entries.renew(|_| true, &key(NEW), &host(0), Duration::ZERO);
    write(&mut entries, 1, Some(1)).unwrap();
    assert_eq!((values(&entries), entries.percent_full()), (vec![1], 0));
}

#[test]
fn a_renewal_frees_the_room_of_tombstones_and_an_offline_host_resurrects_nothing() {
    let mut entries = founder();
    (1..=2).for_each(|id| write(&mut entries, id, Some(id)).unwrap());
    let mut offline = entries.clone();
    write(&mut entries, 2, None).unwrap();
    entries.renew(|_| true, &key(OLD), &host(0), Duration::ZERO);
    assert_eq!(entries.in_force().count(), 1);
    write(&mut entries, 9, Some(9)).unwrap();
    sync(&mut offline, &mut entries);
    assert_eq!(
        (values(&offline), offline.hash()),
        (vec![1, 9], entries.hash())
    );
    entries.renew(|_| false, &key(OLD), &host(0), Duration::from_secs(1));
    assert!(values(&entries).is_empty() && entries.has_had::<SampleEntry>());
}

#[test]
fn concurrent_renewals_converge() {
    let mut one = founder();
    write(&mut one, 1, Some(1)).unwrap();
    let mut two = one.clone();
    for (side, value) in [(&mut one, 10), (&mut two, 20)] {
        write(side, 2, Some(value)).unwrap();
        side.renew(|_| true, &key(OLD), &host(value), Duration::ZERO);
    }
    sync(&mut one, &mut two);
    assert_eq!((values(&two), one.hash()), (vec![1, 10], two.hash()));
}

#[test]
fn a_cluster_entry_reads_back_from_its_bytes_and_is_no_larger_than_its_estimate() {
    let entry = sample(u64::MAX, Some(u64::MAX));
    assert_eq!(ClusterEntry::decode(&entry.encode()), Some(entry.clone()));
    assert_eq!(ClusterEntry::decode(&entry.encode()[..9]), None);
    let copy = ClusterEntry {
        version: u64::MAX,
        copied_for: Some((Duration::MAX, host(1).name)),
        ..entry
    };
    let copy = copy.signed(&[key(NEW), key(OLD)], Some(CLUSTER));
    assert!(codec::encode(&copy).len() <= copy.size());
}
