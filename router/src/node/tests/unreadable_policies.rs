//! Tests that the policies of a later version leave no container less restricted.

use serde_json::{Value, json};

use super::policies::{isolate, named, receive};
use super::*;

/// Returns a copy of `value` for each object in it, with an unknown field in that object.
fn with_unknown_field(value: &Value) -> Vec<Value> {
    let mut pointers = vec![String::new()];
    let mut copies = Vec::new();
    while let Some(pointer) = pointers.pop() {
        let mut copy = value.clone();
        let part = copy.pointer_mut(&pointer).unwrap();
        if let Some(items) = part.as_array() {
            pointers.extend((0..items.len()).map(|at| format!("{pointer}/{at}")));
        } else if let Some(fields) = part.as_object_mut() {
            pointers.extend(fields.keys().map(|key| format!("{pointer}/{key}")));
            fields.insert("unless".to_owned(), json!(1));
            copies.push(copy);
        }
    }
    copies
}

/// Returns a copy of `value` for each of these enum values, with an unknown one in its place.
fn with_unknown_value(value: &Value, known: &[&str]) -> Vec<Value> {
    let replace = |word| {
        value
            .to_string()
            .replace(&format!("\"{word}\""), "\"Later\"")
            .parse()
            .unwrap()
    };
    known.iter().map(replace).collect()
}

fn policy(name: &str, spec: &Value) -> Value {
    json!({"kind": "NetworkPolicy", "namespace": "", "name": name, "spec": spec})
}

impl Bench {
    fn restarted(&self) -> Self {
        Self::with(State::decode(&self.node.state().encode()).unwrap())
    }

    /// Returns how many containers the kernel is to isolate.
    fn isolated(&self) -> usize {
        self.node.desired_host().enforcement.count()
    }

    fn reads_all_policies(&self) -> bool {
        self.node
            .status(self.now)
            .problems
            .iter()
            .all(|one| one.code != Code::PolicyUnreadable)
    }

    fn send_json(&mut self, policies: &Value) -> Vec<Output> {
        self.call(Request::UpdatePolicies(Box::new(weft_api::PolicyUpdate {
            policies: Some(serde_json::from_value(policies.clone()).unwrap()),
            ..Default::default()
        })));
        self.quiet()
    }

    fn with_pod() -> Self {
        let mut bench = Self::new();
        let (call, _) = bench.pod(named("default", "web"));
        bench
            .node
            .handle_kernel(KernelReport::Attached(call, Ok(())), bench.now);
        bench.quiet();
        bench
    }
}

#[test]
fn an_unknown_field_or_value_at_any_depth_makes_a_policy_unreadable() {
    let selector =
        json!({"matchLabels": {}, "matchExpressions": [{"key": "id", "operator": "Exists"}]});
    let peers = json!([
        {"podSelector": selector, "namespaceSelector": {}},
        {"ipBlock": {"cidr": "10.0.0.0/8"}},
    ]);
    let ports = json!([{"protocol": "TCP", "port": 80}]);
    let spec = json!({
        "podSelector": selector,
        "policyTypes": ["Ingress"],
        "ingress": [{"from": peers, "ports": ports}],
        "egress": [{"to": peers, "ports": ports}],
    });
    let known = policy("db", &spec);
    let values = with_unknown_value(&known, &["NetworkPolicy", "Exists", "Ingress", "TCP"]);
    let mut bench = Bench::new();
    bench.attached("db");
    for later in [with_unknown_field(&known), values].concat() {
        receive(&mut bench, "default/db", Some(later.clone()));
        assert_eq!(bench.closed().len(), 1, "{later}");
        receive(&mut bench, "default/db", Some(known.clone()));
        assert!(bench.reads_all_policies());
        receive(&mut bench, "default/db", Some(later.clone()));
        assert!(
            bench.closed().is_empty() && bench.isolated() == 1,
            "{later}"
        );
        bench.assert_problem(Code::PolicyUnreadable);
        receive(&mut bench, "default/db", None);
    }
}

