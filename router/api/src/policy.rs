//! Network policies: the updates that `weft-kube` sends, and the output of `weft policy`.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_policy::{Node, PodChanges, Policies};

/// The policies that `weft-kube` sends. Policies in the format of a later version decode as
/// `Unreadable` instead of failing the request, so that the router can report them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum SentPolicies {
    /// This version knows every field and every value.
    Readable(Box<Policies>),
    /// Any other JSON.
    Unreadable(serde_json::Value),
}

impl From<Policies> for SentPolicies {
    fn from(policies: Policies) -> Self {
        Self::Readable(Box::new(policies))
    }
}

/// A change of the Kubernetes network policies, or of the pods that they select.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyUpdate {
    /// The revision that the update builds on. A router that has another one refuses it with
    /// [`NotNow`](crate::ErrorCode::NotNow). `None` if the update replaces everything.
    pub since: Option<u64>,
    /// The revision after the update.
    pub revision: u64,
    /// The policies; `None` if they are unchanged. Their endpoints are the local pods, the nodes
    /// and the [identities](weft_policy::Identity) of all other pods.
    pub policies: Option<SentPolicies>,
    /// The Kubernetes nodes that go with `policies`, each with its router. Only the router of a
    /// node can announce the addresses of its pods.
    pub nodes: Vec<Node>,
    /// The changes to the pods on other nodes.
    pub pods: PodChanges,
    /// The UIDs of all local pods that may start. A pod is listed once the router has every policy
    /// that was created before the pod.
    pub confirmed: BTreeSet<String>,
}

/// A network policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyView {
    /// The name: `NAMESPACE/NAME`, or only `NAME` in the namespace `default` outside Kubernetes.
    pub name: String,
    /// The policy's selector, as text.
    pub selects: String,
    /// The selected containers on this host.
    pub here: Vec<String>,
    /// The selected containers on other hosts.
    #[serde(default)]
    pub elsewhere: Vec<String>,
    /// The ingress rules as text; `None` if the policy does not restrict ingress.
    pub ingress: Option<Vec<String>>,
    /// The egress rules as text; `None` if the policy does not restrict egress.
    pub egress: Option<Vec<String>>,
}

/// The result of `weft policy test`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyVerdict {
    /// Whether the connection is allowed.
    pub allowed: bool,
    /// The policies that deny the connection, or a message saying that no policy denies it.
    pub reason: String,
    /// The hosts that would have to enforce the verdict, but have other policies. Unless this is
    /// empty, the connection may fare differently.
    #[serde(default)]
    pub lagging: Vec<String>,
}

/// How far the network policies are in force.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyStatus {
    /// The hash of this router's policies from `weft policy apply`, as 16 hex digits; `None` while
    /// it does not know them.
    pub hash: Option<String>,
    /// The nicknames of the hosts whose kernels do not enforce them.
    pub lagging: Vec<String>,
    /// The containers of this host whose traffic is dropped until their policies are known.
    pub closed: Vec<String>,
}

/// A connection that was denied by policy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DeniedConnection {
    /// When the router noticed the drop, in RFC 3339 format. Accurate to within one second.
    pub time: String,
    /// The source: a container name or an address.
    pub from: String,
    /// The destination: a container name or an address.
    pub to: String,
    /// The destination port in the syntax of `weft policy test`: `80`, `53/udp` or `icmp`.
    pub port: String,
    /// The source port; 0 for a protocol without ports.
    pub from_port: u16,
    /// The policy that denied the connection. If it was denied by default, all policies that could
    /// have allowed it.
    pub policy: String,
    /// `ingress` or `egress`.
    pub direction: String,
    /// The nickname of the host that dropped the connection.
    pub host: String,
}
