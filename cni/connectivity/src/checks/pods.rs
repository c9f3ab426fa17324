//! Checks direct connectivity between pods and nodes, without services.

use super::{between, on_other_nodes, on_same_node, tcp, udp};
use crate::action::Action;
use crate::check::{Attempt, Check, Expect};
use crate::cluster::{Cluster, TestPod};

const ONE_NODE: &str = "there is only one node";

const MESH: &str = "Run 'weft doctor' and 'weft status peers' in the router pods of both nodes. \
                    Usually a firewall between them drops UDP 6783 or 6784, or a rule in a node's \
                    FORWARD chain drops pod traffic.";

const LOCAL: &str = "Look for rules that drop pod traffic on that node ('iptables -S FORWARD', \
                     'nft list ruleset'), and run 'weft doctor' in its router pod.";

const HOST: &str = "The node must have an address on the bridge ('weft status' shows it as \
                    exposed) and must not drop packets from or to the bridge 'weft'. Run 'weft \
                    doctor' in its router pod for details.";

const TO_HOST: &str = "A firewall on that node may allow only some ports (see its INPUT chain). If \
                       that is intended, ignore this failure.";

pub(super) fn checks(cluster: &Cluster) -> Vec<Check> {
    [between_pods(cluster), with_hosts(cluster), ipv6(cluster)].concat()
}

/// Expects a response from `pod` and from no other pod.
fn answer(pod: &TestPod) -> Expect {
    Expect::Answer(Some(pod.name.clone()))
}

/// Builds one attempt for each (client, server) pair, with the action and expectation that
/// `attempt` returns.
fn each(
    pairs: Vec<(&TestPod, &TestPod)>,
    attempt: impl Fn(&TestPod, &TestPod) -> (Action, Expect),
) -> Vec<Attempt> {
    let one = |(from, to): (&TestPod, &TestPod)| {
        let (action, expect) = attempt(from, to);
        between(from, to, action, expect)
    };
    pairs.into_iter().map(one).collect()
}

fn between_pods(cluster: &Cluster) -> Vec<Check> {
    let single: Vec<TestPod> = cluster.single.clone().into_iter().collect();
    let here = || on_same_node(&single, &cluster.pods);
    let remote = || on_other_nodes(&cluster.pods, &cluster.pods);
    let itself = || cluster.pods.iter().map(|pod| (pod, pod)).collect();
    let check = |name, description, advice, attempts, skip_reason| Check {
        name,
        description,
        advice,
        attempts,
        skip_reason,
    };
    let no_pair = "no node has two test pods";
    vec![
        check(
            "pod-itself",
            "a pod reaches its own address",
            LOCAL,
            each(itself(), |_, to| (tcp(to.server()), answer(to))),
            "no test pod is running",
        ),
        check(
            "pod-same-node-tcp",
            "pods on one node reach each other by TCP",
            LOCAL,
            each(here(), |_, to| (tcp(to.server()), answer(to))),
            no_pair,
        ),
        check(
            "pod-same-node-udp",
            "pods on one node reach each other by UDP",
            LOCAL,
            each(here(), |_, to| (udp(to.server()), answer(to))),
            no_pair,
        ),
        check(
            "pod-same-node-ping",
            "pods on one node answer pings",
            LOCAL,
            each(here(), |_, to| {
                (Action::Ping { to: to.address() }, Expect::Done)
            }),
            no_pair,
        ),
        check(
            "pod-other-node-tcp",
            "pods reach other nodes' pods by TCP",
            MESH,
            each(remote(), |_, to| (tcp(to.server()), answer(to))),
            ONE_NODE,
        ),
        check(
            "pod-other-node-udp",
            "pods reach other nodes' pods by UDP",
            MESH,
            each(remote(), |_, to| (udp(to.server()), answer(to))),
            ONE_NODE,
        ),
        check(
            "pod-other-node-ping",
            "pods of other nodes answer pings",
            MESH,
            each(remote(), |_, to| {
                (Action::Ping { to: to.address() }, Expect::Done)
            }),
            ONE_NODE,
        ),
        check(
            "pod-source-kept",
            "pod-to-pod traffic keeps its source IP",
            "Traffic between pods is source-NATed, which breaks address-based policies. Look for \
             MASQUERADE and SNAT rules that cover the pod range on both nodes ('iptables -t nat \
             -S').",
            each(remote(), |from, to| {
                (tcp(to.server()), Expect::SourceIn(from.addresses.clone()))
            }),
            ONE_NODE,
        ),
    ]
}

