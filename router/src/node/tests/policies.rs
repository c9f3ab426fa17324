//! Tests of network policies: when they reach the kernel, and which pods wait for them.

use serde_json::json;
use weft_api::{CniAdd, PodName, PolicyUpdate, Response};
use weft_gossip::ClusterEntry;
use weft_policy::{Kind, Object, Objects, Pod, Policies, labels};

use super::pods::add;
use super::*;
use crate::policy::entries::AppliedPolicy;

/// The call of `weft policy apply`.
pub(super) fn apply(policies: &[Object]) -> Request {
    let entry = |policy: &Object| {
        let id = AppliedPolicy::id_of(&policy.namespace, &policy.name);
        hex::encode(ClusterEntry::new(&id, Some(&AppliedPolicy::from(policy))).encode())
    };
    Request::SetClusterEntries {
        entries: policies.iter().map(entry).collect(),
    }
}

/// The call of `weft policy remove`.
pub(super) fn remove(id: &str) -> Request {
    let tombstone = ClusterEntry::new::<AppliedPolicy>(&id.to_owned(), None);
    Request::SetClusterEntries {
        entries: vec![hex::encode(tombstone.encode())],
    }
}

pub(super) fn deny_all() -> Object {
    Object {
        kind: Kind::NetworkPolicy,
        namespace: String::new(),
        name: "all".into(),
        spec: json!({"podSelector": {}}),
    }
}

/// Policies that isolate all pods of the namespace `default` and list these pods as endpoints.
pub(super) fn isolate(pods: &[&str]) -> Policies {
    let pod = |name: &&str| Pod {
        namespace: "default".into(),
        name: (*name).to_owned(),
        ..Pod::default()
    };
    let spec = json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]});
    Objects {
        pods: pods.iter().map(pod).collect(),
        namespaces: [("default".to_owned(), labels([("a", "b")]))].into(),
        policies: vec![Object {
            kind: Kind::NetworkPolicy,
            namespace: "default".into(),
            name: "none".into(),
            spec,
        }],
        ..Objects::default()
    }
    .resolve()
}

pub(super) fn named(namespace: &str, name: &str) -> CniAdd {
    CniAdd {
        pod: Some(PodName {
            namespace: namespace.into(),
            name: name.into(),
        }),
        ..add(name)
    }
}

/// Returns, for each `Connect`, how many containers the preceding kernel update isolates.
fn jobs(outputs: &[Output]) -> Vec<usize> {
    let (mut jobs, mut isolated) = (Vec::new(), 0);
    for output in outputs {
        if let Output::KernelUpdate(KernelUpdate {
            host: Some(host), ..
        }) = output
        {
            isolated = host.enforcement.count();
        } else if let Output::Connect(..) = output {
            jobs.push(isolated);
        }
    }
    jobs
}

impl Bench {
    fn set_policies(&mut self, policies: &Policies) -> CallId {
        self.call(Request::UpdatePolicies(Box::new(PolicyUpdate {
            policies: Some(policies.clone().into()),
            ..PolicyUpdate::default()
        })))
    }

    /// Returns the reason why this connection is allowed or denied.
    pub(super) fn evaluate(&self, from: &str, to: &str, port: &str) -> Result<String, ApiError> {
        let (verdict, _) =
            crate::status::verdict::evaluate(&self.node.overview(self.now), from, to, port)?;
        Ok(verdict.reason)
    }
}

#[test]
fn a_pod_is_isolated_before_it_is_attached() {
    let mut bench = Bench::new();
    bench.set_policies(&isolate(&["web"]));
    assert_eq!(
        jobs(&bench.quiet()).len(),
        0,
        "no container is attached yet"
    );
    bench.call(Request::CniAdd(Box::new(named("default", "web"))));
    assert_eq!(jobs(&bench.quiet()), [1]);
    bench.call(Request::CniAdd(Box::new(named("other", "free"))));
    assert_eq!(
        jobs(&bench.quiet()),
        [1],
        "no policy is about its namespace"
    );
}

#[test]
fn a_pod_whose_policies_are_not_known_waits_for_them_but_not_for_ever() {
    let mut bench = Bench::new();
    bench.set_policies(&isolate(&[]));
    bench.quiet();
    bench.call(Request::CniAdd(Box::new(named("default", "early"))));
    assert_eq!(jobs(&bench.drain()).len(), 0);
    bench.set_policies(&isolate(&["early"]));
    assert_eq!(jobs(&bench.quiet()), [1]);
    bench.call(Request::CniAdd(Box::new(named("default", "forgotten"))));
    bench.set_policies(&isolate(&["early", "other"]));
    let outputs = bench.quiet();
    assert_eq!(jobs(&outputs).len(), 0);
    let refused = |output: &Output| is_error_with(output, "pod default/forgotten");
    assert!(outputs.iter().any(refused), "{outputs:?}");
}