#[test]
fn containers_that_an_unreadable_policy_may_have_taken_over_stay_isolated() {
    let selecting = |id| json!({"podSelector": {"matchLabels": {"id": id}}});
    for change in [None, Some(policy("db", &selecting("other")))] {
        let mut bench = Bench::new();
        bench.attached("db");
        receive(
            &mut bench,
            "default/db",
            Some(policy("db", &selecting("db"))),
        );
        receive(
            &mut bench,
            "default/web",
            Some(policy("web", &selecting("web"))),
        );
        receive(
            &mut bench,
            "default/web",
            Some(policy("web", &json!({"podSelector": {}, "unless": 1}))),
        );
        receive(&mut bench, "default/db", change);
        assert_eq!(bench.isolated(), 1);
        assert!(
            bench
                .assert_problem(Code::PolicyUnreadable)
                .message
                .contains("stay isolated")
        );
        assert_eq!(bench.restarted().restarted().isolated(), 1);
        receive(
            &mut bench,
            "default/web",
            Some(policy("web", &selecting("web"))),
        );
        assert_eq!(bench.isolated(), 0);
    }
}

#[test]
fn an_unreadable_policy_of_another_namespace_keeps_nothing_isolated() {
    let mut bench = Bench::new();
    bench.attached("db");
    receive(
        &mut bench,
        "default/db",
        Some(policy("db", &json!({"podSelector": {}}))),
    );
    receive(&mut bench, "shop/web", Some(json!({"format": 2})));
    receive(&mut bench, "default/db", None);
    assert!(bench.closed().is_empty() && bench.isolated() == 0);
}

/// Returns policies of Kubernetes with every kind of part, and the same as later versions may write
/// them.
fn kubernetes_policies() -> (Value, Vec<Value>) {
    let mut known = json!(isolate(&["web"]));
    known["policies"][0]["ingress"] = json!([{
        "action": "Accept",
        "peers": {"groups": [0], "blocks": [{"net": "10.0.0.0/8", "except": []}]},
        "ports": [{"protocol": "TCP", "first": 80, "last": 80}],
    }]);
    let later = [
        with_unknown_field(&known),
        with_unknown_value(&known, &["Network", "Accept", "TCP"]),
    ];
    (known, later.concat())
}

#[test]
fn unreadable_policies_from_weft_kube_close_pods_or_leave_the_previous_ones_in_force() {
    let (known, later) = kubernetes_policies();
    for later in later {
        let mut bench = Bench::with_pod();
        assert!(words(&bench.send_json(&later)).contains(&"no"), "{later}");
        for one in [&bench, &bench.restarted().restarted()] {
            assert_eq!(one.closed().len(), 1, "{later}");
            one.assert_problem(Code::PolicyUnreadable);
        }
        bench.send_json(&known);
        assert!(bench.reads_all_policies());
        bench.send_json(&later);
        bench.assert_problem(Code::PolicyUnreadable);
        for one in [&bench, &bench.restarted()] {
            assert!(one.closed().is_empty() && one.isolated() == 1, "{later}");
        }
    }
}

#[test]
fn a_router_that_can_read_all_policies_names_the_peer_that_cannot() {
    let mut member = Bench::new();
    member.attached("db");
    let state = member.node.state();
    let of_older = State {
        launch: state.launch.clone(),
        ..State::default()
    };
    let identity = Identity::from_secret([8; 32]);
    let nickname = "older".to_owned();
    let mut older = Bench::launched(of_older, None, None, |mesh| MeshConfig {
        identity,
        nickname,
        ..mesh
    });
    receive(&mut older, "default/db", Some(json!({"format": 2})));
    let directory = older.node.directory();
    let mut newer = Bench::launched(state, None, None, |mesh| MeshConfig { directory, ..mesh });
    receive(
        &mut newer,
        "default/db",
        Some(policy("db", &json!({"podSelector": {}}))),
    );
    assert_eq!(
        newer.assert_problem(Code::PolicyUnreadable).subject,
        "older"
    );
}
