//! Reads the rules in policy objects.
//!
//! An object may have fields that this version does not know. Such a part must never let anything through that the whole would
//! not: a rule that accepts then fits nothing, and one that denies fits everything. (`ClusterNetworkPolicy` demands this by the
//! name "fail closed".)

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};

use crate::blocks::Block;
use crate::model::{Action, Direction, Peers, Policy, Ports, Protocol, Rule, Tier};
use crate::object::{Kind, Object};
use crate::resolve::{Groups, Within};
use crate::selector::{Selector, or_nothing};

/// What is wrong with a rule that has `to` in place of `from`, or the other way round.
const WRONG_END: &str = "ingress rules have `from`, egress rules have `to`";
const NO_NAMES: &str = "domainNames are not enforced, so they allow nothing: use networks";
/// How many problems of one policy are reported.
const PROBLEMS: usize = 8;

/// Returns the policy of an object, and its place among others of the same tier.
pub(crate) fn read(object: &Object, groups: &mut Groups<'_>, problems: &mut Vec<String>) -> (u32, Policy) {
    let mut reader = Reader { object, name: object.full_name(), groups, problems };
    match object.kind {
        Kind::NetworkPolicy => (0, reader.network_policy()),
        Kind::ClusterNetworkPolicy => reader.cluster_network_policy(),
    }
}

/// Returns a `NetworkPolicy` that isolates the same pods in the same directions, and allows nothing.
pub(crate) fn without_rules(object: &Object) -> Object {
    let spec = &object.spec;
    let types = match (spec["policyTypes"].get(0), spec["egress"].get(0)) {
        (None, Some(_)) => &json!(["Ingress", "Egress"]),
        _ => &spec["policyTypes"],
    };
    let spec = json!({"podSelector": spec["podSelector"], "policyTypes": types});
    Object { kind: object.kind, namespace: object.namespace.clone(), name: object.name.clone(), spec }
}