#[test]
fn beside_weft_kube_a_pod_starts_only_when_it_is_confirmed() {
    let mut bench = Bench::new();
    bench.node.local.policies.wait_for_confirmation();
    let starts = |bench: &mut Bench, name: &str, uid: Option<&str>| {
        let add = CniAdd {
            pod_uid: uid.map(str::to_owned),
            ..named("default", name)
        };
        bench.call(Request::CniAdd(Box::new(add)));
        !jobs(&bench.quiet()).is_empty()
    };
    assert!(
        !starts(&mut bench, "web", Some("1-1")),
        "weft-kube has said nothing yet"
    );
    assert!(!starts(&mut bench, "static", None));
    bench.call(Request::UpdatePolicies(Box::new(PolicyUpdate {
        policies: Some(Policies::default().into()),
        confirmed: ["1-1".to_owned()].into(),
        ..PolicyUpdate::default()
    })));
    assert!(
        !starts(&mut bench, "web", Some("2-2")),
        "another pod of that name may have other policies"
    );
    assert!(starts(&mut bench, "web", Some("1-1")));
    assert!(starts(&mut bench, "static", None));
}

#[test]
fn a_running_pod_that_the_policies_no_longer_name_is_closed_and_reported() {
    let mut bench = Bench::new();
    let (call, _) = bench.pod(named("default", "web"));
    bench
        .node
        .handle_kernel(KernelReport::Attached(call, Ok(())), bench.now);
    bench.set_policies(&isolate(&[]));
    bench.quiet();
    assert!(
        bench
            .node
            .desired_host()
            .enforcement
            .permits()
            .unwrap()
            .ports
            .is_empty()
    );
    assert_eq!(
        bench.assert_problem(Code::ContainerClosed).subject,
        "default/web"
    );
}

#[test]
fn a_pod_that_is_deleted_while_it_waits_is_never_attached() {
    let mut bench = Bench::new();
    bench.set_policies(&isolate(&[]));
    bench.quiet();
    let call = bench.call(Request::CniAdd(Box::new(named("default", "short"))));
    bench.call(Request::CniDel(add("short").name));
    let outputs = bench.quiet();
    assert_eq!(jobs(&outputs).len(), 0);
    assert!(
        outputs
            .iter()
            .any(|output| matches!(output, Output::Reply(to, Err(_)) if *to == call))
    );
}

#[test]
fn a_call_is_answered_when_the_policies_are_in_force_or_with_the_reason_why_not() {
    let mut bench = Bench::new();
    bench.attached("c1");
    let object = |name: &str| Object {
        kind: Kind::NetworkPolicy,
        namespace: String::new(),
        name: name.into(),
        spec: json!({"podSelector": {"matchLabels": {"id": "c1"}}}),
    };
    bench.call(apply(&[object("one")]));
    assert_eq!(
        words(&bench.quiet()),
        ["persist"],
        "the kernel has not answered yet"
    );
    bench.applied(None);
    assert_eq!(words(&bench.drain()), ["yes"]);

    bench.call(apply(&[object("other")]));
    bench.quiet();
    bench.applied(Some((Component::Policies, "no br_netfilter")));
    let outputs = bench.drain();
    assert!(
        matches!(&outputs[..], [only] if is_error_with(only, "no br_netfilter")),
        "{outputs:?}"
    );
    bench.assert_problem(Code::PoliciesRejected);
}

#[test]
fn policies_are_enforced_from_the_first_moment_after_a_restart() {
    let mut bench = Bench::new();
    bench.set_policies(&isolate(&["web"]));
    let (call, _) = bench.pod(named("default", "web"));
    bench
        .node
        .handle_kernel(KernelReport::Attached(call, Ok(())), bench.now);
    bench.quiet();
    let state = State::decode(&bench.node.state().encode()).unwrap();
    let again = Bench::with(state);
    let enforcement = again.node.desired_host().enforcement;
    assert!(!enforcement.is_empty() && enforcement == bench.node.desired_host().enforcement);
}

