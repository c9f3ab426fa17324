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

/// The network of a test pod.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Network {
    Pod,
    Host,
}

impl Plan {
    /// Returns all objects as one `List` for `kubectl create`.
    pub(crate) fn objects(&self) -> Value {
        // Tolerate all taints, so that nodes that accept no ordinary pods are tested too.
        let all_taints = json!([{"operator": "Exists"}]);
        let mut with_host_port = self.pod_spec(Network::Pod, &all_taints);
        with_host_port["containers"][0]["ports"] = json!([
            {"containerPort": PORT, "hostPort": self.host_port + 1, "protocol": "TCP"},
        ]);
        let local = json!({"type": "NodePort", "externalTrafficPolicy": "Local"});

        let items = [
            self.namespace_object(),
            // In a new namespace the `default` account appears only after a delay, and the API
            // server rejects pods whose account does not exist.
            self.object("v1", "ServiceAccount", "test", json!({})),
            self.daemon_set("pods", &with_host_port),
            self.daemon_set("hosts", &self.pod_spec(Network::Host, &all_taints)),
            self.single_pod(),
            self.service("pods", "pods", json!({})),
            self.service("headless", "pods", json!({"clusterIP": "None"})),
            self.service("sticky", "pods", json!({"sessionAffinity": "ClientIP"})),
            self.service("single", "single", json!({"type": "NodePort"})),
            self.service("local", "single", local),
            self.service("empty", "nobody", json!({})),
        ];
        json!({"apiVersion": "v1", "kind": "List", "items": items})
    }

    fn namespace_object(&self) -> Value {
        let labels = json!({
            "app.kubernetes.io/managed-by": "weft-connectivity-test",
            // The test pods that use the host network need this Pod Security level.
            "pod-security.kubernetes.io/enforce": "privileged",
        });
        json!({
            "apiVersion": "v1",
            "kind": "Namespace",
            "metadata": {"name": self.namespace, "labels": labels},
        })
    }

    /// The only backend of the services `single` and `local`.
    fn single_pod(&self) -> Value {
        let tolerations = json!([
            {"key": "node-role.kubernetes.io/master", "operator": "Exists"},
            {"key": "node-role.kubernetes.io/control-plane", "operator": "Exists"},
        ]);
        let spec = self.pod_spec(Network::Pod, &tolerations);
        let mut pod = self.object("v1", "Pod", "single", json!({"spec": spec}));
        pod["metadata"]["labels"] = json!({"weft-test": "single"});
        pod
    }

    /// Completes `rest` to an object in the test namespace.
    fn object(&self, version: &str, kind: &str, name: &str, mut rest: Value) -> Value {
        rest["apiVersion"] = version.into();
        rest["kind"] = kind.into();
        rest["metadata"] = json!({"name": name, "namespace": self.namespace});
        rest
    }

    fn daemon_set(&self, name: &str, pod: &Value) -> Value {
        let template = json!({"metadata": {"labels": {"weft-test": name}}, "spec": pod});
        let spec = json!({"selector": {"matchLabels": {"weft-test": name}}, "template": template});
        self.object("apps/v1", "DaemonSet", name, json!({"spec": spec}))
    }

    fn pod_spec(&self, network: Network, tolerations: &Value) -> Value {
        let host = network == Network::Host;
        let port = if host { self.host_port } else { PORT };
        let container = json!({
            "name": "test", "image": self.image, "imagePullPolicy": "IfNotPresent",
            "command": ["weft", "connectivity-test", "serve", port.to_string()],
            "env": [{"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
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

    /// A service for the pods whose label `weft-test` has the value `pods`.
    fn service(&self, name: &str, pods: &str, mut spec: Value) -> Value {
        spec["selector"] = json!({"weft-test": pods});
        spec["ports"] = json!([
            {"name": "tcp", "protocol": "TCP", "port": SERVICE_PORT, "targetPort": PORT},
            {"name": "udp", "protocol": "UDP", "port": SERVICE_PORT, "targetPort": PORT},
        ]);
        self.object("v1", "Service", name, json!({"spec": spec}))
    }
}
