//! Label selectors as Kubernetes defines them, and the groups of pods that they select.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use ipnet::IpNet;
use serde::{Deserialize, Deserializer};

use crate::budget::{self, Budget};
use crate::label::with_image;
use crate::leases::UNKNOWN_PODS;
use crate::model::{Group, Protocol};
use crate::object::{Labels, NamedPort, Objects};

/// A Kubernetes label selector. An empty selector matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Selector {
    #[serde(deserialize_with = "null_as_default")]
    match_labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "null_as_default")]
    match_expressions: Vec<Requirement>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Requirement {
    key: String,
    operator: Operator,
    #[serde(default, deserialize_with = "null_as_default")]
    values: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
enum Operator {
    In,
    NotIn,
    Exists,
    DoesNotExist,
}

/// Deserializes `null` as the default value.
pub(crate) fn null_as_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    from: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

impl Selector {
    /// An upper bound on the comparisons that [`Self::selects`] makes; never zero.
    fn comparisons(&self) -> usize {
        let expressions: usize = self
            .match_expressions
            .iter()
            .map(|one| 1 + one.values.len())
            .sum();
        (self.match_labels.len() + expressions).max(1)
    }

    /// Whether the selector matches these labels.
    pub(crate) fn selects(&self, labels: &Labels) -> bool {
        let has_label = |(key, value): (&String, &String)| {
            labels.get(key).is_some_and(|values| values.contains(value))
        };
        self.match_labels.iter().all(has_label)
            && self.match_expressions.iter().all(|one| one.is_met(labels))
    }

    /// Returns the terms that none of the `candidates` meets, or the whole selector if each term is
    /// met by some.
    pub(crate) fn unmet_by<'l>(&self, candidates: impl Iterator<Item = &'l Labels>) -> Self {
        let mut unmet = self.clone();
        for labels in candidates {
            unmet
                .match_labels
                .retain(|key, value| labels.get(key).is_none_or(|own| !own.contains(value)));
            unmet.match_expressions.retain(|one| !one.is_met(labels));
        }
        if unmet == Self::default() {
            self.clone()
        } else {
            unmet
        }
    }

    /// Returns the keys of the terms that a pod meets by not having the label.
    pub(crate) fn excluding_keys(&self) -> impl Iterator<Item = &String> {
        let excludes =
            |one: &&Requirement| matches!(one.operator, Operator::NotIn | Operator::DoesNotExist);
        self.match_expressions
            .iter()
            .filter(excludes)
            .map(|one| &one.key)
    }
}

impl Requirement {
    fn is_met(&self, labels: &Labels) -> bool {
        let found = labels.get(&self.key);
        let listed =
            || found.is_some_and(|found| self.values.iter().any(|value| found.contains(value)));
        match self.operator {
            Operator::In => listed(),
            Operator::NotIn => !listed(),
            Operator::Exists => found.is_some(),
            Operator::DoesNotExist => found.is_none(),
        }
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let labels = self
            .match_labels
            .iter()
            .map(|(key, value)| format!("{key}={value}"));
        let words: Vec<String> = labels
            .chain(self.match_expressions.iter().map(ToString::to_string))
            .collect();
        if words.is_empty() {
            f.write_str("all")
        } else {
            f.write_str(&words.join(" and "))
        }
    }
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = &self.key;
        let values = self.values.join(", ");
        match self.operator {
            Operator::In => write!(f, "{key} in ({values})"),
            Operator::NotIn => write!(f, "{key} not in ({values})"),
            Operator::Exists => write!(f, "with {key}"),
            Operator::DoesNotExist => write!(f, "without {key}"),
        }
    }
}

/// The names that [`Groups::pods`] gives to `namespaceSelector: {}`, in Kubernetes and outside it.
/// `cost.rs` recognises the group by them, so they must follow any change of that format.
pub(crate) const ALL_PODS: [&str; 2] = [
    "pods all of namespaces all",
    "containers all of namespaces all",
];

/// The namespaces in which pods are selected.
pub(crate) enum Within<'a> {
    /// One namespace, by name.
    Namespace(&'a str),
    /// The namespaces that match this selector.
    Selected(&'a Selector),
}

/// The groups resolved so far. Each distinct selector is evaluated once.
pub(crate) struct Groups<'a> {
    objects: &'a Objects,
    /// The pod indices of each namespace.
    pods: BTreeMap<&'a str, Vec<u32>>,
    /// The named ports, keyed by port name and pod index.
    ports: BTreeMap<&'a str, BTreeMap<u32, Vec<&'a NamedPort>>>,
    /// The labels of each container that has some from its image, including those.
    with_image: BTreeMap<u32, Labels>,
    pub(crate) all: Vec<Group>,
    /// The index in `all` of each group, by name. The name is the selector as text, so selectors
    /// that differ in meaning must never print alike.
    known: BTreeMap<String, usize>,
    /// The budget of the current policy. Once it is exhausted, selectors match nothing.
    pub(crate) budget: Budget,
}

