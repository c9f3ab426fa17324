//! Tests of Docker's private networks: when a container may start, and what `status` reports.

use weft_api::{DockerAttach, Registration};

use super::*;

fn register(id: &str, is_private: bool) -> Request {
    let registration = Registration {
        network: Some("back".into()),
        is_private,
        ..Registration::default()
    };
    let id = id.to_owned();
    Request::Register { id, registration }
}

fn is_open(bench: &Bench) -> bool {
    let enforcement = bench.node.desired_host().enforcement;
    enforcement
        .permits()
        .is_none_or(|permits| !permits.ports.is_empty())
}

#[test]
fn a_container_starts_on_a_private_network_only_once_the_kernel_enforces_it() {
    let mut bench = Bench::new();
    let call = bench.call(Request::DockerAttach(DockerAttach::new("c1", "c1")));
    bench.quiet();
    let attached = KernelReport::Attached(call, Ok(()));
    bench.node.handle_kernel(attached, bench.now);
    bench.quiet();

    bench.call(register("c1", true));
    assert!(!words(&bench.quiet()).contains(&"yes") && !is_open(&bench));
    bench.applied(Some((Component::Policies, "br_netfilter is missing")));
    let outputs = bench.quiet();
    assert!(outputs.iter().any(|one| is_error_with(one, "br_netfilter")));

    bench.call(register("c1", true));
    bench.quiet();
    bench.applied(None);
    assert!(words(&bench.quiet()).contains(&"yes") && !is_open(&bench));
    bench.call(Request::SetNames {
        id: "c1".into(),
        names: vec!["db".into()],
        labels: [].into(),
        image_labels: [].into(),
    });
    assert!(is_open(&bench));
}

#[test]
fn a_cluster_has_rules_for_networks_only_while_one_is_private() {
    let mut bench = Bench::new();
    bench.attached("c1");
    for is_private in [false, true, false] {
        bench.call(register("c1", is_private));
        bench.quiet();
        let enforcement = bench.node.desired_host().enforcement;
        assert_eq!(enforcement.has_tables(), is_private);
    }
}

#[test]
fn a_name_that_a_namespace_hides_from_itself_is_reported_until_a_container_has_it() {
    let mut bench = Bench::new();
    let hidden = weft_dns::Event::Hidden(["go.dev".to_owned()].into());
    bench.node.handle_name_server(hidden, bench.now);
    assert_eq!(bench.assert_problem(Code::NameWithheld).subject, "go.dev");

    bench.attached("c1");
    bench.call(Request::SetNames {
        id: "c1".into(),
        names: vec!["go.dev".into()],
        labels: [].into(),
        image_labels: [].into(),
    });
    let problems = bench.node.status(bench.now).problems;
    assert!(problems.iter().all(|one| one.code != Code::NameWithheld));
}
