//! Looks up whom each selector means, and puts the policies in order.

use std::collections::{BTreeMap, BTreeSet};

use crate::effort::{self, Effort};
use crate::model::{Endpoint, Group, Policies, Policy, Protocol, Tier};
use crate::object::{Kind, NamedPort, Object, Objects, Pod};
use crate::rules;
use crate::selector::Selector;

impl Objects {
    /// Makes policies that need no labels any more. What is not understood is reported in [`Policies::problems`].
    pub fn resolve(&self) -> Policies {
        let mut resolver = Resolver {
            groups: Groups::new(self),
            policies: Vec::new(),
            problems: Vec::new(),
            too_large: Vec::new(),
        };
        let mut namespaces = BTreeMap::<&str, Vec<&Object>>::new();
        for object in &self.policies {
            match object.kind {
                Kind::NetworkPolicy => namespaces.entry(&object.namespace).or_default().push(object),
                Kind::ClusterNetworkPolicy => drop(resolver.read(object, usize::MAX)),
            }
        }
        namespaces.into_values().for_each(|objects| resolver.namespace(objects));
        let Resolver { groups, mut policies, problems, too_large } = resolver;
        policies.sort_by(|(one, a), (other, b)| (a.tier, one, &a.name).cmp(&(b.tier, other, &b.name)));
        let endpoint = |pod: &Pod| Endpoint { name: pod.full_name(), addresses: pod.addresses.clone() };
        Policies {
            endpoints: self.pods.iter().chain(&self.nodes).map(endpoint).collect(),
            groups: groups.all,
            policies: policies.into_iter().map(|(_, policy)| policy).collect(),
            problems,
            too_large,
        }
    }
}

/// The policies that have been read so far, each with its place in its tier.
struct Resolver<'a> {
    groups: Groups<'a>,
    policies: Vec<(u32, Policy)>,
    problems: Vec<String>,
    too_large: Vec<String>,
}

impl Resolver<'_> {
    /// Reads the policies of one namespace, the small ones first, as far as its limit allows.
    fn namespace(&mut self, mut objects: Vec<&Object>) {
        objects.sort_by_cached_key(|object| effort::of(&object.spec));
        let mut left = effort::NAMESPACE_LIMIT;
        for (at, object) in objects.iter().enumerate() {
            let effort = self.read(object, left.min(effort::POLICY_LIMIT));
            left -= effort.spent;
            if effort.exceeded && !self.read_without_rules(object, &mut left) {
                return self.isolate_namespace(object, objects.len() - at - 1);
            }
        }
    }

    /// Reads a policy. If that takes more effort than the limit, nothing of it is kept.
    fn read(&mut self, object: &Object, limit: usize) -> Effort {
        let (before, mut problems) = (self.groups.all.len(), Vec::new());
        self.groups.effort = Effort::up_to(limit);
        if self.groups.effort.spend(effort::POLICY + effort::of(&object.spec)) {
            let policy = rules::read(object, &mut self.groups, &mut problems);
            if self.groups.effort.exceeded {
                self.groups.truncate(before);
            } else {
                self.policies.push(policy);
                self.problems.append(&mut problems);
            }
        }
        std::mem::take(&mut self.groups.effort)
    }

    /// Lets a policy that is too large only isolate what it selects. Returns whether enough effort was `left` for that.
    fn read_without_rules(&mut self, object: &Object, left: &mut usize) -> bool {
        let effort = self.read(&rules::without_rules(object), effort::POLICY_LIMIT.min(*left));
        *left -= effort.spent;
        if !effort.exceeded {
            let name = object.full_name();
            self.too_large.push(format!("policy {name} allows nothing: it is too large, alone or with the others of its namespace or file"));
        }
        !effort.exceeded
    }

    /// Stands in for a policy and `more` others of which not even the selector can be looked up. They may be about any pod of
    /// their namespace.
    fn isolate_namespace(&mut self, first: &Object, more: usize) {
        self.groups.effort = Effort::up_to(usize::MAX);
        let selects = self.groups.pods(&Within::Namespace(&first.namespace), &Selector::default());
        let name = first.full_name();
        self.too_large.push(format!("policy {name} and {more} more allow nothing and select everything in their namespace or file: together they are too large"));
        self.policies.push((
            0,
            Policy {
                name,
                tier: Tier::Network,
                selects,
                ingress: Some(Vec::new()),
                egress: Some(Vec::new()),
            },
        ));
    }
}

/// The namespaces in which pods are selected.
pub(crate) enum Within<'a> {
    /// This one.
    Namespace(&'a str),
    /// Those with these labels.
    Selected(&'a Selector),
}

/// The groups so far. Each selector is looked up once.
pub(crate) struct Groups<'a> {
    objects: &'a Objects,
    /// The positions of the pods in each namespace.
    pods: BTreeMap<&'a str, Vec<u32>>,
    /// Each named port, by its name and the position of its pod.
    ports: BTreeMap<&'a str, BTreeMap<u32, Vec<&'a NamedPort>>>,
    all: Vec<Group>,
    known: BTreeMap<String, usize>,
    /// What the policy that is being read has taken. Above its limit, selectors find nothing.
    effort: Effort,
}

