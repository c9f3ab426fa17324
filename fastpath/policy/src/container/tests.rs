//! What policies mean for containers, and what their author is told.

use serde_json::{Value, json};

use super::*;
use crate::{Connection, Kind, Protocol};

/// Containers at 10.0.0.1 to 10.0.0.5, with one policy named `p`.
fn objects(namespace: &str, spec: Value) -> Objects {
    let containers = [
        (None, "db"),
        (Some("default"), "web"),
        (Some("shop"), "db"),
        (Some("shop"), "web"),
        (Some("my_blog"), "web"),
    ];
    let address = |at: u8| BTreeSet::from([IpAddr::from([10, 0, 0, at])]);
    let container = |(at, (namespace, app)): (u8, (Option<&str>, &str))| {
        let port = format!("800{at}");
        let own = [
            ("app", app),
            ("name", "image"),
            ("port.weft.internal/http", &port),
        ];
        let own = own
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into();
        Pod::container(
            at.to_string(),
            namespace,
            [("name", app)],
            &own,
            address(at),
        )
    };
    let pods = (1..).zip(containers).map(container);
    let policy = Object {
        kind: Kind::NetworkPolicy,
        namespace: namespace.into(),
        name: "p".into(),
        spec,
    };
    Objects::of_containers(pods.collect(), vec![policy])
}

/// Returns the other containers that may connect to a port of the container `to`.
fn clients(objects: &Objects, to: u8, port: u16) -> Vec<u8> {
    let policies = objects.resolve();
    assert!(policies.problems.is_empty(), "{:?}", policies.problems);
    let (server, port) = ([10, 0, 0, to].into(), Some((Protocol::Tcp, port)));
    let may = |from: u8| {
        Connection {
            client: [10, 0, 0, from].into(),
            server,
            port,
        }
        .evaluate(&policies)
        .is_ok()
    };
    (1..=6).filter(|from| *from != to && may(*from)).collect()
}

fn db_from(peer: &Value) -> Value {
    json!({"podSelector": {"matchLabels": {"name": "db"}}, "ingress": [{"from": [peer]}]})
}

#[test]
fn a_policy_and_its_pod_selectors_stay_in_their_namespace() {
    let spec = db_from(&json!({"podSelector": {"matchLabels": {"app": "web"}}}));
    let (of_default, of_shop) = (objects("", spec.clone()), objects("shop", spec));
    assert_eq!(
        [clients(&of_default, 1, 80), clients(&of_shop, 3, 80)],
        [[2], [4]]
    );
    assert_eq!(
        [
            clients(&of_default, 3, 80).len(),
            clients(&of_shop, 1, 80).len()
        ],
        [5, 5]
    );
    assert_eq!(of_shop.unmatched(), Vec::<String>::new());
}

#[test]
fn a_namespace_selector_matches_the_names_of_namespaces() {
    let not_shop = json!([{"key": NAMESPACE_LABEL, "operator": "NotIn", "values": ["shop"]}]);
    for (selector, expected) in [
        (json!({}), &[1, 2, 4, 5][..]),
        (
            json!({"matchLabels": {NAMESPACE_LABEL: "default"}}),
            &[1, 2],
        ),
        (json!({"matchExpressions": not_shop}), &[1, 2, 5]),
    ] {
        let objects = objects("shop", db_from(&json!({"namespaceSelector": selector})));
        assert_eq!(clients(&objects, 3, 80), expected, "{selector}");
    }
}

#[test]
fn a_named_port_has_the_number_that_the_server_gives_it() {
    let objects = objects("shop", json!({"ingress": [{"ports": [{"port": "http"}]}]}));
    assert_eq!(
        [
            clients(&objects, 3, 8003).len(),
            clients(&objects, 3, 8004).len()
        ],
        [5, 0]
    );
}

#[test]
fn a_selector_without_effect_is_named_with_its_label() {
    let no_guests =
        json!({"matchExpressions": [{"key": "role", "operator": "NotIn", "values": ["guest"]}]});
    let bank = json!({"matchLabels": {NAMESPACE_LABEL: "bank"}});
    for (namespace, spec, expected) in [
        (
            "shop",
            json!({"podSelector": {"matchLabels": {"app": "db", "tier": "back"}}}),
            "shop/p: spec.podSelector selects no container yet: tier=back in namespace shop",
        ),
        (
            "shop",
            db_from(&json!({"podSelector": no_guests})),
            "shop/p: spec.ingress[0].from[0] excludes no container yet: none has the label role",
        ),
        (
            "shop",
            db_from(&json!({"namespaceSelector": bank})),
            "shop/p: spec.ingress[0].from[0] selects no container yet: all in namespaces \
             kubernetes.io/metadata.name=bank",
        ),
        (
            "shop",
            json!({"ingress": [{"ports": [{"port": "dns", "protocol": "UDP"}]}]}),
            "shop/p: port dns allows nothing yet: give the server the label \
             port.weft.internal/dns=NUMBER/udp",
        ),
        (
            "",
            json!({}),
            "p: does not apply in the namespaces my_blog, shop; pass --namespace for each",
        ),
    ] {
        assert_eq!(objects(namespace, spec).unmatched(), [expected]);
    }
}
