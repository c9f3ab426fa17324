//! Tests the planner against a model of the kernel.

use std::collections::BTreeSet;

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use weft_nftables::{TableChange, TableState};

use super::*;
use crate::MacAddr;
use crate::firewall::parts::{self, Observed, Ruleset};
use crate::policy::{Enforcement, Grant};
use crate::subnets::routing::HostRouting;

fn spoof_check(last: u8) -> SpoofCheck {
    let address = Ipv4Addr::new(10, 32, 0, last);
    SpoofCheck {
        mac: MacAddr::from_ip(address),
        addresses: BTreeSet::from([address.into()]),
    }
}

fn desired_state() -> HostRules {
    HostRules {
        leaks: LeakFilter::default(),
        vxlan_interfaces: None,
        is_hidden: false,
        has_kube_proxy: false,
        masquerade: Some(Masquerade::new("10.32.0.0/12".parse().unwrap())),
        masquerade6: Some(Masquerade::new("fd00:32::a20:0/108".parse().unwrap())),
        nat: Nat::default(),
        vips: DesiredVips::default(),
        subnets: SubnetRoutes::default(),
        local_ports: None,
        spoof_checks: BTreeMap::from([("wv01".to_owned(), spoof_check(1))]),
        unchecked: BTreeMap::new(),
        chained: BTreeSet::new(),
        other_ingress: BTreeSet::new(),
        gateway_checks: BTreeMap::new(),
        gateway_bridge: GatewayBridge::default(),
        other_addresses: BTreeSet::new(),
        local_addresses: BTreeSet::new(),
        forward: true,
        forward6: true,
    }
}

/// A model of the host's firewall: our tables by purpose, and the FORWARD chains.
#[derive(Default)]
struct PolicyState {
    tables: BTreeMap<&'static str, TableState>,
    forward: BTreeMap<ForwardBackend, ForwardChain>,
}