/// The spec of a `NetworkPolicy`. Its parts are read one by one.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct NetworkPolicy {
    pod_selector: Value,
    #[serde(deserialize_with = "or_nothing")]
    policy_types: Vec<String>,
    ingress: Option<Vec<Value>>,
    egress: Option<Vec<Value>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NetworkRule {
    #[serde(default, deserialize_with = "or_nothing")]
    from: Vec<Value>,
    #[serde(default, deserialize_with = "or_nothing")]
    to: Vec<Value>,
    #[serde(default, deserialize_with = "or_nothing")]
    ports: Vec<Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct NetworkPeer {
    pod_selector: Option<Selector>,
    namespace_selector: Option<Selector>,
    ip_block: Option<IpBlock>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct IpBlock {
    cidr: IpNet,
    #[serde(default, deserialize_with = "or_nothing")]
    except: Vec<IpNet>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct NetworkPort {
    protocol: Option<Protocol>,
    port: Option<PortNumber>,
    end_port: Option<u16>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum PortNumber {
    Number(u16),
    Name(String),
}

/// The spec of a `ClusterNetworkPolicy`. Its parts are read one by one, so that a strange one does not hide the rules that deny.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ClusterPolicy {
    tier: Value,
    priority: Value,
    subject: Value,
    ingress: Value,
    egress: Value,
    #[serde(flatten)]
    unknown: BTreeMap<String, IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ClusterRule {
    #[serde(default, rename = "name")]
    _name: String,
    action: Action,
    #[serde(default)]
    from: Vec<ClusterPeer>,
    #[serde(default)]
    to: Vec<ClusterPeer>,
    #[serde(default, deserialize_with = "or_nothing")]
    protocols: Vec<ClusterPorts>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
enum ClusterPeer {
    Namespaces(Selector),
    Pods(NamespacedPods),
    Nodes(Selector),
    Networks(Vec<IpNet>),
    DomainNames(IgnoredAny),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct NamespacedPods {
    #[serde(default)]
    namespace_selector: Selector,
    pod_selector: Selector,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum ClusterPorts {
    Tcp(Destination),
    Udp(Destination),
    Sctp(Destination),
    DestinationNamedPort(String),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Destination {
    destination_port: Numbers,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum Numbers {
    Number(u16),
    Range { start: u16, end: u16 },
}

struct Reader<'r, 'o> {
    object: &'r Object,
    name: String,
    groups: &'r mut Groups<'o>,
    problems: &'r mut Vec<String>,
}

impl Reader<'_, '_> {
    /// Reads one part of the object. One that is not understood is reported.
    fn part<T: DeserializeOwned>(&mut self, part: &str, value: &Value) -> Option<T> {
        let read = T::deserialize(value);
        read.map_err(|error| self.problem(format!("{part}: {error}"))).ok()
    }

    fn problem(&mut self, text: String) {
        if self.problems.len() < PROBLEMS {
            self.problems.push(format!("policy {}: {text}", self.name));
        }
    }

    fn network_policy(&mut self) -> Policy {
        let spec: Option<NetworkPolicy> = self.part("spec", &self.object.spec);
        let (understood, spec) = (spec.is_some(), spec.unwrap_or_default());
        let selector =
            (!spec.pod_selector.is_null()).then(|| self.part("podSelector", &spec.pod_selector)).flatten();
        let selects =
            self.groups.pods(&Within::Namespace(&self.object.namespace), &selector.unwrap_or_default());
        let (ingress, egress) = self.directions(&spec, understood);
        let mut rules = |direction, rules: &Option<Vec<Value>>| -> Vec<Rule> {
            let rules = (1..).zip(rules.iter().flatten());
            rules.filter_map(|(at, rule)| self.network_rule(direction, at, rule, selects)).collect()
        };
        Policy {
            tier: Tier::Network,
            selects,
            ingress: ingress.then(|| rules(Direction::Ingress, &spec.ingress)),
            egress: egress.then(|| rules(Direction::Egress, &spec.egress)),
            name: self.name.clone(),
        }
    }

    /// Whether a policy isolates ingress, and whether it isolates egress. One that is not understood isolates both.
    fn directions(&mut self, spec: &NetworkPolicy, understood: bool) -> (bool, bool) {
        let types = &spec.policy_types;
        if let Some(strange) = types.iter().find(|kind| !["Ingress", "Egress"].contains(&kind.as_str())) {
            self.problem(format!("policyTypes: unknown type {strange}"));
            (true, true)
        } else if !understood {
            (true, true)
        } else if types.is_empty() {
            (true, spec.egress.as_ref().is_some_and(|rules| !rules.is_empty()))
        } else {
            (types.iter().any(|kind| kind == "Ingress"), types.iter().any(|kind| kind == "Egress"))
        }
    }

    fn network_rule(&mut self, direction: Direction, at: u32, value: &Value, selects: usize) -> Option<Rule> {
        let part = &format!("{} rule {at}", direction.as_str());
        let rule: NetworkRule = self.part(part, value)?;
        let (others, strange) = match direction {
            Direction::Ingress => (&rule.from, &rule.to),
            Direction::Egress => (&rule.to, &rule.from),
        };
        if !strange.is_empty() {
            self.problem(format!("{part}: {WRONG_END}"));
            return None;
        }
        let peers = (!others.is_empty()).then(|| {
            let mut peers = Peers::default();
            others.iter().for_each(|peer| self.network_peer(part, peer, &mut peers));
            peers
        });
        let servers =
            if direction == Direction::Ingress { Some(selects) } else { peers.as_ref().and_then(only_group) };
        let ports = (!rule.ports.is_empty())
            .then(|| rule.ports.iter().flat_map(|port| self.network_port(part, port, servers)).collect());
        Some(Rule { action: Action::Accept, peers, ports })
    }

    fn network_peer(&mut self, part: &str, value: &Value, into: &mut Peers) {
        let Some(peer) = self.part::<NetworkPeer>(part, value) else { return };
        let pods = peer.pod_selector.unwrap_or_default();
        match (value.get("podSelector"), peer.namespace_selector, peer.ip_block) {
            (None, None, Some(block)) => {
                into.blocks.insert(Block { net: block.cidr, except: block.except });
            }
            (_, Some(_), None) if !self.groups.is_kubernetes() => {
                self.problem(format!("{part}: containers have no namespaces, only Kubernetes has"));
            }
            (_, Some(namespaces), None) => {
                into.groups.insert(self.groups.pods(&Within::Selected(&namespaces), &pods));
            }
            (Some(_), None, None) => {
                into.groups.insert(self.groups.pods(&Within::Namespace(&self.object.namespace), &pods));
            }
            (_, _, Some(_)) | (None, None, None) => {
                self.problem(format!("{part}: a peer has either selectors or an ipBlock"));
            }
        }
    }

    fn network_port(&mut self, part: &str, value: &Value, servers: Option<usize>) -> Vec<Ports> {
        let Some(port) = self.part::<NetworkPort>(part, value) else { return Vec::new() };
        let protocol = port.protocol.unwrap_or(Protocol::Tcp);
        let range = |first, last| vec![Ports { protocol, first, last, at: None }];
        match (port.port, port.end_port) {
            (None, None) => range(0, u16::MAX),
            (Some(PortNumber::Number(first)), last) if last.is_none_or(|last| first <= last) => {
                range(first, last.unwrap_or(first))
            }
            (Some(PortNumber::Name(name)), None) => self.named_port(&name, Some(protocol), servers),
            (_, Some(last)) => {
                self.problem(format!("{part}: endPort {last} needs a port with a number that is not larger"));
                Vec::new()
            }
            (Some(PortNumber::Number(_)), None) => Vec::new(), // a port is never larger than itself
        }
    }

    fn named_port(&mut self, name: &str, protocol: Option<Protocol>, servers: Option<usize>) -> Vec<Ports> {
        let found = self.groups.named_port(name, protocol, servers).into_iter();
        found.map(|(protocol, port, at)| Ports { protocol, first: port, last: port, at: Some(at) }).collect()
    }

    fn cluster_network_policy(&mut self) -> (u32, Policy) {
        let spec: ClusterPolicy = self.part("spec", &self.object.spec).unwrap_or_default();
        spec.unknown.keys().for_each(|field| self.problem(format!("spec: unknown field `{field}`")));
        let tier = if spec.tier == "Baseline" { Tier::Baseline } else { Tier::Admin };
        let known_tier = spec.tier == "Baseline" || spec.tier == "Admin";
        if !known_tier {
            self.problem(format!("tier: unknown tier {}", spec.tier));
        }
        let priority = self.part::<Option<u32>>("priority", &spec.priority);
        let subject = self.part::<ClusterPeer>("subject", &spec.subject);
        let subject = subject.and_then(|subject| self.selected_pods(&subject));
        let all = Selector::default();
        let selects = subject.unwrap_or_else(|| self.groups.pods(&Within::Selected(&all), &all));
        let understood = spec.unknown.is_empty() && known_tier && priority.is_some() && subject.is_some();
        let mut rules = |direction, rules: &Value| -> Option<Vec<Rule>> {
            let Some(rules) = self.part::<Option<Vec<Value>>>("rules", rules) else {
                return Some(vec![Rule { action: Action::Deny, peers: None, ports: None }]);
            };
            let read = |(at, rule)| self.cluster_rule(direction, at, rule);
            let mut rules: Vec<Rule> = (1..).zip(rules.iter().flatten()).map(read).collect();
            // A policy that is not understood may forbid too much, but must not allow too much.
            rules.retain(|rule| understood || rule.action == Action::Deny);
            (!rules.is_empty()).then_some(rules)
        };
        let ingress = rules(Direction::Ingress, &spec.ingress);
        let egress = rules(Direction::Egress, &spec.egress);
        (
            priority.flatten().unwrap_or_default(),
            Policy { name: self.name.clone(), tier, selects, ingress, egress },
        )
    }

    /// The group of the pods that are meant; `None` if something else is.
    fn selected_pods(&mut self, peer: &ClusterPeer) -> Option<usize> {
        let all = &Selector::default();
        let (namespaces, pods) = match peer {
            ClusterPeer::Namespaces(selector) => (selector, all),
            ClusterPeer::Pods(pods) => (&pods.namespace_selector, &pods.pod_selector),
            ClusterPeer::Nodes(_) | ClusterPeer::Networks(_) | ClusterPeer::DomainNames(_) => return None,
        };
        Some(self.groups.pods(&Within::Selected(namespaces), pods))
    }

    fn cluster_rule(&mut self, direction: Direction, at: u32, value: &Value) -> Rule {
        let part = &format!("{} rule {at}", direction.as_str());
        let read = self.part::<ClusterRule>(part, value).and_then(|rule| {
            let (others, strange) = match direction {
                Direction::Ingress => (rule.from, rule.to),
                Direction::Egress => (rule.to, rule.from),
            };
            let right = !others.is_empty() && strange.is_empty();
            if !right {
                self.problem(format!("{part}: {WRONG_END}"));
            }
            let has_names = others.iter().any(|peer| matches!(peer, ClusterPeer::DomainNames(_)));
            if has_names {
                self.problem(format!("{part}: {NO_NAMES}"));
            }
            let understood = right && (!has_names || rule.action == Action::Accept);
            understood.then_some((rule.action, others, rule.protocols))
        });
        let Some((action, others, protocols)) = read else {
            let accepts = value.get("action").and_then(Value::as_str) == Some("Accept");
            let peers = accepts.then(Peers::default);
            return Rule { action: if accepts { Action::Accept } else { Action::Deny }, peers, ports: None };
        };
        let mut peers = Peers::default();
        for peer in &others {
            match peer {
                ClusterPeer::Namespaces(_) | ClusterPeer::Pods(_) => {
                    peers.groups.extend(self.selected_pods(peer));
                }
                ClusterPeer::Nodes(nodes) => {
                    peers.groups.insert(self.groups.nodes(nodes));
                }
                ClusterPeer::Networks(nets) => peers.blocks.extend(blocks(nets)),
                ClusterPeer::DomainNames(_) => {} // nobody is allowed by them
            }
        }
        let ports = protocols.iter().flat_map(|ports| self.cluster_ports(ports)).collect();
        Rule { action, peers: Some(peers), ports: (!protocols.is_empty()).then_some(ports) }
    }

    fn cluster_ports(&mut self, ports: &ClusterPorts) -> Vec<Ports> {
        let (protocol, numbers) = match ports {
            ClusterPorts::Tcp(to) => (Protocol::Tcp, &to.destination_port),
            ClusterPorts::Udp(to) => (Protocol::Udp, &to.destination_port),
            ClusterPorts::Sctp(to) => (Protocol::Sctp, &to.destination_port),
            ClusterPorts::DestinationNamedPort(name) => return self.named_port(name, None, None),
        };
        let (first, last) = match numbers {
            Numbers::Number(port) => (*port, *port),
            Numbers::Range { start, end } => (*start, *end),
        };
        vec![Ports { protocol, first, last, at: None }]
    }
}

/// Returns the group of these peers, if they are nothing but one group.
fn only_group(peers: &Peers) -> Option<usize> {
    peers.groups.first().copied().filter(|_| peers.groups.len() == 1 && peers.blocks.is_empty())
}

fn blocks(nets: &[IpNet]) -> BTreeSet<Block> {
    nets.iter().map(|net| Block { net: *net, except: Vec::new() }).collect()
}
