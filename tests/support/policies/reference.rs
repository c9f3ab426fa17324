//! A reference model of network policies that follows the Kubernetes documentation sentence by
//! sentence. It shares only its input types with `weft-policy`.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;
use weft_policy::{Kind, Labels, Object, Objects, Pod, Protocol};

/// Whether one pod may connect to another there; `port` is `None` for a ping.
pub fn allowed(
    cluster: &Objects,
    policies: &[Object],
    client: &Pod,
    server: &Pod,
    port: Option<(Protocol, u16)>,
) -> bool {
    sides(cluster, policies, client, server, port) == [true; 2]
}

/// Whether the policies of the client allow that, and whether those of the server do.
pub fn sides(
    cluster: &Objects,
    policies: &[Object],
    client: &Pod,
    server: &Pod,
    port: Option<(Protocol, u16)>,
) -> [bool; 2] {
    let itself = client.full_name() == server.full_name();
    [false, true].map(|incoming| {
        itself
            || Evaluation {
                cluster,
                policies,
                client,
                server,
                port,
                incoming,
            }
            .is_allowed()
    })
}

/// One side of a connection to evaluate: the client's egress or, if `incoming`, the server's
/// ingress.
struct Evaluation<'a> {
    cluster: &'a Objects,
    policies: &'a [Object],
    client: &'a Pod,
    server: &'a Pod,
    port: Option<(Protocol, u16)>,
    incoming: bool,
}

