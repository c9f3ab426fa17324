//! Tests of what a policy must not take at its word: an image's labels, and `docker-proxy`.

use super::*;

/// Returns every ingress and egress policy with two of a few selectors.
fn all_policies() -> Vec<Value> {
    let role = |operator| json!({"matchExpressions": [{"key": "role", "operator": operator}]});
    let selectors = [
        json!({}),
        json!({"matchLabels": {"pod": "b"}}),
        json!({"matchLabels": {"role": "front"}}),
        role("DoesNotExist"),
    ];
    let mut all = Vec::new();
    for own in &selectors {
        for peer in &selectors {
            let peers = json!([{"podSelector": peer}]);
            all.push(json!({"podSelector": own, "ingress": [{"from": peers}]}));
            all.push(
                json!({"podSelector": own, "policyTypes": ["Egress"], "egress": [{"to": peers}]}),
            );
        }
    }
    all
}

/// Returns whether each of the first two pods reaches the other, if the first has these labels too.
fn allowed(specs: [&Value; 2], more: &ContainerLabels) -> [bool; 2] {
    let [one, other] = specs.map(Value::clone);
    let kind = Kind::NetworkPolicy;
    let mut objects = objects(&[(kind, "one", one), (kind, "other", other)]);
    for (key, value) in more {
        let values = objects.pods[0].labels.entry(key.clone()).or_default();
        values.insert(value.clone());
    }
    let policies = objects.resolve();
    [(1, 2), (2, 1)].map(|(from, to)| verdict(&policies, from, to, 80) == "yes")
}

#[test]
fn a_label_of_an_image_isolates_like_any_other_but_grants_nothing() {
    let own = ContainerLabels::from([("role".into(), "front".into())]);
    let of_image = mark_image_labels(&own, &["role".to_owned()].into());
    let all = all_policies();
    for one in &all {
        for other in &all {
            let [without, with_own, with_image] = [&ContainerLabels::new(), &own, &of_image]
                .map(|labels| allowed([one, other], labels));
            for way in 0..2 {
                assert!(without[way] || !with_image[way], "{one} {other}");
                if one == other {
                    assert_eq!(with_image[way], without[way] && with_own[way], "{one}");
                }
            }
        }
    }
}

#[test]
fn only_its_own_address_or_a_block_for_everybody_admits_the_proxy() {
    for (cidr, admits_proxy, admits_neighbour) in [
        ("10.0.0.0/8", false, true),
        ("10.0.0.9/32", true, false),
        ("0.0.0.0/0", true, true),
    ] {
        let spec = json!({"podSelector": {}, "ingress": [{"from": [{"ipBlock": {"cidr": cidr}}]}]});
        let mut policies = objects(&[(Kind::NetworkPolicy, "one", spec)]).resolve();
        policies.hide_proxies(&[[10, 0, 0, 9].into()].into());
        let admitted = [9, 10].map(|client| verdict(&policies, client, 1, 80) == "yes");
        assert_eq!(admitted, [admits_proxy, admits_neighbour], "{cidr}");
    }
}
