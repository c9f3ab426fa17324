//! Tests of the replica: changes of the CA key, renewals, and members that forge entries.

use super::*;
use crate::SampleEntry;
use crate::identity::Identity;
use crate::peer::BootId;

mod conflicts;

const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);
const OLD: u8 = 1;
const NEW: u8 = 2;
const ROUTER: PublicKey = [7; 32];

fn key(who: u8) -> Identity {
    Identity::simulated([who; 32])
}

fn start(ca: Option<u8>, secret: &str, saved: EntryBatch) -> ClusterEntries {
    let ca = ca.map(|ca| *key(ca).signing_key());
    ClusterEntries::new(Scheme::Simulated, Psk::derive(secret), ca, Some(CLUSTER), saved)
}

/// The replica of a router without state.
fn fresh(ca: Option<u8>) -> ClusterEntries {
    start(ca, "secret", EntryBatch::default())
}

fn founder(ca: Option<u8>) -> ClusterEntries {
    let mut entries = fresh(ca);
    entries.note(Evidence::Founded);
    entries
}

fn restarted(entries: &ClusterEntries, ca: Option<u8>) -> ClusterEntries {
    start(ca, "secret", entries.snapshot())
}

fn host(number: u64) -> Author {
    Author { name: PeerName::from_u64(number), nickname: format!("host{number}"), boot: BootId(number) }
}

impl ClusterEntries {
    fn submit(&mut self, entry: ClusterEntry) -> Result<ClusterEntry, EntryError> {
        Ok(self.set_all(vec![entry], &host(0))?.remove(0))
    }

    fn submit_renewal(&mut self, entries: &[ClusterEntry], nonce: u64) -> Result<(), EntryError> {
        self.renew(entries, nonce, &host(0))
    }
}

fn sample(id: u64, value: Option<u64>, version: u64) -> ClusterEntry {
    ClusterEntry::new(&id, value.map(SampleEntry).as_ref(), version)
}

fn sign(entry: ClusterEntry, ca: Option<u8>) -> ClusterEntry {
    match ca {
        Some(ca) => entry.signed(&key(ca), CLUSTER),
        None => entry,
    }
}

fn write(
    entries: &mut ClusterEntries,
    id: u64,
    value: Option<u64>,
    ca: Option<u8>,
) -> Result<(), EntryError> {
    entries.submit(sign(sample(id, value, entries.next_version()), ca)).map(drop)
}

fn membership(membership: Membership, ca: u8) -> ClusterEntry {
    membership.of(&ROUTER, &key(ca), CLUSTER)
}

/// The renewal that keeps the values for which `keeps` holds, and all revocations.
fn renewal(entries: &ClusterEntries, ca: Option<u8>, keeps: impl Fn(u64) -> bool) -> Vec<ClusterEntry> {
    let is_kept = |entry: &&ClusterEntry| {
        entry
            .read::<SampleEntry>()
            .is_none_or(|(_, value)| value.readable().is_some_and(|value| keeps(value.0)))
    };
    let kept = entries.renewable().filter(is_kept).cloned();
    ClusterEntry::renewal(kept, entries.next_version()).into_iter().map(|entry| sign(entry, ca)).collect()
}

fn values(entries: &ClusterEntries) -> Vec<u64> {
    entries.readable::<SampleEntry>().map(|(_, value)| value.0).collect()
}

fn awaiting(entries: &ClusterEntries) -> usize {
    entries.in_force().filter(|entry| entries.awaits_signature(entry)).count()
}

fn sync(one: &mut ClusterEntries, two: &mut ClusterEntries) {
    two.merge_batch(one.snapshot());
    one.merge_batch(two.snapshot());
}

/// Gossips entries as a modified router would, and returns whether one was refused.
fn inject(entries: &mut ClusterEntries, forged: Vec<ClusterEntry>) -> bool {
    entries.merge_batch(EntryBatch { is_complete: true, ..entries.batch(forged) }).1
}

/// Fills the map with tombstones.
fn fill(entries: &mut ClusterEntries, ca: Option<u8>) {
    let tombstones = (1_000..50_000).map(|id| sign(sample(id, None, 1), ca));
    assert!(inject(entries, tombstones.collect()));
    assert_eq!(write(entries, 999, Some(u64::MAX), ca), Err(EntryError::Full));
}

