//! Two nodes, and a server on the first whose policy is under test.

use serde_json::{Value, json};

use super::*;
use crate::{Connection, Kind, Object, Objects, Pod, Protocol, describe, labels};

const SERVER: &str = "10.32.0.2";
const CLIENT: &str = "10.32.1.2";
const BRIDGES: [&str; 2] = ["10.32.0.1", "10.32.1.1"];

struct Cluster {
    objects: Objects,
    nodes: Vec<Node>,
    leases: BTreeMap<String, Leases>,
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn pod(name: &str) -> Lessee {
    Lessee::Pod(format!("shop/{name}"))
}

impl Cluster {
    /// The pods `client` and `other` are scheduled on the second node, and have no address yet.
    fn new(kind: Kind, spec: Value) -> Self {
        let object = |namespace: &str, name: &str, addresses: &[&str]| Pod {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            labels: labels([("is", name)]),
            addresses: addresses.iter().copied().map(ip).collect(),
            ports: Vec::new(),
        };
        let namespace = if kind == Kind::NetworkPolicy {
            "shop"
        } else {
            ""
        }
        .to_owned();
        let objects = Objects {
            pods: vec![
                object("shop", "server", &[SERVER]),
                object("shop", "client", &[]),
                object("shop", "other", &[]),
            ],
            nodes: vec![
                object("", "one", &["172.31.7.1"]),
                object("", "two", &["172.31.7.2", "192.0.2.2"]),
            ],
            node_networks: [].into(),
            namespaces: [("shop".to_owned(), labels([("team", "shop")]))].into(),
            policies: vec![Object {
                kind,
                namespace,
                name: "test".to_owned(),
                spec,
            }],
        };
        let node = |name: &str, pods: &[&str]| Node {
            name: name.to_owned(),
            peer: format!("peer-{name}"),
            pods: pods.iter().map(|pod| format!("shop/{pod}")).collect(),
        };
        let nodes = vec![node("one", &["server"]), node("two", &["client", "other"])];
        let mut cluster = Self {
            objects,
            nodes,
            leases: BTreeMap::new(),
        };
        cluster.lease("one", BRIDGES[0], Lessee::Bridge);
        cluster.lease("two", BRIDGES[1], Lessee::Bridge);
        cluster
    }

    fn admitting(peer: &Value) -> Self {
        let server = json!({"matchLabels": {"is": "server"}});
        Self::new(
            Kind::NetworkPolicy,
            json!({"podSelector": server, "ingress": [{"from": [peer]}]}),
        )
    }

    fn admitting_client() -> Self {
        Self::admitting(&json!({"podSelector": {"matchLabels": {"is": "client"}}}))
    }

    fn with_admin_rules(direction: &str, rules: &Value) -> Self {
        let spec = json!({
            "tier": "Admin",
            "priority": 1,
            "subject": {"namespaces": {}},
            direction: rules,
        });
        Self::new(Kind::ClusterNetworkPolicy, spec)
    }

    fn lease(&mut self, host: &str, address: &str, lessee: Lessee) {
        let leases = self.leases.entry(format!("peer-{host}")).or_default();
        leases.is_current = true;
        leases.addresses.insert(ip(address), lessee);
    }

    /// Puts an address into a pod's status.
    fn report(&mut self, name: &str, address: &str) {
        self.objects
            .pods
            .iter_mut()
            .find(|pod| pod.name == name)
            .unwrap()
            .addresses
            .insert(ip(address));
    }

    fn policies(&self) -> Policies {
        let mut policies = self.objects.resolve();
        let mut index = PodIndex::default();
        index.set_endpoints(&policies, &self.nodes);
        for (peer, leases) in &self.leases {
            index.set_leases(peer, leases.clone());
        }
        index.fill(&mut policies, &self.nodes);
        assert!(
            policies.is_sound() && policies.problems.is_empty(),
            "{policies:?}"
        );
        policies
    }

    fn allows(&self, from: &str, to: &str) -> bool {
        let connection = Connection {
            client: ip(from),
            server: ip(to),
            port: Some((Protocol::Tcp, 80)),
        };
        connection.evaluate(&self.policies()).is_ok()
    }

