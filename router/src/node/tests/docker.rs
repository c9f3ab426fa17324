//! Tests of what the status says about the Docker plugin.

use std::time::Duration;

use weft_api::{
    ContainerLabels, DockerAttach, DockerHeartbeat, DockerNetwork, Health, Registration,
};

use super::*;
use crate::peers::entries::HostProblems;

fn heartbeat(bench: &mut Bench, has_networks: Option<bool>) {
    bench.call(Request::DockerHeartbeat(DockerHeartbeat {
        has_networks,
        ..DockerHeartbeat::default()
    }));
    bench.quiet();
}

fn is_reported_after(bench: &Bench, seconds: u64) -> bool {
    let status = bench.node.status(bench.now + Duration::from_secs(seconds));
    status
        .problems
        .iter()
        .any(|problem| problem.code == Code::DockerPluginDown)
}

#[test]
fn a_silent_plugin_is_a_problem_only_while_docker_has_a_weft_network() {
    let mut bench = Bench::new();
    assert!(!is_reported_after(&bench, 60));
    heartbeat(&mut bench, Some(true));
    // Four seconds have passed since the heartbeat.
    assert!(!is_reported_after(&bench, 0) && is_reported_after(&bench, 2));
    heartbeat(&mut bench, None);
    assert!(
        is_reported_after(&bench, 6),
        "the plugin does not know better yet"
    );
    heartbeat(&mut bench, Some(false));
    assert!(!is_reported_after(&bench, 60));
}

#[test]
fn a_plugin_that_does_not_return_after_a_reboot_is_reported() {
    let mut bench = Bench::new();
    heartbeat(&mut bench, Some(true));
    let again = Bench::with(State::decode(&bench.node.state().encode()).unwrap());
    assert!(!is_reported_after(&again, 1) && is_reported_after(&again, 6));
}

#[test]
fn a_plugin_that_cannot_use_docker_is_reported() {
    let mut bench = Bench::new();
    let call = bench.call(Request::DockerAttach(DockerAttach::new("c1", "e1")));
    bench.quiet();
    bench
        .node
        .handle_kernel(KernelReport::Attached(call, Ok(())), bench.now);
    let error = Some("connection refused".to_owned());
    bench.call(Request::DockerHeartbeat(DockerHeartbeat {
        error,
        ..DockerHeartbeat::default()
    }));
    bench.assert_problem(Code::DockerUnreachable);
}

/// Attaches a container as the plugin does.
fn run(bench: &mut Bench, id: &str, name: &str, network: &str, health: Health) {
    let call = bench.call(Request::DockerAttach(DockerAttach::new(id, id)));
    bench.quiet();
    bench
        .node
        .handle_kernel(KernelReport::Attached(call, Ok(())), bench.now);
    let registration = Registration {
        network: Some(network.to_owned()),
        health,
        ..Registration::default()
    };
    bench.call(Request::Register {
        id: id.into(),
        registration,
    });
    bench.call(Request::SetNames {
        id: id.into(),
        names: vec![name.into()],
        labels: ContainerLabels::new(),
        image_labels: [].into(),
    });
    bench.quiet();
}

#[test]
fn an_alias_in_another_namespace_and_a_container_without_a_resolver_are_reported() {
    let mut bench = Bench::new();
    run(&mut bench, "c1", "app.shop", "shared", Health::Ready);
    run(&mut bench, "c2", "db.blog", "shared", Health::Ready);
    bench.call(Request::Register {
        id: "c1".into(),
        registration: Registration {
            aliases: vec!["db.blog".to_owned()],
            network: Some("shared".to_owned()),
            ..Registration::default()
        },
    });
    bench.quiet();
    assert_eq!(bench.assert_problem(Code::NameShadowed).subject, "db.blog");

    bench.call(Request::DockerHeartbeat(DockerHeartbeat {
        without_dns: ["c1".to_owned()].into(),
        sandbox_failures: [("c2".to_owned(), "cannot add a route".to_owned())].into(),
        ..DockerHeartbeat::default()
    }));
    let problem = bench.assert_problem(Code::DockerWithoutDns);
    assert_eq!(problem.subject, "app.shop");
    let problem = bench.assert_problem(Code::DockerSandboxFailed);
    assert!(problem.subject == "db.blog" && problem.message.ends_with("cannot add a route"));
}

