//! Holds back new pods on this node until all network policies that apply to them are known.
//!
//! Pods and policies arrive on separate watches, and a watch that the API server rejects can lag by
//! minutes. A new pod may therefore be seen before its policy. So after seeing a pod, `weft-kube`
//! reads the pod's namespace and policies directly from the API server. The pod is *confirmed* once
//! the watch caches match that read, and only then does the router attach it.

use std::collections::{BTreeMap, BTreeSet};

use weft_policy::{Labels, Object};

/// A pod on this node.
#[derive(Clone, Debug)]
pub struct LocalPod {
    /// The pod's UID. Unlike a name, it is never reused.
    pub uid: String,
    /// The pod's namespace.
    pub namespace: String,
    /// Whether the pod has an IP address. If so, it was already confirmed, possibly before
    /// `weft-kube` restarted.
    pub started: bool,
}

/// The relevant fields of a Namespace object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Namespace {
    /// The namespace's UID.
    pub uid: String,
    /// The namespace's labels.
    pub labels: Labels,
    /// The value of the namespace's [`crate::egress::ANNOTATION`] annotation.
    pub egress: Option<String>,
}

/// The objects that determine the network policies and egress addresses of the pods in one
/// namespace.
#[derive(Debug, PartialEq, Eq)]
pub struct Snapshot {
    namespace: Option<Namespace>,
    policies: BTreeMap<String, Object>,
}

impl Snapshot {
    /// Creates a snapshot from the Namespace object, if it exists, and the namespaced and
    /// cluster-wide policies that apply to it. The order of the policies does not matter.
    pub fn new(namespace: Option<Namespace>, policies: impl IntoIterator<Item = Object>) -> Self {
        Self {
            namespace,
            policies: policies
                .into_iter()
                .map(|policy| (policy.full_name(), policy))
                .collect(),
        }
    }
}

/// Tracks which pods are confirmed, and which namespace reads are in flight.
#[derive(Debug, Default)]
pub struct Confirmations {
    confirmed: BTreeSet<String>,
    /// For each namespace that is being read, the UIDs of the pods that were known before the read
    /// began.
    reading: BTreeMap<String, BTreeSet<String>>,
}

impl Confirmations {
    /// The UIDs of the pods that may start.
    pub fn confirmed(&self) -> &BTreeSet<String> {
        &self.confirmed
    }

    /// Handles the current list of local pods. Returns the namespaces to read; call
    /// [`Self::handle_read`] for each.
    pub fn handle_pods(&mut self, pods: &[LocalPod]) -> Vec<String> {
        let before = std::mem::take(&mut self.confirmed);
        let mut new = BTreeMap::<String, BTreeSet<String>>::new();
        for pod in pods {
            if pod.started || before.contains(&pod.uid) {
                self.confirmed.insert(pod.uid.clone());
            } else if !self.reading.contains_key(&pod.namespace) {
                new.entry(pod.namespace.clone())
                    .or_default()
                    .insert(pod.uid.clone());
            }
        }
        let namespaces = new.keys().cloned().collect();
        self.reading.append(&mut new);
        namespaces
    }

    /// Compares a direct read of a namespace (`None` if it failed) with the watch caches. Returns
    /// whether its pods are now confirmed. If not, the next [`Self::handle_pods`] requests another
    /// read.
    pub fn handle_read(
        &mut self,
        namespace: &str,
        read: Option<&Snapshot>,
        watched: &Snapshot,
    ) -> bool {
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
        LocalPod {
            uid: uid.to_owned(),
            namespace: "shop".to_owned(),
            started: false,
        }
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
        assert!(
            confirmations.handle_pods(&pods).is_empty() && confirmations.confirmed().contains("1")
        );
    }

    #[test]
    fn a_read_says_nothing_about_a_pod_that_came_after_it_began() {
        let (mut confirmations, pods) = (Confirmations::default(), [pod("early"), pod("late")]);
        confirmations.handle_pods(&pods[..1]);
        assert!(
            confirmations.handle_pods(&pods).is_empty(),
            "one read at a time"
        );
        confirmations.handle_read("shop", Some(&snapshot(&[])), &snapshot(&[]));
        assert_eq!(confirmations.handle_pods(&pods), ["shop"]);
        assert_eq!(confirmations.confirmed(), &["early".to_owned()].into());
    }

    #[test]
    fn a_pod_that_has_started_needs_no_read_and_one_that_is_gone_is_forgotten() {
        let mut confirmations = Confirmations::default();
        assert!(
            confirmations
                .handle_pods(&[LocalPod {
                    started: true,
                    ..pod("1")
                }])
                .is_empty()
        );
        assert!(confirmations.confirmed().contains("1"));
        confirmations.handle_pods(&[]);
        assert!(confirmations.confirmed().is_empty());
    }
}