    fn admits(&self, from: &str) -> bool {
        self.allows(from, SERVER)
    }
}

#[test]
fn a_pod_is_allowed_and_denied_before_its_status_has_an_address() {
    let from = json!([{"pods": {"podSelector": {"matchLabels": {"is": "client"}}}}]);
    let denying = Cluster::with_admin_rules("ingress", &json!([{"action": "Deny", "from": from}]));
    for (mut cluster, expected) in [(Cluster::admitting_client(), true), (denying, false)] {
        assert_ne!(cluster.admits(CLIENT), expected);
        cluster.lease("two", CLIENT, pod("client"));
        assert_eq!(cluster.admits(CLIENT), expected);
    }
}

#[test]
fn a_router_cannot_pass_its_pod_off_as_one_that_is_scheduled_elsewhere() {
    for host in ["one", "foreign"] {
        for lessee in [pod("client"), Lessee::Unnamed] {
            let mut cluster = Cluster::admitting_client();
            cluster.lease(host, CLIENT, lessee);
            assert!(!cluster.admits(CLIENT), "{host}");
            cluster.report("client", CLIENT);
            assert!(
                !cluster.admits(CLIENT),
                "{host} has taken the pod's address too"
            );
        }
    }
}

#[test]
fn a_node_that_names_the_peer_of_another_gains_none_of_its_pods() {
    let mut cluster = Cluster::admitting_client();
    cluster.nodes[0].peer = "peer-two".to_owned();
    cluster.lease("one", "10.32.0.9", pod("client"));
    cluster.lease("two", CLIENT, pod("client"));
    assert_eq!(
        ["10.32.0.9", CLIENT].map(|from| cluster.admits(from)),
        [false, true]
    );
}

#[test]
fn an_address_that_was_reused_no_longer_matches_the_pod_that_reports_it() {
    for lessee in [pod("other"), pod("unlisted"), Lessee::Bridge] {
        let mut cluster = Cluster::admitting_client();
        cluster.report("client", CLIENT);
        cluster.lease("two", CLIENT, lessee);
        assert!(!cluster.admits(CLIENT));
    }
}

#[test]
fn the_status_counts_where_gossip_says_nothing_else() {
    let mut cluster = Cluster::admitting_client();
    cluster.report("client", CLIENT);
    assert!(
        cluster.admits(CLIENT),
        "another plugin has connected the pod"
    );
    cluster.lease("two", CLIENT, Lessee::Unnamed);
    assert!(cluster.admits(CLIENT), "its router has lost its name");
    cluster.lease("two", CLIENT, pod("client"));
    cluster.nodes.pop();
    assert!(cluster.admits(CLIENT), "its Node object is gone");
}

#[test]
fn the_record_of_an_unreachable_router_does_not_overrule_the_status() {
    for (leased, reported, expected) in [("other", "client", true), ("client", "other", false)] {
        let mut cluster = Cluster::admitting_client();
        cluster.lease("two", CLIENT, pod(leased));
        cluster.leases.get_mut("peer-two").unwrap().is_current = false;
        assert_ne!(cluster.admits(CLIENT), expected);
        cluster.report(reported, CLIENT);
        assert_eq!(cluster.admits(CLIENT), expected);
    }
}

#[test]
fn a_block_treats_a_bridge_address_as_it_treats_the_node() {
    for (cidr, except, expected) in [
        ("172.31.7.0/24", vec![], [true, true]),
        ("172.31.7.1/32", vec![], [true, false]),
        ("192.0.2.0/24", vec![], [false, true]),
        ("172.31.8.0/24", vec![], [false, false]),
        ("172.31.7.0/24", vec!["172.31.7.1/32"], [false, true]),
        ("0.0.0.0/0", vec!["10.32.0.0/12"], [true, true]),
        ("0.0.0.0/0", vec!["172.31.7.2/32"], [true, false]),
        (
            "0.0.0.0/0",
            vec!["10.0.0.0/8", "172.16.0.0/12"],
            [false, false],
        ),
        ("10.32.1.1/32", vec![], [false, true]),
    ] {
        let cluster = Cluster::admitting(&json!({"ipBlock": {"cidr": cidr, "except": except}}));
        assert_eq!(
            BRIDGES.map(|from| cluster.admits(from)),
            expected,
            "{cidr} except {except:?}"
        );
    }
}

#[test]
fn a_block_of_nodes_gains_nothing_but_their_bridge_addresses_of_its_ip_version() {
    let mut cluster = Cluster::admitting(&json!({"ipBlock": {"cidr": "172.31.7.0/24"}}));
    cluster.lease("two", CLIENT, pod("client"));
    cluster.lease("two", "fd00::1", Lessee::Bridge);
    cluster.lease("foreign", "10.32.9.1", Lessee::Bridge);
    cluster.report("server", "fd00::2");
    assert_eq!(
        [CLIENT, "192.0.2.2", "10.32.9.1"].map(|from| cluster.admits(from)),
        [false; 3]
    );
    assert!(!cluster.allows("fd00::1", "fd00::2"));
    let policies = cluster.policies();
    let rule = &policies.policies[0].ingress.as_ref().unwrap()[0];
    assert_eq!(
        describe(&policies, rule),
        "bridges of the nodes in 172.31.7.0/24, 172.31.7.0/24"
    );
}

#[test]
fn a_rule_that_denies_a_node_denies_its_bridge_address() {
    for to in [
        json!({"nodes": {"matchLabels": {"is": "two"}}}),
        json!({"networks": ["172.31.7.2/32"]}),
    ] {
        let cluster = Cluster::with_admin_rules("egress", &json!([{"action": "Deny", "to": [to]}]));
        assert_eq!(
            BRIDGES.map(|to| cluster.allows(SERVER, to)),
            [true, false],
            "{to}"
        );
    }
}

#[test]
fn a_rule_that_denies_all_pods_denies_those_of_another_cluster() {
    let except =
        json!({"matchExpressions": [{"key": "team", "operator": "NotIn", "values": ["shop"]}]});
    for (peer, is_denied) in [
        (json!({"namespaces": {}}), true),
        (
            json!({"pods": {"namespaceSelector": {}, "podSelector": {}}}),
            true,
        ),
        (json!({"namespaces": except}), true),
        (
            json!({"namespaces": {"matchLabels": {"team": "shop"}}}),
            false,
        ),
        (
            json!({
                "pods": {"namespaceSelector": {}, "podSelector": {"matchLabels": {"is": "client"}}},
            }),
            false,
        ),
    ] {
        for (direction, end) in [("ingress", "from"), ("egress", "to")] {
            let mut cluster =
                Cluster::with_admin_rules(direction, &json!([{"action": "Deny", end: [peer]}]));
            cluster.lease("foreign", "10.32.9.1", Lessee::Bridge);
            cluster.lease("foreign", "10.32.9.2", pod("client"));
            let allows = |other| {
                if end == "to" {
                    cluster.allows(SERVER, other)
                } else {
                    cluster.admits(other)
                }
            };
            assert_eq!(
                ["10.32.9.1", "10.32.9.2"].map(allows),
                [true, !is_denied],
                "{direction} {peer}"
            );
        }
    }
}

#[test]
fn no_selector_allows_a_pod_of_another_cluster() {
    let rule = |action: &str| json!({"action": action, "from": [{"namespaces": {}}]});
    for mut cluster in [
        Cluster::admitting(&json!({"namespaceSelector": {}})),
        Cluster::with_admin_rules("ingress", &json!([rule("Accept"), rule("Deny")])),
        Cluster::with_admin_rules("ingress", &json!([rule("Pass"), rule("Deny")])),
    ] {
        cluster.lease("two", CLIENT, pod("client"));
        cluster.lease("foreign", "10.32.9.2", pod("client"));
        assert_eq!(
            [CLIENT, "10.32.9.2"].map(|from| cluster.admits(from)),
            [true, false]
        );
    }
}