#[test]
fn only_routers_that_the_ca_has_authorized_belong_to_the_cluster() {
    let mut entries = founder(Some(NEW));
    assert_eq!(entries.denial_reason(&ROUTER), Some(Refusal::NotAuthorized(ROUTER)));
    let mut forged = membership(Membership::Authorized, OLD);
    assert_eq!(entries.submit(forged.clone()), Err(EntryError::Untrusted));
    inject(&mut entries, vec![forged.clone()]);
    forged.signature.as_mut().unwrap().0.key = *key(NEW).signing_key();
    assert!(inject(&mut entries, vec![forged]));
    assert!(!entries.authorizes(&ROUTER));
    entries.submit(membership(Membership::Authorized, NEW)).unwrap();
    assert!(entries.authorizes(&ROUTER) && !entries.authorizes(&[8; 32]));
}

#[test]
fn a_revocation_is_final_in_whatever_order_the_entries_arrive() {
    for order in
        [[Membership::Authorized, Membership::Revoked], [Membership::Revoked, Membership::Authorized]]
    {
        let mut entries = founder(Some(OLD));
        inject(&mut entries, order.map(|one| membership(one, OLD)).into());
        let empty: Vec<_> =
            ClusterEntry::renewal([], 5).into_iter().map(|one| sign(one, Some(OLD))).collect();
        entries.submit_renewal(&empty, 0).unwrap();
        assert!(matches!(entries.denial_reason(&ROUTER), Some(Refusal::Revoked(_))));
    }
}

#[test]
fn a_signature_counts_only_in_its_cluster() {
    let other = ClusterId::from_bytes([2; 16]);
    let foreign = [
        sample(1, Some(1), 1).signed(&key(OLD), other),
        Membership::Authorized.of(&ROUTER, &key(OLD), other),
        Membership::Revoked.of(&ROUTER, &key(OLD), other),
    ];
    for mut entries in [founder(Some(OLD)), fresh(Some(OLD)), founder(None)] {
        for mut entry in foreign.clone() {
            assert_eq!(
                entries.submit(entry.clone()),
                Err(EntryError::OtherCluster { theirs: other, ours: CLUSTER })
            );
            entries.merge_batch(entries.batch(vec![entry.clone()]));
            entry.signature.as_mut().unwrap().0.cluster = CLUSTER;
            assert_eq!(entries.submit(entry), Err(EntryError::Signature));
        }
        assert_eq!(entries.iter().count(), 0);
    }
}

#[test]
fn entries_stay_in_force_when_the_ca_key_is_added_replaced_or_dropped() {
    for (before, after) in [(None, Some(NEW)), (Some(OLD), Some(NEW)), (Some(OLD), None)] {
        let mut entries = founder(before);
        write(&mut entries, 1, Some(10), before).unwrap();
        entries.submit(membership(Membership::Revoked, OLD)).unwrap();
        let mut entries = restarted(&entries, after);
        let mut joiner = fresh(after);
        // Another router without state has nothing to pass on, and must not end the inheritance.
        sync(&mut joiner, &mut fresh(after));
        sync(&mut joiner, &mut entries);
        for one in [&mut entries, &mut joiner] {
            inject(one, vec![membership(Membership::Authorized, NEW)]);
            assert_eq!((values(one), one.authorizes(&ROUTER)), (vec![10], false));
            assert_eq!(awaiting(one), if after.is_some() { 2 } else { 0 });
        }
        entries.submit_renewal(&renewal(&entries, after, |_| true), 0).unwrap();
        sync(&mut entries, &mut joiner);
        assert_eq!((values(&joiner), joiner.authorizes(&ROUTER), awaiting(&joiner)), (vec![10], false, 0));
        assert_eq!(entries.hash(), joiner.hash());
    }
}

