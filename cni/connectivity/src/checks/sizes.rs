//! Checks the MTU, fragmentation, bulk transfers, many connections and multicast.

use std::net::{Ipv4Addr, SocketAddr};

use super::{between, on_other_nodes, towards};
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

/// The number of pods that send to the multicast group. More senders could hit the flood rate
/// limit.
const SENDERS: usize = 3;

const SIZE: &str = "The underlay MTU between these nodes is smaller than the routers assume. \
                    Launch them with a smaller --mtu (WEFT_MTU) or raise the underlay MTU, then \
                    restart the pods.";

const LOAD: &str = "Small packets arrive, so check what depends on size or load: the MTU between \
                    the nodes, dropped frames in 'weft status', and rules that limit connections.";

const ONE_NODE: &str = "there is only one node";

pub(super) fn checks(cluster: &Cluster) -> Vec<Check> {
    let Cluster { pods, hosts, .. } = cluster;
    // Each node sends to the test pod on the next node in name order, so every node is both client
    // and server.
    let next = |from: &[TestPod], expect: Expect, action: &dyn Fn(SocketAddr) -> Action| {
        let neighbours = from.iter().filter_map(|from| {
            on_other_nodes(std::slice::from_ref(from), pods)
                .first()
                .map(|(_, to)| (from.clone(), (*to).clone()))
        });
        neighbours
            .map(|(from, to)| between(&from, &to, action(to.server()), expect.clone()))
            .collect::<Vec<Attempt>>()
    };
    let check = |name, description, advice, attempts| Check {
        name,
        description,
        advice,
        attempts,
        skip_reason: ONE_NODE,
    };
    let size = |to| Action::PathMtu { to };
    vec![
        check(
            "size-pods",
            "packets of the full MTU arrive at pods",
            SIZE,
            next(pods, Expect::FullSize, &size),
        ),
        check(
            "size-hosts",
            "full-MTU packets from nodes arrive at pods",
            SIZE,
            next(hosts, Expect::FullSize, &size),
        ),
        check(
            "size-limit",
            "the kernel rejects packets above the MTU",
            "The pod's interface has a larger MTU than the overlay: delete the pod so that it is \
             recreated.",
            next(pods, Expect::NothingLarger, &size),
        ),
        check(
            "udp-large",
            "datagrams of 32 kB arrive in fragments",
            LOAD,
            next(pods, Expect::Answer(None), &|to| Action::Udp {
                to,
                size: LARGE,
            }),
        ),
        check(
            "tcp-large",
            "8 MB arrive over TCP and come back",
            LOAD,
            next(pods, Expect::Done, &|to| Action::Stream {
                to,
                bytes: BULK_BYTES,
            }),
        ),
        check(
            "tcp-many",
            "200 connections in a row succeed",
            LOAD,
            next(pods, Expect::Pods(1, 1), &|to| Action::Many {
                to,
                times: MANY,
            }),
        ),
        check(
            "multicast",
            "multicast reaches pods on all nodes",
            "Weft sends multicast to every node with a member: see 'weft status peers' for nodes \
             without a datapath, and 'weft status' for dropped frames.",
            multicast(cluster),
        ),
    ]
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
