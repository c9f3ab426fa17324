//! Files as Kubernetes writes them, and the mistakes that its API rejects.

use serde_json::json;

use super::*;

fn manifest_of(documents: &[Value], namespace: Option<&str>) -> Result<Manifest, ManifestError> {
    let mut manifest = Manifest::default();
    for (number, document) in (1..).zip(documents) {
        manifest.add_document(number, document, namespace)?;
    }
    Ok(manifest)
}

fn policy(metadata: &Value, spec: &Value) -> Value {
    json!({"apiVersion": API_VERSION, "kind": KIND, "metadata": metadata, "spec": spec})
}

fn names(documents: &[Value], namespace: Option<&str>) -> Vec<String> {
    manifest_of(documents, namespace)
        .unwrap()
        .policies
        .iter()
        .map(Object::full_name)
        .collect()
}

fn error(documents: &[Value]) -> String {
    manifest_of(documents, None).unwrap_err().to_string()
}

#[test]
fn lists_and_the_fields_of_the_api_server_are_accepted() {
    let written = json!({
        "name": "a",
        "namespace": "shop",
        "creationTimestamp": null,
        "uid": "1",
        "generation": 2,
    });
    let mut exported = policy(&written, &json!({}));
    exported["status"] = json!({});
    let list = json!({"apiVersion": "v1", "kind": "List", "items": [exported], "metadata": {}});
    let untyped = json!({"metadata": {"name": "a", "namespace": "default"}});
    let typed = json!({"apiVersion": API_VERSION, "kind": "NetworkPolicyList", "items": [untyped]});
    assert_eq!(names(&[list, Value::Null, typed], None), ["shop/a", "a"]);
}

