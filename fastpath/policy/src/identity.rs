//! Identities: the classes of pods that no policy can tell apart.
//!
//! A selector or a named port can only depend on the strings that occur in the policies. An
//! identity is a namespace, with the labels and ports that such a string names. So replicas share
//! one, and so do all pods of a namespace that no policy mentions. The number of identities follows
//! the policies, not the size of the cluster.
//!
//! [`Objects::resolve`](crate::Objects::resolve) gets one pod for each identity. A pod that starts
//! or stops then only adds an address to an endpoint, or removes one, and nothing is resolved
//! again.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::label::unmarked;
use crate::model::Endpoint;
use crate::object::{Labels, NamedPort, Object, Pod};

/// The start of an identity's name. No pod has a space in its name.
const PREFIX: &str = "identity ";

/// The number of an identity. It has a meaning only on the host that assigned it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Identity(u64);

impl Identity {
    /// Returns the identity that an endpoint stands for; `None` for a single pod or a node.
    pub fn of(endpoint: &Endpoint) -> Option<Self> {
        let (_, number) = endpoint.name.rsplit_once(PREFIX)?;
        number.parse().ok().map(Self)
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", self.0)
    }
}

/// What the policies can see of a pod. [`Identities::attributes`] makes it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Attributes {
    namespace: String,
    /// The labels whose key a policy names. A value that no policy names is left out, but its key
    /// stays, because `Exists` matches it.
    labels: Labels,
    ports: Vec<NamedPort>,
}

/// The identities in use, with the number of pods of each.
#[derive(Debug, Default)]
pub struct Identities {
    /// Every key and string value in the specs of the policies.
    strings: BTreeSet<String>,
    by_attributes: BTreeMap<Attributes, Identity>,
    usage: BTreeMap<Identity, Usage>,
    is_changed: bool,
}

#[derive(Debug)]
struct Usage {
    pods: usize,
    has_ports: bool,
}

impl Identities {
    /// Sets the policies. Returns whether they name other strings than before. All identities are
    /// then gone, and the caller must add every pod again.
    pub fn set_policies<'a>(&mut self, policies: impl IntoIterator<Item = &'a Object>) -> bool {
        let mut strings = BTreeSet::new();
        for policy in policies {
            collect_strings(&policy.spec, &mut strings);
        }
        if strings.iter().eq(&self.strings) {
            return false;
        }
        let strings = strings.into_iter().map(str::to_owned).collect();
        *self = Self {
            strings,
            is_changed: true,
            ..Self::default()
        };
        true
    }

    /// Whether a policy has this key or value.
    pub fn mentions(&self, text: &str) -> bool {
        self.strings.contains(text)
    }

    /// Reduces a pod to what the policies can see. A key may occur with several values.
    pub fn attributes<'a>(
        &self,
        namespace: &str,
        labels: impl IntoIterator<Item = (&'a str, &'a str)>,
        ports: impl IntoIterator<Item = NamedPort>,
    ) -> Attributes {
        let mut visible = Labels::new();
        for (key, value) in labels {
            if self.mentions(unmarked(key)) {
                let values = visible.entry(key.to_owned()).or_default();
                values.extend(self.strings.get(value).cloned());
            }
        }
        let ports = ports
            .into_iter()
            .filter(|port| self.strings.contains(&port.name))
            .collect();
        Attributes {
            namespace: namespace.to_owned(),
            labels: visible,
            ports,
        }
    }

    /// Returns the identity of a pod that was added.
    pub fn find(&self, attributes: &Attributes) -> Option<Identity> {
        self.by_attributes.get(attributes).copied()
    }

    /// Adds a pod, and returns its identity.
    pub fn add(&mut self, attributes: Attributes) -> Identity {
        let has_ports = !attributes.ports.is_empty();
        let identity = match self.by_attributes.entry(attributes) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(new) => {
                // With a hash, an identity keeps its number when the policies change or the process
                // restarts.
                let mut number = BuildHasherDefault::<DefaultHasher>::new().hash_one(new.key());
                while self.usage.contains_key(&Identity(number)) {
                    number = number.wrapping_add(1);
                }
                self.is_changed = true;
                *new.insert(Identity(number))
            }
        };
        let unused = Usage { pods: 0, has_ports };
        self.usage.entry(identity).or_insert(unused).pods += 1;
        identity
    }

    /// Removes a pod. An identity without pods stays until [`Self::take_pods`], because it often
    /// gets a new one.
    pub fn remove(&mut self, identity: Identity) {
        let Some(usage) = self.usage.get_mut(&identity) else {
            return;
        };
        usage.pods = usage.pods.saturating_sub(1);
        // An unused identity has no addresses, so it is harmless. But the numbers of its named
        // ports are written into the rules, and only resolving again removes them.
        self.is_changed |= usage.pods == 0 && usage.has_ports;
    }

    /// Whether the policies must be resolved again, with [`Self::take_pods`].
    pub fn is_changed(&self) -> bool {
        self.is_changed
    }

    /// Forgets the unused identities, and returns a pod without addresses for each of the others.
    pub fn take_pods(&mut self) -> Vec<Pod> {
        self.is_changed = false;
        self.usage.retain(|_, usage| usage.pods > 0);
        self.by_attributes
            .retain(|_, identity| self.usage.contains_key(identity));
        let pod = |(attributes, identity): (&Attributes, &Identity)| Pod {
            namespace: attributes.namespace.clone(),
            name: identity.to_string(),
            labels: attributes.labels.clone(),
            addresses: BTreeSet::new(),
            ports: attributes.ports.clone(),
        };
        self.by_attributes.iter().map(pod).collect()
    }
}

fn collect_strings<'a>(value: &'a Value, strings: &mut BTreeSet<&'a str>) {
    match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
        Value::String(text) => _ = strings.insert(text),
        Value::Array(items) => {
            for item in items {
                collect_strings(item, strings);
            }
        }
        Value::Object(fields) => {
            for (key, field) in fields {
                strings.insert(key);
                collect_strings(field, strings);
            }
        }
    }
}
