//! What changes nothing must not have the desired state of the whole host computed again.

use super::*;

#[test]
fn questions_and_reports_of_traffic_leave_the_host_alone() {
    let mut bench = Bench::new();
    bench.attached("a");
    bench.quiet();

    let questions = [
        Request::Health,
        Request::Metrics,
        Request::DockerHost,
        Request::DockerAttachments,
        Request::PolicyShow,
    ];
    for (call, request) in (100..).zip(questions) {
        let asked = format!("{request:?}");
        bench.node.handle_call(CallId(call), request, bench.now);
        assert!(!bench.node.updates.needs_host(), "{asked}");
    }
    bench.node.handle_kernel(KernelReport::Leaked, bench.now);
    assert!(!bench.node.updates.needs_host());

    bench
        .node
        .handle_call(CallId(200), Request::Hide, bench.now);
    assert!(bench.node.updates.needs_host());
}