#[test]
fn other_kinds_are_skipped_with_a_note() {
    let other = |version: &str, kind: &str| {
        json!({
            "apiVersion": version,
            "kind": kind,
            "metadata": {"name": "x"},
        })
    };
    let documents = [
        other("v1", "Service"),
        other("v1", "Service"),
        other("projectcalico.org/v3", KIND),
    ];
    let manifest = manifest_of(&documents, None).unwrap();
    assert_eq!(manifest.policies, []);
    assert_eq!(
        manifest.notes(),
        [
            "skipped 2 of kind Service",
            "skipped NetworkPolicy x of projectcalico.org/v3: Weft does NOT enforce it"
        ]
    );
    for (version, kind, expected) in [
        (
            "extensions/v1beta1",
            KIND,
            "apiVersion: change 'extensions/v1beta1' to networking.k8s.io/v1",
        ),
        ("v1", KIND, "apiVersion: change 'v1'"),
        (
            API_VERSION,
            "NetworkPolicies",
            "kind: change 'NetworkPolicies' to NetworkPolicy",
        ),
        (API_VERSION, "", "document 1: kind: is required"),
    ] {
        let error = error(&[other(version, kind)]);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn the_given_namespace_fills_in_but_does_not_override() {
    let [bare, own] = [
        json!({"name": "a"}),
        json!({"name": "b", "namespace": "shop"}),
    ];
    let documents = [policy(&bare, &json!({})), policy(&own, &json!({}))];
    assert_eq!(names(&documents, Some("shop")), ["shop/a", "shop/b"]);
    let error = manifest_of(&documents, Some("blog"))
        .unwrap_err()
        .to_string();
    assert!(
        error.starts_with("NetworkPolicy b: metadata.namespace: is shop"),
        "{error}"
    );
}

#[test]
fn null_means_what_it_means_in_kubernetes() {
    let peer = json!({"podSelector": null, "ipBlock": {"cidr": "10.0.0.0/8", "except": null}});
    let selector = json!({"matchLabels": {"a": null, "values": "b"}, "matchExpressions": null});
    let spec = json!({
        "podSelector": selector,
        "ingress": [null, {"from": [peer], "ports": null}],
        "egress": null,
    });
    let read = manifest_of(&[policy(&json!({"name": "a"}), &spec)], None).unwrap();
    let rules = json!([{}, {"from": [{"ipBlock": {"cidr": "10.0.0.0/8"}}]}]);
    let selector = json!({"matchLabels": {"a": "", "values": "b"}});
    assert_eq!(
        read.policies[0].spec,
        json!({"podSelector": selector, "ingress": rules})
    );
}

#[test]
fn invalid_metadata_is_rejected() {
    for (metadata, expected) in [
        (json!({}), "document 1: metadata.name: is required"),
        (
            json!({"name": "Web"}),
            "NetworkPolicy Web: metadata.name: use",
        ),
        (
            json!({"name": "a", "namespace": "a.b"}),
            "NetworkPolicy a: metadata.namespace: use",
        ),
        (
            json!({"name": "a", "namspace": "b"}),
            "NetworkPolicy a: metadata.namspace: unknown field",
        ),
        (
            json!({"name": "a", "labels": {"v": 1}}),
            "NetworkPolicy a: metadata.labels.v: must be a string",
        ),
    ] {
        let error = error(&[policy(&metadata, &json!({}))]);
        assert!(error.starts_with(expected), "{error}");
    }
    let one = policy(&json!({"name": "a"}), &json!({}));
    assert!(error(&[one.clone(), one]).contains("two policies of this name"));
    assert!(error(&[json!("text")]).starts_with("document 1: expected a Kubernetes object"));
}

#[test]
fn an_invalid_spec_is_rejected_with_its_field() {
    let expression = |one: Value| json!({"podSelector": {"matchExpressions": [one]}});
    let peer = |one: Value| json!({"ingress": [{"from": [one]}]});
    let except = |net: &str| peer(json!({"ipBlock": {"cidr": "10.0.0.0/8", "except": [net]}}));
    let port = |one: Value| json!({"policyTypes": ["Ingress"], "egress": [{}, {"ports": [one]}]});
    for (spec, field) in [
        (json!({"ingres": null}), "ingres"),
        (json!({"ingress": {}}), "ingress"),
        (json!({"ingress": [{"to": []}]}), "ingress[0].to"),
        (json!({"policyTypes": ["ingress"]}), "policyTypes[0]"),
        (
            json!({"policyTypes": ["Ingress", "Egress", "Egress"]}),
            "policyTypes",
        ),
        (json!({"podSelector": {"app": "db"}}), "podSelector.app"),
        (
            json!({"podSelector": {"matchLabels": {"a b": "c"}}}),
            "podSelector.matchLabels",
        ),
        (
            json!({"podSelector": {"matchLabels": {"a": "*"}}}),
            "podSelector.matchLabels.a",
        ),
        (
            json!({"podSelector": {"matchLabels": {"a": true}}}),
            "podSelector.matchLabels.a",
        ),
        (
            expression(json!({"key": "a", "operator": "In"})),
            "podSelector.matchExpressions[0].values",
        ),
        (
            expression(json!({"key": "a", "operator": "Exists", "values": ["b"]})),
            "podSelector.matchExpressions[0].values",
        ),
        (
            expression(json!({"key": "a", "operator": "in"})),
            "podSelector.matchExpressions[0].operator",
        ),
        (
            expression(json!({"operator": "Exists"})),
            "podSelector.matchExpressions[0].key",
        ),
        (peer(json!({"podSelector": null})), "ingress[0].from[0]"),
        (
            peer(json!({"podSelector": {}, "ipBlock": {"cidr": "10.0.0.0/8"}})),
            "ingress[0].from[0]",
        ),
        (
            peer(json!({"namespaceSelector": {"matchLabels": {"team": "a"}}})),
            "ingress[0].from[0].namespaceSelector",
        ),
        (
            peer(json!({"ipBlock": {"cidr": "10.0.0.1"}})),
            "ingress[0].from[0].ipBlock.cidr",
        ),
        (except("10.0.0.0/8"), "ingress[0].from[0].ipBlock.except[0]"),
        (
            except("11.0.0.0/16"),
            "ingress[0].from[0].ipBlock.except[0]",
        ),
        (except("fd00::/64"), "ingress[0].from[0].ipBlock.except[0]"),
        (port(json!({"port": 0})), "egress[1].ports[0].port"),
        (port(json!({"port": 65536})), "egress[1].ports[0].port"),
        (port(json!({"port": "53"})), "egress[1].ports[0].port"),
        (
            port(json!({"protocol": "tcp"})),
            "egress[1].ports[0].protocol",
        ),
        (
            port(json!({"port": 9, "endPort": 8})),
            "egress[1].ports[0].endPort",
        ),
        (
            port(json!({"port": "http", "endPort": 90})),
            "egress[1].ports[0].endPort",
        ),
        (port(json!({"endPort": 90})), "egress[1].ports[0].endPort"),
    ] {
        let error = error(&[policy(&json!({"name": "a"}), &spec)]);
        assert!(
            error.starts_with(&format!("NetworkPolicy a: spec.{field}: ")),
            "{spec}: {error}"
        );
    }
}

#[test]
fn exported_policies_are_read_back_unchanged() {
    let spec = json!({"podSelector": {}, "ingress": [{"ports": [{"port": 80}]}]});
    let documents = ["default", "shop"]
        .map(|namespace| policy(&json!({"name": "a", "namespace": namespace}), &spec));
    let manifest = manifest_of(&documents, None).unwrap();
    let exported = Manifest::export(&manifest.policies);
    assert_eq!(manifest_of(&[exported], None), Ok(manifest));
}

fn cluster_policy(spec: &Value) -> Value {
    json!({
        "apiVersion": cluster::API_VERSIONS[1],
        "kind": CLUSTER_KIND,
        "metadata": {"name": "a"},
        "spec": spec,
    })
}

fn fence() -> Value {
    json!({
        "tier": "Baseline",
        "priority": 10,
        "subject": {"pods": {"podSelector": {"matchExpressions": [
            {"key": "exempt", "operator": "DoesNotExist"},
        ]}}},
        "egress": [{
            "name": "private",
            "action": "Deny",
            "to": [{"nodes": {}}, {"networks": ["192.168.1.0/24"]}],
            "protocols": [{"tcp": {"destinationPort": {"range": {"start": 1, "end": 99}}}}],
        }],
    })
}

#[test]
fn a_cluster_policy_has_no_namespace_and_is_exported_as_it_was_read() {
    let documents = [
        cluster_policy(&fence()),
        policy(&json!({"name": "a"}), &json!({})),
    ];
    assert_eq!(names(&documents, Some("shop")), ["a", "shop/a"]);
    let policies = manifest_of(&documents, None).unwrap().policies;
    let again = manifest_of(&[Manifest::export(&policies)], None).unwrap();
    assert_eq!(again.policies, policies);
}

#[test]
fn each_mistake_in_a_cluster_policy_is_named_with_its_field() {
    let range = "/spec/egress/0/protocols/0/tcp/destinationPort/range/end";
    let peer = "/spec/egress/0/to/0";
    let networks = "/spec/egress/0/to/1/networks";
    let ports = "/spec/egress/0/protocols/0";
    let rule = fence()["egress"][0].take();
    for (pointer, value, expected) in [
        ("/apiVersion", json!(API_VERSION), "change 'networking"),
        ("/kind", json!("ClusterPolicy"), "to ClusterNetworkPolicy"),
        ("/metadata", json!({"namespace": "b"}), "has none"),
        ("/spec/tier", json!("admin"), "spec.tier: must be"),
        ("/spec/priority", json!(1001), "spec.priority: must be"),
        ("/spec/subject", json!({"namespaces": null}), "exactly one"),
        ("/spec/subject", json!({"nodes": {}}), "unknown field"),
        ("/spec/subject/pods", json!({}), "podSelector: is required"),
        ("/spec/egress/0/action", json!("Allow"), "Accept, Deny or"),
        ("/spec/egress/0/to", json!([]), "at least one"),
        (peer, json!({"networks": ["10.0.0.1"]}), "prefix length"),
        (peer, json!({"domainNames": ["a.b"]}), "not enforced"),
        (peer, json!({"nodes": {"matchLabels": {"a": "b"}}}), "only"),
        (range, json!(0), "range.end: must be"),
        (range, json!(1), "write number: 1"),
        (networks, json!(["10.0.0.5/24"]), "write 10.0.0.5/32 for"),
        (networks, json!(["fd00::5/64"]), "or fd00::/64 for"),
        (networks, json!(["::/0", "::/0"]), "listed twice"),
        (networks, json!(vec!["::/0"; 26]), "may have 25"),
        ("/spec/egress", json!([]), "at least one rule"),
        ("/spec/egress", Value::Null, "at least one rule"),
        ("/spec/egress", json!(vec![rule; 26]), "egress: has 26"),
        ("/spec/egress/0/name", json!("a".repeat(101)), "at most 100"),
        (ports, json!({"destinationNamedPort": "web"}), "no named"),
    ] {
        let mut document = cluster_policy(&fence());
        *document.pointer_mut(pointer).unwrap() = value;
        let error = error(&[document]);
        assert!(error.contains(expected), "{pointer}: {error}");
    }
}

#[test]
fn the_labels_of_an_image_lead_no_container_out_of_a_cluster_policy() {
    use crate::{Connection, Objects, Pod, Protocol, mark_image_labels};

    let policies = manifest_of(&[cluster_policy(&fence())], None).unwrap();
    let labels = [("exempt".to_owned(), "yes".to_owned())].into();
    let client = [10, 32, 0, 1].into();
    for is_of_image in [false, true] {
        let of_image = is_of_image.then(|| "exempt".to_owned());
        let labels = mark_image_labels(&labels, &of_image.into_iter().collect());
        let pod = Pod::container("c".into(), Some("shop"), [], &labels, [client].into());
        let resolved = Objects::of_containers(vec![pod], policies.policies.clone()).resolve();
        let connection = Connection {
            client,
            server: [192, 168, 1, 50].into(),
            port: Some((Protocol::Tcp, 22)),
        };
        assert_eq!(connection.evaluate(&resolved).is_err(), is_of_image);
    }
}

#[test]
fn a_rule_covers_the_published_ports_of_exactly_the_hosts_that_it_selects() {
    use crate::container::HOST_LABEL;
    use crate::{Connection, Objects, Pod, Protocol};

    let host = |operator: &str| json!({"matchExpressions": [{"key": HOST_LABEL, "operator": operator, "values": ["vps"]}]});
    for (selector, is_selected) in [
        (json!({}), true),
        (json!({"matchLabels": {}}), true),
        (json!({"matchExpressions": []}), true),
        (json!({"matchLabels": {HOST_LABEL: "vps"}}), true),
        (json!({"matchLabels": {HOST_LABEL: "office"}}), false),
        (host("In"), true),
        (host("NotIn"), false),
    ] {
        let mut spec = fence();
        spec["egress"][0]["to"] = json!([{"nodes": selector}]);
        let policies = manifest_of(&[cluster_policy(&spec)], None).unwrap();
        assert!(policies.policies[0].refers_to_nodes());

        let client = [10, 32, 0, 1].into();
        let pod = Pod::container("c".into(), None, [], &[].into(), [client].into());
        let mut objects = Objects::of_containers(vec![pod], policies.policies);
        objects.nodes = vec![
            Pod::host("vps", [[192, 0, 2, 1].into()].into()),
            Pod::host("office", [[192, 0, 2, 2].into()].into()),
        ];
        let bridges = ["172.17.0.0/16".parse().unwrap()].into();
        objects.node_networks = [(objects.nodes[0].name.clone(), bridges)].into();
        let resolved = objects.resolve();
        for server in [[192, 0, 2, 1], [172, 17, 0, 2]] {
            let connection = Connection {
                client,
                server: server.into(),
                port: Some((Protocol::Tcp, 80)),
            };
            let is_denied = connection.evaluate(&resolved).is_err();
            assert_eq!(is_denied, is_selected, "{selector} to {server:?}");
        }
    }
}