#[test]
fn neither_the_old_key_nor_a_member_changes_a_router_that_has_the_new_key() {
    let mut old = founder(Some(OLD));
    write(&mut old, 1, Some(10), Some(OLD)).unwrap();
    let (mut entries, mut joiner) = (restarted(&old, Some(NEW)), fresh(Some(NEW)));
    sync(&mut entries, &mut joiner);
    for mut one in [entries, restarted(&joiner, Some(NEW))] {
        inject(&mut one, vec![membership(Membership::Authorized, NEW)]);
        for ca in [None, Some(OLD)] {
            assert_eq!(write(&mut one, 1, None, ca), Err(EntryError::Untrusted));
            let mut forged = vec![sample(1, None, 9), sample(2, Some(20), 9)];
            forged.extend(ClusterEntry::renewal([], 99));
            inject(&mut one, forged.into_iter().map(|entry| sign(entry, ca)).collect());
        }
        inject(&mut one, vec![membership(Membership::Revoked, OLD)]);
        let mut member = founder(None);
        member.submit_renewal(&ClusterEntry::renewal([], 1), 0).unwrap();
        sync(&mut member, &mut one);
        assert_eq!((values(&one), one.authorizes(&ROUTER)), (vec![10], true));
    }
}

#[test]
fn the_next_key_authorizes_the_members_in_advance_and_the_old_key_then_authorizes_nobody() {
    let mut entries = founder(Some(OLD));
    entries.submit(membership(Membership::Authorized, OLD)).unwrap();
    assert!(!restarted(&entries, Some(NEW)).authorizes(&ROUTER));
    entries.submit(membership(Membership::Authorized, NEW)).unwrap();
    assert!(restarted(&entries, Some(NEW)).authorizes(&ROUTER));
    assert_eq!(entries.presented(&ROUTER).len(), 2);
}

#[test]
fn a_member_cannot_crowd_out_the_ca_with_authorizations_of_its_own_key() {
    let mut entries = founder(Some(NEW));
    let router = |number: u32| *[number.to_le_bytes(); 8].as_flattened().first_chunk().unwrap();
    let junk = (0..4_000).map(|number| Membership::Authorized.of(&router(number), &key(9), CLUSTER));
    assert!(inject(&mut entries, junk.chain([membership(Membership::Authorized, NEW)]).collect()));
    assert!(entries.authorizes(&ROUTER) && entries.percent_full() == 0);
}

#[test]
fn a_checkpoint_takes_effect_only_with_all_its_entries() {
    let mut old = founder(None);
    (1..=3).for_each(|id| write(&mut old, id, Some(id), None).unwrap());
    let mut entries = restarted(&old, Some(NEW));
    let renewal = renewal(&entries, Some(NEW), |value| value != 3);
    assert_eq!(entries.submit_renewal(&renewal[1..], 0), Err(EntryError::Malformed));
    inject(&mut entries, renewal[1..].to_vec());
    assert_eq!(values(&entries), [1, 2, 3]);
    inject(&mut entries, renewal);
    assert_eq!(values(&entries), [1, 2]);
}

#[test]
fn a_checkpoint_removes_what_a_new_router_has_inherited_from_a_liar() {
    let mut entries = founder(Some(NEW));
    entries.submit_renewal(&renewal(&entries, Some(NEW), |_| true), 0).unwrap();
    let mut joiner = fresh(Some(NEW));
    inject(&mut joiner, vec![sample(1, Some(66), 1)]);
    sync(&mut entries, &mut joiner);
    inject(&mut joiner, vec![sample(1, Some(66), 9)]);
    assert_eq!((values(&entries), values(&joiner)), (vec![], vec![]));
}

#[test]
fn a_renewal_frees_the_room_of_tombstones_and_an_offline_host_resurrects_nothing() {
    for ca in [None, Some(OLD)] {
        let mut entries = founder(ca);
        (1..=2).for_each(|id| write(&mut entries, id, Some(id), ca).unwrap());
        let mut offline = entries.clone();
        write(&mut entries, 2, None, ca).unwrap();
        fill(&mut entries, ca);
        entries.submit_renewal(&renewal(&entries, ca, |_| true), 0).unwrap();
        assert_eq!(entries.in_force().count(), 1);
        write(&mut entries, 9, Some(9), ca).unwrap();
        sync(&mut offline, &mut entries);
        assert_eq!((values(&entries), values(&offline)), (vec![1, 9], vec![1, 9]));
        assert_eq!(entries.hash(), offline.hash());
    }
}

