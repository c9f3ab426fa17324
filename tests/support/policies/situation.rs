//! Generates random policies that cover every field, empty and missing selectors, and several
//! policies at once.

use std::net::IpAddr;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use weft_policy::{Kind, NamedPort, Object, Objects, Pod, Protocol, labels};

/// The pods, each with its namespace.
pub const PODS: [(&str, &str); 9] = [
    ("x", "a"),
    ("x", "b"),
    ("x", "c"),
    ("y", "a"),
    ("y", "b"),
    ("y", "c"),
    ("z", "a"),
    ("z", "b"),
    ("z", "c"),
];

/// The ports to probe. `None` is a ping.
pub const PORTS: [Option<(Protocol, u16)>; 7] = [
    Some((Protocol::Tcp, 80)),
    Some((Protocol::Tcp, 81)),
    Some((Protocol::Udp, 80)),
    Some((Protocol::Udp, 81)),
    Some((Protocol::Sctp, 80)),
    Some((Protocol::Sctp, 81)),
    None,
];

/// Some policies for these pods.
#[derive(Clone, Debug)]
pub struct Situation {
    /// The seed that reproduces these policies.
    pub seed: u64,
    /// The policies.
    pub policies: Vec<Object>,
}

/// The pods with these addresses, in the order of [`PODS`], and no policies.
pub fn cluster(addresses: &[IpAddr]) -> Objects {
    let pod = |((namespace, name), address): (&(&str, &str), &IpAddr)| Pod {
        namespace: (*namespace).to_owned(),
        name: (*name).to_owned(),
        labels: labels([("pod", *name), ("in", *namespace)]),
        addresses: [*address].into(),
        ports: named_ports(name),
    };
    let namespace = |name: &str| {
        (
            name.to_owned(),
            labels([("ns", name), ("team", team(name))]),
        )
    };
    Objects {
        pods: PODS.iter().zip(addresses).map(pod).collect(),
        namespaces: ["x", "y", "z"].map(namespace).into(),
        ..Objects::default()
    }
}

fn team(namespace: &str) -> &'static str {
    if namespace == "z" { "blue" } else { "red" }
}

/// The port "web" has another number on the pods called c.
fn named_ports(pod: &str) -> Vec<NamedPort> {
    let port = |name: &str, protocol, port| NamedPort {
        name: name.to_owned(),
        protocol,
        port,
    };
    let web = if pod == "c" { 81 } else { 80 };
    vec![
        port("web", Protocol::Tcp, web),
        port("names", Protocol::Udp, 81),
    ]
}

impl Situation {
    /// Makes one to four policies for pods with these addresses.
    pub fn new(seed: u64, addresses: &[IpAddr]) -> Self {
        let mut maker = Maker {
            random: StdRng::seed_from_u64(seed),
            addresses,
        };
        let count = maker.random.random_range(1..=4);
        let policies = (0..count)
            .map(|at| maker.policy(&format!("p{at}")))
            .collect();
        Self { seed, policies }
    }
}

struct Maker<'a> {
    random: StdRng,
    addresses: &'a [IpAddr],
}

