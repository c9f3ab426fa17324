//! Checks direct connectivity between pods and nodes, without services.
//!
//! Every node has one test pod on the pod network (`pods`), and one on the host network (`hosts`),
//! which stands for the node. One node has an extra pod (`single`) for the same-node checks.

use std::net::SocketAddr;

use super::{ONE_NODE, between, on_other_nodes, on_same_node, tcp, udp};
use crate::action::Action;
use crate::check::{Attempt, Check, Expect};
use crate::cluster::{Cluster, TestPod};

const MESH_ADVICE: &str = "\
    Run 'weft doctor' and 'weft status peers' in the router pods of both nodes. Usually a \
    firewall between them drops UDP 6783 or 6784, or a rule in a node's FORWARD chain drops pod \
    traffic.";

const LOCAL_ADVICE: &str = "\
    Look for rules that drop pod traffic on that node ('iptables -S FORWARD', 'nft list \
    ruleset'), and run 'weft doctor' in its router pod.";

const HOST_ADVICE: &str = "\
    The node must have an address on the bridge ('weft status' shows it as exposed) and must not \
    drop packets from or to the bridge 'weft'. Run 'weft doctor' in its router pod for details.";

const TO_HOST_ADVICE: &str = "\
    A firewall on that node may allow only some ports (see its INPUT chain). If that is intended, \
    ignore this failure.";

const IPV6_ADVICE: &str = "\
    IPv4 and IPv6 take the same path between nodes. If only IPv6 fails, check the nodes' IPv6 \
    rules ('ip6tables -S FORWARD') and 'sysctl net.ipv6.conf.all.forwarding'.";

const NO_IPV6: &str = "no two nodes have pods with IPv6 addresses";

pub(super) fn checks(cluster: &Cluster) -> Vec<Check> {
    [between_pods(cluster), with_hosts(cluster), ipv6(cluster)].concat()
}

/// Expects a response from `pod` and from no other pod.
fn answer(pod: &TestPod) -> Expect {
    Expect::Answer(Some(pod.name.clone()))
}

fn by_tcp(_from: &TestPod, to: &TestPod) -> (Action, Expect) {
    (tcp(to.server()), answer(to))
}

fn by_udp(_from: &TestPod, to: &TestPod) -> (Action, Expect) {
    (udp(to.server()), answer(to))
}

fn by_ping(_from: &TestPod, to: &TestPod) -> (Action, Expect) {
    (Action::Ping { to: to.address() }, Expect::Done)
}

/// Builds one attempt for each (client, server) pair, with the action and expectation that
/// `attempt` returns.
fn each(
    pairs: Vec<(&TestPod, &TestPod)>,
    attempt: impl Fn(&TestPod, &TestPod) -> (Action, Expect),
) -> Vec<Attempt> {
    let mut attempts = Vec::new();
    for (from, to) in pairs {
        let (action, expect) = attempt(from, to);
        attempts.push(between(from, to, action, expect));
    }
    attempts
}

fn between_pods(cluster: &Cluster) -> Vec<Check> {
    let here = || on_same_node(cluster.single.as_slice(), &cluster.pods);
    let remote = || on_other_nodes(&cluster.pods, &cluster.pods);
    let itself = || cluster.pods.iter().map(|pod| (pod, pod)).collect();
    let no_pair = "no node has two test pods";
    vec![
        Check {
            name: "pod-itself",
            description: "a pod reaches its own address",
            advice: LOCAL_ADVICE,
            attempts: each(itself(), by_tcp),
            skip_reason: "no test pod is running",
        },
        Check {
            name: "pod-same-node-tcp",
            description: "pods on one node reach each other by TCP",
            advice: LOCAL_ADVICE,
            attempts: each(here(), by_tcp),
            skip_reason: no_pair,
        },
        Check {
            name: "pod-same-node-udp",
            description: "pods on one node reach each other by UDP",
            advice: LOCAL_ADVICE,
            attempts: each(here(), by_udp),
            skip_reason: no_pair,
        },
        Check {
            name: "pod-same-node-ping",
            description: "pods on one node answer pings",
            advice: LOCAL_ADVICE,
            attempts: each(here(), by_ping),
            skip_reason: no_pair,
        },
        Check {
            name: "pod-other-node-tcp",
            description: "pods reach other nodes' pods by TCP",
            advice: MESH_ADVICE,
            attempts: each(remote(), by_tcp),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "pod-other-node-udp",
            description: "pods reach other nodes' pods by UDP",
            advice: MESH_ADVICE,
            attempts: each(remote(), by_udp),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "pod-other-node-ping",
            description: "pods of other nodes answer pings",
            advice: MESH_ADVICE,
            attempts: each(remote(), by_ping),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "pod-source-kept",
            description: "pod-to-pod traffic keeps its source IP",
            advice: "Traffic between pods is source-NATed, which breaks address-based policies. \
                     Look for MASQUERADE and SNAT rules that cover the pod range on both nodes \
                     ('iptables -t nat -S').",
            attempts: each(remote(), |from, to| {
                (tcp(to.server()), Expect::SourceIn(from.addresses.clone()))
            }),
            skip_reason: ONE_NODE,
        },
    ]
}

