//! Checks services from pods and nodes, node ports, host ports, DNS and external connectivity.

use std::net::SocketAddr;

use super::{between, on_other_nodes, on_same_node, tcp, towards, udp};
use crate::action::Action;
use crate::check::{Attempt, Check, Expect};
use crate::cluster::{Cluster, TestPod};

pub(super) const OUTSIDE_FROM_HOSTS: &str = "outside-hosts";
const OUTSIDE_FROM_PODS: &str = "outside-pods";

/// The number of connections in a load-balancing check. With two backends, the probability that all
/// connections go to the same backend is 2^-39.
const MANY: u16 = 40;

const PROXY: &str = "kube-proxy implements services: check that it runs on that node, and read its \
                     log. If direct connections between pods fail too, fix those first.";

const PORTS: &str = "kube-proxy opens node ports on every node: check that it runs there, and that \
                     no firewall between the nodes drops TCP 30000 to 32767.";

const HOST_PORTS: &str = "The router opens host ports if the conflist in /etc/cni/net.d gives \
                          weft-net the 'portMappings' capability, as 'weft cni install' does. Run \
                          'weft doctor' on the node.";

const NAMES: &str = "Check that the cluster DNS pods run ('kubectl -n kube-system get pods -l \
                     k8s-app=kube-dns'), and read their logs. If services fail too, fix those \
                     first.";

const NO_ADDRESS: &str = "the service has no cluster IP";

pub(super) fn is_outside(name: &str) -> bool {
    [OUTSIDE_FROM_HOSTS, OUTSIDE_FROM_PODS].contains(&name)
}

