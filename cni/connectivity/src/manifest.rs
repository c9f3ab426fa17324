//! The objects that the test creates: a namespace, two pods on every node, one extra pod, and their
//! services.

use serde_json::{Value, json};

/// The port of the test servers on the pod network.
pub(crate) const PORT: u16 = 8080;

/// The port of the services.
pub(crate) const SERVICE_PORT: u16 = 80;

/// The parameters of one run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// The namespace, unique to this run.
    pub(crate) namespace: String,
    /// The Weft image.
    pub(crate) image: String,
    /// The port of the test servers on the host network. The test pods on the pod network use the
    /// next port (`host_port + 1`) as their `hostPort`.
    pub(crate) host_port: u16,
}

impl Plan {
    /// Returns all objects as one `List` for `kubectl create`.
    pub(crate) fn objects(&self) -> Value {
        let mut items = vec![
            json!({
                "apiVersion": "v1", "kind": "Namespace",
                "metadata": {"name": self.namespace, "labels": {
                    "app.kubernetes.io/managed-by": "weft-connectivity-test",
                    // The test pods that use the host network need the `privileged` Pod Security
                    // level.
                    "pod-security.kubernetes.io/enforce": "privileged",
                }},
            }),
            // Create a service account: in a new namespace the `default` account appears only after
            // a delay, and the API server rejects pods whose account does not exist.
            self.object("v1", "ServiceAccount", "test", json!({})),
            self.on_every_node("pods", self.pod(PORT, false, &json!([{"operator": "Exists"}]))),
            // Tolerate all taints, so that nodes that accept no ordinary pods are tested too.
            self.on_every_node("hosts", self.pod(self.host_port, true, &json!([{"operator": "Exists"}]))),
            self.object("v1", "Pod", "single", json!({
                "metadata": {"name": "single", "namespace": self.namespace, "labels": {"weft-test": "single"}},
                "spec": self.pod(PORT, false, &json!([
                    {"key": "node-role.kubernetes.io/master", "operator": "Exists"},
                    {"key": "node-role.kubernetes.io/control-plane", "operator": "Exists"},
                ])),
            })),
        ];
        let services = [
            ("pods", "pods", json!({})),
            ("headless", "pods", json!({"clusterIP": "None"})),
            ("sticky", "pods", json!({"sessionAffinity": "ClientIP"})),
            ("single", "single", json!({"type": "NodePort"})),
            (
                "local",
                "single",
                json!({"type": "NodePort", "externalTrafficPolicy": "Local"}),
            ),
            ("empty", "nobody", json!({})),
        ];
        items.extend(
            services
                .into_iter()
                .map(|(name, pods, spec)| self.service(name, pods, spec)),
        );
        json!({"apiVersion": "v1", "kind": "List", "items": items})
    }

    fn object(&self, version: &str, kind: &str, name: &str, mut rest: Value) -> Value {
        rest["apiVersion"] = version.into();
        rest["kind"] = kind.into();
        if rest["metadata"].is_null() {
            rest["metadata"] = json!({"name": name, "namespace": self.namespace});
        }
        rest
    }

    fn on_every_node(&self, name: &str, mut pod: Value) -> Value {
        if name == "pods" {
            let port =
                json!({"containerPort": PORT, "hostPort": self.host_port + 1, "protocol": "TCP"});
            pod["containers"][0]["ports"] = json!([port]);
        }
        let template = json!({"metadata": {"labels": {"weft-test": name}}, "spec": pod});
        let spec = json!({"selector": {"matchLabels": {"weft-test": name}}, "template": template});
        self.object("apps/v1", "DaemonSet", name, json!({"spec": spec}))
    }

    fn pod(&self, port: u16, host: bool, tolerations: &Value) -> Value {
        let named = |name: &str, field: &str| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": field}}});
        let container = json!({
            "name": "test", "image": self.image, "imagePullPolicy": "IfNotPresent",
            "command": ["weft", "connectivity-test", "serve", port.to_string()],
            "env": [named("POD", "metadata.name")],
            "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}},
            "terminationMessagePolicy": "FallbackToLogsOnError",
        });
        json!({
            "hostNetwork": host,
            "dnsPolicy": if host { "ClusterFirstWithHostNet" } else { "ClusterFirst" },
            "serviceAccountName": "test",
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "terminationGracePeriodSeconds": 0,
            "nodeSelector": {"kubernetes.io/os": "linux"},
            "tolerations": tolerations,
            "containers": [container],
        })
    }

    fn service(&self, name: &str, pods: &str, mut spec: Value) -> Value {
        let port = |protocol: &str| json!({"name": protocol.to_lowercase(), "protocol": protocol, "port": SERVICE_PORT, "targetPort": PORT});
        spec["selector"] = json!({"weft-test": pods});
        spec["ports"] = json!([port("TCP"), port("UDP")]);
        self.object("v1", "Service", name, json!({"spec": spec}))
    }
}