impl Evaluation<'_> {
    fn is_allowed(&self) -> bool {
        match self.tier("Admin") {
            Some("Accept") => return true,
            Some("Deny") => return false,
            _ => {}
        }
        let isolating: Vec<&Object> = self
            .policies
            .iter()
            .filter(|policy| self.isolates(policy))
            .collect();
        if !isolating.is_empty() {
            return isolating.iter().any(|policy| {
                list(&policy.spec[self.rules()])
                    .iter()
                    .any(|rule| self.fits(policy, rule))
            });
        }
        self.tier("Baseline") != Some("Deny")
    }

    fn own(&self) -> &Pod {
        if self.incoming {
            self.server
        } else {
            self.client
        }
    }

    fn other(&self) -> &Pod {
        if self.incoming {
            self.client
        } else {
            self.server
        }
    }

    fn rules(&self) -> &'static str {
        if self.incoming { "ingress" } else { "egress" }
    }

    fn peers(&self) -> &'static str {
        if self.incoming { "from" } else { "to" }
    }

    fn isolates(&self, policy: &Object) -> bool {
        let (spec, own) = (&policy.spec, self.own());
        let types = list(&spec["policyTypes"]);
        let wanted = if self.incoming { "Ingress" } else { "Egress" };
        let of_type = match types.is_empty() {
            true => self.incoming || !list(&spec["egress"]).is_empty(),
            false => types.iter().any(|one| one == wanted),
        };
        policy.kind == Kind::NetworkPolicy
            && policy.namespace == own.namespace
            && selects(&spec["podSelector"], &own.labels)
            && of_type
    }

    fn fits(&self, policy: &Object, rule: &Value) -> bool {
        let (peers, ports) = (list(&rule[self.peers()]), list(&rule["ports"]));
        (peers.is_empty() || peers.iter().any(|peer| self.is_peer(policy, peer)))
            && (ports.is_empty() || ports.iter().any(|port| self.is_port(port)))
    }

    fn is_peer(&self, policy: &Object, peer: &Value) -> bool {
        let other = self.other();
        if let Some(block) = peer.get("ipBlock") {
            let contains = |net: &Value| {
                let net: IpNet = net
                    .as_str()
                    .unwrap_or_default()
                    .parse()
                    .expect("the generator writes networks");
                other
                    .addresses
                    .iter()
                    .any(|address: &IpAddr| net.contains(address))
            };
            return contains(&block["cidr"]) && !list(&block["except"]).iter().any(contains);
        }
        let in_namespace = match peer.get("namespaceSelector") {
            Some(selector) => selects(selector, &self.cluster.namespaces[&other.namespace]),
            None => other.namespace == policy.namespace,
        };
        in_namespace
            && selects(
                peer.get("podSelector").unwrap_or(&Value::Null),
                &other.labels,
            )
    }

    fn is_port(&self, port: &Value) -> bool {
        let Some((protocol, number)) = self.port else {
            return false;
        };
        if port
            .get("protocol")
            .map_or("TCP", |one| one.as_str().unwrap_or_default())
            != protocol.as_str()
        {
            return false;
        }
        let number = u64::from(number);
        let wanted = &port["port"];
        if let Some(name) = wanted.as_str() {
            return self.has_named(name, protocol, number);
        }
        let first = wanted.as_u64().unwrap_or_default();
        wanted.is_null() || (first..=port["endPort"].as_u64().unwrap_or(first)).contains(&number)
    }

    fn has_named(&self, name: &str, protocol: Protocol, number: u64) -> bool {
        let mut ports = self.server.ports.iter();
        ports.any(|port| {
            port.name == name && port.protocol == protocol && u64::from(port.port) == number
        })
    }

    /// The action of the first matching rule in a tier.
    fn tier(&self, tier: &str) -> Option<&str> {
        let of_tier = |policy: &&Object| {
            policy.kind == Kind::ClusterNetworkPolicy && policy.spec["tier"] == tier
        };
        let mut policies: Vec<&Object> = self.policies.iter().filter(of_tier).collect();
        policies.sort_by_key(|policy| (policy.spec["priority"].as_u64(), policy.name.clone()));
        let about = policies
            .into_iter()
            .filter(|policy| self.is_cluster_peer(&policy.spec["subject"], self.own()));
        let mut rules = about.flat_map(|policy| list(&policy.spec[self.rules()]));
        let rule = rules.find(|rule| {
            let protocols = list(&rule["protocols"]);
            list(&rule[self.peers()])
                .iter()
                .any(|peer| self.is_cluster_peer(peer, self.other()))
                && (protocols.is_empty() || protocols.iter().any(|one| self.is_cluster_port(one)))
        });
        rule?["action"].as_str()
    }

    fn is_cluster_peer(&self, peer: &Value, pod: &Pod) -> bool {
        let namespace = &self.cluster.namespaces[&pod.namespace];
        if let Some(nets) = peer.get("networks") {
            let nets = list(nets)
                .iter()
                .filter_map(|net| net.as_str()?.parse::<IpNet>().ok());
            return nets
                .into_iter()
                .any(|net| pod.addresses.iter().any(|address| net.contains(address)));
        }
        match peer.get("namespaces") {
            Some(selector) => selects(selector, namespace),
            None => {
                selects(&peer["pods"]["namespaceSelector"], namespace)
                    && selects(&peer["pods"]["podSelector"], &pod.labels)
            }
        }
    }

    fn is_cluster_port(&self, wanted: &Value) -> bool {
        let Some((protocol, number)) = self.port else {
            return false;
        };
        let number = u64::from(number);
        if let Some(name) = wanted["destinationNamedPort"].as_str() {
            return self.has_named(name, protocol, number);
        }
        let port = &wanted[protocol.as_str().to_lowercase()]["destinationPort"];
        let range = &port["range"];
        let within = range["start"]
            .as_u64()
            .zip(range["end"].as_u64())
            .is_some_and(|(a, b)| (a..=b).contains(&number));
        port["number"] == number || within
    }
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn selects(selector: &Value, labels: &Labels) -> bool {
    let has = |key: &str, value: &Value| {
        labels
            .get(key)
            .is_some_and(|found| found.contains(value.as_str().unwrap_or_default()))
    };
    let all = selector["matchLabels"]
        .as_object()
        .is_none_or(|wanted| wanted.iter().all(|(key, value)| has(key, value)));
    all && list(&selector["matchExpressions"]).iter().all(|one| {
        let key = one["key"].as_str().unwrap_or_default();
        let listed = || list(&one["values"]).iter().any(|value| has(key, value));
        match one["operator"].as_str().unwrap_or_default() {
            "In" => listed(),
            "NotIn" => !listed(),
            "Exists" => labels.contains_key(key),
            "DoesNotExist" => !labels.contains_key(key),
            other => panic!("the generator does not write {other}"),
        }
    })
}