pub(super) fn checks(cluster: &Cluster) -> Vec<Check> {
    [
        from_pods(cluster),
        from_hosts(cluster),
        node_ports(cluster),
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

/// The pod that is the only backend of the services `single` and `local`.
fn single(cluster: &Cluster) -> Vec<TestPod> {
    cluster.single.clone().into_iter().collect()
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
    let only = || Expect::Answer(cluster.single.as_ref().map(|pod| pod.name.clone()));
    let many = |to| Action::Many { to, times: MANY };
    let check = |name, description, attempts| Check {
        name,
        description,
        advice: PROXY,
        attempts,
        skip_reason: NO_ADDRESS,
    };
    let api = cluster.api_server.map(|to| {
        let one =
            |from: &TestPod| towards(from, "API server", Action::Connect { to }, Expect::Done);
        pods.iter().map(one).collect()
    });
    vec![
        check(
            "service-tcp",
            "pods reach a service by TCP",
            reach(cluster, "pods", pods, |_, to| (tcp(to), any.clone())),
        ),
        check(
            "service-udp",
            "pods reach a service by UDP",
            reach(cluster, "pods", pods, |_, to| (udp(to), any.clone())),
        ),
        check(
            "service-spread",
            "a service spreads connections over its pods",
            reach(cluster, "pods", pods, |_, to| {
                (many(to), Expect::Pods(pods.len().min(2), pods.len()))
            }),
        ),
        check(
            "service-affinity",
            "with session affinity, one pod answers",
            reach(cluster, "sticky", pods, |_, to| {
                (many(to), Expect::Pods(1, 1))
            }),
        ),
        check(
            "service-one-pod",
            "a service with one pod works on all nodes",
            reach(cluster, "single", pods, |_, to| (tcp(to), only())),
        ),
        check(
            "service-itself",
            "a pod reaches itself through its service",
            reach(cluster, "single", &single(cluster), |_, to| {
                (tcp(to), only())
            }),
        ),
        Check {
            advice: "kube-proxy masquerades pod traffic, which hides the client from policies. \
                     Check its settings 'masqueradeAll' and 'clusterCIDR'; if set, the latter must \
                     cover the pod range.",
            ..check(
                "service-source-kept",
                "a service keeps the client's source IP",
                reach(cluster, "single", pods, |from, to| {
                    (tcp(to), Expect::SourceIn(from.addresses.clone()))
                }),
            )
        },
        Check {
            advice: "kube-proxy rejects these connections with a rule in the FORWARD chain. An \
                     earlier rule accepts the packets, so clients time out instead: see 'iptables \
                     -S FORWARD' on that node.",
            ..check(
                "service-refused",
                "a service without pods refuses at once",
                reach(cluster, "empty", pods, |_, to| (tcp(to), Expect::Refused)),
            )
        },
        Check {
            skip_reason: "the service 'kubernetes' was not found",
            ..check(
                "service-api-server",
                "pods reach the API server",
                api.unwrap_or_default(),
            )
        },
    ]
}

fn from_hosts(cluster: &Cluster) -> Vec<Check> {
    let hosts = &cluster.hosts;
    let any = Expect::Answer(None);
    let only = || Expect::Answer(cluster.single.as_ref().map(|pod| pod.name.clone()));
    let check = |name, description, attempts| Check {
        name,
        description,
        advice: PROXY,
        attempts,
        skip_reason: NO_ADDRESS,
    };
    let remote = elsewhere(cluster, hosts);
    vec![
        check(
            "host-service-tcp",
            "nodes reach a service by TCP",
            reach(cluster, "pods", hosts, |_, to| (tcp(to), any.clone())),
        ),
        check(
            "host-service-udp",
            "nodes reach a service by UDP",
            reach(cluster, "pods", hosts, |_, to| (udp(to), any.clone())),
        ),
        check(
            "host-service-one-pod",
            "nodes reach a service with one pod",
            reach(cluster, "single", hosts, |_, to| (tcp(to), only())),
        ),
        Check {
            advice: "The pod sees the node's underlay address, so its replies bypass the overlay: \
                     they are unencrypted, and dropped where rp_filter is 1. Run 'weft doctor' in \
                     the router pod to check its firewall rules.",
            skip_reason: "there is only one node",
            ..check(
                "host-service-source",
                "replies to nodes stay on the overlay",
                reach(cluster, "single", &remote, |from, to| {
                    (
                        tcp(to),
                        Expect::SourceNotIn(from.node_address.into_iter().collect()),
                    )
                }),
            )
        },
        check(
            "host-service-refused",
            "a service without pods refuses nodes",
            reach(cluster, "empty", hosts, |_, to| (tcp(to), Expect::Refused)),
        ),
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
    let one = |(from, to): (&TestPod, &TestPod)| {
        let (action, expect) = attempt(
            from,
            to,
            SocketAddr::new(to.node_address.unwrap_or(to.address()), port),
        );
        between(from, to, action, expect)
    };
    on_other_nodes(from, hosts)
        .into_iter()
        .chain(on_same_node(from, hosts))
        .map(one)
        .collect()
}

fn node_ports(cluster: &Cluster) -> Vec<Check> {
    let Cluster { pods, hosts, .. } = cluster;
    let [tcp_port, udp_port] = ["TCP", "UDP"].map(|protocol| cluster.node_port("single", protocol));
    let local = cluster.node_port("local", "TCP");
    let only = || Expect::Answer(cluster.single.as_ref().map(|pod| pod.name.clone()));
    let on = |node: &TestPod| {
        cluster
            .single
            .as_ref()
            .is_some_and(|pod| pod.node == node.node)
    };
    let (with, without): (Vec<TestPod>, Vec<TestPod>) = hosts.iter().cloned().partition(on);
    let host_port = Some(cluster.host_port + 1);
    let at = |host: &TestPod| {
        Expect::Answer(
            pods.iter()
                .find(|pod| pod.node == host.node)
                .map(|pod| pod.name.clone()),
        )
    };
    let check = |name, description, advice, attempts| Check {
        name,
        description,
        advice,
        attempts,
        skip_reason: "there is only one node",
    };
    vec![
        check(
            "node-port-pods",
            "pods reach a NodePort on every node",
            PORTS,
            ports(pods, hosts, tcp_port, |_, _, to| (tcp(to), only())),
        ),
        check(
            "node-port-hosts",
            "nodes reach a NodePort on every node",
            PORTS,
            ports(hosts, hosts, tcp_port, |_, _, to| (tcp(to), only())),
        ),
        check(
            "node-port-udp",
            "nodes reach a UDP NodePort on every node",
            PORTS,
            ports(hosts, hosts, udp_port, |_, _, to| (udp(to), only())),
        ),
        check(
            "local-port-source",
            "traffic policy Local keeps the source IP",
            PORTS,
            ports(&without, &with, local, |from, _, to| {
                (
                    tcp(to),
                    Expect::SourceIn(from.node_address.into_iter().collect()),
                )
            }),
        ),
        check(
            "local-port-elsewhere",
            "policy Local drops on nodes without a pod",
            PROXY,
            ports(&with, &without, local, |_, _, to| {
                (tcp(to), Expect::NoAnswer)
            }),
        ),
        check(
            "host-port-pods",
            "pods reach a hostPort on every node",
            HOST_PORTS,
            ports(pods, hosts, host_port, |_, host, to| (tcp(to), at(host))),
        ),
        check(
            "host-port-hosts",
            "nodes reach a hostPort on every node",
            HOST_PORTS,
            ports(hosts, hosts, host_port, |_, host, to| (tcp(to), at(host))),
        ),
    ]
}

fn names(cluster: &Cluster) -> Vec<Check> {
    let look_up =
        |name: &'static str, description, from: &[TestPod], asked: String, found: Vec<_>| {
            let one = |from: &TestPod| {
                towards(
                    from,
                    "cluster DNS",
                    Action::Resolve {
                        name: asked.clone(),
                    },
                    Expect::Addresses(found.clone()),
                )
            };
            let attempts = if cluster.has_dns {
                from.iter().map(one).collect()
            } else {
                Vec::new()
            };
            Check {
                name,
                description,
                advice: NAMES,
                attempts,
                skip_reason: "the cluster has no service 'kube-dns'",
            }
        };
    let service = |name| {
        cluster
            .service(name)
            .map(|to| to.ip())
            .into_iter()
            .collect::<Vec<_>>()
    };
    let api: Vec<_> = cluster.api_server.map(|to| to.ip()).into_iter().collect();
    let pods = cluster.pods.iter().map(TestPod::address).collect();
    let full = format!("single.{}.svc", cluster.namespace);
    vec![
        look_up(
            "dns-short-name",
            "pods resolve a service's short name",
            &cluster.pods,
            "pods".to_owned(),
            service("pods"),
        ),
        look_up(
            "dns-full-name",
            "pods resolve a service's full name",
            &cluster.pods,
            full,
            service("single"),
        ),
        look_up(
            "dns-headless",
            "a headless service resolves to all its pods",
            &cluster.pods,
            "headless".to_owned(),
            pods,
        ),
        look_up(
            "dns-api-server",
            "pods resolve the API server's name",
            &cluster.pods,
            "kubernetes.default".to_owned(),
            api.clone(),
        ),
        look_up(
            "dns-hosts",
            "nodes reach the cluster DNS",
            &cluster.hosts,
            "kubernetes.default.svc".to_owned(),
            api,
        ),
    ]
}

fn outside(cluster: &Cluster) -> Vec<Check> {
    let reach = |name, description, advice, from: &[TestPod]| {
        let one = |to| {
            from.iter()
                .map(move |from| {
                    towards(
                        from,
                        "external target",
                        Action::Connect { to },
                        Expect::Done,
                    )
                })
                .collect()
        };
        let attempts = cluster.outside.map(one).unwrap_or_default();
        Check {
            name,
            description,
            advice,
            attempts,
            skip_reason: "disabled (--outside none)",
        }
    };
    vec![
        reach(
            OUTSIDE_FROM_HOSTS,
            "nodes reach external networks",
            "Check that node's default route and firewall.",
            &cluster.hosts,
        ),
        reach(
            OUTSIDE_FROM_PODS,
            "pods reach external networks",
            "The node must forward and masquerade pod traffic. Run 'weft doctor' in its router pod \
             to check the firewall rules; 'sysctl net.ipv4.ip_forward' must be 1.",
            &cluster.pods,
        ),
    ]
}
