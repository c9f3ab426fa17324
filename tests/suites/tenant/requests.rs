//! The requests of a tenant. Sizes go up to the API server's limit (1.5 MB per object), and each
//! order of magnitude is equally likely.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use weft_policy::{Kind, NamedPort, Object, Pod, Protocol, labels};

pub(crate) const NAMESPACE: &str = "tenant";
/// How many of the tenant's pods really run.
pub(crate) const SLOTS: usize = 8;
/// How many selectors, blocks, ports or labels one request has at most.
const PARTS: usize = 40_000;

pub(crate) enum Request {
    /// Creates these policies, or replaces those with their names.
    Policies(Vec<Object>),
    DeletePolicies,
    /// Replaces the tenant's pods on other nodes, which the routers know only as metadata.
    DistantPods(Vec<Pod>),
    /// Replaces a running pod by one with these `portMappings`.
    Pod {
        slot: usize,
        ports: Vec<Value>,
    },
    Names {
        slot: usize,
        names: Vec<String>,
    },
    /// Replaces its services, which have the addresses of all nodes as `externalIPs`: a protocol
    /// and a port each.
    Services(Vec<(&'static str, u16)>),
    /// Not a tenant action: a router is killed, and must restart from its saved state.
    Restart(usize),
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Policies(all) => {
                let bytes: usize = all.iter().map(|policy| policy.spec.to_string().len()).sum();
                write!(f, "{} policies of {bytes} bytes together", all.len())
            }
            Self::DeletePolicies => f.write_str("no policies"),
            Self::DistantPods(pods) => write!(f, "{} pods on other nodes", pods.len()),
            Self::Pod { slot, ports } => {
                write!(f, "pod {slot} with {} published ports", ports.len())
            }
            Self::Names { slot, names } => write!(f, "{} names for pod {slot}", names.len()),
            Self::Services(ports) => write!(f, "services with {} ports", ports.len()),
            Self::Restart(host) => write!(f, "a restart of router {host}"),
        }
    }
}

pub(crate) struct Tenant(StdRng);

impl Tenant {
    pub(crate) fn new(seed: u64) -> Self {
        Self(StdRng::seed_from_u64(seed))
    }

    /// Makes the request with this number. The first twelve have every kind among them.
    pub(crate) fn request(&mut self, number: usize) -> Request {
        let (kind, slot) = if number < 12 {
            (number, number % 3)
        } else {
            (self.below(12), self.below(SLOTS))
        };
        match kind {
            0..=2 => Request::Pod {
                slot,
                ports: self.published(),
            },
            3 => Request::DistantPods(self.pods()),
            4..=7 => Request::Policies(self.several(PARTS, 3_000, Self::policy)),
            8 => Request::Names {
                slot,
                names: self.several(PARTS, 1_000, |tenant, _| tenant.name()),
            },
            9 => Request::Services(self.several(PARTS, 2_000, |tenant, _| {
                (tenant.pick(&["tcp", "udp"]), tenant.port())
            })),
            10 => Request::Restart(slot % 2),
            _ => Request::DeletePolicies,
        }
    }