#[test]
fn a_renewal_removes_forged_versions_even_from_a_host_that_was_offline() {
    let mut entries = founder(None);
    write(&mut entries, 1, Some(1), None).unwrap();
    inject(&mut entries, vec![sample(2, Some(66), u64::MAX), sample(3, Some(66), FORGED - 1)]);
    assert_eq!(write(&mut entries, 2, None, None), Err(EntryError::VersionsExhausted));
    write(&mut entries, 4, Some(4), None).unwrap();
    // The member also leaves later epochs on a host that the others do not reach.
    let mut offline = entries.clone();
    (0..3).for_each(|nonce| offline.submit_renewal(&renewal(&offline, None, |_| true), nonce).unwrap());
    let [mut entries, mut offline] = [entries, offline].map(|one| start(None, "rotated", one.snapshot()));
    entries.submit_renewal(&renewal(&entries, None, |value| value != 66), 0).unwrap();
    assert_eq!(entries.next_version(), 2);
    sync(&mut offline, &mut entries);
    assert_eq!((values(&entries), values(&offline)), (vec![1, 4], vec![1, 4]));
}

#[test]
fn a_new_ca_key_overrides_forged_versions_in_a_full_map() {
    let mut stolen = founder(Some(OLD));
    inject(&mut stolen, vec![sign(sample(1, Some(66), u64::MAX), Some(OLD))]);
    inject(&mut stolen, (1_000..50_000).map(|id| sign(sample(id, None, 1), Some(OLD))).collect());
    let mut entries = restarted(&stolen, Some(NEW));
    entries.submit_renewal(&renewal(&entries, Some(NEW), |_| true), 0).unwrap();
    write(&mut entries, 1, Some(1), Some(NEW)).unwrap();
    assert_eq!((values(&entries), entries.percent_full()), (vec![1], 0));
}

#[test]
fn an_epoch_is_entered_only_with_all_its_entries() {
    let mut entries = founder(None);
    write(&mut entries, 1, Some(1), None).unwrap();
    let mut peer = entries.clone();
    entries.submit_renewal(&renewal(&entries, None, |_| true), 0).unwrap();
    let change = entries.submit(sample(2, Some(2), 0)).unwrap();
    peer.merge_batch(entries.batch(vec![change]));
    assert_eq!(values(&peer), [1]);
    sync(&mut entries, &mut peer);
    assert_eq!(values(&peer), [1, 2]);
}

#[test]
fn a_renewal_is_refused_if_an_entry_has_changed_meanwhile() {
    for ca in [None, Some(OLD)] {
        let mut entries = founder(ca);
        let renewal = renewal(&entries, ca, |_| true);
        write(&mut entries, 1, Some(1), ca).unwrap();
        assert_eq!(entries.submit_renewal(&renewal, 0), Err(EntryError::Changed));
    }
}

#[test]
fn concurrent_changes_and_renewals_converge() {
    for (ca, renews) in [(None, false), (None, true), (Some(OLD), false), (Some(OLD), true)] {
        let mut one = founder(ca);
        write(&mut one, 1, Some(1), ca).unwrap();
        let mut two = one.clone();
        for (side, value) in [(&mut one, 10), (&mut two, 20)] {
            write(side, 2, Some(value), ca).unwrap();
            if renews {
                side.submit_renewal(&renewal(side, ca, |_| true), value).unwrap();
            }
        }
        sync(&mut one, &mut two);
        assert_eq!((values(&one), one.hash()), (vec![1, 20], two.hash()));
    }
}

#[test]
fn a_submitted_version_cannot_use_up_the_numbers_or_undo_a_later_change() {
    let mut entries = founder(None);
    assert_eq!(entries.submit(sample(1, Some(1), u64::MAX)).unwrap().version, 1);
    let mut entries = founder(Some(OLD));
    let signed = |value, version| sign(sample(1, Some(value), version), Some(OLD));
    assert_eq!(entries.submit(signed(1, u64::MAX)), Err(EntryError::Ahead(1)));
    entries.submit(signed(1, 1)).unwrap();
    entries.submit(signed(1, 1)).unwrap();
    assert_eq!(entries.submit(signed(2, 1)), Err(EntryError::Outdated(2)));
}

#[test]
fn a_cluster_entry_reads_back_from_its_bytes_and_is_no_larger_than_its_estimate() {
    let entry = sign(sample(u64::MAX, Some(u64::MAX), u64::MAX), Some(OLD));
    assert!(entry.encode().len() <= entry.size());
    assert_eq!(ClusterEntry::decode(&entry.encode()), Some(entry.clone()));
    assert_eq!(ClusterEntry::decode(&entry.encode()[..9]), None);
}
