//! All checks, in the order in which they are printed.
//!
//! | file | subject |
//! |---|---|
//! | `routers.rs` | the routers' `weft status` and `weft doctor` |
//! | `pods.rs` | direct connectivity between pods and nodes |
//! | `services.rs` | services, node ports, host ports, DNS and external connectivity |
//! | `sizes.rs` | MTU, bulk transfers, many connections, multicast |
//! | `wire.rs` | encryption on the underlay |

mod pods;
pub(crate) mod routers;
mod services;
mod sizes;
mod wire;

use std::net::SocketAddr;

use crate::action::Action;
use crate::check::{Attempt, Check, Expect};
use crate::cluster::{Cluster, TestPod};
use crate::report::{Outcome, Verdict};

pub(crate) use sizes::GROUP;

/// Maximum number of other nodes that each node is tested against, so that the number of tests does
/// not grow quadratically in large clusters.
const NEIGHBOURS: usize = 10;

/// The size of ordinary datagrams, in bytes.
const SMALL: u16 = 64;

/// Why the checks between nodes are skipped.
const ONE_NODE: &str = "there is only one node";

/// The checks that are fast and put little load on the network.
pub(crate) fn quick(cluster: &Cluster) -> Vec<Check> {
    [pods::checks(cluster), services::checks(cluster)].concat()
}

/// The checks that transfer bulk data or capture packets for several seconds. They run last,
/// because their load could delay the quick checks.
pub(crate) fn thorough(cluster: &Cluster) -> Vec<Check> {
    [sizes::checks(cluster), wire::checks(cluster)].concat()
}

/// Marks the external connectivity checks as skipped if even the nodes cannot reach the external
/// target. In that case the failure is not caused by the pod network.
pub(crate) fn skip_external_if_offline(cluster: &Cluster, outcomes: &mut [Outcome]) {
    let hosts = outcomes
        .iter()
        .find(|outcome| outcome.name == services::OUTSIDE_FROM_HOSTS);
    let cut_off = hosts.is_some_and(|hosts| {
        hosts.verdict == Verdict::Failed && hosts.failures.len() == cluster.hosts.len()
    });
    if !cut_off {
        return;
    }

    let reason = "no node reaches the external target (see --outside)";
    for outcome in outcomes {
        if services::is_outside(outcome.name) {
            *outcome = Outcome::skipped(outcome.name, reason);
        }
    }
}

/// Returns those of `pods` that run on other nodes than `from`. The nodes are taken in name order,
/// starting after the node of `from` and wrapping around. `pods` must be sorted by node, as the
/// lists in `Cluster` are.
fn neighbours<'a>(from: &TestPod, pods: &'a [TestPod]) -> impl Iterator<Item = &'a TestPod> {
    let next = pods.iter().position(|pod| pod.node > from.node);
    let (before, after) = pods.split_at(next.unwrap_or(0));
    after
        .iter()
        .chain(before)
        .filter(|pod| pod.node != from.node)
}

/// Pairs each pod in `from` with up to [`NEIGHBOURS`] of its [`neighbours`] in `to`.
fn on_other_nodes<'a>(from: &'a [TestPod], to: &'a [TestPod]) -> Vec<(&'a TestPod, &'a TestPod)> {
    let mut pairs = Vec::new();
    for client in from {
        for server in neighbours(client, to).take(NEIGHBOURS) {
            pairs.push((client, server));
        }
    }
    pairs
}

/// Pairs of pods on the same node.
fn on_same_node<'a>(from: &'a [TestPod], to: &'a [TestPod]) -> Vec<(&'a TestPod, &'a TestPod)> {
    let mut pairs = Vec::new();
    for client in from {
        for server in to.iter().filter(|server| server.node == client.node) {
            pairs.push((client, server));
        }
    }
    pairs
}

/// Builds an attempt from one test pod to another.
fn between(from: &TestPod, to: &TestPod, action: Action, expect: Expect) -> Attempt {
    towards(from, &to.node, action, expect)
}

/// Builds an attempt to reach a destination, which the report calls `what`.
fn towards(from: &TestPod, what: &str, action: Action, expect: Expect) -> Attempt {
    let tried = format!("{} → {what} ({})", from.node, destination(&action));
    Attempt {
        from: from.name.clone(),
        tried,
        action,
        expect,
    }
}

/// The destination of an action, for the report.
fn destination(action: &Action) -> String {
    match action {
        Action::Tcp { to }
        | Action::Udp { to, .. }
        | Action::Connect { to }
        | Action::Many { to, .. }
        | Action::Stream { to, .. }
        | Action::PathMtu { to }
        | Action::Multicast { to, .. }
        | Action::SendMarker { to, .. } => to.to_string(),
        Action::Ping { to } => to.to_string(),
        Action::Resolve { name } => name.clone(),
        Action::Capture { at, .. } => at.to_string(),
    }
}

fn tcp(to: SocketAddr) -> Action {
    Action::Tcp { to }
}

fn udp(to: SocketAddr) -> Action {
    Action::Udp { to, size: SMALL }
}

#[cfg(test)]
mod tests;
