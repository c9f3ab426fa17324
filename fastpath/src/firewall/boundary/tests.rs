//! Tests the planner against a model of the kernel.

use std::net::{Ipv4Addr, Ipv6Addr};

use proptest::collection::btree_set;
use proptest::option;
use proptest::prelude::*;
use weft_nftables::{Chain, Element, Expression, TableChange, TableState};

use super::*;
use crate::{pipeline, ruleset};

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn desired_state() -> Filter {
    Filter {
        mesh_tcp: BTreeSet::from([6783]),
        mesh_udp: BTreeSet::from([6783, 6784]),
        sources: BTreeSet::from([ip("192.0.2.2"), ip("2001:db8::2")]),
        ..Filter::new(6784)
    }
}

fn converged(filter: &Filter) -> TableState {
    let mut state = TableState::default();
    for change in plan_filter(Some(filter), &state) {
        state.after(&change);
    }
    state
}

fn plan_filter(desired: Option<&Filter>, state: &TableState) -> Vec<TableChange> {
    let parts = vec![
        (pipeline::FILTER_INPUT, desired.map(Filter::table)),
        (pipeline::POLICY_FORWARD, None),
    ];
    ruleset::plan(
        pipeline::PACKETS,
        parts,
        Table::default(),
        state.table.as_ref(),
    )
}

fn lines(changes: &[TableChange]) -> Vec<String> {
    changes.iter().map(ToString::to_string).collect()
}

#[test]
fn from_nothing_the_whole_filter_is_written_and_to_nothing_it_is_deleted() {
    let nothing = TableState::default();
    assert_eq!(
        lines(&plan_filter(Some(&desired_state()), &nothing)),
        ["create the rules for packets: the table is missing"]
    );
    assert_eq!(
        lines(&plan_filter(None, &converged(&desired_state()))),
        ["delete the rules for packets"]
    );
    assert_eq!(plan_filter(None, &nothing), []);
}

#[test]
fn a_peer_that_comes_or_goes_is_an_element_and_nothing_else() {
    let mut changed = desired_state();
    changed.sources = BTreeSet::from([ip("192.0.2.3"), ip("2001:db8::2")]);
    changed.mesh_tcp.insert(16783);
    assert_eq!(
        lines(&plan_filter(Some(&changed), &converged(&desired_state()))),
        [
            "rules for packets: add to boundary/mesh_tcp: 16783",
            "rules for packets: remove from boundary/sources4: 192.0.2.2",
            "rules for packets: add to boundary/sources4: 192.0.2.3",
        ]
    );
}

#[test]
fn many_elements_are_still_one_line() {
    let mut changed = desired_state();
    changed
        .sources
        .extend((0..100).map(|last| IpAddr::from([198, 51, 100, last])));
    let lines = lines(&plan_filter(Some(&changed), &converged(&desired_state())));
    assert_eq!(lines.len(), 1);
    assert!(lines[0].ends_with("198.51.100.7 and 92 more"), "{lines:?}");
}

#[test]
fn a_damaged_table_is_repaired_with_a_reason() {
    let repair = |damage: &dyn Fn(&mut Table)| {
        let mut state = converged(&desired_state());
        damage(state.table.as_mut().unwrap());
        lines(&plan_filter(Some(&desired_state()), &state)).join("; ")
    };
    assert_eq!(
        repair(&|table| table.flags = 1),
        "replace the rules for packets: it is dormant"
    );
    assert_eq!(
        repair(&|table| table
            .chains
            .get_mut("boundary/input")
            .unwrap()
            .rules
            .truncate(1)),
        "rules for packets: rewrite boundary/input"
    );
    assert_eq!(
        repair(&|table| {
            let chain = table.chains.get_mut("filter-input").unwrap();
            chain.base.as_mut().unwrap().accepts = false;
        }),
        "replace the rules for packets: chain filter-input differs"
    );
    assert_eq!(
        repair(&|table| table.add_chain("mine", Chain::default())),
        "rules for packets: remove 1 chains and 0 sets"
    );
    assert_eq!(
        repair(&|table| table.sets.get_mut("boundary/sources4").unwrap().flags = 4),
        "replace the rules for packets: set boundary/sources4 differs"
    );
}

#[test]
fn another_port_or_destination_is_another_filter() {
    let mut port = desired_state();
    port.vxlan_port = Some(4789);
    let mut destination = desired_state();
    destination.destination = Some(ip("192.0.2.1"));
    for changed in [port, destination] {
        let changes = plan_filter(Some(&changed), &converged(&desired_state()));
        assert!(
            matches!(changes.last(), Some(TableChange::Rewrite { .. })),
            "{changes:?}"
        );
    }
    let mut any = desired_state();
    any.destination = Some(ip("0.0.0.0"));
    assert_eq!(
        plan_filter(Some(&any), &converged(&desired_state())),
        [],
        "listening on any address is no destination"
    );
}