fn with_hosts(cluster: &Cluster) -> Vec<Check> {
    let Cluster { pods, hosts, .. } = cluster;
    let server = |host: &TestPod| cluster.host_server(host);
    let check = |name, description, advice, attempts| Check {
        name,
        description,
        advice,
        attempts,
        skip_reason: ONE_NODE,
    };
    vec![
        check(
            "host-own-pod",
            "nodes reach their own pods",
            HOST,
            each(on_same_node(hosts, pods), |_, to| {
                (tcp(to.server()), answer(to))
            }),
        ),
        check(
            "host-other-pod-tcp",
            "nodes reach other nodes' pods by TCP",
            HOST,
            each(on_other_nodes(hosts, pods), |_, to| {
                (tcp(to.server()), answer(to))
            }),
        ),
        check(
            "host-other-pod-udp",
            "nodes reach other nodes' pods by UDP",
            HOST,
            each(on_other_nodes(hosts, pods), |_, to| {
                (udp(to.server()), answer(to))
            }),
        ),
        check(
            "host-other-pod-ping",
            "pods answer pings of other nodes",
            HOST,
            each(on_other_nodes(hosts, pods), |_, to| {
                (Action::Ping { to: to.address() }, Expect::Done)
            }),
        ),
        check(
            "pod-own-host",
            "pods reach their own node",
            TO_HOST,
            each(on_same_node(pods, hosts), |_, to| {
                (tcp(server(to)), answer(to))
            }),
        ),
        check(
            "pod-other-host-tcp",
            "pods reach other nodes by TCP",
            TO_HOST,
            each(on_other_nodes(pods, hosts), |_, to| {
                (tcp(server(to)), answer(to))
            }),
        ),
        check(
            "pod-other-host-udp",
            "pods reach other nodes by UDP",
            TO_HOST,
            each(on_other_nodes(pods, hosts), |_, to| {
                (udp(server(to)), answer(to))
            }),
        ),
        check(
            "pod-source-hidden",
            "traffic leaving the overlay is masqueraded",
            "Packets leave the pod network with a source address that external hosts cannot reply \
             to. Run 'weft doctor' in that node's router pod to check its firewall rules.",
            each(on_other_nodes(pods, hosts), |from, to| {
                (tcp(server(to)), Expect::SourceNotIn(from.addresses.clone()))
            }),
        ),
    ]
}

fn ipv6(cluster: &Cluster) -> Vec<Check> {
    let Cluster { pods, hosts, .. } = cluster;
    let servers = |from, action: &dyn Fn(std::net::SocketAddr) -> Action| {
        let pairs = on_other_nodes(from, pods)
            .into_iter()
            .filter_map(|(from, to)| {
                let to_v6 = std::net::SocketAddr::new(to.v6()?, to.server().port());
                Some(between(from, to, action(to_v6), answer(to)))
            });
        pairs.collect::<Vec<_>>()
    };
    let check = |name, description, attempts| Check {
        name,
        description,
        advice: "IPv4 and IPv6 take the same path between nodes. If only IPv6 fails, check the \
                 nodes' IPv6 rules ('ip6tables -S FORWARD') and 'sysctl \
                 net.ipv6.conf.all.forwarding'.",
        attempts,
        skip_reason: "no two nodes have pods with IPv6 addresses",
    };
    vec![
        check(
            "ipv6-pods-tcp",
            "pods reach each other by TCP over IPv6",
            servers(pods, &tcp),
        ),
        check(
            "ipv6-pods-udp",
            "pods reach each other by UDP over IPv6",
            servers(pods, &udp),
        ),
        check(
            "ipv6-hosts",
            "nodes reach other nodes' pods over IPv6",
            servers(hosts, &tcp),
        ),
    ]
}
