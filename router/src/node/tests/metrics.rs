//! Dashboards and alerts rely on the names, the types and the labels of the metrics.

use std::collections::BTreeSet;

use weft_api::{Answer, Response};

use super::Bench;
use crate::status::counters::on_demand;
use crate::status::io::http::metrics::encode;

/// A line has the name, the type and the labels of a metric.
const GOLDEN: [&str; 6] = [
    include_str!("../../../../tests/golden/0.1/metrics/router.txt"),
    include_str!("../../../../tests/golden/0.1/metrics/crashes.txt"),
    include_str!("../../../../tests/golden/0.1/metrics/realtime.txt"),
    include_str!("../../../../tests/golden/0.1/metrics/incarnation.txt"),
    include_str!("../../../../tests/golden/0.2/metrics/polling.txt"),
    include_str!("../../../../tests/golden/0.3/metrics/flow-cache.txt"),
];
const RESPONSES: &str = include_str!("../../../../tests/golden/0.1/api/responses.jsonl");

/// Returns a page on which every metric has a sample.
fn page() -> String {
    let line = RESPONSES
        .lines()
        .find(|line| line.contains(r#""kind":"metrics""#))
        .unwrap();
    let Answer::Done(Response::Metrics(mut snapshot)) = serde_json::from_str(line).unwrap() else {
        panic!("{line}")
    };
    snapshot.status.peers[0].site = "west".to_owned();
    snapshot.status.bad_links[0]
        .from_peer
        .clone_from(&snapshot.status.peer.name);
    let bench = Bench::new();
    snapshot.counters = bench.node.metrics(bench.now).counters;
    snapshot.counters.extend(on_demand());
    encode(*snapshot, Vec::new()).unwrap()
}

/// Returns the golden line of a metric, from its part of the page.
fn describe(family: &str) -> String {
    let mut lines = family.lines();
    let (name, kind) = lines.next().unwrap().split_once(' ').unwrap();
    let samples: Vec<_> = lines.filter(|line| line.starts_with(name)).collect();
    assert!(!samples.is_empty(), "{name} needs a sample");
    let pairs = samples.iter().flat_map(|sample| sample.split(['{', ',']));
    let mut labels: BTreeSet<_> = pairs
        .filter_map(|pair| Some(pair.split_once('=')?.0))
        .collect();
    labels.remove("le");
    let suffix = if kind == "counter" { "_total" } else { "" };
    labels
        .into_iter()
        .fold(format!("{name}{suffix} {kind}"), |line, label| {
            line + " " + label
        })
}

#[test]
fn metrics_keep_their_golden_names_types_and_labels() {
    let exported: BTreeSet<_> = page().split("# TYPE ").skip(1).map(describe).collect();
    let golden: BTreeSet<_> = GOLDEN
        .into_iter()
        .flat_map(str::lines)
        .map(str::to_owned)
        .collect();
    assert!(
        golden.is_subset(&exported),
        "removed or changed: {:#?}",
        &golden - &exported
    );
    assert!(
        exported.is_subset(&golden),
        "add a golden file with these lines: {:#?}",
        &exported - &golden
    );
}