#[test]
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "a test looks for some outputs among all"
)]
fn a_container_that_is_being_detached_stays_isolated_until_its_link_is_gone() {
    let mut bench = Bench::new();
    bench.set_policies(&isolate(&["web", "other"]));
    for name in ["web", "other"] {
        let (call, _) = bench.pod(named("default", name));
        bench
            .node
            .handle_kernel(KernelReport::Attached(call, Ok(())), bench.now);
        bench.quiet();
    }
    bench.call(Request::CniDel(add("web").name));
    bench.set_policies(&Policies::default());
    let outputs = bench.quiet();
    let isolated = outputs.iter().filter_map(|output| match output {
        Output::KernelUpdate(update) => {
            Some((update.gone.len(), update.host.as_ref()?.enforcement.count()))
        }
        _ => None,
    });
    assert_eq!(
        isolated.collect::<Vec<_>>(),
        [(1, 1), (0, 0)],
        "its link and its rules are removed by the same update"
    );
}

#[test]
fn a_denial_names_its_policy() {
    let mut bench = Bench::new();
    for id in ["web", "front"] {
        bench.attached(id);
    }
    let from = json!([{"podSelector": {"matchLabels": {"id": "front"}}}]);
    let spec = json!({
        "podSelector": {"matchLabels": {"id": "web"}},
        "ingress": [{"from": from, "ports": [{"port": 80}]}],
    });
    let object = Object {
        kind: Kind::NetworkPolicy,
        namespace: String::new(),
        name: "web".into(),
        spec,
    };
    bench.call(apply(&[object]));
    bench.quiet();
    let test = |from, to, port| bench.evaluate(from, to, port);
    assert_eq!(test("front", "web", "80").unwrap(), "allowed");
    assert_eq!(
        test("front", "web", "80/udp").unwrap(),
        "denied by web (ingress)"
    );
    assert_eq!(
        test("10.99.0.1", "web", "80").unwrap(),
        "denied by web (ingress)"
    );
    assert_eq!(test("web", "front", "icmp").unwrap(), "allowed");
    assert!(
        test("web", "nobody", "80")
            .unwrap_err()
            .message
            .contains("no container is called nobody")
    );
    let shown = bench
        .node
        .local
        .policies
        .resolved()
        .views(&bench.node.local.workloads());
    assert_eq!(
        (shown[0].here.join(" "), &shown[0].egress),
        ("web".to_owned(), &None)
    );
    assert_eq!(
        shown[0].ingress.as_deref(),
        Some(&["containers id=front: TCP 80".to_owned()][..])
    );
}

#[test]
fn a_policy_that_is_not_understood_is_refused_and_changes_nothing() {
    let mut bench = Bench::new();
    let spec = json!({"podSelector": {}, "ingress": [{"from": [{"serviceSelector": {}}]}]});
    let object = Object {
        kind: Kind::NetworkPolicy,
        namespace: String::new(),
        name: "web".into(),
        spec,
    };
    bench.call(apply(&[object]));
    let outputs = bench.quiet();
    let refused = |output: &Output| is_error_with(output, "serviceSelector");
    assert!(outputs.iter().any(refused));
    let reply = bench.call(Request::PolicyShow);
    assert!(
        matches!(&bench.drain()[..], [Output::Reply(to, Ok(Response::Policies(none)))]
            if *to == reply && none.is_empty())
    );
}

impl Bench {
    /// A router that has lost its state, and finds one running container.
    fn after_lost_state(running: Ipv4Addr) -> Self {
        let state = State {
            cluster_entries: weft_gossip::EntryBatch::lost(),
            ..State::default()
        };
        let mut bench = Self::with(state);
        bench.links(&[standing("old", true, Some(running))]);
        bench.quiet();
        bench
    }

    pub(super) fn closed(&self) -> Vec<String> {
        self.node.status(self.now).policies.closed
    }
}

#[test]
fn a_router_that_has_lost_its_state_does_not_take_silence_for_no_policies() {
    let mut bench = Bench::after_lost_state(Ipv4Addr::new(10, 32, 0, 1));
    assert_eq!(bench.node.status(bench.now).policies.hash, None);
    assert!(
        !bench.node.desired_host().enforcement.has_tables(),
        "the running container stays as it was"
    );
    bench.call(Request::Found { force: false });
    bench.quiet();
    assert!(bench.node.status(bench.now).policies.hash.is_some());
    let spec = json!({"podSelector": {"matchLabels": {"name": "old"}}});
    bench.call(apply(&[Object {
        kind: Kind::NetworkPolicy,
        namespace: String::new(),
        name: "old".into(),
        spec,
    }]));
    bench.quiet();
    assert_eq!(bench.closed(), ["old"], "its name is lost");
    bench.attached("old");
    assert!(bench.closed().is_empty());
    assert_eq!(
        bench.node.desired_host().enforcement.count(),
        1,
        "it has the name of its namespace again"
    );
}