impl<'a> Groups<'a> {
    fn new(objects: &'a Objects) -> Self {
        let (mut pods, mut ports) =
            (BTreeMap::<_, Vec<u32>>::new(), BTreeMap::<_, BTreeMap<_, Vec<_>>>::new());
        for (at, pod) in (0..).zip(&objects.pods) {
            pods.entry(pod.namespace.as_str()).or_default().push(at);
            for port in &pod.ports {
                ports.entry(port.name.as_str()).or_default().entry(at).or_default().push(port);
            }
        }
        Self { objects, pods, ports, all: Vec::new(), known: BTreeMap::new(), effort: Effort::default() }
    }

    /// Whether there are namespaces at all.
    pub(crate) fn is_kubernetes(&self) -> bool {
        !self.objects.namespaces.is_empty()
    }

    /// The group of the pods that a selector means.
    pub(crate) fn pods(&mut self, within: &Within<'_>, selector: &Selector) -> usize {
        let name = match within {
            Within::Namespace("") => format!("containers {selector}"),
            Within::Namespace(namespace) => format!("pods {selector} of namespace {namespace}"),
            Within::Selected(namespaces) => format!("pods {selector} of namespaces {namespaces}"),
        };
        if let Some(known) = self.known.get(&name) {
            return *known;
        }
        let namespaces: Vec<&str> = match within {
            Within::Namespace(namespace) => vec![*namespace],
            Within::Selected(selector) => self.namespaces(selector),
        };
        let pods = namespaces.iter().filter_map(|namespace| self.pods.get(namespace)).flatten().copied();
        let selected = |at: &u32| selector.selects(&self.objects.pods[*at as usize].labels);
        let comparisons = selector.comparisons();
        let members = pods.take_while(|_| self.effort.spend(comparisons)).filter(selected).collect();
        self.add(name, members)
    }

    /// The namespaces that a selector means.
    fn namespaces(&mut self, selector: &Selector) -> Vec<&'a str> {
        let all = &self.objects.namespaces;
        if !self.effort.spend(all.len() * selector.comparisons()) {
            return Vec::new();
        }
        all.iter().filter(|(_, labels)| selector.selects(labels)).map(|(name, _)| name.as_str()).collect()
    }

    /// Returns the group of the nodes that a selector matches. In the list of endpoints, the nodes come after all pods.
    pub(crate) fn nodes(&mut self, selector: &Selector) -> usize {
        let name = format!("nodes {selector}");
        if let Some(known) = self.known.get(&name) {
            return *known;
        }
        let all = self.objects.pods.iter().chain(&self.objects.nodes);
        let nodes = (0..).zip(all).skip(self.objects.pods.len());
        let members = nodes.filter(|(_, node)| selector.selects(&node.labels)).map(|(at, _)| at).collect();
        self.add(name, members)
    }

    /// The protocols and numbers that a named port has in a group of servers (`None`: on any pod), each with the group of the
    /// pods that it has them on. The ports of other pods cost nothing, so their owners cannot bring a policy above its limit.
    pub(crate) fn named_port(
        &mut self,
        name: &str,
        protocol: Option<Protocol>,
        servers: Option<usize>,
    ) -> Vec<(Protocol, u16, usize)> {
        let servers = servers.and_then(|at| self.all.get(at));
        let Some(pods) = self.ports.get(name).filter(|pods| self.effort.spend(pods.len())) else {
            return Vec::new();
        };
        let mut found = BTreeMap::<_, BTreeSet<u32>>::new();
        for (pod, ports) in
            pods.iter().filter(|(pod, _)| servers.is_none_or(|group| group.members.contains(pod)))
        {
            for port in ports.iter().take_while(|_| self.effort.spend(1)) {
                found.entry((port.protocol, port.port)).or_default().insert(*pod);
            }
        }
        found.retain(|(one, _), _| protocol.is_none_or(|protocol| protocol == *one));
        let among = servers.map_or("pods", |group| &group.name).to_owned();
        if !self.effort.spend(found.len() * (effort::VALUE + effort::BYTE * among.len())) {
            return Vec::new();
        }
        let group = |((protocol, port), members)| {
            let text = format!("port {name} {port}/{protocol} of {among}");
            let known = self.known.get(&text).copied();
            (protocol, port, known.unwrap_or_else(|| self.add(text, members)))
        };
        found.into_iter().map(group).collect()
    }

    fn add(&mut self, name: String, members: BTreeSet<u32>) -> usize {
        self.effort.spend(effort::MEMBER * members.len());
        let at = self.all.len();
        self.known.insert(name.clone(), at);
        self.all.push(Group { name, members });
        at
    }

    /// Forgets all groups but the first `count`.
    fn truncate(&mut self, count: usize) {
        for group in self.all.drain(count..) {
            self.known.remove(&group.name);
        }
    }
}
