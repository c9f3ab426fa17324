//! The sizes at which a policy loses its rules.

use serde_json::json;

use super::{objects, verdict};
use crate::{Kind, Labels, Peers, Ports, Protocol, Tier, fit_into_kernel};

#[test]
fn only_a_network_policy_above_the_kernel_limit_loses_its_rules() {
    // Four pods allow 40,008 elements. Two lookups take 100. The block, the group, the selected
    // pod and each port take 2.
    let most: u16 = (40_008 - 106) / 2;
    let from = json!([{"podSelector": {}}, {"ipBlock": {"cidr": "192.0.2.0/24"}}]);
    let objects = objects(&[(
        Kind::NetworkPolicy,
        "big",
        json!({"ingress": [{"from": from}]}),
    )]);
    let even_port = |at: u16| Ports {
        protocol: Protocol::Tcp,
        first: 2 * at,
        last: 2 * at,
        at: None,
    };
    for (tier, ports, rules) in [
        (Tier::Network, most, 1),
        (Tier::Network, most + 1, 0),
        (Tier::Admin, most + 1, 1),
        (Tier::Baseline, most + 1, 1),
    ] {
        let mut policies = objects.resolve();
        let policy = &mut policies.policies[0];
        policy.tier = tier;
        policy.ingress.as_mut().unwrap()[0].ports = Some((1..=ports).map(even_port).collect());
        fit_into_kernel(&mut policies, &[0]);
        assert_eq!(
            policies.policies[0].all_rules().count(),
            rules,
            "{tier:?}, {ports} ports"
        );
    }
}

#[test]
fn more_than_three_groups_are_merged_into_one_address_set() {
    let peers = |count: usize| Peers {
        groups: (0..count).collect(),
        ..Peers::default()
    };
    assert_eq!(peers(3).group_sets(), [[0], [1], [2]]);
    assert_eq!(peers(4).group_sets(), [[0, 1, 2, 3]]);
}

#[test]
fn each_term_of_a_selector_is_charged_to_a_budget_that_grows_with_the_cluster() {
    // 10,000 namespaces raise the budget from 12 to 13.4 million, and a term costs about 11,800.
    for (count, expected) in [(1100, "yes"), (1200, "denied by x/big (ingress)")] {
        let terms = vec![json!({"key": "ns", "operator": "Exists"}); count];
        let from = json!([{"namespaceSelector": {"matchExpressions": terms}}]);
        let spec = json!({"ingress": [{"from": from}]});
        let mut objects = objects(&[(Kind::NetworkPolicy, "big", spec)]);
        let empty = (0..10_000).map(|at| (format!("empty-{at}"), Labels::new()));
        objects.namespaces.extend(empty);
        assert_eq!(verdict(&objects.resolve(), 3, 1, 80), expected);
    }
}