#[test]
fn a_pod_whose_name_was_lost_is_recognised_by_its_address() {
    let address = Ipv4Addr::new(10, 32, 0, 1);
    let mut bench = Bench::after_lost_state(address);
    bench.node.local.policies.wait_for_confirmation();
    let mut policies = isolate(&["web"]);
    bench.set_policies(&policies);
    bench.quiet();
    assert_eq!(bench.closed(), ["old"]);
    policies.endpoints[0].addresses.insert(address.into());
    bench.set_policies(&policies);
    bench.quiet();
    assert!(bench.closed().is_empty());
    assert_eq!(bench.node.desired_host().enforcement.count(), 1);
}

/// Stores a policy entry without the checks of the API, as gossip from a later version does.
pub(super) fn receive(bench: &mut Bench, id: &str, object: Option<serde_json::Value>) {
    let policy = object.map(|object| AppliedPolicy(object.to_string()));
    let entry = ClusterEntry::new(&id.to_owned(), policy.as_ref());
    bench
        .node
        .peers
        .network
        .mesh
        .set_cluster_entry(entry, bench.now)
        .unwrap();
    bench.node.handle_timeout(bench.now);
    bench.quiet();
}

#[test]
fn the_version_before_an_unreadable_policy_stays_in_force_across_a_restart() {
    let known = json!({
        "kind": "NetworkPolicy", "namespace": "", "name": "db", "spec": {"podSelector": {}},
    });
    for (field, value) in [
        ("kind", json!("LaterPolicy")),
        ("kind", json!("ClusterNetworkPolicy")),
        ("priority", json!(1)),
        (
            "spec",
            json!({"podSelector": {}, "ingress": [{"unless": []}]}),
        ),
    ] {
        let mut bench = Bench::new();
        bench.attached("db");
        receive(&mut bench, "default/db", Some(known.clone()));
        let mut later = known.clone();
        later[field] = value;
        receive(&mut bench, "default/db", Some(later));
        assert!(bench.closed().is_empty());
        assert_eq!(bench.node.status(bench.now).policies.lagging.len(), 1);
        let mut restarted = Bench::with(State::decode(&bench.node.state().encode()).unwrap());
        restarted.quiet();
        for one in [&bench, &restarted] {
            assert_eq!(
                one.node.local.policies.resolved().policies().policies.len(),
                1
            );
            one.assert_problem(Code::PolicyUnreadable);
        }
        receive(&mut bench, "default/db", None);
        assert!(
            bench
                .node
                .status(bench.now)
                .problems
                .iter()
                .all(|one| one.code != Code::PolicyUnreadable)
        );
    }
}

#[test]
fn an_unreadable_policy_without_a_version_before_it_closes_what_it_could_select() {
    let mut bench = Bench::new();
    bench.attached("db");
    for (id, closed) in [("shop/web", 0), ("default/web", 1), ("shop", 1)] {
        receive(&mut bench, id, Some(json!({"format": 2})));
        assert_eq!(bench.closed().len(), closed, "{id}");
        assert_eq!(
            bench.assert_problem(Code::PolicyUnreadable).subject,
            format!("policy/{id}")
        );
        if closed > 0 {
            bench.attach("new");
            assert_eq!(
                words(
                    &[bench.quiet(), bench.quiet()]
                        .into_iter()
                        .flatten()
                        .collect::<Vec<_>>()
                ),
                ["no"]
            );
        }
        receive(&mut bench, id, None);
        assert!(bench.closed().is_empty());
    }
}

#[test]
fn entries_near_their_size_limit_are_reported() {
    let mut bench = Bench::new();
    let mesh = &mut bench.node.peers.network.mesh;
    let padded = AppliedPolicy(format!("[{}]", " ".repeat(200_000)));
    for number in 0..100 {
        if mesh
            .set_cluster_entry(
                ClusterEntry::new(&format!("shop/p{number}"), Some(&padded)),
                bench.now,
            )
            .is_err()
        {
            break;
        }
    }
    bench.assert_problem(Code::EntriesFull);
}

#[test]
fn a_call_that_changes_no_entry_writes_nothing() {
    let mut bench = Bench::new();
    bench.attached("db");
    for (request, expected) in [
        (remove("default/all"), false),
        (apply(&[deny_all()]), true),
        (apply(&[deny_all()]), false),
        (remove("default/all"), true),
        (remove("default/all"), false),
    ] {
        bench.call(request);
        assert_eq!(words(&bench.quiet()) == ["persist"], expected);
        bench.applied(None);
        let outputs = bench.quiet();
        let is_reply = |output: &Output| {
            matches!(output, Output::Reply(_, Ok(Response::Written { changed, .. }))
                if *changed == expected)
        };
        assert!(outputs.iter().any(is_reply), "{outputs:?}");
    }
}
