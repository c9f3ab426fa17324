//! Checks that pod traffic is encrypted on the underlay.
//!
//! For a few seconds, pods and nodes send a known string (the secret marker) to pods on other
//! nodes, directly and through a service. Meanwhile a test pod on every node captures packets on
//! the underlay interface. To prove that the capture works, the nodes also send each other a second
//! string (the control marker) outside the overlay. The check passes if the capture contains the
//! control marker but not the secret marker.

use super::{ONE_NODE, between, neighbours, towards};
use crate::action::Action;
use crate::check::{Attempt, Check, Expect};
use crate::cluster::Cluster;

/// How long the markers are sent and captured.
const SECONDS: u8 = 4;

pub(super) fn checks(cluster: &Cluster) -> Vec<Check> {
    let attempts = if cluster.encryption.is_ok() && cluster.hosts.len() > 1 {
        attempts(cluster)
    } else {
        Vec::new()
    };
    vec![Check {
        name: "encryption-wire",
        description: "pod traffic is encrypted on the underlay",
        advice: "Frames leave that node unencrypted. Check the datapath with 'weft status peers' \
                 in its router pod, and check whether packets bypass the bridge 'weft'.",
        attempts,
        skip_reason: cluster.encryption.err().unwrap_or(ONE_NODE),
    }]
}

fn attempts(cluster: &Cluster) -> Vec<Attempt> {
    let Cluster { pods, hosts, .. } = cluster;
    let secret = format!("secret-{}", cluster.namespace);
    let control = format!("control-{}", cluster.namespace);
    let send_marker = |to, marker: &str| Action::SendMarker {
        to,
        marker: marker.to_owned(),
        seconds: SECONDS,
    };

    let mut all = Vec::new();
    for from in pods.iter().chain(hosts) {
        if let Some(to) = neighbours(from, pods).next() {
            let action = send_marker(to.server(), &secret);
            all.push(between(from, to, action, Expect::Anything));
        }
        if let Some(to) = cluster.service("single") {
            let action = send_marker(to, &secret);
            all.push(towards(from, "service 'single'", action, Expect::Anything));
        }
    }
    for host in hosts {
        if let Some(to) = neighbours(host, hosts).next() {
            let action = send_marker(cluster.host_server(to), &control);
            all.push(between(host, to, action, Expect::Anything));
        }
        if let Some(at) = host.node_address {
            let capture = Action::Capture {
                at,
                secret: secret.clone(),
                control: control.clone(),
                seconds: SECONDS,
            };
            all.push(towards(
                host,
                "capture on the underlay",
                capture,
                Expect::Encrypted,
            ));
        }
    }
    all
}
