//! Tests of concurrent writes, and of the changes that a replica reports.

use super::*;

/// Writes the one key of these tests on the host with this number.
fn write_on(entries: &mut ClusterEntries, number: u64, value: Option<u64>) {
    entries
        .set_all(vec![sample(1, value)], &[key(OLD)], &host(number))
        .unwrap();
}

fn losers(entries: &ClusterEntries) -> Vec<u64> {
    entries
        .in_force()
        .flat_map(ClusterEntry::discarded)
        .map(|author| author.name.as_u64())
        .collect()
}

#[test]
fn the_losers_of_a_conflict_are_known_everywhere_until_the_next_write() {
    let [mut one, mut two, mut three] = [(); 3].map(|()| founder());
    write_on(&mut one, 1, Some(10));
    write_on(&mut two, 2, None);
    write_on(&mut three, 3, Some(30));
    write_on(&mut three, 3, Some(31));
    let mut offline = one.clone();
    sync(&mut one, &mut two);
    sync(&mut two, &mut three);
    sync(&mut one, &mut three);
    for entries in [&one, &two, &restarted(&three, &[OLD])] {
        assert_eq!(
            (values(entries), losers(entries), entries.hash()),
            (vec![31], vec![1, 2], one.hash())
        );
    }
    assert!(
        one.winner_against(&sample(1, Some(10)), host(1).name)
            .is_some()
    );
    assert!(
        one.winner_against(&sample(1, Some(30)), host(3).name)
            .is_none()
    );
    write_on(&mut two, 2, Some(31));
    sync(&mut two, &mut one);
    sync(&mut offline, &mut one);
    assert_eq!((losers(&one), losers(&offline)), (vec![], vec![]));
}

#[test]
fn a_host_that_missed_any_number_of_overwrites_sees_no_conflict() {
    let mut entries = founder();
    let mut offline = Vec::new();
    for number in 0..100 {
        write_on(&mut entries, number % 70, Some(number));
        offline.push(entries.clone());
    }
    for mut old in offline {
        sync(&mut old, &mut entries);
        assert_eq!(
            (values(&old), losers(&old), old.hash()),
            (vec![99], vec![], entries.hash())
        );
    }
}

#[test]
fn concurrent_writes_of_one_value_do_not_conflict_even_with_their_successor() {
    let [mut one, mut two] = [(); 2].map(|()| founder());
    write_on(&mut one, 1, Some(10));
    write_on(&mut two, 2, Some(10));
    let mut offline = one.clone();
    sync(&mut one, &mut two);
    assert_eq!((losers(&one), one.hash()), (vec![], two.hash()));
    write_on(&mut two, 2, Some(20));
    sync(&mut offline, &mut two);
    assert!(losers(&two).is_empty());
}

#[test]
fn a_write_on_a_host_that_has_lost_its_state_conflicts_with_its_former_ones() {
    let [mut peer, mut reinstalled] = [(); 2].map(|()| founder());
    (1..5).for_each(|value| write_on(&mut peer, 1, Some(value)));
    reinstalled
        .set_all(
            vec![sample(1, Some(9))],
            &[key(OLD)],
            &Author {
                boot: BootId(77),
                ..host(1)
            },
        )
        .unwrap();
    sync(&mut peer, &mut reinstalled);
    assert_eq!(
        (values(&reinstalled), losers(&reinstalled)),
        (vec![4], vec![1])
    );
}

#[test]
fn a_change_of_several_entries_is_stored_wholly_or_not_at_all() {
    let mut entries = founder();
    let oversized = ClusterEntry {
        value: Some(codec::Blob(vec![0; SIZE_LIMIT])),
        ..sample(2, None)
    };
    let change = vec![sample(1, Some(1)), oversized];
    assert_eq!(
        entries.set_all(change, &[key(OLD)], &host(1)),
        Err(EntryError::Full)
    );
    assert!(values(&entries).is_empty() && entries.take_changes().is_empty());
}

#[test]
fn a_peer_learns_who_has_voided_an_entry() {
    let mut entries = founder();
    (1..=2).for_each(|id| write(&mut entries, id, Some(id)).unwrap());
    let mut peer = restarted(&entries, &[OLD]);
    entries.renew(
        |entry| entry.id::<SampleEntry>() == Some(1),
        &key(OLD),
        &host(5),
        Duration::ZERO,
    );
    sync(&mut entries, &mut peer);
    let voided = peer.take_changes().into_iter().filter_map(|change| {
        let EntryChange::Voided { entry, by } = change else {
            return None;
        };
        entry.id::<SampleEntry>().zip(Some(by))
    });
    assert_eq!(Vec::from_iter(voided), [(2, host(5).name)]);
}