impl Maker<'_> {
    fn chance(&mut self, percent: u32) -> bool {
        self.random.random_range(0..100) < percent
    }

    fn one<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.random.random_range(0..choices.len())].clone()
    }

    fn some(&mut self, most: usize, mut make: impl FnMut(&mut Self) -> Value) -> Vec<Value> {
        let count = self.random.random_range(0..=most);
        (0..count).map(|_| make(self)).collect()
    }

    fn policy(&mut self, name: &str) -> Object {
        if self.chance(25) {
            return Object {
                kind: Kind::ClusterNetworkPolicy,
                namespace: String::new(),
                name: name.to_owned(),
                spec: self.cluster_spec(),
            };
        }
        let namespace = self.one(&["x", "x", "y", "z"]).to_owned();
        Object {
            kind: Kind::NetworkPolicy,
            namespace,
            name: name.to_owned(),
            spec: self.spec(),
        }
    }

    fn spec(&mut self) -> Value {
        let mut spec = json!({"podSelector": self.pods()});
        if self.chance(70) {
            let types = self.one(&[
                json!(["Ingress"]),
                json!(["Egress"]),
                json!(["Ingress", "Egress"]),
                json!([]),
            ]);
            spec["policyTypes"] = types;
        }
        for (part, end) in [("ingress", "from"), ("egress", "to")] {
            if self.chance(65) {
                let rules = self.some(2, |maker| maker.rule(end));
                spec[part] = json!(rules);
            }
        }
        spec
    }

    fn rule(&mut self, end: &str) -> Value {
        let mut rule = json!({});
        if self.chance(80) {
            rule[end] = json!(self.some(3, Self::peer));
        }
        if self.chance(60) {
            rule["ports"] = json!(self.some(3, Self::port));
        }
        rule
    }

    fn peer(&mut self) -> Value {
        match self.random.random_range(0..4) {
            0 => json!({"podSelector": self.pods()}),
            1 => json!({"namespaceSelector": self.namespaces()}),
            2 => json!({"podSelector": self.pods(), "namespaceSelector": self.namespaces()}),
            _ => {
                let lengths: &[u8] = if self.addresses[0].is_ipv4() {
                    &[0, 24, 29, 30, 32]
                } else {
                    &[0, 120, 126, 128]
                };
                let (net, except) = (self.net(lengths), self.net(&lengths[2..]));
                match self.chance(50) {
                    true => json!({"ipBlock": {"cidr": net}}),
                    false => json!({"ipBlock": {"cidr": net, "except": [except]}}),
                }
            }
        }
    }

    /// A network around one of the pods.
    fn net(&mut self, lengths: &[u8]) -> String {
        let (address, length) = (self.one(self.addresses), self.one(lengths));
        ipnet::IpNet::new(address, length)
            .map(|net| net.trunc().to_string())
            .unwrap_or_default()
    }

    fn port(&mut self) -> Value {
        let mut port = json!({});
        if self.chance(70) {
            port["protocol"] = json!(self.one(&["TCP", "UDP", "SCTP"]));
        }
        match self.random.random_range(0..5) {
            0 => {}
            1 => port["port"] = json!(self.one(&["web", "names", "unknown"])),
            2 => {
                port["port"] = json!(self.one(&[1, 80, 81]));
                port["endPort"] = json!(self.one(&[81, 90]));
            }
            _ => port["port"] = json!(self.one(&[80, 81])),
        }
        port
    }

    fn pods(&mut self) -> Value {
        self.selector("pod", &["a", "b", "c"], "in")
    }

    fn namespaces(&mut self) -> Value {
        self.selector("ns", &["x", "y", "z"], "team")
    }

    fn selector(&mut self, key: &str, values: &[&str], other: &str) -> Value {
        let (one, another) = (self.one(values), self.one(values));
        match self.random.random_range(0..8) {
            0 => json!({}),
            1 => {
                json!({
                    "matchExpressions": [{"key": key, "operator": "In", "values": [one, another]}],
                })
            }
            2 => json!({"matchExpressions": [{"key": key, "operator": "NotIn", "values": [one]}]}),
            3 => json!({"matchExpressions": [{"key": other, "operator": "Exists"}]}),
            4 => {
                json!({
                    "matchExpressions": [{"key": "nothing", "operator": "DoesNotExist"}],
                    "matchLabels": {key: one},
                })
            }
            5 => json!({"matchLabels": {other: self.one(&["red", "blue", "x"])}}),
            _ => json!({"matchLabels": {key: one}}),
        }
    }

    fn cluster_spec(&mut self) -> Value {
        let mut spec = json!({
            "tier": self.one(&["Admin", "Baseline"]),
            "priority": self.random.random_range(0..1000),
            "subject": self.cluster_peer(),
        });
        for (part, end) in [("ingress", "from"), ("egress", "to")] {
            if self.chance(60) {
                let rules = self.some(3, |maker| maker.cluster_rule(end));
                spec[part] = json!(rules);
            }
        }
        spec
    }

    fn cluster_rule(&mut self, end: &str) -> Value {
        let mut peers = vec![self.cluster_peer()];
        peers.extend(self.some(1, Self::cluster_peer));
        if end == "to" && self.chance(30) {
            peers.push(json!({"networks": [self.net(&[0, 24, 30])]}));
        }
        let mut rule =
            json!({"name": "some", "action": self.one(&["Accept", "Deny", "Pass"]), end: peers});
        if self.chance(50) {
            let port = self.one(&[
                json!({"number": 80}),
                json!({"number": 81}),
                json!({"range": {"start": 1, "end": 80}}),
            ]);
            let protocol = self.one(&["tcp", "udp", "sctp"]);
            let named = json!({"destinationNamedPort": self.one(&["web", "names"])});
            let numbered = json!({protocol: {"destinationPort": port}});
            rule["protocols"] = json!([if self.chance(25) { named } else { numbered }]);
        }
        rule
    }

    fn cluster_peer(&mut self) -> Value {
        match self.chance(50) {
            true => json!({"namespaces": self.namespaces()}),
            false => {
                json!({
                    "pods": {"namespaceSelector": self.namespaces(), "podSelector": self.pods()},
                })
            }
        }
    }
}
