//! Tests of what a router makes of the entries and the peers of another version.

use weft_gossip::{ClusterEntry, RecordEntry};
use weft_schema::Kind;

use super::*;
use crate::peers::entries::{HostProblems, Software};

/// A value without any field that this version knows.
struct Later<const KIND: u16>;

impl<const KIND: u16> weft_gossip::schema::Schema for Later<KIND> {
    type Wire = ();

    fn to_wire(&self) {}

    fn from_wire((): ()) -> Result<Self, weft_gossip::schema::Unreadable> {
        Ok(Self)
    }
}

impl<const KIND: u16> RecordEntry for Later<KIND> {
    const KIND: u16 = KIND;
    type Id = ();
}

/// Returns a router that knows the record of a peer with Weft 9.0.0 and an entry of this kind.
fn beside_later<const KIND: u16>() -> Bench {
    beside::<KIND>("9.0.0")
}

fn beside<const KIND: u16>(version: &str) -> Bench {
    let other = |mesh| MeshConfig {
        identity: Identity::from_secret([8; 32]),
        nickname: "there".into(),
        ..mesh
    };
    let mut there = Bench::launched(State::default(), None, None, other);
    let mesh = &mut there.node.peers.network.mesh;
    mesh.set(
        &(),
        Some(&Software {
            version: version.into(),
        }),
        there.now,
    );
    mesh.set(&(), Some(&Later::<KIND>), there.now);
    there.quiet();
    let mesh = &there.node.peers.network.mesh;
    let directory = mesh.directory();
    let cluster_id = mesh.cluster_id();
    Bench::launched(State::default(), None, None, |mesh| MeshConfig {
        directory,
        cluster_id,
        ..mesh
    })
}

fn is_reported(bench: &Bench) -> bool {
    bench
        .node
        .status(bench.now)
        .problems
        .iter()
        .any(|problem| problem.code == Code::EntryUnreadable)
}

#[test]
fn an_unreadable_record_entry_is_reported_with_the_version_that_reads_it() {
    let problem =
        beside_later::<{ Kind::AllocatorSummary as u16 }>().assert_problem(Code::EntryUnreadable);
    assert_eq!(
        problem.message,
        "there: this router cannot read part of its record (AllocatorSummary)"
    );
    assert!(
        problem
            .remedy
            .text
            .contains("upgrade this host to Weft 9.0.0"),
        "{problem:?}"
    );
}

#[test]
fn a_record_entry_of_an_unknown_kind_is_no_problem() {
    let bench = beside_later::<1000>();
    assert_eq!(
        bench.node.status(bench.now).peers[0].version.as_deref(),
        Some("9.0.0")
    );
    assert!(!is_reported(&bench));
}

#[test]
fn a_cluster_entry_of_an_unknown_kind_is_reported_and_survives_a_restart_until_it_is_removed() {
    let write = |bench: &mut Bench, value: Option<&Later<1000>>| {
        bench
            .node
            .peers
            .network
            .mesh
            .set_cluster_entry(ClusterEntry::new(&(), value), bench.now)
            .unwrap();
        bench.quiet();
    };
    let mut bench = Bench::new();
    bench.attached("web");
    write(&mut bench, Some(&Later));
    let state = State::decode(&bench.node.state().encode()).unwrap();
    let cluster_entries = state.cluster_entries.clone();
    let mut bench = Bench::launched(state, None, None, |mesh| MeshConfig {
        cluster_entries,
        ..mesh
    });
    assert_eq!(
        bench.assert_problem(Code::EntryUnreadable).subject,
        "unknown/1000"
    );
    write(&mut bench, None);
    assert!(!is_reported(&bench));
}

#[test]
fn a_later_code_keeps_its_name_but_other_text_is_not_shown() {
    let mut bench = Bench::new();
    let errors = vec![
        "later-code".to_owned(),
        "run `reboot`".to_owned(),
        "x".repeat(41),
    ];
    let mesh = &mut bench.node.peers.network.mesh;
    mesh.set(
        &(),
        Some(&HostProblems {
            errors,
            warnings: Vec::new(),
        }),
        bench.now,
    );
    let codes = HostProblems::of(mesh.own_record())
        .into_iter()
        .map(|problem| problem.code);
    assert_eq!(Vec::from_iter(codes), ["later-code", "unknown", "unknown"]);
}

#[test]
fn a_peer_is_reported_unless_its_minor_version_is_adjacent() {
    let mut bench = Bench::new();
    let minor: u32 = env!("CARGO_PKG_VERSION_MINOR").parse().unwrap();
    for (distance, remedy) in [
        (-2, Some("upgrade here,")),
        (-1, None),
        (1, None),
        (2, Some("upgrade this host,")),
    ] {
        let version = format!("0.{}.7", minor.strict_add_signed(distance));
        let mesh = &mut bench.node.peers.network.mesh;
        mesh.set(&(), Some(&Software { version }), bench.now);
        bench.quiet();
        let record = bench.node.peers.network.mesh.own_record();
        let found = Software::skew(record).map(|problem| problem.remedy.text);
        assert_eq!(found.is_some(), remedy.is_some(), "{distance}");
        assert!(
            remedy
                .zip(found)
                .is_none_or(|(start, text)| text.starts_with(start))
        );
    }
}
