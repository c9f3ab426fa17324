//! Tests of what the status says about the Docker plugin.

use std::time::Duration;

use weft_api::DockerHeartbeat;

use super::*;

fn heartbeat(bench: &mut Bench, has_networks: Option<bool>) {
    bench.call(Request::DockerHeartbeat(DockerHeartbeat { has_networks, ..DockerHeartbeat::default() }));
    bench.quiet();
}

fn is_reported_after(bench: &Bench, seconds: u64) -> bool {
    let status = bench.node.status(bench.now + Duration::from_secs(seconds));
    status.problems.iter().any(|problem| problem.code == Code::DockerPluginDown)
}

#[test]
fn a_silent_plugin_is_a_problem_only_while_docker_has_a_weft_network() {
    let mut bench = Bench::new();
    assert!(!is_reported_after(&bench, 60));
    heartbeat(&mut bench, Some(true));
    // Four seconds have passed since the heartbeat.
    assert!(!is_reported_after(&bench, 0) && is_reported_after(&bench, 2));
    heartbeat(&mut bench, None);
    assert!(is_reported_after(&bench, 6), "the plugin does not know better yet");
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
    let call = bench.call(Request::Attach(Attach { netns: weft_api::DOCKER_NETNS.into(), ..attach("c1") }));
    bench.quiet();
    bench.node.handle_kernel(KernelReport::Attached(call, Ok(())), bench.now);
    let error = Some("connection refused".to_owned());
    bench.call(Request::DockerHeartbeat(DockerHeartbeat { error, ..DockerHeartbeat::default() }));
    bench.assert_problem(Code::DockerUnreachable);
}