#[derive(Debug, PartialEq)]
enum PolicyChange {
    Table(&'static str, TableChange),
    Forward(ForwardChange),
}

fn plan_policy(
    bridge: &BridgeName,
    desired: &HostRules,
    actual: &PolicyState,
) -> Vec<PolicyChange> {
    let mut changes = Vec::new();
    let ruleset = Ruleset {
        bridge,
        filter: None,
        rules: desired,
        enforcement: &Enforcement::default(),
        latch: None,
    };
    for table in pipeline::TABLES {
        let found = actual.tables.get(table.what);
        let on = Observed {
            found: found.and_then(|state| state.table.as_ref()),
            written: None,
            host: &HostRouting::default(),
            conntrack_limits: None,
            others_translate: &|| false,
        };
        for change in parts::plan(table, &ruleset.parts(Grant::All), on) {
            changes.push(PolicyChange::Table(table.what, change));
        }
    }
    changes.extend(
        plan_forward(desired, &actual.forward)
            .into_iter()
            .map(PolicyChange::Forward),
    );
    changes
}

fn lines(desired: &HostRules, actual: &PolicyState) -> Vec<String> {
    let line = |change: &PolicyChange| match change {
        PolicyChange::Table(_, change) => change.to_string(),
        PolicyChange::Forward(change) => change.to_string(),
    };
    plan_policy(&BridgeName::default(), desired, actual)
        .iter()
        .map(line)
        .collect()
}

/// Applies these changes to the model.
fn run(actual: &mut PolicyState, changes: &[PolicyChange]) {
    for change in changes {
        match change {
            PolicyChange::Table(what, change) => {
                actual.tables.entry(what).or_default().after(change)
            }
            PolicyChange::Forward(ForwardChange::Insert {
                backend,
                accept,
                before,
            }) => {
                let rules = &mut actual.forward.get_mut(backend).unwrap().rules;
                let position = |before| {
                    rules
                        .iter()
                        .position(|(at, _)| at == before)
                        .expect("the rule exists")
                };
                let position = before.as_ref().map_or(rules.len(), position);
                let at = Locator::Handle(1000 + rules.len() as u64);
                rules.insert(position, (at, RuleKind::Ours(Some(*accept))));
            }
            PolicyChange::Forward(ForwardChange::Remove { backend, at }) => {
                let rules = &mut actual.forward.get_mut(backend).unwrap().rules;
                let found = rules
                    .iter()
                    .position(|(rule, _)| rule == at)
                    .expect("the rule exists");
                rules.remove(found);
            }
        }
    }
}

#[test]
fn from_nothing_all_is_made_and_to_nothing_all_is_removed() {
    let mut actual = PolicyState::default();
    actual.forward.insert(
        ForwardBackend::Legacy,
        ForwardChain {
            drops: true,
            ..ForwardChain::default()
        },
    );
    assert_eq!(
        lines(&desired_state(), &actual),
        [
            "create the rules for frames: the table is missing",
            "create the rules for packets: the table is missing",
            "FORWARD chain of iptables-legacy: accept traffic from the bridge",
            "FORWARD chain of iptables-legacy: accept replies to the bridge",
        ]
    );
    let changes = plan_policy(&BridgeName::default(), &desired_state(), &actual);
    run(&mut actual, &changes);
    assert_eq!(lines(&desired_state(), &actual), Vec::<String>::new());
    assert_eq!(
        lines(&HostRules::default(), &actual),
        [
            "delete the rules for frames",
            "delete the rules for packets",
            "FORWARD chain of iptables-legacy: remove a Weft rule",
            "FORWARD chain of iptables-legacy: remove a Weft rule",
        ]
    );
    assert_eq!(
        lines(&HostRules::default(), &PolicyState::default()),
        Vec::<String>::new()
    );
}

#[test]
fn another_port_adds_set_elements_and_no_rule() {
    let mut actual = PolicyState::default();
    run(
        &mut actual,
        &plan_policy(
            &BridgeName::default(),
            &desired_state(),
            &PolicyState::default(),
        ),
    );
    let mut more = desired_state();
    more.spoof_checks.insert("wv02".to_owned(), spoof_check(2));
    more.spoof_checks
        .insert("a-name-too-long-for-any".to_owned(), spoof_check(3));
    assert_eq!(
        lines(&more, &actual),
        [
            "rules for frames: add to ports/addresses4: wv02 with 10.32.0.2",
            "rules for frames: add to ports/addresses6: wv02 with fe80::858:aff:fe20:2",
            "rules for frames: add to ports/macs: wv02 with 0a:58:0a:20:00:02",
            "rules for frames: add to ports/ndp_macs: wv02 with 0a:58:0a:20:00:02",
            "rules for frames: add to ports/ndp_targets: wv02 with fe80::858:aff:fe20:2",
            "rules for frames: add to ports/pinned: 0a:58:0a:20:00:02",
            "rules for frames: add to ports/ports: wv02",
        ]
    );
}

#[test]
fn anti_spoofing_rules_need_a_port_but_then_stay_until_nothing_is_wanted() {
    let mut actual = PolicyState::default();
    let none = HostRules {
        spoof_checks: BTreeMap::new(),
        ..desired_state()
    };
    assert_eq!(
        lines(&none, &actual)
            .iter()
            .filter(|line| line.contains("rules for frames"))
            .count(),
        0
    );
    run(
        &mut actual,
        &plan_policy(
            &BridgeName::default(),
            &desired_state(),
            &PolicyState::default(),
        ),
    );
    assert_eq!(
        lines(&none, &actual),
        [
            "rules for frames: remove from ports/addresses4: wv01 with 10.32.0.1",
            "rules for frames: remove from ports/addresses6: wv01 with fe80::858:aff:fe20:1",
            "rules for frames: remove from ports/macs: wv01 with 0a:58:0a:20:00:01",
            "rules for frames: remove from ports/ndp_macs: wv01 with 0a:58:0a:20:00:01",
            "rules for frames: remove from ports/ndp_targets: wv01 with fe80::858:aff:fe20:1",
            "rules for frames: remove from ports/pinned: 0a:58:0a:20:00:01",
            "rules for frames: remove from ports/ports: wv01",
        ]
    );
    let changes = plan_policy(&BridgeName::default(), &none, &actual);
    run(&mut actual, &changes);
    assert_eq!(lines(&none, &actual), Vec::<String>::new());
    assert!(
        lines(&HostRules::default(), &actual).contains(&"delete the rules for frames".to_owned())
    );
}

#[test]
fn limits_for_all_ports_need_no_spoof_check() {
    let limits = HostRules {
        local_ports: Some(LocalPorts::default()),
        ..HostRules::default()
    };
    let mut actual = PolicyState::default();
    let changes = plan_policy(&BridgeName::default(), &limits, &actual);
    assert_eq!(
        lines(&limits, &actual),
        ["create the rules for frames: the table is missing"]
    );
    run(&mut actual, &changes);
    assert_eq!(lines(&limits, &actual), Vec::<String>::new());
    let fewer = HostRules {
        local_ports: Some(LocalPorts {
            limits: PortLimits {
                macs: 1,
                ..PortLimits::default()
            },
            ..LocalPorts::default()
        }),
        ..HostRules::default()
    };
    assert_eq!(
        lines(&fewer, &actual),
        ["rules for frames: rewrite ports/prerouting"]
    );
    assert_eq!(
        lines(&HostRules::default(), &actual),
        ["delete the rules for frames"]
    );
}

#[test]
fn each_local_address_is_one_set_element() {
    let local = |last: &[u8]| HostRules {
        local_addresses: last
            .iter()
            .map(|last| Ipv4Addr::new(10, 32, 0, *last))
            .collect(),
        ..HostRules::default()
    };
    let mut actual = PolicyState::default();
    assert_eq!(
        lines(&local(&[1]), &actual),
        ["create the rules for frames: the table is missing"]
    );
    let changes = plan_policy(&BridgeName::default(), &local(&[1]), &actual);
    run(&mut actual, &changes);
    assert_eq!(lines(&local(&[1]), &actual), Vec::<String>::new());
    assert_eq!(
        lines(&local(&[2]), &actual),
        [
            "rules for frames: remove from ports/local: 10.32.0.1",
            "rules for frames: add to ports/local: 10.32.0.2"
        ]
    );
    assert_eq!(
        lines(&HostRules::default(), &actual),
        ["delete the rules for frames"]
    );
}

#[test]
fn another_range_or_bridge_is_another_masquerade() {
    let mut actual = PolicyState::default();
    run(
        &mut actual,
        &plan_policy(
            &BridgeName::default(),
            &desired_state(),
            &PolicyState::default(),
        ),
    );
    let mut other = desired_state();
    other.masquerade = Some(Masquerade::new("10.64.0.0/12".parse().unwrap()));
    assert_eq!(
        lines(&other, &actual),
        ["rules for packets: rewrite invalid/postrouting-rules, masquerade/postrouting"]
    );
    let other: BridgeName = "other".parse().unwrap();
    assert_eq!(
        plan_policy(&other, &desired_state(), &actual).len(),
        2,
        "the port rules name the bridge's uplinks"
    );
    // The same range, written with host bits set.
    let mut same = desired_state();
    same.masquerade = Some(Masquerade::new("10.33.0.1/12".parse().unwrap()));
    assert_eq!(lines(&same, &actual), Vec::<String>::new());
}

fn chain(drops: bool, rules: &[RuleKind]) -> ForwardChain {
    let rules = (0..).map(Locator::Handle).zip(rules.iter().copied());
    ForwardChain {
        drops,
        rules: rules.collect(),
    }
}

#[test]
fn a_chain_that_drops_nothing_gets_nothing_and_one_that_became_so_is_cleared() {
    use RuleKind::{Foreign, OtherBridge, Ours};
    let count = |drops, rules: &[RuleKind]| {
        plan_forward(
            &desired_state(),
            &BTreeMap::from([(ForwardBackend::Nftables, chain(drops, rules))]),
        )
        .len()
    };
    assert_eq!(
        [
            count(false, &[]),
            count(true, &[]),
            count(false, &[Foreign])
        ],
        [0, 2, 2]
    );
    assert_eq!(count(false, &[OtherBridge]), 0);
    assert_eq!(
        count(false, &[Ours(Some(Accept::FromBridge)), Ours(None)]),
        2
    );
}

#[test]
fn our_rules_come_after_those_of_others_and_before_one_that_drops_everything() {
    use RuleKind::{DropsEverything, Foreign, OtherBridge, Ours};
    let [first, second] = Accept::USUAL.map(|accept| Ours(Some(accept)));
    let desired_state = HostRules {
        forward: true,
        ..HostRules::default()
    };
    for (rules, expected) in [
        (vec![Foreign], vec![Foreign, first, second]),
        (
            vec![Foreign, DropsEverything, Foreign],
            vec![Foreign, first, second, DropsEverything, Foreign],
        ),
        (vec![first, second, Foreign], vec![Foreign, first, second]),
        (
            vec![Foreign, DropsEverything, first, second],
            vec![Foreign, first, second, DropsEverything],
        ),
        (
            vec![first, second, OtherBridge],
            vec![first, second, OtherBridge],
        ),
    ] {
        let forward = BTreeMap::from([(ForwardBackend::Nftables, chain(true, &rules))]);
        let mut actual = PolicyState {
            forward,
            ..PolicyState::default()
        };
        let changes = plan_policy(&BridgeName::default(), &desired_state, &actual);
        run(&mut actual, &changes);
        let found: Vec<RuleKind> = actual.forward[&ForwardBackend::Nftables]
            .rules
            .iter()
            .map(|(_, found)| *found)
            .collect();
        assert_eq!(found, expected, "{rules:?}");
    }
}

prop_compose! {
    fn chains()(found in btree_map(
        (0usize..4).prop_map(|at| ForwardBackend::ALL[at]),
        (any::<bool>(), vec(0usize..6, 0..8)),
        0..5,
    )) -> BTreeMap<ForwardBackend, ForwardChain> {
        use RuleKind::{DropsEverything, Foreign, OtherBridge, Ours};
        let [first, second] = Accept::USUAL.map(|accept| Ours(Some(accept)));
        let kinds = [first, second, Ours(None), OtherBridge, Foreign, DropsEverything];
        let chains = found.into_iter().map(|(backend, (drops, indices))| {
            let rules: Vec<_> = indices.into_iter().map(|index| kinds[index]).collect();
            (backend, chain(drops, &rules))
        });
        chains.collect()
    }
}

proptest! {
    #[test]
    fn in_every_chain_that_matters_each_rule_ends_up_exactly_once(
        forward in chains(),
        wanted in any::<bool>(),
        wanted6 in any::<bool>(),
    ) {
        let mut actual = PolicyState { forward, ..PolicyState::default() };
        let desired_state =
            HostRules { forward: wanted, forward6: wanted6, ..HostRules::default() };
        let changes = plan_policy(&BridgeName::default(), &desired_state, &actual);
        run(&mut actual, &changes);
        for (backend, chain) in &actual.forward {
            let wanted = desired_state.forwards(*backend);
            let found = || chain.rules.iter().map(|(_, found)| *found);
            let ours: Vec<RuleKind> =
                found().filter(|found| matches!(found, RuleKind::Ours(_))).collect();
            let foreign =
                found().any(|found| matches!(found, RuleKind::Foreign | RuleKind::DropsEverything));
            let count = if wanted && (chain.drops || foreign) { Accept::USUAL.len() } else { 0 };
            prop_assert_eq!(ours.len(), count);
            for accept in Accept::USUAL {
                prop_assert!(count == 0 || ours.contains(&RuleKind::Ours(Some(accept))));
            }
        }
        prop_assert_eq!(plan_policy(&BridgeName::default(), &desired_state, &actual), vec![]);
    }
}
