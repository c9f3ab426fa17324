//! Examples of policy objects and their verdicts. `weft-tests` also checks random policies against
//! a reference model.

mod incremental;
mod limits;
mod untrusted;

use serde_json::{Value, json};

use super::*;

/// Two pods in each of the namespaces `x` and `y`: 10.0.0.1 to 10.0.0.4.
fn objects(policies: &[(Kind, &str, Value)]) -> Objects {
    let pod = |(at, (namespace, name)): (u8, &(&str, &str))| Pod {
        namespace: (*namespace).to_owned(),
        name: (*name).to_owned(),
        labels: labels([("pod", *name)]),
        addresses: [[10, 0, 0, at].into()].into(),
        ports: vec![NamedPort {
            name: "http".to_owned(),
            protocol: Protocol::Tcp,
            port: 8000 + u16::from(at),
        }],
    };
    let names = [("x", "a"), ("x", "b"), ("y", "a"), ("y", "b")];
    let policy = |(kind, name, spec): &(Kind, &str, Value)| {
        let namespace = if *kind == Kind::NetworkPolicy {
            "x"
        } else {
            ""
        }
        .to_owned();
        Object {
            kind: *kind,
            namespace,
            name: (*name).to_owned(),
            spec: spec.clone(),
        }
    };
    Objects {
        pods: (1..).zip(&names).map(pod).collect(),
        node_networks: [].into(),
        namespaces: ["x", "y"]
            .map(|name| (name.to_owned(), labels([("ns", name)])))
            .into(),
        policies: policies.iter().map(policy).collect(),
        nodes: Vec::new(),
    }
}

/// Evaluates a TCP connection between two pods. Returns "yes" or the reason for the denial.
fn verdict(policies: &Policies, from: u8, to: u8, port: u16) -> String {
    let connection = Connection {
        client: [10, 0, 0, from].into(),
        server: [10, 0, 0, to].into(),
        port: Some((Protocol::Tcp, port)),
    };
    connection
        .evaluate(policies)
        .map_or_else(|denial| denial.to_string(), |()| "yes".to_owned())
}

#[test]
fn an_isolated_pod_accepts_only_what_its_rules_allow() {
    let spec = json!({
        "podSelector": {"matchLabels": {"pod": "a"}},
        "ingress": [
            {"from": [{"podSelector": {}}], "ports": [{"port": 80, "endPort": 82}]},
            {
                "from": [
                    {
                        "namespaceSelector": {"matchLabels": {"ns": "y"}},
                        "podSelector": {"matchLabels": {"pod": "b"}},
                    },
                ],
            },
            {"ports": [{"port": "http"}]},
        ],
    });
    let policies = objects(&[(Kind::NetworkPolicy, "web", spec)]).resolve();
    assert_eq!(policies.problems, Vec::<String>::new());
    assert!(policies.is_sound());
    let denied = "denied by x/web (ingress)";
    assert_eq!(
        [verdict(&policies, 2, 1, 81), verdict(&policies, 2, 1, 83)],
        ["yes", denied]
    );
    assert_eq!(
        [verdict(&policies, 4, 1, 83), verdict(&policies, 3, 1, 80)],
        ["yes", denied]
    );
    assert_eq!(
        [
            verdict(&policies, 3, 1, 8001),
            verdict(&policies, 3, 1, 8002)
        ],
        ["yes", denied]
    );
    assert_eq!(
        [
            verdict(&policies, 1, 3, 9),
            verdict(&policies, 3, 2, 9),
            verdict(&policies, 1, 1, 9)
        ],
        ["yes"; 3]
    );
}

#[test]
fn tiers_are_evaluated_in_order() {
    let cluster = |name, tier: &str, priority: u32, action: &str, port: u16| {
        let to = json!([{"tcp": {"destinationPort": {"number": port}}}]);
        let rule = json!({"action": action, "from": [{"namespaces": {}}], "protocols": to});
        let spec = json!({
            "tier": tier,
            "priority": priority,
            "subject": {"namespaces": {}},
            "ingress": [rule],
        });
        (Kind::ClusterNetworkPolicy, name, spec)
    };
    let policies = objects(&[
        cluster("late", "Admin", 9, "Deny", 1),
        cluster("early", "Admin", 1, "Accept", 1),
        cluster("never", "Admin", 2, "Deny", 2),
        cluster("pass", "Admin", 3, "Pass", 3),
        cluster("not-passed", "Admin", 4, "Accept", 3),
        cluster("base", "Baseline", 0, "Deny", 4),
        (
            Kind::NetworkPolicy,
            "none",
            json!({"podSelector": {"matchLabels": {"pod": "a"}}}),
        ),
    ])
    .resolve();
    let isolated = "denied by x/none (ingress)";
    let verdicts = [1, 2, 3, 4].map(|port| verdict(&policies, 3, 1, port));
    assert_eq!(
        verdicts,
        ["yes", "denied by never (ingress)", isolated, isolated]
    );
    let verdicts = [1, 2, 3, 4, 5].map(|port| verdict(&policies, 3, 2, port));
    assert_eq!(
        verdicts,
        [
            "yes",
            "denied by never (ingress)",
            "yes",
            "denied by base (ingress)",
            "yes"
        ]
    );
}

