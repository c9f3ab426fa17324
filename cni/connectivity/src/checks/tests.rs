//! The number of checks, the width of their texts, and the attempts that they generate.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::*;
use crate::action::{ActionError, ActionResult};
use crate::cluster::PortMapping;
use crate::objects::{Metadata, Service, ServicePort, ServiceSpec};
use crate::report::Failure;

fn pod(kind: &str, number: u8) -> TestPod {
    let node_address = IpAddr::from([172, 31, 7, number]);
    let address = if kind == "hosts" {
        node_address
    } else {
        IpAddr::from([10, 32, number, 1])
    };
    TestPod {
        name: format!("{kind}-{number}"),
        node: format!("node{number:03}"),
        node_address: Some(node_address),
        addresses: vec![address],
    }
}

fn cluster(nodes: u8) -> Cluster {
    let pods = |kind| (1..=nodes).map(|number| pod(kind, number)).collect();
    let service = |name: &str, address: &str| {
        let port = |protocol: &str| ServicePort {
            protocol: protocol.into(),
            port: 80,
            node_port: 30_123,
        };
        let spec = ServiceSpec {
            cluster_ip: address.into(),
            ports: vec![port("TCP"), port("UDP")],
        };
        let metadata = Metadata {
            name: name.into(),
            ..Metadata::default()
        };
        (name.to_owned(), Service { metadata, spec })
    };
    let single = TestPod {
        name: "single".into(),
        addresses: vec!["10.32.1.9".parse().unwrap()],
        ..pod("pods", 1)
    };
    Cluster {
        pods: pods("pods"),
        hosts: pods("hosts"),
        single: Some(single),
        services: BTreeMap::from([
            service("pods", "10.96.0.1"),
            service("sticky", "10.96.0.2"),
            service("single", "10.96.0.3"),
            service("local", "10.96.0.4"),
            service("empty", "10.96.0.5"),
            service("headless", "None"),
        ]),
        host_port: 21_000,
        mappings: vec![PortMapping {
            pod: "ingress/a".into(),
            node: "node001".into(),
            on_node: "172.31.7.1:80".parse().unwrap(),
            in_pod: "10.32.1.7:8080".parse().unwrap(),
        }],
        namespace: "weft-test-x".into(),
        has_dns: true,
        api_server: Some("10.96.0.99:443".parse().unwrap()),
        outside: Some("192.0.2.1:443".parse().unwrap()),
        encryption: Ok(()),
    }
}

fn all(cluster: &Cluster) -> Vec<Check> {
    [quick(cluster), thorough(cluster)].concat()
}

#[test]
fn there_are_more_than_forty_checks_with_names_of_their_own_that_fit_in_a_line() {
    let checks = all(&cluster(3));
    let names: BTreeSet<&str> = checks.iter().map(|check| check.name).collect();
    assert!(names.len() > 40 && names.len() == checks.len(), "{names:?}");
    for check in &checks {
        // The name and description must fit on one report line, next to the indent, the verdict and
        // the column gaps.
        assert!(
            check.name.len() <= 24 && check.description.len() <= 43,
            "{}: {}",
            check.name,
            check.description
        );
        assert!(
            check.advice.len() > 20 && !check.advice.contains("  "),
            "{}: {}",
            check.name,
            check.advice
        );
    }
}

#[test]
fn with_three_nodes_everything_is_tried_but_ipv6() {
    let checks = all(&cluster(3));
    let idle: Vec<&str> = checks
        .iter()
        .filter(|check| check.attempts.is_empty())
        .map(|check| check.name)
        .collect();
    assert_eq!(idle, ["ipv6-pods-tcp", "ipv6-pods-udp", "ipv6-hosts"]);
}

#[test]
fn one_node_alone_is_checked_as_far_as_possible() {
    let checks = all(&cluster(1));
    let tried = checks
        .iter()
        .filter(|check| !check.attempts.is_empty())
        .count();
    assert!(tried > 20, "{tried}");
    assert!(
        checks
            .iter()
            .filter(|check| check.attempts.is_empty())
            .all(|check| !check.skip_reason.is_empty())
    );
}

#[test]
fn in_a_large_cluster_every_pod_is_tried_by_a_few_others() {
    let large = cluster(200);
    let pairs = on_other_nodes(&large.pods, &large.pods);
    assert_eq!(pairs.len(), 200 * NEIGHBOURS);
    let reached: BTreeSet<&str> = pairs.iter().map(|(_, to)| to.name.as_str()).collect();
    assert_eq!(reached.len(), 200);
    assert!(pairs.iter().all(|(from, to)| from.node != to.node));
    // The actions of one pod must fit in a single command-line argument (128 kB).
    let actions = all(&large).into_iter().flat_map(|check| check.attempts);
    let actions: BTreeSet<Action> = actions
        .filter(|attempt| attempt.from == "pods-7")
        .map(|attempt| attempt.action)
        .collect();
    assert!(serde_json::to_string(&actions).unwrap().len() < 20_000);
}

#[test]
fn external_checks_are_skipped_if_no_node_reaches_the_target() {
    let three = cluster(3);
    let outcome = |name, failures: usize| {
        let failure = Failure {
            tried: "x".into(),
            found: "y".into(),
        };
        Outcome::evaluated(name, "", vec![failure; failures], "")
    };
    for (hosts, verdict) in [
        (3, Verdict::Skipped),
        (1, Verdict::Failed),
        (0, Verdict::Failed),
    ] {
        let mut outcomes = [
            outcome("pod-itself", 0),
            outcome("outside-hosts", hosts),
            outcome("outside-pods", 3),
        ];
        skip_external_if_offline(&three, &mut outcomes);
        assert_eq!(
            (outcomes[0].verdict, outcomes[2].verdict),
            (Verdict::Passed, verdict),
            "{hosts}"
        );
    }
}

#[test]
fn a_host_port_must_answer_only_if_its_pod_listens() {
    let checks = quick(&cluster(3));
    let check = checks.iter().find(|one| one.name == "host-port-workloads");
    let refused = || ActionResult::Failed {
        why: ActionError::Refused,
        after: 0,
    };
    for (found, verdict) in [
        ([ActionResult::Done, ActionResult::Done], Verdict::Passed),
        ([ActionResult::Done, refused()], Verdict::Failed),
        ([refused(), refused()], Verdict::Skipped),
    ] {
        assert_eq!(check.unwrap().evaluate(&found).verdict, verdict);
    }
}
