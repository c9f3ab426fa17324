//! Turns policy objects into the model: parses their rules and resolves their selectors to groups.
//!
//! An object may have fields that this version does not know. Ignoring them could allow more than
//! the author intended, so a rule or peer with an unknown field matches nothing.

mod cluster;
mod image;

use std::collections::BTreeMap;

use ipnet::IpNet;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::blocks::Block;
use crate::budget::{self, Budget};
use crate::model::{
    Action, Direction, Endpoint, Peers, Policies, Policy, Ports, Protocol, Rule, Tier,
};
use crate::object::{Kind, Object, Objects, Pod};
use crate::selector::{Groups, Selector, Within, null_as_default};

/// The error for a rule that has `to` instead of `from`, or the reverse.
const WRONG_END: &str = "ingress rules have `from`, egress rules have `to`";
/// The maximum number of problems reported per policy.
const PROBLEM_LIMIT: usize = 8;

impl Objects {
    /// Resolves all selectors to groups. Unknown and invalid fields are reported in
    /// [`Policies::problems`].
    pub fn resolve(&self) -> Policies {
        let mut resolver = Resolver {
            groups: Groups::new(self),
            output: Policies::default(),
        };
        let of_cluster = cluster::read_all(
            &self.policies,
            &mut resolver.groups,
            &mut resolver.output.problems,
        );

        // Each namespace has its own budget, so that one tenant cannot exhaust another's.
        let mut namespaces = BTreeMap::<&str, Vec<&Object>>::new();
        for object in &self.policies {
            if object.kind == Kind::NetworkPolicy {
                namespaces
                    .entry(&object.namespace)
                    .or_default()
                    .push(object);
            }
        }
        for objects in namespaces.into_values() {
            resolver.groups.budget = Budget::for_namespace(self.pods.len() + self.namespaces.len());
            let first = resolver.output.policies.len();
            resolver.namespace(objects.clone());
            resolver.isolate_by_image(&objects, first);
        }

        let mut output = resolver.output;
        output.policies.sort_by(|a, b| a.name.cmp(&b.name));
        output.policies.extend(of_cluster);
        // The sort is stable, so each tier keeps its order.
        output.policies.sort_by_key(|policy| policy.tier);
        let endpoint = |pod: &Pod| Endpoint {
            name: pod.full_name(),
            addresses: pod.addresses.clone(),
        };
        // `Groups` has numbered the members of each group in this order: pods, then nodes.
        let endpoints = self.pods.iter().chain(&self.nodes).map(endpoint).collect();
        Policies {
            endpoints,
            groups: resolver.groups.all,
            ..output
        }
    }
}

/// Resolves `NetworkPolicy` objects within a work budget.
struct Resolver<'a> {
    groups: Groups<'a>,
    /// The policies resolved so far, and their problems.
    output: Policies,
}

impl Resolver<'_> {
    /// Resolves the policies of one namespace, until its budget runs out. The smallest go first, so
    /// that one huge policy does not use up the budget of the others.
    fn namespace(&mut self, mut objects: Vec<&Object>) {
        objects.sort_by_cached_key(|object| budget::charge_for(&object.spec));
        let mut near_limit = None;
        for (at, object) in objects.iter().enumerate() {
            if self.read(object) {
                if self.groups.budget.is_near_limit() {
                    near_limit = Some(object);
                }
            } else if !self.read_without_rules(object) {
                return self.isolate_namespace(object, objects.len() - at - 1);
            }
        }
        if let Some(name) = near_limit.map(|object| object.full_name()) {
            self.output.near_limit.push(format!(
                "policy {name} is above 80 % of the size limit, alone or together with the \
                 other policies of its namespace"
            ));
        }
    }

    /// Resolves one policy. If it exceeds the budget, discards the partial result and returns
    /// `false`.
    fn read(&mut self, object: &Object) -> bool {
        if !self.groups.budget.begin_policy(&object.spec) {
            return false;
        }
        let before = self.groups.all.len();
        let mut problems = Vec::new();
        let mut reader = Reader {
            object,
            groups: &mut self.groups,
            problems: &mut problems,
        };
        let policy = reader.network_policy();
        if self.groups.budget.exceeded {
            self.groups.truncate(before);
            return false;
        }
        self.output.policies.push(policy);
        self.output.problems.append(&mut problems);
        true
    }

    /// Resolves an oversized policy as deny-all for the pods that it selects. Returns `false` if
    /// even that exceeds the budget.
    fn read_without_rules(&mut self, object: &Object) -> bool {
        let fits = self.read(&object.without_rules());
        if fits {
            let name = object.full_name();
            self.output.too_large.push(format!(
                "policy {name} allows nothing: it exceeds the size limit, alone or \
                 together with the other policies of its namespace"
            ));
        }
        fits
    }

    /// Isolates a whole namespace with one deny-all policy, when the budget is too small even to
    /// resolve pod selectors. `first` is the first unresolved policy, and `more` is the number of
    /// other unresolved policies.
    fn isolate_namespace(&mut self, first: &Object, more: usize) {
        self.groups.budget = Budget::unlimited();
        let name = first.full_name();
        self.output.too_large.push(format!(
            "policy {name} and {more} more allow nothing and isolate every container in \
             their namespace: together they exceed the size limit"
        ));
        self.output
            .policies
            .push(isolate_all(first, &mut self.groups));
    }
}