#[test]
fn an_invalid_field_allows_nothing() {
    for (spec, problem) in [
        (
            json!({"podSelector": {}, "ingress": [{"from": [], "when": "noon"}]}),
            "unknown field `when`",
        ),
        (
            json!({"podSelector": {}, "ingress": [{"from": [{"serviceSelector": {}}]}]}),
            "unknown field `serviceSelector`",
        ),
        (
            json!({"podSelector": {}, "ingress": [{"from": [{}]}]}),
            "either selectors or an ipBlock",
        ),
        (
            json!({"podSelector": {}, "ingress": [{"to": [{"podSelector": {}}]}]}),
            "ingress rules have `from`",
        ),
        (
            json!({"podSelector": {}, "ingress": [{"ports": [{"port": 9, "endPort": 8}]}]}),
            "endPort 8",
        ),
        (
            json!({"podSelector": {}, "ingress": [{"ports": [{"port": 9, "name": "x"}]}]}),
            "unknown field `name`",
        ),
        (
            json!({"podSelector": {}, "ingress": [{}], "schedule": "night"}),
            "unknown field `schedule`",
        ),
        (
            json!({"podSelector": {"matchNames": ["a"]}, "ingress": [{}]}),
            "unknown field `matchNames`",
        ),
        (
            json!({"podSelector": {"matchLabels": {"pod": "none"}}, "policyTypes": ["Sideways"]}),
            "unknown type Sideways",
        ),
    ] {
        let policies = objects(&[(Kind::NetworkPolicy, "new", spec.clone())]).resolve();
        let found = policies
            .problems
            .first()
            .unwrap_or_else(|| panic!("{spec} has no problem"));
        assert!(
            found.starts_with("policy x/new: ") && found.contains(problem),
            "{found}"
        );
        if problem != "unknown type Sideways" {
            assert_eq!(
                verdict(&policies, 3, 1, 9),
                "denied by x/new (ingress)",
                "{spec}"
            );
        }
    }
}

#[test]
fn an_invalid_cluster_rule_denies_unless_its_action_is_accept() {
    let rule = |action: &str| json!([{"action": action, "to": [{"domainNames": ["example.com"]}]}]);
    for (action, expected) in [
        ("Accept", "yes"),
        ("Pass", "denied by new (egress)"),
        ("Deny", "denied by new (egress)"),
    ] {
        let spec = json!({
            "tier": "Admin",
            "priority": 1,
            "subject": {"namespaces": {}},
            "egress": rule(action),
        });
        let policies = objects(&[(Kind::ClusterNetworkPolicy, "new", spec)]).resolve();
        assert_eq!(policies.problems.len(), 1);
        assert_eq!(verdict(&policies, 1, 2, 9), expected, "{action}");
    }
    let accept = json!([{"action": "Accept", "from": [{"namespaces": {}}]}]);
    let spec =
        json!({"tier": "Admin", "priority": 1, "subject": {"services": {}}, "ingress": accept});
    let isolate = (Kind::NetworkPolicy, "none", json!({"podSelector": {}}));
    let policies = objects(&[(Kind::ClusterNetworkPolicy, "new", spec), isolate]).resolve();
    assert_eq!(
        verdict(&policies, 3, 1, 9),
        "denied by x/none (ingress)",
        "an accept rule with an invalid subject is ignored"
    );
}

#[test]
fn an_inverted_port_range_or_a_subject_of_nodes_is_reported_and_denies() {
    for (subject, end, problem) in [("namespaces", 7, "port range"), ("nodes", 9, "subject")] {
        let ports = json!([{"tcp": {"destinationPort": {"range": {"start": 8, "end": end}}}}]);
        let deny = json!([{"action": "Deny", "to": [{"namespaces": {}}], "protocols": ports}]);
        let spec =
            json!({"tier": "Admin", "priority": 1, "subject": {subject: {}}, "egress": deny});
        let policies = objects(&[(Kind::ClusterNetworkPolicy, "new", spec)]).resolve();
        assert!(policies.problems.concat().contains(problem), "{problem}");
        assert_eq!(verdict(&policies, 1, 2, 9), "denied by new (egress)");
    }
}

