//! Checks services from pods and nodes, node ports, host ports, DNS and external connectivity.
//!
//! `manifest.rs` creates the services. `pods`, `sticky` (session affinity) and `headless` have a
//! backend on every node. `single` and `local` (`externalTrafficPolicy: Local`) are node ports with
//! one backend in all, and `empty` has none.

use std::net::{IpAddr, SocketAddr};

use super::{ONE_NODE, between, on_other_nodes, on_same_node, tcp, towards, udp};
use crate::action::Action;
use crate::check::{Attempt, Check, Expect};
use crate::cluster::{Cluster, TestPod};

pub(super) const OUTSIDE_FROM_HOSTS: &str = "outside-hosts";
const OUTSIDE_FROM_PODS: &str = "outside-pods";

/// The number of connections in a load-balancing check. With two backends, the probability that all
/// connections go to the same backend is 2^-39.
const MANY: u16 = 40;

const PROXY_ADVICE: &str = "\
    kube-proxy implements services: check that it runs on that node, and read its log. If direct \
    connections between pods fail too, fix those first.";

const NODE_PORT_ADVICE: &str = "\
    kube-proxy opens node ports on every node: check that it runs there, and that no firewall \
    between the nodes drops TCP 30000 to 32767.";

const HOST_PORT_ADVICE: &str = "\
    The router opens host ports if the conflist in /etc/cni/net.d gives weft-net the \
    'portMappings' capability, as 'weft cni install' does. Run 'weft doctor' on the node.";

const STALE_PORT_ADVICE: &str = "\
    The pod answers at its own address, so another DNAT rule may take the port. If the node has \
    had another network, run 'iptables -t nat -F CNI-HOSTPORT-DNAT' there and delete the pod, or \
    reboot the node.";

const DNS_ADVICE: &str = "\
    Check that the cluster DNS pods run ('kubectl -n kube-system get pods -l k8s-app=kube-dns'), \
    and read their logs. If services fail too, fix those first.";

const NO_ADDRESS: &str = "the service has no cluster IP";

pub(super) fn is_outside(name: &str) -> bool {
    [OUTSIDE_FROM_HOSTS, OUTSIDE_FROM_PODS].contains(&name)
}

pub(super) fn checks(cluster: &Cluster) -> Vec<Check> {
    [
        from_pods(cluster),
        from_hosts(cluster),
        node_ports(cluster),
        vec![workload_ports(cluster)],
        names(cluster),
        outside(cluster),
    ]
    .concat()
}

/// Builds one attempt to reach `service` from each pod in `from`. Returns no attempts if the
/// service has no cluster IP.
fn reach(
    cluster: &Cluster,
    service: &str,
    from: &[TestPod],
    attempt: impl Fn(&TestPod, SocketAddr) -> (Action, Expect),
) -> Vec<Attempt> {
    let Some(to) = cluster.service(service) else {
        return Vec::new();
    };
    let one = |from: &TestPod| {
        let (action, expect) = attempt(from, to);
        towards(from, &format!("service '{service}'"), action, expect)
    };
    from.iter().map(one).collect()
}

/// Builds one attempt from each pod in `from` to connect to `to`, which the report calls `what`.
fn connect(from: &[TestPod], what: &str, to: Option<SocketAddr>) -> Vec<Attempt> {
    let Some(to) = to else { return Vec::new() };
    from.iter()
        .map(|from| towards(from, what, Action::Connect { to }, Expect::Done))
        .collect()
}

/// Expects a response from the only backend of the services `single` and `local`.
fn answer_of_single(cluster: &Cluster) -> Expect {
    Expect::Answer(cluster.single.as_ref().map(|pod| pod.name.clone()))
}

/// Returns the pods in `pods` that are not on the same node as the backend of the service `single`.
fn elsewhere(cluster: &Cluster, pods: &[TestPod]) -> Vec<TestPod> {
    let node = cluster.single.as_ref().map(|pod| &pod.node);
    pods.iter()
        .filter(|pod| node.is_some_and(|node| *node != pod.node))
        .cloned()
        .collect()
}

