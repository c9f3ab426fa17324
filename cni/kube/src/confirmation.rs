//! Holds back new pods on this node until all network policies that apply to them are known.
//!
//! Pods and policies arrive on separate watches, and a watch that the API server rejects can lag by
//! minutes. A new pod may therefore be seen before its policy. So after seeing a pod, `weft-kube`
//! reads the pod's namespace and policies directly from the API server. The pod is *confirmed* once
//! the watch caches match that read, and only then does the router attach it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weft_policy::{Labels, Object};

/// How long direct reads may differ from the watch caches in the same way. Watches lag less.
const DISAGREEMENT_LIMIT: Duration = Duration::from_secs(10);
/// The least time between two new lists for that reason. It spares a server that is overloaded.
const RELIST_INTERVAL: Duration = Duration::from_secs(60);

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

/// Finds watch caches that have lost a change for good, as when a restored etcd has passed their
/// version before this node could ask for it.
#[derive(Debug, Default)]
pub struct Disagreements {
    /// For each namespace, since when the server and the caches have had these two snapshots.
    open: BTreeMap<String, (Instant, [Snapshot; 2])>,
    relisted: Option<Instant>,
}

impl Disagreements {
    /// Compares a direct read of a namespace with the caches. Returns whether they must list again.
    pub fn handle_read(
        &mut self,
        namespace: &str,
        read: Snapshot,
        watched: Snapshot,
        now: Instant,
    ) -> bool {
        // A namespace is read only while a pod waits.
        self.open
            .retain(|_, (since, _)| now < *since + RELIST_INTERVAL);
        let before = self.open.remove(namespace);
        if read == watched {
            return false;
        }
        let pair = [read, watched];
        let since = before
            .filter(|(_, known)| *known == pair)
            .map_or(now, |(since, _)| since);
        self.open.insert(namespace.to_owned(), (since, pair));

        let has_rested = self.relisted.is_none_or(|at| at + RELIST_INTERVAL <= now);
        let is_due = has_rested && since + DISAGREEMENT_LIMIT <= now;
        if is_due {
            self.relisted = Some(now);
        }
        is_due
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
    fn only_a_lasting_disagreement_lists_again_and_at_most_once_a_minute() {
        #[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
        let start = Instant::now();
        let relists = |read: fn(u64) -> String| {
            let mut disagreements = Disagreements::default();
            let is_due = |second: &u64| {
                let now = start + Duration::from_secs(*second);
                let read = snapshot(&[&read(*second)]);
                disagreements.handle_read("shop", read, snapshot(&["a"]), now)
            };
            (0..100).step_by(2).filter(is_due).collect::<Vec<_>>()
        };
        assert_eq!(relists(|_| "b".to_owned()), [10, 70]);
        assert!(relists(|_| "a".to_owned()).is_empty());
        assert!(relists(|second| (second / 6).to_string()).is_empty());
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