#[test]
fn nodes_are_selected_by_their_labels() {
    let to =
        json!([{"nodes": {"matchLabels": {"disk": "fast"}}}, {"domainNames": ["example.com"]}]);
    let rules = json!([
        {"action": "Accept", "to": to},
        {"action": "Deny", "to": [{"networks": ["0.0.0.0/0"]}]},
    ]);
    let spec =
        json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "egress": rules});
    let node = |(at, disk): (u8, &str)| Pod {
        name: format!("node {at}"),
        labels: labels([("disk", disk)]),
        addresses: [[10, 0, 0, at].into()].into(),
        ..Pod::default()
    };
    let nodes = [(11, "fast"), (12, "slow")].map(node).into();
    let policies = Objects {
        nodes,
        ..objects(&[(Kind::ClusterNetworkPolicy, "out", spec)])
    }
    .resolve();
    assert_eq!(
        [11, 12, 2].map(|to| verdict(&policies, 1, to, 9) == "yes"),
        [true, false, false]
    );
    assert!(
        policies.problems.len() == 1
            && policies.problems[0].contains("domainNames are not enforced")
    );
}

#[test]
fn policies_of_two_sources_count_as_one_set() {
    let rule = |pod: &str| {
        json!({
            "podSelector": {},
            "ingress": [{"from": [{"podSelector": {"matchLabels": {"pod": pod}}}]}],
        })
    };
    let one = objects(&[(Kind::NetworkPolicy, "one", rule("a"))]).resolve();
    let mut other = objects(&[(Kind::NetworkPolicy, "other", rule("b"))]);
    other.pods.truncate(2);
    let both = one.join(other.resolve());
    assert!(both.is_sound() && both.groups.len() == 4 && both.endpoints.len() == 6);
    assert_eq!(both.policies[1].selects, 2);
    assert_eq!(both.groups[3].members, [5].into());
}