#[test]
fn dockers_networks_outlast_a_reboot_and_a_plugin_that_has_not_seen_them_yet() {
    let mut bench = Bench::new();
    let network = DockerNetwork {
        name: "back".to_owned(),
        is_private: true,
        is_internal: true,
        pool: Some("pool".to_owned()),
    };
    let networks = BTreeMap::from([("n1".to_owned(), network)]);
    bench.call(Request::DockerHeartbeat(DockerHeartbeat {
        saved_networks: Some(networks.clone()),
        ..DockerHeartbeat::default()
    }));
    heartbeat(&mut bench, Some(false));
    let saved = State::decode(&bench.node.state().encode()).unwrap();
    assert_eq!(saved.host.docker_networks, networks);
}

#[test]
fn a_second_endpoint_with_the_same_mac_address_is_refused() {
    let mut bench = Bench::new();
    run(&mut bench, "c1", "web", "weft", Health::Ready);
    bench.call(Request::DockerAttach(DockerAttach::new("c1", "another")));
    assert!(words(&bench.quiet()).contains(&"no"));
}

#[test]
fn in_a_range_without_a_static_block_only_an_ip_range_protects_a_static_address() {
    let mut bench = Bench::new();
    run(&mut bench, "c1", "db", "weft", Health::Ready);
    for (pool, is_reported) in [("10.32.0.0/24", true), ("10.32.0.128/25", false)] {
        let with_static_address = ["c1".to_owned()].into();
        let pools = [pool.to_owned()].into();
        bench.call(Request::DockerHeartbeat(DockerHeartbeat {
            with_static_address,
            pools,
            ..Default::default()
        }));
        let problems = bench.node.status(bench.now).problems;
        assert_eq!(
            problems
                .iter()
                .any(|one| one.code == Code::StaticAddressUnprotected),
            is_reported,
            "{pool}"
        );
    }
}

#[test]
fn the_record_has_the_code_of_a_silent_plugin_until_it_returns() {
    let errors = |bench: &Bench| {
        let entries = &bench.node.peers.network.mesh.own_record().entries;
        entries
            .get::<HostProblems>(&())
            .readable()
            .map(|problems| problems.errors)
    };
    let mut bench = Bench::new();
    assert_eq!(errors(&bench), None, "the kernel has not reported yet");
    bench.applied(None);
    heartbeat(&mut bench, Some(true));
    bench.quiet();
    assert_eq!(errors(&bench).unwrap(), ["docker-plugin-down"]);
    heartbeat(&mut bench, Some(true));
    assert!(errors(&bench).unwrap().is_empty());
}

#[test]
fn a_port_of_the_host_has_no_verdict_until_the_plugin_has_reported_the_published_ones() {
    let has_verdict = |bench: &mut Bench| {
        let [from, to, port] = ["192.0.2.1", "127.0.0.1", "8080"].map(str::to_owned);
        bench.call(Request::PolicyTest { from, to, port });
        !words(&bench.quiet()).contains(&"no")
    };
    let mut bench = Bench::new();
    bench.call(policies::apply(&[policies::deny_all()]));
    bench.quiet();
    assert!(has_verdict(&mut bench));
    run(&mut bench, "c1", "web", "weft", Health::Ready);
    assert!(!has_verdict(&mut bench));
    heartbeat(&mut bench, None);
    assert!(
        !has_verdict(&mut bench),
        "the plugin has not asked Docker yet"
    );
    heartbeat(&mut bench, Some(true));
    assert!(has_verdict(&mut bench));
}
