//! What runs in the cluster: a thousand applications in twenty groups. A larger cluster has more
//! replicas of each.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::{Value, json};

pub(crate) const APPS: u32 = 1000;
pub(crate) const GROUPS: u32 = 20;
/// The application that the policy of application 0 admits, and one that no policy mentions.
pub(crate) const CLIENT: u32 = GROUPS;
pub(crate) const UNSELECTED: u32 = APPS;
/// The UDP port that the policies open.
pub(crate) const PORT: u16 = 80;

/// One container of an application.
pub(crate) struct Replica {
    pub(crate) app: u32,
    pub(crate) name: String,
    /// The container ID, which is also the pod's UID.
    pub(crate) id: String,
}

impl Replica {
    pub(crate) fn new(app: u32) -> Self {
        static SERIAL: AtomicU32 = AtomicU32::new(0);
        let serial = SERIAL.fetch_add(1, Ordering::Relaxed);
        Self {
            app,
            name: format!("app{app}-5b8f67d4c9-{serial}"),
            id: format!("{serial:08x}").repeat(8),
        }
    }

    pub(crate) fn names(&self) -> Vec<String> {
        let group = group(self.app);
        vec![
            format!("app{}.{group}", self.app),
            format!("{}.{group}", self.name),
        ]
    }

    pub(crate) fn labels(&self) -> BTreeMap<String, String> {
        let app = format!("app{}", self.app);
        let labels = [
            ("app", &*app),
            ("app.kubernetes.io/name", &*app),
            ("app.kubernetes.io/component", "backend"),
            ("app.kubernetes.io/managed-by", "Helm"),
            ("pod-template-hash", "5b8f67d4c9"),
        ];
        labels
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into()
    }
}

/// The group of an application, which is its namespace under Kubernetes.
pub(crate) fn group(app: u32) -> String {
    format!("group{}", app % GROUPS)
}

/// The policy of an application, which admits the next application of its group.
pub(crate) fn policy(app: u32) -> Value {
    let selector = |app: u32| json!({"matchLabels": {"app": format!("app{}", app % APPS)}});
    let ports = json!([{"port": PORT, "protocol": "UDP"}]);
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"namespace": group(app), "name": format!("app{app}")},
        "spec": {
            "podSelector": selector(app),
            "ingress": [{"from": [{"podSelector": selector(app + GROUPS)}], "ports": ports}],
        },
    })
}
