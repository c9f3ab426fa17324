//! Resolves `ClusterNetworkPolicy` objects. They have no work limit (`budget.rs`), because only
//! cluster administrators can write them.
//!
//! Invalid rules fail closed, as the specification requires: an `Accept` rule matches nothing, and
//! any other rule denies everything.
//!
//! A pod that the API server does not list, such as one of another cluster, has no labels. A `Deny`
//! rule matches it if its selectors require none. No other rule does.
//!
//! The labels of an image grant nothing (`image.rs`). So a container that a selector matches only
//! with them, or only without them, counts for the `Deny` rules and for no others.

use std::collections::BTreeMap;

use ipnet::IpNet;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::{Reader, WRONG_END};
use crate::blocks::Block;
use crate::model::{Action, Direction, Peers, Policy, Ports, Protocol, Rule, Tier};
use crate::object::{Kind, Labels, Object};
use crate::selector::{Groups, Selector, Within, null_as_default};

const NO_NAMES: &str = "domainNames are not enforced: they match nothing in an Accept rule, and \
    make any other rule deny all traffic; use `networks` instead";

/// What replaces an invalid rule that may have been meant to restrict traffic.
const DENY_ALL: Rule = Rule {
    action: Action::Deny,
    peers: None,
    ports: None,
};

/// The spec of a `ClusterNetworkPolicy`. Each field is parsed separately, so an invalid one cannot
/// hide deny rules.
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
    #[serde(default, deserialize_with = "null_as_default")]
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