#[test]
fn a_destination_of_one_family_closes_the_other() {
    let mut four = desired_state();
    four.destination = Some(ip("192.0.2.1"));
    let rules = four.table().chains["input"].rules.clone();
    let accepting = rules
        .iter()
        .filter(|rule| rule.expressions.contains(&Expression::Accept));
    assert_eq!(accepting.count(), 1);
    assert!(!rules.iter().any(|rule| {
        rule.expressions
            .contains(&Expression::In("sources6".into()))
    }));
}

#[test]
fn a_mapped_source_is_an_ipv4_source_and_the_vxlan_port_is_always_a_mesh_port() {
    let mut filter = desired_state();
    filter.sources = BTreeSet::from([ip("::ffff:192.0.2.2"), ip("2001:db8::2")]);
    filter.mesh_udp.clear();
    let sets = filter.table().sets;
    assert_eq!(
        sets["sources4"].elements,
        [Element::Address(ip("192.0.2.2"))].into()
    );
    assert_eq!(sets["mesh_udp"].elements, [Element::Port(6784)].into());
}

fn address() -> impl Strategy<Value = IpAddr> {
    prop_oneof![
        any::<u8>().prop_map(|last| IpAddr::V4(Ipv4Addr::new(192, 0, 2, last))),
        any::<u8>().prop_map(|last| IpAddr::V6(Ipv6Addr::new(
            0x2001,
            0xdb8,
            0,
            0,
            0,
            0,
            0,
            last.into()
        ))),
    ]
}

prop_compose! {
    fn filters()(
        mesh_tcp in btree_set(6780..6790_u16, 0..4),
        mesh_udp in btree_set(6780..6790_u16, 0..4),
        vxlan_port in option::of(6784..6786_u16),
        sources in btree_set(address(), 0..20),
        destination in option::of(address()),
    ) -> Filter {
        Filter { mesh_tcp, mesh_udp, vxlan_port, sources, destination, ..Filter::new(0) }
    }
}

/// Simulates another program damaging the table.
fn damage(state: &mut TableState, how: u8) {
    let Some(table) = &mut state.table else {
        return;
    };
    match how % 7 {
        0 => table.flags = 1,
        1 => drop(table.chains.pop_first()),
        2 => drop(table.sets.pop_last()),
        3 => table
            .chains
            .values_mut()
            .for_each(|chain| chain.rules.reverse()),
        4 => table
            .sets
            .values_mut()
            .for_each(|set| set.elements = set.elements.iter().skip(1).collect()),
        5 => drop(table.chains.insert("foreign".into(), Chain::default())),
        // The elements of dynamic sets belong to the kernel, and are never read for a plan.
        _ => table
            .sets
            .values_mut()
            .filter(|set| !set.is_dynamic())
            .for_each(|set| set.elements.extend([Element::Port(9)])),
    }
}

proptest! {
    #[test]
    fn a_plan_reaches_the_desired_state_and_is_idempotent(
        before in option::of(filters()),
        desired_state in option::of(filters()),
        damaged in option::of(any::<u8>()),
    ) {
        let mut state = before.as_ref().map(converged).unwrap_or_default();
        if let Some(how) = damaged {
            damage(&mut state, how);
        }
        for change in plan_filter(desired_state.as_ref(), &state) {
            state.after(&change);
        }
        let wanted = desired_state.as_ref().and_then(|filter| converged(filter).table);
        prop_assert_eq!(&state.table, &wanted);
        prop_assert_eq!(plan_filter(desired_state.as_ref(), &state), vec![]);
    }

    #[test]
    fn only_what_differs_is_changed(before in filters(), mut desired_state in filters()) {
        desired_state.vxlan_port = before.vxlan_port;
        desired_state.destination = before.destination;
        let mut state = converged(&before);
        for change in plan_filter(Some(&desired_state), &state) {
            match &change {
                TableChange::Add { set, elements, .. } => {
                    let found = &state.table.as_ref().unwrap().sets[set].elements;
                    prop_assert!(!elements.is_empty());
                    prop_assert!(elements.iter().all(|element| !found.contains(&element)));
                }
                TableChange::Remove { set, elements, .. } => {
                    let found = &state.table.as_ref().unwrap().sets[set].elements;
                    prop_assert!(!elements.is_empty());
                    prop_assert!(elements.iter().all(|element| found.contains(&element)));
                }
                TableChange::Create { .. }
                | TableChange::Replace { .. }
                | TableChange::Extend { .. }
                | TableChange::Rewrite { .. }
                | TableChange::Shrink { .. }
                | TableChange::Delete { .. } => {
                    prop_assert!(false, "{}", change);
                }
            }
            state.after(&change);
        }
        prop_assert_eq!(state.table, converged(&desired_state).table);
    }
}
