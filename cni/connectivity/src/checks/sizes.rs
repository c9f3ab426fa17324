//! Checks the MTU, fragmentation, bulk transfers, many connections and multicast.

use std::net::{Ipv4Addr, SocketAddr};

use super::{ONE_NODE, between, neighbours, towards};
use crate::action::Action;
use crate::check::{Attempt, Check, Expect};
use crate::cluster::{Cluster, TestPod};
use crate::manifest::PORT;

/// The multicast group that the test servers join. It is administratively scoped (RFC 2365).
pub(crate) const GROUP: Ipv4Addr = Ipv4Addr::new(239, 87, 69, 70);

/// The size of a datagram that needs many IP fragments, in bytes.
const LARGE: u16 = 32_000;

/// The size of the bulk TCP transfer between two pods, in bytes each way.
const BULK_BYTES: u32 = 8 << 20;

/// The number of connections in the `tcp-many` check.
const MANY: u16 = 200;

/// The number of pods that send to the multicast group. More senders could hit the routers' rate
/// limit for flooded frames.
const SENDERS: usize = 3;

const MTU_ADVICE: &str = "\
    The underlay MTU between these nodes is smaller than the routers assume. Launch them with a \
    smaller --mtu (WEFT_MTU) or raise the underlay MTU, then restart the pods.";

const LOAD_ADVICE: &str = "\
    Small packets arrive, so check what depends on size or load: the MTU between the nodes, \
    dropped frames in 'weft status', and rules that limit connections.";

pub(super) fn checks(cluster: &Cluster) -> Vec<Check> {
    let Cluster { pods, hosts, .. } = cluster;
    let path_mtu = |to| Action::PathMtu { to };
    let large_datagram = |to| Action::Udp { to, size: LARGE };
    let bulk = |to| Action::Stream {
        to,
        bytes: BULK_BYTES,
    };
    let many = |to| Action::Many { to, times: MANY };
    vec![
        Check {
            name: "size-pods",
            description: "packets of the full MTU arrive at pods",
            advice: MTU_ADVICE,
            attempts: to_next_node(pods, pods, &Expect::FullSize, path_mtu),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "size-hosts",
            description: "full-MTU packets from nodes arrive at pods",
            advice: MTU_ADVICE,
            attempts: to_next_node(hosts, pods, &Expect::FullSize, path_mtu),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "size-limit",
            description: "the kernel rejects packets above the MTU",
            advice: "The pod's interface has a larger MTU than the overlay: delete the pod so that \
                     it is recreated.",
            attempts: to_next_node(pods, pods, &Expect::NothingLarger, path_mtu),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "udp-large",
            description: "datagrams of 32 kB arrive in fragments",
            advice: LOAD_ADVICE,
            attempts: to_next_node(pods, pods, &Expect::Answer(None), large_datagram),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "tcp-large",
            description: "8 MB arrive over TCP and come back",
            advice: LOAD_ADVICE,
            attempts: to_next_node(pods, pods, &Expect::Done, bulk),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "tcp-many",
            description: "200 connections in a row succeed",
            advice: LOAD_ADVICE,
            attempts: to_next_node(pods, pods, &Expect::Pods(1, 1), many),
            skip_reason: ONE_NODE,
        },
        Check {
            name: "multicast",
            description: "multicast reaches pods on all nodes",
            advice: "Weft sends multicast to every node with a member: see 'weft status peers' for \
                     nodes without a datapath, and 'weft status' for dropped frames.",
            attempts: multicast(cluster),
            skip_reason: ONE_NODE,
        },
    ]
}

/// Builds an attempt from each client to the server on the next node in name order, so that every
/// node is both client and server.
fn to_next_node(
    clients: &[TestPod],
    servers: &[TestPod],
    expect: &Expect,
    action: fn(SocketAddr) -> Action,
) -> Vec<Attempt> {
    let mut attempts = Vec::new();
    for from in clients {
        if let Some(to) = neighbours(from, servers).next() {
            attempts.push(between(from, to, action(to.server()), expect.clone()));
        }
    }
    attempts
}

fn multicast(cluster: &Cluster) -> Vec<Attempt> {
    let pods = &cluster.pods;
    // The sender is a group member too and receives its own datagram, so it counts among the
    // responders.
    let members = pods.len() + usize::from(cluster.single.is_some());
    if pods.len() < 2 {
        return Vec::new();
    }
    let one = |from: &TestPod| {
        let others: Vec<String> = pods
            .iter()
            .filter(|pod| pod.name != from.name)
            .map(|pod| pod.name.clone())
            .collect();
        let action = Action::Multicast {
            to: SocketAddr::new(GROUP.into(), PORT),
            answers: members,
        };
        towards(from, "all pods", action, Expect::AnswersOf(others))
    };
    pods.iter().take(SENDERS).map(one).collect()
}