impl ClusterPeer {
    /// Whether a pod without labels, in a namespace without labels, would match.
    fn selects_unlabelled_pods(&self) -> bool {
        let none = &Labels::new();
        match self {
            Self::Namespaces(namespaces) => namespaces.selects(none),
            Self::Pods(pods) => {
                pods.namespace_selector.selects(none) && pods.pod_selector.selects(none)
            }
            Self::Nodes(_) | Self::Networks(_) | Self::DomainNames(_) => false,
        }
    }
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
#[serde(deny_unknown_fields, rename_all = "camelCase")]
enum Numbers {
    Number(u16),
    Range { start: u16, end: u16 },
}

impl Object {
    /// Whether a rule of this policy has the peer `nodes`, so that its resolution needs them.
    pub fn refers_to_nodes(&self) -> bool {
        if self.kind != Kind::ClusterNetworkPolicy {
            return false;
        }
        let spec = ClusterPolicy::deserialize(&self.spec).unwrap_or_default();
        let lists = [&spec.ingress, &spec.egress].map(Value::as_array);
        let rules = lists.into_iter().flatten().flatten();
        rules
            .filter_map(|rule| ClusterRule::deserialize(rule).ok())
            .flat_map(|rule| rule.from.into_iter().chain(rule.to))
            .any(|peer| matches!(peer, ClusterPeer::Nodes(_)))
    }
}

/// Resolves the `ClusterNetworkPolicy` objects, sorted by priority and then by name.
pub(super) fn read_all(
    objects: &[Object],
    groups: &mut Groups<'_>,
    problems: &mut Vec<String>,
) -> Vec<Policy> {
    let mut policies = Vec::new();
    for object in objects {
        if object.kind != Kind::ClusterNetworkPolicy {
            continue;
        }
        // Each policy gets a list of its own, because the reader limits the list's length.
        let mut found = Vec::new();
        policies.extend(read(&mut Reader {
            object,
            groups,
            problems: &mut found,
        }));
        problems.append(&mut found);
    }
    policies.sort_by(|(one, a), (other, b)| (one, &a.name).cmp(&(other, &b.name)));
    policies.into_iter().map(|(_, policy)| policy).collect()
}

/// Parses one `ClusterNetworkPolicy`, and returns its priority with the resolved policy. A second
/// one has its `Deny` rules, if image labels decide whether it selects a container.
fn read(reader: &mut Reader<'_, '_>) -> Vec<(u32, Policy)> {
    let spec: ClusterPolicy = reader.part("spec", &reader.object.spec).unwrap_or_default();
    for field in spec.unknown.keys() {
        reader.problem(format!("spec: unknown field `{field}`"));
    }

    // An invalid field gets its strictest value: the first tier, priority 0, and all pods.
    let tier = if spec.tier == "Baseline" {
        Tier::Baseline
    } else {
        Tier::Admin
    };
    let known_tier = spec.tier == "Baseline" || spec.tier == "Admin";
    if !known_tier {
        reader.problem(format!("tier: unknown tier {}", spec.tier));
    }
    // A missing priority is `Some(None)`: it also counts as 0, but is not invalid.
    let priority = reader.part::<Option<u32>>("priority", &spec.priority);
    let mut subject = None;
    let mut doubtful = None;
    if let Some(peer) = reader.part::<ClusterPeer>("subject", &spec.subject) {
        subject = selected_pods(reader, &peer);
        doubtful = doubtful_pods(reader, &peer);
        if subject.is_none() {
            reader.problem("subject: use `namespaces` or `pods`".to_owned());
        }
    }
    let all = Selector::default();
    let selects = subject.unwrap_or_else(|| reader.groups.pods(&Within::Selected(&all), &all));
    let understood =
        spec.unknown.is_empty() && known_tier && priority.is_some() && subject.is_some();

    let policy = Policy {
        name: reader.object.full_name(),
        tier,
        selects,
        ingress: cluster_rules(reader, Direction::Ingress, &spec.ingress, understood),
        egress: cluster_rules(reader, Direction::Egress, &spec.egress, understood),
    };
    let denying = doubtful.map(|selects| Policy {
        name: policy.name.clone(),
        tier,
        selects,
        ingress: deny_rules(policy.rules(Direction::Ingress)),
        egress: deny_rules(policy.rules(Direction::Egress)),
    });
    let priority = priority.flatten().unwrap_or_default();
    let both = [policy].into_iter().chain(denying);
    both.map(|policy| (priority, policy)).collect()
}

fn deny_rules(rules: Option<&[Rule]>) -> Option<Vec<Rule>> {
    let denying = rules?.iter().filter(|rule| rule.action == Action::Deny);
    Some(Vec::from_iter(denying.cloned())).filter(|rules| !rules.is_empty())
}

/// Parses the rules of one direction; `None` if there are none. Unless the rest of the policy was
/// `understood`, only its deny rules are kept: with a guessed tier, priority or subject, the others
/// could allow more than was meant.
fn cluster_rules(
    reader: &mut Reader<'_, '_>,
    direction: Direction,
    list: &Value,
    understood: bool,
) -> Option<Vec<Rule>> {
    let Some(values) = reader.part::<Option<Vec<Value>>>("rules", list) else {
        return Some(vec![DENY_ALL]);
    };
    let mut rules = Vec::new();
    for (at, value) in (1..).zip(values.iter().flatten()) {
        let rule = cluster_rule(reader, direction, at, value).unwrap_or_else(|| fail_closed(value));
        if understood || rule.action == Action::Deny {
            rules.push(rule);
        }
    }
    if rules.is_empty() { None } else { Some(rules) }
}

/// Returns the rule that takes the place of an invalid one. Empty `peers` match nothing, whereas
/// `None` matches everything.
fn fail_closed(invalid: &Value) -> Rule {
    if invalid["action"] != "Accept" {
        return DENY_ALL;
    }
    Rule {
        action: Action::Accept,
        peers: Some(Peers::default()),
        ports: None,
    }
}

/// Returns the index of the group of pods that `peer` selects, or `None` if it is not a pod or
/// namespace selector.
fn selected_pods(reader: &mut Reader<'_, '_>, peer: &ClusterPeer) -> Option<usize> {
    let all = &Selector::default();
    let (namespaces, pods) = match peer {
        ClusterPeer::Namespaces(selector) => (selector, all),
        ClusterPeer::Pods(pods) => (&pods.namespace_selector, &pods.pod_selector),
        ClusterPeer::Nodes(_) | ClusterPeer::Networks(_) | ClusterPeer::DomainNames(_) => {
            return None;
        }
    };
    Some(reader.groups.pods(&Within::Selected(namespaces), pods))
}

/// Returns the group of the containers whose image labels decide whether `peer` selects them.
fn doubtful_pods(reader: &mut Reader<'_, '_>, peer: &ClusterPeer) -> Option<usize> {
    let ClusterPeer::Pods(pods) = peer else {
        return None;
    };
    let groups = &mut reader.groups;
    groups.doubtful_in(&pods.namespace_selector, &pods.pod_selector)
}

/// Parses the rule with the number `at`, which counts from 1; `None` if it is invalid.
fn cluster_rule(
    reader: &mut Reader<'_, '_>,
    direction: Direction,
    at: u32,
    value: &Value,
) -> Option<Rule> {
    let part = &format!("{} rule {at}", direction.as_str());
    let rule: ClusterRule = reader.part(part, value)?;
    let (others, unexpected) = match direction {
        Direction::Ingress => (rule.from, rule.to),
        Direction::Egress => (rule.to, rule.from),
    };
    let has_wrong_end = others.is_empty() || !unexpected.is_empty();
    if has_wrong_end {
        reader.problem(format!("{part}: {WRONG_END}"));
    }
    let has_names = others
        .iter()
        .any(|peer| matches!(peer, ClusterPeer::DomainNames(_)));
    if has_names {
        reader.problem(format!("{part}: {NO_NAMES}"));
    }
    // Leaving the domain names out is safe only in an `Accept` rule.
    if has_wrong_end || (has_names && rule.action != Action::Accept) {
        return None;
    }

    let peers = cluster_peers(reader, &others, rule.action);
    // `None` is any port. A named port that no pod defines must give an empty list instead.
    let mut ports: Option<Vec<Ports>> = None;
    for protocol in &rule.protocols {
        let ranges = cluster_ports(reader, protocol);
        if ranges.iter().any(|range| range.last < range.first) {
            reader.problem(format!("{part}: a port range ends before its start"));
            return None;
        }
        ports.get_or_insert_default().extend(ranges);
    }
    Some(Rule {
        action: rule.action,
        peers: Some(peers),
        ports,
    })
}

fn cluster_peers(reader: &mut Reader<'_, '_>, list: &[ClusterPeer], action: Action) -> Peers {
    let block = |net| Block {
        net,
        except: Vec::new(),
    };
    let mut peers = Peers::default();
    for peer in list {
        match peer {
            ClusterPeer::Namespaces(_) | ClusterPeer::Pods(_) => {
                peers.groups.extend(selected_pods(reader, peer));
                if action != Action::Deny {
                    continue;
                }
                peers.groups.extend(doubtful_pods(reader, peer));
                if reader.groups.is_kubernetes() && peer.selects_unlabelled_pods() {
                    peers.groups.insert(reader.groups.unknown_pods());
                }
            }
            ClusterPeer::Nodes(nodes) => {
                peers.groups.insert(reader.groups.nodes(nodes));
                let networks = reader.groups.node_networks(nodes);
                peers.blocks.extend(networks.map(block));
            }
            ClusterPeer::Networks(nets) => peers.blocks.extend(nets.iter().copied().map(block)),
            ClusterPeer::DomainNames(_) => {} // not enforced, so they match nothing
        }
    }
    peers
}

fn cluster_ports(reader: &mut Reader<'_, '_>, ports: &ClusterPorts) -> Vec<Ports> {
    let (protocol, numbers) = match ports {
        ClusterPorts::Tcp(to) => (Protocol::Tcp, &to.destination_port),
        ClusterPorts::Udp(to) => (Protocol::Udp, &to.destination_port),
        ClusterPorts::Sctp(to) => (Protocol::Sctp, &to.destination_port),
        ClusterPorts::DestinationNamedPort(name) => return reader.named_port(name, None, None),
    };
    let (first, last) = match numbers {
        Numbers::Number(port) => (*port, *port),
        Numbers::Range { start, end } => (*start, *end),
    };
    vec![Ports {
        protocol,
        first,
        last,
        at: None,
    }]
}
