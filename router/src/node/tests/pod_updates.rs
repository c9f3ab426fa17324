//! Tests of the updates from `weft-kube` about pods on other nodes.

use serde_json::json;
use weft_api::PolicyUpdate;
use weft_policy::{
    Identities, Identity, Kind, Object, Objects, Pod, PodChanges, RemotePod, labels,
};

use super::policies::named;
use super::*;

/// A node whose pod `web` may talk only to the pods with the label `app=front`.
struct Shop {
    bench: Bench,
    front: Identity,
    other: Identity,
    revision: u64,
    journal: Vec<Vec<u8>>,
}

impl Shop {
    fn new() -> Self {
        let front = json!([{"podSelector": {"matchLabels": {"app": "front"}}}]);
        let spec = json!({
            "podSelector": {"matchLabels": {"app": "web"}},
            "ingress": [{"from": front}],
            "egress": [{"to": front}],
        });
        let policies = vec![Object {
            kind: Kind::NetworkPolicy,
            namespace: "shop".into(),
            name: "web".into(),
            spec,
        }];
        let mut identities = Identities::default();
        identities.set_policies(&policies);
        let [front, other] = ["front", "other"]
            .map(|app| identities.add(identities.attributes("shop", [("app", app)], [])));
        let mut pods = identities.take_pods();
        pods.push(Pod {
            namespace: "shop".into(),
            name: "web".into(),
            labels: labels([("app", "web")]),
            ..Pod::default()
        });
        let policies = Some(
            Objects {
                pods,
                policies,
                ..Objects::default()
            }
            .resolve()
            .into(),
        );
        let mut bench = Bench::new();
        bench.call(Request::UpdatePolicies(Box::new(PolicyUpdate {
            policies,
            ..PolicyUpdate::default()
        })));
        let (call, _) = bench.pod(named("shop", "web"));
        bench
            .node
            .handle_kernel(KernelReport::Attached(call, Ok(())), bench.now);
        bench.quiet();
        Self {
            bench,
            front,
            other,
            revision: 0,
            journal: Vec::new(),
        }
    }

    /// Adds or changes the pod `shop/NUMBER`, and returns the router's outputs.
    fn set_pod(&mut self, number: u8, identity: Identity) -> Vec<Output> {
        self.set_pod_at([10, 32, 0, 100 + number], number, identity)
    }

    fn set_pod_at(&mut self, address: [u8; 4], number: u8, identity: Identity) -> Vec<Output> {
        let name = format!("shop/{number}").into();
        let pod = RemotePod {
            name,
            identity,
            peer: None,
            addresses: [address.into()].into(),
        };
        let pods = PodChanges {
            updated: vec![pod],
            deleted: Vec::new(),
        };
        let since = Some(self.revision);
        self.revision += 1;
        let update = PolicyUpdate {
            since,
            revision: self.revision,
            pods,
            ..PolicyUpdate::default()
        };
        self.bench.call(Request::UpdatePolicies(Box::new(update)));
        let outputs = self.bench.drain();
        for output in &outputs {
            let Output::SavePods(write) = output else {
                continue;
            };
            if write.is_snapshot {
                self.journal.clear();
            }
            self.journal.push(write.record.clone());
        }
        outputs
    }
}

#[test]
fn a_remote_pod_changes_only_the_sets_that_select_it() {
    let mut shop = Shop::new();
    let outputs = shop.set_pod(1, shop.other);
    assert!(
        matches!(outputs[..], [Output::Reply(_, Ok(_)), Output::SavePods(_)]),
        "{outputs:?}"
    );
    assert_eq!(
        shop.bench.evaluate("shop/1", "shop/web", "80").unwrap(),
        "denied by shop/web (ingress)"
    );

    let before = shop.bench.node.desired_host().enforcement;
    let outputs = shop.set_pod(1, shop.front);
    let [
        Output::Reply(..),
        Output::KernelUpdate(update),
        Output::DnsClients(_),
        Output::SavePods(_),
    ] = &outputs[..]
    else {
        panic!("{outputs:?}");
    };
    let after = &update.host.as_ref().unwrap().enforcement;
    assert!(*after != before && after.differs_only_in_elements(&before));
    assert_eq!(
        shop.bench.evaluate("shop/1", "shop/web", "80").unwrap(),
        "allowed"
    );
    assert!(
        matches!(shop.set_pod(1, shop.front)[..], [Output::Reply(_, Ok(_))]),
        "nothing has changed"
    );
}

#[test]
fn a_restarted_router_has_the_same_rules_and_refuses_a_partial_update() {
    let mut shop = Shop::new();
    for (step, number) in (0..7).cycle().take(2500).enumerate() {
        shop.set_pod(
            number,
            if step % 2 == 0 {
                shop.front
            } else {
                shop.other
            },
        );
    }
    assert!(shop.journal.len() < 1010, "the journal is compacted");
    let before = shop.bench.node.desired_host().enforcement;
    shop.bench = Bench::with(State::decode(&shop.bench.node.state().encode()).unwrap());
    assert!(!before.has_same_tables(&shop.bench.node.desired_host().enforcement));
    shop.bench.node.restore_pods(&shop.journal);
    shop.bench.quiet();
    assert!(before.has_same_tables(&shop.bench.node.desired_host().enforcement));
    let outputs = shop.set_pod(9, shop.front);
    assert!(
        matches!(&outputs[..], [Output::Reply(_, Err(error))] if error.code == ErrorCode::NotNow)
    );
}

#[test]
fn a_silent_weft_kube_is_an_error_and_its_policies_stay() {
    let mut shop = Shop::new();
    shop.bench.node.observed.kube_updated = Some(shop.bench.now);
    shop.set_pod(1, shop.other);
    shop.bench.now += Duration::from_secs(46);
    assert!(
        shop.bench
            .assert_problem(Code::KubernetesStale)
            .message
            .contains("no update for 46 s")
    );
    assert_eq!(
        shop.bench.evaluate("shop/1", "shop/web", "80").unwrap(),
        "denied by shop/web (ingress)"
    );

    shop.set_pod(1, shop.other);
    let problems = shop.bench.node.metrics(shop.bench.now).status.problems;
    assert!(
        problems
            .iter()
            .all(|problem| problem.code != Code::KubernetesStale)
    );
}

#[test]
fn a_pod_on_another_network_gets_no_verdict() {
    let mut shop = Shop::new();
    shop.set_pod_at([10, 244, 0, 2], 1, shop.other);
    let error = shop.bench.evaluate("shop/web", "shop/1", "80").unwrap_err();
    assert!(
        error.message.contains("shop/1 is on another network"),
        "{error}"
    );
}