fn from_pods(cluster: &Cluster) -> Vec<Check> {
    let pods = &cluster.pods;
    let any = Expect::Answer(None);
    let many = |to| Action::Many { to, times: MANY };
    vec![
        Check {
            name: "service-tcp",
            description: "pods reach a service by TCP",
            advice: PROXY_ADVICE,
            attempts: reach(cluster, "pods", pods, |_, to| (tcp(to), any.clone())),
            skip_reason: NO_ADDRESS,
        },
        Check {
            name: "service-udp",
            description: "pods reach a service by UDP",
            advice: PROXY_ADVICE,
            attempts: reach(cluster, "pods", pods, |_, to| (udp(to), any.clone())),
            skip_reason: NO_ADDRESS,
        },
        Check {
            name: "service-spread",
            description: "a service spreads connections over its pods",
            advice: PROXY_ADVICE,
            attempts: reach(cluster, "pods", pods, |_, to| {
                (many(to), Expect::Pods(pods.len().min(2), pods.len()))
            }),
            skip_reason: NO_ADDRESS,
        },
        Check {
            name: "service-affinity",
            description: "with session affinity, one pod answers",
            advice: PROXY_ADVICE,
            attempts: reach(cluster, "sticky", pods, |_, to| {
                (many(to), Expect::Pods(1, 1))
            }),
            skip_reason: NO_ADDRESS,
        },
        Check {
            name: "service-one-pod",
            description: "a service with one pod works on all nodes",
            advice: PROXY_ADVICE,
            attempts: reach(cluster, "single", pods, |_, to| {
                (tcp(to), answer_of_single(cluster))
            }),
            skip_reason: NO_ADDRESS,
        },
        Check {
            name: "service-itself",
            description: "a pod reaches itself through its service",
            advice: PROXY_ADVICE,
            attempts: reach(cluster, "single", cluster.single.as_slice(), |_, to| {
                (tcp(to), answer_of_single(cluster))
            }),
            skip_reason: NO_ADDRESS,
        },
        Check {
            name: "service-source-kept",
            description: "a service keeps the client's source IP",
            advice: "kube-proxy masquerades pod traffic, which hides the client from policies. \
                     Check its settings 'masqueradeAll' and 'clusterCIDR'; if set, the latter must \
                     cover the pod range.",
            attempts: reach(cluster, "single", pods, |from, to| {
                (tcp(to), Expect::SourceIn(from.addresses.clone()))
            }),
            skip_reason: NO_ADDRESS,
        },
        Check {
            name: "service-refused",
            description: "a service without pods refuses at once",
            advice: "kube-proxy rejects these connections with a rule in the FORWARD chain. An \
                     earlier rule accepts the packets, so clients time out instead: see 'iptables \
                     -S FORWARD' on that node.",
            attempts: reach(cluster, "empty", pods, |_, to| (tcp(to), Expect::Refused)),
            skip_reason: NO_ADDRESS,
        },
        Check {
            name: "service-api-server",
            description: "pods reach the API server",
            advice: PROXY_ADVICE,
            attempts: connect(pods, "API server", cluster.api_server),
            skip_reason: "the service 'kubernetes' was not found",
        },
    ]
}

