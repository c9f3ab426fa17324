//! Reports what a cluster asks of its network, but does not get from Weft.

use serde_json::Value;
use weft_api::{Code, Problem};

/// The annotations with which a pod asks for a bandwidth limit.
pub const BANDWIDTH_ANNOTATIONS: [&str; 2] = [
    "kubernetes.io/ingress-bandwidth",
    "kubernetes.io/egress-bandwidth",
];

/// Reports the `pods` with a bandwidth annotation, unless a plugin of the node's CNI
/// `configuration` takes their limits.
pub fn bandwidth(pods: &[String], configuration: &str) -> Option<Problem> {
    let first = pods.first()?;
    let configuration: Value = serde_json::from_str(configuration).ok()?;
    let mut plugins = configuration["plugins"].as_array()?.iter();
    if plugins.any(|plugin| plugin["capabilities"]["bandwidth"] == true) {
        return None;
    }
    let pods = match pods.len() - 1 {
        0 => first.clone(),
        more => format!("{first} and {more} more"),
    };
    Some(Problem::warning(
        Code::KubernetesUnsupported,
        "bandwidth",
        format!("no bandwidth limit is in force for {pods}: this node lacks the CNI plugin"),
        "install the plugin `bandwidth` of containernetworking/plugins in each CNI directory of \
         the node, restart Weft's DaemonSet, and recreate these pods",
    ))
}

/// Reports a policy of a `kind` that `ClusterNetworkPolicy` has replaced.
pub fn admin_policy(kind: &str, name: &str) -> Problem {
    Problem::error(
        Code::KubernetesUnsupported,
        kind,
        format!("Weft enforces no {kind}, such as {name}, so what it denies is allowed"),
        "rewrite each as a ClusterNetworkPolicy, which has replaced that kind, and delete it",
    )
}

/// Reports a dual-stack cluster whose pods lack IPv6. `prefix` would suit it.
pub fn missing_ipv6(prefix: &str) -> Problem {
    Problem::warning(
        Code::KubernetesUnsupported,
        "IPv6",
        "the cluster is dual-stack, but its pods have only IPv4, so IPv6 services get no endpoints",
        format!(
            "set WEFT_IPV6_PREFIX={prefix} in the DaemonSet, and recreate the pods; or set it to \
             `none` to stay with IPv4"
        ),
    )
}

#[cfg(test)]
mod tests {
    use weft_testbed::assert_problem;

    use super::*;

    #[test]
    fn a_bandwidth_limit_is_reported_unless_a_plugin_takes_it() {
        let plain = r#"{"plugins": [{"type": "weft-net"}]}"#;
        let chained = r#"{"plugins": [{}, {"capabilities": {"bandwidth": true}}]}"#;
        let pods = ["a/b", "a/c"].map(str::to_owned);
        let problem = assert_problem(bandwidth(&pods, plain), Code::KubernetesUnsupported);
        assert!(problem.message.contains("a/b and 1 more"));
        assert_eq!(bandwidth(&pods, chained), None);
        assert_eq!(bandwidth(&[], plain), None);
    }
}
