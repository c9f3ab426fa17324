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
    for outcome in outcomes
        .iter_mut()
        .filter(|outcome| cut_off && services::is_outside(outcome.name))
    {
        *outcome = Outcome::skipped(
            outcome.name,
            "no node reaches the external target (see --outside)",
        );
    }
}

/// Pairs each pod in `from` with up to [`NEIGHBOURS`] pods in `to` that run on other nodes. The
/// nodes are taken in name order, starting after the pod's own node and wrapping around.
fn on_other_nodes<'a>(from: &'a [TestPod], to: &'a [TestPod]) -> Vec<(&'a TestPod, &'a TestPod)> {
    let pairs = from.iter().flat_map(|from| {
        let start = to.iter().position(|to| to.node > from.node).unwrap_or(0);
        let ring = to[start..].iter().chain(&to[..start]);
        ring.filter(|to| to.node != from.node)
            .take(NEIGHBOURS)
            .map(move |to| (from, to))
    });
    pairs.collect()
}

/// Pairs of pods on the same node.
fn on_same_node<'a>(from: &'a [TestPod], to: &'a [TestPod]) -> Vec<(&'a TestPod, &'a TestPod)> {
    from.iter()
        .flat_map(|from| {
            to.iter()
                .filter(|to| to.node == from.node)
                .map(move |to| (from, to))
        })
        .collect()
}

/// Builds an attempt from one test pod to another.
fn between(from: &TestPod, to: &TestPod, action: Action, expect: Expect) -> Attempt {
    let tried = format!("{} → {} ({})", from.node, to.node, destination(&action));
    Attempt {
        from: from.name.clone(),
        tried,
        action,
        expect,
    }
}

/// An attempt to reach a destination that is not a test pod.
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