fn from_hosts(cluster: &Cluster) -> Vec<Check> {
    let hosts = &cluster.hosts;
    let any = Expect::Answer(None);
    let remote = elsewhere(cluster, hosts);
    vec![
        Check {
            name: "host-service-tcp",
            description: "nodes reach a service by TCP",
            advice: PROXY_ADVICE,
            attempts: reach(cluster, "pods", hosts, |_, to| (tcp(to), any.clone())),
            skip_reason: NO_ADDRESS,
        },
        Check {
            name: "host-service-udp",
            description: "nodes reach a service by UDP",
            advice: PROXY_ADVICE,
            attempts: reach(cluster, "pods", hosts, |_, to| (udp(to), any.clone())),
            skip_reason: NO_ADDRESS,
        },
        Check {
            name: "host-service-one-pod",
            description: "nodes reach a service with one pod",
            advice: PROXY_ADVICE,
            attempts: reach(cluster, "single", hosts, |_, to| {
                (tcp(to), answer_of_single(cluster))
            }),
            skip_reason: NO_ADDRESS,
        },
        Check {
            name: "host-service-source",
            description: "replies to nodes stay on the overlay",
            advice: "The pod sees the node's underlay address, so its replies bypass the overlay: \
                     they are unencrypted, and dropped where rp_filter is 1. Run 'weft doctor' in \
                     the router pod to check its firewall rules.",
            attempts: reach(cluster, "single", &remote, |from, to| {
                let underlay = Vec::from_iter(from.node_address);
                (tcp(to), Expect::SourceNotIn(underlay))
            }),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "host-service-refused",
            description: "a service without pods refuses nodes",
            advice: PROXY_ADVICE,
            attempts: reach(cluster, "empty", hosts, |_, to| (tcp(to), Expect::Refused)),
            skip_reason: NO_ADDRESS,
        },
    ]
}

/// Builds attempts from each pod in `from` to `port` on each node in `hosts`, including the pod's
/// own node.
fn ports(
    from: &[TestPod],
    hosts: &[TestPod],
    port: Option<u16>,
    attempt: impl Fn(&TestPod, &TestPod, SocketAddr) -> (Action, Expect),
) -> Vec<Attempt> {
    let Some(port) = port else { return Vec::new() };
    let pairs = [on_other_nodes(from, hosts), on_same_node(from, hosts)].concat();
    let mut attempts = Vec::new();
    for (client, host) in pairs {
        let address = host.node_address.unwrap_or(host.address());
        let (action, expect) = attempt(client, host, SocketAddr::new(address, port));
        attempts.push(between(client, host, action, expect));
    }
    attempts
}

fn node_ports(cluster: &Cluster) -> Vec<Check> {
    let Cluster { pods, hosts, .. } = cluster;
    let tcp_port = cluster.node_port("single", "TCP");
    let udp_port = cluster.node_port("single", "UDP");
    let local_port = cluster.node_port("local", "TCP");
    // The pods' `hostPort` is one above the port of the servers on the host network.
    let host_port = Some(cluster.host_port + 1);

    let backend_node = cluster.single.as_ref().map(|pod| &pod.node);
    let (with_backend, without_backend): (Vec<_>, Vec<_>) = hosts
        .iter()
        .cloned()
        .partition(|host| Some(&host.node) == backend_node);
    let answer_of_pod_on = |host: &TestPod| {
        let pod = pods.iter().find(|pod| pod.node == host.node);
        Expect::Answer(pod.map(|pod| pod.name.clone()))
    };

    vec![
        Check {
            name: "node-port-pods",
            description: "pods reach a NodePort on every node",
            advice: NODE_PORT_ADVICE,
            attempts: ports(pods, hosts, tcp_port, |_, _, to| {
                (tcp(to), answer_of_single(cluster))
            }),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "node-port-hosts",
            description: "nodes reach a NodePort on every node",
            advice: NODE_PORT_ADVICE,
            attempts: ports(hosts, hosts, tcp_port, |_, _, to| {
                (tcp(to), answer_of_single(cluster))
            }),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "node-port-udp",
            description: "nodes reach a UDP NodePort on every node",
            advice: NODE_PORT_ADVICE,
            attempts: ports(hosts, hosts, udp_port, |_, _, to| {
                (udp(to), answer_of_single(cluster))
            }),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "local-port-source",
            description: "traffic policy Local keeps the source IP",
            advice: NODE_PORT_ADVICE,
            attempts: ports(
                &without_backend,
                &with_backend,
                local_port,
                |from, _, to| (tcp(to), Expect::SourceIn(Vec::from_iter(from.node_address))),
            ),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "local-port-elsewhere",
            description: "policy Local drops on nodes without a pod",
            advice: PROXY_ADVICE,
            attempts: ports(&with_backend, &without_backend, local_port, |_, _, to| {
                (tcp(to), Expect::NoAnswer)
            }),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "host-port-pods",
            description: "pods reach a hostPort on every node",
            advice: HOST_PORT_ADVICE,
            attempts: ports(pods, hosts, host_port, |_, host, to| {
                (tcp(to), answer_of_pod_on(host))
            }),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "host-port-hosts",
            description: "nodes reach a hostPort on every node",
            advice: HOST_PORT_ADVICE,
            attempts: ports(hosts, hosts, host_port, |_, host, to| {
                (tcp(to), answer_of_pod_on(host))
            }),
            skip_reason: ONE_NODE,
        },
    ]
}

