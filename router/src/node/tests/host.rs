//! Failures of the kernel and of the DNS server become problems.

use nix::errno::Errno;

use super::*;

#[test]
fn a_failed_component_is_a_problem_until_it_works() {
    let mut bench = Bench::new();
    bench.applied(Some((Component::Translation, "cannot write the table")));
    bench.assert_problem(Code::KernelFailed);
    bench.applied(None);
    assert!(
        bench
            .node
            .status(bench.now)
            .problems
            .iter()
            .all(|problem| problem.code != Code::KernelFailed)
    );
}

#[test]
fn a_dns_server_without_a_bridge_is_only_a_symptom() {
    let mut bench = Bench::new();
    bench
        .node
        .handle_name_server(weft_dns::Event::State(Err(Errno::ENODEV)), bench.now);
    bench.applied(Some((Component::Bridge, "cannot create it")));
    bench.assert_problem(Code::BridgeFailed);
    assert!(
        bench
            .node
            .status(bench.now)
            .problems
            .iter()
            .all(|problem| problem.code != Code::DnsServerFailed)
    );
    bench.applied(None);
    bench.assert_problem(Code::DnsServerFailed);
}