/// Returns a deny-all policy for the object's whole namespace, under the object's name.
fn isolate_all(object: &Object, groups: &mut Groups<'_>) -> Policy {
    let selects = groups.pods(&Within::Namespace(&object.namespace), &Selector::default());
    Policy {
        name: object.full_name(),
        tier: Tier::Network,
        selects,
        ingress: Some(Vec::new()),
        egress: Some(Vec::new()),
    }
}

impl Object {
    /// Returns a policy that isolates the same pods in the same directions, and allows nothing. A
    /// `ClusterNetworkPolicy` keeps its `Deny` rules for that.
    #[must_use]
    pub fn without_rules(&self) -> Self {
        if self.kind == Kind::ClusterNetworkPolicy {
            let mut denying = self.clone();
            for direction in Direction::ALL {
                if let Some(Value::Array(rules)) = denying.spec.get_mut(direction.as_str()) {
                    rules.retain(|rule| rule["action"] == "Deny");
                }
            }
            return denying;
        }
        let spec = &self.spec;
        // Without `policyTypes`, a policy isolates egress only if it has egress rules. These are
        // removed here, so the types must be spelt out.
        let types = match (spec["policyTypes"].get(0), spec["egress"].get(0)) {
            (None, Some(_)) => &json!(["Ingress", "Egress"]),
            _ => &spec["policyTypes"],
        };
        let spec = json!({"podSelector": spec["podSelector"], "policyTypes": types});
        Self {
            kind: self.kind,
            namespace: self.namespace.clone(),
            name: self.name.clone(),
            spec,
        }
    }
}

/// The spec of a `NetworkPolicy`. Each rule is parsed separately, so an invalid one does not affect
/// the others.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct NetworkPolicy {
    pod_selector: Value,
    #[serde(deserialize_with = "null_as_default")]
    policy_types: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    ingress: Vec<Value>,
    #[serde(deserialize_with = "null_as_default")]
    egress: Vec<Value>,
}