impl<'a> Groups<'a> {
    pub(crate) fn new(objects: &'a Objects) -> Self {
        let mut pods = BTreeMap::<_, Vec<u32>>::new();
        let mut ports = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
        for (at, pod) in (0..).zip(&objects.pods) {
            pods.entry(pod.namespace.as_str()).or_default().push(at);
            for port in &pod.ports {
                let by_pod = ports.entry(port.name.as_str()).or_default();
                by_pod.entry(at).or_default().push(port);
            }
        }
        let all = (0..).zip(&objects.pods);
        let with_image = all.filter_map(|(at, pod)| Some((at, with_image(&pod.labels)?)));
        Self {
            objects,
            pods,
            ports,
            with_image: with_image.collect(),
            all: Vec::new(),
            known: BTreeMap::new(),
            budget: Budget::unlimited(),
        }
    }

    /// Whether any container has labels from its image.
    pub(crate) fn has_image_labels(&self) -> bool {
        !self.with_image.is_empty()
    }

    /// Returns the containers of a namespace that a selector matches only with the labels of their
    /// images, and those that it matches only without them.
    pub(crate) fn doubtful(&self, namespace: &str, selector: &Selector) -> [BTreeSet<u32>; 2] {
        let mut only_with = BTreeSet::new();
        let mut only_without = BTreeSet::new();
        for at in self.pods.get(namespace).into_iter().flatten() {
            let Some(all) = self.with_image.get(at) else {
                continue;
            };
            let own = &self.objects.pods[*at as usize].labels;
            match (selector.selects(all), selector.selects(own)) {
                (true, false) => _ = only_with.insert(*at),
                (false, true) => _ = only_without.insert(*at),
                (true, true) | (false, false) => {}
            }
        }
        [only_with, only_without]
    }

    /// Returns the group of the [doubtful](Self::doubtful) containers of several namespaces; `None`
    /// if there are none.
    pub(crate) fn doubtful_in(&mut self, within: &Selector, selector: &Selector) -> Option<usize> {
        if !self.has_image_labels() {
            return None;
        }
        let namespaces = self.namespaces(within).into_iter();
        let doubtful = namespaces.flat_map(|namespace| self.doubtful(namespace, selector));
        let members: BTreeSet<u32> = doubtful.flatten().collect();
        let name =
            format!("containers {selector} of namespaces {within} by the labels of their images");
        (!members.is_empty()).then(|| self.find_or_add(name, members))
    }

    /// Outside Kubernetes, the namespace `default` always exists, and is stored as "".
    pub(crate) fn is_kubernetes(&self) -> bool {
        !self.objects.namespaces.contains_key("")
    }

    /// Returns the group of the pods that a selector matches, with and without the labels of their
    /// images.
    pub(crate) fn pods(&mut self, within: &Within<'_>, selector: &Selector) -> usize {
        let noun = if self.is_kubernetes() {
            "pods"
        } else {
            "containers"
        };
        let name = match within {
            Within::Namespace("") => format!("containers {selector}"),
            Within::Namespace(namespace) => format!("{noun} {selector} of namespace {namespace}"),
            Within::Selected(namespaces) => format!("{noun} {selector} of namespaces {namespaces}"),
        };
        if let Some(known) = self.known.get(&name) {
            return *known;
        }

        let namespaces: Vec<&str> = match within {
            Within::Namespace(namespace) => vec![*namespace],
            Within::Selected(selector) => self.namespaces(selector),
        };
        let pods = namespaces
            .iter()
            .filter_map(|namespace| self.pods.get(namespace))
            .flatten()
            .copied();
        let comparisons = selector.comparisons();
        // A set is built faster from a list than by single insertions.
        let mut selected = Vec::new();
        for at in pods {
            if !self.budget.spend(comparisons) {
                break;
            }
            let with_image = self.with_image.get(&at);
            if selector.selects(&self.objects.pods[at as usize].labels)
                && with_image.is_none_or(|all| selector.selects(all))
            {
                selected.push(at);
            }
        }
        let members = BTreeSet::from_iter(selected);
        self.add(name, members)
    }