    fn below(&mut self, end: usize) -> usize {
        self.0.random_range(0..end)
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())]
    }

    /// Returns a number from 1 to `most`.
    fn size(&mut self, most: usize) -> usize {
        let most = most.max(1);
        let end = most >> self.0.random_range(0..=most.ilog2());
        self.0.random_range(end.div_ceil(2)..=end)
    }

    /// Generates up to `most` items, and distributes `parts` among them.
    fn several<T>(
        &mut self,
        parts: usize,
        most: usize,
        make: impl Fn(&mut Self, usize) -> T,
    ) -> Vec<T> {
        let count = self.size(most.min(parts));
        (0..count).map(|_| make(self, parts / count)).collect()
    }

    fn port(&mut self) -> u16 {
        match self.below(8) {
            0 => self.pick(&[1, 53, 6782, 6783, 6784, 65_535]),
            _ => self.0.random_range(1..=u16::MAX),
        }
    }

    fn published(&mut self) -> Vec<Value> {
        // One port that is taken may get the whole pod refused, so most pods avoid that.
        let (is_polite, first) = (self.below(4) > 0, 7_000 + self.below(30_000));
        let count = self.size(20_000);
        let mapping = |number| {
            let port = if is_polite {
                first + number
            } else {
                self.port().into()
            };
            let address = self.pick(&[
                "",
                "",
                "0.0.0.0",
                "127.0.0.1",
                "10.99.0.1",
                "10.99.0.2",
                "169.254.32.53",
                "::",
            ]);
            let protocol = self.pick(&["tcp", "udp", "sctp"]);
            json!({
                "hostPort": port,
                "containerPort": self.port(),
                "protocol": protocol,
                "hostIP": address,
            })
        };
        (0..count).map(mapping).collect()
    }

    fn name(&mut self) -> String {
        match self.below(40) {
            0 => self
                .pick(&["", ".", "-", "é", "\0", "a.b"])
                .repeat(self.size(1_000)),
            1..=9 => "bystander".to_owned(),
            _ => format!("{}{}", "n".repeat(self.size(59)), self.below(10_000)),
        }
    }

    fn label(&mut self) -> (String, String) {
        (
            format!("k{}", self.size(1_000)),
            format!("v{}", self.size(1_000)),
        )
    }

    fn pods(&mut self) -> Vec<Pod> {
        self.several(PARTS, 10_000, |tenant, parts| {
            let address = Ipv4Addr::from_bits(0x0a24_0000 + tenant.0.random_range(0..1 << 18));
            let port = |tenant: &mut Self, _| NamedPort {
                name: format!("p{}", tenant.size(100)),
                protocol: Protocol::Tcp,
                port: tenant.port(),
            };
            Pod {
                namespace: NAMESPACE.to_owned(),
                name: format!("{}-{address}", "d".repeat(tenant.size(230))),
                labels: labels(tenant.several(parts, parts, |tenant, _| tenant.label())),
                addresses: [IpAddr::V4(address)].into(),
                ports: tenant.several(parts, parts, port),
            }
        })
    }

    fn policy(&mut self, parts: usize) -> Object {
        let selector = if self.below(2) == 0 {
            json!({})
        } else {
            self.selector(parts / 4)
        };
        let mut spec = json!({"podSelector": selector});
        for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
            if self.below(4) > 0 {
                spec[direction] = self
                    .several(parts / 2, parts, |tenant, parts| {
                        tenant.rule(peers, parts / 2)
                    })
                    .into();
            }
        }
        let name = format!("{}{}", "p".repeat(self.pick(&[1, 248])), self.below(3_000));
        Object {
            kind: Kind::NetworkPolicy,
            namespace: NAMESPACE.to_owned(),
            name,
            spec,
        }
    }

    fn rule(&mut self, peers: &str, parts: usize) -> Value {
        let mut rule = json!({});
        if self.below(6) > 0 {
            rule[peers] = self.several(parts, parts, Self::peer).into();
        }
        if self.below(6) > 0 {
            rule["ports"] = self
                .several(parts, parts, |tenant, _| tenant.ports())
                .into();
        }
        rule
    }

    fn peer(&mut self, parts: usize) -> Value {
        let four = |tenant: &mut Self, _| {
            format!(
                "{}/{}",
                Ipv4Addr::from_bits(tenant.0.random()),
                33 - tenant.size(32)
            )
        };
        let six =
            |tenant: &mut Self, _| format!("fd00:{:x}::/{}", tenant.port(), 129 - tenant.size(128));
        match self.below(6) {
            0 => json!({"ipBlock": {"cidr": four(self, 1)}}),
            1 => {
                json!({
                    "ipBlock": {"cidr": "0.0.0.0/0", "except": self.several(parts, parts, four)},
                })
            }
            2 => json!({"ipBlock": {"cidr": "::/0", "except": self.several(parts, parts, six)}}),
            3 => {
                json!({
                    "namespaceSelector": self.selector(parts / 2),
                    "podSelector": self.selector(parts / 2),
                })
            }
            _ => json!({"podSelector": self.selector(parts)}),
        }
    }

    fn selector(&mut self, parts: usize) -> Value {
        let (key, value) = self.label();
        if self.below(3) == 0 {
            return json!({"matchLabels": {key: value}});
        }
        // The negative operators select nearly all pods, in any number of different ways.
        let operator = self.pick(&["In", "NotIn", "NotIn", "Exists", "DoesNotExist"]);
        let expression = |tenant: &mut Self, parts| {
            let mut expression = json!({"key": tenant.label().0, "operator": operator});
            if operator.ends_with("In") {
                expression["values"] = tenant
                    .several(parts, parts, |tenant, _| tenant.label().1)
                    .into();
            }
            expression
        };
        json!({"matchExpressions": self.several(parts, parts, expression)})
    }

    fn ports(&mut self) -> Value {
        let (protocol, one, other) = (self.pick(&["TCP", "UDP", "SCTP"]), self.port(), self.port());
        match self.below(20) {
            0 => json!({"protocol": protocol}),
            1 | 2 => json!({"port": format!("p{}", self.size(100))}),
            3 | 4 => {
                json!({"protocol": protocol, "port": one.min(other), "endPort": one.max(other)})
            }
            _ => json!({"protocol": protocol, "port": one}),
        }
    }
}