impl NetworkPolicy {
    /// Whether the policy isolates its pods in this direction. An unknown policy type isolates both
    /// directions.
    fn isolates(&self, direction: Direction) -> bool {
        if self.policy_types.is_empty() {
            return direction == Direction::Ingress || !self.egress.is_empty();
        }
        let opposite = match direction {
            Direction::Ingress => "Egress",
            Direction::Egress => "Ingress",
        };
        self.policy_types.iter().any(|kind| kind != opposite)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NetworkRule {
    #[serde(default, deserialize_with = "null_as_default")]
    from: Vec<Value>,
    #[serde(default, deserialize_with = "null_as_default")]
    to: Vec<Value>,
    #[serde(default, deserialize_with = "null_as_default")]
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
    #[serde(default, deserialize_with = "null_as_default")]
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

/// Parses one policy object.
struct Reader<'r, 'o> {
    object: &'r Object,
    groups: &'r mut Groups<'o>,
    /// The unknown and invalid fields found so far.
    problems: &'r mut Vec<String>,
}

impl Reader<'_, '_> {
    /// Parses one part of the object, and records a problem if that fails.
    fn part<T: DeserializeOwned>(&mut self, part: &str, value: &Value) -> Option<T> {
        match T::deserialize(value) {
            Ok(parsed) => Some(parsed),
            Err(error) => {
                self.problem(format!("{part}: {error}"));
                None
            }
        }
    }

    fn problem(&mut self, text: String) {
        if self.problems.len() < PROBLEM_LIMIT {
            self.problems
                .push(format!("policy {}: {text}", self.object.full_name()));
        }
    }

    fn network_policy(&mut self) -> Policy {
        let Some(spec) = self.part::<NetworkPolicy>("spec", &self.object.spec) else {
            return isolate_all(self.object, self.groups);
        };
        let selector = self.part::<Option<Selector>>("podSelector", &spec.pod_selector);
        let is_selector_valid = selector.is_some();
        let selects = self.groups.pods(
            &Within::Namespace(&self.object.namespace),
            &selector.flatten().unwrap_or_default(),
        );
        if let Some(unexpected) = spec
            .policy_types
            .iter()
            .find(|kind| *kind != "Ingress" && *kind != "Egress")
        {
            self.problem(format!("policyTypes: unknown type {unexpected}"));
        }
        let mut ingress = self.network_rules(&spec, Direction::Ingress, selects);
        let mut egress = self.network_rules(&spec, Direction::Egress, selects);
        if !is_selector_valid {
            // The policy now selects the whole namespace, for which its rules were not meant.
            for rules in [&mut ingress, &mut egress].into_iter().flatten() {
                rules.clear();
            }
        }
        Policy {
            name: self.object.full_name(),
            tier: Tier::Network,
            selects,
            ingress,
            egress,
        }
    }

    /// Parses the rules of one direction; `None` if the policy does not restrict it.
    fn network_rules(
        &mut self,
        spec: &NetworkPolicy,
        direction: Direction,
        selects: usize,
    ) -> Option<Vec<Rule>> {
        let values = match direction {
            Direction::Ingress => &spec.ingress,
            Direction::Egress => &spec.egress,
        };
        let before = self.groups.all.len();
        let mut rules = Vec::new();
        for (at, value) in (1..).zip(values) {
            rules.extend(self.network_rule(direction, at, value, selects));
        }
        if !spec.isolates(direction) {
            // The rules have no effect. They were parsed only to report unknown fields.
            self.groups.truncate(before);
            return None;
        }
        Some(rules)
    }

    /// Parses the rule with the number `at`, which counts from 1; `None` if it is invalid.
    fn network_rule(
        &mut self,
        direction: Direction,
        at: u32,
        value: &Value,
        selects: usize,
    ) -> Option<Rule> {
        let part = &format!("{} rule {at}", direction.as_str());
        let rule: NetworkRule = self.part(part, value)?;
        let (others, unexpected) = match direction {
            Direction::Ingress => (&rule.from, &rule.to),
            Direction::Egress => (&rule.to, &rule.from),
        };
        if !unexpected.is_empty() {
            self.problem(format!("{part}: {WRONG_END}"));
            return None;
        }

        // An empty list matches everything, while a list of invalid entries matches nothing.
        let mut peers = None;
        for peer in others {
            self.network_peer(part, peer, peers.get_or_insert_default());
        }
        // A named port is looked up on the servers, or on all pods if these are not one group.
        let servers = match direction {
            Direction::Ingress => Some(selects),
            Direction::Egress => peers.as_ref().and_then(only_group),
        };
        let mut ports: Option<Vec<Ports>> = None;
        for port in &rule.ports {
            let ranges = self.network_port(part, port, servers);
            ports.get_or_insert_default().extend(ranges);
        }
        Some(Rule {
            action: Action::Accept,
            peers,
            ports,
        })
    }

    fn network_peer(&mut self, part: &str, value: &Value, into: &mut Peers) {
        let Some(peer) = self.part::<NetworkPeer>(part, value) else {
            return;
        };
        let pods = peer.pod_selector.unwrap_or_default();
        let pods_field = value.get("podSelector");
        match (pods_field, peer.namespace_selector, peer.ip_block) {
            (None, None, Some(block)) => {
                into.blocks.insert(Block {
                    net: block.cidr,
                    except: block.except,
                });
            }
            (_, Some(namespaces), None) => {
                let within = Within::Selected(&namespaces);
                into.groups.insert(self.groups.pods(&within, &pods));
            }
            (Some(_), None, None) => {
                let within = Within::Namespace(&self.object.namespace);
                into.groups.insert(self.groups.pods(&within, &pods));
            }
            (_, _, Some(_)) | (None, None, None) => {
                self.problem(format!(
                    "{part}: a peer must have either selectors or an ipBlock"
                ));
            }
        }
    }

    fn network_port(&mut self, part: &str, value: &Value, servers: Option<usize>) -> Vec<Ports> {
        let Some(port) = self.part::<NetworkPort>(part, value) else {
            return Vec::new();
        };
        let protocol = port.protocol.unwrap_or(Protocol::Tcp);
        let range = |first, last| {
            vec![Ports {
                protocol,
                first,
                last,
                at: None,
            }]
        };
        match (port.port, port.end_port) {
            (None, None) => range(0, u16::MAX),
            (Some(PortNumber::Number(port)), None) => range(port, port),
            (Some(PortNumber::Number(first)), Some(last)) if first <= last => range(first, last),
            (Some(PortNumber::Name(name)), None) => self.named_port(&name, Some(protocol), servers),
            (_, Some(last)) => {
                self.problem(format!(
                    "{part}: endPort {last} requires a numeric port of at most {last}"
                ));
                Vec::new()
            }
        }
    }

    fn named_port(
        &mut self,
        name: &str,
        protocol: Option<Protocol>,
        servers: Option<usize>,
    ) -> Vec<Ports> {
        let found = self.groups.named_port(name, protocol, servers).into_iter();
        found
            .map(|(protocol, port, at)| Ports {
                protocol,
                first: port,
                last: port,
                at: Some(at),
            })
            .collect()
    }
}

/// Returns the group if the peers consist of exactly one group and no IP blocks.
fn only_group(peers: &Peers) -> Option<usize> {
    if peers.groups.len() != 1 || !peers.blocks.is_empty() {
        return None;
    }
    peers.groups.first().copied()
}