    /// Returns the namespaces that a selector matches.
    fn namespaces(&mut self, selector: &Selector) -> Vec<&'a str> {
        let all = &self.objects.namespaces;
        if !self.budget.spend(all.len() * selector.comparisons()) {
            return Vec::new();
        }
        all.iter()
            .filter(|(_, labels)| selector.selects(labels))
            .map(|(name, _)| name.as_str())
            .collect()
    }

    /// Returns the group of the nodes that a selector matches. In the list of endpoints, the nodes
    /// come after all pods.
    pub(crate) fn nodes(&mut self, selector: &Selector) -> usize {
        let name = format!("nodes {selector}");
        if let Some(known) = self.known.get(&name) {
            return *known;
        }
        let all = self.objects.pods.iter().chain(&self.objects.nodes);
        let nodes = (0..).zip(all).skip(self.objects.pods.len());
        let members = nodes
            .filter(|(_, node)| selector.selects(&node.labels))
            .map(|(at, _)| at)
            .collect();
        self.add(name, members)
    }

    /// Returns the [networks](Objects::node_networks) of the nodes that a selector matches.
    pub(crate) fn node_networks(&self, selector: &Selector) -> impl Iterator<Item = IpNet> {
        let nodes = self.objects.nodes.iter();
        let selected = nodes.filter(|node| selector.selects(&node.labels));
        let networks = selected.filter_map(|node| self.objects.node_networks.get(&node.name));
        networks.flatten().copied()
    }

    /// Returns the group of the pods that the API server does not list. It is empty until the
    /// router fills it from gossip (`PodIndex::fill`).
    pub(crate) fn unknown_pods(&mut self) -> usize {
        self.find_or_add(UNKNOWN_PODS.to_owned(), BTreeSet::new())
    }

    /// Resolves a named port to its port numbers. Returns each protocol and number with the group
    /// of pods that use it. Only the pods in the group `servers` are considered, or all pods if it
    /// is `None`.
    ///
    /// The ports of other pods are not charged to the budget, so another tenant cannot exhaust this
    /// policy's budget by defining many ports.
    pub(crate) fn named_port(
        &mut self,
        name: &str,
        protocol: Option<Protocol>,
        servers: Option<usize>,
    ) -> Vec<(Protocol, u16, usize)> {
        let servers = servers.and_then(|at| self.all.get(at));
        let Some(pods) = self.ports.get(name) else {
            return Vec::new();
        };
        if !self.budget.spend(pods.len()) {
            return Vec::new();
        }

        let mut found = BTreeMap::<_, BTreeSet<u32>>::new();
        for (pod, ports) in pods {
            if servers.is_some_and(|group| !group.members.contains(pod)) {
                continue;
            }
            for port in ports {
                if !self.budget.spend(1) {
                    break;
                }
                found
                    .entry((port.protocol, port.port))
                    .or_default()
                    .insert(*pod);
            }
        }
        found.retain(|(one, _), _| protocol.is_none_or(|protocol| protocol == *one));

        // The name of each new group repeats that of the servers, which can be long.
        let among = servers.map_or("pods", |group| &group.name).to_owned();
        let charge_per_group = budget::VALUE + budget::BYTE * among.len();
        if !self.budget.spend(found.len() * charge_per_group) {
            return Vec::new();
        }
        let mut numbers = Vec::new();
        for ((protocol, port), members) in found {
            let text = format!("port {name} {port}/{protocol} of {among}");
            numbers.push((protocol, port, self.find_or_add(text, members)));
        }
        numbers
    }

    pub(crate) fn find_or_add(&mut self, name: String, members: BTreeSet<u32>) -> usize {
        match self.known.get(&name) {
            Some(known) => *known,
            None => self.add(name, members),
        }
    }

    fn add(&mut self, name: String, members: BTreeSet<u32>) -> usize {
        // If this exceeds the budget, the resolver discards the policy and its groups afterwards.
        self.budget.spend(budget::MEMBER * members.len());
        let at = self.all.len();
        self.known.insert(name.clone(), at);
        self.all.push(Group { name, members });
        at
    }

    /// Discards all groups but the first `count`.
    pub(crate) fn truncate(&mut self, count: usize) {
        for group in self.all.drain(count..) {
            self.known.remove(&group.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::object::labels;

    #[test]
    fn each_operator_selects_as_kubernetes_does() {
        let web = labels([("app", "web"), ("tier", "front")]);
        for (selector, selects) in [
            (json!({}), true),
            (json!({"matchLabels": null}), true),
            (json!({"matchLabels": {"app": "web"}}), true),
            (
                json!({"matchLabels": {"app": "web", "tier": "back"}}),
                false,
            ),
            (
                json!({
                    "matchExpressions": [{"key": "app", "operator": "In", "values": ["db", "web"]}],
                }),
                true,
            ),
            (
                json!({
                    "matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["db"]}],
                }),
                true,
            ),
            (
                json!({
                    "matchExpressions": [{"key": "none", "operator": "NotIn", "values": ["db"]}],
                }),
                true,
            ),
            (
                json!({"matchExpressions": [{"key": "none", "operator": "In", "values": ["db"]}]}),
                false,
            ),
            (
                json!({"matchExpressions": [{"key": "app", "operator": "Exists"}]}),
                true,
            ),
            (
                json!({"matchExpressions": [{"key": "app", "operator": "DoesNotExist"}]}),
                false,
            ),
        ] {
            let read: Selector = serde_json::from_value(selector.clone()).unwrap();
            assert_eq!(read.selects(&web), selects, "{selector}");
        }
        assert!(serde_json::from_value::<Selector>(json!({"matchNothing": {}})).is_err());
    }

    #[test]
    fn a_container_with_two_names_is_selected_by_either() {
        let named = labels([("name", "web"), ("name", "web-1")]);
        for name in ["web", "web-1"] {
            let selector: Selector =
                serde_json::from_value(json!({"matchLabels": {"name": name}})).unwrap();
            assert!(selector.selects(&named));
        }
        let others =
            json!({"matchExpressions": [{"key": "name", "operator": "NotIn", "values": ["web"]}]});
        assert!(
            !serde_json::from_value::<Selector>(others)
                .unwrap()
                .selects(&named)
        );
    }
}