/// Tries the host ports that the cluster's own pods use. A former network may have left rules for
/// just those.
fn workload_ports(cluster: &Cluster) -> Check {
    let mut attempts = Vec::new();
    for host in &cluster.hosts {
        for mapping in cluster.mappings.iter().filter(|one| one.node == host.node) {
            let attempt = |to, expect| towards(host, &mapping.pod, Action::Connect { to }, expect);
            // A pod need not listen on every port that it declares.
            attempts.push(attempt(mapping.in_pod, Expect::Precondition));
            attempts.push(attempt(mapping.on_node, Expect::Done));
        }
    }
    Check {
        name: "host-port-workloads",
        description: "the TCP hostPorts of all pods answer",
        advice: STALE_PORT_ADVICE,
        attempts,
        skip_reason: "no pod has a TCP hostPort",
    }
}

/// Builds one attempt to resolve `name` from each pod in `from`.
fn resolve(from: &[TestPod], name: &str, expected: &[IpAddr]) -> Vec<Attempt> {
    let action = Action::Resolve {
        name: name.to_owned(),
    };
    let expect = Expect::Addresses(expected.to_vec());
    from.iter()
        .map(|from| towards(from, "cluster DNS", action.clone(), expect.clone()))
        .collect()
}

fn names(cluster: &Cluster) -> Vec<Check> {
    let Cluster { pods, hosts, .. } = cluster;
    let check = |name, description, attempts| Check {
        name,
        description,
        advice: DNS_ADVICE,
        attempts: if cluster.has_dns {
            attempts
        } else {
            Vec::new()
        },
        skip_reason: "the cluster has no service 'kube-dns'",
    };
    let cluster_ip = |service| cluster.service(service).map(|to| to.ip());
    let api_server = cluster.api_server.map(|to| to.ip());
    let pod_addresses: Vec<IpAddr> = pods.iter().map(TestPod::address).collect();
    let full_name = format!("single.{}.svc", cluster.namespace);

    vec![
        check(
            "dns-short-name",
            "pods resolve a service's short name",
            resolve(pods, "pods", cluster_ip("pods").as_slice()),
        ),
        check(
            "dns-full-name",
            "pods resolve a service's full name",
            resolve(pods, &full_name, cluster_ip("single").as_slice()),
        ),
        check(
            "dns-headless",
            "a headless service resolves to all its pods",
            resolve(pods, "headless", &pod_addresses),
        ),
        check(
            "dns-api-server",
            "pods resolve the API server's name",
            resolve(pods, "kubernetes.default", api_server.as_slice()),
        ),
        check(
            "dns-hosts",
            "nodes reach the cluster DNS",
            resolve(hosts, "kubernetes.default.svc", api_server.as_slice()),
        ),
    ]
}

fn outside(cluster: &Cluster) -> Vec<Check> {
    let skip_reason = "disabled (--outside none)";
    vec![
        Check {
            name: OUTSIDE_FROM_HOSTS,
            description: "nodes reach external networks",
            advice: "Check that node's default route and firewall.",
            attempts: connect(&cluster.hosts, "external target", cluster.outside),
            skip_reason,
        },
        Check {
            name: OUTSIDE_FROM_PODS,
            description: "pods reach external networks",
            advice: "The node must forward and masquerade pod traffic. Run 'weft doctor' in its \
                     router pod to check the firewall rules; 'sysctl net.ipv4.ip_forward' must be \
                     1.",
            attempts: connect(&cluster.pods, "external target", cluster.outside),
            skip_reason,
        },
    ]
}