#[test]
fn a_rule_is_described_by_its_peers_and_ports() {
    let spec = json!({"podSelector": {}, "egress": [
        {"to": [
            {"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}},
            {"podSelector": {"matchLabels": {"pod": "a"}}},
        ],
         "ports": [
             {"port": 53, "protocol": "UDP"},
             {"protocol": "SCTP"},
             {"port": 1, "endPort": 9},
         ]},
        {},
    ]});
    let policies = objects(&[(Kind::NetworkPolicy, "out", spec)]).resolve();
    let words: Vec<String> = policies.policies[0]
        .egress
        .iter()
        .flatten()
        .map(|rule| describe(&policies, rule))
        .collect();
    assert_eq!(
        words,
        [
            "pods pod=a of namespace x, 10.0.0.0/8 except 10.1.0.0/16: UDP 53, SCTP, TCP 1-9",
            "any",
        ]
    );
}

#[test]
fn a_cluster_policy_with_an_invalid_field_keeps_only_its_deny_rules() {
    let rules =
        ["Accept", "Deny"].map(|action| json!({"action": action, "from": [{"namespaces": {}}]}));
    for (field, value) in [
        ("newer", json!(1)),
        ("priority", json!("high")),
        ("tier", json!("Newer")),
        ("ingress", json!({})),
    ] {
        let mut spec = json!({
            "tier": "Admin",
            "priority": 1,
            "subject": {"namespaces": {}},
            "ingress": rules,
        });
        spec[field] = value;
        let policies = objects(&[(Kind::ClusterNetworkPolicy, "all", spec)]).resolve();
        assert_eq!(
            verdict(&policies, 1, 2, 80),
            "denied by all (ingress)",
            "{field}"
        );
        assert_eq!(policies.problems.len(), 1);
    }
}

#[test]
fn an_oversized_policy_allows_nothing_and_does_not_affect_others() {
    let selector = json!({"matchLabels": {"pod": "a"}});
    let policies = objects(&[
        (
            Kind::NetworkPolicy,
            "big",
            json!({"podSelector": selector, "egress": vec![json!({}); 30_000]}),
        ),
        (
            Kind::NetworkPolicy,
            "small",
            json!({"podSelector": selector, "ingress": [{}]}),
        ),
    ])
    .resolve();
    assert!(policies.is_sound() && policies.too_large[0].contains("x/big"));
    assert_eq!(
        [verdict(&policies, 1, 3, 80), verdict(&policies, 2, 1, 80)],
        ["denied by x/big (egress)", "yes"]
    );
}

#[test]
fn named_ports_of_another_namespace_cost_a_policy_nothing() {
    let mut objects = objects(&[(
        Kind::NetworkPolicy,
        "web",
        json!({"ingress": [{"ports": [{"port": "http"}]}]}),
    )]);
    objects.pods[3].ports = (1..30_000)
        .map(|port| NamedPort {
            name: "http".to_owned(),
            protocol: Protocol::Tcp,
            port,
        })
        .collect();
    let mut policies = objects.resolve();
    fit_into_kernel(&mut policies, &[0, 3]);
    assert_eq!(verdict(&policies, 3, 1, 8001), "yes");
}

/// Fits one policy of `x` into the kernel, while `y/b` stands for this many replicas.
fn among_replicas(replicas: u32, peers: &[Value]) -> Policies {
    let rules: Vec<Value> = peers.iter().map(|peer| json!({"from": [peer]})).collect();
    let mut objects = objects(&[(Kind::NetworkPolicy, "dns", json!({"ingress": rules}))]);
    let address = |at: u32| std::net::IpAddr::from((0x0b00_0000 + at).to_be_bytes());
    objects.pods[3].addresses.extend((0..replicas).map(address));
    let mut policies = objects.resolve();
    fit_into_kernel(&mut policies, &[0]);
    policies
}

/// A selector that matches every pod, and differs for each key.
fn all_without(key: &str) -> Value {
    json!({"namespaceSelector": {"matchExpressions": [{"key": key, "operator": "DoesNotExist"}]}})
}

#[test]
fn a_selector_that_matches_all_pods_fits_at_any_size() {
    let policies = among_replicas(
        300_000,
        &[json!({"namespaceSelector": {}}), all_without("a")],
    );
    assert_eq!(verdict(&policies, 4, 1, 53), "yes");
    assert!(policies.near_limit.is_empty());
}

#[test]
fn a_growing_cluster_brings_a_warning_before_a_policy_is_cut() {
    let peers = ["a", "b", "c", "d"].map(all_without);
    let messages = |replicas| {
        let policies = among_replicas(replicas, &peers);
        [policies.near_limit.len(), policies.too_large.len()]
    };
    assert_eq!(
        [10_000, 15_000, 25_000].map(messages),
        [[0, 0], [1, 0], [0, 1]]
    );
}

#[test]
fn a_policy_near_the_size_limit_works_and_is_reported() {
    let policies = objects(&[(
        Kind::NetworkPolicy,
        "big",
        json!({"egress": vec![json!({}); 20_000]}),
    )])
    .resolve();
    assert_eq!(verdict(&policies, 1, 3, 80), "yes");
    assert!(policies.near_limit[0].contains("x/big"));
}

#[test]
fn an_alias_gets_the_verdict_of_the_own_address() {
    let address = |at: u8| std::net::IpAddr::from([10, 0, 0, at]);
    for (peer, expected) in [
        (json!({"podSelector": {}}), [true, false]),
        (json!({"ipBlock": {"cidr": "10.0.0.2/32"}}), [true, false]),
        (json!({"ipBlock": {"cidr": "10.0.0.128/25"}}), [false, true]),
    ] {
        let spec = json!({"ingress": [{"from": [peer]}]});
        let mut policies = objects(&[(Kind::NetworkPolicy, "web", spec)]).resolve();
        policies.add_aliases(&[(address(200), address(2))].into());
        let allowed = [200, 201].map(|from| verdict(&policies, from, 1, 80) == "yes");
        assert_eq!(allowed, expected, "{peer}");
    }
}

#[test]
fn a_rule_that_refers_to_a_missing_group_is_unsound() {
    for rule in [
        json!({"from": [{"namespaceSelector": {}}]}),
        json!({"ports": [{"port": "http"}]}),
    ] {
        let spec = json!({"ingress": [rule]});
        let mut policies = objects(&[(Kind::NetworkPolicy, "web", spec)]).resolve();
        assert!(policies.is_sound());
        policies.groups.pop();
        assert!(!policies.is_sound(), "{rule}");
    }
}

#[test]
fn one_dual_stack_pod_enables_ipv6() {
    let mut objects = objects(&[]);
    assert!(!objects.resolve().has_ipv6());
    objects.pods[1].addresses.insert("fd00::2".parse().unwrap());
    assert!(objects.resolve().has_ipv6());
}

#[test]
fn protocols_have_their_iana_numbers() {
    assert_eq!(Protocol::ALL.map(Protocol::number), [6, 17, 132]);
}

#[test]
fn packed_labels_keep_the_selectable_labels_and_the_named_ports() {
    let own: ContainerLabels = [
        ("app", "db"),
        ("empty", ""),
        ("note", "x,role=admin"),
        ("x,role", "admin"),
        ("port.weft.internal/dns", "53/udp"),
    ]
    .map(|(key, value)| (key.to_owned(), value.to_owned()))
    .into();
    let packed = PackedLabels::new(&own);
    let unpacked: ContainerLabels = packed
        .iter()
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect();
    assert_eq!(unpacked, selectable_labels(&own));
    let dns = NamedPort {
        name: "dns".to_owned(),
        protocol: Protocol::Udp,
        port: 53,
    };
    assert_eq!(packed.ports().collect::<Vec<_>>(), [dns]);
}
