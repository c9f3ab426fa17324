//! Which new pods of this node may start.
//!
//! Pods and policies come by different watches, and each of them may lag behind, by minutes if the API server refuses it. So a
//! new pod can be known before the policy that was created for it. To rule that out, its namespace is read from the API server
//! after the pod was seen. The pod is *confirmed* when the watches have reported the same. Until then, the router does not attach it.

use std::collections::{BTreeMap, BTreeSet};

use weft_policy::{Labels, Object};

/// A pod of this node.
#[derive(Clone, Debug)]
pub struct LocalPod {
    /// Its UID. Unlike its name, this is never given to another pod.
    pub uid: String,
    /// Its namespace.
    pub namespace: String,
    /// Whether it has an address. Then it was confirmed before, perhaps by an earlier run.
    pub started: bool,
}

/// What matters of a Namespace object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Namespace {
    /// Its UID.
    pub uid: String,
    /// Its labels.
    pub labels: Labels,
    /// Its annotation [`crate::exits::ANNOTATION`].
    pub exits: Option<String>,
}

/// All that decides which policies select the pods of one namespace, and as what they appear outside.
#[derive(Debug, PartialEq, Eq)]
pub struct Snapshot {
    namespace: Option<Namespace>,
    policies: BTreeMap<String, Object>,
}

impl Snapshot {
    /// Takes the namespace if it exists, and its own policies with those of the whole cluster, in any order.
    pub fn new(namespace: Option<Namespace>, policies: impl IntoIterator<Item = Object>) -> Self {
        Self {
            namespace,
            policies: policies.into_iter().map(|policy| (policy.full_name(), policy)).collect(),
        }
    }
}

/// Knows which pods are confirmed, and which namespaces are being read.
#[derive(Debug, Default)]
pub struct Confirmations {
    confirmed: BTreeSet<String>,
    /// For each namespace that is being read, the UIDs of the pods that were known before the read began.
    reading: BTreeMap<String, BTreeSet<String>>,
}

impl Confirmations {
    /// The UIDs of the pods that may start.
    pub fn confirmed(&self) -> &BTreeSet<String> {
        &self.confirmed
    }

    /// Takes all pods of this node. Returns the namespaces to read now; [`Self::handle_read`] must be called for each.
    pub fn handle_pods(&mut self, pods: &[LocalPod]) -> Vec<String> {
        let before = std::mem::take(&mut self.confirmed);
        let mut new = BTreeMap::<String, BTreeSet<String>>::new();
        for pod in pods {
            if pod.started || before.contains(&pod.uid) {
                self.confirmed.insert(pod.uid.clone());
            } else if !self.reading.contains_key(&pod.namespace) {
                new.entry(pod.namespace.clone()).or_default().insert(pod.uid.clone());
            }
        }
        let namespaces = new.keys().cloned().collect();
        self.reading.append(&mut new);
        namespaces
    }

    /// Takes what was read of a namespace (`None` if that failed), and what the watches say of it. Returns whether its pods are
    /// confirmed. If not, it is read again after the next [`Self::handle_pods`].
    pub fn handle_read(&mut self, namespace: &str, read: Option<&Snapshot>, watched: &Snapshot) -> bool {
        let pods = self.reading.remove(namespace).unwrap_or_default();
        let agree = read == Some(watched);
        if agree {
            self.confirmed.extend(pods);
        }
        agree
    }
}

#[cfg(test)]
mod tests {
    use weft_policy::Kind;

    use super::*;

    fn pod(uid: &str) -> LocalPod {
        LocalPod { uid: uid.to_owned(), namespace: "shop".to_owned(), started: false }
    }

    fn snapshot(policies: &[&str]) -> Snapshot {
        let policy = |name: &&str| Object {
            kind: Kind::NetworkPolicy,
            namespace: "shop".to_owned(),
            name: (*name).to_owned(),
            spec: serde_json::Value::Null,
        };
        Snapshot::new(Some(Namespace::default()), policies.iter().map(policy))
    }

    #[test]
    fn a_pod_waits_until_the_watches_have_caught_up() {
        let (mut confirmations, pods) = (Confirmations::default(), [pod("1")]);
        for read in [None, Some(snapshot(&["a", "b"]))] {
            assert_eq!(confirmations.handle_pods(&pods), ["shop"]);
            confirmations.handle_read("shop", read.as_ref(), &snapshot(&["a"]));
            assert!(confirmations.confirmed().is_empty());
        }
        assert_eq!(confirmations.handle_pods(&pods), ["shop"]);
        confirmations.handle_read("shop", Some(&snapshot(&["a", "b"])), &snapshot(&["b", "a"]));
        assert!(confirmations.handle_pods(&pods).is_empty() && confirmations.confirmed().contains("1"));
    }

    #[test]
    fn a_read_says_nothing_about_a_pod_that_came_after_it_began() {
        let (mut confirmations, pods) = (Confirmations::default(), [pod("early"), pod("late")]);
        confirmations.handle_pods(&pods[..1]);
        assert!(confirmations.handle_pods(&pods).is_empty(), "one read at a time");
        confirmations.handle_read("shop", Some(&snapshot(&[])), &snapshot(&[]));
        assert_eq!(confirmations.handle_pods(&pods), ["shop"]);
        assert_eq!(confirmations.confirmed(), &["early".to_owned()].into());
    }

    #[test]
    fn a_pod_that_has_started_needs_no_read_and_one_that_is_gone_is_forgotten() {
        let mut confirmations = Confirmations::default();
        assert!(confirmations.handle_pods(&[LocalPod { started: true, ..pod("1") }]).is_empty());
        assert!(confirmations.confirmed().contains("1"));
        confirmations.handle_pods(&[]);
        assert!(confirmations.confirmed().is_empty());
    }
}
