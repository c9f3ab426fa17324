//! Checks the routers' own `weft status` and `weft doctor` output.

use weft_api::{Datapath, Diagnosis, IpamState, Peer, Status};

use crate::report::{Failure, Outcome};

/// The output of `weft status` and `weft doctor` on one node.
#[derive(Clone, Debug)]
pub(crate) struct Router {
    pub(crate) node: String,
    pub(crate) status: Result<Status, String>,
    pub(crate) doctor: Result<Diagnosis, String>,
}

/// Runs the router checks on the collected `weft status` and `weft doctor` output. `nodes` lists
/// the nodes that should run a router.
pub(crate) fn evaluate(nodes: &[String], routers: &[Router]) -> Vec<Outcome> {
    let missing = nodes
        .iter()
        .filter(|node| !routers.iter().any(|router| router.node == **node))
        .map(|node| failure(node, "no router pod is ready on this node"))
        .collect();
    let mut outcomes = vec![Outcome::evaluated(
        "routers-run",
        "a router runs on every node",
        missing,
        "See 'kubectl describe pod' and the log of the router pod on that node.",
    )];
    // The other checks cover the routers that have reported a status, by the name of their node.
    let known: Vec<(&str, &Status)> = routers
        .iter()
        .filter_map(|router| Some((router.node.as_str(), router.status.as_ref().ok()?)))
        .collect();
    outcomes.push(ready(routers));
    if known.is_empty() {
        let names = [
            "routers-reach",
            "routers-datapaths",
            "routers-addresses",
            "encryption-agreed",
        ];
        outcomes.extend(names.map(|name| Outcome::skipped(name, "no router reported its status")));
    } else {
        outcomes.extend([
            reach(nodes, &known),
            datapaths(&known),
            addresses(&known),
            encryption(&known),
        ]);
    }
    outcomes.push(doctor(routers));
    outcomes
}

/// Returns `Ok` if pod traffic should be encrypted on the underlay, or else the reason why not.
pub(crate) fn expects_encryption(routers: &[Router]) -> Result<(), &'static str> {
    let known: Vec<&Status> = routers
        .iter()
        .filter_map(|router| router.status.as_ref().ok())
        .collect();
    // Only sleeve encrypts. With a secret, routers use a kernel datapath only on a trusted
    // underlay.
    let plaintext = |peer: &Peer| peer.datapath.is_some_and(Datapath::is_kernel);
    let trusts_underlay = |status: &&Status| status.peers.iter().any(plaintext);
    if known.is_empty() {
        Err("no router reported whether it encrypts")
    } else if !known.iter().all(|status| status.encryption) {
        Err("no secret is set: frames are unencrypted")
    } else if known.iter().any(trusts_underlay) {
        Err("routers trust the underlay and do not encrypt")
    } else {
        Ok(())
    }
}

fn failure(tried: &str, found: impl Into<String>) -> Failure {
    Failure {
        tried: tried.to_owned(),
        found: found.into(),
    }
}

fn ready(routers: &[Router]) -> Outcome {
    let mut failures = Vec::new();
    for router in routers {
        match &router.status {
            Ok(status) if status.ready => {}
            Ok(status) => {
                let reason = status.ipam.reason.as_deref();
                let reason = reason.unwrap_or("see 'weft status'");
                failures.push(failure(&router.node, format!("not ready: {reason}")));
            }
            Err(error) => failures.push(failure(&router.node, error)),
        }
    }
    Outcome::evaluated(
        "routers-ready",
        "every router is ready to attach pods",
        failures,
        "Run 'weft doctor' in the router pod on that node to see what is missing.",
    )
}

fn reach(nodes: &[String], known: &[(&str, &Status)]) -> Outcome {
    let mut failures = Vec::new();
    for (node, status) in known {
        for peer in &status.peers {
            // Peers that are not ready nodes of this cluster are outside the test. The DaemonSet
            // makes the node's name the router's nickname.
            if !peer.reachable && nodes.contains(&peer.nickname) {
                let pair = format!("{node} → {}", peer.nickname);
                failures.push(failure(&pair, "not reachable"));
            }
        }
    }
    Outcome::evaluated(
        "routers-reach",
        "every router reaches all others",
        failures,
        "Routers gossip over TCP 6783. Look for a firewall between the nodes, and check the logs \
         of both routers.",
    )
}

fn datapaths(known: &[(&str, &Status)]) -> Outcome {
    let mut failures = Vec::new();
    for (node, status) in known {
        for peer in &status.peers {
            if peer.reachable && peer.datapath.is_none() {
                let pair = format!("{node} → {}", peer.nickname);
                let reason = peer.reason.as_deref().unwrap_or("no datapath works");
                failures.push(failure(&pair, reason));
            }
        }
    }
    Outcome::evaluated(
        "routers-datapaths",
        "frames pass between all routers",
        failures,
        "Frames travel over UDP 6784 (VXLAN) or 6783 (encrypted). Look for a firewall between the \
         nodes.",
    )
}

fn addresses(known: &[(&str, &Status)]) -> Outcome {
    let mut failures = Vec::new();
    for (node, Status { ipam, .. }) in known {
        match ipam.state {
            IpamState::Off | IpamState::Ready => {}
            IpamState::Waiting | IpamState::Split | IpamState::Unknown => {
                let reason = ipam.reason.as_deref().unwrap_or_default();
                failures.push(failure(node, format!("{}: {reason}", ipam.state)));
            }
        }
    }
    Outcome::evaluated(
        "routers-addresses",
        "every router can allocate addresses",
        failures,
        "'weft status ipam' in a router pod shows which peers own addresses. Remove permanently \
         lost nodes with 'weft peer remove'.",
    )
}

fn encryption(known: &[(&str, &Status)]) -> Outcome {
    let without: Vec<Failure> = known
        .iter()
        .filter(|(_, status)| !status.encryption)
        .map(|(node, _)| failure(node, "has no secret, while other routers have one"))
        .collect();
    let failures = if without.len() == known.len() {
        Vec::new()
    } else {
        without
    };
    Outcome::evaluated(
        "encryption-agreed",
        "all routers have a secret, or none has",
        failures,
        "Routers read a new secret only when their pods restart: 'kubectl -n kube-system rollout \
         restart daemonset weft'.",
    )
}

fn doctor(routers: &[Router]) -> Outcome {
    let mut failures = Vec::new();
    for router in routers {
        match &router.doctor {
            Ok(Diagnosis { problems, .. }) => {
                for problem in problems.iter().filter(|problem| problem.is_error()) {
                    failures.push(Failure {
                        tried: format!("{}, {}", router.node, problem.code),
                        found: format!("{} → {}", problem.message, problem.remedy),
                    });
                }
            }
            Err(error) => failures.push(failure(&router.node, error)),
        }
    }
    Outcome::evaluated(
        "routers-doctor",
        "'weft doctor' reports no errors",
        failures,
        "Follow the advice on each line. 'weft doctor' in the router pod shows them all.",
    )
}