fn with_hosts(cluster: &Cluster) -> Vec<Check> {
    let Cluster { pods, hosts, .. } = cluster;
    let server = |host: &TestPod| cluster.host_server(host);
    vec![
        Check {
            name: "host-own-pod",
            description: "nodes reach their own pods",
            advice: HOST_ADVICE,
            attempts: each(on_same_node(hosts, pods), by_tcp),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "host-other-pod-tcp",
            description: "nodes reach other nodes' pods by TCP",
            advice: HOST_ADVICE,
            attempts: each(on_other_nodes(hosts, pods), by_tcp),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "host-other-pod-udp",
            description: "nodes reach other nodes' pods by UDP",
            advice: HOST_ADVICE,
            attempts: each(on_other_nodes(hosts, pods), by_udp),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "host-other-pod-ping",
            description: "pods answer pings of other nodes",
            advice: HOST_ADVICE,
            attempts: each(on_other_nodes(hosts, pods), by_ping),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "pod-own-host",
            description: "pods reach their own node",
            advice: TO_HOST_ADVICE,
            attempts: each(on_same_node(pods, hosts), |_, to| {
                (tcp(server(to)), answer(to))
            }),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "pod-other-host-tcp",
            description: "pods reach other nodes by TCP",
            advice: TO_HOST_ADVICE,
            attempts: each(on_other_nodes(pods, hosts), |_, to| {
                (tcp(server(to)), answer(to))
            }),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "pod-other-host-udp",
            description: "pods reach other nodes by UDP",
            advice: TO_HOST_ADVICE,
            attempts: each(on_other_nodes(pods, hosts), |_, to| {
                (udp(server(to)), answer(to))
            }),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "pod-source-hidden",
            description: "traffic leaving the overlay is masqueraded",
            advice: "Packets leave the pod network with a source address that external hosts \
                     cannot reply to. Run 'weft doctor' in that node's router pod to check its \
                     firewall rules.",
            attempts: each(on_other_nodes(pods, hosts), |from, to| {
                (tcp(server(to)), Expect::SourceNotIn(from.addresses.clone()))
            }),
            skip_reason: ONE_NODE,
        },
    ]
}

/// Builds attempts to the IPv6 addresses of the servers on other nodes.
fn over_ipv6(
    clients: &[TestPod],
    servers: &[TestPod],
    action: fn(SocketAddr) -> Action,
) -> Vec<Attempt> {
    let mut attempts = Vec::new();
    for (from, to) in on_other_nodes(clients, servers) {
        if let Some(address) = to.v6() {
            let server = SocketAddr::new(address, to.server().port());
            attempts.push(between(from, to, action(server), answer(to)));
        }
    }
    attempts
}

fn ipv6(cluster: &Cluster) -> Vec<Check> {
    let Cluster { pods, hosts, .. } = cluster;
    vec![
        Check {
            name: "ipv6-pods-tcp",
            description: "pods reach each other by TCP over IPv6",
            advice: IPV6_ADVICE,
            attempts: over_ipv6(pods, pods, tcp),
            skip_reason: NO_IPV6,
        },
        Check {
            name: "ipv6-pods-udp",
            description: "pods reach each other by UDP over IPv6",
            advice: IPV6_ADVICE,
            attempts: over_ipv6(pods, pods, udp),
            skip_reason: NO_IPV6,
        },
        Check {
            name: "ipv6-hosts",
            description: "nodes reach other nodes' pods over IPv6",
            advice: IPV6_ADVICE,
            attempts: over_ipv6(hosts, pods, tcp),
            skip_reason: NO_IPV6,
        },
    ]
}
